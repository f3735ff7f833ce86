"""After a restore, no saga step is executed or compensated until the participants have reported their records."""

import asyncio
import shlex
import sqlite3

import pytest

from outlast.cluster.cli import main
from outlast.cluster.commands import backup
from outlast.cluster.replication.clock import SystemClock
from outlast.coordinator.leader.after_restore import AfterRestore
from outlast.coordinator.leader.requests import NewTransaction
from outlast.coordinator.ledger.found_sagas import with_rebased_waits
from outlast.coordinator.ledger.ledger import Ledger
from outlast.coordinator.ledger.verdicts import Participant
from outlast.coordinator.protocol.entries import BranchPlan
from outlast.coordinator.protocol.messages import Do, Halt, Stamp, Undo
from outlast.coordinator.protocol.transaction import Decision, StepKind, VoteKind
from outlast.coordinator.reading.json_text import json_plain, json_value
from outlast.coordinator.restore.questions import ListedBranch, NoAnswer, ParticipantQueries
from outlast.participants.manager import Envelope
from outlast.participants.operations import Operations
from outlast.participants.rules.step import Sagas
from outlast.participants.sqlite import SqliteBranch, SqliteManager
from tests.support.nodes import configs, free_ports
from tests.support.participants import honest, http
from tests.support.waiting import eventually
from tests.unit.coordinator.restore.life import Life

STEP, PIVOT, RETRY, WAIT = StepKind
COMMIT, ABORT = Decision
HOUR_MS = 3_600_000


def work(key, **more):
    return json_plain({"op": "work", "key": key, **more})


PLANS = (
    BranchPlan(name="x", participant="a", payload=work("x"), kind=STEP),
    BranchPlan(name="w", participant="", payload=b"null", kind=WAIT, after=("x",), for_ms=HOUR_MS),
    BranchPlan(name="y", participant="b", payload=work("y"), kind=STEP, after=("w",)),
    BranchPlan(name="p", participant="a", payload=work("p"), kind=PIVOT, after=("y",)),
    BranchPlan(
        name="r",
        participant="b",
        payload=work("r", seen={"$result": "p", "at": "/of"}),
        kind=RETRY,
        after=("p",),
    ),
)
"""x, then an hour later y, then the pivot p, then r, which needs p's result."""

DO = {
    "x": Do(gid="", branch="x", payload=work("x"), kind="step", after=(), deciding=3),
    "y": Do(gid="", branch="y", payload=work("y"), kind="step", after=("x",), deciding=3),
    "p": Do(gid="", branch="p", payload=work("p"), kind="pivot", after=("y",), deciding=3),
    "r": Do(gid="", branch="r", payload=work("r", seen="p"), kind="retry", after=("p",), deciding=3),
}
AT = {"x": "a", "y": "b", "p": "a", "r": "b"}


class Shops:
    """Participants a and b, each with a table of what is done, and the copy of the cluster."""

    def __init__(self, folder):
        self.folder = folder
        self.copy = b""
        self.open()

    def open(self):
        """A manager is open once: each life has new ones."""
        self.a, self.b = (self.manager(name) for name in "ab")

    def manager(self, name):
        operations = Operations()

        @operations.operation("work")
        def do(branch: SqliteBranch, key: str, seen: str | None = None) -> dict[str, str]:
            branch.execute("INSERT INTO work VALUES (?, ?, ?)", (branch.gid, key, seen))
            return {"of": key}

        @operations.undo("work")
        def undo(branch: SqliteBranch, done: dict[str, str], key: str, seen: str | None = None) -> None:
            assert done == {"of": key}
            branch.execute("DELETE FROM work WHERE gid = ? AND key = ?", (branch.gid, key))

        schema = "CREATE TABLE IF NOT EXISTS work(gid TEXT, key TEXT, seen TEXT, PRIMARY KEY (gid, key)) WITHOUT ROWID"
        return SqliteManager(self.folder / f"{name}.db", operations, schema=schema)

    def left(self, gid):
        """What is done of a saga, and not undone."""
        found = ""
        for name in "ab":
            with sqlite3.connect(self.folder / f"{name}.db") as database:
                found += "".join(key for (key,) in database.execute("SELECT key FROM work WHERE gid = ?", (gid,)))
            database.close()
        return "".join(sorted(found))


