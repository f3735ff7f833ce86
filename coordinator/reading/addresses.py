"""Parses the hosts, ports, addresses and URLs that users type.

Unambiguous variations are accepted: surrounding whitespace, capital letters, and an IPv6 address without brackets
before a port. Anything else is rejected early, with a message that says what to write, so that it does not cause a
confusing failure later.
"""

import ipaddress
import os
import re
import socket
import ssl
import string
from errno import errorcode
from typing import Final
from urllib.parse import quote

MAX_URL: Final = 1000
"""The most characters of a URL."""

_NAME: Final = re.compile(r"(?:[\w-]+\.)*[\w-]+\.?")


_NO_TLS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG")
"""OpenSSL's reasons, in several versions, for an answer that is not TLS."""

_UNKNOWN_ISSUER: Final = (18, 19, 20, 21)
"""OpenSSL's codes for a certificate from an untrusted CA."""
CERTIFICATE_EXPIRED: Final = 10
"""OpenSSL's code for an expired certificate, which may be a CA's."""
BAD_EXTENSIONS: Final = (85, 86, 89, 92)
"""OpenSSL's codes for a missing key identifier or keyUsage, and for basicConstraints that are not critical."""
STRICT_CHECKS: Final = "Python 3.13 and later check the extensions of a certificate and its CA strictly"


NAME_KEPT_S: Final = 1
"""The DNS cache time for node names. A restarted node may have a new address, and may become the leader."""

_PRIVATE: Final = (".localhost", ".local", ".internal", ".test", ".home.arpa")
"""Suffixes that are reserved for private networks, so that no public site can use them."""

_OWN: Final = socket.gethostname().lower()


class Misspelt(ValueError):
    """The text is not a valid address or URL. The message says why and, if possible, what to write instead."""


def is_loopback(host: str) -> bool:
    """Whether `host` can only be this machine."""
    if host.lower() == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def is_private_name(host: str) -> bool:
    """Whether no site on the internet can have the name in this `Host` header.

    That is so for addresses, names without a dot such as those in /etc/hosts or of containers, names reserved for
    private networks, and this machine's own.
    """
    if host.startswith("["):
        return True
    name = host.partition(":")[0].removesuffix(".").lower()
    last = name.rpartition(".")[2]
    is_address = last.isdigit() or last.startswith("0x")  # browsers read such a host as an IP address
    return "." not in name or is_address or name.endswith(_PRIVATE) or name == _OWN


def host_of(text: str) -> str:
    """A host name in lower case, or an address without its brackets. Raises `Misspelt`."""
    bare = text.strip()
    if bare.startswith("[") and bare.endswith("]"):
        bare = bare[1:-1]
    if not bare:
        raise Misspelt("the host is missing")
    if ":" in bare and "/" not in bare:
        try:
            return str(ipaddress.IPv6Address(bare))
        except ValueError:
            host, _, port = bare.rpartition(":")
            if ":" not in host and port.isdigit():
                raise Misspelt(f"write the host alone, {host!r}, and give the port separately") from None
    if _NAME.fullmatch(bare) is None or len(bare) > 253 or not _is_known_number(bare):
        raise Misspelt(f"{bare!r} is neither a host name nor an address")
    return bare.lower()


def port_of(text: str) -> int:
    """A port. Raises `Misspelt`."""
    bare = text.strip()
    if not bare:
        raise Misspelt("the port is missing")
    if bare.isascii() and bare.isdigit():
        if len(bare) > 9 or not 0 < int(bare) < 65536:
            raise Misspelt(f"{bare} is not a port: ports range from 1 to 65535")
        return int(bare)
    alone = re.search(r":(\d{1,5})/?$", bare, re.ASCII)
    raise Misspelt(f"{bare} is not a port: write {alone[1] if alone else 'a number'} alone")


def split_address(text: str) -> tuple[str, int]:
    """Host and port of `host:port`. Raises `Misspelt`."""
    bare = text.strip()
    if "/" in bare:
        plain = re.sub(r"^\w*:?//+", "", bare).partition("/")[0]
        raise Misspelt(f"write {plain or 'it'} without a scheme and without a path")
    host, colon, port = bare.rpartition(":")
    if not colon or bare.endswith("]") or host.endswith(":"):
        raise Misspelt("the port is missing")
    return host_of(host), port_of(port)


