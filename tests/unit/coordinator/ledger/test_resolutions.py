"""Manual resolution of branches: which can be resolved, what that changes, and how long it is retained."""

import asyncio
import json
import os
import re
import signal
import sys
from typing import Any

import pytest

from outlast.cluster.cli import main
from outlast.cluster.http_client import ApiResponse
from outlast.cluster.response_checks import awaited
from outlast.coordinator.errors import Unprocessable
from outlast.coordinator.http.parsing.requests import completion, resolution
from outlast.coordinator.ledger.commands import encode_command
from outlast.coordinator.ledger.ledger import Ledger
from outlast.coordinator.ledger.verdicts import Verdict
from outlast.coordinator.levels import NEWEST, OLDEST
from outlast.coordinator.protocol.entries import (
    Acknowledged,
    Begun,
    BranchPlan,
    BranchVote,
    ContradictionSeen,
    Decided,
    Ended,
    Forgotten,
    Header,
    Raised,
    Registered,
    Resolved,
    TookOver,
)
from outlast.coordinator.protocol.messages import Gid
from outlast.coordinator.protocol.transaction import Decision, Heuristic, State, VoteKind
from outlast.participants.server import Participant
from tests.support.logs import Replicas
from tests.support.nodes import RunningNode, configs, running
from tests.support.participants import ScriptedParticipant, hang, honest, http, on, saying
from tests.support.waiting import eventually

GID = "m-1-1"
NUMBER = Gid("m", 1, 1).number


def ledger_with(decision: Decision | None = Decision.COMMIT, *, level: int = NEWEST) -> Ledger:
    """A transaction at a and b, prepared at both, decided or not."""
    ledger = Ledger("m")
    do(ledger, TookOver(node="n1"), *(Registered(name=name, url=f"http://{name}") for name in ("a", "b")))
    if level > OLDEST:
        do(ledger, Raised(level=level))
    plans = tuple(BranchPlan(name=name, participant=name, payload=b"1") for name in ("a", "b"))
    do(ledger, Begun(gid=GID, protocol="2pc", branches=plans, timeout_ms=50))
    if decision is not None:
        votes = tuple(BranchVote(branch=name, vote=VoteKind.PREPARED) for name in ("a", "b"))
        do(ledger, Decided(gid=GID, decision=decision, votes=votes))
    return ledger


def do(ledger: Ledger, *entries: Any, epoch: int = 1, at: int = 5) -> list[Verdict]:
    return [each.verdict for each in ledger.apply(encode_command(Header(epoch=epoch, at=at), list(entries)))]


def resolved(branch: str = "a", outcome: Decision = Decision.ABORT, note: str | None = None) -> Resolved:
    return Resolved(gid=GID, branch=branch, outcome=outcome, note=note)


@pytest.mark.parametrize(
    "words",
    [
        "trop cher\u00a0!",
        "two lines:\r\ntoo expensive",
        "first\ttoo expensive",
        "\U0001f469\u200d\U0001f4bb",
        "نمی\u200cخواهم",  # noqa: RUF001
        "ディスク\u3000故障",
        "\U0001fae9 is newer than this Python",
        "x" * 500,
    ],
)
def test_notes_are_stored_verbatim(words: str) -> None:
    assert completion({"refused": words}) == (None, words)
    assert resolution({"branch": "a", "outcome": "abort", "note": words})[2] == words


@pytest.mark.parametrize("character", ["\0", "\x1b", "\x7f", "\x9b", "\ud800"])
def test_a_note_that_is_not_valid_text_is_refused_by_name(character: str) -> None:
    with pytest.raises(Unprocessable, match=re.escape(f"refused cannot contain {character!r}")):
        completion({"refused": f"no{character}"})


# ------------------------------------------------------------------------------------------------ the ledger


