"""Checks that a MariaDB or MySQL server can hold prepared branches safely, at startup and then periodically.

Each error message names the setting or table to change.
"""

import logging
import re
import secrets
import time
from collections.abc import Sequence
from typing import Any, Final

import asyncmy.errors

from ..lost_tables import report_created
from ..manager import BranchId, Unavailable
from ..operations import Refuse
from ..prepared.database import Misconfigured
from .dialect import TABLES, first_column
from .errors import (
    ACCESS_DENIED,
    HELD,
    INTERRUPTED,
    LOST,
    NOT_ROLLED_BACK,
    TEMPORARY_TABLE_CREATED,
    XA_FAILED,
    code_of,
    said,
)
from .flavor import flavor_of
from .session import ONLY_READS, Session

_log = logging.getLogger(__name__)

_SYNCED: Final = ("1", "3")
_NOT_SYNCED: Final = "a crash can lose branches that voted prepared: SET GLOBAL innodb_flush_log_at_trx_commit = 1"

_CHANGES: Final = (
    "INSERT INTO {0} SELECT * FROM {0} WHERE 1 = 0",
    "UPDATE {0} SET {1} = {1} WHERE 1 = 0",
    "DELETE FROM {0} WHERE 1 = 0",
)
"""Statements that test the privileges on a table without changing it."""

_SHOWN: Final = 10
_VARIABLES: Final = (
    *("version", "innodb_flush_log_at_trx_commit", "log_bin", "sync_binlog", "binlog_format", "read_only"),
    *("innodb_read_only", "innodb_doublewrite", "max_connections", "wsrep_on", "legacy_xa_rollback_at_disconnect"),
    *("innodb_force_recovery", "binlog_storage_engine", "group_replication_group_name"),
)


async def check(session: Session, *, connections: int, left_alone: frozenset[str], accept_unsafe: bool) -> None:
    """Runs the startup checks. Raises `Misconfigured`, or `Unavailable` if the server is slow or unreachable.

    connections: the maximum number of connections that the participant may open.
    left_alone: tables that no operation changes, and that may therefore use another engine than InnoDB.
    """
    try:
        shown = await _variables(session)
        _check_variables(shown, connections, accept_unsafe=accept_unsafe)
        await session.require_direct()
        await _check_rights(session)
        for name in ("outlast_branches", "outlast_horizons"):
            await _create_table(session, name)
        wrong = await unfit_tables(session, left_alone)
        await _warn_of_versioned_tables(session, left_alone)
        if shown["log_bin"] == "ON":
            await _warn_of_replicas(session, left_alone)
    except asyncmy.errors.MySQLError as error:
        if isinstance(error, LOST) or session.closed:
            raise Unavailable(f"the connection was lost during the checks: {said(error)}") from error
        if code_of(error) in HELD or code_of(error) == INTERRUPTED:
            raise Unavailable(f"the startup checks did not finish: {said(error)}") from error
        raise Misconfigured(f"could not check {session.flavor.name}'s configuration: {said(error)}") from error
    except LOST as error:
        raise Unavailable(f"the connection was lost during the checks: {said(error)}") from error
    if wrong is not None:
        raise Misconfigured(
            f"{wrong}; or, if no operation changes these tables, declare that with --leave-alone TABLE (left_alone in "
            "Python, LEAVE_ALONE in Django)"
        )


async def _variables(session: Session) -> dict[str, str]:
    rows = await session.rows(
        f"SELECT LOWER(variable_name), variable_value FROM {session.flavor.system}.global_variables"  # noqa: S608
        " WHERE variable_name IN %s",
        (tuple(name.upper() for name in _VARIABLES),),
    )
    return {str(name): str(value) for name, value in rows}


