"""Finds failures and unfinished work inside a return value, as in `return {"refunded": credit(branch)}`.

Nobody reads the result of a compensation, confirm or cancel, so nothing else would reveal such a mistake.
"""

import gc
from collections.abc import Coroutine, Iterable, Iterator
from functools import partial
from itertools import islice
from types import CoroutineType, FunctionType, MethodType, SimpleNamespace
from typing import Any, Final

from .new_tasks import is_unstarted
from .references import holds, never_awaited
from .running import RunningCall

_PARTS_LIMIT: Final = 10_000
"""How many parts of a value are examined. The limit also ends the search in a value that contains itself."""

_RECORD_MARKS: Final = ("__dataclass_fields__", "__attrs_attrs__", "__pydantic_validator__")
"""The attributes of dataclasses, attrs classes and Pydantic models. Other objects can lead to the whole process."""


def check_ignored_result(call: RunningCall, value: object) -> None:
    """Raises `Refuse` if `value` holds work on the branch that never ran. Other mistakes raise an alarm."""
    for coroutine in unstarted_coroutines_in(value):
        if holds(coroutine, (call.branch, *call.lent)):
            never_awaited(call, coroutine)
            coroutine.close()
        else:
            call.unawaited = call.unawaited or getattr(coroutine, "__qualname__", "a coroutine")
    if call.mistake is not None:
        raise call.mistake
    # Only an alarm, because the function may have handled the error, as for a refund that was already made.
    if (name := exception_in(value)) is not None:
        what = (
            f"has the exception {name} in its return value, but any return value counts as success. Check the data. "
            "To report a failure, raise the exception"
        )
        call.alarm(what, is_loss=True, fails_rehearsal=False)
    elif type(value) in (FunctionType, MethodType, partial):
        what = "returned a function without calling it, so that function did not run. Check the data"
        call.alarm(what, is_loss=True, fails_rehearsal=False)


def unstarted_coroutines_in(value: object) -> list[Coroutine[Any, Any, Any]]:
    """The coroutines in `value` that nothing has awaited."""
    return [part for part in _parts_of(value) if type(part) is CoroutineType and is_unstarted(part)]


def exception_in(value: object) -> str | None:
    """The class name of the first exception in `value`, or of `value` itself, as in `return Refuse`."""
    kinds = [value] if type(value) is type else map(type, _parts_of(value))
    return next((kind.__name__ for kind in kinds if issubclass(kind, BaseException)), None)


def _parts_of(value: object) -> Iterator[object]:
    """Yields `value` and its nested items, breadth first."""
    parts = [value]
    for part in parts:
        yield part
        parts.extend(islice(_items_of(part), _PARTS_LIMIT - len(parts)))


def _items_of(value: Any) -> Iterable[object]:
    # No attribute is read, because a lazy proxy or an ORM object would run the application's code, or even a query.
    kind = type(value)
    if issubclass(kind, dict):
        return dict.values(value)
    for collection in (list, tuple, set, frozenset):
        if issubclass(kind, collection):
            return collection.__iter__(value)
    is_record = kind is SimpleNamespace or any(name in vars(each) for each in kind.__mro__ for name in _RECORD_MARKS)
    return gc.get_referents(value) if is_record else ()
