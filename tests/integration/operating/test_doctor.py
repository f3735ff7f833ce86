"""Runs `outlast doctor` against a real cluster, real participant servers and real databases."""

import asyncio
import json
from pathlib import Path
from typing import Any

import asyncpg
import pytest

from outlast import Operations
from outlast.cluster.cli import main
from outlast.cluster.doctor.mariadb import look as look_at_mariadb
from outlast.cluster.doctor.postgres import look as look_at_postgres
from outlast.cluster.lab.servers.mariadb import MariaDbServer
from outlast.cluster.lab.servers.postgres import PostgresServer
from outlast.cluster.local.cluster import LocalCluster
from outlast.participants.mariadb.names import xid_of
from outlast.participants.postgres import PostgresManager
from outlast.participants.server import Participant
from outlast.participants.settings import ServerSettings
from tests.support.database_folders import new_postgres
from tests.support.mariadb import connect
from tests.support.nodes import RunningNode
from tests.support.participants import ScriptedParticipant, hang, on, saying
from tests.support.world import UNHURRIED, eventually

pytestmark = [pytest.mark.tools, pytest.mark.processes]
pytest_plugins = ["tests.support.mariadb_fixtures", "tests.support.postgres"]


class Doctor:
    """Runs the command on a thread, as it has an event loop of its own, and reads what it says."""

    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys

    async def __call__(self, *words: object) -> tuple[int, dict[str, Any]]:
        status, out = await self.run("doctor", *words, "--json")
        return status, json.loads(out)

    async def run(self, *words: object) -> tuple[int, str]:
        status = await asyncio.to_thread(main, [str(word) for word in words])
        return status, self._capsys.readouterr().out


@pytest.fixture
def examine(capsys: pytest.CaptureFixture[str]) -> Doctor:
    return Doctor(capsys)


def finding(report: dict[str, Any], code: str) -> dict[str, Any]:
    found = [each for each in report["findings"] if each["code"] == code]
    assert len(found) == 1, report
    return dict(found[0])


# ------------------------------------------------------------------------------------------------ the cluster


async def test_a_cluster_from_health_through_a_heuristic_to_the_loss_of_its_majority(
    tmp_path: Path, examine: Doctor, null: Participant, scripted: ScriptedParticipant
) -> None:
    async with LocalCluster(tmp_path / "c", settings=UNHURRIED) as cluster, cluster.caller() as caller:
        at = ("--data", cluster.data)
        for name, url in (("well", null.url), ("mad", scripted.url)):
            answer = await caller.anywhere("PUT", f"/v1/participants/{name}", body={"url": url}, within_s=30)
            assert answer.status == 200
        scripted.rule = on("branches", saying({"branches": []}), scripted.rule)
        status, report = await examine(*at)
        assert (status, report["findings"], report["unseen"]) == (0, [], []), report
        assert {"node n1", "node n2", "node n3", "participant well", "participant mad"} == set(report["seen"])
        assert (await examine.run("doctor", *at))[1].endswith("result: healthy (exit status 0)\n")

        # A participant that cannot follow, and an operator who resolves it.
        scripted.rule = on("commit", saying({"state": "aborted"}, status=409), scripted.rule)
        body = {"branches": [{"participant": "well"}, {"participant": "mad"}]}
        txn = (await caller.anywhere("POST", "/v1/transactions", body=body, within_s=30)).body

        async def contradicted() -> bool:
            answer = await caller.anywhere("GET", f"/v1/transactions/{txn['gid']}", within_s=30)
            return bool(answer.body.get("heuristic") == "contradicted")

        await eventually(contradicted, "the contradiction is logged")
        status, report = await examine(*at)
        assert status == 2
        assert txn["gid"] in finding(report, "contradicted")["todo"]
        (flight,) = report["in_flight"]
        assert "waiting for an operator" in flight["why"][0]
        assert not report["restart"]["helps"]
        words = ("tx", "resolve", txn["gid"], "--branch", "mad", "--abort", "--note", "refunded", *at)
        assert (await examine.run(*words))[0] == 0

        # It survives the leader, and a restart of all.
        dead = await cluster.kill_leader()
        await cluster.wait_for_leader()
        status, report = await examine(*at)
        assert status == 1, report
        assert finding(report, "resolved_by_hand")["about"] == [txn["gid"], "mad"]
        assert "the node is not responding" in finding(report, "node_down")["what"]
        await cluster.start_node(dead)
        await cluster.stop()
        await cluster.start()
        assert "refunded" in (await examine.run("tx", "show", txn["gid"], *at))[1]
        status, report = await examine(*at)
        assert (status, [each["code"] for each in report["findings"]]) == (1, ["resolved_by_hand"])
        assert (await examine.run("tx", "acknowledge", txn["gid"], *at))[0] == 0
        assert (await examine(*at))[0] == 0

        # Without a majority nobody can tell what is in flight.
        await cluster.kill("n1")
        await cluster.kill("n2")

        async def nobody_leads() -> bool:
            _, report = await examine(*at)
            return any(each["code"] == "no_leader" for each in report["findings"])

        await eventually(nobody_leads, "n3 knows that nobody leads")
        status, report = await examine(*at)
        assert (status, report["restart"]["helps"]) == (2, True)
        assert "transactions and participants" in [each["where"] for each in report["unseen"]]
        await cluster.kill("n3")
        assert (await examine(*at))[0] == 3, "nothing was seen"


