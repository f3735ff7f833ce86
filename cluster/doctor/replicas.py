"""Reports a MariaDB or MySQL replica whose replication has stopped.

A replica receives the binary log in one thread, and applies it in another. If only the second one stops, the replica
still acknowledges semi-synchronous commits, and its primary shows nothing unusual. So only the replica itself can tell,
and the doctor connects only to the servers that it is given: a primary knows neither its replicas' credentials nor,
in general, their addresses.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from outlast.participants.mariadb.flavor import Flavor

from .findings import Finding, Severity, finding

if TYPE_CHECKING:  # the driver may not be installed
    from outlast.participants.mariadb.session import Session

_THREADS_SQL: Final = "SELECT command FROM information_schema.PROCESSLIST WHERE user = 'system user'"
_RECEIVER, _APPLIER, _IN_MYSQL = "Slave_IO", "Slave_SQL", "Connect"
"""The commands of replication threads. MySQL's do not tell which threads receive and which apply."""

_RISK: Final = "a failover to this replica can lose prepared and committed branches"
_REPAIR: Final = (
    "do not promote this replica. Fix the cause and run START REPLICA; if the error is `Unknown XID` (1397), or says "
    "that the source's binary log lacks changes (1236), rebuild the replica (`outlast help MARIADB`)"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Channel:
    """A server's replication from one source.

    receiving: `Yes`, `No`, or a stage in between, such as `Connecting`.
    receive_error, apply_error: the last error of each thread, if there is one.
    """

    source: str
    receiving: str
    is_applying: bool
    receive_error: str | None = None
    apply_error: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaFacts:
    """What a server shows of its replication from other servers.

    channels: None if the user may not list them.
    threads: in that case, the commands of the server's own threads, which the PROCESS privilege reveals.
    """

    channels: Sequence[Channel] | None = ()
    threads: Sequence[str] = ()

    @property
    def is_replica(self) -> bool:
        """Whether the server is known to replicate from another one, or to be configured to."""
        return bool(self.channels) or not {_RECEIVER, _APPLIER, _IN_MYSQL}.isdisjoint(self.threads)


async def look(session: "Session") -> ReplicaFacts:
    """Collect the facts from a server, which need not be a replica. Raises the driver's errors."""
    import asyncmy.errors

    from outlast.participants.mariadb.errors import ACCESS_DENIED, code_of

    try:
        return ReplicaFacts(channels=[_channel(row) for row in await session.shown(session.flavor.replica_status)])
    except asyncmy.errors.MySQLError as error:
        if code_of(error) not in ACCESS_DENIED:
            raise
    rows = await session.rows(_THREADS_SQL + session.flavor.quietly)
    return ReplicaFacts(channels=None, threads=[str(command) for (command,) in rows])


def _channel(row: Mapping[str, Any]) -> Channel:
    shown = {name.replace("Master", "Source").replace("Slave", "Replica"): value for name, value in row.items()}
    return Channel(
        source=f"{shown['Source_Host']}:{shown['Source_Port']}",
        receiving=str(shown["Replica_IO_Running"]),
        is_applying=shown["Replica_SQL_Running"] == "Yes",
        receive_error=_error(shown["Last_IO_Errno"], shown["Last_IO_Error"]),
        apply_error=_error(shown["Last_SQL_Errno"], shown["Last_SQL_Error"]),
    )


def _error(code: int, message: str) -> str | None:
    """Omits the statement that the server appends, because a statement such as CREATE USER may contain a password."""
    return f"error {code}: {message.partition(' on query.')[0]}" if code else None


def judge(where: str, facts: ReplicaFacts, flavor: Flavor, *, is_read_only: bool) -> Iterable[Finding]:
    """Report the replication that has stopped on this server, or that the doctor cannot check."""
    about = partial(finding, where)
    if facts.channels is not None:
        yield from (found for each in facts.channels if (found := _stopped(where, each)) is not None)
        return
    grant = f"GRANT {flavor.replica_status_privilege} ON *.* to the doctor's database user"
    if facts.threads.count(_RECEIVER) > facts.threads.count(_APPLIER):
        what = f"this replica receives changes, but has stopped applying them, so {_RISK}"
        todo = f"do not promote this replica. To see the cause, run {flavor.replica_status}, or {grant}"
        yield about(Severity.WARNING, "replica_stopped", what, todo)
    elif is_read_only or facts.is_replica:
        what = "this server appears to be a replica, but the doctor cannot see whether its replication is working"
        yield about(Severity.INFO, "replicas_hidden", what, grant)


def _stopped(where: str, channel: Channel) -> Finding | None:
    about = partial(finding, where)
    subject = f"replication from {channel.source}"
    # A thread that is running again may still show its last error.
    error = None if channel.is_applying else channel.apply_error
    if error is None and channel.receiving == "No":
        error = channel.receive_error
    if error is not None:
        return about(Severity.CRITICAL, "replica_stopped", f"{subject} has failed, so {_RISK}; {error}", _REPAIR)
    if not channel.is_applying or channel.receiving == "No":
        todo = "run START REPLICA. If you have promoted this server, run RESET REPLICA ALL instead"
        return about(Severity.WARNING, "replica_stopped", f"{subject} is stopped, so {_RISK}", todo)
    if channel.receiving != "Yes":
        why = "" if channel.receive_error is None else f"; {channel.receive_error}"
        what = f"{subject} is not connected, so this replica receives no changes{why}"
        return about(Severity.WARNING, "replica_stopped", what, "make sure that the replica can connect to its primary")
    return None


def judge_primary(where: str, replicas: int, flavor: Flavor) -> Iterable[Finding]:
    """Say that a healthy primary is no evidence of healthy replicas. `replicas` is the number of connected ones."""
    if replicas:
        what = f"this server has connected replicas ({replicas}), but does not show whether they apply its changes"
        todo = f"give the doctor each replica too, with another --{flavor.name.lower()} FILE, unless you already do"
        yield finding(where, Severity.INFO, "replicas_hidden", what, todo)
