"""Warns about a return value that describes a failure, such as `{"ok": False}`, although it counts as success.

Such a value can be intended, for example as the result of an optional step. It therefore neither fails the call nor
raises an alarm, which would fail the application's tests.
"""

import logging
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum
from inspect import getattr_static
from types import MemberDescriptorType
from typing import Any, Final

from .returned_values import is_record
from .running import branch_name

_log = logging.getLogger(__name__)

_FLAGS: Final = ("ok", "success", "succeeded")
_ERRORS: Final = ("error", "errors")
_FIELDS: Final = (*_FLAGS, *_ERRORS, "status")
_FAILED_STATUSES: Final = frozenset({"error", "fail", "failed", "failure"})
_NO_ERROR: Final = frozenset({"", "none", "no_error", "ok", "success"})

_WARNING: Final = "in %s, %s returned %s, but any return value counts as success. %s"

_reported: Final[set[tuple[str, str]]] = set()
"""The functions and signs that have had their one warning."""


def check_error_result(name: str, branch: object, value: object, *, is_ignored: bool = False) -> None:
    """Logs a warning if `value`, which the function `name` has returned, looks like the description of a failure.

    is_ignored: no caller receives the value. The log is then its only record, so it names every affected branch.
    """
    if (sign := _sign_of_error(value)) is None:
        return
    if is_ignored:
        advice = (
            "Outlast will not run it again, so check whether it did its work. To have a failure retried, raise an "
            "exception. If nothing has failed, return None"
        )
    elif (name, sign) not in _reported:
        _reported.add((name, sign))
        advice = (
            "To report a failure, raise Refuse or another exception. If the caller expects this result, ignore this "
            "warning, which is logged only once"
        )
    else:
        return
    _log.warning(_WARNING, branch_name(branch), name, sign, advice)


def _sign_of_error(value: object) -> str | None:
    """Describes the sign without the error's text, which can contain personal data."""
    if value is False:
        return "False"
    if (text := _text_of(value)) is not None:
        return f"the status {text!r}" if text.lower() in _FAILED_STATUSES else None
    if type(value) is tuple:
        is_error = len(value) in (2, 3) and value[0] is False and type(value[-1]) is str
        return "a tuple with False and a string" if is_error else None
    fields = _fields_of(value)
    if not fields:
        return None
    for flag in _FLAGS:
        if type(fields.get(flag)) is bool:
            return None if fields[flag] else f"a result with {flag}=False"
    if (status := _text_of(fields.get("status"))) is not None and status.lower() in _FAILED_STATUSES:
        return f"a result with status={status!r}"
    for name in _ERRORS:
        if _describes_error(fields.get(name)):
            return f"a result whose field {name!r} is set"
    return None


def _describes_error(field: object) -> bool:
    """Whether the value of a field such as `error` says that there is an error."""
    if (text := _text_of(field)) is not None:
        return text.lower() not in _NO_ERROR
    # A number is often a count. The truth of other objects is not tested, because that can run a query.
    return bool(field) if type(field) in (bool, list, tuple, dict) else is_record(type(field))


def _text_of(field: Any) -> str | None:
    """A string, or the text of an enum member: its value if that is a string, and otherwise its name."""
    if issubclass(type(field), Enum):
        field = field._value_ if type(field._value_) is str else field._name_
    return field if type(field) is str else None


def _fields_of(value: Any) -> Mapping[str, object]:
    """The fields of a dictionary or record that can show a failure. None of the application's code runs."""
    kind = type(value)
    if issubclass(kind, dict):
        return {name: dict.get(value, name) for name in _FIELDS if dict.__contains__(value, name)}
    if issubclass(kind, tuple):  # a named tuple
        return dict(zip(getattr(kind, "_fields", ()), tuple.__iter__(value), strict=False))
    if not is_record(kind):
        return {}
    fields = {}
    for name in _FIELDS:
        found = getattr_static(value, name, None)
        with suppress(AttributeError):  # the slot has no value
            fields[name] = found.__get__(value) if type(found) is MemberDescriptorType else found
    return fields
