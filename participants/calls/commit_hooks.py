"""Runs callbacks after the transaction of a branch has committed, for Django's `on_commit`.

A hook belongs to one attempt at the work, and not to its branch: the attempt may be rolled back while a later one, even
in another process, commits. The code that ends a transaction therefore collects the hooks of that transaction alone,
and passes them on only if it has succeeded. Where nobody collects them, as in a sandbox, they never run.

Hooks are kept in memory, so they run at most once. A restart before the decision loses them, and so does a crash or
a lost connection around the commit.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Final, Self

from outlast.coordinator.protocol.messages import Abort, Acked, Answer, Commit, Prepared

from ..manager import BranchId, Envelope, InDoubt
from .thread_pool import ThreadPool

_log = logging.getLogger(__name__)

Hook = Callable[[], None]

WAIT_S: Final = 1.0
"""How long the answer to a message waits for its hooks. Slower hooks continue in the background."""

CLOSE_WITHIN_S: Final = 5.0
"""How long a participant that is stopping waits for its hooks."""

THREADS: Final = 16

BACKLOG_LIMIT: Final = 10_000
"""How many hooks may wait for a thread. Further hooks are dropped, with an alarm."""

_collector: Final[ContextVar[Collector | None]] = ContextVar("outlast_commit_hooks", default=None)


class Collector:
    """A context manager that receives the hooks of the work inside its block.

    due: the hooks to run if that work commits.
    held: the hooks of prepared branches, which wait for the decision.
    """

    __slots__ = ("_token", "due", "held")

    def __enter__(self) -> Self:
        self.due: list[Hook] = []
        self.held: dict[BranchId, list[Hook]] = {}
        self._token = _collector.set(self)
        return self

    def __exit__(self, *_error: object) -> None:
        _collector.reset(self._token)


def after_commit(hooks: Sequence[Hook]) -> None:
    """Passes hooks to the enclosing collector."""
    if hooks and (collector := _collector.get()) is not None:
        collector.due += hooks


def after_decision(key: BranchId, hooks: list[Hook]) -> None:
    """Passes the hooks of a branch that is being prepared to the enclosing collector."""
    if hooks and (collector := _collector.get()) is not None:
        collector.held[key] = hooks


class CommitHooks:
    """The hooks of one resource manager. Use it from one event loop."""

    def __init__(self) -> None:
        self.held: dict[BranchId, list[Hook]] = {}
        """The hooks of the branches that this process has prepared or recovered."""
        self._threads = ThreadPool("outlast-on-commit", THREADS)
        self._running: dict[asyncio.Future[None], Sequence[BranchId]] = {}
        """Each unfinished hook, with the branches of the batch that it came from."""

    def recovered(self, branches: Sequence[InDoubt], hooks: list[Hook]) -> None:
        """Gives `hooks` to the branches that were found prepared at startup, whose own hooks are lost."""
        if hooks:
            # A reservation is confirmed by a function, which registers hooks of its own.
            self.held |= {BranchId(each.gid, each.branch): hooks for each in branches if not each.reserved}

    async def answered(self, collector: Collector, batch: Sequence[Envelope], answers: Sequence[Answer]) -> None:
        """Runs the hooks that are due once these answers are durable."""
        due = collector.due
        if collector.held or self.held:
            for envelope, answer in zip(batch, answers, strict=True):
                key, kind = envelope.id, type(envelope.message)
                if type(answer) is Prepared and key in collector.held:
                    self.held[key] = collector.held[key]
                elif type(answer) is Acked and kind is Commit:
                    due += self.held.pop(key, ())
                elif kind is Abort:
                    self.held.pop(key, None)
        if due:
            await self._run(due, [envelope.id for envelope in batch])

    async def ended_elsewhere(self, key: BranchId, *, committed: bool) -> None:
        """Runs or drops the hooks of a branch whose decision went to another process."""
        hooks = self.held.pop(key, None)
        if hooks and committed:
            await self._run(hooks, [key])

    async def close(self) -> None:
        """Waits for the hooks that are due."""
        if self._running:
            await asyncio.wait(self._running, timeout=CLOSE_WITHIN_S)
        if self._running:
            _log.warning(
                "stopping with %d on_commit hooks unfinished; they are not retried. They belong to some of these "
                "branches: %s",
                len(self._running),
                ", ".join(sorted({key.idempotency_key for keys in self._running.values() for key in keys})),
            )
        if self.held:
            _log.warning(
                "stopping before the decision on these prepared branches, so their on_commit hooks will not run even "
                "if they commit: %s",
                ", ".join(key.idempotency_key for key in self.held),
            )
        self._threads.shutdown(wait=False)

    async def _run(self, hooks: Sequence[Hook], branches: Sequence[BranchId]) -> None:
        if len(self._running) >= BACKLOG_LIMIT:
            _log.error("ALARM: dropping on_commit hooks, because %d earlier hooks have not finished", BACKLOG_LIMIT)
            return
        started = [asyncio.get_running_loop().run_in_executor(self._threads, _logged, hook) for hook in hooks]
        for each in started:
            self._running[each] = branches
            each.add_done_callback(self._running.pop)
        await asyncio.wait(started, timeout=WAIT_S)


def _logged(hook: Hook) -> None:
    try:
        hook()
    except Exception, SystemExit:  # noqa: BLE001  # the work is committed, so there is nothing left to fail
        _log.exception("an on_commit hook failed; it is not retried")
