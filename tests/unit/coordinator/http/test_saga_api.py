"""Sagas over HTTP on a real node: submitting, watching, completing, cancelling, signed links and stuck sagas."""

import asyncio
import json
import sqlite3
from contextlib import closing
from dataclasses import replace
from datetime import datetime

import pytest
from yarl import URL

from outlast import Operations, Saga, Started
from outlast.cluster.cli import main
from outlast.coordinator.client import Client, Conflict, InvalidRequest
from outlast.coordinator.http.routes import addresses
from outlast.participants.server import start
from outlast.participants.sqlite import SqliteManager
from tests.support.nodes import QUICK, configs, running
from tests.support.participants import hang, honest, on, refusing, saying
from tests.support.waiting import eventually
from tests.unit.coordinator.http.specification import NODE

TOKEN, OLDER = "a-token-of-enough-length", "an-older-token-of-enough-length"
CHECKOUT = [
    {"branch": "stock", "participant": "shop", "payload": {"op": "reserve"}},
    {"branch": "money", "participant": "shop", "payload": {"op": "charge"}, "after": []},
    {
        "branch": "parcel",
        "participant": "shop",
        "kind": "pivot",
        "after": ["stock", "money"],
        "payload": {"of": {"$result": "stock", "at": "/of"}},
    },
    {"branch": "mail", "participant": "shop", "kind": "retry"},
]


def about(branch, rule, otherwise=honest):
    """`rule` for one branch, `otherwise` for the rest."""
    return lambda heard: rule(heard) if heard.body.get("branch") == branch else otherwise(heard)


@pytest.fixture
async def shop(node, scripted):
    await node.register("shop", scripted.url)
    return node


async def begun(shop, branches=CHECKOUT, wait="decided", timeout_s=10, **headers):
    body = {"protocol": "saga", "branches": branches, "wait": wait, "timeout_s": timeout_s}
    reply = await shop.call("POST", "/v1/transactions", body, headers=headers)
    if reply.status < 300:
        assert NODE.complaints(reply.json, {"$ref": "#/components/schemas/Transaction"}) == []
    return reply


def states(txn):
    return {branch["branch"]: branch["state"] for branch in txn["branches"]}


async def test_a_checkout_commits_and_hands_its_results_on(shop, scripted):
    reply = await begun(shop, wait="ended")
    assert (reply.status, reply.json["state"], reply.json["protocol"]) == (200, "committed", "saga")
    assert states(reply.json) == dict.fromkeys(("stock", "money", "parcel", "mail"), "done")
    sent = {heard.body["branch"]: heard.body for heard in scripted.heard}
    assert sent["parcel"]["payload"] == {"of": "stock"}
    assert [heard.body["branch"] for heard in scripted.heard][2:] == ["parcel", "mail"]


async def test_a_refusal_compensates_completed_steps_in_reverse(shop, scripted):
    scripted.rule = about("c", refusing("sold_out"))
    reply = await begun(shop, [{"branch": name, "participant": "shop"} for name in "abcd"], wait="ended")
    assert (reply.status, reply.json["state"]) == (200, "aborted")
    assert reply.json["reason"] == "c refused: sold_out"
    assert states(reply.json) == {"a": "undone", "b": "undone", "c": "refused", "d": "skipped"}
    assert [(heard.call, heard.body["branch"]) for heard in scripted.heard] == [
        *[("do", "a"), ("do", "b"), ("do", "c")],
        *[("undo", "b"), ("undo", "a")],
    ]


async def test_a_saga_shows_what_it_waits_for(shop, scripted):
    scripted.rule = about("parcel", saying({"state": "started"}))
    gid = (await begun(shop, [*CHECKOUT, {"kind": "wait", "for_s": 500}], wait="none")).json["gid"]

    async def started():
        return states(await shop.show(gid))["parcel"] == "started"

    await eventually(started)
    txn = await shop.show(gid)
    assert NODE.complaints(txn, {"$ref": "#/components/schemas/Transaction"}) == []
    (waits,) = txn["waiting_for"]
    assert (waits["for"], waits["branch"], waits["stuck"]) == ("completion", "parcel", False)
    assert states(txn) | {"wait": "waiting", "mail": "waiting"} == states(txn)
    assert txn["expires_at"] > txn["started_at"]
    asked = {branch["branch"]: branch["payload"] for branch in txn["branches"] if "payload" in branch}
    assert asked == {"stock": {"op": "reserve"}, "money": {"op": "charge"}, "parcel": {"of": "stock"}}


