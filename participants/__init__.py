"""The participant's side of transactions: resource managers, and the server that connects them to the coordinators.

    rules/          the protocol as pure state machines: one for a branch, one for a saga step
    manager         the interface of a resource manager: it takes batches of messages and returns durable answers
    operations      the registry of named operations, which are the only code that a payload can invoke
    registered      one registered function: converts its arguments, and matches it with its compensation
    new_conversions warns if a function from version 0.2.0 now receives converted arguments
    typed           the attributes and types of a registered function, for typed calls
    calls/          runs one operation, and checks that its work happened inside its branch
    settings        the settings of a participant's server
    server/         serves a resource manager over HTTP, and asks the coordinators about in-doubt branches
    sqlite/         an SQLite database as a resource manager
    postgres/       a PostgreSQL database as a resource manager, or in an application-managed transaction
    mariadb/        a MariaDB or MySQL database as a resource manager, or in an application-managed transaction
    mysql/          the same classes under MySQL's name
    sqlalchemy/     SQLAlchemy engines and sessions, in operations and in an application-managed transaction
    django/         Django's ORM in operations, and the Django app
    prepared/       the code shared by the databases that have prepared transactions
    enlisted        the base class for a branch that runs on an application's own connection
    sync_enlisted   the same for synchronous code, with the parts that Django and SQLAlchemy need
    rejected_commits the alarm for an application that catches the error from `commit()` on such a connection
    per_branch      the base class for a custom resource manager, written as a few coroutines
    adapters/       the implementation of that class
    events/         the transactional outbox: publishes events and delivers them to subscribers
    records/        the SQLite tables that store the state of branches and steps
    lost_tables     reports that Outlast's tables were created or recreated
    blockers        reports the holders of the locks that branches wait for
    failed_operations
                    remembers the latest unhandled exception of each branch
    tracebacks      logs a repeated traceback only occasionally
    timeouts        logs which time limit an operation has exceeded
    step_outcomes   how a saga step ends if its operation has effects outside the database
    sandbox         runs operations in a transaction that is never committed, for tests
    null            a participant without data, for benchmarks
    shop/           the worked example: inventory, payments, orders, and an audit of all three
    cli/            command-line arguments, and the resource managers that they select
    __main__        `python -m outlast.participants`

This package uses only a few parts of the coordinator: the messages and their encoding, the parsers for addresses, paths
and certificates, and the connection handling that all of Outlast's HTTP servers share.
"""
