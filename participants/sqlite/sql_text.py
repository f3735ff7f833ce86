"""Patterns for the checks that examine the text of SQLite statements."""

import re
from typing import Final

_TABLE: Final = r"""\s*(?:["`\[]?main["`\]]?\.)?(?P<table>"[^"]+"|`[^`]+`|\[[^]]+]|\w+)"""
DELETE_FROM: Final = rf"\bDELETE\s+FROM\b{_TABLE}"
INSERT_INTO: Final = rf"\bINTO\b{_TABLE}"
"""Matches the target of an INSERT or REPLACE."""

_NOT_CODE: Final = re.compile(r"(\"[^\"]*\")|'[^']*'|--[^\n]*|/\*.*?(?:\*/|\Z)", re.DOTALL)
_TOKEN: Final = re.compile(r"(?P<comment>--[^\n]*|/\*.*?(?:\*/|\Z))|(?P<string>'[^']*')|\w+|[^\s\"`\[\]]", re.DOTALL)


def code_of(sql: str) -> str:
    """`sql` without its comments and string literals."""
    return _NOT_CODE.sub(lambda found: found[1] or " ", sql)  # a quoted name may contain either


def unquoted(name: str) -> str:
    """An identifier without its quotes."""
    return name.strip('"`[]')


def tokens_of(sql: str) -> list[str]:
    """The tokens of `sql`, for a comparison that ignores layout, comments, and the case and quoting of names."""
    return [found["string"] or found[0].lower() for found in _TOKEN.finditer(sql) if not found["comment"]]
