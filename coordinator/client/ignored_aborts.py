"""Warns if `client.submit(...)` stands alone as a statement, and its transaction aborts.

An abort is a result and not an exception, so such a program continues as if its work had been done.
"""

import dis
import logging
from functools import lru_cache
from inspect import getframeinfo
from itertools import pairwise
from types import CodeType, FrameType
from typing import Final

from .ignored_results import discarding_offset, receiving_frame
from .results import TransactionResult

_log = logging.getLogger(__name__)

_reported: Final[set[tuple[str, int]]] = set()


def check_returned_abort(txn: TransactionResult, caller: FrameType) -> None:
    """Call this before the aborted `txn` is returned to `caller`."""
    receiver = receiving_frame(caller)
    if discarding_offset(receiver) is None:
        return
    call = getframeinfo(receiver, context=0).positions or dis.Positions()
    lines = range(receiver.f_lineno, (call.end_lineno or receiver.f_lineno) + 1)
    if _lines_with_map(receiver.f_code).isdisjoint(lines):
        _report(txn, receiver)


def check_awaited_abort(txn: TransactionResult, caller: FrameType | None) -> None:
    """Like `check_returned_abort`, for a caller that may be awaiting the result. Skips helpers that only return it."""
    while caller is not None and _after_await(caller) == "RETURN_VALUE":
        caller = caller.f_back
    if caller is not None and _after_await(caller) == "POP_TOP":
        _report(txn, caller)


def _report(txn: TransactionResult, frame: FrameType) -> None:
    site = frame.f_code.co_filename, frame.f_lineno
    if site not in _reported:
        _reported.add(site)
        _log.warning(
            "%s:%s ignores the result of submit(), but %s has aborted (%s). Check `txn.committed`, or pass "
            "or_raise=True. This warning is logged only once for that line",
            *site,
            txn.gid,
            txn.reason,
        )


@lru_cache(maxsize=256)
def _lines_with_map(code: CodeType) -> frozenset[int | None]:
    """`results.extend(map(buy, items))` keeps every result, but `map` has no frame that would show this."""
    return frozenset(each.line_number for each in dis.get_instructions(code) if each.argval in ("map", "starmap"))


def _after_await(frame: FrameType) -> str | None:
    """The instruction that receives the result of the frame's `await`, or None if the frame is not awaiting."""
    return next((name for offsets, name in _awaits(frame.f_code) if frame.f_lasti in offsets), None)


@lru_cache(maxsize=256)
def _awaits(code: CodeType) -> list[tuple[range, str]]:
    found, start = [], None
    for last, each in pairwise(dis.get_instructions(code)):
        if last.opname == "GET_AWAITABLE":
            start = last.offset
        elif last.opname == "END_SEND" and start is not None:
            found.append((range(start, each.offset), each.opname))
            start = None
    return found
