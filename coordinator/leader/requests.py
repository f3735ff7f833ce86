"""Handles the requests of clients, participants and operators, by logging an entry or by reading the ledger.

    check the limits and the log level --> propose an entry --> wait until it is applied --> answer with the result

`driver.py` performs the work that follows from an entry, and `coordinator.http` deals with HTTP.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from ..config import NodeConfig
from ..errors import (
    Conflict,
    Gone,
    NotEmpty,
    NotFound,
    NotKnownYet,
    NotLeader,
    TooLarge,
    TooMany,
    Unprocessable,
)
from ..ledger.compressed_results import lean
from ..ledger.ledger import Ledger
from ..ledger.outcomes_by_key import is_covered, is_request
from ..ledger.verdicts import Applied, Knowledge, Participant, Verdict, all_topics
from ..levels import (
    ANY_ORDER,
    COVERED_KEYS,
    ENTRY_LEVELS,
    LATE_CANCELLATIONS,
    NAMED_PARTICIPANTS,
    OLDEST,
    OPERATION_LISTS,
    PROTOCOL_LEVELS,
    RETRIED_ERRORS,
    STARTED_PIVOTS,
    TOPICS,
)
from ..protocol.entries import (
    Acknowledged,
    Beginning,
    Begun,
    BranchPlan,
    BranchVote,
    Closing,
    Decided,
    Enlisted,
    Opened,
    Progressed,
    Registered,
    Resolved,
    RestoreEntry,
    Sealed,
    Unregistered,
)
from ..protocol.messages import Done, Gid, Refused
from ..protocol.record import Record, replace
from ..protocol.registry import SAGA, may_abort_as_retryable
from ..protocol.transaction import NOTHING_HEARD, Decision, StepKind, Transaction, VoteKind
from ..reading.names import alike
from ..serving.large_work import aside
from .capacity import Capacity, Overloaded
from .driver import Driver
from .metrics import Metrics
from .proposer import size_of_seal
from .refusals import (
    being_found_out,
    branch_too_alike,
    is_completed,
    is_enlisted,
    is_refused,
    is_resolved,
    no_such_participant,
    other_branches,
    require_no_batch_given_up,
    require_whole,
    too_alike,
    too_many_topics,
    unknown_participant,
    why_not_enough,
)
from .retry_steps import require_known, storable

_log = logging.getLogger(__name__)

# Enum members are looked up once, because each lookup costs as much as creating a small record.
_APPLIED: Final = Verdict.APPLIED
_WAIT: Final = StepKind.WAIT

ANSWERS_WITHIN_S: Final = 2.0
"""How long a request waits for an answer about a step of a saga."""

FOLLOWS_WITHIN_S: Final = 0.2
"""How long a follower waits for a decision. A healthy follower applies one within half of this time."""

HELD_AT_MOST_S: Final = 0.9
"""How long a request may wait for an overloaded participant. Below the shortest retry delay for a stalled one."""

_TIMER_ERROR_S: Final = 0.001

SEALED_WITHIN_S: Final = 0.25
"""How long a seal may wait to be logged with the decision. If the votes take longer, the seal is logged alone."""


class NewTransaction(Record, frozen=True):
    """A validated request for a transaction; see `Begun`.

    body_hash: the hash of the request, if it has a key.
    active: the client will enlist the branches itself, one by one.
    older_hash: computes the hash that levels below `ANY_ORDER` use, if that differs.
    named, opener: see `Transaction`. They are not part of the hash, because the leader may ignore them.
    """

    protocol: str
    branches: tuple[BranchPlan, ...]
    timeout_ms: int
    key: str | None = None
    body_hash: bytes | None = None
    active: bool = False
    older_hash: Callable[[], bytes] | None = None
    retry_errors: bool = False
    named: tuple[str, ...] = ()
    opener: str | None = None
    covers: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        assert (self.key is None) == (self.body_hash is None), "a key needs a hash, to detect its reuse"


class Requests:
    """Handles one node's requests, raising `NotLeader` if they need the leader. Use it only on the loop's thread."""

    def __init__(self, *, config: NodeConfig, ledger: Ledger, metrics: Metrics, driver: Driver) -> None:
        self._config = config
        self._limits = config.limits
        self._ledger = ledger
        self._metrics = metrics
        self._driver = driver
        self._leadership = driver.leadership
        self._level = driver.level
        self._after_restore = driver.after_restore
        self._sequences = driver.sequences
        self._waiters = driver.waiters
        self._group_commit = driver.group_commit
        self._capacity = Capacity(config=config, ledger=ledger, metrics=metrics, driver=driver)
        self._enlisting: dict[str, list[str]] = {}
        """By gid, the branches whose enlist request is still in progress."""

    # -------------------------------------------------------------------------------------------- transactions

    async def admitted(self, request: Callable[[], Awaitable[Transaction]], *, within_s: float) -> Transaction:
        """Carry out `request`. If a participant is overloaded for only a moment, wait for it instead of refusing.

        A client that waits for its answer adds no load meanwhile, and holds no locks at that participant.
        """
        left_s = min(within_s, HELD_AT_MOST_S)
        while True:
            try:
                return await request()
            except Overloaded as error:
                pause_s = error.retry_after_s + _TIMER_ERROR_S
                left_s -= pause_s
                if left_s < 0:
                    self._metrics.sent_away.labels(error.participant).inc()
                    raise
            await asyncio.sleep(pause_s)

    async def submit(self, new: NewTransaction) -> Transaction:
        """Begin `new`, or find the transaction that its key names. Returns once this is applied.

        Raises `NotLeader` (not begun); `OutcomeUnknown` (perhaps begun); `TooMany`, `Unprocessable`, `Gone`.
        """
        protocol = PROTOCOL_LEVELS[new.protocol], f"{new.protocol} transactions"
        level, what = (RETRIED_ERRORS, "sagas with retry_errors") if new.retry_errors else protocol
        if new.covers:
            level, what = COVERED_KEYS, "sagas that cover other idempotency keys"
        self._level.require_of_leader(level, what)
        self._leadership.require()
        self._after_restore.require_copy()
        if new.key is not None:
            holder = self._ledger.holder(new.key)
            if holder is not None:
                self._driver.delivery.traces.go_on(holder)
                return await self._found(holder, new)
            self.require_known_outcome(new.key)
        if new.active and new.protocol == SAGA:
            raise Unprocessable(
                "a saga cannot be an application-managed transaction: submit its steps instead; "
                "no transaction was started"
            )
        if new.active:
            self._level.require(ENTRY_LEVELS[Opened], "application-managed transactions")
        self._level.require(level, what)
        for plan in new.branches:
            self._level.require_names(plan.participant, plan.name)
        participants = [plan.participant for plan in new.branches if plan.kind is not _WAIT]
        size = sum([len(plan.payload) for plan in new.branches])
        if new.protocol == SAGA:
            self._require_free_covers(new)
            size += sum(map(len, new.covers))
            require_known(new.branches, self._ledger.participants)
            self._capacity.check_saga(participants, size)
        else:
            self._capacity.check(participants, new.key)
        if new.named:
            # The application enlists the participants that are left out here, if it needs them. So a participant that
            # is overloaded, or down, does not hold up transactions that name it without using it.
            named = self._capacity.with_room(new.named)
            new = replace(new, named=named if self._ledger.level >= NAMED_PARTICIPANTS else ())
        gid = str(Gid(self._config.cluster, self._ledger.epoch, self._sequences.give()))
        entry = _beginning(gid, new, self._hash(new))
        beginning = self._group_commit.propose(entry, size + 100 * (len(new.branches) + len(new.named)) + 200)
        self._driver.delivery.traces.begin(gid, beginning)
        applied = await beginning
        if applied.verdict is _APPLIED and applied.txn is not None:
            return applied.txn
        if applied.verdict in (Verdict.KEY_TAKEN, Verdict.KEY_REUSED) and applied.txn is not None:
            if applied.detail is not None:
                raise _cannot_cover(applied.detail, applied.txn)
            return await self._found(applied.txn, new)
        if applied.verdict is Verdict.UNKNOWN_PARTICIPANT:
            raise unknown_participant(str(applied.detail))
        # Fenced: another leader's epoch began before this entry was applied.
        raise NotLeader(f"the transaction was not started: {applied.verdict.value}")

    def require_known_outcome(self, key: str) -> None:
        """Raise `Gone` if the key belongs to a transaction whose outcome was lost in a restore."""
        if self._ledger.epoch_base and (gid := self._ledger.outlines.lost_holder(key)) is not None:
            raise Gone(
                f"this idempotency key belongs to {gid}, whose outcome was lost when the cluster was restored. It may "
                "have committed, so check the participants' data before you submit the work under a new key"
            )

    def _require_free_covers(self, new: NewTransaction) -> None:
        """Refuse early, without a log entry, what the ledger would reject."""
        if new.key in new.covers:
            raise Unprocessable("covers must not contain the saga's own Idempotency-Key; no transaction was started")
        for key in new.covers:
            if (holder := self._ledger.holder(key)) is not None:
                raise _cannot_cover(key, holder)
            self.require_known_outcome(key)

    def _hash(self, new: NewTransaction) -> bytes | None:
        """The hash to store. Below `ANY_ORDER` it is the older one, which is all that the next leader may know."""
        return new.older_hash() if new.older_hash is not None and self._ledger.level < ANY_ORDER else new.body_hash

    async def _found(self, holder: Transaction, new: NewTransaction) -> Transaction:
        """Return the transaction that has the key of `new`. Raises `Unprocessable` if it was another request's."""
        if new.key is not None and is_covered(holder, new.key):
            # Only a commit stands for the covered work. A caller could mistake an abort for the end of its own request.
            if holder.decision is Decision.COMMIT:
                return holder
            raise Unprocessable(
                f"this Idempotency-Key is covered by {holder.gid}, and becomes free if that saga aborts; "
                "no transaction was started",
                code="idempotency_key_reused",
            )
        size = sum(len(plan.payload) for plan in new.branches)
        if not is_request(holder, new.body_hash) and (
            new.older_hash is None or not is_request(holder, await aside(size, new.older_hash))
        ):
            raise Unprocessable(
                f"this Idempotency-Key belongs to {holder.gid}, which was submitted with a different request body; "
                "no transaction was started",
                code="idempotency_key_reused",
            )
        if holder.named and (new.opener is None or new.opener != holder.opener):
            return await self._shared(holder)
        return holder

    async def _shared(self, txn: Transaction) -> Transaction:
        """Enlist the named participants, because a second application is about to work in the transaction.

        Otherwise one of the two could seal it without a branch that the other has prepared, which would then commit.
        """
        txn = await self._log_deferred_seal(self._to_advance(txn.gid))
        while txn.named:
            name = txn.named[0]
            applied = await self._group_commit.propose(Enlisted(gid=txn.gid, branch=name, participant=name), 300)
            if applied.txn is None or name in applied.txn.named:
                raise NotLeader(f"{name} was not enlisted: {applied.verdict.value}")
            txn = applied.txn
        return txn

    def _to_advance(self, gid: str) -> Transaction:
        """Return the applied transaction, for a request that continues it on the leader.

        Raises `NotLeader`, `NotFound`, `Gone`; `NotKnownYet` while the transaction is being reconciled after a restore.
        """
        self._leadership.require()
        txn = self._ledger.get(gid)
        if txn is None:
            raise self.absent(gid)
        if self._after_restore.is_unsure(txn):
            raise being_found_out(gid)
        self._driver.drive(txn)
        return txn

    async def enlist(self, gid: str, branch: str, participant: str) -> Transaction:
        """Log that the application works at `participant` as `branch` of its transaction. Idempotent.

        Returns once the entry is applied. Raises the errors of `_to_advance`; `Conflict` if the transaction is no
        longer active, or the branch belongs to another participant; `Unprocessable`, `TooMany`, `NotLeader`,
        `OutcomeUnknown`.
        """
        txn = await self._log_deferred_seal(self._to_advance(gid))
        if is_enlisted(txn, branch, participant):
            return txn
        others = {each.name for each in txn.branches}.union(txn.named, self._enlisting.get(gid, ())) - {branch}
        if len(others) >= self._limits.max_branches:
            raise Unprocessable(
                f"{gid} has reached the limit of {self._limits.max_branches} branches (max_branches); "
                f"{branch} was not enlisted",
                code="too_many_branches",
            )
        if (other := alike(branch, others)) is not None:
            raise branch_too_alike(gid, branch, other)
        self._level.require_names(participant, branch)
        self._capacity.check_participants([participant], gid)
        self._enlisting.setdefault(gid, []).append(branch)
        try:
            applied = await self._group_commit.propose(Enlisted(gid=gid, branch=branch, participant=participant), 300)
        finally:
            self._enlisting[gid].remove(branch)
            if not self._enlisting[gid]:
                del self._enlisting[gid]
        if applied.verdict is Verdict.UNKNOWN_PARTICIPANT:
            raise unknown_participant(participant)
        if applied.txn is None or not is_enlisted(applied.txn, branch, participant):
            raise NotLeader(f"{branch} was not enlisted: {applied.verdict.value}")
        return applied.txn

    async def seal(self, gid: str, branches: tuple[str, ...], *, waits: bool = False) -> Transaction:
        """Request the commit of an application's transaction with these branches. Idempotent.

        waits: the client waits for the decision anyway. If the transaction named its participants, the seal is then
            logged together with the decision.

        Returns once the entry is applied; the transaction is then preparing, or decided either way. Raises the errors
        of `_to_advance`; `Conflict` if other branches are enlisted; `NotLeader`, `OutcomeUnknown`.
        """
        txn = self._to_advance(gid)
        if waits and txn.named and gid not in self._enlisting and self._driver.ask_for_votes(gid, branches):
            try:
                txn = await self._waiters.decided(gid, SEALED_WITHIN_S) or txn
            except asyncio.CancelledError:
                # The application has disconnected, so it may never repeat its request to the next leader.
                if (seal := self._driver.unlogged_seal(gid)) is not None:
                    self._group_commit.propose_unawaited(seal, size_of_seal(seal))
                raise
            if txn.decision is None:
                txn = self._to_advance(gid)
        txn = await self._log_deferred_seal(txn)
        if txn.active and not txn.can_seal(branches):
            # Check this before the refusal: a leader that was deposed without knowing it may lack a newer branch.
            await self._leadership.barrier()
            txn = self._ledger.get(gid) or txn
        if txn.can_seal(branches):
            txn = await self._log_seal(Sealed(gid=gid, branches=branches))
        if not txn.has_branches(branches) and txn.decision is not Decision.ABORT and not txn.is_outline:
            raise other_branches(txn)
        return txn

    async def _log_deferred_seal(self, txn: Transaction) -> Transaction:
        """Log the seal now if votes were requested without it, so that the ledger can answer the request at hand."""
        seal = self._driver.unlogged_seal(txn.gid)
        return txn if seal is None else await self._log_seal(seal)

    async def _log_seal(self, seal: Sealed) -> Transaction:
        applied = await self._group_commit.propose(seal, size_of_seal(seal))
        if applied.txn is None:
            raise NotLeader(f"the commit request for {seal.gid} was not recorded: {applied.verdict.value}")
        return applied.txn

    async def wait_ended(self, gid: str, timeout_s: float) -> Transaction | None:
        """Wait as `Waiters.ended`, and log the end at once if it is known here."""
        self._driver.hurry_end(gid)
        return await self._waiters.ended(gid, timeout_s)

    async def wait_acknowledged(self, gid: str, timeout_s: float) -> Transaction | None:
        """Like `wait_ended`, but report the end as soon as every participant has acknowledged the decision.

        This saves the log round of `Ended`. The report stays true if that entry is lost, because the next leader only
        repeats messages that were already carried out.
        """
        txn = self._ledger.get(gid)
        if txn is not None and txn.ended_at is None and not self._driver.is_ending(gid):
            await self._waiters.acknowledged(gid, timeout_s)
            txn = self._ledger.get(gid)
        if txn is not None and txn.ended_at is None and self._driver.is_ending(gid):
            return replace(txn, ended_at=self._driver.now_ms)
        return txn

    async def abort(self, gid: str, reason: str, timeout_s: float) -> Transaction:
        """Request an abort, and return the transaction with its logged decision, which may be to commit.

        A saga may be returned undecided and `closing`: its pivot's participant is being asked, however long that takes.
        Raises the errors of `_to_advance`, and `NotKnownYet` if the transaction is not decided in time.
        """
        txn = self._to_advance(gid)
        if txn.decision is None:
            self._driver.ask_to_abort(gid, reason)
            await self._log_cancellation(txn, reason)
            txn = await self._waiters.decided(gid, timeout_s) or txn
            await self._log_cancellation(txn, reason)  # a timeout may have been on its way into the log
        if txn.decision is None and txn.closing is None:
            raise NotKnownYet(f"the abort of {gid} was requested, but is not decided yet; check again")
        return txn

    async def _log_cancellation(self, txn: Transaction, reason: str) -> None:
        """Tell later leaders that a saga that timed out was also cancelled, so that its submitter does not retry it."""
        if may_abort_as_retryable(txn) and self._ledger.level >= LATE_CANCELLATIONS:
            applied = await self._group_commit.propose(Closing(gid=txn.gid, reason=reason), 100 + len(reason))
            if applied.txn is None:
                raise NotLeader(f"the cancellation of {txn.gid} was not logged: {applied.verdict.value}")

    async def resolve(
        self, gid: str, name: str, outcome: Decision, note: str | None, *, whole_batch: bool = False
    ) -> Transaction:
        """Log that an operator resolves a branch by hand, so that it gets no more messages. Idempotent.

        whole_batch: the operator knows that the saga delivers a batch, and gives up all its events.

        Returns once the entry is applied. Raises the errors of `_to_advance`; `Conflict` if there is nothing to
        resolve, the branch was resolved differently, or `whole_batch` is missing; `NotBeforeUpgrade`, `NotLeader`,
        `OutcomeUnknown`.
        """
        txn = self._to_advance(gid)
        if is_resolved(txn, name, outcome, self._driver.tally(gid)):
            return txn
        if not whole_batch:
            require_no_batch_given_up(txn, name, outcome)
        self._level.require(ENTRY_LEVELS[Resolved], "resolutions by an operator")
        entry = Resolved(gid=gid, branch=name, outcome=outcome, note=note)
        applied = await self._group_commit.propose(entry, 200 + len((note or "").encode()))
        if applied.txn is None or not is_resolved(applied.txn, name, outcome, NOTHING_HEARD):
            raise NotLeader(f"{name} was not resolved: {applied.verdict.value}")
        return applied.txn

    async def complete(
        self, gid: str, name: str, *, result: bytes | None = None, refused: str | None = None
    ) -> Transaction:
        """Complete or refuse a saga step that its participant has only started. Idempotent.

        result: JSON text, as the participant would have returned it.
        refused: the reason, if the step is to be refused.

        Returns once the entry is applied. Raises the errors of `_to_advance`; `Conflict` if the step is not in
        progress; `NotKnownYet` if its participant has not reported it as started; `Unprocessable` if the result lacks a
        value that a later step needs; `TooLarge`, `NotLeader`, `OutcomeUnknown`.
        """
        txn = self._to_advance(gid)
        if is_refused(txn, name) if refused is not None else is_completed(txn, name, result):
            return txn
        if refused is None:
            self._check_result(txn, name, result)
        if name not in self._driver.tally(gid).steps:
            await self._waiters.answered(gid, ANSWERS_WITHIN_S)  # the request may overtake the participant's answer
        answer = self._driver.tally(gid).steps.get(name)
        if answer is None:
            raise NotKnownYet(
                f"the step {name} of {gid} is not waiting for an answer, because its participant has not reported it "
                "as started to the current leader. If the participant is down, retry when it is back. If the step is "
                "failing, `outlast tx show` says why; nothing was done"
            )
        if type(answer) is Done:
            # The step can no longer be refused, because a refused step is not compensated.
            raise NotKnownYet(
                f"the participant has just reported that {name} of {gid} is done; nothing was done, "
                "so check its state again"
            )
        if refused is None:
            entry = lean(Progressed(gid=gid, votes=(BranchVote(branch=name, vote=VoteKind.DONE, result=result),)))
            with self._driver.completing(gid):
                applied = await self._group_commit.propose(entry, 200 + len(result or b""))
            if applied.txn is None or not is_completed(applied.txn, name, result):
                raise NotLeader(f"{name} was not completed: {applied.verdict.value}")
            return applied.txn
        is_pivot = any(branch.name == name and branch.kind is StepKind.PIVOT for branch in txn.branches)
        is_undone = not is_pivot or self._ledger.level >= STARTED_PIVOTS
        self._driver.heard([Refused(gid=gid, branch=name, reason=refused, started=is_undone)])
        txn = await self._waiters.decided(gid, ANSWERS_WITHIN_S) or txn
        if not is_refused(txn, name):
            raise NotKnownYet(f"{name} was refused, but the abort of {gid} is not decided yet; check again")
        return txn

    def _check_result(self, txn: Transaction, name: str, result: bytes | None) -> None:
        """Raises `TooLarge`, `Unprocessable`."""
        size = 0 if result is None else len(result)
        for limit, held in (("max_step_result_bytes", 0), ("max_saga_bytes", txn.bulk)):
            most = getattr(self._limits, limit)
            if size and held + size > most:
                raise TooLarge(
                    f"the result is {size} bytes, but only {most - held} are available ({limit}); nothing was done"
                )
        tally = self._driver.tally(txn.gid)
        if (why := why_not_enough(txn, tally, name, result, self._limits.max_payload_bytes)) is not None:
            raise Unprocessable(f"{why}; nothing was done", code="no_result")

    async def acknowledge(self, gid: str) -> Transaction:
        """Log that an operator has dealt with a transaction's heuristic outcome. Idempotent.

        Raises the errors of `_to_advance`; `Conflict` if nothing was resolved; `NotLeader`, `OutcomeUnknown`.
        """
        txn = self._to_advance(gid)
        if txn.kept:
            applied = await self._group_commit.propose(Acknowledged(gid=gid), 60)
            if applied.txn is None or applied.txn.kept:
                raise NotLeader(f"{gid} was not acknowledged: {applied.verdict.value}")
            return applied.txn
        require_whole(txn)
        if txn.acknowledged_at is None:
            why = "has no heuristic outcome, so there is nothing to acknowledge"
            if txn.heuristic is not None:
                why = f"is marked as {txn.heuristic}, but cannot be acknowledged yet: resolve its open branches first"
            raise Conflict(f"{gid} {why}", code="not_resolved")
        return txn

    # -------------------------------------------------------------------------------------------- reading

    async def outcome(self, gid: str, *, has_branch: bool = False) -> Decision:
        """The outcome of `gid`. If the transaction never began, a leader decides to abort it.

        has_branch: the caller says that it holds a prepared branch of `gid`. No abort is presumed then.

        Raises `NotKnownYet`, `Gone`, `NotFound`, `NotLeader` (another node may know).
        """
        self._after_restore.require_copy()
        knowledge = self._ledger.knowledge(gid)
        if knowledge is Knowledge.UNDECIDED and not self._driver.leading:
            # Another node may know the decision already. A participant that gets no answer comes back after a second.
            await self._waiters.decided(gid, FOLLOWS_WITHIN_S)
            knowledge = self._ledger.knowledge(gid)
        self._driver.wake_participants(gid)
        match knowledge:
            case Knowledge.COMMITTED | Knowledge.ABORTED if has_branch and self._ledger.is_unused:
                # The branch can only come from an earlier cluster with this name, even if this one has reused its gid.
                raise NotFound(f"{gid} is unknown: this cluster has never had a transaction with a branch")
            case Knowledge.ABORTED if has_branch and self._ledger.get(gid) is None:
                # No branch starts before its transaction is in the log. This transaction was therefore lost, or is
                # another cluster's, and may have committed elsewhere.
                raise NotFound(f"{gid} is unknown: it was lost, or belongs to another cluster with this name")
            case Knowledge.ASK_LEADER if has_branch:
                self._leadership.require()
                raise self.absent(gid)
            case Knowledge.COMMITTED:
                return Decision.COMMIT
            case Knowledge.ABORTED if self._ledger.is_fresh:
                # The gid can only come from an earlier cluster with this name, which may have committed it.
                raise NotFound(f"{gid} is unknown: this cluster has never had a transaction")
            case Knowledge.ABORTED:
                return Decision.ABORT
            case Knowledge.UNDECIDED:
                raise NotKnownYet(f"{gid} is not decided yet")
            case Knowledge.ASK_LEADER:
                return await self._settle(gid)
            case Knowledge.FORGOTTEN | Knowledge.FOREIGN | Knowledge.LOST:
                raise self.absent(gid)

    async def _settle(self, gid: str) -> Decision:
        self._leadership.require()
        uncertain = self._uncertain(gid)
        if uncertain is not None:
            raise uncertain
        parsed = self._ledger.own_gid(gid)
        if parsed is None or not self._sequences.was_given(parsed):
            raise NotFound(f"{gid} has not been assigned to any transaction")
        entry = Decided(gid=gid, decision=Decision.ABORT, reason="not started, but a participant asked for its outcome")
        applied = await self._group_commit.propose(entry, 200)
        if applied.txn is None or applied.txn.decision is None:
            raise NotKnownYet(f"{gid} could not be settled: {applied.verdict.value}")
        return applied.txn.decision

    def _uncertain(self, gid: str) -> NotKnownYet | None:
        """Why a leader cannot tell whether an unknown `gid` exists: it may have been deposed without knowing it."""
        parsed = self._ledger.own_gid(gid)
        if parsed is None:
            return None
        if parsed.epoch > self._ledger.epoch:
            return NotKnownYet(f"{gid} is from a later epoch than this node has seen")
        if self._sequences.may_begin(parsed):
            return NotKnownYet(f"{gid} is still being written to the log")
        return None

    def absent(self, gid: str) -> Exception:
        """The error for a gid that is not in the ledger."""
        self._after_restore.require_copy()
        uncertain = self._uncertain(gid)
        if uncertain is not None:
            return uncertain
        knowledge = self._ledger.knowledge(gid)
        if knowledge is Knowledge.FORGOTTEN:
            lost = ", was lost when the cluster was restored," if self._ledger.epoch_base else ","
            return Gone(f"the outcome of {gid} is unknown: its record has expired{lost} or never existed")
        if knowledge is Knowledge.LOST:
            return being_found_out(gid)
        if knowledge is Knowledge.FOREIGN:
            return NotFound(f"{gid[:100]!r} is not a transaction ID (gid) of cluster {self._config.cluster}")
        return NotFound(f"there is no transaction {gid}")

    def read(self, gid: str) -> Transaction:
        """The applied transaction. Raises `NotFound`, `Gone`; `NotLeader` if this node cannot be sure."""
        txn = self._ledger.get(gid)
        if txn is not None and (txn.decision is not None or self._driver.leading):
            return txn
        self._after_restore.require_copy()
        knowledge = self._ledger.knowledge(gid)
        if knowledge is not Knowledge.FOREIGN:
            # A follower may be behind, and the leader may know it.
            self._leadership.require()
        raise self.absent(gid)

    # -------------------------------------------------------------------------------------------- participants

    async def register(
        self, name: str, url: str, *, batch: bool, topics: tuple[str, ...] = (), operations: tuple[str, ...] = ()
    ) -> tuple[Participant, str | None]:
        """Register a participant or change its URL. Returns the participant, and its former URL if that differs.

        topics: topics to add to its existing ones.
        operations: the names of its operations; see `retry_steps`. They are ignored below `OPERATION_LISTS`.

        Raises `NotLeader`, `NotBeforeUpgrade`, `TooMany`; `Unprocessable` if the name is too similar to another
        participant's, or there are too many topics.
        """
        level = TOPICS if topics else OLDEST
        self._level.require_of_leader(level, "topic subscriptions")
        self._leadership.require()
        self._level.require(level, "topic subscriptions")
        self._level.require_names(name)
        before = self._ledger.participants.get(name)
        count = len(all_topics(before, topics))
        if count > max(self._limits.max_topics, 0 if before is None else len(before.topics)):
            raise too_many_topics(name, count, self._limits.max_topics)
        if before is None and len(self._ledger.participants) >= self._limits.max_participants:
            raise TooMany(
                f"the cluster has reached its limit of {self._limits.max_participants} participants (max_participants)",
                code="too_many_participants",
            )
        listed = operations if self._ledger.level >= OPERATION_LISTS else ()
        listed = storable(name, before, listed, self._limits.max_operations)
        entry = Registered(name=name, url=url, batch=batch, topics=topics, operations=listed)
        size = 1300 + sum(len(each.encode()) + 2 for each in (*topics, *listed))
        applied = await self._group_commit.propose(entry, size)
        if applied.verdict is Verdict.TOO_ALIKE:
            raise too_alike(name, str(applied.detail))
        if applied.verdict is not Verdict.APPLIED:
            raise NotLeader(f"{name} was not registered: {applied.verdict.value}")
        if applied.detail is not None:
            _log.warning("participant %s has moved to %s from %s", name, url, applied.detail)
        topics = all_topics(self._ledger.participants.get(name), topics)
        return Participant(name=name, url=url, batch=batch, topics=topics), applied.detail

    async def unregister(self, name: str) -> None:
        """Remove a participant's name. Raises `NotFound`, `Conflict` while it is in use, `NotLeader`."""
        self._leadership.require()
        if name not in self._ledger.participants:
            raise no_such_participant(name)
        lost = self._ledger.lost
        if lost is not None and name not in lost.without:
            raise Conflict(
                f"{name} may be the only participant that knows the outcome of a transaction, so it stays registered "
                "until reconciliation after the restore has ended. If it is permanently gone, run "
                f"`outlast restore --without {name}`",
                code="being_found_out",
            )
        applied = await self._group_commit.propose(Unregistered(name=name), 200)
        if applied.verdict is Verdict.IN_USE:
            raise Conflict(f"{name} participates in {applied.detail}, which has not ended; it stays registered")
        if applied.verdict not in (Verdict.APPLIED, Verdict.UNCHANGED):
            raise NotLeader(f"{name} was not unregistered: {applied.verdict.value}")

    # -------------------------------------------------------------------------------------------- restores

    def require_restorable(self, level: int = OLDEST) -> None:
        """Raise `NotLeader`, `NotBeforeUpgrade`, or `NotEmpty` if the cluster has ever had a transaction.

        level: the backup's log level, once it is known.
        """
        self._leadership.require()
        self._level.require(2, "restores")
        self._level.require(level, f"backups of level {level}")
        if not self._ledger.is_fresh:
            raise NotEmpty(
                "this cluster already contains transactions, which a restore never overwrites; nothing was done. "
                "Restore into a new cluster of the same name (`outlast help BACKUP`)"
            )

    async def log(self, entry: RestoreEntry | Enlisted, size: int) -> Applied:
        """Log an entry of a restore or of its reconciliation. Raises `NotLeader`, `OutcomeUnknown`, and others."""
        self._leadership.require()
        self._level.require(2, "restores")
        return await self._group_commit.propose(entry, size)


def _cannot_cover(key: str, holder: Transaction) -> Unprocessable:
    return Unprocessable(
        f"the key {key!r} is listed in covers, but is already used by {holder.gid}; no transaction was started",
        code="idempotency_key_reused",
    )


def _beginning(gid: str, new: NewTransaction, body_hash: bytes | None) -> Beginning:
    if new.active:
        return Opened(
            gid=gid,
            protocol=new.protocol,
            timeout_ms=new.timeout_ms,
            key=new.key,
            body_hash=body_hash,
            named=new.named,
            opener=new.opener if new.named else None,
        )
    return Begun(
        gid=gid,
        protocol=new.protocol,
        branches=new.branches,
        timeout_ms=new.timeout_ms,
        key=new.key,
        body_hash=body_hash,
        retry_errors=new.retry_errors,
        covers=new.covers,
    )
