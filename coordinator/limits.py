"""The `[limits]`, `[timing]` and `[compatibility]` sections of a node's settings, with their validation."""

from dataclasses import dataclass, fields
from typing import Final

from .levels import NEWEST


class ConfigError(ValueError):
    """A setting is missing, unknown or invalid. The message names the setting."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Limits on the memory, connections and time that clients and participants can make a node use.

    max_connections: API connections from clients and other nodes. Excess connections get 503 and are closed.
    max_body_bytes: size of an HTTP request body.
    max_branches: branches in one transaction.
    max_payload_bytes: size of one branch's payload, as JSON.
    max_timeout_s, default_timeout_s: the longest timeout that a client may request, and the default.
    max_in_flight: undecided transactions on the leader. Excess requests get 429.
    max_sagas: sagas that have not ended. Excess requests get 429. Sagas do not count toward max_in_flight.
    max_saga_bytes: total size of one saga's payloads and results.
    max_step_result_bytes: size of the result of one saga step.
    max_saga_timeout_s: the longest timeout of a saga, and also of a wait or a single step.
    max_owed_per_participant: unanswered messages to one participant. Above it, new transactions with that participant
        get 429. Keep it below max_in_flight, or one dead participant uses up the shared capacity.
    max_participants: registered participants.
    max_topics: topics per participant. With the default, the participant list fits every client's response limit.
    max_operations: operations in one participant's list. A longer list is dropped, so retry steps are not checked.
    max_retained: transactions in the ledger, including ended ones. Excess requests get 429.
    max_retained_bytes: size of those transactions, including payloads and results. Excess requests get 429.
    retention_s: how long an ended transaction and its idempotency key are retained. At least 900.
    key_retention_s: how long an idempotency key is retained after its first use, while max_retained_bytes has room.
    history_bytes: size of the history, where transactions stay for up to 30 days after the ledger. 0 disables it.
    max_key_length: characters in an idempotency key.
    max_page, max_scan: transactions in one page of a listing, and rows scanned to find them.
    max_page_bytes: a page ends with the transaction that brings it to this size.
    max_answer_bytes: size of a participant's answer to one message. A batch may use this much per message.
    max_batch: messages in one request to a participant.
    max_command_bytes: entries are grouped into one log command up to this size.
    compact_log_bytes: a snapshot replaces the older log once this much has been logged since the last snapshot.
    max_backups: backups that the leader streams concurrently.
    max_restore_bytes: size of a backup that can be restored.
    """

    max_connections: int = 4_096
    max_body_bytes: int = 1 << 20
    max_branches: int = 32
    max_payload_bytes: int = 64 << 10
    max_timeout_s: float = 300.0
    default_timeout_s: float = 10.0
    max_in_flight: int = 10_000
    max_sagas: int = 100_000
    max_saga_bytes: int = 256 << 10
    max_step_result_bytes: int = 64 << 10
    max_saga_timeout_s: float = 30 * 86_400.0
    max_owed_per_participant: int = 5_000
    max_participants: int = 1_000
    max_topics: int = 128
    max_operations: int = 1_024
    max_retained: int = 5_000_000
    max_retained_bytes: int = 512 << 20
    retention_s: float = 900.0
    key_retention_s: float = 72_000.0
    history_bytes: int = 256 << 20
    max_key_length: int = 255
    max_page: int = 1_000
    max_scan: int = 20_000
    max_page_bytes: int = 4 << 20
    max_answer_bytes: int = 64 << 10
    max_batch: int = 256
    max_command_bytes: int = 2 << 20
    compact_log_bytes: int = 32 << 20
    max_backups: int = 2
    max_restore_bytes: int = 4 << 30

    def __post_init__(self) -> None:
        _require_bounded(self, "limits")
        require(self.default_timeout_s <= self.max_timeout_s, "limits.default_timeout_s exceeds max_timeout_s")
        require(
            self.retention_s >= 900,
            "limits.retention_s must be at least 900: idempotency keys must stay valid for at least 15 minutes",
        )
        require(self.max_payload_bytes <= self.max_body_bytes, "limits.max_payload_bytes exceeds max_body_bytes")
        require(self.max_body_bytes <= self.max_command_bytes, "limits.max_body_bytes exceeds max_command_bytes")
        for name in ("max_payload_bytes", "max_answer_bytes"):
            require(
                self.max_branches * getattr(self, name) <= self.max_command_bytes,
                f"limits.max_branches times {name} exceeds max_command_bytes: such a transaction would not fit the log",
            )
        require(self.max_in_flight <= self.max_retained, "limits.max_in_flight exceeds max_retained")
        require(
            self.max_step_result_bytes <= self.max_saga_bytes, "limits.max_step_result_bytes exceeds max_saga_bytes"
        )
        require(
            self.max_command_bytes <= self.max_retained_bytes, "limits.max_command_bytes exceeds max_retained_bytes"
        )

    @property
    def saga_size_limit(self) -> tuple[int, str]:
        """How large the results of its participants may make a saga, in bytes, and the setting that limits it."""
        return min((self.max_saga_bytes, "max_saga_bytes"), (self.max_command_bytes // 2, "half of max_command_bytes"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """Timeouts and intervals, in seconds.

    election_s: how long a silent leader keeps its role. A leader whose process has died is replaced at once.
    proposal_timeout_s: when the outcome of a proposed entry is reported as unknown. Upholds "503 within 3 s".
    participant_timeout_s: timeout of a request to a participant.
    connect_timeout_s: timeout for connecting to a participant.
    participant_queue_s: how long messages to a participant may queue, beyond its response time under light load. Above
        it, all but a few new transactions with that participant are delayed briefly, or get 429.
    backoff_min_s, backoff_max_s: range of the exponential backoff, with jitter, for messages that must be retried.
    first_request_s: a client that has not sent its request headers within this time is disconnected.
    idle_s: an idle connection is closed after this time.
    stuck_after_s: a saga step that is retried indefinitely needs an operator once it has failed for this long.
    stop_grace_s: how long a stopping node waits for clients that are waiting for a decision.
    housekeeping_s: interval between checks for expired transactions.
    copy_stall_s: a backup or restore is cancelled if its connection makes no progress for this long.
    """

    election_s: float = 0.25
    proposal_timeout_s: float = 2.5
    participant_timeout_s: float = 5.0
    connect_timeout_s: float = 1.0
    participant_queue_s: float = 0.25
    backoff_min_s: float = 0.05
    backoff_max_s: float = 2.0
    first_request_s: float = 10.0
    idle_s: float = 75.0
    stuck_after_s: float = 300.0
    stop_grace_s: float = 5.0
    housekeeping_s: float = 5.0
    copy_stall_s: float = 30.0

    def __post_init__(self) -> None:
        _require_bounded(self, "timing")
        require(0.25 <= self.election_s <= 1.5, "timing.election_s must be between 0.25 and 1.5")
        require(self.backoff_min_s <= self.backoff_max_s, "timing.backoff_min_s exceeds backoff_max_s")
        require(self.backoff_max_s <= 2.0, "timing.backoff_max_s must be at most 2: participants rely on this bound")
        require(self.proposal_timeout_s < 3.0, "timing.proposal_timeout_s must be below 3: clients rely on this bound")


@dataclass(frozen=True, slots=True, kw_only=True)
class Compatibility:
    """`[compatibility]`: keeps a cluster compatible with the version that it was upgraded from.

    highest_level: the highest level that this node announces. The cluster does not rise above it, so nodes can be
        rolled back to software of that level. A level that the cluster has already reached is never lowered.
    """

    highest_level: int = NEWEST

    def __post_init__(self) -> None:
        require(self.highest_level >= 1, "compatibility.highest_level must be at least 1")

    @property
    def announced(self) -> int:
        """The level that this node announces."""
        return min(self.highest_level, NEWEST)


def require(holds: bool, otherwise: str) -> None:
    """Raise `ConfigError` with the message `otherwise` unless `holds` is true."""
    if not holds:
        raise ConfigError(otherwise)


_LONGEST_S: Final = 365 * 86_400
"""The upper bound on durations, because timers do not accept infinity."""
_MOST: Final = (1 << 63) - 1


def _require_bounded(section: Limits | Timing, where: str) -> None:
    for item in fields(section):
        value, most = getattr(section, item.name), _LONGEST_S if item.name.endswith("_s") else _MOST
        require(value > 0 or (value == 0 and item.name == "history_bytes"), f"{where}.{item.name} must be positive")
        require(value <= most, f"{where}.{item.name} must be at most {most}")
