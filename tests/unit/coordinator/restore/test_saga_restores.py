"""Random runs of one saga in a cluster that is restored from a backup once, using the production rules.

Leaders are deposed, messages are delayed and duplicated, and a deadline or cancellation can come at any moment. At some
point a backup is taken; later the cluster is lost and restored from it. In the end an aborted saga must have no
remaining steps, a committed saga must lack none, and a commit that a client was told of must not be compensated,
unless it depended on an approval that only the lost cluster knew, and the saga is marked as a hazard.
"""

import random
from collections import Counter

import pytest

from outlast.coordinator.ledger.found_sagas import caught_up, found_saga
from outlast.coordinator.protocol import saga as saga_rules
from outlast.coordinator.protocol.entries import Begun, BranchPlan, BranchVote, Closing, Header, Progressed, Reconciled
from outlast.coordinator.protocol.invariants import check, check_owed
from outlast.coordinator.protocol.messages import Do, Done, Refused, Stamp, Started, Undo
from outlast.coordinator.protocol.saga import Saga, next_date
from outlast.coordinator.protocol.transaction import NOTHING_HEARD, Decision, StepKind, VoteKind
from outlast.coordinator.reading.names import DELIVERED
from outlast.coordinator.restore import reconcile_sagas
from outlast.coordinator.restore.reconcile import ParticipantRecords as Said
from outlast.coordinator.restore.reconcile import RecordedStep, Wait
from outlast.coordinator.restore.reconcile_sagas import decide_saga, decide_unseen_saga
from outlast.participants.rules import step as step_rules
from outlast.participants.rules.branch import Horizon
from outlast.participants.rules.step import Sagas, StepRecord, StepState, StepWork

GID = "m-1-1"
STEP, PIVOT, RETRY, WAIT = StepKind
COMMIT, ABORT = Decision
RULES = Saga()
IN_EFFECT = (StepState.DONE, StepState.STARTED)
PLANS = [
    {"a": (STEP, ""), "b": (STEP, "a"), "c": (STEP, "a"), "p": (PIVOT, "bc"), "r": (RETRY, "p"), "s": (RETRY, "r")},
    {"a": (STEP, ""), "b": (STEP, ""), "c": (STEP, "ab")},
    {"a": (STEP, ""), "b": (STEP, "a"), "p": (PIVOT, "b")},
    {"a": (STEP, ""), "w": (WAIT, "a"), "b": (STEP, "w"), "r": (RETRY, "b")},
    {"a": (STEP, ""), "b": (STEP, "a"), "p": (PIVOT, "b"), "w": (WAIT, "p"), "r": (RETRY, "w")},
]


def random_plan(rng):
    """A valid plan with any dependencies, including redundant ones, and with many waits."""
    plan = {}

    def add(name, kind, required=""):
        plan[name] = kind, "".join(other for other in plan if other in required or rng.random() < 0.6)

    for name in "abcd"[: rng.randint(1, 4)]:
        add(name, rng.choice([STEP, WAIT]))
    add("e", STEP)
    if rng.random() < 0.3:
        add("p", PIVOT, required="abcde")
    if rng.random() < 0.3:
        add("r", RETRY, required="p")
    return plan


