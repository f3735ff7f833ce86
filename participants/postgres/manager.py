"""A PostgreSQL database as a resource manager: it runs named operations, and prepares them with PREPARE TRANSACTION.

    operations = Operations()

    @operations.operation
    async def reserve(branch: PostgresBranch, sku: str, quantity: int) -> None:
        if quantity <= 0:
            raise Refuse("invalid_quantity")
        tag = await branch.execute(
            "UPDATE stock SET available = available - $2 WHERE sku = $1 AND available >= $2", sku, quantity
        )
        if tag != "UPDATE 1":
            raise Refuse("out_of_stock")

    manager = PostgresManager("postgresql://shop@db/shop", operations)

`participants.prepared` has the logic shared with MariaDB, and `database` has the statements. `names` builds the names
of branches, also for applications that prepare branches themselves. See docs/POSTGRESQL.md for the rest.

These rules apply to an operation:

- It sees committed data and its own changes. If it needs a row that an unfinished branch has changed, it waits for up
  to `lock_within_s`, and is then refused as `locked`, retryable.
- Its isolation level is the database's default, unless its first statement is `SET TRANSACTION ISOLATION LEVEL ...`.
- It must not end its transaction, or use features that cannot be prepared: temporary tables, LISTEN, NOTIFY, and
  cursors WITH HOLD.
"""

from typing import Final

from ..operations import Operations
from ..prepared.database import Misconfigured, PreparedDatabase, Unfit
from ..prepared.manager import PreparedManager
from ..prepared.settings import PreparedSettings
from ..settings import settings_or_default
from .branch import PostgresBranch

DRIVER_MISSING: Final = "PostgreSQL needs its driver: pip install asyncpg"


class PostgresManager(PreparedManager):
    """The resource manager of one PostgreSQL database.

    dsn: a DSN in either of libpq's forms. It may name several hosts. Missing values come from the environment and from
        ~/.pgpass.
    schema: the schema that holds Outlast's tables. They are created if they are missing.
    accept_unsafe: accept a server with fsync off, which may lose prepared and committed branches in a crash.

    Raises `Misconfigured` if the driver is not installed. `open` raises `Misconfigured` and `Unavailable`.
    """

    def __init__(
        self,
        dsn: str,
        operations: Operations,
        *,
        schema: str = "public",
        settings: PreparedSettings | None = None,
        accept_unsafe: bool = False,
    ) -> None:
        settings = settings_or_default(settings, PreparedSettings)
        super().__init__(_database(dsn, operations, schema, settings, accept_unsafe=accept_unsafe), settings)


def _database(
    dsn: str, operations: Operations, schema: str, settings: PreparedSettings, *, accept_unsafe: bool
) -> PreparedDatabase:
    try:
        from .database import PostgresDatabase
    except ModuleNotFoundError as error:
        if error.name != "asyncpg":
            raise
        raise Misconfigured(DRIVER_MISSING) from None
    return PostgresDatabase(dsn, operations, schema=schema, settings=settings, accept_unsafe=accept_unsafe)


__all__ = ["DRIVER_MISSING", "Misconfigured", "PostgresBranch", "PostgresManager", "PreparedSettings", "Unfit"]
