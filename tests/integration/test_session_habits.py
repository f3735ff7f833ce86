"""An application's own sessionmaker, and its habit of closing sessions, lose no work in `branch.session()`."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial

import pytest
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from outlast import Refuse
from outlast.participants.sqlalchemy import on_sqlite, sqlite_listeners
from tests.support.accounts import Account
from tests.support.any_bench import bench, mariadb_bench, on, postgres_bench, sqlite_bench
from tests.support.roles import PAY, run_as

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["bench", "mariadb_bench", "postgres_bench", "sqlite_bench"]


async def committed(bench, function):
    """Runs `function`, which must commit. Returns the numbers of payments and events in the database."""
    assert await run_as(bench, "operation", function) is None
    return 100 - await bench.balance("ann"), len(await bench.sql("SELECT data FROM outlast_outbox"))


def pay(session):
    ann = session.get(Account, "ann")
    ann.balance -= 1
    return ann


class Bank(Session):
    pay = pay


# ------------------------------------------------------------------------------------------------- factories


@on("sqlite", "postgres", "mariadb")
async def test_the_session_has_the_class_options_and_listeners_of_its_factory(bench):
    seen = []
    maker = sessionmaker(create_engine("sqlite://"), class_=Bank, autoflush=False, info={"tenant": 7})

    def work(branch):
        with branch.session(maker) as session:
            session.pay()
            session.commit()

    def refuse(branch):
        work(branch)
        raise Refuse("no")

    assert await run_as(bench, "operation", refuse) == "no"
    event.listen(maker, "after_flush", lambda session, _: seen.append((session.autoflush, session.info)))
    assert await committed(bench, work) == (1, 0)
    assert seen == [(False, {"tenant": 7})]


@on("postgres")
@pytest.mark.parametrize("make", [async_sessionmaker, partial(sessionmaker, class_=AsyncSession)])
async def test_an_async_factory_keeps_its_listeners_and_its_objects_stay_readable(bench, make):
    inner, seen = sessionmaker(), []
    event.listen(inner, "after_flush", lambda *_: seen.append("flush"))

    async def work(branch):
        async with branch.session(make(sync_session_class=inner)) as session:
            ann = await session.run_sync(pay)
        seen.append(ann.balance)

    assert await committed(bench, work) == (1, 0)
    assert seen == ["flush", 99]


def commits_rolls_back_and_fails(open_session):
    with suppress(IntegrityError), open_session() as session:
        for end in (session.commit, session.rollback, session.commit):
            session.execute(text(PAY))
            end()
        session.execute(text(PAY))
        session.add(Account(name="ann", balance=1))
        session.commit()


@on("sqlite", "postgres")
async def test_commits_and_rollbacks_have_the_same_result_as_without_outlast(bench):
    engine = create_engine("sqlite://")
    Account.__table__.create(engine)
    maker = sessionmaker(engine)
    with maker.begin() as session:
        session.add(Account(name="ann", balance=100))
    commits_rolls_back_and_fails(maker)
    with maker() as session:
        assert session.get(Account, "ann").balance == 98
    engine.dispose()
    assert await committed(bench, lambda branch: commits_rolls_back_and_fails(partial(branch.session, maker))) == (2, 0)


@on("postgres")
async def test_the_engines_schema_names_apply(bench):
    await bench.sql("CREATE SCHEMA tenant")
    await bench.sql("CREATE TABLE tenant.account AS SELECT * FROM account")
    engine = create_engine("sqlite://").execution_options(schema_translate_map={None: "tenant"})

    def work(branch):
        with branch.session(sessionmaker(engine)) as session:
            pay(session)

    assert await committed(bench, work) == (0, 0)
    ((balance,),) = await bench.sql("SELECT balance FROM tenant.account WHERE name = 'ann'")
    assert balance == 99


@on("sqlite")
@pytest.mark.parametrize(("end", "expected"), [("commit", (1, 1)), ("flush", (1, 1)), ("rollback", (0, 0))])
async def test_a_factorys_commit_listener_runs_once_for_each_commit(bench, end, expected):
    def work(branch):
        maker = sessionmaker()
        event.listen(maker, "after_commit", lambda _: branch.publish("paid", "ann", {}))
        with branch.session(maker) as session:
            pay(session)
            getattr(session, end)()

    assert await committed(bench, work) == expected


@on("sqlite", "postgres", "mariadb")
@pytest.mark.parametrize(
    ("then", "expected"),
    [
        (Session.flush, (1, 1)),
        (pay, (2, 2)),
        (lambda session: session.execute(text("UPDATE account SET balance = balance - 1")), (2, 2)),
        (lambda session: session.connection().connection.cursor().execute("UPDATE account SET balance = 98"), (2, 2)),
        (lambda session: session.info["branch"].execute("UPDATE account SET balance = 98"), (2, 2)),
    ],
    ids=["nothing", "changed object", "statement", "raw cursor", "branch"],
)
async def test_reading_after_a_commit_does_not_run_the_commit_listeners_again(bench, then, expected):
    def work(branch):
        maker = sessionmaker()
        event.listen(maker, "after_commit", lambda _: branch.publish("paid", "ann", {}))
        with branch.session(maker) as session:
            ann = pay(session)
            session.commit()
            assert ann.balance == 99
            session.info["branch"] = branch
            then(session)
        assert ann.name == "ann"

    assert await committed(bench, work) == expected


@on("postgres", "mariadb")
async def test_refreshing_after_a_commit_does_not_run_an_async_sessions_listeners_again(bench):
    async def work(branch):
        async with branch.session(async_sessionmaker()) as session:
            event.listen(session.sync_session, "after_commit", lambda _: branch.publish("paid", "ann", {}))
            ann = await session.run_sync(pay)
            await session.commit()
            await session.refresh(ann)
        assert ann.balance == 99

    assert await committed(bench, work) == (1, 1)


@on("sqlite")
async def test_a_change_that_a_commit_listener_makes_is_flushed(bench):
    def work(branch):
        with branch.session(sessionmaker(expire_on_commit=False)) as session:
            ann = pay(session)
            event.listen(session, "after_commit", lambda _: setattr(ann, "balance", 90), once=True)
            session.commit()

    assert await committed(bench, work) == (10, 0)


class TenantMaker(sessionmaker):
    def __call__(self, **options):
        return super().__call__(info={"tenant": 7}, **options)


@on("postgres", "mariadb")
@pytest.mark.parametrize(
    "engine",
    [
        create_async_engine("postgresql+asyncpg://", isolation_level="SERIALIZABLE"),
        create_async_engine("postgresql+asyncpg://").execution_options(isolation_level="repeatable_read"),
    ],
    ids=["argument", "execution option"],
)
async def test_a_stronger_isolation_level_of_the_engine_is_not_ignored(bench, caplog, engine):
    def plain(branch):
        with branch.session(sessionmaker(engine.sync_engine)) as session:
            pay(session)

    async def on_the_loop(branch):
        async with branch.session(async_sessionmaker(engine)) as session:
            await session.run_sync(pay)

    for work in (plain, on_the_loop):
        caplog.clear()
        assert await run_as(bench, "operation", work) == "operation_failed"
        assert "but branch.session() cannot raise the isolation level from READ COMMITTED" in caplog.text


@on("postgres")
async def test_the_branch_can_be_raised_to_the_isolation_level_of_the_engine(bench):
    def work(branch):
        branch.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        with branch.session(sessionmaker(create_engine("sqlite://", isolation_level="SERIALIZABLE"))) as session:
            pay(session)

    assert await committed(bench, work) == (1, 0)


@on("postgres")
async def test_a_sessionmaker_can_override_the_isolation_level_of_its_engine(bench):
    engine = create_engine("sqlite://", isolation_level="SERIALIZABLE")

    def work(branch):
        with branch.session(sessionmaker(engine, execution_options={"isolation_level": "READ COMMITTED"})) as session:
            pay(session)

    assert await committed(bench, work) == (1, 0)


class Routing(Session):
    def get_bind(self, *_arguments, **_options):
        return create_engine("sqlite://")


@on("sqlite")
@pytest.mark.parametrize(
    ("factory", "message"),
    [
        (Session(), "cannot use this Session object"),
        (async_sessionmaker(), "needs a sessionmaker or a Session class in a plain function"),
        (scoped_session(sessionmaker(class_=Routing)), "outside the branch"),
        (Routing, "outside the branch"),
        (TenantMaker(), "overrides __call__"),
        (sessionmaker(binds={Account: create_engine("sqlite://")}), "outside the branch"),
    ],
)
async def test_an_unsuitable_factory_fails_the_operation(bench, caplog, factory, message):
    def work(branch):
        with branch.session(factory) as session:
            pay(session)

    assert await run_as(bench, "operation", work) == "operation_failed"
    assert message in caplog.text


@on("sqlite", "postgres")
@pytest.mark.parametrize("fails", [False, True])
async def test_a_second_session_causes_a_warning_and_its_lost_commit_an_alarm(bench, caplog, fails):
    def work(branch):
        with suppress(KeyError), branch.session() as outer, sessionmaker(outer.connection())() as session:
            pay(session)
            session.commit()
            if fails:
                raise KeyError

    assert await committed(bench, work) == (0 if fails else 1, 0)
    assert "a second session is using the connection" in caplog.text
    assert ("may have lost work" in caplog.text) == fails


LOST_COMMIT = "after a nested branch.session() had committed"


def pay_in_own_session(branch):
    with branch.session() as session:
        pay(session)
        session.commit()


def roll_back_after_helper(branch, session):
    pay_in_own_session(branch)
    session.rollback()


def fail_after_helper(branch, session):
    pay_in_own_session(branch)
    raise KeyError


def fail_to_flush_after_helper(branch, session):
    pay_in_own_session(branch)
    session.add(Account(name="bob", balance=1))
    try:
        session.commit()
    except IntegrityError:
        session.rollback()


def fail_in_explicit_transaction(branch, session):
    with session.begin():
        fail_after_helper(branch, session)


def fail_in_nested_transaction(branch, session):
    with suppress(KeyError), session.begin_nested():
        fail_after_helper(branch, session)


def fail_in_a_third_session(branch, _session):
    with branch.session() as session:
        fail_after_helper(branch, session)


@on("sqlite", "postgres")
@pytest.mark.parametrize(
    "habit",
    [
        roll_back_after_helper,
        fail_after_helper,
        fail_to_flush_after_helper,
        fail_in_explicit_transaction,
        fail_in_nested_transaction,
        fail_in_a_third_session,
    ],
)
async def test_a_rollback_that_undoes_the_commit_of_a_nested_session_raises_an_alarm(bench, caplog, habit):
    """With a connection of its own, the helper's commit would survive."""

    def work(branch):
        with suppress(KeyError), branch.session() as session:
            habit(branch, session)

    assert await committed(bench, work) == (0, 0)
    assert "ALARM" in caplog.text
    assert LOST_COMMIT in caplog.text