class Life:
    """One saga.

    asks: whether its participants are asked after the restore.
    approvals: whether some steps wait for an approver, who gives the same answer if asked again.
    any_plan: whether the plan is random, rather than one of `PLANS`.
    """

    def __init__(self, seed, *, asks=True, approvals=False, any_plan=False):
        self.rng = random.Random(seed)
        self.asks = asks
        self.plan = random_plan(self.rng) if any_plan else self.rng.choice(PLANS)
        self.refuses = {name for name, (kind, _) in self.plan.items() if kind is not RETRY and self.rng.random() < 0.12}
        self.parts = {name: StepRecord() for name, (kind, _) in self.plan.items() if kind is not WAIT}
        self.approvals = {name for name in self.parts if approvals and self.rng.random() < 0.4}
        self.hazard = False
        self.ended = dict.fromkeys(self.parts, Sagas())
        self.epoch, self.seen, self.at = 1, dict.fromkeys(self.parts, 1), 100
        self.tally, self.expired, self.net, self.past = NOTHING_HEARD, False, [], []
        self.wrong, self.told, self.known = [], None, True
        plans = tuple(
            BranchPlan(
                name=name,
                participant="" if kind is WAIT else name,
                payload=b"1",
                kind=kind,
                after=tuple(after),
                for_ms=5 if kind is WAIT else None,
            )
            for name, (kind, after) in self.plan.items()
        )
        begun = Begun(gid=GID, protocol="saga", branches=plans, timeout_ms=1000)
        self.txn = RULES.evolve(None, begun, self.header())

    def header(self):
        self.at += 1
        return Header(epoch=self.epoch, at=self.at)

    # ---------------------------------------------------------------------------------- what may happen

    def send(self, txn=None, epoch=None):
        owed = [effect.message for effect in RULES.owed(txn or self.txn) if hasattr(effect, "message")]
        if owed:
            self.net.append((self.rng.choice(owed), epoch or self.epoch))

    def deposed_sends(self):
        if self.past:
            self.send(*self.rng.choice(self.past))

    def deliver(self):
        if self.net:
            self.receive(*self.rng.choice(self.net))

    def receive(self, message, epoch):
        name = message.branch
        self.seen[name] = max(self.seen[name], epoch)
        told = step_rules.receive(
            self.parts[name], Horizon(epoch=self.seen[name]), self.ended[name], message, Stamp(epoch=epoch)
        )
        if told.work is StepWork.RUN:
            if name in self.approvals:
                outcome = Started(gid=GID, branch=name)
            elif name in self.refuses:
                outcome = Refused(gid=GID, branch=name, reason="no")
            else:
                outcome = Done(gid=GID, branch=name, result=name.encode())
            told = step_rules.finish(self.parts[name], message, outcome)
        elif told.work is StepWork.UNDO and self.parts[name].state in IN_EFFECT:
            for other, (_, after) in self.plan.items():
                if name in after and other in self.parts and self.parts[other].state in IN_EFFECT:
                    self.wrong.append("undone before what came after it")
        self.parts[name] = told.record
        if epoch == self.epoch and self.is_about_now(message):
            self.tally = self.tally.heard(told.answer)

    def is_about_now(self, message):
        """A leader drops the messages that are owed no more, and their answers."""
        return isinstance(message, Undo) is (self.txn.decision is ABORT)

    def approver_answers(self):
        waiting = [
            branch.name
            for branch in self.txn.branches
            if branch.vote is None and isinstance(self.tally.steps.get(branch.name), Started)
        ]
        if not waiting or self.txn.decision is ABORT:
            return
        name = self.rng.choice(waiting)
        if name in self.refuses:
            self.tally = self.tally.heard(Refused(gid=GID, branch=name, reason="no", started=True))
        else:
            approval = Progressed(gid=GID, votes=(BranchVote(branch=name, vote=VoteKind.DONE),))
            self.become(RULES.evolve(self.txn, approval, self.header()))

    def progress(self):
        return [self.send, self.deliver, self.decide, *([self.approver_answers] if self.approvals else [])]

    def decide(self):
        proposed = RULES.decide(self.txn, self.tally, expired=self.expired)
        if proposed is not None:
            self.become(RULES.evolve(self.txn, proposed, self.header()))
            self.expired = False

    def become(self, txn):
        if txn.decision is not self.txn.decision:
            self.tally = NOTHING_HEARD
        self.txn = txn
        self.wrong += check(txn) + check_owed(txn, RULES.owed(txn))
        if txn.decision is not None and self.told is None and self.rng.random() < 0.5:
            self.told = txn.decision

    def depose(self):
        self.past.append((self.txn, self.epoch))
        self.epoch, self.tally, self.expired = self.epoch + 1, NOTHING_HEARD, False

    def date_comes(self):
        at = next_date(self.txn)
        if at is not None and self.txn.ended_at is None:
            self.at, self.expired = max(self.at, at), True

    def wait_ends(self):
        if next_date(self.txn) != self.txn.expires_at:
            self.date_comes()

    def somebody_cancels(self):
        self.tally = self.tally.asked_to_abort("cancelled")

    def list_of_open_sagas(self):
        if self.txn.ended_at is not None:
            name = self.rng.choice(list(self.parts))
            self.ended[name] = Sagas(floor=2**62)
            self.parts[name] = StepRecord()

    # ---------------------------------------------------------------------------------- the restore

    def restore(self, copy):
        """copy: the saga as it was; None: it began later."""
        self.epoch += 100_000
        self.tally, self.expired, self.past = NOTHING_HEARD, False, []
        # What the lost cluster has sent arrives before its participants are asked, or is of an old epoch.
        self.net = [(message, epoch) for message, epoch in self.net if isinstance(message, Do)]
        if not self.asks:
            self.known = copy is not None
            self.txn = copy or self.txn
            return
        self.seen = dict.fromkeys(self.parts, self.epoch)
        told = {name: self.testimony(name) for name in self.parts}
        if copy is None:
            entry = decide_unseen_saga(GID, told, frozenset())
            self.known = isinstance(entry, Reconciled)
            if self.known:
                self.hazard = entry.hazard
                self.become(found_saga(entry, 1, self.at))
            else:
                assert entry == Wait(names=())
        elif copy.ended_at is not None:
            self.txn = copy
        else:
            entry = decide_saga(copy, told, frozenset())
            if entry.hazard:
                self.wrong.append("a hazard, although no participant was excluded or has lost a record")
            self.known = entry.decision is not None or entry.goes_on
            if self.known:
                self.txn = copy
                self.become(caught_up(copy, entry, self.header()))

    def testimony(self, name):
        record = self.parts[name]
        step = RecordedStep(
            name=name,
            state=record.state.value,
            kind=StepKind(record.kind),
            after=record.after,
            deciding=record.deciding,
        )
        return Said(
            steps=(step,) if record.state is not StepState.UNKNOWN else (), saga_ended=self.ended[name].ended(GID)
        )

    # ---------------------------------------------------------------------------------- from start to end

    def live(self):
        often = self.progress() * 6
        seldom = [self.deposed_sends, self.deposed_sends, self.depose, self.list_of_open_sagas]
        if self.rng.random() < 0.4:
            seldom += [self.date_comes, self.somebody_cancels]
        often += [self.wait_ends] * 2
        copy = None
        for _ in range(self.rng.randrange(60)):
            self.rng.choice(often + seldom)()
        if self.rng.random() < (0.5 if self.approvals else 0.8):
            copy = self.txn
        for _ in range(self.rng.randrange(1, 300 if self.approvals else 60)):
            if self.approvals and self.told is not None and self.rng.random() < 0.2:
                break  # a lost approval matters most before the participants learn that the saga has ended
            self.rng.choice(often + seldom)()
        self.restore(copy)
        if self.known:
            self.finish(copy)
        return self.wrong

    def finish(self, copy):
        for _ in range(3000):
            if self.txn.ended_at is not None:
                break
            self.rng.choice(often := self.progress())()
            if not self.asks or any(branch.due_at == next_date(self.txn) for branch in self.txn.branches):
                self.rng.choice([*often, self.date_comes])()
        if self.txn.ended_at is None:
            self.wrong.append("it never ends")
        for message, epoch in self.rng.sample(self.net, len(self.net)):
            self.receive(message, epoch)
        done = {name for name, record in self.parts.items() if record.state in IN_EFFECT}
        gone = {name for name in self.parts if self.ended[name].ended(GID)}
        if self.txn.decision is ABORT and done:
            self.wrong.append("undone, and a step remains")
        wanted = {name for name in self.parts if copy is not None or self.plan[name][0] is not RETRY}
        if self.txn.decision is COMMIT and not wanted <= done | gone:
            self.wrong.append("committed, and a step is missing")
        if self.txn.decision is COMMIT and self.refuses & set(self.parts):
            self.wrong.append("committed, although a step was refused")
        if self.told is COMMIT and self.txn.decision is ABORT and not self.hazard:
            self.wrong.append("a client was told that it is committed, and it is undone")


