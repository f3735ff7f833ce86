"""Changes the leader without waiting for an election timeout, so that the cluster is unavailable only briefly.

There are two cases: a planned leadership transfer, and a leader whose process is known to be dead.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

from ..log import Leadership
from ..settings import RaftSettings
from .proposals import Proposals
from .replica import RaftPeer, Replica


class LeaderTransferCallbacks(Protocol):
    """The operations that a `Succession` needs from its node."""

    def leadership(self) -> Leadership:
        """This node's current view of who is the leader."""
        ...

    def reachable(self) -> frozenset[str]:
        """Ids of the other nodes that this one is connected to."""
        ...

    def joining(self) -> frozenset[str]:
        """Ids of the nodes that have not joined yet."""
        ...

    def wake(self) -> None:
        """Schedule a turn of the node."""
        ...


class Succession:
    """Handles leadership transfers and fast failover for one node. Use only on the event loop's thread."""

    def __init__(
        self,
        *,
        node: str,
        peers: Mapping[str, RaftPeer],
        replica: Replica,
        proposals: Proposals,
        owner: LeaderTransferCallbacks,
        settings: RaftSettings,
    ) -> None:
        self._node = node
        self._peers = peers
        self._replica = replica
        self._proposals = proposals
        self._owner = owner
        self._settings = settings
        self.hands_over = False
        """Whether a transfer is under way."""
        self.dead_leader: str | None = None
        """The leader that was found dead, until this node has decided whether to campaign immediately."""
        self.watchers: list[tuple[Callable[[], bool], asyncio.Future[None]]] = []
        """Conditions that `until` waits for; while there are any, each message is followed by a turn."""

    # Planned transfer.

    async def transfer(self, among: frozenset[str] | None = None) -> bool:
        """Transfer leadership. New proposals are refused meanwhile, and pending ones are completed first.

        Returns False if this node is not the leader, if no other node can take over (immediately, if too few are
        connected), or after `transfer_timeout_s`. The node then continues as before.

        among: the nodes that may be chosen as the successor, or None for any voter.
        """
        if self.hands_over or not self._can_hand_over():
            return False
        self.hands_over = True
        try:
            async with asyncio.timeout(self._settings.transfer_timeout_s):
                await self.until(lambda: self._successor(among) is not None or not self._can_hand_over())
                successor = self._successor(among)
                if successor is None:
                    return self._has_another_leader()
                self._replica.hand_over(successor)
                await self.until(lambda: self._has_another_leader() or not self._anybody_else())
                return self._has_another_leader()
        except TimeoutError:
            return False
        finally:
            self.hands_over = False

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for the end of a turn in which `condition` holds."""
        if condition():
            return
        watcher = (condition, asyncio.get_running_loop().create_future())
        self.watchers.append(watcher)
        try:
            await watcher[1]
        finally:
            self.watchers.remove(watcher)

    def look(self) -> None:
        """After a turn: wake the waiters whose conditions now hold."""
        for condition, future in self.watchers:
            if not future.done() and condition():
                future.set_result(None)

    def end(self) -> None:
        """Wake all waiters, because the node has stopped."""
        for _condition, future in self.watchers:
            if not future.done():
                future.set_result(None)

    def _has_another_leader(self) -> bool:
        return self._owner.leadership().leader not in (None, self._node)

    def _anybody_else(self) -> bool:
        """Whether enough other nodes are there to elect one of them, with this node's vote."""
        return self._replica.voter_set.is_majority(self._owner.reachable() - self._owner.joining() | {self._node})

    def _can_hand_over(self) -> bool:
        return bool(self._peers) and self._owner.leadership().is_leader and self._anybody_else()

    def _successor(self, among: frozenset[str] | None) -> RaftPeer | None:
        """A follower that holds the leader's whole log, provided that no proposal is pending."""
        replica = self._replica
        if not self._owner.leadership().is_leader:
            return None
        if len(self._proposals) or replica.applied_index != replica.last_index:
            return None
        ready = [
            peer
            for peer in replica.voters()
            if replica.is_connected(peer) and replica.followers.match_index(peer) == replica.last_index
        ]
        return next((peer for peer in ready if among is None or peer.id in among), None)

    # Failover.

    def refused(self, peer: str) -> None:
        """Handle the death of a peer's process.

        If it was the leader, elect another once committed entries are applied.
        """
        if self._replica.follows(self._peers[peer]):
            self.dead_leader = peer
            self._owner.wake()

    def replace(self, dead: str) -> None:
        """After a turn: replace the dead leader by letting the surviving nodes campaign one after another.

        Followers apply entries in batches, so a backlog is measured only after all committed entries are applied.
        """
        replica = self._replica
        if replica.commit_index > replica.applied_index:
            return  # this goes on with the next turn
        self.dead_leader = None
        # A node with a backlog still has the election timeout, in case no other node wins.
        if replica.follows(self._peers[dead]) and not replica.has_backlog():
            self.campaign_in_turn(id_ for id_ in self._peers if id_ != dead)
            self._owner.wake()

    def campaign_in_turn(self, others: Iterable[str]) -> None:
        """Campaign soon, after a delay that staggers this node and `others` by id."""
        before = sum(id_ < self._node for id_ in self._replica.voter_set.nodes.intersection(others))
        self._replica.campaign_within(before * self._settings.death_step_s)
