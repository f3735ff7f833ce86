"""Django's ORM in operations, and the parts of the app `outlast.django`, from which users import them.

service        `Service`, whose functions use the ORM in the transaction of their branch
databases      turns an entry of `DATABASES` into a DSN and a resource manager
lending        makes a branch Django's connection for the duration of one call
connection_setup  sends `connection_created`, and selects the tenant for the branch's own SQL
contexts       gives commit hooks the application's context variables
driver         the base of the stand-ins for a driver's connection
on_postgres    the stand-in for psycopg
postgres_statements  splits a script into its statements
postgres_text  fetches rows through asyncpg in the text format that psycopg reads
on_mysql       the stand-in for mysqlclient and PyMySQL
on_sqlite      the stand-in for `sqlite3`
sqlite_locks   makes `select_for_update` lock rows on SQLite, and reports locked rows to views
async_bridge   carries the statements of an async function from Django's thread to the event loop
atomic_blocks  notices when an `atomic` block rolls back the work of another task
atomic_decorator  looks through the decorators of a function, and removes a redundant `@transaction.atomic`
silent_rollbacks  notices when an `atomic` block rolls back although no exception leaves it
default_atomic  notices an `atomic` block that rolls back nothing, because it lacks `using`
left_work      waits for the tasks that a function leaves, and notices a missing `await`
query_caches   defers the work of django-cachalot and django-cacheops until the commit
tenants        runs commit hooks as the tenant of django-tenants that they belong to

config         reads the setting `OUTLAST`
checks         the system checks
tables         creates Outlast's tables during `migrate`, and empties them between tests
publishing     `publish`, which writes an event in Django's current transaction
"""
