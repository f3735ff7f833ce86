"""Measures clock skew between nodes. No decision depends on wall clocks, but skewed timestamps mislead operators.

Each node periodically asks its peers for their time. A peer read its clock at some moment between the request and the
response, so the measurement is uncertain by the round-trip time. Only the part of the skew that is certain is reported.

    this node      --what_time(token)--------->  peer
    (t0 .. t1)     <--time_is(token, wall_ms)--
"""

from collections.abc import Callable
from typing import Final

from ..clock import Clock
from .messages import Message

ASK_EVERY_S: Final = 10.0
"""Seconds between two measurements."""

SINCE_LEVEL: Final = 3
"""Nodes of a lower level do not support these messages, so they are not asked."""


class ClockDifferences:
    """What one node knows about the clocks of the others."""

    def __init__(self, clock: Clock, say: Callable[[str, Message], None]) -> None:
        self._clock = clock
        self._say = say
        self._next_s = 0.0
        self._tokens = 0
        self._asked: dict[str, tuple[int, float]] = {}
        """The token and time of the last request to each peer that supports these messages."""
        self._ahead_s: dict[str, float] = {}

    def understands(self, peer: str, level: int) -> None:
        """Start measuring a newly connected peer, if its `level` supports that."""
        if level >= SINCE_LEVEL:
            self._ask(peer)

    def ask_if_due(self, now_s: float) -> None:
        """Repeat the measurements if they are due."""
        if now_s >= self._next_s:
            self._next_s = now_s + ASK_EVERY_S
            for peer in list(self._asked):
                self._ask(peer)

    def _ask(self, peer: str) -> None:
        self._tokens += 1
        self._asked[peer] = (self._tokens, self._clock.monotonic_s())
        self._say(peer, {"type": "what_time", "token": self._tokens})

    def heard(self, peer: str, message: Message) -> None:
        """Answer a peer's request, or record its response."""
        if message["type"] == "what_time":
            self._say(peer, {"type": "time_is", "token": message["token"], "wall_ms": max(0, self._clock.wall_ms())})
            return
        token, asked_s = self._asked.get(peer, (None, 0.0))
        if token != message["token"]:
            return
        wall_ms = self._clock.wall_ms()
        least_s = (message["wall_ms"] - wall_ms) / 1000
        most_s = least_s + self._clock.monotonic_s() - asked_s
        self._ahead_s[peer] = least_s if least_s > 0 else min(most_s, 0.0)

    def forget(self, peer: str) -> None:
        """The connection to the peer has ended."""
        self._asked.pop(peer, None)
        self._ahead_s.pop(peer, None)

    def ahead_s(self) -> dict[str, float]:
        """For each peer that has answered: how far its wall clock is certainly ahead of ours, or behind if negative."""
        return dict(self._ahead_s)
