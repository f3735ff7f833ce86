"""Decides whether a leader may change the voters (`voters/voter_set.py`), and explains each refusal.

These rules ensure that no committed entry is lost:

1. One voter is added or removed at a time, so every majority of one voter set overlaps every majority of the next.
2. A change waits until the previous change is committed, so at most two consecutive voter sets are ever in use.
3. A change also waits until an entry of the leader's own term is committed. Otherwise a change that an earlier leader
   left in another node's log could still win, and the two voter sets could differ by more than one node.
4. Only the votes and acknowledgements of voters form a majority (`replica.py`). A node that grants a vote does not
   consult its own voter set, which may be outdated.
5. A node that started empty counts only once it has joined (`voters/voter_status.py`). Its own configuration never
   determines the voters.

These rules ensure that a majority can always elect a leader:

6. A learner receives only committed entries (`followers.py`). Otherwise a node that is being removed could have the
   longest log, and would then neither campaign nor vote for anyone.
7. For the same reason, a leader does not remove itself. It transfers leadership first.

All other refusals prevent a change that would be safe, but would make the cluster unavailable. A node with a full or
stalled disk still answers heartbeats, and does not notice the fault itself until it has something to write. Before a
change, the leader therefore appends a no-op entry, the *probe*, which a majority of the new voters must sync. The probe
need not commit, because the change may be the one that gives the cluster a working majority again.
"""

from collections.abc import Mapping
from typing import Final

from ..clock import Clock
from ..log import ChangeRefused, Member
from ..settings import RaftSettings
from ..voters.voter_status import VoterStatus, how_to_rejoin, listed
from .replica import RaftPeer, Replica

LEAST: Final = 3
"""The smallest number of voters. A cluster with fewer tolerates no failure."""


class Reconfiguration:
    """One node's view of the members, and the checks for changing the voters. Does no I/O."""

    def __init__(
        self,
        *,
        node: str,
        peers: Mapping[str, RaftPeer],
        replica: Replica,
        voter_status: VoterStatus,
        settings: RaftSettings,
        clock: Clock,
    ) -> None:
        self._node = node
        self._peers = peers
        self._replica = replica
        self._voter_status = voter_status
        self._voter_set = replica.voter_set
        self._settings = settings
        self._clock = clock

    def members(self) -> dict[str, Member]:
        """All configured nodes and all voters."""
        voter_set = self._voter_set.nodes
        return {
            node: Member(
                counts=node in voter_set,
                behind=self._behind(node),
                trouble=self._waits(node),
                unreached=self._voter_status.unreached(node, voter_set),
            )
            for node in sorted({self._node, *self._peers, *voter_set})
        }

    def wanted(self, node: str, *, counts: bool, probe: int = 0) -> frozenset[str]:
        """As leader: return the voters after `node` is promoted or demoted. Raises `ChangeRefused`.

        probe: the index of an entry that a node must have synced in order to count as available.
        """
        now = self._voter_set.nodes
        wanted = now | {node} if counts else now - {node}
        if wanted == now:
            return now
        if len(wanted) < LEAST:
            raise ChangeRefused(f"fewer than {LEAST} voters would remain; add another voter first", code="too_few")
        if not self._is_settled():
            raise ChangeRefused("the last membership or leader change is not complete", code="not_caught_up")
        if counts:
            self._require_connected(node, wanted)
        if not self.has_majority(wanted, probe):
            raise ChangeRefused(
                f"no majority of {listed(wanted)} would be available: {'; '.join(self._troubles(wanted, probe))}",
                code="not_connected",
            )
        return wanted

    def has_majority(self, nodes: frozenset[str], probe: int) -> bool:
        """As leader: whether a majority of `nodes` is available, and has synced the entry at index `probe`."""
        return 2 * len(self._troubles(nodes, probe)) < len(nodes)

    def _troubles(self, nodes: frozenset[str], probe: int) -> list[str]:
        """One explanation for each of `nodes` that is unavailable."""
        writable, troubles = self._replica.stored_by(probe), []
        for node in sorted(nodes):
            if (trouble := self._trouble(node)) is not None:
                troubles.append(str(trouble))
            elif node not in writable:
                troubles.append(f"{node} has not completed a test write: check whether its disk is full or stalled")
        return troubles

    def _is_settled(self) -> bool:
        replica = self._replica
        return self._voter_set.since <= replica.commit_index and replica.term_at(replica.commit_index) == replica.term

    def _require_connected(self, new: str, wanted: frozenset[str]) -> None:
        """Require that all voters are up and connected to the new node, because any of them may be the next leader."""
        for each in (new, *sorted(wanted - {new})):
            if (trouble := self._trouble(each)) is not None:
                raise trouble
        if strangers := self._voter_status.unreached(new, wanted):
            raise ChangeRefused(
                f"{new} has no connection to {listed(strangers)}: each node's configuration needs a [[nodes]] "
                "entry for every node, and is read only when the node starts",
                code="not_connected",
            )

    def _trouble(self, node: str) -> ChangeRefused | None:
        """Why this leader cannot rely on `node` now; None if it can."""
        if waits := self._waits(node):
            return ChangeRefused(waits, code="not_connected")
        behind = self._behind(node)
        if behind is None:
            return ChangeRefused(
                f"the leader {self._node} has no connection to {node}: start {node} with a [[nodes]] entry "
                "for every node in its configuration",
                code="not_connected",
            )
        if node == self._node:
            return None
        if self._voter_status.is_joining(node) or behind > self._settings.backlog_entries_max:
            return ChangeRefused(f"{node} has not caught up with the leader yet", code="not_caught_up")
        if not self._replica.followers.answers(self._peers[node], self._clock.monotonic_s()):
            return ChangeRefused(f"{node} is not responding to the leader: check its log", code="not_connected")
        return None

    def _waits(self, node: str) -> str | None:
        return (
            f"{node} has restarted with an empty disk. {how_to_rejoin(node)}"
            if self._voter_status.is_waiting(node)
            else None
        )

    def _behind(self, node: str) -> int | None:
        replica, peer = self._replica, self._peers.get(node)
        if not replica.leads() or peer is None or not replica.is_connected(peer):
            return 0 if replica.leads() and node == self._node else None
        return max(0, replica.commit_index - replica.followers.holds(peer))
