"""The event tables in PostgreSQL or MariaDB. `participants.events.outbox` specifies each method.

A copy in `outlast_delivery` normally keeps the number `n` that its event had in `outlast_outbox`. The number is part of
the copy's primary key, and it orders the events of a key. But the outbox is usually empty, so its counter can restart:
after TRUNCATE, or when the database is moved by logical replication. A new event can then have the number of a copy
that still waits, or a lower one. Such a copy is renumbered, from `_RENUMBERED` upwards.

Other copies must keep their numbers, because version 0.2.0 may serve the same tables during an upgrade. It never
renumbers, so its copies would overtake renumbered ones, or collide with them if they were in the counter's range.

No statement that runs for every few hundred events may read a whole table, or a backlog would drain in quadratic time.
The tables are nearly always empty, so that is what the planner's statistics and cached plans say when a backlog
arrives. `_unindexed` and `SqlOutbox._sized` keep it from relying on either.
"""

# ruff: noqa: S608  # statements consist of constants, numbers and quoted literals

import time
import uuid
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from ..events.event import Published
from ..events.outbox import ABOUT_LIMIT, Census, Count, Left, Waiting, report_reused_id
from .connection import Connection, Connections, Dialect, Locked
from .connection_queue import Rank

_LEAVES: Final = "greatest(at, due)"
"""When an event becomes due. Without a delay, `due` is in the distant past, so a clock step cannot reorder events."""

_CAREFUL_S: Final = 60.0
"""How long moves check for locked events first after they have met one, because meeting one costs a lock timeout."""

_SMALL_ROWS: Final = 128
"""Any plan is fast enough for a table with fewer rows."""

_IDS_AT_ONCE: Final = 16
"""Without statistics, PostgreSQL expects a longer list of ids to match too many rows to use the index on ids."""

_NOBODY: Final = ("",)
"""A list needs at least one value, and no key is empty."""

_RENUMBERED: Final = 2**62
"""The lowest number of a renumbered copy. No counter gets this far."""

_STATEMENT_CHARACTERS: Final = 250_000
"""The amount of event text after which `publications` starts a new statement. Encoding makes the text larger."""

type Barrier = Callable[[], Awaitable[None]]
"""Waits until earlier work has reached the standbys. Raises `Unavailable`."""


class _Copy(NamedTuple):
    """A row to insert into `outlast_delivery`. source: the event's number in the outbox. n: the copy's number."""

    listener: str
    id: str
    source: int
    n: int
    has_new_id: bool = False


def _unindexed(condition: str) -> str:
    """The same condition in a form for which the planner cannot choose an index, and expects many rows."""
    return f"CASE WHEN {condition} THEN true ELSE false END"


def publication(dialect: Dialect, events: Sequence[Published]) -> str:
    """The statement that inserts events."""
    rows = []
    for *texts, after_s in events:
        due = f"{dialect.now} + INTERVAL '{after_s:.6f}' SECOND" if after_s else "DEFAULT"
        rows.append(f"({', '.join(map(dialect.literal, texts))}, {due})")
    into = f"{dialect.schema}outlast_outbox(topic, {dialect.key}, data, due)"
    insert = f"INSERT INTO {into} VALUES {', '.join(rows)}"
    return dialect.in_utc(insert) if any(event.after_s for event in events) else insert


def publications(dialect: Dialect, events: Sequence[Published]) -> Iterator[str]:
    """Like `publication`, in statements that stay well below MariaDB's default `max_allowed_packet`."""
    start = size = 0
    for end, event in enumerate(events, 1):
        size += len(event.topic) + len(event.key) + len(event.data)
        if size >= _STATEMENT_CHARACTERS or end == len(events):
            yield publication(dialect, events[start:end])
            start, size = end, 0