def test_a_resolution_is_recorded_without_changing_the_decision():
    ledger = ledger_with()
    assert do(ledger, resolved(note="disk lost"), at=9) == [Verdict.APPLIED]
    txn = ledger.get(GID)
    assert txn is not None
    a, b = txn.branches
    assert (a.resolved, a.resolved_at, a.note) == (Decision.ABORT, 9, "disk lost")
    assert (b.resolved, txn.decision, txn.state, txn.heuristic) == (
        None, Decision.COMMIT, State.COMMITTING, Heuristic.MIXED
    )  # fmt: skip


def test_a_resolution_settles_only_its_branch_and_survives_packing_and_snapshots():
    ledger = ledger_with()
    do(ledger, resolved(note="by hand"), Ended(gid=GID), at=9)
    txn = ledger.get(GID)
    assert txn is not None
    assert txn.ended_at == 9
    assert ledger.kept == {NUMBER}
    again = Ledger("m")
    again.restore(ledger.snapshot()())()
    assert (again.get(GID), again.kept) == (txn, {NUMBER})
    unfinished = ledger_with()
    do(unfinished, resolved())
    again.restore(unfinished.snapshot()())()
    assert (again.get(GID), again.kept) == (unfinished.get(GID), {NUMBER})
    assert unfinished.fork().kept == {NUMBER}


def test_a_resolved_transaction_expires_only_after_it_is_acknowledged():
    ledger = ledger_with()
    do(ledger, resolved(), Ended(gid=GID))
    assert list(ledger.forgettable(100)) == []
    do(ledger, Forgotten(floor=NUMBER, before=100), at=100)
    assert ledger.get(GID) is not None
    assert do(ledger, Acknowledged(gid=GID), at=200) == [Verdict.APPLIED]
    txn = ledger.get(GID)
    assert txn is not None
    assert (txn.acknowledged_at, txn.kept, txn.heuristic) == (200, False, Heuristic.MIXED)
    assert do(ledger, Acknowledged(gid=GID), at=300) == [Verdict.UNCHANGED]
    do(ledger, Forgotten(floor=NUMBER, before=100), at=300)
    assert ledger.get(GID) is None


def test_a_later_resolution_needs_its_own_acknowledgement():
    ledger = ledger_with()
    do(ledger, resolved("a"), Acknowledged(gid=GID), resolved("b", Decision.COMMIT))
    txn = ledger.get(GID)
    assert txn is not None
    assert txn.kept
    assert ledger.kept == {NUMBER}


@pytest.mark.parametrize(
    ("before", "entry"),
    [
        ((), Acknowledged(gid=GID)),
        ((), resolved("c")),
        ((resolved("a", Decision.COMMIT),), resolved("a", Decision.ABORT)),
        ((Ended(gid=GID),), resolved()),
    ],
    ids=["acknowledged for nothing", "no such branch", "already been resolved", "ended"],
)
def test_a_resolution_in_the_wrong_state_changes_nothing(before, entry):
    ledger = ledger_with()
    do(ledger, *before)
    state = list(ledger.snapshot()())
    assert do(ledger, entry) == [Verdict.UNCHANGED]
    assert list(ledger.snapshot()()) == state


def test_before_the_decision_there_is_nothing_to_resolve():
    assert do(ledger_with(None), resolved()) == [Verdict.UNCHANGED]


def test_a_cluster_of_the_oldest_level_knows_no_resolutions():
    ledger = ledger_with(level=OLDEST)
    assert do(ledger, resolved(), Acknowledged(gid=GID)) == [Verdict.TOO_EARLY] * 2


def test_transactions_that_need_an_operator_are_listed_newest_first():
    ledger = ledger_with()
    do(ledger, ContradictionSeen(gid=GID, branch="a", state="aborted"))
    txn = ledger.get(GID)
    assert txn is not None
    assert (txn.heuristic, ledger.heuristic()) == (Heuristic.CONTRADICTED, [NUMBER])
    do(ledger, resolved("a", Decision.ABORT), Acknowledged(gid=GID))
    assert ledger.heuristic() == []
    found, more, _ = ledger.page(after=None, limit=10, scan=10, heuristic=True)
    assert (found, more) == ([], None)


