"""Inspects one MariaDB or MySQL server: its prepared branches, the transactions that they block, and unsafe settings.

`XA RECOVER` lists only names, without times, owners or locks. InnoDB's tables list transactions, locks and lock waits,
but no names. The connection ID links the two: the name of an Outlast branch contains the ID of the connection that
prepared it, and the InnoDB transaction shows that ID until the connection closes, and 0 afterwards. If there is only
one disconnected transaction and one unmatched name, they belong together. If there are more, the finding lists all
candidates. MySQL shows 0 from the prepare on, but its Performance Schema knows which open connection took the locks.

A branch's age is that of its InnoDB transaction, counted from its start or from the server restart that recovered it.
"""

import asyncio
import re
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from outlast.participants.mariadb.flavor import MARIADB, NOT_DETACHING, Flavor
from outlast.participants.mariadb.manager import DRIVER_MISSING, MariaDbSettings
from outlast.participants.mariadb.names import Xid, read_name, xid_in
from outlast.participants.mariadb.replication_status import (
    FALLEN_BACK,
    FALLEN_BACK_REMEDY,
    SKIPS_WAIT,
    SKIPS_WAIT_REMEDY,
    WRITABLE_REPLICA,
    WRITABLE_REPLICA_REMEDY,
    ReplicationStatus,
    replication_status,
)

from . import replicas
from .findings import (
    Finding,
    Report,
    Severity,
    finding,
    lasting,
    only_reads,
    since_now,
    standby_away,
)
from .prepared import GidStatus, PreparedBranch, TransactionStatus, behind_it, status_of
from .prepared import judge as judge_branch
from .replicas import ReplicaFacts

_CACHE_EXPIRY_S: Final = 0.15
"""InnoDB's tables are cached, and are refreshed only after they have not been read for a tenth of a second."""

_LOGS_UPDATES: Final = ("log_slave_updates", "log_replica_updates")
"""MariaDB's and MySQL's names for the setting that makes a replica write what it applies to its own binary log."""

