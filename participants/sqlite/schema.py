"""Reads the keys of an SQLite schema, which are needed to lock rows and replay changes.

A changeset identifies a row by its primary key, so each table needs one that is declared and never NULL. Unique keys
and foreign keys are read too: two branches must not claim the same value of a UNIQUE column, and a parent row must not
be deleted while a child row is prepared but not yet visible.

A lock covers a *key*: a table, one of its unique indexes (or the primary key), and the values as text. Values that the
index treats as equal must produce the same text, whatever their storage class or collation. The text is computed in two
places, which must agree: in Python by `Key.text`, and in the guard triggers by `Key.expression`.
"""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

import apsw

OWN_PREFIX: Final = "outlast_"
"""The prefix of the tables and triggers that belong to the resource manager itself."""

OUTBOX: Final = f"{OWN_PREFIX}outbox"
"""The only internal table that operations may change, which they do to publish events."""

Value = int | float | bytes | str | None
"""What a column of a row may hold."""

NO_CHANGE: Final[object] = apsw.no_change
"""Marks a value that a changeset leaves out. APSW's stubs declare it as a class, although it is an instance."""

PRIMARY: Final = ""
"""The name of a table's primary key; the others are called after their index."""

_LOWER: Final = str.maketrans("ABCDEFGHIJKLMNOPQRSTUVWXYZ", "abcdefghijklmnopqrstuvwxyz")
_COLLATIONS: Final = ("BINARY", "NOCASE", "RTRIM")

_SHADOW: Final = "belongs to a virtual table"


class SchemaUnfit(Exception):
    """The schema has tables that branches cannot change safely. The message names each table and its problem."""