async def test_a_started_step_can_be_completed(shop, scripted):
    scripted.rule = about("parcel", saying({"state": "started"}))
    gid = (await begun(shop, wait="none")).json["gid"]
    path = f"/v1/transactions/{gid}/branches/parcel/complete"

    async def completed():
        reply = await shop.call("POST", path, {"result": {"tracking": "T-17", "by": 1.50}})
        assert reply.status == 200 or reply.code in ("not_known_yet", "not_open"), "it has not begun yet"
        return reply.status == 200

    await eventually(completed)
    again = await shop.call("POST", path, {"result": {"by": 1.5, "tracking": "T-17"}})
    assert (again.status, again.json["decision"]) == (200, "commit")
    assert again.json["branches"][2]["result"] == {"tracking": "T-17", "by": 1.5}
    assert (await shop.call("POST", path, {"result": 5})).code == "not_open"
    assert (await shop.call("POST", path.replace("parcel", "nobody"), {})).code == "not_found"


async def test_a_step_can_be_completed_without_a_result(shop, scripted):
    scripted.rule = about("parcel", saying({"state": "started"}))
    gid = (await begun(shop, wait="none")).json["gid"]

    async def completed():
        return (await shop.call("POST", f"/v1/transactions/{gid}/branches/parcel/complete")).status == 200

    await eventually(completed)
    assert (await shop.show(gid))["decision"] == "commit"


@pytest.mark.parametrize(
    ("headers", "body", "is_logged"),
    [
        ("Content-Type: application/json\r\n", "", True),  # what `curl -L -X POST` sends after a redirect
        ("", "", True),
        ("Content-Length: 0\r\n", "", False),
        ("Content-Length: 2\r\n", "{}", False),
        ("Transfer-Encoding: chunked\r\n", "2\r\n{}\r\n0\r\n\r\n", False),
    ],
)
async def test_an_approval_that_may_have_lost_its_body_is_logged(shop, scripted, caplog, headers, body, is_logged):
    scripted.rule = about("parcel", saying({"state": "started"}))
    gid = (await begun(shop, wait="none")).json["gid"]
    url = URL(shop.url)
    start = f"POST /v1/transactions/{gid}/branches/parcel/complete HTTP/1.1\r\nHost: {url.authority}\r\n"

    async def approved():
        reader, writer = await asyncio.open_connection(url.host, url.port)
        with closing(writer):
            writer.write(f"{start}{headers}\r\n{body}".encode())
            return b" 200 " in await reader.readline()

    await eventually(approved)
    assert (await shop.show(gid))["decision"] == "commit"
    assert (f"accepted as an approval of the step parcel of {gid}" in caplog.text) == is_logged


@pytest.mark.parametrize("is_signed", [False, True])
async def test_a_refusal_in_the_query_string_does_not_approve_the_step(shop, scripted, is_signed):
    scripted.rule = about("parcel", saying({"state": "started"}))
    gid = (await begun(shop, wait="none")).json["gid"]
    step = f"/v1/transactions/{gid}/branches/parcel"

    async def is_waiting():
        return states(await shop.show(gid))["parcel"] == "started"

    await eventually(is_waiting)
    path = (await shop.call("POST", f"{step}/address")).json["path"] + "&" if is_signed else f"{step}/complete?"
    guesses = ("rejected=true", "approved=False", "decision=abort", "action=decline")
    for refusal in ("refused=too+late", "refused=", "refused", "Refuse=no", *guesses):
        reply = await shop.call("POST", path + refusal)
        assert (reply.status, reply.code) == (422, "misplaced_field")
        assert "send the refusal in the body" in reply.json["detail"]
    assert await is_waiting()
    for no_refusal in ("false", "False", "0", "null", "None"):
        assert (await shop.call("POST", f"{path}refused={no_refusal}")).status == 200
    assert (await shop.call("POST", f"{path}approved=true&action=approve&utm_campaign=cancel")).status == 200
    assert (await shop.show(gid))["decision"] == "commit"


