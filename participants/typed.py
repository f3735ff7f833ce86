"""Connects a registered function to typed calls: its `call`, `undo`, `confirm` and `cancel`, and their types."""

import inspect
import typing
import weakref
from collections.abc import Callable, Coroutine
from functools import partial, update_wrapper
from types import FrameType, FunctionType
from typing import Any, Concatenate, Protocol, overload

from outlast.coordinator.client.discarded_calls import watch_call
from outlast.coordinator.client.interface import Declaration
from outlast.coordinator.reading.annotations import alternatives, bare_types, is_pydantic_field

from .calls.dropped import UNSENT_CALL
from .calls.running import current_call
from .calls.started import Started
from .calls.wrappers import hints_of, signature_of


class Operation[B, **P, T, R](Protocol):
    """A registered function, as type checkers see it. At run time it is still the function itself.

    The type parameters are the branch, the other parameters, the function's return type, and the result's type.
    """

    __name__: str

    def __call__(self, branch: B, /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Runs the function directly."""

    @property
    def call(self) -> Declaration[P, R]:
        """Builds a branch or a saga step that runs the operation: `reserve.call(sku="tea", quantity=1)`."""

    def undo[F: Callable[..., Any]](self, function: F, /) -> F:
        """Registers the decorated function as the operation's compensation."""

    def confirm[F: Callable[..., Any]](self, function: F, /) -> F:
        """Registers the decorated function to confirm the operation's reservation."""

    def cancel[F: Callable[..., Any]](self, function: F, /) -> F:
        """Registers the decorated function to cancel the operation's reservation."""


class OperationDecorator(Protocol):
    """What `Operations.operation` returns when it is given a name or options."""

    @overload
    def __call__[B, **P, R](
        self, function: Callable[Concatenate[B, P], Coroutine[Any, Any, R]], /
    ) -> Operation[B, P, Coroutine[Any, Any, R], R]: ...
    @overload
    def __call__[B, **P, R](self, function: Callable[Concatenate[B, P], R], /) -> Operation[B, P, R, R]: ...


class ImplementationDecorator[**P, R](Protocol):
    """What `Operations.implement` returns."""

    def __call__[B, T](self, function: Callable[Concatenate[B, P], T], /) -> Operation[B, P, T, R]:
        """Registers the function."""


class _TypedCall(Declaration[..., Any]):
    """An operation's `call` attribute. The name suggests that it runs the operation, but it only builds a branch."""

    def _watch(self, request: Any, caller: FrameType) -> None:
        report = None
        if (call := current_call.get()) is not None:
            call.latest_request = weakref.ref(request)
            report = partial(call.alarm, f"discarded the result of {UNSENT_CALL}", is_loss=True, fails_rehearsal=False)
        watch_call(request, self.name, caller, report)


def declaration_of(participant: str, name: str, function: Callable[..., Any]) -> Declaration[..., Any]:
    """The operation `function` as a caller sees it."""
    signature, hints = signature_of(function), hints_of(function, include_extras=True)
    if Started in (returns := alternatives(hints.get("return", Any))):
        # The result of a started step is whatever completes it.
        others = tuple(each for each in returns if each is not Started)
        hints["return"] = Any if others in ((), (type(None),)) else typing.Union[others]  # noqa: UP007
    signature = signature.replace(parameters=[*signature.parameters.values()][1:])
    return _TypedCall(participant, name, signature, hints)


def require_match(declared: Declaration[..., Any], function: Callable[..., Any]) -> None:
    """Raises `TypeError` unless `function` accepts every call of `declared`, and returns the declared type."""
    actual = declaration_of(declared.participant, declared.name, function)
    what = f"operation {declared.name!r} does not match its declaration"
    for name in declared.signature.parameters:
        if name not in actual.signature.parameters:
            raise TypeError(f"{what}: it has no parameter {name!r} after the branch")
    for name, parameter in actual.signature.parameters.items():
        other = declared.signature.parameters.get(name)
        if parameter.default is parameter.empty and (other is None or other.default is not other.empty):
            raise TypeError(f"{what}: callers may omit {name!r}, so it needs a default")
        if other is not None and (promised := _default_of(other)) is not ... and _default_of(parameter) != promised:
            raise TypeError(f"{what}: the declared default of {name!r} is {promised!r}, not {parameter.default!r}")
    for name in (*declared.signature.parameters, "return"):
        wanted, found = declared.hints.get(name, Any), actual.hints.get(name, Any)
        if Any not in (wanted, found) and bare_types(wanted) != bare_types(found) and wanted != found:
            raise TypeError(f"{what}: {name!r} is declared as {wanted}, but annotated as {found}")


def _default_of(parameter: inspect.Parameter) -> Any:
    """The constant default of a parameter, or `...` if it has none."""
    default = parameter.default
    if is_pydantic_field(default):
        if default.default_factory in (list, dict, set, tuple):
            return default.default_factory()
        return ... if default.is_required() or default.default_factory is not None else default.default
    return ... if default is parameter.empty or type(default) is object else default


def with_attributes(function: Any, **attributes: Any) -> Any:
    """Gives `function` the attributes of an `Operation`. Other callables, such as methods, are returned unchanged."""
    if not isinstance(function, FunctionType):
        return function
    if isinstance(getattr(function, "call", None), Declaration):
        function = _copy(function)  # it is registered twice, and its attributes belong to the first registration
    elif not attributes.keys().isdisjoint(vars(function)):
        return function  # the application uses one of these names itself
    vars(function).update(attributes)
    return function


def _copy(function: FunctionType) -> Any:
    copy = FunctionType(function.__code__, function.__globals__, None, function.__defaults__, function.__closure__)
    copy.__kwdefaults__ = function.__kwdefaults__
    return update_wrapper(copy, function)
