"""A bank's saga steps: a step moves money immediately, and its compensation moves the money back.

The production state machine (`participants.rules.step`) decides. An effect and its record change together, so they
become durable in one sync. For the checkers, the bank also records each time that a step really ran or was compensated.
"""

import random
from collections.abc import Callable, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from outlast.coordinator.protocol.messages import Answer, Done, Gid, Halt, Pending, Refused, Stamp, Started, StepRequest
from outlast.coordinator.reading.json_text import json_value
from outlast.participants.manager import BranchId, KnownStep, KnownSteps, Unavailable
from outlast.participants.rules import step as step_rules
from outlast.participants.rules.branch import Horizon
from outlast.participants.rules.step import Sagas, StepRecord, StepState, StepWork

if TYPE_CHECKING:
    from tests.simulation.bank import Behaviour, Heard

DONE, UNDONE = "done", "undone"
"""What can happen to a step."""

_OVER: Final = (StepState.UNDONE, StepState.REFUSED)
_STARTS: Final = 0.1
"""How often a step is only begun for the bank, although the money is moved."""

_PRUNED_AMONG: Final = 50


class Effect(NamedTuple):
    """What has happened to a step, when, and how much money that has moved."""

    what: str
    at_s: float
    amount: int


def remains(effects: Sequence[Effect]) -> bool:
    """Whether a step with these effects is done, and not undone."""
    return bool(effects) and effects[-1].what == DONE


class Steps:
    """A part of `Bank`."""

    tables: dict[str, dict[Any, Any]]
    _rng: random.Random
    _behaviour: Behaviour
    _heard: Heard
    _put: Callable[[str, Any, Any], None]
    _free: Callable[[str], Any]
    _sync: Callable[[], Any]
    _now_s: Callable[[], float]

    receive_step = staticmethod(step_rules.receive)
    finish_step = staticmethod(step_rules.finish)

    async def open_sagas(self, cluster: str, epoch: int, sagas: Sagas) -> None:
        """Learn which sagas have ended."""
        known = self.tables["sagas"].get(cluster, Sagas())
        merged = known.merged(sagas)
        if merged != known:
            self._heard.counted("lists of open sagas")
            self._put("sagas", cluster, merged)
        await self._sync()

    async def known_steps(self, gids: Sequence[str]) -> KnownSteps:
        """What is on record of some sagas of one cluster."""
        await self._sync()
        wanted, sagas = set(gids), self.tables["sagas"]
        found = [KnownStep(*key, record) for key, record in self.tables["steps"].items() if key.gid in wanted]
        ended = {gid for gid in gids if sagas.get(_parsed(gid).cluster, Sagas()).ended(gid)}
        return KnownSteps(found, ended)

    async def sagas_left(self, since: Gid, before: Gid, at_most: int) -> Sequence[Gid]:
        """The lowest of those in between that have a step which is neither undone nor refused."""
        await self._sync()
        left = {_parsed(key.gid) for key, record in self.tables["steps"].items() if record.state not in _OVER}
        return sorted(gid for gid in left if gid.cluster == since.cluster and since <= gid < before)[:at_most]

    async def _step(self, key: BranchId, message: StepRequest, stamp: Stamp, horizon: Horizon) -> Answer:
        cluster = _parsed(key.gid).cluster
        before = self.tables["steps"].get(key, StepRecord())
        if isinstance(message, Halt):
            self._heard.counted("pivots asked what they are")
        reaction = self.receive_step(before, horizon, self.tables["sagas"].get(cluster, Sagas()), message, stamp)
        if reaction.work is StepWork.RUN:
            outcome = await self._do(key, reaction.record)
            reaction = self.finish_step(before, message, outcome)
        elif reaction.work is StepWork.UNDO:
            payload, _ = step_rules.to_undo(before, message)
            why = await self._undo(key, payload)
            if why is not None:
                return Pending(gid=key.gid, branch=key.branch, reason=why)
        if reaction.record != before:
            self._put("steps", key, reaction.record)
        assert reaction.answer is not None, "nothing is left behind by a refusal"
        if isinstance(reaction.answer, Started):
            self._heard.started(key)
        return reaction.answer

    async def _do(self, key: BranchId, record: StepRecord) -> Done | Started | Refused:
        gid, branch = key
        account, amount = _asked_for(record.payload or b"null")
        if not await self._free(account):
            return Refused(gid=gid, branch=branch, reason="locked", retryable=True)
        if self._behaviour.forgets_work and self._rng.random() < self._behaviour.forgets_work:
            raise Unavailable("it was dropped")
        if self._behaviour.refuses and self._rng.random() < self._behaviour.refuses:
            return Refused(gid=gid, branch=branch, reason="in a mood", retryable=self._rng.random() < 0.5)
        if amount < 0 and self.tables["balances"][account] + amount < 0:
            return Refused(gid=gid, branch=branch, reason="no money")
        self._move(key, account, amount, DONE)
        if record.kind == "step" and self._rng.random() < _STARTS:
            return Started(gid=gid, branch=branch)  # its client says when it is over, or it is undone
        return Done(gid=gid, branch=branch, result=b'{"balance":%d}' % self.tables["balances"][account])

    async def _undo(self, key: BranchId, payload: bytes) -> str | None:
        """None: it is undone; else why not. An account may be overdrawn by it."""
        account, amount = _asked_for(payload)
        if not await self._free(account):
            return "locked"
        self._move(key, account, -amount, UNDONE)
        return None

    def _move(self, key: BranchId, account: str, amount: int, effect: str) -> None:
        self._heard.counted(f"steps of sagas {effect}")
        self._put("balances", account, self.tables["balances"][account] + amount)
        self._put("effects", key, (*self.tables["effects"].get(key, ()), Effect(effect, self._now_s(), amount)))

    def _prune_steps(self) -> None:
        sagas = self.tables["sagas"]
        if sagas:
            first = list(islice(self.tables["steps"], _PRUNED_AMONG))
            for key in first:
                gid = _parsed(key.gid)
                if gid.cluster in sagas and sagas[gid.cluster].has_ended(gid.number):
                    self._put("steps", key, None)


def _parsed(text: str) -> Gid:
    gid = Gid.parse(text)
    assert gid is not None
    return gid


def _asked_for(payload: bytes) -> tuple[str, int]:
    asked_for = json_value(payload)
    return asked_for["account"], asked_for["amount"]
