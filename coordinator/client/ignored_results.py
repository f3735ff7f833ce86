"""Recognizes a call that stands alone as a statement, such as `send(message)`, from the caller's bytecode."""

import dis
import sys
import weakref
from collections.abc import Callable
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FrameType


def discarding_offset(frame: FrameType) -> int | None:
    """The offset of the instruction that will discard the result of the call that `frame` is making, if any."""
    return _calls_with_ignored_results(frame.f_code).get(frame.f_lasti)


def receiving_frame(frame: FrameType) -> FrameType:
    """The frame that will get the result of the call that `frame` is making. Skips helpers that only return it."""
    while frame.f_back is not None and frame.f_lasti in _tail_calls(frame.f_code):
        frame = frame.f_back
    return frame


def when_discarded(result: object, code: CodeType, offset: int, report: Callable[[], object]) -> object:
    """Calls `report` if the instruction at `offset` destroys `result`, provided that the returned object still exists.

    That distinguishes `Refuse(reason)` from a statement such as `errors.extend(map(Refuse, reasons))`.
    """

    def destroyed(_reference: object) -> None:
        frame = sys._getframe().f_back  # noqa: SLF001  # the documented name
        if frame is not None and frame.f_code is code and frame.f_lasti == offset:
            report()

    return weakref.ref(result, destroyed)


@lru_cache(maxsize=256)
def _calls_with_ignored_results(code: CodeType) -> dict[int, int]:
    pairs, ignored = pairwise(dis.get_instructions(code)), ignored_results(code)
    return {last.offset: each.offset for last, each in pairs if each.offset in ignored}


@lru_cache(maxsize=256)
def _tail_calls(code: CodeType) -> frozenset[int]:
    pairs = pairwise(dis.get_instructions(code))
    return frozenset(
        last.offset for last, each in pairs if each.opname == "RETURN_VALUE" and last.opname.startswith("CALL")
    )


@lru_cache(maxsize=256)
def ignored_results(code: CodeType) -> frozenset[int]:
    """The offsets of the instructions that discard the result of a call."""
    pairs = pairwise(dis.get_instructions(code))
    return frozenset(each.offset for last, each in pairs if each.opname == "POP_TOP" and last.opname.startswith("CALL"))
