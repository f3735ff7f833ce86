"""Checks at startup whether a PostgreSQL server can hold branches. Each message names the setting to change."""

import logging
from collections.abc import Iterable, Mapping
from typing import Any, Final

import asyncpg

from ..lost_tables import report_created
from ..prepared.database import Misconfigured
from ..prepared.settings import PreparedSettings
from .connection import PostgresConnection
from .dial import POOLER, Server
from .dialect import TABLES, creates, primary_key
from .names import identifier
from .timelines import Survey

_log = logging.getLogger(__name__)

OLDEST_VERSION: Final = 14
"""The first version in which pg_terminate_backend can wait, and a busy backend notices a disconnected client."""

_CHECK_CLIENT: Final = "100ms"
"""How often a busy backend checks whether its client is still connected."""

_FSYNC_OFF: Final = "fsync is off: a crash of the machine can lose branches that voted prepared"
_FSYNC_ON: Final = (
    f"{_FSYNC_OFF}; run ALTER SYSTEM SET fsync = on, or change it in your provider's settings. If the provider's "
    "storage is durable without fsync, as Neon's is, use --accept-unsafe (accept_unsafe in Python)"
)

_SYNCHRONOUS: Final = frozenset({"on", "remote_apply"})
"""The values of synchronous_commit with which a commit survives the loss of a primary with synchronous standbys."""

PLAIN_SESSION: Final[Mapping[str, str]] = {"application_name": "outlast"}

CHOOSE_A_PRIMARY: Final = (
    "find out which one your applications use, and stop the other or remove it from the DSN. Keep the other's data "
    "until you have checked it for commits that the primary lacks"
)

_RIGHTS: Final = ("SELECT", "INSERT", "UPDATE", "DELETE")


async def require_postgres(connection: Any) -> None:
    """Raises `Misconfigured` for a server that speaks PostgreSQL's protocol but is a different product."""
    version = str(await connection.fetchval("SELECT version()"))
    if not version.startswith("PostgreSQL"):
        raise Misconfigured(
            f"this is {version.partition(' (')[0]}, but PostgreSQL is required: other servers implement "
            "prepared transactions differently, or not at all"
        )


async def check(connection: Any, settings: PreparedSettings, *, accept_unsafe: bool) -> dict[str, str]:
    """Checks the server, and returns the settings for every session. Raises `Misconfigured`."""
    await require_postgres(connection)
    version = connection.get_server_version().major
    if version < OLDEST_VERSION:
        raise Misconfigured(f"PostgreSQL {version} is too old: {OLDEST_VERSION} or newer is needed")
    names = (
        *("max_prepared_transactions", "fsync", "full_page_writes", "synchronous_commit"),
        *("server_encoding", "max_connections", "superuser_reserved_connections", "client_connection_check_interval"),
    )
    shown = {name: str(await connection.fetchval("SELECT current_setting($1)", name)) for name in names}
    slots = int(shown["max_prepared_transactions"])
    if slots == 0:
        _log.warning(
            "max_prepared_transactions is 0, so this database can only run saga steps and reservations, and refuses "
            "every branch that must be prepared: as a superuser run ALTER SYSTEM SET max_prepared_transactions = "
            "200; and restart PostgreSQL, or change it in your provider's settings"
        )
    elif slots < settings.work_connections:
        _log.warning(
            "max_prepared_transactions is %d, but up to %d branches may run at once: excess branches are refused",
            slots,
            settings.work_connections,
        )
    reserved = await connection.fetchval("SELECT coalesce(current_setting('reserved_connections', true), '0')")
    room = int(shown["max_connections"]) - int(shown["superuser_reserved_connections"]) - int(reserved)
    connections = settings.work_connections + settings.finish_connections
    if room < connections:
        # Otherwise commits would wait for connections held by branches that wait for those commits.
        raise Misconfigured(
            f"max_connections is {shown['max_connections']}, which leaves {room} after PostgreSQL's reserved "
            f"connections, but this participant may open {connections} connections: as a superuser run ALTER SYSTEM "
            f"SET max_connections = {2 * connections}; and restart PostgreSQL, or change it in your provider's "
            "settings, or lower the participant's work_connections"
        )
    if shown["server_encoding"] != "UTF8":
        raise Misconfigured(f"the database's encoding is {shown['server_encoding']}; create it with ENCODING 'UTF8'")
    if shown["fsync"] == "off":
        if not accept_unsafe:
            raise Misconfigured(_FSYNC_ON)
        _log.warning("%s", _FSYNC_OFF)
    if shown["full_page_writes"] == "off":
        _log.warning(
            "full_page_writes is off, which is safe only on a file system that prevents torn pages; otherwise run "
            "ALTER SYSTEM SET full_page_writes = on"
        )
    session = {
        **PLAIN_SESSION,
        "lock_timeout": f"{int(settings.lock_within_s * 1000)}ms",
        "statement_timeout": f"{int(settings.statement_within_s * 1000)}ms",
        # A stalled participant must not hold locks. Its running branches have not voted, so they may be aborted.
        "idle_in_transaction_session_timeout": f"{int(settings.work_within_s * 1000)}ms",
        "standard_conforming_strings": "on",
        # Pinned, so that a role's or database's setting, or a later change on the server, cannot weaken durability.
        "synchronous_commit": shown["synchronous_commit"],
        # A warning reports a commit that did not wait for a standby.
        "client_min_messages": "warning",
    }
    if session["synchronous_commit"] not in _SYNCHRONOUS:
        text = "synchronous_commit is %s by default here; this participant's sessions set it to on"
        _log.warning(text, session["synchronous_commit"])
        session["synchronous_commit"] = "on"
    if shown["client_connection_check_interval"] == "0":
        try:
            await connection.execute(f"SET client_connection_check_interval TO '{_CHECK_CLIENT}'")
        except asyncpg.PostgresError as error:
            # Not every platform supports it. There, the abort of a branch terminates the branch's connection.
            _log.info("client_connection_check_interval cannot be set: %s", error)
        else:
            session["client_connection_check_interval"] = _CHECK_CLIENT
    return session


