"""Decides whether a plain function runs in a thread or on the event loop.

A plain function normally runs in a thread. But it can also be async code in disguise: a decorator's wrapper around a
coroutine function, or a function that returns `asyncio.gather(...)`. Such a function needs the running loop, and a
branch whose methods return coroutines. The first rule that applies decides:

    the function                                                          runs
    is marked with `in_thread`                                            in a thread
    wraps a coroutine function                                            on the loop
    annotates its branch as a `SyncBranch`                                in a thread
    annotates its result as an awaitable                                  on the loop
    runs coroutines itself, as with `asyncio.run` or `branch.run`         in a thread
    names a coroutine function, or a part of asyncio that needs the loop  on the loop
    does none of these                                                    in a thread

The last rules read the bytecode of the function, of its wrappers, and of the helpers that it calls in its own module.
What they miss is handled when the function runs (see `threaded`).
"""

import asyncio
import dis
import inspect
import typing
from collections.abc import Awaitable, Callable, Iterator
from functools import cached_property
from itertools import pairwise
from types import CodeType, FunctionType, MethodType
from typing import Any, Final

from .lazy_imports import global_value
from .sync_branch import SyncBranch
from .thread_pool import ThreadPool
from .wrappers import hints_of, layers_of, plain_signature

_MARK: Final = "_outlast_in_thread"

_RUNS_COROUTINES: Final = frozenset(
    {"async_to_sync", "call_soon_threadsafe", "from_thread", "run_coroutine_threadsafe", "run_until_complete"}
)
"""The names with which synchronous code reaches an event loop, besides `_STARTS_A_LOOP`."""

_STARTS_A_LOOP: Final = (asyncio.run, asyncio.Runner, asyncio.new_event_loop)

_NEEDS_THE_LOOP: Final = (
    asyncio.as_completed,
    asyncio.create_task,
    asyncio.current_task,
    asyncio.ensure_future,
    asyncio.Future,
    asyncio.gather,
    asyncio.get_event_loop,
    asyncio.get_running_loop,
    asyncio.shield,
    asyncio.Task,
    asyncio.wrap_future,
)

_NOT_THREAD_SAFE: Final = (
    asyncio.AbstractEventLoop,
    asyncio.Condition,
    asyncio.Event,
    asyncio.Future,
    asyncio.Lock,
    asyncio.Queue,
    asyncio.Semaphore,
    asyncio.TaskGroup,
)


def in_thread[F: Callable[..., Any]](function: F) -> F:
    """Marks a plain function, typically a library's wrapper, that must run in a thread whatever it wraps or names."""
    setattr(function, _MARK, True)
    return function


class Placement:
    """Where one plain function runs. The decision waits for the first call, when the function's module is complete."""

    def __init__(self, function: Callable[..., Any], threads: ThreadPool) -> None:
        self._layers, self.threads = layers_of(function), threads
        self._function = function

    @cached_property
    def on_loop(self) -> bool:
        """Whether the function runs on the event loop. It is also set if a call in a thread turns out to need one."""
        if self.is_declared:
            return False
        if any(map(inspect.iscoroutinefunction, self._layers)) or _is_a(self._hints.get("return"), Awaitable):
            return True
        code = _Code()
        owner = next((layer.__self__ for layer in self._layers if type(layer) is MethodType), None)
        for layer in self._layers:
            code.read(layer, owner)
        return code.needs_the_loop and not code.runs_coroutines

    @cached_property
    def is_declared(self) -> bool:
        """Whether the application has asked for a thread, with `in_thread` or with the annotation of the branch."""
        if any(inspect.getattr_static(layer, _MARK, False) for layer in self._layers):
            return True
        first = next(iter(plain_signature(self._function).parameters), "")
        return _is_a(self._hints.get(first), SyncBranch) and not any(map(inspect.iscoroutinefunction, self._layers))

    @cached_property
    def _hints(self) -> dict[str, Any]:
        try:
            return hints_of(self._function)
        except NameError, TypeError:  # only the annotations of registered operations must be resolvable
            return {}


def placement_of(function: Callable[..., Any], threads: ThreadPool) -> Placement | None:
    """Returns None for a coroutine function, which always runs on the loop."""
    return None if inspect.iscoroutinefunction(function) else Placement(function, threads)


def _is_a(hint: object, kind: type) -> bool:
    origin = typing.get_origin(hint) or hint
    return isinstance(origin, type) and issubclass(origin, kind)


class _Code:
    """What a group of functions refers to."""

    def __init__(self) -> None:
        self.needs_the_loop = self.runs_coroutines = False
        self._seen: set[FunctionType] = set()

    def read(self, function: object, owner: object = None) -> None:
        """Examines a function, those in its closure, and those that it names in its own module. owner: its `self`."""
        if type(function) is not FunctionType or function in self._seen:
            return
        self._seen.add(function)
        if inspect.iscoroutinefunction(function):
            self.needs_the_loop = True
            return
        closure = _closure(function)
        variables = {"self": owner} | closure
        for code in _plain_code(function.__code__):
            self.needs_the_loop |= any(map(_is_coroutine, code.co_consts))
            self.runs_coroutines |= not _RUNS_COROUTINES.isdisjoint(code.co_names)
            self.runs_coroutines |= _calls_run_of_branch(code)
            for value in _named_values(code, function.__globals__, variables):
                self.runs_coroutines |= any(value is each for each in _STARTS_A_LOOP)
                self.needs_the_loop |= any(value is each for each in _NEEDS_THE_LOOP)
                self.needs_the_loop |= issubclass(type(value), _NOT_THREAD_SAFE)
                enclosed = any(value is each for each in closure.values())
                for layer in layers_of(value):
                    if type(layer) is FunctionType and (
                        enclosed or layer.__globals__ is function.__globals__ or inspect.iscoroutinefunction(layer)
                    ):
                        self.read(layer, owner if type(value) is FunctionType else None)


def _calls_run_of_branch(code: CodeType) -> bool:
    return any(
        "LOAD_" in first.opname and first.argval == "branch" and second.argval == "run"
        for first, second in pairwise(dis.get_instructions(code))
    )


def _is_coroutine(constant: object) -> bool:
    return isinstance(constant, CodeType) and bool(constant.co_flags & inspect.CO_COROUTINE)


def _plain_code(code: CodeType) -> Iterator[CodeType]:
    """Yields `code`, and the lambdas, comprehensions and plain functions inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType) and not _is_coroutine(constant):
            yield from _plain_code(constant)


def _closure(function: FunctionType) -> dict[str, Any]:
    values = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            values[name] = cell.cell_contents
        except ValueError:  # the variable has no value yet
            continue
    return values


def _named_values(code: CodeType, module: dict[str, Any], variables: dict[str, Any]) -> Iterator[object]:
    """Yields the values of the global and enclosed variables that `code` reads, and of their attributes."""
    value: object = None
    for instruction in dis.get_instructions(code):
        match instruction.opname:
            case "LOAD_GLOBAL":
                value = global_value(module, instruction.argval)
            case "LOAD_DEREF":
                value = variables.get(instruction.argval)
            case name if "LOAD_FAST" in name:  # one instruction can name two variables
                last = instruction.argval[-1] if isinstance(instruction.argval, tuple) else instruction.argval
                value = variables.get(last)
            case "LOAD_ATTR" if value is not None:
                value = inspect.getattr_static(value, instruction.argval, None)
            case "EXTENDED_ARG":
                continue
            case _:
                value = None
        if value is not None:
            yield value
