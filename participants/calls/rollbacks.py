"""Notices when the rollback of a block undoes work that the function expects to keep.

A savepoint belongs to the connection, and not to the code that set it. A rollback to it undoes every later write:

    gather(optional_bonus(branch), charge(branch))    a failed bonus takes the charge with it
    async for session in get_session(branch): break   closing the generator raises `GeneratorExit` in its block

The function sees no error in either case. Such work cannot be kept, so the call fails. If the rollback may have been
harmless, for example because it only released a row lock, the call succeeds and raises an alarm. So does a call whose
work is kept for compatibility (see `RollbackGuard.roll_back`).
"""

from collections.abc import Awaitable, Callable
from typing import Final
from weakref import WeakMethod

from .dropped_generators import Drop, current_drop
from .generator_exit import Cleanup, is_left_on_purpose, running_cleanup
from .left_tasks import is_queue_worker
from .pool_jobs import current_job
from .running import RunningCall, call_of, is_function_thread
from .task_tree import AnyTask
from .write_history import Block, Job, Writes
from .write_recognition import Effect
from .write_recording import run_write, running_blocks, task_of

_LOST_BY_GENERATOR: Final = (
    "closed a generator before its end, which rolled back the work in the generator's {name}() block: decorate the"
    " generator with contextmanager or asynccontextmanager, or open the block in the caller"
)
_KEPT_UNFINISHED: Final = (
    "left a generator before the end of its {name}() block. The block's writes were kept, but its code after the yield"
    " did not run: decorate the generator with asynccontextmanager, or open the block in the caller"
)
_LOST_BY_OVERLAP: Final = (
    "rolled back a {name}() block, which also undid the writes or locks of another task or thread: do not use the"
    " branch elsewhere while the block is open. If that task or thread works for the block, start it inside the block"
)
_LOST_COMMIT: Final = (
    "rolled back a session after a nested branch.session() had committed, which also undid that commit: commit the"
    " outer session right after the nested block, or do not nest the blocks. See Nested sessions in `outlast help"
    " SQLALCHEMY`"
)
_SPARED: Final = (
    "may have kept work that it meant to undo: session.rollback() did not undo the statements and events on the branch"
    " that preceded the session's first statement. To undo them too, pass an async_sessionmaker to branch.session(). To"
    " keep them without this alarm, move them before the block, or call session.commit() before the session's own work"
)


def report_losses(call: RunningCall) -> None:
    """Fails a call whose rollbacks have lost work. Raises an alarm if they may have undone too much or too little."""
    losses = call.history.losses
    for loss, is_certain in losses:
        if is_certain:
            call.fail("work_discarded", loss)
    if losses and call.mistake is None:
        # Not `alarm`, which would also fail the rehearsal of a correct program.
        call.log_alarm(f"may have lost work, because it {losses[0][0]}", is_loss=True)
    if call.history.spared_at is not None and call.mistake is None:
        call.log_alarm(_SPARED, is_loss=True)


async def _succeeds(release: Callable[[], Awaitable[None]]) -> bool:
    try:
        await release()
    except Exception:  # noqa: BLE001  # a statement has failed, so only a rollback lets the transaction continue
        return False
    return True


def _is_cleanup() -> bool:
    return running_cleanup() is not Cleanup.NONE or current_drop.get() is not None


