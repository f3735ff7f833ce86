"""Everything that differs between MariaDB and MySQL: behavior, SQL and error codes. No driver, no I/O.

The rest of this package serves both servers, and asks a connection's `Flavor` wherever they differ.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from ..prepared.database import Misconfigured

READ_ONLY: Final = "@@GLOBAL.read_only"
SERVER: Final = "CONCAT_WS(' ', @@hostname, @@port, @@socket, UUID_SHORT() >> 24)"
"""A SQL expression whose value changes when the server restarts. Very heavy use of UUID_SHORT() may also change it."""

COLLATION: Final = "/*M! utf8mb4_nopad_bin */ /*!80030 utf8mb4_0900_bin */"
"""A binary collation that does not pad with spaces. Each server takes the other's name for a comment, so that one
CREATE TABLE statement works on both."""

NOT_DETACHING: Final = (
    "xa_detach_on_prepare is OFF, so MySQL would let only the connection that prepared a branch finish it: "
    "SET PERSIST xa_detach_on_prepare = ON"
)

MARIADB_CODES: Final[Mapping[int, int]] = {
    3024: 1969,  # the statement has timed out
    3169: 1927,  # the connection was killed
    3572: 1205,  # a row is locked, and the statement said NOWAIT
    3819: 4025,  # a check constraint has failed
    4031: 1927,  # the connection was idle for too long
}
"""MySQL's error codes, and the codes that MariaDB has for the same errors."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Flavor:
    """One kind of server."""

    name: str
    oldest: tuple[int, ...]
    """The oldest supported version."""
    older_versions: str
    """What is wrong with older versions."""

    detaches: bool
    """Whether XA PREPARE detaches the branch from its connection, so that any connection can finish it at once."""
    detaching: str
    """A SQL expression that is false if a setting prevents that. Only an administrator may change the setting."""
    recover: str
    """Lists the prepared branches, with names in a form that the driver does not try to decode."""
    before_decision: tuple[str, ...]
    """Statements that fail on a read-only server, if XA COMMIT and XA ROLLBACK succeed there."""

    limits_writes: bool
    """Whether the server's statement timeout also applies to statements that write."""
    has_returning: bool
    """Whether an INSERT can return rows, and can give up on a locked key without waiting."""

    isolation: str
    """The session variable with the isolation level."""
    session_settings: str
    """Assignments for a new or reset session. Takes the statement timeout as `seconds` and `milliseconds`."""
    idle_timeout: str
    """The session variable that ends an idle transaction."""
    no_idle_timeout: str
    """Its value between transactions."""
    in_time_zone: Callable[[str, str], str]
    """Makes a SELECT or an INSERT run in a time zone. Takes the zone and the statement."""
    or_update: str
    """The suffix that makes an INSERT update existing rows."""
    given: str
    """The new value of a column in such an update. Takes the column's name."""

    system: str
    """The schema with the tables of variables and status counters."""
    user_variables: str
    """A query for the names of the connection's user variables that are not NULL."""
    lock_waits: str
    """A query for lock waits: the ids of the `waiting` and the `blocking` transaction, the quoted `lock_table`, and the
    connection that took the blocking lock (`locked_by`) if the server reports it."""
    contended_locks: str
    """A query for the locks that are involved in waits: the transaction's id, the table, the mode and the type."""
    prepared_by: str | None
    """A query for transaction ids and the open connections that began them, if `detaches` hides those elsewhere."""
    quietly: str
    """A suffix for queries of `information_schema.processlist`."""
    skipping_locked: str
    """Makes a query of table definitions skip the tables that a schema change has locked. Takes the query."""

    global_privileges: str
    kill_privilege: str
    semi_sync_source: str
    """The prefix of the variables of semi-synchronous replication."""
    replica_status: str
    """Lists the server's own replication from other servers, with one row for each source."""
    replica_status_privilege: str


def _by_prefix(zone: str, statement: str) -> str:
    return f"SET STATEMENT time_zone = '{zone}' FOR {statement}"


def _by_hint(zone: str, statement: str) -> str:
    return re.sub(r"SELECT|INSERT", rf"\g<0> /*+ SET_VAR(time_zone = '{zone}') */", statement, count=1)


MARIADB: Final = Flavor(
    name="MariaDB",
    oldest=(10, 5),
    older_versions="lose a prepared branch when its connection closes",
    detaches=False,
    detaching="1",
    recover="XA RECOVER",
    before_decision=(),
    limits_writes=True,
    has_returning=True,
    isolation="tx_isolation",
    session_settings="max_statement_time = {seconds}, idle_transaction_timeout = 0",
    idle_timeout="idle_transaction_timeout",
    no_idle_timeout="0",
    in_time_zone=_by_prefix,
    or_update="ON DUPLICATE KEY UPDATE",
    given="VALUES({})",
    system="information_schema",
    user_variables="SELECT variable_name FROM information_schema.user_variables WHERE variable_value IS NOT NULL",
    lock_waits=(
        "SELECT w.requesting_trx_id AS waiting, w.blocking_trx_id AS blocking, l.lock_table, NULL AS locked_by"
        " FROM information_schema.innodb_lock_waits AS w"
        " LEFT JOIN information_schema.innodb_locks AS l ON l.lock_id = w.requested_lock_id"
    ),
    contended_locks="SELECT lock_trx_id, lock_table, lock_mode, lock_type FROM information_schema.innodb_locks",
    prepared_by=None,
    quietly="",
    # Each skipped table causes a warning, and the driver logs the warnings of only the last statement.
    skipping_locked="SET STATEMENT lock_wait_timeout = 0 FOR {}; DO 0",
    global_privileges="PROCESS",
    kill_privilege="CONNECTION ADMIN",
    semi_sync_source="rpl_semi_sync_master",
    replica_status="SHOW ALL SLAVES STATUS",
    replica_status_privilege="REPLICA MONITOR",
)

