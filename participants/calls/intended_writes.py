"""`outside_branch`, with which a function declares that it writes through another connection on purpose."""

from collections.abc import Callable
from contextvars import ContextVar, Token
from functools import wraps
from inspect import iscoroutinefunction
from typing import Any, Final, TypeVar, cast

_F = TypeVar("_F", bound=Callable[..., Any])

is_intended: Final = ContextVar("outlast_outside_branch", default=False)
"""Whether the running code is in an `outside_branch` block."""


class _Block:
    """What `outside_branch` returns."""

    def __init__(self) -> None:
        self._tokens: list[Token[bool]] = []

    def __enter__(self) -> None:
        self._tokens.append(is_intended.set(True))

    def __exit__(self, *_error: object) -> None:
        is_intended.reset(self._tokens.pop())

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(self, *_error: object) -> None:
        self.__exit__()

    def __call__(self, function: _F) -> _F:
        @wraps(function)
        def run(*arguments: Any, **options: Any) -> Any:
            with _Block():
                return function(*arguments, **options)

        @wraps(function)
        async def run_async(*arguments: Any, **options: Any) -> Any:
            with _Block():
                return await function(*arguments, **options)

        return cast("_F", run_async if iscoroutinefunction(function) else run)


def outside_branch() -> _Block:
    """Declares that writes through other connections are intended. Use it in `with` or `async with`, or as a decorator.

    The participant neither refuses nor reports those writes. They survive an abort, and run again if the function is
    retried, so they must be idempotent. This opens no connection: statements on `branch` stay in the branch.
    """
    return _Block()
