"""A rejected token is reported as such, without waiting for a transaction to fail."""

import pytest

from outlast.cluster.doctor import cluster, participants
from outlast.cluster.doctor.findings import Report
from outlast.cluster.http_client import Caller
from tests.support.certificates import Pki
from tests.support.names import closed
from tests.support.nodes import configs, running
from tests.support.virtual_events import Orders
from tests.support.waiting import eventually
from tests.unit.participants.server.servers import serving

RIGHT, WRONG = "r" * 32, "w" * 32


async def diagnosis(node, token=None):
    report = Report()
    async with Caller([node.url], token=token) as caller:
        cluster.judge(await cluster.look(caller), report, limit_s=600)
    return report


@pytest.mark.parametrize(("sent", "expected"), [(RIGHT, []), (WRONG, ["participant_down"])], ids=["right", "wrong"])
async def test_the_doctor_tests_the_leaders_token_on_an_idle_participant(sent, expected):
    async with serving(caller_token=RIGHT) as stock, running(configs(participant_token=sent)[0]) as node:
        await node.register("stock", stock.url)
        report = await diagnosis(node)
    assert [each.code for each in report.findings if "participant-stock.token" in each.todo] == expected


async def test_a_doctor_with_the_wrong_token_does_not_say_that_the_nodes_are_down():
    async with running(configs(token=RIGHT)[0]) as node:
        (unseen,) = (await diagnosis(node, WRONG)).unseen
    assert unseen.why.startswith("the doctor needs a token that the nodes accept")


async def cut_off_findings(server):
    (facts,) = await participants.look([{"name": "orders", "url": server.url}], token=None, ca=None)
    report = Report()
    participants.judge(facts, report, cluster="test", known={}, limit_s=600)
    return [each for each in report.findings if each.code == "participant_cut_off"]


@pytest.mark.slow
async def test_a_participants_rejected_token_is_reported_at_once_even_if_its_first_node_is_down(caplog):
    orders = Orders()
    orders.outbox.publish()
    async with running(configs(token=RIGHT)[0]) as node:
        with closed("127.0.0.1") as port:
            nodes = (f"http://127.0.0.1:{port}", node.url)
            async with serving(orders, name="orders", coordinators=nodes, coordinator_token=WRONG) as server:
                (found,) = await eventually(lambda: cut_off_findings(server))
                await eventually(lambda: f"{node.url} rejects this service's token" in caplog.text)
    assert found.todo.startswith("give the participant a token that the nodes accept")


@pytest.mark.slow
async def test_a_participant_that_lacks_the_nodes_ca_is_reported_at_once(tmp_path):
    pki, config = Pki(tmp_path), configs()[0]
    async with (
        running(pki.configured(config, pki.node(config.node))) as node,
        serving(coordinators=(node.url,)) as server,
    ):
        (found,) = await eventually(lambda: cut_off_findings(server))
    assert found.what.startswith("the participant cannot verify the certificate of any node")
