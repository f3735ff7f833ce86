"""`Started`, and the checks for a saga step that was meant to return it.

Any other return value completes the step. A forgotten `return` would therefore approve a request that nobody has seen.
"""

import re
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from types import FunctionType, ModuleType
from typing import Any, Final

from .lazy_imports import global_value
from .running import RunningCall, current_call
from .wrappers import layers_of

NOT_RETURNED: Final = (
    "created Started() but did not return it, so its step does not wait for an answer. Check the data. Write "
    "`return Started()`, and create that object only if the step must wait"
)

_created: Final[ContextVar[list[Started] | None]] = ContextVar("outlast_started", default=None)


@dataclass(frozen=True, slots=True)
class Started:
    """Returned by an operation that has only started a saga step. Its completion is reported to the coordinator later.

    The operation's changes are committed. If the step is compensated, `done` is the result that was reported.
    """

    def __post_init__(self) -> None:
        if (call := current_call.get()) is not None:
            call.created_started = True
        if (created := _created.get()) is not None and not created:
            created.append(self)


@contextmanager
def watching() -> Iterator[list[Started]]:
    """Collects the first `Started` that the block creates. For an adapter's method, which has no `current_call`."""
    created: list[Started] = []
    token = _created.set(created)
    try:
        yield created
    finally:
        _created.reset(token)


def check_completion(call: RunningCall, value: object, *, declares_started: bool) -> None:
    """Checks a step that has returned `value` instead of `Started()`. Raises `Refuse` if that is clearly a mistake.

    A correct operation may have an imprecise annotation, or create a `Started` that it does not need. Either sign alone
    therefore causes only an alarm.

    declares_started: the return annotation is exactly `Started`.
    """
    if value is Started:
        return  # `result_of` refuses it
    if contains_started(value):
        raise call.fail("bad_result", f"returned Started() inside a {type(value).__name__}: return it on its own")
    # With any other value, the object may have been an unused default, as in `answers.get(key, Started())`.
    lacks_return = call.created_started and value is None
    if lacks_return and declares_started:
        raise call.fail(
            "bad_result",
            "created Started() but did not return it: write `return Started()`, and make sure that any decorator "
            "returns the function's result",
        )
    if lacks_return:
        call.alarm(NOT_RETURNED, is_loss=True, fails_rehearsal=False)
    elif declares_started:
        call.alarm(
            "is annotated `-> Started` but returned another value, so its step does not wait for an answer. Check the "
            "data. If that is intended, add the value's type to the annotation, as in `-> Started | None`",
            is_loss=True,
            fails_rehearsal=False,
        )


def contains_started(value: object) -> bool:
    """Whether `Started()` is an item of `value`, as in `return Started(), ticket`. It would be encoded as `{}`."""
    if not isinstance(value, dict | frozendict | list | tuple):
        return False
    items = value.values() if isinstance(value, dict | frozendict) else value
    # By type, because `isinstance` would evaluate a lazy proxy.
    return any(item is Started or issubclass(type(item), Started) for item in items)


def mentions_started(function: Callable[..., Any]) -> bool:
    """Whether the function's code or return annotation refers to `Started`. Its helpers are not inspected."""
    for layer in layers_of(function):
        if type(layer) is not FunctionType:
            continue
        names = {*layer.__code__.co_names, *_names_in_return_annotation(layer)}
        found = [layer.__globals__.get(name) for name in names]
        if "Started" in names:
            # No other lazy import is completed, because the application's modules may still be loading.
            found.append(global_value(layer.__globals__, "Started"))
            # The name may also be an attribute, as in `outlast.Started`.
            found += [getattr(each, "Started", None) for each in found if type(each) is ModuleType]
        if any(each is Started for each in found):
            return True
    return False


def _names_in_return_annotation(function: FunctionType) -> list[str]:
    annotation = get_annotations(function, format=Format.STRING).get("return", "")
    return re.findall(r"\w+", annotation)
