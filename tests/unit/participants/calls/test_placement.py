"""A plain function runs in a thread, unless it is async code in disguise."""

import asyncio
import time
from asyncio import gather
from collections.abc import Awaitable
from functools import partial, wraps
from unittest import mock

import pytest

from outlast.participants.calls.placement import in_thread, placement_of
from outlast.participants.calls.thread_pool import ThreadPool
from outlast.participants.postgres import PostgresBranch, SyncPostgresBranch

queue = asyncio.Queue()
cloud_tasks = mock.Mock()


class Lazy:
    """Like Django's `settings`, which must not be evaluated early."""

    def __getattribute__(self, name):
        raise AssertionError(f"{name} was evaluated")


async def coroutine(branch): ...


def blocking(branch):
    time.sleep(1)


def decorated(function):
    @wraps(function)
    def wrapper(*arguments):
        return function(*arguments)

    return wrapper


def annotated_as_async(branch: PostgresBranch): ...


def annotated_as_sync(branch: SyncPostgresBranch):
    cloud_tasks.submit(coroutine)


def promises_an_awaitable(branch) -> Awaitable[int]: ...


def notifies(branch):
    queue.put_nowait(branch.gid)


def defines_a_coroutine(branch):
    async def inner(): ...

    return inner()


def recursive(branch):
    return recursive(branch)


def using(lazy):
    return lambda _branch: lazy.DEBUG


class Service:
    async def __call__(self, branch): ...

    async def load(self): ...

    def delegates(self, branch):
        return self.load()

    def blocks(self, branch):
        return blocking(branch)


def on_loop(function):
    placement = placement_of(function, ThreadPool("unused", 1))
    return placement is None or placement.on_loop


@pytest.mark.parametrize(
    "function",
    [
        coroutine,
        decorated(decorated(coroutine)),
        partial(decorated(coroutine)),
        Service(),
        Service().delegates,
        promises_an_awaitable,
        defines_a_coroutine,
        notifies,
        decorated(notifies),
        lambda branch: [notifies(each) for each in branch],
        lambda branch: gather(branch.execute("")),
        lambda branch: asyncio.wait_for(branch.execute(""), 1),
        lambda _branch: asyncio.get_running_loop().run_in_executor(None, print),
    ],
)
def test_async_code_stays_on_the_loop(function):
    assert on_loop(function)


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("lazy import asyncio\ndef work(branch): return asyncio.gather(branch.execute(''))", True),
        ("lazy from asyncio import gather\ndef work(branch): return gather(branch.execute(''))", True),
        ("lazy import not_installed\ndef work(branch): return branch or not_installed", False),
        ("def work(branch: Undefined): return branch.execute('')", False),
    ],
)
def test_names_may_be_imported_lazily_or_only_for_type_checkers(source, expected):
    exec(source, names := {})
    assert on_loop(names["work"]) is expected


@pytest.mark.parametrize(
    "function",
    [
        blocking,
        decorated(blocking),
        partial(blocking),
        Service().blocks,
        annotated_as_async,
        annotated_as_sync,
        recursive,
        using(Lazy()),
        in_thread(decorated(coroutine)),
        lambda branch: cloud_tasks.create_task(branch.gid),
        lambda branch: asyncio.run(coroutine(branch.gid)),
        lambda branch: branch.run(coroutine),
        lambda _branch: cloud_tasks.loop.call_soon_threadsafe(queue.put_nowait, 1),
    ],
)
def test_synchronous_code_gets_a_thread(function):
    assert not on_loop(function)