def quoted(name: str) -> str:
    """`name` as an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    """`text` as an SQL string."""
    return "'" + text.replace("'", "''") + "'"


@dataclass(frozen=True, slots=True, kw_only=True)
class Key:
    """A primary key or unique index. `columns` are positions in the table, in the order of the index.

    partial: the index covers only some rows, so any change to a row may add it to the index.
    spellings: different values, such as 'Ann' and 'ann', may be equal as keys.
    """

    table: str
    name: str
    columns: tuple[int, ...]
    column_names: tuple[str, ...]
    collations: tuple[str, ...]
    partial: bool = False
    spellings: bool = False

    def text(self, values: Sequence[Value]) -> str | None:
        """The lock text for `values` (in the order of `columns`). None if one is NULL, which conflicts with nothing."""
        parts = []
        for value, collation in zip(values, self.collations, strict=True):
            if value is None:
                return None
            parts.append(_part(value, collation))
        return ",".join(parts)

    def expression(self, row: str, columns: Sequence[str] | None = None) -> str:
        """An SQL expression that computes `text` for `row` (NEW or OLD). A NULL yields a text that is never locked.

        columns: the columns to use instead, for a child row that references the key.
        """
        return " || ',' || ".join(
            f"quote({_canonical(f'{row}.{quoted(name)}', collation)})"
            for name, collation in zip(columns or self.column_names, self.collations, strict=True)
        )


def _part(value: Value, collation: str) -> str:
    if isinstance(value, str):
        if collation == "NOCASE":
            value = value.translate(_LOWER)
        elif collation == "RTRIM":
            value = value.rstrip(" ")
        # quote() stops at the first NUL, so both sides may lock too much here, but never too little.
        return literal(value.partition("\0")[0])
    if isinstance(value, bytes):
        return f"X'{value.hex().upper()}'"
    if isinstance(value, float):
        # Use the integer part, on which Python and SQL agree. An integral real equals the integer, also in an index.
        # Other reals with the same integer part share the lock, which is coarse but harmless.
        return str(2**63 - 1) if value >= 2.0**63 else str(int(max(value, -(2.0**63))))
    return str(value)


def _canonical(column: str, collation: str) -> str:
    text = {"NOCASE": f"lower({column})", "RTRIM": f"rtrim({column}, ' ')"}.get(collation, column)
    return f"CASE typeof({column}) WHEN 'text' THEN {text} WHEN 'real' THEN CAST({column} AS INTEGER) ELSE {column} END"


@dataclass(frozen=True, slots=True, kw_only=True)
class SqliteForeignKey:
    """A foreign key: the child's column positions, in the order of the parent key's columns."""

    columns: tuple[int, ...]
    parent: Key


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """A table that branches may change. `keys[0]` is the primary key."""

    name: str
    columns: tuple[str, ...]
    keys: tuple[Key, ...]
    references: tuple[SqliteForeignKey, ...] = ()
    has_hidden_rowid: bool = False
    """Whether its rows have a rowid in addition to their primary key."""

    def guards(self) -> Mapping[str, str]:
        """Triggers that keep other connections from changing locked rows: name to SQL."""
        old, new = ([self._locked(key, row) for key in self.keys] for row in ("OLD", "NEW"))
        moved = []
        for key, was, will_be in zip(self.keys, old, new, strict=True):
            changed = " OR ".join(
                f"OLD.{quoted(name)} IS NOT NEW.{quoted(name)} COLLATE {collation}"
                for name, collation in zip(key.column_names, key.collations, strict=True)
            )
            moved.append(f"({was} OR {will_be})" if key.partial else f"(({changed}) AND ({was} OR {will_be}))")
        # A holder of only a key share allows changes of the other columns.
        held = self._locked(self.keys[0], "OLD", " AND mode <> 'key_share'")
        guards = {
            f"{OWN_PREFIX}guard_{event.lower()}_{self.name}": self._guard(event, self.name, conditions)
            for event, conditions in (("INSERT", new), ("UPDATE", [held, *moved]), ("DELETE", old))
        }
        for number, reference in enumerate(self.references):
            names = [self.columns[at] for at in reference.columns]
            leaves = self._locked(reference.parent, "NEW", " AND mode = 'exclusive'", names)
            for event in ("INSERT", f"UPDATE OF {', '.join(map(quoted, names))}"):
                name = f"{OWN_PREFIX}guard_parent{number}_{event[:6].lower()}_{self.name}"
                guards[name] = self._guard(event, reference.parent.table, [leaves])
        return {name: f"CREATE TRIGGER {quoted(name)} {guard}" for name, guard in guards.items()}

    def _guard(self, event: str, locked: str, conditions: Sequence[str]) -> str:
        return (
            f"AFTER {event} ON {quoted(self.name)} WHEN {' OR '.join(conditions)}"
            f" BEGIN SELECT RAISE(ABORT, {literal(GUARD_MESSAGE + locked)}); END"
        )

    @staticmethod
    def _locked(key: Key, row: str, mode: str = "", columns: Sequence[str] | None = None) -> str:
        text = key.expression(row, columns)
        wanted = f"tbl = {literal(key.table)} AND idx = {literal(key.name)} AND key = {text}{mode}"
        return f"EXISTS(SELECT 1 FROM outlast_lock WHERE {wanted})"  # noqa: S608  # names of the schema, quoted


GUARD_MESSAGE: Final = "locked by a prepared transaction: "
"""The prefix of the guard triggers' error messages. The table's name follows."""


def read_tables(db: apsw.Connection) -> tuple[dict[str, Table], dict[str, str]]:
    """Returns the tables that branches can change, and the problem of each other table, both by lower-case name."""
    listed = [
        (str(name), kind, bool(without_rowid))
        for schema, name, kind, _columns, without_rowid, _strict in db.execute("PRAGMA main.table_list")
        if schema == "main" and (name == OUTBOX or not str(name).startswith(("sqlite_", OWN_PREFIX)))
    ]
    tables: dict[str, Table] = {}
    unfit: dict[str, str] = {}
    for name, kind, without_rowid in listed:
        if kind == "virtual":
            unfit[name.lower()] = "is a virtual table, whose changes cannot be recorded"
        elif kind == "shadow":
            unfit[name.lower()] = _SHADOW
        elif kind == "table":
            read = _read_table(db, name, without_rowid)
            if isinstance(read, str):
                unfit[name.lower()] = read
            else:
                tables[name.lower()] = read
    fit: dict[str, Table] = {}
    for key, table in tables.items():
        references = _read_references(db, table, tables)
        if isinstance(references, str):
            unfit[key] = references
        else:
            fit[key] = replace(table, references=references)
    return fit, unfit


def _read_table(db: apsw.Connection, name: str, without_rowid: bool) -> Table | str:
    """The table without its foreign keys, or why it is unfit."""
    columns: list[str] = []
    primary: dict[int, int] = {}
    nullable: set[int] = set()
    for position, column, _type, not_null, _default, in_key, hidden in db.execute(
        f"PRAGMA main.table_xinfo({quoted(name)})"
    ):
        if hidden:
            return "has a generated column, which cannot be replayed"
        columns.append(column)
        if in_key:
            primary[in_key] = position
            if not not_null:
                nullable.add(position)
    if not primary:
        return "has no explicit primary key, so its changes cannot be recorded"
    own = tuple(primary[place] for place in sorted(primary))
    keys: list[Key] = []
    aliases_rowid = not without_rowid
    for _, index_name, unique, origin, partial in db.execute(f"PRAGMA main.index_list({quoted(name)})"):
        if not unique:
            continue
        index = str(index_name)
        parts = [
            (position, collation.upper())
            for _, position, _, _, collation, is_key in db.execute(f"PRAGMA main.index_xinfo({quoted(index)})")
            if is_key
        ]
        if any(position < 0 for position, _ in parts):
            return f"has the unique index {index} on an expression, which cannot be locked"
        if any(collation not in _COLLATIONS for _, collation in parts):
            return f"has the unique index {index} with a custom collation, which cannot be locked"
        if origin == "pk":
            aliases_rowid = False
        positions = tuple(position for position, _ in parts)
        keys.append(
            Key(
                table=name,
                name=PRIMARY if origin == "pk" else index,
                columns=positions,
                column_names=tuple(columns[position] for position in positions),
                collations=tuple(collation for _, collation in parts),
                partial=bool(partial),
                spellings=origin == "pk" and any(_has_spellings(db, name, columns[at], how) for at, how in parts),
            )
        )
    if aliases_rowid:
        keys.append(Key(table=name, name=PRIMARY, columns=own, column_names=(columns[own[0]],), collations=("BINARY",)))
    elif nullable and not without_rowid:
        names = ", ".join(columns[position] for position in sorted(nullable))
        return f"allows NULL in its primary key ({names}): rebuild the table, and declare the key NOT NULL"
    keys.sort(key=lambda key: key.name != PRIMARY)
    has_hidden_rowid = not (aliases_rowid or without_rowid)
    return Table(name=name, columns=tuple(columns), keys=tuple(keys), has_hidden_rowid=has_hidden_rowid)


def _read_references(
    db: apsw.Connection, table: Table, tables: Mapping[str, Table]
) -> tuple[SqliteForeignKey, ...] | str:
    """The foreign keys of `table`, or why it is unfit."""
    found: dict[int, list[tuple[str, str, str | None]]] = {}
    for number, _, parent, child_column, parent_column, *_ in db.execute(
        f"PRAGMA main.foreign_key_list({quoted(table.name)})"
    ):
        found.setdefault(number, []).append((parent, child_column, parent_column))
    positions = {column.lower(): position for position, column in enumerate(table.columns)}
    references = []
    for parts in found.values():
        parent = tables.get(parts[0][0].lower())
        if parent is None:
            return f"references {parts[0][0]}, which is missing or unsupported: fix that table first"
        children = [positions[child.lower()] for _, child, _ in parts]
        if parts[0][2] is None:
            named = [name.lower() for name in parent.keys[0].column_names]
        else:
            named = [str(column).lower() for _, _, column in parts]
        key = next(
            (
                key
                for key in parent.keys
                if not key.partial and sorted(name.lower() for name in key.column_names) == sorted(named)
            ),
            None,
        )
        if key is None:
            return f"references columns of {parent.name} that are not a unique key"
        child_of = dict(zip(named, children, strict=True))
        ordered = tuple(child_of[name.lower()] for name in key.column_names)
        for position, name in zip(ordered, key.column_names, strict=True):
            if _affinity(db, table.name, table.columns[position]) != _affinity(db, parent.name, name):
                return f"references {parent.name}.{name} from {table.columns[position]}, which has another type"
        references.append(SqliteForeignKey(columns=ordered, parent=key))
    return tuple(references)


def as_stored(db: apsw.Connection, key: Key, values: Sequence[Value]) -> list[Value]:
    """The values as the key's columns would store them: an integer column stores '7' as 7, for example."""
    stored = list(values)
    for at, column in enumerate(key.column_names):
        if not _has_no_affinity(db, key.table, column):
            cast = "CAST(?1 AS TEXT)" if _affinity(db, key.table, column) == "text" else "CAST(?1 AS NUMERIC)"
            # The comparison applies the affinity to its other side, so it is false if the cast has lost anything.
            stored[at] = db.execute(f"SELECT iif({cast} = ?1, {cast}, ?1)", (values[at],)).get
    return stored


