"""Wraps methods of other libraries without disturbing the instrumentation that tracers have added."""

from collections.abc import Callable
from inspect import getattr_static
from types import ModuleType
from typing import Any

Method = Callable[..., Any]


def wrap_method(owner: type | ModuleType, name: str, wrap: Callable[[Method], Method]) -> None:
    """Replaces a method or function of `owner` with `wrap(method)`, for the rest of the process.

    OpenTelemetry and other tracers patch methods with `wrapt`, and can remove a patch only while it is the outermost.
    So the new wrapper goes beneath theirs.
    """
    method = getattr_static(owner, name)
    if not _is_wrapt_proxy(method):
        setattr(owner, name, wrap(method))
        return
    while _is_wrapt_proxy(method.__wrapped__):
        method = method.__wrapped__
    method.__wrapped__ = wrap(method.__wrapped__)


def beneath_tracers(method: Any) -> Any:
    """The method that `wrap_method` would wrap."""
    while _is_wrapt_proxy(method):
        method = method.__wrapped__
    return method


def _is_wrapt_proxy(method: object) -> bool:
    return hasattr(method, "_self_wrapper")
