"""A cluster that starts again without its data refuses transactions, instead of issuing the same gids again."""

import asyncio
import json
import sys
from contextlib import asynccontextmanager
from dataclasses import replace
from subprocess import PIPE

import pytest

from outlast.coordinator.errors import NotLeader
from outlast.coordinator.levels import NEWEST
from outlast.coordinator.protocol.messages import Abort, Gid, Prepare, Stamp
from outlast.coordinator.restore import changed_database, reused_name
from outlast.participants.manager import Envelope
from outlast.participants.null import NullManager
from outlast.participants.operations import Operations
from outlast.participants.per_branch import PerBranchManager
from outlast.participants.rules.step import Sagas
from outlast.participants.server import start
from outlast.participants.server.resolver import _query_outcome
from outlast.participants.sqlite import SqliteManager
from tests.support.nodes import QUICK, configs, running
from tests.support.participants import HANG_UP_TURNS, ScriptedParticipant, hang, honest, http
from tests.support.waiting import eventually, turns

REUSED = "cluster_name_reused"


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """A busy machine must not turn a response into a missing one."""
    monkeypatch.setattr(reused_name, "WAIT_S", 30.0)
    monkeypatch.setattr(reused_name, "RETRY_S", 0.0)


@asynccontextmanager
async def served(manager):
    server = await start(manager)
    try:
        yield server.url
    finally:
        await turns(HANG_UP_TURNS)
        await server.stop()


@asynccontextmanager
async def cluster(**urls):
    """A new cluster named `test`, with these participants."""
    async with running(configs(timing=replace(QUICK, participant_timeout_s=30.0))[0]) as node:
        await eventually(lambda: node.node.ledger.level == NEWEST)
        for name, url in urls.items():
            await node.register(name, url)
        yield node


def answering(rule):
    """A participant that responds to queries with `rule`, and to messages as usual."""
    return ScriptedParticipant(lambda heard: (rule if is_query(heard) else honest)(heard), hears_name_check=True)


def is_query(heard):
    return heard.path.startswith("/branches")


def queries(participant):
    return sum(map(is_query, participant.heard))


async def commits(node, *names, **fields):
    return (await node.submit(*names, wait="ended", **fields)).json.get("decision") == "commit"


async def test_a_new_cluster_refuses_the_participant_of_an_earlier_one(caplog):
    async with served(NullManager()) as used, served(NullManager()) as unused:
        async with cluster(a=used) as node:
            assert await commits(node, "a")
        async with cluster(a=used, b=unused) as node:
            for reply in await asyncio.gather(node.submit("a"), node.submit("a", "b")):
                assert (reply.status, reply.code) == (409, REUSED)
                assert "participant a has served another cluster named test" in reply.json["detail"]
                assert "restore a backup" in reply.json["detail"]
            assert (await node.submit("b")).code == REUSED
            assert (await node.call("POST", "/v1/transactions/begin", {})).code == REUSED
            assert node.node.ledger.is_fresh
            assert caplog.text.count("ALARM") == 1

            await node.register("a", unused)
            assert await commits(node, "a")


@pytest.mark.parametrize("is_registered", [False, True])
async def test_a_transaction_without_branches_does_not_decide_the_branch_of_an_earlier_cluster(is_registered):
    """An application begins a transaction, fails to enlist the participant, and aborts. That reuses a gid."""
    manager = NullManager()
    async with served(manager) as url, cluster(**({"a": url} if is_registered else {})) as node:
        await manager.handle([Envelope(Prepare(gid="test-1-0", branch="a", payload=b"null"), Stamp(epoch=1))])
        assert (await node.call("POST", "/v1/transactions/begin", {})).json["gid"] == "test-1-0"
        assert (await node.call("POST", "/v1/transactions/test-1-0/branches", {"participant": "a"})).status >= 400
        assert (await node.call("POST", "/v1/transactions/test-1-0/abort")).json["decision"] == "abort"

        assert (await node.call("GET", "/v1/outcomes/test-1-0")).json == {"outcome": "aborted"}
        status, _, outcome, *_ = await _query_outcome(node.session, node.url, "test-1-0")
        assert (status, outcome) == (404, None)
        await node.register("a", url)
        assert (await node.submit("a")).code == REUSED


async def test_a_participant_learns_the_abort_of_a_first_transaction_that_has_enlisted_it():
    async with served(NullManager()) as url, cluster(a=url) as node:
        gid = (await node.call("POST", "/v1/transactions/begin", {})).json["gid"]
        assert (await node.call("POST", f"/v1/transactions/{gid}/branches", {"participant": "a"})).status == 200
        await node.call("POST", f"/v1/transactions/{gid}/abort")
        assert (await _query_outcome(node.session, node.url, gid))[2] is Abort


