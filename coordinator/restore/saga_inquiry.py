"""Asks participants about sagas after a restore, both those in the backup and those that the backup lacks.

No step of a saga is executed or compensated until its participants have been asked
(`coordinator.leader.after_restore`). Their records must not change while they are read. So each participant is first
told the new epoch, after which it accepts no steps from older leaders. Its records are read once it has no work from
the lost range in progress. The participant lists the sagas of the range that may have left effects, page by page, in
ascending order.

A participant that does not list steps is asked to compensate a step that never existed. If it does not know that call,
it has no part in any saga. Otherwise an operator must find out what it has done, as with two-phase commit. If no other
participant knows of an unsettled saga, there is nothing to wait for, so the operator is only warned (`unlisted`).
"""

import asyncio
import dataclasses
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ..config import Limits
from ..leader.driver import Driver
from ..ledger.compressed_results import lean
from ..ledger.ledger import Ledger
from ..ledger.lost_range import LostRange
from ..ledger.verdicts import Participant
from ..levels import LOST_RESULTS, SAGAS
from ..protocol.entries import Reconciled
from ..protocol.messages import Gid
from ..protocol.record import replace
from ..protocol.registry import SAGA
from ..protocol.transaction import Transaction, VoteKind
from ..wire import NO_SUCH_CALL
from .lost_results import with_lost_results
from .questions import ListedBranch, NoAnswer, ParticipantQueries
from .reconcile import Judgement, ParticipantRecords, Wait
from .reconcile_sagas import decide_saga, decide_unseen_saga
from .unusable_results import without_unusable_results

RecordsByParticipant = Mapping[tuple[str, str], ParticipantRecords]
"""The answers by participant and gid; none where a participant did not answer."""


@dataclass(slots=True)
class _ParticipantProgress:
    """What the leader knows about one participant.

    since: the number from which its sagas remain to be listed; None once all are listed.
    knows_epoch: it has been told the current epoch.
    still: since then, it has reported having no work from the lost range in progress.
    has_steps: whether it supports sagas; None while that is unknown.
    lists_sagas: it has answered the query for its sagas with a list.
    """

    participant: Participant
    since: int | None
    knows_epoch: bool = False
    still: bool = False
    has_steps: bool | None = None
    lists_sagas: bool = False


