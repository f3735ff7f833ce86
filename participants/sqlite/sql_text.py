"""Patterns for the checks that examine the text of SQLite statements."""

import re
from typing import Final

INSERT_INTO: Final = r"""\bINTO\b\s*(?:["`\[]?main["`\]]?\.)?(?P<table>"[^"]+"|`[^`]+`|\[[^]]+]|\w+)"""
"""Matches the target of an INSERT or REPLACE."""

_NOT_CODE: Final = re.compile(r"'[^']*'|--[^\n]*|/\*.*?\*/", re.DOTALL)
_TOKEN: Final = re.compile(r"(?P<comment>--[^\n]*|/\*.*?\*/)|(?P<string>'[^']*')|\w+|[^\s\"`\[\]]", re.DOTALL)


def code_of(sql: str) -> str:
    """`sql` without its comments and string literals."""
    return _NOT_CODE.sub(" ", sql)


def unquoted(name: str) -> str:
    """An identifier without its quotes."""
    return name.strip('"`[]')


def tokens_of(sql: str) -> list[str]:
    """The tokens of `sql`, for a comparison that ignores layout, comments, and the case and quoting of names."""
    return [found["string"] or found[0].lower() for found in _TOKEN.finditer(sql) if not found["comment"]]
