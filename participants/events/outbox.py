"""The interface through which the relay uses the two event tables of a database.

Publishers insert into `outlast_outbox`. The relay owns `outlast_delivery`, which has one row for each event and
subscriber (the column `listener`). An event is deleted from the first table in the same transaction that inserts its
copies into the second.
"""

import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple, Protocol, runtime_checkable

from outlast.coordinator.wire import LISTED_EVENTS_LIMIT

_log = logging.getLogger(__name__)

ABOUT_LIMIT: Final = LISTED_EVENTS_LIMIT
"""The maximum number of events with one key that are listed from each of the two tables."""


class Waiting(NamedTuple):
    """An event that awaits delivery to one subscriber.

    n: the row's number, which increases.
    data: JSON text.
    first: whether the event is the first of its key. An earlier one may have a lower number than the relay asked for,
        if another server of the same database has moved it.
    """

    n: int
    id: str
    topic: str
    key: str
    data: str
    first: bool


class Count(NamedTuple):
    """A number of events, and the Unix timestamp at which the oldest one became due."""

    events: int
    oldest: float


class Left(NamedTuple):
    """An event that is still in one of the tables. Times are Unix timestamps.

    listener: the subscriber; None while the event is still in the outbox.
    at: when the event was published; None once it awaits delivery to a subscriber.
    due: the earliest time of delivery.
    """

    topic: str
    id: str
    listener: str | None
    at: float | None
    due: float


class Census(NamedTuple):
    """Statistics of both tables: due events in the outbox by topic, and events awaiting delivery by subscriber."""

    published: Mapping[str, Count]
    waiting: Mapping[str, Count]


def report_reused_id(topic: str, key: str) -> None:
    """Logs that `Outbox.move` gives an event a new id."""
    _log.warning(
        "an event (topic %s, key %s) has the id of a different event, so it gets a new one. Do not set the column `id`,"
        " or give each event its own value",
        topic,
        key,
    )


class Outbox(Protocol):
    """The event tables of one database. Methods raise `Unavailable`. Their changes are durable when they return."""

    async def census(self) -> Census:
        """Counts the events in both tables."""
        ...

    async def about(self, key: str) -> Sequence[Left]:
        """The events with this key: the first `ABOUT_LIMIT` from each table."""
        ...

    async def published(self, topics: Collection[str], at_most: int) -> Sequence[tuple[int, str]]:
        """Returns the number and topic of the first due events on these topics."""
        ...

    async def move(self, numbers: Sequence[int], listeners: Mapping[str, Collection[str]]) -> tuple[int, int] | None:
        """Moves these events to the delivery table, with one copy for each subscriber of their topic.

        Returns the lowest and the highest number of a copy, or None if nothing was done, for example because another
        server has moved one of these events. No event may be lost or overtake another if the outbox reuses its numbers.

        If another event with the same id is waiting, an identical event is dropped, and a different one gets a new id.
        """
        ...

    async def waiting(self, listener: str, after: int, busy: Collection[str], at_most: int) -> Sequence[Waiting]:
        """Returns a subscriber's first events with a number above `after` and a key that is not in `busy`."""
        ...

    async def next_of(self, listener: str, keys: Collection[str]) -> Sequence[Waiting]:
        """Returns a subscriber's first event for each of these keys that has one.

        No other rows are read, because thousands of events may be waiting behind busy keys.
        """
        ...

    async def left(self, listener: str, ids: Collection[str]) -> Collection[str]:
        """Returns those of `ids` that still await delivery to the subscriber."""
        ...

    async def delivered(self, done: Sequence[tuple[str, str]]) -> None:
        """Deletes the rows of delivered events, given as pairs of event id and subscriber."""
        ...

    async def give_up(self, *, topic: str | None = None, listener: str | None = None, before: float) -> int:
        """Deletes the topic's or the subscriber's events that were due before a timestamp, and returns their number."""
        ...


@runtime_checkable
class CarriesEvents(Protocol):
    """Optional interface of a resource manager whose operations can publish events and subscribe to them."""

    @property
    def outbox(self) -> Outbox:
        """The event tables in the manager's database."""
        ...

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics for which the manager's operations have handlers."""
        ...
