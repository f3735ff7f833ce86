"""Timeouts and limits for Raft and for the connections between nodes, with checks that they are consistent."""

from dataclasses import dataclass

from .log import MAX_COMMAND_BYTES

_ENTRY_OVERHEAD_BYTES = 32
_MESSAGE_OVERHEAD_BYTES = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftSettings:
    """Timeouts and limits of a `RaftLog`. They must be the same on every node of a cluster."""

    heartbeat_s: float = 0.05
    """A leader sends each follower a message at least this often, if only a heartbeat."""
    election_min_s: float = 0.25
    """The shortest election timeout of the first node (ordered by id)."""
    election_spread_s: float = 0.07
    """The largest random addition to an election timeout."""
    election_step_s: float = 0.1
    """How much longer each further node's election timeout is, so that the nodes' ranges do not overlap."""
    death_step_s: float = 0.05
    """When the leader's process is known to be dead, the surviving nodes campaign this far apart."""
    backlog_entries_max: int = 100
    """A node with more unapplied entries than this lets others campaign first, because they can serve sooner."""
    backlog_wait_s: float = 1.0
    """How much longer than the others a node with such a backlog waits before it campaigns."""
    poll_s: float = 0.03
    """How long a pre-vote waits for connected nodes that have not answered."""
    leader_fallback_s: float = 1.0
    """A leader steps down after this long without hearing from a majority.

    It also resends entries that a follower has not acknowledged for this long.
    """
    tick_s: float = 0.01
    """The timer interval. A follower whose disk keeps up learns of a commit about two ticks later."""
    apply_every_s: float = 0.05
    """The shortest interval at which a follower applies committed entries.

    Applying in batches is much cheaper, and delays only the clients that read from a follower. A node without a leader
    applies entries immediately.
    """
    stall_s: float = 0.05
    """If a turn is delayed by this much, the node reads its sockets before it checks any deadline."""
    proposal_timeout_s: float = 2.5
    """A proposal fails with `ProposalUnknown` after this long."""
    transfer_timeout_s: float = 2.0
    max_command_bytes: int = MAX_COMMAND_BYTES
    proposals_max: int = 100_000
    """How many proposals may be pending."""
    append_bytes_max: int = 1024 * 1024
    """A message to a follower takes no further entry once it holds this many bytes of commands."""
    append_entries_max: int = 4096
    snapshot_log_bytes: int = 32 * 1024 * 1024
    """A snapshot is taken after this many bytes were applied, or as many as the last snapshot's size if that is more.
    """
    snapshot_log_entries: int = 100_000
    """A snapshot is also taken after this many entries. The log is kept back to the second newest snapshot."""
    snapshot_piece_bytes: int = 256 * 1024
    """How much of a snapshot goes into one message."""
    snapshot_retry_s: float = 5.0
    """How long to wait before retrying a snapshot that could not be written, for example on a full disk."""
    unsynced_bytes_max: int = 16 * 1024 * 1024
    """New proposals are refused while this many bytes are waiting to be synced."""
    disk_stall_s: float = 10.0
    """A leader whose disk completes no write for this long transfers its leadership."""
    apply_entries_max: int = 1000
    """How many entries are applied before yielding to the event loop."""
    apply_bytes_max: int = 64 * 1024
    """Applying also yields once it has reached this many bytes, because one command may hold thousands of changes."""

    def __post_init__(self) -> None:
        assert 0 < self.tick_s < self.heartbeat_s < self.election_min_s / 3
        assert self.tick_s < self.stall_s < self.election_min_s
        assert 0 <= self.apply_every_s < self.election_min_s
        assert 0 < self.election_spread_s < self.election_step_s
        assert 0 < self.death_step_s < self.election_step_s
        assert self.tick_s < self.poll_s < self.death_step_s
        assert self.leader_fallback_s > self.election_min_s
        assert self.backlog_wait_s >= 0
        assert self.proposal_timeout_s > self.leader_fallback_s
        assert self.transfer_timeout_s > 0
        assert self.disk_stall_s > 0
        assert min(self.max_command_bytes, self.proposals_max, self.append_bytes_max) >= 1
        assert min(self.append_entries_max, self.apply_entries_max, self.apply_bytes_max) >= 1
        assert min(self.unsynced_bytes_max, self.backlog_entries_max, self.snapshot_log_bytes) >= 1
        assert self.snapshot_log_entries >= 2
        assert 1 <= self.snapshot_piece_bytes <= self.append_bytes_max
        assert self.snapshot_retry_s > 0

    @property
    def message_bytes_max(self) -> int:
        """The largest message that these settings can lead to."""
        commands = self.append_bytes_max + self.max_command_bytes
        return commands + self.append_entries_max * _ENTRY_OVERHEAD_BYTES + _MESSAGE_OVERHEAD_BYTES


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportSettings:
    """Timeouts and limits of a `SocketTransport`."""

    frame_bytes_max: int = 8 * 1024 * 1024
    """The size limit of a frame from an authenticated peer."""
    send_buffer_bytes_max: int = 32 * 1024 * 1024
    """A peer that leaves more than this unread is disconnected. A few messages are always allowed, however large."""
    handshake_bytes_max: int = 1024
    """The size limit of a frame before the peer is authenticated."""
    handshake_timeout_s: float = 2.0
    strangers_max: int = 32
    """How many unauthenticated connections may be open; further ones are closed immediately."""
    connect_timeout_s: float = 1.0
    retry_s: float = 0.2
    """The pause between connection attempts is 50 to 100% of this. The first retries come sooner."""
    unanswered_timeout_s: float = 10.0
    """A connection is closed after its peer has been unresponsive for this long."""

    def __post_init__(self) -> None:
        assert 0 < self.handshake_bytes_max < self.frame_bytes_max < 2**32
        assert self.strangers_max >= 1
        assert min(self.handshake_timeout_s, self.connect_timeout_s, self.retry_s, self.unanswered_timeout_s) > 0
