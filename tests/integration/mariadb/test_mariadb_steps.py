"""Steps of sagas on real MariaDB and MySQL servers."""

import asyncio
import contextlib
import subprocess
import sys
import uuid

import pytest

from outlast.coordinator.protocol.messages import Done, Pending, Prepared, Refused
from outlast.participants.manager import Unavailable
from outlast.participants.mariadb import MariaDbBranch
from outlast.participants.mariadb.session import Session
from outlast.participants.operations import Refuse
from tests.support.mariadb import WITHDRAW, new_server
from tests.support.mariadb_bench import bench_of_user, breaking_bench, emptied, held, operations, stocked
from tests.support.migration_contract import MigrationContract
from tests.support.prepared_contract import acked
from tests.support.step_contract import (
    ServedStepContract,
    branches_and_steps_add_up,
    do,
    done,
    known_after_a_broken_commit,
    undo,
)

pytest_plugins = ["tests.support.mariadb_fixtures"]


@pytest.fixture
async def bench(each_server, each_database):
    bench = await stocked(each_server, each_database, lock_within_s=1.0)
    yield bench
    await emptied(bench)


TABLES = ("outlast_branches", "outlast_horizons", "outlast_step", "outlast_sagas")


class TestMariaDbSteps(ServedStepContract):
    pass


@pytest.mark.parametrize(
    "meeting",
    [
        ServedStepContract.test_two_participants_of_one_database_do_and_undo_it_once,
        ServedStepContract.test_an_undo_that_meets_its_step_at_work_undoes_it,
    ],
)
async def test_concurrent_participants_work_with_snapshot_isolation(meeting):
    """These say at once that a row has changed, where the others wait for its lock: a default from 11.6.2 on."""
    server = new_server(innodb_snapshot_isolation="ON")
    try:
        await server.start()
        await server.create_database("test")
        bench = await stocked(server, "test", lock_within_s=1.0)
        await meeting(ServedStepContract(), bench)
        await emptied(bench)
    finally:
        await server.kill()
        server.remove()


async def test_a_procedure_that_commits_is_found_out_and_not_repeated(bench, caplog):
    await bench.sql(
        "CREATE PROCEDURE pay_at_once() BEGIN UPDATE account SET balance = balance - 1 WHERE name = 'ann'; COMMIT; END"
    )
    gid = bench.gid()
    for _ in range(2):
        answer = await do(bench, gid, op="sql", statements=["CALL pay_at_once()"])
        assert isinstance(answer, Refused)
        assert answer.reason.startswith("transaction_ended")
    assert "ALARM" in caplog.text
    assert await bench.balance("ann") == 99


@pytest.mark.parametrize("body", ["{}; COMMIT", "ROLLBACK; {}", "ROLLBACK; {}; SIGNAL SQLSTATE '45000'"])
async def test_an_undo_that_ends_its_transaction_is_not_repeated_for_ever(bench, body):
    pay = "UPDATE account SET balance = balance + 1 WHERE name = 'ann'"
    await bench.sql(f"CREATE PROCEDURE pay_back() BEGIN {body.format(pay)}; END")
    gid = bench.gid()
    assert await do(bench, gid, op="twice", statements=["CALL pay_back()"]) == done(gid, None)
    for _ in range(3):
        answer = await undo(bench, gid)
        assert isinstance(answer, Pending)
        assert answer.reason.startswith("transaction_ended")
    assert await bench.balance("ann") == 101


PAY_ONE = "UPDATE account SET balance = balance - 1 WHERE name = 'ann'"


@pytest.mark.parametrize(
    ("end", "afterwards"),
    [
        ("COMMIT", [PAY_ONE]),
        ("ROLLBACK", [PAY_ONE]),
        ("ROLLBACK", [PAY_ONE, "CALL finish()"]),
        ("ROLLBACK", ["CALL pay()"]),
    ],
)
async def test_a_retry_step_that_ends_its_transaction_does_not_repeat_its_writes(bench, end, afterwards):
    await bench.sql(f"CREATE PROCEDURE finish() BEGIN {end}; END")
    await bench.sql(f"CREATE PROCEDURE pay() BEGIN {PAY_ONE}; END")
    gid = bench.gid()
    for _ in range(3):
        answer = await do(bench, gid, kind="retry", op="sql", statements=["CALL finish()", *afterwards])
        assert answer.reason.startswith("transaction_ended")
    assert await bench.balance("ann") == 99