def lives(count, **how):
    found = Counter()
    for seed in range(count):
        for wrong in Life(seed, **how).live():
            found[wrong] += 1
    return found


@pytest.mark.slow
@pytest.mark.parametrize("approvals", [False, True])
@pytest.mark.parametrize("any_plan", [False, True])
def test_a_restore_loses_no_money(approvals, any_plan):
    assert lives(1500, approvals=approvals, any_plan=any_plan) == {}


@pytest.mark.slow
def test_the_test_catches_a_wait_that_is_reported_as_a_step(monkeypatch):
    monkeypatch.setattr(saga_rules, "_steps_before", lambda _txn, branch: branch.after)
    assert lives(1500, any_plan=True)["committed, and a step is missing"]


@pytest.mark.slow
def test_the_test_catches_a_restore_that_overlooks_lost_approvals(monkeypatch):
    monkeypatch.setattr(reconcile_sagas, "_may_have_been_approved", lambda _steps: False)
    assert lives(1500, approvals=True)["a client was told that it is committed, and it is undone"]


@pytest.mark.slow
def test_the_test_catches_a_restore_that_asks_no_participant():
    assert lives(300, asks=False)["undone, and a step remains"] >= 3


def told_of(*last):
    """b was begun by its participant and completed by somebody else, since c is done, which came after it."""
    found = [
        RecordedStep(name="a", state="done", deciding=4),
        RecordedStep(name="b", state="started", after=("a",), deciding=4),
    ]
    found += [RecordedStep(name="c", state="done", after=("b",), deciding=4), *last]
    return {step.name: Said(steps=(step,)) for step in found}


