"""Detects a call of `enlist` without `with`.

Such a call enlists nothing. The application's writes then commit one by one, outside the transaction, and the empty
transaction would be reported as committed.
"""

import weakref


class UnenteredBlocks:
    """Tracks blocks that `enlist` returned but that were never entered. `statement` is `with` or `async with`."""

    def __init__(self, statement: str) -> None:
        self._statement = statement
        self._blocks: dict[str, weakref.ref[object]] = {}

    def created(self, name: str, block: object) -> None:
        """Records the block of branch `name`."""
        self._blocks[name] = weakref.ref(block)

    def entered(self, name: str) -> None:
        """Records that the block of branch `name` is in use."""
        self._blocks.pop(name, None)

    def mistake(self) -> RuntimeError | None:
        """The error for a discarded block, if any. A block that the application holds may be unused on purpose."""
        if (name := self._discarded()) is None:
            return None
        return RuntimeError(
            f"enlist() was called for branch {name} but never entered, so the transaction is aborted. "
            "Writes to that database were not part of it, and may have committed: "
            f"use `{self._statement} tx.enlist(...):`"
        )

    def explain(self, error: BaseException) -> None:
        """Adds advice to the error that results from using a block as if it were the connection, or from awaiting it.

        An `__await__` that raises would be more direct, but `inspect.isawaitable` would then accept the block.
        """
        advice = f"enlist() returns a context manager: use `{self._statement} tx.enlist(...) as connection:`"
        if isinstance(error, AttributeError) and error.obj is not None:
            if any(block() is error.obj for block in self._blocks.values()):
                error.add_note(advice)
        elif isinstance(error, TypeError) and (name := self._discarded()) is not None:
            error.add_note(f"Branch {name} was never entered. {advice}")

    def _discarded(self) -> str | None:
        return next((name for name, block in self._blocks.items() if block() is None), None)
