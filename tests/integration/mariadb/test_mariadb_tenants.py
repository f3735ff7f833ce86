"""Operations that select a tenant's database on MariaDB."""

import asyncio
import warnings

import pytest
from sqlalchemy import Column, Integer, MetaData, Table, create_engine, text
from sqlalchemy.orm import sessionmaker

from outlast import Operations
from outlast.testing import rehearse, trial
from tests.support.mariadb_bench import emptied, operations, stocked
from tests.support.roles import PAY, ROLES, run_as
from tests.support.step_contract import do

pytest_plugins = ["tests.support.mariadb_fixtures"]


@pytest.fixture
async def bench(mariadb, mariadb_database):
    """A participant with one connection for operations. `use_tenant()` selects a database with its own accounts."""
    bench = await stocked(mariadb, mariadb_database, work_connections=1)
    bench.tenant = f"{mariadb_database}_tenant"
    await bench.sql(
        f"CREATE DATABASE {bench.tenant}",
        f"CREATE TABLE {bench.tenant}.account ENGINE=InnoDB AS SELECT * FROM account",
        f"CREATE PROCEDURE use_tenant() EXECUTE IMMEDIATE 'USE {bench.tenant}'",
    )
    yield bench
    await emptied(bench)


async def balances(bench):
    """Ann's balance in the participant's database, and in the tenant's."""
    ((at_tenant,),) = await bench.sql(f"SELECT balance FROM {bench.tenant}.account WHERE name = 'ann'")
    return await bench.balance("ann"), at_tenant


async def test_outlasts_own_rows_stay_in_the_participants_database(bench):
    async def pay(branch):
        await branch.execute("CALL use_tenant()")
        await branch.execute(PAY)
        branch.publish("paid", "ann", {})

    for role in ROLES:
        assert await run_as(bench, role, pay) is None, role
    assert await balances(bench) == (100, 100 - len(ROLES))
    assert (await bench.sql("SELECT COUNT(*) FROM outlast_outbox"))[0][0] == len(ROLES)


@pytest.mark.parametrize("then", ["SELECT 1", "SELECT no_such_column"])
async def test_the_next_operation_does_not_inherit_the_database(bench, then):
    await do(bench, bench.gid(), op="sql", statements=["CALL use_tenant()", then])
    await do(bench, bench.gid(), op="sql", statements=[PAY])
    assert await balances(bench) == (99, 100)


async def test_the_next_operation_of_a_trial_does_not_inherit_the_database(bench):
    def current_database():
        with trial(bench.dsn, operations) as database:
            database.run({"op": "sql", "statements": ["CALL use_tenant()"]})
            return database.run({"op": "one", "query": "SELECT DATABASE()"})

    assert await asyncio.to_thread(current_database) == bench.database


@pytest.mark.parametrize("named_in", ["url", "connect_args", None])
async def test_an_engine_of_another_database_is_reported(bench, caplog, named_in):
    engine = create_engine(
        f"mariadb+pymysql://localhost/{bench.tenant if named_in == 'url' else bench.database}",
        connect_args={"database": bench.tenant} if named_in == "connect_args" else {},
    )

    def pay(branch):
        with branch.session(sessionmaker(engine)) as session:
            session.execute(text(PAY))

    assert await run_as(bench, "step", pay) is None
    assert ("but branch.session() runs in the participant's database" in caplog.text) == (named_in is not None)


async def test_a_schema_map_selects_the_tenants_database(bench, caplog):
    options = {"schema_translate_map": {None: bench.tenant}}
    engine = create_engine(f"mariadb+pymysql://localhost/{bench.tenant}", execution_options=options)

    def empty_accounts(branch):
        with branch.session(sessionmaker(engine)) as session:
            session.execute(Table("account", MetaData(), Column("balance", Integer)).update().values(balance=0))

    assert await run_as(bench, "step", empty_accounts) is None
    assert await balances(bench) == (100, 0)
    assert "branch.session()" not in caplog.text


def moving(tenant, refund, update="UPDATE"):
    """An operation that takes 1 from Ann at the tenant, and a compensation that returns `refund`."""
    moves = Operations()

    @moves.operation
    async def take(branch):
        await branch.execute(f"{update} `{tenant}`.account SET balance = balance - 1 WHERE name = 'ann'")

    @moves.undo("take")
    async def give_back(branch, done):
        await branch.execute(f"{update} {tenant}.account SET balance = balance + %s WHERE name = 'ann'", (refund,))

    return moves


async def test_a_rehearsal_checks_the_table_of_a_statement_with_modifiers(bench):
    moves = moving(bench.tenant, 2, "UPDATE LOW_PRIORITY IGNORE")
    with pytest.warns(UserWarning, match=f"{bench.tenant}.account: balance is 101 and should be 100"):
        await asyncio.to_thread(rehearse, bench.dsn, moves, {"op": "take"})


async def test_a_rehearsal_reports_changes_that_are_left_in_a_tenants_database(bench):
    def warnings_of(refund, **options):
        with warnings.catch_warnings(record=True) as issued:
            warnings.simplefilter("always")
            rehearse(bench.dsn, moving(bench.tenant, refund), {"op": "take"}, **options)
        return [str(each.message) for each in issued if each.category is UserWarning]

    (warning,) = await asyncio.to_thread(warnings_of, 2)
    assert f"{bench.tenant}.account: balance is 101 and should be 100" in warning
    assert await asyncio.to_thread(warnings_of, 1) == []
    assert await asyncio.to_thread(warnings_of, 2, may_leave=[f"{bench.tenant}.account"]) == []
    assert await asyncio.to_thread(warnings_of, 2, but_for=[f"{bench.tenant}.account.balance"]) == []
    assert await asyncio.to_thread(warnings_of, 2, but_for=["another_table.balance"]) == [warning]
    assert await balances(bench) == (100, 100)
