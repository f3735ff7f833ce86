"""Finds the holders of the locks that PostgreSQL's backends wait for.

`pg_blocking_pids` returns 0 for a prepared transaction. Its locks appear in `pg_locks` without a pid, and share a
virtual transaction with the lock on its own transaction id, which `pg_prepared_xacts` maps to its name. The first
backend that wants a row waits for the holder's transaction id. Later backends wait for the tuple lock, and so for the
first waiter, which is not the real holder. Every user can see all of this, except that the start of a transaction is
visible only to its own user.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from ..blockers import branch_that_holds
from ..manager import Holder
from ..prepared.lock_watch import AtWork, Wait
from .connection import PostgresConnection
from .names import branch_of

_WAITING: Final = "SELECT pid FROM pg_stat_activity WHERE pid = ANY($1) AND wait_event_type = 'Lock'"
"""A very cheap query, unlike those that read `pg_locks`."""

_BLOCKED: Final = """
WITH l AS MATERIALIZED (
  SELECT *, concat_ws(
           '/', locktype, database, relation, page, tuple, virtualxid, transactionid, classid, objid, objsubid
         ) AS object FROM pg_locks
), w AS (
  SELECT l.*, unnest(pg_blocking_pids(pid)) AS behind FROM l WHERE NOT granted AND pid = ANY($1)
)
SELECT DISTINCT w.pid, w.behind, w.locktype, w.mode, h.mode AS held, p.gid, a.usename, a.application_name,
       extract(epoch FROM clock_timestamp() - coalesce(p.prepared, a.xact_start))::float8 AS age_s,
       coalesce(w.relation, (SELECT relation FROM l WHERE pid = w.pid AND locktype = 'tuple' LIMIT 1))::regclass::text
         AS relation
  FROM w
  LEFT JOIN pg_stat_activity AS a ON a.pid = w.behind
  LEFT JOIN l AS h ON w.behind = 0 AND h.object = w.object AND h.granted AND h.pid IS NULL
  LEFT JOIN l AS own ON own.virtualtransaction = h.virtualtransaction AND own.pid IS NULL
       AND own.locktype = 'transactionid'
  LEFT JOIN pg_prepared_xacts AS p ON p.transaction = own.transactionid
 WHERE w.behind <> 0 OR p.gid IS NOT NULL
"""

CONFLICTS: Final[Mapping[str, frozenset[str]]] = {
    "AccessShareLock": frozenset({"AccessExclusiveLock"}),
    "RowShareLock": frozenset({"ExclusiveLock", "AccessExclusiveLock"}),
    "RowExclusiveLock": frozenset({"ShareLock", "ShareRowExclusiveLock", "ExclusiveLock", "AccessExclusiveLock"}),
    "ShareUpdateExclusiveLock": frozenset(
        {
            *("ShareUpdateExclusiveLock", "ShareLock", "ShareRowExclusiveLock", "ExclusiveLock", "AccessExclusiveLock"),
        }
    ),
    "ShareLock": frozenset(
        {
            *("RowExclusiveLock", "ShareUpdateExclusiveLock", "ShareRowExclusiveLock", "ExclusiveLock"),
            "AccessExclusiveLock",
        }
    ),
    "ShareRowExclusiveLock": frozenset(
        {
            *("RowExclusiveLock", "ShareUpdateExclusiveLock", "ShareLock", "ShareRowExclusiveLock", "ExclusiveLock"),
            "AccessExclusiveLock",
        }
    ),
    "ExclusiveLock": frozenset(
        {
            *("RowShareLock", "RowExclusiveLock", "ShareUpdateExclusiveLock", "ShareLock", "ShareRowExclusiveLock"),
            *("ExclusiveLock", "AccessExclusiveLock"),
        }
    ),
    "AccessExclusiveLock": frozenset(
        {
            *("AccessShareLock", "RowShareLock", "RowExclusiveLock", "ShareUpdateExclusiveLock", "ShareLock"),
            *("ShareRowExclusiveLock", "ExclusiveLock", "AccessExclusiveLock"),
        }
    ),
}
"""The conflicting lock modes (table 13.2 in PostgreSQL's manual)."""

_NAME_CHARS: Final = 60
"""The number of characters shown of the name of a prepared transaction that is not Outlast's."""


async def waits(
    connection: PostgresConnection, backends: Sequence[int], at_work: Callable[[int], AtWork | None]
) -> Mapping[int, Wait]:
    """Returns the lock wait of each of `backends` that is waiting for a known holder. Raises the driver's errors.

    at_work: returns the branch that is running on one of this participant's backends.
    """
    waiting = [row["pid"] for row in await connection.rows(_WAITING, (backends,))]
    if not waiting:
        return {}
    rows = await connection.rows(_BLOCKED, (waiting,))
    if ahead := {row["behind"] for row in rows if row["locktype"] == "tuple"} - {0, *waiting}:
        rows = [*rows, *await connection.rows(_BLOCKED, (list(ahead),))]
    for_holder = _nearest(row for row in rows if row["locktype"] != "tuple")
    found = {pid: Wait(row["relation"], _holder(row, at_work)) for pid, row in for_holder.items() if pid in waiting}
    # Only the first backend in a row's queue shows who holds the row. If it has just stopped waiting, as after its lock
    # timeout, the holder is unknown until the next backend takes its place.
    for row in rows:
        if row["locktype"] == "tuple" and row["pid"] in waiting and row["behind"] in for_holder:
            found.setdefault(row["pid"], Wait(row["relation"], _holder(for_holder[row["behind"]], at_work)))
    return found


def _nearest(rows: Iterable[Any]) -> dict[int, Any]:
    """Returns the transaction that blocks each waiting backend; the oldest, if there are several."""
    found: dict[int, Any] = {}
    for row in sorted(rows, key=lambda row: -(row["age_s"] or 0.0)):
        if row["behind"] or row["held"] in CONFLICTS.get(row["mode"], ()):
            found.setdefault(row["pid"], row)
    return found


def _holder(row: Any, at_work: Callable[[int], AtWork | None]) -> Holder:
    since = None if row["age_s"] is None else time.time() - row["age_s"]
    if row["gid"] is not None:
        if (key := branch_of(row["gid"])) is not None:
            return branch_that_holds(key, since)
        return Holder(who=f"{row['gid'][:_NAME_CHARS]!r}, which is not Outlast's", since=since)
    pid, name = row["behind"], row["application_name"] or ""
    work = at_work(pid)
    key = branch_of(name) if work is None else work.branch
    if key is not None:
        return branch_that_holds(key, since, did="started", state="still running")
    whose = "of Outlast's" if name.partition(":")[0] == "outlast" else "that is not Outlast's"
    who = f"a connection {whose} (pid {pid}, user {row['usename']})"
    return Holder(who=who, did="whose transaction began", since=since)
