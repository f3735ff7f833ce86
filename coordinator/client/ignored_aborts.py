"""Warns if `client.submit(...)` stands alone as a statement, and its transaction aborts.

An abort is a result and not an exception, so such a program continues as if its work had been done.
"""

import logging
from types import FrameType
from typing import Final

from .results import TransactionResult

_log = logging.getLogger(__name__)

_reported: Final[set[tuple[str, int]]] = set()


def report_ignored_abort(txn: TransactionResult, caller: FrameType) -> None:
    """Call this if `caller` is about to discard the aborted `txn`. Logs once for each line of the application."""
    if not {"map", "starmap"}.isdisjoint(caller.f_code.co_names):
        return  # in `results.extend(map(buy, items))`, the caller discards only the result of `extend`
    site = caller.f_code.co_filename, caller.f_lineno
    if site not in _reported:
        _reported.add(site)
        _log.warning(
            "%s:%s ignores the result of submit(), but %s has aborted (%s). Check `txn.committed`, or pass "
            "or_raise=True. This warning is logged only once for that line",
            *site,
            txn.gid,
            txn.reason,
        )
