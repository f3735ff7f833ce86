"""Resolves the paths that users type, and reads text files such as tokens and DSNs in any common encoding."""

import codecs
import errno
import logging
import os
import re
from pathlib import Path
from shlex import quote
from stat import S_ISDIR
from typing import Final

from .environment import unquoted

_log = logging.getLogger(__name__)

_ASSIGNED: Final = re.compile(r"(?:export )?[A-Za-z_]\w*=[^=]", re.ASCII)
"""The beginning of a line of an environment file; a token in base64 may end with one `=`, but not with more."""


UTF_16: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
"""The byte order marks of UTF-16."""


class Unusable(ValueError):
    """A path or file is unusable. The message names it and says what to do, but never quotes the file's contents."""


def path_of(text: str, base: Path = Path()) -> Path:
    """Resolve `text` relative to the directory `base`, expanding `~` and `~user`. Raises `Unusable`.

    An existing file with the literal name takes precedence, because older versions did not expand `~`.
    """
    if not text:
        raise Unusable("a path is empty; did it come from an unset variable?")
    literal = base / text
    if text[0] not in "~$" or os.path.lexists(literal):
        return literal
    if text[0] == "$":
        raise Unusable(f"{text}: variables are not expanded here; write the whole path, or begin with ~")
    found = os.path.expanduser(text)  # expanded before it is a Path, which would drop a ./ at its beginning
    if found[0] == "~":
        raise Unusable(
            f"{text}: {text.partition('/')[0]} is not a home directory on this machine; "
            f"write ./{text} for a file of that name"
        )
    return Path(found)


def straight(path: Path) -> Path:
    """Remove `..` from a path, unless a symbolic link would make the result a different path."""
    plain = Path(os.path.normpath(path))
    return plain if os.path.realpath(plain) == os.path.realpath(path) else path


def refuse_readable_by_all(path: Path) -> None:
    """Raise `Unusable` when every user of this machine can read or change `path`; OSError when it is no file."""
    mode = path.stat().st_mode
    if S_ISDIR(mode):
        raise IsADirectoryError(errno.EISDIR, "it is a directory; specify a file inside it", str(path))
    if mode & 0o007:
        raise Unusable(
            f"refusing to use {path}, because every user of this machine can access it; "
            f"run `chmod o= {quote(str(path))}`, or, where Kubernetes mounts it, set `defaultMode: 0440` "
            "(Docker: `mode: 0440`)"
        )


def secret_lines(path: Path) -> list[str]:
    """The lines of a file with tokens or a secret; at least one. Raises `Unusable` and OSError."""
    refuse_readable_by_all(path)
    lines = tokens_in(path)
    for line in lines:
        warn_of_wrapping(line, path)
    return lines


def tokens_in(path: Path) -> list[str]:
    """The lines of any file with tokens; at least one. Raises `Unusable` and OSError."""
    try:
        text = text_in(path)
    except UnicodeDecodeError:
        raise Unusable(f"{path} must hold printable ASCII") from None  # the cause would contain the secret
    odd = next((place for place, letter in enumerate(text, 1) if not letter.isascii() or letter == "\0"), None)
    if odd is not None:
        raise Unusable(f"{path} must hold printable ASCII; the character at position {odd} is not")
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    if not lines:
        raise Unusable(f"{path} is empty")
    return lines


def unwrapped(dsn: str) -> str:
    """A DSN without the name and the quotes that surround it in a file of environment variables."""
    return unquoted(re.sub(r"^(?:export )?\w+=(?=[\"']?[\w+]+://)", "", dsn.strip()))


def dsn_in(path: Path) -> str:
    """The DSN that a file holds. Raises `Unusable` and OSError."""
    try:
        found = unwrapped(text_in(path))
    except UnicodeDecodeError:
        raise Unusable(f"{path} must be text in UTF-8") from None  # the cause would contain the secret
    if not found or len(found.splitlines()) > 1:
        raise Unusable(f"{path} must hold one line, such as postgresql://user:password@host:5432/database")
    return found


def text_in(path: Path) -> str:
    """Read a text file as UTF-8 regardless of the locale, or as UTF-16 with a BOM, which PowerShell's `>` writes.

    A byte order mark is removed. Raises OSError and UnicodeDecodeError.
    """
    content = path.read_bytes()  # once: it may be a pipe
    text = content.decode("utf-16" if content.startswith(UTF_16) else "utf-8-sig")
    return re.sub("\r\n?", "\n", text)


def warn_of_wrapping(token: str, path: Path) -> None:
    """Warn if a token looks quoted or like `NAME=value`. The whole line is used, but clients may send only a part."""
    if token[0] in "\"'" and token[-1] == token[0]:
        _log.warning("%s: the quotes around the token count as part of it; clients that omit them are rejected", path)
    elif _ASSIGNED.match(token):
        _log.warning("%s: the text before the = counts as part of the token; the file should hold only the token", path)