class SqlOutbox:
    """The event tables. `barrier` is the database's method `durability_barrier`."""

    def __init__(self, connections: Connections, dialect: Dialect, barrier: Callable[[], Barrier]) -> None:
        self._connections, self._dialect, self._barrier = connections, dialect, barrier
        self._careful_until_s = 0.0
        """Until this time, events are checked for locks before they are moved."""
        self._outbox, self._delivery = f"{dialect.schema}outlast_outbox", f"{dialect.schema}outlast_delivery"
        self._backlog = False
        """Whether the last poll found more due events than it could take."""
        self._published_rows = self._waiting_rows = 0
        """Estimates of the tables' sizes."""

    def _sized(self, statement: str) -> str:
        """Gives a statement another text, and thus another cached plan, whenever a table grows fourfold."""
        sizes = [((rows // _SMALL_ROWS).bit_length() + 1) // 2 for rows in (self._published_rows, self._waiting_rows)]
        return f"{statement} /* table sizes {sizes} */" if any(sizes) else statement

    async def why_not_ready(self) -> str | None:
        """Creates the tables where they are missing."""
        return await self._connections.why_not_ready("outlast_outbox", "outlast_delivery")

    async def census(self) -> Census:
        """Counts the events in both tables."""
        since, now = self._dialect.seconds, "current_timestamp(6)"
        statement = (
            f"SELECT 0, topic, count(*), {since.format(f'min({_LEAVES})')} FROM {self._outbox} WHERE due <= {now}"
            f" GROUP BY topic UNION ALL SELECT 1, listener, count(*), {since.format('min(at)')} FROM {self._delivery}"
            " GROUP BY listener"
        )
        async with self._connections.borrow("cannot read the outbox", Rank.LISTING) as connection:
            rows = await connection.rows(self._dialect.in_utc(statement))
        counts = [
            {str(name): Count(int(n), float(at)) for kind, name, n, at in rows if kind == table} for table in (0, 1)
        ]
        self._published_rows, self._waiting_rows = (sum(each.events for each in part.values()) for part in counts)
        return Census(*counts)

    async def about(self, key: str) -> Sequence[Left]:
        """The events with this key."""
        at, due = map(self._dialect.seconds.format, ("at", _LEAVES))
        which = f"WHERE {self._dialect.key} = %s ORDER BY n LIMIT {ABOUT_LIMIT}"
        statement = (
            f"(SELECT topic, id, NULL, {at}, {due} FROM {self._outbox} {which})"
            f" UNION ALL (SELECT topic, id, listener, NULL, {at} FROM {self._delivery} {which})"
        )
        async with self._connections.borrow("cannot look up the events of a key", Rank.LISTING) as connection:
            rows = await connection.rows(self._dialect.in_utc(statement), (key, key))
        return [
            Left(str(topic), str(id_), listener and str(listener), None if at is None else float(at), float(due))
            for topic, id_, listener, at, due in rows
        ]

    async def published(self, topics: Collection[str], at_most: int) -> Sequence[tuple[int, str]]:
        """Returns the first due events.

        The index on topics skips delayed events, but its rows must be sorted. So a backlog is read in the order of `n`.
        """
        due = "topic IN %s AND due <= current_timestamp(6)"
        statement = self._sized(
            f"SELECT n, topic FROM {self._outbox} WHERE {_unindexed(due) if self._backlog else due}"
            f" ORDER BY n LIMIT {at_most}"
        )
        async with self._connections.borrow("cannot poll for events", Rank.LISTING) as connection:
            rows = await connection.rows(self._dialect.in_utc(statement), (tuple(topics),))
        self._backlog, self._published_rows = len(rows) == at_most, max(self._published_rows, len(rows))
        return [(int(n), str(topic)) for n, topic in rows]

    async def move(self, numbers: Sequence[int], listeners: Mapping[str, Collection[str]]) -> tuple[int, int] | None:
        """Moves events to the delivery table.

        An open transaction or a prepared branch may have deleted some of them, and holds their locks. Events with other
        keys are then still moved.
        """
        if time.monotonic() < self._careful_until_s:
            numbers = await self._free(numbers)
        try:
            return await self._moved(numbers, listeners) if numbers else None
        except Locked:
            self._careful_until_s = time.monotonic() + _CAREFUL_S
            return await self.move(numbers, listeners)

    async def _free(self, numbers: Sequence[int]) -> Sequence[int]:
        """Returns those of these events whose keys have no locked event."""
        chosen = f"FROM {self._outbox} AS o WHERE n IN %s"
        async with self._connections.borrow("cannot check events for locks", Rank.LOOK) as connection:
            rows = await connection.rows(f"SELECT n, o.key {chosen}", (tuple(numbers),))
            found = await connection.rows(f"SELECT n {chosen} FOR UPDATE SKIP LOCKED", (tuple(numbers),))
        free = {n for (n,) in found}
        locked = {key for n, key in rows if n not in free}
        return [int(n) for n, key in rows if key not in locked]

    async def _moved(self, numbers: Sequence[int], listeners: Mapping[str, Collection[str]]) -> tuple[int, int] | None:
        async with self._connections.borrow("cannot move events", Rank.LOOK) as connection:
            copies = await self._plan(connection, numbers, listeners)
            if {copy.source for copy in copies} != set(numbers):
                return None
            skipped = await self._transfer(connection, copies)
            if skipped:
                copies = await self._with_distinct_ids(connection, copies, {copy.id for copy in skipped})
                duplicates = {copy.id for copy in skipped} | {copy.id for copy in copies if copy.has_new_id}
                skipped = await self._transfer(connection, copies, duplicates)
            moved = skipped == []
        self._waiting_rows += len(copies) if moved else 0
        return (min(copy.n for copy in copies), max(copy.n for copy in copies)) if moved else None

    async def _transfer(
        self, connection: Connection, copies: Sequence[_Copy], duplicates: Collection[str] = ()
    ) -> list[_Copy] | None:
        """Inserts the copies and deletes their events, in a transaction that commits only if the result is empty.

        Returns the copies that were skipped because their id or number was taken, or None if an event has disappeared.
        duplicates: the ids for which a copy that is already waiting will do.
        """
        numbers = sorted({copy.source for copy in copies})
        deletion = self._dialect.deletion(self._outbox, numbers)
        try:
            # Two servers may share a database. The second one deletes fewer rows, and rolls back its copies.
            deleted = await connection.script("START TRANSACTION", *self._insertions(copies), deletion)
            skipped = await self._skipped(connection, copies, duplicates) if deleted == len(numbers) else None
            await connection.script("COMMIT" if skipped == [] else "ROLLBACK")
        except BaseException:
            connection.close()  # rolls back the open transaction
            raise
        return skipped

    async def _with_distinct_ids(
        self, connection: Connection, copies: Sequence[_Copy], ids: Collection[str]
    ) -> list[_Copy]:
        """Gives a new id to each event that shares one of `ids` with an earlier, different event."""
        columns = "SELECT n, id, topic, e.key, data FROM"
        waiting = await connection.rows(f"{columns} {self._delivery} AS e WHERE id IN %s", (tuple(ids),))
        published = await connection.rows(
            f"{columns} {self._outbox} AS e WHERE id IN %s AND n IN %s ORDER BY n",
            (tuple(ids), tuple(copy.source for copy in copies)),
        )
        first = {id_: (topic, key, data) for _, id_, topic, key, data in waiting}
        new_ids = {}
        by_content: defaultdict[object, str] = defaultdict(lambda: str(uuid.uuid4()))
        for n, id_, topic, key, data in published:
            if first.setdefault(id_, (topic, key, data)) != (topic, key, data):
                new_ids[n] = by_content[id_, topic, key, data]
                report_reused_id(topic, key)
        return [
            copy._replace(id=new_ids[copy.source], has_new_id=True) if copy.source in new_ids else copy
            for copy in copies
        ]

    async def _plan(
        self, connection: Connection, numbers: Sequence[int], listeners: Mapping[str, Collection[str]]
    ) -> list[_Copy]:
        """The copies to make of those of these events that are still in the outbox and due."""
        topics_of: defaultdict[str, list[str]] = defaultdict(list)
        for topic, names in listeners.items():
            for name in names:
                topics_of[name].append(topic)
        # An event cannot keep its number if that is taken, or if it would overtake an earlier event of its key. A
        # waiting copy with a higher number is normally the later event: this one was delayed, or committed late.
        waiting = f"FROM {self._delivery} AS d WHERE d.listener = %s"
        taken = f"SELECT d.n {waiting} AND d.n = o.n"
        overtaken = (
            f"SELECT d.n {waiting} AND d.key = o.key AND d.n > o.n AND (d.at < o.at OR d.n >= {_RENUMBERED}) LIMIT 1"
        )
        due = _unindexed("o.topic IN %s AND o.due <= current_timestamp(6)")
        select = (
            f"SELECT %s, o.n, o.id, o.key, o.n < 1 OR coalesce(({taken}), ({overtaken})) IS NOT NULL"
            f" FROM {self._outbox} AS o WHERE o.n IN %s AND {due}"
        )
        rows = await connection.rows(
            self._sized(self._dialect.in_utc(" UNION ALL ".join([select] * len(topics_of)))),
            [value for name, topics in topics_of.items() for value in (name, name, name, (*numbers,), (*topics,))],
        )
        copies = []
        highest: dict[str, int] = {}
        renumbered: set[tuple[str, str]] = set()
        for listener, n, id_, key, misplaced in sorted(map(tuple, rows)):
            if misplaced or (listener, key) in renumbered:
                if listener not in highest:
                    ((found,),) = await connection.rows(f"SELECT max(d.n) {waiting}", (listener,))
                    highest[listener] = max(found or 0, _RENUMBERED)
                highest[listener] += 1
                renumbered.add((listener, key))
                copies.append(_Copy(listener, id_, n, highest[listener]))
            else:
                copies.append(_Copy(listener, id_, n, n))
        return copies

    def _insertions(self, copies: Sequence[_Copy]) -> list[str]:
        """The statements that insert these copies. They skip an event that already waits under the same id."""
        dialect = self._dialect
        copies_for: defaultdict[str, list[_Copy]] = defaultdict(list)
        for copy in copies:
            copies_for[copy.listener].append(copy)
        statements = []
        for listener, its_copies in copies_for.items():
            changes = " ".join(f"WHEN {copy.source} THEN {copy.n}" for copy in its_copies if copy.n != copy.source)
            number = f"CASE n {changes} ELSE n END" if changes else "n"
            ids = " ".join(f"WHEN {copy.source} THEN '{copy.id}'" for copy in its_copies if copy.has_new_id)
            id_ = f"CASE n {ids} ELSE id END" if ids else "id"
            insert = (
                f"INSERT INTO {self._delivery}(listener, n, id, topic, {dialect.key}, data, at)"
                f" SELECT {dialect.literal(listener)}, {number}, {id_}, topic, o.key, data, {_LEAVES}"
                f" FROM {self._outbox} AS o WHERE n IN ({', '.join(str(copy.source) for copy in its_copies)})"
                f" {dialect.or_keep.format('listener')}"
            )
            statements.append(dialect.in_utc(insert))
        return statements

    async def _skipped(
        self, connection: Connection, copies: Sequence[_Copy], duplicates: Collection[str]
    ) -> list[_Copy]:
        """The copies that were not made. An insert also skips a copy whose number another server has just taken."""
        skipped = []
        for listener in sorted({copy.listener for copy in copies}):
            its_copies = [copy for copy in copies if copy.listener == listener]
            find = f"SELECT n, id FROM {self._delivery} WHERE listener = %s AND"
            rows = await connection.rows(self._sized(f"{find} n IN %s"), (listener, tuple(c.n for c in its_copies)))
            made = set(map(tuple, rows))
            missing = [copy for copy in its_copies if (copy.n, copy.id) not in made]
            if missing and duplicates:
                rows = await connection.rows(self._sized(f"{find} id IN %s"), (listener, tuple(duplicates)))
                waiting = {id_ for _, id_ in rows}
                missing = [copy for copy in missing if copy.id not in waiting]
            skipped += missing
        return skipped

    async def waiting(self, listener: str, after: int, busy: Collection[str], at_most: int) -> Sequence[Waiting]:
        """Returns a subscriber's first events, except those with busy keys."""
        statement = (
            f"SELECT n, id, topic, d.key, data, n = (SELECT e.n FROM {self._delivery} AS e WHERE e.key = d.key"
            f" AND e.listener = d.listener ORDER BY e.n LIMIT 1) FROM {self._delivery} AS d"
            f" WHERE {self._dialect.starts_at} AND listener <= %s AND NOT (d.key IN %s)"
            f" ORDER BY listener, n LIMIT {at_most}"
        )
        return await self._waiting(statement, (listener, after + 1, listener, tuple(busy) or _NOBODY))

    async def next_of(self, listener: str, keys: Collection[str]) -> Sequence[Waiting]:
        """Returns a subscriber's first event for each of these keys."""
        if self._dialect.first_of_keys is not None:
            statement = f"SELECT n, id, topic, d.key, data, 1 FROM {self._dialect.first_of_keys}"
            return await self._waiting(statement, (list(keys), listener, listener))
        first = (
            f"(SELECT n, id, topic, d.key, data, 1 FROM {self._delivery} AS d WHERE d.key = %s AND listener = %s"
            " ORDER BY n LIMIT 1)"
        )
        values = [value for key in keys for value in (key, listener)]
        return await self._waiting(" UNION ALL ".join([first] * len(keys)), values)

    async def _waiting(self, statement: str, values: Sequence[object]) -> Sequence[Waiting]:
        until_durable = self._barrier()
        async with self._connections.borrow("cannot look up undelivered events", Rank.LISTING) as connection:
            rows = await connection.rows(self._sized(statement), values)
            found = [
                Waiting(int(n), str(id_), str(topic), str(key), str(data), bool(first))
                for n, id_, topic, key, data, first in rows
            ]
            if found:
                await connection.settled()
        if found:
            # MariaDB shows a commit before a replica has it. If a failover lost that commit, the publishing step would
            # run again, and the subscriber would receive its event twice.
            await until_durable()
        return found

    async def left(self, listener: str, ids: Collection[str]) -> Collection[str]:
        """Returns those of `ids` that still await delivery to the subscriber."""
        statement = f"SELECT id FROM {self._delivery} WHERE listener = %s AND id IN %s"
        async with self._connections.borrow("cannot look up undelivered events", Rank.LISTING) as connection:
            return {str(event) for (event,) in await connection.rows(self._sized(statement), (listener, tuple(ids)))}

    async def delivered(self, done: Sequence[tuple[str, str]]) -> None:
        """Deletes the rows of delivered events."""
        literal = self._dialect.literal
        ids_for: defaultdict[str, list[str]] = defaultdict(list)
        for id_, listener in done:
            ids_for[listener].append(literal(id_))
        await self._change(
            *[
                f"DELETE FROM {self._delivery} WHERE id IN ({', '.join(ids[at : at + _IDS_AT_ONCE])})"
                f" AND listener = {literal(listener)}"
                for listener, ids in ids_for.items()
                for at in range(0, len(ids), _IDS_AT_ONCE)
            ]
        )

    async def give_up(self, *, topic: str | None = None, listener: str | None = None, before: float) -> int:
        """Deletes the topic's or the subscriber's events that were due before a timestamp."""
        seconds, literal = self._dialect.seconds, self._dialect.literal
        if topic is None:
            old = f"{seconds.format('at')} < {before:f}"
            return await self._change(f"DELETE FROM {self._delivery} WHERE listener = {literal(listener)} AND {old}")
        old = f"{seconds.format(_LEAVES)} < {before:f}"
        find = self._dialect.in_utc(f"SELECT n FROM {self._outbox} WHERE topic = %s AND {old} LIMIT 10000")
        async with self._connections.borrow("cannot look up expired events", Rank.LISTING) as connection:
            numbers = [int(n) for (n,) in await connection.rows(find, (topic,))]
        return await self._change(self._dialect.deletion(self._outbox, numbers)) if numbers else 0

    async def _change(self, *statements: str) -> int:
        """Runs statements in one transaction. Returns how many rows the last one has changed."""
        until_durable = self._barrier()
        async with self._connections.borrow("cannot delete events", Rank.COMMIT) as connection:
            try:
                changed = await connection.script("START TRANSACTION", *statements)
                await connection.script("COMMIT")
            except BaseException:
                connection.close()
                raise
        await until_durable()
        return changed
