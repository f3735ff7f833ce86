"""Carries an application's context variables, such as its current tenant or language, over to its commit hooks."""

from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from typing import Any

from asgiref.sync import AsyncToSync, SyncToAsync, _restore_context


def application_context() -> dict[ContextVar[Any], Any]:
    """Returns the current context variables, except those that tie code to the running call or to its thread."""
    of_thread = (SyncToAsync.thread_sensitive_context, SyncToAsync.deadlock_context)
    return {
        variable: value
        for variable, value in copy_context().items()
        if not variable.name.startswith("outlast_") and variable not in of_thread
    }


def has_changed_since(earlier: dict[ContextVar[Any], Any]) -> bool:
    """Whether the application has set a variable since `application_context` returned `earlier`."""

    def content(variable: ContextVar[Any], value: object) -> object:
        # asgiref wraps the data of a `Local` anew whenever it moves to another thread.
        return getattr(value, "data", value) if variable.name == "asgiref.local" else value

    now = application_context()
    return any(content(each, earlier.get(each)) is not content(each, value) for each, value in now.items())


def in_current_context(function: Callable[[], object]) -> Callable[[], object]:
    """Returns a function that calls `function` with the values that the application's variables have now."""
    context = Context()
    for variable, value in application_context().items():
        context.run(variable.set, value)

    def call() -> object:
        _restore_context(context)  # `Context.run` would hide the values of asgiref's `Local` from another thread
        if hasattr(AsyncToSync.executors, "current"):
            del AsyncToSync.executors.current  # that executor has ended with the function
        return function()

    return lambda: copy_context().run(call)
