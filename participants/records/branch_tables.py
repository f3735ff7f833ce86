"""The two SQLite tables in which a participant records its branches, and the queries on them.

Saga steps have their own tables (`step_tables.py`).

A resource manager that is itself an SQLite database keeps these tables next to its data, so that a record and the
effects that it describes change in one transaction. Other resource managers keep them in a separate file (`file.py`).

Nothing here begins or ends a transaction. The caller does, because it knows which changes belong together.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import apsw

from outlast.coordinator.protocol.messages import Gid

from ..lost_tables import report_created
from ..manager import InDoubt, Known, KnownBranch
from ..rules.branch import BranchRecord, Horizon, State, reported_state
from .attempt_table import AttemptTable
from .step_tables import StepTables

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS outlast_branch(
  id INTEGER PRIMARY KEY,
  cluster TEXT NOT NULL, number INTEGER NOT NULL, branch TEXT NOT NULL,
  state TEXT NOT NULL, result BLOB, reason TEXT, retryable INTEGER NOT NULL,
  redo BLOB, epoch INTEGER NOT NULL, prepared_at REAL,
  UNIQUE(cluster, number, branch)
);
CREATE INDEX IF NOT EXISTS outlast_branch_prepared ON outlast_branch(prepared_at) WHERE state = 'prepared';
CREATE TABLE IF NOT EXISTS outlast_horizon(
  cluster TEXT PRIMARY KEY, epoch INTEGER NOT NULL, floor INTEGER NOT NULL
) WITHOUT ROWID;
"""


