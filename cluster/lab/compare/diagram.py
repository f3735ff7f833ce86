"""Draws one run as a sequence diagram, with a vertical line for each process and an arrow for each message."""

import textwrap
from collections.abc import Sequence
from typing import Final

from .faults import FAULTS, Fault
from .jobs import Watched
from .picture import CHARACTER, WIDTH, Picture, label, line
from .run import TITLES
from .simulation import CLIENT, DiagramRow
from .transfers import BANKS

_GUTTER: Final = 44
"""The width of the column of timestamps."""
_RIGHT: Final = 20
_TOP: Final = 22
_MESSAGE: Final = 25
_TEXT: Final = 17
_MOST: Final = 60
"""The maximum number of steps to draw. Later steps appear only in the text."""
_PAUSE_S: Final = 0.05
"""A step that follows a longer pause than this gets a timestamp."""


def diagram(run: Watched) -> Picture:
    """Draws the transfer that the fault hits. Repeated steps are drawn once."""
    first: dict[DiagramRow, DiagramRow] = {}
    for step in run.steps:
        first.setdefault(step._replace(at_s=0.0), step)
    steps = [*first.values()]
    places = _places(steps)
    shapes: list[str] = []
    y, last_s = float(_TOP), steps[0].at_s if steps else 0.0
    for step in steps[:_MOST]:
        if step.at_s - last_s > _PAUSE_S or (step.who is None and step.at_s == 0):
            shapes.append(label(_GUTTER - 3, y + 17, f"{step.at_s:.1f} s", "small", "end"))
            last_s = step.at_s
        drawn, high = _step(step, places, y)
        shapes += drawn
        y += high
    if len(steps) > _MOST:
        shapes.append(label(WIDTH / 2, y + 14, "and so on", "small over", "middle"))
        y += _TEXT
    lives = [line("life", x, _TOP, x, y + 4) for x in places.values()]
    names = [label(x, 14, name, "name", "middle") for name, x in places.items()]
    fault = Fault(run.fault)
    title = f"{TITLES[run.protocol]}: {FAULTS[fault].title}"
    about = f"{beginning(run)} {ending(run)} The list below gives the same events as text."
    return Picture(f"diagram-{run.fault}", title, about, y + 10, [*lives, *names, *shapes])


def beginning(run: Watched) -> str:
    """Describes the fault in a sentence."""
    what = FAULTS[Fault(run.fault)].told(run.protocol)
    return f"{what[0].upper()}{what[1:]}."


def ending(run: Watched) -> str:
    """Describes the outcome in a sentence."""
    return "In the end all banks agree." if run.split is None else f"Atomicity is violated: {run.split}."


def _places(steps: Sequence[DiagramRow]) -> dict[str, float]:
    """Returns the x coordinate of each process's line: first the coordinators, then the banks."""
    seen = {name for step in steps for name in (step.who, step.to) if name not in (None, CLIENT)}
    names = [*sorted(name for name in seen if name and name not in BANKS), *(bank for bank in BANKS if bank in seen)]
    left, right = _GUTTER + 30, WIDTH - _RIGHT
    wide = (right - left) / max(1, len(names) - 1)
    return {name: left + number * wide for number, name in enumerate(names)}


def _step(step: DiagramRow, places: dict[str, float], y: float) -> tuple[list[str], float]:
    """Returns the shapes that draw one step, and their height."""
    if step.who in places and step.to in places:
        return _message(step, places[step.who], places[step.to], y), _MESSAGE
    is_fault = step.who is None
    lines = textwrap.wrap(step.what, int((WIDTH - _GUTTER - 8) / CHARACTER))
    sort = "bad" if is_fault else "name over" if step.who != CLIENT else "over"
    middle = places.get(step.who or "", (WIDTH + _GUTTER) / 2)
    shapes, high = [], _TEXT * len(lines) + 6.0
    if is_fault:
        shapes.append(
            f"<rect class='lane' x='{_GUTTER}' y='{y + 3:.1f}' width='{WIDTH - _GUTTER}' height='{high - 3:g}'/>"
        )
    for number, words in enumerate(lines):
        half = len(words) * CHARACTER / 2
        x = min(max(middle, _GUTTER + half), WIDTH - half)
        shapes.append(label(x, y + 16 + _TEXT * number, words, sort, "middle"))
    return shapes, high


def _message(step: DiagramRow, x: float, to_x: float, y: float) -> list[str]:
    at, ahead = y + _MESSAGE - 4, 1 if to_x > x else -1
    words = step.what if step.arrives else f"{step.what}, lost"
    half = len(words) * CHARACTER / 2
    middle = min(max((x + to_x) / 2, _GUTTER + half), WIDTH - half)
    text = label(middle, at - 5, words, "over" if step.arrives else "bad over", "middle")
    if not step.arrives:
        end = x + (to_x - x) * 0.8
        cross = f"<path class='message' d='M{end - 4:.1f} {at - 4:.1f}l8 8m0 -8l-8 8'/>"
        return [line("lost", x, at, end, at), cross, text]
    head = f"<path class='head' d='M{to_x:.1f} {at:.1f}l{-7 * ahead} -4v8z'/>"
    return [line("message", x, at, to_x, at), head, text]
