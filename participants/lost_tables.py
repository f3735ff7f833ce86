"""Raises alarms about dropped tables: one that is recreated at startup, or one that disappears while in use."""

import logging
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from outlast.coordinator.protocol.causes import Cause

from .manager import Unavailable

_log = logging.getLogger(__name__)

_OWN_TABLE: Final = re.compile(r"\boutlast_(branch(es)?|horizons?|step|sagas|outbox|delivery)\b(?!\.)")
"""A name that is followed by a dot is that of a schema or database."""

_CREATED_BEFORE: Final[Mapping[str, tuple[str, ...]]] = {
    "outlast_branches": ("outlast_horizons",),
    "outlast_branch": ("outlast_horizon", "outlast_guard_"),
    "outlast_step": ("outlast_sagas",),
    "outlast_outbox": ("outlast_delivery",),
}
"""For each table, the name prefixes of objects that every version creates after it. SQLite's guards are triggers."""


def names_own_table(text: str) -> bool:
    """Whether a database's error message names one of Outlast's tables."""
    return _OWN_TABLE.search(text) is not None


def table_missing(text: str) -> Unavailable:
    """Returns the exception for a statement of Outlast's that did not find its table. Logging it raises an alarm."""
    return Unavailable(
        f"ALARM: one of Outlast's tables is missing ({text}). Did a migration drop it? See `outlast help"
        " TROUBLESHOOTING`",
        cause=Cause.TABLES_MISSING,
    )


def report_created(tables: Iterable[str], existing: Collection[str]) -> None:
    """Logs which of `tables` were missing. `existing` has the names in the database before they were created."""
    created = []
    for table in tables:
        if table in existing:
            continue
        if any(name.startswith(_CREATED_BEFORE.get(table, ())) for name in existing):
            _log.error(
                "ALARM: table %s was dropped and has been recreated empty, so its records are lost. Did a migration"
                " drop it? See `outlast help TROUBLESHOOTING`",
                table,
            )
        else:
            created.append(table)
    if created and any(not name.startswith(("outlast_", "sqlite_")) for name in existing):
        _log.info(
            "created %s %s, which is expected on the first start or after an upgrade. If such a table existed before,"
            " someone has dropped it, and its records are lost",
            "table" if len(created) == 1 else "tables",
            ", ".join(created),
        )