# ------------------------------------------------------------------------------------------------ a node


@pytest.fixture
async def stuck(node: RunningNode, scripted: ScriptedParticipant, null: Participant) -> str:
    """The gid of a transaction that is committed at one participant, and that the other cannot follow."""
    scripted.rule = on("commit", saying({"state": "aborted"}, status=409))
    await node.register("well", null.url)
    await node.register("mad", scripted.url)
    gid: str = (await node.submit("well", "mad")).json["gid"]
    await eventually(lambda: node.node.ledger.get(gid).branches[1].contradiction is not None)  # type: ignore[union-attr]
    return gid


async def resolve(node: RunningNode, gid: str, **body: Any) -> Any:
    return await node.call("POST", f"/v1/transactions/{gid}/resolve", body)


async def test_a_contradicted_transaction_waits_for_an_operator_and_ends_by_the_resolution(
    node: RunningNode, scripted: ScriptedParticipant, stuck: str
) -> None:
    shown = await node.show(stuck)
    assert shown["heuristic"] == "contradicted"
    (waiting,) = shown["waiting_for"]
    assert waiting == {
        "for": "operator", "branch": "mad", "participant": "mad", "trouble": "aborted", "down_since": None
    }  # fmt: skip
    reply = await resolve(node, stuck, branch="mad", outcome="abort", note="refunded by hand")
    assert reply.status == 200
    await eventually(lambda: not node.node.ledger.unfinished)
    assert node.node.driver.participant_statuses()["mad"].owed == 0, "what was on its way to it is taken back"
    shown = await node.show(stuck)
    assert (shown["state"], shown["decision"], shown["heuristic"]) == ("committed", "commit", "mixed")
    assert shown["acknowledged_at"] is None
    branch = shown["branches"][1]
    assert (branch["state"], branch["heuristic"]) == ("aborted", "aborted")
    assert (branch["resolved"]["outcome"], branch["resolved"]["note"]) == ("abort", "refunded by hand")
    heard = len(scripted.heard)
    page = (await node.call("GET", "/v1/transactions?heuristic=true")).json
    assert [txn["gid"] for txn in page["transactions"]] == [stuck]
    assert (await resolve(node, stuck, branch="mad", outcome="abort")).json == shown, "again is the same"
    assert (await node.call("POST", f"/v1/transactions/{stuck}/acknowledge")).json["acknowledged_at"]
    assert (await node.call("POST", f"/v1/transactions/{stuck}/acknowledge")).status == 200
    assert (await node.call("GET", "/v1/transactions?heuristic=true")).json["transactions"] == []
    assert len(scripted.heard) == heard, "nothing is owed to it any more"


async def test_an_invalid_resolution_is_refused_with_a_code(node: RunningNode, stuck: str) -> None:
    for body, status, code in (
        ({"branch": "none", "outcome": "abort"}, 404, "not_found"),
        ({"branch": "well", "outcome": "abort"}, 409, "nothing_owed"),
        ({"branch": "mad", "outcome": "perhaps"}, 422, "invalid_outcome"),
        ({"branch": "mad", "outcome": "abort", "note": 7}, 422, "invalid_note"),
        ({"branch": "mad", "outcome": "abort", "note": "x" * 501}, 422, "invalid_note"),
        ({"branch": "mad", "outcome": "abort", "note": "\x1b[2J"}, 422, "invalid_note"),
        ({"branch": 7, "outcome": "abort"}, 422, "invalid"),
        ({"branch": "mad", "outcome": "abort", "force": True}, 422, "unknown_field"),
    ):
        reply = await resolve(node, stuck, **body)  # type: ignore[arg-type]
        assert (reply.status, reply.code) == (status, code), body
    reply = await node.call("POST", f"/v1/transactions/{stuck}/acknowledge")
    assert (reply.status, reply.code) == (409, "not_resolved")
    await resolve(node, stuck, branch="mad", outcome="abort")
    reply = await resolve(node, stuck, branch="mad", outcome="commit")
    assert (reply.status, reply.code) == (409, "already_resolved")
    assert (await resolve(node, "test-1-99", branch="mad", outcome="abort")).status == 404
    assert (await node.call("GET", "/v1/transactions?heuristic=maybe")).status == 422


