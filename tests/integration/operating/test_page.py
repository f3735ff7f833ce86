"""Tests the web UI in a real browser: what it shows, and the actions that it offers."""

import asyncio
import json
import shlex
import sqlite3
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from outlast.cluster.cli import main
from outlast.cluster.local.cluster import LocalCluster
from outlast.coordinator.client import Client
from outlast.coordinator.config import Limits
from outlast.participants.null import NullManager
from outlast.participants.operations import Operations
from outlast.participants.server import Participant, start
from outlast.participants.sqlite import SqliteManager
from tests.support.browser import SITE, Tab, new_tab
from tests.support.clocks import FakeClock, TickingClock
from tests.support.logs import Replicas
from tests.support.nodes import QUICK, RunningNode, configs, running
from tests.support.participants import ScriptedParticipant, hang, honest, on, refusing, saying
from tests.support.relay_world import Listener, Source, serve
from tests.support.waiting import eventually
from tests.support.world import UNHURRIED

pytestmark = pytest.mark.tools

TOKEN = "a-token-that-is-long-enough"
MARKUP = "<img src=x onerror=document.title='taken'><script>document.title='taken'</script>"
SEEN = """Object.defineProperty(document, 'hidden', {{value: {}, configurable: true}});
    document.dispatchEvent(new Event('visibilitychange'))"""

CHOOSE = """((how) => {{ how.value = '{}'; how.dispatchEvent(new Event('change')); }})
    (document.querySelector('[name=how]'))"""


async def submitted(node: RunningNode, *participants: str, **fields: Any) -> str:
    reply = await node.submit(*participants, **fields)
    assert reply.status in (200, 202), reply.raw
    gid: str = reply.json["gid"]
    return gid


async def search(tab: Tab, text: str) -> None:
    await tab.run("document.getElementById('wanted').select()")
    await tab.write(text)
    await tab.press("Enter")


async def test_the_web_ui_shows_voters_and_the_lag_of_learners(tab: Tab, tmp_path: Path) -> None:
    async with LocalCluster(tmp_path / "c", nodes=4, settings=UNHURRIED) as cluster, cluster.caller() as caller:
        leader = await cluster.wait_for_leader()
        reader = next(node for node in cluster.nodes if node != leader.node)

        async def is_removed() -> bool:
            return (await caller.anywhere("DELETE", f"/v1/members/{reader}", within_s=10)).status == 200

        await eventually(is_removed, "it only reads", within_s=30, pause_s=0.1)
        await tab.go(f"{cluster.url(reader)}/")
        await tab.sees("all 4 nodes are up, 3 voters")
        await tab.sees("not a voter, 0 entries behind")
        assert await tab.run("document.querySelector('.node.reader strong').textContent") == reader


async def test_the_cluster_survives_killing_the_leader_from_the_web_ui(tab: Tab, tmp_path: Path) -> None:
    null = await start(NullManager())
    async with LocalCluster(tmp_path / "c", settings=UNHURRIED) as cluster, cluster.caller() as caller:
        leader = await cluster.wait_for_leader()
        registered = await caller.anywhere("PUT", "/v1/participants/echo", body={"url": null.url}, within_s=10)
        assert registered.status == 200
        await tab.go(f"{leader.url}/")  # the page's own node is the one that dies
        await tab.sees(f"{leader.node} is the leader, all 3 nodes are up")
        await tab.click("Kill the leader")
        await tab.sees(f"Kill the leader, {leader.node}?")
        await tab.press("Escape")
        assert leader.node in cluster.running, "a question that is not answered does nothing"
        await tab.click("Kill the leader")
        await tab.click(f"Kill {leader.node}")
        await tab.sees("transactions continue")
        assert leader.node not in cluster.running
        next_leader = await cluster.wait_for_leader(besides=leader.node)
        await tab.sees(f"{next_leader.node} is the leader, 2 of 3 nodes are up")
        await tab.sees("outlast start")
        shown = shlex.split(await tab.run("document.querySelector('.node.gone code').textContent"))
        assert shown[0] == "outlast"
        body = {"branches": [{"participant": "echo"}]}
        done = await caller.anywhere("POST", "/v1/transactions", body=body, within_s=10)
        await tab.sees(done.body["gid"])
        words = [sys.executable, "-m", "outlast.cluster.cli", *shown[1:]]
        started = await asyncio.to_thread(
            subprocess.run, words, cwd=tmp_path, capture_output=True, text=True, timeout=60
        )
        assert started.returncode == 0, started.stderr
        await tab.sees("all 3 nodes are up")
    await null.stop()
    # The browser tells of requests that a dead node did not answer; they are not the page's mistakes.
    tab.complaints = [each for each in tab.complaints if "ERR_CONNECTION" not in each]