def _check_variables(shown: dict[str, str], connections: int, *, accept_unsafe: bool) -> None:
    name = flavor_of(shown["version"]).name
    if shown.get("group_replication_group_name"):
        raise Misconfigured(
            "this MySQL server is configured for Group Replication, whose failover the participant cannot follow "
            "safely: use a single server, or semi-synchronous replication"
        )
    if shown.get("wsrep_on", "OFF") == "ON":
        raise Misconfigured(
            "this is a Galera cluster, which does not support XA transactions: use a server with wsrep_on = OFF"
        )
    if shown.get("legacy_xa_rollback_at_disconnect", "OFF") == "ON":
        raise Misconfigured(
            "a prepared branch would be rolled back when its connection is lost: SET GLOBAL "
            "legacy_xa_rollback_at_disconnect = OFF"
        )
    if "ON" in (shown["read_only"], shown["innodb_read_only"]):
        raise Misconfigured(ONLY_READS.format(name))
    if shown["innodb_force_recovery"] != "0":
        raise Misconfigured(f"innodb_force_recovery is set: restart {name} without it")
    unsafe = _unsynced(shown)
    if shown["log_bin"] == "ON" and _logs_in_innodb(shown):
        _log.warning(
            "binlog_storage_engine is innodb, so replicas do not receive prepared branches, and votes do not survive a "
            "failover: if a replica may take over, restart MariaDB without that setting"
        )
    if shown["innodb_doublewrite"] == "OFF":
        _log.warning("innodb_doublewrite is OFF, which is safe only on a file system that prevents torn pages")
    if unsafe and not accept_unsafe:
        raise Misconfigured(
            f"{'; '.join(unsafe)} (and set it in the server's option file, or your provider's settings)"
        )
    for text in unsafe:
        _log.warning("%s", text)
    if shown["log_bin"] == "ON" and shown.get("binlog_format") == "STATEMENT":
        raise Misconfigured(
            "binlog_format is STATEMENT, but Outlast needs ROW or MIXED: SET GLOBAL binlog_format = ROW"
        )
    if int(shown["max_connections"]) <= connections:
        raise Misconfigured(
            f"max_connections is {shown['max_connections']}, but this participant may open {connections} connections: "
            f"SET GLOBAL max_connections = {2 * connections}, or lower the participant's connection limits"
        )


def _unsynced(shown: dict[str, str]) -> list[str]:
    """Returns the risk and the remedy for each log that the server does not sync at every commit."""
    unsafe = []
    if shown["innodb_flush_log_at_trx_commit"] not in _SYNCED:
        unsafe.append(_NOT_SYNCED)
    if shown["log_bin"] == "ON" and shown["sync_binlog"] != "1" and not _logs_in_innodb(shown):
        unsafe.append("a crash can lose committed transactions from the binary log: SET GLOBAL sync_binlog = 1")
    return unsafe


def _logs_in_innodb(shown: dict[str, str]) -> bool:
    return shown.get("binlog_storage_engine", "").lower() == "innodb"  # from MariaDB 12.3 on


async def _definitions(session: Session, query: str) -> Sequence[tuple[Any, ...]]:
    """Queries table definitions. A table that a schema change has locked has no engine and no columns.

    Waiting for that lock could deadlock: the schema change may wait for a branch that this participant must finish.
    """
    return await session.rows(session.flavor.skipping_locked.format(query))


async def _warn_of_versioned_tables(session: Session, left_alone: frozenset[str]) -> None:
    """Logs an alarm about system-versioned tables that cannot be rolled back.

    Refusing to start would break participants that work with earlier releases, which do not check these tables.
    """
    rows = await _definitions(
        session,
        "SELECT table_name FROM information_schema.tables WHERE table_schema = DATABASE()"
        " AND table_type = 'SYSTEM VERSIONED' AND engine <> 'InnoDB' ORDER BY table_name",
    )
    if wrong := [str(name) for (name,) in rows if str(name) not in left_alone]:
        _log.error(
            "ALARM: changes to these system-versioned tables cannot be rolled back, so they remain if a transaction "
            "aborts: %s. Convert the tables to InnoDB or, if no operation changes them, pass --leave-alone TABLE",
            ", ".join(wrong[:_SHOWN]),
        )


