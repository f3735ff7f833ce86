"""Reports certificates that have expired or will expire soon.

The dates come from TLS handshakes, which works with older nodes and with participants in any language. The nodes'
metrics add the certificates that a handshake does not show, such as those of the CAs.
"""

import asyncio
import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from cryptography import x509

from outlast.coordinator.reading.certificate_errors import UNREADABLE
from outlast.coordinator.serving.tls import needed_in_chain, presented_chain

from ..http_client import Caller, Unreachable
from .findings import Finding, Severity, date, finding

WARNING_S: Final = timedelta(days=30).total_seconds()
CRITICAL_S: Final = timedelta(days=7).total_seconds()

_PATIENCE_S: Final = 5.0
_SAMPLE: Final = re.compile(
    rb'^outlast_certificate_expiry_timestamp_seconds\{setting="([a-z_.]+)"\} (\d+(?:\.\d+)?(?:e\+\d\d)?)$', re.MULTILINE
)
_SERVED: Final = "its certificate"

_REPLACE_CERTIFICATE: Final = "replace the certificate, and send the process SIGHUP (`outlast help SECURITY`)"
_REPLACE_CA: Final = (
    'replace the CA on all nodes, participants and clients ("The CA" or "Renew an intermediate CA" in '
    "`outlast help SECURITY`)"
)
_RENEW_INTERMEDIATE: Final = (
    'renew that CA, and update the certificate file ("Renew an intermediate CA" in `outlast help SECURITY`)'
)


class Expiry(NamedTuple):
    """When the certificate `what` of the server `where` expires, as a Unix timestamp."""

    where: str
    what: str
    at: float
    issuer: str | None = None
    """Identifies the CA, if the certificate was seen in a handshake."""
    remedy: str = _REPLACE_CERTIFICATE


async def look(caller: Caller, nodes: Mapping[str, str], participants: Iterable[Mapping[str, Any]]) -> list[Expiry]:
    """The dates of all certificates that can be seen. `nodes` maps URLs to names.

    Servers that do not respond are left out, because the other checks report them.
    """
    found = await asyncio.gather(
        *(_of_node(caller, f"node {name}", url) for url, name in nodes.items()),
        *(_served(f"participant {each['name']}", str(each["url"])) for each in participants),
    )
    return list(dict.fromkeys(each for server in found for each in server))


async def _of_node(caller: Caller, where: str, url: str) -> list[Expiry]:
    if not url.startswith("https://"):
        return []
    served, parts = await _served(where, url), list[bytes]()
    if not served:
        return []
    try:
        await caller.download(f"{url}/metrics", parts.append, stall_s=_PATIENCE_S)
    except Unreachable:
        return served
    loaded = [of_setting(where, setting.decode(), float(at)) for setting, at in _SAMPLE.findall(b"".join(parts))]
    leaf, *authorities = served
    # The metric of a chain does not say which certificate expires, so prefer the handshake's entry, which names the CA.
    dates = {each.at for each in authorities} - {leaf.at}
    loaded = [each for each in loaded if each.remedy == _REPLACE_CA or each.at not in dates]
    for index, each in enumerate(loaded):
        if each.at == leaf.at:
            loaded[index] = each._replace(issuer=leaf.issuer)
            return loaded + authorities
    return served + loaded


def of_setting(where: str, setting: str, at: float) -> Expiry:
    """The expiry of the file that a node has loaded for a setting such as `tls.ca` or `tls.certificate`."""
    remedy = _REPLACE_CA if setting.endswith("ca") else _REPLACE_CERTIFICATE
    return Expiry(where, f"the certificate in {setting}", at, remedy=remedy)


async def _served(where: str, url: str) -> list[Expiry]:
    """The expiry of the certificate that the server at `url` presents, followed by those of its CAs; or nothing."""
    try:
        parts = urlsplit(url)
        if parts.scheme != "https":
            return []
        # An expired certificate must be seen too, so it is not verified.
        chain = await presented_chain(parts.hostname or "", parts.port or 443, within_s=_PATIENCE_S, verify=None)
        certificate, *authorities = needed_in_chain([x509.load_der_x509_certificate(der) for der in chain])
        return [
            Expiry(where, _SERVED, certificate.not_valid_after_utc.timestamp(), _issuer_of(certificate)),
            *(
                Expiry(
                    where,
                    f"the CA {each.subject.rfc4514_string()!r} in its certificate chain",
                    each.not_valid_after_utc.timestamp(),
                    remedy=_RENEW_INTERMEDIATE,
                )
                for each in authorities
            ),
        ]
    except (OSError, *UNREADABLE):
        return []


def _issuer_of(certificate: x509.Certificate) -> str:
    """Includes the start of the CA's key ID, because a replacement CA can have the same name."""
    name = repr(certificate.issuer.rfc4514_string())
    try:
        key = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier
    except (x509.ExtensionNotFound, *UNREADABLE):
        return name
    return f"{name} (key ID {key[:4].hex(':').upper()})" if key else name


def judge(expiries: Sequence[Expiry], now: float) -> Iterable[Finding]:
    """A finding for each certificate that expires within `WARNING_S`."""
    for where, what, at, _, remedy in expiries:
        if at - now < WARNING_S:
            yield finding(
                where,
                Severity.CRITICAL if at - now < CRITICAL_S else Severity.WARNING,
                "certificate_expiring",
                f"{what} {'expires' if at > now else 'expired'} at {date(at)}; new connections fail after that",
                remedy,
            )
