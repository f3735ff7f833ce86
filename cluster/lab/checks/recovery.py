"""Checks that throughput recovers after the faults, and that no branch stays prepared.

A system can keep every other promise and still never recover (a metastable failure): its backlog keeps it busy, and
retries keep the backlog high. So customers keep arriving at the same rate after the last fault, and the check measures
how many are served promptly.

The check compares the *share* of customers served promptly with the share before the first fault, so a machine that is
always slow affects both sides equally. A machine can also become too busy for the load during the run, and no system
could recover then. The load generator falls behind its schedule on such a machine, which postpones the deadline.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from ..history import Event, History
from .doubt import waits

SOON_S: Final = 5.0
"""A customer who is served within this time counts as served promptly."""

WINDOW_S: Final = 5.0
"""The length of the windows in which arriving customers are grouped."""

BACK_S: Final = 15.0
"""The deadline, after the last fault, for the first good window to begin. No branch may stay prepared for longer."""

LATE_S: Final = 0.25
"""A customer who arrives this far behind schedule shows that the machine is overloaded."""

MAX_POSTPONEMENT_S: Final = 120.0
"""The most by which overload postpones the deadline. The system under test may itself be what overloads the machine."""

ENOUGH: Final = 0.5
"""The fraction of the earlier share that counts as recovered.

The machine may have other work by then, but a collapsed system serves less than a third.
"""


class Customer(NamedTuple):
    """When a customer arrived, and when it got a final outcome (None if it has not)."""

    came_s: float
    served_s: float | None
    late_s: float
    """How far behind the load generator's schedule it arrived."""

    @property
    def served_soon(self) -> bool:
        """Whether it had to wait for no longer than `SOON_S`."""
        return self.served_s is not None and self.served_s - self.came_s <= SOON_S


def customers_in(events: Iterable[Event]) -> list[Customer]:
    """Everyone who came, those who were turned away included."""
    came: dict[int, Event] = {}
    served: dict[int, float] = {}
    for event in events:
        if event["type"] == "came":
            came[event["client"]] = event
        elif event["type"] == "served":
            served[event["client"]] = event["at"]
    return [Customer(event["at"], served.get(client), event.get("late_s", 0.0)) for client, event in came.items()]


def share(found: Iterable[Customer], since_s: float, until_s: float) -> float | None:
    """The share of customers who came in between and were served soon. None: no customer came."""
    soon = [customer.served_soon for customer in found if since_s <= customer.came_s < until_s]
    return sum(soon) / len(soon) if soon else None


def deadline_s(found: Iterable[Customer], healed_s: float) -> float:
    """Returns the time by which the first good window must begin.

    The `BACK_S` seconds start again whenever the machine is overloaded before they have run out.
    """
    start_s = healed_s
    for customer in found:
        if customer.late_s > LATE_S and start_s < customer.came_s <= start_s + BACK_S + WINDOW_S:
            start_s = min(customer.came_s, healed_s + MAX_POSTPONEMENT_S)
    return start_s + BACK_S


def back_after_s(found: Iterable[Customer], healed_s: float, until_s: float, before: float) -> float | None:
    """Returns the seconds from `healed_s` until enough customers were served promptly again, or None if never.

    Both the next window and the whole time until `until_s` must qualify, because a backlog may be served in one burst
    with nothing after it.
    """
    found = [*found]
    latest_s = min(deadline_s(found, healed_s), until_s - WINDOW_S)
    after_s = 0.0
    while healed_s + after_s <= latest_s:
        from_s = healed_s + after_s
        soon, later = share(found, from_s, from_s + WINDOW_S), share(found, from_s, until_s)
        if soon is not None and later is not None and min(soon, later) >= ENOUGH * before:
            return after_s
        after_s += 0.5
    return None


def disturbed(history: History) -> tuple[float, float] | None:
    """When the first fault began, and when the last one was over; None: there was none."""
    changes_s = [event["at"] for event in history.of("began", "ended")]
    return (min(changes_s), max(changes_s)) if changes_s else None


def recovery(history: History) -> list[str]:
    """Judges the time between the last fault and the end of the load."""
    if (times_s := disturbed(history)) is None:
        return []
    first_s, healed_s = times_s
    found = customers_in(history.events)
    before = share(found, 0.0, first_s)
    if not before:
        return ["no customer was served before the first fault, so there is no baseline to compare with"]
    closed_s = next((event["at"] for event in history.of("closed")), healed_s)
    complaints = []
    if back_after_s(found, healed_s, closed_s, before) is None:
        last = share(found, closed_s - WINDOW_S, closed_s) or 0.0
        complaints.append(
            f"the last fault ended at {healed_s:.2f} s, but the throughput had not recovered when the load ended at "
            f"{closed_s:.2f} s: {last:.0%} of the last customers were served promptly, compared with {before:.0%} "
            "before the first fault"
        )
        late_s = max((customer.late_s for customer in found if customer.came_s > healed_s), default=0.0)
        if late_s > LATE_S:
            complaints.append(
                f"the load generator fell up to {late_s:.1f} s behind its schedule after the last fault, so the "
                "machine may be too busy for this load"
            )
    stuck = {
        (wait.participant, wait.gid): wait for wait in waits(history) if wait.at_s > healed_s and wait.waited_s > BACK_S
    }
    complaints += [
        f"{gid} is still prepared at {participant} at {wait.at_s:.2f} s, although the system has been healthy for "
        f"{wait.waited_s:.1f} s"
        for (participant, gid), wait in stuck.items()
    ]
    return complaints
