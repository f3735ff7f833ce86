"""`outlast tx summary`: groups transactions by participants and protocol, with latencies and lock conflicts.

It reads all retained transactions, newest first, and keeps only statistics for each group, not the transactions.
"""

import argparse
from collections import Counter, defaultdict
from datetime import datetime
from typing import Any, Final

from outlast.coordinator.protocol.causes import LOCKED
from outlast.participants.blockers import holder_named
from outlast.participants.events.event import DELIVERED

from ...doctor.findings import lasting
from ...http_client import Caller
from ..nodes import with_nodes
from ..options import show_examples
from ..terminal import OK, print_json, table
from .listing import pages

HEADS: Final = ("PARTICIPANTS", "PROTOCOL", "COUNT", "DECIDED", "ENDED", "99 %", "BLOCKED", "ENDS")
_COLUMNS: Final = """columns:
  PROTOCOL  2pc includes TCC reservations and application-managed transactions
  DECIDED   median time from the start to the decision, for committed transactions
  ENDED     median time from the start until all branches have finished
  99 %      99th percentile of the time that ENDED measures
  BLOCKED   how many transactions aborted because one of these held a lock
  ENDS      how many transactions had each outcome"""
_RECENT: Final = 20_000
"""How many gids are kept, since the holder of a lock may have started later, and so have been read already."""
_ENDS: Final = 4
"""How many different outcomes fit in a line."""


class Group:
    """Statistics for the transactions that have the same protocol and participants.

    ends: the number of transactions for each outcome.
    decided, ended: histograms of the latency of committed transactions, in milliseconds to two significant digits.
    blocked: the number of other transactions that aborted on a row lock held by these.
    """

    def __init__(self) -> None:
        self.ends, self.blocked = Counter[str](), 0
        self.decided, self.ended = Counter[float](), Counter[float]()


class Summary:
    """Accumulates statistics for transactions, which must be added newest first."""

    def __init__(self) -> None:
        self._groups: defaultdict[tuple[str, ...], Group] = defaultdict(Group)
        self._recent: dict[str, Group] = {}
        self._others = Counter[str | None]()
        """Like `Group.blocked`, by the gid of lock holders not read yet. None stands for holders without a gid."""

    def add(self, txn: dict[str, Any]) -> None:
        """Add one transaction to the statistics."""
        names = [each["participant"] for each in txn["branches"] if each["participant"]]
        key = (txn.get("protocol", "2pc"), *sorted(set(names)))
        if len(names) == 2 and txn["branches"][1]["branch"] == DELIVERED:
            key = ("event", f"{names[1]} to {names[0]}")
        group = self._groups[key]
        group.ends[_end(txn)] += 1
        for times, at in ((group.decided, txn["decided_at"]), (group.ended, txn["ended_at"])):
            if txn["decision"] == "commit" and at is not None:
                took = datetime.fromisoformat(at) - datetime.fromisoformat(txn["started_at"])
                times[float(f"{max(0.0, took.total_seconds()) * 1000:.1e}")] += 1
        self._recent[txn["gid"]] = group
        if len(self._recent) > _RECENT:
            del self._recent[next(iter(self._recent))]
        group.blocked += self._others.pop(txn["gid"], 0)
        reasons = (each.get("reason") or "" for each in txn["branches"])
        for gid in {holder_named(reason) for reason in reasons if reason.startswith(LOCKED)}:
            if gid in self._recent:
                self._recent[gid].blocked += 1
            else:
                self._others[gid] += 1

    def to_json(self) -> dict[str, Any]:
        """All statistics, starting with the group whose locks blocked the most transactions."""
        groups: list[dict[str, Any]] = [
            {
                "participants": participants,
                "protocol": protocol,
                "count": group.ends.total(),
                "decided_ms": _quantile(group.decided, 0.5),
                "ended_ms": _quantile(group.ended, 0.5),
                "ended_99_ms": _quantile(group.ended, 0.99),
                "blocked": group.blocked,
                "ends": dict(group.ends.most_common()),
            }
            for (protocol, *participants), group in self._groups.items()
        ]
        groups.sort(key=lambda each: (each["blocked"], each["count"]), reverse=True)
        return {"groups": groups, "blocked_by_others": self._others.total()}


def _end(txn: dict[str, Any]) -> str:
    """The outcome. For an abort, this is the start of its reason, which all aborts of that kind share."""
    if txn["decision"] != "abort":
        return "open" if txn["decision"] is None else "committed"
    reason = str(txn.get("reason") or "aborted")
    return (reason.partition(" refused: ")[2] or reason).partition(":")[0][:40]


def _quantile(times: Counter[float], part: float) -> float | None:
    """The quantile `part` of a histogram of latencies."""
    found = sorted(times.elements())
    return found[int(len(found) * part)] if found else None


def summary_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast tx summary`."""
    command.set_defaults(run=with_nodes, work=summary, only_shows=True)
    show_examples(command, "outlast tx summary")
    command.epilog = f"{_COLUMNS}\n\n{command.epilog}"


async def summary(arguments: argparse.Namespace, caller: Caller) -> int:
    """Summarize all retained transactions."""
    found = Summary()
    async for rows, _after in pages(caller, {"results": "false"}):
        for txn in rows:
            found.add(txn)
    (print_json if arguments.json else _print)(found.to_json())
    return OK


def _print(found: dict[str, Any]) -> None:
    lines: list[tuple[str, ...]] = [HEADS]
    for group in found["groups"]:
        who = ", ".join(group["participants"]) or "-"
        times = [_told(group[name]) for name in ("decided_ms", "ended_ms", "ended_99_ms")]
        ends = [f"{end} {count}" for end, count in group["ends"].items()]
        ends[_ENDS:] = ["..."] if len(ends) > _ENDS else []
        lines.append((who, group["protocol"], str(group["count"]), *times, str(group["blocked"]), ", ".join(ends)))
    for line in table(lines, numbers=range(2, 7)):
        print(line)
    if found["blocked_by_others"]:
        print(f"{found['blocked_by_others']} were aborted because of locks held outside these transactions")


def _told(ms: float | None) -> str:
    if ms is None:
        return "-"
    return f"{ms:.0f} ms" if ms < 1000 else f"{ms / 1000:g} s" if ms < 120_000 else lasting(ms / 1000)
