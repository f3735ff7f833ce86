"""The transactional outbox for SQLite: its two tables, and the queries that the relay runs on them.

Applications insert into `outlast_outbox` with their own SQLite library (version 3.38 or later). A trigger numbers the
rows, because an INTEGER PRIMARY KEY would be the same in all concurrently prepared branches. For the same reason, `n`
is not unique. It preserves the order of the events within one branch, which a changeset does not, and across branches
that a lock has serialized.
"""
# ruff: noqa: S608  # only constants become part of SQL

import json
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Final

import apsw

from outlast.coordinator.reading.references import MARK

from ..events.event import DATA_LIMIT_BYTES, KEY_LIMIT
from ..events.outbox import ABOUT_LIMIT, Census, Count, Left, Waiting, report_reused_id
from .schema import OUTBOX, Value

_NOW: Final = "((julianday('now') - 2440587.5) * 86400.0)"
"""The current Unix time, by the clock that also sets `due`. SQLite has a shorter expression only since 3.42."""

_SMALLER_UNIT: Final = " OR ".join(f"due BETWEEN 1.5e{digits} AND 5e{digits}" for digits in (12, 15, 18))
"""Matches the years 2017 to 2128 in milliseconds, microseconds and nanoseconds. Other huge values may mean "never"."""

SCHEMA: Final = f"""
CREATE TABLE IF NOT EXISTS {OUTBOX}(
  n INTEGER,
  id TEXT PRIMARY KEY NOT NULL DEFAULT (lower(hex(randomblob(16)))),
  topic TEXT NOT NULL, key TEXT NOT NULL, data TEXT NOT NULL,
  at REAL NOT NULL ON CONFLICT REPLACE DEFAULT {_NOW},
  due REAL NOT NULL ON CONFLICT REPLACE DEFAULT 0.0,
  CONSTRAINT "an id is a UUID" CHECK (
    typeof(id) = 'text' AND length(CAST(id AS BLOB)) BETWEEN 32 AND 36 AND id NOT GLOB '*[^0-9A-Fa-f-]*'),
  CONSTRAINT "a topic is named like a branch" CHECK (
    typeof(topic) = 'text' AND length(CAST(topic AS BLOB)) = length(topic) AND length(topic) <= 64
    AND topic GLOB '[a-z]*' AND topic GLOB '*[A-Za-z0-9]' AND topic NOT GLOB '*[^A-Za-z0-9._-]*'),
  CONSTRAINT "a key has 1 to {KEY_LIMIT} printable ASCII characters" CHECK (
    typeof(key) = 'text' AND length(CAST(key AS BLOB)) = length(key) AND length(key) BETWEEN 1 AND {KEY_LIMIT}
    AND key NOT GLOB '*[^ -~]*'),
  CONSTRAINT "data is a JSON object" CHECK (
    typeof(data) = 'text' AND instr(data, char(0)) = 0
    AND CASE WHEN json_valid(data) THEN json_type(data) = 'object' ELSE 0 END),
  CONSTRAINT "data has at most {DATA_LIMIT_BYTES} bytes" CHECK (length(CAST(data AS BLOB)) <= {DATA_LIMIT_BYTES}),
  CONSTRAINT "data has no {MARK} in it" CHECK (instr(data, '"{MARK}"') = 0),
  CONSTRAINT "at and due are seconds since 1970" CHECK (typeof(at) = 'real' AND typeof(due) = 'real'),
  CONSTRAINT "due is in seconds, not in milliseconds or a smaller unit" CHECK (NOT ({_SMALLER_UNIT}))
);
CREATE INDEX IF NOT EXISTS {OUTBOX}_n ON {OUTBOX}(n);
CREATE INDEX IF NOT EXISTS {OUTBOX}_due ON {OUTBOX}(topic, due);
CREATE INDEX IF NOT EXISTS {OUTBOX}_key ON {OUTBOX}(key);
CREATE TRIGGER IF NOT EXISTS {OUTBOX}_number AFTER INSERT ON {OUTBOX} WHEN NEW.n IS NULL BEGIN
  UPDATE {OUTBOX} SET n = (SELECT coalesce(max(n), 0) + 1 FROM {OUTBOX}) WHERE rowid = NEW.rowid;
END;
CREATE TABLE IF NOT EXISTS outlast_delivery(
  n INTEGER PRIMARY KEY AUTOINCREMENT, listener TEXT NOT NULL, id TEXT NOT NULL, topic TEXT NOT NULL, key TEXT NOT NULL,
  data TEXT NOT NULL, at REAL NOT NULL, UNIQUE(id, listener)
);
CREATE INDEX IF NOT EXISTS outlast_delivery_listener ON outlast_delivery(listener, n, key, at);
CREATE INDEX IF NOT EXISTS outlast_delivery_key ON outlast_delivery(key, listener);
"""
"""`outlast_delivery.at` is when the event became deliverable. For a delayed event, that is after its own `at`."""