async def test_a_dead_participant_and_its_waiting_transactions_are_reported(
    node: RunningNode, examine: Doctor, scripted: ScriptedParticipant
) -> None:
    async with ScriptedParticipant(rule=on("commit", hang)) as dying:
        await node.register("dead", dying.url)
        gid = (await node.submit("dead")).json["gid"]
    await eventually(lambda: node.node.driver.participant_statuses()["dead"].down, "its channel is down")
    status, report = await examine("--url", node.url, "--prepared-limit", "0.01")
    assert status == 2
    assert finding(report, "participant_down")["severity"] == "critical"
    assert "waiting for dead to apply the decision" in finding(report, "transaction_stuck")["what"]
    assert [each["gid"] for each in report["in_flight"]] == [gid]
    assert [each["where"] for each in report["unseen"]] == ["participant dead"]
    assert "dead would not respond to a new leader either" in report["restart"]["why"]
    assert (await examine("--url", node.url, "--prepared-limit", "1000"))[0] == 3, "what it holds was not seen"


async def test_a_failing_compensation_is_reported_until_it_is_resolved(
    tmp_path: Path, examine: Doctor, scripted: ScriptedParticipant
) -> None:
    refuses = saying({"state": "refused", "reason": "not_undoable: ship has no undo"})
    scripted.rule = on("undo", saying({"code": "closed", "detail": "the bank is closed"}, status=500), scripted.rule)
    scripted.rule = on("do", saying({"state": "done"}), scripted.rule)
    scripted.rule = on("branches", saying({"branches": []}), scripted.rule)
    async with (
        LocalCluster(tmp_path / "c", settings={"timing": {**UNHURRIED["timing"], "stuck_after_s": 1.0}}) as cluster,
        cluster.caller() as caller,
        ScriptedParticipant(rule=on("branches", saying({"branches": []}), refuses)) as shipping,
    ):
        at = ("--data", cluster.data)
        for name, url in (("bank", scripted.url), ("shipping", shipping.url)):
            await caller.anywhere("PUT", f"/v1/participants/{name}", body={"url": url}, within_s=30)
        plan = tmp_path / "saga.json"
        steps = [{"participant": "bank", "payload": 1}, {"participant": "shipping", "payload": 2}]
        plan.write_text(json.dumps({"protocol": "saga", "branches": steps}))
        assert (await examine.run("tx", "submit", "--file", plan, *at))[0] == 1

        async def listed() -> list[str]:
            _, out = await examine.run("tx", "list", "--state", "stuck", "--json", *at)
            return [txn["gid"] for txn in json.loads(out)["transactions"]]

        await eventually(listed, "it is stuck")
        await cluster.kill_leader()
        await cluster.wait_for_leader()
        await eventually(listed, "it is stuck for the next leader, too")
        (gid,) = await listed()
        status, report = await examine(*at)
        found = finding(report, "step_stuck")
        assert (status, found["about"]) == (2, [gid, "bank", "bank"])
        assert "the bank is closed" in found["what"]
        assert finding(report, "not_undoable")["where"] == "participant shipping"
        command = found["todo"].partition("outlast ")[2].partition(" --note")[0]
        assert (await examine.run(*command.split(), "--note", "refunded", *at))[0] == 0
        assert await listed() == []
        shown = json.loads((await examine.run("tx", "show", gid, "--json", *at))[1])
        assert (shown["state"], shown["heuristic"]) == ("aborted", "resolved")
        _, report = await examine(*at)
        assert {each["code"] for each in report["findings"]} == {"node_down", "resolved_by_hand", "not_undoable"}


