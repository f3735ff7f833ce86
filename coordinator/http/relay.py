"""Forwards requests to the leader, so that clients can use any node and never have to follow a redirect.

A request is forwarded over one hop at most. If the leader dies or is deposed meanwhile, the request goes to the next
leader. This is safe because all these requests are idempotent: a new transaction has an idempotency key by then.

Thousands of requests may be waiting, and they must not add to the load. They are therefore woken by leadership changes
instead of polling, and they back off after each failed attempt at the same leader. If the leader rejects a request
because it is overloaded, the client receives that response with its `Retry-After`.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from typing import Any, Final

from aiohttp import web

from outlast.cluster.replication.clock import Clock
from outlast.cluster.replication.log import ReplicatedLog

from ..callers import Caller
from ..config import NodeConfig
from ..errors import NoLeader, NotLeader, OutcomeUnknown, OutlastError, ShuttingDown
from ..leader.waiters import Waiters
from .exchange import HttpResponse, Request
from .forwarder import PASSED_ON, Forwarder, TryNext

LEADER_PATIENCE_S: Final = 2.5
"""How long a request waits for a leader; keeps "503 within 3 s"."""

PASSED_ON_PATIENCE_S: Final = 0.5
"""How long an already forwarded request waits for a leader. The node that forwarded it then tries elsewhere."""

_ASK_AGAIN_S: Final = 0.1
"""The initial delay before retrying the same leader. It doubles each time, and a leadership change cuts it short."""

_LOOK_ANYHOW_S: Final = 1.0
"""The longest wait for a change of leadership before a request checks for itself."""

_NOT_HERE: Final = (NotLeader, ShuttingDown, OutcomeUnknown)
"""Local errors after which another node may be able to serve the request."""


class Relay:
    """Runs a request locally if this node is the leader, and forwards it to the leader otherwise."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        waiters: Waiters,
        log: ReplicatedLog,
        clock: Clock,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._config = config
        self._waiters = waiters
        self._log = log
        self._clock = clock
        self._forwarder = Forwarder(config, tls)

    async def close(self) -> None:
        """Close the connections. Requests that still wait for a leader have to try another node."""
        await self._forwarder.close()

    async def run(
        self,
        request: Request,
        here: Callable[[], Awaitable[HttpResponse]],
        *,
        extra: Callable[[], dict[str, str]] = dict,
        wait_s: float = 0.0,
        advice: str = "It is safe to retry",
    ) -> HttpResponse:
        """Return the response of the handler `here`, or forward the request if this node cannot serve it.

        extra: builds additional headers for the leader.
        wait_s: how long the response may take once a leader is found.
        advice: appended to the error message if the outcome is unknown.

        Raises `NoLeader` if there was no leader for `LEADER_PATIENCE_S`, `OutcomeUnknown` if the request may have taken
        effect before that, and any exception from `here`.
        """
        began_s = self._clock.monotonic_s()
        try:
            return await here()
        except _NOT_HERE as error:
            failed = error

        def there(leader: str, led_s: float, left_s: float) -> Awaitable[HttpResponse]:
            return self._pass_on(request, leader, extra(), max(0.0, wait_s - led_s), left_s)

        return await self._search(request, here, there, failed, began_s, advice)

    async def told(self, request: Request, within_s: float) -> HttpResponse | None:
        """The leader's response, or None unless another node is the leader and returns 200 in time.

        Use this for optional information that is not worth waiting for an election.
        """
        leader = self._log.leadership().leader
        answer = None if leader in (None, self._config.node) else await self.ask(request, leader, within_s)
        return answer if answer is not None and answer.status == 200 else None

    async def ask(self, request: Request, node: str, within_s: float = LEADER_PATIENCE_S) -> HttpResponse | None:
        """The response of `node`, or None if it does not respond in time or the request was already forwarded."""
        if PASSED_ON in request.headers:
            return None
        try:
            return await self._forwarder.exchange(request, node, {}, within_s)
        except TryNext:
            return None

    async def stream(
        self,
        request: web.Request,
        caller: Caller,
        here: Callable[[], Awaitable[web.StreamResponse]],
        *,
        upload: bool,
        stall_s: float,
    ) -> web.StreamResponse:
        """Like `run`, but for bodies that are too large for memory and are streamed.

        `here` may raise `NotLeader` or `ShuttingDown` only before it has read or written any of the body.

        upload: forward the request body. It can be read only once, so there is no retry after the upload starts.
        stall_s: a connection that makes no progress for this long is closed.
        """
        began_s = self._clock.monotonic_s()
        try:
            return await here()
        except _NOT_HERE as error:
            failed = error

        def there(leader: str, _led_s: float, _left_s: float) -> Awaitable[web.StreamResponse]:
            return self._forwarder.pipe(request, caller, leader, upload=upload, stall_s=stall_s)

        advice = "See GET /v1/reconciliation"
        return await self._search(request, here, there, failed, began_s, advice, repeatable=False)

    async def _search[T: (HttpResponse, web.StreamResponse)](
        self,
        request: Request | web.Request,
        here: Callable[[], Awaitable[T]],
        there: Callable[[str, float, float], Awaitable[T]],
        failed: OutlastError,
        began_s: float,
        advice: str,
        *,
        repeatable: bool = True,
    ) -> T:
        """Retry until `there` succeeds at a leader, or `here` succeeds because this node has become the leader.

        there: called with the leader, the time that leaders have spent on the request, and how much longer the request
            may wait without a leader.
        failed: the error from the first call of `here`, which started at `began_s`.
        repeatable: whether the request may be retried after an `OutcomeUnknown` that allows it.
        """
        if self._log.trouble is not None and self._config.node in self._log.joining():
            # This node will not learn of a leader soon, so send the client elsewhere right away.
            raise NoLeader(f"{self._log.trouble}. This attempt had no effect, so try another node")
        passed_on = PASSED_ON in request.headers
        deadline_s = began_s + (PASSED_ON_PATIENCE_S if passed_on else LEADER_PATIENCE_S)
        led_s, again_s, perhaps_done = 0.0, _ASK_AGAIN_S, False
        distrust = ""
        while True:
            if isinstance(failed, OutcomeUnknown):
                if not (repeatable and failed.repeatable):
                    raise OutcomeUnknown(f"{failed.detail}. {advice}") from failed
                perhaps_done = True
            leader = self._log.leadership().leader
            if not passed_on and leader is not None and leader != self._config.node:
                try:
                    answer = await there(leader, led_s, deadline_s - self._clock.monotonic_s())
                except TryNext as error:
                    # Time that a leader spent on the request does not count as time without one.
                    deadline_s += error.led_s
                    led_s += error.led_s
                    perhaps_done = perhaps_done or error.perhaps_done
                    why = error.certificate_error
                    distrust = f"; the certificate of {leader} could not be verified ({why})" if why else ""
                else:
                    if perhaps_done and request.method != "GET" and _was_not_looked_at(answer):
                        raise OutcomeUnknown(
                            "a former leader received this request and did not respond, "
                            f"and {leader} refused the retry with status "
                            f"{answer.status}; the request may have taken effect. {advice}"
                        )
                    return answer
            left_s = deadline_s - self._clock.monotonic_s()
            if left_s <= 0 or self._forwarder.closed:
                if perhaps_done and request.method != "GET":
                    raise OutcomeUnknown(
                        "a former leader received this request and did not respond, "
                        "and there is no leader now; the request may have taken effect. "
                        f"{advice}"
                    )
                raise self._no_leader(distrust) if isinstance(failed, NotLeader) else failed
            await self._waiters.leadership_changed(min(left_s, _LOOK_ANYHOW_S if leader is None else again_s))
            if leader is not None:  # the leader may be this node, if its log did not accept the request
                again_s = min(2 * again_s, _LOOK_ANYHOW_S)
            try:
                return await here()
            except _NOT_HERE as error:
                failed = error

    def _no_leader(self, distrust: str) -> NoLeader:
        """distrust: the clause that reports a rejected certificate, or an empty string."""
        missing = {peer.id for peer in self._config.nodes} - self._log.reachable() - {self._config.node}
        why = f"; {self._config.node} is not connected to {', '.join(sorted(missing))}" if missing else ""
        if missing and self._config.node in self._log.joining():
            why += ". A new cluster starts only when all its nodes are running"
        return NoLeader(
            f"there is no leader, or this node cannot reach it{distrust}{why}. This attempt had no effect, and can be "
            "retried"
        )

    async def _pass_on(
        self,
        request: Request,
        leader: str,
        extra: dict[str, str],
        wait_s: float,
        leaderless_s: float,
    ) -> HttpResponse:
        """Forward to `leader`. Raises `TryNext`, also if it is replaced or there is no leader for `leaderless_s`."""
        exchange = asyncio.ensure_future(self._forwarder.exchange(request, leader, extra, wait_s + LEADER_PATIENCE_S))
        began_s = led_until_s = self._clock.monotonic_s()
        try:
            while not exchange.done():
                # A hung leader keeps the connection open without responding, so check whether it is still the leader.
                leads, now_s = self._log.leadership().leader, self._clock.monotonic_s()
                if leads == leader:
                    led_until_s = now_s
                elif leads is not None or now_s - led_until_s >= leaderless_s:
                    raise TryNext(perhaps_done=True)
                # Thousands may wait here, so a change wakes them, and they check by themselves only now and then.
                changed = self._waiters.leadership_change()
                events: set[asyncio.Future[Any]] = {exchange, changed}
                look_s = _LOOK_ANYHOW_S if leads == leader else led_until_s + leaderless_s - now_s
                try:
                    await asyncio.wait(events, timeout=look_s, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    changed.cancel()
                if leads == leader:
                    led_until_s = self._clock.monotonic_s()
            return exchange.result()
        except TryNext as error:
            error.led_s = led_until_s - began_s
            raise
        finally:
            exchange.add_done_callback(_given_up)
            exchange.cancel()


def _was_not_looked_at(answer: HttpResponse | web.StreamResponse) -> bool:
    """Whether the leader refused a request before it could find out that an earlier try has been carried out."""
    return answer.status in (401, 403, 408, 413) or answer.headers.get("Outlast-Code") == "too_many_connections"


def _given_up(exchange: asyncio.Future[HttpResponse]) -> None:
    """Retrieve the error of a request that failed just when it was cancelled: its caller has gone on by then."""
    if not exchange.cancelled():
        exchange.exception()
