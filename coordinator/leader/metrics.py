"""Defines the metrics for Prometheus. Each node has its own registry, so that many nodes fit into one process."""

from collections.abc import Collection, Iterable, Iterator
from functools import partial

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, Info, Metric, generate_latest
from prometheus_client.registry import Collector

from ..protocol.registry import PROTOCOLS, SAGA
from ..protocol.transaction import Decision, Heuristic, Transaction
from ..telemetry.process_metrics import describe_process
from .counts import Counts

_LATENCY_S = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 30, 60)
_ENTRIES = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024)

_EVENT = "event"
"""The `protocol` label of sagas that deliver an event to a subscriber. Their numbers would drown out other sagas."""


class Metrics:
    """Counters and gauges of one node of `cluster`."""

    def __init__(self, cluster: str) -> None:
        self.registry = CollectorRegistry()
        describe_process(self.registry)
        counter, gauge = partial(Counter, registry=self.registry), partial(Gauge, registry=self.registry)
        histogram, by_participant = (
            partial(Histogram, registry=self.registry),
            partial(gauge, labelnames=["participant"]),
        )
        # Rules can join this to the other metrics, whose labels stay unchanged.
        Info("outlast_cluster", "Which cluster the node belongs to", registry=self.registry).info({"cluster": cluster})
        self.access_denied = counter(
            "outlast_access_denied", "Requests that were refused with 401 or 403, by error code", ["code"]
        )
        for code in ("unauthorized", "forbidden", "not_permitted"):  # start at zero, or the first increase is missed
            self.access_denied.labels(code)
        self.alarms = counter("outlast_alarms", "Log lines of this node that contain ALARM")
        self.reload_failed = gauge(
            "outlast_credentials_reload_failed",
            "1 if the latest SIGHUP found an invalid certificate, token or callers file",
        )
        self.begun = 0
        """Undecided transactions that this node has begun or taken over since the last scrape.

        This count and the decisions are added to their Prometheus counters only at each scrape, because there may be
        thousands of transactions between two scrapes.
        """
        self._begun = counter(
            "outlast_transactions_adopted", "Undecided transactions that this node began or took over"
        )
        self._decided = counter(
            "outlast_transactions_decided", "Decisions applied while this node was the leader", ["decision"]
        )
        self._by_protocol = counter(
            "outlast_protocol_decisions",
            "Decisions applied while this node was the leader, by protocol",
            ["protocol", "decision"],
        )
        self._decision_s = histogram(
            "outlast_decision_seconds", "Time from a transaction's start to its decision", buckets=_LATENCY_S
        )
        self.in_flight = gauge(
            "outlast_transactions_in_flight", "Unfinished transactions that this leader drives, excluding sagas"
        )
        self._active = gauge(
            "outlast_transactions_active",
            "Application-managed transactions that have not requested their commit yet (leader only)",
        )
        self.sagas = gauge("outlast_sagas_open", "Unfinished sagas that this leader drives")
        self._stuck = by_participant(
            "outlast_steps_stuck",
            "Saga steps that have been failing for stuck_after_s and need an operator (leader only)",
        )
        self._stuck_s = by_participant(
            "outlast_step_stuck_oldest_seconds",
            "How long the oldest stuck step has been failing, or 0 if there is none (leader only)",
        )
        self.retained = gauge("outlast_transactions_retained", "Transactions in the ledger")
        self.retained_bytes = gauge(
            "outlast_retained_bytes",
            "Size of the transactions in the ledger; unfinished ones are counted only on the leader",
        )
        self.retained_ratio = gauge(
            "outlast_retained_ratio",
            "Fraction of max_retained_bytes or of max_retained in use, whichever is higher",
        )
        self.keys_ratio = gauge(
            "outlast_keys_ratio",
            "How full the store for idempotency keys of expired transactions is; at 1, keys expire early",
        )
        self.leader = gauge("outlast_leader", "1 if this node is the leader")
        self.ready = gauge("outlast_ready", "1 if this node knows the leader and has caught up with it")
        self.restore_unfinished = gauge(
            "outlast_restore_unfinished",
            "1 if the cluster is waiting for its backup or reconciling with its participants (leader only)",
        )
        self._in_doubt = by_participant(
            "outlast_branches_in_doubt",
            "Branches that are or may be prepared and have not acknowledged the decision (leader only)",
        )
        self._in_doubt_s = by_participant(
            "outlast_branch_in_doubt_oldest_seconds",
            "Age of the oldest transaction with a branch in doubt, or 0 if there is none (leader only)",
        )
        self._down_s = by_participant(
            "outlast_participant_down_seconds",
            "How long the leader has been unable to reach a participant, or 0 if it is reachable",
        )
        self._owed = by_participant(
            "outlast_participant_owed", "Messages that a participant has not answered (leader only)"
        )
        self.sent_away = counter(
            "outlast_participant_sent_away",
            "Transactions that were rejected because a participant was overloaded",
            ["participant"],
        )
        self._oldest_s = gauge(
            "outlast_transaction_oldest_seconds",
            "Age of the oldest transaction in flight, or 0 if there is none (leader only)",
        )
        self._heuristics = gauge(
            "outlast_heuristic_transactions",
            "Transactions with a heuristic outcome that need an operator (leader only)",
            ["kind"],
        )
        self.clock_ahead_s = gauge(
            "outlast_clock_ahead_seconds",
            "Lower bound on how far another node's wall clock is ahead of this node's",
            ["node"],
        )
        self.command_entries = histogram("outlast_command_entries", "Entries in one log command", buckets=_ENTRIES)
        self._decisions = {(protocol, decision): 0 for protocol in (*PROTOCOLS, _EVENT) for decision in Decision}

    def decided(self, txn: Transaction) -> None:
        """Count a decision."""
        if txn.decision is not None:
            is_event = txn.protocol == SAGA and txn.key is not None and txn.key.startswith(("event/", "events/"))
            count = len(txn.covers) if is_event and txn.covers and txn.decision is Decision.COMMIT else 1
            self._decisions[_EVENT if is_event else txn.protocol, txn.decision] += count
        if txn.decided_at is not None:
            self._decision_s.observe(max(0, txn.decided_at - txn.started_at) / 1000)

    def counted(self, counts: Counts | None, names: Collection[str], *, log_ms: int, wall_ms: int) -> None:
        """Set the gauges from the leader's counts. On a follower `counts` is None, and the gauges are cleared.

        names: the names of all participants.
        log_ms: the current log time, for the age of transactions.
        wall_ms: the current wall-clock time, for the downtime of participants.
        """
        for gauge in (self._stuck, self._stuck_s, self._in_doubt, self._in_doubt_s, self._down_s, self._owed):
            gauge.clear()
        self._heuristics.clear()
        if counts is None:
            self._active.set(0)
            self._oldest_s.set(0)
            return

        def age_s(since: int | None, now_ms: int = log_ms) -> float:
            return 0.0 if since is None else max(0, now_ms - since) / 1000

        for name in names:
            status = counts.participants.get(name)
            self._in_doubt.labels(name).set(counts.in_doubt[name])
            self._in_doubt_s.labels(name).set(age_s(counts.in_doubt_since.get(name)))
            self._down_s.labels(name).set(age_s(None if status is None else status.down_since, wall_ms))
            self._owed.labels(name).set(0 if status is None else status.owed)
            self._stuck.labels(name).set(counts.stuck[name])
            self._stuck_s.labels(name).set(counts.stuck_s.get(name, 0.0))
            self.sent_away.labels(name)  # export a 0, or Prometheus would miss the first increase
        for kind in Heuristic:
            self._heuristics.labels(kind.value).set(counts.heuristics[kind])
        self._active.set(counts.active)
        self._oldest_s.set(age_s(counts.oldest_started))

    def render(self) -> Iterator[bytes]:
        """The text that Prometheus scrapes, one metric at a time: with many participants each of them takes a while."""
        self._begun.inc(self.begun)
        self.begun = 0
        for (protocol, decision), count in self._decisions.items():  # zeros too, or the first increase is missed
            self._decided.labels(decision.value).inc(count)
            self._by_protocol.labels(protocol, decision.value).inc(count)
            self._decisions[protocol, decision] = 0
        for metric in self.registry.collect():
            yield generate_latest(_One(metric))


class _One(Collector):
    """A single metric, already collected."""

    def __init__(self, metric: Metric) -> None:
        self._metric = metric

    def collect(self) -> Iterable[Metric]:
        """The metric."""
        return (self._metric,)
