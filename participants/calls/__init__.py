"""Calls the functions that an application registers, and checks that their work happened inside their branch.

    outcomes             `Refuse`, with which a function votes no
    started              `Started`, which leaves a saga step open, and the checks for a step that fails to return it
    call                 runs one function to its end, on any database
    batch_call           runs an event handler for each event of a batch
    running              the state of the call in progress, which travels in a context variable
    call_site            records the line at which the application has made a call
    wrappers             looks through the decorators and partials around a function
    validate_call        keeps Pydantic's `validate_call` from converting an argument twice
    placement            decides whether a plain function runs in a thread or on the event loop
    threaded             runs a plain function in a thread
    thread_pool          a bounded pool of threads that may get stuck
    bridge               runs a thread's statements in the task of its call
    sync_branch          the base class of the branches that functions receive in a thread
    tracking             sees the statements and blocks that a function starts on an async branch
    overlaps             notices statements that the driver rejects because its connection is busy
    dropped              reports coroutines that are dropped without being awaited
    missing_await        fails a call, or warns, because of such a coroutine
    unwinding            tells whether an exception has caused a coroutine to be dropped
    uncollected          finds a missing `await` that a handled exception hides
    new_tasks            follows the coroutines that tasks take as arguments or return
    patching             wraps methods of other libraries
    references           finds the coroutines and tasks that hold a branch
    task_tree            records which tasks of a call created which, and their failures
    joining              waits for the tasks that a function has left running, and raises their exceptions
    early_failures       raises an alarm for a task that fails before its first statement
    left_tasks           decides whether a task that is still running will use the branch
    variable_loads       reads from bytecode what a function does with its variables
    lazy_imports         reads a module's global variables, even if they are imported lazily
    rollbacks            notices when the rollback of a block undoes other code's work
    caught_errors        notices a function that catches a lock timeout and returns normally
    unraised_refusals    notices a `Refuse` that is created without `raise`
    write_history        records which blocks each write was made in
    write_recording      adds statements and events to that record
    pool_jobs            records when each job of a thread pool was submitted
    generator_exit       tells whether a generator is being closed
    returned_futures     recognizes a future that a function returns instead of waiting for it
    returned_values      finds exceptions and unawaited coroutines inside a return value
    error_results        warns about a return value such as `{"ok": False}`
    failed_attempts      warns about a compensation that cannot tell a failed operation from a successful one
    missing_branch       notices an event handler that lacks its `branch` parameter
    dropped_generators   waits for the cleanup of an async generator that was dropped inside a block
    commit_hooks         runs callbacks after a function's transaction has committed
    outside_writes       sees writes that bypass the branch
    other_sessions       notices unsaved changes in a SQLAlchemy session that is not the branch's
    session_watch        reports when any SQLAlchemy session is used or closed
    intended_writes      `outside_branch`, which declares such writes as intended
    drivers              reports the statements on a database driver's own connections
    extension_drivers    does the same for psycopg2 and `sqlite3`, whose classes are written in C
    sql_text             rejects a statement that is not a string
    write_recognition    tells from the text of a statement whether it writes

The same check for a missing `await` applies to an application-managed transaction:

    enlisted_statements  notices a statement on an enlisted connection or session that never ran

Nothing is imported here, so that each database can import only what it needs.
"""
