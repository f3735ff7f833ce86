"""Summarizes all runs as tables and a verdict, and gives the command that replays each split.

A *split* is a loss of atomicity: some banks have committed a transfer, and others have aborted it.
"""

import re
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import median, quantiles
from typing import Any, Final

from .cascade import (
    BEFORE_S,
    CONNECTIONS,
    DEAD_S,
    ON_LOCKED_ROWS,
    PREPARED,
    REQUESTS_PER_S,
    Second,
)
from .faults import FAULTS, Fault
from .jobs import Results, Watched
from .run import BUSY_PER_S, TITLES, Outcome
from .transfers import BANKS

NOTICED_S: Final = 0.05
"""A lock that is released within this time after a fault does not count as blocked."""

_COLUMNS: Final = 80
"""The width of a terminal."""

UNLIKE: Final = (
    "Outlast uses HTTP here, while the others send lines of JSON. So these figures do not show what a protocol "
    "costs, only how each scales with the number of clients."
)
"""The caveat that accompanies timings of real processes."""

_LOST: Final = "each transfer is atomic, but the books do not add up"


@dataclass(frozen=True, slots=True, kw_only=True)
class Cell:
    """The results of one protocol under one fault, across all seeds. Times are in seconds."""

    runs: int
    blocked_s: tuple[float, float]
    """The shortest and longest time for which a run was blocked."""
    blocked_banks: tuple[str, ...]
    waited_s: float | None
    """The longest wait of the affected transfer's client, or None if a client received no outcome."""
    half_s: float
    splits: tuple[Outcome, ...]
    others: int
    others_served: int
    unfinished: int

    @property
    def is_blocked(self) -> bool:
        """Whether any run was blocked for a noticeable time."""
        return self.blocked_s[1] > NOTICED_S


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """One protocol's cost per transaction, and its results under each fault. Times are in seconds."""

    protocol: str
    p50_s: float | None
    p99_s: float | None
    held_s: float | None
    messages: int | None
    forced: int | None
    busy_messages: float | None
    busy_forced: float | None
    """Forced writes per transaction under concurrent load. `busy_messages` is the same figure for messages."""
    half_s: float
    rates: dict[int, float]
    """Commits per second for each number of clients. Measured only with real processes."""
    cells: dict[Fault, Cell]

    @property
    def title(self) -> str:
        """The protocol's display name."""
        return TITLES[self.protocol]

    def to_plain(self) -> dict[str, Any]:
        """Returns the row in a form that can be encoded as JSON."""
        return {
            "protocol": self.protocol,
            "title": self.title,
            "latency_p50_ms": _ms(self.p50_s),
            "latency_p99_ms": _ms(self.p99_s),
            "locks_p50_ms": _ms(self.held_s),
            "half_visible_ms": _ms(self.half_s),
            "messages": self.messages,
            "forced_writes": self.forced,
            f"messages_at_{BUSY_PER_S}_per_s": self.busy_messages,
            f"forced_writes_at_{BUSY_PER_S}_per_s": self.busy_forced,
            "transactions_per_s": {str(clients): round(per_s, 1) for clients, per_s in self.rates.items()},
            "faults": {
                fault.value: {
                    "runs": cell.runs,
                    "blocked_s": list(cell.blocked_s),
                    "blocked_at": list(cell.blocked_banks),
                    "client_waited_s": None if cell.waited_s is None else round(cell.waited_s, 3),
                    "half_visible_s": round(cell.half_s, 3),
                    "others": cell.others,
                    "others_served": cell.others_served,
                    "unfinished": cell.unfinished,
                    "splits": [
                        {"seed": one.seed, "how": one.split or _LOST, "missing": one.missing, "replay": replay(one)}
                        for one in cell.splits
                    ],
                }
                for fault, cell in self.cells.items()
            },
        }


def _ms(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds * 1000, 2)


def replay(run: Outcome | Watched) -> str:
    """Returns the command that replays a run and prints its trace."""
    return f"outlast compare --protocol {run.protocol} --fault {run.fault} --seed {run.seed}"


def summarize(protocols: Iterable[str], results: Results) -> list[Row]:
    """Returns a row for each protocol."""
    return [_row(protocol, results) for protocol in protocols]


