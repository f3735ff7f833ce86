"""Known-bad variants with one mistake each. Every checker must catch some, or it would prove nothing.

Each variant replaces exactly one part of the simulation, and `VARIANTS` names the checkers that must catch it. `often`
adds faults to each plan, so that the conditions that expose the mistake occur often enough.
"""

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from outlast.cluster.replication.log import NotProposed, ProposalUnknown
from outlast.cluster.replication.network.messages import Message
from outlast.cluster.replication.raft.guard import GuardVerdict, LogView, MessageGuard
from outlast.cluster.replication.raft.raft_journal import RaftJournal
from outlast.cluster.replication.raft.raft_log import RaftLog
from outlast.cluster.replication.raft.replica import Replica
from outlast.coordinator.leader.driver import Driver
from outlast.coordinator.ledger.ledger import Ledger
from outlast.coordinator.ledger.rows import Keys
from outlast.coordinator.ledger.verdicts import Knowledge
from outlast.coordinator.node import Node
from outlast.coordinator.protocol.entries import Begun, Decided
from outlast.coordinator.protocol.messages import ENLISTED_PAYLOAD, Abort, Commit, Prepare, Prepared, Undo, Vote
from outlast.coordinator.protocol.registry import PROTOCOLS
from outlast.coordinator.protocol.transaction import Decision
from outlast.participants.rules import branch as branch_rules
from outlast.participants.rules.branch import BranchRecord, Horizon, State, Transition
from tests.model.saga_variants import GuessesThePivot, UndoesAllAtOnce, leaves_no_trace_of
from tests.model.variants import NoFence
from tests.simulation.bank import Bank
from tests.simulation.faults import (
    Fault,
    Miss,
    Plan,
    bank_dies_on_a_slow_disk,
    blackout_in_an_election,
    blackout_on_slow_disks,
    deposed_again_and_again,
    deposed_on_slow_disks,
    drawn,
    drawn_disaster,
    in_order,
    leader_forgets_alone,
    refused_while_late,
    struck,
)
from tests.simulation.injection import Injector, Tell
from tests.simulation.recovery import Recovery
from tests.simulation.replicas import (
    ForgetfulRaftLog,
    HastyRaftLog,
    HeedlessRaftLog,
    NoGuard,
    StockRaftLog,
    VainRaftLog,
)
from tests.simulation.saga_variants import (
    DoesAgain,
    KeepsSilent,
    ListsTooFew,
    SendsEarly,
    TakesSilenceForUnsent,
    UndoesBlindly,
)
from tests.simulation.slow_database import SlowManager
from tests.simulation.world import Classes

# ------------------------------------------------------------------------------------------------ replication


class BlindGuard(MessageGuard):
    """A follower takes entries whose predecessor it does not have."""

    def append(self, message: Message, view: LogView) -> GuardVerdict:
        previous = message.get("prevLogIdx")
        if previous is not None and message["term"] >= view.term:
            own = view.term_at(previous)
            if own is not None and own != message["prevLogTerm"] and previous > view.commit_index:
                message = message | {"prevLogTerm": own}
        return super().append(message, view)


class CompactsInPlace(RaftJournal):
    """What is kept of the log is written anew where it stood, and not synced: pysyncobj's own way."""

    def release(self, index: int) -> None:
        super().release(index)
        disk: Any = self.disk
        for name in sorted(disk._names):
            if name.endswith(".segment"):
                inode, content = disk._names[name], disk.content(name)
                inode.put(0, bytes(len(content)))
                inode.put(0, content)


class ForwardingLog(RaftLog):
    """As pysyncobj comes: what could not be proposed, or was lost, is proposed again when the node leads again."""

    def __init__(self, **named: Any) -> None:
        super().__init__(**named)
        self._stale: list[tuple[int, bytes]] = []
        """What an earlier term was asked for."""

    def propose(self, command: bytes) -> Any:
        term = self.leadership().term
        future = super().propose(command)

        def failed(done: Any) -> None:
            if not done.cancelled() and isinstance(done.exception(), NotProposed | ProposalUnknown):
                self._stale.append((term, command))

        future.add_done_callback(failed)
        return future

    def _turn(self) -> None:
        super()._turn()
        replica = self._replica
        if self._stale and replica is not None and replica._isLeader() and replica.applied_index == replica.last_index:
            stale = [command for term, command in self._stale if term < replica.term]
            self._stale = [each for each in self._stale if each[0] >= replica.term]
            for command in stale:
                super().propose(command).add_done_callback(lambda done: done.exception())


