"""Validates events, and gives branches their `publish` method. Table constraints check events inserted with SQL."""

import math
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from numbers import Integral, Real
from typing import Any, Final, NamedTuple, NewType
from uuid import UUID

from outlast.coordinator.reading.json_text import json_of, nested_too_deeply
from outlast.coordinator.reading.names import DELIVERED as DELIVERED  # noqa: PLC0414  # re-exported
from outlast.coordinator.reading.names import fault_of
from outlast.coordinator.reading.references import MARK

from ..calls.running import used_too_late
from ..calls.write_recording import note_write

KEY_LIMIT: Final = 128
"""The maximum number of characters in an event's key."""

DATA_LIMIT_BYTES: Final = 60_000
"""The maximum size of an event's data as JSON text. The payload of a step allows a little more."""

DEEPEST: Final = 31
"""The maximum nesting depth of an event's data. MariaDB rejects deeper JSON as invalid."""

LATEST_S: Final = 366 * 86_400.0
"""The longest delay of an event."""

Key = str | int | UUID | Decimal | date | Enum
"""The types that `publish` accepts as a key. Each has one obvious spelling as text."""

type Data = dict[str, Any] | frozendict[str, Any]
"""An event's data, with a field for each argument of its handlers."""

type Delay = float | Decimal | timedelta
"""The types that `publish` accepts as a delay."""

EventKey = NewType("EventKey", str)
"""The annotation of a handler's parameter that receives the event's key, instead of a field of its data."""


class Published(NamedTuple):
    """An event that a branch publishes. `data` is JSON text, and `after_s` the minimum delay before delivery."""

    topic: str
    key: str
    data: str
    after_s: float


def is_key(text: object) -> bool:
    """Whether `text` is a valid event key."""
    return isinstance(text, str) and 0 < len(text) <= KEY_LIMIT and text.isascii() and text.isprintable()


def published(topic: str, key: Key, data: Data, after_s: Delay) -> Published:
    """Validates and encodes an event. Raises `ValueError` or `TypeError`."""
    if (fault := fault_of(topic)) is not None:
        raise ValueError(f"a topic cannot be {fault}")
    if topic == DELIVERED:
        raise ValueError(
            f"a topic cannot be {DELIVERED}: that name is reserved for the operation that deletes delivered events"
        )
    key_text = _key_text(key)
    if not isinstance(data, dict | frozendict):
        raise TypeError(f"an event's data must be a dict with a field for each argument, not {type(data).__name__}")
    text = json_of(data)
    if len(text) > DATA_LIMIT_BYTES:
        raise ValueError(
            f"the data of {topic} has {len(text)} bytes, but the limit is {DATA_LIMIT_BYTES}: send a reference instead"
        )
    if nested_too_deeply(text, DEEPEST):
        raise ValueError(f"the data of {topic} is nested more than {DEEPEST} levels deep")
    if f'"{MARK}"'.encode() in text:
        raise ValueError(
            f"the data of {topic} cannot contain {MARK}: a saga step would treat it as a reference to a result"
        )
    # A member of a `(str, Enum)` class is formatted as its name.
    return Published(str.__str__(topic), key_text, text.decode(), _delay_s(after_s))


def _key_text(key: object) -> str:
    """The key as text, spelled as it would be in the event's data."""
    value = key.value if isinstance(key, Enum) else key
    if not isinstance(value, int) and isinstance(value, Integral):  # such as NumPy's integers
        value = int(value)
    if isinstance(value, str):
        text = str.__str__(value)
    elif isinstance(value, Key) and not isinstance(value, bool):
        text = json_of(value).decode().strip('"')
    else:
        raise ValueError(  # noqa: TRY004  # callers catch ValueError for every invalid key
            f"an event's key must be a string, an integer, a UUID, a decimal or a date, not {key!r:.140}"
        )
    if not is_key(text):
        raise ValueError(f"an event's key must have 1 to {KEY_LIMIT} printable ASCII characters, not {key!r:.140}")
    return text


def _delay_s(delay: object) -> float:
    """The delay in seconds. A negative delay was computed from a time that has passed, so the event is due now."""
    if isinstance(delay, timedelta):
        seconds = delay.total_seconds()
    elif isinstance(delay, float | Real | Decimal):
        seconds = float(delay)
    else:
        raise TypeError(f"after_s must be a number of seconds or a timedelta, not {delay!r:.140}")
    if seconds > LATEST_S or math.isnan(seconds):
        raise ValueError(f"after_s must be at most {LATEST_S:.0f} seconds, not {delay}")
    return max(seconds, 0.0)


class Publishes:
    """Base class of the branches that can publish events. The events are inserted when the operation returns."""

    __slots__ = ("ended", "events")

    def __init__(self) -> None:
        self.events: list[Published] = []
        self.ended = False
        """The operation is over, so a further event would never be inserted."""

    def publish(self, topic: str, key: Key, data: Data, *, after_s: Delay = 0.0) -> None:
        """Publishes an event, which exists if and only if this database transaction commits.

        A saga step or a TCC try commits by itself, so a later abort does not withdraw its events.

        key: the subject of the event, such as an order number or a UUID, which is published as text. Events with the
            same key are delivered in the order of their transactions.
        data: the arguments for the handlers of `topic`.
        after_s: the minimum delay before delivery, in seconds or as a `timedelta`. A negative delay counts as zero.
        """
        if self.ended:
            raise used_too_late(self)
        self.events.append(published(topic, key, data, after_s))
        note_write(self, is_event=True)
