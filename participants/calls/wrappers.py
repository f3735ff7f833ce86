"""Looks through the decorators, partials and bound methods around a registered function."""

import inspect
import logging
from annotationlib import Format
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FunctionType, MethodType
from typing import Any, Final

from outlast.coordinator.reading.annotations import type_hints

_log = logging.getLogger(__name__)

_LAYERS_LIMIT: Final = 64
"""How many wrappers are examined. Some objects, such as mocks, have an endless chain of them."""


def layers_of(function: object) -> list[Any]:
    """Returns `function` and the callables that it wraps, the outermost first."""
    layers: list[Any] = [function]
    for layer in layers:
        # By type, because `isinstance` would evaluate a lazy proxy, such as Django's `settings`.
        kind = type(layer)
        if issubclass(kind, partial):
            inner = [layer.func]
        elif issubclass(kind, MethodType | staticmethod | classmethod):
            inner = [layer.__func__]
        else:
            inner = [inspect.getattr_static(layer, "__wrapped__", None)]
            if type(call := inspect.getattr_static(kind, "__call__", None)) is FunctionType:
                inner.append(call)
        if len(layers) < _LAYERS_LIMIT:
            layers += [each for each in inner if each is not None]
    return layers


def is_async_object(function: object) -> bool:
    """Whether `function` is made only of `async def`s. A plain wrapper could run the coroutine itself."""
    functions = [layer for layer in layers_of(function) if type(layer) is FunctionType]
    return bool(functions) and all(map(inspect.iscoroutinefunction, functions))


def _partial_in(function: Callable[..., Any]) -> partial[Any] | None:
    """The partial that gives `function` its signature. One that `update_wrapper` has disguised does not."""
    inner = inspect.unwrap(function)
    return inner if isinstance(inner, partial) else None


def name_of(function: Callable[..., Any]) -> str:
    """The name of `function`, or of the function in a partial. Raises `TypeError` if it has none."""
    if hasattr(function, "__name__"):
        return function.__name__
    if isinstance(function, partial):
        return name_of(function.func)
    raise TypeError(
        f"an instance of {type(function).__name__} has no name, so give the operation one, as in "
        'operations.operation("charge")(handler)'
    )


def plain_signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, but accepts annotations whose names are imported only for type checkers."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like `plain_signature`, without the keywords that a partial binds, so that no payload can override them."""
    signature, hidden = plain_signature(function), set[str]()
    while (bound := _partial_in(function)) is not None:
        hidden.update(bound.keywords)
        function = bound.func
    return signature.replace(parameters=[each for each in signature.parameters.values() if each.name not in hidden])


def hints_of(function: Callable[..., Any], *, include_extras: bool = False) -> dict[str, Any]:
    """Like `type_hints`, also for a partial and for a callable object."""
    if (bound := _partial_in(function)) is not None:
        return hints_of(bound.func, include_extras=include_extras)
    if (method := _call_method_of(function)) is not None:
        return _hints_of_object(function, method, include_extras)
    try:
        return type_hints(function, include_extras=include_extras)
    except NameError as error:
        raise NameError(
            f"cannot evaluate the annotations of {getattr(function, '__qualname__', function)}: {error}. Outlast reads"
            " them at run time, so define or import that name at the top of the module, outside `if TYPE_CHECKING:`"
        ) from error


def _hints_of_object(function: Callable[..., Any], method: FunctionType, include_extras: bool) -> dict[str, Any]:
    """The annotations of an object's `__call__` method, and those of the object itself, such as a wrapper's."""
    own = None
    with suppress(TypeError, NameError):  # most objects have no annotations to read
        own = type_hints(function, include_extras=include_extras)
    try:
        return (own or {}) | hints_of(method, include_extras=include_extras)
    except NameError:
        # Version 0.2.0 read only the object's annotations. They suffice if no field of the payload needs the method's.
        fields = list(plain_signature(function).parameters)[1:]
        if own is None or not {*fields} <= {*own, "done"}:
            raise
        return own


def _call_method_of(function: Callable[..., Any]) -> FunctionType | None:
    """The `__call__` method that gives `function` its signature. None if an object poses as another function."""
    inner = inspect.unwrap(function)
    method = inspect.getattr_static(type(inner), "__call__", None)
    if type(method) is not FunctionType or "__annotations__" in getattr(inner, "__dict__", ()):
        return None
    parameters = list(plain_signature(method).parameters)[1:]
    return method if parameters == list(plain_signature(function).parameters) else None


def is_decorated(function: Callable[..., Any]) -> bool:
    """Whether a wrapper stands between the caller and `function`, and so could replace its arguments."""
    return bool(_decorators_of(function))


def has_only_decorators_of(function: Callable[..., Any], other: Callable[..., Any]) -> bool:
    """Whether `function` is decorated, and `other` has each of its decorators too."""
    own = _decorators_of(function)
    return bool(own) and own <= _decorators_of(other)


def _decorators_of(function: Callable[..., Any]) -> set[object]:
    """All wrappers that one decorator makes have the same code, or the same class."""
    return {
        layer.__code__ if type(layer) is FunctionType else type(layer)
        for layer in layers_of(function)
        if inspect.getattr_static(layer, "__wrapped__", None) is not None
    }


def warn_if_decorated_later(function: Callable[..., Any]) -> None:
    """Logs a warning if a decorator stands above the one that has registered `function`, and so is never called.

    The evidence is what the module has stored under the function's name, so call this once the module is imported.
    """
    inner = inspect.unwrap(function)
    if type(inner) is not FunctionType:
        return
    layers = layers_of(inner.__globals__.get(inner.__name__))
    outer = next((layers[:index] for index, layer in enumerate(layers) if layer is function), [])
    # A function that is registered twice is copied, and the copy has the same code.
    if any(
        type(layer) is not FunctionType or layer.__code__ is not getattr(function, "__code__", 0) for layer in outer
    ):
        _log.warning(
            "%s.%s has a decorator above the one that registers it, so the participant runs the function without that"
            " decorator. To apply it, move it below the registering decorator",
            inner.__module__,
            inner.__name__,
        )
