"""Serves `/v1/flows`, which lists all events with one key, across all publishers and subscribers.

The delivery of an event to a subscriber is a saga with the idempotency key `event/KEY/ID/LISTENER`. It has two steps,
one at the subscriber and one at the publisher. A batch of events is a saga with the same two steps, which covers the
keys of its events.

Events that are not sagas yet exist only in the publisher's outbox tables, so all participants are queried too. They are
queried first, so that an event whose saga starts between the two lookups is still found, in the ledger.
"""

import asyncio
from collections.abc import Iterator
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from ...ledger.verdicts import Participant
from ...protocol.causes import OPERATION_FAILED, may_have_exception
from ...protocol.transaction import LAST_MS, Transaction
from ...reading.names import DELIVERED
from ...restore.questions import NoAnswer
from ...wire import LISTED_EVENTS_LIMIT, NO_SUCH_CALL
from .. import rendering
from ..exchange import HttpResponse, Request, Route, answer
from .route_group import RouteGroup

ENDED_LIMIT: Final = 200
"""How many of the newest delivered events are shown. This limit does not apply to undelivered events."""

_WITHIN_S: Final = 1.0
"""How long a participant may take to answer. Sixteen are asked at once."""

_PATIENCE_S: Final = 8.0


def topic_of(txn: Transaction) -> str | None:
    """The topic of the events that this transaction delivers, or None if it delivers none."""
    is_event = len(txn.branches) == 2 and txn.branches[1].name == DELIVERED
    return txn.branches[0].name if is_event and (txn.key or "").startswith(("event/", "events/")) else None


class _Event(NamedTuple):
    """An event for one subscriber. `listener` is None if the subscriber is not known yet or there is none."""

    topic: str
    id: str
    publisher: str
    listener: str | None
    state: str = "unsent"
    why: str | None = None
    published_at: str | None = None
    due_at: str | None = None
    gid: str | None = None
    began_at: str | None = None
    done_at: str | None = None
    batch_size: int | None = None

    @property
    def way(self) -> tuple[str, str | None]:
        """The publisher and subscriber. Events with one key are delivered in order within such a pair."""
        return self.publisher, self.listener


_Left = dict[tuple[str, str | None], _Event]
"""The events still in participants' tables, keyed by id and subscriber because participants may share a database."""