def require_one_primary(survey: Survey) -> None:
    """Raises `Misconfigured` if several hosts could be the primary, and warns if that cannot be ruled out."""
    if survey.divergence is not None:
        raise Misconfigured(f"{survey.divergence}: {CHOOSE_A_PRIMARY}")
    if None in survey.primaries.values():
        _log.warning(
            "cannot detect whether a server is a former primary, because this user cannot call pg_control_system, "
            "pg_current_wal_lsn or pg_walfile_name"
        )
    elif survey.primaries and survey.unreachable:
        _log.warning(
            "%s did not respond; if a standby there has been promoted, this participant will use the old primary",
            ", ".join(map(str, survey.unreachable)),
        )


async def identity_of(connection: Any, schema: str) -> str:
    """Describes the database. A physical standby gives the same text, but a restored dump does not.

    The table's OID reveals a migration that has dropped all of Outlast's tables, which otherwise looks like a first
    start.
    """
    name, oid, table = await connection.fetchrow(
        "SELECT datname, oid, to_regclass($1)::oid FROM pg_database WHERE datname = current_database()",
        f"{identifier(schema)}.outlast_branches",
    )
    try:
        system = await connection.fetchval("SELECT system_identifier FROM pg_control_system()")
    except asyncpg.PostgresError as error:
        _log.info("the server's identifier cannot be read: %s", error)  # some providers restrict the function
        return f"{name} (oid {oid}, outlast_branches has oid {table})"
    return f"{name} (oid {oid} on system {system}, outlast_branches has oid {table})"


def with_table_oid(identity: str, table: int) -> str:
    """Updates a result of `identity_of` after `outlast_branches` has been recreated."""
    return f"{identity.rpartition(' ')[0]} {table})"


async def check_connection(connection: Any, session: Mapping[str, str], *, accept_unsafe: bool) -> None:
    """Checks that a connection leads directly to the server, with the settings of `session`. Raises `Misconfigured`.

    Every connection is checked, because another host of the DSN may have become the primary, with different settings.
    """
    pid, as_told, fsync = await connection.fetchrow(
        "SELECT pg_backend_pid(), current_setting('lock_timeout')::interval = $1::text::interval,"
        " current_setting('fsync')",
        session["lock_timeout"],
    )
    if pid != connection.get_server_pid() or not as_told:
        raise Misconfigured(POOLER)
    if fsync == "off" and not accept_unsafe:
        raise Misconfigured(_FSYNC_ON)


