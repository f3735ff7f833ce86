"""Runs the SQL scripts that create a participant's schema: hand-written ones, dumps and concatenated migrations."""

import logging
import re
from collections.abc import Iterator
from contextlib import closing
from typing import Final

import apsw

from . import outbox
from .schema import OWN_PREFIX
from .sql_text import INSERT_INTO, tokens_of, unquoted

_log = logging.getLogger(__name__)

_TO_SEMICOLON: Final = re.compile(
    r"""(?:[^;'"`\[/-]++|'[^']*+'|"[^"]*+"|`[^`]*+`|\[[^]]*+]|--[^\n]*+|/\*.*?\*/|[^;])*+;?""", re.DOTALL
)
"""Matches up to the next semicolon outside string literals, quoted names and comments."""
_COMMENTS: Final = re.compile(r"(?:[\s\ufeff;]|--[^\n]*(?:\n|$)|/\*.*?\*/)*+", re.DOTALL)
_NOT_ITS_OWN: Final = re.compile(
    r"(?:BEGIN|COMMIT|END|CREATE TABLE sqlite_\w+"
    r"|PRAGMA\s+(?:foreign_keys|journal_mode|synchronous|recursive_triggers))\b",
    re.IGNORECASE,
)
"""Statements that are skipped in a script: transaction control, the participant's pragmas, and SQLite's own tables."""
IN_ANY_ORDER: Final = re.compile(
    r"^\s*(?:PRAGMA\s+foreign_keys\s*=\s*OFF\b|BEGIN(?:\s+TRANSACTION)?\s*;)", re.IGNORECASE | re.MULTILINE
)
"""Identifies a dump, whose rows may precede their parents. Foreign keys must be disabled before its transaction."""

_DEFINITION: Final = re.compile(r"(?:CREATE|ALTER|DROP|PRAGMA\s+legacy_alter_table)\b", re.IGNORECASE)
_REMOVAL: Final = re.compile(r"DROP\b|ALTER\b.*\bRENAME\s+TO\b", re.IGNORECASE | re.DOTALL)
_INSERT: Final = re.compile(rf"(?:INSERT(?:\s+OR\s+\w+)?|REPLACE)\s+{INSERT_INTO}", re.IGNORECASE)

_LAST_OBJECTS: Final = (
    "SELECT (SELECT ifnull(max(rowid), 0) FROM sqlite_schema), (SELECT ifnull(max(rowid), 0) FROM sqlite_temp_schema)"
)
_OBJECTS_AFTER: Final = (
    "SELECT name, tbl_name FROM sqlite_schema WHERE rowid > ?"
    " UNION ALL SELECT name, tbl_name FROM sqlite_temp_schema WHERE rowid > ?"
)

_DRY_RUN_STEPS: Final = 1_000_000
"""How many steps of SQLite's virtual machine a statement may take in an optional dry run."""

_Objects = dict[tuple[str, str], list[str]]
"""A schema's objects by type and name: a table's columns, or the tokens of any other object's definition.

A table's definition cannot be compared, because a migration rarely produces the same text as the script.
"""


def run_first(db: apsw.Connection, script: str) -> None:
    """Runs a script that initializes a new database. If there are tables already, only creates missing objects."""
    find = "SELECT 1 FROM sqlite_schema WHERE substr(name, 1, 7) <> 'sqlite_' AND substr(name, 1, ?) <> ? LIMIT 1"
    if db.execute(find, (len(OWN_PREFIX), OWN_PREFIX)).get is None:
        run_script(db, script)
        return
    definitions, filled = [], set()
    for line, statement in _statements(script):
        if _DEFINITION.match(statement):
            definitions.append((line, statement))
        elif insert := _INSERT.match(statement):
            filled.add(unquoted(insert["table"]).lower())
    if not definitions:
        return
    definitions, wanted = _dry_run(definitions)
    existing = _objects_in(db)
    for line, statement in definitions:
        if statement[:6].upper() == "CREATE":
            _run(db, line, statement, may_exist=True)
    if differences := list(_differences(wanted, existing, _objects_in(db), filled)):
        _log.warning(
            "the database differs from its schema script: %s. In an existing database, the script only creates missing "
            "objects. Apply any other change with a migration, or update the script if it is outdated",
            "; ".join(differences),
        )