async def test_a_transaction_is_found_explained_and_ended(
    tab: Tab, node: RunningNode, scripted: ScriptedParticipant
) -> None:
    await node.register("stock", scripted.url)
    scripted.rule = on("prepare", hang)
    gid = await submitted(node, "stock", key="order 17", wait="none", timeout_s=60)
    await tab.go(f"{node.url}/")
    await tab.sees("1 transaction not decided yet")
    await tab.sees("order 17")
    await search(tab, "order 17")
    await tab.sees("has not voted yet")
    assert await tab.run("location.hash") == f"#/tx/{gid}"
    await tab.click("Abort …")
    await tab.click("Abort it")
    await tab.sees("requested by a client")
    scripted.rule = honest
    await tab.sees("All participants had finished")

    scripted.rule = on("commit", hang)
    gid = await submitted(node, "stock")
    await tab.run(f"location.hash = '#/tx/{gid}'")
    await tab.sees("may hold its locks")
    await tab.click("Resolve …")
    await tab.run("document.querySelector('[name=outcome]').value = 'abort'")
    await tab.run("document.querySelector('[name=note]').value = 'disk lost'")
    await tab.click("Record it")
    await tab.sees("resolved manually, contrary to the decision")
    assert (await node.show(gid))["branches"][0]["resolved"]["note"] == "disk lost"
    await tab.run("location.hash = '#/attention'")
    await tab.click(gid)
    await tab.click("Acknowledge …")
    await tab.click("Acknowledge")
    await tab.sees("It was acknowledged")
    await tab.run("location.hash = '#/tx/100%'")
    await tab.sees("No retained transaction or event matches")


async def test_aborted_transactions_are_listed_with_their_reasons(tab: Tab, scripted: ScriptedParticipant) -> None:
    scripted.rule = refusing("sold out for Müller")
    clock = FakeClock()
    async with running(configs(limits=Limits(max_scan=10))[0], clock=clock) as node:
        await node.register("stock", scripted.url)
        gids = [await submitted(node, "stock", key=f"ann/order-{number}") for number in range(60)]
        clock.pass_s(86_400)
        await eventually(lambda: len(node.node.ledger) == 0, "only the history has them")
        await tab.go(f"{node.url}/#/aborted")
        for text in ("ann/order-59", "stock refused: sold out"):
            await tab.sees(text)
        assert "ann/order-0" not in await tab.run("document.body.innerText")
        await tab.click("Look for older transactions")
        await tab.sees("ann/order-0")
        await search(tab, "ORDER-0")
        await tab.sees("With “ORDER-0”")
        await tab.click(gids[0])
        await tab.sees("Aborted after")
        await search(tab, gids[1])
        await tab.sees("ann/order-1")
        assert await tab.run("location.hash") == f"#/tx/{gids[1]}"
        await search(tab, "MU\u0308LLER")
        await tab.sees("ann/order-59")
        await search(tab, "nobody")
        await tab.sees("No retained transaction or event matches")


async def test_a_batch_of_events_links_to_the_flow_of_each(tab: Tab, node: RunningNode, null: Participant) -> None:
    await node.register("stock", null.url)
    steps = [
        {"branch": name, "participant": "stock", "kind": kind, "payload": {}}
        for name, kind in (("placed", "pivot"), ("outlast.delivered", "retry"))
    ]
    covers = ["event/a/17/id-1/stock", "event/1800/id-2/stock"]
    async with Client([node.url]) as client:
        await client.submit(steps, protocol="saga", key="events/2/digest/stock", covers=covers, wait="ended")
    await tab.go(f"{node.url}/")
    await tab.sees("a batch of 2 events")
    await tab.click("placed")
    await tab.sees("A batch of events from stock to stock, with the keys a/17, 1800.")
    await tab.click("1800")
    await tab.sees("done after")
    await tab.sees(", in a batch of 2")