class NoEpochs(NoFence):
    """The ledger heeds no epochs, and so not the order of gids that rests on them."""

    def _newest(self) -> int:
        return -1


# ------------------------------------------------------------------------------------------------ coordinator


class UnknownIsAborted(Ledger):
    """Whatever is not known to be committed is said to be aborted."""

    def knowledge(self, text: str) -> Knowledge:
        known = super().knowledge(text)
        return Knowledge.ABORTED if known in (Knowledge.UNDECIDED, Knowledge.ASK_LEADER) else known


class SnapshotsWithoutKeys(Ledger):
    """A snapshot does not bring back which keys were used."""

    def restore(self, pieces: Any) -> Any:
        put = super().restore(pieces)

        def put_without() -> object:
            replaced = put()
            self.keys = Keys()
            return replaced

        return put_without


class AnswersFromVotes(Driver):
    """All votes are in: the participants are told to commit before the decision is in the log."""

    def _consider(self, running: Any) -> None:
        txn = running.txn
        if txn.decision is None and running.proposed is None:
            proposed = PROTOCOLS[txn.protocol].decide(txn, running.tally, expired=running.expired)
            if isinstance(proposed, Decided) and proposed.decision is Decision.COMMIT:
                for branch in txn.branches:
                    participant = self._ledger.participants[branch.participant]
                    self.delivery.send(participant, Commit(gid=txn.gid, branch=branch.name))
        super()._consider(running)


class NewBroom(Driver):
    """A new leader minds what is begun under it, and nothing else."""

    def _adopt(self, txn: Any, *, first: bool = False) -> None:
        if txn.epoch == self.leadership.epoch:
            super()._adopt(txn, first=first)


class TakesTheWord(Driver):
    """An application says that its branches are prepared, and is believed."""

    def __init__(self, **named: Any) -> None:
        super().__init__(**named)
        performer: Any = self.performer
        perform = performer.perform

        def believing(running: Any, *, first: bool) -> None:
            perform(running, first=first)
            txn = running.txn
            if not txn.active and txn.decision is None:
                for branch in txn.branches:
                    if branch.payload == ENLISTED_PAYLOAD:
                        running.tally = running.tally.heard(Prepared(gid=txn.gid, branch=branch.name))

        performer.perform = believing


class TrustsADeferredSeal(Driver):
    """Skips the votes if the application named its participants, instead of only deferring the seal."""

    def ask_for_votes(self, gid: str, branches: tuple[str, ...]) -> bool:
        is_asked = super().ask_for_votes(gid, branches)
        if is_asked:
            self.heard([Prepared(gid=gid, branch=branch) for branch in branches])
        return is_asked


class OnlyUndecidedHoldTheFloor(Driver):
    """The floor rises above transactions whose decision has not been acknowledged."""

    def __init__(self, **named: Any) -> None:
        super().__init__(**named)
        floor: Any = self._floor
        floor.number = lambda: min(
            (number for number, txn in self._ledger.unfinished.items() if txn.decision is None), default=None
        )


class WaitsForNobody(Driver):
    """A leader writes what it understands itself."""

    def __init__(self, **named: Any) -> None:
        super().__init__(**named)
        level: Any = self.level
        level.understood = lambda: self._config.compatibility.announced


class SendsEveryAbort(Driver):
    """Also where nobody has heard of the branch; and of what a participant cannot do yet it gets more."""

    def __init__(self, **named: Any) -> None:
        super().__init__(**named)
        delivery: Any = self.delivery
        delivery.take_back = lambda *_: False
        delivery.wait_s = lambda _name, _key: 0.0


class AsksNobody(Ledger):
    """A copy is taken for all that ever was: nothing came after it."""

    def become(self, copy: Any, **how: Any) -> None:
        super().become(copy, **how)
        self.restored.lost = None


class JudgesKeysEarly(Ledger):
    """A key is looked up when a request comes in, and not when it is applied."""

    def _begin(self, header: Any, entry: Begun) -> Any:
        held = None if entry.key is None else self.keys.get(entry.key)
        if held is not None:
            del self.keys[entry.key]
        return super()._begin(header, entry)


def _node(**types: Any) -> type[Node]:
    return type("Variant", (Node,), types)


# ------------------------------------------------------------------------------------------------ participants


def _keeps_no_tombstone(branch: BranchRecord, horizon: Horizon, message: Any, stamp: Any) -> Transition:
    if branch.state is State.ABORTED and type(message) is Prepare:
        branch = BranchRecord()
    return branch_rules.receive(branch, horizon, message, stamp)


