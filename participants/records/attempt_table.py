"""The SQLite table of branches whose `prepare` has been called, for managers whose work is done by an external service.

A branch gets its record only when `prepare` has ended. After a crash, this table is the only evidence of an earlier
call, which the service may still be working on, and the only source of the payload that the cleanup needs.
"""

from typing import Final

import apsw

from outlast.coordinator.protocol.messages import Gid

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS outlast_attempt(
  cluster TEXT NOT NULL, number INTEGER NOT NULL, branch TEXT NOT NULL, payload BLOB,
  PRIMARY KEY(cluster, number, branch)
) WITHOUT ROWID
"""


class AttemptTable:
    """The attempts in one open database. Every method may raise `apsw.Error`."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._db = connection

    def create(self) -> None:
        """Creates the table if it does not exist, and adds the payload to a table that lacks it."""
        self._db.execute(_SCHEMA)
        if not self._db.execute("SELECT 1 FROM pragma_table_info('outlast_attempt') WHERE name = 'payload'").get:
            self._db.execute("ALTER TABLE outlast_attempt ADD COLUMN payload BLOB")

    def begin(self, gid: Gid, branch: str, payload: bytes) -> bool:
        """Records that `prepare` is about to be called, and returns whether it has been called before."""
        self._db.execute(
            "INSERT OR IGNORE INTO outlast_attempt VALUES (?, ?, ?, ?)", (gid.cluster, gid.number, branch, payload)
        )
        return self._db.changes() == 0

    def payload(self, gid: Gid, branch: str) -> bytes | None:
        """The payload of the branch's attempt, or None if there is none."""
        found: bytes | None = self._db.execute(
            "SELECT payload FROM outlast_attempt WHERE cluster = ? AND number = ? AND branch = ?",
            (gid.cluster, gid.number, branch),
        ).get
        return found

    def forget(self, gid: Gid, branch: str) -> None:
        """Deletes the attempt. The branch's record must be stored in the same transaction."""
        self._db.execute(
            "DELETE FROM outlast_attempt WHERE cluster = ? AND number = ? AND branch = ?",
            (gid.cluster, gid.number, branch),
        )

    def prune(self, cluster: str, floor: int, at_most: int) -> None:
        """Deletes the attempts of transactions below the floor, oldest first."""
        self._db.execute(
            "DELETE FROM outlast_attempt WHERE cluster = ?1 AND (number, branch) IN (SELECT number, branch"
            " FROM outlast_attempt WHERE cluster = ?1 AND number < ?2 ORDER BY number LIMIT ?3)",
            (cluster, floor, at_most),
        )
