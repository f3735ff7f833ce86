"""Displays the demo's progress, as a live table on a terminal or as plain lines elsewhere, and then its results.

The results are a table of measurements with one column for each part of the demo, and a list of the checks.
"""

import sys
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TextIO

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from ..timings import quantile
from .shoppers import ERRORS
from .verdict import NAMES, Verdict

_EVENTS_SHOWN: Final = 9
_PLAIN_EVERY_S: Final = 2.0


@dataclass(slots=True, kw_only=True)
class NodeLine:
    """One process, as it is shown. `state`: leader, follower, killed, starting."""

    name: str
    state: str
    detail: str = ""


@dataclass(slots=True, kw_only=True)
class Picture:
    """Everything that a view shows at one moment.

    half: the word for unfinished branches or sagas, such as "prepared".
    under_way: how many are currently unfinished.
    longest_s: the longest time that any has been unfinished.
    """

    title: str = ""
    share: float = 0.0
    nodes: list[NodeLine] = field(default_factory=list)
    committed: int = 0
    refused: int = 0
    errors: int = 0
    waiting: int = 0
    put_off: int = 0
    half: str = "prepared"
    under_way: int = 0
    longest_s: float = 0.0


class View:
    """The base class of views, which shows nothing."""

    def __init__(self) -> None:
        self._began_s = time.monotonic()

    def __enter__(self) -> View:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def event(self, text: str) -> None:
        """Show an event."""

    def show(self, picture: Picture) -> None:
        """Show the present state; called several times per second."""

    def verdict(self, verdict: Verdict, contrast: Verdict | None) -> None:
        """Show the result."""


