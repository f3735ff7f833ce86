"""A MariaDB or MySQL database as a resource manager: named operations, which the server prepares as XA transactions.

    operations = Operations()

    @operations.operation
    async def reserve(branch: MariaDbBranch, sku: str, quantity: int) -> None:
        if quantity <= 0:
            raise Refuse("invalid_quantity")
        changed = await branch.execute(
            "UPDATE stock SET available = available - %s WHERE sku = %s AND available >= %s", (quantity, sku, quantity)
        )
        if not changed:
            raise Refuse("out_of_stock")

    manager = MariaDbManager("mariadb://shop:password@db/shop", operations)

`participants.prepared` has the rules shared with PostgreSQL, and `database` has the statements. `names` builds the
names of branches, also for applications that prepare their own. See docs/MARIADB.md for the rest.

Rules for operations:

- The isolation level is READ COMMITTED: an operation sees committed data and its own changes. It waits up to
  `lock_within_s` for a row that an unfinished branch has changed, and is then refused as `locked`, which is retryable.
- To base a decision on a row, change the row or read it FOR UPDATE. LOCK IN SHARE MODE and FOR SHARE are refused,
  because the vote may release such locks. A branch that runs only plain SELECTs votes read_only and holds no locks.
- Run one statement at a time, pass values as parameters, and only read or change rows. Statements that control
  sessions, transactions or the schema are rejected. The first failed statement refuses the branch, even if the
  operation catches the error.
- All tables must use InnoDB, because changes to tables of other engines cannot be rolled back.
"""

from collections.abc import Collection
from typing import Final

from ..operations import Operations
from ..prepared.database import Misconfigured, PreparedDatabase, Unfit
from ..prepared.manager import PreparedManager
from ..settings import settings_or_default
from .branch import MariaDbBranch
from .settings import MariaDbSettings

DRIVER_MISSING: Final = "MariaDB and MySQL need their driver: pip install asyncmy"


class MariaDbManager(PreparedManager):
    """The resource manager for a MariaDB or MySQL database.

    The constructor raises `Misconfigured` if the driver is not installed. `open` raises `Misconfigured` or
    `Unavailable`.

    dsn: mariadb://user:password@host:3306/database, optionally with ?socket=PATH or ?ssl-ca=FILE. The scheme may
        also be mysql://; either one works with either server.
    left_alone: tables that no operation changes, and that may therefore use another engine than InnoDB.
    accept_unsafe: also accept a server that may lose prepared branches in a crash (innodb_flush_log_at_trx_commit).
    """

    def __init__(
        self,
        dsn: str,
        operations: Operations,
        *,
        settings: MariaDbSettings | None = None,
        left_alone: Collection[str] = (),
        accept_unsafe: bool = False,
    ) -> None:
        settings = settings_or_default(settings, MariaDbSettings)
        database = _database(dsn, operations, settings, frozenset(left_alone), accept_unsafe=accept_unsafe)
        super().__init__(database, settings)


def _database(
    dsn: str, operations: Operations, settings: MariaDbSettings, left_alone: frozenset[str], *, accept_unsafe: bool
) -> PreparedDatabase:
    try:
        from .database import MariaDbDatabase
        from .dsn import Address
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != "asyncmy":
            raise
        raise Misconfigured(DRIVER_MISSING) from None
    return MariaDbDatabase(
        Address.parse(dsn), operations, settings=settings, left_alone=left_alone, accept_unsafe=accept_unsafe
    )


__all__ = ["DRIVER_MISSING", "MariaDbBranch", "MariaDbManager", "MariaDbSettings", "Misconfigured", "Unfit"]
