"""`SyncClient`: the client for programs without an event loop, such as views of Django and Flask.

    client = SyncClient(["http://127.0.0.1:7001", "http://127.0.0.1:7002", "http://127.0.0.1:7003"])

    def buy(request):
        txn = client.submit([Branch("inventory", {"op": "reserve", "sku": "tea", "quantity": 1})])

It runs a `Client` in a background thread, which starts on the first call. All threads of a process therefore share
connections, the retry budget and knowledge of overload, just as the tasks of an asynchronous program do.

Web servers often load an application once and then fork their workers. A child has none of its parent's threads, so it
creates a new client. It must not touch the inherited one, because both processes share the same connections and epoll
instance. A fork is detected by the process id, because servers that fork in C, such as uWSGI, skip Python's fork hooks.
"""

import asyncio
import logging
import os
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import partial, wraps
from types import TracebackType
from typing import Any, Concatenate, Final, Self

from .client import Client
from .ignored_aborts import check_returned_abort
from .loops import loop_beside
from .results import TransactionResult
from .retries import Retries
from .sync_transaction import SyncTransaction, block
from .transaction import Until

_log = logging.getLogger(__name__)

_CLOSE_WITHIN_S: Final = 5.0
"""How long an exiting program waits for connections to close."""


class _Worker:
    """A `Client` and the background event loop that it runs in."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self._beside = loop_beside()
        self._lock = threading.RLock()  # a signal handler may use or close the client in the middle of a call
        self._is_over = False
        # Do not wait for this: the caller holds a lock, which other greenlets in the same thread may want. All calls
        # are scheduled after it anyway.
        asyncio.run_coroutine_threadsafe(client.__aenter__(), self._beside.loop)

    def wait_for[T](self, work: Coroutine[Any, Any, T], within_s: float | None = None, *, is_last: bool = False) -> T:
        """Run `work` and return its result. Interrupting the caller cancels the work.

        is_last: reject any later work, because the loop stops afterwards and its callers would wait forever.
        """
        if self._beside.is_here:
            # Waiting here would stop the loop, and with it every thread's calls.
            work.close()
            raise RuntimeError(
                "a transaction's block was abandoned and then garbage-collected, so the transaction aborts at its "
                "deadline: finish or close every generator that yields inside client.transaction()"
            )
        with self._lock:
            if self._is_over:
                work.close()
                raise RuntimeError("this client is closed")
            self._is_over |= is_last
            wait = self._beside.begin(work)
        return wait(within_s)

    def close(self) -> None:
        """Closes the connections, and ends the thread."""
        if self._beside.is_here:
            # The garbage collector, which can run in any thread, is finalizing the client in the loop's own thread.
            loop = self._beside.loop
            self._last = loop.create_task(self._end())
            self._last.add_done_callback(lambda _: loop.stop())
            return
        try:
            self.wait_for(self._end(), _CLOSE_WITHIN_S, is_last=True)
        except TimeoutError:
            _log.warning("the connections were not closed cleanly within %g s", _CLOSE_WITHIN_S)
        self._beside.end()

    async def _end(self) -> None:
        """Close the client, and cancel the calls that other threads have in progress."""
        await self.client.close()
        calls = asyncio.all_tasks() - {asyncio.current_task()}
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)

    def leave_alone(self) -> None:
        """After a fork, detach the child's copy so that nothing done with it can affect the parent."""
        self._beside.leave_alone()


_inherited: Final[list[_Worker]] = []
"""Workers inherited from a parent process. Garbage-collecting them would close the parent's connections."""

# Exit handlers run in reverse order, and `weakref` registers its own with the first finalizer. Creating one at import
# keeps clients open for the handlers that the application registers later.
weakref.finalize(_Worker, lambda: None)


class _ProcessState:
    """The per-process state of a `SyncClient`."""

    def __init__(self, client: Client, *, is_closed: bool = False) -> None:
        self.client = client
        self.is_closed = is_closed
        self.lock = threading.RLock()  # reentrant for signal handlers
        self.worker: _Worker | None = None
        self.end: Callable[[], object] = lambda: None
        """Closes the worker once. In a forked child, it only detaches the worker."""