def _has_spellings(db: apsw.Connection, table: str, column: str, collation: str) -> bool:
    """Whether different values can be equal keys: 'Ann' and 'ann', or 1 and 1.0 in a column without affinity."""
    return collation != "BINARY" or _has_no_affinity(db, table, column)


def _has_no_affinity(db: apsw.Connection, table: str, column: str) -> bool:
    return _affinity(db, table, column) == "none" or db.column_metadata("main", table, column)[0].upper() == "ANY"


def _affinity(db: apsw.Connection, table: str, column: str) -> str:
    """The column's type affinity, determined by the rules in SQLite's documentation, in their order."""
    declared = (db.column_metadata("main", table, column)[0] or "").upper()
    if "INT" in declared:
        return "number"
    if any(word in declared for word in ("CHAR", "CLOB", "TEXT")):
        return "text"
    if "BLOB" in declared or not declared:
        return "none"
    # A real column stores 1 as 1.0, but both make the same key.
    return "number"


def require_fit(unfit: Mapping[str, str], left_alone: Iterable[str]) -> None:
    """Raises `SchemaUnfit` for unsupported tables that are not listed in `left_alone`.

    The shadow tables of a virtual table are not reported, because they change only through the virtual table.
    """
    allowed = {name.lower() for name in left_alone}
    bad = {name: why for name, why in sorted(unfit.items()) if name not in allowed and why != _SHADOW}
    if bad:
        found = "; ".join(f"table {name} {why}" for name, why in bad.items())
        options = " ".join(f"--leave-alone {shlex.quote(name)}" for name in bad)
        raise SchemaUnfit(
            f"{found}. If no operation changes such a table, exclude it with {options} "
            "(left_alone in Python, LEAVE_ALONE in Django)"
        )
