"""Detects writes through Django, SQLAlchemy and database drivers that bypass the branch of the running call.

Such a write commits on a connection of its own: it survives an abort, and runs twice when the call is retried. Django's
ORM is refused before the write, unless its connection is the branch itself (see `participants.django`). A separate
SQLAlchemy engine or a driver's connection only raises an alarm, because a program creates one on purpose, often for
another database, and may already make its writes idempotent.

No library is imported unless the application has imported it. Writes are recognized by their SQL, so a database
function that writes inside a SELECT goes undetected. So do the writes of a thread that the operation has started,
once the operation has returned: such a thread may be a worker that serves others.
"""

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import InterpreterPoolExecutor, ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from functools import cache, wraps
from typing import Any, Final
from weakref import WeakKeyDictionary

from .drivers import watch_drivers
from .extension_drivers import watch_extension_drivers
from .intended_writes import outside_blocks
from .other_sessions import OtherSessions
from .patching import Method, wrap_method
from .running import OutsideWrites, RunningCall, current_call
from .session_watch import watch_sessions
from .write_recognition import is_write

_DRIVER_METHODS: Final = frozenset({"copy", "copy_expert", "copy_from", "executescript"})
"""Methods that can write, and that Django's cursor passes on to the driver's."""

_CONSEQUENCE: Final = "which commits outside the branch, so such a write survives an abort and runs again on a retry"

_USE_THE_BRANCH: Final = "Use branch.execute() or branch.session()"

_IF_INTENDED: Final = "If the write is intended, make it idempotent, and put it in `with outlast.outside_branch():`"

_submitted_by: Final[ContextVar[RunningCall | None]] = ContextVar("outlast_submitted_by", default=None)
"""In a thread of a pool: the call that submitted the job which is running."""

_started_by: Final[WeakKeyDictionary[threading.Thread, RunningCall]] = WeakKeyDictionary()
"""The call that started each thread, except for the threads of pools."""

_submitting: Final = ContextVar("outlast_submitting", default=False)


def watch_libraries() -> None:
    """Starts to watch each library that the application has imported by now."""
    if "django" in sys.modules:
        _watch_django()
    if "sqlalchemy" in sys.modules:
        _watch_sqlalchemy()
    if "sqlalchemy.orm" in sys.modules:
        _watch_sessions()
    if watch_drivers(_check_driver):
        _watch_threads()
    if watch_extension_drivers(_check_driver, lambda: _watched_call() is not None):
        _watch_threads()


def _watched_call() -> RunningCall | None:
    call = current_call.get() or _submitted_by.get()
    if call is None and _started_by:
        call = _started_by.get(threading.current_thread())
        call = None if call is None or call.over else call
    return None if call is None or call.writes is OutsideWrites.DECLARED or outside_blocks.get() else call


@cache
def _watch_threads() -> None:
    """Links threads and jobs of thread pools to their call, because neither gets a copy of the context."""
    wrap_method(threading.Thread, "start", _linking_threads)
    wrap_method(ThreadPoolExecutor, "submit", _linking_jobs)


def _linking_threads(start: Method) -> Method:
    def start_outside_call(thread: threading.Thread) -> None:
        """In free-threaded Python, a thread inherits the context. It may outlive the call and serve others."""
        current_call.set(None)
        _submitted_by.set(None)
        _submitting.set(False)
        outside_blocks.set(0)
        start(thread)

    @wraps(start)
    def start_linked(thread: threading.Thread) -> None:
        if (call := _watched_call()) is not None and not _submitting.get():
            _started_by[thread] = call
        if sys.flags.thread_inherit_context:
            copy_context().run(start_outside_call, thread)
        else:
            start(thread)

    return start_linked


