"""Notices when the rollback of a block undoes work that the function expects to keep.

A savepoint belongs to the connection, and not to the code that set it. A rollback to it undoes every later write:

    gather(optional_bonus(branch), charge(branch))    a failed bonus takes the charge with it
    async for session in get_session(branch): break   closing the generator raises `GeneratorExit` in its block

The function sees no error in either case. Such work cannot be kept, so the call fails.
"""

from .running import call_of, current_call
from .write_history import Block, entered_blocks
from .write_recognition import may_write


def note_statement(branch: object, sql: object) -> None:
    """Records that the running code is about to run `sql` on `branch`."""
    call = call_of(branch)
    if call is not None and call.history.position and may_write(sql):
        note_write(branch)


def note_write(branch: object) -> None:
    """Records that the running code changes rows or publishes an event on `branch`."""
    call = call_of(branch)
    if call is not None and call.history.position:
        # Code without the call's context, such as a shared worker, may be acting for any block.
        call.history.add_write(entered_blocks.get() if call is current_call.get() else None)


class RollbackGuard:
    """Checks the rollbacks of one block. name: the method that made the block."""

    def __init__(self, branch: object, name: str) -> None:
        self._branch, self._name = branch, name
        self._block = Block()
        self._is_generator_closed = False

    def enter(self) -> None:
        """From now on, the writes of the running code and of the tasks that it creates belong to the block."""
        blocks = entered_blocks.get()
        if self._block not in blocks:
            entered_blocks.set((*(each for each in blocks if not each.is_left), self._block))

    def leave(self, kind: type[BaseException] | None) -> None:
        """Call this when the block's body has ended, before its last rollback. kind: that of the exception."""
        self._block.is_left = True
        self._is_generator_closed = kind is GeneratorExit

    def note_write(self) -> None:
        """Records a change that is made through the block's session, which any task may use."""
        self.enter()
        note_write(self._branch)

    def note_savepoint(self) -> int:
        """Records a savepoint that the block has just set, and returns its position."""
        self.enter()
        call = call_of(self._branch)
        return 0 if call is None else call.history.add_savepoint()

    def note_rollback(self, position: int) -> None:
        """Records a rollback to one of the block's savepoints."""
        call = call_of(self._branch)
        if call is None:
            return
        undone = call.history.roll_back(position)
        # This only fails a function that returns. One that raises an exception keeps its own reason.
        if undone and self._is_generator_closed:
            call.history.discarded = (
                f"left a generator early, which rolled back the writes in the generator's {self._name}() block:"
                " iterate to the end, or open the block in the caller"
            )
        elif any(blocks is not None and self._block not in blocks for blocks in undone):
            call.history.discarded = (
                f"rolled back a {self._name}() block, which also undid the writes that another task or thread had made"
                " in the meantime: a branch has one connection, so run such work one part after the other"
            )
