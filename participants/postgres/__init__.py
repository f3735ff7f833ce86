"""A PostgreSQL database as a resource manager, or as a part of an application-managed transaction.

manager             the resource manager
database            connects the parts below, lists prepared branches, and terminates abandoned connections
dialect             Outlast's tables, and the SQL that is specific to PostgreSQL
runner              runs operations, for `work` and `local_transactions`
work                prepares branches
local_transactions  commits the work of saga steps and reservations
decisions           commits and rolls back prepared branches
connections         the two connection pools
connection          one connection, as the shared code uses it for records
dsn                 parses the DSN
dial                connects to the primary
timelines           recognizes a former primary
split_brain         pauses the participant while two servers accept writes
pool                a lightweight connection pool
branch              the object that an operation receives
sync_branch         the object that a plain function receives in its thread
savepoints          makes a branch's events follow its savepoints
parameters          notices parameters that asyncpg would change
fractions           reports a fraction that asyncpg would truncate
psycopg_values      converts values for code that was written for psycopg
advisory_locks      warns about advisory locks that do not last until the commit
proxies             wraps the asyncpg objects that can set a savepoint
overlaps            sees the statements that asyncpg rejects because its connection is busy
sandbox             a transaction that is never committed, for tests
application         an application's own asyncpg connection as a branch
sync_application    an application's own psycopg, Django or SQLAlchemy connection as a branch
connection_guard    notices a rejected rollback on an application's psycopg connection
deadline            makes the server enforce the deadline of an application's transaction
cancellation        cancels a synchronous application's prepare after the deadline
names               the names of branches, and the statements that insert their markers
holders             finds the holders of the locks that branches wait for
checks              checks the server's settings
errors              maps errors to votes
"""

from typing import TYPE_CHECKING, Any

from ..prepared.database import Misconfigured, Unfit
from ..prepared.settings import PreparedSettings
from .branch import PostgresBranch
from .manager import DRIVER_MISSING, PostgresManager
from .names import marker_statement
from .sync_branch import SyncPostgresBranch

if TYPE_CHECKING:
    from .application import Postgres

__all__ = [
    "DRIVER_MISSING",
    "Misconfigured",
    "Postgres",
    "PostgresBranch",
    "PostgresManager",
    "PreparedSettings",
    "SyncPostgresBranch",
    "Unfit",
    "marker_statement",
]


def __getattr__(name: str) -> Any:
    """Imports `Postgres` lazily, because it needs asyncpg, which the doctor and the command line do not require."""
    if name == "Postgres":
        from .application import Postgres

        return Postgres
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
