"""Warns if a branch skips an engine's setup, which may select a tenant.

`branch.session()` ignores the engine altogether. An enlisted session runs the engine's listeners only once.
"""

import inspect
import logging
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final
from weakref import WeakSet

from sqlalchemy import Connection, Engine

_log = logging.getLogger(__name__)

_ENGINE_EVENTS: Final = ("engine_connect", "begin", "before_execute", "before_cursor_execute", "after_execute")
_POOL_EVENTS: Final = ("connect", "checkout")
_DATABASE_ARGUMENTS: Final = ("database", "dbname", "db")
_SETTING_ARGUMENTS: Final = ("options", "server_settings", "init_command")
_TENANT_SETTING: Final = re.compile(r"search_path|time_?zone|role\b|\buse\s|(?<!@)@\w|\w\.\w+(?:':|=)", re.IGNORECASE)
"""Matches the choice of a schema, role or time zone, or a custom variable such as `app.tenant` or `@tenant`."""
_HARMLESS_PACKAGES: Final = frozenset(
    {"outlast", "sqlalchemy", "flask_sqlalchemy", "opentelemetry", "sentry_sdk", "ddtrace"}
)

_POSTGRESQL_ADVICE: Final = (
    "To select a tenant, role, schema or time zone, use an after_begin listener on the sessionmaker"
)
_MYSQL_ADVICE: Final = (
    "To select a tenant's database, set schema_translate_map on the engine. To set a variable, run "
    "SELECT value INTO @name in an after_begin listener on the sessionmaker"
)

_examined: Final[WeakSet[Engine]] = WeakSet()
_reported: Final[set[str]] = set()
_reported_unrepeated: Final[set[str]] = set()
_reported_databases: Final[set[tuple[object, object]]] = set()


def report_skipped_setup(bind: Any, connection: Connection) -> None:
    """Logs each setting of a sync or async engine that the branch's `connection` lacks, once. It may be harmless."""
    engine = getattr(bind, "sync_engine", bind)
    # On SQLite, such listeners nearly always set pragmas that the participant sets anyway.
    if not isinstance(engine, Engine) or engine in _examined or engine.dialect.name == "sqlite":
        return
    _examined.add(engine)
    if skipped := sorted(set(_setup_of(engine)) - _reported):
        _reported.update(skipped)
        _log.warning(
            "branch.session() does not use the sessionmaker's engine, and therefore ignores %s. %s",
            " and ".join(skipped),
            _POSTGRESQL_ADVICE if engine.dialect.name == "postgresql" else _MYSQL_ADVICE,
        )
    if shared := sorted(set(_listeners_of(engine.pool.dispatch, *_POOL_EVENTS)) - _reported):
        _reported.update(shared)
        _log.warning(
            "for the sessionmaker's engine, branch.session() runs %s, but only with a stand-in for the driver's "
            "connection. A listener that checks the connection's class may therefore do nothing. See Listeners for all "
            "engines in `outlast help SQLALCHEMY`",
            " and ".join(shared),
        )
    _report_other_database(engine, connection)


def report_unrepeated_listeners(engine: Engine) -> None:
    """Logs, once each, the listeners that an ordinary session would run again when it continues after a commit."""
    listeners = {
        *_listeners_of(engine.dispatch, "engine_connect", "begin"),
        *_listeners_of(engine.pool.dispatch, "checkout"),
    }
    if skipped := sorted(listeners - _reported_unrepeated):
        _reported_unrepeated.update(skipped)
        _log.warning(
            "an enlisted session is being used after session.commit(). A branch keeps its connection, so the engine "
            "has not run %s again. If a listener selects a tenant, the session still uses the tenant that was selected "
            "when the branch began. Use a separate branch for each tenant. This warning is logged only once",
            " or ".join(skipped),
            stack_info=True,
        )


def _report_other_database(engine: Engine, connection: Connection) -> None:
    """Only warns, because tests often run an application's sessionmaker against a database with another name."""
    arguments = _connection_arguments(engine)
    wanted = next((arguments[name] for name in _DATABASE_ARGUMENTS if arguments.get(name)), engine.url.database)
    actual = getattr(connection.connection.driver_connection, "database_name", None)  # SQLite has none
    if not wanted or actual in (None, wanted) or (wanted, actual) in _reported_databases:
        return
    schemas = engine.get_execution_options().get("schema_translate_map") or {}
    if engine.dialect.name != "postgresql" and schemas.get(None) == wanted:  # in MySQL, a schema is a database
        return
    _reported_databases.add((wanted, actual))
    _log.warning(
        "the sessionmaker's engine connects to the database %r, but branch.session() runs in the participant's "
        "database, %r. If each tenant has its own database, run a participant for each of them",
        wanted,
        actual,
    )


def _setup_of(engine: Engine) -> Iterator[str]:
    # Listeners on the classes `Engine` and `Pool` also apply to the branch's own engine.
    yield from _listeners_of(engine.dispatch, *_ENGINE_EVENTS, only_own=True)
    yield from _listeners_of(engine.pool.dispatch, *_POOL_EVENTS, only_own=True)
    yield from _listeners_of(engine.dialect.dispatch, "do_connect")
    arguments = _connection_arguments(engine)
    for name in _SETTING_ARGUMENTS:
        if _TENANT_SETTING.search(str(arguments.get(name, ""))):
            yield f"its connection argument {name!r}"


def _listeners_of(events: Any, *names: str, only_own: bool = False) -> Iterator[str]:
    """Describes the application's listeners for these events. only_own: omits those that the whole class has."""
    for name in names:
        listeners = getattr(events, name)
        for registered in listeners:
            if only_own and registered in listeners.parent_listeners:
                continue
            listener = _unwrapped(registered)
            if str(getattr(listener, "__module__", "")).partition(".")[0] not in _HARMLESS_PACKAGES:
                yield f"its {name} listener {getattr(listener, '__name__', type(listener).__name__)}"


def _connection_arguments(engine: Engine) -> Mapping[str, Any]:
    """The driver's arguments, from the URL and from `connect_args`. SQLAlchemy has no public accessor for them."""
    arguments: Mapping[str, Any] = _closure_of(getattr(engine.pool, "_creator", None)).get("cparams", {})
    return arguments


def _unwrapped(listener: Any) -> Any:
    """The application's function inside the wrappers that SQLAlchemy adds, for example for `named=True`."""
    closure = _closure_of(listener)
    inner = closure.get("orig_fn") or closure.get("fn")
    return listener if inner is None else _unwrapped(inner)


def _closure_of(function: Any) -> Mapping[str, Any]:
    is_sqlalchemys = inspect.isfunction(function) and str(function.__module__).startswith("sqlalchemy.")
    return inspect.getclosurevars(function).nonlocals if is_sqlalchemys else {}
