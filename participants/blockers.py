"""Reports the holders of the locks that branches wait for: in each refusal, and for a minute in `GET /healthz`."""

import re
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final

from outlast.coordinator.protocol.causes import LOCKED

from .manager import Blocker, BranchId, Holder
from .operations import Refuse

_NAMED: Final = re.compile(r"held by transaction (\S+) \(branch ")

_SAME_TRANSACTION: Final = "branches of one transaction do not share locks, so change these rows in a single branch"

_SOMEBODY: Final = Holder(who="an unknown session", sure=False)

_LATELY_S: Final = 60.0
_REMEMBERED: Final = 16
"""The maximum number of lock holders that are retained. The least recently seen one is dropped first."""


class NoLock(Refuse):
    """A branch could not acquire a lock. `waited` is true if the branch has used up its time to wait for locks."""

    def __init__(self, *, waited: bool = True) -> None:
        super().__init__(LOCKED, retryable=True)
        self.waited = waited


def branch_that_holds(
    key: BranchId, since: float | None, *, did: str = "prepared", state: str = "", sure: bool = True
) -> Holder:
    """Describes a branch as a lock holder. `state` adds detail to the text; see `Holder` for the other arguments."""
    who = f"transaction {key.gid} (branch {key.branch})"
    return Holder(who=f"{who}, {state}" if state else who, branch=key, did=did, since=since, sure=sure)


def refusal(table: str | None, holder: Holder | None, now: float, waiter: BranchId | None = None) -> Refuse:
    """Builds the refusal for a branch that could not acquire a lock, naming the table and the holder if known."""
    found = None if holder is None else f"{'held' if holder.sure else 'may be held'} by {told(holder, now)}"
    other = None if holder is None else holder.branch
    if other is not None and waiter is not None and other.gid == waiter.gid and other != waiter:
        found = f"{found}; {_SAME_TRANSACTION}"
    return Refuse(": ".join(part for part in (LOCKED, table, found) if part), retryable=True)


def holder_named(reason: str) -> str | None:
    """Returns the gid that a lock refusal names as the holder, or None if the holder is not an Outlast transaction."""
    found = _NAMED.search(reason)
    return None if found is None else found[1]


def told(holder: Holder, now: float) -> str:
    """Describes the holder and the age of its lock as text."""
    return holder.who if holder.since is None else f"{holder.who}, {holder.did} {_lasting(now - holder.since)} ago"


def _lasting(age_s: float) -> str:
    if age_s < 120:
        return f"{max(0.0, age_s):.1f} s"
    return f"{age_s / 60:.0f} min" if age_s < 7200 else f"{age_s / 3600:.1f} h"


class Blockers:
    """The lock holders that recently caused refusals. One thread may write while another one reads."""

    def __init__(self, now: Callable[[], float] = time.time) -> None:
        self._now = now
        self._lately: dict[BranchId | str, Blocker] = {}

    def refused(self, holder: Holder | None) -> None:
        """Records that a branch was refused because of `holder`, which is None if unknown."""
        holder = holder or _SOMEBODY
        now, key = self._now(), _key(holder)
        before = self._lately.pop(key, None)
        count = 1 + (before.refused if before is not None and _is_late(before, now) else 0)
        self._lately[key] = Blocker(holder=holder, refused=count, refused_at=now)
        if len(self._lately) > _REMEMBERED:
            del self._lately[next(iter(self._lately))]

    def released(self, branch: BranchId) -> None:
        """Records that the branch has ended and released its locks."""
        self._lately.pop(branch, None)

    def shown(self, waited_for: Iterable[Holder] = ()) -> Sequence[Blocker]:
        """Returns the recent holders and those in `waited_for`, the one that blocks most branches first."""
        now = self._now()
        found = {_key(each.holder): each for each in list(self._lately.values()) if _is_late(each, now)}
        for holder in waited_for:
            before = found.get(_key(holder), Blocker(holder=holder))
            found[_key(holder)] = replace(before, holder=holder, waiting=before.waiting + 1)
        return sorted(found.values(), key=lambda each: (-each.waiting, -each.refused))


def _key(holder: Holder) -> BranchId | str:
    return holder.branch or holder.who


def _is_late(blocker: Blocker, now: float) -> bool:
    return blocker.refused_at is not None and now - blocker.refused_at <= _LATELY_S
