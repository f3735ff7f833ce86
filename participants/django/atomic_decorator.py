"""Keeps the decorator `transaction.atomic` on a service's function from rolling back its work unnoticed.

Inside a branch, the decorator sets a savepoint. After `set_rollback(True)` or a caught error, Django rolls back to that
savepoint and returns normally, so the branch would report success without any of its work.

If `atomic` is the outermost decorator, it is removed, and the branch takes its place. Beneath another decorator it must
stay, because a decorator that retries or catches errors relies on the savepoint. There it becomes a `StrictAtomic`.
"""

import copy
import inspect
from collections.abc import Callable, Iterator
from functools import partial
from itertools import dropwhile
from types import CellType, FunctionType, MethodType, TracebackType
from typing import Any, cast

from django.db import DEFAULT_DB_ALIAS, transaction
from django.utils.decorators import method_decorator


class StrictAtomic(transaction.Atomic):  # type: ignore[misc]  # Django has no type hints
    """An `atomic` that fails the whole branch if it rolls back without an exception.

    It does so only in a branch that runs the decorated function itself. A view, or another operation that calls the
    function as a helper, gets Django's usual behavior.
    """

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        connection = transaction.get_connection(self.using)
        is_lost = kind is None and connection.needs_rollback
        super().__exit__(kind, error, traceback)
        is_recursive = self in connection.atomic_blocks
        if is_lost and not is_recursive and self in getattr(connection, "outlast_strict_blocks", ()):
            connection.set_rollback(True)  # not an exception, which the decorator above might swallow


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


def make_strict(function: Callable[..., Any], alias: str) -> frozenset[StrictAtomic]:
    """Replaces each `atomic` for `alias` among the function's decorators with a `StrictAtomic`, and returns those.

    The replacement is made in place, because a decorator above it may be an object that cannot be copied.
    """
    found: set[StrictAtomic] = set()

    def replaced(decorator: Any) -> Any:
        if (block := _atomic_of(decorator, alias)) is None:
            return decorator
        if not isinstance(block, StrictAtomic):
            block, kind = copy.copy(block), type(block)  # other functions may share the original
            block.__class__ = (
                StrictAtomic if kind is transaction.Atomic else type(kind.__name__, (kind, StrictAtomic), {})
            )
        found.add(block)
        return block

    for layer in _layers(function):
        if cells := _closure_of(layer, method_decorator(transaction.atomic)):
            cells["decorators"].cell_contents = [replaced(each) for each in cells["decorators"].cell_contents]
        elif cells := _closure_of(layer, transaction.atomic):
            cells["self"].cell_contents = replaced(cells["self"].cell_contents)
    return frozenset(found)


def _layers(function: Any) -> Iterator[Any]:
    """The function, and everything that it wraps."""
    yield function
    if type(function) is partial:
        yield from _layers(function.func)
    elif type(function) is MethodType:
        yield from _layers(function.__func__)
    elif cells := _closure_of(function, transaction.atomic):
        yield from _layers(cells["func"].cell_contents)  # a later `wraps` may have overwritten `__wrapped__`
    elif hasattr(function, "__wrapped__"):
        yield from _layers(function.__wrapped__)
    if inspect.isfunction(method := inspect.getattr_static(type(function), "__call__", None)):
        yield from _layers(method)


def _closure_of(function: Any, decorator: Callable[..., Any]) -> dict[str, CellType]:
    """The variables that `function` closes over, if `decorator` has made it. Otherwise an empty dict."""
    # Not `isinstance`: a proxy such as wrapt's claims the class and the code of the function that it wraps.
    if type(function) is not FunctionType or function.__code__ is not decorator(print).__code__:
        return {}
    return dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))


def _atomic_of(decorator: Any, alias: str) -> Any:
    """The `Atomic` object of a decorator that sets a savepoint in the database `alias`, or None."""
    block = transaction.atomic() if decorator is transaction.atomic else decorator
    if isinstance(block, transaction.Atomic) and (block.using or DEFAULT_DB_ALIAS) == alias and not block.durable:
        return block
    return None


def _is_removable(decorator: Any, alias: str) -> bool:
    """An application's own subclass of `Atomic` must stay, because it may do more, such as taking a lock."""
    return type(_atomic_of(decorator, alias)) in (transaction.Atomic, StrictAtomic)