@pytest.mark.parametrize("gid", ["test-0-6", "test-1-6"], ids=["earlier epoch", "current epoch"])
async def test_no_abort_is_presumed_for_a_prepared_branch_of_a_transaction_that_never_began(gid):
    """The branch is an earlier cluster's, and its transaction may have committed in another database."""
    async with served(NullManager()) as url, cluster(echo=url) as node:
        assert await commits(node, "echo")
        status, _, outcome, *_ = await _query_outcome(node.session, node.url, gid)
        assert (status, outcome) == (404, None)


@pytest.mark.slow
async def test_the_doctor_reports_a_rejected_participant_until_it_is_replaced():
    async with served(NullManager()) as used, served(NullManager()) as unused:
        async with cluster(a=used) as node:
            assert await commits(node, "a")
        async with cluster(a=used) as node:
            assert (await node.submit("a")).code == REUSED
            assert REUSED in await diagnosis(node)
            await node.register("a", unused)
            assert REUSED not in (await node.call("GET", "/v1/participants/a")).json


async def test_a_participant_that_registers_late_is_refused_alone():
    async with served(NullManager()) as used, served(NullManager()) as unused:
        async with cluster(a=used) as node:
            for _ in range(5):
                assert await commits(node, "a")
        async with cluster(b=unused) as node:
            assert await commits(node, "b", key="first")
            await node.register("a", used)
            assert (await node.submit("a")).code == REUSED
            gid = (await node.call("POST", "/v1/transactions/begin", {})).json["gid"]
            assert (await node.call("POST", f"/v1/transactions/{gid}/branches", {"participant": "a"})).code == REUSED
            assert await commits(node, "b")

            await node.register("b", used)
            assert (await node.submit("b")).code == REUSED
            assert await commits(node, "b", key="first"), "a retry gets its transaction"


class InDatabase(NullManager):
    database_identity = "shop"


async def committing_until(node, condition):
    async with asyncio.timeout(30):
        while not condition():
            assert await commits(node, "a")


async def diagnosis(node):
    arguments = ["doctor", "--url", node.url, "--json"]
    doctor = await asyncio.create_subprocess_exec(sys.executable, "-m", "outlast.cluster.cli", *arguments, stdout=PIPE)
    output, _ = await doctor.communicate()
    return [each["code"] for each in json.loads(output)["findings"]]


@pytest.mark.slow
async def test_a_participant_that_registers_with_another_database_raises_an_alarm(caplog):
    manager = InDatabase()
    async with served(manager) as url, cluster(a=url) as node:
        assert await commits(node, "a")
        await node.register("a", url)
        assert await commits(node, "a")
        assert "ALARM" not in caplog.text
        assert "database_changed" not in await diagnosis(node)
        assert b"outlast_alarms_total 0.0" in (await node.call("GET", "/metrics")).raw

        manager.database_identity = "shop_staging"
        await node.register("a", url)
        await committing_until(node, lambda: "now uses the database 'shop_staging' instead of 'shop'" in caplog.text)
        assert "database_changed" in await diagnosis(node)
        await eventually(lambda: b"outlast_alarms_total 1.0" in b"".join(node.node._metrics.render()))

        await node.call("DELETE", "/v1/participants/a")
        manager.database_identity = "another_shop"
        await node.register("a", url)
        assert await commits(node, "a")
        assert "database_changed_at" not in (await node.call("GET", "/v1/participants/a")).json


@pytest.mark.parametrize("protocol", ["2pc", "saga"])
async def test_another_cluster_that_reaches_the_database_later_is_noticed(protocol, caplog, monkeypatch):
    monkeypatch.setattr(changed_database, "RECHECK_S", 0.0)
    manager = InDatabase()
    async with served(manager) as url, cluster(a=url) as node:
        for _ in range(20):
            assert await commits(node, "a", protocol=protocol)
        assert "ALARM" not in caplog.text

        if protocol == "saga":
            await manager.open_sagas("test", 1, Sagas(floor=Gid("test", 1, 1_000_000).number))
        else:
            await manager.handle([Envelope(Abort(gid="test-1-1000000", branch="a"), Stamp(1, "test-1-1000000"))])

        async def is_rejected():
            return (await node.submit("a", protocol=protocol)).json.get("code") == REUSED

        await eventually(is_rejected, "the leader rejects the participant")
        assert caplog.text.count("ALARM: participant a has served another cluster named test") == 1
        shown = (await node.call("GET", "/v1/participants/a")).json[REUSED]
        assert "restart this cluster's leader" in shown