_PAYLOAD: Final = b"{"
"""The first byte of a JSON payload. No changeset begins with it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredBranch:
    """A stored branch.

    redo: set only while the branch is prepared. It holds the changes that a commit applies or, for a reservation, the
        payload.
    """

    id: int
    branch: BranchRecord
    redo: bytes | None = None


class Records:
    """The record tables of one open database. Every method may raise `apsw.Error`."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._db = connection
        self.steps = StepTables(connection)
        self.attempts = AttemptTable(connection)
        """Only some managers need this table, and they create it themselves."""

    def create(self) -> None:
        """Creates the tables if they do not exist."""
        existing = [str(name) for (name,) in self._db.execute("SELECT name FROM sqlite_schema")]
        self._db.execute(_SCHEMA)
        self.steps.create()
        report_created(("outlast_branch", "outlast_step"), existing)

    def identity(self) -> str:
        """Returns a random text that stays with this file, and creates it on the first call."""
        self._db.execute(
            "CREATE TABLE IF NOT EXISTS outlast_identity(id TEXT PRIMARY KEY NOT NULL);"
            " INSERT INTO outlast_identity SELECT lower(hex(randomblob(8)))"
            " WHERE NOT EXISTS (SELECT 1 FROM outlast_identity)"
        )
        return str(self._db.execute("SELECT id FROM outlast_identity").get)

    def load(self, gid: Gid, branch: str) -> StoredBranch | None:
        """Returns the record of a branch, or None if there is none."""
        rows = self._db.execute(
            "SELECT id, state, result, reason, retryable, redo FROM outlast_branch"
            " WHERE cluster = ? AND number = ? AND branch = ?",
            (gid.cluster, gid.number, branch),
        )
        for row_id, state, result, reason, retryable, redo in rows:
            reserved = redo is not None and redo[:1] == _PAYLOAD
            kept = BranchRecord(
                state=State(state), result=result, reason=reason, retryable=bool(retryable), reserved=reserved
            )
            return StoredBranch(id=row_id, branch=kept, redo=redo)
        return None

    def insert(
        self,
        gid: Gid,
        name: str,
        branch: BranchRecord,
        *,
        epoch: int,
        at: float | None = None,
        redo: bytes | None = None,
    ) -> int:
        """Stores a branch that had no record, and returns its id. `at`: when it was prepared, in Unix seconds."""
        self._db.execute(
            "INSERT INTO outlast_branch(cluster, number, branch, state, result, reason, retryable, redo, epoch,"
            " prepared_at) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (
                gid.cluster,
                gid.number,
                name,
                branch.state.value,
                branch.result,
                branch.reason,
                branch.retryable,
                redo,
                epoch,
                at,
            ),
        )
        return self._db.last_insert_rowid()

    def update(self, row_id: int, branch: BranchRecord, redo: bytes | None = None) -> None:
        """Updates the record of an existing branch. If the branch stays prepared, pass its `redo` to keep it."""
        self._db.execute(
            "UPDATE outlast_branch SET state = ?, result = ?, reason = ?, retryable = ?, redo = ? WHERE id = ?",
            (branch.state.value, branch.result, branch.reason, branch.retryable, redo, row_id),
        )

    def in_doubt(self) -> Sequence[InDoubt]:
        """The prepared branches, oldest first."""
        rows = self._db.execute(
            "SELECT cluster, number, branch, prepared_at, substr(redo, 1, 1) = ? FROM outlast_branch"
            " WHERE state = 'prepared' ORDER BY prepared_at, id",
            (_PAYLOAD,),
        )
        return [
            InDoubt(gid=str(Gid.of_number(cluster, number)), branch=branch, prepared_at=at, reserved=bool(reserved))
            for cluster, number, branch, at, reserved in rows
        ]

    def prepared_branch(self, row_id: int) -> InDoubt | None:
        """Returns the branch with this record id, or None if it is not prepared."""
        rows = self._db.execute(
            "SELECT cluster, number, branch, prepared_at FROM outlast_branch WHERE id = ? AND state = 'prepared'",
            (row_id,),
        )
        for cluster, number, branch, at in rows:
            return InDoubt(gid=str(Gid.of_number(cluster, number)), branch=branch, prepared_at=at)
        return None

    def known(self, gids: Sequence[str]) -> Known:
        """Returns all stored branches of these transactions, which must belong to one cluster."""
        cluster, found = "", []
        for text in gids:
            gid = Gid.parse(text)
            assert gid is not None, "the server validates every gid"
            cluster = gid.cluster
            rows = self._db.execute(
                "SELECT branch, state, reason FROM outlast_branch WHERE cluster = ? AND number = ? ORDER BY id",
                (gid.cluster, gid.number),
            )
            for branch, state, reason in rows:
                reported = reported_state(BranchRecord(state=State(state), reason=reason))
                found.append(KnownBranch(gid=text, branch=branch, state=reported.value))
        horizon = self.horizons().get(cluster, Horizon())
        return Known(branches=tuple(found), epoch=horizon.epoch, floor=horizon.floor)

    def prepared(self) -> int:
        """How many branches are prepared."""
        return int(self._db.execute("SELECT count(*) FROM outlast_branch WHERE state = 'prepared'").get)

    def horizons(self) -> dict[str, Horizon]:
        """The stored epoch and floor of each cluster."""
        rows = self._db.execute("SELECT cluster, epoch, floor FROM outlast_horizon")
        return {cluster: Horizon(epoch=epoch, floor=floor) for cluster, epoch, floor in rows}

    def save_horizon(self, cluster: str, horizon: Horizon) -> None:
        """Stores the epoch and floor from the messages of `cluster`. The stored values never decrease."""
        self._db.execute(
            "INSERT INTO outlast_horizon VALUES (?, ?, ?)"
            " ON CONFLICT(cluster) DO UPDATE"
            " SET epoch = max(epoch, excluded.epoch), floor = max(floor, excluded.floor)",
            (cluster, horizon.epoch, horizon.floor),
        )

    def prune(self, cluster: str, floor: int, at_most: int) -> int:
        """Deletes the records of ended branches below the floor, oldest first, and returns their number.

        The floor must be saved in the same transaction.
        """
        self._db.execute(
            "DELETE FROM outlast_branch WHERE id IN (SELECT id FROM outlast_branch"
            " WHERE cluster = ? AND number < ? AND state <> 'prepared' ORDER BY number LIMIT ?)",
            (cluster, floor, at_most),
        )
        return self._db.changes()