def joined(host: str, port: int) -> str:
    """`host:port`, with brackets where an IPv6 address needs them."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def base_url(text: str) -> str:
    """An http or https URL without a slash at its end, so that paths can be added. Raises `Misspelt`."""
    url = text.strip()
    scheme, found, rest = url.partition("://")
    if not url.isprintable() or " " in url:
        raise Misspelt("it contains whitespace or an invisible character")
    if not found or not rest.strip("/"):
        raise Misspelt(_without_scheme(url))
    if scheme.lower() not in ("http", "https"):
        raise Misspelt(f"it begins with {scheme}://, but must begin with http:// or https://")
    if "\\" in rest:
        raise Misspelt("it contains a backslash: write / instead")
    for mark, what in (("#", "a fragment"), ("?", "a query")):
        if mark in rest:
            raise Misspelt(f"it ends in {what} ({mark}...), so paths cannot be appended to it: remove that part")
    authority, slash, path = rest.partition("/")
    authority = authority.lower()
    if "@" in authority:
        raise Misspelt("it contains a user name (...@), which would never be sent: remove it, and use a token instead")
    _check_authority(authority)
    # A template such as `http://[$HOST]` brackets every host, but `urlsplit` accepts only IPv6 addresses there.
    authority = re.sub(r"^\[([^:\]]+)]", r"\1", authority)
    # Letters beyond ASCII can only be sent in this form.
    url = f"{scheme.lower()}://{authority}{slash}{quote(path, safe=string.punctuation)}".rstrip("/")
    if len(url) > MAX_URL:
        raise Misspelt(f"it has more than {MAX_URL} characters")
    return url


def node_url(text: str) -> str:
    """Like `base_url`, but also strips a trailing `/v1`, which is part of every API path."""
    url = base_url(text)
    return url.removesuffix("/v1") if url.count("/") == 3 else url


def speaks_no_tls(error: BaseException) -> bool:
    """Whether a connection failed because the URL says https, but the server speaks http."""
    cause = getattr(error, "os_error", error)  # aiohttp wraps the error in its own
    return isinstance(cause, ssl.SSLError) and cause.reason in _NO_TLS


def why_unanswered(error: BaseException) -> str:
    """Describe a connection error for the user."""
    if speaks_no_tls(error):
        return "the server uses plain HTTP, so its URL must begin with http://"
    cause = getattr(error, "certificate_error", getattr(error, "os_error", error))
    if isinstance(cause, ssl.SSLCertVerificationError):
        advice = ""
        if cause.verify_code in _UNKNOWN_ISSUER:
            advice = "; specify the file of the CA that issued it, and check that the server sends any intermediate CA"
        elif cause.verify_code == CERTIFICATE_EXPIRED:
            advice = "; check the dates in the server's certificate chain, and in the CA file that verifies it"
        elif cause.verify_code in BAD_EXTENSIONS:
            advice = f"; {STRICT_CHECKS}"
        return f"its certificate was rejected: {cause.verify_message}{advice}"
    number = cause.errno if isinstance(cause, OSError) and not isinstance(cause, ssl.SSLError) else None
    if number is not None and number in errorcode:
        return os.strerror(number).lower()  # the exception's own message would repeat the address
    return str(error) or type(error).__name__


def _without_scheme(url: str) -> str:
    rest = re.sub(r"^https?:", "", url, flags=re.IGNORECASE).strip("/")
    if not rest or ":/" in rest:
        return "it must begin with http:// or https://, and a host"
    return f"write http://{rest}, or https://{rest}"


def _check_authority(authority: str) -> None:
    """Raises `Misspelt` unless it is a host, and perhaps a port."""
    if not authority.isascii():
        raise Misspelt("its host name must be in its ASCII form (xn--...)")
    if "," in authority:
        raise Misspelt("it must name one host, not a comma-separated list")
    if authority.startswith("["):
        host, bracket, port = authority.partition("]")
        if not bracket or (port and not port.startswith(":")):
            raise Misspelt(f"{authority!r} is neither a host name nor an address")
        host, colon, port = f"{host}]", port[:1], port[1:]
    elif re.fullmatch(r"[0-9a-f.]*:[0-9a-f.]*:[0-9a-f:.]*", authority):
        raise Misspelt("an IPv6 address needs brackets, as in http://[::1]:7001")
    else:
        host, colon, port = authority.partition(":")
    host_of(host)
    if colon:
        port_of(port)


def _is_known_number(host: str) -> bool:
    """False if the host consists of digits and dots but is not a valid IPv4 address."""
    if re.fullmatch(r"[0-9.]+", host) is None:
        return True
    try:
        socket.inet_aton(host)
    except OSError:
        return False
    return True
