"""Decides whether a node may vote and acknowledge entries. A node with an empty disk must join the cluster first.

A node that loses its disk comes back under its old id with an empty log. It has forgotten which entries it acknowledged
and how it voted. If it voted at once, it and a second node could elect a leader that lacks entries which only the third
node holds. Each node therefore has a *voter status*, which is made durable in the file `standing` before anything
relies on it:

- *Empty*, identified by a random nonce. The node does not vote, grant pre-votes, campaign, accept a leadership transfer
  or acknowledge entries. It sends `progress` instead, which lets the leader continue with entries or a snapshot, but
  never counts towards a majority.
- *Voter*: the node may do everything that Raft allows. (`voter_set.py` decides separately whether such a node is merely
  a learner.)

Every released version stores the status before the node has a history (a term, or entries). A directory that has a
history but no status file is therefore incomplete, and is refused: its node may still have been joining.

Both ends begin each connection with a `standing` message. An older peer sends none, and is treated as a voter with a
history.

**Founding.** An empty node becomes a voter immediately if *all* configured nodes are connected and have no history, and
each has said so in reply to this node's nonce, and therefore after this node arrived. If a quorum has ever promised
anything, at least one of its nodes still has its disk (unless more disks were lost than the cluster tolerates), and
that node reports a history. Nodes with lost disks therefore never found a new cluster while the node that remembers is
down. A founder that has promised nothing yet still reports no history, so that founding can continue after a crash. A
node that was started to rejoin never founds a cluster, and reports a history.

**Joining.** A leader that learns of an empty node appends `Joined(node, nonce)` to the log, and repeats that
periodically while the node is empty. A node that *applies* this entry with its current nonce becomes a voter, once its
status and its log up to that entry are durable. It does not vote in the term in which it applies the entry.

*Why this is safe.* Let J be the joining node, old J the same node before it lost its disk, and k the `Joined` entry.
Suppose that J learned from leader L in term T that k is committed. Then every node of some majority Q held, in term T,
an entry of term T at or after k. J is not in Q, because it acknowledged nothing. Every other majority shares a node
with Q. That node is not J, and has forgotten nothing (or it joined earlier, and keeps its old promises by this same
argument). Old J made all its promises before k was proposed, because k carries a nonce that did not exist then.

- *No leader of a term above T was elected earlier, or is elected without k.* The majority that elects such a leader
  shares a node M with Q. If M had voted first, it could not have held an entry in term T afterwards. So M held k, and
  votes only for candidates that hold k too. In particular, a candidate for which old J voted in a term above T cannot
  win, because it requested votes before k existed. What J has forgotten about those terms does not matter.
- *In term T*, old J may have voted for a candidate that is still campaigning. J therefore does not vote in the term in
  which it joins.
- *Every entry that was committed with old J's acknowledgement is in J's log.* Such an entry e of term t was sent to old
  J by the leader of t, and t is not above T (see above). So L holds e, because a Raft leader holds all committed
  entries. Logs that share an entry share all earlier entries, and e existed when k was created. So e precedes k, and J
  has applied k.

If J stops before its status is durable, it is still empty, has the same nonce, and has promised nothing in the
meantime. A `Joined` entry for an earlier lost disk has a different nonce.

In a cluster of three nodes, Q consists of *both* other nodes. In a cluster of five, a node can join while another is
down.

**An outdated disk.** A lost disk may be found, and be started after its node has rejoined without it. It would act as a
voter, although it lacks the node's later promises. Each voter therefore has an *incarnation*, identified by the nonce
and the entry with which it joined, and sends it to its peers. A node that counts votes or acknowledgements checks its
own log, including uncommitted entries. If the log shows that the sender joined after the incarnation that it claims,
its messages are ignored. A node stops when it learns that it has a later incarnation, or applies the entry of one.

*Why this is safe.* With the names from above, let old J run indefinitely, even at the same time as J. J's votes and
acknowledgements all come after k is committed. Until then, old J and the other nodes form a cluster that has lost
nothing, and its leaders up to L hold everything that was committed before them. From k on:

- *Every leader elected in a term above T holds k*, even though old J may vote for anyone. A majority that includes old
  J shares with Q a node M other than J, and M votes only for candidates that hold k. A node that holds k ignores old J,
  so it needs a majority without old J. L has held k since before J became a voter, and ignores old J too.
- *Old J itself is not elected.* While it lacks k, M does not vote for it. Once it has received k, it finds k in its own
  log before it campaigns.

Each snapshot stores the incarnations from the compacted entries (`raft/snapshot.py`), so a node with a snapshot knows
as much as a node with the whole log. Older versions do not store them, do not send their incarnation, and count all
votes. The protection therefore applies once the remaining nodes run this version, and to joins that their logs still
hold when they are upgraded.

**Known nodes.** Each node also stores which nodes it has seen as voters, and reports that to a node that comes back
empty. The empty node then *waits*, and accepts no entries, until it is told to rejoin, in case its disk is merely
unmounted. This only helps operators: joining is safe with or without it.

**The founders.** All of the above assumes that the nodes agree on what a majority is. If some nodes counted three
voters and others five, two disjoint majorities could decide at the same time. A voter's directory therefore records the
founders, and they remain the voters, whatever the configuration says, until the log lists others (`voter_set.py`). An
empty node has only its configuration. It founds a cluster, or joins one whose log does not list the voters, only if its
configuration lists exactly the other nodes' voters. For this check, nodes exchange `members` messages. A node whose log
lists the voters sends `reaches`, its current connections, instead.

A directory of an older version does not record the founders. It records the nodes that its node has seen as voters,
which is every node within moments of the first start. Only a node that has rejoined, or was killed in those moments,
can have missed one. That is detectable, because such a cluster never has an even number of nodes. Older nodes do not
send their list, and are assumed to list the same nodes.
"""

