"""Cancels a synchronous branch that is still preparing at the deadline, for example because a replica is down."""

import asyncio
import logging
from functools import partial
from types import TracebackType
from typing import Any, Final

from .loops import start_native_thread
from .transaction import ApplicationTransaction, log_overdue_prepare

_log = logging.getLogger(__name__)

_RETRY_AFTER_S: Final = 1.0
"""The interval between cancel requests. A request can fail, or reach the server before the statement does."""


class PrepareWatchdog:
    """Enters and exits `transaction` in the event loop, and keeps a timer for its deadline meanwhile.

    Setting the timer here, rather than for each prepare, saves a switch between threads.
    """

    def __init__(self, transaction: ApplicationTransaction) -> None:
        self._transaction = transaction
        self._preparing: tuple[str, Any] | None = None
        self._has_logged = False

    async def __aenter__(self) -> None:
        await self._transaction.__aenter__()
        self._schedule_check(self._transaction.left_s)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._timer.cancel()
        await self._transaction.__aexit__(kind, error, trace)

    def prepare(self, name: str, work: Any) -> None:
        """Prepares a branch in the caller's thread. Raises TimeoutError if the deadline passes first."""
        try:
            # In this order, either the timer sees the branch, or this thread sees that the deadline has passed.
            self._preparing = name, work
            if not self._transaction.left_s:
                raise TimeoutError(f"the deadline passed before branch {name} was prepared")
            work.prepare()
            if not self._transaction.left_s:
                raise TimeoutError(f"branch {name} was still preparing at the deadline")
        finally:
            self._preparing = None

    def _schedule_check(self, delay_s: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._check)

    def _check(self) -> None:
        if left_s := self._transaction.left_s:
            # Timers can fire early, and a cancelled prepare must never lead to a commit.
            self._schedule_check(left_s)
        elif (preparing := self._preparing) is not None:
            name, work = preparing
            if not self._has_logged:
                self._has_logged = True
                log_overdue_prepare(self._transaction.gid, name)
            self._schedule_check(_RETRY_AFTER_S)
            start_native_thread(partial(self._cancel, name, work))

    def _cancel(self, name: str, work: Any) -> None:
        try:
            work.cancel_prepare()
        except Exception as error:  # noqa: BLE001  # each driver has its own errors, and the timer retries
            _log.warning("could not cancel the prepare of branch %s of %s: %r", name, self._transaction.gid, error)