@pytest.mark.parametrize(("result", "warns"), [(False, True), ({"refused": "secret"}, True), (True, False)])
async def test_a_result_that_looks_like_a_refusal_approves_with_a_warning(
    shop, scripted, caplog, capsys, result, warns
):
    scripted.rule = about("parcel", saying({"state": "started"}))
    gid = (await begun(shop, wait="none")).json["gid"]

    async def is_waiting():
        return states(await shop.show(gid))["parcel"] == "started"

    await eventually(is_waiting)
    link = (await shop.call("POST", f"/v1/transactions/{gid}/branches/parcel/address")).json["path"]
    reply = await shop.call("POST", link, {"result": result})
    assert (reply.json, "Outlast-Warning" in reply.headers) == ({}, warns)

    reply = await shop.call("POST", f"/v1/transactions/{gid}/branches/parcel/complete", {"result": result})
    assert reply.json["decision"] == "commit"
    warning = f"the step parcel of {gid} was approved, although"
    assert (warning in reply.headers.get("Outlast-Warning", ""), warning in caplog.text) == (warns, warns)

    reply = await shop.call("POST", f"/v1/transactions/{gid}/branches/parcel/complete?from=mail", {"result": result})
    assert (warning in reply.headers["Outlast-Warning"]) == warns
    assert "the query string ('from') was ignored" in reply.headers["Outlast-Warning"]

    async with Client([shop.url]) as client:
        assert (await client.complete(gid, "parcel", result)).committed
    assert ('pass refused="REASON"' in caplog.text) == warns

    command = ["tx", "complete", gid, "parcel", "--result", json.dumps(result), "--url", shop.url]
    assert await asyncio.to_thread(main, command) == 0
    assert ("use --refused REASON" in capsys.readouterr().err) == warns
    assert "secret" not in caplog.text


async def test_resolving_a_waiting_step_points_to_tx_complete(shop, scripted):
    scripted.rule = about("parcel", saying({"state": "started"}))
    gid = (await begun(shop, wait="none")).json["gid"]

    async def is_explained():
        reply = await shop.call("POST", f"/v1/transactions/{gid}/resolve", {"branch": "parcel", "outcome": "commit"})
        assert reply.code == "not_decided"
        return "`outlast tx complete`" in reply.json["detail"]

    await eventually(is_explained)


async def test_a_started_step_can_be_refused(shop, scripted):
    scripted.rule = about("parcel", saying({"state": "started"}))
    gid = (await begun(shop, wait="none")).json["gid"]
    path = f"/v1/transactions/{gid}/branches/parcel/complete"

    async def refused():
        return (await shop.call("POST", path, {"refused": "no courier goes there"})).status == 200

    await eventually(refused)
    txn = (await shop.call("GET", f"/v1/transactions/{gid}?wait=ended")).json
    assert (txn["state"], txn["reason"]) == ("aborted", "parcel refused: no courier goes there")
    assert states(txn) == {"stock": "undone", "money": "undone", "parcel": "refused", "mail": "skipped"}


@pytest.mark.parametrize(
    ("body", "code"),
    [
        ({"refused": ""}, "invalid_note"),
        ({"refused": "x" * 501}, "invalid_note"),
        ({"refused": "no", "result": 1}, "invalid"),
        ({"done": True}, "unknown_field"),
        ([], "malformed"),
    ],
)
async def test_invalid_completions_are_refused(shop, body, code):
    reply = await shop.call("POST", "/v1/transactions/test-1-0/branches/a/complete", body)
    assert reply.code == code