PUBLISH: Final = f"INSERT INTO {OUTBOX}(topic, key, data, due) VALUES (?, ?, ?, {_NOW} + nullif(?, 0.0))"
"""Inserts an event. The parameters are a `Published`."""

_LEAVES: Final = "max(at, due)"
"""When an event becomes deliverable. Without a delay `due` is 0, so setting the clock back cannot reorder events."""

_FREE: Final = f"NOT EXISTS (SELECT 1 FROM outlast_lock WHERE tbl = '{OUTBOX}' AND idx = '' AND key = quote(id))"
"""True if no prepared branch changes or deletes the event, which a branch may do to cancel a delayed event."""

_MOVED: Final = f"""
{OUTBOX}.rowid IN (SELECT value FROM json_each(:numbers)) AND due <= :now AND {_FREE}
AND +topic IN (SELECT value ->> 0 FROM json_each(:heard))"""
"""The events to move. The conditions are checked again, because a deleted row's rowid may have been reused.

The unary plus keeps SQLite from using the index on topics, through which it would read the whole backlog.
"""


def _waiting(rows: Sequence[Any]) -> list[Waiting]:
    # SQLite can store text that is not valid UTF-8, and one such event must not block the others.
    return [Waiting._make((*rest, data.decode(errors="replace"), bool(first))) for *rest, data, first in rows]