async def test_a_retry_step_whose_later_writes_are_rolled_back_is_retried(bench):
    await bench.sql("CREATE PROCEDURE restart() BEGIN ROLLBACK; START TRANSACTION; END")
    gid = bench.gid()
    assert isinstance(await do(bench, gid, kind="retry", op="sql", statements=["CALL restart()", PAY_ONE]), Pending)
    assert await do(bench, gid, kind="retry", op="sql", statements=[PAY_ONE]) == done(gid, None)
    assert await bench.balance("ann") == 99


async def test_a_retry_step_whose_procedure_only_rolls_back_is_retried(bench):
    await bench.sql(WITHDRAW)
    gid = bench.gid()
    assert isinstance(await do(bench, gid, kind="retry", op="sql", statements=["CALL withdraw(60)"]), Pending)
    assert await do(bench, gid, kind="retry", op="sql", statements=["CALL withdraw(10)"]) == done(gid, None)
    assert await bench.balance("ann") == 90


async def test_a_procedure_that_rolls_back_is_refused_in_a_saga_and_in_a_two_phase_commit(bench):
    await bench.sql(WITHDRAW)
    step = await do(bench, bench.gid(), op="sql", statements=["CALL withdraw(60)"])
    assert step.reason.startswith("transaction_ended")
    vote = await bench.prepare(bench.gid(), op="sql", statements=["CALL withdraw(60)", "CALL withdraw(1)"])
    assert vote.reason.startswith("not_allowed: the branch tried to run ROLLBACK")
    gid = bench.gid()
    assert isinstance(await bench.prepare(gid, op="sql", statements=["CALL withdraw(10)"]), Prepared)
    assert await bench.commit(gid) == acked(gid)
    assert await bench.balance("ann") == 90


async def test_a_procedure_that_fails_is_called_again(bench):
    await bench.sql("CREATE PROCEDURE fail() BEGIN DELETE FROM account; SIGNAL SQLSTATE '45000'; END")
    gid = bench.gid()
    assert await do(bench, gid, op="twice", statements=["CALL fail()"]) == done(gid, None)
    for _ in range(2):
        assert await undo(bench, gid) == Pending(gid=gid, branch="b", reason="operation_failed")
    assert await bench.balance("ann") == 100
    await bench.sql("DROP PROCEDURE fail", "CREATE PROCEDURE fail() BEGIN END")
    assert await undo(bench, gid) == acked(gid)


async def test_any_error_of_a_statement_undoes_the_step_even_if_it_is_caught(bench):
    gid = bench.gid()
    answer = await do(bench, gid, kind="pivot", op="add", account="bob", calmly=True)
    assert answer == Refused(gid=gid, branch="b", reason="constraint: duplicate key (PRIMARY)")
    assert await bench.balance("ann") == 100


async def test_a_deadlock_undoes_one_step_which_is_done_later(bench):
    first, second = bench.gid(), bench.gid()
    both = (("ann", "bob", first), ("bob", "ann", second))
    held.clear()
    answers = await asyncio.gather(
        *(do(bench, gid, kind="pivot", op="hold", account=one, other=other) for one, other, gid in both)
    )
    assert {type(answer) for answer in answers} == {Done, Pending}
    for one, other, gid in both:
        assert await do(bench, gid, kind="pivot", op="hold", account=one, other=other) == done(gid, None)
    assert (await bench.balance("ann"), await bench.balance("bob")) == (102, 102)


SHORT_LIMITS = {"work_within_s": 1.3, "statement_within_s": 1.2, "lock_within_s": 1.0, "prune_every_s": 1.3}


def take_the_row(socket, database):
    """Returns when ann's row is free, and blocks everything here until then."""
    code = "import asyncio, asyncmy, sys\nasync def main():\n"
    code += (
        "    c = await asyncmy.connect(unix_socket=sys.argv[1], user='root', database=sys.argv[2], autocommit=True)\n"
    )
    code += "    await c.cursor().execute('UPDATE account SET balance = 7')\nasyncio.run(main())"
    subprocess.run([sys.executable, "-c", code, str(socket), database], timeout=60, check=True)


async def test_a_stalled_participant_holds_no_locks_for_long(each_server, each_database):
    """The server ends its connection, while the whole event loop waits for that."""
    bench = await stocked(each_server, each_database, **SHORT_LIMITS)

    @operations.operation(name := f"stand-still-{uuid.uuid4().hex}")
    async def stand_still(branch: MariaDbBranch) -> None:
        await branch.execute("UPDATE account SET balance = balance - 10 WHERE name = 'ann'")
        take_the_row(each_server.socket, each_database)

    gid = bench.gid()
    with contextlib.suppress(Unavailable):  # it is told that its connection is gone sooner or later
        assert isinstance(await do(bench, gid, kind="pivot", op=name), Pending)
    assert await undo(bench, gid) == acked(gid)
    assert await bench.balance("ann") == 7
    await emptied(bench)


