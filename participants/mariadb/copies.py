"""Raises an alarm when a branch commits late or is rolled back while someone may be replacing a table with a copy.

A copy that takes no locks omits the changes of prepared branches. MariaDB also releases a branch's metadata locks when
its connection closes, so pt-online-schema-change can create triggers that never see those changes.

gh-ost replays the binary log, which receives a branch's changes when the branch is prepared. It ignores XA ROLLBACK, so
its copy keeps the changes of aborted branches. It can also miss rows that were prepared before it started.

The participant cannot prevent the loss. It may be down while the copy is made, it must commit the branch, and it does
not know which tables the branch has changed. It can only look for signs of a copy, and so the alarm can be false.
"""

import logging
import re
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

import asyncmy.errors

from outlast.coordinator.protocol.messages import Gid

from ..manager import BranchId
from .errors import is_loss, said
from .session import Session

_log = logging.getLogger(__name__)

_SHOWN_CHARS: Final = 200
_GH_OST_EVERY_S: Final = 0.1
"""The shortest interval between two checks after rollbacks, unless the last check has found gh-ost."""
_STATEMENTS: Final = (
    "SELECT CAST(info AS BINARY) FROM information_schema.processlist WHERE id <> CONNECTION_ID() AND info IS NOT NULL"
    " AND (db = DATABASE() OR INSTR(REPLACE(info, '`', ''), CONCAT(DATABASE(), '.')))"
)
"""Returns bytes, because the driver cannot decode a statement that contains binary data."""
_NEWEST_TRIGGER: Final = (
    "SELECT trigger_name, event_object_table, created FROM information_schema.triggers"
    " WHERE event_object_schema = DATABASE() ORDER BY created DESC LIMIT 1"
)
_GH_OST: Final = (
    "SELECT table_name FROM information_schema.tables WHERE table_schema = DATABASE()"
    " AND table_name LIKE '!_%!_ghc' ESCAPE '!'"
)
"""Finds the changelog table that gh-ost keeps while it runs. Reads only names, so it waits for no table's lock."""
_PREPARED_BEFORE: Final = (
    "SELECT 1 FROM outlast_branches WHERE cluster = %s AND number = %s AND branch = %s AND at < %s"
)
_COMMENT: Final = re.compile(r"/\*.*?\*/|(?:--\s|#)[^\n]*", re.DOTALL)
_REPLACES: Final = re.compile(
    r"(?:RENAME|DROP|CREATE OR REPLACE) TABLE|TRUNCATE |ALTER TABLE .* RENAME (?!COLUMN |INDEX |KEY )", re.IGNORECASE
)


@asynccontextmanager
async def watching_for_copies(session: Session, gid: Gid, branch: str) -> AsyncIterator[None]:
    """Wraps the commit of a branch. Raises the driver's errors.

    Looks before the commit, because the commit unblocks the copy, which then removes its own traces.
    """
    triggers, statements = await _look(session)
    signs = await _signs_of_gh_ost(session)
    yield
    signs += [f"another connection was running {each[:_SHOWN_CHARS]}" for each in statements if _REPLACES.match(each)]
    for name, table, created in triggers:
        if await session.rows(_PREPARED_BEFORE, (gid.cluster, gid.number, branch, created)):
            signs.append(f"trigger {name} on table {table} was created after the branch was prepared")
    if signs:
        _log.error(
            "ALARM: branch %s of %s has committed, but its changes may be lost, because %s: if a table was replaced "
            "with a copy, for example by pt-online-schema-change, check that the copy has the branch's changes",
            branch,
            gid,
            " and ".join(signs),
        )


class GhOstWatch:
    """Checks for gh-ost after rollbacks.

    Both servers scan the names of all tables for the check, which takes milliseconds in a large schema. Frequent
    rollbacks therefore share a check, and those in the first `_GH_OST_EVERY_S` of a migration may raise no alarm.
    """

    def __init__(self) -> None:
        self._due_s = 0.0
        self._was_found = False

    async def check(self, session: Session, key: BranchId) -> None:
        """Raises an alarm if gh-ost may have copied the prepared branch that was just rolled back.

        Looks after the rollback, because MariaDB allows no query on a connection that holds a prepared branch. Raises
        the driver's error if the connection is lost.
        """
        if time.monotonic() < self._due_s:
            return
        if not self._was_found:
            self._due_s = time.monotonic() + _GH_OST_EVERY_S
        signs = await _signs_of_gh_ost(session)
        self._was_found = bool(signs)
        if signs:
            self._due_s = 0.0
            _log.error(
                "ALARM: branch %s of %s was rolled back, but gh-ost may have copied its changes, because %s: stop "
                "gh-ost and drop its _gho and _ghc tables, or correct the data if it has already replaced the table",
                key.branch,
                key.gid,
                " and ".join(signs),
            )


async def _signs_of_gh_ost(session: Session) -> list[str]:
    return [f"gh-ost's table {name} exists" for (name,) in await _rows_or_warning(session, _GH_OST)]


async def _look(session: Session) -> tuple[Sequence[tuple[Any, ...]], list[str]]:
    """Returns the newest trigger, if any, and the statements that other connections are running in this database."""
    flavor = session.flavor
    # In MySQL, CREATE TRIGGER waits for prepared branches.
    triggers = (
        () if flavor.detaches else await _rows_or_warning(session, flavor.skipping_locked.format(_NEWEST_TRIGGER))
    )
    running = await _rows_or_warning(session, _STATEMENTS + flavor.quietly)
    return triggers, [" ".join(_COMMENT.sub(" ", info.decode(errors="replace")).split()) for (info,) in running]


async def _rows_or_warning(session: Session, query: str) -> Sequence[tuple[Any, ...]]:
    """Logs a warning and returns no rows if the server rejects the query. Raises if the connection is lost."""
    try:
        return await session.rows(query)
    except asyncmy.errors.MySQLError as error:
        if is_loss(error):
            raise
        # A check that fails must not keep a branch from ending and releasing its locks.
        _log.warning("finishing a branch without checking whether a table is being replaced: %s", said(error))
        return ()