async def test_unreachable_targets_are_reported_as_uninspected(tmp_path: Path, examine: Doctor) -> None:
    for words in (
        ("--postgres", tmp_path / "none"),
        ("--postgres", "env:NO_SUCH"),
        ("--postgres", "postgresql://a@b/c"),
    ):
        assert (await examine.run("doctor", "--data", tmp_path, *words))[0] == 3
    status, report = await examine("--data", tmp_path)
    assert (status, report["seen"]) == (3, [])


# ------------------------------------------------------------------------------------------------ PostgreSQL


async def test_postgres_without_prepared_transactions_is_healthy_with_a_note(
    tmp_path: Path, node: RunningNode, examine: Doctor, null: Participant
) -> None:
    await node.register("well", null.url)
    assert "note:" not in (await examine.run("doctor", "--url", node.url))[1]
    server = new_postgres(settings={"max_prepared_transactions": "0"})
    try:
        await server.start()
        stock = Participant(PostgresManager(server.dsn(), Operations("stock")), ServerSettings())
        try:
            await stock.start("127.0.0.1", 0)
            await node.register("stock", stock.url)
            status, out = await examine.run("doctor", "--url", node.url)
            assert status == 0
            assert "note: the PostgreSQL settings of stock were not checked; use --postgres" in out
            assert (await examine("--url", node.url))[1]["findings"] == []

            (tmp_path / "dsn").write_text(server.dsn())
            status, out = await examine.run("doctor", "--url", node.url, "--postgres", tmp_path / "dsn")
            assert status == 2
            assert "sagas, TCC reservations and events do not need this setting" in out
            assert "note:" not in out
        finally:
            await stock.stop()
    finally:
        await server.kill()
        server.remove()


