"""Finds failures and unfinished work inside a return value, as in `return {"refunded": credit(branch)}`.

Nobody reads the result of a compensation, confirm or cancel, so nothing else would reveal such a mistake.
"""

import dataclasses
from collections.abc import Coroutine, Iterable, Iterator
from functools import partial
from itertools import islice
from types import CoroutineType, FunctionType, MethodType
from typing import Any, Final

from .new_tasks import is_unstarted
from .references import holds, never_awaited
from .running import RunningCall

_PARTS_LIMIT: Final = 10_000
"""How many parts of a value are examined. The limit also ends the search in a value that contains itself."""


def check_ignored_result(call: RunningCall, value: object) -> None:
    """Raises `Refuse` if `value` holds work on the branch that never ran. Other mistakes raise an alarm."""
    for coroutine in unstarted_coroutines_in(value):
        if holds(coroutine, (call.branch, *call.lent)):
            never_awaited(call, coroutine)
            coroutine.close()
    if call.mistake is not None:
        raise call.mistake
    # Only an alarm, because the function may have handled the error, as for a refund that was already made.
    if (name := exception_in(value)) is not None:
        what = f"returned {name}, but any return value counts as success. Check the data. To report a failure, raise it"
        call.alarm(what, is_loss=True, fails_rehearsal=False)
    elif type(value) in (FunctionType, MethodType, partial):
        what = "returned a function without calling it, so that function did not run. Check the data"
        call.alarm(what, is_loss=True, fails_rehearsal=False)


def unstarted_coroutines_in(value: object) -> list[Coroutine[Any, Any, Any]]:
    """The coroutines in `value` that nothing has awaited."""
    return [part for part in _parts_of(value) if type(part) is CoroutineType and is_unstarted(part)]


def exception_in(value: object) -> str | None:
    """The class name of the first exception in `value`. An exception class counts too, as in `return Refuse`."""
    for part in _parts_of(value):
        kind = part if type(part) is type else type(part)
        if issubclass(kind, BaseException):
            return kind.__name__
    return None


def _parts_of(value: object) -> Iterator[object]:
    """Yields `value` and its nested items, breadth first."""
    parts = [value]
    for part in parts:
        yield part
        parts.extend(islice(_items_of(part), _PARTS_LIMIT - len(parts)))


def _items_of(value: Any) -> Iterable[object]:
    # By type, and with the built-in methods, because a lazy proxy or a subclass could run the application's code.
    kind = type(value)
    if issubclass(kind, dict):
        return dict.values(value)
    for collection in (list, tuple, set, frozenset):
        if issubclass(kind, collection):
            return collection.__iter__(value)
    if dataclasses.is_dataclass(kind):
        # Reading an attribute of a mapped dataclass could run a query.
        if hasattr(value, "__dict__"):
            return _items_of(vars(value))
        return (getattr(value, field.name, None) for field in dataclasses.fields(value))
    return ()
