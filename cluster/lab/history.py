"""Records the events of a run, as one JSON object per line, in the order in which they were observed.

The checks in `lab.checks` judge a run from this history alone. Every line has `at`, the seconds since the run began,
and `type`. "At rest" means after all faults and the load have ended.

| type | fields | meaning |
|---|---|---|
| `run` | seed, nodes, participants, books, bound_s, retention_s | the first line; see below for `books` |
| `planned` | fault, kind, target, for_s | a fault is scheduled for `due` |
| `began`, `ended` | fault, kind, target, parts, links, fired, detail | a fault, and the processes and links affected |
| `calendar` | fault, seen | whether the node whose wall clock was shifted has read the shifted time |
| `asked` | op, client, key, body, node, of | a request was sent; `body` is a short name for its content |
| `answered` | op, outcome, gid, detail, and more | committed, aborted, undecided, reused (422), unknown |
| `came` | client, late_s | a customer arrived, `late_s` seconds behind the load generator's schedule |
| `served` | client | the customer got a final outcome |
| `read` | node, gid, outcome | a client read an outcome: committed, aborted, undecided, missing, forgotten |
| `prepared` | participant, gids | the branches now in doubt; `gids` is null if the participant did not answer |
| `leader` | node, epoch | the leader with the newest epoch; `node` is null if there is none |
| `leads` | node, epoch | a node claims to be the leader; recorded once per node and epoch |
| `closed` | | all faults have ended, and no more customers arrive |
| `rest` | | all faults and the load have ended |
| `final` | node, gid, outcome | like `read`, for every transaction on every node, at rest |
| `marks` | participant, orders, of | the gid of each order id in the database, at rest |
| `sums` | participant, initial, left, moved | the totals of stock or money, at rest |
| `locks` | participant, count | the locks that the database holds for branches, at rest |
| `effects` | participant, counts | how often each gid's work was done and compensated, at rest |
| `open` | gids | the sagas that have not ended, with the reason, at rest |
| `audit` | discrepancies, unfinished, held | differences between the databases, and unfinished work |
| `probe` | what, outcome | a new order for a SKU and account that the load used, at rest |
| `rejoined` | fault, node, after_s | a node that lost its disk is a voter again |
| `lived` | life | the application was started |
| `note` | text | free text |

The field `of` names one of three kinds of transaction: `shop` for ordinary orders (the default), `saga` for orders that
run as sagas, and `application` for application-managed transactions. `books` lists, for each kind, the participants at
which such a transaction writes a row (its mark).
"""

import json
import time
from collections.abc import Iterable, Iterator
from itertools import count
from pathlib import Path
from typing import Any, Final, TextIO

Event = dict[str, Any]

SHOP: Final = "shop"
"""The default kind of transaction: an ordinary order."""

SAGA: Final = "saga"
"""The kind of transaction for an order that runs as a saga."""

MAX_EVENTS: Final = 5_000_000
"""The limit beyond which a run fails. A run of half an hour records about a tenth of it."""


class History:
    """The events of a run, in the order in which they were observed. Each event is also written to `file`, if given."""

    def __init__(self, events: Iterable[Event] = (), *, file: TextIO | None = None) -> None:
        self.events = [*events]
        self._file = file
        self._began_s = time.monotonic()
        self._ops = count(1)

    @property
    def now_s(self) -> float:
        """Seconds since the run began."""
        return time.monotonic() - self._began_s

    def note(self, type_: str, **fields: Any) -> None:
        """Adds an event that happens now."""
        assert len(self.events) < MAX_EVENTS, "a run is bounded"
        event = {"at": round(self.now_s, 4), "type": type_, **fields}
        self.events.append(event)
        if self._file is not None:
            self._file.write(json.dumps(event) + "\n")

    def asked(self, **fields: Any) -> int:
        """Records a request, and returns the number that identifies it in the `answered` event."""
        op = next(self._ops)
        self.note("asked", op=op, **fields)
        return op

    @staticmethod
    def load(path: Path) -> History:
        """Reads a history from a file. Raises `OSError`, and `ValueError` if the file holds none."""
        with path.open() as file:
            return History([json.loads(line) for line in file])

    def of(self, *types: str) -> Iterator[Event]:
        """The events of these types, in order."""
        return (event for event in self.events if event["type"] in types)

    @property
    def run(self) -> Event:
        """The first line. Raises `ValueError` when it is missing."""
        for event in self.of("run"):
            return event
        raise ValueError("the history has no `run` event")

    @property
    def nodes(self) -> tuple[str, ...]:
        """Ids of all nodes."""
        return tuple(self.run["nodes"])

    @property
    def participants(self) -> tuple[str, ...]:
        """Names of all participants."""
        return tuple(self.run["participants"])

    @property
    def rested(self) -> bool:
        """Whether the load and the faults have ended, so that the final checks have data."""
        return any(True for _ in self.of("rest"))

    def requests(self) -> Iterator[tuple[Event, Event | None]]:
        """Yields every request with its answer, or with None if it got none."""
        answers = {event["op"]: event for event in self.of("answered")}
        for asked in self.of("asked"):
            yield asked, answers.get(asked["op"])

    def sightings(self) -> Iterator[tuple[str, str, Event]]:
        """Yields every reported outcome as (gid, "committed" or "aborted", event)."""
        for event in self.of("answered", "read", "final"):
            if event.get("gid") is not None and event["outcome"] in ("committed", "aborted"):
                yield event["gid"], event["outcome"], event

    @property
    def books(self) -> dict[str, list[str]]:
        """For each kind of transaction, the participants at which it writes a row."""
        found: dict[str, list[str]] = self.run.get("books") or {SHOP: list(self.participants)}
        return found

    def marks(self) -> dict[str, dict[str, dict[str, str]]]:
        """Returns the final gid of each order id, by kind of transaction and participant."""
        found: dict[str, dict[str, dict[str, str]]] = {sort: {} for sort in self.books}
        for event in self.of("marks"):
            found.setdefault(event.get("of", SHOP), {})[event["participant"]] = event["orders"]
        return found


def few(complaints: Iterable[str], most: int = 5) -> list[str]:
    """Returns the first `most` complaints, followed by a line that says how many were omitted."""
    found = list(complaints)
    return found if len(found) <= most else [*found[:most], f"and {len(found) - most} more"]