async def _warn_of_replicas(session: Session, left_alone: frozenset[str]) -> None:
    """Warns about tables without a primary key: a replica scans them, and so waits for prepared branches' locks."""
    rows = await _definitions(
        session,
        "SELECT table_name FROM information_schema.tables AS t WHERE table_schema = DATABASE() AND engine IS NOT NULL"
        " AND table_type IN ('BASE TABLE', 'SYSTEM VERSIONED')"
        " AND NOT EXISTS (SELECT 1 FROM information_schema.columns AS c"
        " WHERE c.table_schema = t.table_schema AND c.table_name = t.table_name AND c.column_key = 'PRI')"
        " ORDER BY table_name",
    )
    keyless = [str(name) for (name,) in rows if str(name) not in left_alone]
    if keyless:
        more = "" if len(keyless) <= _SHOWN else f" and {len(keyless) - _SHOWN} more"
        _log.warning(
            "a branch in doubt can permanently stall this server's replicas, because these tables have no primary "
            "key: %s%s; add one to each",
            ", ".join(keyless[:_SHOWN]),
            more,
        )


async def _check_rights(session: Session) -> None:
    try:
        await session.rows("SELECT 1 FROM information_schema.innodb_trx LIMIT 1")
        await session.rows(session.flavor.recover)
    except asyncmy.errors.MySQLError as error:
        if code_of(error) not in (*ACCESS_DENIED, XA_FAILED):  # MySQL reports a missing privilege as a fatal XA error
            raise
        who = (await session.rows("SELECT CURRENT_USER()"))[0][0]
        user, _, host = str(who).rpartition("@")
        raise Misconfigured(
            "the participant's user must be able to see the prepared branches and the connections that work on them: "
            f"GRANT {session.flavor.global_privileges} ON *.* TO '{user}'@'{host}'"
        ) from None


async def _create_table(session: Session, name: str) -> None:
    """Creates a table if it is missing. Raises `Misconfigured` if this user may not, and the driver's errors."""
    if not await has_table(session, name):
        existing = await session.rows("SHOW TABLES")
        comment = f" COMMENT 'Outlast ID {secrets.token_hex(8)}'" if name == "outlast_branches" else ""
        try:
            await session.run(TABLES[name] + comment)
        except asyncmy.errors.MySQLError as error:
            if code_of(error) not in ACCESS_DENIED:
                raise
            text = " ".join(TABLES[name].split())
            raise Misconfigured(
                f"table {name} is missing, and this user may not create it; run this as a privileged user: {text}"
            ) from None
        report_created([name], [str(table) for (table,) in existing])
    await session.rows(f"SELECT 1 FROM {name} LIMIT 1")  # noqa: S608  # our own names


async def identity_of(session: Session, database: str) -> str:
    """Describes the database, so that the leader can notice a switch. Raises the driver's errors.

    The servers have no identifier that survives a failover. A table's comment does, and it changes if a migration drops
    all of Outlast's tables. A table has no ID if it was created manually, or before version 0.3.0.
    """
    rows = await session.rows(
        "SELECT table_comment FROM information_schema.tables"
        " WHERE table_schema = DATABASE() AND table_name = 'outlast_branches'"
    )
    found = re.search(r"Outlast ID (\w+)", str(rows[0][0])) if rows else None
    return database if found is None else f"{database} (ID {found[1]})"


async def has_table(session: Session, name: str) -> bool:
    """Returns whether the table exists. Raises the driver's errors."""
    there = "SELECT 1 FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name = %s"
    return bool(await session.rows(there, (name,)))


async def why_not_ready(session: Session, *tables: str) -> str | None:
    """Creates any missing `tables`. Returns None if they are usable, or else the problem and its remedy.

    Raises the driver's errors.
    """
    for name in tables:
        try:
            await _create_table(session, name)
            for change in _CHANGES:
                await session.run(change.format(name, first_column(name)))
        except Misconfigured as error:
            return str(error)
        except asyncmy.errors.MySQLError as error:
            if code_of(error) not in ACCESS_DENIED:
                raise
            return f"{said(error)}: GRANT SELECT, INSERT, UPDATE, DELETE ON {name}"
    return None