async def test_postgres_reports_the_prepared_lock_holder_and_its_waiters(
    node: RunningNode,
    examine: Doctor,
    scripted: ScriptedParticipant,
    postgres: PostgresServer,
    dsn: str,
    tmp_path: Path,
) -> None:
    file = tmp_path / "stock.dsn"
    file.write_text(dsn + "\n")
    at = ("--url", node.url, "--postgres", file)
    status, report = await examine(*at)
    assert (status, report["findings"]) == (0, []), report
    scripted.rule = on("branches", saying({"branches": []}), on("commit", hang))
    await node.register("orders", scripted.url)
    gid = (await node.submit("orders")).json["gid"]
    names = f"outlast:{gid}:orders", "somebody-else's", "outlast:test-1-999:orders"
    owner, *waiters = [await asyncpg.connect(dsn) for _ in range(4)]
    tasks: list[asyncio.Task[Any]] = []
    try:
        await owner.execute("CREATE TABLE stock(sku int PRIMARY KEY, left_over int)")
        await owner.execute("INSERT INTO stock VALUES (1, 1), (2, 2), (3, 3)")
        for at_row, name in enumerate(names, 1):
            quoted = name.replace("'", "''")
            change = f"UPDATE stock SET left_over = 0 WHERE sku = {at_row}"
            await owner.execute(f"BEGIN; {change}; PREPARE TRANSACTION '{quoted}'")
        # Two for the row, so that one waits behind the other; one for the table.
        first, second, third = waiters
        for connection, statement in (
            (first, "UPDATE stock SET left_over = 1 WHERE sku = 1"),
            (second, "UPDATE stock SET left_over = 2 WHERE sku = 1"),
            (third, "LOCK TABLE stock IN ACCESS EXCLUSIVE MODE"),
        ):
            pid = connection.get_server_pid()
            begin = "BEGIN; " if connection is third else ""
            tasks.append(asyncio.create_task(connection.execute(begin + statement)))

            async def waits(pid: int = pid) -> bool:
                return bool(await owner.fetchval("SELECT count(*) FROM pg_locks WHERE pid = $1 AND NOT granted", pid))

            await eventually(waits, f"{statement} waits")
        hidden = await owner.fetchval("SELECT pg_blocking_pids($1)", first.get_server_pid())
        assert hidden == [0], "PostgreSQL does not say who"
        status, report = await examine(*at, "--prepared-limit", "0.01")
        assert status == 2
        prepared = [each for each in report["findings"] if each["code"] == "prepared_too_long"]
        held, unknown = sorted(prepared, key=lambda each: each["about"][0] != gid)
        pids = [connection.get_server_pid() for connection in waiters]
        assert all(f"pid {pid} " in held["what"] for pid in pids), held
        assert held["severity"] == "critical"
        assert "decided to commit" in held["what"]
        assert "locks on stock" in held["what"]
        assert f"COMMIT PREPARED 'outlast:{gid}:orders'" in held["todo"]
        # From another database of the server the table has no name.
        elsewhere = tmp_path / "elsewhere.dsn"
        elsewhere.write_text(postgres.dsn())
        _, other = await examine("--url", node.url, "--postgres", elsewhere, "--prepared-limit", "0.01")
        seen = [each["what"] for each in other["findings"] if each["about"][0] == gid]
        assert any("holds locks on relations of database" in what for what in seen), seen
        assert "does not know the transaction" in unknown["what"]
        assert "ROLLBACK PREPARED 'outlast:test-1-999:orders'" in unknown["todo"]
        foreign = finding(report, "foreign_prepared")
        assert (foreign["severity"], foreign["about"][0]) == ("info", names[1])
        assert (await node.show(gid))["state"] == "committing", "to look changes nothing"
        assert (await node.call("GET", "/v1/transactions/test-1-999")).status == 404
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for connection in waiters:
            connection.terminate()
        for name in names:
            quoted = name.replace("'", "''")
            if await owner.fetchval("SELECT count(*) FROM pg_prepared_xacts WHERE gid = $1", name):
                await owner.execute(f"ROLLBACK PREPARED '{quoted}'")
        await owner.close()


