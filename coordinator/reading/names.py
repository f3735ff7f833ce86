"""Validates the names of clusters, nodes, participants and branches.

Names are used as database keys, and in URLs, logs, metrics, file names and the ids of prepared transactions. They are
therefore limited to characters that need no quoting in any of these.

Node and cluster names are lowercase. From level `WIDE_NAMES` on (see `levels.py`), participant and branch names can
also contain capital letters, underscores and dots. Databases, file systems and people do not always distinguish case,
so two participants of a cluster, or two branches of a transaction, must differ in more than case.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

MAX_NAME: Final = 64
"""The most characters of a node's, participant's or branch's name."""

DELIVERED: Final = "outlast.delivered"
"""The name of the operation that deletes a delivered event from its table, and of the saga step that runs it."""

PARTICIPANT_RULE: Final = (
    "a name must begin with a lowercase letter, contain only letters, digits, '-', '_' and '.', "
    "and end with a letter or digit"
)

_PLAIN: Final = re.compile(r"[a-z](?:[a-z0-9-]*[a-z0-9])?", re.ASCII)
_WIDE: Final = re.compile(r"[a-z](?:[A-Za-z0-9._-]*[A-Za-z0-9])?", re.ASCII)
_FIRST: Final = re.compile(r"[a-z]", re.ASCII)
_STRANGE: Final = re.compile(r"[^A-Za-z0-9._-]", re.ASCII)
_UNSEEN: Final = {" ": "a space", "\t": "a tab", "\n": "a line break", "\r": "a line break"}


def valid_name(text: str) -> bool:
    """Whether `text` can name a node or cluster: a letter, then letters, digits and inner hyphens, lower case."""
    return len(text) <= MAX_NAME and _PLAIN.fullmatch(text) is not None


def valid_participant(text: str) -> bool:
    """Whether `text` can name a participant or branch, in a cluster that works at `WIDE_NAMES` or above."""
    return len(text) <= MAX_NAME and _is_wide(text)


@lru_cache(maxsize=4_096)
def _is_wide(text: str) -> bool:
    """Cached, because transactions use the same few names again and again."""
    return _WIDE.fullmatch(text) is not None


def fault_of(text: str) -> str | None:
    """The quoted text and why it is not a valid participant or branch name, or None. Worded to follow "cannot be"."""
    if valid_participant(text):
        return None
    shown = repr(text) if len(text) <= MAX_NAME else f"{text[:MAX_NAME]!r}..."
    return f"{shown}: {_why(text)}; {PARTICIPANT_RULE}"


def _why(text: str) -> str:
    if not text:
        return "it is empty"
    if len(text) > MAX_NAME:
        return f"it has {len(text)} characters, but the maximum is {MAX_NAME}"
    if _FIRST.match(text) is None:
        return f"it begins with {_kind(text[0])}"
    strange = _STRANGE.search(text)
    if strange is not None and strange.end() < len(text):
        return f"it contains {_kind(strange[0])}"
    return f"it ends with {_kind(text[-1])}"


def _kind(char: str) -> str:
    if "A" <= char <= "Z":
        return "a capital letter"
    if "0" <= char <= "9":
        return "a digit"
    return _UNSEEN.get(char) or repr(char)


def alike(name: str, others: Iterable[str]) -> str | None:
    """The first of `others` that equals `name` when case is ignored, if any."""
    small = name.lower()
    return next((other for other in others if other.lower() == small), None)


def batch_operation(topic: str) -> str:
    """The name of the operation with which a subscriber handles a batch of events on this topic."""
    return f"outlast.batch:{topic}"
