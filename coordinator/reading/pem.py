"""Explains why a certificate or key file is rejected, in the cases where OpenSSL's error does not say."""

import re
from datetime import datetime
from pathlib import Path
from typing import Final

lazy from cryptography import x509
lazy from cryptography.exceptions import UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives.serialization import load_pem_private_key
lazy from cryptography.x509.oid import ExtendedKeyUsageOID

from .files import UTF_16

_BOUNDARY: Final = re.compile(rb"-----(?:BEGIN|END) (?:[A-Z0-9]+ )*(?:CERTIFICATE|PRIVATE KEY)-----")
_MARK: Final = b"\xef\xbb\xbf"
"""The byte order mark with which some editors on Windows begin a text."""


def first_expiry(path: Path) -> datetime | None:
    """When the first of the certificates in a file expires; None for a format that only OpenSSL can read."""
    try:
        return min(each.not_valid_after_utc for each in x509.load_pem_x509_certificates(path.read_bytes()))
    except ValueError, x509.InvalidVersion:
        return None


def is_only_for_servers(path: Path) -> bool:
    """Whether the first certificate in a file has an extended key usage that excludes client authentication."""
    try:
        first = x509.load_pem_x509_certificates(path.read_bytes())[0]
        usages = first.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except ValueError, x509.InvalidVersion, x509.ExtensionNotFound, x509.DuplicateExtension:
        return False
    return ExtendedKeyUsageOID.CLIENT_AUTH not in usages


def why_refused(certificate: Path, key: Path | None = None) -> str | None:
    """Describe the mistake in the files, or return None if it is not one of the known mistakes."""
    try:
        for file in (certificate, key):
            content = b"" if file is None else file.read_bytes()
            if content.startswith(UTF_16):
                return f"{file} is in UTF-16, which PowerShell's > operator produces: save it as UTF-8"
            if _is_out_of_line(content):
                return (
                    f"the lines of {file} are indented or joined: -----BEGIN ...----- and -----END ...----- must each "
                    "be on a line of their own, without indentation"
                )
        if key is not None and _begins_with_others(certificate.read_bytes(), key.read_bytes()):
            return (
                f"{certificate} begins with another certificate: the one for {key} must come first, followed by the "
                "certificates of any intermediate CAs"
            )
    except OSError, TypeError, ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        pass  # a different problem, which the caller already reports
    return None


def _is_out_of_line(content: bytes) -> bool:
    lines = content.removeprefix(_MARK).splitlines()
    return any((found := _BOUNDARY.search(line)) and found[0] != line.rstrip() for line in lines)


def _begins_with_others(certificates: bytes, key: bytes) -> bool:
    own = load_pem_private_key(key, password=None).public_key()
    return own in [each.public_key() for each in x509.load_pem_x509_certificates(certificates)[1:]]
