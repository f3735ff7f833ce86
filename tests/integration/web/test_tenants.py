"""Applications that select a tenant on PostgreSQL get the same tenant in a branch, or a warning."""

import pytest
from sqlalchemy import Column, Engine, Integer, MetaData, Table, event, func, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from outlast import TransactionAborted
from outlast.participants.postgres import advisory_locks
from outlast.participants.sqlalchemy import application, engine_setup, local_settings, schema_maps
from tests.support.accounts import address_of
from tests.support.application_contract import client, gate, served
from tests.support.postgres_bank import bank
from tests.support.postgres_bench import bench
from tests.support.roles import PAY, ROLES, run_as

pytest_plugins = ["tests.support.postgres"]

__all__ = ["bank", "bench", "client", "gate", "served"]  # fixtures

TENANT = text("SHOW app.tenant")
LOCAL_A, LOCAL_B = (f"SELECT set_config('app.tenant', '{tenant}', true)" for tenant in "ab")


@pytest.fixture(autouse=True)
def forget_warnings():
    engine_setup._reported.clear()
    engine_setup._reported_unrepeated.clear()
    engine_setup._reported_databases.clear()
    schema_maps._warn.cache_clear()
    for warn in (advisory_locks._warn, local_settings._warn, application._warn_of_separate_transaction):
        warn.cache_clear()


@pytest.fixture
async def engine(bank):
    engine = create_async_engine(address_of(bank.dsn), pool_size=1, max_overflow=0, pool_pre_ping=True)
    yield engine
    await engine.dispose()
    await bank.over()


def on_checkout(engine, statements):
    """Runs the next of `statements` whenever the pool hands out its connection."""
    remaining = iter(statements)
    event.listen(engine.sync_engine, "checkout", lambda connection, *_: connection.cursor().execute(next(remaining)))


@pytest.mark.parametrize(
    "select", ["SET app.tenant = '{}'", "SET LOCAL app.tenant = '{}'", "SELECT set_config('app.tenant', '{}', true)"]
)
async def test_a_checkout_listener_selects_the_tenant_of_a_branch(bank, client, engine, select):
    on_checkout(engine, map(select.format, "abc"))
    async with engine.begin() as connection:
        assert await connection.scalar(TENANT) == "a"
    async with client.transaction(wait="ended") as tx, tx.enlist("bank", engine) as session:
        assert await session.scalar(TENANT) == "b"
        await session.rollback()
        assert await session.scalar(TENANT) == "b"
        await session.execute(text(PAY))
    async with AsyncSession(engine) as session:
        assert await session.scalar(TENANT) == "c"
        await session.execute(text(PAY))  # never committed
    assert await bank.balance("ann") == 99


@pytest.mark.parametrize(
    ("name", "payments", "warnings"), [("checkout", 3, 1), ("begin", 2, 1), ("checkout", 1, 0), ("connect", 2, 0)]
)
async def test_a_listener_that_does_not_run_again_after_a_commit_is_reported(
    client, engine, caplog, name, payments, warnings
):
    event.listen(engine.sync_engine, name, lambda *_: None)
    async with client.transaction(wait="ended") as tx, tx.enlist("bank", engine) as session:
        for _ in range(payments):
            await session.execute(text(PAY))
            await session.commit()
    assert caplog.text.count(f"has not run its {name} listener") == warnings


async def test_an_abort_undoes_the_work_of_a_checkout_listener(bank, client, engine):
    on_checkout(engine, [PAY])
    with pytest.raises(KeyError):
        async with client.transaction() as tx, tx.enlist("bank", engine):
            raise KeyError
    assert await bank.balance("ann") == 100


@pytest.mark.parametrize("end", ["COMMIT AND CHAIN", "ROLLBACK AND CHAIN", "ROLLBACK; BEGIN READ WRITE"])
async def test_the_end_of_a_listeners_transaction_is_noticed(client, engine, end):
    on_checkout(engine, [LOCAL_A])

    async def pay():
        async with client.transaction() as tx, tx.enlist("bank", engine) as session:
            driver = (await (await session.connection()).get_raw_connection()).driver_connection
            await session.commit()
            await driver.execute(end)
            await session.execute(text(PAY))

    with pytest.raises(TransactionAborted, match="ended within its block"):
        await pay()


