"""MariaDB and MySQL support: a database as a resource manager, or as a branch of an application-managed transaction.

Branches are XA transactions, which the server itself prepares and keeps durable. One implementation serves both
servers; where this package says MariaDB, it also means MySQL, except for what `flavor` lists.

    manager             `MariaDbManager`, the resource manager
    settings            limits and timeouts
    flavor              everything that differs between MariaDB and MySQL
    database            one database: assembles the parts below, lists prepared branches, fences abandoned connections
    dialect             Outlast's tables, and the SQL that the code shared with PostgreSQL needs
    runner              runs operations for `work` and `local_transactions`
    work                prepares branches
    local_transactions  commits the work of saga steps and TCC reservations
    decisions           commits or rolls back prepared branches
    copies              raises an alarm when a late commit may be missing from a copy of a table
    connections         the connection pools of one database
    pool                one connection pool
    dsn                 parses the DSN
    dial                opens and configures a connection
    parameters          writes a statement's parameters as literals
    row_counts          the row counts that Django and SQLAlchemy expect
    insert_ids          the AUTO_INCREMENT values behind `last_id` and `lastrowid`
    user_variables      clears the variables that an earlier operation has left on a connection
    time_limit          inexpensive timeouts for statements
    branch              the object that an operation receives
    sync_branch         the object that a plain function receives in its thread
    application         an application's own asyncmy connection as a branch
    sync_application    the same for mysqlclient, PyMySQL, and Django and SQLAlchemy on top of them
    enlisting           the statements and checks that both kinds of application run
    connection_guard    keeps an application from ending its branch, or from reconnecting in it
    locking_reads       warns where an application's locks protect less than they would in a local transaction
    idle_timeout        makes the server roll back the unprepared work of a participant that has stalled
    ignored_rollbacks   detects a ROLLBACK whose rejection a stored procedure has swallowed
    deadline            the timeouts with which the server enforces an application's deadline
    visible_cursors     detects a missing `await` on an application's cursor
    sandbox             a transaction that is never committed, for tests
    names               XA names of branches, and the statements that insert their markers
    restarts            after a server restart, delays new work until the older branches are decided
    replicas            with semi-synchronous replication, delays answers until a replica has the changes
    replication_status  finds replication states in which committed data can be lost
    holders             identifies the holders of the locks that branches wait for
    checks              checks the server's settings
    errors              maps MariaDB's errors to votes

In MariaDB a prepared branch belongs to the connection that prepared it, so there are also:

    session             one connection, and the branch that it holds
    kept_connections    keeps connections open while they hold a prepared branch
    owners              determines whether a connection still owns a prepared branch

MySQL detaches a branch from its connection. The connection is kept there too, because it identifies the branch that
holds a lock.
"""

from typing import TYPE_CHECKING, Any

from ..prepared.database import Misconfigured, Unfit
from .branch import MariaDbBranch
from .manager import DRIVER_MISSING, MariaDbManager
from .settings import MariaDbSettings
from .sync_branch import SyncMariaDbBranch

if TYPE_CHECKING:
    from .application import MariaDb

__all__ = [
    "DRIVER_MISSING",
    "MariaDb",
    "MariaDbBranch",
    "MariaDbManager",
    "MariaDbSettings",
    "Misconfigured",
    "SyncMariaDbBranch",
    "Unfit",
]


def __getattr__(name: str) -> Any:
    """Imports `MariaDb` lazily: it needs asyncmy, and the doctor and the command line must work without the driver."""
    if name == "MariaDb":
        from .application import MariaDb

        return MariaDb
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
