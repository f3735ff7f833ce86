"""The limits and timeouts of a resource manager on PostgreSQL or MariaDB."""

import asyncio
from dataclasses import dataclass, fields
from typing import Final

from ..settings import DatabaseSettingsError
from ..timeouts import limit_of
from .connection_queue import Expired

_ORDERED: Final = (
    ("lock_within_s", "statement_within_s"),
    ("statement_within_s", "work_within_s"),
    ("statement_within_s", "prune_every_s"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class PreparedSettings:
    """The limits and timeouts of a resource manager on PostgreSQL or MariaDB. Times are in seconds.

    work_connections: the number of branches that run concurrently. Further ones wait.
    finish_connections: connections reserved for commits, aborts and records, so that a commit never waits behind a
        branch that needs its locks.
    acquire_within_s: how long a branch waits for a connection before it is refused as `busy`, retryable.
    connect_within_s: the timeout of one connection attempt. After it, the message's outcome is reported as unknown.
    work_within_s: how long an operation may run before it is refused as `too_slow`, retryable.
    lock_within_s: how long a branch waits for one lock before it is refused as `locked`, retryable. Keep it below the
        coordinator's deadline, because no database detects a deadlock that spans two databases.
    statement_within_s: the timeout of one statement.
    prune_every_s: the interval between rounds of saving the floor and pruning the records below it.
    pruned_at_once: the number of rows pruned in one transaction.
    remembered_limit: the number of branch states that are cached to avoid lookups.
    result_limit_bytes: the largest result of one branch. A branch with a larger one is refused.
    """

    work_connections: int = 32
    finish_connections: int = 16
    acquire_within_s: float = 2.0
    connect_within_s: float = 5.0
    work_within_s: float = 5.0
    lock_within_s: float = 2.0
    statement_within_s: float = 4.0
    prune_every_s: float = 5.0
    pruned_at_once: int = 1000
    remembered_limit: int = 100_000
    result_limit_bytes: int = 32 * 1024

    def __post_init__(self) -> None:
        for each in fields(self):
            if not (value := getattr(self, each.name)) > 0:
                raise DatabaseSettingsError(f"{each.name} must be positive, not {value}")
        conflicts = [
            f"{lower} ({getattr(self, lower)}) must be below {higher} ({getattr(self, higher)})"
            for lower, higher in _ORDERED
            if not getattr(self, lower) < getattr(self, higher)
        ]
        if conflicts:
            raise DatabaseSettingsError(", and ".join(conflicts))


def time_to_work_s(settings: PreparedSettings, expires_s: float) -> float:
    """Returns the time limit for an operation that starts now. Raises `Expired` if the deadline has passed."""
    left_s = expires_s - asyncio.get_running_loop().time()
    if left_s <= 0:
        raise Expired
    return limit_of(settings.work_within_s, left_s)