class RollbackGuard:
    """Checks the rollbacks of one block. name: the method that made the block."""

    def __init__(self, branch: object, name: str) -> None:
        self._branch, self._name = branch, name
        self._block = Block()
        self._opener: AnyTask | None = None
        self._has_all_threads = False
        """On SQLite, other threads are assumed to work for a block that the function's own thread has opened."""
        self._job: Job | None = None
        """The job that has opened the block, in a plain function."""
        self._first_position = 0
        self._added_position = 0
        """The position at which an object was last added to the block's session."""
        self._set_by_cleanup: set[int] = set()
        """The positions of the savepoints that a generator's cleanup has set."""

    @property
    def call(self) -> RunningCall | None:
        """The call that the block belongs to, if it is in progress."""
        return call_of(self._branch)

    def watch_events(self, is_idle: Callable[[], bool]) -> None:
        """Marks the events that are published while `is_idle`, a method of the block's session, returns true."""
        self._block.is_idle = WeakMethod(is_idle)

    def enter(self) -> None:
        """From now on, the writes of the running code and of the tasks that it creates belong to the block."""
        self._block.enter()

    def leave(self) -> None:
        """Call this when the block's body has ended."""
        self._block.is_ending = not self._block.is_left
        self._block.is_left = True

    def end(self) -> None:
        """Call this after the last commit or rollback of the block's session."""
        self._block.is_ending = False

    async def wait_to_use_branch(self) -> None:
        """Lets the cleanup of dropped generators finish first."""
        if (call := call_of(self._branch)) is not None and call.generators.closing:
            await call.generators.wait_to_use_branch()

    async def run_write[T](
        self, effect: Effect, statement: Awaitable[T], effect_given: Callable[[T], Effect | None]
    ) -> T:
        """Awaits and records a statement of the block's session, which any task may use."""
        self.enter()
        call = call_of(self._branch)
        return await (statement if call is None else run_write(call, effect, statement, effect_given))

    def note_added_object(self) -> None:
        """Records that the function has added an object to the block's session. A generator's cleanup is ignored."""
        if (call := call_of(self._branch)) is not None and current_drop.get() is None:
            self._added_position = call.history.position

    def note_discarded_changes(self) -> None:
        """Records that the block's session discards changes that it has not flushed."""
        call, drop = call_of(self._branch), current_drop.get()
        if call is not None and self._is_accidental(self._first_position):
            self.enter()
            # `session = await anext(get_session(branch))` drops the generator before the session is used.
            is_certain = is_left_on_purpose() or (drop is not None and self._added_position >= drop.position)
            loss = _LOST_BY_GENERATOR.format(name=self._name)
            call.history.add(Writes(call.history.position, running_blocks(call), is_certain, loss))

    def began_by(self, position: int) -> bool:
        """Whether the block had begun when the history was at `position`."""
        return self._first_position <= position

    def mark(self) -> int:
        """Returns a position that separates the writes so far from all later ones."""
        call = call_of(self._branch)
        return 0 if call is None else call.history.mark()

    def undoable_writes(self, position: int) -> list[Writes]:
        """What a rollback to `position` would undo. Empty in a generator's cleanup, which has its own checks."""
        call = call_of(self._branch)
        return [] if call is None or _is_cleanup() else call.history.writes_since(position)

    def may_have_changed_rows(self, position: int) -> bool:
        """False only if the call is known to have done no more than read and publish since `position`."""
        call = call_of(self._branch)
        return call is None or not all(each.is_event for each in call.history.writes_since(position))

    def would_lose_writes(self, position: int) -> bool:
        """Whether any of the `undoable_writes` is certain."""
        return any(each.is_certain for each in self.undoable_writes(position))

    def note_loss(self, loss: str) -> None:
        """Fails the call, unless a later rollback shows that the function did not want the work."""
        if (call := call_of(self._branch)) is not None:
            call.history.add(Writes(call.history.position, None, True, loss))

    def note_possible_loss(self, loss: str, *, before: int | None = None) -> None:
        """Causes an alarm, unless a later rollback shows that the function did not want the work.

        before: the position of a savepoint. Only a rollback to an earlier one then cancels the alarm.
        """
        if (call := call_of(self._branch)) is not None and not _is_cleanup():
            call.history.add(Writes(call.history.position if before is None else before - 1, None, False, loss))

    def note_spared_writes(self, position: int) -> None:
        """Causes an alarm if the block's own writes since `position` have survived its session's rollback.

        A nested session has ended with a commit, and another task is not part of the block. Their work should survive.
        """
        own = [each for each in self.undoable_writes(position) if each.session is self._block]
        if (call := call_of(self._branch)) is not None and own:
            call.history.spared_at = call.history.spared_at or own[0].position

    def note_commit(self, position: int) -> None:
        """Records that the function has committed the block's session, whose savepoint was at `position`."""
        if (call := call_of(self._branch)) is not None:
            call.history.commit(position)

    def would_undo_commit(self, position: int) -> bool:
        """Whether a rollback to `position` would undo the commit of a session in a nested block."""
        call = call_of(self._branch)
        return call is not None and not _is_cleanup() and call.history.has_committed_writes(position)

    def note_undone_commit(self, position: int) -> None:
        """Causes an alarm about such a rollback. Another session's rollback does not cancel the alarm."""
        if (call := call_of(self._branch)) is not None:
            call.history.add(Writes(position - 1, None, False, _LOST_COMMIT, is_committed=True))

    def note_savepoint(self) -> int:
        """Records a savepoint that the block has just set, and returns its position."""
        self.enter()
        call = call_of(self._branch)
        if call is None:
            return 0
        self._opener = self._opener or task_of(call)
        self._has_all_threads |= call.on_sqlite and not call.history.has_own_loop and is_function_thread(call)
        self._job = self._job or current_job(call)
        if call.tree.has_tasks:
            self._adopt_workers(call)
        position = call.history.add_savepoint()
        self._first_position = self._first_position or position
        call.generators.note_savepoint(position)
        if running_cleanup() is not Cleanup.NONE:
            self._set_by_cleanup.add(position)
        return position

    async def roll_back(
        self, position: int, undo: Callable[[], Awaitable[None]], keep: Callable[[], Awaitable[None]]
    ) -> None:
        """Rolls back to one of the block's savepoints with `undo`, unless the work must be kept with `keep`."""
        call, drop = call_of(self._branch), current_drop.get()
        if call is None or drop is None:
            self.note_rollback(position)
            await undo()
            return
        async with call.generators.lock:
            if not (self._must_keep(call, drop, position) and await _succeeds(keep)):
                self.note_rollback(position)
                await undo()
            elif call.history.has_writes(position, drop.position):
                call.history.add(Writes(call.history.position, None, False, _KEPT_UNFINISHED.format(name=self._name)))

    def note_rollback(self, position: int) -> None:
        """Records a rollback to one of the block's savepoints."""
        call, drop = call_of(self._branch), current_drop.get()
        if call is None:
            return
        is_accidental = self._is_accidental(position)
        # No program can rely on a rollback that races with the caller's next statement.
        is_unwanted = is_accidental and (is_left_on_purpose() or (drop is not None and drop.is_awaited))
        for writes in call.history.roll_back(position):
            is_foreign = self._is_foreign(writes)
            is_after_loop = drop is not None and position < drop.position <= writes.position
            if is_accidental or is_after_loop:
                loss, is_wanted = _LOST_BY_GENERATOR, is_unwanted or is_foreign or is_after_loop
            elif is_foreign:
                loss, is_wanted = _LOST_BY_OVERLAP, True
            else:
                continue
            # Lost writes stay in the history, because an enclosing block may still roll them back on purpose.
            loss = writes.loss or loss.format(name=self._name)
            is_certain = writes.is_certain and is_wanted
            call.history.add(Writes(position - 1, writes.blocks, is_certain, loss, job=writes.job))

    def _is_foreign(self, writes: Writes) -> bool:
        """Whether `writes` come from a task or thread that does not work for the block."""
        if writes.job is not None and (submitted_at := writes.job.submitted_by(self._job)) is not None:
            return submitted_at < self._first_position
        # A block can move on to other tasks, for example in a generator that is driven by `wait_for(anext(...))`.
        has_moved = (self._opener is not None and self._opener.done()) or (self._job is not None and self._job.is_done)
        if writes.blocks is None or has_moved or self._has_all_threads:
            return False
        return self._block not in writes.blocks

    def _is_accidental(self, position: int) -> bool:
        """Whether the closing of a generator causes the running code's rollback to the savepoint at `position`."""
        cleanup = running_cleanup()
        return cleanup is Cleanup.EXITING or (cleanup is Cleanup.FAILING and position not in self._set_by_cleanup)

    def _must_keep(self, call: RunningCall, drop: Drop, position: int) -> bool:
        """Whether the block of a dropped generator keeps its work. In version 0.2.0, its rollback came too late."""
        if not self._block.is_left or position > drop.position or running_cleanup() is Cleanup.FAILING:
            return False
        if drop.cause is None and drop.is_awaited:
            return True
        # The function has only read in the loop, and has then written or published before the cleanup began.
        return call.history.has_writes(drop.position) and not call.history.has_writes(position, drop.position)

    def _adopt_workers(self, call: RunningCall) -> None:
        """Assumes that the queue workers which the running task has started work for this block."""
        self._block.workers.update(filter(is_queue_worker, call.tree.created_by(task_of(call))))
        if self._block.workers and self._block not in call.history.delegating:
            call.history.delegating = (*(each for each in call.history.delegating if not each.is_left), self._block)