# ------------------------------------------------------------------------------------------------ addresses of steps


@pytest.fixture
async def guarded(scripted):
    """A node with a token, which its user does not show, and two sagas whose step `desk` somebody has to complete."""
    scripted.rule = about("desk", saying({"state": "started"}))
    async with running(replace(configs(token=TOKEN)[0], older_tokens=(OLDER,))) as node:
        await node.register("shop", scripted.url)
        plan = [{"branch": name, "participant": "shop", "after": []} for name in ("desk", "desk-2")]
        gids = [(await begun(node, plan, wait="none", timeout_s=3600)).json["gid"] for _ in range(2)]
        shown, node.headers = node.headers, {}
        yield node, gids, shown


async def address(guarded, gid=None, branch="desk", **valid):
    node, gids, shown = guarded
    reply = await node.call(
        "POST", f"/v1/transactions/{gid or gids[0]}/branches/{branch}/address", valid, headers=shown
    )
    if reply.status == 200:
        assert NODE.complaints(reply.json, {"$ref": "#/components/schemas/Address"}) == []
    return reply


async def completed(node, path, body=None, **headers):
    """The answer once the participant has said that it has begun."""

    async def told():
        reply = await node.call("POST", path, body, headers=headers)
        return None if reply.status == 503 and reply.code == "not_known_yet" else reply

    return await eventually(told)


async def test_a_signed_link_completes_one_step_and_reveals_nothing(guarded):
    node, (gid, _), shown = guarded
    made = (await address(guarded)).json
    secret = made["path"].partition("?until=")[2].replace("&proof=", "/")
    assert made["page"] == f"/#/complete/{gid}/desk/{secret}"
    for odd in ({}, {"X-Odd": "\xe9"}):  # aiohttp answers the second
        reply = await completed(node, made["path"], {"result": {"by": "eve"}}, **odd)
        assert (reply.status, reply.json, "Server" in reply.headers) == (200, {}, bool(odd)), "also twice"
    reply = await node.call("POST", made["path"], {"refused": "no"})
    assert (reply.status, reply.code) == (409, "not_open")
    assert gid.encode() not in reply.raw
    assert b"done" not in reply.raw
    txn = (await node.call("GET", f"/v1/transactions/{gid}", headers=shown)).json
    assert txn["branches"][0]["result"] == {"by": "eve"}
    assert (await address(guarded)).code == "not_found", "nobody should get a link that does nothing"


@pytest.mark.parametrize(
    ("action", "body", "state"),
    [
        ("branches/desk/complete", {}, "answered"),
        ("branches/desk/complete", {"refused": "no"}, "answered"),
        ("abort", None, "closed"),
    ],
)
async def test_a_signed_link_tells_whether_its_step_is_open(guarded, action, body, state):
    node, (gid, other), shown = guarded
    path = (await address(guarded)).json["path"].replace("/complete", "/address")
    deadline = (await node.call("GET", f"/v1/transactions/{gid}", headers=shown)).json["expires_at"]
    assert (await node.call("GET", path)).json == {"state": "open", "deadline": deadline}
    assert (await node.call("GET", path.replace(gid, other))).code == "wrong_address"
    await completed(node, f"/v1/transactions/{gid}/{action}", body, **shown)
    assert (await node.call("GET", path)).json == {"state": state}


@pytest.mark.parametrize(("step", "after_s"), [({}, 3600), ({"timeout_s": 600}, 600), ({"kind": "pivot"}, None)])
async def test_a_signed_link_tells_when_its_step_times_out(shop, scripted, step, after_s):
    scripted.rule = about("desk", saying({"state": "started"}))
    txn = (await begun(shop, [{"branch": "desk", "participant": "shop", **step}], wait="none", timeout_s=3600)).json
    found = (await shop.call("GET", f"/v1/transactions/{txn['gid']}/branches/desk/address")).json
    assert NODE.complaints(found, {"$ref": "#/components/schemas/AddressState"}) == []
    if after_s is None:
        assert found == {"state": "open"}
    else:
        left = datetime.fromisoformat(found["deadline"]) - datetime.fromisoformat(txn["started_at"])
        assert left.total_seconds() == pytest.approx(after_s, abs=1)


