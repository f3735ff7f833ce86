"""A resource manager for SQLite, which lets an SQLite database participate in transactions, sagas and events.

| file | purpose |
|---|---|
| `manager.py` | `SqliteManager`, which runs each batch of messages on the database's thread |
| `store.py` | runs a batch of messages as one SQLite transaction |
| `work.py` | runs operations, and records the changes of branches |
| `branch.py` | `SqliteBranch`, through which an operation runs SQL |
| `cursors.py` | the cursors that a branch returns |
| `mutex.py` | the lock with which an operation's threads take turns |
| `latest_write.py` | notices a thread that would get another thread's rowid or row count |
| `savepoints.py` | the savepoints of `branch.transaction()` and of sessions |
| `dbapi.py` | a DB-API connection on a branch, for SQLAlchemy and Django |
| `for_update.py` | locks the rows that an ORM selects for update |
| `numpy_values.py` | notices NumPy numbers that SQLite would store as BLOBs |
| `generated_ids.py` | handles the rowids and AUTOINCREMENT numbers that a changeset does not record |
| `triggers.py` | warns about triggers that cannot do their job in a two-phase commit |
| `sql_text.py` | patterns for examining statements |
| `watchdog.py` | takes the database away from an operation that does not return |
| `step_runner.py` | runs and compensates saga steps |
| `replay.py` | applies recorded changes |
| `locks.py` | the row locks of prepared branches |
| `holders.py` | finds out which branch holds a conflicting lock |
| `outbox.py` | the transactional outbox: its tables, and the relay's queries |
| `sandbox.py` | a private copy of the database, for testing operations |
| `schema.py` | reads keys and foreign keys, and generates the triggers that guard locked rows |
| `scripts.py` | runs the SQL scripts that create the schema |
"""

from .manager import AlreadyOpen, SchemaUnfit, SqliteBranch, SqliteManager, SqliteSettings

__all__ = ["AlreadyOpen", "SchemaUnfit", "SqliteBranch", "SqliteManager", "SqliteSettings"]