@on("postgres")
async def test_the_lost_commit_of_a_stored_function_raises_an_alarm(bench, caplog):
    await bench.sql(f"CREATE FUNCTION pay_one() RETURNS void LANGUAGE sql AS $${PAY}$$")

    def work(branch):
        with branch.session() as outer:
            with branch.session() as inner:
                inner.execute(text("SELECT pay_one()"))
                inner.commit()
            outer.rollback()

    assert await committed(bench, work) == (0, 0)
    assert LOST_COMMIT in caplog.text


@on("sqlite", "postgres")
async def test_a_retry_loop_of_transaction_blocks_raises_no_alarm(bench, caplog):
    def work(branch):
        for attempt in (fail_after_helper, commit_after_helper):
            with suppress(KeyError), branch.transaction(), branch.session() as session:
                attempt(branch, session)

    assert await committed(bench, work) == (1, 0)
    assert "ALARM" not in caplog.text


@on("postgres", "mariadb")
async def test_the_lost_commit_of_a_nested_async_session_raises_an_alarm(bench, caplog):
    async def work(branch):
        async with branch.session() as outer:
            async with branch.session() as inner:
                branch.publish("paid", "ann", {})
                await inner.commit()
            await outer.rollback()

    assert await committed(bench, work) == (0, 0)
    assert LOST_COMMIT in caplog.text


