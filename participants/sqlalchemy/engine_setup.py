"""Warns if a sessionmaker's engine configures its connections, because `branch.session()` does not use that engine."""

import inspect
import logging
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final
from weakref import WeakSet

from sqlalchemy import Engine

_log = logging.getLogger(__name__)

_ENGINE_EVENTS: Final = ("engine_connect", "begin", "before_execute", "before_cursor_execute")
_POOL_EVENTS: Final = ("connect", "checkout")
_SETTING_ARGUMENTS: Final = ("options", "server_settings", "init_command")
_TENANT_SETTING: Final = re.compile(r"search_path|role\b|\buse\s|(?<!@)@\w|\w\.\w+(?:':|=)", re.IGNORECASE)
"""Matches the choice of a schema or role, or a custom variable such as `app.tenant` or `@tenant`."""
_HARMLESS_PACKAGES: Final = frozenset(
    {"outlast", "sqlalchemy", "flask_sqlalchemy", "opentelemetry", "sentry_sdk", "ddtrace"}
)

_examined: Final[WeakSet[Engine]] = WeakSet()
_reported: Final[set[str]] = set()


def report_skipped_setup(bind: Any) -> None:
    """Logs each listener or connection argument of a sync or async engine once. They may be harmless."""
    engine = getattr(bind, "sync_engine", bind)
    # On SQLite, such listeners nearly always set pragmas that the participant sets anyway.
    if not isinstance(engine, Engine) or engine in _examined or engine.dialect.name == "sqlite":
        return
    _examined.add(engine)
    if skipped := sorted(set(_setup_of(engine)) - _reported):
        _reported.update(skipped)
        _log.warning(
            "branch.session() does not use the sessionmaker's engine, and therefore ignores %s. To select a "
            "tenant, role or schema, use an after_begin listener on the sessionmaker",
            " and ".join(skipped),
        )


def _setup_of(engine: Engine) -> Iterator[str]:
    for events, names in ((engine.dispatch, _ENGINE_EVENTS), (engine.pool.dispatch, _POOL_EVENTS)):
        for name in names:
            for registered in getattr(events, name):
                listener = _unwrapped(registered)
                if str(getattr(listener, "__module__", "")).partition(".")[0] not in _HARMLESS_PACKAGES:
                    yield f"its {name} listener {getattr(listener, '__name__', type(listener).__name__)}"
    # SQLAlchemy has no public accessor for `connect_args`.
    arguments = _closure_of(getattr(engine.pool, "_creator", None)).get("cparams", {})
    for name in _SETTING_ARGUMENTS:
        if _TENANT_SETTING.search(str(arguments.get(name, ""))):
            yield f"its connection argument {name!r}"


def _unwrapped(listener: Any) -> Any:
    """The application's function inside the wrappers that SQLAlchemy adds, for example for `named=True`."""
    closure = _closure_of(listener)
    inner = closure.get("orig_fn") or closure.get("fn")
    return listener if inner is None else _unwrapped(inner)


def _closure_of(function: Any) -> Mapping[str, Any]:
    is_sqlalchemys = inspect.isfunction(function) and str(function.__module__).startswith("sqlalchemy.")
    return inspect.getclosurevars(function).nonlocals if is_sqlalchemys else {}
