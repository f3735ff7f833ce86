"""Runs and compensates saga steps by the rules of `participants.rules.step`, on any database with a `StepDatabase`.

No prepared transaction is needed: a step's row and its changes are one ordinary transaction. So a step is done if and
only if its row says so, whatever is repeated, late, lost or killed.

A `Do` skips the lookup, because nearly every one is the first for its step. It inserts the row, and looks the step up
only if the row exists. An `Undo` needs the row's payload and result, so it starts with a lookup, unless this process
ran the step recently.

A row may be deleted when its saga has ended, and a delayed message must be able to find that out. So the database also
stores which sagas have ended, and no row is inserted for them. A newly saved list allows no deletion before the next
round, because an insert that started earlier may still be running until then.
"""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from outlast.coordinator.protocol.messages import Answer, Do, Gid, Pending, StepRequest, Undo

from ..failed_operations import compensating
from ..manager import BranchId, Envelope, KnownSteps, Unavailable
from ..operations import After, Operations, Refuse
from ..records.step_tables import ScanPosition, ended_of
from ..rules.branch import Horizon
from ..rules.step import Reaction, Sagas, StepRecord, StepState, StepWork, finish, not_undone, receive, to_undo
from ..step_outcomes import finish_refused, has_outside_effects
from .branch_rows import KeyTaken
from .database import NUMBER_LIMIT
from .local_transactions import ENDED_BY_OPERATION, WritesCommitted
from .settings import PreparedSettings
from .step_database import DOING, UNDOING, StepDatabase

_log = logging.getLogger(__name__)

_CHANGES: Final = 8
"""The maximum number of changes and lookups for one message. Only interference from other sessions can exhaust it."""

_REMEMBERED: Final = 1000
"""The number of cached steps, which is small because their payloads take memory."""

_PRUNE_STEPS: Final = 16
"""The maximum number of deletes per cluster and round."""

_NOTHING_TOLD: Final = Sagas()

_NOT_RUN_AGAIN: Final = (
    "transaction_ended: the operation may have written after its transaction ended, so it will not run again: "
    "check the data, and resolve this step manually"
)


