"""The leader's work for sagas: fills earlier results into step payloads, checks new results, and finds stuck steps."""

from collections.abc import Iterator, Mapping

from outlast.cluster.replication.clock import Clock

from ..config import NodeConfig
from ..ledger.compressed_results import result_of
from ..ledger.ledger import Ledger
from ..protocol.messages import Acked, Answer, Do, Done, Refused, Undo
from ..protocol.record import replace
from ..protocol.transaction import Branch, StepKind, Tally, Transaction, VoteKind
from ..reading.references import Misread, Oversized, filled
from .delivery.delivery import Delivery
from .delivery.queues import Key, Stuck
from .refusals import why_not_enough
from .running import Running
from .waiting import Delay


class _ResultLost(Misread):
    """The ledger lacks a step's result. Before a restore, the cluster may have sent later steps with that result."""


class Sagas:
    """The saga-specific part of a leader. `performer.py` does the work that sagas share with other transactions."""

    def __init__(self, *, ledger: Ledger, clock: Clock, config: NodeConfig, delivery: Delivery) -> None:
        self._ledger = ledger
        self._clock = clock
        self._limits = config.limits
        self._stuck_after_s = config.timing.stuck_after_s
        self._delivery = delivery
        self.unsendable: dict[Key, tuple[str, float]] = {}
        """Retry steps that cannot be sent because a result is missing, with the participant and the start time."""

    def clear(self) -> None:
        """Forget everything, because this node is no longer the leader."""
        self.unsendable.clear()

    def with_results(
        self, running: Running, participant: str, message: Do | Undo, *, first: bool, owed_s: float
    ) -> Do | Undo | None:
        """Fill in the results that the payload refers to. If one is missing, record that in the tally and return None.

        first: no other leader can have sent the message.
        owed_s: how long earlier leaders have been trying.
        """
        try:
            return self._filled(running.txn, message)
        except Misread as error:
            why = f"no_result: {error}"
            is_retry = isinstance(message, Do) and message.kind == StepKind.RETRY
            may_be_sent = isinstance(error, _ResultLost) or (isinstance(error, Oversized) and not first)
            if may_be_sent and not is_retry:
                # A leader with the result, or with other limits, may have sent the step, so it must be compensated.
                running.tally = running.tally.asked_to_abort(why)
            else:
                self._not_sent(running, participant, message, why, owed_s)
            return None

    def _filled(self, txn: Transaction, message: Do | Undo) -> Do | Undo:
        """Raises `Misread` if a result is missing."""
        try:
            payload = asked_for(txn, message.payload, self._limits.max_payload_bytes)
        except Oversized:
            if type(message) is Do:
                raise
            payload = message.payload  # a leader with other limits may have sent the step
        except Misread as error:
            if type(message) is not Undo or not (message.acknowledged or isinstance(error, _ResultLost)):
                raise
            payload = b"null"  # the participant compensates with the payload that it stored
        if type(message) is Undo:
            branch = _branch(txn, message.branch)
            if (result := result_of(branch)) is not message.result:
                return replace(message, payload=payload, result=result)
        return message if payload is message.payload else replace(message, payload=payload)

    def _not_sent(self, running: Running, participant: str, message: Do | Undo, why: str, owed_s: float) -> None:
        """Deal with a missing result in a retry step, or in another step that no leader can ever have sent."""
        gid, branch = message.gid, message.branch
        if type(message) is Undo:
            running.tally = running.tally.heard(Acked(gid=gid, branch=branch))
        elif type(message) is Do and message.kind != StepKind.RETRY:
            running.tally = running.tally.heard(Refused(gid=gid, branch=branch, reason=why))
        else:
            self._delivery.stuck_log.unsendable(participant, message, why)
            running.tally = replace(running.tally, silences={**(running.tally.silences or {}), branch: why})
            self.unsendable[gid, branch] = participant, self._clock.monotonic_s() - owed_s

    def delay_of(self, txn: Transaction, tally: Tally, branch: Branch) -> Delay:
        """Why a step has not been done or compensated yet, and whether it is stuck and needs an operator."""
        channels, key, now_s = self._delivery.channels, (txn.gid, branch.name), self._clock.monotonic_s()
        if key in self.unsendable:
            trouble, since_s = (tally.silences or {}).get(branch.name), self.unsendable[key][1]
            return Delay(trouble=trouble, since=self._date(since_s, now_s), stuck=True)
        channel = channels.holder(branch.participant, key)
        if channel is None:
            return Delay()
        queued = channel.messages[key]
        return Delay(
            trouble=channels.trouble_of(branch.participant, *key),
            since=self._date(queued.since_s, now_s),
            tries=queued.tries,
            stuck=queued.is_stuck(now_s, self._stuck_after_s, is_down=channel.failures > 0),
        )

    def _date(self, at_s: float, now_s: float) -> int:
        """Convert a monotonic time to milliseconds since 1970, rounded to seconds to hide the clocks' jitter."""
        return round(self._clock.wall_ms() / 1000 - (now_s - at_s)) * 1000

    def stuck(self) -> Iterator[Mapping[Key, Stuck]]:
        """Yield the steps and compensations that must succeed, but have been failing for `stuck_after_s`.

        They come in groups, so that the caller can yield to other work in between.
        """
        now_s = self._clock.monotonic_s()
        yield {key: Stuck(name, now_s - since_s) for key, (name, since_s) in self.unsendable.items()}
        yield from self._delivery.channels.stuck(now_s, self._stuck_after_s)

    def checked(self, running: Running, answer: Answer) -> Answer:
        """Mark the answer with a fault if the saga cannot continue with its result. An oversized result is dropped."""
        if type(answer) is not Done or answer.fault is not None:
            return answer
        size, (most, limit) = len(answer.result or b""), self._limits.saga_size_limit
        if size and running.bulk + size > most:
            fault = f"result_too_large: {size} bytes, but all payloads and results together may have {most} ({limit})"
            return replace(answer, result=None, fault=fault)
        txn = running.txn
        if txn.decision is None and _branch(txn, answer.branch).kind is StepKind.STEP:
            # Check the retry steps now: after the decision, nothing can be refused or compensated any more.
            why = why_not_enough(
                txn, running.tally, answer.branch, answer.result, self._limits.max_payload_bytes, late=True
            )
            if why is not None:
                return replace(answer, fault=f"no_result: {why}")
        return answer


def asked_for(txn: Transaction, payload: bytes, most: int) -> bytes:
    """The payload of a step with the results that it refers to, in at most `most` bytes. Raises `Misread`."""

    def returned(name: str) -> bytes | None:
        branch = _branch(txn, name)
        if branch.vote is VoteKind.DONE and branch.reason is not None:
            raise _ResultLost(f"the result of {name} was not kept: {branch.reason}")
        return result_of(branch)

    return filled(payload, returned, most)


def _branch(txn: Transaction, name: str) -> Branch:
    """Raises `Misread`."""
    for branch in txn.branches:
        if branch.name == name:
            return branch
    raise Misread(f"{txn.gid} has no branch {name!r:.100}")