async def test_opening_the_api_path_of_a_signed_link_points_to_the_form(guarded):
    reply = await guarded[0].call("GET", (await address(guarded)).json["path"])
    assert (reply.status, "open the signed link's `page` or `url`" in reply.json["detail"]) == (401, True)


async def test_a_signed_link_authorizes_nothing_else(guarded):
    node, (gid, _), shown = guarded
    query = "?" + (await address(guarded)).json["path"].partition("?")[2]
    step = f"/v1/transactions/{gid}/branches/desk"
    await node.call("PUT", "/v1/participants/complete", {"url": "http://127.0.0.1:1"}, headers=shown)
    for method, path in [
        ("GET", f"{step}/complete"),
        ("HEAD", f"{step}/complete"),
        ("POST", f"{step}/address"),
        ("GET", f"/v1/transactions/{gid}"),
        ("POST", f"/v1/transactions/{gid}/abort"),
        ("DELETE", "/v1/participants/complete"),
    ]:
        assert (await node.call(method, path + query)).status == 401, (method, path)
    reply = await node.call("POST", f"{step}/complete{query}", headers={"Origin": "https://evil.example"})
    assert (reply.status, reply.code) == (403, "forbidden")


async def let_in(guarded):
    """The changes to an address after which it was not refused as a wrong one."""
    node, (gid, other), _ = guarded
    path = (await address(guarded)).json["path"]
    until = int(path.partition("until=")[2].partition("&")[0])
    changed = {
        "transaction": path.replace(gid, other),
        "step": path.replace("/desk/", "/desk-2/"),
        "date": path.replace(f"{until}", f"{until + 1}"),
        "date in other digits": path.replace(f"{until}", f"0{until}"),
        "no date": path.replace(f"until={until}&", ""),
        "end of the proof": path[:-1] + ("0" if path[-1] != "0" else "1"),
        "cut off": path[:-1],
        "no proof": path.partition("proof=")[0] + "proof=",
        "strange proof": path + "%C3%A9%ff",
    }
    replies = {what: await node.call("POST", each, {"refused": "no"}) for what, each in changed.items()}
    return {what for what, reply in replies.items() if reply.headers.get("Outlast-Code") != "wrong_address"}


async def test_an_altered_signed_link_is_refused(guarded):
    assert await let_in(guarded) == set()


@pytest.mark.parametrize(("without", "found"), [(1, "transaction"), (2, "step"), (3, "date")])
async def test_checker_catches_a_signature_that_covers_too_little(guarded, monkeypatch, without, found):
    def careless(*signed):
        return whole(*["" if place == without else each for place, each in enumerate(signed)])

    whole = addresses._proof
    monkeypatch.setattr(addresses, "_proof", careless)
    assert found in await let_in(guarded)


@pytest.mark.slow
async def test_a_signed_link_expires(guarded):
    """Also one that was just used: the server remembers what it made of a request's head."""
    node = guarded[0]
    path = (await address(guarded, valid_s=1)).json["path"]
    assert (await completed(node, path)).status == 200

    async def expired():
        reply = await node.call("POST", path)
        return reply.status == 403 and reply.code == "expired_address"

    await eventually(expired)


async def test_a_signed_link_survives_token_rotation(guarded, monkeypatch):
    node = guarded[0]
    monkeypatch.setattr(addresses.SignedLinks, "_signing_tokens", (OLDER,))
    made = (await address(guarded)).json
    monkeypatch.undo()
    assert (await completed(node, made["path"])).status == 200


async def test_invalid_requests_for_a_signed_link_are_refused(guarded):
    for asked, code in [
        ({"branch": "nobody"}, "not_found"),
        ({"gid": "test-1-999"}, "not_found"),
        ({"valid_s": 0}, "invalid_timeout"),
        ({"valid_s": 1e9}, "invalid_timeout"),
        ({"until": 5}, "unknown_field"),
    ]:
        assert (await address(guarded, **asked)).code == code


