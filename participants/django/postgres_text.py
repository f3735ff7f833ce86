"""Runs a statement on an asyncpg connection, and returns its rows in PostgreSQL's text format, as psycopg reads them.

asyncpg only receives binary values, and decodes them differently from psycopg. Values of the common types are simply
written as text again. A query with any other column, such as an array, a range or a type of an extension, runs inside
COPY, so that the server itself writes the text.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

_BEFORE: Final = r"(?:\s|\(|--[^\n]*|/\*.*?\*/)*+"
_COPYABLE: Final = re.compile(
    rf"{_BEFORE}(?:SELECT|WITH|VALUES|TABLE|(?:INSERT|UPDATE|DELETE|MERGE)\b.*\bRETURNING)\b", re.IGNORECASE | re.DOTALL
)
_OTHER_QUERY: Final = re.compile(rf"{_BEFORE}(?:SHOW|EXPLAIN|FETCH|CALL|EXECUTE)\b", re.IGNORECASE | re.DOTALL)

_ESCAPE: Final = re.compile(rb"\\(.)")
_ESCAPED: Final = {b"b": b"\b", b"f": b"\f", b"n": b"\n", b"r": b"\r", b"t": b"\t", b"v": b"\v"}

_TO_TEXT: Final[Mapping[str, Callable[[Any], str]]] = {
    **dict.fromkeys(("int2", "int4", "int8", "oid", "float8", "uuid", "date", "time", "timestamp"), str),
    **dict.fromkeys(("text", "varchar", "bpchar", "name", "json", "jsonb", "timestamptz"), str),
    "bool": lambda value: "t" if value else "f",
    "bytea": lambda value: f"\\x{value.hex()}",
    "numeric": lambda value: f"{value:f}",
}


class Column(NamedTuple):
    """A column of a result, with the fields of the DB-API's `description`. `type_code` is the OID of its type."""

    name: str
    type_code: int
    display_size: None = None
    internal_size: None = None
    precision: None = None
    scale: None = None
    null_ok: None = None


class TextResult(NamedTuple):
    """A command tag, such as `UPDATE 1`, and for a query its columns and rows."""

    tag: str
    columns: Sequence[Column] = ()
    rows: Sequence[Sequence[bytes | None]] = ()


def may_return_rows(sql: str) -> bool:
    """Whether a statement must be run with `fetch_text`."""
    return _COPYABLE.match(sql) is not None or _OTHER_QUERY.match(sql) is not None


async def fetch_text(connection: Any, sql: str) -> TextResult:
    """Runs one statement that has no parameters and no final semicolon. Raises asyncpg's errors."""
    prepared = await connection.prepare(sql, name="")
    attributes = prepared.get_attributes()
    columns = [Column(each.name, each.type.oid) for each in attributes]
    known = [_TO_TEXT.get(each.type.name) if each.type.schema == "pg_catalog" else None for each in attributes]
    if not all(known) and _COPYABLE.match(sql):
        return await _copy(connection, sql, columns)
    rows = [
        [None if value is None else (to_text or str)(value).encode() for to_text, value in zip(known, row, strict=True)]
        for row in await prepared.fetch()
    ]
    return TextResult(prepared.get_statusmsg(), columns, rows)


async def _copy(connection: Any, sql: str, columns: Sequence[Column]) -> TextResult:
    chunks: list[bytes] = []

    async def receive(chunk: bytes) -> None:
        chunks.append(bytes(chunk))

    # The line break ends a comment at the end of the query.
    tag = await connection.copy_from_query(f"{sql}\n", output=receive)
    lines = b"".join(chunks).split(b"\n")[:-1]
    return TextResult(tag, columns, [[_unescaped(field) for field in line.split(b"\t")] for line in lines])


def _unescaped(field: bytes) -> bytes | None:
    return None if field == rb"\N" else _ESCAPE.sub(lambda found: _ESCAPED.get(found[1], found[1]), field)
