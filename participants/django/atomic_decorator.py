"""Looks through the decorators of a service's function, in particular `transaction.atomic`.

If `atomic` is the outermost decorator, it is removed, and the branch takes its place. Beneath another decorator it must
stay, because a decorator that retries or catches errors relies on its savepoint. `silent_rollbacks` watches that case.
"""

import inspect
from collections.abc import Callable
from functools import partial
from itertools import dropwhile
from types import CellType, CodeType, FunctionType, MethodType
from typing import Any, cast

from django.db import DEFAULT_DB_ALIAS, transaction
from django.utils.decorators import method_decorator


def without_atomic(function: Callable[..., Any], alias: str) -> Callable[..., Any]:
    """Removes `transaction.atomic` for the database `alias` if it is the outermost decorator."""
    if type(function) is partial:
        rebuilt = partial(without_atomic(function.func, alias), *function.args, **function.keywords)
        vars(rebuilt).update(vars(function))
        return rebuilt
    if type(function) is MethodType:
        return MethodType(without_atomic(function.__func__, alias), function.__self__)
    if cells := _closure_of(function, method_decorator(transaction.atomic)):
        kept = list(dropwhile(lambda each: _is_removable(each, alias), reversed(cells["decorators"].cell_contents)))
        method = cells["method"].cell_contents
        return cast("Callable[..., Any]", method_decorator(kept)(method)) if kept else without_atomic(method, alias)
    if (cells := _closure_of(function, transaction.atomic)) and _is_removable(cells["self"].cell_contents, alias):
        return without_atomic(cells["func"].cell_contents, alias)
    return function


def decorated_body(function: Any, *, is_decorated: bool = False) -> CodeType | None:
    """The code of the function beneath all of its decorators, or None if it has no decorator."""
    if type(function) is partial:
        return decorated_body(function.func, is_decorated=is_decorated)
    if type(function) is MethodType:
        return decorated_body(function.__func__, is_decorated=is_decorated)
    if cells := _closure_of(function, transaction.atomic):
        # A later `wraps` may have overwritten `__wrapped__`.
        return decorated_body(cells["func"].cell_contents, is_decorated=True)
    if hasattr(function, "__wrapped__"):
        return decorated_body(function.__wrapped__, is_decorated=True)
    if inspect.isfunction(method := inspect.getattr_static(type(function), "__call__", None)):
        return decorated_body(method, is_decorated=is_decorated)
    return getattr(function, "__code__", None) if is_decorated else None


def _closure_of(function: Any, decorator: Callable[..., Any]) -> dict[str, CellType]:
    """The variables that `function` closes over, if `decorator` has made it. Otherwise an empty dict."""
    # Not `isinstance`: a proxy such as wrapt's claims the class and the code of the function that it wraps.
    if type(function) is not FunctionType or function.__code__ is not decorator(print).__code__:
        return {}
    return dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))


def _is_removable(decorator: Any, alias: str) -> bool:
    """Whether the decorator only sets a savepoint in the database `alias`.

    An application's own subclass of `Atomic` must stay, because it may do more, such as taking a lock.
    """
    block = transaction.atomic() if decorator is transaction.atomic else decorator
    return type(block) is transaction.Atomic and (block.using or DEFAULT_DB_ALIAS) == alias and not block.durable