class PlainView(View):
    """Prints plain lines, for logs and pipes."""

    def __init__(self, out: TextIO, *, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._out = out
        self._clock = clock
        self._shown_s = 0.0

    def _line(self, text: str) -> None:
        print(f"{self._clock() - self._began_s:6.2f} s  {text}", file=self._out, flush=True)

    def event(self, text: str) -> None:
        """Prints the event as a line."""
        self._line(text)

    def show(self, picture: Picture) -> None:
        """Prints a progress line every two seconds."""
        if self._clock() - self._shown_s >= _PLAIN_EVERY_S:
            self._shown_s = self._clock()
            put_off = f"throttled {picture.put_off}, " if picture.put_off else ""
            self._line(
                f"committed {picture.committed}, refused {picture.refused}, errors {picture.errors}, "
                f"waiting {picture.waiting}, {put_off}{picture.half} {picture.under_way}"
            )

    def verdict(self, verdict: Verdict, contrast: Verdict | None) -> None:
        """Prints the results without colours."""
        console = Console(file=self._out, no_color=True, highlight=False, width=100)
        console.print(results(verdict, contrast))


class LiveView(View):
    """A table that changes in place."""

    def __init__(self) -> None:
        super().__init__()
        self._console = Console(file=sys.stdout, highlight=False)
        self._live = Live(console=self._console, auto_refresh=False, transient=False)
        self._events: list[tuple[float, str]] = []
        self._picture = Picture()

    def __enter__(self) -> LiveView:
        self._live.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.__exit__(None, None, None)

    def event(self, text: str) -> None:
        """Adds the event below the table."""
        self._events.append((time.monotonic() - self._began_s, text))
        self._draw()

    def show(self, picture: Picture) -> None:
        """Draws the table again."""
        self._picture = picture
        self._draw()

    def verdict(self, verdict: Verdict, contrast: Verdict | None) -> None:
        """Prints the results below the table."""
        self._console.print(results(verdict, contrast))

    def _draw(self) -> None:
        self._live.update(Panel(Group(*self._parts()), title=self._picture.title or "outlast demo"), refresh=True)

    def _parts(self) -> list[RenderableType]:
        picture = self._picture
        nodes = Table.grid(padding=(0, 2))
        styles = {"leader": "bold green", "follower": "green", "killed": "bold red", "starting": "yellow"}
        for node in picture.nodes:
            nodes.add_row(
                Text(node.name, "bold"), Text(node.state, styles.get(node.state, "")), Text(node.detail, "dim")
            )
        numbers = Table.grid(padding=(0, 3))
        numbers.add_row("committed", "refused", "errors", "waiting", "throttled", f"{picture.half} now", "longest")
        numbers.add_row(
            Text(str(picture.committed), "bold green"),
            Text(str(picture.refused), "yellow"),
            Text(str(picture.errors), "bold red" if picture.errors else "green"),
            str(picture.waiting),
            str(picture.put_off),
            str(picture.under_way),
            f"{picture.longest_s:.2f} s",
        )
        events = Text("\n".join(f"{at_s:6.2f} s  {text}" for at_s, text in self._events[-_EVENTS_SHOWN:]))
        return [nodes, Text(), numbers, Text(), ProgressBar(total=1.0, completed=picture.share), Text(), events]


# ------------------------------------------------------------------------------------------------ the results


def results(verdict: Verdict, contrast: Verdict | None) -> RenderableType:
    """Renders the measurements and checks of both parts, or of the only part."""
    columns = [verdict] if contrast is None else [verdict, contrast]
    protocols = {one.evidence.protocol for one in columns}
    titles = [_title(one, protocols) for one in columns]
    table = Table(show_edge=False, pad_edge=False)
    table.add_column("measurements")
    for title in titles:
        table.add_column(title, justify="right")
    for row in _FAILOVER if protocols == {"2pc"} else _PROTOCOLS:
        if not row.only_if_any or any(row.only_if_any(one) for one in columns):
            table.add_row(row.name, *(row.value(one) for one in columns))
    checks = Table.grid(padding=(0, 1))
    for one, title in zip(columns, titles, strict=True):
        checks.add_row("", Text(f"checks: {title}", "bold"), "")
        for check in one.checks:
            mark = Text("ok  ", "green") if check.ok else Text("FAIL", "bold red")
            checks.add_row(mark, check.name, Text(check.detail, "dim" if check.ok else "red"))
    return Group(Text(), table, Text(), checks)


def _title(one: Verdict, protocols: set[str]) -> str:
    if protocols != {"2pc"}:
        return NAMES[one.evidence.protocol]
    return "three nodes" if one.evidence.nodes > 1 else "one coordinator"


def _each_s(values: Iterable[float | None]) -> str:
    return ", ".join("never" if value is None else f"{value:.2f} s" for value in values) or "-"


def _span(seconds: float) -> str:
    if seconds >= 1.0:
        return f"{seconds:.2f} s"
    return f"{seconds * 1000:.{1 if seconds < 0.01 else 0}f} ms"


def _spans(values_s: Sequence[float], *shares: float) -> str:
    return ", ".join(_span(quantile(values_s, share)) for share in shares)


def _prepared(one: Verdict, protocol: str, otherwise: str) -> str:
    """Formats how long branches were prepared if the run used `protocol`; otherwise returns `otherwise`."""
    return _spans(one.evidence.spans.prepared_s, 0.5, 1.0) if one.evidence.protocol == protocol else otherwise


class _Row(NamedTuple):
    """A row of the table. If `only_if_any` is given, the row appears only if it is true for some column."""

    name: str
    value: Callable[[Verdict], str]
    only_if_any: Callable[[Verdict], object] | None = None


_COMMITTED: Final = _Row("checkouts committed", lambda one: str(one.evidence.count("committed")))
_REFUSED: Final = _Row("refused: out of stock or insufficient funds", lambda one: str(one.evidence.count("aborted")))
_ERRORS: Final = _Row("errors seen by customers", lambda one: str(one.evidence.count(*ERRORS)))
_TURNED_AWAY: Final = _Row("customers turned away: too many waiting", lambda one: str(one.evidence.turned_away))
_KILLS: Final = (
    _Row(
        "transactions blocked at each kill -9",
        lambda one: ", ".join(str(len(crash.blocked)) for crash in one.evidence.crashes),
    ),
    _Row("time until a leader was ready", lambda one: _each_s(crash.back_after_s for crash in one.evidence.crashes)),
    _Row(
        "time until blocked transactions finished",
        lambda one: _each_s(crash.finished_after_s for crash in one.evidence.crashes),
    ),
    _Row(
        "requests throttled: a database was overloaded",
        lambda one: str(one.evidence.retries.put_off),
        lambda one: one.evidence.retries.put_off,
    ),
    _Row(
        "downtime of a killed database or service",
        lambda one: _each_s(outage.back_after_s for outage in one.evidence.outages),
        lambda one: one.evidence.outages,
    ),
    _Row(
        "time until its blocked transactions finished",
        lambda one: _each_s(outage.finished_after_s for outage in one.evidence.outages),
        lambda one: one.evidence.outages,
    ),
)

_FAILOVER: Final = (
    _COMMITTED,
    _REFUSED,
    _Row("in doubt at the end", lambda one: str(one.report.in_doubt)),
    _ERRORS,
    _TURNED_AWAY,
    _Row("longest customer wait", lambda one: f"{quantile(one.evidence.waits_s(), 1.0):.2f} s"),
    *_KILLS,
    _Row("longest time a branch held its locks", lambda one: f"{one.evidence.longest_prepared_s:.2f} s"),
)
"""The rows that compare three nodes with one coordinator."""

_PROTOCOLS: Final = (
    _COMMITTED,
    _REFUSED,
    _ERRORS,
    _TURNED_AWAY,
    _Row("time that locks were held: median, longest", lambda one: _prepared(one, "2pc", "none")),
    _Row(
        "time that reservations were held: median, longest",
        lambda one: _prepared(one, "tcc", "none"),
        lambda one: one.evidence.protocol == "tcc",
    ),
    _Row(
        "partial checkout visible: median, longest",
        lambda one: _spans(one.evidence.spans.in_part_s, 0.5, 1.0),
    ),
    _Row(
        "customer wait: median, p99",
        lambda one: _spans(one.evidence.placed_s or one.evidence.waits_s(), 0.5, 0.99),
    ),
    _Row(
        "until shipped or refused: median, p99",
        lambda one: _spans(one.evidence.waits_s(), 0.5, 0.99),
        lambda one: one.evidence.placed_s,
    ),
    _Row("messages per checkout", lambda one: f"{one.evidence.messages_per_checkout:.1f}"),
    *_KILLS,
)
"""The rows that compare two protocols."""
