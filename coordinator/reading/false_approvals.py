"""Recognizes attempts to refuse a saga step without the field `refused`, which would approve the step instead."""

import re
from collections.abc import Mapping
from typing import Final

_REFUSING: Final = re.compile("refuse|refused|reject|rejected|decline|declined|deny|denied|abort|cancel", re.IGNORECASE)
_APPROVING: Final = re.compile("approve|approved|accept|accepted", re.IGNORECASE)
_DECIDING: Final = re.compile("action|answer|decision|outcome|status", re.IGNORECASE)
_SUCCEEDING: Final = re.compile("(is_?)?(ok|success|approved|accepted)", re.IGNORECASE)


def expresses_refusal(fields: Mapping[str, str]) -> bool:
    """Whether these fields try to refuse a step, as in `?refused=late`, `?approved=false` or `?action=reject`."""
    return any(
        (_REFUSING.fullmatch(name) and value.lower() not in ("false", "0", "null", "none"))
        or (_APPROVING.fullmatch(name) and value.lower() in ("false", "0", "no"))
        or (_DECIDING.fullmatch(name) and _REFUSING.fullmatch(value))
        for name, value in fields.items()
    )


def looks_like_refusal(result: object) -> bool:
    """Whether a step's result reads as "no", like `false`, `"rejected"` or `{"approved": false}`.

    Such a result only deserves a warning, because a later step may be written to act on it.
    """
    if isinstance(result, str):
        return result.lower() == "no" or _REFUSING.fullmatch(result) is not None
    if isinstance(result, Mapping):
        if any(value is False and _SUCCEEDING.fullmatch(str(name)) for name, value in result.items()):
            return True
        # Numbers and lists are usually a report, as in {"accepted": 40, "rejected": 2}. But SQLite and MySQL return
        # booleans as numbers.
        zeros = [str(name) for name, value in result.items() if type(value) is int and value == 0]
        if any(map(_SUCCEEDING.fullmatch, zeros)) and not any(_REFUSING.fullmatch(str(name)) for name in result):
            return True
        return expresses_refusal(
            {str(name): str(value) for name, value in result.items() if isinstance(value, str | bool) and value != ""}
        )
    return result is False


def approval_warning(gid: str, step: str, *, remedy: str) -> str:
    """The warning for a step that was approved with such a result. It omits the result, which may be confidential."""
    return (
        f"the step {step} of {gid} was approved, although its result looks like a refusal. Any result approves a "
        f"step. To refuse one, {remedy}"
    )