class StandbyCheck:
    """Warns when the participant begins to use a server whose commits wait for no standby.

    A promoted standby has its own settings, so a failover often ends synchronous replication.
    """

    def __init__(self, *, has_several_hosts: bool) -> None:
        self._has_several_hosts = has_several_hosts
        self._had_standbys = False
        self._reported: Server | None = None

    async def run(self, connection: Any, server: Server) -> None:
        """Checks a new connection to `server`. Raises the driver's errors."""
        if await has_standbys(connection):
            self._had_standbys, self._reported = True, None
        elif server != self._reported and (self._has_several_hosts or self._had_standbys):
            self._reported = server
            _log.warning(
                "%s, but synchronous_standby_names is empty on %s: a failover can lose prepared and committed branches "
                "(`outlast help POSTGRESQL`)",
                "replication was synchronous" if self._had_standbys else "the DSN names several hosts",
                server[0],
            )


async def has_standbys(connection: Any) -> bool:
    """Whether commits wait for a synchronous standby. Raises the driver's errors."""
    return bool(await connection.fetchval("SHOW synchronous_standby_names"))


async def create_tables(connection: PostgresConnection, schema: str, *names: str) -> None:
    """Creates those of these tables that are missing. Raises `Misconfigured` if this user lacks a privilege."""
    ((user, has_schema, there),) = await connection.rows(
        "SELECT current_user, to_regnamespace(%s) IS NOT NULL,"
        " (SELECT count(*) FROM pg_tables WHERE schemaname = %s AND tablename = ANY(%s))",
        (identifier(schema), schema, list(names)),
    )
    if there < len(names):
        existing = await connection.rows("SELECT tablename FROM pg_tables WHERE schemaname = %s", (schema,))
        if not has_schema:
            raise Misconfigured(f"there is no schema {schema}: CREATE SCHEMA {identifier(schema)} AUTHORIZATION {user}")
        try:
            # The lock serializes participants that start together. The statements of a script are one transaction.
            lock = "SELECT pg_advisory_xact_lock(hashtext('outlast_branches'))"
            await connection.script(lock, *(creates(schema, name) for name in names))
        except asyncpg.InsufficientPrivilegeError:
            raise Misconfigured(
                f"user {user} may not create tables in schema {schema}, but needs {' and '.join(names)}. As the "
                f"schema's owner, either run GRANT USAGE, CREATE ON SCHEMA {identifier(schema)} TO {user}; or create "
                "all of Outlast's tables with postgresql-tables.sql (see `outlast help POSTGRESQL`)"
            ) from None
        report_created(names, [str(name) for (name,) in existing])
    if await _lacking_privileges(connection, schema, names):
        # Name the tables of the other features too, so that one GRANT is enough.
        existing = await connection.rows("SELECT tablename FROM pg_tables WHERE schemaname = %s ORDER BY 1", (schema,))
        ours = [str(name) for (name,) in existing if name in TABLES]
        lacking = ", ".join(await _lacking_privileges(connection, schema, ours))
        raise Misconfigured(f"user {user} lacks privileges: GRANT {', '.join(_RIGHTS)} ON {lacking} TO {user}")
    await _report_missing_keys(connection, schema, names)


async def _report_missing_keys(connection: PostgresConnection, schema: str, tables: Iterable[str]) -> None:
    """Logs an alarm for tables without a primary key, which Outlast relies on to detect repeated requests."""
    keyless = await connection.rows(
        "SELECT relname FROM pg_class AS c WHERE relnamespace = to_regnamespace(%s) AND relname = ANY(%s)"
        " AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary) ORDER BY 1",
        (identifier(schema), list(tables)),
    )
    for (name,) in keyless:
        _log.error(
            "ALARM: the table %s has no primary key, so work may take effect twice. A restore or migration may have "
            "been interrupted. Run that restore or migration again, or run: ALTER TABLE %s.%s ADD PRIMARY KEY (%s)",
            name,
            identifier(schema),
            name,
            primary_key(name),
        )


async def _lacking_privileges(connection: PostgresConnection, schema: str, tables: Iterable[str]) -> list[str]:
    """Returns the qualified names of those tables on which this user lacks a privilege."""
    lacking = []
    for table in tables:
        qualified = f"{identifier(schema)}.{table}"
        for right in _RIGHTS:
            if not (await connection.rows("SELECT has_table_privilege(%s, %s)", (qualified, right)))[0][0]:
                lacking.append(qualified)
                break
    return lacking
