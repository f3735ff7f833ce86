"""A participant without data: it votes yes, completes every step, and keeps its records in memory only.

It serves benchmarks of the coordinator, and tests of programs that call participants. It follows every rule of the
protocol except durability: a restart loses all votes, so never use it for real work.

`EventSink` takes the place of a subscriber that is being removed, and discards its events.
"""

import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from outlast.coordinator.protocol.messages import (
    Answer,
    Do,
    Done,
    Gid,
    Halt,
    Pending,
    Prepared,
    Stamp,
    StepRequest,
    Undo,
)
from outlast.coordinator.protocol.record import replace
from outlast.coordinator.reading.json_text import json_value
from outlast.coordinator.reading.names import DELIVERED, batch_operation

from .manager import BranchId, Envelope, InDoubt, Known, KnownBranch, KnownStep, KnownSteps
from .records.step_tables import ended_of
from .rules.branch import BranchRecord, Horizon, State, Work, finish, observe, prunable, receive
from .rules.step import Sagas, StepRecord, StepState, StepWork
from .rules.step import finish as finish_step
from .rules.step import receive as receive_step

_PRUNED_PER_BATCH: Final = 64
"""The maximum number of records pruned after one batch, so that no batch pays for a long backlog."""

_ONLY_EVENTS: Final = "a null participant with --only-events has replaced this service; start the real service again"

_UNHEARD: Final = BranchRecord()
_NOTHING_HEARD: Final = Horizon()
_UNKNOWN_STEP: Final = StepRecord()
_NOTHING_TOLD: Final = Sagas()