def _call[**P, T](method: Callable[Concatenate[Client, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    """Wrap a coroutine method of `Client` as a blocking method."""

    @wraps(method)
    def call(self: SyncClient, /, *args: P.args, **kwargs: P.kwargs) -> T:
        worker = self._working()
        named = {name: _consumed(value) for name, value in kwargs.items()}
        return worker.wait_for(method(worker.client, *map(_consumed, args), **named))

    return call


def _reporting_aborts[**P](submit: Callable[P, TransactionResult]) -> Callable[P, TransactionResult]:
    @wraps(submit)
    def call(*args: P.args, **kwargs: P.kwargs) -> TransactionResult:
        txn = submit(*args, **kwargs)
        if txn.aborted and (frame := sys._getframe().f_back):  # noqa: SLF001  # the documented name
            check_returned_abort(txn, frame)
        return txn

    return call


def _consumed(argument: Any) -> Any:
    """Run an iterator in the caller's thread, because it may use that thread's database connection or variables."""
    return list(argument) if isinstance(argument, Iterator) else argument


def _each[**P, T](
    method: Callable[Concatenate[Client, P], AsyncIterator[T]],
) -> Callable[Concatenate[Any, P], Iterator[T]]:
    """Wrap an async iterator method of `Client` as a blocking iterator."""

    @wraps(method)
    def each(self: SyncClient, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        worker = self._working()
        found = method(worker.client, *args, **kwargs)
        while (item := worker.wait_for(_next(found))) is not None:
            yield item

    return each


async def _next[T](found: AsyncIterator[T]) -> T | None:
    return await anext(found, None)


class SyncClient:
    """A blocking client for the cluster whose nodes are at `urls`, with the same arguments and methods as `Client`.

    It is thread-safe, can be created before a process forks, and can be pickled for a worker process. It is closed by
    `close`, or when the program exits. A call from a thread that runs an event loop raises `RuntimeError`, because it
    would block that loop.
    """

    def __init__(self, urls: Sequence[str], **settings: Any) -> None:
        self._make = partial(Client, _consumed(urls), **settings)
        # Create a client right away, so that invalid arguments are reported here.
        self._shares = {os.getpid(): _ProcessState(self._make())}

    def __getstate__(self) -> tuple[dict[str, Any], bool]:
        """Omits the connections and the thread. `multiprocessing` pickles the arguments of its workers."""
        return {name: value for name, value in vars(self).items() if name != "_shares"}, self._share.is_closed

    def __setstate__(self, state: tuple[dict[str, Any], bool]) -> None:
        attributes, is_closed = state
        vars(self).update(attributes)
        self._shares = {os.getpid(): _ProcessState(self._make(), is_closed=is_closed)}

    @property
    def _share(self) -> _ProcessState:
        process = os.getpid()
        share = self._shares.get(process)
        if share is None:
            is_closed = any(each.is_closed for each in list(self._shares.values()))
            # If threads race here, one of them wins. A lock is not safe, because it could have been held during the
            # fork.
            share = self._shares.setdefault(process, _ProcessState(self._make(), is_closed=is_closed))
            for other in set(self._shares) - {process}:
                if (inherited := self._shares.pop(other, None)) is not None:
                    inherited.end()
        return share

    def _working(self) -> _Worker:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            pass
        else:
            raise RuntimeError(
                "SyncClient would block the event loop that runs in this thread: use `Client` and await its calls, or"
                " call it from another thread, for example with asyncio.to_thread"
            )
        share = self._share
        with share.lock:
            if share.is_closed:
                raise RuntimeError("this client is closed")
            if share.worker is None:
                share.worker = _Worker(share.client)
                # The finalizer also runs at program exit, while the worker's thread is still alive.
                share.end = weakref.finalize(self, _end_in, os.getpid(), share.worker)
            return share.worker

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. Calls in progress fail."""
        share = self._share
        with share.lock:
            share.is_closed = True
        share.end()

    @property
    def retries(self) -> Retries:
        """Counters of this client's retries in the current process."""
        return self._share.client.retries

    submit = _reporting_aborts(_call(Client.submit))
    get = _call(Client.get)
    list = _each(Client.list)
    abort = _call(Client.abort)
    complete = _call(Client.complete)
    address = _call(Client.address)
    outcome = _call(Client.outcome)
    begin = _call(Client.begin)
    enlist = _call(Client.enlist)
    commit = _call(Client.commit)
    may_retry = _call(Client.may_retry)
    register = _call(Client.register)
    unregister = _call(Client.unregister)
    participants = _call(Client.participants)
    cluster = _call(Client.cluster)

    def transaction(self, *, wait: Until = "ended", **settings: Any) -> AbstractContextManager[SyncTransaction]:
        """Like `Client.transaction`, for synchronous connections: `with client.transaction() as tx`.

        By default, the block exits once the commit is visible to the next request. It stops waiting `patience_s`
        seconds after the deadline.
        """
        worker = self._working()
        return block(partial(self._wait_for, worker), worker.client.transaction(wait=wait, **settings))

    def _wait_for[T](self, worker: _Worker, work: Coroutine[Any, Any, T]) -> T:
        """Wait for `work`. As a bound method, it keeps the client from being collected and closed during a block."""
        return worker.wait_for(work)


def _end_in(process: int, worker: _Worker) -> None:
    if process == os.getpid():
        worker.close()
    else:
        worker.leave_alone()
        _inherited.append(worker)
