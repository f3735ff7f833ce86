"""The state of a *call*: one execution of an operation, a compensation or another registered function.

The state is kept in a context variable, so it follows a function into its tasks and into threads that copy the context
(`asyncio.to_thread`, `sync_to_async`), and never reaches a view that runs in the same process. Other threads
and tasks find the call through its branch.
"""

import asyncio
import logging
import threading
import time
import weakref
from collections.abc import Coroutine, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from .call_site import CallSite
from .dropped_generators import DroppedGenerators
from .new_tasks import FollowedTasks
from .other_sessions import OtherSessions
from .outcomes import Refuse
from .task_tree import TaskTree
from .unwinding import Drop
from .write_history import Job, WriteHistory

_log = logging.getLogger(__name__)

ALARM_EVERY_S: Final = 60.0
"""The same alarm about the same function is logged at most this often."""

OPERATION_IS_OVER: Final = "the operation is over"
"""Begins the error for a branch that is used too late."""

_alarmed_s: Final[dict[tuple[str, str], float]] = {}

_recordings: Final[dict[object, tuple[list[str], bool]]] = {}
"""The list of each open `recorded_alarms` block, and whether the block belongs to a rehearsal."""


class OutsideWrites(Enum):
    """What happens when a function writes through a connection other than its branch."""

    REFUSED = auto()
    """The function fails before the write."""
    ALARMED = auto()
    """The write runs and raises an alarm, because a function that failed would be retried forever."""
    DECLARED = auto()
    """The write runs: the application has declared outside effects with `undo_refused=True`."""


class Retry(NamedTuple):
    """What counts as a retry of rejected work (see `overlaps`).

    identity: equal for the same statement or block.
    bystanders: the tasks or threads that were running alongside. They run the same code, but for work of their own.
    is_optional: the work was only a query, so the function may do without a retry.
    """

    identity: Hashable
    bystanders: weakref.WeakSet[object]
    is_optional: bool


class RunningCall:
    """One call of a registered function. name: the function, for messages."""

    __slots__ = (
        "blocks",
        "branch",
        "busy",
        "caught_errors",
        "created_started",
        "dropped",
        "elsewhere",
        "failed",
        "failed_tasks",
        "followed",
        "generators",
        "has_repeated",
        "history",
        "in_batch",
        "in_thread",
        "is_async",
        "latest_request",
        "lent",
        "may_have_garbage",
        "mistake",
        "name",
        "on_sqlite",
        "other_sessions",
        "over",
        "own_timeouts",
        "pooled",
        "rejected",
        "reports_failed_tasks",
        "restarts",
        "task",
        "tasks",
        "thread",
        "tree",
        "unawaited",
        "unawaited_site",
        "unstarted",
        "uses_django",
        "writes",
        "wrote_outside",
    )

    def __init__(self, name: str, branch: object, writes: OutsideWrites) -> None:
        self.name, self.branch, self.writes = name, branch, writes
        self.over = self.failed = False
        self.wrote_outside = False
        """A write outside the branch has been reported, so the driver beneath an ORM need not report it again."""
        self.other_sessions: OtherSessions | None = None
        self.created_started = False
        """The function or one of its helpers has called `Started()`."""
        self.latest_request: weakref.ref[object] | None = None
        """The latest result of an operation's `.call()`, which the function may mistake for that operation's result."""
        self.in_batch = False
        """The function handles one of several events that share the branch."""
        self.in_thread = False
        """The function runs in a thread, with a synchronous branch."""
        self.thread: int | None = None
        """The ID of that thread, once the function has begun."""
        self.is_async = False
        """The function is an `async def`."""
        self.on_sqlite = self.uses_django = False
        self.restarts = False
        """The function has failed in its thread for lack of an event loop, and will be called on the loop."""
        self.mistake: Refuse | None = None
        """The first mistake. It fails the call even if the function catches the exception."""
        self.unstarted: dict[CallSite, Coroutine[Any, Any, Any]] = {}
        """Statements that were created and have not begun to run."""
        self.dropped: Drop | None = None
        """The first coroutine that held the branch and was dropped, perhaps only because of an exception."""
        self.may_have_garbage = False
        """Something still referred to the async branch when the function returned."""
        self.unawaited: str | None = None
        """The name of the first async call that certainly lacked an `await`, but did not involve the branch."""
        self.unawaited_site: CallSite | None = None
        self.elsewhere: dict[object, Coroutine[Any, Any, Any]] = {}
        """Coroutines that must not be left unfinished, and that other threads or unrelated tasks have created."""
        self.blocks: dict[Any, str] = {}
        """Blocks that were created and have not been left, each with the name of the method that made it."""
        self.lent: list[Any] = []
        """What the branch has handed to the function: sessions, and the driver's connection."""
        self.pooled: object = None
        """The driver's connection, if it is in `lent`. Unlike the rest of `lent`, earlier calls have used it too."""
        self.caught_errors: dict[tuple[str, str], str] = {}
        """The error of each statement that failed under contention and has not succeeded since."""
        self.own_timeouts: set[str] = set()
        """The timeouts that the function has set itself, and therefore expects: "lock" and "statement"."""
        self.followed = FollowedTasks()
        self.task: asyncio.Task[Any] | None = None
        """The task that runs the function, on an async branch."""
        self.tree = TaskTree()
        self.history = WriteHistory()
        self.generators = DroppedGenerators()
        self.busy: asyncio.Task[Any] | None = None
        """The task whose statement is running."""
        self.rejected: dict[object, Retry | None] = {}
        """What the driver has rejected because its connection was busy, each with what identifies a retry, if any."""
        self.has_repeated = False
        """The function seems to have retried such work."""
        self.tasks: set[asyncio.Task[Any]] = set()
        """The tasks that have run statements, or that hold the branch."""
        self.failed_tasks: list[asyncio.Task[Any]] = []
        """The tasks that have failed, and whose exceptions the function may still retrieve."""
        self.reports_failed_tasks = False
        """The function has returned a result other than `Started`, and no such task has been reported yet."""

    def begin_in_thread(self) -> None:
        """Call this in the thread of a plain function, before the function."""
        self.thread, self.history.root_job = threading.get_ident(), Job()

    def fail(self, code: str, what: str, site: CallSite | None = None) -> Refuse:
        """Records a mistake, and returns the refusal that names it. what: continues the function's name.

        site: where the mistake is. Only the log shows it, because a refusal is sent to the client.
        """
        reason = f"{code}: {self.name} {what}"
        refusal = Refuse(reason)
        if self.mistake is None:
            self.mistake = refusal
            # A refusal truncates a long reason, whose end is the advice, so the log gets the whole text.
            _log.error("%s failed: %s%s", branch_name(self.branch), reason, "" if site is None else f" (at {site})")
        return refusal

    def alarm(
        self, what: str, *, is_loss: bool = False, fails_rehearsal: bool = True, with_stack: bool = False
    ) -> None:
        """Like `log_alarm`, and also reports the mistake to the open `recorded_alarms` blocks."""
        for recording, is_rehearsal in list(_recordings.values()):
            if (fails_rehearsal or not is_rehearsal) and f"{self.name} {what}" not in recording:
                recording.append(f"{self.name} {what}")
        self.log_alarm(what, is_loss=is_loss, with_stack=with_stack)

    def log_alarm(self, what: str, *, is_loss: bool = False, with_stack: bool = False) -> None:
        """Logs an alarm about a mistake that does not fail the call. what: continues the function's name.

        is_loss: the data of this branch may be wrong, so the log names it even if the alarm is a repeat.
        with_stack: the application's faulty code is running, so the stack shows where it is.
        """
        now_s, last_s = time.monotonic(), _alarmed_s.get((self.name, what))
        if last_s is None or now_s - last_s >= ALARM_EVERY_S:
            _alarmed_s[self.name, what] = now_s
            _log.error("ALARM: in %s, %s %s", branch_name(self.branch), self.name, what, stack_info=with_stack)
        elif is_loss:
            _log.warning("%s may be affected too: see the last alarm about %s", branch_name(self.branch), self.name)


