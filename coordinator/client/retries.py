"""Backoff and retry budgets, which keep a client's retries from prolonging an overload.

All calls of a client share three rules:

- **Backoff.** The maximum delay doubles up to `BACKOFF_MAX_S`. Each delay is random between zero and that maximum (full
  jitter), so that calls that failed together do not retry together.
- **A retry budget.** A retry takes a token, and returns it when answered. This leaves room for all the retries that a
  leader change needs. *Unsuccessful* retries are limited to `RETRIES_SHARE` of the answered calls, plus an initial
  `RETRIES_BURST`, plus `RETRIES_PER_S` to detect recovery.
- **Shared refusals.** A call that receives `Retry-After` retries at that time. Other calls that need the same resources
  wait, without sending anything, until the refused calls have had their turn. Each such retry takes a token from a
  separate budget per overload, so if the first are refused again, the rest do not try. That budget is smaller, but
  grows with every answered call, so all calls resume soon after recovery.

This module does no I/O and reads no clock. The current time is passed in.
"""

import random
from dataclasses import dataclass
from typing import Final

BACKOFF_MIN_S: Final = 0.05
BACKOFF_MAX_S: Final = 4.0

RETRIES_SHARE: Final = 0.1
RETRIES_BURST: Final = 100.0
RETRIES_PER_S: Final = 1.0

RETURNS_SHARE: Final = 1.0
RETURNS_BURST: Final = 20.0
RETURNS_PER_S: Final = 5.0

REFUSAL_MAX_S: Final = 30.0
"""The longest time for which other calls respect a refusal. A new refusal within the same time after it expires is
treated as part of the same overload.
"""


def ceiling_s(failures: int) -> float:
    """The maximum backoff after this many failures."""
    return min(BACKOFF_MAX_S, BACKOFF_MIN_S * 2.0 ** max(0, min(failures, 16)))


def backoff_s(rng: random.Random, failures: int) -> float:
    """A random backoff after this many failures."""
    return rng.random() * ceiling_s(failures)


def jittered_s(rng: random.Random, retry_after_s: float, failures: int) -> float:
    """`retry_after_s` plus jitter, so that calls with the same `Retry-After` do not retry together."""
    return retry_after_s + backoff_s(rng, failures)


class Budget:
    """A token bucket that limits retries.

    share: tokens added per answered call.
    burst: the capacity of the bucket, which starts full.
    per_s: tokens added per second.
    """

    def __init__(self, share: float, burst: float, per_s: float) -> None:
        self._share, self._burst, self._per_s = share, burst, per_s
        self._tokens = burst
        self._looked_s = 0.0

    def take(self, now_s: float) -> bool:
        """Take a token for one more retry; false if there is none."""
        self._add(max(0.0, now_s - self._looked_s) * self._per_s)
        self._looked_s = now_s
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True

    def answered(self) -> None:
        """Count a call that was answered, at the first try or later."""
        self._add(self._share)

    def give_back(self) -> None:
        """Return the token of a retry that was answered."""
        self._add(1.0)

    def _add(self, tokens: float) -> None:
        self._tokens = min(self._burst, self._tokens + tokens)


@dataclass(slots=True)
class Retries:
    """Counters of a client's retries.

    repeated: requests that were resent because a node did not answer or could not serve them.
    put_off: times that a call had to wait because the cluster or a participant was overloaded.
    begun_anew: transactions that were started to replace an aborted one.
    """

    repeated: int = 0
    put_off: int = 0
    begun_anew: int = 0


@dataclass(frozen=True, slots=True)
class Refusal[T]:
    """A refusal that a call received, how long it applies to other calls, and the budget for their retries."""

    answer: T
    until_s: float
    returns: Budget


class Refusals[T]:
    """Recent refusals. A refusal applies only to calls that need all of the refused call's resources."""

    def __init__(self) -> None:
        self._kept: dict[frozenset[str], Refusal[T]] = {}

    def note(self, needs: frozenset[str], answer: T, *, retry_after_s: float, now_s: float) -> None:
        """Remember the refusal of a call with these needs."""
        self._kept = {key: kept for key, kept in self._kept.items() if kept.until_s + REFUSAL_MAX_S > now_s}
        if not needs:
            return
        until_s = now_s + min(retry_after_s, REFUSAL_MAX_S)
        before = self._kept.get(needs)
        if before is None:
            returns = Budget(RETURNS_SHARE, RETURNS_BURST, RETURNS_PER_S)
            self._kept[needs] = Refusal(answer, until_s, returns)
        elif before.until_s < until_s:
            self._kept[needs] = Refusal(answer, until_s, before.returns)

    def of(self, needs: frozenset[str], now_s: float) -> Refusal[T] | None:
        """The refusal that a call with these needs can expect. If several apply, the one that lasts longest."""
        refusal = self._last(needs)
        return None if refusal is None or refusal.until_s <= now_s else refusal

    def returns(self, needs: frozenset[str]) -> Budget | None:
        """The budget for retries of refused calls with these needs."""
        refusal = self._last(needs)
        return None if refusal is None else refusal.returns

    def _last(self, needs: frozenset[str]) -> Refusal[T] | None:
        about = (kept for key, kept in self._kept.items() if key <= needs)
        return max(about, key=lambda kept: kept.until_s, default=None)
