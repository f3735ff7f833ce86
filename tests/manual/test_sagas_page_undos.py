"""Runs the manual's example compensations, and checks its table of step responses against Outlast's participants."""

import json
import re
import socket
import sys
from contextlib import asynccontextmanager, closing
from types import ModuleType
from unittest.mock import AsyncMock

import apsw
import pytest

from outlast.coordinator.protocol.messages import Acked, Do, Done, Halt, Pending, Stamp, Started, Undo
from outlast.participants.manager import Envelope
from outlast.participants.operations import After
from outlast.participants.rules.step import STEP_TRANSITIONS, StepReply, StepState, StepWork
from outlast.participants.server import start
from outlast.participants.sqlite import SqliteManager
from tests import ROOT
from tests.support.clocks import FakeClock
from tests.support.nodes import running
from tests.support.waiting import eventually

DOCS = ROOT / "docs"
PAGE = (DOCS / "SAGAS.md").read_text()
FILES = dict(re.findall(r"`((?:test_)?wallet\.\w+)`:\n\n```\w+\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL))


class Wallet:
    def __init__(self, folder):
        self.file = folder / "wallet.db"
        module = {"__name__": "wallet"}
        exec(compile(FILES["wallet.py"], "wallet.py", "exec"), module)
        self.manager = SqliteManager(self.file, module["operations"], schema=FILES["wallet.sql"])

    async def send(self, kind, branch, **payload):
        message = kind(gid="shop-1-1", branch=branch, payload=json.dumps(payload).encode())
        (answer,) = await self.manager.handle([Envelope(message, Stamp(epoch=1))])
        return type(answer)

    def sql(self, text):
        connection = apsw.Connection(str(self.file))
        rows = connection.execute(text).fetchall()
        connection.close()
        return rows


@pytest.fixture
async def wallet(tmp_path):
    it = Wallet(tmp_path)
    await it.manager.open()
    yield it
    await it.manager.close()


@pytest.mark.parametrize(("spent", "left", "debts"), [(0, 0, []), (300, 0, [("shop-1-1/pay", "bob", 200)])])
async def test_money_that_is_spent_becomes_a_debt(wallet, spent, left, debts):
    payment = {"op": "pay_in", "account": "bob", "cents": 400}
    assert await wallet.send(Do, "pay", **payment) is Done
    wallet.sql(f"UPDATE account SET cents = cents + 100 - {spent}")
    assert await wallet.send(Undo, "pay", **payment) is Acked
    assert wallet.sql("SELECT cents FROM account") == [(100 if not spent else left,)]
    assert wallet.sql("SELECT * FROM debt") == debts


async def test_a_question_is_withdrawn(wallet):
    assert await wallet.send(Do, "approval", op="ask", text="may she?") is Started
    assert wallet.sql("SELECT * FROM question") == [("shop-1-1/approval", "may she?")]
    assert await wallet.send(Undo, "approval", op="ask", text="may she?") is Acked
    assert wallet.sql("SELECT * FROM question") == []


def test_the_rehearsal_passes_and_finds_what_the_page_shows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    wallet = ModuleType("wallet")
    monkeypatch.setitem(sys.modules, "wallet", wallet)
    exec(compile(FILES["wallet.py"], "wallet.py", "exec"), wallet.__dict__)
    (tmp_path / "wallet.sql").write_text(FILES["wallet.sql"])
    tests = {}
    exec(compile(FILES["test_wallet.py"], "test_wallet.py", "exec"), tests)
    ran = [test() for name, test in tests.items() if name.startswith("test_")]
    assert len(ran) == 2
    assert not (tmp_path / "wallet.db").exists()

    def empty(branch, done, account, cents):
        branch.execute("UPDATE account SET cents = 0 WHERE name = ?", (account,))

    monkeypatch.setattr(wallet.operations._operations["pay_in"].after[After.UNDO], "function", empty)
    with pytest.raises(AssertionError) as caught:
        tests["test_the_undo_leaves_nothing_behind"]()
    assert f"```\n{caught.typename}: {caught.value}\n```" in PAGE


class Club:
    """The participants of the tea club example, and the node that both know."""

    gid = "shop-1-1"

    def __init__(self, folder):
        files = {path.name: path.read_text() for path in (DOCS / "examples" / "tea_club").glob("*.*")}
        self.folder, self.schema, self.clock = folder, files["club.sql"], FakeClock()
        self.code, self.shares = {"__name__": "club"}, ModuleType("shares")
        exec(compile(files["club.py"], "club.py", "exec"), self.code)
        exec(compile(files["shares.py"], "shares.py", "exec"), self.shares.__dict__)

    @asynccontextmanager
    async def running(self, manager):
        """The manager is told of a step by hand."""
        self.manager = manager
        club = SqliteManager(self.folder / "club.db", self.code["operations"], first_schema=self.schema)
        served = await start(club)
        await manager.open()
        try:
            async with running(clock=self.clock) as self.node:
                self.shares.NODES = [self.node.url]
                await self.node.register("club", served.url, batch=True)
                yield served.url
        finally:
            await manager.close()
            await served.stop()

    async def ask(self, kind):
        message = kind(gid=self.gid, branch="shares", payload=b'{"shares": {"ann": 450}}')
        return (await self.manager.handle([Envelope(message, Stamp(epoch=1))]))[0]

    def owed(self):
        with closing(apsw.Connection(str(self.folder / "club.db"))) as connection:
            return connection.execute("SELECT owes FROM member WHERE name = 'ann'").get


async def test_the_shares_add_up_to_the_price_and_need_an_existing_member(tmp_path):
    async def run(branch, **payload):
        message = Do(gid=club.gid, branch=branch, payload=json.dumps(payload).encode())
        return (await manager.handle([Envelope(message, Stamp(epoch=1))]))[0]

    club = Club(tmp_path)
    manager = SqliteManager(tmp_path / "club.db", club.code["operations"], first_schema=club.schema)
    await manager.open()
    try:
        assert json.loads((await run("bill", op="begin", cents=451)).result)["shares"] == {"ann": 226, "bob": 225}
        assert (await run("share", op="owe", name="carol", cents=1)).reason == "unknown_member"
    finally:
        await manager.close()


@pytest.mark.parametrize(("looks", "owed"), [(True, 450), (False, 900)], ids=["as shown", "relying on the key alone"])
async def test_a_step_begins_its_saga_once(tmp_path, looks, owed):
    """Its first answer is lost, and it is asked again when the nodes have forgotten the key."""
    club = Club(tmp_path)
    calls = []

    class Interrupted(club.shares.Shares):
        async def do(self, branch, payload):
            calls.append(await super().do(branch, payload))
            if len(calls) == 1:
                raise ConnectionError
            return calls[-1]

    if not looks:
        club.shares.committed = AsyncMock(return_value=None)
    async with club.running(Interrupted(tmp_path / "shares.db")):
        assert isinstance(await club.ask(Do), Pending)
        club.clock.pass_s(86_400)
        await eventually(lambda: club.node.node.ledger.holder(f"{club.gid}/shares") is None, "the key is forgotten")
        answer = await club.ask(Do)
        assert isinstance(answer, Done)
        assert json.loads(answer.result) == calls[-1]
        assert club.owed() == owed


async def test_a_step_is_undone_when_the_saga_that_it_has_begun_is_decided(tmp_path):
    """The club is away at first."""
    club = Club(tmp_path)
    async with club.running(club.shares.Shares(tmp_path / "shares.db", work_within_s=1, settled_after_s=1)) as url:
        with socket.socket() as held:  # a port of its own, on which nobody listens
            held.bind(("127.0.0.1", 0))
            await club.node.register("club", f"http://127.0.0.1:{held.getsockname()[1]}")
            assert isinstance(await club.ask(Do), Pending)
        assert re.fullmatch(r"the saga \S+ has not ended", (await club.ask(Undo)).reason)
        await club.node.register("club", url, batch=True)

        async def undone():
            return isinstance(await club.ask(Undo), Acked)

        await eventually(undone, "it is undone", pause_s=0.1)
        assert club.owed() == 0


async def test_a_step_is_not_compensated_until_the_reversal_of_its_child_saga_has_ended(tmp_path):
    club = Club(tmp_path)

    async def answers(message, answer):
        return isinstance(await club.ask(message), answer)

    async with club.running(club.shares.Shares(tmp_path / "shares.db", work_within_s=1)) as url:
        await eventually(lambda: answers(Do, Done), "the child saga has ended")
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            await club.node.register("club", f"http://127.0.0.1:{closed.getsockname()[1]}")
            assert await answers(Undo, Pending)
            assert await answers(Undo, Pending), "a retry finds the reversal, which is committed but has not run"
        assert club.owed() == 450
        await club.node.register("club", url, batch=True)
        await eventually(lambda: answers(Undo, Acked), "the reversal has ended", pause_s=0.1)
        assert club.owed() == 0


def test_the_table_for_other_languages_is_that_of_our_participants():
    _, _, part = (DOCS / "PARTICIPANT_API.md").read_text().partition("## Saga steps")
    rows = re.findall(r"^\| `?(\w+)`? \| (.+) \| (.+) \| (.+) \|$", part, re.MULTILINE)
    told = {
        (StepState.UNKNOWN if state == "none" else StepState(state), kind): cell
        for state, *cells in rows
        for kind, cell in zip((Do, Undo, Halt), cells, strict=True)
    }
    assert len(told) == 15
    words = {
        StepReply.LATER: "done",
        StepReply.DONE: "done",
        StepReply.STARTED: "started",
        StepReply.REFUSAL: "refused",
        StepReply.ACK: "undone",
    }
    for key, cell in told.items():
        rule = STEP_TRANSITIONS[key]
        assert set(re.findall(r"`(\w+)`", cell)) == {words[rule.reply]}, key
        assert ("Compensate" in cell) == (rule.work is StepWork.UNDO), key
        assert ("Run the step" in cell) == (rule.work is StepWork.RUN), key
