"""The Prometheus metrics of a participant's server. Each has its own registry, so servers can share a process."""

import logging
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Metric, generate_latest
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from outlast.coordinator.protocol.messages import Acked, Answer, Done, Pending, Refused, Started
from outlast.coordinator.telemetry.alarms import AlarmCounter, Alarms
from outlast.coordinator.telemetry.process_metrics import describe_process

from ..events.relay import Relay

_STEP_ANSWERS: Final[Mapping[type[Answer], str]] = {
    Done: "done",
    Started: "started",
    Refused: "refused",
    Acked: "undone",
    Pending: "pending",
}


class Metrics:
    """The metrics of one server. Gauges call their functions when they are scraped."""

    def __init__(
        self,
        *,
        prepared: Callable[[], float],
        oldest_s: Callable[[], float],
        working: Callable[[], float],
        waiting: Callable[[], float],
    ) -> None:
        self.registry = CollectorRegistry()
        describe_process(self.registry)
        for name, text, read in (
            ("prepared", "Branches that are prepared and waiting for their decision", prepared),
            ("prepared_oldest_seconds", "Age of the oldest prepared branch; 0 if there is none", oldest_s),
            ("working", "Prepares and new saga steps that are running or queued", working),
            ("waiting", "Messages of any kind that are running or queued", waiting),
        ):
            Gauge(f"outlast_participant_{name}", text, registry=self.registry).set_function(read)
        self._sweeps = Counter(
            "outlast_participant_sweeps",
            "Scans for prepared branches that this server does not know about",
            ["result"],
            registry=self.registry,
        )
        self._listed = self._sweeps.labels("listed")
        self._failed = self._sweeps.labels("failed")
        steps = Counter(
            "outlast_participant_steps",
            "Answers to messages about saga steps; pending means that the step will be retried",
            ["answer"],
            registry=self.registry,
        )
        self._steps = {kind: steps.labels(name) for kind, name in _STEP_ANSWERS.items()}
        self._alarms = Counter(
            "outlast_participant_alarms", "Log lines of this process that contain ALARM", registry=self.registry
        )
        self._alarm_counter = AlarmCounter(self._alarms)

    @property
    def alarms(self) -> Alarms | None:
        """None until the first alarm."""
        return self._alarm_counter.seen

    def swept(self, *, failed: bool) -> None:
        """Counts a scan of the prepared branches."""
        (self._failed if failed else self._listed).inc()

    def step_answered(self, answer: Answer) -> None:
        """Counts the manager's answer to a message about a saga step."""
        if (counter := self._steps.get(type(answer))) is not None:
            counter.inc()

    def listen(self) -> None:
        """Starts counting alarms."""
        logging.getLogger("outlast.participants").addHandler(self._alarm_counter)

    def close(self) -> None:
        """Stops counting alarms."""
        logging.getLogger("outlast.participants").removeHandler(self._alarm_counter)

    def render(self) -> bytes:
        """The text that Prometheus scrapes."""
        return generate_latest(self.registry)


class EventMetrics(Collector):
    """Exports the relay's statistics of the event tables."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay

    def collect(self) -> Iterator[Metric]:
        """Yields counts and ages as of the relay's last full scan."""
        census, now = self._relay.census, time.time()
        for name, label, text, found in (
            ("unsent", "topic", "Events that have no subscriber, or that no cluster accepts", census.published),
            ("waiting", "listener", "Events that a subscriber has not handled yet", census.waiting),
        ):
            events = GaugeMetricFamily(f"outlast_participant_events_{name}", text, labels=[label])
            oldest_s = GaugeMetricFamily(
                f"{events.name}_oldest_seconds", "Age of the oldest such event", labels=[label]
            )
            for value, count in found.items():
                events.add_metric([value], count.events)
                oldest_s.add_metric([value], max(0.0, now - count.oldest))
            yield from (events, oldest_s)
