"""Writes the audit log: who changed something by hand or took a backup, and whose requests were refused.

A line holds only a caller's name and address, and a route with its parameters. It never holds a header, a body, a query
or a path that matches no route, because any of these may contain a token or a signed link.
"""

import asyncio
import logging
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote

from outlast.cluster.replication.network.log_limiter import LogLimiter

from ..callers import Caller, Role
from ..config import NodeConfig
from ..leader.metrics import Metrics
from ..serving.request_heads import Head
from .exchange import Route, Stream
from .forwarder import PASSED_ON
from .permissions import name_of

AUDIT_LOGGER: Final = "outlast.audit"

_log = logging.getLogger(AUDIT_LOGGER)

_ROUTINE: Final = frozenset(
    f"POST /v1/transactions{rest}" for rest in ("", "/begin", "/{gid}/branches", "/{gid}/commit")
)
"""The changes that applications make all the time."""

_ABORT: Final = "POST /v1/transactions/{gid}/abort"
"""Routine for clients, whose every rollback is an abort. The transaction's reason names them instead."""

_PARAMETER_MAX: Final = 100


def is_audited(route: Route | Stream, caller: Caller) -> bool:
    """Whether requests of this caller to this route are logged. A new route is, unless it only reads."""
    if route.method == "GET":
        return route.path == "/v1/backup"
    return name_of(route) not in _ROUTINE and not (name_of(route) == _ABORT and caller.role is Role.CLIENT)


def described(method: str, route: Route | Stream, parts: Mapping[str, str]) -> str:
    """A request's method and path, in a form that is safe to log."""
    safe = {name: quote(value[:_PARAMETER_MAX], safe="", errors="replace") for name, value in parts.items()}
    return f"{method} {route.path.format_map(safe)}"


class Audit:
    """One node's audit log. In its methods, `what` is the result of `described`.

    Without a callers file there is nobody to name, so nothing is logged, and refusals are only counted.
    """

    def __init__(self, config: NodeConfig, metrics: Metrics) -> None:
        self._is_on = config.callers_file is not None
        self._nodes = {peer.id for peer in config.nodes}
        self._refusals = metrics.access_denied
        self._limiter = LogLimiter(_log, level=logging.INFO)

    def requested(self, caller: Caller, what: str, head: Head, transport: asyncio.BaseTransport | None) -> None:
        """Log a request before it is carried out, so that a crash cannot hide it."""
        if not self._is_on:
            return
        node = head.headers.get(PASSED_ON)
        forwarded = f", forwarded by {node}" if node in self._nodes else ""
        _log.info("%s requests %s, from %s%s", caller.name, what, _host(transport), forwarded)

    def answered(self, caller: Caller, what: str, status: int | None) -> None:
        """Log the result of a request. `status` is None if the caller left before there was one."""
        if self._is_on:
            _log.info("%s gets %s for %s", caller.name, status or "no response", what)

    def refused(self, caller: Caller, what: str, code: str, transport: asyncio.BaseTransport | None) -> None:
        """Count a refusal, and log at most one a minute for each caller, address and error code."""
        self._refusals.labels(code).inc()
        if self._is_on:
            host = _host(transport)
            self._limiter.warn(host, f"{caller.name} {code}", f"{caller.name} was denied {what}, from {host}: {code}")


def _host(transport: asyncio.BaseTransport | None) -> str:
    peer = None if transport is None else transport.get_extra_info("peername")
    return str(peer[0]) if peer else "an unknown address"
