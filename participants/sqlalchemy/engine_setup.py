"""Warns if a sessionmaker's engine configures its connections, because `branch.session()` does not use that engine."""

import inspect
import logging
from collections.abc import Iterator, Mapping
from typing import Any, Final
from weakref import WeakSet

from sqlalchemy import Engine

_log = logging.getLogger(__name__)

_ENGINE_EVENTS: Final = ("engine_connect", "begin", "before_execute", "before_cursor_execute")
_POOL_EVENTS: Final = ("connect", "checkout")
_SETTING_ARGUMENTS: Final = ("options", "server_settings", "init_command")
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
            "branch.session() does not use the sessionmaker's engine, and therefore ignores %s. If you select a "
            "tenant, role or schema there, do that in an after_begin listener of the sessionmaker instead",
            " and ".join(skipped),
        )


def _setup_of(engine: Engine) -> Iterator[str]:
    for events, names in ((engine.dispatch, _ENGINE_EVENTS), (engine.pool.dispatch, _POOL_EVENTS)):
        for name in names:
            for registered in getattr(events, name):
                listener = _closure_of(registered).get("orig_fn", registered)  # SQLAlchemy wraps some listeners
                if str(getattr(listener, "__module__", "")).partition(".")[0] not in _HARMLESS_PACKAGES:
                    yield f"its {name} listener {getattr(listener, '__name__', type(listener).__name__)}"
    # SQLAlchemy has no public accessor for `connect_args`.
    arguments = _closure_of(getattr(engine.pool, "_creator", None)).get("cparams", ())
    yield from (f"its connection argument {name!r}" for name in _SETTING_ARGUMENTS if name in arguments)


def _closure_of(function: Any) -> Mapping[str, Any]:
    is_sqlalchemys = inspect.isfunction(function) and str(function.__module__).startswith("sqlalchemy.")
    return inspect.getclosurevars(function).nonlocals if is_sqlalchemys else {}
