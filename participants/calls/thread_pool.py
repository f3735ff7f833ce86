"""A bounded pool of threads for application code, which may never return.

Python cannot stop a thread, and `ThreadPoolExecutor` joins its threads at exit, so one stuck call would prevent a
shutdown. These threads are daemons, and the pool knows which of them nobody waits for any more.
"""

import os
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any, Final
from weakref import WeakSet

IDLE_WITHIN_S: Final = 60.0
"""By default, a thread exits after it has had no job for this long."""

_Job = tuple[Future[Any], Callable[[], Any]]

_pools: Final[WeakSet[ThreadPool]] = WeakSet()


class ThreadPool(Executor):
    """Runs jobs in order of submission, in at most `limit` threads. idle_within_s: None keeps idle threads."""

    def __init__(self, name: str, limit: int, *, idle_within_s: float | None = IDLE_WITHIN_S) -> None:
        if type(limit) is not int or limit < 1:
            raise ValueError(f"thread_limit must be a positive integer, not {limit!r}")
        self.name, self.limit, self._idle_within_s = name, limit, idle_within_s
        self._closed = False
        self._reset()
        _pools.add(self)

    def _reset(self) -> None:
        self._changed = threading.Condition(threading.Lock())
        self._queue: deque[_Job] = deque()
        self._threads: set[threading.Thread] = set()
        self._running: dict[threading.Thread, _Job] = {}
        self._left_behind: set[threading.Thread] = set()
        self._stuck: set[Future[Any]] = set()

    @property
    def stuck(self) -> int:
        """The number of threads that are still running an abandoned job, or that `restart` has left behind."""
        return len(self._stuck) + len(self._left_behind)

    def submit[T](self, function: Callable[..., T], /, *arguments: Any, **options: Any) -> Future[T]:
        """Queues a job. Raises `RuntimeError` after `shutdown`, or if the system cannot start a thread."""
        job: Future[T] = Future()
        with self._changed:
            if self._closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            if len(self._running) + len(self._queue) >= len(self._threads) and len(self._threads) < self.limit:
                self._start_thread()
            self._queue.append((job, partial(function, *arguments, **options)))
            self._changed.notify()
        return job

    def abandon(self, job: Future[Any]) -> None:
        """Gives up on `job`. If it has not begun, it is cancelled. Otherwise its thread is stuck until it ends."""
        if job.cancel():
            with self._changed:
                self._queue = deque(each for each in self._queue if each[0] is not job)
        else:
            self._stuck.add(job)
            job.add_done_callback(self._stuck.discard)

    def restart(self, first: Callable[[], object]) -> None:
        """Leaves the busy threads behind. New threads call `first`, and then run their jobs again from the start."""
        with self._changed:
            self._threads -= self._running.keys()
            self._left_behind |= self._running.keys()
            self._queue.extendleft([*self._running.values(), (Future(), first)])
            self._running.clear()
            self._start_thread()

    def has_left_behind(self) -> bool:
        """Whether `restart` has replaced the calling thread, whose result will be ignored."""
        return threading.current_thread() in self._left_behind

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Rejects further jobs. The threads exit once the queue is empty."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
            threads, queued = list(self._threads), list(self._queue)
        for job, _ in queued if cancel_futures else ():
            job.cancel()
        for thread in threads if wait else ():
            thread.join()

    def _start_thread(self) -> None:
        thread = threading.Thread(target=self._work, name=f"{self.name}_{len(self._threads)}", daemon=True)
        thread.start()
        self._threads.add(thread)

    def _work(self) -> None:
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        """Waits for a job and runs it. Returns False if the thread should exit."""
        thread = threading.current_thread()
        with self._changed:
            self._changed.wait_for(lambda: self._queue or self._closed, self._idle_within_s)
            if not self._queue:
                self._threads.discard(thread)
                return False
            job, function = self._queue.popleft()
            if not job.running() and not job.set_running_or_notify_cancel():
                return True
            self._running[thread] = job, function
        try:
            report = partial(job.set_result, function())
        except BaseException as error:  # noqa: BLE001  # the job's owner receives it
            report = partial(job.set_exception, error)
        # The thread counts as free before the owner hears of the result, so that its next job needs no new thread.
        with self._changed:
            if self._running.pop(thread, None) is None:
                self._left_behind.discard(thread)
                return False
        report()
        return True


def _forget_threads() -> None:
    """A forked process, such as a worker of a web server, has none of its parent's threads."""
    for pool in _pools:
        pool._reset()  # noqa: SLF001


os.register_at_fork(after_in_child=_forget_threads)
