"""Rate-limits log lines about unauthenticated callers to one per minute for each host and kind of line.

A misconfigured node reconnects several times per second until it is corrected, and would otherwise flood the log.
"""

import logging
import time
from collections.abc import Callable
from typing import Final

_EVERY_S: Final = 60.0
_KINDS_MAX: Final = 100
"""Callers control what they send, so beyond this many kinds per minute, all further kinds share one limit."""
_OTHERS: Final = ("", "")


class LogLimiter:
    """The rate limit for the warnings of one listening socket."""

    def __init__(
        self, log: logging.Logger, now_s: Callable[[], float] = time.monotonic, *, level: int = logging.WARNING
    ) -> None:
        self._log = log
        self._level = level
        self._now_s = now_s
        self._said: dict[tuple[str, str], tuple[float, int]] = {}
        """By host and kind: when the last line was logged, and how many were suppressed since."""

    def warn(self, host: str, kind: str, line: str) -> None:
        """Log `line`, unless one of this kind was logged for this host within the last minute."""
        now_s = self._now_s()
        about = (host, kind)
        if about not in self._said and len(self._said) >= _KINDS_MAX:
            self._said = {each: said for each, said in self._said.items() if now_s - said[0] < _EVERY_S}
            if len(self._said) >= _KINDS_MAX:
                about = _OTHERS
        since_s, unsaid = self._said.get(about, (-_EVERY_S, 0))
        if now_s - since_s < _EVERY_S:
            self._said[about] = since_s, unsaid + 1
            return
        self._said[about] = now_s, 0
        self._log.log(self._level, "%s%s", line, f" ({unsaid} similar messages were suppressed)" if unsaid else "")
