"""Tells from the text of a statement whether it writes."""

import re
from enum import Enum, auto
from string.templatelib import Interpolation, Template
from typing import Final

NOT_CODE: Final = re.compile(
    r"""--[^\n]*|/\*.*?\*/|\bE'(?:[^'\\]|\\.)*'|'[^']*'|"[^"]*"|`[^`]*`|\$(\w*)\$.*?\$\1\$""", re.DOTALL | re.IGNORECASE
)
"""Comments, string literals and quoted names."""

_WRITE: Final = re.compile(
    r"""
    (?:\A|;) (?>\s*+SET\s+STATEMENT\b[^;]*?\bFOR\b)? [\s(]*+
    (?: (?:INSERT|UPDATE|DELETE|REPLACE|MERGE|TRUNCATE|CREATE|ALTER|DROP|RENAME|CALL|DO|LOAD\s+DATA)\b
      | COPY\b(?!\s*\(\s*(?:SELECT|WITH)\b)[^;]*?\bFROM\b
      | WITH\b[^;]*?[()]\s*+(?:INSERT|UPDATE|DELETE|REPLACE|MERGE)\b(?!\s*\()
    )""",
    re.IGNORECASE | re.VERBOSE,
)

_LOCKS_ROWS: Final = re.compile(r"\bFOR\s+(?:NO\s+KEY\s+)?UPDATE\b", re.IGNORECASE)

_CALLS_FUNCTION: Final = re.compile(
    r"""
    \s*SELECT\s+ (?: \*\s+FROM\s+ | (?!.*\bFROM\b) )
    (?!(?:array|cast|coalesce|current_setting|generate_series|now|pg_sleep|unnest|version)\b) [\w.]+\s*\(""",
    re.IGNORECASE | re.VERBOSE | re.DOTALL,
)
"""The usual ways to call a stored function: `SELECT transfer(...)` and `SELECT * FROM transfer(...)`."""

_ONE_CHANGE: Final = re.compile(r"\s*(?:INSERT|UPDATE|DELETE)\b[^;]*;?\s*", re.IGNORECASE)
_RETURNING: Final = re.compile(r"\bRETURNING\b", re.IGNORECASE)
_NO_ROWS: Final = frozenset({"INSERT 0 0", "UPDATE 0", "DELETE 0"})


class Effect(Enum):
    """What a statement leaves in its transaction."""

    NONE = auto()
    POSSIBLE_WRITE = auto()
    """It locks rows in order to write them, or calls a function that may write."""
    WRITE = auto()


def effect_of(sql: object) -> Effect:
    """Classifies a statement. sql: text, bytes, a t-string, or a statement that psycopg has composed."""
    code = code_of(sql)
    if _WRITE.search(code):
        return Effect.WRITE
    return Effect.POSSIBLE_WRITE if _LOCKS_ROWS.search(code) or _CALLS_FUNCTION.match(code) else Effect.NONE


def is_write(sql: object) -> bool:
    """Whether a statement certainly changes data or the schema."""
    return _WRITE.search(code_of(sql)) is not None


def may_write(sql: object) -> bool:
    """Whether a statement writes, locks rows in order to write them, or calls a function that may do either."""
    return effect_of(sql) is not Effect.NONE


def effect_with_result(sql: object, result: object) -> Effect | None:
    """The effect of a write whose result suggests that it has changed no rows, or else None.

    result: a PostgreSQL command tag, or the rows, the first row or the first value that the statement has returned.
    """
    is_empty = result is None or (type(result) is list and not result)
    if not (is_empty or (type(result) is str and result in _NO_ROWS)):
        return None
    code = code_of(sql)
    if _ONE_CHANGE.fullmatch(code) is None or (is_empty and _RETURNING.search(code) is None):
        return None
    return Effect.POSSIBLE_WRITE if result is None else Effect.NONE  # a row can return NULL


def code_of(sql: object) -> str:
    """The text of a statement without its comments, string literals and quoted names."""
    return NOT_CODE.sub(" ", _text_of(sql))


def _text_of(sql: object) -> str:
    if isinstance(sql, str):
        return sql
    if isinstance(sql, bytes | bytearray):
        return sql.decode(errors="replace")
    if isinstance(sql, Template):
        return "".join(part if isinstance(part, str) else _text_of_field(part) for part in sql)
    if hasattr(sql, "as_string"):
        # Rendering may need a connection. The keywords are in the parts that are plain SQL.
        parts = re.findall(r"""\bSQL\((['"])(.*?)(?<!\\)\1\)""", repr(sql))
        return " _ ".join(text.replace("\\n", "\n").replace("\\t", " ") for _, text in parts)
    return str(sql)


def _text_of_field(field: Interpolation[object]) -> str:
    """Psycopg inserts a field of a t-string as SQL only if it has the format `q`. Others are values or names."""
    return _text_of(field.value) if field.format_spec == "q" else " _ "
