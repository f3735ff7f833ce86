"""Counts the log lines that are marked ALARM, so that an alert can page someone."""

import logging
from typing import Final, NamedTuple

from prometheus_client import Counter

_ALARM: Final = "ALARM:"

_ALARM_TEXT_LIMIT: Final = 500
"""Characters of an alarm that `GET /healthz` shows."""


class Alarms(NamedTuple):
    """The alarms since the server started. last_at: a Unix timestamp."""

    total: int
    last_at: float
    last: str


class AlarmCounter(logging.Handler):
    """Counts alarms by watching the log, because they are raised in many places and every one is logged.

    If logging is not configured, Python prints warnings and errors only as long as no handler has seen them. So this
    handler passes such records on to Python's last-resort handler.
    """

    def __init__(self, alarms: Counter) -> None:
        super().__init__(logging.WARNING)
        self._alarms = alarms
        self.seen: Alarms | None = None

    def emit(self, record: logging.LogRecord) -> None:
        """Counts the record if it is an alarm."""
        if _ALARM in (message := record.getMessage()):
            self._alarms.inc()
            text = "".join(each if each.isprintable() else " " for each in message[:_ALARM_TEXT_LIMIT])
            self.seen = Alarms(1 + (self.seen.total if self.seen else 0), record.created, text)
        printer = logging.lastResort
        if printer is not None and record.levelno >= printer.level and self._is_last(record.name):
            printer.handle(record)

    def _is_last(self, name: str) -> bool:
        """Whether the logger `name` reaches only alarm counters, and this one is the last of them."""
        logger: logging.Logger | None = logging.getLogger(name)
        reached: list[logging.Handler] = []
        while logger is not None:
            reached += logger.handlers
            logger = logger.parent if logger.propagate else None
        return reached[-1:] == [self] and all(isinstance(each, AlarmCounter) for each in reached)
