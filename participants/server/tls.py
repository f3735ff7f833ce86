"""Checks the certificates of a participant's server before it listens, and makes its TLS contexts."""

import asyncio
import logging
import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import Final
from weakref import WeakKeyDictionary

lazy from cryptography import x509

from outlast.coordinator.reading.files import Unusable, refuse_readable_by_all
from outlast.coordinator.reading.pem import why_refused
from outlast.coordinator.serving.tls import (
    URN,
    certificates_in,
    empty_context,
    last_issuing_authority,
    needed_in_chain,
    require_replaceable,
    warn_of_authority,
    warn_of_end,
    warn_of_intermediates,
)

from ..settings import ServerSettings, SettingsError

_log = logging.getLogger(__name__)

_presented: Final[WeakKeyDictionary[ssl.SSLContext, x509.Certificate]] = WeakKeyDictionary()
"""The certificate that each context has loaded last, which the context itself cannot report."""


def server_context(settings: ServerSettings, *, now: datetime | None = None) -> ssl.SSLContext | None:
    """The TLS context for callers; None: plain text. Raises `SettingsError` naming setting and file."""
    if settings.certificate is None or settings.key is None:
        return None
    _check(settings.certificate, "certificate", now or datetime.now(UTC))
    context = empty_context()
    _show(context, settings.certificate, settings.key)
    if settings.client_ca is not None:
        _trust(context, settings.client_ca, "client_ca")
        context.verify_mode = ssl.CERT_OPTIONAL
    return context


def coordinator_context(settings: ServerSettings) -> ssl.SSLContext | bool:
    """Returns the TLS context for coordinators, or True for the system's trust store. Raises `SettingsError`."""
    if settings.coordinator_ca is None:
        return True
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the CA may be an intermediate
    _trust(context, settings.coordinator_ca, "coordinator_ca")
    return context


def expiry(settings: ServerSettings) -> dict[str, float]:
    """When the server's certificate and the CAs for its callers expire, as a Unix timestamp for each setting."""
    found = {}
    if settings.certificate is not None:
        try:
            chain = certificates_in(settings.certificate)
        except Unusable as error:
            raise SettingsError(f"certificate: {error}") from error
        found["certificate"] = min(each.not_valid_after_utc.timestamp() for each in needed_in_chain(chain))
    return found | authority_expiry(settings.client_ca, "client_ca")


def authority_expiry(path: Path | None, setting: str) -> dict[str, float]:
    """When the file of CAs in `setting` expires, as an entry for `expiry`. Warns if that is soon."""
    if path is None:
        return {}
    try:
        authority = last_issuing_authority(certificates_in(path))
    except Unusable as error:  # OpenSSL has already loaded the file, and accepts more formats
        _log.warning("%s: the expiry date is not monitored, because %s", setting, error)
        return {}
    warn_of_authority(authority, path, setting, datetime.now(UTC))
    return {setting: authority.not_valid_after_utc.timestamp()}


def is_node(transport: asyncio.BaseTransport) -> bool:
    """Whether the caller's certificate was verified in the handshake, and may act as a node.

    The CA of `outlast certs` also signs for clients and participants, so its certificates must name a node. Those of
    other CAs have no such name, and are accepted.
    """
    certificate = transport.get_extra_info("peercert")
    if not certificate:
        return False
    names = certificate.get("subjectAltName", ())
    roles = [name.removeprefix(URN).split(":")[1:2] for kind, name in names if kind == "URI" and name.startswith(URN)]
    return not roles or ["node"] in roles


def reload(context: ssl.SSLContext, settings: ServerSettings) -> None:
    """Reloads the certificate files for new connections. Raises `SettingsError`, and then changes nothing."""
    server_context(settings)
    assert settings.certificate is not None, "a TLS context needs certificate files"
    assert settings.key is not None
    _show(context, settings.certificate, settings.key)
    if settings.client_ca is not None:
        _trust(context, settings.client_ca, "client_ca")


def _show(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    try:
        leaf = certificates_in(certificate)[0]
        if context in _presented:
            require_replaceable(_presented[context], certificate)
    except Unusable as error:
        raise SettingsError(f"certificate: {error}") from error
    try:
        refuse_readable_by_all(key)
        key.read_bytes()
    except Unusable as error:
        raise SettingsError(f"key: {error}") from error
    except OSError as error:
        raise SettingsError(f"key: {key} cannot be read: {error.strerror}") from error
    try:
        # Never prompt for a password: a server has no terminal.
        context.load_cert_chain(certificate, key, password=lambda: b"")
    except OSError as error:  # includes SSLError: the key is encrypted, or belongs to another certificate
        said = why_refused(certificate, key) or (
            f"{key} does not match {certificate}, or is not an unencrypted key ({error})"
        )
        raise SettingsError(f"key: {said}") from error
    _presented[context] = leaf


def _trust(context: ssl.SSLContext, ca: Path, what: str) -> None:
    try:
        context.load_verify_locations(ca)
    except OSError as error:
        raise SettingsError(f"{what}: {ca} cannot be used: {why_refused(ca) or error.strerror or error}") from error


def _check(path: Path, what: str, now: datetime) -> None:
    """Raises `SettingsError` unless `path` holds a certificate that is valid now. Warns if it expires soon."""
    try:
        chain = certificates_in(path)
    except Unusable as error:
        raise SettingsError(f"{what}: {error}") from error
    begins, ends = chain[0].not_valid_before_utc, chain[0].not_valid_after_utc
    if ends <= now:
        raise SettingsError(f"{what}: {path} expired on {ends:%Y-%m-%d %H:%M} UTC; replace it with a new certificate")
    if now < begins:
        raise SettingsError(
            f"{what}: {path} is not valid until {begins:%Y-%m-%d %H:%M} UTC; check this machine's clock"
        )
    warn_of_end(chain[0], path, what, now)
    warn_of_intermediates(chain, path, what, now)
