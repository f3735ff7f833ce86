"""Keeps the decorator `transaction.atomic` on a service's function from rolling back its work unnoticed."""

import inspect
from collections.abc import Callable
from functools import partial, update_wrapper, wraps
from types import CellType, FunctionType, MethodType
from typing import Any, cast

from django.db import DEFAULT_DB_ALIAS, transaction
from django.utils.decorators import method_decorator


def without_atomic(function: Callable[..., Any], alias: str, *, is_outermost: bool = True) -> Callable[..., Any]:
    """Removes the decorator `transaction.atomic` for the database `alias`, because the branch takes its place.

    The decorator would set a savepoint. After `set_rollback(True)` or a caught error, Django would roll back to that
    savepoint and return normally, so the branch would report success without any of its work. A decorator that retries
    or catches errors relies on the savepoint, so an `atomic` beneath another decorator becomes `_strict_atomic`.
    """
    if type(function) is partial:
        rebuilt = partial(without_atomic(function.func, alias), *function.args, **function.keywords)
        vars(rebuilt).update(vars(function))
        return rebuilt
    if isinstance(function, MethodType):
        return MethodType(without_atomic(function.__func__, alias), function.__self__)
    code = getattr(function, "__code__", None)
    if code is method_decorator(transaction.atomic)(print).__code__:
        variables = inspect.getclosurevars(function).nonlocals
        kept = []
        for decorator in reversed(variables["decorators"]):
            if not _is_atomic(decorator, alias):
                kept.append(decorator)
                is_outermost = False
            elif not is_outermost:
                kept.append(partial(_strict_atomic, alias=alias))
        method = without_atomic(variables["method"], alias, is_outermost=is_outermost)
        return cast("Callable[..., Any]", method_decorator(kept)(method))
    if code is not transaction.atomic(print).__code__:
        return _beneath_decorator(function, alias)
    variables = inspect.getclosurevars(function).nonlocals
    if not _is_atomic(variables.get("self"), alias):
        return function
    inner = without_atomic(variables["func"], alias)
    return inner if is_outermost else _strict_atomic(inner, alias)


def _beneath_decorator(wrapper: Callable[..., Any], alias: str) -> Callable[..., Any]:
    """Returns a copy of a decorator's wrapper function that calls `_strict_atomic` in place of `atomic`."""
    wrapped = getattr(wrapper, "__wrapped__", None)
    if type(wrapper) is not FunctionType or type(wrapped) is not FunctionType:
        return wrapper
    if (strict := without_atomic(wrapped, alias, is_outermost=False)) is wrapped:
        return wrapper
    closure = tuple(CellType(strict) if _holds(cell, wrapped) else cell for cell in wrapper.__closure__ or ())
    copy = FunctionType(wrapper.__code__, wrapper.__globals__, None, wrapper.__defaults__, closure)
    copy.__kwdefaults__ = wrapper.__kwdefaults__
    update_wrapper(copy, wrapper)
    vars(copy)["__wrapped__"] = wrapped
    return copy


def _holds(cell: CellType, value: object) -> bool:
    try:
        return cell.cell_contents is value
    except ValueError:  # the variable has not been assigned
        return False


def _strict_atomic(function: Callable[..., Any], alias: str) -> Callable[..., Any]:
    """Like the decorator `transaction.atomic`, but a rollback without an exception fails the whole branch."""

    @wraps(function)
    def run(*arguments: Any, **options: Any) -> Any:
        with transaction.atomic(alias):
            result = function(*arguments, **options)
            is_lost = transaction.get_rollback(alias)
        if is_lost:
            transaction.set_rollback(True, alias)  # not an exception, which the decorator above might swallow
        return result

    return run


def _is_atomic(decorator: Any, alias: str) -> bool:
    block = transaction.atomic() if decorator is transaction.atomic else decorator
    return isinstance(block, transaction.Atomic) and (block.using or DEFAULT_DB_ALIAS) == alias and not block.durable
