"""Splits a PostgreSQL script into statements, because asyncpg can return rows only for one statement at a time."""

import re
from typing import Final

_TOKEN: Final = re.compile(
    r"""
    (?P<comment> --[^\r\n]* )
    | (?P<nested> /\* )
    | [eE]' (?: [^'\\]++ | \\. | '' | '[ \t]*+[\r\n]\s*+' )*+ '   # an escape string continues after a line break
    | ' [^']*+ '
    | " [^"]*+ "
    | (?P<tag> \$ (?: [A-Za-z_\x80-\U0010ffff] [\w\x80-\U0010ffff]* )? \$ ) .*? (?P=tag)
    | (?P<unsplittable> (?i: BEGIN \s+ ATOMIC ) \b | [eE]?' | " )   # a function's body, or an unterminated quote
    | [\w\x80-\U0010ffff] [\w$\x80-\U0010ffff]*+
    | \S
    """,
    re.VERBOSE | re.DOTALL | re.ASCII,
)
_COMMENT_BRACKET: Final = re.compile(r"/\*|\*/")


def split(script: str) -> list[str]:
    """Returns the statements without their semicolons, or the whole script if it cannot be split with certainty."""
    if ";" not in script:
        return [script]
    statements: list[str] = []
    start = position = depth = 0
    has_code = False
    while (token := _TOKEN.search(script, position)) is not None:
        position = token.end()
        if token["unsplittable"]:
            return [script]
        if token["nested"]:
            position = _end_of_comment(script, token.start())
            if position < 0:
                return [script]
        elif token[0] == ";" and depth == 0:
            if has_code:
                statements.append(script[start : token.start()])
            start, has_code = position, False
        elif not token["comment"]:
            depth += (token[0] == "(") - (token[0] == ")")
            has_code = True
    if has_code:
        statements.append(script[start:])
    return statements or [script]


def _end_of_comment(script: str, start: int) -> int:
    """Returns the position after the block comment at `start`, or -1 if it has no end. Such comments can be nested."""
    depth = 0
    for bracket in _COMMENT_BRACKET.finditer(script, start):
        depth += 1 if bracket[0] == "/*" else -1
        if depth == 0:
            return bracket.end()
    return -1