async def test_a_commit_that_waits_for_a_confirm_that_fails_says_why(
    node: RunningNode, scripted: ScriptedParticipant, null: Participant
) -> None:
    scripted.rule = on("commit", saying({"code": "pending", "reason": "frozen"}, status=503))
    await node.register("well", null.url)
    await node.register("shut", scripted.url)
    gid = (await node.submit("well", "shut", wait="decided")).json["gid"]
    await eventually(lambda: node.node.driver.waiting_for(node.node.ledger.get(gid))[0].trouble)  # type: ignore[index,arg-type]
    (waiting,) = (await node.show(gid))["waiting_for"]
    assert waiting == {
        "for": "ack", "branch": "shut", "participant": "shut", "trouble": "frozen", "down_since": None
    }  # fmt: skip
    assert awaited(waiting) == "shut to apply the decision (branch shut): frozen"
    scripted.rule = honest
    await eventually(lambda: not node.node.ledger.unfinished)


async def test_an_undecided_transaction_must_be_aborted_instead_of_resolved(
    node: RunningNode, scripted: ScriptedParticipant
) -> None:
    scripted.rule = hang
    await node.register("slow", scripted.url)
    gid = (await node.submit("slow", wait="none")).json["gid"]
    reply = await resolve(node, gid, branch="slow", outcome="abort")
    assert (reply.status, reply.code) == (409, "not_decided")
    assert "outlast tx abort" in reply.json["detail"]
    (waiting,) = (await node.show(gid))["waiting_for"]
    assert (waiting["for"], waiting["branch"]) == ("vote", "slow")


async def test_the_next_leader_sends_nothing_to_a_resolved_branch(
    scripted: ScriptedParticipant, null: Participant
) -> None:
    replicas = Replicas(("n1", "n2", "n3"))
    first, second, third = configs(("n1", "n2", "n3"))
    scripted.rule = on("commit", hang)
    async with (
        running(first, replicas.logs["n1"], ready=False) as n1,
        running(second, replicas.logs["n2"], ready=False) as n2,
        running(third, replicas.logs["n3"], ready=False),
    ):
        replicas.lead("n1")
        await eventually(lambda: n1.node.driver.leading)
        await eventually(lambda: n1.node.ledger.level == NEWEST)
        await n1.register("well", null.url)
        await n1.register("dead", scripted.url)
        both = [(await n1.submit("well", "dead")).json["gid"] for _ in range(2)]
        assert (await resolve(n1, both[0], branch="dead", outcome="commit")).status == 200
        await eventually(lambda: set(n1.node.ledger.unfinished) == {Gid.parse(both[1]).number})  # type: ignore[union-attr]
        scripted.heard.clear()
        replicas.lead("n2")
        await eventually(lambda: n2.node.driver.leading)
        await eventually(lambda: both[1] in [item["gid"] for heard in scripted.heard for item in heard.items])
        assert both[0] not in [item["gid"] for heard in scripted.heard for item in heard.items]
        shown = await n2.show(both[0])
        assert (shown["heuristic"], shown["branches"][1]["resolved"]["outcome"]) == ("resolved", "commit")
        scripted.cut()


# ------------------------------------------------------------------------------------------------ the command


@pytest.fixture
def tx(node: RunningNode, capsys: pytest.CaptureFixture[str]) -> Any:
    async def run(*words: str) -> tuple[int, str, str]:
        status = await asyncio.to_thread(main, ["tx", *words, "--url", node.url])
        out, err = capsys.readouterr()
        return status, out, err

    return run