current_call: Final[ContextVar[RunningCall | None]] = ContextVar("outlast_call", default=None)

calls_by_branch: Final[dict[int, RunningCall]] = {}
"""The calls in progress, by the `id` of their branch. Several threads change it, so iterate over a copy."""


def call_of(branch: object) -> RunningCall | None:
    """The call that `branch` was given to, even in a thread or task that lacks the call's context."""
    call = current_call.get()
    return call if call is not None and call.branch is branch else calls_by_branch.get(id(branch))


def is_function_thread(call: RunningCall) -> bool:
    """Whether the caller is the thread of a plain function, or the event loop that Django runs for that function.

    The context alone cannot tell, because workers may have a copy of it, as with `asyncio.to_thread`.
    """
    if threading.get_ident() == call.thread:
        return True
    if not call.uses_django or call.thread is None:
        return False
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return current_call.get() is call


@contextmanager
def recorded_alarms(*, is_rehearsal: bool = False) -> Iterator[list[str]]:
    """Yields a list that receives each distinct alarm about a call in this process, even if the log leaves it out."""
    key = object()
    recording: list[str] = []
    _recordings[key] = recording, is_rehearsal
    try:
        yield recording
    finally:
        del _recordings[key]


def require_own_branch() -> None:
    """Fails a call that asks for an idempotency key in a batch, whose events would all get the same one."""
    call = current_call.get()
    if call is not None and call.in_batch:
        raise call.fail(
            "not_allowed",
            "used branch.idempotency_key in a batch, whose events share it: register it without batch=True",
        )


def used_too_late(branch: object, owner: RunningCall | None = None) -> RuntimeError:
    """The error for a use of `branch` after its operation has ended.

    The error may end a background task or thread that nobody watches, and the operation may already be committed, so
    this also raises an alarm, unless the operation is known to have failed.

    owner: the call that the branch belongs to, if it is known.
    """
    advice = "a branch is valid only until its function returns; await or join all work that uses it"
    call = current_call.get() or owner
    if call is not None and not call.over and call is not owner:
        call.fail("branch_ended", f"used the branch of an earlier operation: {advice}")
    elif call is None or not call.failed:
        origin = call or RunningCall("an operation", branch, OutsideWrites.ALARMED)
        origin.alarm(
            f"left work behind that used the branch too late, and that statement or event is lost: {advice}",
            is_loss=True,
        )
    return RuntimeError(f"{OPERATION_IS_OVER}: {advice}")


def branch_name(branch: object) -> str:
    """Names the branch and its transaction, for messages."""
    return f"branch {getattr(branch, 'branch', '?')} of {getattr(branch, 'gid', '?')}"
