"""Finds replication states in which committed data can be lost. Participants and `outlast doctor` report them."""

from typing import TYPE_CHECKING, Final, NamedTuple

from .flavor import READ_ONLY

if TYPE_CHECKING:  # the doctor imports this module even if the driver is not installed
    from .session import Session

WRITABLE_REPLICA: Final = "the database server is a replica, but accepts writes, which may never reach its primary"
WRITABLE_REPLICA_REMEDY: Final = (
    "point the participant's DSN at the primary, and turn on read_only on the replica. If you have promoted this "
    "server, run STOP REPLICA and RESET REPLICA ALL on it"
)
FALLEN_BACK: Final = (
    "the database server has fallen back to asynchronous replication, so a failover can lose prepared and committed "
    "branches"
)
FALLEN_BACK_REMEDY: Final = "check that a semi-synchronous replica is connected and has caught up"
SKIPS_WAIT: Final = (
    "{} is OFF, so the database server stops waiting as soon as no replica is connected, and a failover can then lose "
    "prepared and committed branches"
)
SKIPS_WAIT_REMEDY: Final = "SET GLOBAL {} = ON, and set it in the server's option file, or your provider's settings"
"""Like `SKIPS_WAIT`, takes the name of the variable."""

# SHOW REPLICA STATUS would need another privilege. MySQL shows its replication threads with the command `Connect`.
_THREADS: Final = """
SELECT SUM(user = 'system user' AND command IN ('Slave_SQL', 'Connect')), SUM(command LIKE 'Binlog Dump%')
FROM information_schema.PROCESSLIST
"""

# MySQL also has an older plugin, which uses MariaDB's names.
_WAIT_VARIABLES: Final = ("rpl_semi_sync_master_wait_no_slave", "rpl_semi_sync_source_wait_no_replica")
_STATES: Final = ("Rpl_semi_sync_master_status", "Rpl_semi_sync_source_status")
_CLIENTS: Final = ("Rpl_semi_sync_master_clients", "Rpl_semi_sync_source_clients")


class SemiSync(NamedTuple):
    """The state of semi-synchronous replication on a primary.

    is_active: commits currently wait for a replica.
    skips_wait: the name of the variable that makes commits wait only while a replica is connected, if it is set so.
    """

    is_active: bool = False
    skips_wait: str | None = None


class ReplicationStatus(NamedTuple):
    """A server's part in replication.

    replicas: the number of connections that receive the binary log. A writable replica that has some may be one of two
        primaries that replicate from each other.
    has_fallen_back: semi-synchronous replication is enabled, but the server has stopped waiting for replicas.
    skips_wait: as in `SemiSync`.
    """

    replicas: int = 0
    is_writable_replica: bool = False
    has_fallen_back: bool = False
    skips_wait: str | None = None


async def replication_status(session: "Session", *, is_semi_sync: bool) -> ReplicationStatus:
    """Queries the server, on which semi-synchronous replication is enabled or not. Raises the driver's errors."""
    ((appliers, replicas),) = await session.rows(_THREADS + session.flavor.quietly)
    # As a column of the query above, this variable would read as 0 on MariaDB 10.11 even when it is on.
    ((read_only,),) = await session.rows(f"SELECT {READ_ONLY}")
    is_writable = str(read_only) in ("0", "OFF")
    status = ReplicationStatus(int(replicas or 0), is_writable and int(appliers or 0) > 0)
    if not (is_semi_sync and is_writable):
        return status
    state = await semi_sync_state(session)
    return status._replace(has_fallen_back=not state.is_active, skips_wait=state.skips_wait)


async def semi_sync_state(session: "Session") -> SemiSync:
    """Queries a server on which semi-synchronous replication is enabled. Raises the driver's errors."""
    variables = await session.rows("SHOW GLOBAL VARIABLES WHERE Variable_name IN %s", (_WAIT_VARIABLES,))
    skips_wait = next((str(name) for name, value in variables if str(value) == "OFF"), None)
    rows = await session.rows("SHOW GLOBAL STATUS WHERE Variable_name IN %s", ((*_STATES, *_CLIENTS),))
    is_on = any(str(value) != "OFF" for name, value in rows if name in _STATES)
    has_clients = any(int(value) for name, value in rows if name in _CLIENTS)
    # MariaDB's status stays ON while it skips the wait.
    return SemiSync(is_on and (has_clients or skips_wait is None), skips_wait)