class NoTombstones(Bank):
    """To a prepare, an aborted branch is as good as a new one."""

    receive = staticmethod(_keeps_no_tombstone)


class LetsInLatePrepares(Bank):
    """An application prepares whenever it likes: nobody looks whether an abort was here before."""

    may_prepare = staticmethod(lambda branch, _gid, _horizon: branch.state is not State.PREPARED)


class VotesBeforeSync(Bank):
    """The vote leaves before the record of it is durable."""

    syncs_votes = False


class KeepsLocks(Bank):
    """An abort does not give back what was locked."""

    def _end(self, key: Any) -> None:
        account, _amount = self.tables["redo"][key]
        kept = self.tables["locks"].get(account)
        super()._end(key)
        if key not in self.tables["marks"]:
            self._put("locks", account, kept)


class KeepsHalf(Bank):
    """What is credited above 20 is less by one."""

    @staticmethod
    def _asked_for(payload: bytes) -> tuple[str, int]:
        account, amount = Bank._asked_for(payload)
        return account, amount - (amount > 20)


class LosesMarks(Bank):
    """A commit that comes twice is not done once more, but the first one is not always done."""

    def _end(self, key: Any) -> None:
        account, amount = self.tables["redo"][key]
        if key in self.tables["marks"] and amount % 7 == 0:
            self._put("marks", key, None)
            self._put("balances", account, self.tables["balances"][account] - amount)
        super()._end(key)


class Breaks(Bank):
    """It has a defect, which is not a disk that fails."""

    async def _work(self, key: Any, payload: bytes) -> Vote:
        if self._rng.random() < 0.05:
            raise KeyError("a defect of a bank")
        return await super()._work(key, payload)


class LooksBeforeItBuries(SlowManager):
    """An abort of a branch that nobody has heard of is the dearest message there is, and ends no waiting."""

    def call_off(self, branch: Any) -> None:
        pass

    def _may_be_unheard(self, gid: Any, message: Any, horizon: Any) -> bool:
        return not isinstance(message, Abort) and super()._may_be_unheard(gid, message, horizon)


class BuriesNothing(Bank):
    """An undo of a step that was never done leaves no trace."""

    receive_step = staticmethod(leaves_no_trace_of(Undo))


# ------------------------------------------------------------------------------------------------ what stops


class StumblesReplica(Replica):
    """A turn fails, for a reason that no fault explains."""

    def turn(self) -> None:
        if self.applied_index > 20:
            raise KeyError("a defect of a turn")
        super().turn()


class Stumbles(RaftLog):
    """Its replica does."""

    _replica_type = StumblesReplica


class TripsAtTheEnd(Node):
    """It has stopped, and its last step fails: whoever waits for its end is not told of it."""

    async def stop(self) -> None:
        await super().stop()
        raise KeyError("a defect of a stop")


# ------------------------------------------------------------------------------------------------ the simulation


class NothingPauses(Injector):
    """Some faults of the plan are left out."""

    def _happen(self, fault: Fault) -> None:
        if fault.kind != "pause":
            super()._happen(fault)


class HitsNobody(Injector):
    """Some miss, and are said to have had no chance."""

    def inject(self, fault: Fault, who: str, tell: Tell) -> None:
        if fault.kind == "snapshot":
            tell(Miss.NOT_STARTED)
        else:
            super().inject(fault, who, tell)


class NothingIsLost(Recovery):
    """The disaster does not come, and nobody says so."""

    async def run(self) -> None:
        pass


class CannotReadCopies(Recovery):
    """It ends by an exception before anything is lost."""

    async def _until(self, at_s: float) -> None:
        raise KeyError("a defect of a recovery")


# ------------------------------------------------------------------------------------------------ where they show


