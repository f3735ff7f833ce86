"""Declares a participant's operations, so that callers get typed calls without importing the implementation.

    stock = Interface("stock")

    @stock.declare
    def reserve(sku: str, quantity: int) -> Reserved:
        raise NotImplementedError

    tea = reserve(sku="tea", quantity=1)      # a `TypedBranch[Reserved]`; nothing has run yet
    client.submit([tea]).result(tea)

The participant registers its function with `Operations.implement(reserve)`.
"""

import inspect
import sys
from collections.abc import Callable, Mapping
from functools import cached_property
from types import FrameType
from typing import Any, overload

from ..reading.annotations import type_hints
from ..reading.conversion import Converter
from ..reading.mismatch import Mismatch
from ..reading.round_trip import written_argument
from .discarded_calls import watch_call
from .results import TypedBranch


class Declaration[**P, R]:
    """The name and signature of an operation. Calling it builds a branch, or a step for a `Saga`.

    signature: the parameters, without the branch.
    hints: the annotations of the parameters and of `return`.
    """

    def __init__(self, participant: str, name: str, signature: inspect.Signature, hints: Mapping[str, Any]) -> None:
        self.participant, self.name, self.signature, self.hints = participant, name, signature, hints

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> TypedBranch[R]:
        """Build a branch that runs the operation.

        Raises `TypeError` for a missing or unknown argument, and `ValueError` for an argument that the participant
        would refuse, or that would arrive with a different value.
        """
        try:
            arguments = self.signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            # `bind` reports a missing argument first, although a misspelled one is the likelier cause.
            unknown = next((name for name in kwargs if name not in self.signature.parameters), None)
            problem = error if unknown is None else f"got an unexpected keyword argument {unknown!r}"
            raise TypeError(f"{self.name}: {problem}") from None
        for name, value in arguments.items():
            converter = self._parameters[name]
            # A container is always copied, because a loop may change it and pass it again.
            if type(value) not in converter.unchanged or isinstance(value, dict | list):
                try:
                    arguments[name] = written_argument(converter, value)
                except Mismatch as error:
                    raise ValueError(f"argument {name}{error.path} of {self.name} {error.problem}") from error
        request: TypedBranch[R] = TypedBranch(self.participant, {"op": self.name, **arguments}, returns=self._returns)
        self._watch(request, sys._getframe(1))  # noqa: SLF001  # the documented name
        return request

    def _watch(self, request: TypedBranch[R], caller: FrameType) -> None:
        watch_call(request, self.name, caller)

    @cached_property
    def _parameters(self) -> Mapping[str, Converter]:
        return {name: Converter(self.hints.get(name, Any), lenient=True) for name in self.signature.parameters}

    @cached_property
    def _returns(self) -> Converter:
        return Converter(self.hints.get("return", Any), lenient=True)

    def __repr__(self) -> str:
        return f"<operation {self.name}{self.signature}>"


class Interface:
    """The operations of the participant that is registered as `participant`, as its callers see them."""

    def __init__(self, participant: str) -> None:
        self.participant = participant

    @overload
    def declare[**P, R](self, name: str, /) -> Callable[[Callable[P, R]], Declaration[P, R]]: ...
    @overload
    def declare[**P, R](self, function: Callable[P, R], /) -> Declaration[P, R]: ...
    def declare(self, named: str | Callable[..., Any], /) -> Any:
        """Declare an operation with the decorated function's signature. The function's body never runs.

        The operation has the function's name, unless you pass another: `@stock.declare("reserve.v2")`.
        """
        if isinstance(named, str):
            return lambda function: self._declaration(named, function)
        return self._declaration(named.__name__, named)

    def _declaration(self, name: str, function: Callable[..., Any]) -> Declaration[..., Any]:
        if inspect.iscoroutinefunction(function):
            raise TypeError(f"declare {name!r} with `def`, even if its implementation is `async def`")
        hints = type_hints(function, include_extras=True)
        return Declaration(self.participant, name, inspect.signature(function), hints)
