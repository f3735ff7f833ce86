"""Finds failures and unfinished work inside a return value, as in `return {"refunded": credit(branch)}`.

Nobody reads the result of a compensation, confirm or cancel, so nothing else would reveal such a mistake.
"""

import gc
import inspect
from collections.abc import Callable, Coroutine, Iterable, Iterator
from functools import partial
from itertools import islice
from types import CoroutineType, FunctionType, GeneratorType, MethodType, SimpleNamespace
from typing import Any, Final

from .missing_await import never_awaited
from .new_tasks import is_unstarted
from .references import holds, referents_of
from .returned_futures import RETURNED_FUTURE, is_unconfirmed_future
from .running import RunningCall

_PARTS_LIMIT: Final = 10_000
"""How many parts of a value are examined. The limit also ends the search in a value that contains itself."""

_OBJECTS_LIMIT: Final = 500
"""The same limit for a search through objects of any class. It is lower, because an ORM object leads to thousands."""

_RECORD_MARKS: Final = ("__dataclass_fields__", "__attrs_attrs__", "__pydantic_validator__", "__struct_fields__")
"""The attributes of dataclasses, attrs classes, Pydantic models and msgspec structs."""

_RESULT_CLASSES: Final = frozenset({"Result", "Err", "Failure"})
"""The usual names of classes that wrap an error. In other classes, an exception may be unrelated to this call."""


def check_ignored_result(call: RunningCall, value: object) -> None:
    """Raises `Refuse` if `value` holds work on the branch that never ran. Other mistakes raise an alarm."""
    parts = list(_parts_of(value))
    # A coroutine that holds the branch cannot be unrelated to this call, so search objects of any class for one.
    for coroutine in _unstarted([*parts, *_breadth_first(value, referents_of, _OBJECTS_LIMIT)]):
        if holds(coroutine, (call.branch, *call.lent)):
            never_awaited(call, coroutine)
            coroutine.close()
    if call.mistake is not None:
        raise call.mistake
    for coroutine in _unstarted(parts):
        call.unawaited = call.unawaited or getattr(coroutine, "__qualname__", "a coroutine")
    if (what := _sign_of_failure(value, parts[1:])) is not None:
        call.alarm(what, is_loss=True, fails_rehearsal=False)


def _sign_of_failure(value: object, nested: list[object]) -> str | None:
    """The text of an alarm. These signs prove nothing: the function may have handled an error, or not need the work."""
    if (name := exception_in(value)) is not None:
        return (
            f"has the exception {name} in its return value, but any return value counts as success. Check the data. "
            "To report a failure, raise the exception. If you have handled it, leave it out of the return value"
        )
    if type(value) in (FunctionType, MethodType, partial):
        return "returned a function without calling it, so that function did not run. Check the data"
    if any(map(is_unconfirmed_future, nested)):
        return RETURNED_FUTURE
    if any(map(_is_lazy, nested)):
        return "has a generator, map or filter in its return value, which runs nothing until it is iterated: use a list"
    return None


def _is_lazy(part: object) -> bool:
    if type(part) is GeneratorType:
        return inspect.getgeneratorstate(part) == inspect.GEN_CREATED
    return type(part) in (map, filter)


def unstarted_coroutines_in(value: object) -> list[Coroutine[Any, Any, Any]]:
    """The coroutines in `value` that nothing has awaited."""
    return _unstarted(_parts_of(value))


def _unstarted(parts: Iterable[object]) -> list[Coroutine[Any, Any, Any]]:
    return [part for part in parts if type(part) is CoroutineType and is_unstarted(part)]


def exception_in(value: object) -> str | None:
    """The class name of the first exception in `value`, or of `value` itself, as in `return Refuse`."""
    kinds = [value] if type(value) is type else map(type, _parts_of(value))
    return next((kind.__name__ for kind in kinds if issubclass(kind, BaseException)), None)


def _parts_of(value: object) -> Iterator[object]:
    """Yields `value` and the items of its nested collections and records."""
    return _breadth_first(value, _items_of, _PARTS_LIMIT)


def _breadth_first(value: object, items_of: Callable[[object], Iterable[object]], limit: int) -> Iterator[object]:
    parts = [value]
    for part in parts:
        yield part
        if len(parts) < limit:
            parts.extend(islice(items_of(part), limit - len(parts)))


def _items_of(value: Any) -> Iterable[object]:
    # No attribute is read, because a lazy proxy or an ORM object would run the application's code, or even a query.
    kind = type(value)
    if issubclass(kind, dict):
        return dict.values(value)
    for collection in (list, tuple, set, frozenset):
        if issubclass(kind, collection):
            return collection.__iter__(value)
    return gc.get_referents(value) if is_record(kind) else ()


def is_record(kind: type) -> bool:
    """Whether instances of `kind` are plain data with named fields, as dataclasses are."""
    if kind is SimpleNamespace or kind.__name__ in _RESULT_CLASSES:
        return True
    return any(name in vars(each) for each in kind.__mro__ for name in _RECORD_MARKS)