class NullManager:
    """Votes yes on every branch and completes every step. `now` returns the current Unix timestamp."""

    batches_at_once: int = 1
    batch_limit: int = 1024

    def __init__(self, *, now: Callable[[], float] = time.time) -> None:
        self._now = now
        self._branches: dict[BranchId, BranchRecord] = {}
        self._prepared_at: dict[BranchId, float] = {}
        self._horizons: dict[str, Horizon] = {}
        self._kept: deque[BranchId] = deque()
        self._steps: dict[BranchId, StepRecord] = {}
        self._kept_steps: deque[BranchId] = deque()
        self._sagas: dict[str, Sagas] = {}

    async def open(self) -> Sequence[InDoubt]:
        """Returns no branches, because nothing survives a restart."""
        return ()

    async def handle(self, batch: Sequence[Envelope]) -> Sequence[Answer]:
        """Answers every message immediately."""
        answers = [self._answer(envelope) for envelope in batch]
        _prune(self._kept, self._branches, self._is_over)
        _prune(self._kept_steps, self._steps, self._has_ended)
        return answers

    def _answer(self, envelope: Envelope) -> Answer:
        message, stamp = envelope
        cluster = message.gid.rsplit("-", 2)[0]
        horizon = self._horizons[cluster] = observe(self._horizons.get(cluster, _NOTHING_HEARD), message.gid, stamp)
        if type(message) is Do or type(message) is Undo or type(message) is Halt:
            return self._step(message, stamp, horizon, self._sagas.get(cluster, _NOTHING_TOLD))
        key = envelope.id
        before = self._branches.get(key, _UNHEARD)
        step = receive(before, horizon, message, stamp)
        if step.work is Work.RUN:
            step = finish(step.branch, Prepared(gid=message.gid, branch=message.branch))
            self._prepared_at[key] = self._now()
        after = step.branch
        if after is not before and after.state is not State.UNKNOWN:
            if before is _UNHEARD:
                self._kept.append(key)
            self._branches[key] = after
            if after.state is not State.PREPARED:
                self._prepared_at.pop(key, None)
        assert step.answer is not None, "no work is running between two messages"
        return step.answer

    def _step(self, message: StepRequest, stamp: Stamp, horizon: Horizon, sagas: Sagas) -> Answer:
        key = BranchId(message.gid, message.branch)
        before = self._steps.get(key, _UNKNOWN_STEP)
        reaction = receive_step(before, horizon, sagas, message, stamp)
        if reaction.work is StepWork.RUN:
            reaction = finish_step(before, message, Done(gid=message.gid, branch=message.branch))
        if reaction.record is not before:
            if before is _UNKNOWN_STEP:
                self._kept_steps.append(key)
            self._steps[key] = reaction.record
        assert reaction.answer is not None, "no step is ever refused"
        return reaction.answer

    async def open_sagas(self, cluster: str, epoch: int, sagas: Sagas) -> None:
        """Records which sagas of a cluster have ended."""
        horizon = self._horizons.get(cluster, _NOTHING_HEARD)
        self._horizons[cluster] = replace(horizon, epoch=max(horizon.epoch, epoch))
        self._sagas[cluster] = self._sagas.get(cluster, _NOTHING_TOLD).merged(sagas)

    def _is_over(self, key: BranchId) -> bool:
        return prunable(self._branches[key], key.gid, self._horizons[key.gid.rsplit("-", 2)[0]])

    def _has_ended(self, key: BranchId) -> bool:
        return self._sagas.get(key.gid.rsplit("-", 2)[0], _NOTHING_TOLD).ended(key.gid)

    async def in_doubt(self) -> Sequence[InDoubt]:
        """The prepared branches, oldest first."""
        return [InDoubt(gid=key.gid, branch=key.branch, prepared_at=at) for key, at in self._prepared_at.items()]

    async def known(self, gids: Sequence[str]) -> Known:
        """Returns the records of these transactions since the last start."""
        cluster = gids[0].rsplit("-", 2)[0] if gids else ""
        horizon, wanted = self._horizons.get(cluster, _NOTHING_HEARD), set(gids)
        found = [
            KnownBranch(gid=key.gid, branch=key.branch, state=branch.state.value)
            for key, branch in self._branches.items()
            if key.gid in wanted
        ]
        return Known(branches=tuple(found), epoch=horizon.epoch, floor=horizon.floor)

    async def known_steps(self, gids: Sequence[str]) -> KnownSteps:
        """Returns every recorded step of these sagas."""
        wanted = set(gids)
        steps = [KnownStep(*key, record) for key, record in self._steps.items() if key.gid in wanted]
        return KnownSteps(steps, ended_of([gid for gid in map(Gid.parse, gids) if gid is not None], self._sagas))

    async def sagas_left(self, since: Gid, before: Gid, at_most: int) -> Sequence[Gid]:
        """Returns the lowest sagas in the range with a step that is neither compensated nor refused."""
        over = (StepState.UNDONE, StepState.REFUSED)
        gids = {Gid.parse(key.gid) for key, record in self._steps.items() if record.state not in over}
        return sorted(gid for gid in gids if gid is not None and since <= gid < before)[:at_most]

    async def close(self) -> None:
        """Nothing to release."""


class EventSink(NullManager):
    """Discards events. All other requests stay pending, because only the real participant can carry them out."""

    def _answer(self, envelope: Envelope) -> Answer:
        message = envelope.message
        # The service may also have published events, whose deliveries end with a step that only deletes their rows.
        if isinstance(message, Do) and (message.branch == DELIVERED or _delivers_events(message)):
            return super()._answer(envelope)
        return Pending(gid=message.gid, branch=message.branch, reason=_ONLY_EVENTS)


def _delivers_events(step: Do) -> bool:
    """Whether the step has the form in which a relay sends an event or a batch. Its branch is named after the topic."""
    match json_value(step.payload):
        case {"op": op, "key": str(), "data": _} if op == step.branch:
            return step.kind == "retry" and not step.after
        case {"op": op, "events": list()}:
            return bool(op == batch_operation(step.branch))
    return False


def _prune(kept: deque[BranchId], records: dict[BranchId, Any], is_over: Callable[[BranchId], bool]) -> None:
    """Prunes the oldest ended records. The first unfinished one moves to the end, so that it blocks no others."""
    for _ in range(min(_PRUNED_PER_BATCH, len(kept))):
        key = kept.popleft()
        if not is_over(key):
            kept.append(key)
            return
        del records[key]
