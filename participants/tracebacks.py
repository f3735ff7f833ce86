"""Keeps the retries of failing work from filling the log with the same traceback.

A backlog of events for a broken handler is retried for as long as the handler stays broken, and one traceback through
an ORM has more than a hundred lines.
"""

import logging
import threading
import time
import traceback
from typing import Final

from .failed_operations import REMEMBERED_LIMIT, is_compensating, summarize
from .manager import BranchId

REPEAT_S: Final = 600.0
"""After this time a traceback is logged again, because the log may have been rotated."""

_logged_s: Final[dict[tuple[BranchId, int], float]] = {}
"""When each traceback was last logged, by branch and fingerprint, oldest first."""
_lock: Final = threading.Lock()


def name_of_work(key: BranchId) -> str:
    """Names the branch for the log, or its compensation if that is running."""
    work = "the compensation of step" if is_compensating(key) else "branch"
    return f"{work} {key.branch} of {key.gid}"


def log_exception(log: logging.Logger, template: str, key: BranchId, error: BaseException) -> None:
    """Logs `error` with its traceback, unless that would be a repetition. `%s` in `template` names the work."""
    text = template % name_of_work(key)
    if needs_traceback(key, error):
        log.error("%s", text, exc_info=error)
    else:
        log.error("%s, with the same traceback as before: %s", text, summarize(error).text(with_message=True))


def needs_traceback(key: BranchId, error: BaseException) -> bool:
    """Whether to log the traceback of `error`: False if the branch has recently failed in the same way."""
    lines = tuple((frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__))
    entry, now_s = (key, hash((summarize(error), lines))), time.monotonic()
    with _lock:
        if entry in _logged_s and now_s - _logged_s[entry] < REPEAT_S:
            return False
        _logged_s.pop(entry, None)
        _logged_s[entry] = now_s
        if len(_logged_s) > REMEMBERED_LIMIT:
            del _logged_s[next(iter(_logged_s))]
    return True