async def test_the_command_records_the_resolution_and_says_that_no_participant_was_told(tx: Any, stuck: str) -> None:
    status, out, _ = await tx("show", stuck)
    assert "waiting for an operator: mad reports that its branch is aborted, which contradicts the decision" in out
    status, out, _ = await tx("resolve", stuck, "--branch", "mad", "--abort", "--note", "by hand")
    assert status == 0
    assert "abort recorded by an operator" in out
    assert "recorded; the participant was not notified" in out
    status, out, _ = await tx("list", "--heuristic")
    assert (status, stuck in out, "mixed" in out) == (0, True, True)
    status, out, _ = await tx("acknowledge", stuck)
    assert (status, "heuristic: mixed, acknowledged" in out) == (0, True)
    assert stuck not in (await tx("list", "--heuristic"))[1]


async def test_acknowledging_several_transactions_reports_those_that_were_refused(tx: Any, stuck: str) -> None:
    await tx("resolve", stuck, "--branch", "mad", "--abort")
    assert await tx("acknowledge", "--events", "--yes") == (0, "no event delivery is marked as incomplete\n", "")
    for selection in ((), (stuck, "--events")):
        status, _, err = await tx("acknowledge", *selection)
        assert (status, "specify either gids or --events" in err) == (2, True)
    assert stuck in (await tx("list", "--heuristic"))[1]
    status, out, _ = await tx("acknowledge", "other-1-1", stuck)
    assert (status, out.startswith("1 acknowledged; 1 refused: other-1-1")) == (1, True), out
    assert stuck not in (await tx("list", "--heuristic"))[1]


@pytest.mark.parametrize(
    ("rule", "status", "says"),
    [
        (saying({"state": "aborted"}), 0, "mad has applied the abort"),
        (saying({"state": "committed"}, status=409), 1, "its branch is committed, and changed nothing"),
        (lambda _: http(500), 3, "the abort was sent to mad, which responded"),
        (lambda _: None, 3, "its result is unknown"),
    ],
    ids=["done", "contradicts", "unwell", "hangs up"],
)
async def test_with_tell_the_participant_is_contacted_after_the_resolution_is_recorded(
    node: RunningNode, tx: Any, stuck: str, scripted: ScriptedParticipant, rule: Any, status: int, says: str
) -> None:
    scripted.rule = on("abort", rule, scripted.rule)
    got, out, err = await tx("resolve", stuck, "--branch", "mad", "--abort", "--tell")
    assert got == status
    assert says in out + err
    assert [each.call for each in scripted.heard if each.call == "abort"] == ["abort"]
    assert (await node.show(stuck))["branches"][1]["resolved"]["outcome"] == "abort"


@pytest.mark.parametrize(("state", "status"), [("prepared", 0), ("committed", 0), (None, 3)])
async def test_tell_reports_a_commit_only_if_the_participant_has_a_record(tx, stuck, scripted, state, status):
    listing = {"known": True, "branches": [{"gid": stuck, "branch": "mad", "state": state}] if state else []}

    def list_records(_heard):
        # Not earlier, or the node's own retry would end the transaction before the command could resolve it.
        scripted.rule = saying({"state": "committed"})
        return http(200, listing)

    scripted.hears_name_check, scripted.rule = True, on("commit", scripted.rule, list_records)
    got, out, err = await tx("resolve", stuck, "--branch", "mad", "--commit", "--tell")
    assert (got, "has applied the commit" in out, "has no record" in err) == (status, not status, bool(status))


async def test_a_refused_resolution_sends_nothing_to_the_participant(
    tx: Any, stuck: str, scripted: ScriptedParticipant
) -> None:
    got, _, err = await tx("resolve", stuck, "--branch", "well", "--abort", "--tell")
    assert (got, "needs no resolution" in err) == (1, True)
    assert "abort" not in [each.call for each in scripted.heard]