async def test_branches_of_other_transaction_managers_are_reported_without_a_cluster(
    examine: Doctor, dsn: str, mariadb: MariaDbServer, mariadb_database: str, tmp_path: Path
) -> None:
    """The names are those that the drivers for Java, and SQLAlchemy, give to the transactions of these programs."""
    programs = {"131077_AAAA_BBBB": "Narayana", "1096044365_MTI3_LjE=": "Atomikos", f"_sa_{7:032x}": "SQLAlchemy"}
    there, here, waiting = await asyncpg.connect(dsn), *[await connect(mariadb, mariadb_database) for _ in range(2)]
    xid = "X'00ff0a',X'00ff0b',131077"
    files = {"postgres": dsn, "mariadb": mariadb.dsn(mariadb_database)}
    for name, at in files.items():
        (tmp_path / name).write_text(at)
    where = [word for name in files for word in (f"--{name}", tmp_path / name)]
    update = "UPDATE goods SET n = 0 WHERE sku = {}"
    waits = None
    try:
        for run in (there.execute, here.run):
            await run("CREATE TABLE goods(sku int PRIMARY KEY, n int)")
            await run("INSERT INTO goods VALUES (0, 1), (1, 1), (2, 1)")
        for sku, name in enumerate(programs):
            await there.execute(f"BEGIN; {update.format(sku)}; PREPARE TRANSACTION '{name}'")
        await here.run(f"XA START {xid}", update.format(0), f"XA END {xid}", f"XA PREPARE {xid}")
        waits = asyncio.create_task(waiting.run(update.format(0)))

        async def seen() -> dict[str, Any] | None:
            """MariaDB names only the locks that somebody wants."""
            status, report = await examine("--data", tmp_path, *where)
            assert status == 3, "the cluster was not seen"
            found = {each["about"][0]: each for each in report["findings"] if each["code"] == "foreign_prepared"}
            return found if f"{mariadb_database}.goods" in found[xid]["what"] else None

        found = await eventually(seen, "it is seen who holds what")
        assert found.keys() == {*programs, xid}
        for name, program in {**programs, xid: "Narayana"}.items():
            assert f" by {program}; it holds locks on " in found[name]["what"], found[name]
            assert f"{program} has to end the branch" in found[name]["todo"]
        assert all("locks on goods (RowExclusiveLock)" in found[name]["what"] for name in programs)
        assert f"connection {waiting.id} " in found[xid]["what"]
    finally:
        await here.run(f"XA ROLLBACK {xid}")
        await asyncio.gather(*([waits] if waits else []), return_exceptions=True)
        for name in programs:
            await there.execute(f"ROLLBACK PREPARED '{name}'")
        for connection in (there, here, waiting):
            await connection.close()


