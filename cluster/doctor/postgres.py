"""Inspects one PostgreSQL server: prepared branches, their locks, the backends they block, and unsafe settings.

PostgreSQL makes a prepared lock holder hard to find: its locks have no pid, `pg_blocking_pids` reports it as 0, and it
is absent from `pg_stat_activity`. However, it holds a lock on its own transaction ID, which `pg_prepared_xacts` lists,
and all of its locks in `pg_locks` share that lock's virtual transaction. Row locks are not in `pg_locks` at all: a
backend that needs a locked row waits for the holder's transaction ID or, if it is queued behind other backends, for the
tuple.
"""

import asyncio
import re
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from outlast.participants.manager import Unavailable
from outlast.participants.postgres.holders import CONFLICTS
from outlast.participants.postgres.manager import DRIVER_MISSING
from outlast.participants.postgres.names import branch_of
from outlast.participants.prepared.database import Misconfigured

from .findings import Finding, Report, Severity, finding, only_reads, standby_away
from .prepared import PreparedBranch, TransactionStatus, status_of
from .prepared import judge as judge_branch

_PATIENCE_S: Final = 5.0
_SLOTS_NEARLY_FULL: Final = 0.8
_SHOWN: Final = 10
_OLD_XID: Final = 200_000_000
"""The age in transaction IDs at which a prepared transaction is reported for holding back freezing.

This is the default of autovacuum_freeze_max_age, at which PostgreSQL starts to force vacuums.
"""

_SETTINGS: Final = (
    *("max_prepared_transactions", "fsync", "full_page_writes", "synchronous_commit", "transaction_read_only"),
    *("client_connection_check_interval", "server_version", "synchronous_standby_names"),
)