async def test_a_misspelled_step_is_answered_with_the_open_steps(guarded):
    assert "its open steps are: desk" in (await address(guarded, branch="dsek")).json["detail"]


async def test_asking_for_a_link_to_a_completed_step_names_its_state(guarded):
    node, _, _ = guarded
    assert (await node.call("POST", (await address(guarded)).json["path"], {})).status == 200
    reply = await address(guarded)
    assert reply.code == "not_found"
    assert "cannot be completed, because its state is done" in reply.json["detail"]


async def test_a_signed_link_explains_which_body_it_accepts(guarded):
    node, (gid, _), _ = guarded
    reply = await node.call("POST", (await address(guarded)).json["path"], {"approved": False})
    assert (reply.status, reply.code) == (422, "unknown_field")
    assert '{"refused": "REASON"} to refuse' in reply.json["detail"]
    assert gid.encode() not in reply.raw


async def test_signed_links_work_without_a_token(shop, scripted):
    scripted.rule = about("parcel", saying({"state": "started"}))
    gid = (await begun(shop, wait="none")).json["gid"]
    path = (await shop.call("POST", f"/v1/transactions/{gid}/branches/parcel/address")).json["path"]
    assert (await shop.call("POST", path.replace("until=", "until=9"))).code == "wrong_address"
    assert (await completed(shop, path)).json == {}
    assert (await completed(shop, path.partition("?")[0])).json["gid"] == gid, "the plain path does, too"


# ------------------------------------------------------------------------------------------------ the end of sagas


async def test_a_saga_is_cancelled(shop, scripted):
    scripted.rule = about("money", on("do", hang))
    gid = (await begun(shop, wait="none")).json["gid"]
    await eventually(lambda: len(scripted.heard) == 2)
    reply = await shop.call("POST", f"/v1/transactions/{gid}/abort")
    assert (reply.status, reply.json["decision"], reply.json["reason"]) == (200, "abort", "requested by a client")
    txn = (await shop.call("GET", f"/v1/transactions/{gid}?wait=ended")).json
    assert states(txn) == {"stock": "undone", "money": "undone", "parcel": "skipped", "mail": "skipped"}


async def test_a_saga_whose_pivot_may_be_done_is_not_cancelled_before_that_is_known(shop, scripted):
    """The parcel is on its way, and its participant is silent: nobody may refund the customer yet."""
    scripted.rule = about("parcel", hang)
    gid = (await begun(shop, wait="none")).json["gid"]
    await eventually(lambda: len(scripted.heard) == 3)
    reply = await shop.call("POST", f"/v1/transactions/{gid}/abort", headers={"Outlast-Wait-Ms": "300"})
    if reply.status == 503:  # not even that is logged yet
        reply = await shop.call("POST", f"/v1/transactions/{gid}/abort", headers={"Outlast-Wait-Ms": "300"})
    assert (reply.status, reply.json["decision"], reply.json["closing"]) == (202, None, "requested by a client")
    assert "undo" not in scripted.calls()
    scripted.rule = on("halt", saying({"state": "done", "result": None}))
    scripted.cut()
    txn = (await shop.call("GET", f"/v1/transactions/{gid}?wait=ended")).json
    assert (txn["state"], states(txn)["money"]) == ("committed", "done")
    assert "undo" not in scripted.calls()