def commit_after_helper(branch, session):
    pay_in_own_session(branch)
    session.commit()
    pay(session)
    session.rollback()


def roll_back_after_reading_helper(branch, session):
    with branch.session() as inner:
        inner.get(Account, "ann")
        inner.commit()
    pay(session)
    session.rollback()


def roll_back_after_helper_without_commit(branch, session):
    with branch.session() as inner:
        pay(inner)
    session.rollback()


def undo_helper_on_purpose(branch, session):
    with suppress(KeyError), branch.transaction():
        fail_after_helper(branch, session)
    session.rollback()


@on("sqlite", "postgres")
@pytest.mark.parametrize(
    ("habit", "payments"),
    [
        (commit_after_helper, 1),
        (roll_back_after_reading_helper, 0),
        (roll_back_after_helper_without_commit, 0),
        (undo_helper_on_purpose, 0),
    ],
)
async def test_nested_sessions_raise_no_alarm_unless_a_commit_is_lost(bench, caplog, habit, payments):
    def work(branch):
        with branch.session() as session:
            habit(branch, session)

    assert await committed(bench, work) == (payments, 0)
    assert "ALARM" not in caplog.text


# ------------------------------------------------------------------------------------------------- closing


@on("sqlite", "postgres", "mariadb")
async def test_closing_after_a_read_keeps_events_and_earlier_statements(bench, caplog):
    def work(branch):
        with branch.session() as session, closing(session):
            ann = pay(session)
            session.commit()
            branch.execute(PAY)
            branch.publish("paid", ann.name, {})

    assert await committed(bench, work) == (2, 1)
    assert "ALARM" not in caplog.text