_PREPARED_SQL: Final = """
SELECT gid, transaction::text AS xid, extract(epoch FROM clock_timestamp() - prepared)::float8 AS age_s,
       owner::text, database::text, age(transaction)::int8 AS xids FROM pg_prepared_xacts ORDER BY prepared
"""
_HELD_SQL: Final = """
SELECT p.transaction::text AS xid, l.locktype, l.mode,
       concat_ws('/', l.database, l.relation, l.page, l.tuple, l.classid, l.objid, l.objsubid) AS object,
       CASE WHEN l.database = (SELECT oid FROM pg_database WHERE datname = current_database()) OR l.database = 0
            THEN l.relation::regclass::text END AS relation
  FROM pg_prepared_xacts AS p
  JOIN pg_locks AS own ON own.locktype = 'transactionid' AND own.transactionid = p.transaction AND own.pid IS NULL
  JOIN pg_locks AS l ON l.virtualtransaction = own.virtualtransaction AND l.pid IS NULL AND l.granted
"""
_WAITERS_SQL: Final = """
SELECT l.pid, l.locktype, l.mode, l.transactionid::text AS xid,
       concat_ws('/', l.database, l.relation, l.page, l.tuple, l.classid, l.objid, l.objsubid) AS object,
       extract(epoch FROM clock_timestamp() - coalesce(l.waitstart, a.query_start))::float8 AS age_s,
       pg_blocking_pids(l.pid) AS behind, a.usename::text, a.datname::text, a.application_name,
       left(a.query, 200) AS query
  FROM pg_locks AS l JOIN pg_stat_activity AS a USING (pid) WHERE NOT l.granted
"""
_STANDBYS_SQL: Final = """
SELECT count(*)::int8 AS commits, coalesce(max(extract(epoch FROM clock_timestamp() - query_start)), 0)::float8 AS age_s
  FROM pg_stat_activity WHERE wait_event = 'SyncRep'
"""
_HIDDEN_SQL: Final = "SELECT NOT pg_has_role('pg_read_all_stats', 'USAGE')"
# A user without pg_read_all_stats sees every standby with a null sync_state, so each of them may be synchronous.
_CONNECTED_SQL: Final = "SELECT count(*) FROM pg_stat_replication WHERE sync_state IS DISTINCT FROM 'async'"
_WAITS_FOR_STANDBYS_SQL: Final = "SELECT current_setting('max_wal_senders') <> '0' AND NOT pg_is_in_recovery()"
_QUORUM: Final = re.compile(r"\s*(?:(?:ANY|FIRST)\s+)?([0-9]+)\s*\(", re.IGNORECASE)
"""The number of standbys in synchronous_standby_names. A plain list of names requires one."""
_STEPS_SQL: Final = """
SELECT format('%I.outlast_step', n.nspname) FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
 WHERE c.relname = 'outlast_step' AND has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(n.oid, 'USAGE')
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Prepared:
    """One row of pg_prepared_xacts. `xids` is the number of transactions that have started since this one."""

    gid: str
    xid: str
    age_s: float
    owner: str
    database: str
    xids: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Lock:
    """A lock that a prepared transaction holds.

    object: the numeric identifiers of the locked object.
    relation: the relation's name; None for other objects, and for relations in another database than the doctor's.
    """

    xid: str
    locktype: str
    mode: str
    object: str
    relation: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Waiter:
    """A backend that waits for a lock. `behind` has the pids that block it, with 0 for a prepared transaction."""

    pid: int
    locktype: str
    mode: str
    xid: str | None
    object: str
    age_s: float
    behind: tuple[int, ...]
    usename: str | None = None
    datname: str | None = None
    application_name: str | None = None
    query: str | None = None


@dataclass(slots=True, kw_only=True)
class PostgresFacts:
    """The facts collected from one PostgreSQL server, through one of its databases.

    unreplicated: the number of commits that wait for a synchronous standby, and the longest wait.
    sessions_hidden: the user may not see what other users' sessions wait for, so `unreplicated` omits them.
    required_standbys: the number of synchronous standbys that a commit waits for.
    connected_standbys: the number of connected standbys that may be synchronous.
    trouble: the reason why the server could not be inspected.
    divergence: describes the hosts of the DSN that accept writes on different timelines, if there are any.
    steps_kept: by cluster, the number of step records unchanged for an hour, in the tables that the user may read.
    """

    where: str
    settings: Mapping[str, str] = field(default_factory=dict)
    prepared: Sequence[Prepared] = ()
    locks: Sequence[Lock] = ()
    waiters: Sequence[Waiter] = ()
    unreplicated: tuple[int, float] = (0, 0.0)
    sessions_hidden: bool = False
    required_standbys: int = 0
    connected_standbys: int = 0
    steps_kept: Counter[str] = field(default_factory=Counter)
    has_several_hosts: bool = False
    divergence: str | None = None
    trouble: str | None = None
    now: float = field(default_factory=time.time)


async def look(where: str, dsn: str) -> PostgresFacts:
    """Collect the facts from a server. Errors are not raised but recorded in the facts, without revealing the DSN."""
    facts = PostgresFacts(where=where)
    try:
        import asyncpg

        from outlast.participants.postgres.checks import require_postgres
        from outlast.participants.postgres.dial import POOLER, Dialer
        from outlast.participants.postgres.dsn import address_of
        from outlast.participants.postgres.errors import is_shared_session, said
        from outlast.participants.postgres.pool import LOST
    except ModuleNotFoundError:
        facts.trouble = DRIVER_MISSING
        return facts
    try:
        dialer = Dialer(address_of(dsn), _PATIENCE_S)
        session = {"application_name": "outlast doctor", "statement_timeout": f"{_PATIENCE_S:g}s"}
        # Accept a read-only server if no other is available.
        connection = await dialer.dial(session, any_will_do=True)
    except (Misconfigured, Unavailable) as error:
        facts.trouble = str(error)
        return facts
    try:
        async with asyncio.timeout(_PATIENCE_S):
            await require_postgres(connection)
            await _read(connection, facts)
    except Misconfigured as error:
        facts.trouble = str(error)
    except (asyncpg.PostgresError, *LOST) as error:
        facts.trouble = POOLER if is_shared_session(error) else said(error)
    finally:
        connection.terminate()
    if dialer.has_several_hosts:
        survey = await dialer.survey()
        facts.has_several_hosts, facts.divergence = True, survey.divergence or survey.separate_primaries
        if facts.divergence is not None:
            host, _timeline = dialer.server
            facts.where += f" (host {host})"
            facts.divergence += (
                f". The other findings describe only {host}, so choose the server to keep before you act on them"
            )
    return facts


async def _read(connection: Any, facts: PostgresFacts) -> None:
    facts.settings = {
        name: str(await connection.fetchval("SELECT current_setting($1, true)", name)) for name in _SETTINGS
    }
    # Use one read-only transaction, so that the views show nearly the same moment.
    async with connection.transaction(readonly=True):
        facts.prepared = [Prepared(**row) for row in await connection.fetch(_PREPARED_SQL)]
        facts.locks = [Lock(**row) for row in await connection.fetch(_HELD_SQL)]
        facts.waiters = [
            Waiter(**{**row, "behind": tuple(row["behind"])}) for row in await connection.fetch(_WAITERS_SQL)
        ]
        commits, age_s = await connection.fetchrow(_STANDBYS_SQL)
        facts.unreplicated = commits, age_s
        facts.sessions_hidden = await connection.fetchval(_HIDDEN_SQL)
        names = facts.settings["synchronous_standby_names"]
        if names and await connection.fetchval(_WAITS_FOR_STANDBYS_SQL):
            facts.required_standbys = int(quorum[1]) if (quorum := _QUORUM.match(names)) else 1
            facts.connected_standbys = await connection.fetchval(_CONNECTED_SQL)
    for (table,) in await connection.fetch(_STEPS_SQL):
        facts.steps_kept.update(await _old_steps(connection, table))


async def _old_steps(connection: Any, table: str) -> dict[str, int]:
    """Count a table's old step records by cluster. A locked table is skipped, so that the lock can be reported."""
    from asyncpg import LockNotAvailableError

    old = f"SELECT cluster, count(*) FROM {table} WHERE changed_at < now() - interval '1 hour' GROUP BY cluster"  # noqa: S608  # quoted
    try:
        async with connection.transaction(readonly=True):
            await connection.execute("SET LOCAL lock_timeout = '200ms'")
            return dict(await connection.fetch(old))
    except LockNotAvailableError:
        return {}