class SagaInquiry:
    """The leader's findings about sagas after a restore. All of this is soft state."""

    def __init__(self, questions: ParticipantQueries, ledger: Ledger, driver: Driver, limits: Limits) -> None:
        self._questions = questions
        self._ledger = ledger
        self._driver = driver
        self._limits = limits
        self._heard: dict[str, _ParticipantProgress] = {}
        self._unseen: set[str] = set()
        """Sagas that participants have listed, and the ledger did not know then."""

    def clear(self) -> None:
        """Forget all: the next leader asks again."""
        self._heard.clear()
        self._unseen.clear()

    # -------------------------------------------------------------------------------------------- listings

    async def look(self, participant: Participant, lost: LostRange, path: str) -> dict[str, Any]:
        """GET `path`, the query for prepared branches, and also ask for the next page of sagas. Raises `NoAnswer`."""
        if self._ledger.level < SAGAS:
            return await self._questions.get(participant, path)
        heard = self._heard.get(participant.name)
        if heard is None or heard.participant != participant:
            heard = self._heard[participant.name] = _ParticipantProgress(participant, lost.low)
        if not heard.knows_epoch:
            heard.knows_epoch = await self._tell_epoch(participant, lost)
        if heard.since is not None:
            path += f"&since={Gid.of_number(self._ledger.cluster, heard.since)}"
        body = await self._questions.get(participant, path)
        if heard.knows_epoch:
            heard.still = heard.still or body.get("working", 0) == 0
            await self._listed(heard, lost, body)
        return body

    async def _tell_epoch(self, participant: Participant, lost: LostRange) -> bool:
        """Tell a participant the new epoch. On failure return False: it can still list its prepared branches."""
        try:
            await self._questions.tell(participant, "/abort", {**self._nothing(lost), "epoch": self._ledger.epoch})
        except NoAnswer:
            return False
        return True

    def _nothing(self, lost: LostRange) -> dict[str, Any]:
        """A branch that cannot exist: its epoch is the base of the new epochs, which no leader ever has."""
        epoch = Gid.of_number(self._ledger.cluster, lost.high).epoch
        return {"gid": str(Gid(self._ledger.cluster, epoch, 0)), "branch": "none"}

    async def _listed(self, heard: _ParticipantProgress, lost: LostRange, body: dict[str, Any]) -> None:
        if heard.since is None:
            return
        sagas = body.get("sagas")
        if not isinstance(sagas, list):
            heard.has_steps = heard.has_steps if heard.has_steps is not None else await self._takes_steps(heard, lost)
            heard.since = None
            return
        heard.has_steps = heard.lists_sagas = True
        if not heard.still:
            return  # work in progress may change the records at any moment
        last = heard.since - 1
        for text in sagas:
            gid = self._ledger.own_gid(text) if isinstance(text, str) else None
            if gid is None or not last < gid.number <= lost.high:
                raise NoAnswer("GET /branches returned a saga that is malformed, out of order or out of range")
            last = gid.number
            if self._ledger.at(last) is None:
                self._unseen.add(text)
        heard.since = last + 1 if body.get("more") is True and sagas else None

    async def _takes_steps(self, heard: _ParticipantProgress, lost: LostRange) -> bool:
        """Whether a participant that does not list steps supports sagas at all. Raises `NoAnswer`."""
        told = {**self._nothing(lost), "epoch": self._ledger.epoch, "payload": None, "result": None}
        try:
            await self._questions.tell(heard.participant, "/undo", told)
        except NoAnswer as error:
            if error.status in NO_SUCH_CALL:
                return False
            raise
        return True

    # -------------------------------------------------------------------------------------------- judgements

    def held(self, lost: LostRange) -> Iterator[Transaction]:
        """The sagas from the backup that are held until their participants have answered. There may be 100,000."""
        is_released = self._driver.after_restore.is_released
        for number, txn in self._ledger.unfinished.items():
            if number > lost.high:
                return
            if txn.protocol == SAGA and not is_released(txn.gid):
                yield txn

    def unseen(self, names: Iterable[str], without: frozenset[str]) -> list[str]:
        """The sagas that the ledger does not know, once all participants have listed theirs."""
        if not self._all_listed(names, without):
            return []
        self._unseen = {gid for gid in self._unseen if self._ledger.get(gid) is None}
        return sorted(self._unseen, key=lambda gid: Gid.parse(gid) or Gid("", 0, 0))

    def unlisted(self) -> set[str]:
        """The participants that run steps but do not list their sagas. A saga that only they know stays hidden."""
        return {name for name, heard in self._heard.items() if heard.has_steps and not heard.lists_sagas}

    def over(self, names: Iterable[str], lost: LostRange) -> bool:
        """Whether all sagas have been reconciled."""
        if self._ledger.level < SAGAS:
            return True
        without = frozenset(lost.without)
        if not self._all_listed(names, without) or self.unseen(names, without):
            return False
        return next(self.held(lost), None) is None

    def _all_listed(self, names: Iterable[str], without: frozenset[str]) -> bool:
        return all(
            name in without or ((heard := self._heard.get(name)) is not None and heard.since is None) for name in names
        )

    async def judged(
        self,
        asked: Mapping[str, Participant],
        held: Sequence[Transaction],
        unseen: Sequence[str],
        told: RecordsByParticipant,
        without: frozenset[str],
    ) -> list[tuple[str, Judgement]]:
        """What follows from the participants' answers about these sagas."""
        found = await asyncio.gather(
            *(
                self._judged(asked, txn, {name: self._answer(told, name, txn.gid) for name in asked}, without)
                for txn in held
            )
        )
        for gid in unseen:
            answers = {name: self._answer(told, name, gid) for name in asked}
            judgement = decide_unseen_saga(gid, answers, without)
            if judgement == Wait(names=()):
                self._unseen.discard(gid)  # nothing is left to compensate
            found.append((gid, judgement))
        return found

    def _answer(self, told: RecordsByParticipant, name: str, gid: str) -> ParticipantRecords | None:
        """What this participant has said of the saga; None while its records may still change."""
        heard, answer = self._heard.get(name), told.get((name, gid))
        if heard is None or not heard.still or answer is None:
            return None
        return dataclasses.replace(answer, tells_steps=True, lacks_undo=True) if heard.has_steps is False else answer

    async def _judged(
        self,
        asked: Mapping[str, Participant],
        txn: Transaction,
        answers: Mapping[str, ParticipantRecords | None],
        without: frozenset[str],
    ) -> tuple[str, Judgement]:
        judgement = decide_saga(txn, answers, without)
        if not isinstance(judgement, Reconciled):
            return txn.gid, judgement
        if self._ledger.level >= LOST_RESULTS:
            judgement = with_lost_results(txn, judgement, answers.values())
        new = {vote.branch for vote in judgement.votes if vote.vote is VoteKind.DONE}
        new -= {branch.name for branch in txn.branches if branch.vote is VoteKind.DONE}
        names = {
            name
            for name, answer in answers.items()
            if answer is not None and any(step.name in new and step.state == "done" for step in answer.steps)
        }
        told = await asyncio.gather(*(self._results(asked[name], txn.gid) for name in names))
        if missing := tuple(name for name, each in zip(names, told, strict=True) if each is None):
            return txn.gid, Wait(names=missing)
        listed = {branch: row for each in told for branch, row in (each or {}).items() if branch in new}
        if (rejudged := without_unusable_results(txn, answers, listed, without)) is not None:
            return await self._judged(asked, txn, rejudged, without)
        votes = []
        most, limit = self._limits.saga_size_limit
        left = most - txn.bulk
        for vote in judgement.votes:
            row = listed.get(vote.branch)
            if row is not None and row.result_lost is not None:
                votes.append(replace(vote, reason=row.result_lost))
                continue
            result = None if row is None else row.result
            left -= len(result or b"")
            if left < 0 and result is not None:
                fault = f"result_too_large: {len(result)} bytes exceed this saga's limit ({limit})"
                votes.append(replace(vote, reason=fault))
            else:
                votes.append(vote if result is None else replace(vote, result=result))
        return txn.gid, lean(replace(judgement, votes=tuple(votes)))

    async def _results(self, participant: Participant, gid: str) -> Mapping[str, ListedBranch] | None:
        """Fetch the results of the saga's steps, which later steps may refer to; None if there is no answer."""
        try:
            return await self._questions.results(participant, gid)
        except NoAnswer:
            return None
