"""Warns about a return value that describes a failure, such as `{"ok": False}`, although it counts as success.

Such a value can be intended, for example as the result of an optional step. It therefore neither fails the call nor
raises an alarm, which would fail the application's tests.
"""

import logging
from collections.abc import Mapping
from contextlib import suppress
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

_WARNING: Final = (
    "in %s, %s returned %s, but any return value counts as success. To report a failure, raise Refuse or another "
    "exception. %s"
)

_reported: Final[set[tuple[str, str]]] = set()
"""The functions and signs that have had their one warning."""


def check_error_result(name: str, branch: object, value: object, *, is_ignored: bool = False) -> None:
    """Logs a warning if `value`, which the function `name` has returned, looks like the description of a failure.

    is_ignored: no caller receives the value. The log is then its only record, so it names every affected branch.
    """
    if (sign := _sign_of_error(value)) is None:
        return
    if is_ignored:
        advice = "Check the data. If nothing has failed, return None"
    elif (name, sign) not in _reported:
        _reported.add((name, sign))
        advice = "If the caller expects this result, ignore this warning, which is logged only once"
    else:
        return
    _log.warning(_WARNING, branch_name(branch), name, sign, advice)


def _sign_of_error(value: object) -> str | None:
    """Describes the sign without the error's text, which can contain personal data."""
    if type(value) is tuple:
        is_error = len(value) == 2 and value[0] is False and type(value[1]) is str
        return "False with a message" if is_error else None
    fields = _fields_of(value)
    if not fields:
        return None
    for flag in _FLAGS:
        if type(fields.get(flag)) is bool:
            return None if fields[flag] else f"a result with {flag}=False"
    if type(status := fields.get("status")) is str and status.lower() in _FAILED_STATUSES:
        return f"a result with status={status.lower()!r}"
    for name in _ERRORS:
        # A number is often a count. The truth of other objects is not tested, because that can run a query.
        if type(fields.get(name)) in (bool, str, list, tuple, dict) and fields[name]:
            return f"a result with the field {name!r}"
    return None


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