@on("postgres", "mariadb")
async def test_closing_an_async_session_after_a_refresh_keeps_events(bench):
    async def work(branch):
        async with branch.session() as session, session:
            ann = await session.run_sync(pay)
            await session.commit()
            await session.refresh(ann)
            branch.publish("paid", ann.name, {})

    assert await committed(bench, work) == (1, 1)


@on("sqlite", "postgres")
@pytest.mark.parametrize("write", [pay, lambda session: session.execute(text(PAY))], ids=["unflushed", "executed"])
async def test_closing_with_uncommitted_changes_raises_an_alarm(bench, caplog, write):
    def work(branch):
        with branch.session() as session, closing(session):
            write(session)
            branch.publish("paid", "ann", {})

    assert await committed(bench, work) == (0, 0)
    assert "may have lost work, because it closed a session" in caplog.text


@on("sqlite", "postgres")
@pytest.mark.parametrize("statement", ["SELECT 1", PAY])
async def test_an_exception_that_closes_the_session_undoes_the_block_without_an_alarm(bench, caplog, statement):
    def work(branch):
        with suppress(KeyError), branch.session() as session, closing(session):
            session.execute(text(statement))
            branch.publish("paid", "ann", {})
            raise KeyError

    assert await committed(bench, work) == (0, 0)
    assert "ALARM" not in caplog.text


@on("postgres")
async def test_closing_recovers_from_a_failed_read(bench, caplog):
    def work(branch):
        with branch.session() as session, closing(session), suppress(DBAPIError):
            branch.publish("paid", "ann", {})
            session.execute(text("SELECT 1 / 0"))
        branch.execute(PAY)

    assert await committed(bench, work) == (1, 0)
    assert "may have lost work" in caplog.text


@on("postgres")
@pytest.mark.parametrize("query", ["SELECT pay()", "SELECT name, pay() FROM account WHERE name = 'ann'"])
@pytest.mark.parametrize("close", ["close", "reset"])
async def test_closing_undoes_a_write_inside_a_query_as_version_0_2_did(bench, query, close):
    await bench.sql(f"CREATE FUNCTION pay() RETURNS void LANGUAGE sql AS $${PAY}$$")

    async def work(branch):
        async with branch.session() as session:
            await session.execute(text(query))
            branch.publish("paid", "ann", {})
            await getattr(session, close)()

    assert await committed(bench, work) == (0, 1)


@on("sqlite")
async def test_closing_inside_a_nested_transaction_raises_an_alarm(bench, caplog):
    def work(branch):
        with branch.session() as session, closing(session):
            session.begin_nested()
            session.execute(text(PAY))

    assert await committed(bench, work) == (0, 0)
    assert "may have lost work" in caplog.text


# ------------------------------------------------------------------------------------------------- rollbacks


def publish_then_roll_back(session, branch, reason):
    pay(session)
    session.commit()
    branch.publish("paid", "ann", {})
    if reason == "unwanted change":
        pay(session)
    with suppress(LookupError):
        try:
            if reason == "exception":
                raise LookupError
        finally:
            session.rollback()


