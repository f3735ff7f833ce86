"""Notices a session that overwrites a number which another session of the same call has changed.

The sessions of an operation share one connection, so `FOR UPDATE` does not make one of them wait for another. If a
helper's session subtracts a fee, the outer session still has the old balance in memory, and its flush erases the fee.
The sign of that mistake is that two sessions replace the same old value, although no update between them has restored
that value. The check runs no SQL, because a query would be slow, and would run the application's listeners.

The sign can mislead, so it normally causes only an alarm. Sessions that overlap in different threads are refused,
because they race: with connections of their own, row locks would have made them take turns.
"""

import threading
from decimal import Decimal
from typing import Final

from sqlalchemy import inspect
from sqlalchemy.orm import Session

from .session_block import SessionBlock

_NUMBERS: Final = frozenset({int, float, Decimal})
"""Other values are rarely computed from the value that they replace."""

_BY_SESSION: Final = (
    "overwrote {}, which another branch.session() had changed since this session loaded it: use one session for both"
    " changes, or call session.refresh() before the second change"
)
_BY_THREAD: Final = (
    "overwrote {}, which a session in another thread had changed. Row locks do not separate the sessions of a branch:"
    " make both changes in one session, or hold a threading.RLock around each branch.session() block"
)


def report_overwritten_updates(session: Session, block: SessionBlock) -> None:
    """Records the updates of a flush, and reports those that have erased an earlier update."""
    if (call := block.guard.call) is None:
        return
    for state in map(inspect, session.dirty):
        for name, old in state.committed_state.items():
            # An attribute that was set to a SQL expression has no value now. Its update was based on the stored value.
            new = state.dict.get(name)
            if type(new) not in _NUMBERS or (old is not None and type(old) not in _NUMBERS) or new == old:
                continue
            keys = (state.key, name), (state.key, name, old)
            latest, from_same_value = call.history.note_update(keys, session, new)
            if latest is None or latest.session is session or latest.new == old:
                continue
            if from_same_value is None or from_same_value.session is session:
                continue
            column = f"{state.class_.__name__}.{name}"
            if from_same_value.thread != threading.get_ident() and block.guard.began_by(from_same_value.position):
                block.wait(block.note_loss(_BY_THREAD.format(column)))
            else:
                block.wait(block.note_possible_loss(_BY_SESSION.format(column)))