class Shopping(Life):
    """A node, and what the lost cluster did before."""

    async def __aenter__(self):
        self.world.open()
        return await super().__aenter__()

    async def lost(self, gid, *what):
        """Messages of the lost cluster: `x` does step x, `-x` undoes it, `?p` asks whether it is done."""
        for each in what:
            message = Do(gid=gid, **{name: getattr(DO[each[-1]], name) for name in DO["x"].__struct_fields__[1:]})
            if each[0] in "-?":
                message = (Undo if each[0] == "-" else Halt)(gid=gid, branch=each[-1])
            await getattr(self.world, AT[each[-1]]).handle([Envelope(message, Stamp(epoch=7))])

    def txn(self, gid):
        return self.node.node.ledger.get(gid)

    async def is_open(self):
        return (await self.status())["open"]


@pytest.fixture
async def shops(tmp_path):
    """The copy has one saga, whose first step is done, and which waits for an hour."""
    shops = Shops(tmp_path)
    async with Shopping(shops) as life:
        await life.register()
        new = NewTransaction(protocol="saga", branches=PLANS, timeout_ms=3 * HOUR_MS, key="order", body_hash=b"h")
        shops.gid = (await life.node.node.requests.submit(new)).gid
        await eventually(lambda: life.txn(shops.gid).branches[0].vote is VoteKind.DONE)
        await life.backup()
    assert shops.left(shops.gid) == "x"
    return shops


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lost", "decision", "left"),
    [
        ("y p", COMMIT, "prxy"),
        ("y p r", COMMIT, "prxy"),
        ("y -y", ABORT, ""),
        ("y ?p", ABORT, ""),
        ("y -y -x", ABORT, ""),
        ("-x", ABORT, ""),
    ],
)
async def test_decisions_made_after_the_backup_are_kept(shops, lost, decision, left):
    gid = shops.gid
    async with Shopping(shops) as life:
        await life.lost(gid, *lost.split())
        await life.restore()
        await life.register()
        await eventually(lambda: life.txn(gid).ended_at is not None)
        assert life.txn(gid).decision is decision
        assert shops.left(gid) == left
        assert life.txn(gid).heuristic is None
        await life.closed()


@pytest.mark.slow
async def test_results_from_after_the_backup_are_available_to_later_steps(shops):
    async with Shopping(shops) as life:
        await life.lost(shops.gid, "y", "p")
        await life.restore()
        await life.register()
        await eventually(lambda: life.txn(shops.gid).ended_at is not None)
        results = {branch.name: branch.result for branch in life.txn(shops.gid).branches}
        assert results["p"] == b'{"of":"p"}'
        with sqlite3.connect(shops.folder / "b.db") as database:
            assert database.execute("SELECT seen FROM work WHERE key = 'r'").fetchall() == [("p",)]
        database.close()


@pytest.mark.slow
async def test_results_that_are_too_large_are_left_out(shops, monkeypatch):
    async def results(_self, _participant, gid):
        stored = {"y": b"1" * (300 << 10), "p": b'{"of":"p"}'}
        return {name: ListedBranch(gid, name, "done", result=result) for name, result in stored.items()}

    monkeypatch.setattr(ParticipantQueries, "results", results)
    async with Shopping(shops) as life:
        await life.lost(shops.gid, "y", "p")
        await life.restore()
        await life.register()
        await eventually(lambda: life.txn(shops.gid).decision is COMMIT)
        branches = {branch.name: branch for branch in life.txn(shops.gid).branches}
        assert branches["y"].result is None
        assert "max_saga_bytes" in branches["y"].reason