@on("sqlite", "postgres", "mariadb")
@pytest.mark.parametrize("reason", ["cleanup", "exception", "unwanted change"])
async def test_a_rollback_that_discards_the_event_of_a_commit_is_reported(bench, caplog, reason):
    def work(branch):
        with branch.session() as session:
            publish_then_roll_back(session, branch, reason)

    assert await committed(bench, work) == (1, 0)
    assert "which discarded the event" in caplog.text


@on("sqlite", "postgres")
@pytest.mark.parametrize(
    ("steps", "events", "is_reported"),
    [
        ("add commit publish", 1, True),
        ("add commit read publish", 1, True),
        ("add commit publish commit", 2, False),
        ("add publish commit", 2, False),
        ("add flush publish commit", 2, False),
        ("begin publish add commit", 2, False),
    ],
)
async def test_an_import_that_skips_a_duplicate_reports_the_lost_event(bench, caplog, steps, events, is_reported):
    def load(branch, session, account):
        actions = {
            "add": lambda: session.add(account),
            "read": lambda: account.balance,
            "publish": lambda: branch.publish("opened", "account", {}),
        }
        for step in steps.split():
            (actions.get(step) or getattr(session, step))()

    def work(branch):
        with branch.session() as session:
            for name in ("yan", "ann", "zoe"):
                try:
                    load(branch, session, Account(name=name, balance=1))
                except IntegrityError:
                    session.rollback()

    assert await committed(bench, work) == (0, events)
    assert ("which discarded the event" in caplog.text) is is_reported


@on("sqlite", "postgres")
async def test_an_exception_that_leaves_the_block_and_discards_the_event_of_a_commit_is_reported(bench, caplog):
    def work(branch):
        maker = sessionmaker()
        event.listen(maker, "after_commit", lambda _: branch.publish("paid", "ann", {}))
        with suppress(LookupError), branch.session(maker) as session:
            pay(session)
            session.commit()
            raise LookupError

    assert await committed(bench, work) == (1, 0)
    assert "which discarded the event" in caplog.text


@on("postgres", "mariadb")
async def test_the_rollback_of_an_async_session_is_reported_too(bench, caplog):
    async def work(branch):
        async with branch.session() as session:
            await session.run_sync(publish_then_roll_back, branch, "cleanup")

    assert await committed(bench, work) == (1, 0)
    assert "which discarded the event" in caplog.text


@on("sqlite", "postgres")
async def test_a_rollback_that_discards_the_event_of_a_job_is_reported(bench, caplog):
    def work(branch):
        with branch.session() as session, ThreadPoolExecutor(1) as pool:
            pay(session)
            session.commit()
            pool.submit(branch.publish, "paid", "ann", {}).result()
            session.rollback()

    assert await committed(bench, work) == (1, 0)
    assert "which discarded the event" in caplog.text


@on("sqlite", "postgres")
@pytest.mark.parametrize(
    ("steps", "is_reported"),
    [("direct", True), ("direct session", True), ("session", False), ("session direct", False), ("nothing", False)],
)
async def test_a_rollback_that_undoes_a_direct_write_after_a_commit_is_reported(bench, caplog, steps, is_reported):
    def work(branch):
        with branch.session() as session:
            actions = {
                "direct": lambda: branch.execute(PAY),
                "session": lambda: session.execute(text(PAY)),
                "nothing": lambda: branch.execute("SELECT * FROM account"),
            }
            pay(session)
            session.commit()
            for step in steps.split():
                actions[step]()
            session.rollback()

    assert await committed(bench, work) == (1, 0)
    assert ("which undid that write" in caplog.text) is is_reported


@on("sqlite")
async def test_a_listener_that_replaces_a_function_during_a_query_is_told_why_it_cannot(bench, caplog):
    def replaces_upper(connection, _record):
        connection.create_function("upper", 1, str.upper)

    def work(branch):
        branch.one("SELECT * FROM account")
        pay_in_own_session(branch)

    event.listen(Engine, "connect", replaces_upper)
    try:
        assert await run_as(bench, "operation", work) == "operation_failed"
    finally:
        event.remove(Engine, "connect", replaces_upper)
    assert "cannot replace its function upper()" in caplog.text


def sets_a_pragma_on_a_cursor(connection, _record):
    before, connection.autocommit = connection.autocommit, True
    with closing(connection.cursor()) as cursor:
        cursor.execute("PRAGMA foreign_keys=ON")
    connection.autocommit = before


