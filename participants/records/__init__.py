"""Stores the state of a participant's branches and saga steps in SQLite, so that it survives a restart.

| file | purpose |
|---|---|
| `branch_tables.py` | the tables and queries for branches of two-phase commit |
| `step_tables.py` | the tables and queries for saga steps |
| `attempt_table.py` | the table of branches whose `prepare` has been called, for adapters of external services |
| `file.py` | keeps these tables in a separate file, for participants whose data is stored elsewhere |
| `errors.py` | finds the cause to report for an error in Outlast's own statements |
| `vfs/` | opens SQLite files so that other code in the same process can safely use them too |
"""
