"""SQLAlchemy engines and sessions in application-managed transactions, on PostgreSQL, MariaDB and MySQL."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext, suppress

import asyncpg
import pytest
import sqlalchemy
from sqlalchemy import event, func, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError, InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_scoped_session, async_sessionmaker
from sqlalchemy.ext.asyncio import create_async_engine as create
from sqlalchemy.orm import Session, sessionmaker

from outlast.coordinator.client import Client, HooksPending, OutcomeUnknown, TransactionAborted
from outlast.coordinator.client.adapters import source_of
from outlast.participants.sqlalchemy import unexpired
from tests.support.accounts import Account, address_of
from tests.support.application_contract import Bank, Gate, client, gate, outlive_the_abort, served
from tests.support.mariadb_bank import bank as mariadb_bank
from tests.support.mariadb_bank import mysql_bank
from tests.support.postgres_bank import bank as postgres_bank

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

__all__ = ["client", "gate", "mariadb_bank", "mysql_bank", "postgres_bank", "served"]


@pytest.fixture(params=["postgres", "mariadb", "mysql"])
def bank(request: pytest.FixtureRequest) -> Bank:
    return request.getfixturevalue(f"{request.param}_bank")


@pytest.fixture
async def engine(bank: Bank, caplog: pytest.LogCaptureFixture) -> AsyncIterator[AsyncEngine]:
    """With one connection, so that each test shows that it comes back; and SQLAlchemy has nothing to complain of."""
    engine = create(address_of(bank.dsn), pool_size=1, max_overflow=0, pool_timeout=5)
    yield engine
    async with engine.connect() as connection:
        assert await connection.scalar(select(func.count()).select_from(Account)) >= 3
    assert engine.pool.checkedout() == 0
    await engine.dispose()
    assert [record for record in caplog.records if record.name.startswith("sqlalchemy")] == []
    await bank.over()


async def names(session: AsyncSession) -> list[str]:
    """The accounts, as SQLAlchemy sees them afterwards."""
    found = (await session.scalars(select(Account.name).order_by(Account.name))).all()
    await session.rollback()
    return list(found)


async def test_a_sessionmaker_can_be_enlisted(bank: Bank, client: Client, engine: AsyncEngine) -> None:
    maker = async_sessionmaker(engine)
    for number in range(3):
        async with client.transaction() as tx, tx.enlist("bank", maker) as session:
            assert session.bind.dialect.name == engine.dialect.name
            session.add(new := Account(name=f"new-{number}", balance=0))
            ann = await session.get_one(Account, "ann")
            ann.balance -= 10
        assert (new.name, ann.balance) == (f"new-{number}", 90 - 10 * number)
        assert (await client.get(tx.gid, wait="ended")).committed
    assert await bank.balance("ann") == 70


async def test_a_write_through_another_connection_of_an_enlisted_engine_is_reported(bank, client, caplog):
    engine = create(address_of(bank.dsn))

    async def run(statement):
        async with engine.begin() as other:
            await other.execute(text(statement))

    async with client.transaction(wait="ended") as tx, tx.enlist("bank", engine) as first:
        first.add(Account(name="first", balance=0))
        async with tx.enlist("bank", engine, branch="second") as second:
            second.add(Account(name="second", balance=0))
        await run("SELECT 1")
        async with engine.connect() as other:
            assert await other.run_sync(lambda each: each.scalar(sqlalchemy.ColumnDefault(7))) == 7
    await run("UPDATE account SET balance = 90 WHERE name = 'ann'")
    assert "another of its connections" not in caplog.text

    async with client.transaction(wait="ended") as tx, tx.enlist("bank", engine):
        await run("UPDATE account SET balance = 80 WHERE name = 'ann'")
        await run("UPDATE account SET balance = 70 WHERE name = 'ann'")
    await engine.dispose()
    assert caplog.text.count("another of its connections") == 1
    assert await bank.balance("ann") == 70


async def test_a_missing_await_aborts(bank: Bank, client: Client, engine: AsyncEngine) -> None:
    scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
    for target in ("session", "scoped", "connection"):
        with pytest.raises(RuntimeError, match=r"execute\(\) was called without await"):
            async with client.transaction() as tx, tx.enlist("bank", scoped) as session:
                (await session.get_one(Account, "ann")).balance -= 10
                targets = {"session": session, "scoped": scoped, "connection": await session.connection()}
                targets[target].execute(text("UPDATE account SET balance = 0"))
        assert (await client.get(tx.gid, wait="ended")).aborted
    await scoped.remove()
    assert await bank.balance("ann") == 100


@pytest.mark.filterwarnings("ignore:coroutine 'AsyncSession.commit' was never awaited")
async def test_a_missing_await_of_commit_aborts_only_if_work_is_lost(
    bank: Bank, client: Client, engine: AsyncEngine
) -> None:
    async with client.transaction(wait="ended") as tx, tx.enlist("bank", engine) as session:
        (await session.get_one(Account, "ann")).balance -= 10
        session.commit()
    with pytest.raises(RuntimeError, match=r"commit\(\) was called without await"):
        async with client.transaction() as tx, tx.enlist("bank", engine) as session, session:
            (await session.get_one(Account, "ann")).balance -= 10
            session.commit()
    assert await bank.balance("ann") == 90


@pytest.mark.parametrize("source_for", [lambda engine: engine, async_sessionmaker], ids=["engine", "sessionmaker"])
async def test_the_commit_is_visible_when_the_block_ends(bank, client, engine, source_for):
    async with client.transaction() as tx, tx.enlist("bank", source_for(engine)) as session:
        (await session.get_one(Account, "ann")).balance -= 10
    assert tx.result.ended
    assert await bank.balance("ann") == 90


async def test_a_requests_session_stays_usable_afterwards(bank: Bank, client: Client, engine: AsyncEngine) -> None:
    async with async_sessionmaker(engine)() as session:
        ann = await session.get_one(Account, "ann")
        await session.commit()
        async with client.transaction() as tx, tx.enlist("bank", session) as same:
            assert same is session
            await session.refresh(ann)
            ann.balance -= 10
        assert tx.result.ended
        assert ann.balance == 90
        await session.refresh(ann)
        ann.balance -= 10
        await session.commit()
        assert await bank.balance("ann") == 80
        with pytest.raises(KeyError):
            async with client.transaction() as tx, tx.enlist("bank", session):
                session.add(new := Account(name="new", balance=0))
                await session.commit()
                raise KeyError("mine")
        assert await names(session) == ["ann", "bob", "cy"]
        session.add(new)
        await session.commit()
        assert await names(session) == ["ann", "bob", "cy", "new"]


async def test_a_task_that_outlives_the_abort_commits_nothing(bank: Bank, client: Client, engine: AsyncEngine) -> None:
    async def take(session: AsyncSession, name: str, amount: int) -> None:
        try:
            (await session.get_one(Account, name)).balance -= amount
            await session.commit()
        finally:
            await session.rollback()

    async with AsyncSession(engine) as session:
        await outlive_the_abort(bank, client, session, take)
        assert await names(session) == ["ann", "bob", "cy"]


async def test_a_session_may_be_closed_before_the_end(bank: Bank, client: Client, engine: AsyncEngine) -> None:
    async with client.transaction(wait="ended") as tx:
        async with AsyncSession(engine) as session:
            async with tx.enlist("bank", session):
                session.add(Account(name="new", balance=0))
            with pytest.raises(ValueError, match="is already enlisted in another branch"):
                source_of(session)
            session.add(Account(name="newer", balance=0))
            await session.commit()
        assert await bank.balance("ann") == 100
    async with AsyncSession(engine) as session:
        assert await names(session) == ["ann", "bob", "cy", "new", "newer"]


async def test_closing_a_session_logs_an_alarm_only_if_that_loses_work(
    bank: Bank, client: Client, engine: AsyncEngine, caplog: pytest.LogCaptureFixture
) -> None:
    async def add(session: AsyncSession) -> None:
        session.add(Account(name="new", balance=0))

    async def write(session: AsyncSession) -> None:
        await session.execute(sqlalchemy.update(Account).values(balance=Account.balance + 1))

    async def write_as_text(session: AsyncSession) -> None:
        await (await session.connection()).exec_driver_sql(f"UPDATE {Account.__tablename__} SET balance = balance + 1")

    async def fail_to_flush(session: AsyncSession) -> None:
        session.add(Account(name="ann", balance=0))
        with pytest.raises(IntegrityError):
            await session.flush()

    async def delete(session: AsyncSession, name: str) -> None:
        statement = sqlalchemy.delete(Account).where(Account.name == name)
        await session.execute(statement.returning(Account.name) if engine.dialect.delete_returning else statement)

    async def write_nothing(session: AsyncSession) -> None:
        await delete(session, "nobody")

    async def read(session: AsyncSession) -> None:
        await session.scalars(select(Account).with_for_update())

    async def write_in_savepoint(session: AsyncSession) -> None:
        async with session.begin_nested():
            await write(session)

    async def write_in_failed_savepoint(session: AsyncSession) -> None:
        with suppress(KeyError):
            async with session.begin_nested():
                await write(session)
                raise KeyError("mine")

    flush, commit, rollback = AsyncSession.flush, AsyncSession.commit, AsyncSession.rollback
    for steps, is_lost in [
        ([add], True),
        ([add, flush], True),
        ([write], True),
        ([write_as_text], True),
        ([lambda session: delete(session, "cy")], True),
        ([write_in_savepoint], True),
        ([write, write_in_failed_savepoint], True),
        ([write, commit, write], True),
        ([read, write_nothing], False),
        ([write, commit, read], False),
        ([write, rollback, read], False),
        ([write_in_failed_savepoint], False),
        ([write, fail_to_flush], False),
    ]:
        caplog.clear()
        async with client.transaction() as tx, tx.enlist("bank", engine) as session, session:
            for step in steps:
                await step(session)
        assert (f"ALARM: {tx.gid} has committed without some of its work" in caplog.text) == is_lost, steps

    caplog.clear()
    with pytest.raises(KeyError):
        async with client.transaction() as tx, tx.enlist("bank", engine) as session, session:
            await write(session)
            raise KeyError("mine")
    assert "ALARM" not in caplog.text


async def test_commits_and_rollbacks_within_move_a_savepoint(bank: Bank, client: Client, engine: AsyncEngine) -> None:
    scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
    async with client.transaction() as tx, tx.enlist("bank", scoped) as session:
        session.add(Account(name="kept", balance=0))
        await session.commit()
        session.add(Account(name="undone", balance=0))
        await session.flush()
        await session.rollback()
        with pytest.raises(IntegrityError):
            async with session.begin():
                session.add(Account(name="ann", balance=0))
        async with session.begin(), session.begin_nested():
            session.add(Account(name="kept, too", balance=0))
        assert await bank.balance("ann") == 100
        assert await bank.prepared() == []
    assert (await client.get(tx.gid, wait="ended")).committed
    assert await names(scoped()) == ["ann", "bob", "cy", "kept", "kept, too"]
    await scoped.remove()


@pytest.mark.parametrize("bank", ["postgres"], indirect=True)
async def test_a_session_sends_no_savepoint_of_its_own_and_keeps_the_deadline_after_a_rollback(bank, client, engine):
    statements = []
    event.listen(engine.sync_engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    async with client.transaction() as tx, tx.enlist("bank", engine) as session:
        await session.execute(text("SELECT 1"))
    assert statements == ["SELECT 1"]

    async with client.transaction() as tx, tx.enlist("bank", engine) as session:
        session.add(Account(name="undone", balance=0))
        await session.flush()
        await session.rollback()
        assert await session.scalar(text("SHOW statement_timeout")) != "0"
        assert await names(session) == ["ann", "bob", "cy"]


@pytest.mark.parametrize("bank", ["postgres"], indirect=True)
async def test_a_session_may_be_read_only(bank: Bank, client: Client, engine: AsyncEngine) -> None:
    async with client.transaction() as tx, tx.enlist("bank", engine, isolation="serializable") as session:
        await session.execute(text("SET TRANSACTION READ ONLY"))
        assert (await session.get_one(Account, "ann")).balance == 100
    assert tx.result.committed


@pytest.mark.parametrize("bank", ["postgres"], indirect=True)
@pytest.mark.parametrize(("through", "raised"), [("session", DBAPIError), ("driver", TransactionAborted)])
async def test_a_swallowed_error_aborts(bank, client, engine, through, raised):
    with pytest.raises(raised, match="current transaction is aborted"):
        async with client.transaction() as tx, tx.enlist("bank", engine) as session:
            session.add(Account(name="lost", balance=0))
            await session.flush()
            driver = (await (await session.connection()).get_raw_connection()).driver_connection
            with suppress(DBAPIError, asyncpg.DivisionByZeroError):
                await (
                    session.execute(text("SELECT 1 / 0")) if through == "session" else driver.execute("SELECT 1 / 0")
                )
    assert (await client.get(tx.gid, wait="ended")).aborted


async def test_an_error_in_the_final_flush_is_raised(bank: Bank, client: Client, engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session:
        with pytest.raises(IntegrityError):
            async with client.transaction() as tx, tx.enlist("bank", session):
                session.add(Account(name="ann", balance=0))
        assert (await client.get(tx.gid, wait="ended")).aborted
        assert await names(session) == ["ann", "bob", "cy"]


@pytest.mark.parametrize("made", [True, False])
async def test_after_a_late_abort_the_same_objects_can_be_added_again(
    bank: Bank, client: Client, gate: Gate, engine: AsyncEngine, made: bool
) -> None:
    new = Account(name="new", balance=0)
    async with AsyncSession(engine) as session:
        source = async_sessionmaker(engine) if made else session
        gate.let.clear()  # the participant votes too late
        with pytest.raises(TransactionAborted):
            async with client.transaction(timeout_s=1) as tx, tx.enlist("bank", source) as good:
                good.add(new)
                (await good.get_one(Account, "ann")).balance -= 10
        gate.let.set()
        assert (await client.get(tx.gid, wait="ended")).aborted
        assert await names(session) == ["ann", "bob", "cy"]
        assert (await session.get_one(Account, "ann")).balance == 100
        await session.rollback()
        async with client.transaction(wait="ended") as tx, tx.enlist("bank", source) as again:
            again.add(new)
        assert await names(session) == ["ann", "bob", "cy", "new"]


@pytest.mark.parametrize("is_closed", [False, True])
async def test_a_retry_repeats_inserts_updates_and_deletes(
    bank: Bank, client: Client, engine: AsyncEngine, is_closed: bool
) -> None:
    """is_closed: the session is closed before the outcome is known, so its objects are detached by then."""
    maker = async_sessionmaker(engine, close_resets_only=False)
    async with maker() as session:
        ann, bob, cy = [await session.get_one(Account, name) for name in ("ann", "bob", "cy")]
    new = Account(name="new", balance=7)

    async def attempt(*, fails: bool) -> None:
        async with maker() as session, client.transaction() as tx:
            async with tx.enlist("bank", session):
                session.add_all([new, ann, bob, cy])
                await session.refresh(cy)  # an expired primary key cannot be assigned without a query
                ann.balance, cy.name = 90, "dee"
                await session.delete(bob)
                await session.commit()
                await session.execute(text("SELECT 1"))
                await session.rollback()  # expires `new`, whose row the abort takes away
            if is_closed:
                await session.close()
            if fails:
                raise KeyError("mine")

    with pytest.raises(KeyError):
        await attempt(fails=True)
    await attempt(fails=False)
    assert [await bank.balance(name) for name in ("new", "ann")] == [7, 90]
    async with maker() as session:
        assert await names(session) == ["ann", "dee", "new"]
        session.add_all([Account(name=name, balance=0) for name in ("bob", "cy")])  # the fixture checks their locks
        await session.commit()


async def test_after_an_unknown_outcome_objects_do_not_count_as_stored(
    client: Client, engine: AsyncEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lost(gid: str, *_: object, **__: object) -> None:
        raise OutcomeUnknown("no answer", gid=gid)

    monkeypatch.setattr(client, "commit", lost)
    with pytest.raises(OutcomeUnknown):
        async with client.transaction() as tx, tx.enlist("bank", engine) as session:
            session.add(new := Account(name="new", balance=0))
    await client.abort(tx.gid)
    assert sqlalchemy.inspect(new).transient


async def test_after_commit_waits_until_the_commit_is_visible(
    bank: Bank, client: Client, gate: Gate, engine: AsyncEngine
) -> None:
    calls: list[Session] = []
    gate.let_commit.clear()
    with pytest.raises(HooksPending):
        async with client.transaction(timeout_s=3, patience_s=0.1) as tx, tx.enlist("bank", engine) as session:
            event.listen(session.sync_session, "after_commit", calls.append)
            (await session.get_one(Account, "ann")).balance -= 10
    assert calls == []
    gate.let_commit.set()
    await tx.run_hooks(patience_s=30)
    assert (calls, await bank.balance("ann")) == ([session.sync_session], 90)


async def test_the_isolation_of_enlist_overrides_that_of_the_engine(
    client: Client, bank: Bank, engine: AsyncEngine
) -> None:
    with nullcontext() if bank.kind == "postgres" else pytest.raises(ValueError, match="cannot be SERIALIZABLE"):
        async with client.transaction() as tx, tx.enlist("bank", engine, isolation="serializable") as session:
            assert await session.scalar(text("SHOW transaction_isolation")) == "serializable"


async def test_a_deadlock_is_raised_as_such(bank: Bank, client: Client, engine: AsyncEngine) -> None:
    other = create(engine.url)
    met = asyncio.Barrier(2)

    async def pay(engine: AsyncEngine, *accounts: str) -> None:
        async with client.transaction(timeout_s=60) as tx, tx.enlist("bank", async_sessionmaker(engine)) as session:
            for name in accounts:
                (await session.get_one(Account, name)).balance -= 1
                await session.flush()
                if name == accounts[0]:
                    await met.wait()

    done = await asyncio.gather(pay(engine, "ann", "bob"), pay(other, "bob", "ann"), return_exceptions=True)
    (error,) = filter(None, done)
    assert isinstance(error, DBAPIError)
    assert "deadlock" in str(error).lower()
    await bank.over()
    assert (await bank.balance("ann"), await bank.balance("bob")) == (99, 99)
    await other.dispose()


async def test_the_deadline_ends_a_query(bank: Bank, client: Client, engine: AsyncEngine) -> None:
    sleep = text("SELECT pg_sleep(60)" if bank.kind == "postgres" else "SELECT sleep(60)")
    async with AsyncSession(engine) as session:
        with pytest.raises(TransactionAborted, match="timeout"):
            async with client.transaction(timeout_s=1) as tx, tx.enlist("bank", session):
                session.add(Account(name="new", balance=0))
                await session.execute(sleep)
        assert (await client.get(tx.gid, wait="ended")).aborted
        assert await names(session) == ["ann", "bob", "cy"]


async def test_a_lost_connection_does_not_get_back_to_the_pool(bank: Bank, client: Client, engine: AsyncEngine) -> None:
    # On PostgreSQL, the next statement after the loss is the one that prepares the branch.
    with pytest.raises(TransactionAborted if bank.kind == "postgres" else DBAPIError):
        async with client.transaction() as tx, tx.enlist("bank", engine) as session:
            session.add(Account(name="new", balance=0))
            if bank.kind == "postgres":
                number = await session.scalar(text("SELECT pg_backend_pid()"))
                await bank.other.execute("SELECT pg_terminate_backend($1, 5000)", number)
            else:
                number = await session.scalar(text("SELECT CONNECTION_ID()"))
                await bank.other.run(f"KILL {number}")
    assert (await client.get(tx.gid, wait="ended")).aborted


async def test_no_work_slips_out_to_another_engine(bank: Bank, client: Client, engine: AsyncEngine) -> None:
    other = create(engine.url)
    maker = async_sessionmaker(engine, binds={Account: other})
    with pytest.raises(ValueError, match="outside of the transaction"):
        async with client.transaction() as tx, tx.enlist("bank", maker) as session:
            await session.execute(text("SELECT 1"))
            await session.get(Account, "ann")
    assert tx.result.aborted
    await other.dispose()
    maker = async_sessionmaker(engine, twophase=True)  # what SQLAlchemy has for several databases
    async with client.transaction() as tx, tx.enlist("bank", maker) as session:
        (await session.get_one(Account, "ann")).balance -= 10
    assert (await client.get(tx.gid, wait="ended")).committed
    assert await bank.balance("ann") == 90


@pytest.mark.parametrize("level", ["AUTOCOMMIT", "REPEATABLE READ"])
async def test_an_engine_may_have_its_own_isolation(
    bank: Bank, client: Client, engine: AsyncEngine, level: str
) -> None:
    isolated = engine.execution_options(isolation_level=level)
    async with client.transaction() as tx, tx.enlist("bank", isolated) as session:
        session.add(Account(name="new", balance=0))
        await session.flush()
        await session.rollback()
        (await session.get_one(Account, "ann")).balance -= 10
    assert (await client.get(tx.gid, wait="ended")).committed
    async with AsyncSession(engine) as session:
        assert await names(session) == ["ann", "bob", "cy"]


@pytest.mark.parametrize("set_on", ["sessionmaker", "connection"])
async def test_an_isolation_level_on_the_session_is_explained(
    bank: Bank, client: Client, engine: AsyncEngine, set_on: str
) -> None:
    options = {"execution_options": {"isolation_level": "SERIALIZABLE"}}
    maker = async_sessionmaker(engine, **(options if set_on == "sessionmaker" else {}))
    with pytest.raises(InvalidRequestError, match=r"cannot set isolation_level='SERIALIZABLE'.*pass it to enlist"):
        async with client.transaction() as tx, tx.enlist("bank", maker) as session:
            await session.connection(**(options if set_on == "connection" else {}))
    assert tx.result.aborted


async def test_an_unsupported_source_is_explained(bank: Bank, client: Client, engine: AsyncEngine) -> None:
    busy, threads = AsyncSession(engine), sqlalchemy.create_engine("postgresql+psycopg://")
    await busy.execute(text("SELECT 1"))
    for source, kind, why in (
        (busy, ValueError, "already in a transaction, as it is after any query: commit it"),
        (AsyncSession(), ValueError, r"pass async_sessionmaker\(engine\)"),
        (engine.connect(), TypeError, "AsyncConnection cannot be enlisted: pass .* an async SQLAlchemy engine"),
        (threads, TypeError, r"Engine cannot be enlisted: .*SyncClient.transaction\(\)"),
        (Session(threads), TypeError, r"Session cannot be enlisted: .*SyncClient.transaction\(\)"),
        (sessionmaker(threads), TypeError, r"sessionmaker cannot be enlisted: .*SyncClient.transaction\(\)"),
    ):
        with pytest.raises(kind, match=why):
            async with client.transaction() as tx, tx.enlist("bank", source):
                pass
        assert tx.result.aborted
    await busy.close()


async def test_enlist_fails_if_the_given_schema_lacks_the_participants_tables(
    bank: Bank, client: Client, engine: AsyncEngine
) -> None:
    """Nobody has made them there."""
    with pytest.raises((TransactionAborted, TypeError), match=r"elsewhere\.outlast_|schema"):
        async with client.transaction() as tx, tx.enlist("bank", engine, schema="elsewhere"):
            pass


@pytest.mark.parametrize("bank", ["postgres"], indirect=True)
async def test_the_settings_of_a_begin_listener_survive_a_rollback(bank, client, engine):
    async def tenant_after_rollback(session):
        await session.get_one(Account, "ann")
        await session.rollback()
        return await session.scalar(text("SHOW app.tenant"))

    event.listen(engine.sync_engine, "begin", lambda each: each.exec_driver_sql("SET LOCAL app.tenant = 'acme'"))
    async with AsyncSession(engine) as session:
        assert await tenant_after_rollback(session) == "acme"
    async with client.transaction() as tx, tx.enlist("bank", engine) as session:
        assert await tenant_after_rollback(session) == "acme"


@pytest.mark.parametrize("bank", ["postgres"], indirect=True)
@pytest.mark.parametrize("commits_in_block", [False, True])
@pytest.mark.parametrize("remedy", [None, "refresh", "expire", "populate", "accept"])
async def test_an_update_of_an_unexpired_object_is_reported(client, engine, caplog, commits_in_block, remedy):
    unexpired._reported.clear()

    async def pay_again():
        if remedy == "refresh":
            await session.refresh(ann, ["balance"])
        elif remedy == "expire":
            session.expire_all()
        (await session.get_one(Account, "ann", populate_existing=remedy == "populate")).balance -= 1

    async with AsyncSession(engine, expire_on_commit=remedy != "accept") as session:
        async with client.transaction(wait="ended") as tx, tx.enlist("bank", session):
            ann = await session.get_one(Account, "ann")
            await session.execute(text("UPDATE account SET balance = 50 WHERE name = 'ann'"))
            if commits_in_block:
                await session.commit()
                await pay_again()
        if not commits_in_block:
            async with client.transaction(wait="ended") as tx, tx.enlist("bank", session):
                await pay_again()
        assert ann.balance == (99 if remedy in (None, "accept") else 49)
    assert caplog.text.count("Account.balance was assigned, but has not been reloaded") == (remedy is None)
