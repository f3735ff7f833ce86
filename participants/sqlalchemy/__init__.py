"""Lets SQLAlchemy engines and sessions work in the branch of a transaction. Imported only when they are used.

application     enlists an application's own async engine or session in its transaction
joined          keeps an enlisted session's objects and hooks consistent with the outcome
unexpired       warns of updates to objects that an enlisted async session has not expired
other_connections warns of writes that bypass an enlisted engine's session
closed_sessions reports work that was discarded by closing an enlisted session
first_savepoint saves the round trips for an enlisted session's first savepoint on PostgreSQL
lost_savepoints reports the real error when MariaDB or MySQL rolls back a whole branch
connection_events adds an event listener to one connection
local_settings  warns of a SET LOCAL that outlives session.commit() on PostgreSQL
schema_maps     warns of a schema_translate_map that outlives session.commit()
operations      provides `branch.session()`, a session in the transaction of an operation
sync_sessions   provides that session to plain functions
like_psycopg    makes it give the same results as psycopg on PostgreSQL
on_sqlite       provides it on SQLite
sqlite_listeners lets the application's listeners for all engines run there
sqlite_locks    makes `with_for_update` lock rows there
branch_session  is the class of that session
session_block   maps the transactions of that session to savepoints of the branch
factories       gives that session the class, options and listeners of the application's sessionmaker
engine_setup    warns if a branch skips an engine's listeners, or ignores its database
scoped          makes the application's scoped_session refer to that session
second_sessions warns of another session on that session's connection
stale_updates   notices a session that overwrites the update of another one
readded         notices an object that is added to that session again although its INSERT was undone
json_values     decodes JSON in the results of that session on PostgreSQL
mysql_dialects  chooses the dialect of that session on MariaDB and MySQL
"""