@pytest.mark.parametrize("form", [(), ("--json",)], ids=["text", "json"])
async def test_tell_does_not_report_success_for_a_saga_step_that_it_cannot_run(
    node: RunningNode, tx: Any, scripted: ScriptedParticipant, form: tuple[str, ...]
) -> None:
    scripted.rule = lambda _: http(500)
    await node.register("mail", scripted.url)
    saga = {"protocol": "saga", "wait": "none", "branches": [{"participant": "mail", "kind": "retry"}]}
    gid = (await node.call("POST", "/v1/transactions", saga)).json["gid"]
    await eventually(lambda: scripted.heard)
    status, out, err = await tx("resolve", gid, "--branch", "mail", "--commit", "--tell", *form)
    assert status == 3
    assert "recorded as done, but mail was not notified" in err
    assert "take a new backup" in err
    assert (await node.show(gid))["branches"][0]["resolved"]["outcome"] == "commit"
    if form:
        assert json.loads(out)["told"]["trouble"] == "--tell cannot run a saga step"


@pytest.mark.parametrize(("typed", "status", "is_resolved"), [(b"\n", 1, False), (b"y\n", 3, True)])
async def test_tell_asks_at_a_terminal_before_it_skips_a_saga_step(
    node, tx, failing_saga, monkeypatch, typed, status, is_resolved
):
    gid = failing_saga
    controller, device = os.openpty()
    with os.fdopen(controller, "wb", buffering=0) as keyboard, os.fdopen(device) as terminal:
        keyboard.write(typed)
        monkeypatch.setattr("sys.stdin", terminal)
        got, _, err = await tx("resolve", gid, "--branch", "mail", "--commit", "--tell")
    assert (got, "Record the step as done anyway?" in err) == (status, True)
    assert ("resolved" in (await node.show(gid))["branches"][0]) == is_resolved


@pytest.mark.parametrize(("typed", "is_resolved"), [(b"\n", False), (b"y\n", True), (None, True)])
async def test_resolving_a_pivot_that_is_still_running_needs_confirmation(
    node, tx, scripted, monkeypatch, typed, is_resolved
):
    scripted.rule = hang
    await node.register("ship", scripted.url)
    saga = {"protocol": "saga", "wait": "none", "branches": [{"participant": "ship", "kind": "pivot"}]}
    gid = (await node.call("POST", "/v1/transactions", saga)).json["gid"]
    await eventually(lambda: scripted.heard)
    await node.call("POST", f"/v1/transactions/{gid}/abort", {"wait": "none"})
    controller, device = os.openpty()
    with os.fdopen(controller, "wb", buffering=0) as keyboard, os.fdopen(device) as terminal:
        if typed is not None:
            keyboard.write(typed)
            monkeypatch.setattr("sys.stdin", terminal)
        _, _, err = await tx("resolve", gid, "--branch", "ship", "--abort")
    assert "ship may still be working on ship" in err
    assert ("resolved" in (await node.show(gid))["branches"][0]) == is_resolved


async def test_resolving_a_step_that_waits_for_a_lock_warns_that_it_may_still_run(node, tx, scripted):
    scripted.rule = saying({"code": "pending", "reason": "locked: account"}, 503)
    await node.register("mail", scripted.url)
    saga = {"protocol": "saga", "wait": "none", "branches": [{"participant": "mail", "kind": "retry"}]}
    gid = (await node.call("POST", "/v1/transactions", saga)).json["gid"]

    async def is_locked():
        return [each["trouble"] for each in (await node.show(gid))["waiting_for"]] == ["locked: account"]

    await eventually(is_locked)
    _, _, err = await tx("resolve", gid, "--branch", "mail", "--commit")
    assert "mail may still be working on mail" in err


async def test_skipping_a_step_of_a_committed_saga_does_not_advise_a_compensation(tx, failing_saga):
    _, out, _ = await tx("resolve", failing_saga, "--branch", "mail", "--abort")
    assert "The saga has committed, so do not compensate anything" in out


