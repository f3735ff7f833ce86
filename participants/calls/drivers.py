"""Reports the statements that an application sends through a database driver's own connections.

A driver is watched only once the application has imported it. This module wraps classes that are written in Python,
and `extension_drivers` covers the C classes of psycopg2 and `sqlite3`.
"""

import sys
from collections.abc import Callable
from functools import partial, wraps
from inspect import getattr_static, iscoroutinefunction
from typing import Any, Final
from weakref import WeakSet

from .patching import Method, wrap_method

Observer = Callable[[str, object], None]
"""Takes the name of a library, and the statement that it is about to run."""

_SQL_PARAMETERS: Final = ("query", "sql", "command", "statement", "sql_script")

_COPIES: Final = frozenset({"copy_from", "copy_records_to_table", "copy_to_table"})
"""Methods that take the name of a table instead of a statement."""

PSYCOPG2_METHODS: Final = ("copy_expert", "copy_from", "execute", "executemany")

_unwatched: Final[dict[tuple[str, str], tuple[str, ...]]] = {
    ("aiomysql", "Connection"): ("query",),
    ("aiosqlite", "Connection"): ("execute", "execute_fetchall", "execute_insert", "executemany", "executescript"),
    ("aiosqlite", "Cursor"): ("execute", "executemany", "executescript"),
    ("asyncmy", "Connection"): ("prepare", "query"),
    ("asyncpg", "Connection"): (
        "cursor",
        "execute",
        "executemany",
        "fetch",
        "fetchmany",
        "fetchrow",
        "fetchval",
        "copy_records_to_table",
        "copy_to_table",
    ),
    ("asyncpg.prepared_stmt", "PreparedStatement"): (
        "cursor",
        "executemany",
        "fetch",
        "fetchmany",
        "fetchrow",
        "fetchval",
    ),
    ("MySQLdb.connections", "Connection"): ("query",),
    ("peewee", "Database"): ("execute_sql",),
    ("psycopg", "AsyncCursor"): ("copy", "execute", "executemany", "stream"),
    ("psycopg", "Cursor"): ("copy", "execute", "executemany", "stream"),
    ("psycopg2.extras", "DictCursor"): PSYCOPG2_METHODS,
    ("psycopg2.extras", "LoggingCursor"): PSYCOPG2_METHODS,
    ("psycopg2.extras", "NamedTupleCursor"): PSYCOPG2_METHODS,
    ("psycopg2.extras", "RealDictCursor"): PSYCOPG2_METHODS,
    ("pymysql.connections", "Connection"): ("query",),
}
"""The methods that send a statement, by module and class."""

_own: Final[WeakSet[object]] = WeakSet()


def mark_as_own(connection: object) -> None:
    """Exempts a connection that Outlast has opened, and on which branches run."""
    _own.add(connection)


def watch_drivers(observe: Observer) -> bool:
    """Starts to watch the drivers that were imported since the last call. Returns whether there were any."""
    found = False
    for (module, name), methods in list(_unwatched.items()):
        owner = getattr(sys.modules.get(module), name, None)
        if not isinstance(owner, type):
            continue
        # A test's patch would take the wrapper with it when it ends, so wait until then.
        if any(_is_mock(getattr_static(owner, method, None)) for method in methods):
            continue
        found = True
        for method in _unwatched.pop((module, name), ()):  # another thread may have been faster
            if hasattr(owner, method):  # older versions lack some
                wrap_method(owner, method, partial(observed, module, method, observe))
    return found


def _is_mock(method: object) -> bool:
    return hasattr(method, "assert_called")


def observed(module: str, name: str, observe: Observer, method: Method) -> Method:
    """Wraps the method `name` of a class in `module`, so that `observe` sees each statement before it runs."""
    library, is_statement = module.partition(".")[0], module == "asyncpg.prepared_stmt"

    def report(owner: Any, arguments: tuple[Any, ...], options: dict[str, Any]) -> None:
        if (owner._connection if is_statement else owner) in _own:  # noqa: SLF001
            return
        if is_statement:
            observe(library, owner.get_query())
        elif name in _COPIES:
            observe(library, "COPY FROM")
        elif arguments:
            observe(library, arguments[0])
        else:
            observe(library, next((options[each] for each in _SQL_PARAMETERS if each in options), ""))

    @wraps(method)
    def run(self: object, /, *arguments: Any, **options: Any) -> Any:
        report(self, arguments, options)
        return method(self, *arguments, **options)

    @wraps(method)
    async def run_async(self: object, /, *arguments: Any, **options: Any) -> Any:
        report(self, arguments, options)
        return await method(self, *arguments, **options)

    # Tracers and mocks check whether a method is a coroutine function.
    return run_async if iscoroutinefunction(method) else run
