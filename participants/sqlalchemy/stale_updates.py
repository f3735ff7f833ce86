"""Notices a session that overwrites a number which another session of the same call has changed.

The sessions of an operation share one connection, so `FOR UPDATE` does not make one of them wait for another. If a
helper's session subtracts a fee, the outer session still has the old balance in memory, and its flush erases the fee.
The sign of that mistake is that two sessions replace the same old value, although no update between them has restored
that value. The check runs no SQL, because a query would be slow, and would run the application's listeners.
"""

from decimal import Decimal
from typing import Final

from sqlalchemy import inspect
from sqlalchemy.orm import Session

from ..calls.running import current_call

_NUMBERS: Final = frozenset({int, float, Decimal})
"""Other values are rarely computed from the value that they replace."""


def overwritten_column(session: Session) -> str | None:
    """Records the updates of a flush, and names an attribute whose earlier update it has erased, if there is one."""
    call, found = current_call.get(), None
    if call is None:
        return None
    for state in map(inspect, session.dirty):
        for name, old in state.committed_state.items():
            # An attribute that was set to a SQL expression has no value now. Its update was based on the stored value.
            new = state.dict.get(name)
            if type(new) not in _NUMBERS or (old is not None and type(old) not in _NUMBERS) or new == old:
                continue
            latest = call.history.note_update((state.key, name), session, new)
            from_same_value = call.history.note_update((state.key, name, old), session, new)
            if latest is None or latest.session is session or latest.new == old:
                continue
            if from_same_value is not None and from_same_value.session is not session:
                found = f"{state.class_.__name__}.{name}"
    return found
