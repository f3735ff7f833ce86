"""Implements `branch.session()` on SQLite, with SQLAlchemy's dialect for the `sqlite3` module."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any

from sqlalchemy import Engine, ExceptionContext, create_engine, event
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from outlast.coordinator.client.coroutines import run_now

from ..calls.overlaps import note_rejection
from ..calls.running import call_of
from .session_block import NESTED, SessionBlock
from .sqlite_locks import LockingCompiler
from .sync_sessions import session_in

_log = logging.getLogger(__name__)

_lent: ContextVar[_Connection] = ContextVar("outlast_lent")
"""The object that the engine receives when it opens a connection."""


@contextmanager
def session_on_sqlite(branch: object, connection: Any, savepoints: Any, factory: Any) -> Iterator[Session]:
    """A session on the DB-API connection of a `SqliteBranch`, which has these savepoints."""
    block = SessionBlock(branch, _Savepoints(savepoints))
    block.wait = run_now
    token = _lent.set(_Connection(branch, connection, block))
    try:
        with _engine().connect() as bind, session_in(block, bind, factory, lambda _error: None) as session:
            yield session
    finally:
        _lent.reset(token)


@cache
def _engine() -> Engine:
    engine = create_engine("sqlite://", creator=_lent.get, poolclass=NullPool, pool_reset_on_return=None)
    # An operation cannot run the PRAGMA that the dialect uses, and has the database to itself in any case.
    vars(engine.dialect).update(
        get_isolation_level=lambda _connection: "SERIALIZABLE",
        set_isolation_level=_check_isolation,
        reset_isolation_level=lambda _connection: None,
        do_execute=_execute,
        statement_compiler=LockingCompiler,
    )
    event.listen(engine, "handle_error", _note_error)
    return engine


def _note_error(context: ExceptionContext) -> None:
    """Sees an overlap with another thread even if the function catches the error inside the block."""
    if (connection := _lent.get(None)) is not None:
        note_rejection(call_of(connection.branch), context.original_exception)


def _check_isolation(_connection: object, wanted: str) -> None:
    if wanted == "AUTOCOMMIT":
        raise ValueError("branch.session() cannot use AUTOCOMMIT: its work commits or aborts with the branch")
    if wanted == "SERIALIZABLE":
        _warn_of_write_skew()


@cache
def _warn_of_write_skew() -> None:
    """Not an error, because this is SQLite's default level, and a saga step does provide it."""
    _log.warning(
        "a branch.session() asks for SERIALIZABLE, but a two-phase commit on SQLite does not protect the rows that it "
        "only reads: they can change before the branch commits. Lock them with with_for_update(). This warning is "
        "logged only once; to turn it off, remove the isolation_level option"
    )


def _execute(cursor: Any, sql: str, parameters: Any, context: Any = None) -> None:
    if (nested := NESTED.fullmatch(sql)) is None:
        cursor.execute(sql, parameters)
    else:
        run_now(context.root_connection.connection.block.run_nested(nested[1], nested[2]))


class _Connection:
    """Turns the commits and rollbacks of one session into savepoint operations."""

    def __init__(self, branch: object, connection: Any, block: SessionBlock) -> None:
        self.branch, self._connection, self.block = branch, connection, block
        self.cursor, self.close = connection.cursor, connection.close

    def create_function(self, name: str, count: int, function: Callable[..., Any], **options: Any) -> None:
        if name != "floor":  # built into this SQLite, and the dialect's version would change it for other operations
            self._connection.create_function(name, count, function, **options)

    def commit(self) -> None:
        run_now(self.block.commit())

    def rollback(self) -> None:
        run_now(self.block.rollback())


class _Savepoints:
    """The branch's savepoints behind the coroutines that `SessionBlock` expects. None of them suspends."""

    def __init__(self, savepoints: Any) -> None:
        self._savepoints, self.forget = savepoints, savepoints.forget

    async def create(self) -> Any:
        return self._savepoints.create()

    async def release(self, savepoint: Any) -> None:
        self._savepoints.release(savepoint)

    async def roll_back(self, savepoint: Any) -> None:
        self._savepoints.roll_back(savepoint)

    async def undo_queries(self, savepoint: Any) -> None:
        """A query cannot write on SQLite."""