async def test_an_adapter_that_has_lost_its_record_file_raises_an_alarm(tmp_path, caplog, monkeypatch):
    class Adapter(PerBranchManager):
        async def do(self, branch, payload): ...

    async def identity_of(name):
        adapter = Adapter(tmp_path / name)
        await adapter.open()
        await adapter.close()
        return adapter.database_identity

    monkeypatch.setattr(changed_database, "RECHECK_S", 0.0)
    manager = InDatabase()
    manager.database_identity = await identity_of("first.db")
    assert await identity_of("first.db") == manager.database_identity
    async with served(manager) as url, cluster(a=url) as node:
        assert await commits(node, "a")
        manager.database_identity = await identity_of("second.db")
        await committing_until(node, lambda: "ALARM: participant a now uses the database 'record file" in caplog.text)


async def test_a_new_sqlite_database_at_the_same_path_is_another_database(tmp_path):
    async def identity():
        manager = SqliteManager(tmp_path / "shop.db", Operations())
        await manager.open()
        await manager.close()
        return manager.database_identity

    first = await identity()
    assert await identity() == first
    (tmp_path / "shop.db").unlink()
    assert await identity() != first


@pytest.mark.slow
async def test_the_doctor_reports_a_participant_that_has_heard_from_a_higher_epoch():
    manager = NullManager()
    async with served(manager) as url, cluster(a=url) as node:
        assert await commits(node, "a")
        assert "epoch_ahead" not in await diagnosis(node)
        await manager.handle([Envelope(Abort(gid="test-9-1", branch="a"), Stamp(epoch=9))])
        assert "epoch_ahead" in await diagnosis(node)


async def test_a_cluster_without_transactions_does_not_presume_an_abort():
    async with served(NullManager()) as url, cluster(a=url) as node:
        assert (await node.call("GET", "/v1/outcomes/test-0-7")).status == 404
        assert await commits(node, "a")
        assert (await node.call("GET", "/v1/outcomes/test-0-7")).json["outcome"] == "aborted"


async def test_a_cluster_accepts_its_own_records_under_other_names_and_urls():
    async with served(NullManager()) as url, cluster(a=url, b=url) as node:
        assert await commits(node, "a")
        assert await commits(node, "b")
        await node.register("a", url + "/")
        assert await commits(node, "a", "b")


async def test_records_of_a_cluster_with_another_name_are_accepted():
    manager = NullManager()
    async with served(manager) as url, cluster(a=url) as node:
        await manager.handle([Envelope(Abort(gid="other-7-1", branch="a"), Stamp(epoch=7))])
        assert await commits(node, "a")


@pytest.mark.parametrize(
    "records",
    [
        {"branches": [{"gid": "test-1-900", "branch": "a", "state": "prepared"}]},
        {"branches": [], "epoch": 1, "floor": "test-1-900"},
        {"branches": [], "epoch": 1, "ended": ["test-1-1"]},
    ],
    ids=["prepared", "floor", "ended saga"],
)
async def test_a_gid_that_was_not_issued_is_evidence(records):
    async with served(NullManager()) as url, answering(lambda _: http(200, records)) as used:
        async with cluster(a=used.url, b=url) as node:
            assert await commits(node, "b")
            assert (await node.submit("a")).code == REUSED
        assert all(map(is_query, used.heard))


@pytest.mark.parametrize(
    "response", [http(200, {"branches": []}), http(404), http(200, b"?")], ids=["empty", "404", "garbage"]
)
async def test_a_participant_is_asked_once_even_if_it_cannot_tell(response):
    async with answering(lambda _: response) as participant, cluster(a=participant.url) as node:
        assert all(await asyncio.gather(commits(node, "a"), commits(node, "a")))
        assert await commits(node, "a")
        assert queries(participant) == 1


@pytest.mark.parametrize("failure", [http(503), None], ids=["503", "disconnect"])
async def test_a_participant_that_does_not_respond_is_used_and_asked_again(failure):
    async with answering(lambda _: response) as participant, cluster(a=participant.url) as node:
        response = failure
        assert await commits(node, "a")
        response = http(200, {"branches": [], "floor": "test-1-900"})
        assert (await node.submit("a")).code == REUSED


async def test_transactions_wait_only_once_for_a_query_that_hangs(monkeypatch):
    async with answering(hang) as participant, cluster(a=participant.url) as node:
        monkeypatch.setattr(reused_name, "WAIT_S", 0.01)
        assert await commits(node, "a")
        monkeypatch.setattr(reused_name, "WAIT_S", 60.0)
        async with asyncio.timeout(20):
            assert await commits(node, "a")


async def test_a_leader_that_may_have_been_deposed_raises_no_alarm(monkeypatch, caplog):
    async def deposed():
        raise NotLeader("deposed")

    successors = http(200, {"branches": [], "epoch": 2})
    async with answering(lambda _: successors) as participant, cluster(a=participant.url) as node:
        monkeypatch.setattr(node.node.driver.leadership, "barrier", deposed)
        with pytest.raises(NotLeader):
            await node.node.name_check.require_unused(["a"])
    assert "ALARM" not in caplog.text