@pytest.mark.slow
async def test_an_undecided_saga_continues_to_its_end_after_a_restore(shops):
    gid = shops.gid
    async with Shopping(shops) as life:
        await life.lost(gid, "y")
        await life.restore()
        await life.register()
        await life.closed()
        await eventually(lambda: life.txn(gid).ended_at is not None)
        assert shops.left(gid) == "prxy", "the wait was over: y came after it"


@pytest.mark.slow
async def test_a_wait_that_was_not_over_goes_on(shops):
    gid = shops.gid
    async with Shopping(shops) as life:
        await life.restore()
        await life.register()
        await life.closed()
        txn, driver = life.txn(gid), life.node.node.driver
        assert (txn.decision, [branch.vote for branch in txn.branches]) == (None, [VoteKind.DONE, *[None] * 4])
        assert txn.heuristic is None
        assert driver.after_restore.holds(txn) is False
        assert 0 < txn.branches[1].due_at - driver.now_ms <= HOUR_MS
        assert len(driver.performer.waits) == 1
        assert "expires_at" not in await life.node.show(gid)
        answer = await life.node.call("POST", f"/v1/transactions/{gid}/abort", {"wait_s": 5})
        assert answer.status == 200, answer.raw
        await eventually(lambda: life.txn(gid).ended_at is not None)
        assert shops.left(gid) == ""


@pytest.mark.slow
async def test_nothing_is_sent_before_all_have_answered(shops):
    gid = shops.gid
    async with Shopping(shops) as life:
        await life.lost(gid, "y", "-y")
        await life.restore()
        await life.node.register("a", life.servers[0].url, batch=True)  # b is not where the copy says
        inquiry = life.node.node.inquiry
        await eventually(lambda: inquiry.rounds > 3)
        assert shops.left(gid) == "x"
        answer = await life.node.call("POST", f"/v1/transactions/{gid}/abort", {"wait_s": 0})
        assert (answer.status, answer.code) == (503, "not_known_yet")
        assert (await life.status())["waiting_for"] == ["b"]
        assert (await life.node.call("PUT", "/v1/reconciliation", {"without": "b"})).status == 200
        await eventually(lambda: life.txn(gid).decision is ABORT)
        assert "participants were excluded" in life.txn(gid).reason
        assert (life.txn(gid).heuristic, life.txn(gid).kept) == ("hazard", True)


@pytest.mark.slow
async def test_a_saga_that_only_an_excluded_participant_knows_to_be_cancelled_is_a_hazard(shops, capsys):
    async with Shopping(shops) as life:
        await life.lost(shops.gid, "-x")
        await life.restore()
        await life.node.register("b", life.servers[1].url, batch=True)
        assert (await life.node.call("PUT", "/v1/reconciliation", {"without": "a"})).status == 200
        await eventually(lambda: life.txn(shops.gid).heuristic == "hazard")
        assert await asyncio.to_thread(main, ["tx", "show", shops.gid, "--url", life.node.url]) == 0
        assert "may contradict this outcome" in capsys.readouterr().out
        assert await asyncio.to_thread(main, ["restore", "--status", "--url", life.node.url]) == 0
        assert "1 transaction has a heuristic outcome" in capsys.readouterr().err


@pytest.mark.slow
async def test_the_status_of_a_restore_says_that_no_backup_was_restored(shops, capsys):
    life = Shopping(shops)
    life.generation = 1  # a later generation reports that it is waiting for a backup
    async with life:
        assert await asyncio.to_thread(main, ["restore", "monday.outlast", "--status", "--url", life.node.url]) == 0
        before = capsys.readouterr()
        assert "no backup has been restored" in before.out
        assert "monday.outlast is ignored, because --status does not restore" in before.err
    async with Shopping(shops) as life:
        await life.restore()
        assert await asyncio.to_thread(main, ["restore", "--status", "--url", life.node.url]) == 0
        after = capsys.readouterr()
        assert "no backup has been restored" not in after.out
        assert "is ignored" not in after.err