def test_a_completed_step_counts_as_done():
    txn = found_saga(decide_unseen_saga(GID, told_of(), frozenset()), 1, 100)
    assert txn.decision is ABORT
    assert [effect.message.branch for effect in RULES.owed(txn) if hasattr(effect, "message")] == ["c"]
    last = RecordedStep(name="d", state="done", after=("c",), deciding=4)
    assert decide_unseen_saga(GID, told_of(last), frozenset()).decision is Decision.COMMIT


def test_an_abort_without_an_excluded_participant_says_so():
    assert "excluded" not in decide_unseen_saga(GID, told_of(), frozenset()).reason
    assert "participants were excluded" in decide_unseen_saga(GID, {**told_of(), "gone": None}, {"gone"}).reason


@pytest.mark.parametrize("unreported", [None, Said(can_tell=False, tells_steps=False)], ids=["down", "custom"])
@pytest.mark.parametrize(
    ("excluded", "credit", "decision", "hazard"),
    [
        (True, None, None, True),
        (False, None, None, False),
        (True, "done", COMMIT, False),
        (True, "undone", ABORT, False),
    ],
)
def test_a_saga_is_a_hazard_if_an_excluded_participant_may_have_compensated_its_step(
    excluded, credit, decision, hazard, unreported
):
    plans = tuple(
        BranchPlan(name=name, participant=name, payload=b"1", kind=STEP, after=after)
        for name, after in (("debit", ()), ("credit", ("debit",)))
    )
    header = Header(epoch=1, at=100)
    copy = RULES.evolve(None, Begun(gid=GID, protocol="saga", branches=plans, timeout_ms=1000), header)
    copy = RULES.evolve(copy, Progressed(gid=GID, votes=(BranchVote(branch="debit", vote=VoteKind.DONE),)), header)
    told = {
        "debit": unreported if excluded else Said(steps=(RecordedStep(name="debit", state="done"),)),
        "credit": Said(steps=(RecordedStep(name="credit", state=credit),) if credit else ()),
    }
    found = decide_saga(copy, told, {"debit"} if excluded else set())
    assert (found.decision, found.hazard) == (decision, hazard)
    assert caught_up(copy, found, header).decision is decision