class SqliteOutbox:
    """The `Outbox` of an SQLite database.

    in_thread: calls a function with the open connection on the database's thread, and raises `Unavailable` on failure.
    """

    def __init__(self, in_thread: Callable[[Callable[[apsw.Connection], Any]], Awaitable[Any]]) -> None:
        self._in_thread = in_thread
        self._backlog = False
        """Whether the last poll found more deliverable events than it could take."""

    async def _rows(self, sql: str, *parameters: Value) -> list[Any]:
        """Runs one statement, which is a transaction by itself."""
        rows: list[Any] = await self._in_thread(lambda db: db.execute(sql, parameters).fetchall())
        return rows

    async def census(self) -> Census:
        """Counts the published events by topic, and the pending deliveries by subscriber."""
        find = f"SELECT topic, count(*), min({_LEAVES}) FROM {OUTBOX} WHERE due <= {_NOW} GROUP BY topic"
        published = await self._rows(find)
        waiting = await self._rows("SELECT listener, count(*), min(at) FROM outlast_delivery GROUP BY listener")
        return Census(*({name: Count(*rest) for name, *rest in rows} for rows in (published, waiting)))

    async def about(self, key: str) -> Sequence[Left]:
        """The events with this key."""
        which = f"WHERE key = ? ORDER BY n LIMIT {ABOUT_LIMIT}"
        find = f"""
            SELECT * FROM (SELECT topic, id, NULL, at, {_LEAVES} FROM {OUTBOX} {which})
            UNION ALL SELECT * FROM (SELECT topic, id, listener, NULL, at FROM outlast_delivery {which})"""
        return [Left._make(row) for row in await self._rows(find, key, key)]

    async def published(
        self,
        topics: Collection[str],
        at_most: int,
    ) -> Sequence[tuple[int, str]]:
        """The rowid and topic of deliverable events, however old. In SQLite, deleted rows do not slow this scan."""
        # The index on topics skips delayed events, but its rows must be sorted, which takes too long in a backlog.
        find = f"""
            SELECT rowid, topic FROM {OUTBOX} {f"INDEXED BY {OUTBOX}_n" if self._backlog else ""}
            WHERE topic IN (SELECT value FROM json_each(?)) AND due <= {_NOW} AND {_FREE} ORDER BY n, rowid LIMIT ?"""
        found = await self._rows(find, json.dumps([*topics]), at_most)
        self._backlog = len(found) == at_most
        return found

    async def move(self, numbers: Sequence[int], listeners: Mapping[str, Collection[str]]) -> tuple[int, int] | None:
        """Moves these events to the delivery table. Returns the range of the new row numbers, or None if none moved."""
        heard = [(topic, name) for topic, names in listeners.items() for name in names]
        told = {"numbers": json.dumps(numbers), "heard": json.dumps(heard)}
        copy = f"""
            INSERT INTO outlast_delivery(listener, id, topic, key, data, at)
            SELECT listener, id, topic, key, data, {_LEAVES} FROM {OUTBOX}
            JOIN (SELECT value ->> 0 AS heard, value ->> 1 AS listener FROM json_each(:heard)) ON heard = +topic
            WHERE {_MOVED} ORDER BY n, {OUTBOX}.rowid ON CONFLICT(id, listener) DO NOTHING RETURNING n"""
        replace_ids = f"""
            UPDATE {OUTBOX} SET id = lower(hex(randomblob(16))) WHERE {_MOVED} AND EXISTS (
              SELECT 1 FROM outlast_delivery AS d WHERE d.id = {OUTBOX}.id
              AND (d.topic, d.key, d.data) != ({OUTBOX}.topic, {OUTBOX}.key, {OUTBOX}.data))
            RETURNING topic, key"""

        def move(db: apsw.Connection) -> list[int]:
            with db:
                told["now"] = db.execute(f"SELECT {_NOW}").get  # all statements must select the same events
                for topic, key in db.execute(replace_ids, told).fetchall():
                    report_reused_id(str(topic), str(key))
                copies = [int(n) for (n,) in db.execute(copy, told)]
                db.execute(f"DELETE FROM {OUTBOX} WHERE {_MOVED}", told)
            return copies

        copies: list[int] = await self._in_thread(move)
        return (min(copies), max(copies)) if copies else None

    async def waiting(self, listener: str, after: int, busy: Collection[str], at_most: int) -> Sequence[Waiting]:
        """The oldest pending events of a subscriber. See `Outbox`."""
        find = """
            SELECT n, id, topic, key, CAST(data AS BLOB), n = (
              SELECT min(e.n) FROM outlast_delivery AS e WHERE e.key = d.key AND e.listener = d.listener)
            FROM outlast_delivery AS d
            WHERE listener = ? AND n > ? AND key NOT IN (SELECT value FROM json_each(?)) ORDER BY n LIMIT ?"""
        return _waiting(await self._rows(find, listener, after, json.dumps([*busy]), at_most))

    async def next_of(self, listener: str, keys: Collection[str]) -> Sequence[Waiting]:
        """A subscriber's oldest pending event for each of these keys."""
        find = """
            SELECT n, id, topic, key, CAST(data AS BLOB), 1 FROM outlast_delivery WHERE n IN (
              SELECT (SELECT min(n) FROM outlast_delivery WHERE key = value AND listener = ?) FROM json_each(?))"""
        return _waiting(await self._rows(find, listener, json.dumps([*keys])))

    async def left(self, listener: str, ids: Collection[str]) -> Collection[str]:
        """The subset of these events that is still pending for a subscriber."""
        find = "SELECT id FROM outlast_delivery WHERE listener = ? AND id IN (SELECT value FROM json_each(?))"
        return {id_ for (id_,) in await self._rows(find, listener, json.dumps([*ids]))}

    async def delivered(self, done: Sequence[tuple[str, str]]) -> None:
        """Deletes completed deliveries, each given as an event id and a subscriber."""
        find = "SELECT value ->> 0, value ->> 1 FROM json_each(?)"
        await self._rows(f"DELETE FROM outlast_delivery WHERE (id, listener) IN ({find})", json.dumps(done))

    async def give_up(self, *, topic: str | None = None, listener: str | None = None, before: float) -> int:
        """Deletes the old events of a topic without subscribers, or those pending for one subscriber. See `Outbox`."""
        find = f"DELETE FROM {OUTBOX} WHERE topic = ? AND {_LEAVES} < ? AND {_FREE} RETURNING 1"
        if listener is not None:
            find = "DELETE FROM outlast_delivery WHERE listener = ? AND at < ? RETURNING 1"
        return len(await self._rows(find, listener or topic, before))
