"""Runs the operations of two-phase branches in PostgreSQL, and prepares the branches.

A successful branch takes these round trips, besides the operation's own statements:

    BEGIN; SET LOCAL application_name TO '<branch>'                                 one round trip
    RESET ROLE; EXECUTE outlast_mark(...); RESET ALL; PREPARE TRANSACTION '...'     one round trip, one sync
    COMMIT PREPARED '<branch>' (`decisions`)                                        one round trip, one sync

An operation's SET ROLE is reset before the marker, so that the participant's own user writes it and owns the branch.

A branch that changed nothing has no transaction id. It is not prepared, which would cost two syncs, but rolled back,
which also discards side effects such as NOTIFY. Its read-only row is inserted in a separate transaction, which waits
for no sync unless there are standbys. Under SERIALIZABLE a read is valid only once its transaction has committed, so
there the branch is committed instead.

Two kinds of branches have no transaction id but must be prepared: one that has taken an advisory lock or a table lock,
which must last until the decision, and one that has written to a foreign table. postgres_fdw rejects that prepare.
"""

import logging
from functools import cache, partial
from typing import Any, Final

from outlast.coordinator.protocol.messages import Gid, Prepare, Prepared, ReadOnly, Vote

from ..manager import BranchId
from ..operations import Operations, Refuse, refused
from ..prepared.branch_rows import KeyTaken
from ..prepared.settings import PreparedSettings
from .branch import PostgresBranch
from .names import identifier, literal, marker_insert, transaction_name
from .runner import END_OF_OPERATION, OWN_USER, Runner, named

_log = logging.getLogger(__name__)

_LAZILY: Final = (
    "set_config('synchronous_commit', CASE current_setting('synchronous_standby_names') WHEN '' THEN 'off'"
    " ELSE current_setting('synchronous_commit') END, true)"
)
"""SQL that skips the commit's fsync, unless there are standbys, which must have what a read-only vote saw.
"""

_WHAT_IT_WAS: Final = (
    "SELECT pg_current_xact_id_if_assigned() IS NOT NULL, current_setting('transaction_isolation') = 'serializable',"
    " current_setting('transaction_read_only') = 'off', EXISTS(SELECT FROM pg_foreign_table)"
)

_WROTE_FOREIGN_TABLE: Final = (
    "SELECT EXISTS(SELECT FROM pg_locks JOIN pg_foreign_table ON ftrelid = relation"
    " WHERE pid = pg_backend_pid() AND mode IN ('RowExclusiveLock', 'AccessExclusiveLock'))"
)
"""A separate query, because reading `pg_locks` copies all locks of the server."""


def statements(schema: str) -> str:
    """Returns the SQL that prepares, once per connection, the inserts of a marker and of a read-only row."""
    marker = marker_insert(schema, "$1::text, $2::bigint, $3::text, $4::text")
    return (
        f"PREPARE outlast_mark AS {marker}; PREPARE outlast_keep(text, bigint, text, text) AS"  # noqa: S608
        f" INSERT INTO {identifier(schema)}.outlast_branches(cluster, number, branch, state, result)"
        f" SELECT $1, $2, $3, 'read_only', $4 FROM {_LAZILY}"
    )


class Work:
    """Runs operations with `runner`, and prepares their branches."""

    def __init__(self, operations: Operations, settings: PreparedSettings, runner: Runner) -> None:
        self._operations, self._settings, self._runner = operations, settings, runner

    async def run(self, message: Prepare, gid: Gid, expires_s: float) -> Vote | None:
        """Runs the operation. See `PreparedDatabase.work`."""
        key = BranchId(message.gid, message.branch)
        try:
            return await self._runner.run(key, expires_s, partial(self._work, key, message.payload, gid))
        except Refuse as error:
            return refused(key, error)
        except KeyTaken:
            return None

    async def _work(self, key: BranchId, payload: bytes, gid: Gid, connection: Any, within_s: float) -> Vote:
        begin, most = self._runner.begin(key, within_s), self._settings.result_limit_bytes
        branch = PostgresBranch(key.gid, key.branch, connection)

        async def operation() -> tuple[bytes | None, bool, bool]:
            result = await self._operations.result(branch, payload, within_s=within_s, most=most)
            if branch.wrote or branch.events:
                return result, True, False
            has_id, serializable, may_write, has_foreign_tables = await connection.fetchrow(_WHAT_IT_WAS)
            if has_id or (branch.locks and may_write):  # a READ ONLY transaction could not insert its marker
                return result, True, False
            return result, has_foreign_tables and await connection.fetchval(_WROTE_FOREIGN_TABLE), serializable

        result, prepares, serializable = await self._runner.operate(connection, branch, begin, operation)
        shown = None if result is None else result.decode()
        values = f"{literal(gid.cluster)}, {gid.number}, {literal(key.branch)}, {literal(shown)}"
        if prepares:
            last = f"{END_OF_OPERATION}; EXECUTE outlast_mark({values}); RESET ALL; {named(key)}"
            last += f"; PREPARE TRANSACTION '{transaction_name(*key)}'"
        else:
            if branch.notifies:
                _raise_notify_alarm()
            last = f"{OWN_USER}; RESET ALL; COMMIT" if serializable else "ROLLBACK"
            last += f"; {begin}; EXECUTE outlast_keep({values}); COMMIT"
        await self._runner.end(connection, key, last, "PREPARE TRANSACTION" if prepares else "COMMIT", what="prepared")
        vote = Prepared if prepares else ReadOnly
        return vote(gid=key.gid, branch=key.branch, result=result)


@cache
def _raise_notify_alarm() -> None:
    _log.error(
        "ALARM: an operation in a two-phase commit has run NOTIFY. The notification is lost, or under SERIALIZABLE is "
        "sent even if the transaction aborts. Use branch.publish() instead. This alarm is logged only once"
    )