async def test_sagas_that_wait_for_a_person_are_listed(shop, scripted):
    """Whoever has to complete a step finds it, among all that go on by themselves."""
    scripted.rule = about("b", saying({"state": "started"}))
    asked = {"ask": "Discount?", "of": {"$result": "a", "at": "/of"}}
    steps = [{"branch": "a", "participant": "shop"}, {"branch": "b", "participant": "shop", "payload": asked}]
    gids = [(await begun(shop, steps, wait="none", timeout_s=3600)).json["gid"] for _ in range(2)]
    await begun(shop, [{"kind": "wait", "for_s": 5}], wait="none")
    await begun(shop, [{"branch": "a", "participant": "shop"}], wait="ended")

    async def listed():
        page = (await shop.call("GET", "/v1/transactions?state=started&results=false")).json
        for txn in page["transactions"]:
            assert [branch.get("payload") for branch in txn["branches"]] == [None, {"ask": "Discount?", "of": "a"}]
        return [txn["gid"] for txn in page["transactions"]]

    async def are_listed():
        return await listed() == gids[::-1]

    await eventually(are_listed)
    await shop.call("POST", f"/v1/transactions/{gids[0]}/branches/b/complete", {})
    assert await listed() == gids[1:]
    found = (await shop.call("GET", "/v1/transactions?text=discount&state=undecided")).json
    assert [txn["gid"] for txn in found["transactions"]] == gids[1:]


async def test_sagas_that_are_stuck_are_listed(scripted):
    """An undo that keeps failing is tried again and again; a person has to hear of it."""
    timing = replace(QUICK, stuck_after_s=0.05)
    async with running(configs(timing=timing)[0]) as shop:
        await shop.register("shop", scripted.url)
        refused = about("b", refusing(), on("undo", saying({"code": "pending", "reason": "disk full"}, 503)))
        scripted.rule = refused
        stuck = (await begun(shop, [{"branch": name, "participant": "shop"} for name in "ab"])).json["gid"]
        scripted.rule = lambda heard: honest(heard) if heard.body["gid"] != stuck else refused(heard)
        fine = (await begun(shop, wait="ended")).json["gid"]
        waiting = (await begun(shop, [{"kind": "wait", "for_s": 5}], wait="none")).json["gid"]

        async def listed():
            page = (await shop.call("GET", "/v1/transactions?state=stuck")).json
            return [txn["gid"] for txn in page["transactions"]]

        async def is_listed():
            return await listed() == [stuck]

        await eventually(is_listed)
        assert {fine, waiting}.isdisjoint(await listed())
        (waits,) = (await shop.show(stuck))["waiting_for"]
        assert (waits["for"], waits["branch"], waits["stuck"]) == ("undo", "a", True)
        assert "disk full" in waits["trouble"]
        scripted.rule = honest
        txn = (await shop.call("GET", f"/v1/transactions/{stuck}?wait=ended")).json
        assert txn["state"] == "aborted"
        assert await listed() == []


async def test_long_polls_are_capped_and_clients_can_shorten_them(shop, scripted, monkeypatch):
    """A saga's client asks again and again: rarely, but no connection is occupied for as long as a saga takes."""
    scripted.rule = hang
    waits_s = []

    async def decided(gid, left_s):
        waits_s.append(left_s)
        return shop.node.ledger.get(gid)

    monkeypatch.setattr(shop.node.driver.waiters, "decided", decided)
    gid = (await begun(shop, timeout_s=86_400)).json["gid"]
    for headers in ({}, {"Outlast-Wait-Ms": "30000"}, {"Outlast-Wait-Ms": "900000000"}):
        reply = await shop.call("GET", f"/v1/transactions/{gid}?wait=decided", headers=headers)
        assert reply.status == 202
    assert waits_s == pytest.approx([301, 11, 30, 301], abs=5)


async def test_an_invalid_saga_is_refused_and_nothing_starts(shop, scripted):
    for branches, code in (
        ([{"branch": "a", "participant": "shop", "after": ["a"]}], "cycle"),
        ([{"branch": "a", "participant": "nobody"}], "unknown_participant"),
        ([{"branch": "a", "participant": "shop", "payload": {"$result": "b"}}], "unknown_step"),
        ([{"kind": "wait"}], "no_duration"),
    ):
        reply = await begun(shop, branches)
        assert (reply.status, reply.code) == (422, code)
    assert (await shop.call("GET", "/v1/transactions")).json["transactions"] == []
    assert scripted.heard == []


