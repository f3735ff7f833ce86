"""Runs and compensates saga steps in an open SQLite database.

A step's changes and its record are written in the same transaction (that of the batch), so the step takes effect
exactly once, even if messages are repeated or lost. Only an operation that may have external side effects is also
recorded in an earlier transaction (`begin`).

All methods run on the database's thread, and may raise `apsw.Error`. The caller begins and ends the transactions.
"""

from collections.abc import Callable, Mapping, Sequence

from outlast.coordinator.protocol.messages import (
    Answer,
    Do,
    Done,
    Gid,
    Pending,
    Started,
    StepRequest,
)

from ..failed_operations import compensating
from ..manager import BranchId, Envelope
from ..operations import After, Operations, Refuse
from ..records.step_tables import EndedSagas, StepTables
from ..rules.branch import Horizon, observe
from ..rules.step import StepRecord, StepState, StepWork, finish, not_undone, receive, to_undo
from ..step_outcomes import finish_refused
from .branch import Blocked
from .work import Worker


class StepRunner:
    """Runs saga steps in one open database. `now` returns the Unix time in seconds."""

    def __init__(self, records: StepTables, operations: Operations, worker: Worker, now: Callable[[], float]) -> None:
        self._records, self._operations, self._worker, self._now = records, operations, worker, now
        self.ended = EndedSagas(records.sagas())
        self._untried: set[BranchId] = set()
        """The steps that the latest call of `begin` has recorded, and that have not run yet."""

    def begin(self, messages: Sequence[Envelope], horizons: Mapping[str, Horizon]) -> None:
        """Records that these steps may have external side effects. The records must be durable before the steps run."""
        self._untried.clear()
        for envelope in messages:
            message, stamp = envelope
            gid = _parsed(message.gid)
            horizon = observe(horizons.get(gid.cluster, Horizon()), message.gid, stamp)
            stored = self._records.load(gid, message.branch)
            assert isinstance(message, Do), "only a Do starts new work"
            reaction = receive(stored, horizon, self.ended.of(gid.cluster), message, stamp)
            if reaction.work is StepWork.RUN and stored.state is StepState.UNKNOWN:
                self._records.save(gid, message.branch, reaction.record, self._now())
                self._untried.add(envelope.id)

    def answer(self, envelope: Envelope, horizon: Horizon, refusal: Refuse | None) -> Answer:
        """Does the work that a message about a step requests, and returns the answer.

        If `refusal` is given, it is the outcome, and neither the operation nor its compensation runs. Raises `Blocked`
        on a lock conflict, or `TransactionLost`.
        """
        message, stamp = envelope
        assert isinstance(message, StepRequest), "the others are for branches of 2PC"
        gid = _parsed(message.gid)
        stored = self._records.load(gid, message.branch)
        while True:
            reaction = receive(stored, horizon, self.ended.of(gid.cluster), message, stamp)
            if reaction.work is StepWork.RUN:
                payload = reaction.record.payload or b"null"
                is_retry = envelope.id not in self._untried
                self._untried.discard(envelope.id)
                outcome = self._done(envelope.id, reaction.record, payload, refusal)
                if isinstance(outcome, Refuse):
                    reaction = finish_refused(self._operations, stored, message, outcome, is_retry=is_retry)
                else:
                    reaction = finish(stored, message, outcome)
            elif reaction.work is StepWork.UNDO:
                why = refusal or self._undone(envelope.id, stored, message)
                if why is not None:
                    return not_undone(stored, message, why.reason)
            if reaction.record != stored:
                self._records.save(gid, message.branch, reaction.record, self._now())
            if reaction.answer is not None:
                return reaction.answer
            if reaction.record.state is StepState.REFUSING:
                # The compensation waits until this record is durable. Otherwise a crash could cause the operation to be
                # called again after its compensation, and an external service would repeat its earlier answer.
                # The answer has no reason, because a reason means that the operation has failed and will run again.
                return Pending(gid=message.gid, branch=message.branch)
            stored = reaction.record

    def _done(
        self, key: BranchId, record: StepRecord, payload: bytes, refusal: Refuse | None
    ) -> Done | Started | Refuse:
        if refusal is None:
            try:
                return self._worker.do(key, payload, undoable=record.kind == "step", refusable=record.kind != "retry")
            except Blocked:
                raise
            except Refuse as error:
                refusal = error
        return refusal

    def _undone(self, key: BranchId, stored: StepRecord, message: StepRequest) -> Refuse | None:
        """Runs the compensation. Returns None on success, and otherwise the refusal."""
        try:
            with compensating(key):
                self._worker.follow(After.UNDO, key, *to_undo(stored, message))
        except Blocked:
            raise
        except Refuse as error:
            return error
        return None


def _parsed(text: str) -> Gid:
    gid = Gid.parse(text)
    assert gid is not None, "the server validates every gid"
    return gid
