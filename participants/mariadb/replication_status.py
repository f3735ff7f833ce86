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

# SHOW REPLICA STATUS would need another privilege. MySQL shows its replication threads with the command `Connect`.
_THREADS: Final = """
SELECT SUM(user = 'system user' AND command IN ('Slave_SQL', 'Connect')), SUM(command LIKE 'Binlog Dump%')
FROM information_schema.PROCESSLIST
"""


class ReplicationStatus(NamedTuple):
    """A server's part in replication.

    replicas: the number of connections that receive the binary log. A writable replica that has some may be one of two
        primaries that replicate from each other.
    has_fallen_back: semi-synchronous replication is enabled, but the server has stopped waiting for replicas.
    """

    replicas: int = 0
    is_writable_replica: bool = False
    has_fallen_back: bool = False


async def replication_status(session: "Session", *, is_semi_sync: bool) -> ReplicationStatus:
    """Queries the server, on which semi-synchronous replication is enabled or not. Raises the driver's errors."""
    ((appliers, replicas),) = await session.rows(_THREADS + session.flavor.quietly)
    # As a column of the query above, this variable would read as 0 on MariaDB 10.11 even when it is on.
    ((read_only,),) = await session.rows(f"SELECT {READ_ONLY}")
    is_writable = str(read_only) in ("0", "OFF")
    has_fallen_back = is_semi_sync and is_writable and not await is_semi_sync_active(session)
    return ReplicationStatus(int(replicas or 0), is_writable and int(appliers or 0) > 0, has_fallen_back)


async def is_semi_sync_active(session: "Session") -> bool:
    """Whether commits currently wait for a replica. Raises the driver's errors."""
    names = "('Rpl_semi_sync_master_status', 'Rpl_semi_sync_source_status')"
    rows = await session.rows(f"SHOW GLOBAL STATUS WHERE Variable_name IN {names}")
    return any(str(value) != "OFF" for _, value in rows)