async def test_the_events_of_an_order_are_found(tab: Tab, node: RunningNode, tmp_path: Path) -> None:
    listener = Listener(tmp_path / "stock.db")
    listener.refuses = {("17 %", 1)}
    stock, orders = await serve(node, "stock", listener.manager), Source(node)
    await orders.start(SqliteManager(tmp_path / "orders.db", Operations()))
    gid = await submitted(node, "stock", key="17 %", wait="none")
    with sqlite3.connect(tmp_path / "orders.db") as application:
        application.executemany(
            "INSERT INTO outlast_outbox(topic, key, data) VALUES (?, '17 %', ?)",
            [("placed", f'{{"about": "17 %", "number": {n}}}') for n in range(3)] + [("lost", "{}")],
        )
    application.close()
    await tab.go(f"{node.url}/")
    await tab.sees("orders")
    await search(tab, "17 %")
    for text in ("done after", "not_yet", "waiting for an earlier event", "the topic has no subscribers", gid):
        await tab.sees(text)
    assert await tab.run("location.hash") == "#/flow/17%20%25"
    await tab.click("All transactions")
    await tab.sees("1 event is failing")
    await tab.click("Failing 1")
    await tab.until("document.querySelector('#rows').innerText.includes('placed: not_yet')")
    assert "placed event\n17 %" in await tab.run("document.querySelector('#rows').innerText")
    await tab.click("placed")
    for text in ("An event with the key 17 %, from orders to stock.", "failed attempt", "for stock to confirm"):
        await tab.sees(text)
    await tab.click("17 %")
    listener.refuses = set()
    await eventually(lambda: len(listener.told) == 3, "all arrive")
    await tab.reload()
    await tab.sees("the topic has no subscribers")
    await tab.click("placed")
    await tab.sees("outlast.delivered")
    await tab.sees("1 attempt")
    await tab.click("17 %")
    await stock.stop()
    await tab.sees("Events may be missing: stock did not report all of its events")
    await tab.click("All transactions")
    await tab.sees("stock is not responding")  # although nothing is being sent to it
    await tab.sees("1 participant down")
    await orders.stop()


async def test_a_step_that_waits_for_a_person_is_completed(
    tab: Tab, node: RunningNode, scripted: ScriptedParticipant
) -> None:
    scripted.rule = on("do", saying({"state": "started"}))
    await node.register("people", scripted.url)
    plan = {"protocol": "saga", "branches": [{"participant": "people", "payload": {"text": "20 % off?"}}]}
    sagas = [await submitted(node, wait="none", timeout_s=3600, **plan) for _ in range(2)]
    await tab.go(f"{node.url}/")
    await tab.click("To complete 2")
    await tab.sees('people: { "text": "20 % off?" }')
    await tab.click(sagas[0])
    await tab.sees("Payloads")
    await tab.click("Complete …")
    await tab.run(CHOOSE.format("done"))
    await tab.run("document.querySelector('[name=result]').value = 'yes'")
    await tab.click("Send the answer")
    await tab.sees("must be JSON")
    await tab.run(
        """document.querySelector('[name=result]').value = '{"number": [12345678901234567890, 12345678901234567.89]}'"""
    )
    await tab.click("Send the answer")
    await tab.sees("Committed after")
    assert (await node.show(sagas[0]))["branches"][0]["result"]["number"][0] == 12345678901234567890
    for number in ("12345678901234567890", "12345678901234567.89"):
        await tab.sees(number)

    await tab.run(f"location.hash = '#/tx/{sagas[1]}'")
    await tab.sees(sagas[1])
    await tab.click("Complete …")
    await tab.run(CHOOSE.format("refused"))
    await tab.until("!document.querySelector('[name=result]').checkVisibility()")
    await tab.run("document.querySelector('[name=reason]').value = 'too expensive'")
    await tab.click("Send the answer")
    await tab.sees("people refused: too expensive")