@pytest.mark.slow
async def test_a_restore_soon_names_the_participant_that_it_waits_for(shops, capsys, monkeypatch):
    monkeypatch.setattr(backup, "_QUIET_S", 0.0)
    file = shops.folder / "backup.outlast"
    file.write_bytes(shops.copy)
    real = backup.await_reconciliation

    async def once_it_waits(caller, _within_s):
        await eventually(lambda: life.node.node.inquiry.status()["waiting_for"] == ["b"])
        return await real(caller, 0.0)

    monkeypatch.setattr(backup, "await_reconciliation", once_it_waits)
    async with Shopping(shops) as life:
        await life.node.register("a", life.servers[0].url, batch=True)
        assert await asyncio.to_thread(main, ["restore", str(file), "--url", life.node.url]) == 3
        assert "waiting for b ..." in capsys.readouterr().err


@pytest.mark.slow
async def test_the_advice_after_an_exclusion_lists_the_doubtful_sagas(shops, capsys):
    async with Shopping(shops) as life:
        await life.restore()
        await life.node.register("a", life.servers[0].url, batch=True)
        at = ["--url", life.node.url]
        assert await asyncio.to_thread(main, ["restore", "--without", "b", *at]) == 0
        printed = capsys.readouterr()
        assert "nothing is left to reconcile" in printed.out
        advice = shlex.split(printed.err.partition("lists: outlast ")[2].splitlines()[0])
        assert await asyncio.to_thread(main, [*advice, *at]) == 0
        assert shops.gid in capsys.readouterr().out


@pytest.mark.slow
async def test_excluding_the_wrong_participant_names_the_one_that_is_awaited(shops, capsys):
    async with Shopping(shops) as life:
        await life.restore()
        await life.node.register("a", life.servers[0].url, batch=True)
        await eventually(lambda: life.node.node.inquiry.status()["waiting_for"] == ["b"])
        words = ["restore", "--without", "a", "--wait", "0.1", "--url", life.node.url]
        assert await asyncio.to_thread(main, words) == 0
        assert "the reconciliation has not ended: it is still waiting for b" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(("lost", "heuristic"), [("y p", "hazard"), ("y p r", None)])
async def test_a_saga_that_an_earlier_restore_ended_without_its_last_step_is_a_hazard(shops, lost, heuristic):
    gid = shops.gid
    async with Shopping(shops) as life:
        await life.lost(gid, *lost.split())
        await shops.a.open_sagas("test", 7, Sagas(floor=2**50))
        await life.restore()
        await life.register()
        await life.closed()
        shown = await life.node.show(gid)
        assert (shown["state"], shown.get("heuristic")) == ("committed", heuristic)
        assert ("r" in shops.left(gid)) is (heuristic is None)


