"""Detects the database driver of a pool or connection, and loads the adapter that runs a branch on it.

This is the only module in `coordinator` that imports from `participants`. The adapters live there because they must use
the names and markers by which a participant's server finds a branch. An adapter is imported only when its driver is
enlisted, so the client depends on no driver, and applications have no registration step to forget.
"""

from types import ModuleType
from typing import Any, Final

_OF_SQLALCHEMY: Final = {"AsyncEngine", "AsyncSession", "async_scoped_session", "async_sessionmaker"}
_MYSQL_MODULES: Final = {"MySQLdb", "pymysql"}


def source_of(pool: Any, **options: Any) -> Any:
    """An `Enlistable` around a pool, connection, engine or session. Raises TypeError for anything else."""
    kinds = type(pool).__mro__
    drivers = {kind.__module__.partition(".")[0] for kind in kinds}
    if "asyncpg" in drivers:
        from outlast.participants.postgres.application import Postgres

        return Postgres(pool, **options)
    if "asyncmy" in drivers:
        from outlast.participants.mariadb.application import MariaDb

        return MariaDb(pool, **options)
    if _OF_SQLALCHEMY & {kind.__name__ for kind in kinds}:
        from outlast.participants.sqlalchemy.application import SqlAlchemy

        return SqlAlchemy(pool, source_of, **options)
    raise TypeError(
        f"{type(pool).__module__}.{type(pool).__qualname__} cannot be enlisted: pass a pool or connection from asyncpg "
        "or asyncmy, an async SQLAlchemy engine, session or sessionmaker for one of these drivers, or an object with "
        "`outlast_begin`. A SQLAlchemy URL must name the driver, as in postgresql+asyncpg://. For synchronous "
        "connections, use SyncClient.transaction()"
    )


def watch_transaction(transaction: object) -> Any:
    """Start a `TransactionWatch`, which notices a missing `await` on a function that would have enlisted a branch."""
    from outlast.participants.calls.enlisted_statements import TransactionWatch

    watch = TransactionWatch()
    watch.start(None, transaction)
    return watch


def sync_work_on(source: Any, schema: str, isolation: str | None = None) -> Any:
    """Create a branch on a synchronous connection. Raises TypeError if the connection is not supported."""
    drivers = {kind.__module__.partition(".")[0] for kind in type(source).__mro__}
    what = f"{type(source).__module__}.{type(source).__qualname__}"
    vendor = getattr(source, "vendor", None)
    if vendor == "postgresql":
        return _postgres().DjangoBranch(source, schema, isolation)
    if vendor == "mysql" and source.Database.__name__ in _MYSQL_MODULES:
        return _mariadb().DjangoBranch(source, schema, isolation)
    if drivers & {"psycopg", "psycopg_pool"} and not hasattr(source, "__aenter__"):
        return _postgres().SyncPostgres(source, schema, isolation)
    if drivers & _MYSQL_MODULES and hasattr(source, "cursor"):
        return _mariadb().SyncMariaDb(source, schema, isolation)
    if "sqlalchemy" in drivers:
        from outlast.participants.sqlalchemy.joined import joined_session_of

        joined = joined_session_of(source)
        if joined is not None and joined.engine.driver == "psycopg" and not joined.engine.dialect.is_async:
            return _postgres().SessionBranch(joined, schema, isolation)
        if joined is not None and joined.engine.driver in ("mysqldb", "pymysql"):
            return _mariadb().SessionBranch(joined, schema, isolation)
        if joined is not None:
            what += f" with the driver {joined.engine.driver}"
    raise TypeError(
        f"{what} cannot be enlisted by SyncClient: pass "
        "a Django connection to PostgreSQL, MariaDB or MySQL; a psycopg 3 connection or pool; a mysqlclient or PyMySQL "
        "connection; or a SQLAlchemy engine, session or sessionmaker for one of these drivers. Use `Client` for async "
        "connections. For other databases, write operations (`outlast help PARTICIPANTS`)"
    )


def _postgres() -> ModuleType:
    import outlast.participants.postgres.sync_application as adapter

    return adapter


def _mariadb() -> ModuleType:
    import outlast.participants.mariadb.sync_application as adapter

    return adapter
