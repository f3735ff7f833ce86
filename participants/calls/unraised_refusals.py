"""Notices a forgotten `raise`: a statement that only creates a `Refuse`, after which the function simply continues."""

import dis
import sys
from collections import ChainMap
from collections.abc import Callable
from contextvars import ContextVar, Token
from functools import lru_cache
from types import CodeType, FrameType
from typing import Final

from outlast.coordinator.client.ignored_results import discarding_offset, when_discarded

NOT_RAISED: Final = "created a Refuse without raising it, and kept running: write `raise Refuse(...)`"


class UnraisedRefusals:
    """A context manager that calls `report` whenever code in its block has forgotten a `raise`."""

    __slots__ = ("_report", "_suspect", "_token")
    _token: Token[UnraisedRefusals | None]

    def __init__(self, report: Callable[[], object]) -> None:
        self._report: Callable[[], object] | None = report
        self._suspect: object = None

    def __enter__(self) -> None:
        self._token = _current.set(self)

    def __exit__(self, *_details: object) -> None:
        self._report = self._suspect = None  # a task that outlives the block still has its context
        _current.reset(self._token)

    def suspect(self, refusal: Exception, code: CodeType, offset: int) -> None:
        """Reports `refusal` if the instruction at `offset`, which discards a call's result, destroys it."""
        self._suspect = when_discarded(refusal, code, offset, self._discarded)

    def _discarded(self) -> None:
        if self._report is not None:
            self._report()


_current: Final[ContextVar[UnraisedRefusals | None]] = ContextVar("outlast_unraised_refusals", default=None)


def watch_new_refusal(refusal: Exception) -> None:
    """Called by the constructor of `Refuse`."""
    if (watcher := _current.get()) is None:
        return
    frame: FrameType | None = sys._getframe(2)  # noqa: SLF001  # the documented name
    while frame is not None and _initializes(frame, refusal):
        frame = frame.f_back
    if frame is None or (offset := discarding_offset(frame)) is None:
        return
    # A built-in function can create and return a refusal too, as in a test of `pickle.loads(pickle.dumps(error))`.
    if _line_mentions(frame, type(refusal)):
        watcher.suspect(refusal, frame.f_code, offset)


def _line_mentions(frame: FrameType, kind: type) -> bool:
    """Whether the line that `frame` is running refers to the class, by its own name or by an alias."""
    names = _names_on_line(frame.f_code, frame.f_lineno)
    if kind.__name__ in names:
        return True
    variables = ChainMap(frame.f_locals, frame.f_globals)
    return any(variables.get(name) is kind for name in names)


@lru_cache(maxsize=256)
def _names_on_line(code: CodeType, line: int) -> frozenset[str]:
    on_line = (each for each in dis.get_instructions(code) if each.positions and each.positions.lineno == line)
    return frozenset(each.argval for each in on_line if each.opname.startswith("LOAD") and isinstance(each.argval, str))


def _initializes(frame: FrameType, refusal: Exception) -> bool:
    """Whether `frame` runs the constructor of a subclass, whose `super().__init__(reason)` is a statement too."""
    code = frame.f_code
    is_constructor = code.co_name in ("__init__", "__post_init__") and code.co_argcount > 0
    return is_constructor and frame.f_locals.get(code.co_varnames[0]) is refusal