@pytest.mark.slow
async def test_a_saga_that_ended_without_a_trace_leaves_the_ledger(shops, capsys):
    gid = shops.gid
    async with Shopping(shops) as life:
        await life.lost(gid, "-x")
        for manager in (shops.a, shops.b):
            await manager.open_sagas("test", 7, Sagas(floor=2**50))
        with sqlite3.connect(shops.folder / "a.db") as database:
            database.execute("DELETE FROM outlast_step")
        database.close()
        await life.node.register("unrelated", f"http://127.0.0.1:{free_ports(1)[0]}")  # keeps the reconciliation open
        await life.restore()
        await life.register()
        ledger, reloaded = life.node.node.ledger, Ledger("test")
        await eventually(lambda: ledger.get(gid) is None)
        assert (await life.outcome(gid), ledger.lost is not None) == ("forgotten", True)
        reloaded.restore(ledger.snapshot()())()
        assert reloaded.knowledge(gid) is ledger.knowledge(gid)
        await life.node.register("unrelated", life.servers[1].url)
        assert (await life.closed())["settled"]["forgotten"] == 1
        assert await life.outcome(gid) == "forgotten"
        retry = await life.node.submit("a", protocol="saga", key="order")
        assert (retry.status, retry.code) == (410, "forgotten")
        assert await asyncio.to_thread(main, ["tx", "show", "order", "--url", life.node.url]) == 1
        said = capsys.readouterr().err
        assert f"belongs to {gid}" in said
        assert "is not a transaction ID" not in said


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lost", "decision", "left"),
    [
        ("x", ABORT, ""),
        ("x y", ABORT, ""),
        ("x y ?p", ABORT, ""),
        ("x y p", COMMIT, "pxy"),
        ("x y p r", COMMIT, "prxy"),
    ],
)
async def test_sagas_that_the_backup_lacks_are_reconciled(shops, lost, decision, left):
    gid = "test-7-5"
    async with Shopping(shops) as life:
        await life.lost(gid, *lost.split())
        await life.restore()
        assert await life.outcome(gid) == "not_known_yet"
        await life.register()
        await eventually(lambda: (txn := life.txn(gid)) is not None and txn.ended_at is not None)
        await life.closed()
        txn = life.txn(gid)
        assert (txn.decision, shops.left(gid)) == (decision, left)
        assert (txn.heuristic, txn.kept) == (("incomplete", True) if decision is COMMIT else (None, False))
        if decision is COMMIT:
            shown = (await life.node.call("GET", "/v1/transactions?heuristic=true")).json["transactions"]
            assert [each["gid"] for each in shown] == [gid]
            assert (await life.node.call("POST", f"/v1/transactions/{gid}/acknowledge")).status == 200
            assert not life.txn(gid).kept


@pytest.mark.slow
async def test_many_sagas_are_listed_in_pieces(shops, monkeypatch):
    monkeypatch.setattr("outlast.participants.server.views._SAGAS_LIMIT", 2)
    gids = [f"test-7-{number}" for number in range(5)]
    async with Shopping(shops) as life:
        for gid in gids:
            await life.lost(gid, "x")
        await life.restore()
        await life.register()
        await life.closed()
        await eventually(lambda: all(life.txn(gid).ended_at for gid in gids))
        assert [shops.left(gid) for gid in gids] == [""] * 5


@pytest.mark.slow
@pytest.mark.parametrize("does_steps", [False, True])
async def test_reconciliation_waits_for_a_participant_that_runs_steps_but_cannot_list_them(shops, scripted, does_steps):
    """It is in another language, and has not the optional calls. If it takes part in no sagas, it is not in the way."""

    def answer(heard):
        if heard.path.startswith("/branches"):
            return http(200, {"branches": [], "total": 0, "known": True}, close=True)
        return http(404) if heard.call == "undo" and not does_steps else honest(heard)

    scripted.rule = answer
    gid = "test-7-5"
    async with Shopping(shops) as life:
        await life.lost(gid, "x")
        await life.restore()
        await life.register()
        await life.node.register("c", scripted.url)
        if does_steps:
            await eventually(lambda: life.node.node.inquiry.rounds > 5)
            assert (await life.status())["waiting_for"] == ["c"]
            assert life.txn(gid) is None
            assert (await life.node.call("PUT", "/v1/reconciliation", {"without": "c"})).status == 200
        await eventually(lambda: (txn := life.txn(gid)) is not None and txn.ended_at is not None)
        assert shops.left(gid) == ""
        assert life.txn(gid).heuristic == ("hazard" if does_steps else None)