def gids(facts: PostgresFacts) -> Iterable[str]:
    """The gids of the server's prepared branches."""
    return (branch.gid for each in facts.prepared if (branch := branch_of(each.gid)) is not None)


# ------------------------------------------------------------------------------------------------ judging


def waiters_behind(facts: PostgresFacts, held: Prepared) -> list[Waiter]:
    """The backends that wait for a lock of `held`, directly or behind others, the longest wait first."""
    locks = [lock for lock in facts.locks if lock.xid == held.xid]
    found = {waiter.pid: waiter for waiter in facts.waiters if 0 in waiter.behind and _wants(waiter, held, locks)}
    fresh = list(found)
    for pid in fresh:
        for waiter in facts.waiters:
            if pid in waiter.behind and waiter.pid not in found:
                found[waiter.pid] = waiter
                fresh.append(waiter.pid)
    return sorted(found.values(), key=lambda waiter: -waiter.age_s)


def _wants(waiter: Waiter, held: Prepared, locks: Sequence[Lock]) -> bool:
    if waiter.locktype == "transactionid":
        return waiter.xid == held.xid
    return any(
        lock.locktype == waiter.locktype
        and lock.object == waiter.object
        and lock.mode in CONFLICTS.get(waiter.mode, frozenset())
        for lock in locks
    )


def judge(
    facts: PostgresFacts, report: Report, *, cluster: str | None, known: Mapping[str, TransactionStatus], limit_s: float
) -> None:
    """Add the findings about a PostgreSQL server to the report."""
    if not report.note(facts.where, facts.trouble):
        return
    for held in facts.prepared:
        found = judge_branch(_branch(facts, held), _status(held, cluster, known), limit_s=limit_s)
        if found is not None:
            report.findings.append(found)
        if held.xids > _OLD_XID:
            report.findings.append(
                Finding(
                    severity=Severity.CRITICAL,
                    code="holds_back_vacuum",
                    where=facts.where,
                    what=f"{held.gid} has held back VACUUM for {held.xids} transactions; the server will stop "
                    "before transaction IDs run out",
                    todo="end the branch as described in the other finding about it, and then run VACUUM",
                    about=(held.gid,),
                )
            )
    report.findings += _settings(facts)
    report.findings += _failover(facts)


def _status(held: Prepared, cluster: str | None, known: Mapping[str, TransactionStatus]) -> TransactionStatus:
    branch = branch_of(held.gid)
    # A name that is not in Outlast's format belongs to another program, even if the cluster is unknown.
    return status_of(branch.gid if branch is not None else "", cluster or ("" if branch is None else None), known)


def _branch(facts: PostgresFacts, held: Prepared) -> PreparedBranch:
    branch = branch_of(held.gid)
    quoted = "'" + held.gid.replace("'", "''") + "'"
    by = f" (in database {held.database}, as {held.owner})"
    locks = [
        lock
        for lock in facts.locks
        if lock.xid == held.xid and lock.locktype == "relation" and lock.mode != "AccessShareLock"
    ]
    tables = sorted({f"{lock.relation} ({lock.mode})" for lock in locks if lock.relation})
    if nameless := len({lock.object for lock in locks if not lock.relation}):
        tables.append(
            f"relations of database {held.database} ({nameless}), whose names are visible only from that database"
        )
    more = f" and {len(tables) - _SHOWN} more" if len(tables) > _SHOWN else ""
    return PreparedBranch(
        where=facts.where,
        name=held.gid,
        gid=branch.gid if branch is not None else held.gid,
        branch=branch.branch if branch is not None else "",
        age_s=held.age_s,
        ending={"commit": f"COMMIT PREPARED {quoted};{by}", "abort": f"ROLLBACK PREPARED {quoted};{by}"},
        holds="locks on " + ", ".join(tables[:_SHOWN]) + more if tables else "",
        waiters=tuple(_told(waiter) for waiter in waiters_behind(facts, held)),
    )


