"""Reports the statements that an application sends through psycopg2 and `sqlite3`.

Their classes are written in C, so their methods cannot be wrapped. Instead, each driver is given subclasses through its
own factory arguments. A factory that the application has chosen is never replaced.
"""

import gc
import os
import sys
from collections.abc import Callable
from functools import wraps
from inspect import unwrap
from types import BuiltinFunctionType, ModuleType
from typing import Any, Final

from .drivers import PSYCOPG2_METHODS, Observer, observed
from .patching import Method, wrap_method

_SQLITE3_METHODS: Final = ("execute", "executemany", "executescript")

_FACTORY_POSITION: Final = 4
"""The index of `factory` among the positional arguments of `sqlite3.connect` that follow the database."""

_unwatched: Final = {"psycopg2": "_connect", "sqlite3": "connect"}
"""The function that opens a connection, by module. `psycopg2.connect` calls `_connect`, however it was imported."""


def watch_extension_drivers(observe: Observer, is_in_call: Callable[[], bool]) -> bool:
    """Starts to watch the drivers that were imported since the last call. Returns whether there were any."""
    found = False
    for name, function in list(_unwatched.items()):
        module = sys.modules.get(name)
        if module is None or not hasattr(module, "connect"):  # another thread may still be importing it
            continue
        if type(unwrap(getattr(module, function))) is not BuiltinFunctionType:  # a test has replaced it for now
            continue
        if _unwatched.pop(name, None) is None:  # another thread was faster
            continue
        found = True
        if name == "psycopg2":
            _watch_psycopg2(module, observe)
        else:
            _watch_sqlite3(module, observe, is_in_call)
    return found


def _subclass(base: Any, library: str, methods: tuple[str, ...], observe: Observer) -> Any:
    """A subclass of `base` that reports the statements given to `methods`, and is otherwise the same."""
    wrappers = {name: observed(library, name, observe, getattr(base, name)) for name in methods}
    return type(base.__name__, (base,), {"__slots__": (), "__module__": base.__module__, **wrappers})


def _watch_psycopg2(psycopg2: ModuleType, observe: Observer) -> None:
    """Sets the default cursor class of every connection, including those that a pool has already opened."""
    plain_connection = psycopg2.extensions.connection
    cursor_class = _subclass(psycopg2.extensions.cursor, "psycopg2", PSYCOPG2_METHODS, observe)

    def watch(connection: Any) -> None:
        # Subclasses such as `DictConnection` use their own cursor class only while `cursor_factory` is unset.
        if type(connection) is plain_connection and connection.cursor_factory is None:
            connection.cursor_factory = cursor_class

    def watching(connect: Method) -> Method:
        @wraps(connect)
        def run(*arguments: Any, **options: Any) -> Any:
            connection = connect(*arguments, **options)
            watch(connection)
            return connection

        return run

    wrap_method(psycopg2, "_connect", watching)
    for each in gc.get_objects():  # psycopg2 keeps no list of its connections
        watch(each)


def _watch_sqlite3(sqlite3: ModuleType, observe: Observer, is_in_call: Callable[[], bool]) -> None:
    """Watches the connections that calls open. The class of a connection that is already open cannot be changed."""
    cursor_class = _subclass(sqlite3.Cursor, "sqlite3", _SQLITE3_METHODS, observe)
    connection_class = _subclass(sqlite3.Connection, "sqlite3", _SQLITE3_METHODS, observe)
    plain_cursor = sqlite3.Connection.cursor
    connection_class.cursor = lambda self, factory=cursor_class: plain_cursor(self, factory)

    def watching(connect: Method) -> Method:
        @wraps(connect)
        def run(database: Any, *arguments: Any, **options: Any) -> Any:
            if is_in_call() and len(arguments) <= _FACTORY_POSITION and not _is_temporary(database):
                options.setdefault("factory", connection_class)
            return connect(database, *arguments, **options)

        return run

    wrap_method(sqlite3, "connect", watching)


def _is_temporary(database: Any) -> bool:
    """Whether SQLite discards this database when its last connection closes, so that no write to it survives."""
    name = os.fsdecode(database)
    return name in ("", ":memory:") or name.startswith("file::memory:") or "mode=memory" in name
