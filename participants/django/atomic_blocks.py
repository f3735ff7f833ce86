"""Notices when the rollback of an `atomic` block undoes the work of another task.

While one task's `sync_to_async` job is inside such a block, the other tasks keep running. Their ORM queries wait for
the job's thread, but `branch.publish` and `branch.execute` do not, so that work lands inside the block's savepoint.
`calls.rollbacks` makes the same check for the branch's own blocks, and reports the losses of both.
"""

from typing import Any, Final

from ..calls.running import current_call
from ..calls.sync_branch import SyncBranch
from ..calls.write_history import Block, WriteHistory, Writes, entered_blocks
from ..calls.write_recording import note_write

_LOSS: Final = (
    "rolled back an atomic() block, which also undid the events or writes of another task: run the tasks one after the"
    " other, or publish and write through Django, as in `await sync_to_async(outlast.django.publish)(...)`. If that"
    " task works for the block, create the task inside the block"
)


def watch_atomic_blocks(wrapper: Any) -> None:
    """Checks every rollback to a savepoint on the `DatabaseWrapper` of the running call."""
    if (call := current_call.get()) is not None:
        call.uses_django, call.history.has_own_loop = True, call.task is None
        watch = _Watch(wrapper, call.history)
        wrapper.savepoint, wrapper.savepoint_commit = watch.create, watch.release
        wrapper.savepoint_rollback = watch.roll_back


def note_commit_hook(branch: object) -> None:
    """Records an `on_commit` hook like a write, because another task's rollback would discard it too."""
    call = current_call.get()
    if call is None or not call.history.position:
        return
    if isinstance(branch, SyncBranch):
        branch.run_directly(_note_on_loop)  # only its bridge knows which of the branch's blocks this thread has entered
        return
    # The ORM's thread has the context of the job's task, but cannot tell whether that task works for a block.
    is_certain = all(block.is_left for block in call.history.delegating)
    call.history.add(Writes(call.history.position, entered_blocks.get(), is_certain))


async def _note_on_loop(branch: object) -> None:
    note_write(branch)


class _Watch:
    """Wraps Django's methods for savepoints. They run in the ORM's thread, in the context of the job's task."""

    def __init__(self, wrapper: Any, history: WriteHistory) -> None:
        self._history = history
        self._create, self._release = wrapper.savepoint, wrapper.savepoint_commit
        self._roll_back = wrapper.savepoint_rollback
        self._open: dict[str, tuple[Block, int]] = {}
        """The block of each savepoint, and its position in the history."""

    def create(self) -> str:
        block, position = Block(), self._history.mark()
        block.enter()
        sid: str = self._create()
        self._open[sid] = block, position
        return sid

    def release(self, sid: str) -> None:
        self._release(sid)
        if sid in self._open:
            block, _ = self._open.pop(sid)
            block.is_left = True

    def roll_back(self, sid: str) -> None:
        self._roll_back(sid)
        if sid not in self._open:
            return
        block, position = self._open[sid]
        # If a helper task has set the savepoint, as in `wait_for`, it is unknown whose block this is.
        has_owner = block in entered_blocks.get()
        for writes in self._history.roll_back(position):
            if writes.blocks is not None and block not in writes.blocks:
                # Lost writes stay in the history, because an enclosing block may still roll them back on purpose.
                lost = writes._replace(position=position - 1, loss=writes.loss or _LOSS)
                self._history.add(lost if has_owner else lost._replace(is_certain=False))