async def test_a_branch_can_be_more_isolated_than_a_checkout_listener(client, engine, caplog):
    on_checkout(engine, ["SELECT set_config('app.tenant', 'a', false)"])
    async with client.transaction(wait="ended") as tx, tx.enlist("bank", engine, isolation="serializable") as session:
        assert await session.scalar(TENANT) == "a"
        assert await session.scalar(text("SHOW transaction_isolation")) == "serializable"
    assert "any SET LOCAL in it does not apply" in caplog.text


async def test_a_checkout_listener_keeps_its_settings_at_the_default_isolation_level(client, engine):
    on_checkout(engine, [LOCAL_A])
    async with client.transaction(wait="ended") as tx, tx.enlist("bank", engine, isolation="read_committed") as session:
        assert await session.scalar(TENANT) == "a"


async def test_reset_all_works_after_a_checkout_listener(bank, client, engine):
    on_checkout(engine, ["SELECT 1"])
    async with client.transaction(wait="ended") as tx, tx.enlist("bank", engine) as session:
        await session.execute(text("RESET ALL"))
        await session.execute(text(PAY))
    assert await bank.balance("ann") == 99


async def test_outlast_takes_no_snapshot_in_a_listeners_transaction(bank, client, engine):
    isolated = create_async_engine(engine.url, isolation_level="REPEATABLE READ")
    on_checkout(isolated, ["SET LOCAL statement_timeout = '1min'"])
    async with client.transaction(wait="ended", timeout_s=200) as tx, tx.enlist("bank", isolated) as session:
        async with engine.begin() as other:
            await other.execute(text(PAY))
        assert await session.scalar(text("SELECT balance FROM account WHERE name = 'ann'")) == 99
        assert await session.scalar(text("SHOW statement_timeout")) == "1min"
    await isolated.dispose()


async def test_an_engine_with_execution_options_keeps_its_parents_listeners(bank, client, engine):
    """Older SQLAlchemy releases need `listen_on` for this, so `.ci/run` also runs this file on the oldest one."""
    seen = []
    event.listen(engine.sync_engine, "after_cursor_execute", lambda _connection, _cursor, sql, *_: seen.append(sql))
    for_tenant = engine.execution_options(schema_translate_map={None: "public"})
    async with client.transaction(wait="ended") as tx, tx.enlist("bank", for_tenant) as session:
        await session.execute(text(PAY))
    assert PAY in seen
    assert await bank.balance("ann") == 99


async def pay_twice(session, first, second):
    for setting in (first, second):
        await session.execute(text(setting) if isinstance(setting, str) else setting)
        await session.execute(text(PAY))
        await session.commit()


@pytest.mark.parametrize(
    ("first", "second", "warns"),
    [
        (LOCAL_A, LOCAL_B, True),
        (LOCAL_A, LOCAL_A.replace("'a'", "'A'"), True),
        (func.set_config("app.tenant", "a", True), "SELECT 1", True),
        (func.set_config("app.tenant", "a", False), "SELECT 1", False),
        ("SET LOCAL search_path = a, public", "SELECT 1", True),
        (LOCAL_A, LOCAL_A.lower(), False),
        ("SET LOCAL lock_timeout = '9s'", "SELECT 1", False),
        ("SELECT set_config('lock_timeout', '9s', true)", "SELECT 1", False),
        ("SELECT set_config('app.tenant', 'a', false)", "SELECT 1", False),
    ],
)
async def test_settings_that_outlive_a_commit_are_reported(client, engine, caplog, first, second, warns):
    async with client.transaction(wait="ended") as tx, tx.enlist("bank", engine) as session:
        await pay_twice(session, first, second)
    assert ("neither resets SET LOCAL" in caplog.text) == warns


async def test_settings_that_outlive_a_commit_are_reported_in_an_operation(bench, caplog):
    async def pay(branch):
        async with branch.session() as session:
            await pay_twice(session, LOCAL_A, LOCAL_B)

    assert await run_as(bench, ROLES[0], pay) is None
    assert "neither resets SET LOCAL" in caplog.text


