"""Warns about an application's triggers that cannot do their job in a two-phase commit.

Triggers run when a branch is prepared. They cannot see other prepared branches, and do not run again at the commit.
"""

import logging
import re
from collections.abc import Mapping
from typing import Final

import apsw

from .locks import Locks, Mode, WantedLocks
from .schema import OWN_PREFIX, Table
from .sql_text import code_of

_log = logging.getLogger(__name__)

_RAISES: Final = re.compile(r"\bRAISE\s*\(", re.IGNORECASE)
_READS_TABLE: Final = re.compile(r"(?<!DISTINCT\s)(?<!DELETE\s)\bFROM\b(?!\s*jsonb?_(?:each|tree)\b)", re.IGNORECASE)


class TriggerWatch:
    """Keeps track of the application's triggers in one open database."""

    def __init__(self, db: apsw.Connection, locks: Locks) -> None:
        self._db, self._locks = db, locks
        self._known = self._read()
        self._checks: dict[str, str] = {}
        """The triggers that check other rows and have not been reported yet, each with its table."""
        self._reported: set[str] = set()

    def note_schema(self, tables: Mapping[str, Table]) -> None:
        """Call this whenever the schema may have changed."""
        before, self._known = self._known, self._read()
        self._checks = {}
        for name, (key, sql) in self._known.items():
            if (table := tables.get(key)) is None:
                continue
            if name not in before and self._locks.oldest_holder(table.name)[0] is not None:
                _log.warning(
                    "trigger %s was created while prepared branches had locked rows of table %s. The trigger will not "
                    "run for the changes of those branches, so check the data that it maintains",
                    name,
                    table.name,
                )
            if name not in self._reported and _RAISES.search(sql) and _READS_TABLE.search(sql):
                self._checks[name] = table.name

    def note_prepared(self, wanted: WantedLocks) -> None:
        """Call this with the locks of each branch that is prepared."""
        if not self._checks:
            return
        changed = {lock.table for lock, mode in wanted.modes.items() if mode >= Mode.UPDATE}
        for name in [name for name, table in self._checks.items() if table in changed]:
            self._reported.add(name)
            _log.warning(
                "trigger %s on table %s appears to check other rows. In a two-phase commit, a trigger cannot see the "
                "changes of other prepared branches, so two conflicting branches can both pass the check. Make sure "
                "that such branches lock the same row, for example with branch.lock_for_update()",
                name,
                self._checks.pop(name),
            )

    def _read(self) -> dict[str, tuple[str, str]]:
        """Each trigger's table, in lower case, and its code."""
        rows = self._db.execute("SELECT name, tbl_name, sql FROM sqlite_schema WHERE type = 'trigger'")
        return {name: (table.lower(), code_of(sql)) for name, table, sql in rows if not name.startswith(OWN_PREFIX)}