@pytest.mark.parametrize(
    ("kind", "stuck", "queued", "work"),
    [
        ("retry", "first", "second", "the step second"),
        ("step", "second", "first", "the compensation of the step first"),
    ],
)
async def test_resolving_a_step_too_early_warns_that_it_will_still_run(node, tx, scripted, kind, stuck, queued, work):
    scripted.rule = lambda heard: honest(heard) if heard.body["branch"] == "first" and kind == "step" else http(500)
    await node.register("bank", scripted.url)
    steps = [{"participant": "bank", "branch": name, "kind": kind} for name in ("first", "second")]
    saga = {"protocol": "saga", "wait": "none", "branches": steps}
    gid = (await node.call("POST", "/v1/transactions", saga)).json["gid"]
    await eventually(lambda: any(heard.body["branch"] == stuck for heard in scripted.heard))
    if kind == "step":
        await node.call("POST", f"/v1/transactions/{gid}/abort", {"wait": "none"})

    async def waits_for_the_stuck_step():
        txn = await node.show(gid)
        return txn["decision"] and [each["branch"] for each in txn["waiting_for"]] == [stuck]

    await eventually(waits_for_the_stuck_step)
    status, _, err = await tx("resolve", gid, "--branch", queued, "--abort")
    assert status == 1
    assert f"the saga is waiting for the step {stuck}" in err
    assert f"Outlast will still run {work}." in err


def test_a_participant_that_asks_for_a_retry_is_quoted():
    body = {"code": "pending", "reason": "operation_failed", "exception": "RuntimeError"}
    assert ApiResponse(503, body).trouble == "status 503 (operation_failed: RuntimeError)"


@pytest.fixture
async def failing_saga(node, scripted):
    scripted.rule = lambda _: http(500)
    await node.register("mail", scripted.url)
    saga = {"protocol": "saga", "wait": "none", "branches": [{"participant": "mail", "kind": "retry"}]}
    gid = (await node.call("POST", "/v1/transactions", saga)).json["gid"]
    await eventually(lambda: scripted.heard)
    return gid


@pytest.mark.slow
async def test_one_interrupt_ends_the_confirmation_prompt(node, failing_saga):
    command = ("tx", "resolve", failing_saga, "--branch", "mail", "--commit", "--tell", "--url", node.url)
    controller, device = os.openpty()
    with os.fdopen(controller), os.fdopen(device) as terminal:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "outlast.cluster.cli", *command, stdin=terminal, stderr=asyncio.subprocess.PIPE
        )
        async with asyncio.timeout(60):
            await process.stderr.readuntil(b"[y/N] ")
            process.send_signal(signal.SIGINT)
            _, err = await process.communicate()
    assert (process.returncode, err.strip()) == (130, b"outlast: interrupted")
    assert "resolved" not in (await node.show(failing_saga))["branches"][0]


@pytest.mark.parametrize(("records", "status"), [([], 3), ([{"branch": "bank", "state": "done"}], 0)])
async def test_tell_does_not_report_a_compensation_that_the_participant_no_longer_runs(
    node, tx, scripted, records, status
):
    scripted.rule = on("do", hang, lambda _: http(500))
    await node.register("bank", scripted.url)
    saga = {"protocol": "saga", "wait": "none", "branches": [{"participant": "bank"}]}
    gid = (await node.call("POST", "/v1/transactions", saga)).json["gid"]
    await eventually(lambda: scripted.heard)
    await node.call("POST", f"/v1/transactions/{gid}/abort")
    command = ("resolve", gid, "--branch", "bank", "--abort")
    got, _, err = await tx(*command, "--tell")
    assert (got, "The nodes will not retry the compensation" in err) == (3, True)
    assert "--tell" not in (await tx(*command))[1], "after a manual compensation, that would compensate twice"
    assert (await node.call("GET", f"/v1/transactions/{gid}?wait=ended")).json["ended_at"]

    scripted.rule = on("undo", saying({"state": "undone"}), saying({"steps": True, "branches": records}))
    got, _, err = await tx(*command, "--tell")
    assert (got, "bank ran no compensation" in err) == (status, not records)