@pytest.mark.parametrize(
    "setup", [None, "server_settings", "begin", "before_cursor_execute", "connect", "do_connect", "checkout"]
)
@pytest.mark.parametrize("named", [False, True])
async def test_an_operation_reports_the_engine_setup_that_it_skips(bench, caplog, setup, named):
    def select_tenant(*_, **__): ...

    arguments = {setup: {"search_path": "a"}} if setup == "server_settings" else {}
    harmless = {"server_settings": {"application_name": "shop.api"}}
    engine = create_async_engine(address_of(bench.dsn), connect_args=arguments or harmless)
    if setup and not arguments:
        event.listen(engine.sync_engine, setup, select_tenant, named=named)

    async def pay(branch):
        for _ in range(2):
            async with branch.session(async_sessionmaker(engine)) as session:
                await session.execute(text(PAY))

    assert await run_as(bench, ROLES[0], pay) is None
    warnings = [message for message in caplog.messages if "does not use the sessionmaker's engine" in message]
    subject = "argument 'server_settings'" if arguments else f"{setup} listener select_tenant"
    assert [subject in warning for warning in warnings] == ([True] if setup else [])


@pytest.mark.parametrize("name", ["before_cursor_execute", "connect"])
async def test_a_listener_for_all_engines_runs_and_is_not_reported_as_ignored(bench, caplog, name):
    calls = []

    def count_calls(*_):
        calls.append(name)

    async def pay(branch):
        async with branch.session(async_sessionmaker(create_async_engine(address_of(bench.dsn)))) as session:
            await session.execute(text(PAY))

    event.listen(Engine, name, count_calls)
    try:
        assert await run_as(bench, ROLES[0], pay) is None
    finally:
        event.remove(Engine, name, count_calls)
    assert calls
    assert ("but only with a stand-in" in caplog.text) is (name == "connect")
    assert "does not use the sessionmaker's engine" not in caplog.text


@pytest.mark.parametrize(("lock", "warns"), [("pg_advisory_lock", True), ("pg_advisory_xact_lock", False)])
async def test_a_session_lock_in_an_enlisted_session_is_reported(client, engine, caplog, lock, warns):
    async with client.transaction(wait="ended") as tx, tx.enlist("bank", engine) as session:
        await session.execute(text(f"SELECT {lock}(7)"))
    assert ("session-level advisory lock" in caplog.text) == warns


@pytest.mark.parametrize("database", ["test", "acme"])
async def test_an_operation_reports_an_engine_of_another_database(bench, caplog, database):
    engine = create_async_engine(address_of(bench.dsn).set(database=database))

    async def pay(branch):
        async with branch.session(async_sessionmaker(engine)) as session:
            await session.execute(text(PAY))

    assert await run_as(bench, ROLES[0], pay) is None
    assert ("runs in the participant's database, 'test'" in caplog.text) == (database == "acme")


MAP_USES = pytest.mark.parametrize(
    ("set_on", "warns"), [("first", True), ("first, second", False), ("engine", False), ("engine, first", False)]
)


def schema_map():
    return {"schema_translate_map": {None: "public"}}


async def write_twice(session, set_on):
    """Writes in two transactions of the session, and sets the map in those that `set_on` names."""
    account = Table("account", MetaData(), Column("balance", Integer))
    for transaction in ("first", "second"):
        if transaction in set_on:
            await session.connection(execution_options=schema_map())
        await session.execute(account.update().values(balance=7))
        await session.commit()


@MAP_USES
async def test_a_schema_map_that_outlives_a_commit_is_reported(client, engine, caplog, set_on, warns):
    source = engine.execution_options(**schema_map()) if "engine" in set_on else engine
    async with client.transaction(wait="ended") as tx, tx.enlist("bank", source) as session:
        await write_twice(session, set_on)
    assert ("does not reset the map" in caplog.text) == warns


@MAP_USES
async def test_a_schema_map_that_outlives_a_commit_is_reported_in_an_operation(bench, caplog, set_on, warns):
    engine = create_async_engine(address_of(bench.dsn), execution_options=schema_map() if "engine" in set_on else {})

    async def write(branch):
        async with branch.session(async_sessionmaker(engine)) as session:
            await write_twice(session, set_on)

    assert await run_as(bench, ROLES[0], write) is None
    assert ("does not reset the map" in caplog.text) == warns


@pytest.mark.parametrize("read_only", [True, False])
async def test_a_read_only_engine_is_reported(bank, client, engine, caplog, read_only):
    application._warn_of_read_only_engine.cache_clear()
    engine = engine.execution_options(postgresql_readonly=read_only)
    async with client.transaction(wait="ended") as tx, tx.enlist("bank", engine) as session:
        await session.execute(text(PAY))
    assert await bank.balance("ann") == 99
    assert ("a branch cannot be read-only" in caplog.text) == read_only