async def test_a_key_names_one_saga(shop):
    key = {"Idempotency-Key": "order-1700"}
    first, again = await begun(shop, **key), await begun(shop, **key)
    assert first.json["gid"] == again.json["gid"]
    assert (await begun(shop, CHECKOUT[:1], **key)).code == "idempotency_key_reused"


async def test_the_python_client_runs_a_saga(shop, scripted):
    plan = Saga()
    stock = plan.step("shop", {"op": "reserve"})
    parcel = plan.pivot("shop", {"reservation": stock["of"], "all": stock})
    plan.wait(0.2)
    scripted.rule = about(parcel.name, saying({"state": "started"}))
    async with Client([shop.url]) as client:
        txn = await client.submit(plan, wait="none", timeout_s=3600)
        await eventually(lambda: len(scripted.heard) == 2)
        assert scripted.heard[1].body["payload"] == {"reservation": "shop", "all": {"of": "shop"}}
        txn = await client.complete(txn.gid, parcel.name, {"tracking": "T-17"})
        assert txn.committed
        assert txn.branch("shop-2").result == {"tracking": "T-17"}
        assert (await client.get(txn.gid, wait="ended")).ended
        with pytest.raises(Conflict):
            await client.complete(txn.gid, parcel.name, refused="too late")
        plan.step("shop")
        with pytest.raises(InvalidRequest) as caught:
            await client.submit(plan)
        assert caught.value.code == "step_too_late"
        assert [found.gid async for found in client.list(state="stuck")] == []


async def test_the_client_lists_steps_that_await_completion(shop, scripted):
    scripted.rule = about("approval", saying({"state": "started"}))
    plan = Saga()
    plan.step("shop", {"op": "ask", "text": "Discount of 20 %?"}, name="approval")
    plan.pivot("shop", {"op": "place", "order": 1700})
    async with Client([shop.url]) as client:
        for key in ("ann/order-1700", "bob/order-1701"):
            await client.submit(plan, key=key, wait="none", timeout_s=3600)

        async def inbox():
            found = [saga async for saga in client.list(state="started", text="ann/")]
            return [(saga.key, saga.branch("approval").payload, saga.branch("shop").payload) for saga in found]

        asked = {"op": "ask", "text": "Discount of 20 %?"}
        await eventually(inbox)
        assert await inbox() == [("ann/order-1700", asked, None)]


SHIPMENTS = Operations()


@SHIPMENTS.operation("ship")
def ship(branch, order: str):
    branch.execute("INSERT INTO parcel VALUES (?, NULL)", (order,))
    return Started()


@SHIPMENTS.undo("ship")
def recall(branch, done, order: str):
    branch.execute("UPDATE parcel SET recalled = ? WHERE id = ?", (done["tracking"], order))


async def test_a_compensation_receives_the_completion_result(node, scripted, tmp_path):
    """A courier said which parcel it took, hours later. Whoever calls it back has to name that parcel."""
    schema = "CREATE TABLE parcel (id TEXT PRIMARY KEY NOT NULL, recalled TEXT)"
    depot = await start(SqliteManager(tmp_path / "depot.db", SHIPMENTS, schema=schema))
    scripted.rule = refusing("no_money")
    await node.register("depot", depot.url)
    await node.register("payments", scripted.url)
    plan = Saga()
    parcel = plan.step("depot", {"op": "ship", "order": "1700"})
    plan.step("payments", {"op": "charge", "for": parcel["tracking"]})
    async with Client([node.url]) as client:
        gid = (await client.submit(plan, wait="none", timeout_s=3600)).gid
        await client.complete(gid, parcel.name, {"tracking": "T-17"})
        txn = await client.get(gid, wait="ended")
    assert (txn.aborted, txn.branch("depot").state) == (True, "undone")
    assert scripted.heard[0].body["payload"] == {"op": "charge", "for": "T-17"}
    await depot.stop()
    with closing(sqlite3.connect(tmp_path / "depot.db")) as database:
        assert database.execute("SELECT * FROM parcel").fetchall() == [("1700", "T-17")]
