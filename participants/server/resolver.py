"""Asks the coordinators for the outcome of prepared branches that have received no decision.

A prepared branch has given up the right to decide, so the participant must keep asking until a coordinator knows the
outcome. Only configured coordinators and the nodes discovered through them are asked, and only two responses count: 200
with `{"outcome": "committed"}` or `"aborted"`. Everything else leaves the branch prepared: not known yet (503), expired
(410), unknown (404), a redirect, garbage, or no response. Expired and unknown cannot occur while all sides follow the
protocol, so they raise an alarm.

The coordinators may belong to several clusters. A node's cluster is unknown until the node first responds. Queries
about a branch go to nodes of the branch's own cluster, or whose cluster is still unknown. Other nodes are asked only
while none of those is available.

Participants that share a database find each other's branches. Any of them can end a prepared branch, but a reservation
needs the confirm or cancel function of the participant that made it. A reservation is therefore left alone while the
cluster says that it belongs to a participant with another name.

One task serves all branches. It sleeps until the next query is due or something changes. A heap holds the queries by
due time, and entries for branches that have ended meanwhile are dropped when they reach the top.

The query rate does not grow with the number of in-doubt branches, because many participants query the coordinators,
especially just after an outage. A node that does not respond gets one query at a time, with backoff. The other nodes
get at most `asks_per_s` queries per second about the branches of one cluster, and fewer while they do not know the
outcomes: each response without an outcome doubles the interval between queries, up to a factor of `_SLOWED_DOWN`, and
each outcome halves it.
"""

import asyncio
import heapq
import itertools
import logging
import random
import ssl
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from math import inf
from typing import Any, Final, NamedTuple

import aiohttp
from msgspec import Struct

from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Answer,
    Commit,
    Contradicted,
    Prepared,
    ReadOnly,
    Refused,
    Stamp,
)
from outlast.coordinator.reading.addresses import why_unanswered
from outlast.coordinator.reading.json_text import Malformed, json_value
from outlast.coordinator.wire import BRANCH_HEADER, CLUSTER_HEADER, IN_DOUBT_HEADER

from ..manager import BranchId, Envelope, InDoubt, Unavailable
from ..settings import ServerSettings
from .listings import Listed
from .node_requests import limited_body, node_session

_log = logging.getLogger(__name__)

_ANSWER_LIMIT_BYTES: Final = 4096
_SLOWED_DOWN: Final = 20
"""The largest factor by which the query rate drops while the coordinators do not know the outcomes."""
_LATE_S: Final = 0.02
"""The rate limit catches up on queries that timers or a busy machine have delayed by up to this much."""

_ALARMS: Final = {404: "has no record of the transaction", 410: "no longer retains the transaction"}
_ALL_FOREIGN: Final = "belongs to another cluster, as do all other configured coordinators"
_HOLDS_NOTHING: Final = frozenset({Acked, Refused, ReadOnly})
_OUTCOMES: Final[dict[str, type[Commit | Abort]]] = {"committed": Commit, "aborted": Abort}


class _Cluster:
    """The in-doubt branches of one cluster, and the rate limit of their queries. Times are on the loop's clock.

    due: a heap of the branches, by the time of their next query.
    pause_s: the current interval between two queries.
    next_at: the earliest time for the next query.
    """

    __slots__ = ("due", "name", "next_at", "pause_s")

    def __init__(self, name: str, pause_s: float) -> None:
        self.name, self.pause_s, self.next_at = name, pause_s, 0.0
        self.due: list[tuple[float, int, BranchId, _Doubt]] = []


class _Doubt(Struct, eq=False):
    """One prepared branch.

    since: the Unix timestamp of its prepare, as far as this server knows.
    reserved: the branch cannot be cancelled without its record (see `Prepared.reserved`).
    voted_here: the branch's vote has passed through this server, so it is not another participant's.
    turn: the index of the coordinator to ask next; None before the first query.
    alarmed: an alarm about the branch has been logged.
    """

    cluster: _Cluster
    backoff_s: float
    since: float
    reserved: bool
    voted_here: bool = False
    turn: int | None = None
    alarmed: bool = False