MYSQL: Final = Flavor(
    name="MySQL",
    oldest=(8, 0, 30),
    older_versions="can lose a prepared branch in a crash",
    detaches=True,
    detaching="@@SESSION.xa_detach_on_prepare",
    recover="XA RECOVER CONVERT XID",
    before_decision=("DELETE FROM outlast_horizons WHERE 0",),
    limits_writes=False,
    has_returning=False,
    isolation="transaction_isolation",
    # A reset returns to the server's default character set, not to the one that the client asked for.
    session_settings="max_execution_time = {milliseconds}, NAMES utf8mb4",
    idle_timeout="wait_timeout",
    no_idle_timeout="DEFAULT",
    in_time_zone=_by_hint,
    or_update="AS new ON DUPLICATE KEY UPDATE",
    given="new.{}",
    system="performance_schema",
    user_variables=(
        "SELECT variable_name FROM performance_schema.user_variables_by_thread"
        " WHERE thread_id = PS_CURRENT_THREAD_ID() AND variable_value IS NOT NULL"
    ),
    # A waiter creates the lock of a newly inserted row on the holder's behalf, and is then reported as its creator.
    lock_waits=(
        "SELECT w.requesting_engine_transaction_id AS waiting, w.blocking_engine_transaction_id AS blocking,"
        " CONCAT('``.`', REPLACE(l.object_name, '`', '``'), '`') AS lock_table, t.processlist_id AS locked_by"
        " FROM performance_schema.data_lock_waits AS w"
        " LEFT JOIN performance_schema.data_locks AS l ON l.engine_lock_id = w.requesting_engine_lock_id"
        " LEFT JOIN performance_schema.threads AS t"
        " ON t.thread_id = w.blocking_thread_id AND w.blocking_thread_id <> w.requesting_thread_id"
    ),
    contended_locks=(
        "SELECT engine_transaction_id, CONCAT(object_schema, '.', object_name), SUBSTRING_INDEX(lock_mode, ',', 1),"
        " lock_type FROM performance_schema.data_locks"
        " WHERE engine_lock_id IN (SELECT blocking_engine_lock_id FROM performance_schema.data_lock_waits)"
    ),
    prepared_by=(
        "SELECT DISTINCT l.engine_transaction_id, t.processlist_id FROM performance_schema.data_locks AS l"
        " JOIN performance_schema.threads AS t USING (thread_id)"
        " WHERE l.lock_type = 'TABLE' AND t.processlist_id IS NOT NULL"
    ),
    # The table is deprecated, but its successor is empty if the Performance Schema is off. The driver fetches and logs
    # the warnings of only the last statement.
    quietly="; DO 0",
    skipping_locked="{}",  # the data dictionary is read without locks
    global_privileges="PROCESS, XA_RECOVER_ADMIN",
    kill_privilege="CONNECTION_ADMIN",
    semi_sync_source="rpl_semi_sync_source",
    replica_status="SHOW REPLICA STATUS",
    replica_status_privilege="REPLICATION CLIENT",
)

_IMITATIONS: Final = re.compile(r"TiDB|Vitess|PlanetScale|OceanBase", re.IGNORECASE)
_NUMBERS: Final = re.compile(r"(?:5\.5\.5-(?=\d))?(\d+)\.(\d+)\.(\d+)")
"""MariaDB's greeting may begin with 5.5.5, for old replicas."""


def flavor_of(version: str) -> Flavor:
    """Returns the flavor of the server with this version string."""
    return MARIADB if "mariadb" in version.lower() else MYSQL


def require_supported(version: str) -> None:
    """Raises `Misconfigured` for a server that is too old, or that only speaks MySQL's protocol."""
    if (other := _IMITATIONS.search(version)) is not None:
        raise Misconfigured(
            f"this server is {other[0]} ({version}), which speaks MySQL's protocol but does not have its XA "
            "transactions: use MySQL or MariaDB"
        )
    flavor, numbers = flavor_of(version), _NUMBERS.match(version)
    if numbers is None or tuple(map(int, numbers.groups())) < flavor.oldest:
        raise Misconfigured(
            f"{flavor.name} {version} is too old: version {'.'.join(map(str, flavor.oldest))} or newer is required, "
            f"because older versions {flavor.older_versions}"
        )
