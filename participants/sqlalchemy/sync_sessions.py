"""Implements `branch.session()` for plain functions: an ordinary `Session`, which runs in the function's thread.

On PostgreSQL and MariaDB it uses the same engine and stand-in connections as the async session (see `operations`). Only
the DB-API calls that reach the database are sent to the event loop, so the ORM's own work and the application's hooks
stay in the thread.
"""

from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self

from sqlalchemy import Connection
from sqlalchemy.orm import Session
from sqlalchemy.util import greenlet_spawn

from outlast.coordinator.client.coroutines import run_now

from ..calls.bridge import Bridge
from .factories import make_session, needs_final_commit
from .scoped import as_current_session
from .session_block import SessionBlock

if TYPE_CHECKING:
    from .operations import AsyncmyConnection, AsyncpgConnection


_REACH_THE_DATABASE: Final = frozenset({"commit", "execute", "executemany", "rollback"})
_PSYCOPG_COPIES: Final = frozenset({"copy", "copy_expert", "copy_from", "copy_to"})


@contextmanager
def session_through(
    bridge: Bridge, connection: "AsyncpgConnection | AsyncmyConnection", factory: Any
) -> Iterator[Session]:
    """A session on the connection of an async branch."""
    from .operations import AsyncpgConnection, connect  # needs greenlet, which SQLite does not

    if isinstance(connection, AsyncpgConnection):
        connection.imitates_psycopg = True
    block = connection.block
    bind = bridge.run(lambda: connect(connection).start()).sync_connection
    assert bind is not None, "it has been started"
    pooled: Any = bind.connection
    adapted = pooled.dbapi_connection
    pooled.dbapi_connection = _Bridged(adapted, bridge, block)
    block.wait = partial(_wait, bridge)
    try:
        with session_in(block, bind, factory, connection.failed) as session:
            yield session
    finally:
        block.close()
        run_now(greenlet_spawn(bind.close))


@contextmanager
def session_in(
    block: SessionBlock, bind: Connection, factory: Any, failed: Callable[[BaseException], None]
) -> Iterator[Session]:
    """A session whose transactions are the savepoints of `block`. failed: is told of an exception that ends it."""
    session = make_session(factory, bind, block)
    with as_current_session(factory, session):
        block.wait(block.begin())
        try:
            yield session
            block.leave()
            session.expire_on_commit = False  # the objects stay readable after the block
            if needs_final_commit(session):
                session.commit()
            else:
                block.wait(block.commit())
        except BaseException as error:
            block.leave()
            failed(error)
            session.abandon()
            block.wait(block.undo())
            raise
        finally:
            block.close()
            session.close()


def _wait[T](bridge: Bridge, coroutine: Coroutine[Any, Any, T]) -> T:
    begun = False

    def begin() -> Coroutine[Any, Any, T]:
        nonlocal begun
        begun = True
        return coroutine

    try:
        return bridge.run(begin)
    finally:
        if not begun:  # the call is over
            coroutine.close()


class _Bridged:
    """SQLAlchemy's DB-API adapter for an async connection or cursor. Its methods must be called in a greenlet."""

    def __init__(self, target: Any, bridge: Bridge, block: SessionBlock) -> None:
        vars(self).update(_target=target, _bridge=bridge, _block=block)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        if name in _REACH_THE_DATABASE:
            return partial(self._on_loop, name, found)
        if name == "cursor":
            return lambda: _BridgedCursor(run_now(greenlet_spawn(found)), self._bridge, self._block)
        return found

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._target, name, value)

    def _on_loop(self, name: str, method: Callable[..., Any], /, *arguments: Any) -> Any:
        if name == "rollback" and self._block.is_closed:
            return None  # closing must also work after the deadline
        return self._bridge.run(lambda: greenlet_spawn(method, *arguments))


class _BridgedCursor(_Bridged):
    """Code that uses a cursor directly was probably written for psycopg, whose cursors are context managers."""

    def __getattr__(self, name: str) -> Any:
        if name in _PSYCOPG_COPIES:
            raise AttributeError(
                f"a cursor in branch.session() has no {name}(), because its driver is not psycopg. For COPY on "
                "PostgreSQL, use branch.connection.copy_records_to_table()"
            )
        return super().__getattr__(name)

    def _on_loop(self, name: str, method: Callable[..., Any], /, *arguments: Any) -> Any:
        vars(self).pop("rowcount", None)
        result = super()._on_loop(name, method, *arguments)
        if name == "executemany" and result is not None:
            vars(self)["rowcount"] = result  # SQLAlchemy's cursor for asyncpg returns the count, but does not store it
        return result

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