class _Coordinator:
    """One coordinator node.

    rests_until: the end of its backoff after it failed to respond, on the loop's clock.
    open: the number of its unanswered queries.
    cluster: the name of its cluster, once a response has revealed it.
    """

    __slots__ = ("cluster", "failures", "open", "rests_until", "url")

    def __init__(self, url: str) -> None:
        self.url, self.failures, self.rests_until, self.open = url.rstrip("/"), 0, 0.0, 0
        self.cluster: str | None = None

    def may_know(self, cluster: _Cluster) -> bool:
        """Whether the node is, or may be, in that cluster."""
        return self.cluster in (None, cluster.name)

    def takes_one(self, now: float) -> bool:
        """Whether the node may be queried now. After a failure, it must answer one query before it gets more."""
        return self.rests_until <= now and not (self.failures and self.open)


class _Response(NamedTuple):
    """The response to an outcome query.

    cluster: the node's cluster. Only a 404 names it, and older versions do not name it at all.
    participant: the owner of the branch that the query named, if that branch is unfinished or was resolved manually.
    """

    status: int
    retry_after_s: float | None
    outcome: type[Commit | Abort] | None
    cluster: str | None
    participant: str | None


class Resolver:
    """Queries the outcome of prepared branches. `hear` must be called with every answer that the manager gives.

    finish: passes a decision to the resource manager, and returns its answer.
    held: lists the prepared branches as of a moment after the call. Raises `Unavailable`.
    may_share_database: `held` may list the reservations of other participants.
    """

    def __init__(
        self,
        settings: ServerSettings,
        finish: Callable[[Envelope], Awaitable[Answer | None]],
        *,
        held: Callable[[], Awaitable[Listed]],
        rng: random.Random | None = None,
        may_share_database: bool = False,
    ) -> None:
        self._checks_owners = may_share_database and settings.name is not None
        self._known_owners: set[str] = set()
        self._held = held
        self._settings = settings
        self._finish = finish
        self._random = rng if rng is not None else random.Random()  # noqa: S311  # jitter, not a secret
        self._loop = asyncio.get_running_loop()
        self._coordinators = [_Coordinator(url) for url in settings.coordinators]
        self._tls: ssl.SSLContext | bool = True
        self._doubts: dict[BranchId, _Doubt] = {}
        """Oldest first."""
        self._clusters: dict[str, _Cluster] = {}
        self._numbers = itertools.count()
        self._pause_least_s = 1 / settings.asks_per_s
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @property
    def held(self) -> int:
        """The number of prepared branches, whether or not they are in doubt yet."""
        return len(self._doubts)

    def watches(self, key: BranchId) -> bool:
        """Whether the branch is known to be prepared."""
        return key in self._doubts

    def watched(self) -> Iterator[InDoubt]:
        """Yields the branches that are known to be prepared, oldest first."""
        return (
            InDoubt(gid=key.gid, branch=key.branch, prepared_at=each.since, reserved=each.reserved)
            for key, each in self._doubts.items()
        )

    def oldest(self) -> InDoubt | None:
        """Returns the oldest prepared branch, if any."""
        return next(self.watched(), None)

    def oldest_s(self) -> float:
        """Returns the age of the oldest prepared branch, or 0 if there is none."""
        oldest = self.oldest()
        return 0.0 if oldest is None else max(0.0, time.time() - oldest.prepared_at)

    def start(self, found: Sequence[InDoubt], *, tls: ssl.SSLContext | bool = True) -> None:
        """Starts the task. The branches that recovery has `found` prepared are queried immediately.

        tls: the context for verifying https coordinators; True means the system's trust store.
        """
        self._tls = tls
        for branch in found:
            self._watch(BranchId(branch.gid, branch.branch), 0.0, branch.prepared_at, reserved=branch.reserved)
        if self._coordinators:
            self._task = self._loop.create_task(self._run())
            # The task ends only by `stop`; if it ever failed, its branches would stay in doubt without any message.
            self._task.add_done_callback(_report)
        elif found:
            _log.error(
                "%d branches are in doubt, and no coordinator is configured to ask for their outcome", len(found)
            )

    async def stop(self) -> None:
        """Stops asking. Branches that are still in doubt are found again by the next start."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def discovered(self, urls: Sequence[str]) -> None:
        """Replaces the nodes that are asked in addition to the configured ones."""
        configured = len(self._settings.coordinators)
        known = {each.url: each for each in self._coordinators[configured:]}
        self._coordinators[configured:] = [known.get(url) or _Coordinator(url) for url in urls]
        self._changed.set()

    def hear(self, envelope: Envelope, answer: Answer) -> None:
        """Starts or stops watching a branch, depending on whether the manager's `answer` leaves it prepared."""
        if type(answer) is Prepared:
            if (key := envelope.id) not in self._doubts:
                self._watch(key, self._settings.in_doubt_after_s, time.time(), reserved=answer.reserved)
            elif answer.reserved:  # a sweep found the branch first
                self._doubts[key].reserved = True
            self._doubts[key].voted_here = True
        elif type(answer) in _HOLDS_NOTHING or (type(answer) is Contradicted and answer.state != "prepared"):
            self._doubts.pop(envelope.id, None)

    def found(self, prepared: Iterable[InDoubt]) -> None:
        """Watches these prepared branches too. Some of their votes may never have passed through this server."""
        is_late = False
        for branch in prepared:
            key = BranchId(branch.gid, branch.branch)
            if key not in self._doubts:
                self._watch(key, self._settings.in_doubt_after_s, branch.prepared_at, reserved=branch.reserved)
                is_late = True
        if is_late:
            self._doubts = dict(sorted(self._doubts.items(), key=lambda each: each[1].since))

    def _watch(self, key: BranchId, delay_s: float, since: float, *, reserved: bool) -> None:
        name = key.gid.rsplit("-", 2)[0]
        cluster = self._clusters.get(name)
        if cluster is None:
            cluster = self._clusters[name] = _Cluster(name, self._pause_least_s)
        doubt = self._doubts[key] = _Doubt(cluster, self._settings.ask_backoff_s, since, reserved)
        self._push(key, doubt, delay_s)

    def _push(self, key: BranchId, doubt: _Doubt, delay_s: float) -> None:
        if not self._coordinators:
            return
        due, others = self._loop.time() + delay_s, doubt.cluster.due
        if not others or due < others[0][0]:
            self._changed.set()
        heapq.heappush(others, (due, next(self._numbers), key, doubt))

    # --------------------------------------------------------------------------------------------- the task

    async def _run(self) -> None:
        asking: dict[asyncio.Task[None], tuple[BranchId, _Doubt]] = {}
        async with node_session(self._settings, self._tls) as session:
            try:
                while True:
                    self._changed.clear()
                    next_at = 0.0
                    while next_at <= (now := self._loop.time()) and len(asking) < self._settings.asks_at_once:
                        next_at, query = self._next_query(now)
                        if query is not None:
                            coordinator, key, doubt = query
                            asking[self._loop.create_task(self._ask(session, coordinator, key, doubt))] = key, doubt
                    full = len(asking) >= self._settings.asks_at_once
                    changed = self._loop.create_task(self._changed.wait())
                    try:
                        done, _ = await asyncio.wait(
                            {changed, *asking},
                            timeout=None if full or next_at == inf else next_at - now,
                            return_when=asyncio.FIRST_COMPLETED,
                        )
                    finally:
                        changed.cancel()
                    for task in [each for each in asking if each in done]:
                        key, doubt = asking.pop(task)
                        if (error := task.exception()) is not None:
                            _log.error("the outcome query for %s failed and will be retried", key.gid, exc_info=error)
                            self._push(key, doubt, self._pause_s(doubt))
            finally:
                for task in asking:
                    task.cancel()
                if asking:
                    await asyncio.wait(asking)

    def _next_query(self, now: float) -> tuple[float, tuple[_Coordinator, BranchId, _Doubt] | None]:
        """Returns when to check again, and the query to send now, if any. `inf` means to wait for a change."""
        next_at = inf
        # The cluster that has waited longest comes first: a long queue of one does not delay the others.
        for cluster in sorted(self._clusters.values(), key=lambda each: each.next_at):
            at, query = self._next_of(cluster, now)
            if query is not None:
                return now, query
            next_at = min(next_at, at)
        return next_at, None

    def _next_of(self, cluster: _Cluster, now: float) -> tuple[float, tuple[_Coordinator, BranchId, _Doubt] | None]:
        """Like `_next_query`, for the branches of one cluster."""
        while cluster.due and self._doubts.get(cluster.due[0][2]) is not cluster.due[0][3]:
            heapq.heappop(cluster.due)
        if not cluster.due:
            return inf, None
        due, _, key, doubt = cluster.due[0]
        if (next_at := max(due, cluster.next_at)) > now:
            return next_at, None
        if doubt.turn is None:
            # Start at a random node, to spread the load of many branches and participants. Configured nodes come
            # first, because a firewall may block the others.
            doubt.turn = self._random.randrange(len(self._settings.coordinators))
        own = [each for each in self._coordinators if each.may_know(cluster)]
        # Fall back to the others, because a node may have moved to another cluster since it was last asked.
        others = [each for each in self._coordinators if not each.may_know(cluster)]
        in_turn = [nodes[(doubt.turn + i) % len(nodes)] for nodes in (own, others) for i in range(len(nodes))]
        coordinator = next((each for each in in_turn if each.takes_one(now)), None)
        if coordinator is None:
            return min((each.rests_until for each in in_turn if each.rests_until > now), default=inf), None
        heapq.heappop(cluster.due)
        doubt.turn += 1
        coordinator.open += 1
        cluster.next_at = max(cluster.next_at, now - _LATE_S) + cluster.pause_s
        return now, (coordinator, key, doubt)

    async def _ask(
        self, session: aiohttp.ClientSession, coordinator: _Coordinator, key: BranchId, doubt: _Doubt
    ) -> None:
        """Sends one query to one coordinator, and either applies the outcome or schedules a retry."""
        cluster, believed = doubt.cluster, coordinator.cluster
        may_be_foreign = self._checks_owners and doubt.reserved and not doubt.voted_here
        try:
            status, retry_after, outcome, named, owner = await _query_outcome(
                session, coordinator.url, key.gid, key.branch if may_be_foreign else None
            )
        except (aiohttp.ClientError, OSError, TimeoutError, ValueError) as error:
            # ValueError: the client library cannot parse a header or an address.
            self._failed(coordinator, error)
            self._push(key, doubt, self._pause_s(doubt))
            return
        finally:
            coordinator.open -= 1
        coordinator.failures, coordinator.rests_until = 0, 0.0
        if outcome is not None:
            coordinator.cluster = cluster.name
            cluster.pause_s = max(cluster.pause_s / 2, self._pause_least_s)
            if may_be_foreign and owner is not None and owner != self._settings.name:
                self._mention_owner(key, owner)
                self._push(key, doubt, self._pause_s(doubt))
            else:
                await self._end(key, doubt, outcome)
            return
        coordinator.cluster = named or coordinator.cluster
        why = _ALARMS.get(status)
        if status == 404 and not coordinator.may_know(cluster):
            if coordinator.cluster != believed:
                self._push(key, doubt, 0.0)  # the node is in another cluster: try the right one immediately
                return
            why = None if any(each.may_know(cluster) for each in self._coordinators) else _ALL_FOREIGN
        cluster.pause_s = min(cluster.pause_s * 2, self._pause_least_s * _SLOWED_DOWN)
        # The branch may have ended without this server seeing the answer. That can also happen later, so check each
        # time.
        held = await self._list_held() if why is not None else None
        if held is not None and key not in held:
            if self._doubts.get(key) is doubt:
                del self._doubts[key]
            return
        if held is not None and not doubt.alarmed:
            doubt.alarmed = True
            _log.error(
                "ALARM: branch %s of %s is prepared, and the coordinator at %s %s; the branch stays in doubt. If the "
                "nodes have lost their data, read `outlast help BACKUP` before you resolve the branch manually",
                key.branch,
                key.gid,
                coordinator.url,
                why,
            )
        pause_s = self._pause_s(doubt)
        if retry_after is not None:
            pause_s = max(pause_s, min(retry_after, self._settings.ask_backoff_cap_s))
        self._push(key, doubt, pause_s)

    def _mention_owner(self, key: BranchId, owner: str) -> None:
        """Logs once for each other participant, because finding its reservations is normal in a shared database."""
        if owner not in self._known_owners:
            self._known_owners.add(owner)
            _log.warning(
                "%(own)s leaves a reservation of %(gid)s alone, because it belongs to %(owner)s. This is normal if the "
                "two share a database. Only if you have renamed %(owner)s to %(own)s, run `outlast participants move "
                "%(owner)s URL` with the URL of %(own)s",
                {"own": self._settings.name, "gid": key.gid, "owner": owner},
            )

    async def _list_held(self) -> Listed | None:
        """Returns the prepared branches as of a moment after the call, or None if the manager is unavailable."""
        try:
            return await self._held()
        except Unavailable:
            return None

    def _failed(self, coordinator: _Coordinator, error: Exception) -> None:
        if coordinator.rests_until > self._loop.time():
            return  # a concurrent query has already started the backoff
        if coordinator.failures == 0:
            _log.warning("the coordinator at %s is not responding: %s", coordinator.url, why_unanswered(error))
        coordinator.failures = min(coordinator.failures + 1, 16)
        rest_s = self._settings.ask_backoff_s * 2.0 ** (coordinator.failures - 1)
        rest_s = min(rest_s, self._settings.ask_backoff_cap_s) * self._jitter()
        coordinator.rests_until = self._loop.time() + rest_s

    def _pause_s(self, doubt: _Doubt) -> float:
        pause_s = doubt.backoff_s
        doubt.backoff_s = min(2 * pause_s, self._settings.ask_backoff_cap_s)
        return pause_s * self._jitter()

    def _jitter(self) -> float:
        return 0.5 + 0.5 * self._random.random()

    async def _end(self, key: BranchId, doubt: _Doubt, outcome: type[Commit | Abort]) -> None:
        message = outcome(gid=key.gid, branch=key.branch)
        if outcome is Abort and doubt.reserved:
            # If the record is lost, a plain abort would store a tombstone, which hides the loss from the leader. A
            # record that another process has pruned raises no alarm, because it is below the stored floor.
            message = Abort(gid=key.gid, branch=key.branch, acknowledged=True)
        # Epoch 0: the message comes from this participant itself, and says nothing about any leader.
        answer = await self._finish(Envelope(message, Stamp(epoch=0)))
        if isinstance(answer, Contradicted) and not doubt.alarmed:
            doubt.alarmed = True
            _log.error(
                "ALARM: the outcome of %s requires branch %s to %s, but it is %s",
                key.gid,
                key.branch,
                outcome.__name__.lower(),
                answer.state,
            )
        if self._doubts.get(key) is doubt:
            self._push(key, doubt, self._pause_s(doubt))


