"""Adds an event listener to a single connection, on every supported version of SQLAlchemy."""

from collections.abc import Callable
from typing import Any

from sqlalchemy import Connection, event
from sqlalchemy.exc import InvalidRequestError


def listen_on(connection: Connection, name: str, listener: Callable[..., None]) -> None:
    """Like `event.listen`, which older 2.0 releases reject if the engine comes from `execution_options()`."""
    try:
        event.listen(connection, name, listener)
    except InvalidRequestError:
        # Those releases do not recognize a dispatcher whose parent has a parent of its own, so hide the grandparent.
        dispatch: Any = connection.dispatch
        getattr(dispatch, name)  # links this event to all inherited listeners first
        parent, dispatch.parent = dispatch.parent, dispatch.parent.local
        try:
            event.listen(connection, name, listener)
        finally:
            dispatch.parent = parent
