"""Operations and applications that switch to another role than the participant's, with SET ROLE.

PostgreSQL 18 has changed the role that deferred triggers run as, so `.ci/run` also runs this file on PostgreSQL 14.
"""

import asyncio
import contextlib
import uuid
from dataclasses import dataclass

import asyncpg
import pytest
from sqlalchemy import create_engine, event, make_url, text
from sqlalchemy.orm import sessionmaker

from outlast import SyncClient
from outlast.coordinator.client import Client
from outlast.coordinator.protocol.messages import Prepared
from outlast.participants.manager import Unavailable
from outlast.participants.postgres.errors import explain_failed_prepare
from outlast.participants.postgres.names import marker_statement, transaction_name
from outlast.participants.server import start
from outlast.participants.settings import ServerSettings
from tests.support.postgres_bench import PostgresBench, bench_on
from tests.support.prepared_contract import acked
from tests.support.roles import PAY, ROLES, run_as

pytest_plugins = ["tests.support.postgres"]


@dataclass
class Roles:
    """`service` is the participant's user, and a member of `tenant`. `stranger` is an unrelated user."""

    service: str
    tenant: str
    stranger: str


@pytest.fixture
def roles():
    suffix = uuid.uuid4().hex[:8]
    return Roles(f"service_{suffix}", f"Tenant {suffix}", f"stranger_{suffix}")


@pytest.fixture
async def bench(dsn, postgres, roles):
    """A participant that is not a superuser."""
    everyone = f'{roles.service}, "{roles.tenant}", {roles.stranger}'
    async with bench_on(dsn) as admin:
        await admin.stop()
        await admin.other.execute(
            f'CREATE USER {roles.service} NOINHERIT; CREATE USER {roles.stranger}; CREATE ROLE "{roles.tenant}";'
            f' GRANT "{roles.tenant}" TO {roles.service}; GRANT USAGE ON SCHEMA public TO {everyone};'
            f" GRANT CREATE ON SCHEMA public TO {roles.service};"
            f" GRANT ALL ON account TO {everyone}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {roles.service};"
            f" GRANT SELECT, INSERT ON outlast_branches TO {everyone}; GRANT SELECT ON outlast_horizons TO {everyone}"
        )
        # With one connection, a role that stayed in effect would break the participant's next statement.
        bench = PostgresBench(postgres.dsn("test", user=roles.service), finish_connections=1)
        bench.other = admin.other
        await bench.start()
        yield bench
        await bench.stop()
        await admin.start()


async def prepare(bench, gid, account, *, user, role="NONE"):
    connection = await asyncpg.connect(bench.dsn, user=user)
    try:
        await connection.execute(
            f"BEGIN; SET LOCAL ROLE {role}; UPDATE account SET balance = 1 WHERE name = '{account}';"
            f" {marker_statement(gid, 'b')}; PREPARE TRANSACTION '{transaction_name(gid, 'b')}'"
        )
    finally:
        await connection.close()


async def test_the_participant_finishes_branches_of_a_role_that_it_can_assume(bench, roles):
    committed, aborted, own = bench.gid(), bench.gid(), bench.gid()
    await prepare(bench, committed, "ann", user=roles.service, role=f'"{roles.tenant}"')
    await prepare(bench, aborted, "bob", user=roles.service, role=f'"{roles.tenant}"')
    await prepare(bench, own, "cy", user=roles.service)
    assert {each.gid for each in await bench.restart()} == {committed, aborted, own}
    assert isinstance(await bench.prepare(committed, op="outlast.enlisted"), Prepared)
    for _ in range(2):  # decisions can be delivered twice
        assert await bench.commit(committed) == acked(committed)
        assert await bench.abort(aborted) == acked(aborted)
        assert await bench.commit(own) == acked(own)
    assert [await bench.balance(name) for name in ("ann", "bob", "cy")] == [1, 100, 1]
    assert await bench.held() == set()


async def test_an_unrelated_users_branch_is_an_alarm_until_that_role_is_granted(bench, roles):
    gid = bench.gid()
    await prepare(bench, gid, "ann", user=roles.stranger)
    assert await bench.manager.in_doubt() == []
    for message in (bench.prepare(gid, op="outlast.enlisted"), bench.commit(gid), bench.abort(gid)):
        with pytest.raises(Unavailable, match=f"ALARM: .* user {roles.stranger}"):
            await message
    await bench.other.execute(f"GRANT {roles.stranger} TO {roles.service}")
    assert await bench.abort(gid) == acked(gid)
    assert (await bench.held(), await bench.balance("ann")) == (set(), 100)


