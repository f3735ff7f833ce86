"""Loads and checks a server's certificate, creates its TLS context, and reads the certificates of its peers."""

import asyncio
import logging
import ssl
import warnings
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives.asymmetric import ec, rsa
lazy from cryptography.utils import CryptographyDeprecationWarning

from ..reading.files import Unusable
from ..reading.pem import why_refused
lazy from ..reading.certificate_errors import UNREADABLE

_log = logging.getLogger(__name__)

URN: Final = "urn:outlast:"
"""The prefix of the names that `outlast certs` puts in certificates, as in `urn:outlast:CLUSTER:node:n1`."""

_HANDSHAKE_ROUNDS: Final = 4
"""More round trips than a handshake of TLS 1.2 or 1.3 takes."""

_EXPIRES_SOON: Final = timedelta(days=30)
"""A certificate that expires within this time causes a warning at every start."""


def certificates_in(path: Path) -> list[x509.Certificate]:
    """The certificates in a PEM file, at least one. Raises `Unusable`, which names the file."""
    try:
        # The system's CA bundle contains old roots with invalid serial numbers, which the user cannot correct.
        with warnings.catch_warnings(action="ignore", category=CryptographyDeprecationWarning):
            return x509.load_pem_x509_certificates(path.read_bytes())
    except OSError as error:
        raise Unusable(f"{path} cannot be read: {error.strerror}") from error
    except UNREADABLE as error:
        raise Unusable(why_refused(path) or f"{path} holds no certificate in PEM form") from error


def warn_of_end(certificate: x509.Certificate, path: Path, what: str, now: datetime) -> None:
    """Warn if the certificate of the setting `what` expires soon."""
    ends = certificate.not_valid_after_utc
    if ends - now < _EXPIRES_SOON:
        _log.warning(
            "%s: %s expires on %s UTC; replace it with a new certificate", what, path, f"{ends:%Y-%m-%d %H:%M}"
        )


def warn_of_intermediates(chain: Sequence[x509.Certificate], path: Path, what: str, now: datetime) -> None:
    """Warn if a CA's certificate in `chain` has expired or expires soon.

    An expired one is not an error, because a peer may trust a renewed certificate of the same CA.
    """
    for authority in chain[1:]:
        warn_of_authority(authority, path, what, now)


def warn_of_authority(authority: x509.Certificate, path: Path, what: str, now: datetime) -> None:
    """Warn if a CA's certificate has expired or expires soon."""
    ends = authority.not_valid_after_utc
    if ends - now < _EXPIRES_SOON:
        _log.warning(
            "%s: the certificate of the CA %r in %s %s on %s UTC; replace it with that CA's current certificate, "
            "or remove it if it is unused",
            what,
            authority.subject.rfc4514_string(),
            path,
            "expires" if ends > now else "expired",
            f"{ends:%Y-%m-%d %H:%M}",
        )


def needed_in_chain(chain: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """The certificates of a chain that must be valid: the first one, and the newest of each intermediate CA.

    Peers ignore a root in the chain, because they use their own copy.
    """
    by_date = sorted(chain[1:], key=lambda each: each.not_valid_after_utc)
    try:
        return [chain[0], *{each.subject: each for each in by_date if each.issuer != each.subject}.values()]
    except UNREADABLE:
        return list(chain)  # OpenSSL, which verifies the connections, may still be able to read the names


def last_issuing_authority(authorities: Sequence[x509.Certificate]) -> x509.Certificate:
    """The certificate that determines when a file of CAs expires.

    During a rotation, the file holds several CAs, and only one has to be valid. A root does not count if its
    intermediate is in the file, because OpenSSL uses that intermediate even after it has expired.
    """
    try:
        parents = {each.issuer for each in authorities if each.issuer != each.subject}
        issuing = [each for each in authorities if each.subject not in parents]
    except UNREADABLE:
        issuing = []  # OpenSSL, which verifies the connections, may still be able to read the names
    return max(issuing or authorities, key=lambda each: each.not_valid_after_utc)


def certified_name(transport: asyncio.BaseTransport | None) -> str:
    """The name in the certificate that the client presented in the TLS handshake. It is empty only if there was none.

    That is NAME for `urn:outlast:CLUSTER:client:NAME`, the whole URI for the other certificates of `outlast certs`,
    and the common name for those of other CAs.
    """
    certificate = None if transport is None else transport.get_extra_info("peercert")
    if not certificate:
        return ""
    for kind, uri in certificate.get("subjectAltName", ()):
        if kind == "URI" and uri.startswith(URN):
            match uri.removeprefix(URN).split(":"):
                case [_, "client", name] if name:
                    return str(name)
            return str(uri)
    common = [value for part in certificate.get("subject", ()) for kind, value in part if kind == "commonName"]
    return str(common[0]) if len(common) == 1 and common[0] else "(no common name)"


async def presented_chain(host: str, port: int, *, within_s: float, verify: ssl.SSLContext | None) -> list[bytes]:
    """Perform a TLS handshake, and return the server's certificate and its CAs in DER form. Raises `OSError`.

    verify: the client context to use. None accepts any certificate, which is safe because nothing is sent.
    """
    context = verify
    if context is None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    async with asyncio.timeout(within_s):
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, host, port, ssl=context)
    try:
        chain: list[bytes] = transport.get_extra_info("ssl_object").get_unverified_chain()
    finally:
        transport.abort()
    return chain


def empty_context() -> ssl.SSLContext:
    """A server context that requests no client certificate, and has no certificate of its own yet."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Connections are long-lived, so session resumption gains nothing. Without it, every client is verified afresh.
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
    context.num_tickets = 0
    # An intermediate CA may be trusted on its own. Its root would also admit the certificates of its siblings.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def handshake_error(server: ssl.SSLContext, client: ssl.SSLContext, host: str | None = None) -> str | None:
    """Why a client with one context could not connect to a server with the other, or None. Opens no socket."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        client.wrap_bio(to_client, to_server, server_hostname=host),
        server.wrap_bio(to_server, to_client, server_side=True),
    )
    try:
        for end in ends * _HANDSHAKE_ROUNDS:
            with suppress(ssl.SSLWantReadError):  # it is the other end's turn
                end.do_handshake()
    except ssl.SSLError as error:
        return str(getattr(error, "verify_message", error))
    return None


def require_replaceable(loaded: x509.Certificate, path: Path) -> None:
    """Raise `Unusable` if a context that presents `loaded` would keep doing so after it has loaded the file `path`.

    OpenSSL keeps one certificate for each type of key, and prefers EC to other types, and other types to RSA.
    """

    def preference(certificate: x509.Certificate) -> int:
        key = certificate.public_key()
        return 2 if isinstance(key, ec.EllipticCurvePublicKey) else 0 if isinstance(key, rsa.RSAPublicKey) else 1

    if preference(certificates_in(path)[0]) < preference(loaded):
        raise Unusable(
            f"{path} has a different type of key than the certificate in use; restart the process to load it"
        )