def _told(waiter: Waiter) -> str:
    who = f"{waiter.usename or '?'}@{waiter.datname or '?'}"
    query = " ".join((waiter.query or "").split())
    return f"pid {waiter.pid} ({who}, for {waiter.age_s:.0f} s): {query}"


def _settings(facts: PostgresFacts) -> Iterable[Finding]:
    shown = facts.settings
    about = partial(finding, facts.where)
    slots, used = int(shown["max_prepared_transactions"]), len(facts.prepared)
    restart = "and restart PostgreSQL, or change it in your provider's settings"
    reload = "SELECT pg_reload_conf(); or change it in your provider's settings"
    if slots == 0:
        yield about(
            Severity.CRITICAL,
            "no_slots",
            "max_prepared_transactions is 0, so this server cannot run two-phase commits; sagas, TCC reservations and "
            "events do not need this setting",
            "ignore this finding if no application uses two-phase commit on this server. Otherwise, run ALTER SYSTEM "
            f"SET max_prepared_transactions = 200; {restart}",
        )
    elif used >= slots * _SLOTS_NEARLY_FULL:
        yield about(
            Severity.CRITICAL if used >= slots else Severity.WARNING,
            "slots_full",
            f"{used} of {slots} slots for prepared transactions are in use; new branches are refused if none is free",
            f"end the branches that have been prepared for too long, or raise max_prepared_transactions {restart}",
        )
    if shown["fsync"] == "off":
        yield about(
            Severity.CRITICAL,
            "fsync_off",
            "fsync is off: a crash of the machine can lose branches that voted prepared",
            f"ALTER SYSTEM SET fsync = on; {reload}; no action is needed if "
            "the provider's storage is durable without fsync, as Neon's is",
        )
    if shown["full_page_writes"] == "off":
        yield about(
            Severity.WARNING,
            "torn_pages",
            "full_page_writes is off: safe only on a file system that prevents torn pages",
            f"ALTER SYSTEM SET full_page_writes = on; {reload}",
        )
    if shown["synchronous_commit"] == "off":
        yield about(
            Severity.WARNING,
            "synchronous_commit_off",
            "synchronous_commit is off: Outlast's participants turn it on for their sessions, but an application "
            "that prepares its own branches does not",
            f"ALTER SYSTEM SET synchronous_commit = on; {reload}",
        )
    yield from _standbys(facts)
    if shown["transaction_read_only"] == "on" and used:
        yield only_reads(facts.where)
    elif shown["transaction_read_only"] == "on":
        yield about(
            Severity.INFO,
            "read_only",
            "this server is read-only, probably a standby, so it does not show the primary's prepared branches",
            "inspect the primary",
        )


def _standbys(facts: PostgresFacts) -> Iterable[Finding]:
    about = partial(finding, facts.where)
    names = facts.settings.get("synchronous_standby_names")
    todo = (
        f"make sure that a standby in synchronous_standby_names ({names}) is connected (pg_stat_replication), or "
        "remove it from that list"
    )
    if facts.connected_standbys < facts.required_standbys:
        # Clients cancel their commits at the deadline, so an outage may have no waiting commit to show for it.
        what = (
            f"too few synchronous standbys are connected ({facts.connected_standbys} of {facts.required_standbys}), so "
            "every branch is blocked"
        )
        yield about(Severity.CRITICAL, "standby_away", what, todo)
    elif stalled := list(standby_away(facts.where, facts.unreplicated, todo)):
        yield from stalled
    elif facts.sessions_hidden and names and facts.settings["transaction_read_only"] != "on":
        what = "the doctor cannot see whether other users' commits are waiting for a standby"
        yield about(Severity.INFO, "sessions_hidden", what, "GRANT pg_read_all_stats to the doctor's database user")


def _failover(facts: PostgresFacts) -> Iterable[Finding]:
    about = partial(finding, facts.where)
    if facts.divergence is not None:
        from outlast.participants.postgres.checks import CHOOSE_A_PRIMARY  # needs the driver

        yield about(Severity.CRITICAL, "several_primaries", facts.divergence, CHOOSE_A_PRIMARY)
    if facts.has_several_hosts and not facts.settings["synchronous_standby_names"]:
        yield about(
            Severity.WARNING,
            "votes_not_replicated",
            "the DSN names several hosts, but synchronous_standby_names is empty: a failover can lose prepared and "
            "committed branches",
            "set synchronous_standby_names; no action is needed if the provider replicates the storage synchronously",
        )