class Flows(RouteGroup):
    """The route of flows."""

    def routes(self) -> list[Route]:
        """The routes of this group."""
        return [Route("GET", "/v1/flows/{key}", self._show)]

    async def _show(self, request: Request) -> HttpResponse:
        key = request.parts["key"]

        async def here() -> HttpResponse:
            self._require_leading()
            self._driver.after_restore.require_copy()
            asked = list(self._ledger.participants.values())
            told = await asyncio.gather(*(self._left(each, key) for each in asked))
            left = {(each.id, each.listener): each for rows in told if isinstance(rows, list) for each in rows}
            events, more = await self._sent(key, left)
            # An unsent event sorts after all sent events of the same publisher and subscriber, however old it is.
            newest = {event.way: event.began_at or "" for event in events}
            events += self._unsent(left, {event.id for event in events})
            events.sort(key=lambda event: event.began_at or max(event.due_at or "", newest.get(event.way, "")))
            troubles = [(each.name, why) for each, rows in zip(asked, told, strict=True) if (why := _trouble(rows))]
            return answer(
                {
                    "key": key,
                    "events": [event._asdict() for event in _in_turn(events)],
                    "more": more,
                    "unanswered": [{"participant": name, "trouble": trouble} for name, trouble in troubles],
                }
            )

        return await self._relay.run(request, here, wait_s=_PATIENCE_S)

    async def _left(self, participant: Participant, key: str) -> list[_Event] | str:
        """The events still in a participant's tables, or the reason why the participant did not report them."""
        try:
            path = f"/events?key={quote(key, safe='')}"
            body = await self._inquiry.questions.get(participant, path, within_s=_WITHIN_S)
            return [_read(participant.name, row) for row in body["events"]]
        except NoAnswer as error:
            return [] if error.status in NO_SUCH_CALL else str(error)  # the participant does not support events
        except LookupError, TypeError, ValueError:
            return "GET /events returned an unexpected response"

    async def _sent(self, key: str, left: _Left) -> tuple[list[_Event], bool]:
        """The events that are sagas, oldest first, and whether there were more. Takes them out of `left`."""
        start, events, more = f"event/{key}/", list[_Event](), False
        for txn in self._ledger.begun_with(start):
            if txn is None:
                await asyncio.sleep(0)
                self._require_leading()
                continue
            # A longer key, such as `7/a` beside `7`, has the same prefix and more parts.
            held = [each.removeprefix(start) for each in (txn.key or "", *txn.held_covers) if each.startswith(start)]
            match [each.split("/") for each in held if each.count("/") == 1], txn.branches:
                case [[event, listener]], [_, _]:
                    found = left.pop((event, listener), None)
                    if txn.ended_at is not None and len(events) >= ENDED_LIMIT:
                        more = True
                    else:
                        events.append(self._saga(event, txn, found and found.due_at))
        return events[::-1], more

    def _saga(self, event: str, txn: Transaction, due_at: str | None) -> _Event:
        shown = self._ledger.time.shown(txn)
        tally, waiting = self._driver.tally(txn.gid), self._driver.waiting_for(shown)
        rendered = rendering.transaction(shown, tally, waiting, results=False)
        heard, delivered = rendered["branches"]
        state, why = "done" if heard["state"] == "done" else "sent", None
        if "resolved" in heard:
            state, why = "resolved", "resolved manually"
        for each in waiting or ():
            if each.branch == heard["branch"]:
                why = each.trouble or ("no answer" if each.down_since else None)
        exception = self._driver.delivery.exceptions.of(txn.gid).get(heard["branch"])
        if why == OPERATION_FAILED or (exception and may_have_exception(why)):
            detail = exception or "see the subscriber's log"
            why = f"{why} ({detail})"
        return _Event(
            topic=heard["branch"],
            id=event,
            publisher=delivered["participant"],
            listener=heard["participant"],
            state=state,
            why=why,
            due_at=due_at,
            gid=txn.gid,
            began_at=rendered["started_at"],
            done_at=rendered["ended_at"],
            batch_size=len(txn.covers) or None,
        )

    def _unsent(self, left: _Left, sent: set[str]) -> Iterator[_Event]:
        """The events that have not become sagas yet."""
        moved = sent | {event for event, listener in left if listener is not None}
        now = rendering.date(self._clock.wall_ms()) or ""
        for event in left.values():
            if event.listener is not None:
                known = event.listener in self._ledger.participants
                yield event if known else event._replace(state="unheard", why=f"{event.listener} is not registered")
            elif event.id not in moved:
                state = "due" if (event.due_at or "") > now else "unsent"
                names = [each.name for each in self._ledger.participants.values() if event.topic in each.topics]
                yield from (event._replace(listener=name, state=state) for name in names)
                if not names:
                    yield event._replace(state="unheard", why="the topic has no subscribers")


def _trouble(report: list[_Event] | str) -> str | None:
    """Why some of a participant's events may be missing from its report, or None if the report is complete."""
    if isinstance(report, str):
        return report
    in_outbox = sum(event.listener is None for event in report)
    if LISTED_EVENTS_LIMIT in (in_outbox, len(report) - in_outbox):
        return f"it lists at most {LISTED_EVENTS_LIMIT} events from its outbox, and as many from its queues"
    return None


def _read(publisher: str, row: Any) -> _Event:
    """An event that a participant lists. Raises `LookupError`, `TypeError` and `ValueError`."""
    match row:
        case {"topic": str(topic), "id": str(event), "listener": str() | None as listener, "at": at, "due": due}:
            published_at, due_at = (
                None if each is None else rendering.date(int(min(max(each * 1000, 0), LAST_MS))) for each in (at, due)
            )
            return _Event(topic, event, publisher, listener, published_at=published_at, due_at=due_at)
    raise ValueError


def _in_turn(events: list[_Event]) -> Iterator[_Event]:
    """Yield the events, marking those that wait for an earlier event of the same publisher and subscriber."""
    busy = set()
    for event in events:
        if event.state == "unsent":
            behind = event.way in busy
            why = "waiting for an earlier event" if behind else f"{event.publisher} has not sent it yet"
            event = event._replace(state="behind" if behind else "unsent", why=why)  # noqa: PLW2901
        if event.state in ("sent", "behind", "unsent"):
            busy.add(event.way)
        yield event