from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from ..log import REJOIN
from ..network.messages import NONCE_BYTES, Message
from ..storage.disk import Disk
from ..storage.log_entries import Entry
from .status_file import STATUS_FILE, Marker, VoterStatusRefused, load, store
from .voter_set import VoterSet

JOINED: Final = 4
"""The first byte of a `Joined` in the log."""


class Incarnation(NamedTuple):
    """One lifetime of a node, from the moment it joined. The node has forgotten all promises from earlier ones."""

    since: int
    """The index of the entry by which the node joined, or an upper bound for that index. 0 for a founder."""
    nonce: bytes
    """The nonce with which the node joined; empty if unknown."""

    def is_over(self, latest: Incarnation | None) -> bool:
        """Whether `latest`, the node's latest known incarnation, has superseded this one."""
        return latest is not None and latest.nonce != self.nonce and latest.since > self.since


def joined_command(node: str, nonce: bytes) -> bytes:
    """Encode `Joined(node, nonce)` as a log entry."""
    return bytes([JOINED]) + nonce + node.encode()


def joined_in(entries: Iterable[Entry]) -> dict[str, Incarnation]:
    """The latest incarnation of each node that joins in these entries."""
    return {
        command[1 + NONCE_BYTES :].decode(): Incarnation(index, command[1 : 1 + NONCE_BYTES])
        for command, index, _term in entries
        if command[0] == JOINED
    }