async def test_a_signed_link_shows_only_its_own_form(tab: Tab, scripted: ScriptedParticipant) -> None:
    scripted.rule = on("do", saying({"state": "started"}))
    replicas, nodes = Replicas(("n1", "n2")), configs(("n1", "n2", "n3"), token=TOKEN)
    await tab.look(360, 740, mobile=True, dark=True)

    async def opened(link: str, *, refused: str | None = None, note: str = "") -> None:
        """Open the link, perhaps where another one is open, and fill in its form."""
        await tab.go(link)
        await tab.until("document.activeElement.name === 'how'")
        assert await tab.run("document.documentElement.scrollWidth <= innerWidth")
        await tab.press("Enter")  # agrees to nothing before an answer is chosen
        assert not await tab.run("document.querySelector('form').checkValidity()")
        await tab.run(CHOOSE.format("done" if refused is None else "refused"))
        await tab.run(f"document.querySelector('[name={'result' if refused is None else 'reason'}]').focus()")
        await tab.write(refused or note)

    # The form shows whole minutes, so the deadline must be far from the end of one.
    clock = TickingClock(int(time.time() // 60) * 60_000 + 5_000)
    async with running(nodes[0], replicas.logs["n1"], clock, ready=False) as leader:
        replicas.lead("n1")
        await eventually(lambda: leader.node.driver.leading)
        await leader.register("people", scripted.url)

        async def made() -> tuple[str, str]:
            gid = await submitted(leader, "people", protocol="saga", wait="none", timeout_s=3600)
            await eventually(lambda: leader.node.driver.tally(gid).steps)
            reply = await leader.call("POST", f"/v1/transactions/{gid}/branches/people/address", {})
            return gid, reply.json["page"]

        gid, page = await made()
        async with running(nodes[1], replicas.logs["n2"], ready=False) as follower:
            await opened(f"{follower.url}{page}?title=Discount+of+20+%25+for+Ann", note="just once")
            await tab.sees("Discount of 20 % for Ann")
            shown = await tab.run("document.body.innerText")
        deadline = (await leader.show(gid))["expires_at"]  # in an hour, whereas the link is valid for a day
        style = "{dateStyle: 'long', timeStyle: 'short'}"
        limit = await tab.run(f"new Date('{deadline}').toLocaleString(undefined, {style})")
        assert f"Please answer by {limit}." in shown
        assert "Find" not in shown
        assert "leader" not in shown
        await tab.press("Enter")  # the node that the form came from is gone
        await tab.sees("Your answer has arrived")
        assert (await leader.show(gid))["branches"][0]["result"] == {"note": "just once"}

        gid, page = await made()
        await opened(leader.url + page, refused="too expensive")
        await tab.press("Enter")
        await tab.sees("Your answer has arrived")
        assert (await leader.show(gid))["reason"] == "people refused: too expensive"
        for link, told in (
            (page, "This request was already answered."),
            (page[:-1] + ("1" if page.endswith("0") else "0"), "no longer valid, or was altered. Ask whoever"),
            (page[:-1], "is incomplete"),
            ("/#/complete/x", "is incomplete"),
            (page.replace(page.split("/")[-2], "1798000"), "has expired"),
        ):
            await tab.go("about:blank")  # opening the current URL again would not load it
            await tab.go(leader.url + link)
            await tab.sees(told)
            assert "Answer" not in await tab.run("document.body.innerText")
        gid, page = await made()
        await opened(leader.url + page)
        await leader.call("POST", f"/v1/transactions/{gid}/abort")
        await tab.press("Enter")
        await tab.sees("Your answer has no effect")
        gid, page = await made()
        await opened(leader.url + page)
        await leader.call("POST", f"/v1/transactions/{gid}/branches/people/complete", {"refused": "too much"})
        await tab.press("Enter")
        await tab.sees("the first answer stands")
        _, page = await made()
        await opened(leader.url + page)
        clock.pass_s(86_500)
        await tab.press("Enter")
        await tab.sees("has expired")
    asked = [request for request in tab.requests if "/v1/" in request["url"]]
    assert all("&proof=" in request["url"] for request in asked)
    assert not any("Authorization" in request["headers"] for request in asked)


@pytest.mark.parametrize(("first", "told"), [({}, "Your answer has arrived"), ({"refused": "no"}, "has no effect")])
async def test_an_early_approver_is_asked_to_answer_later(tab, node, scripted, first, told):
    scripted.rule = on("do", saying({"state": "started"}))
    await node.register("people", scripted.url)
    steps = [{"branch": name, "participant": "people"} for name in ("manager", "finance")]
    gid = await submitted(node, protocol="saga", branches=steps, wait="none", timeout_s=3600)
    branches = f"/v1/transactions/{gid}/branches"
    await tab.go(node.url + (await node.call("POST", f"{branches}/finance/address", {})).json["page"])
    await tab.until("document.activeElement.name === 'how'")
    await tab.run(CHOOSE.format("done"))
    await tab.click("Send the answer")
    await tab.sees("not ready for your answer yet")

    await tab.call("Network.setBlockedURLs", urls=["*/address*"])
    await tab.click("Send the answer")
    await tab.sees("either not ready yet or closed")
    await tab.call("Network.setBlockedURLs", urls=[])

    assert (await node.call("POST", f"{branches}/manager/complete", first)).status == 200
    await tab.click("Send the answer")
    await tab.sees(told)


async def test_a_saga_that_is_stuck_is_seen_at_a_glance(tab: Tab, scripted: ScriptedParticipant) -> None:
    async with running(configs(timing=replace(QUICK, stuck_after_s=0.05))[0]) as node:
        await node.register("bank", scripted.url)
        scripted.rule = on("do", hang, on("undo", saying({"code": "pending", "reason": "the bank is closed"}, 503)))
        gid = await submitted(node, "bank", protocol="saga", wait="none")
        await eventually(lambda: scripted.heard)
        await node.call("POST", f"/v1/transactions/{gid}/abort")
        await tab.go(f"{node.url}/")
        await tab.sees("No two-phase commit is in flight. 1 saga is stuck.")
        for name in ("Stuck sagas 1", "Needs attention 1"):
            await tab.click(name)
            await tab.sees("bank: the bank is closed")
            await tab.click(gid)
            await tab.sees("Stuck: waiting for")
            await tab.sees("The current leader has made")
            await tab.sees("the bank is closed")
            await tab.click("All transactions")


async def test_a_cluster_that_waits_for_its_backup_needs_attention(tab):
    async with running(replace(configs()[0], generation=2)) as node:
        await tab.go(f"{node.url}/")
        await tab.sees("has not been fully restored from its backup yet")
        await tab.sees("restore not finished")


async def test_an_operator_decides_a_saga_whose_pivot_does_not_answer(tab, node, scripted):
    await node.register("post", scripted.url)
    scripted.rule = hang
    gid = await submitted(node, protocol="saga", branches=[{"participant": "post", "kind": "pivot"}], wait="none")
    await eventually(lambda: any(each.call == "do" for each in scripted.heard))
    await node.call("POST", f"/v1/transactions/{gid}/abort?wait=none")
    await tab.go(f"{node.url}/#/tx/{gid}")
    await tab.sees("has not reported whether its step is done")
    await tab.click("Resolve …")
    await tab.sees("Your answer decides the saga")
    await tab.sees("take a new backup")
    assert await tab.run("document.querySelector('[name=outcome]').validity.valueMissing")
    # The first dialog's `close` event arrives after the second has opened, and must not disable it.
    await tab.run("document.getElementById('question').close(); document.querySelector('[data-key^=Resolve]').click()")
    await tab.run("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")
    await tab.run("document.querySelector('[name=outcome]').value = 'commit'")
    await tab.click("Record it")
    await tab.sees("Committed after")


async def test_a_step_whose_participant_hangs_or_is_down_is_not_shown_as_running(tab, node, scripted):
    await node.register("post", scripted.url)
    scripted.rule = hang
    gid = await submitted(node, protocol="saga", branches=[{"participant": "post"}], wait="none", timeout_s=3600)
    await eventually(lambda: any(each.call == "do" for each in scripted.heard))
    await tab.go(f"{node.url}/#/tx/{gid}")
    await tab.sees("post has no result yet")
    await scripted.stop()
    await tab.sees("has no result yet, because post is unreachable. The step may already have run.")
    assert "is running its step" not in await tab.run("document.body.innerText")
    assert await tab.run("document.querySelector('.timeline .bar').textContent") == "unreachable"


async def waiting_for_approval(node, scripted, *, kind="step", key=None):
    scripted.rule = on("do", saying({"state": "started"}), on("halt", saying({"state": "started"})))
    await node.register("people", scripted.url)
    branches = [{"participant": "people", "kind": kind}]
    gid = await submitted(node, protocol="saga", branches=branches, wait="none", timeout_s=3600, key=key)
    await eventually(lambda: node.node.driver.tally(gid).steps)
    return gid


async def test_an_abort_does_not_promise_to_stop_a_pending_pivot(tab, node, scripted, capsys):
    gid = await waiting_for_approval(node, scripted, kind="pivot")
    await tab.go(f"{node.url}/#/tx/{gid}")
    await tab.sees("To stop it, refuse that step")
    shown = await tab.run("document.body.innerText")
    assert "Abort …" not in shown
    assert "Must be decided by" not in shown
    assert await asyncio.to_thread(main, ["tx", "abort", gid, "--url", node.url]) == 3
    printed = capsys.readouterr()
    assert f"outlast tx complete {gid} people --refused REASON" in printed.err
    assert "compensated" not in printed.out


async def test_a_dialog_names_its_transaction_and_closes_on_navigation(tab, node, scripted):
    dan, eve = [await waiting_for_approval(node, scripted, key=key) for key in ("dan", "eve")]
    await tab.go(f"{node.url}/#/tx/{dan}")
    await tab.sees(dan)
    await tab.run(f"location.hash = '#/tx/{eve}'")
    await tab.sees(eve)
    await tab.click("Abort …")
    await tab.sees(f"eve ({eve})")
    await tab.run("history.back()")
    await tab.until("!document.getElementById('question').open")

    await tab.sees(dan)
    await tab.click("Abort …")
    await node.call("POST", f"/v1/transactions/{dan}/branches/people/complete", {})
    await tab.sees("Committed after")
    await tab.click("Abort it")
    await tab.sees("was not aborted, because it has already committed")
    assert (await node.show(eve))["decision"] is None


HOLD_POSTS = """{
    const send = fetch;
    const held = new Promise((_, reject) => { window.fail = reject; });
    window.fetch = (url, options) => (options.method === "POST" ? held : send(url, options));
}"""


async def test_a_request_that_was_sent_cannot_be_cancelled(tab, node, scripted):
    gid = await waiting_for_approval(node, scripted)
    await tab.go(f"{node.url}/#/tx/{gid}")
    await tab.click("Abort …")
    await tab.run(HOLD_POSTS)
    await tab.click("Abort it")
    await tab.sees("Sending …")
    assert await tab.run("document.getElementById('question-no').disabled")
    await tab.run("document.getElementById('question').close()")  # as the Escape key does
    await tab.sees("Sending …")
    await tab.run("fail(new Error('no response'))")
    await tab.sees("it may still take effect")
    await tab.click("Cancel")
    await tab.until("!document.getElementById('question').open")


async def test_a_second_resolution_is_pointed_out(tab, node, scripted, capsys):
    await node.register("stock", scripted.url)
    scripted.rule = on("commit", hang)
    gid = await submitted(node, "stock")
    await tab.go(f"{node.url}/#/tx/{gid}")
    await tab.click("Resolve …")
    assert await tab.run("document.querySelector('[name=outcome]').validity.valueMissing")
    await tab.run("document.querySelector('[name=outcome]').value = 'commit'")
    words = ["tx", "resolve", gid, "--branch", "stock", "--commit", "--url", node.url, "--note"]
    for note, is_warned in (("by Ann", False), ("by Bob", True)):
        assert await asyncio.to_thread(main, [*words, note]) == 0
        assert ("was already resolved" in capsys.readouterr().err) == is_warned
    await tab.click("Record it")
    await tab.sees("(by Ann). If someone else recorded it")


async def test_a_signed_form_asks_for_a_note_that_a_later_step_needs(tab, scripted):
    scripted.rule = on("do", saying({"state": "started"}))
    note = {"note": {"$result": "people", "at": "/note"}}
    branches = [{"participant": "people"}, {"branch": "pay", "participant": "people", "payload": note}]
    async with running(configs(token=TOKEN)[0]) as node:
        await node.register("people", scripted.url)
        gid = await submitted(node, protocol="saga", branches=branches, wait="none", timeout_s=3600)
        await eventually(lambda: node.node.driver.tally(gid).steps)
        link = await node.call("POST", f"/v1/transactions/{gid}/branches/people/address", {})
        await tab.go(node.url + link.json["page"])
        await tab.until("document.activeElement.name === 'how'")
        await tab.run(CHOOSE.format("done"))
        await tab.click("Send the answer")
        await tab.sees("Add a note")
        await tab.run("document.querySelector('[name=result]').value = 'fine'")
        await tab.click("Send the answer")
        await tab.sees("Your answer has arrived")


async def test_the_cause_of_a_failure_is_shown(tab: Tab, node: RunningNode, scripted: ScriptedParticipant) -> None:
    scripted.rule = saying({"code": "pending", "reason": "operation_failed", "exception": "KeyError: 'sku'"}, 503)
    await node.register("stock", scripted.url)
    steps = [{"branch": name, "participant": "stock", "kind": "retry"} for name in ("placed", "outlast.delivered")]
    gid = await submitted(node, protocol="saga", branches=steps, key="event/1700/1/stock", wait="none")
    await tab.go(f"{node.url}/#/failing")
    for view, heading in (("failing", "Failing 1"), (f"tx/{gid}", "Waiting for"), ("flow/1700", "Events with the key")):
        await tab.run(f"location.hash = '#/{view}'")
        await tab.sees(heading)
        await tab.sees("operation_failed (KeyError: 'sku')")
    await tab.until("document.querySelector('#transaction td.began').textContent.startsWith('sent ')")
    scripted.rule = saying({"code": "unavailable", "cause": "database_unreachable"}, 503)
    await tab.click("All transactions")
    await tab.sees("1 participant down")
    await tab.until("document.getElementById('participants').innerText.includes('its database cannot be reached')")


async def test_an_event_that_was_given_up_is_not_listed_as_delivered(
    tab: Tab, node: RunningNode, scripted: ScriptedParticipant
) -> None:
    scripted.rule = saying({"code": "pending", "reason": "operation_failed"}, 503)
    await node.register("stock", scripted.url)
    names = ("placed", "outlast.delivered")
    steps = [{"branch": name, "participant": "stock", "kind": "retry"} for name in names]
    gid = await submitted(node, protocol="saga", branches=steps, key="event/1700/1/stock")
    for name in names:
        resolved = await node.call("POST", f"/v1/transactions/{gid}/resolve", {"branch": name, "outcome": "commit"})
        assert resolved.status == 200, resolved.json
    await tab.go(f"{node.url}/")
    await tab.sees("placed event")
    assert (await tab.run("document.querySelector('#rows td').innerText")).strip() == "resolved"


async def test_user_text_is_never_rendered_as_markup(
    tab: Tab, node: RunningNode, scripted: ScriptedParticipant
) -> None:
    scripted.rule = refusing(MARKUP)
    await node.register("stock", scripted.url)
    gid = await submitted(node, "stock")
    await tab.go(f"{node.url}/")
    await tab.sees(MARKUP)
    await tab.run(f"location.hash = '#/tx/{gid}'")
    await tab.sees("Results")
    await tab.run(f"location.hash = {json.dumps('#/tx/' + MARKUP)}")
    await tab.sees(f"With “{MARKUP}”")  # text that is neither a gid nor a key leads to a search
    assert await tab.run("document.querySelectorAll('img').length") == 1, "the page's own sign"
    assert "taken" not in await tab.run("document.title")
    with pytest.raises(AssertionError, match="TrustedHTML"):
        await tab.run("document.body.innerHTML = 'markup'")  # nor could a mistake of ours make it
    tab.complaints.clear()


async def test_the_token_stays_in_its_tab(browser: str, tab: Tab) -> None:
    async with running(configs(token=TOKEN)[0]) as node:
        await tab.go(f"{node.url}/")
        for word in ("another token, which is wrong", TOKEN):
            await tab.until("document.activeElement.name === 'token' && !document.activeElement.value")
            await tab.write(word)
            await tab.press("Enter")
        await tab.sees("n1 is the leader")
        await tab.go(f"{node.url}/")
        await tab.sees("n1 is the leader")
        shown = [request for request in tab.requests if TOKEN in json.dumps(request["headers"])]
        assert shown
        assert all(request["url"].startswith(node.url) for request in tab.requests)
        assert not any(TOKEN in request["url"] or "token" in request["url"] for request in tab.requests)
        assert await tab.run("[localStorage.length, document.cookie]") == [0, ""]
        async with new_tab(browser) as other:
            await other.go(f"{node.url}/")
            await other.sees("requires a token")


async def test_the_token_may_be_fetched_from_another_tab(tab: Tab) -> None:
    async with running(configs(token=TOKEN)[0]) as node:
        await tab.go(f"{node.url}/")
        await tab.sees("requires a token")
        for hidden in ("true", "false"):
            await tab.run(SEEN.format(hidden))
        await tab.until("performance.getEntriesByName(`${location.origin}/v1/cluster`).length > 1")
        await tab.until("document.activeElement.name === 'token'")
        await tab.write(TOKEN)
        await tab.press("Enter")
        await tab.sees("n1 is the leader")


async def test_dns_rebinding_reveals_nothing(tab: Tab) -> None:
    """DNS rebinding. The site's name first leads to its own server, then to a node, then to a participant."""
    config = configs()[0]
    port = int(config.me.api.rpartition(":")[2])

    async def page(_request: web.Request) -> web.Response:
        return web.Response(text="a page", content_type="text/html")

    site = web.Application()
    site.add_routes([web.get("/", page)])
    runner = web.AppRunner(site, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    await tab.go(f"http://{SITE}:{port}/")
    await tab.sees("a page")
    await runner.cleanup()

    disguise = {"referrerPolicy": "no-referrer", "headers": {"Accept-Language": "", "User-Agent": "curl/7.88.1"}}

    async def learned(path: str, **how: Any) -> str:
        code = f"fetch({json.dumps(path)}, {json.dumps(how)}).then((answer) => answer.json())"
        told = await tab.run(code)
        assert SITE in told["detail"], told
        return str(told["code"])

    async with running(config):
        for how in ({}, disguise, {"method": "POST", **disguise}):
            assert await learned("/v1/transactions", **how) == "strange_host"
    null = await start(NullManager(), port=port)
    headers = {**disguise["headers"], "Content-Type": "application/json"}
    body = json.dumps({"gid": "shop-1-1", "branch": "b", "epoch": 1})
    for how in ({}, disguise):
        assert await learned("/branches", **how) == "forbidden"
    assert await learned("/abort", method="POST", body=body, **disguise | {"headers": headers}) == "forbidden"
    await null.stop()


async def test_the_web_ui_works_with_keyboard_screen_reader_and_phone(tab: Tab, node: RunningNode) -> None:
    null = await start(NullManager())
    await node.register("echo", null.url)
    gid = await submitted(node, "echo", wait="ended")
    await tab.look(360, 740, mobile=True, dark=True)
    await tab.go(f"{node.url}/")
    await tab.sees(gid)
    reached = []
    for _ in range(15):
        await tab.press("Tab")
        reached.append(await tab.run("document.activeElement.textContent"))
        if reached[-1] == gid:
            break
    assert reached[0] == "Skip to the transactions"
    assert reached[-1] == gid
    await tab.press("Enter")
    await tab.sees("Committed after")
    for path in ("", f"#/tx/{gid}"):
        await tab.run(f"location.hash = '{path}'")
        await tab.until("document.documentElement.scrollWidth <= innerWidth")
        tree = (await tab.call("Accessibility.getFullAXTree"))["nodes"]
        controls = [each for each in tree if each.get("role", {}).get("value") in ("button", "link", "searchbox")]
        assert controls
        assert [each for each in controls if not each["name"]["value"]] == [], "each says what it is"
    await null.stop()


async def test_a_hidden_tab_sends_no_requests(tab: Tab, node: RunningNode) -> None:
    await tab.go(f"{node.url}/")
    await tab.sees("n1 is the leader")
    await tab.run(SEEN.format("true"))
    asked = len(tab.requests)
    await tab.run("new Promise((resolve) => setTimeout(resolve, 2500))")  # two rounds
    assert len(tab.requests) <= asked + 1, "what was under way"
    asked = len(tab.requests)
    await tab.run(SEEN.format("false"))
    await eventually(lambda: len(tab.requests) > asked, "it asks again")
