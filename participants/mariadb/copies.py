"""Raises an alarm when a branch commits late, into a table that someone may be replacing with a copy.

A copy that takes no locks omits the changes of prepared branches. MariaDB also releases a branch's metadata locks when
its connection closes, so pt-online-schema-change can create triggers that never see those changes.

The participant cannot prevent the loss. It may be down while the copy is made, it must commit the branch, and it does
not know which tables the branch has changed. It can only look for signs of a copy, and so the alarm can be false.
"""

import logging
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

import asyncmy.errors

from outlast.coordinator.protocol.messages import Gid

from .errors import is_loss, said
from .session import Session

_log = logging.getLogger(__name__)

_SHOWN_CHARS: Final = 200
_STATEMENTS: Final = (
    "SELECT CAST(info AS BINARY) FROM information_schema.processlist WHERE id <> CONNECTION_ID() AND info IS NOT NULL"
    " AND (db = DATABASE() OR INSTR(REPLACE(info, '`', ''), CONCAT(DATABASE(), '.')))"
)
"""Returns bytes, because the driver cannot decode a statement that contains binary data."""
_NEWEST_TRIGGER: Final = (
    "SELECT trigger_name, event_object_table, created FROM information_schema.triggers"
    " WHERE event_object_schema = DATABASE() ORDER BY created DESC LIMIT 1"
)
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
    yield
    signs = [f"another connection was running {each[:_SHOWN_CHARS]}" for each in statements if _REPLACES.match(each)]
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


async def _look(session: Session) -> tuple[Sequence[tuple[Any, ...]], list[str]]:
    """Returns the newest trigger, if any, and the statements that other connections are running in this database."""
    flavor = session.flavor
    try:
        # In MySQL, CREATE TRIGGER waits for prepared branches.
        triggers = () if flavor.detaches else await session.rows(flavor.skipping_locked.format(_NEWEST_TRIGGER))
        running = await session.rows(_STATEMENTS + flavor.quietly)
    except asyncmy.errors.MySQLError as error:
        if is_loss(error):
            raise
        # The branch holds locks, so a check that fails must not keep it from committing.
        _log.warning("committing a branch without checking whether a table is being replaced: %s", said(error))
        return (), []
    return triggers, [" ".join(_COMMENT.sub(" ", info.decode(errors="replace")).split()) for (info,) in running]