@dataclass(frozen=True, kw_only=True)
class Variant:
    """What is wrong, what makes it show, and who must notice: all of `caught_by`, each in some seed."""

    classes: Classes
    caught_by: tuple[str, ...]
    often: tuple[str | Callable[[random.Random, float], list[Fault]], ...] = ()
    """Kinds of faults, and combinations of them, that are added."""
    disaster: bool = False
    """Whether every run has one."""
    strain: bool = False
    """Whether every run is one."""
    sagas: bool | None = False
    """Whether there are sagas in every run, or in none; None: as they are drawn."""
    naming: bool = False
    """Whether applications name their participants when they begin."""
    says: str = ""
    """What a complaint must hold to count."""
    first: int = 0
    """The seed to begin with; it showed there last, and when it does not any more, others will be found."""

    def plan(self, plan: Plan) -> Plan:
        """The plan, with more of what matters here."""
        rng = random.Random(f"often {plan.heal_s}")
        more: list[Fault] = []
        for kind in self.often:
            for _ in range(rng.randrange(1, 4)):
                at_s = rng.uniform(0.3, plan.heal_s - 1.5)
                more += [drawn(rng, kind, at_s)] if isinstance(kind, str) else kind(rng, at_s)
        sagas = plan.sagas if self.sagas is None else self.sagas
        plan = replace(plan, faults=in_order([*plan.faults, *more], plan.heal_s), sagas=sagas, naming=self.naming)
        if self.disaster and plan.disaster is None:
            return struck(plan, drawn_disaster(rng, plan.heal_s))
        return plan