async def test_a_superuser_finishes_the_branch_of_any_user(dsn, bench, roles):
    async with bench_on(dsn) as superuser:
        gid = superuser.gid()
        await prepare(bench, gid, "ann", user=roles.stranger)
        assert await superuser.commit(gid) == acked(gid)
        assert await superuser.balance("ann") == 1


@pytest.mark.parametrize("fails", [False, True])
async def test_an_application_can_use_row_level_security_with_set_role(bench, roles, node, fails):
    await bench.other.execute(
        "ALTER TABLE account ENABLE ROW LEVEL SECURITY;"
        f""" CREATE POLICY own ON account TO "{roles.tenant}" USING (name = 'ann')"""
    )
    participant = await start(bench.new_manager(), settings=ServerSettings(coordinators=(node.url,)))
    try:
        await node.register("bank", participant.url)
        async with Client([node.url]) as client, asyncpg.create_pool(bench.dsn, min_size=0, max_size=1) as pool:
            with contextlib.suppress(ZeroDivisionError):
                async with client.transaction() as tx:
                    async with tx.enlist("bank", pool) as connection:
                        await connection.execute(f'SET LOCAL ROLE "{roles.tenant}"')
                        await connection.execute("UPDATE account SET balance = 1")
                    if fails:
                        raise ZeroDivisionError
            result = await client.get(tx.gid, wait="ended")
    finally:
        await participant.stop()
    assert (result.ended, result.committed) == (True, not fails)
    assert [await bench.balance(name) for name in ("ann", "bob")] == [100 if fails else 1, 100]
    assert await bench.held() == set()


NO_OVERDRAFT = """
    ALTER TABLE account ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON account TO "{tenant}" USING (name = 'ann');
    CREATE FUNCTION no_overdraft() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF EXISTS (SELECT FROM account WHERE balance < 0) THEN
            RAISE check_violation USING CONSTRAINT = 'no_overdraft';
        END IF;
        RETURN NULL;
    END $$;
    CREATE CONSTRAINT TRIGGER no_overdraft AFTER UPDATE ON account DEFERRABLE INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION no_overdraft()
"""


@pytest.mark.parametrize("publishes", [False, True])
@pytest.mark.parametrize("how", ["SET LOCAL ROLE", "SET ROLE"])
async def test_a_deferred_trigger_runs_as_the_role_of_its_operation(bench, roles, how, publishes):
    """Row-level security hides all accounts from the participant's own user, so for that user the check would pass."""
    await bench.other.execute(NO_OVERDRAFT.format(tenant=roles.tenant))

    def running(statement):
        async def function(branch):
            assert await branch.fetchval("SELECT current_user") == roles.service
            await branch.execute(f'{how} "{roles.tenant}"')
            await branch.execute(statement)
            if publishes:
                branch.publish("paid", "ann", {})

        return function

    for role in ROLES:
        assert await run_as(bench, role, running(PAY)) is None
        reason = await run_as(bench, role, running("UPDATE account SET balance = -1"))
        assert "no_overdraft" in str(reason), role
    assert await bench.balance("ann") == 100 - len(ROLES)


async def test_an_engine_listener_that_sets_the_role_is_named_in_the_error(bench, roles, node):
    engine = create_engine(make_url(bench.dsn).set(drivername="postgresql+psycopg"))
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql(f'SET LOCAL ROLE "{roles.tenant}"'))

    def pay():
        sessions = sessionmaker(engine)
        with SyncClient([node.url]) as client, client.transaction() as tx, tx.enlist("bank", sessions) as session:
            session.execute(text(PAY))

    participant = await start(bench.new_manager(), settings=ServerSettings(coordinators=(node.url,)))
    try:
        await node.register("bank", participant.url)
        with pytest.raises(ValueError, match="an event listener of the engine"):
            await asyncio.to_thread(pay)
    finally:
        engine.dispose()
        await participant.stop()
    assert await bench.balance("ann") == 100


async def test_a_role_that_cannot_prepare_is_told_which_privileges_it_needs(bench, roles):
    await bench.other.execute(f"REVOKE INSERT ON outlast_branches FROM {roles.stranger}")
    with pytest.raises(asyncpg.InsufficientPrivilegeError) as caught:
        await prepare(bench, bench.gid(), "ann", user=roles.stranger)
    explain_failed_prepare(caught.value)
    assert "needs SELECT and INSERT on outlast_branches" in caught.value.__notes__[0]