def run_script(db: apsw.Connection, script: str) -> None:
    """Runs a script, such as a dump, in the current transaction. Raises `apsw.Error` with the line number."""
    for line, statement in _statements(script):
        _run(db, line, statement)


def _dry_run(definitions: list[tuple[int, str]]) -> tuple[list[tuple[int, str]], _Objects]:
    """Runs `definitions` on an empty database. Returns the statements to apply, and the resulting objects.

    The statements omit objects that the script later drops or renames, so that those objects do not come back.
    """
    has_removals = any(_REMOVAL.match(statement) for _, statement in definitions)
    creators: dict[tuple[object, ...], int] = {}
    with closing(apsw.Connection(":memory:")) as scratch:
        scratch.execute(outbox.SCHEMA)  # a trigger may publish events
        if not has_removals:  # the run only serves a warning, so do not wait for a large CREATE TABLE ... AS
            scratch.set_progress_handler(lambda: True, _DRY_RUN_STEPS)
        for position, (line, statement) in enumerate(definitions):
            before = scratch.execute(_LAST_OBJECTS).get
            try:
                _run(scratch, line, statement, may_exist=True)
            except apsw.Error as error:  # for example, the script indexes a table that another program has created
                _log.log(
                    logging.WARNING if has_removals else logging.DEBUG,
                    "the schema script fails on an empty database, so objects that it drops may be recreated: %s",
                    error,
                )
                return definitions, {}
            # Any further new objects are SQLite's own, such as `sqlite_sequence`.
            if created := scratch.execute(_OBJECTS_AFTER, before).fetchall():
                creators[created[0]] = position
        scratch.set_progress_handler(None)
        left = {creators.get(each) for each in scratch.execute(_OBJECTS_AFTER, (0, 0))}
        surviving = [definition for position, definition in enumerate(definitions) if position in left]
        return surviving if has_removals else definitions, _objects_in(scratch)


def _objects_in(db: apsw.Connection) -> _Objects:
    objects = {}
    for kind, name, sql in db.execute("SELECT type, name, sql FROM sqlite_schema WHERE sql IS NOT NULL"):
        if name.startswith(("sqlite_", OWN_PREFIX)) or sql.startswith("CREATE VIRTUAL"):  # its module may be missing
            continue
        if kind == "table":
            columns = db.execute("SELECT name FROM pragma_table_xinfo(?, 'main')", (name,))
            objects[kind, name.lower()] = [column.lower() for (column,) in columns]
        else:
            objects[kind, name.lower()] = tokens_of(sql)
    return objects


def _differences(wanted: _Objects, before: _Objects, after: _Objects, filled: set[str]) -> Iterator[str]:
    """Describes the parts of a script that were not applied. filled: the tables into which the script inserts rows."""
    for (kind, name), actual in after.items():
        expected = wanted.get((kind, name), actual)
        if kind != "table":
            if expected != actual:
                yield f"{kind} {name} has a different definition"
        elif name in filled and (kind, name) not in before:
            yield f"table {name} was created without the rows that the script inserts"
        elif missing := [column for column in expected if column not in actual]:
            yield f"table {name} has no column {' or '.join(missing)}"


def _statements(script: str) -> Iterator[tuple[int, str]]:
    """The statements to run, each with the number of its first line."""
    text, line = "", 1
    for piece in _TO_SEMICOLON.findall(script):
        text += piece
        if piece.endswith(";") and not apsw.complete(text):
            continue  # the semicolon is inside a trigger
        statement = _COMMENTS.sub("", text, count=1)
        line += text.count("\n") - statement.count("\n")
        if statement[:8].upper() == "ROLLBACK":
            raise apsw.SQLError(
                f"line {line} of the schema is a ROLLBACK, which usually means that it comes from a failed dump"
            )
        if not _NOT_ITS_OWN.match(statement):
            yield line, statement
        line += statement.count("\n")
        text = ""


def _run(db: apsw.Connection, line: int, statement: str, *, may_exist: bool = False) -> None:
    try:
        db.execute(statement)
    except apsw.Error as error:
        if not (may_exist and str(error).endswith("already exists")):
            line += statement.encode()[: max(0, getattr(error, "error_offset", 0))].count(b"\n")
            raise type(error)(f"SQLite rejected line {line} of the schema: {error}") from error