class Steps:
    """The steps of one manager."""

    def __init__(self, database: StepDatabase, operations: Operations, settings: PreparedSettings) -> None:
        self._database, self._operations, self._settings = database, operations, settings
        self._keeping = asyncio.Semaphore(max(1, settings.finish_connections // 2))
        """Limits writes of records without work. They may wait for a running step, and commits need connections too."""
        self._ready = False
        """Whether the tables are known to exist."""
        self._done_here: dict[BranchId, StepRecord] = {}
        """The stored records of the last steps done here. Another participant may have compensated them since."""
        self._sagas: dict[str, Sagas] = {}
        self._saved: Mapping[str, Sagas] = {}
        """The lists of open sagas at the start of the last round."""
        self._searches: dict[str, tuple[Sagas, ScanPosition | None]] = {}
        """For each cluster, the last scan for rows of ended sagas, and its position. None means that it is complete."""

    async def open(self) -> None:
        """Creates the tables if possible, and reads which sagas have ended. Raises `Unavailable`."""
        if (why := await self._missing()) is not None:
            _log.warning("saga steps are not available yet: %s", why)

    async def _missing(self) -> str | None:
        """Returns the reason why steps are not available, or None. The tables are checked until they exist."""
        if not self._ready:
            if (why := await self._database.prepare_tables()) is not None:
                return why
            self._sagas = dict(await self._database.sagas())
            self._ready = True
        return None

    # --------------------------------------------------------------------------------------------- one message

    def doubt(self, key: BranchId) -> None:
        """Forgets the cached record of a step, because a failover may have lost the stored one."""
        self._done_here.pop(key, None)

    async def answer(self, envelope: Envelope, gid: Gid, horizon: Horizon, expires_s: float) -> Answer:
        """Does the work that the message asks for, and returns the answer. Raises `Unavailable` and `Expired`."""
        message, stamp = envelope
        assert isinstance(message, StepRequest), "the others are for branches of 2PC"
        if (why := await self._missing()) is not None:
            return _pending(message, f"no_tables: {why}")
        sagas = self._sagas.get(gid.cluster, _NOTHING_TOLD)
        if type(message) is Undo:
            stored = self._done_here.pop(envelope.id, None)
        else:
            stored = StepRecord() if type(message) is Do and not sagas.has_ended(gid.number) else None
        for _ in range(_CHANGES):
            if stored is None:
                stored, ended, broken = await self._database.look(gid, message.branch)
                if broken is not None:
                    return _pending(message, broken)
                if ended:
                    sagas = Sagas(floor=gid.number + 1)  # another participant of this database was told
            reaction = receive(stored, horizon, sagas, message, stamp)
            if reaction.work is StepWork.NOTHING and reaction.record == stored:
                assert reaction.answer is not None, "there is nothing to wait for"
                return reaction.answer
            try:
                stored = await self._changed(gid, message, stored, reaction, expires_s)
            except KeyTaken:
                stored = None
            except Refuse as error:
                if reaction.work is StepWork.UNDO:
                    return not_undone(stored, message, error.reason)
                return _pending(message, error.reason)
        raise Unavailable(f"branch {message.branch} of {message.gid} keeps being changed by other sessions")

    async def _changed(
        self, gid: Gid, message: StepRequest, stored: StepRecord, reaction: Reaction, expires_s: float
    ) -> StepRecord:
        """Does the work that `reaction` asks for, and returns the record that is stored afterwards.

        Raises `KeyTaken`, and `Refuse` if this attempt failed and the message must be retried.
        """
        branch = message.branch
        if reaction.work is StepWork.RUN:
            return await self._done(gid, message, stored, reaction.record, expires_s)
        if reaction.work is StepWork.NOTHING:
            await self._keep(gid, branch, stored, reaction.record)
            return reaction.record
        payload, result = to_undo(stored, message)

        async def undo(target: Any, within_s: float) -> StepRecord:
            await self._operations.followed(After.UNDO, target, payload, result, within_s=within_s)
            return reaction.record

        with compensating(BranchId(message.gid, branch)):
            return await self._database.work(gid, branch, stored, undo, expires_s, meanwhile=UNDOING)

    async def _done(
        self, gid: Gid, message: StepRequest, stored: StepRecord, begun: StepRecord, expires_s: float
    ) -> StepRecord:
        if stored.reason == ENDED_BY_OPERATION:
            raise Refuse(_NOT_RUN_AGAIN)
        key, payload = BranchId(message.gid, message.branch), begun.payload or b"null"
        is_retry = stored.state is StepState.BEGUN
        if stored.state is StepState.UNKNOWN and has_outside_effects(self._operations, begun.kind, payload):
            await self._keep(gid, key.branch, stored, begun)
            stored = begun

        async def do(target: Any, within_s: float) -> StepRecord:
            outcome = await self._operations.step(
                target,
                payload,
                key,
                undoable=begun.kind == "step",
                refusable=begun.kind != "retry",
                within_s=within_s,
                most=self._settings.result_limit_bytes,
            )
            return finish(stored, message, outcome).record

        try:
            record = await self._database.work(gid, key.branch, stored, do, expires_s, meanwhile=DOING)
            if record.state is StepState.DONE:
                self._done_here[key] = record
                if len(self._done_here) > _REMEMBERED:
                    del self._done_here[next(iter(self._done_here))]
            return record
        except Refuse as error:
            reaction = finish_refused(self._operations, stored, message, error, is_retry=is_retry)
            if isinstance(reaction.answer, Pending):  # after a halt, even a retryable refusal is final
                if isinstance(error, WritesCommitted):
                    # The step stays begun, because a restore takes a refused step as evidence that the saga aborted.
                    await self._keep(gid, key.branch, stored, replace(begun, reason=ENDED_BY_OPERATION))
                raise
        await self._keep(gid, key.branch, stored, reaction.record)
        return reaction.record

    async def _keep(self, gid: Gid, branch: str, stored: StepRecord, record: StepRecord) -> None:
        async with self._keeping:
            await self._database.keep(gid, branch, stored, record)

    # --------------------------------------------------------------------------------------------- after a restore

    async def _may_have_steps(self) -> bool:
        """Returns False if the tables do not exist. Raises `Unavailable` if they exist but cannot be used."""
        why = await self._missing()
        if why is not None and await self._database.has_tables():
            raise Unavailable(f"cannot determine which steps were done: {why}")
        return why is None

    async def known(self, gids: Sequence[Gid]) -> KnownSteps:
        """Returns the records of these sagas. Raises `Unavailable`."""
        if not await self._may_have_steps():
            return KnownSteps((), ())
        steps = await self._database.known([gid for gid in gids if gid.number < NUMBER_LIMIT])
        return KnownSteps(steps, ended_of(gids, await self._database.sagas()))

    async def left(self, since: Gid, before: Gid, at_most: int) -> Sequence[Gid]:
        """Returns the lowest sagas in the range with a step that is neither compensated nor refused."""
        if not await self._may_have_steps():
            return ()
        numbers = await self._database.left(
            since.cluster, min(since.number, NUMBER_LIMIT - 1), min(before.number, NUMBER_LIMIT - 1), at_most
        )
        return [Gid.of_number(since.cluster, number) for number in numbers]

    # --------------------------------------------------------------------------------------------- ended sagas

    async def learn(self, cluster: str, told: Sagas) -> None:
        """Stores which sagas have ended. Raises `Unavailable`."""
        if (why := await self._missing()) is not None:
            raise Unavailable(f"cannot store which sagas have ended: {why}")
        floor = min(told.floor, NUMBER_LIMIT - 1)
        told = Sagas(floor=floor, open=frozenset(number for number in told.open if number < floor))
        self._sagas[cluster] = await self._database.save_sagas(cluster, told)

    async def tidy(self) -> None:
        """One round: deletes rows of the sagas that had ended when the last one began. Raises `Unavailable`."""
        for cluster, ended in self._saved.items():
            sagas, place = self._searches.get(cluster, (_NOTHING_TOLD, None))
            if place is None:
                if sagas == ended:
                    continue
                sagas, place = ended, ScanPosition()
            for _ in range(_PRUNE_STEPS):
                place = await self._database.prune(cluster, sagas, place, self._settings.pruned_at_once)
                self._searches[cluster] = sagas, place
                if place is None:
                    break
        self._saved = dict(self._sagas)


def _pending(message: StepRequest, reason: str) -> Pending:
    return Pending(gid=message.gid, branch=message.branch, reason=reason)