def at_start(
    disk: Disk,
    node: str,
    *,
    members: frozenset[str],
    has_log: bool,
    has_history: bool,
    rejoin: bool,
    nonce: bytes,
    witnessed: Callable[[], Incarnation],
) -> Marker:
    """Return the voter status of a starting node, and store it if it has changed.

    members: the ids of all configured nodes.
    has_log: whether the log has any entry.
    has_history: whether the node has a term, or an entry other than the first.
    rejoin: whether the operator has declared the node's disk lost.
    nonce: identifies the node if it is newly empty.
    witnessed: called for a directory of an older version; returns its commit index, and the last nonce in its log with
        which the node joined.

    Raises `VoterStatusRefused`, OSError or `SyncFailed`.
    """
    stored = found = load(disk)
    if found is not None and found.node != node:
        raise VoterStatusRefused(
            f"{disk.where()} belongs to {found.node}, but this node is {node}: the directory holds the votes and "
            f"the log of {found.node}. Use this node's own directory. Nothing was changed"
        )
    if found is not None and found.voter and not has_log:
        raise VoterStatusRefused(
            f"{disk.where()} belongs to a node that has voted, but its log is missing. Restore the log. If the "
            f"log is lost, move the directory away, {REJOIN}. Nothing was changed"
        )
    if rejoin and has_history and found is not None and not found.voter:
        raise VoterStatusRefused(
            f"this node has already begun to rejoin, so {disk.where()} is no longer empty. Start it without "
            "--rejoin to continue. Nothing was changed"
        )
    if rejoin and (has_history or (found is not None and found.voter)):
        raise VoterStatusRefused(
            f"--rejoin is for a node whose disk is lost, but {disk.where()} is not empty. Start the node without "
            "--rejoin or, if its data is unusable, move the directory away first. Nothing was changed"
        )
    if found is None and has_history:
        raise VoterStatusRefused(
            f"{disk.where(STATUS_FILE)} is missing, so it is unknown whether this node may vote. If the directory is "
            f"an incomplete copy, copy it again. Otherwise move {disk.where()} away, {REJOIN}. Nothing was changed"
        )
    if found is None:
        found = Marker(node=node, voter=False, nonce=nonce, rejoin=rejoin)
    elif rejoin and not found.rejoin:
        found = replace(found, rejoin=True)
    if found.voter and found.since is None:
        incarnation = witnessed()
        found = replace(found, since=incarnation.since, nonce=incarnation.nonce)
    if found.voter and not found.members and not _may_list(found, members):
        raise unlisted(disk, node, _counted(found), members, "Restore the previous list of nodes")
    if found.members != members and not (found.voter and found.members):
        # An empty node gets a new nonce, because a leader may have admitted the old one under the previous list.
        found = replace(found, members=members, nonce=found.nonce if found.voter else nonce)
    if found != stored:
        store(disk, found)
    return found


FIXED: Final = (
    "Members cannot be added or removed by editing configuration files, because two majorities could then decide "
    "at the same time (see `outlast help OPERATIONS`)."
)
"""The explanation in error messages that refuse a changed list of nodes."""


_LACKING: Final = (
    "Add a [[nodes]] entry for every member. An entry may be deleted only after this node has seen `outlast "
    "members remove` for that member"
)


def unlisted(
    disk: Disk, node: str, members: Iterable[str], rows: Iterable[str], remedy: str = _LACKING
) -> VoterStatusRefused:
    """The error for a configuration whose nodes (`rows`) do not match the members that the directory records."""
    return VoterStatusRefused(
        f"{disk.where()} belongs to a cluster whose members are {listed(members)}, but {node}'s configuration "
        f"lists {listed(rows)}. {FIXED} {remedy}. Nothing was changed"
    )


def how_to_rejoin(node: str) -> str:
    """The advice to operators about a node that is waiting to rejoin."""
    return (
        f"If its disk is lost, run `outlast members rejoin {node}`. Otherwise stop the node, and restore or mount "
        "its directory"
    )


def listed(nodes: Iterable[str]) -> str:
    """Format node ids for a message."""
    return ", ".join(sorted(nodes))


def members_of(found: Marker) -> frozenset[str]:
    """The founders of the cluster. Empty if an older version wrote the file and they cannot be determined."""
    counted = _counted(found)
    return counted if found.members or (found.voter and found.known and len(counted) % 2) else frozenset()


def _counted(found: Marker) -> frozenset[str]:
    """The nodes that this node has treated as voters so far, according to its directory."""
    return found.members or found.known | {found.node}


