"""Kills the leader, a service or a database server with kill -9 at the worst moment of a protocol.

For two-phase commit, the proxies withhold the commit messages of transactions whose branches are all prepared. The
decisions are then in the log but have reached no participant. When the leader is killed, the participants have given up
their right to abort, and the node that should send them the decision is gone. TCC is handled in the same way.

A saga has two such moments: when some steps are done and the next is in flight, and when a compensation is in flight.
An event-driven order has one: when a service has done its part and the next has not received the event.

A withheld message is answered with *pending*, so the leader resends it. Without an answer, the participant would be
considered down, with overdue messages. The leader would then send no prepares and admit no customers, and the moment
might never come.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from ...local.cluster import Leader
from ...local.process import TooLate
from ..false_answers import says
from ..proxy import Message, Proxy, is_commit
from ..timings import Timings
from .by_events import is_event, order_of

WANTED: Final = 3
"""How many transactions must be caught at once."""

CATCH_S: Final = 30.0
_FINISH_S: Final = 60.0
_LOOK_S: Final = 0.002
_PENDING: Final = says({"code": "pending"}, 503)


class NotCaught(TooLate):
    """The worst moment did not come in time."""


class Caught(NamedTuple):
    """The transactions caught at the worst moment, and those among them whose decision must be in the log."""

    blocked: set[str]
    decided: set[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Moment:
    """One of the worst moments for a crash.

    state: describes the caught transactions.
    undelivered: describes the messages that they wait for.
    holds: returns whether to withhold a message.
    caught: returns the caught transactions, given the withheld messages.
    needs_decision: whether at least one caught transaction must be decided.
    """

    state: str
    undelivered: str
    holds: Callable[[Timings, Message], bool]
    caught: Callable[[Timings, Iterable[Message]], Caught]
    needs_decision: bool = False

    def __str__(self) -> str:
        return f"{self.state}, {self.undelivered}"


def _is_first_commit(timings: Timings, message: Message) -> bool:
    """Returns whether the message is the first commit of its transaction. Withholding later ones would not help."""
    return is_commit(message) and message.gid in timings.prepared_everywhere()


def _prepared(timings: Timings, held: Iterable[Message]) -> Caught:
    blocked = timings.prepared_everywhere()
    return Caught(blocked, blocked & {message.gid for message in held if message.call == "commit"})


def _held(_: Timings, held: Iterable[Message]) -> Caught:
    return Caught({order_of(message) for message in held}, set())


def _is_next_step(_: Timings, message: Message) -> bool:
    """Returns whether the message is a later step of an undecided saga (`retry` steps follow the decision)."""
    return message.call == "do" and bool(message.body["after"]) and message.body["kind"] != "retry"


PREPARED: Final = Moment(
    state="prepared",
    undelivered="their decisions not yet delivered",
    holds=_is_first_commit,
    caught=_prepared,
    needs_decision=True,
)
RUNNING: Final = Moment(
    state="partly done",
    undelivered="their next steps not yet delivered",
    holds=_is_next_step,
    caught=_held,
)
UNHEARD: Final = Moment(
    state="partly done",
    undelivered="their next events not yet delivered",
    holds=lambda _, message: is_event(message),
    caught=_held,
)
UNDOING: Final = Moment(
    state="being undone",
    undelivered="their compensations not yet delivered",
    holds=lambda _, message: message.call == "undo",
    caught=_held,
)


@dataclass(slots=True, kw_only=True)
class Crash:
    """One kill and the recovery from it. `killed_s` is on the monotonic clock; other times are seconds since then.

    who: the node, service or database server that was killed.
    blocked: the gids of the caught transactions. With two-phase commit, all their branches were prepared, and the
        decision had reached no participant.
    decided: the blocked transactions whose commit the leader had sent, so that the decision must be in the log.
    leader: the new leader, if a node was killed.
    back_after_s: the time until there was a leader, or the server accepted connections again; None if not yet seen.
    finished_after_s: the time until the last blocked branch was finished; None if not yet seen.
    """

    moment: Moment = PREPARED
    who: str
    blocked: tuple[str, ...]
    decided: tuple[str, ...]
    killed_s: float
    leader: Leader | None = None
    back_after_s: float | None = None
    finished_after_s: float | None = None

    def is_back(self) -> None:
        """Records that there is a leader again, or that the killed server is back."""
        self.back_after_s = time.monotonic() - self.killed_s

    async def finished(self, timings: Timings) -> None:
        """Waits up to a minute for all branches of the blocked transactions to finish, and records the time."""
        deadline_s = time.monotonic() + _FINISH_S
        while time.monotonic() < deadline_s:
            ends = [timings.ended_s(gid) for gid in self.blocked]
            if None not in ends:
                self.finished_after_s = max(end for end in ends if end is not None) - self.killed_s
                return
            await asyncio.sleep(_LOOK_S * 5)


async def strike(
    who: str,
    kill: Callable[[], Awaitable[object]],
    moment: Moment,
    proxies: Collection[Proxy],
    timings: Timings,
    *,
    within_s: float = CATCH_S,
) -> Crash:
    """Waits for the worst moment and calls `kill`. Raises `NotCaught`, without killing, if the moment never comes."""
    held: dict[tuple[str, str], Message] = {}

    def holds(message: Message) -> bool:
        if not moment.holds(timings, message):
            return False
        held[message.gid, message.branch] = message
        return True

    for proxy in proxies:
        proxy.misbehave(_PENDING, holds)
    try:
        caught = await _catch(moment, timings, held.values(), within_s)
        killed_s = time.monotonic()
        await kill()
    finally:
        for proxy in proxies:
            proxy.behave()
    return Crash(
        moment=moment,
        who=who,
        blocked=tuple(sorted(caught.blocked)),
        decided=tuple(sorted(caught.decided)),
        killed_s=killed_s,
    )


async def _catch(moment: Moment, timings: Timings, held: Iterable[Message], within_s: float) -> Caught:
    deadline_s = time.monotonic() + within_s
    while True:
        caught = moment.caught(timings, held)
        if len(caught.blocked) >= WANTED and (caught.decided or not moment.needs_decision):
            return caught
        if time.monotonic() > deadline_s:
            raise NotCaught(f"only {len(caught.blocked)} of {WANTED} transactions were {moment}, after {within_s:g} s")
        await asyncio.sleep(_LOOK_S)
