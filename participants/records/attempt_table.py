"""The SQLite table of branches whose `prepare` has been called, for managers whose work is done by an external service.

A branch gets its record only when `prepare` has ended. After a crash, this table is the only evidence of an earlier
call, which the service may still be working on.
"""

from typing import Final

import apsw

from outlast.coordinator.protocol.messages import Gid

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS outlast_attempt(
  cluster TEXT NOT NULL, number INTEGER NOT NULL, branch TEXT NOT NULL,
  PRIMARY KEY(cluster, number, branch)
) WITHOUT ROWID
"""


class AttemptTable:
    """The attempts in one open database. Every method may raise `apsw.Error`."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._db = connection

    def create(self) -> None:
        """Creates the table if it does not exist."""
        self._db.execute(_SCHEMA)

    def begin(self, gid: Gid, branch: str) -> bool:
        """Records that `prepare` is about to be called, and returns whether it has been called before."""
        self._db.execute("INSERT OR IGNORE INTO outlast_attempt VALUES (?, ?, ?)", (gid.cluster, gid.number, branch))
        return self._db.changes() == 0

    def prune(self, cluster: str, floor: int, at_most: int) -> None:
        """Deletes the attempts of transactions below the floor, oldest first."""
        self._db.execute(
            "DELETE FROM outlast_attempt WHERE cluster = ?1 AND (number, branch) IN (SELECT number, branch"
            " FROM outlast_attempt WHERE cluster = ?1 AND number < ?2 ORDER BY number LIMIT ?3)",
            (cluster, floor, at_most),
        )
