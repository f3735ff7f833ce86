"""Logs stuck saga steps, at most once per minute for each participant and kind of problem.

Steps are checked only when they have to be retried, so a step that succeeds at once costs nothing.
"""

import logging
from collections.abc import Iterable

from outlast.cluster.replication.clock import Clock
from outlast.cluster.replication.network.log_limiter import LogLimiter

from ...protocol.causes import one_line
from ...protocol.messages import Request, Undo
from .queues import Channel, QueuedMessage

_log = logging.getLogger(__name__)


class StuckLog:
    """The warnings about steps that cannot be sent, or that have been failing for `after_s`."""

    def __init__(self, clock: Clock, after_s: float) -> None:
        self._clock = clock
        self._after_s = after_s
        self._limiter = LogLimiter(_log, clock.monotonic_s)

    def check(self, channel: Channel, steps: Iterable[QueuedMessage]) -> None:
        """Log the first stuck step among `steps`, if there is one."""
        now_s, is_down = self._clock.monotonic_s(), channel.failures > 0
        for queued in steps:
            if queued.is_stuck(now_s, self._after_s, is_down=is_down):
                trouble = channel.trouble if is_down else queued.trouble
                self._warn(channel.participant.name, "failing", queued.message, trouble or "no answer")
                return

    def unsendable(self, participant: str, message: Request, why: str) -> None:
        """Log a step that is stuck from the start, because it needs a result that is missing."""
        self._warn(participant, "unsendable", message, why)

    def _warn(self, participant: str, kind: str, message: Request, why: str) -> None:
        what = "the compensation of step" if type(message) is Undo else "step"
        self._limiter.warn(
            participant,
            kind,
            f"participant {participant}: {what} {message.branch} of {message.gid} is stuck: {one_line(why)}; "
            f"run `outlast tx show {message.gid}` for details, or `outlast tx list --state stuck` for all stuck sagas",
        )