async def test_a_participant_that_stalls_before_its_prepare_holds_no_locks_for_long(each_server, each_database):
    bench = await stocked(each_server, each_database, **SHORT_LIMITS)

    @operations.operation(name := f"stall-{uuid.uuid4().hex}")
    async def stall(branch: MariaDbBranch) -> None:
        await branch.execute("UPDATE account SET balance = balance - 10 WHERE name = 'ann'")
        take_the_row(each_server.socket, each_database)

    gid = bench.gid()
    with contextlib.suppress(Unavailable):
        assert isinstance(await bench.prepare(gid, op=name), Refused)
    assert await bench.abort(gid) == acked(gid)
    assert await bench.balance("ann") == 7
    await emptied(bench)


async def test_a_user_who_cannot_create_tables_gets_the_statement_and_still_serves_2pc(bench):
    await bench.sql("DROP TABLE outlast_step, outlast_sagas")
    async with bench_of_user(bench, f"SELECT, INSERT, UPDATE, DELETE ON {bench.database}.*") as plain:
        gid = plain.gid()
        for table in ("outlast_step", "outlast_sagas"):
            answer = await do(plain, gid)
            assert isinstance(answer, Pending)
            assert answer.reason.startswith(f"no_tables: table {table} is missing")
            await bench.sql(answer.reason.partition("run this as a privileged user: ")[2])
        assert await do(plain, gid) == done(gid, b'{"left":80}')


async def test_a_read_only_user_is_told_what_to_grant_and_still_serves_2pc(bench):
    changes = [f"INSERT, UPDATE, DELETE ON {bench.database}.{table}" for table in ("account", *TABLES)]
    async with bench_of_user(bench, f"SELECT ON {bench.database}.*", *changes[:-2]) as plain:
        gid = plain.gid()
        answer = await do(plain, gid)
        assert isinstance(answer, Pending)
        assert answer.reason.startswith("no_tables: INSERT command denied")
        assert "GRANT SELECT, INSERT, UPDATE, DELETE ON outlast_step" in answer.reason
        with pytest.raises(Unavailable, match="GRANT"):  # "none was done" could be wrong
            await plain.manager.known_steps([gid])
        await bench.sql(*(f"GRANT {right} TO {plain.user}@localhost" for right in changes[-2:]))
        assert await do(plain, gid) == done(gid, b'{"left":80}')


@pytest.mark.parametrize("reaches", [True, False])
async def test_a_broken_commit_leaves_the_step_unknown_until_it_is_looked_up(each_server, each_database, reaches):
    async with breaking_bench(each_server, each_database) as (breaking, bench):
        await known_after_a_broken_commit(bench, breaking, reaches=reaches)


async def test_branches_and_steps_on_the_same_rows_outlive_kill_9_of_the_server(bench):
    await branches_and_steps_add_up(bench, bench.server_restarts)


@operations.operation("patience")
async def patience(branch: MariaDbBranch, how: str) -> object:
    """How long the server waits for this connection within a transaction."""
    if how == "refuse":
        raise Refuse("no")
    return (await branch.one(f"SELECT @@SESSION.{branch.flavor.idle_timeout}"))[0]


async def test_the_idle_timeout_applies_only_while_work_is_running(each_server, each_database, monkeypatch):
    bench = await stocked(each_server, each_database, work_connections=1)
    begin, left_behind = Session.begin, set()

    async def noting_the_timeout(session, *statements):
        left_behind.add((await session.rows(f"SELECT @@SESSION.{session.flavor.idle_timeout}"))[0][0])
        return await begin(session, *statements)

    monkeypatch.setattr(Session, "begin", noting_the_timeout)
    assert isinstance(await bench.prepare(gid := bench.gid()), Prepared)
    assert await bench.commit(gid) == acked(gid)
    for how in ("refuse", "pass"):
        branch = await bench.prepare(bench.gid(), op="patience", how=how)
        step = await do(bench, bench.gid(), kind="pivot", op="patience", how=how)
        for answer in (branch, step):
            assert answer.result == b"6" if how == "pass" else isinstance(answer, Refused)
    assert isinstance(await bench.prepare(bench.gid()), Prepared)
    assert left_behind == {28800 if each_server.kind == "mysql" else 0}
    await emptied(bench)


class TestMariaDbMigrations(MigrationContract):
    @pytest.fixture
    def url(self, bench):
        return f"{bench.server.kind}+asyncmy://root@localhost/{bench.database}?unix_socket={bench.socket}"