def _linking_jobs(submit: Method) -> Method:
    @wraps(submit)
    def linked(pool: ThreadPoolExecutor, job: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        call = _watched_call()
        # A closure cannot be sent to another interpreter.
        if call is None or isinstance(pool, InterpreterPoolExecutor):
            return submit(pool, job, *arguments, **options)

        def run() -> Any:
            token = _submitted_by.set(call)
            try:
                return job(*arguments, **options)
            finally:
                _submitted_by.reset(token)

        token = _submitting.set(True)
        try:
            return submit(pool, run)
        finally:
            _submitting.reset(token)

    return linked


@cache
def _watch_django() -> None:
    """Wraps the class of Django's cursors.

    Django's own `execute_wrapper` is for one connection, and connections that other threads have opened already cannot
    be listed.
    """
    from django.db.backends.utils import CursorWrapper

    _watch_threads()

    def checked(method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def run(cursor: object, *arguments: Any, **options: Any) -> Any:
            _check_django(cursor, method.__name__, arguments[0] if arguments else options.get("sql", ""))
            return method(cursor, *arguments, **options)

        return run

    def passed_on(cursor: object, name: str) -> Any:
        found = driver_attribute(cursor, name)
        if name not in _DRIVER_METHODS:
            return found

        def run(*arguments: Any, **options: Any) -> Any:
            _check_django(cursor, name, arguments[0] if arguments else options.get("sql", options.get("statement", "")))
            return found(*arguments, **options)

        return run

    for name in ("execute", "executemany", "callproc"):
        setattr(CursorWrapper, name, checked(getattr(CursorWrapper, name)))
    driver_attribute = CursorWrapper.__getattr__
    CursorWrapper.__getattr__ = passed_on


def _check_django(cursor: Any, method: str, sql: object) -> None:
    if hasattr(cursor.db, "outlast_branch"):
        if outside_blocks.get() and _writes(method, sql):
            _reject_write_in_branch(cursor.db.alias)
        return
    call = _watched_call()
    if call is None or not _writes(method, sql):
        return
    through = f"through Django's connection {cursor.db.alias!r}"
    advice = (
        f"If a database router has chosen that database by mistake, check the current tenant. Otherwise, write in a "
        f"function of outlast.django.Service(using={cursor.db.alias!r}), and not in a thread that the function starts"
    )
    if call.over and call.failed:
        raise RuntimeError(f"{call.name} has failed or exceeded its time limit, so it may not write {through}")
    if call.over or call.writes is OutsideWrites.ALARMED or current_call.get() is None:
        # Another thread is not refused: it may be background work of a step that will return Started.
        _alarm(call, through, advice)
    else:
        raise call.fail(
            "outside_write",
            f"tried to write {through}, {_CONSEQUENCE}. {advice}. {_IF_INTENDED}. In a saga step, you can instead"
            " register the operation with undo_refused=True, and reverse the write in its compensation",
        )


def _writes(method: str, sql: object) -> bool:
    return method in ("callproc", "copy_from") or is_write(sql)


def _reject_write_in_branch(alias: str) -> None:
    """In a service, the ORM uses the branch implicitly, so `outside_branch` would seem to take a write out of it."""
    call = current_call.get()
    if call is None:
        return
    what = (
        f"wrote to its own database {alias!r} in an outside_branch() block, but that connection is the branch, so the"
        " write is rolled back with it. Move the write out of the block, or, if it must survive an abort, use a second"
        " alias in DATABASES"
    )
    if call.writes is OutsideWrites.REFUSED:
        raise call.fail("not_allowed", what)
    call.alarm(what, with_stack=True)


@cache
def _watch_sqlalchemy() -> None:
    from sqlalchemy import event
    from sqlalchemy.engine import Engine

    _watch_threads()

    advice = f"If nothing commits the write, it is lost. {_USE_THE_BRANCH}"

    def check(connection: Any, _cursor: object, sql: str, *_more: object) -> None:
        call = _watched_call()
        if call is not None and not _is_branch(connection) and is_write(sql):
            _alarm(call, "through a separate SQLAlchemy engine", advice)

    event.listen(Engine, "before_cursor_execute", check)


@cache
def _watch_sessions() -> None:
    def used(session: Any) -> None:
        is_branch_session = hasattr(session, "readded")
        if not is_branch_session and (call := _watched_call()) is not None and not call.over:
            call.other_sessions = call.other_sessions or OtherSessions()
            call.other_sessions.note_use(session, in_background=not _is_function_itself(call))

    def closing(session: Any) -> None:
        if (call := _watched_call()) is not None and call.other_sessions is not None:
            call.other_sessions.note_closing(session)

    watch_sessions(used=used, closing=closing)


def _is_function_itself(call: RunningCall) -> bool:
    """Whether the caller is the call's function, rather than a thread or task that the function has started."""
    try:
        return asyncio.current_task() is call.task
    except RuntimeError:  # this thread has no event loop
        return call.in_thread and current_call.get() is call


def _is_branch(connection: Any) -> bool:
    """Whether SQLAlchemy's connection is that of `branch.session()`, whose driver is one of Outlast's stand-ins."""
    return type(connection.connection.driver_connection).__module__.startswith("outlast.")


def _check_driver(library: str, sql: object) -> None:
    call = _watched_call()
    if call is not None and not call.wrote_outside and is_write(sql):
        # A rehearsal of such a function passes in version 0.2.0, and the write may be intended.
        _alarm(call, f"through a separate {library} connection", _USE_THE_BRANCH, fails_rehearsal=False)


def _alarm(call: RunningCall, through: str, advice: str, *, fails_rehearsal: bool = True) -> None:
    call.wrote_outside = True
    if call.over:
        what = (
            f"left a task or thread that wrote {through} later, {_CONSEQUENCE}. If it is a worker that serves other"
            " code too, start it when your application starts"
        )
    else:
        what = f"wrote {through}, {_CONSEQUENCE}. {advice}"
    call.alarm(f"{what}. {_IF_INTENDED}", fails_rehearsal=fails_rehearsal, with_stack=True)