async def forgets_in_a_crash(session: Session) -> str | None:
    """Returns the remedy if the server no longer syncs its logs at each commit. Raises the driver's errors."""
    return "; ".join(_unsynced(await _variables(session))) or None


async def unfit_tables(session: Session, left_alone: frozenset[str]) -> str | None:
    """Returns the remedy for tables that cannot be rolled back, or None if there are none.

    Raises the driver's errors.
    """
    rows = await _definitions(
        session,
        "SELECT table_name, engine FROM information_schema.tables WHERE table_schema = DATABASE()"
        " AND table_type = 'BASE TABLE' AND engine <> 'InnoDB' ORDER BY table_name",
    )
    wrong = [(str(name), str(engine)) for name, engine in rows if str(name) not in left_alone]
    if not wrong:
        return None
    fixes = "; ".join(f"ALTER TABLE `{name}` ENGINE = InnoDB" for name, _ in wrong[:_SHOWN])
    more = "" if len(wrong) <= _SHOWN else f"; and {len(wrong) - _SHOWN} more"
    return f"tables that use {', '.join(sorted({engine for _, engine in wrong}))} cannot be rolled back: {fixes}{more}"


class Fitness:
    """Rechecks every `every_s` seconds that branches can be rolled back and would survive a crash."""

    def __init__(self, left_alone: frozenset[str], *, accept_unsafe: bool, every_s: float) -> None:
        self._left_alone, self._accept_unsafe, self._every_s = left_alone, accept_unsafe, every_s
        self._unfit: str | None = None
        """The reason for refusing all branches, or None while the server passes the checks."""
        self._due_s = 0.0

    def checked(self) -> None:
        """Records that the server has just passed the checks."""
        self._due_s = time.monotonic() + self._every_s

    @property
    def is_due(self) -> bool:
        """Whether `look` would query the server."""
        return time.monotonic() >= self._due_s

    async def look(self, session: Session) -> None:
        """Runs the checks if they are due. Raises the driver's errors."""
        if not self.is_due:
            return
        self._due_s = time.monotonic() + self._every_s
        tables = await unfit_tables(session, self._left_alone)
        lazy = None if self._accept_unsafe else await forgets_in_a_crash(session)
        for wrong in (tables, lazy):
            if wrong is not None and self._unfit is None:
                _log.error(
                    "ALARM: operations are refused, and application-managed transactions are unsafe, until this is "
                    "fixed: %s",
                    wrong,
                )
        if self._unfit is not None and tables is None and lazy is None:
            _log.info("the server passes its checks again, so branches are no longer refused")
        self._unfit = None
        if lazy is not None:
            self._unfit = "unfit_server: a crash could lose prepared branches"
        if tables is not None:
            self._unfit = "unfit_tables: some tables cannot be rolled back"

    async def check_rollback(self, session: Session, key: BranchId) -> None:
        """Raises an alarm if the rollback, which must be the session's last statement, has left changes behind.

        A table may have been created or converted since the last check, so the next branch checks again. Raises the
        driver's errors.
        """
        warnings = {code for _, code, _ in await session.rows("SHOW WARNINGS")}
        if NOT_ROLLED_BACK not in warnings:
            return
        self._due_s = 0.0
        # A procedure's temporary table causes the same warning, but is harmless. MySQL adds a second warning for such a
        # table, and MariaDB counts it.
        if TEMPORARY_TABLE_CREATED in warnings:
            return
        if not any(int(n) for _, n in await session.rows("SHOW SESSION STATUS LIKE 'Com_create_temporary_table'")):
            _log.error(
                "ALARM: branch %s of %s was rolled back, but its changes to a table that does not use InnoDB remain: "
                "correct the data, and run ALTER TABLE ... ENGINE = InnoDB",
                key.branch,
                key.gid,
            )

    def require(self) -> None:
        """Raises `Refuse` if the last check failed, and makes the next branch check again."""
        if self._unfit is not None:
            self._due_s = 0.0
            raise Refuse(self._unfit)