def _may_list(found: Marker, members: frozenset[str]) -> bool:
    """Whether `members` can be the voters under which a node of an older version made its promises."""
    counted = _counted(found)
    if not counted < members:
        return counted == members
    # The oldest version did not record the known nodes at all.
    return not found.known or (len(counted) % 2 == 0 and len(members) == len(counted) + 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Heard:
    """The voter status that a peer has sent on its current connection."""

    voter: bool
    nonce: bytes
    history: bool
    echo: bytes


class VoterStatus:
    """The voter status of this node, and the statuses that its peers have reported. Does no I/O."""

    def __init__(self, node: str, peers: Iterable[str], marker: Marker, voter_set: VoterSet | None = None) -> None:
        self._node = node
        self._peers = frozenset(peers)
        self.marker = marker
        """The status as it is stored on disk."""
        self.members = marker.members or self._peers | {node}
        """The voters until the log lists them."""
        self._voter_set = voter_set or VoterSet(self.members)
        self._is_known = False
        """Whether a peer has said that this node was a voter."""
        self._reaches: dict[str, frozenset[str]] = {}
        """The nodes to which each peer is connected, if it has reported them."""
        self.known = set(marker.known)
        """The nodes that this node has seen as voters, including any that are not stored yet."""
        self._listed: dict[str, frozenset[str]] = {}
        """The nodes that each peer has listed on its current connection. Older versions send no list."""
        self.joined: dict[str, Incarnation] = {}
        """The latest incarnation of each node, according to the applied entries."""
        self._incarnations: dict[str, Incarnation] = {}
        """The incarnations that peers have sent. Older versions send none."""
        self.over: frozenset[str] = frozenset()
        """The peers that run on an outdated disk, because a later incarnation has joined."""
        self._heard: dict[str, _Heard] = {}
        self._echoed: dict[str, bytes] = {}

    @property
    def is_voter(self) -> bool:
        """Whether this node has founded or joined the cluster, so that it may vote and acknowledge entries."""
        return self.marker.voter

    @property
    def incarnation(self) -> Incarnation:
        """This node's incarnation."""
        return Incarnation(self.marker.since or 0, self.marker.nonce)

    @property
    def waits(self) -> bool:
        """Whether this node is empty, is known to a peer as a former voter, and has not been told to rejoin."""
        return self._is_known and not self.is_voter and not self.marker.rejoin

    def introduce(self, peer: str, connected: AbstractSet[str]) -> Message:
        """The first message to a peer: the founders or this node's connections, and the incarnations of both nodes."""
        kind, ids = ("reaches", connected) if self._voter_set.since else ("members", self.members)
        incarnation, theirs = self.incarnation, self.joined.get(peer, Incarnation(0, b""))
        return {
            "type": kind,
            "ids": tuple(sorted(ids)),
            "since": incarnation.since,
            "nonce": incarnation.nonce,
            "your_since": theirs.since,
            "your_nonce": theirs.nonce,
        }

    def say(self, peer: str, *, history: bool) -> Message:
        """The message that reports this node's voter status to `peer`."""
        heard = self._heard.get(peer)
        self._echoed[peer] = echo = b"" if heard is None else heard.nonce
        return {
            "type": "standing",
            "voter": self.is_voter,
            "nonce": b"" if self.is_voter else self.marker.nonce,
            "history": (history and not self.waits) or self.marker.rejoin,
            "echo": echo,
            "knows": peer in self.known,
        }

    def hear(self, peer: str, message: Message) -> bool:
        """Record a peer's voter status. Returns whether the peer is waiting for its nonce to be echoed."""
        self._heard[peer] = heard = _Heard(
            voter=message["voter"], nonce=message["nonce"], history=message["history"], echo=message["echo"]
        )
        self._is_known |= message["knows"]
        if heard.voter:
            self.known.add(peer)
        return bool(heard.nonce) and self._echoed.get(peer) != heard.nonce

    def assume_known(self, voters: frozenset[str]) -> None:
        """When this node joins, count the voters that are down as known, although it has never seen them.

        A founder that merely joins late assumes nothing, because other founders may still be empty too.
        """
        if self.marker.rejoin or self._node not in voters:
            self.known |= voters - self._heard.keys() - {self._node}

    def takes_log(self, peer: str) -> None:
        """Record that this empty peer has accepted entries, which shows that it is not waiting to rejoin."""
        if (heard := self._heard.get(peer)) is not None:
            self._heard[peer] = replace(heard, history=True)

    def hear_introduction(self, peer: str, message: Message) -> Incarnation:
        """Record a peer's introduction. Returns this node's latest incarnation according to the peer."""
        if message["type"] == "members":
            self._listed[peer] = frozenset(message["ids"])
        else:
            self._listed.pop(peer, None)
            self._reaches[peer] = frozenset(message["ids"])
        self._incarnations[peer] = Incarnation(message["since"], message["nonce"])
        return Incarnation(message["your_since"], message["your_nonce"])

    def has_ended(self, latest: Incarnation | None) -> bool:
        """Whether this node runs on an outdated disk, given that `latest` is its latest incarnation."""
        return self.is_voter and self.incarnation.is_over(latest)

    def judge(self, unapplied: Mapping[str, Incarnation]) -> bool:
        """Determine which peers run on outdated disks, and return whether this node's disk is current.

        unapplied: the incarnations from log entries that are not applied yet.
        """
        joined = {**self.joined, **unapplied}
        self.over = frozenset(
            peer
            for peer, incarnation in self._incarnations.items()
            if peer in self._heard and self._heard[peer].voter and incarnation.is_over(joined.get(peer))
        )
        return not self.has_ended(joined.get(self._node))

    def others_listed(self, peer: str) -> frozenset[str] | None:
        """The peer's list of voters, if it differs from this node's and neither node's log lists the voters."""
        theirs = self._listed.get(peer, self.members)
        return None if theirs == self.members or self._voter_set.since else theirs

    def unreached(self, peer: str, nodes: frozenset[str]) -> frozenset[str]:
        """The subset of `nodes` to which `peer` has no connection, if it has reported its connections."""
        return nodes - self._reaches.get(peer, nodes) - {peer}

    def has_heard(self, peer: str) -> bool:
        """Whether `peer` has sent its voter status on its current connection."""
        return peer in self._heard

    def forget(self, peer: str) -> None:
        """Discard what `peer` has reported, because its connection has closed."""
        self._listed.pop(peer, None)
        self._reaches.pop(peer, None)
        self._incarnations.pop(peer, None)
        self._heard.pop(peer, None)
        self._echoed.pop(peer, None)

    def is_waiting(self, node: str) -> bool:
        """Whether this node or a peer waits to be told to rejoin."""
        heard = self._heard.get(node)
        if heard is None:
            return node == self._node and self.waits
        return not heard.voter and not heard.history and node in self.known

    def may_found(self, connected: AbstractSet[str], *, history: bool) -> bool:
        """Whether this node may found a cluster: no node has promised anything that could be forgotten."""
        if self.is_voter or self.marker.rejoin or history or not self._peers <= connected:
            return False
        if any(self.others_listed(peer) for peer in self._peers):
            return False
        heard = [self._heard.get(peer) for peer in self._peers]
        return all(one is not None and not one.history and one.echo == self.marker.nonce for one in heard)

    def admits(self, node: str, nonce: bytes) -> bool:
        """Whether an applied `Joined(node, nonce)` makes this node a voter.

        It does not if this node lists different nodes than the voters do. The leader checks the same condition, because
        a mistake could create a second majority.
        """
        differs = any(heard.voter and self.others_listed(peer) for peer, heard in self._heard.items())
        return not self.is_voter and node == self._node and nonce == self.marker.nonce and not differs

    def is_joining(self, peer: str) -> bool:
        """Whether this peer's votes and acknowledgements do not count."""
        heard = self._heard.get(peer)
        return (heard is not None and not heard.voter) or peer in self.over

    def is_over(self, peer: str) -> bool:
        """Whether `peer` runs on an outdated disk: its node has since rejoined with another one."""
        return peer in self.over

    def joiners(self) -> list[tuple[str, bytes]]:
        """The peers that are empty, and their nonces."""
        return sorted((peer, heard.nonce) for peer, heard in self._heard.items() if not heard.voter)

    def admissible(self) -> list[tuple[str, bytes]]:
        """The empty peers that may join: they list the same nodes as this node, and are not waiting.

        If a waiting node were recorded as joined, its real disk would be outdated once it was mounted again.
        """
        return [
            (peer, nonce)
            for peer, nonce in self.joiners()
            if self._heard[peer].history
            and (self._voter_set.since or (peer in self.members and not self.others_listed(peer)))
        ]
