"""Notices a session that overwrites a number which a nested session has changed.

The sessions of an operation share one connection, so `FOR UPDATE` does not make one of them wait for another. If a
helper's session subtracts a fee, the outer session still has the old balance in memory, and its flush erases the fee.
"""

from decimal import Decimal
from typing import Any

from sqlalchemy import inspect, select
from sqlalchemy.orm import InstanceState, Session

from ..calls.running import current_call


def overwritten_column(session: Session) -> str | None:
    """Names a numeric attribute that the next flush would overwrite, although its row no longer has the loaded value.

    The check costs a query for each changed object, so it runs only after another session was opened within this one.
    """
    call = current_call.get()
    if call is None or next(call.sessions(), session) is session:
        return None
    for state in map(inspect, session.dirty):
        if not (loaded := _replaced_numbers(state)):
            continue
        mapper = state.mapper
        is_this_row = (column == value for column, value in zip(mapper.primary_key, state.identity, strict=True))
        query = select(*(mapper.column_attrs[name].class_attribute for name in loaded)).where(*is_this_row)
        row = session.execute(query).first()
        if row is None:
            continue  # SQLAlchemy reports the missing row
        for (name, value), stored in zip(loaded.items(), row, strict=True):
            if stored != value:
                return f"{state.class_.__name__}.{name}"
    return None


def _replaced_numbers(state: InstanceState[Any]) -> dict[str, Any]:
    """The former values of an object's changed numeric attributes. Other values are rarely computed from them."""
    histories = {name: state.attrs[name].history for name in state.mapper.column_attrs.keys()}  # noqa: SIM118
    return {
        name: history.deleted[0]
        for name, history in histories.items()
        # A SQL expression such as `Account.balance - 1` uses the stored value.
        if history.deleted and all(type(value) in (int, float, Decimal) for value in (*history.deleted, *history.added))
    }