@pytest.mark.slow
@pytest.mark.parametrize("does_steps", [False, True])
async def test_a_restore_warns_of_a_participant_that_may_hide_sagas(tmp_path, scripted, capsys, caplog, does_steps):
    """No other participant knows of a saga, so the reconciliation has nothing to wait for."""

    def answer(heard):
        if heard.path.startswith("/branches"):
            return http(200, {"branches": []}, close=True)
        return http(404) if heard.call == "undo" and not does_steps else honest(heard)

    scripted.rule = answer
    shops = Shops(tmp_path)
    async with Shopping(shops) as life:
        await life.node.register("c", scripted.url)
        await life.backup()
    file = tmp_path / "backup.outlast"
    file.write_bytes(shops.copy)
    async with Shopping(shops) as life:
        assert await asyncio.to_thread(main, ["restore", str(file), "--url", life.node.url]) == 0
        assert (await life.status()).get("unlisted_sagas") == (["c"] if does_steps else None)
    warnings = capsys.readouterr().err
    assert "subscriptions that were added since then are lost" in warnings
    assert "manual resolutions that were recorded after the backup may be lost" in warnings
    assert ("warning: participant c cannot list its sagas" in warnings) == does_steps
    assert caplog.text.count("ALARM: participant c cannot list its sagas") == does_steps


async def test_invalid_answers_do_not_abort_a_round(monkeypatch):
    questions = ParticipantQueries(configs(("n1",))[0], Ledger("test"), None)
    row = b'{"gid":"test-1-1","branch":"b","state":"done","kind":"step","result":1e999}'
    bodies = iter([b'{"branches":[],"ended":[[1],{},"test-1-1"]}', b'{"branches":[%b]}' % row])

    async def get(_participant, _path):
        return json_value(next(bodies))

    monkeypatch.setattr(questions, "get", get)
    shop = Participant(name="shop", url="http://127.0.0.1:1", batch=False)
    answers = await questions.known(shop, ["test-1-1", "test-1-2"])
    assert [answer.saga_ended for answer in answers.values()] == [True, False]
    with pytest.raises(NoAnswer, match="a result that cannot be stored"):
        await questions.known(shop, ["test-1-1"])


# ------------------------------------------------------------------------------------------------ known-bad variants


@pytest.mark.slow
async def test_the_test_catches_sagas_that_are_not_held_back(shops, monkeypatch):
    monkeypatch.setattr(AfterRestore, "holds", lambda _self, _txn: False)
    with pytest.raises((AssertionError, TimeoutError)):
        await test_nothing_is_sent_before_all_have_answered(shops)


class Ahead(SystemClock):
    """A wall clock that can jump ahead, which the log time cannot tell from an outage."""

    def __init__(self, ahead_ms=0):
        self.ahead_ms = ahead_ms

    def wall_ms(self):
        return super().wall_ms() + self.ahead_ms


@pytest.mark.slow
async def test_a_wait_keeps_its_due_time_although_the_lost_cluster_had_an_outage(tmp_path):
    shops, clock = Shops(tmp_path), Ahead()
    async with Shopping(shops, clock) as life:
        await life.register()
        ledger = life.node.node.ledger
        await eventually(lambda: ledger.time.began is not None)
        clock.ahead_ms = 2 * HOUR_MS
        await eventually(lambda: ledger.time.ahead > HOUR_MS)
        new = NewTransaction(protocol="saga", branches=PLANS, timeout_ms=3 * HOUR_MS, key=None, body_hash=None)
        gid = (await life.node.node.requests.submit(new)).gid
        await eventually(lambda: life.txn(gid).branches[0].vote is VoteKind.DONE)
        due_at = ledger.time.shown_date(life.txn(gid).branches[1].due_at)
        await life.backup()
    async with Shopping(shops, Ahead(2 * HOUR_MS + HOUR_MS // 2)) as life:
        await life.restore()
        await life.register()
        await life.closed()
        txn, time = life.txn(gid), life.node.node.ledger.time
        assert (shops.left(gid), txn.branches[1].vote) == ("x", None)
        assert time.shown_date(txn.branches[1].due_at) == pytest.approx(due_at, abs=60_000)
        assert with_rebased_waits(txn, time) == txn, "the next leader reconciles again"