def _row(protocol: str, results: Results) -> Row:
    runs = [run for run in results.outcomes if run.protocol == protocol]
    calm = [run for run in runs if run.fault == Fault.NONE.value]
    latencies = [each for run in calm for each in run.latencies_s]
    held = [each for run in calm for each in run.locked_s]
    costs = [cost for cost in results.costs if cost.protocol == protocol]
    return Row(
        protocol=protocol,
        p50_s=median(latencies) if latencies else None,
        p99_s=quantiles(latencies, n=100)[-1] if len(latencies) > 1 else None,
        held_s=median(held) if held else None,
        messages=min((cost.messages for cost in costs), default=None),
        forced=min((cost.forced for cost in costs), default=None),
        busy_messages=min((cost.busy_messages for cost in costs), default=None),
        busy_forced=min((cost.busy_forced for cost in costs), default=None),
        half_s=max((run.half_s for run in calm), default=0.0),
        rates={clients: median(run.rates[clients] for run in calm) for clients in (calm[0].rates if calm else ())},
        cells={fault: _cell(found) for fault in Fault if (found := [run for run in runs if run.fault == fault.value])},
    )


def _cell(runs: Sequence[Outcome]) -> Cell:
    longest = [max(run.blocked_s.values(), default=0.0) for run in runs]
    waited = [run.waited_s for run in runs if run.waited_s is not None]
    return Cell(
        runs=len(runs),
        blocked_s=(min(longest), max(longest)),
        blocked_banks=tuple(sorted({bank for run in runs for bank, at_s in run.blocked_s.items() if at_s > NOTICED_S})),
        waited_s=max(waited) if len(waited) == len(runs) else None,
        half_s=max(run.half_s for run in runs),
        splits=tuple(run for run in runs if run.split is not None or run.missing),
        others=sum(run.others for run in runs),
        others_served=sum(run.others_served for run in runs),
        unfinished=max(run.unfinished for run in runs),
    )


# ------------------------------------------------------------------------------------------------ for people

_SHOWN: Final = (-1, 0, 1, 2, 5, 10, 20, 29, 30, 31, 32)
"""The seconds of a cascade that its table shows, relative to the coordinator's death."""
_OFTEN: Final = 2


def conversation(lines: Iterable[tuple[float, str]]) -> Iterator[tuple[float, str]]:
    """Yields the lines of a trace, omitting those that keep repeating."""
    told = [(at_s, line, re.sub(r"\b\d+", "", line)) for at_s, line in lines]
    left = Counter(alike for _, _, alike in told)
    said: Counter[str] = Counter()
    for at_s, line, alike in told:
        said[alike] += 1
        left[alike] -= 1
        if said[alike] <= _OFTEN:
            yield at_s, line + (", and so on" if said[alike] == _OFTEN and left[alike] else "")


def cascade_text(cascades: Mapping[str, Sequence[Second]]) -> str:
    """Formats each protocol's cascade as a table of requests and failures per second."""
    begins = int(BEFORE_S)
    about = (
        f"{len(BANKS)} services each have {CONNECTIONS} connections and get {REQUESTS_PER_S:g} requests per second.\n"
        f"{ON_LOCKED_ROWS:.0%} need rows that {PREPARED} transfers are changing when the coordinator dies.\n"
        f"The coordinator is back after {DEAD_S:g} s. Seconds are counted from its death."
    )
    lines = [about]
    for protocol, seconds in cascades.items():
        asked, failed = sum(second.asked for second in seconds), sum(second.failed for second in seconds)
        rows = [("second", "requests", "answered 503", "slowest success", "connections in use")]
        for number in _SHOWN:
            second = seconds[begins + number]
            slowest = "-" if second.failed == second.asked else duration(second.slowest_s)
            rows.append((str(number), str(second.asked), str(second.failed), slowest, str(second.connections)))
        lines += ["", TITLES[protocol], *_table(rows), f"{failed} of {asked} requests failed."]
    return "\n".join(lines)