_SETTINGS: Final = (
    *("innodb_flush_log_at_trx_commit", "log_bin", "sync_binlog", "innodb_doublewrite", "read_only"),
    *("wsrep_on", "legacy_xa_rollback_at_disconnect", "binlog_storage_engine", "version"),
    *("xa_detach_on_prepare", "group_replication_group_name", "binlog_format"),
    *("rpl_semi_sync_master_enabled", "rpl_semi_sync_source_enabled", *_LOGS_UPDATES),
)
_TRANSACTIONS_SQL: Final = """
SELECT trx_id, trx_mysql_thread_id, UNIX_TIMESTAMP() - UNIX_TIMESTAMP(trx_started), trx_rows_locked,
       LEFT(trx_query, 200) FROM information_schema.INNODB_TRX
"""
_AGES: Final = re.compile(r"^---TRANSACTION (\d+), ACTIVE (\(PREPARED\) )?(\d+) sec", re.MULTILINE)
"""Extracts ages from the InnoDB monitor's output, which omits some transactions when there are thousands.

These ages are preferred because `trx_started` is a local time, which is ambiguous when daylight saving time ends.
"""
_METADATA_SQL: Final = """
SELECT id, time, LEFT(info, 200) FROM information_schema.PROCESSLIST WHERE state LIKE 'Waiting for table metadata lock%'
"""
_REPLICAS_SQL: Final = """
SELECT COUNT(*), COALESCE(MAX(time), 0) FROM information_schema.PROCESSLIST WHERE state LIKE 'Waiting for semi-sync%'
"""
_STEPS_SQL: Final = """
SELECT 1 FROM information_schema.TABLES WHERE table_schema = DATABASE() AND table_name = 'outlast_step'
"""
_KEPT_SQL: Final = (
    "SELECT cluster, COUNT(*) FROM outlast_step WHERE changed_at < NOW() - INTERVAL 1 HOUR GROUP BY cluster"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Transaction:
    """An InnoDB transaction.

    connection: the connection ID, or 0 once the connection that prepared the transaction has closed.
    prepared: whether it is prepared, or None if the monitor omitted it.
    """

    id: int
    connection: int
    age_s: float
    rows: int = 0
    query: str | None = None
    prepared: bool | None = None


@dataclass(slots=True, kw_only=True)
class MariaDbFacts:
    """The facts collected from one server.

    waits: pairs of a waiting transaction and the transaction that blocks it.
    locks: pairs of a transaction and one of its contended locks.
    prepared_by: for detached transactions, the connections that began them, as far as those are still open.
    locks_hidden: the user may not read the tables of locks.
    metadata: the connections that wait for a metadata lock, whose holder the server does not report.
    unreplicated: the number of commits that wait for a replica, and the longest wait.
    replica: the state of the server's own replication from other servers.
    formats: the format IDs of the names in `prepared`.
    steps_kept: by cluster, the number of step records unchanged for an hour, in the DSN's database.
    """

    where: str
    flavor: Flavor = MARIADB
    settings: Mapping[str, str] = field(default_factory=dict)
    prepared: Sequence[Xid] = ()
    formats: Mapping[Xid, int] = field(default_factory=dict)
    transactions: Sequence[Transaction] = ()
    waits: Sequence[tuple[int, int]] = ()
    locks: Sequence[tuple[int, str]] = ()
    prepared_by: Mapping[int, int] = field(default_factory=dict)
    locks_hidden: bool = False
    metadata: Sequence[tuple[int, float, str]] = ()
    unreplicated: tuple[int, float] = (0, 0.0)
    replication: ReplicationStatus = field(default_factory=ReplicationStatus)
    replica: ReplicaFacts = field(default_factory=ReplicaFacts)
    steps_kept: Mapping[str, int] = field(default_factory=dict)
    trouble: str | None = None
    now: float = field(default_factory=time.time)


async def look(where: str, dsn: str) -> MariaDbFacts:
    """Collect the facts from a server. Errors are not raised but recorded in the facts, without revealing the DSN."""
    facts = MariaDbFacts(where=where)
    try:
        import asyncmy.errors

        from outlast.participants.manager import Unavailable
        from outlast.participants.mariadb.dial import connect
        from outlast.participants.mariadb.dsn import Address
        from outlast.participants.mariadb.errors import ACCESS_DENIED, LOCK_TIMEOUT, LOST, XA_FAILED, code_of, said
        from outlast.participants.prepared.database import Misconfigured
    except ModuleNotFoundError:
        facts.trouble = DRIVER_MISSING
        return facts
    try:
        session = await connect(Address.parse(dsn), MariaDbSettings(), first=True)
    except (Misconfigured, Unavailable, OSError, ValueError) as error:
        facts.trouble = str(error)
        return facts
    flavor = facts.flavor = session.flavor
    # Either option works with either server, so the option's name may be wrong.
    facts.where = re.sub(r"^(MariaDB|MySQL)\b", flavor.name, where)
    try:
        rows = await session.rows(
            f"SELECT LOWER(variable_name), variable_value FROM {flavor.system}.global_variables"  # noqa: S608
            " WHERE LOWER(variable_name) IN %s",
            (_SETTINGS,),
        )
        facts.settings = {str(name): str(value) for name, value in rows}
        # `trx_started` is in the server's system time zone, whatever the sessions' default is.
        await session.run("SET time_zone = 'SYSTEM'")
        # Participants read these tables too, and would get stale data if the doctor read them at the same time.
        await session.run("SELECT GET_LOCK('outlast_owners', 3)")
        await asyncio.sleep(_CACHE_EXPIRY_S)
        rows = await session.rows(_TRANSACTIONS_SQL)
        ((_, _, monitor),) = await session.rows("SHOW ENGINE INNODB STATUS")
        told = {int(number): (float(age_s), prepared) for number, prepared, age_s in _AGES.findall(str(monitor))}
        found = [
            Transaction(
                id=int(row[0]),
                connection=int(row[1] or 0),
                age_s=age_s,
                rows=int(row[3]),
                query=row[4],
                prepared=None if prepared is None else bool(prepared),
            )
            for row in rows
            for age_s, prepared in [told.get(int(row[0]), (float(row[2]), None))]
        ]
        facts.transactions = [each for each in found if each.connection != session.id]
        try:
            await _look_at_locks(session, facts)
        except asyncmy.errors.MySQLError as error:
            if code_of(error) not in ACCESS_DENIED:
                raise
            facts.locks_hidden = True
        facts.metadata = [
            (int(row[0]), float(row[1] or 0), str(row[2] or ""))
            for row in await session.rows(_METADATA_SQL + flavor.quietly)
        ]
        facts.formats = {xid_in(row): int(row[0]) for row in await session.rows(flavor.recover)}
        facts.prepared = [*facts.formats]
        ((commits, age_s),) = await session.rows(_REPLICAS_SQL + flavor.quietly)
        facts.unreplicated = int(commits), float(age_s)
        facts.replication = await replication_status(session, is_semi_sync=_is_semi_sync(facts))
        facts.replica = await replicas.look(session)
        if await session.rows(_STEPS_SQL):  # the table is visible only with a privilege on it
            try:
                facts.steps_kept = {str(cluster): int(kept) for cluster, kept in await session.rows(_KEPT_SQL)}
            except asyncmy.errors.MySQLError as error:
                if code_of(error) != LOCK_TIMEOUT:  # this optional count must not hide the facts about the lock
                    raise
    except (asyncmy.errors.MySQLError, *LOST) as error:
        denied = code_of(error) in (*ACCESS_DENIED, XA_FAILED)
        rights = f"; the user needs GRANT {flavor.global_privileges} ON *.*" if denied else ""
        facts.trouble = f"{said(error)}{rights}"
    finally:
        await session.quit()
    return facts


async def _look_at_locks(session: Any, facts: MariaDbFacts) -> None:
    flavor = facts.flavor
    facts.waits = [(int(waits), int(holds)) for waits, holds, *_ in await session.rows(flavor.lock_waits)]
    facts.locks = [
        (int(row[0]), f"{str(row[1]).replace('`', '')} ({row[2]} {str(row[3]).lower()})")
        for row in await session.rows(flavor.contended_locks)
    ]
    if flavor.prepared_by is not None:
        facts.prepared_by = {int(number): int(by) for number, by in await session.rows(flavor.prepared_by)}


def gids(facts: MariaDbFacts) -> Iterable[str]:
    """The gids of the prepared branches in all of the server's databases."""
    return (its.key.gid for xid in facts.prepared if (its := read_name(xid)) is not None)


# ------------------------------------------------------------------------------------------------ judging


def holders(facts: MariaDbFacts) -> list[tuple[Transaction, tuple[Xid, ...]]]:
    """Pair each prepared InnoDB transaction with its candidate names. A single name is a certain match."""
    if facts.flavor.detaches:
        return _detached_holders(facts)
    # A restarted server reuses connection IDs. The ID in a recovered branch's name may now belong to a connection that
    # has prepared nothing, or another branch.
    by_connection = {
        each.connection: each for each in facts.transactions if each.connection and each.prepared is not False
    }
    claims: dict[int, list[Xid]] = {}
    disconnected = [each for each in facts.transactions if not each.connection]
    left: list[Xid] = []
    foreign: list[Xid] = []
    for xid in facts.prepared:
        its = read_name(xid)
        if its is None:
            foreign.append(xid)
        elif its.owner in by_connection:
            claims.setdefault(its.owner, []).append(xid)
        else:
            left.append(xid)
    connected = [(by_connection[owner], tuple(xids)) for owner, xids in claims.items()]
    contested = [xid for xids in claims.values() if len(xids) > 1 for xid in xids]
    # If there are as many disconnected transactions as unmatched Outlast names, other programs' branches must still be
    # connected.
    names = tuple(left) if len(disconnected) == len(left) else (*left, *foreign)
    taken = [holder for holder, _ in connected]
    others = [each for each in facts.transactions if each.prepared and each.connection and each not in taken]
    if len(disconnected) == len(left) and len(others) == len(foreign) == 1:
        connected.append((others[0], (foreign[0],)))
    return connected + [(each, (*names, *contested)) for each in disconnected]


def _detached_holders(facts: MariaDbFacts) -> list[tuple[Transaction, tuple[Xid, ...]]]:
    """`holders` for a server whose connections go on to other work after a prepare, and may prepare again."""
    owners = {xid: its.owner for xid in facts.prepared if (its := read_name(xid)) is not None}
    found = [
        (each, tuple(xid for xid, owner in owners.items() if owner == facts.prepared_by.get(each.id)))
        for each in facts.transactions
        if not each.connection
    ]
    claimed = {xid for _, names in found for xid in names}
    left = tuple(xid for xid in facts.prepared if xid not in claimed)
    return [(each, names or left) for each, names in found]


def behind(facts: MariaDbFacts, holder: Transaction) -> list[Transaction]:
    """The transactions that wait for a lock of `holder`, directly or behind others, the longest wait first."""
    by_id = {each.id: each for each in facts.transactions}
    found: dict[int, Transaction] = {}
    fresh = [holder.id]
    for blocking in fresh:
        for waits, holds in facts.waits:
            if holds == blocking and waits in by_id and waits not in found and waits != holder.id:
                found[waits] = by_id[waits]
                fresh.append(waits)
    return sorted(found.values(), key=lambda each: -each.age_s)


def judge(
    facts: MariaDbFacts, report: Report, *, cluster: str | None, known: Mapping[str, TransactionStatus], limit_s: float
) -> None:
    """Add the findings about a server to the report."""
    if not report.note(facts.where, facts.trouble):
        return
    certain = {names[0]: holder for holder, names in holders(facts) if len(names) == 1}
    for xid in facts.prepared:
        its = read_name(xid)
        status = TransactionStatus(kind=GidStatus.FOREIGN) if its is None else status_of(its.key.gid, cluster, known)
        found = judge_branch(_branch(facts, xid, certain.get(xid)), status, limit_s=limit_s)
        if found is not None:
            report.findings.append(found)
    report.findings += (_one_of(facts, holder, names, cluster, known) for holder, names in _ambiguous(facts, limit_s))
    for connection, age_s, query in facts.metadata:
        if age_s > limit_s:
            report.findings.append(
                Finding(
                    severity=Severity.WARNING,
                    code="waits_for_table",
                    where=facts.where,
                    what=f"connection {connection} has been waiting for a metadata lock for {lasting(age_s)}: {query}",
                    todo=f"end the prepared branch that uses the table; {facts.flavor.name} does not report which "
                    "branch that is. If the participant is running but cannot end the branch, cancel the waiting "
                    f"statement: KILL QUERY {connection};",
                    since=since_now(age_s),
                    about=(str(connection),),
                )
            )
    report.findings += _settings(facts)


def _ambiguous(facts: MariaDbFacts, limit_s: float) -> Iterable[tuple[Transaction, tuple[Xid, ...]]]:
    """The overdue transactions that have several candidate names, oldest first.

    Leaves out a transaction that blocks nobody and has the same candidates as an older one, because its finding would
    add nothing.
    """
    seen: set[tuple[Xid, ...]] = set()
    for holder, names in sorted(holders(facts), key=lambda each: -each[0].age_s):
        if len(names) > 1 and holder.age_s > limit_s and (names not in seen or behind(facts, holder)):
            seen.add(names)
            yield holder, names


def _branch(facts: MariaDbFacts, xid: Xid, holder: Transaction | None) -> PreparedBranch:
    its = read_name(xid)
    first = ""
    # Without the privilege to see its channels, a stopped replica can be recognized only by being read-only.
    if _is_read_only(facts) and (facts.replica.is_replica or facts.replica.channels is None):
        first = " (on the primary only; ending the branch on a replica can stop its replication)"
    elif holder is not None and holder.connection:
        first = (
            f" (first KILL {holder.connection}, and wait until that connection has left INNODB_TRX; until then, "
            "MariaDB can report success without ending the branch)"
        )
    waiters = [] if holder is None else behind(facts, holder)
    format_id = facts.formats.get(xid, 1)
    # Only MySQL distinguishes branches by their format IDs.
    name = f"{xid.sql},{format_id}" if format_id != 1 and facts.flavor.detaches else xid.sql
    return PreparedBranch(
        where=facts.where,
        name=xid.sql if its is not None else f"{xid.sql},{format_id}",
        gid=xid.sql if its is None else its.key.gid,
        branch="" if its is None else its.key.branch,
        age_s=None if holder is None else holder.age_s,
        ending={"commit": f"XA COMMIT {name};{first}", "abort": f"XA ROLLBACK {name};{first}"},
        holds="" if holder is None else _holds(facts, holder),
        waiters=tuple(map(_told, waiters)),
    )


def _holds(facts: MariaDbFacts, holder: Transaction) -> str:
    wanted = sorted({what for transaction, what in facts.locks if transaction == holder.id})
    held = f"locks on {holder.rows} row{'' if holder.rows == 1 else 's'}"
    if facts.locks_hidden:
        return f"{held} (to see which sessions wait for them, GRANT SELECT ON performance_schema.* to this user)"
    return held + (f", and other transactions wait for {', '.join(wanted)}" if wanted else "")


def _told(waiter: Transaction) -> str:
    query = " ".join((waiter.query or "").split())
    return f"connection {waiter.connection} (for at most {waiter.age_s:.0f} s): {query}"


def _one_of(
    facts: MariaDbFacts,
    holder: Transaction,
    names: Sequence[Xid],
    cluster: str | None,
    known: Mapping[str, TransactionStatus],
) -> Finding:
    waiters = [_told(each) for each in behind(facts, holder)]
    told = []
    for xid in names[:10]:
        its = read_name(xid)
        status = TransactionStatus(kind=GidStatus.FOREIGN) if its is None else status_of(its.key.gid, cluster, known)
        told.append(f"{xid.sql} ({status.decision or status.kind.value})")
    return Finding(
        severity=Severity.CRITICAL if waiters else Severity.WARNING,
        code="one_prepared_too_long",
        where=facts.where,
        what=(
            f"one of {len(names)} branches has been prepared for {lasting(holder.age_s)}, and {facts.flavor.name} "
            f"does not report which: {', '.join(told)}; it holds {_holds(facts, holder)}{behind_it(waiters)}"
        ),
        todo="make sure that the participants' servers are running: they automatically end branches whose "
        "transactions are decided or unknown. On a replica or a former primary, no participant ends them; see "
        '"Replicas" in `outlast help MARIADB`',
        since=since_now(holder.age_s),
        about=(*(xid.sql for xid in names), *waiters),
    )


def _settings(facts: MariaDbFacts) -> Iterable[Finding]:
    shown = facts.settings
    about = partial(finding, facts.where)
    forever = "and set it in the server's option file, or your provider's settings"
    if shown.get("innodb_flush_log_at_trx_commit") not in ("1", "3"):
        yield about(
            Severity.CRITICAL,
            "flush_off",
            "innodb_flush_log_at_trx_commit is not 1: a crash can lose branches that voted prepared",
            f"SET GLOBAL innodb_flush_log_at_trx_commit = 1; {forever}",
        )
    if shown.get("log_bin") == "ON" and shown.get("binlog_storage_engine", "").lower() == "innodb":
        yield about(
            Severity.WARNING,
            "votes_not_replicated",
            "binlog_storage_engine is innodb: replicas receive no prepared branches, so no vote survives a failover",
            "if a replica may take over, restart MariaDB without that setting",
        )
    elif shown.get("log_bin") == "ON" and shown.get("sync_binlog") != "1":
        yield about(
            Severity.CRITICAL,
            "binlog_not_synced",
            "sync_binlog is not 1: a crash can lose committed transactions from the binary log",
            f"SET GLOBAL sync_binlog = 1; {forever}",
        )
    if shown.get("legacy_xa_rollback_at_disconnect", "OFF") == "ON":
        yield about(
            Severity.CRITICAL,
            "lost_at_disconnect",
            "legacy_xa_rollback_at_disconnect is ON: a prepared branch is rolled back when its connection is lost",
            f"SET GLOBAL legacy_xa_rollback_at_disconnect = OFF; {forever}",
        )
    if shown.get("wsrep_on", "OFF") == "ON":
        yield about(
            Severity.CRITICAL,
            "galera",
            "this is a Galera cluster, which does not support XA transactions",
            "use another server",
        )
    if shown.get("xa_detach_on_prepare", "ON") == "OFF":
        what, _, todo = NOT_DETACHING.partition(": ")
        yield about(Severity.CRITICAL, "not_detaching", what, todo)
    if shown.get("group_replication_group_name"):
        yield about(
            Severity.CRITICAL,
            "group_replication",
            "this server is configured for Group Replication, which participants do not support",
            "use a single server, or semi-synchronous replication",
        )
    if shown.get("log_bin") == "ON" and shown.get("binlog_format") == "STATEMENT" and shown.get("read_only") == "OFF":
        yield about(
            Severity.CRITICAL,
            "statement_binlog",
            "binlog_format is STATEMENT, so participants cannot write on new connections",
            f"SET GLOBAL binlog_format = ROW; {forever}. Then restart the participants",
        )
    yield from _replication(facts)
    if shown.get("innodb_doublewrite") == "OFF":
        yield about(
            Severity.WARNING,
            "torn_pages",
            "innodb_doublewrite is OFF: safe only on a file system that prevents torn pages",
            "set innodb_doublewrite = ON in the server's option file, or your provider's settings, and restart it",
        )
    # A replica normally has prepared branches, and receives their commits and rollbacks from its primary.
    if _is_read_only(facts) and facts.prepared and not facts.replica.is_replica:
        yield only_reads(facts.where)


def _is_read_only(facts: MariaDbFacts) -> bool:
    return facts.settings.get("read_only", "OFF") != "OFF"


def _is_semi_sync(facts: MariaDbFacts) -> bool:
    return any(name.startswith("rpl_semi_sync") and value == "ON" for name, value in facts.settings.items())


def _replication(facts: MariaDbFacts) -> Iterable[Finding]:
    about = partial(finding, facts.where)
    if facts.replication.is_writable_replica:
        yield about(
            Severity.INFO if facts.replication.replicas else Severity.WARNING,
            "writable_replica",
            WRITABLE_REPLICA,
            WRITABLE_REPLICA_REMEDY,
        )
    if facts.replication.has_fallen_back:
        yield about(Severity.WARNING, "votes_not_replicated", FALLEN_BACK, FALLEN_BACK_REMEDY)
    if (variable := facts.replication.skips_wait) is not None:
        yield about(
            Severity.WARNING, "votes_not_replicated", SKIPS_WAIT.format(variable), SKIPS_WAIT_REMEDY.format(variable)
        )
    yield from replicas.judge(facts.where, facts.replica, facts.flavor, is_read_only=_is_read_only(facts))
    if facts.replica.is_replica and any(facts.settings.get(name) == "OFF" for name in ("log_bin", *_LOGS_UPDATES)):
        yield about(
            Severity.INFO,  # the replica may only serve reads
            "replica_without_binlog",
            "this replica does not write the changes that it applies to its binary log. If it is promoted, other "
            "replicas that are behind it cannot catch up, and must be rebuilt",
            "if this replica may take over, restart it with log_bin and log_slave_updates turned on",
        )
    yield from replicas.judge_primary(facts.where, facts.replication.replicas, facts.flavor)
    source = facts.flavor.semi_sync_source
    if facts.replication.replicas and not _is_semi_sync(facts):
        yield about(
            Severity.INFO,  # the replica may only serve reads, or be a change data capture tool
            "votes_not_replicated",
            "replication is asynchronous: a failover to a replica can lose prepared and committed branches",
            f"if a replica may take over, turn on {source}_enabled (`outlast help MARIADB`)",
        )
    yield from _replica_away(facts)


def _replica_away(facts: MariaDbFacts) -> Iterable[Finding]:
    source = facts.flavor.semi_sync_source
    turn_off = f"SET GLOBAL {source}_enabled = OFF"
    if _is_read_only(facts) and facts.replica.is_replica:
        todo = f"unless this replica should have a semisynchronous replica of its own, run: {turn_off}"
        return standby_away(facts.where, facts.unreplicated, todo, effect="this replica has stopped applying changes")
    todo = (
        f"make sure that a replica is connected ({source.capitalize()}_clients) and responding. Alternatively, stop "
        f"requiring one, and accept that a failover can lose data: {turn_off}"
    )
    return standby_away(facts.where, facts.unreplicated, todo)
