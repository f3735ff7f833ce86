"""Reports the statements on the psycopg2 and `sqlite3` connections that a call opens.

The classes of these drivers are written in C, so their methods cannot be wrapped. A psycopg2 connection is created as a
subclass instead, and a `sqlite3` connection gets a trace callback.

Connections that are already open are left alone. The only way to watch one of psycopg2's is to set its
`cursor_factory`, and applications read that attribute to choose their row type.
"""

import os
import sys
from collections.abc import Callable
from functools import partial, update_wrapper, wraps
from types import BuiltinFunctionType, ModuleType
from typing import Any, Final

from .drivers import PSYCOPG2_METHODS, Observer, observed
from .patching import Method, beneath_tracers, wrap_method

_unwatched: Final = {"psycopg2": "_connect", "sqlite3": "connect"}
"""The function that opens a connection, by module. `psycopg2.connect` calls `_connect`, however it was imported."""


def watch_extension_drivers(observe: Observer, is_in_call: Callable[[], bool]) -> bool:
    """Starts to watch the drivers that were imported since the last call. Returns whether there were any."""
    found = False
    for name, function in list(_unwatched.items()):
        module = sys.modules.get(name)
        if module is None or not hasattr(module, "connect"):  # another thread may still be importing it
            continue
        if type(beneath_tracers(getattr(module, function, None))) is not BuiltinFunctionType:  # a test double
            continue
        if _unwatched.pop(name, None) is None:  # another thread was faster
            continue
        found = True
        if name == "psycopg2":
            wrap_method(module, function, partial(_psycopg2_connect, module, observe, is_in_call))
        else:
            wrap_method(module, function, partial(_Sqlite3Connect, module, observe, is_in_call))
    return found


def _psycopg2_connect(
    psycopg2: ModuleType, observe: Observer, is_in_call: Callable[[], bool], connect: Method
) -> Method:
    plain_connection, plain_cursor = psycopg2.extensions.connection, psycopg2.extensions.cursor
    methods = {name: observed("psycopg2", name, observe, getattr(plain_cursor, name)) for name in PSYCOPG2_METHODS}
    cursor_class = _subclass(plain_cursor, methods)

    def cursor(self: Any, name: object = None, cursor_factory: object = None, *arguments: Any, **options: Any) -> Any:
        if cursor_factory is None and self.cursor_factory is None:
            cursor_factory = cursor_class
        return plain_connection.cursor(self, name, cursor_factory, *arguments, **options)

    connection_class = _subclass(plain_connection, {"cursor": cursor})

    @wraps(connect)
    def run(dsn: str, connection_factory: object = None, *arguments: Any, **options: Any) -> Any:
        if connection_factory is None and is_in_call():
            connection_factory = connection_class
        return connect(dsn, connection_factory, *arguments, **options)

    return run


def _subclass(base: type, methods: dict[str, Method]) -> type:
    """Keeps the names of the class and its module, by which some libraries recognize a driver."""
    return type(base.__name__, (base,), {"__slots__": (), "__module__": base.__module__, **methods})


class _Sqlite3Connect:
    """Replaces `sqlite3.connect`. Like the original, and unlike a function, it does not become a method in a class."""

    def __init__(self, sqlite3: ModuleType, observe: Observer, is_in_call: Callable[[], bool], connect: Method) -> None:
        update_wrapper(self, connect)
        self.__module__ = "sqlite3"
        self._connect, self._is_in_call, self._plain_connection = connect, is_in_call, sqlite3.Connection
        self._trace = partial(observe, "sqlite3")

    def __call__(self, database: Any, *arguments: Any, **options: Any) -> Any:
        connection = self._connect(database, *arguments, **options)
        # A subclass may have set a callback of its own. On a connection that threads share, a callback can deadlock: it
        # waits for the GIL while it holds SQLite's mutex.
        if (
            self._is_in_call()
            and type(connection) is self._plain_connection
            and options.get("check_same_thread", True)
            and not _is_temporary(database)
        ):
            connection.set_trace_callback(self._trace)
        return connection

    def __reduce__(self) -> str:
        """Pickles it by name, as a function is."""
        return "connect"


def _is_temporary(database: Any) -> bool:
    """Whether SQLite discards this database when its last connection closes, so that no write to it survives."""
    name = os.fsdecode(database)
    return name in ("", ":memory:") or name.startswith("file::memory:") or "mode=memory" in name
