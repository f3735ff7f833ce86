"""Identifies the holders of the locks that blocked branches of a batch, so that each refusal can name the holder.

Usually a guard trigger stopped the statement, and reported only the table. The statement is therefore run again without
triggers and rolled back, and its changes show which locks it needs. Disabling triggers forces SQLite to recompile all
statements, which costs as much as a few branches, so it is done once, at the end of the batch. If many branches are
blocked, only some are examined in this way, and the refusals of the others name the most likely holder.
"""

from collections.abc import Callable, Sequence
from typing import Final

import apsw

from ..blockers import Blockers, branch_that_holds, refusal
from ..manager import BranchId, Holder
from ..operations import Refuse
from ..records.branch_tables import Records
from .branch import Blocked
from .locks import Locks
from .replay import replaying
from .work import Worker

_RUN_AGAIN: Final = 8
"""How many blocked statements of one batch are run again."""


class Holders:
    """Finds lock holders in one open database, and reports them to `blockers`. Methods may raise `apsw.Error`."""

    def __init__(
        self,
        db: apsw.Connection,
        records: Records,
        locks: Locks,
        worker: Worker,
        blockers: Blockers,
        now: Callable[[], float],
    ) -> None:
        self._db, self._records, self._locks, self._worker = db, records, locks, worker
        self._blockers, self._now = blockers, now

    def explain(self, blocked: Sequence[tuple[BranchId, Blocked]]) -> Sequence[Refuse]:
        """Returns a refusal for each blocked branch that names the lock's holder. Raises `TransactionLost`."""
        met = {key: each.holder for key, each in blocked}
        if guarded := [(key, each) for key, each in blocked if each.holder is None][:_RUN_AGAIN]:
            with replaying(self._db):
                met |= {key: self._worker.holder_met(key, each) for key, each in guarded}
        refusals = []
        for key, each in blocked:
            holder = self._holder(met[key], each.table)
            self._blockers.refused(holder)
            refusals.append(refusal(each.table, holder, self._now(), key))
        return refusals

    def _holder(self, record: int | None, table: str) -> Holder | None:
        sure = True
        if record is None:
            record, sure = self._locks.oldest_holder(table)
        found = None if record is None else self._records.prepared_branch(record)
        if found is None:
            return None
        return branch_that_holds(BranchId(found.gid, found.branch), found.prepared_at, sure=sure)
