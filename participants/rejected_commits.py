"""The alarm for an application that catches the error from `commit()` on an enlisted connection.

The work before that call stays in the branch, although the application may take it for failed, and repeat it. The
transaction is not aborted, because a program may suppress the error on purpose, in order to reuse existing code.
"""

import logging

_log = logging.getLogger(__name__)


def report_rejected_commit(gid: str, branch: str) -> None:
    """Call this before such a branch is prepared."""
    _log.error(
        "ALARM: in branch %s of %s, the application called commit() on the enlisted connection, and caught the error. "
        "The work before that call was not undone, and commits with the transaction. If the application has retried "
        "that work, it is applied more than once. Remove the call: the transaction commits when its block ends",
        branch,
        gid,
    )
