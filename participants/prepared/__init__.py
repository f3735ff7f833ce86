"""The resource manager for databases with prepared transactions: the code that PostgreSQL and MariaDB share.

manager               the resource manager: handles each message, and maintains tombstones and horizons
database              the base class of one database
step_manager          runs and compensates saga steps
step_database         stores saga steps
reservations          makes, confirms and cancels TCC reservations
reservation_database  stores reservations
outbox                the event tables
connection            the interfaces for connections and SQL dialects
local_transactions    the interface for the ordinary transactions of steps and reservations
settings              limits and timeouts
dsn                   parses database URLs
branch_rows           decodes the rows of `outlast_branches`
branch_states         caches the states of branches
connection_queue      hands out connections by priority
batcher               combines concurrent requests into one statement
attempts              limits connection attempts while a database is down
lock_watch            finds the holders of the locks that branches wait for
"""

from outlast.coordinator.protocol.messages import ENLISTED_OP

from .database import NUMBER_LIMIT, Misconfigured, PreparedDatabase, Tombstone, Unfit
from .manager import NOT_ENLISTED, PreparedManager, is_enlisted
from .settings import PreparedSettings, time_to_work_s

__all__ = [
    "ENLISTED_OP",
    "NOT_ENLISTED",
    "NUMBER_LIMIT",
    "Misconfigured",
    "PreparedDatabase",
    "PreparedManager",
    "PreparedSettings",
    "Tombstone",
    "Unfit",
    "is_enlisted",
    "time_to_work_s",
]
