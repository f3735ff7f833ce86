"""Tracks whether this node may act as the leader, which it does only once it is past its barrier.

The barrier is the node's own `TookOver` entry. Once that is applied, so is everything that earlier leaders committed.

    Raft elects this node for term t                     --> it proposes TookOver
    TookOver is applied, and the node still leads term t --> it takes over
    it is deposed, or another node's TookOver is applied --> it steps down, and stops sending

`driver.py` does the leader's work in between.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from outlast.cluster.replication.log import Leadership, ReplicatedLog

from ..config import NodeConfig
from ..errors import NotLeader, OutcomeUnknown, ShuttingDown
from ..ledger.commands import encode_command
from ..ledger.ledger import Ledger
from ..ledger.verdicts import Verdict
from ..protocol.entries import Entry, Header, Raised, TookOver
from .cluster_level import ClusterLevel
from .group_commit import GroupCommit
from .metrics import Metrics
from .timers import Timers
from .waiters import Waiters

_log = logging.getLogger(__name__)

CLAIM_AGAIN_S: Final = 0.05
"""How long to wait before retrying a `TookOver` that the log did not accept."""


class OwnLeadership:
    """This node's leadership. `epoch` is the epoch that it leads, or None unless it is a leader past its barrier."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        ledger: Ledger,
        log: ReplicatedLog,
        metrics: Metrics,
        group_commit: GroupCommit,
        level: ClusterLevel,
        timers: Timers,
        waiters: Waiters,
        on_take_over: Callable[[int], None],
        on_step_down: Callable[[], None],
    ) -> None:
        """on_take_over: called with the epoch that begins. on_step_down: called when it is over."""
        self._node = config.node
        self._ledger = ledger
        self._log = log
        self._metrics = metrics
        self._group_commit = group_commit
        self._level = level
        self._timers = timers
        self._waiters = waiters
        self._on_take_over = on_take_over
        self._on_step_down = on_step_down
        self.epoch: int | None = None
        self._claimed: int | None = None
        """The term for which a TookOver was proposed."""
        self._draining = False
        self._stopped = False

    # -------------------------------------------------------------------------------------------- for requests

    @property
    def begins_more(self) -> bool:
        """Whether this node is the leader and is not shutting down."""
        return self.epoch is not None and not self._draining

    def require(self) -> None:
        """Raise `ShuttingDown` or `NotLeader` unless this node can accept new work."""
        if self._draining:
            raise ShuttingDown("this node is shutting down and accepts no new work; nothing was done")
        if self.epoch is None:
            raise NotLeader("this node is not the leader")

    async def barrier(self) -> None:
        """Confirm through the log that this node is still the leader, so that it has applied all earlier writes.

        Raises `NotLeader`, also if the log does not answer in time. Nothing was done in either case.
        """
        self.require()
        try:
            applied = await self._group_commit.propose(TookOver(node=self._node), 100)
        except OutcomeUnknown as error:
            # Nothing needs to be undone: the entry only repeats this node's claim to its own epoch.
            raise NotLeader(
                "the log did not confirm in time that this node is still the leader; nothing was done"
            ) from error
        if applied.verdict is not Verdict.APPLIED:
            raise NotLeader(f"this node is no longer the leader: {applied.verdict.value}")

    # -------------------------------------------------------------------------------------------- changes

    def changed(self, leadership: Leadership) -> None:
        """React to a change of leadership that the log reports."""
        if self.epoch is not None and not (leadership.is_leader and self._epoch_of(leadership.term) == self.epoch):
            self.step_down()
        if leadership.is_leader and self._claimed != leadership.term:
            self._claim(leadership.term)
        if not leadership.is_leader:
            self._claimed = None
        self._metrics.leader.set(1 if leadership.is_leader else 0)
        self._waiters.led_by(leadership.leader)

    def applied(self, entry: TookOver) -> None:
        """React to a node that has passed the barrier of its epoch: this one, or another."""
        claimed = None if self._claimed is None else self._epoch_of(self._claimed)
        if entry.node == self._node and self._ledger.epoch == claimed:
            # A TookOver with an unknown result was proposed again: it starts the epoch only once.
            if self.epoch != claimed:
                self._take_over(self._ledger.epoch)
        elif self.epoch is not None:
            self.step_down()

    def claim_anew(self) -> None:
        """Claim leadership again, because epochs have a new base."""
        leadership = self._log.leadership()
        if leadership.is_leader:
            self._claim(leadership.term)
        self._waiters.wake()

    def step_down(self) -> None:
        """Stop proposing, and cancel the leader's timers."""
        self._group_commit.close()
        if self.epoch is None:
            return
        _log.info("node %s is no longer the leader of epoch %d", self._node, self.epoch)
        self.epoch = None
        self._timers.cancel()
        self._on_step_down()

    async def drain(self) -> None:
        """Reject new work, and transfer leadership if another node can take it."""
        self._draining = True
        if self._log.leadership().is_leader:
            handed_over = await self._log.transfer()
            _log.info("leadership %s", "handed over" if handed_over else "could not be handed over")

    def stop(self) -> None:
        """Step down, and never lead again."""
        self._draining = self._stopped = True
        self.step_down()
        self._timers.cancel()

    # -------------------------------------------------------------------------------------------- claims

    def _epoch_of(self, term: int) -> int:
        """The ledger's epoch for a leader of that Raft term."""
        return self._ledger.epoch_base + term

    def _claim(self, term: int) -> None:
        """Propose the barrier. When that is `applied`, this node takes over."""
        leadership = self._log.leadership()
        if not leadership.is_leader or leadership.term != term or self._stopped:
            return
        self._claimed = term
        entries: list[Entry] = [TookOver(node=self._node)]
        level = self._level.understood()
        if level > self._ledger.level:
            entries.append(Raised(level=level))  # it can share this command, and a duplicate is harmless
        # The header has no timestamp, because this node may not have applied the latest log time yet.
        future = self._log.propose(encode_command(Header(epoch=self._epoch_of(term), at=0), entries))
        future.add_done_callback(lambda done: self._claim_done(term, done))

    def _claim_done(self, term: int, done: asyncio.Future[object]) -> None:
        if done.cancelled():
            return
        error = done.exception()
        if error is not None and self.epoch != self._epoch_of(term) and self._claimed == term:
            _log.warning("taking over as leader of term %d: %s; trying again", term, error)
            self._timers.later(CLAIM_AGAIN_S, self._claim_again, term)

    def _claim_again(self, term: int) -> None:
        if self.epoch != self._epoch_of(term) and self._claimed == term:
            self._claim(term)

    def _take_over(self, epoch: int) -> None:
        leadership = self._log.leadership()
        if self._stopped or not leadership.is_leader or self._epoch_of(leadership.term) != epoch:
            return
        self.epoch = epoch
        self._group_commit.open(epoch)
        self._on_take_over(epoch)
        self._waiters.wake()