def text(rows: Sequence[Row], *, real: bool = False) -> str:
    """Formats the whole summary. `real` means that the runs used real processes, and cannot be replayed."""
    sentences = [textwrap.fill(sentence, _COLUMNS) for sentence in verdict(rows)]
    splits = _splits(rows, "To simulate a similar run" if real else "To replay it")
    unlike = [textwrap.fill(UNLIKE, _COLUMNS)] if real and any(row.p50_s is not None for row in rows) else []
    tables = [costs(rows), needs(rows), throughput(rows), _faults(rows), meanwhile(rows)]
    parts = [*map(_table, tables), unlike, splits, sentences]
    return "\n\n".join("\n".join(lines) for part in parts if (lines := list(part)))


type Lines = Sequence[Sequence[str]]
"""The rows of a table, of which the first two are its header. Empty if no run produced data for it."""


def costs(rows: Sequence[Row]) -> Lines:
    """The table of latencies and lock times without a fault."""
    if all(row.p50_s is None for row in rows):
        return []
    return [
        ("without a fault", "median", "p99", "rows are"),
        ("", "latency", "latency", "locked for"),
        *[
            (
                row.title,
                duration(row.p50_s),
                duration(row.p99_s),
                "not at all" if row.protocol in ("saga", "tcc") else duration(row.held_s),
            )
            for row in rows
        ],
    ]


def needs(rows: Sequence[Row]) -> Lines:
    """The table of messages and forced writes per transaction, both alone and under load."""
    counted = [row for row in rows if row.messages is not None]
    if not counted:
        return []
    return [
        ("per transaction", "messages", "forced", "messages", "forced writes"),
        ("", "", "writes", f"at {BUSY_PER_S}/s", f"at {BUSY_PER_S}/s"),
        *[
            (row.title, str(row.messages), str(row.forced), f"{row.busy_messages:.1f}", f"{row.busy_forced:.1f}")
            for row in counted
        ],
    ]


def throughput(rows: Sequence[Row]) -> Lines:
    """The table of transactions per second for each number of clients."""
    measured = [row for row in rows if row.rates]
    if not measured:
        return []
    counts = [*measured[0].rates]
    return [
        ("transactions", *map(str, counts)),
        ("per second", *("client" if count == 1 else "clients" for count in counts)),
        *[(row.title, *[f"{row.rates[count]:.0f}" for count in counts]) for row in measured],
    ]


def faults_of(rows: Sequence[Row]) -> list[Fault]:
    """Returns the faults under which any of these protocols was run."""
    return [fault for fault in Fault if fault is not Fault.NONE and any(fault in row.cells for row in rows)]


def met_faults(rows: Sequence[Row]) -> list[Row]:
    """Returns the rows of the protocols that were run under at least one fault."""
    return [row for row in rows if row.cells.keys() - {Fault.NONE}]


def _faults(rows: Sequence[Row]) -> Lines:
    faults = faults_of(rows)
    if not faults:
        return []
    return [
        ("with a fault", "rows are", *[FAULTS[fault].title.split()[0] for fault in faults]),
        ("", "", *[FAULTS[fault].title.split()[1] for fault in faults]),
        *[(row.title, held(row.protocol), *[said(row, fault) for fault in faults]) for row in met_faults(rows)],
    ]


def meanwhile(rows: Sequence[Row]) -> Lines:
    """The table of how a dead coordinator affects clients, who need responses as well as unlocked rows."""
    cells = [(row.title, row.cells[Fault.COORDINATOR]) for row in rows if Fault.COORDINATOR in row.cells]
    if not any(cell.others for _, cell in cells):
        return []
    return [
        ("coordinator dies", "its client", "new transactions", "of these committed"),
        ("", "waits for", "during the crash", "within a second"),
        *[(title, duration(cell.waited_s), str(cell.others), str(cell.others_served)) for title, cell in cells],
    ]


def held(protocol: str) -> str:
    """Returns the word for the state of a transaction's rows until it ends."""
    return {"tcc": "reserved", "saga": "half done"}.get(protocol, "locked")


GOES_ON: Final = "no wait"
SPLIT: Final = "SPLIT"


