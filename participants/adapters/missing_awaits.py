"""Notices a missing `await` in a method of a custom resource manager, such as `self.redis.xadd(...)`.

Such a method has no branch object through which its work must pass. So a dropped coroutine counts as the method's work
if it holds the manager, one of the manager's attributes, one of the arguments, or a global object that the method
names. Any other one only raises an alarm, because a method that fails is retried, and may never succeed.
"""

import inspect
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from types import FunctionType, ModuleType
from typing import Any, Final

from ..calls.dropped import is_collected, of_unknown_origin, on_dropped_coroutine
from ..calls.references import holds
from ..calls.running import RunningCall

_VALUES: Final = (type(None), int, float, str, bytes, type, FunctionType, ModuleType)
"""Unrelated code can hold the same object of one of these types."""


class _Watch:
    def __init__(self, call: RunningCall, owner: object, method: Any, arguments: Sequence[object]) -> None:
        self.call, self.owner, self.method, self.arguments = call, owner, method, arguments
        self.mistake: str | None = None
        self.is_over = False

    def notice(self, coroutine: Coroutine[Any, Any, Any]) -> bool:
        if self.is_over or self.call.restarts:
            return self.call.restarts
        what = f"called {getattr(coroutine, '__qualname__', coroutine)}() without await, so it did not run"
        own = (self.owner, *self.arguments, *_attributes_of(self.owner), *_globals_of(self.method))
        # A Redis pipeline does not refer to the client that created it, but the two share a pool.
        pools = [inspect.getattr_static(each, "connection_pool", None) for each in own]
        is_work = holds(coroutine, [each for each in (*own, *pools) if not isinstance(each, _VALUES)])
        if is_collected():  # it may be left over from another call, so this call must not fail
            if is_work:
                self.call.alarm(f"may have made {of_unknown_origin(coroutine)}")
            return False
        if is_work:
            self.mistake = self.mistake or what
            return True
        self.call.alarm(what, is_loss=True)
        return False


def _attributes_of(owner: object) -> list[object]:
    namespaces = [getattr(each, "__dict__", {}) for each in (owner, *type(owner).__mro__)]
    return [value for namespace in namespaces for name, value in namespace.items() if not name.startswith("__")]


def _globals_of(method: Any) -> list[object]:
    function = inspect.unwrap(getattr(method, "__func__", method))
    if not isinstance(function, FunctionType):
        return []
    return [function.__globals__.get(name) for name in function.__code__.co_names]


_watch: Final[ContextVar[_Watch | None]] = ContextVar("outlast_method_watch", default=None)


@contextmanager
def require_awaits(call: RunningCall, owner: object, method: object, arguments: Sequence[object]) -> Iterator[None]:
    """Raises `RuntimeError` if the block, which calls `method` of `owner`, ends normally but has dropped its work."""
    on_dropped_coroutine(_notice)
    watch = _Watch(call, owner, method, arguments)
    token = _watch.set(watch)
    try:
        yield
    finally:
        watch.is_over = True
        _watch.reset(token)
    if watch.mistake is not None:
        # Not `Refuse`, which would claim that the method has had no effect.
        raise RuntimeError(f"{call.name} {watch.mistake}: await it, in an `async def`")


def _notice(coroutine: Coroutine[Any, Any, Any]) -> bool:
    watch = _watch.get()
    return watch is not None and watch.notice(coroutine)