@pytest.mark.parametrize("is_in_backup", [True, False])
@pytest.mark.parametrize(
    ("debit", "hazard"),
    [
        (Said(), True),
        (Said(steps=(RecordedStep(name="debit", state="done"),)), False),
        (Said(saga_ended=True), False),
        (Said(lacks_undo=True), False),
    ],
)
def test_a_saga_is_a_hazard_if_a_participant_has_lost_a_step(is_in_backup, debit, hazard):
    header = Header(epoch=1, at=100)
    plans = (
        BranchPlan(name="debit", participant="debit", payload=b"1", kind=STEP),
        BranchPlan(name="credit", participant="credit", payload=b"1", kind=STEP, after=("debit",)),
    )
    copy = RULES.evolve(None, Begun(gid=GID, protocol="saga", branches=plans, timeout_ms=1000), header)
    if is_in_backup:
        copy = RULES.evolve(copy, Progressed(gid=GID, votes=(BranchVote(branch="debit", vote=VoteKind.DONE),)), header)
    credit = Said() if is_in_backup else Said(steps=(RecordedStep(name="credit", state="done"),))
    assert decide_saga(copy, {"debit": debit, "credit": credit}, frozenset()).hazard is hazard


@pytest.mark.parametrize(
    ("name", "said", "hazard"),
    [
        pytest.param("mail", Said(), True, id="never ran"),
        pytest.param("mail", Said(steps=(RecordedStep(name="mail", state="done", kind=RETRY),)), False, id="done"),
        pytest.param("mail", Said(steps=(RecordedStep(name="mail", state="started", kind=RETRY),)), False, id="async"),
        pytest.param("mail", Said(saga_ended=True), False, id="pruned"),
        pytest.param("mail", Said(tells_ended=False), False, id="may be pruned"),
        pytest.param("mail", Said(lacks_undo=True), False, id="keeps no records"),
        pytest.param("mail", None, False, id="excluded"),
        pytest.param(DELIVERED, Said(), False, id="event delivery"),
    ],
)
def test_an_ended_saga_is_a_hazard_only_if_a_retry_step_provably_never_ran(name, said, hazard):
    header = Header(epoch=1, at=100)
    plans = (
        BranchPlan(name="debit", participant="debit", payload=b"1", kind=STEP),
        BranchPlan(name=name, participant="other", payload=b"1", kind=RETRY, after=("debit",)),
    )
    copy = RULES.evolve(None, Begun(gid=GID, protocol="saga", branches=plans, timeout_ms=1000), header)
    copy = RULES.evolve(copy, Progressed(gid=GID, votes=(BranchVote(branch="debit", vote=VoteKind.DONE),)), header)
    found = decide_saga(copy, {"debit": Said(saga_ended=True), "other": said}, set() if said else {"other"})
    assert found.hazard is hazard
    assert caught_up(copy, found, header).decision is COMMIT


def test_a_completed_step_counts_as_done_in_a_saga_from_the_backup():
    plans = [BranchPlan(name=name, participant=name, payload=b"1", kind=STEP, after=after) for name, after in (
        ("a", ()), ("b", ("a",)), ("c", ("b",)), ("d", ("c",))
    )]  # fmt: skip
    begun = Begun(gid=GID, protocol="saga", branches=tuple(plans), timeout_ms=1000)
    copy = RULES.evolve(None, begun, Header(epoch=1, at=100))
    told = told_of(RecordedStep(name="d", state="refused", after=("c",), deciding=4))
    header = Header(epoch=2, at=200)
    txn = caught_up(copy, decide_saga(copy, told, frozenset()), header)
    assert txn.decision is ABORT
    assert [effect.message.branch for effect in RULES.owed(txn) if hasattr(effect, "message")] == ["c"]


def test_a_restore_keeps_the_reason_of_a_closing_saga_as_older_nodes_do():
    header, pivot = Header(epoch=1, at=100), BranchPlan(name="p", participant="p", payload=b"1", kind=PIVOT)
    copy = RULES.evolve(None, Begun(gid=GID, protocol="saga", branches=(pivot,), timeout_ms=1000), header)
    copy = RULES.evolve(copy, Closing(gid=GID, reason="timeout: p"), header)
    assert caught_up(copy, Reconciled(gid=GID, decision=ABORT, reason="p is undone"), header).closing == "timeout: p"