async def test_an_unreachable_postgres_is_reported_as_uninspected(
    node: RunningNode, examine: Doctor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STOCK_DSN", "postgresql://ann:secret@127.0.0.1:1/stock")
    status, report = await examine("--url", node.url, "--postgres", "env:STOCK_DSN")
    assert (status, [each["where"] for each in report["unseen"]]) == (3, ["PostgreSQL env:STOCK_DSN"])
    assert "secret" not in json.dumps(report)


# ------------------------------------------------------------------------------------------------ MariaDB


async def test_mariadb_reports_the_waiters_of_a_branch_and_how_to_end_it(
    node: RunningNode,
    examine: Doctor,
    scripted: ScriptedParticipant,
    mariadb: MariaDbServer,
    mariadb_database: str,
    tmp_path: Path,
) -> None:
    file = tmp_path / "stock.dsn"
    file.write_text(mariadb.dsn(mariadb_database))
    at = ("--url", node.url, "--mariadb", file)
    status, report = await examine(*at)
    assert (status, report["findings"]) == (0, []), report
    _, report = await examine("--url", node.url, "--mysql", file)
    assert f"MariaDB {file}" in report["seen"], "the server is named, not the option"
    scripted.rule = on("branches", saying({"branches": []}), on("commit", hang))
    await node.register("stock", scripted.url)
    gid = (await node.submit("stock")).json["gid"]
    owner, preparing, *waiters = [await connect(mariadb, mariadb_database) for _ in range(4)]
    xid = xid_of(gid, "stock", database=mariadb_database, connection=preparing.id).sql
    tasks: list[asyncio.Task[Any]] = []
    try:
        await owner.run("CREATE TABLE stock(sku int PRIMARY KEY, n int)", "INSERT INTO stock VALUES (1, 1)")
        change = "UPDATE stock SET n = 0 WHERE sku = 1"
        await preparing.run(f"XA START {xid}", change, f"XA END {xid}", f"XA PREPARE {xid}")
        for connection in waiters:
            await connection.run("SET SESSION innodb_lock_wait_timeout = 60")
            tasks.append(asyncio.create_task(connection.run("UPDATE stock SET n = 2 WHERE sku = 1")))

        async def held(first: str) -> dict[str, Any] | None:
            status, report = await examine(*at, "--prepared-limit", "0.01")
            found = [each for each in report["findings"] if each["code"] == "prepared_too_long"]
            if not found or any(f"connection {each.id} " not in found[0]["what"] for each in waiters):
                return None
            assert (status, found[0]["severity"]) == (2, "critical")
            return found[0] if (first in found[0]["todo"]) else None

        found = await eventually(lambda: held(f"first KILL {preparing.id}"), "the holder is shown with its connection")
        assert f"XA COMMIT {xid};" in found["todo"]
        assert f"{mariadb_database}.stock" in found["what"]
        assert found["about"][:2] == [gid, "stock"]
        await preparing.close()
        found = await eventually(lambda: held(f"XA COMMIT {xid};"), "and without")
        await eventually(
            lambda: _without(held, "first KILL"), "its connection is gone, and nobody has to be ended before"
        )
    finally:
        for connection in waiters:
            await owner.run(f"KILL {connection.id}")
        await asyncio.gather(*tasks, return_exceptions=True)
        await preparing.close()
        # Finished only once InnoDB has let go of the connection: before, MariaDB would not do it.
        owners = "SELECT count(*) FROM information_schema.INNODB_TRX WHERE trx_mysql_thread_id <> 0"

        async def nobody() -> bool:
            await asyncio.sleep(0.15)
            return bool((await owner.run(owners))[0][0] == 0)

        await eventually(nobody, "nobody owns the branch")
        await owner.run(f"XA ROLLBACK {xid}")
        await owner.close()


async def _without(look: Any, words: str) -> bool:
    found = await look("")
    return found is not None and words not in found["todo"]


async def test_a_lock_on_the_step_table_does_not_hide_the_other_facts(dsn: str) -> None:
    restore = await asyncpg.connect(dsn)
    try:
        await restore.execute("CREATE TABLE outlast_step(cluster varchar(24) NOT NULL, changed_at timestamp NOT NULL)")
        await restore.execute("BEGIN; LOCK TABLE outlast_step")
        assert (await look_at_postgres("db", dsn)).trouble is None
    finally:
        await restore.close()


async def test_a_lock_on_the_step_table_does_not_hide_the_other_facts_on_mariadb(
    mariadb: MariaDbServer, mariadb_database: str
) -> None:
    dump = await connect(mariadb, mariadb_database)
    try:
        await dump.run("CREATE TABLE outlast_step(cluster varchar(24) NOT NULL, changed_at timestamp NOT NULL)")
        await dump.run("LOCK TABLES outlast_step WRITE")
        assert (await look_at_mariadb("db", mariadb.dsn(mariadb_database))).trouble is None
    finally:
        await dump.close()


async def test_old_records_of_steps_are_counted_for_each_cluster(
    dsn: str, mariadb: MariaDbServer, mariadb_database: str
) -> None:
    table = "CREATE TABLE outlast_step(cluster varchar(24) NOT NULL, changed_at timestamp NOT NULL)"
    old = "'2001-01-01 12:00:00'"
    rows = f"INSERT INTO outlast_step VALUES ('shop', {old}), ('shop-2', {old}), ('shop', {old}), ('shop', now())"
    there, here = await asyncpg.connect(dsn), await connect(mariadb, mariadb_database)
    for statement in (table, rows):
        await there.execute(statement)
        await here.run(statement)
    await there.close()
    await here.close()
    for look, at in ((look_at_postgres, dsn), (look_at_mariadb, mariadb.dsn(mariadb_database))):
        facts = await look("db", at)
        assert facts.steps_kept == {"shop": 2, "shop-2": 1}, facts.trouble
