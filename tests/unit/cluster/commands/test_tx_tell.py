"""What `tx resolve --abort --tell` sends, and what it reports if the participant has no record of the branch."""

import pytest

from tests.support.participants import honest, http, on, refusing, saying
from tests.support.waiting import eventually

NO_RECORDS = saying({"known": True, "steps": True, "branches": []})
LOST = saying({"state": "unknown"}, 409)


@pytest.fixture
def aborting(node, scripted):
    """Starts a transaction that aborts, and in which the participant responds to the abort of `pay` with `ending`."""

    async def start(protocol, work, ending):
        def rule(heard):
            if heard.call in ("undo", "abort"):
                return ending(heard)
            return {"pay": work, "last": refusing()}.get(heard.body["branch"], honest)(heard)

        scripted.rule = rule
        await node.register("bank", scripted.url)
        payloads = {"first": 1, "pay": {"for": {"$result": "first", "at": "/of"}}, "last": 1}
        branches = [{"participant": "bank", "branch": name, "payload": each} for name, each in payloads.items()]
        body = {"protocol": protocol, "branches": branches}
        gid = (await node.call("POST", "/v1/transactions", body)).json["gid"]
        await eventually(lambda: {"undo", "abort"} & {*scripted.calls()})
        return gid

    return start


def only_for_the_command(rule, listing=NO_RECORDS):
    """Respond to the command with `rule`. The node's requests keep failing, so that the branch stays open."""

    def respond(heard):
        if not is_from_the_command(heard):
            return http(500)
        return on("undo", rule, on("abort", rule, listing))(heard)

    return respond


def is_from_the_command(heard):
    return any("aiohttp" in value for value in heard.headers.values())


def without_record(heard):
    return LOST(heard) if heard.body.get("acknowledged") else honest(heard)


@pytest.mark.parametrize("listing", [saying({}, 404), lambda _: None], ids=["no listing", "listing hangs up"])
async def test_the_compensation_has_the_payload_and_the_result(tx, scripted, aborting, listing):
    gid = await aborting("saga", honest, saying({}, 500))
    scripted.rule = only_for_the_command(honest, listing)
    assert (await tx("resolve", gid, "--branch", "pay", "--abort", "--tell"))[0] == 0
    (sent,) = (each.body for each in scripted.heard if each.call == "undo" and is_from_the_command(each))
    assert (sent["payload"], sent["result"], sent["acknowledged"]) == ({"for": "first"}, {"of": "pay"}, True)


@pytest.mark.parametrize("protocol", ["saga", "2pc"])
@pytest.mark.parametrize(("rule", "status"), [(without_record, 1), (honest, 3)], ids=["lost", "already ended"])
async def test_a_lost_record_is_not_reported_as_a_success(tx, node, scripted, aborting, protocol, rule, status):
    work = on("do", saying({"state": "done"}), saying({"vote": "prepared", "reserved": True}))
    gid = await aborting(protocol, work, LOST)
    await eventually(lambda: any(txn.branches[1].contradiction for txn in node.node.ledger.unfinished.values()))
    scripted.rule = only_for_the_command(rule)
    got, said = await tx("resolve", gid, "--branch", "pay", "--abort", "--tell")
    assert (got, ": it has no record of the" in said) == (status, True)


@pytest.mark.parametrize(("protocol", "status"), [("saga", 3), ("2pc", 0)])
async def test_a_missing_record_is_reported_before_the_nodes_have_noticed_it(tx, scripted, aborting, protocol, status):
    gid = await aborting(protocol, on("do", saying({"state": "done"})), saying({}, 500))
    scripted.rule = only_for_the_command(without_record)
    got, said = await tx("resolve", gid, "--branch", "pay", "--abort", "--tell")
    assert (got, ": it has no record of the" in said) == (status, True)


async def test_a_step_that_is_already_marked_as_undone_is_not_reported_as_compensated_now(tx, scripted, aborting):
    gid = await aborting("saga", honest, saying({}, 500))
    listing = saying({"steps": True, "branches": [{"branch": "pay", "state": "undone"}]})
    scripted.rule = only_for_the_command(honest, listing)
    assert "ran no compensation" in (await tx("resolve", gid, "--branch", "pay", "--abort", "--tell"))[1]