def sets_pragmas_on_the_connection(connection, _record):
    connection.isolation_level = None
    assert connection.execute("pragma journal_mode = WAL;").fetchone() == ("wal",)
    assert connection.execute("PRAGMA foreign_keys").fetchone() == (1,)
    connection.cursor().executescript("PRAGMA optimize; PRAGMA busy_timeout(5000); PRAGMA synchronous = NORMAL;")


def changes_how_like_compares(connection, _record):
    if isinstance(connection, sqlite3.Connection):
        connection.execute("PRAGMA case_sensitive_like = ON")


@on("sqlite")
@pytest.mark.parametrize(
    ("listener", "warnings"),
    [(sets_a_pragma_on_a_cursor, 0), (sets_pragmas_on_the_connection, 0), (changes_how_like_compares, 1)],
)
async def test_a_listener_for_all_engines_may_set_pragmas(bench, caplog, listener, warnings):
    sqlite_listeners._warn_of_skipped_pragma.cache_clear()

    def work(branch):
        for _ in range(2):
            with branch.session() as session:
                pay(session)

    event.listen(Engine, "connect", listener)
    try:
        assert await committed(bench, work) == (2, 0)
    finally:
        event.remove(Engine, "connect", listener)
    assert caplog.text.count("has skipped a connect listener's") == warnings


@on("sqlite")
async def test_a_listener_that_needs_more_of_sqlite3_is_named_as_the_cause(bench, caplog):
    def traces(connection, _record):
        connection.set_trace_callback(print)

    event.listen(Engine, "connect", traces)
    try:
        assert await run_as(bench, "operation", pay_in_own_session) == "operation_failed"
    finally:
        event.remove(Engine, "connect", traces)
    assert "register that listener on your own engine" in caplog.text


@on("sqlite", "postgres")
async def test_the_event_of_a_nested_session_does_not_belong_to_an_outer_commit(bench, caplog):
    def work(branch):
        with branch.session() as outer:
            pay(outer)
            outer.commit()
            with branch.session() as inner:
                inner.add(Account(name="zoe", balance=1))
                branch.publish("opened", "zoe", {})
            outer.rollback()

    assert await committed(bench, work) == (1, 0)
    assert "ALARM" not in caplog.text


def begins_explicitly(connection):
    connection.exec_driver_sql("BEGIN IMMEDIATE")
    connection.connection.execute("BEGIN")


def adds_a_comment(_connection, _cursor, statement, parameters, *_details):
    return f"{statement} /* route='pay' */", parameters


@pytest.mark.parametrize(
    ("bench", "name", "listener", "options"),
    [
        ("sqlite", "begin", begins_explicitly, {}),
        ("sqlite", "before_cursor_execute", adds_a_comment, {"retval": True}),
        ("postgres", "before_cursor_execute", adds_a_comment, {"retval": True}),
    ],
    indirect=["bench"],
)
async def test_nested_transactions_work_under_a_listener_for_all_engines(bench, name, listener, options):
    def work(branch):
        with branch.session() as session:
            with session.begin_nested():
                pay(session)
            with suppress(KeyError), session.begin_nested():
                session.execute(text(PAY))
                branch.publish("paid", "ann", {})
                raise KeyError

    event.listen(Engine, name, listener, **options)
    try:
        assert await committed(bench, work) == (1, 0)
    finally:
        event.remove(Engine, name, listener)


@on("sqlite")
@pytest.mark.parametrize(("level", "warnings"), [(None, 0), ("SERIALIZABLE", 1)])
async def test_sqlite_warns_that_it_is_not_serializable(bench, caplog, level, warnings):
    on_sqlite._warn_of_write_skew.cache_clear()

    def work(branch):
        for _ in range(2):
            with branch.session(sessionmaker(create_engine("sqlite://", isolation_level=level))) as session:
                pay(session)

    assert await committed(bench, work) == (2, 0)
    assert caplog.text.count("asks for SERIALIZABLE") == warnings


@on("sqlite", "postgres", "mariadb")
async def test_a_session_that_is_used_after_its_block_says_so(bench, caplog):
    def work(branch):
        with branch.session() as session:
            pass
        pay(session)

    assert await run_as(bench, "operation", work) == "operation_failed"
    assert "its branch.session() block has ended" in caplog.text
