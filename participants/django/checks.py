"""Django system checks for the setting `OUTLAST`, and for the databases of its services."""

import sqlite3
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from ..postgres.names import PREFIX
from ..prepared.database import Misconfigured
from ..server.access import place_to_listen
from ..settings import SettingsError
from .config import ServiceConfig, cluster_config, service_configs

_FEWEST_NODES: Final = 3

_OVERDUE_AFTER_S: Final = 5
"""A running service normally ends a prepared branch within milliseconds."""

_WAL_RESET_FIXED_IN: Final = (3, 51, 3)
_WAL_RESET_BACKPORTS: Final = {(3, 44): 6, (3, 50): 7}
"""For each older series of SQLite that has received the fix, the first patch release with it."""


def check_setting(**_options: Any) -> list[Any]:
    """Checks everything that needs no connection."""
    try:
        cluster, configs = cluster_config(), service_configs()
    except ImproperlyConfigured as error:
        return [checks.Error(str(error), id="outlast.E001")]
    found = []
    files: dict[str, str] = {}
    for config in configs:
        service = config.service
        if connections[service.using].vendor == "sqlite" and connections[service.using].is_in_memory_db():
            continue  # the default for tests, most of which need no participant; serving it fails with a clear error
        try:
            place_to_listen(config.options.get("HOST", "127.0.0.1"), config.server_settings(cluster))
            config.manager()
        except (ImproperlyConfigured, Misconfigured, SettingsError) as error:
            found.append(checks.Error(str(error), obj=service.name, id="outlast.E002"))
            continue
        if connections[service.using].vendor == "sqlite":
            first = files.setdefault(service.dsn(), service.name)
            if first != service.name:
                found.append(
                    checks.Error(
                        f"the service {first} already uses this SQLite file, which only one service can open",
                        hint="Register all operations of this database with one Service, or use PostgreSQL or MySQL.",
                        obj=service.name,
                        id="outlast.E003",
                    )
                )
    return found


def check_databases(databases: Collection[str] | None = None, **_options: Any) -> list[Any]:
    """Checks the servers' settings. Django passes `databases` only for `migrate`, `test` and `check --database`."""
    try:
        configs = {config.service.using: config for config in service_configs()}
    except ImproperlyConfigured:
        return []  # `check_setting` reports it
    return [found for alias in databases or () if alias in configs for found in _check_server(configs[alias])]


def _check_server(config: ServiceConfig) -> Iterator[Any]:
    connection = connections[config.service.using]
    if connection.vendor == "postgresql":
        slots, fsync = _row(connection, "SELECT current_setting('max_prepared_transactions'), current_setting('fsync')")
        if int(slots) == 0:
            yield checks.Warning(
                "max_prepared_transactions is 0, so this database can run sagas and events, but no two-phase commit",
                hint="As a superuser, run ALTER SYSTEM SET max_prepared_transactions = 200; and restart PostgreSQL.",
                obj=connection.alias,
                id="outlast.W001",
            )
        yield from _check_prepared(connection)
        fixes = ["ALTER SYSTEM SET fsync = on"] if fsync == "off" else []
    elif connection.vendor == "mysql":
        flush, log_bin, sync = _row(connection, "SELECT @@innodb_flush_log_at_trx_commit, @@log_bin, @@sync_binlog")
        fixes = [] if int(flush) in (1, 3) else ["SET GLOBAL innodb_flush_log_at_trx_commit = 1"]
        fixes += ["SET GLOBAL sync_binlog = 1"] if int(log_bin) and int(sync) != 1 else []
    else:
        return
    if fixes and not config.options.get("ACCEPT_UNSAFE"):
        yield checks.Warning(
            "this server can lose commits in a crash, so its services start only in tests",
            hint=f"Run {'; '.join(fixes)}. For a development server, you can set OUTLAST['ACCEPT_UNSAFE'] instead.",
            obj=connection.alias,
            id="outlast.W002",
        )


def _check_prepared(connection: Any) -> Iterator[Any]:
    """On PostgreSQL, a migration waits silently and without a time limit for the locks of a prepared branch."""
    (overdue,) = _row(
        connection,
        "SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database() AND starts_with(gid, %s)"
        " AND prepared < now() - make_interval(secs => %s)",
        (PREFIX, _OVERDUE_AFTER_S),
    )
    if overdue:
        yield checks.Warning(
            f"a migration may wait for the locks of branches that have been prepared for more than {_OVERDUE_AFTER_S}"
            f" seconds ({overdue} found)",
            hint="Start 'python manage.py outlast_serve' if it is not running. It commits or rolls back the branches.",
            obj=connection.alias,
            id="outlast.W005",
        )


def _row(connection: Any, query: str, parameters: Sequence[object] | None = None) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(query, parameters)
        return cursor.fetchone()


def check_deployment(**_options: Any) -> list[Any]:
    """The checks of `check --deploy`."""
    try:
        nodes, configs = cluster_config().nodes, service_configs()
    except ImproperlyConfigured:
        return []  # `check_setting` reports it
    found = []
    if len(nodes) < _FEWEST_NODES:
        found.append(
            checks.Warning(
                f"OUTLAST['NODES'] lists fewer than {_FEWEST_NODES} nodes",
                hint="List all nodes of a replicated cluster, so that the project can start while one of them is down.",
                id="outlast.W003",
            )
        )
    # The participant brings its own SQLite, but views write through Python's, to a file that is now in WAL mode.
    if _has_wal_reset_bug(sqlite3.sqlite_version_info):
        found += [
            checks.Warning(
                f"Python's sqlite3 module uses SQLite {sqlite3.sqlite_version}, which can corrupt this service's"
                " database in rare cases if Django writes to it while the service is running",
                hint="Use a Python that has SQLite 3.51.3 or later, or move the database to PostgreSQL or MySQL."
                " See https://sqlite.org/wal.html#walresetbug.",
                obj=config.service.name,
                id="outlast.W004",
            )
            for config in configs
            if connections[config.service.using].vendor == "sqlite"
        ]
    return found


def _has_wal_reset_bug(version: tuple[int, int, int]) -> bool:
    major, minor, patch = version
    if (major, minor) in _WAL_RESET_BACKPORTS:
        return patch < _WAL_RESET_BACKPORTS[major, minor]
    return version < _WAL_RESET_FIXED_IN
