"""Decides on which addresses a participant's server may listen, and authenticates its callers."""

import hmac
import logging
import time
from typing import Final

from outlast.coordinator.reading.addresses import Misspelt, host_of, is_loopback, is_private_name
from outlast.coordinator.serving.browsers import may_be_a_site

from ..settings import ServerSettings, SettingsError
from .exchange import HttpRequest
from .problems import Problem

_log = logging.getLogger(__name__)

_WARN_AGAIN_S: Final = 60.0
"""A rejected node retries several times per second, and would otherwise flood the log."""

_PROXIES_SAY: Final = ("Forwarded", "X-Forwarded-For", "X-Real-IP", "Via")
"""Headers that mark a request as forwarded by a proxy."""


def place_to_listen(host: str, settings: ServerSettings) -> str:
    """Returns `host` in the form that asyncio expects. An empty string means all addresses of this machine.

    Raises `SettingsError` for a host beyond loopback, unless both TLS and a caller token are configured.
    """
    try:
        host = host_of(host) if host else host
    except Misspelt as error:
        raise SettingsError(f"host must be a name or an address: {error}") from error
    if is_loopback(host):
        return host
    for there, what in (
        (settings.certificate, "TLS: create the files with `outlast certs`, and set certificate and key"),
        (settings.caller_token, "a caller_token, so that only coordinators can call it"),
    ):
        if there is None:
            raise SettingsError(
                f"to listen on {host!r}, which is not a loopback address, a participant needs {what}; or use 127.0.0.1"
            )
    return host


class Gone(Exception):
    """The caller has closed the connection, so no answer needs to be prepared."""


def check_caller(request: HttpRequest) -> None:
    """Raises `Gone` if the caller has closed the connection."""
    if request.is_given_up():
        raise Gone


class Guard:
    """Authenticates callers.

    local_only: if no token is configured, accept only processes on this machine. A standalone server does not need
        this, because without a token it listens on loopback. It only has to reject requests from websites that are open
        in a local browser.
    """

    def __init__(self, settings: ServerSettings, *, local_only: bool = False) -> None:
        self._settings, self._local_only = settings, local_only
        self._warn_again_at: dict[str, float] = {}

    def authenticate(self, request: HttpRequest) -> None:
        """Raises `Problem` unless the caller has sent an accepted token or certificate."""
        if request.is_verified:
            return  # by the TLS handshake, which asks for a certificate only with client_ca, or by another worker
        wanted = self._settings.caller_token
        if wanted is None:
            if self._local_only and not _is_from_here(request):
                detail = (
                    "without a caller_token, this participant accepts only direct requests from this machine: "
                    "use its loopback address, and no proxy"
                )
                raise Problem(403, "forbidden", detail)
            if self._settings.certificate is None and may_be_a_site(request.headers):
                name = request.headers["Host"][:253]
                detail = f"{name!r} could be a DNS rebinding attack: in a browser, use this server's IP address"
                raise Problem(403, "forbidden", detail)
            return
        scheme, _, shown = request.headers.get("Authorization", "").partition(" ")
        if scheme.lower() != "bearer" or not shown:
            self._log_rejection("no token")
            or_else = "" if self._settings.client_ca is None else " or a node's certificate (not a client's)"
            raise Problem(401, "unauthenticated", f"this participant requires a bearer token{or_else}")
        tokens = (wanted, *self._settings.older_caller_tokens)
        # Compare with every token, so that the timing does not reveal which one was close.
        matches = [hmac.compare_digest(shown.encode(errors="replace"), each.encode()) for each in tokens]
        if not any(matches):
            self._log_rejection("a wrong token")
            raise Problem(401, "forbidden", "this token is not accepted here")

    def _log_rejection(self, sent: str) -> None:
        """Logs that a caller lacks a node's certificate. A node in that position reports only a rejected token."""
        if self._settings.client_ca is not None and (now := time.monotonic()) >= self._warn_again_at.get(sent, 0.0):
            self._warn_again_at[sent] = now + _WARN_AGAIN_S
            _log.warning(
                "rejected a caller that sent %s and did not present a node's certificate. If the caller is a node, "
                "check its token, or set its participants.certificate and participants.key to a node's .pem and .key",
                sent,
            )


def _is_from_here(request: HttpRequest) -> bool:
    """Whether the caller is a process on this machine that acts on its own behalf.

    This excludes a proxy that identifies itself, and a browser showing a website whose name resolves to this machine.
    """
    headers = request.headers
    if not is_loopback(request.caller) or not is_private_name(headers.get("Host", "")):
        return False
    return not any(name in headers for name in _PROXIES_SAY)
