"""Implements `branch.session()` on SQLite, with SQLAlchemy's dialect for the `sqlite3` module."""

import logging
import sqlite3
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NoReturn

from sqlalchemy import Connection, Engine, create_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from outlast.coordinator.client.coroutines import run_now

from .session_block import NESTED, SessionBlock
from .sqlite_listeners import BEGIN, execute_setup
from .sqlite_locks import LockingCompiler
from .sync_sessions import session_in

if TYPE_CHECKING:
    from ..sqlite.branch import SqliteBranch

_log = logging.getLogger(__name__)

_lent: ContextVar[_Connection] = ContextVar("outlast_lent")
"""The object that the engine receives when it opens a connection."""


@contextmanager
def session_on_sqlite(branch: "SqliteBranch", connection: Any, factory: Any) -> Iterator[Session]:
    """A session on the DB-API connection of `branch`."""
    block = SessionBlock(branch, _Savepoints(branch.savepoints))
    block.wait = partial(_run_alone, branch)
    with (
        _connect(_Connection(connection, block)) as bind,
        session_in(block, bind, factory, lambda _error: None) as session,
    ):
        yield session


def _connect(connection: _Connection) -> Connection:
    """Opens the connection in SQLAlchemy, which runs the application's listeners on the classes `Engine` and `Pool`."""
    token = _lent.set(connection)
    try:
        return _engine().connect()
    finally:
        connection.is_connecting = False
        _lent.reset(token)


def _run_alone[T](branch: "SqliteBranch", step: Coroutine[Any, Any, T]) -> T:
    """Runs a step of a block while other threads wait, so that the write history has the same order as the database."""
    with branch.mutex:
        return run_now(step)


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
    return engine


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
        cursor.execute("" if BEGIN.fullmatch(sql) else sql, parameters)
    else:
        block = context.root_connection.connection.block
        block.wait(block.run_nested(nested[1], nested[2]))


class _Connection:
    """Turns the commits and rollbacks of one session into savepoint operations."""

    def __init__(self, connection: Any, block: SessionBlock) -> None:
        self._connection, self.block = connection, block
        self.close = connection.close
        self.is_connecting = True
        self.autocommit, self.isolation_level = False, ""
        """Listeners change these attributes of `sqlite3` around a PRAGMA. They have no effect here."""

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Listeners often do nothing unless `isinstance(connection, sqlite3.Connection)`."""
        return sqlite3.Connection

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"the SQLite connection of branch.session() has no {name}. If an event listener on the class Engine or Pool"
            " needs it, register that listener on your own engine instead, where Outlast does not run it"
        )

    def cursor(self) -> Any:
        cursor = self._connection.cursor()
        if self.is_connecting or self.block.is_closed:
            cursor.execute, cursor.executescript = partial(execute_setup, cursor.execute), self.executescript
        return cursor

    def execute(self, sql: str, parameters: Any = ()) -> Any:
        return self.cursor().execute("" if BEGIN.fullmatch(sql) else sql, parameters)

    def executescript(self, script: str) -> None:
        """For the pragmas of a listener."""
        statement = ""
        for part in script.split(";"):
            statement += f"{part};"
            if sqlite3.complete_statement(statement):
                self.execute(statement)
                statement = ""
        self.execute(statement)

    def create_function(self, name: str, count: int, function: Callable[..., Any], **options: Any) -> None:
        if name != "floor":  # built into this SQLite, and the dialect's version would change it for other operations
            self._connection.create_function(name, count, function, **options)

    def commit(self) -> None:
        self.block.wait(self.block.commit())

    def rollback(self) -> None:
        self.block.wait(self.block.rollback())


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

    async def create_implicit(self, start: Any, *, has_writes: bool) -> None:
        """Only async sessions need this, and SQLite has none."""

    async def undo_queries(self, savepoint: Any) -> None:
        """A query cannot write on SQLite."""