async def _query_outcome(session: aiohttp.ClientSession, url: str, gid: str, branch: str | None = None) -> _Response:
    """Asks one node for the outcome of `gid` and, if `branch` is given, for that branch's participant."""
    headers = {IN_DOUBT_HEADER: "true"}
    if branch is not None:
        headers[BRANCH_HEADER] = branch
    async with session.get(f"{url}/v1/outcomes/{gid}", headers=headers, allow_redirects=False) as response:
        raw = await limited_body(response, _ANSWER_LIMIT_BYTES)
        pause = response.headers.get("Retry-After", "")
        retry_after = float(pause) if pause.isascii() and pause.isdigit() else None
        fields = _text_fields(raw, gid) if response.status == 200 else {}
        outcome, cluster = _OUTCOMES.get(fields.get("outcome", "")), response.headers.get(CLUSTER_HEADER)
        return _Response(response.status, retry_after, outcome, cluster, fields.get("participant"))


def _text_fields(raw: bytes, gid: str) -> dict[str, str]:
    """The string fields of a response, or none if it is malformed or is about another transaction."""
    try:
        body: Any = json_value(raw)
    except Malformed:
        return {}
    if not isinstance(body, dict) or body.get("gid", gid) != gid:
        return {}
    return {name: value for name, value in body.items() if isinstance(value, str)}


def _report(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.critical("unhandled exception: the outcomes of in-doubt branches are no longer queried", exc_info=error)