def said(row: Row, fault: Fault) -> str:
    """Formats how long the rows stayed locked, reserved or half done under this fault."""
    cell = row.cells[fault]
    if cell.splits:
        return SPLIT
    if row.protocol == "saga":
        return duration(cell.half_s)
    if not cell.is_blocked:
        return GOES_ON
    shortest_s, longest_s = cell.blocked_s
    if longest_s <= 2 * shortest_s:
        return duration(longest_s)
    return f"{shortest_s:.1f}-{longest_s:.{0 if longest_s >= 10 else 1}f} s"


def duration(seconds: float | None) -> str:
    """Formats a duration with a suitable unit and precision."""
    if seconds is None:
        return "-"
    if seconds < 1:
        return f"{seconds * 1000:.{1 if seconds < 0.02 else 0}f} ms"
    return f"{seconds:.1f} s"


def _table(lines: Lines) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for line in lines:
        yield "  ".join(word.ljust(width) for word, width in zip(line, widths, strict=True)).rstrip()


def _splits(rows: Sequence[Row], read_it: str) -> Iterator[str]:
    for row in rows:
        for fault, cell in row.cells.items():
            if cell.splits:
                first = cell.splits[0]
                often = f"{len(cell.splits)} of {_runs(cell.runs)} ({FAULTS[fault].title})"
                money = f"{abs(first.missing)} units of money {'vanished' if first.missing > 0 else 'appeared'}"
                yield textwrap.fill(
                    f"{row.title} split in {often}: {first.split or _LOST}; {money}. {read_it}:", _COLUMNS
                )
                yield f"  {replay(first)}"


def verdict(rows: Sequence[Row]) -> list[str]:
    """Returns a few sentences of conclusions, derived from the figures."""
    sentences = [_who_splits(rows), _who_never_ends(rows), _who_blocks(rows), _what_it_costs(rows)]
    return [sentence for sentence in sentences if sentence]


def _who_splits(rows: Sequence[Row]) -> str:
    split = [row for row in rows if any(cell.splits for cell in row.cells.values())]
    whole = sum(cell.runs for row in rows if row not in split for cell in row.cells.values())
    if not split:
        return f"No protocol violated atomicity in {_runs(whole)}."
    causes = [
        FAULTS[fault].cause for fault in Fault if any(fault in row.cells and row.cells[fault].splits for row in split)
    ]
    others = f"; the others never did in {_runs(whole)}" if whole else ""
    return f"{_listed(row.title for row in split)} violated atomicity, because of {' or '.join(causes)}{others}."


def _runs(count: int) -> str:
    return f"{count} run{'' if count == 1 else 's'}"


def _who_never_ends(rows: Sequence[Row]) -> str:
    """Describes the transactions that never ended. Normally there are none, and the result is empty."""
    found = [
        f"{row.title}: {cell.unfinished} ({FAULTS[fault].title})"
        for row in rows
        for fault, cell in row.cells.items()
        if cell.unfinished
    ]
    return f"Transactions per run that never ended, and hold their rows forever: {_listed(found)}." if found else ""


def _who_blocks(rows: Sequence[Row]) -> str:
    by_name = {row.protocol: row.cells[Fault.COORDINATOR] for row in rows if Fault.COORDINATOR in row.cells}
    if "single" not in by_name or "outlast" not in by_name:
        return ""
    one, ours = by_name["single"], by_name["outlast"]
    return (
        f"When the coordinator dies, rows stay locked for {duration(one.blocked_s[1])} with a single coordinator, and "
        f"for {duration(ours.blocked_s[1])} with Outlast."
    )


def _what_it_costs(rows: Sequence[Row]) -> str:
    # Real processes count no messages, and their times depend on more than the protocol.
    by_name = {row.protocol: row.p50_s for row in rows if row.p50_s is not None and row.messages is not None}
    if "single" not in by_name or "outlast" not in by_name:
        return ""
    names = {"single": "one coordinator", "outlast": "Outlast", "paxos": "Paxos Commit"}
    times = _listed(f"{duration(by_name[name])} with {title}" for name, title in names.items() if name in by_name)
    return f"Without a fault, the median latency is {times}."


def _listed(words: Iterable[str]) -> str:
    *most, last = words
    return f"{', '.join(most)} and {last}" if most else last
