"""The invariants of sagas, checked against the effects that the banks have actually applied."""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, NamedTuple

from outlast.coordinator.ledger.verdicts import Verdict
from outlast.coordinator.protocol.entries import Reconciled
from outlast.coordinator.protocol.messages import Gid
from outlast.coordinator.protocol.record import replace
from outlast.coordinator.protocol.registry import SAGA
from outlast.coordinator.protocol.transaction import Decision, StepKind, Transaction
from outlast.participants.rules.step import Sagas
from tests.simulation.checkers.base import Checker
from tests.simulation.steps import DONE, UNDONE

if TYPE_CHECKING:
    from outlast.coordinator.ledger.ledger import Ledger
    from outlast.coordinator.ledger.verdicts import Applied
    from tests.simulation.bank import Bank
    from tests.simulation.world import World


class Effects(NamedTuple):
    """When a step was done, and when it was undone."""

    done: tuple[float, ...] = ()
    undone: tuple[float, ...] = ()


class _OfSagas(Checker):
    """Judges each saga when all is at rest.

    Of one that a restored copy lacks the cluster knows only what the participants have told it. Then all that was done
    is undone again; or all is done that decides, and operators are told if more is missing.
    """

    def __init__(self) -> None:
        super().__init__()
        self._sagas: dict[str, Transaction] = {}
        self._lost: dict[str, Transaction] = {}
        """Those that a copy has lacked, as they were before."""

    def anew(self, world: World, copy: Ledger) -> None:
        kept = {gid: txn for gid in self._sagas if (txn := copy.get(gid)) is not None}
        self._lost |= {gid: txn for gid, txn in self._sagas.items() if gid not in kept}
        self._sagas = kept

    def applied(self, node: str, result: Applied) -> None:
        txn, entry = result.txn, result.entry
        has_left = isinstance(entry, Reconciled) and txn is None and result.verdict is Verdict.APPLIED
        if has_left and entry.gid in self._sagas:
            self._lost[entry.gid] = self._sagas.pop(entry.gid)  # it had ended, and nobody knows how
        if txn is not None and txn.protocol == SAGA:
            known = self._sagas.get(txn.gid)
            if known is None or known.ended_at is None:
                self._sagas[txn.gid] = txn

    def at_rest(self, world: World) -> None:
        effects: dict[str, dict[str, Effects]] = {}
        for store in world.stores.values():
            for key, found in store.disk["effects"].items():
                times = {
                    which: tuple(effect.at_s for effect in found if effect.what == which) for which in (DONE, UNDONE)
                }
                effects.setdefault(key.gid, {})[key.branch] = Effects(times[DONE], times[UNDONE])
        for gid, txn in (self._sagas | self._lost).items():
            found = effects.get(gid, {})
            judged = self._as_lost(txn, found) if gid in self._lost else txn
            for complaint in self._judged(judged, found):
                self.complain(f"{gid}, which is to {judged.decision}: {complaint}")

    def _as_lost(self, txn: Transaction, effects: Mapping[str, Effects]) -> Transaction:
        remains = any(len(each.done) > len(each.undone) for each in effects.values())
        found = self._sagas.get(txn.gid)
        decision = found.decision if found is not None else Decision.COMMIT if remains else Decision.ABORT
        branches = txn.branches
        if found is not None and found.incomplete:
            branches = tuple([each for each in branches if each.name in effects or each.kind is not StepKind.RETRY])
        return replace(txn, decision=decision, branches=branches)

    def _judged(self, txn: Transaction, effects: Mapping[str, Effects]) -> Iterator[str]:
        raise NotImplementedError


class SagasDone(_OfSagas):
    """A committed saga has all its effects, each once."""

    name = "sagas done"

    def _judged(self, txn: Transaction, effects: Mapping[str, Effects]) -> Iterator[str]:
        if txn.decision is Decision.COMMIT:
            for branch in txn.branches:
                done, undone = effects.get(branch.name, Effects())
                if branch.kind is not StepKind.WAIT and (len(done), len(undone)) != (1, 0):
                    yield f"{branch.name} was done {len(done)} times, and undone {len(undone)} times"


class SagasUndone(_OfSagas):
    """What an aborted saga has done is undone, once, and nothing is undone that was not done."""

    name = "sagas undone"

    def _judged(self, txn: Transaction, effects: Mapping[str, Effects]) -> Iterator[str]:
        if txn.decision is Decision.ABORT:
            for name, (done, undone) in effects.items():
                if len(done) > 1 or len(done) != len(undone):
                    yield f"{name} was done {len(done)} times, and undone {len(undone)} times"


class SagasInOrder(_OfSagas):
    """A step is done after those before it, and undone before them."""

    name = "sagas in order"

    def _judged(self, txn: Transaction, effects: Mapping[str, Effects]) -> Iterator[str]:
        branches = {branch.name: branch for branch in txn.branches}
        for name, (done, undone) in effects.items():
            ahead, seen = list(branches[name].after), set()
            while ahead:
                other = ahead.pop()
                if other in seen:
                    continue
                seen.add(other)
                ahead += branches[other].after
                if branches[other].kind is StepKind.WAIT:
                    continue
                earlier = effects.get(other, Effects())
                if done and (not earlier.done or min(done) < min(earlier.done)):
                    yield f"{name} was done before {other}"
                if done and earlier.undone and (not undone or min(earlier.undone) < max(undone)):
                    yield f"{other} was undone before {name}"


class PivotsDecide(_OfSagas):
    """A pivot is done if, and only if, its saga is committed."""

    name = "pivots"

    def _judged(self, txn: Transaction, effects: Mapping[str, Effects]) -> Iterator[str]:
        for branch in txn.branches:
            if branch.kind is StepKind.PIVOT:
                is_done = bool(effects.get(branch.name, Effects()).done)
                if is_done != (txn.decision is Decision.COMMIT):
                    yield f"the pivot {branch.name} is {'' if is_done else 'not '}done"


def _named(txn: Transaction) -> frozenset[str]:
    return frozenset(branch.participant for branch in txn.branches)


class ListsHold(Checker):
    """A saga has ended that a participant takes for ended, because no list of open ones names it any more."""

    name = "lists of open sagas"

    def __init__(self) -> None:
        super().__init__()
        self._open: dict[int, frozenset[str]] = {}
        """By its number, whom an unfinished saga names."""
        self._closed: set[int] = set()
        self._heard: dict[str, Sagas] = {}

    def anew(self, world: World, copy: Ledger) -> None:
        # Those that have ended meanwhile are known to have.
        sagas = {number: txn for number, txn in copy.unfinished.items() if txn.protocol == SAGA}
        self._open = {number: _named(txn) for number, txn in sagas.items() if number not in self._closed}

    def applied(self, node: str, result: Applied) -> None:
        txn = result.txn
        if txn is None or txn.protocol != SAGA:
            return
        gid = Gid.parse(txn.gid)
        assert gid is not None
        if txn.ended_at is not None:
            self._closed.add(gid.number)
            self._open.pop(gid.number, None)
        elif gid.number not in self._closed:
            self._open[gid.number] = _named(txn)

    def bank_changed(self, bank: Bank) -> None:
        for sagas in bank.tables["sagas"].values():
            if self._heard.get(bank.name) != sagas:
                self._heard[bank.name] = sagas
                for number, names in self._open.items():
                    if bank.name in names and sagas.has_ended(number):
                        self.complain(f"{bank.name} takes {Gid.of_number('sim', number)} for ended, and it is open")


OF_SAGAS: tuple[type[Checker], ...] = (SagasDone, SagasUndone, SagasInOrder, PivotsDecide, ListsHold)
