"""Checks whether the leader can accept another transaction, given its limits and the participants' backlogs."""

from collections.abc import Iterable

from ..config import NodeConfig
from ..errors import TooLarge, TooMany
from ..ledger.ledger import Ledger
from ..protocol.causes import cause_of
from .driver import Driver
from .metrics import Metrics
from .refusals import unknown_participant


class Overloaded(TooMany):
    """A participant cannot take the transaction now, but is expected to after `retry_after_s`."""

    def __init__(self, participant: str, retry_after_s: float, problem: str | None = None) -> None:
        what = "cannot keep up with the load" if problem is None else f"has a backlog, and {problem}"
        super().__init__(
            f"participant {participant} {what}; retry in {retry_after_s:.1f} s",
            code="participant_backlog",
            retry_after_s=retry_after_s,
        )
        self.participant = participant


class Capacity:
    """The admission checks of one node."""

    def __init__(self, *, config: NodeConfig, ledger: Ledger, metrics: Metrics, driver: Driver) -> None:
        self._limits = config.limits
        self._look_again_s = config.timing.housekeeping_s
        self._ledger = ledger
        self._metrics = metrics
        self._driver = driver
        self._sequences = driver.sequences
        self._delivery = driver.delivery

    def check(self, participants: Iterable[str], key: str | None) -> None:
        """Raises `TooMany` if no more transactions can begin, and what `check_participants` raises."""
        limits = self._limits
        self._check_ledger()
        if self._driver.undecided + len(self._sequences) >= limits.max_in_flight:
            raise TooMany(
                f"{limits.max_in_flight} transactions are undecided (max_in_flight); no transaction was started, "
                "so retry later",
                code="too_many_in_flight",
            )
        self.check_participants(participants, key)

    def check_saga(self, participants: Iterable[str], size: int) -> None:
        """Raises `TooMany` if no more sagas can begin, or a participant has no room; `TooLarge`, `Unprocessable`.

        size: bytes of its payloads.
        """
        limits = self._limits
        if size > limits.max_saga_bytes:
            raise TooLarge(
                f"the payloads total {size} bytes, but a saga may have at most {limits.max_saga_bytes} (max_saga_bytes)"
            )
        self._check_ledger()
        if self._driver.sagas + len(self._sequences) >= limits.max_sagas:
            raise TooMany(
                f"{limits.max_sagas} sagas have not ended (max_sagas); no transaction was started, so retry later",
                code="too_many_sagas",
            )
        for name in dict.fromkeys(participants):
            if name not in self._ledger.participants:
                raise unknown_participant(name)
            if self._delivery.owed(name, steps=True) >= limits.max_owed_per_participant:
                raise self._has_backlog(name)

    def _check_ledger(self) -> None:
        """Raises `TooMany` if the ledger has no room."""
        limits = self._limits
        if len(self._ledger) + len(self._sequences) >= limits.max_retained:
            raise TooMany(
                f"{limits.max_retained} transactions are retained (max_retained); no transaction was started. "
                f"Space is freed as they expire, {limits.retention_s:.10g} s after they end",
                code="too_many_retained",
                retry_after_s=self._look_again_s,
            )
        if self._driver.retained_bytes >= limits.max_retained_bytes:
            raise TooMany(
                f"the retained transactions and their results have reached {limits.max_retained_bytes} bytes "
                f"(max_retained_bytes); no transaction was started. Space is freed as they expire, "
                f"{limits.retention_s:.10g} s after they end",
                code="too_many_retained",
                retry_after_s=self._look_again_s,
            )

    def check_participants(self, names: Iterable[str], key: str | None) -> None:
        """Raise `Unprocessable` for an unknown participant, or `TooMany` with the time until all have capacity.

        key: identifies a rejected transaction when the client retries.
        """
        limit = self._limits.max_owed_per_participant
        longest_s, slowest = 0.0, ""
        for name in dict.fromkeys(names):
            if name not in self._ledger.participants:
                raise unknown_participant(name)
            if self._delivery.owed(name) >= limit:
                raise self._has_backlog(name)
            wait_s = self._delivery.wait_s(name, key)
            if wait_s > longest_s:
                longest_s, slowest = wait_s, name
        if slowest:
            raise Overloaded(slowest, longest_s, self._problem_of(slowest))

    def with_room(self, names: Iterable[str]) -> tuple[str, ...]:
        """Those of the participants that have no backlog. Raises `Unprocessable` for an unknown one."""
        found = []
        for name in names:
            if name not in self._ledger.participants:
                raise unknown_participant(name)
            if self._delivery.owed(name) < self._limits.max_owed_per_participant and self._delivery.keeps_up(name):
                found.append(name)
        return tuple(found)

    def _problem_of(self, name: str) -> str | None:
        """The participant's current failure, if any. Load is then unlikely to be the cause of its backlog."""
        channels = self._delivery.channels.of(name)
        for channel in channels:
            if (cause := cause_of(channel.trouble)) is not None:
                return cause.text
        # The error itself may name hosts, which not every client may see.
        return "requests to it are failing" if any(channel.failures for channel in channels) else None

    def _has_backlog(self, name: str) -> TooMany:
        self._metrics.sent_away.labels(name).inc()
        and_problem = f", and {problem}" if (problem := self._problem_of(name)) else ""
        return TooMany(
            f"participant {name} has {self._limits.max_owed_per_participant} unanswered messages "
            f"(max_owed_per_participant){and_problem}; retry later",
            code="participant_backlog",
        )
