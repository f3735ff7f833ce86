"""Keeps the failure of a saga step or compensation that ended while no caller was waiting for it.

The server responds with `Pending` after `answer_within_s`, and the coordinator retries a moment later. If the work
fails in between, no record says so. Without this module, the retry would run the work again, and the coordinator would
neither back off nor show the error.
"""

from collections import OrderedDict
from typing import Final, NamedTuple

from outlast.coordinator.protocol.messages import Pending, Request

from ..manager import BranchId, Envelope

_KEPT_S: Final = 5.0
"""How long a failure waits for the retry. A later retry runs the work, because the cause may have been fixed."""


class _Failure(NamedTuple):
    """The answer to a message of this kind and epoch, and when it expires."""

    kind: type[Request]
    epoch: int
    answer: Pending
    until: float


class LateFailures:
    """Failures that no caller has received yet, at most one per branch. Times are on the loop's clock."""

    def __init__(self) -> None:
        self.by_branch: OrderedDict[BranchId, _Failure] = OrderedDict()
        """Oldest first."""

    def keep(self, envelope: Envelope, answer: Pending, now: float) -> None:
        """Keeps `answer` for the retry of `envelope`, and drops the failures that have expired."""
        self.by_branch[envelope.id] = _Failure(type(envelope.message), envelope.stamp.epoch, answer, now + _KEPT_S)
        self.by_branch.move_to_end(envelope.id)
        while next(iter(self.by_branch.values())).until < now:
            self.by_branch.popitem(last=False)

    def take(self, envelope: Envelope, now: float) -> Pending | None:
        """Removes the branch's failure, which must exist, and returns it if `envelope` is the expected retry."""
        failure = self.by_branch.pop(envelope.id)
        is_retry = failure.kind is type(envelope.message) and failure.epoch == envelope.stamp.epoch
        return failure.answer if is_retry and now <= failure.until else None