VARIANTS: Mapping[str, Variant] = {
    "no guard": Variant(
        first=3,
        classes=Classes(guard=NoGuard, log=StockRaftLog),
        caught_by=("acknowledged",),
        often=("kill", "isolate", "slow network", "unruly network"),
    ),
    "entries after a gap": Variant(
        first=22,
        classes=Classes(guard=BlindGuard),
        caught_by=("log matching",),
        often=("isolate", "cut", "isolate", "slow network"),
    ),
    "acknowledges before the sync": Variant(
        first=1,
        classes=Classes(log=HastyRaftLog),
        caught_by=("leader completeness", "same history"),
        often=(blackout_on_slow_disks,),
    ),
    "a leader counts itself before its sync": Variant(
        first=0,
        classes=Classes(log=VainRaftLog),
        caught_by=("leader completeness",),
        often=(leader_forgets_alone, leader_forgets_alone),
    ),
    "votes before the sync": Variant(
        first=3,
        classes=Classes(log=ForgetfulRaftLog),
        caught_by=("election safety",),
        often=(blackout_in_an_election, blackout_in_an_election),
    ),
    "compaction in place": Variant(
        first=4,
        classes=Classes(journal=CompactsInPlace),
        caught_by=("defect",),
        often=("power cut", "snapshot", "blackout"),
    ),
    "compaction without a snapshot": Variant(
        classes=Classes(log=HeedlessRaftLog), caught_by=("defect",), often=("kill", "power cut")
    ),
    "no epochs": Variant(
        first=48,
        classes=Classes(node=_node(_ledger_type=NoEpochs), log=ForwardingLog),
        caught_by=("keys",),
        often=(deposed_again_and_again,) * 6,
    ),
    "unknown is answered aborted": Variant(
        first=2,
        classes=Classes(node=_node(_ledger_type=UnknownIsAborted)),
        caught_by=("outcomes",),
        often=("kill", "pause", "slow network"),
    ),
    "answers from votes": Variant(
        first=8,
        classes=Classes(node=_node(_driver_type=AnswersFromVotes)),
        caught_by=("outcomes",),
        often=(deposed_on_slow_disks, deposed_on_slow_disks),
    ),
    "an application is taken at its word": Variant(
        first=4, classes=Classes(node=_node(_driver_type=TakesTheWord)), caught_by=("atomicity",)
    ),
    "a deferred seal is taken for the votes": Variant(
        first=4, naming=True, classes=Classes(node=_node(_driver_type=TrustsADeferredSeal)), caught_by=("atomicity",)
    ),
    "the floor rises above decided transactions": Variant(
        first=1, classes=Classes(node=_node(_driver_type=OnlyUndecidedHoldTheFloor)), caught_by=("floors",)
    ),
    "a leader waits for no upgrade": Variant(
        first=8, classes=Classes(node=_node(_driver_type=WaitsForNobody)), caught_by=("levels",)
    ),
    "recovered, and nobody is asked": Variant(
        first=6,
        classes=Classes(node=_node(_ledger_type=AsksNobody)),
        caught_by=("outcomes",),
        disaster=True,
    ),
    "a new leader minds its own business": Variant(
        first=1,
        classes=Classes(node=_node(_driver_type=NewBroom)),
        caught_by=("doubt", "progress"),
        often=("kill", "isolate"),
    ),
    "keys are not in snapshots": Variant(
        first=36,
        classes=Classes(node=_node(_ledger_type=SnapshotsWithoutKeys)),
        caught_by=("keys",),
        often=("kill", "restart", "snapshot", "slow network"),
    ),
    "keys are judged too early": Variant(
        classes=Classes(node=_node(_ledger_type=JudgesKeysEarly)), caught_by=("keys",), often=("isolate", "kill")
    ),
    "no tombstones": Variant(
        first=89,
        classes=Classes(bank=NoTombstones),
        caught_by=("locks",),
        often=(refused_while_late, refused_while_late),
    ),
    "late prepares are let in": Variant(first=2, classes=Classes(bank=LetsInLatePrepares), caught_by=("locks",)),
    "a participant votes before its sync": Variant(
        first=2,
        classes=Classes(bank=VotesBeforeSync),
        caught_by=("atomicity",),
        often=(bank_dies_on_a_slow_disk, bank_dies_on_a_slow_disk),
    ),
    "locks outlive aborts": Variant(classes=Classes(bank=KeepsLocks), caught_by=("locks",)),
    "a bank keeps the change": Variant(classes=Classes(bank=KeepsHalf), caught_by=("sums",)),
    "a bank loses commits": Variant(classes=Classes(bank=LosesMarks), caught_by=("atomicity",)),
    "a bank breaks": Variant(
        classes=Classes(bank=Breaks), caught_by=("defect",), says="the resource manager failed [KeyError("
    ),
    "aborts are dear": Variant(
        classes=Classes(node=_node(_driver_type=SendsEveryAbort), manager=LooksBeforeItBuries),
        caught_by=("comeback",),
        strain=True,
    ),
    "a step is sent before the one before it is logged": Variant(
        classes=Classes(node=_node(_driver_type=SendsEarly)),
        caught_by=("sagas undone",),
        often=(deposed_on_slow_disks, deposed_on_slow_disks),
        sagas=True,
    ),
    "unanswered work counts as never sent": Variant(
        first=1,
        classes=Classes(node=_node(_driver_type=TakesSilenceForUnsent)),
        caught_by=("sagas undone",),
        often=("mute", "mute"),
        sagas=True,
    ),
    "a silent pivot counts as not done": Variant(
        first=12, classes=Classes(saga=GuessesThePivot), caught_by=("pivots",), often=("mute", "mute"), sagas=True
    ),
    "all is undone at once": Variant(
        first=7,
        classes=Classes(saga=UndoesAllAtOnce),
        caught_by=("sagas in order",),
        often=("refuses", "refuses"),
        sagas=True,
    ),
    "an empty undo leaves no tombstone": Variant(
        first=486,
        classes=Classes(bank=BuriesNothing),
        caught_by=("sagas undone",),
        often=(refused_while_late, refused_while_late),
        sagas=True,
    ),
    "a step without a record": Variant(
        first=4, classes=Classes(bank=DoesAgain), caught_by=("sagas done",), often=("mute", "mute"), sagas=True
    ),
    "open sagas are left out of lists": Variant(
        first=2, classes=Classes(node=_node(_driver_type=ListsTooFew)), caught_by=("lists of open sagas",), sagas=True
    ),
    "recovered, and no steps are known": Variant(
        first=6, classes=Classes(bank=KeepsSilent), caught_by=("sagas done",), disaster=True, sagas=True
    ),
    "an undo of nothing": Variant(
        first=9,
        classes=Classes(bank=UndoesBlindly),
        caught_by=("sagas undone",),
        says="done 0 times",
        often=(refused_while_late,),
        sagas=True,
    ),
    "a turn fails": Variant(
        classes=Classes(log=Stumbles), caught_by=("defect",), says="stops: KeyError('a defect of a turn')"
    ),
    "a turn fails, by the log": Variant(
        classes=Classes(log=Stumbles), caught_by=("defect",), says="must stop [KeyError('a defect of a turn')]"
    ),
    "a stop fails": Variant(
        first=1,
        classes=Classes(node=TripsAtTheEnd),
        caught_by=("defect",),
        says="KeyError('a defect of a stop')",
        often=("restart",),
    ),
    "a recovery fails": Variant(
        classes=Classes(recovery=CannotReadCopies),
        caught_by=("defect",),
        says="KeyError('a defect of a recovery')",
        disaster=True,
    ),
    "a disaster is left out": Variant(
        classes=Classes(recovery=NothingIsLost), caught_by=("fired",), says="disaster", disaster=True
    ),
    "a fault misses": Variant(
        classes=Classes(injector=HitsNobody), caught_by=("fired",), says="it is not so that", often=("snapshot",)
    ),
    "a fault is left out": Variant(classes=Classes(injector=NothingPauses), caught_by=("fired",), often=("pause",)),
}
