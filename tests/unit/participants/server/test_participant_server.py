"""A participant's server over real sockets: responses, batching, limits, and outcome queries for in-doubt branches."""

import asyncio
import itertools
import json
import logging
import random
import re
import sqlite3
import time
from collections import Counter
from contextlib import closing
from statistics import median

import aiohttp
import msgpack
import pytest
from aiohttp import web
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from outlast.coordinator.protocol.messages import (
    USER_AGENT,
    Abort,
    Acked,
    Commit,
    Contradicted,
    Pending,
    Prepare,
    Prepared,
    ReadOnly,
    Refused,
    StaleEpoch,
    Stamp,
)
from outlast.coordinator.reading.json_text import Malformed
from outlast.coordinator.wire import (
    answer_to_wire,
    request_from_wire,
)
from outlast.participants.manager import Blocker, BranchId, Envelope, Holder, InDoubt, Unavailable
from outlast.participants.null import NullManager
from outlast.participants.operations import Refuse
from outlast.participants.per_branch import Held, PerBranchManager, Unchanged
from outlast.participants.server import message_routes, start
from outlast.participants.settings import ServerSettings, SettingsError
from tests.support.clocks import time_by_turns
from tests.support.waiting import turns
from tests.unit.participants.server.servers import DEADLINE_S, GOOD, STAMP, Caller, Gated, serving


async def until(condition):
    async with asyncio.timeout(DEADLINE_S):
        while not condition():  # noqa: ASYNC110  # conditions of other people's code have no event
            await asyncio.sleep(0.002)


def prepare(number=1, branch="b", payload=b"{}"):
    return Prepare(gid=f"shop-1-{number}", branch=branch, payload=payload)


def commit(number=1, branch="b"):
    return Commit(gid=f"shop-1-{number}", branch=branch)


def abort(number=1, branch="b"):
    return Abort(gid=f"shop-1-{number}", branch=branch)


# ------------------------------------------------------------------------------------------------ messages


@pytest.mark.parametrize("as_json", [False, True])
async def test_messages_and_batches_are_answered_as_the_codec_reads_them(as_json):
    async with serving() as caller:
        assert await caller.send(prepare(1)) == Prepared(gid="shop-1-1", branch="b")
        assert await caller.send(commit(1)) == Acked(gid="shop-1-1", branch="b")
        assert await caller.send(commit(2)) == Contradicted(gid="shop-1-2", branch="b", state="unknown")
        newer = Stamp(epoch=3)
        answers = await caller.send_all(
            abort(1), prepare(4), prepare(4, "other"), abort(5), stamp=newer, as_json=as_json
        )
        assert [type(answer) for answer in answers] == [Contradicted, Prepared, Prepared, Acked]
        assert await caller.send(prepare(6)) == StaleEpoch(gid="shop-1-6", branch="b", epoch=3)
        status, body = await caller.get("/branches")
        assert (status, body["total"]) == (200, 2)
        assert {(each["gid"], each["branch"], each["state"]) for each in body["branches"]} == {
            ("shop-1-4", "b", "prepared"),
            ("shop-1-4", "other", "prepared"),
        }


async def test_a_prepare_that_its_own_batch_aborts_is_refused():
    async with serving() as caller:
        first, second, undone = await caller.send_all(prepare(1), prepare(2), abort(1))
        assert first == Refused(gid="shop-1-1", branch="b", reason="aborted")
        assert [type(second), type(undone)] == [Prepared, Acked]


async def test_an_empty_batch_is_an_empty_answer():
    async with serving() as caller:
        assert await caller.send_all() == []


@pytest.mark.parametrize(
    ("path", "body", "status", "code"),
    [
        ("/prepare", b"{", 400, "malformed"),
        ("/prepare", b"\xff\xfe", 400, "malformed"),
        ("/prepare", b"", 400, "malformed"),
        ("/prepare", b"[" * 100_000, 400, "malformed"),
        ("/prepare", b'{"epoch": ' + b"9" * 5000 + b"}", 400, "malformed"),
        ("/prepare", [], 400, "malformed"),
        ("/prepare", {}, 400, "malformed"),
        ("/prepare", {**GOOD, "branch": "\ud800"}, 400, "malformed"),
        ("/prepare", {**GOOD, "deadline_ms": 10**400}, 400, "malformed"),
        ("/commit", {**GOOD, "floor": "shop-9999999-1"}, 400, "malformed"),
        ("/do", {**GOOD, "deciding": 2**63}, 400, "malformed"),
        ("/commit", {**GOOD, "floor": "x"}, 400, "malformed"),
        ("/batch", {}, 400, "malformed"),
        ("/batch", [{}] * 9, 413, "too_large"),
        ("/prepare", b" " * 3000, 413, "too_large"),
        ("/nowhere", {}, 404, "not_found"),
        ("/branches", {}, 405, "method_not_allowed"),
    ],
)
async def test_bad_input_is_answered_with_a_problem_that_names_it(path, body, status, code):
    limits = {"body_limit_bytes": 2000} if body == b" " * 3000 else {}
    async with serving(batch_items_limit=8, **limits) as caller:
        answered, problem, response = await caller.post(path, body)
        assert (answered, problem["code"]) == (status, code)
        assert response.content_type == "application/problem+json"
        assert problem["status"] == status
        assert set(problem) == {"type", "title", "status", "detail", "code"}
        assert "Traceback" not in problem["detail"]


async def test_a_web_page_cannot_send_forms_here():
    async with serving() as caller:
        for content_type in ("text/plain", "application/x-www-form-urlencoded"):
            status, problem, _ = await caller.post("/abort", GOOD, content_type)
            assert (status, problem["code"]) == (415, "unsupported_media_type")
        status, _, _ = await caller.post("/abort", msgpack.packb(GOOD), "application/msgpack")
        assert status == 415


async def test_a_web_site_cannot_pretend_to_be_the_server():
    """And programs may use any name, such as that of a proxy."""
    site = {"Host": "site.example.com", "Accept-Language": ""}
    async with serving() as caller:
        status, problem, _ = await caller.post("/prepare", GOOD, **site)
        assert (status, problem["code"]) == (403, "forbidden")
        assert (await caller.get("/branches", **site))[0] == 403
        assert (await caller.get("/branches", **site | {"Host": "localhost:7201"}))[0] == 200
        assert (await caller.post("/prepare", GOOD, Host="site.example.com"))[0] == 200
    async with serving(caller_token="right") as caller:
        assert (await caller.get("/branches", Authorization="Bearer right", **site))[0] == 200


async def test_a_bad_item_does_not_spoil_its_batch():
    async with serving() as caller:
        items = [{"call": "prepare", **GOOD}, 7, {"call": ["prepare"], **GOOD}, {"call": "abort", **GOOD, "gid": "x"}]
        status, answers, _ = await caller.post("/batch", items)
        assert status == 200
        assert [answer["status"] for answer in answers] == [200, 400, 400, 400]
        assert answers[0]["vote"] == "prepared"
        assert {answer["code"] for answer in answers[1:]} == {"malformed"}


async def test_a_disallowed_method_gets_the_allowed_methods():
    async with serving() as caller, caller.session.get(caller.url + "/prepare") as response:
        assert (response.status, response.headers["Allow"]) == (405, "POST")


async def test_a_body_that_never_ends_times_out():
    async with serving(body_within_s=0.05) as caller:
        reader, writer = await asyncio.open_connection("127.0.0.1", caller.participant.port)
        writer.write(
            b"POST /prepare HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: 50\r\n\r\n{"
        )
        async with asyncio.timeout(DEADLINE_S):
            answer = await reader.readline()
        assert b"408" in answer
        writer.close()
        await writer.wait_closed()


async def test_a_truncated_or_wrongly_compressed_body_is_malformed(monkeypatch, caplog):
    begun, ends = [0], []
    read = web.Request.read

    async def noted(request):
        begun[0] += 1
        try:
            return await read(request)
        except BaseException as error:
            ends.append(type(error))
            raise

    monkeypatch.setattr(web.Request, "read", noted)
    async with serving() as caller:
        headers = {"Content-Type": "application/json", "Content-Encoding": "gzip"}
        async with caller.session.post(caller.url + "/prepare", data=b"{}", headers=headers) as response:
            assert (response.status, (await response.json(content_type=None))["code"]) == (400, "malformed")
        caplog.clear()
        _, writer = await asyncio.open_connection("127.0.0.1", caller.participant.port)
        writer.write(
            b"POST /prepare HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: 50\r\n\r\n{"
        )
        await until(lambda: begun[0])
        writer.close()
        await until(lambda: ends)
    assert issubclass(ends[0], ConnectionError)
    assert [record for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.slow
@settings(max_examples=150, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    value=st.recursive(
        st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5) | st.binary(max_size=5),
        lambda inner: (
            st.lists(inner, max_size=4)
            | st.dictionaries(
                st.sampled_from(["call", "gid", "branch", "epoch", "floor", "payload", "deadline_ms", "coordinators"]),
                inner | st.sampled_from(["prepare", "commit", "abort", "shop-1-1", "b", 1]),
            )
        ),
        max_leaves=20,
    )
)
def test_any_input_is_parsed_or_rejected_as_malformed(value):
    for call in ("prepare", "commit", value):
        try:
            message, _ = request_from_wire(call, value)
        except Malformed:
            continue
        assert isinstance(message, (Prepare, Commit, Abort))


@pytest.mark.parametrize("content_type", ["application/json", "application/msgpack"])
async def test_random_bytes_never_make_a_server_error(content_type):
    rng = random.Random(7)
    good = msgpack.packb([{"call": "prepare", **GOOD, "payload": {"a": [1, 2.5, None]}}])
    if content_type == "application/json":
        good = json.dumps(msgpack.unpackb(good)).encode()
    async with serving() as caller:
        for _ in range(150):
            body = bytearray(good)
            for _ in range(rng.randint(1, 4)):
                body[rng.randrange(len(body))] = rng.randrange(256)
            async with caller.session.post(
                caller.url + "/batch",
                data=bytes(body[: rng.randint(0, len(body))]),
                headers={"Content-Type": content_type},
            ) as response:
                assert response.status in (200, 400), await response.text()


# ------------------------------------------------------------------------------------------------ who may call


async def test_callers_must_send_the_token():
    async with serving(caller_token="right") as caller:
        status, problem, response = await caller.post("/abort", GOOD)
        assert (status, problem["code"]) == (401, "unauthenticated")
        assert response.headers["WWW-Authenticate"] == "Bearer"
        assert (await caller.post("/abort", GOOD, Authorization="Basic right"))[0] == 401
        for wrong in ("wrong", "righ", "right ", "rightt"):
            status, problem, response = await caller.post("/abort", GOOD, Authorization=f"Bearer {wrong}x")
            assert (status, problem["code"]) == (401, "forbidden")
            assert response.headers["WWW-Authenticate"] == 'Bearer error="invalid_token"'
        assert (await caller.post("/abort", GOOD, Authorization="Bearer right"))[0] == 200
        assert (await caller.get("/healthz"))[0] == 200
        assert (await caller.get("/branches"))[0] == 401


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "192.0.2.1", "example.com", ""])
async def test_a_server_stays_on_loopback(host):
    manager = Gated()
    with pytest.raises(SettingsError, match="not a loopback address"):
        await start(manager, host=host)
    assert manager.closed


async def test_a_port_that_is_taken_closes_the_manager():
    async with serving() as caller:
        manager = Gated()
        with pytest.raises(OSError, match="address already in use"):
            await start(manager, port=caller.participant.port)
        assert manager.closed


@pytest.mark.parametrize(
    ("setting", "why"),
    [
        ({"answer_within_s": 0}, "answer_within_s must be positive"),
        ({"working_limit": 9000}, "leave room for commits"),
        ({"batch_items_limit": 9000}, "one batch must fit"),
        ({"ask_backoff_s": 3.0}, "ask_backoff_s must not exceed"),
        ({"coordinators": ("node1:7401",)}, "must be an http URL"),
        ({"caller_token": "two words"}, "printable ASCII"),
    ],
)
def test_settings_assert_their_relations(setting, why):
    with pytest.raises(SettingsError, match=why):
        ServerSettings(**setting)


def test_tokens_are_not_shown():
    assert "secret" not in repr(ServerSettings(caller_token="secret", coordinator_token="secret"))


# ------------------------------------------------------------------------------------------------ slow work and joins


async def test_work_that_takes_longer_is_pending_and_a_repeat_joins_it():
    manager = Gated()
    gate = manager.hold(1)
    async with serving(manager, answer_within_s=0.02) as caller:
        assert await caller.send(prepare(1)) == Pending(gid="shop-1-1", branch="b")
        assert await caller.send(prepare(1)) == Pending(gid="shop-1-1", branch="b")
        gate.set()
        await caller.shows(waiting=0)
        assert manager.handled("prepare", 1) == 1, "the work ran once"
        assert isinstance(await caller.insist(prepare(1)), Prepared)


async def test_a_prepare_of_another_epoch_is_not_joined():
    manager = Gated()
    gate = manager.hold(1)
    async with serving(manager, answer_within_s=DEADLINE_S) as caller:
        running = asyncio.ensure_future(caller.send(prepare(1), Stamp(epoch=2)))
        await until(lambda: manager.batches)
        newer = asyncio.ensure_future(caller.send(prepare(1), Stamp(epoch=3)))
        older = asyncio.ensure_future(caller.send(prepare(1), Stamp(epoch=1)))
        await caller.shows(waiting=3)
        gate.set()
        assert isinstance(await running, Prepared)
        assert isinstance(await newer, Prepared), "and the manager has heard of the newer epoch"
        assert isinstance(await older, StaleEpoch)
        assert isinstance(await caller.send(prepare(2), Stamp(epoch=2)), StaleEpoch)


async def test_queued_messages_become_one_batch():
    manager = Gated()
    gate = manager.hold(0)
    async with serving(manager, answer_within_s=DEADLINE_S) as caller:
        first = asyncio.ensure_future(caller.send(prepare(0)))
        await until(lambda: manager.batches)
        others = [asyncio.ensure_future(caller.send(prepare(n))) for n in range(1, 21)]
        await caller.shows(waiting=21)
        gate.set()
        await asyncio.gather(first, *others)
        assert [len(batch) for batch in manager.batches] == [1, 20]


@pytest.mark.slow
async def test_one_slow_branch_does_not_delay_the_others_of_its_batch(tmp_path):
    manager = Counter_(tmp_path / "records.db")
    slow = manager.gates["slow"] = asyncio.Event()
    async with serving(manager, answer_within_s=DEADLINE_S, stragglers_within_s=0.5) as caller:
        answers = await caller.send_all(prepare(1, payload=b'{"gate": "slow"}'), *(prepare(n) for n in range(2, 12)))
        assert [type(answer) for answer in answers] == [Pending, *[Prepared] * 10]
        answers = await caller.send_all(abort(1), commit(2))
        assert [type(answer) for answer in answers] == [Pending, Acked]
        slow.set()
        await caller.shows(waiting=0)
        assert manager.done == Counter({("abort", "shop-1-1"): 1, ("commit", "shop-1-2"): 1})


async def test_votes_do_not_wait_for_a_branch_that_may_wait_for_them(tmp_path):
    """The slow one may wait for a lock that is freed only once the other votes have been heard."""
    manager = Counter_(tmp_path / "records.db")
    slow = manager.gates["slow"] = asyncio.Event()
    async with serving(manager, answer_within_s=10 * DEADLINE_S, stragglers_within_s=0.5) as caller:
        async with asyncio.timeout(DEADLINE_S):
            answers = await caller.send_all(prepare(1, payload=b'{"gate": "slow"}'), prepare(2), prepare(3))
        assert [type(answer) for answer in answers] == [Pending, Prepared, Prepared]
        repeated = asyncio.ensure_future(caller.send_all(prepare(1, payload=b'{"gate": "slow"}')))
        slow.set()
        assert [type(answer) for answer in await repeated] == [Prepared], "there was nothing else to be told of"


@pytest.mark.parametrize("why", ["its deadline has passed", "there is no room"])
async def test_a_message_rejected_for_lack_of_room_does_not_hurry_its_batch(why):
    manager = Gated()
    gate, late = manager.hold(1), Stamp(epoch=1, deadline_ms=0)
    limits = {"answer_within_s": 10 * DEADLINE_S, "stragglers_within_s": 0.001, "working_limit": 1}
    async with serving(manager, **limits) as caller, asyncio.timeout(DEADLINE_S):
        if why == "there is no room":
            asked = [asyncio.ensure_future(caller.send(prepare(1)))]
            await until(lambda: manager.batches)
            asked.append(asyncio.ensure_future(caller.send_all(prepare(2), abort(3))))
        else:
            asked = [asyncio.ensure_future(caller.send_all(prepare(2), abort(1), stamp=late))]
        for _ in range(20):
            await caller.get("/healthz")
        gate.set()
        (*_, answers) = await asyncio.gather(*asked)
        assert [type(answer) for answer in answers] == [Pending, Acked]


@pytest.mark.parametrize("patience_s", [0.05, DEADLINE_S])
async def test_no_answer_is_written_for_callers_that_are_gone(monkeypatch, patience_s):
    written = []
    monkeypatch.setattr(
        message_routes,
        "answer_to_wire",
        lambda asked, answer: written.append(asked.gid) or answer_to_wire(asked, answer),
    )
    manager = Gated()
    gate = manager.hold(1)
    async with serving(manager, answer_within_s=DEADLINE_S) as caller:
        impatient = aiohttp.ClientSession(
            timeout=aiohttp.ClientTimeout(total=patience_s), headers={"User-Agent": USER_AGENT}
        )
        async with impatient:
            gone = asyncio.ensure_future(Caller(caller.participant, impatient).send_all(prepare(1), prepare(2)))
            await until(lambda: manager.batches)
            if patience_s < DEADLINE_S:
                with pytest.raises(TimeoutError):
                    await gone
                await caller.get("/healthz")
            gate.set()
            if patience_s == DEADLINE_S:
                await gone
        await caller.send(prepare(3))
        assert manager.handled("prepare", 2) == 1, "the work goes on either way"
    assert written == (["shop-1-3"] if patience_s < DEADLINE_S else ["shop-1-1", "shop-1-2", "shop-1-3"])


async def test_no_answer_is_waited_for_after_its_coordinator_gave_up():
    manager = Gated()
    gate = manager.hold(1)
    async with serving(manager, answer_within_s=0.05) as caller:
        assert isinstance(await caller.send(prepare(1)), Pending)
        assert isinstance(await caller.send(prepare(2), Stamp(epoch=1, deadline_ms=0)), Pending)
        gate.set()
        await caller.shows(waiting=0)
        assert manager.handled("prepare", 2) == 0


async def test_a_caller_that_repeats_blindly_is_bounded():
    manager = Gated()
    gate = manager.hold(1)
    async with serving(manager, answer_within_s=0.02) as caller:
        answers = [await caller.send_all(*(prepare(1) for _ in range(2)), stamp=Stamp(epoch=n)) for n in range(40)]
        assert {type(answer) for pair in answers for answer in pair} == {Pending}
        assert (await caller.get("/healthz"))[1]["waiting"] <= 16
        gate.set()
        await caller.shows(waiting=0)


# ------------------------------------------------------------------------------------------------ people and probes


@pytest.mark.slow
async def test_operators_and_probes_are_answered_while_the_manager_is_stalled():
    manager = left_prepared(5)
    gate, listed = asyncio.Event(), manager.in_doubt

    async def standing_still():
        await gate.wait()
        return await listed()

    manager.in_doubt = standing_still
    async with serving(manager, list_within_s=0.5, branches_limit=3) as caller, asyncio.timeout(DEADLINE_S):
        await caller.send(prepare(9))
        await caller.send(abort(0))
        await caller.get("/branches")
        async with time_by_turns() as passed_s:
            for _ in range(20):
                status, body = await caller.get("/branches")
                assert (status, body["total"], body["remembered"]) == (200, 5, True)
                assert [each["gid"] for each in body["branches"]] == ["shop-1-1", "shop-1-2", "shop-1-3"]
                assert body["branches"][0] == {
                    "gid": "shop-1-1",
                    "branch": "b",
                    "state": "prepared",
                    "prepared_at": 1.0,
                }
                assert (await caller.get("/healthz"))[1]["prepared"] == 5
        assert passed_s() < 5.0, "only the first request waits to see whether the manager answers"
        exact = asyncio.ensure_future(caller.get("/branches?before=shop-1-3"))
        await caller.get("/branches")
        assert not exact.done(), "after a restore decisions are made by this answer"
        gate.set()
        assert (await exact)[1]["total"] == 2
        while "remembered" in body:
            status, body = await caller.get("/branches")
        assert (status, body["total"]) == (200, 5)


async def test_the_pause_between_listings_is_not_mistaken_for_a_stalled_manager():
    manager, elsewhere = Gated(), []

    async def listed():
        await asyncio.sleep(0.1)  # so that the next listing starts 0.9 s later
        return list(elsewhere)

    manager.in_doubt = listed
    async with serving(manager, list_within_s=0.5) as caller, time_by_turns():
        assert (await caller.get("/branches"))[1] == {"branches": [], "total": 0}
        elsewhere.append(InDoubt(gid="shop-1-1", branch="b", prepared_at=1.0))
        _, body = await caller.get("/branches")
    assert "remembered" not in body
    assert [each["gid"] for each in body["branches"]] == ["shop-1-1"]


async def test_a_stalled_manager_still_lists_a_reservation_as_one():
    manager = Gated()
    manager.found = [InDoubt(gid="shop-1-1", branch="b", prepared_at=1.0, reserved=True)]
    gate, listed = asyncio.Event(), manager.in_doubt

    async def stalled():
        await gate.wait()
        return await listed()

    manager.in_doubt = stalled
    async with serving(manager, list_within_s=0.05) as caller:
        _, body = await caller.get("/branches")
        gate.set()
    assert body["remembered"]
    assert [each.get("reserved") for each in body["branches"]] == [True]


async def test_health_names_the_oldest_branch_wherever_it_was_found():
    manager, unheard = left_prepared(3), []
    listed = manager.in_doubt

    async def with_others():
        return [*unheard, *await listed()]

    manager.in_doubt = with_others
    async with serving(manager, sweep_every_s=0.02) as caller:
        assert (await caller.get("/healthz"))[1]["oldest"]["gid"] == "shop-1-0"
        await caller.send(abort(0))
        await caller.send(prepare(9))
        oldest = (await caller.get("/healthz"))[1]["oldest"]
        assert oldest == {"gid": "shop-1-1", "branch": "b", "prepared_at": 1.0, "age_s": oldest["age_s"]}
        assert abs(time.time() - 1.0 - oldest["age_s"]) < DEADLINE_S
        unheard.append(InDoubt(gid="shop-1-7", branch="b", prepared_at=0.5))
        await caller.shows(prepared=4)
        assert (await caller.get("/healthz"))[1]["oldest"]["gid"] == "shop-1-7"


async def test_health_shows_names_only_to_authenticated_callers():
    manager = left_prepared(1)
    holder = Holder(who="a connection (pid 7)", since=time.time() - 5.0)
    manager.blockers = lambda: [Blocker(holder=holder, refused=2, refused_at=9.0)]
    async with serving(manager, caller_token="right") as caller:
        plain = {"status": "ok", "prepared": 1, "working": 0, "waiting": 0, "steps": 0}
        for headers in ({}, {"Authorization": "Bearer wrong"}):
            assert await caller.get("/healthz", **headers) == (200, plain)
        _, told = await caller.get("/healthz", Authorization="Bearer right")
        assert told["oldest"]["gid"] == "shop-1-0"
        (lock,) = told["locks"]
        assert lock == {
            "held_by": lock["held_by"], "certain": True, "gid": None, "branch": None, "since": holder.since,
            "waiting": 0, "refused": 2, "refused_at": 9.0,
        }  # fmt: skip
        assert re.fullmatch(r"a connection \(pid 7\), prepared \d\.\d s ago", lock["held_by"])


# ------------------------------------------------------------------------------------------------ failing managers


@pytest.mark.parametrize("error", [Unavailable("the disk is full"), RuntimeError("a secret bug")])
async def test_a_manager_that_fails_makes_the_answer_unknown(caplog, error):
    manager = Gated()
    manager.failing = error
    async with serving(manager) as caller:
        with caplog.at_level(logging.ERROR):
            status, problem, response = await caller.post("/prepare", GOOD)
        assert (status, problem["code"]) == (503, "unavailable")
        assert response.headers["Retry-After"] == "1"
        assert "secret" not in json.dumps(problem)
        assert str(error) in caplog.text
        with pytest.raises(Malformed, match="503"):
            await caller.send(prepare(1))
        status, answers, _ = await caller.post("/batch", [{"call": "abort", **GOOD}])
        assert (status, answers[0]["status"], answers[0]["code"]) == (200, 503, "unavailable")
        if isinstance(error, Unavailable):
            assert (await caller.get("/branches"))[0] == 503
        manager.failing = None
        assert isinstance(await caller.send(prepare(1)), Prepared)


async def test_queries_to_an_unavailable_manager_cause_one_warning_and_no_error(caplog, monkeypatch):
    monkeypatch.setattr("outlast.participants.server.routes._WARN_AGAIN_S", 600.0)
    manager = Gated()
    async with serving(manager) as caller:
        manager.failing = Unavailable("the database is down")
        for _ in range(3):
            status, body = await caller.get("/branches")
            assert (status, body["detail"]) == (503, "the participant cannot read its records; see its log")
    assert [each.levelname for each in caplog.records if each.getMessage().startswith("/branches")] == ["WARNING"]


@pytest.mark.slow
async def test_errors_of_an_unavailable_manager_are_logged_once_and_then_counted(caplog):
    manager, batches = Gated(), 0
    manager.failing = Unavailable("the disk is full")
    async with serving(manager) as caller:
        async with asyncio.timeout(DEADLINE_S):
            while "further failed batches" not in caplog.text:
                assert (await caller.post("/prepare", GOOD))[0] == 503
                batches += 1
    *first, last = (record.getMessage() for record in caplog.records if record.levelno == logging.ERROR)
    assert set(first) == {"a batch of requests has an unknown outcome (batch size: 1): the disk is full"}
    assert last == f"{first[0]}; further failed batches since this was last logged: {batches - len(first) - 1}"


async def test_the_recovery_of_an_unavailable_manager_is_logged_once(caplog):
    caplog.set_level(logging.INFO)
    manager = Gated()
    async with serving(manager) as caller:
        assert isinstance(await caller.send(prepare(1)), Prepared)
        manager.failing = Unavailable("the server is read-only")
        assert (await caller.post("/prepare", GOOD))[0] == 503
        assert "succeeding again" not in caplog.text
        manager.failing = None
        for number in (2, 3):
            assert isinstance(await caller.send(prepare(number)), Prepared)
    assert caplog.text.count("succeeding again") == 1


async def test_a_manager_that_loses_answers_is_detected(caplog):
    class Forgetful(Gated):
        async def handle(self, batch):
            return (await super().handle(batch))[:-1]

    async with serving(Forgetful()) as caller:
        with caplog.at_level(logging.ERROR):
            assert (await caller.post("/prepare", GOOD))[0] == 503
        assert "resource manager failed" in caplog.text


async def test_a_server_that_has_stopped_leaves_no_task_behind():
    """An application may go on without it."""
    before = asyncio.all_tasks()
    participant = await start(NullManager(), settings=ServerSettings(coordinators=("http://127.0.0.1:9",)))
    await turns()
    await participant.stop()
    await turns()
    assert asyncio.all_tasks() == before


async def test_a_stop_finishes_the_batch_that_runs_and_closes_the_manager():
    manager = Gated()
    gate = manager.hold(1)
    async with aiohttp.ClientSession() as session:
        participant = await start(manager, settings=ServerSettings(answer_within_s=DEADLINE_S, working_limit=2))
        caller = Caller(participant, session)
        running = asyncio.ensure_future(caller.send(prepare(1)))
        await until(lambda: manager.batches)
        waiting = asyncio.ensure_future(caller.post("/prepare", {**GOOD, "gid": "shop-1-2"}))
        await caller.shows(waiting=2)
        stopping = asyncio.ensure_future(participant.stop())
        async with asyncio.timeout(DEADLINE_S):  # a server that has not begun to stop says that a third has no room
            while (await caller.post("/prepare", {**GOOD, "gid": "shop-1-3"}))[1]["code"] != "unavailable":
                pass
        assert not manager.closed
        gate.set()
        assert isinstance(await running, Prepared)
        assert (await waiting)[0] == 503
        await stopping
        assert manager.closed
        assert manager.handled("prepare", 2) == 0


# ------------------------------------------------------------------------------------------------ in doubt


class Coordinator:
    """Answers outcome queries by script: a function from how often a gid was asked about to a response."""

    def __init__(self, answer):
        self.answer, self.asked, self.tokens, self.at_once, self.most = answer, Counter(), set(), 0, 0
        self.times = []
        """When the first question about each gid came; the client's library repeats one that was hung up on."""
        self.cluster = None
        """If it has one, it knows nothing of others."""

    async def __aenter__(self):
        app = web.Application()
        app.router.add_get("/v1/outcomes/{gid}", self._handle)
        self.runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.01)
        await self.runner.setup()
        await web.TCPSite(self.runner, "127.0.0.1", 0).start()
        self.url = f"http://127.0.0.1:{self.runner.addresses[0][1]}"
        return self

    async def __aexit__(self, *_):
        await self.runner.cleanup()

    async def _handle(self, request):
        gid = request.match_info["gid"]
        self.asked[gid] += 1
        if self.asked[gid] == 1:
            self.times.append(time.monotonic())
        self.tokens.add(request.headers.get("Authorization"))
        if self.cluster is not None and not gid.startswith(f"{self.cluster}-1-"):
            return web.json_response({"code": "not_found"}, status=404, headers={"Outlast-Cluster": self.cluster})
        self.at_once += 1
        self.most = max(self.most, self.at_once)
        try:
            await asyncio.sleep(0)
            response = self.answer(request if self.answer is hang_up else self.asked[gid])
            return await response if asyncio.iscoroutine(response) else response
        finally:
            self.at_once -= 1


def committed(_times=0):
    return web.json_response({"outcome": "committed"})


def aborted(_times=0):
    return web.json_response({"outcome": "aborted"})


def unknown(_times=0):
    return web.json_response({"code": "unknown"}, status=503, headers={"Retry-After": "0"})


FAST = {"in_doubt_after_s": 0.01, "ask_backoff_s": 0.005, "ask_backoff_cap_s": 0.02}


@pytest.mark.parametrize(("answer", "call"), [(committed, "commit"), (aborted, "abort")])
async def test_an_in_doubt_branch_queries_and_applies_its_outcome(answer, call):
    async with Coordinator(answer) as node:
        manager = Gated()
        async with serving(manager, coordinators=(node.url + "/",), **FAST) as caller:
            await caller.send(prepare(1))
            await until(lambda: manager.handled(call, 1) == 1)
            await caller.shows(prepared=0)
            assert node.asked["shop-1-1"] == 1
            again = await caller.send(prepare(1))
            assert type(again) is (Prepared if call == "commit" else Refused)


async def test_a_manual_retry_of_a_confirm_skips_the_backoff(monkeypatch):
    """docs/TROUBLESHOOTING.md says how to end a reservation by hand."""
    manager = Gated()
    handle, broken = manager.handle, True

    async def handles(batch):
        if broken and isinstance(batch[0].message, Commit):
            return [Pending(gid=each.message.gid, branch="b", reason="broken") for each in batch]
        return await handle(batch)

    monkeypatch.setattr(manager, "handle", handles)
    async with serving(manager) as caller:
        await caller.send(prepare(1))
        for _ in range(20):
            assert (await caller.send(commit(1))).reason == "broken"
        broken = False
        assert (await caller.send(commit(1))).reason == "broken", "it rests"
        assert isinstance(await caller.send(commit(1), Stamp(epoch=0)), Acked)


@pytest.mark.parametrize(
    "answer",
    [
        unknown,
        lambda _: web.json_response({"outcome": "committed"}, status=503),
        lambda _: web.json_response({"outcome": "perhaps"}),
        lambda _: web.json_response({"outcome": ["committed"]}),
        lambda _: web.json_response({"outcome": "committed", "gid": "shop-1-999"}),
        lambda _: web.json_response(["committed"]),
        lambda _: web.Response(text="committed"),
        lambda _: web.Response(body=b" " * 5000 + b'{"outcome": "committed"}'),
        lambda _: web.Response(status=302, headers={"Location": "/v1/outcomes/other"}),
        lambda _: web.Response(status=500, text='{"outcome": "committed"}'),
        lambda _: web.json_response({"outcome": "aborted"}, status=404),
        lambda _: web.json_response({"outcome": "aborted"}, status=410),
        lambda _: web.json_response({"outcome": "aborted"}, status=401),
    ],
)
async def test_any_response_but_an_outcome_leaves_the_branch_prepared(answer, caplog):
    told = asyncio.Event()
    with caplog.at_level(logging.ERROR):
        async with Coordinator(lambda times: committed() if told.is_set() else answer(times)) as node:
            manager = Gated()
            async with serving(manager, coordinators=(node.url,), **FAST) as caller:
                await caller.send(prepare(1))
                await until(lambda: node.asked["shop-1-1"] >= 3)
                assert [each.gid for each in await manager.in_doubt()] == ["shop-1-1"]
                assert manager.batches == [[("prepare", "shop-1-1")]]
                told.set()
                await until(lambda: manager.handled("commit", 1) == 1)
    alarms = [record for record in caplog.records if "ALARM" in record.message]
    assert len(alarms) == (1 if answer(0).status in (404, 410) else 0)


async def ends_unheard(manager, number=1):
    """Ended, as by the database's owner, or by a request whose answer was lost."""
    await NullManager.handle(manager, [Envelope(abort(number), STAMP)])


async def test_no_alarm_about_an_expired_transaction_while_the_database_is_down(caplog):
    async with Coordinator(lambda _: web.Response(status=410)) as node:
        manager = Gated()
        async with serving(manager, coordinators=(node.url,), **FAST) as caller:
            await caller.send(prepare(1))
            manager.failing = Unavailable("the database is away")
            await until(lambda: node.asked["shop-1-1"] >= 4)
            await caller.shows(prepared=1)
            await ends_unheard(manager)
            manager.failing = None
            await caller.shows(prepared=0)
    assert "ALARM" not in caplog.text


async def test_a_branch_that_ends_after_its_alarm_is_no_longer_queried(caplog):
    async with Coordinator(lambda _: web.Response(status=410)) as node:
        manager = Gated()
        async with serving(manager, coordinators=(node.url,), **FAST) as caller:
            await caller.send(prepare(1))
            await until(lambda: "ALARM" in caplog.text)
            await ends_unheard(manager)
            await caller.shows(prepared=0)


class Reserving(PerBranchManager):
    """An adapter that needs its record to cancel a branch."""

    async def prepare(self, branch, payload):
        return Held()

    async def commit(self, branch): ...

    async def abort(self, branch, payload, done): ...


@pytest.mark.parametrize("recovered", [False, True])
@pytest.mark.parametrize("pruned", [False, True])
async def test_the_resolver_reports_a_missing_reservation_unless_it_was_pruned(tmp_path, caplog, recovered, pruned):
    path, decided = tmp_path / "records.db", asyncio.Event()
    if recovered:
        async with serving(Reserving(path)) as caller:
            await caller.send(prepare(1))
    async with (
        Coordinator(lambda times: aborted(times) if decided.is_set() else unknown(times)) as node,
        serving(Reserving(path), coordinators=(node.url,), **FAST) as caller,
    ):
        if not recovered:
            await caller.send(prepare(1))
        if pruned:
            await caller.send(abort(2), Stamp(epoch=1, floor="shop-1-2"))
        with closing(sqlite3.connect(path)) as file, file:
            file.execute("DELETE FROM outlast_branch")
        decided.set()
        await caller.shows(prepared=0)
        answer = await caller.send(Abort(gid="shop-1-1", branch="b", acknowledged=True))
    assert type(answer) is (Acked if pruned else Contradicted)
    assert ("ALARM" in caplog.text) is not pruned


def of_two_clusters(count):
    """Branches of `shop` and of `shop-2`, in turn."""
    manager = Gated()
    gids = [f"{cluster}-1-{number}" for number in range(count) for cluster in ("shop", "shop-2")]
    manager.found = [InDoubt(gid=gid, branch="b", prepared_at=float(at)) for at, gid in enumerate(gids)]
    return manager


@pytest.mark.slow
async def test_each_branch_is_asked_about_at_its_own_cluster(caplog):
    async with Coordinator(committed) as one, Coordinator(committed) as other:
        one.cluster, other.cluster = "shop", "shop-2"
        nodes, at_once = (one.url, other.url), 4
        async with serving(of_two_clusters(200), coordinators=nodes, asks_at_once=at_once, **FAST) as caller:
            await caller.shows(prepared=0)
            # Wrong questions are only those that left before the first answers told of which cluster the nodes are.
            assert one.asked.total() + other.asked.total() <= 400 + 2 * at_once
            one.cluster, other.cluster = "shop-2", "shop"
            await caller.send_all(prepare(1000), Prepare(gid="shop-2-1-1000", branch="b", payload=b"{}"))
            await caller.shows(prepared=0)
    assert "ALARM" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("listed", [True, False])
async def test_a_cluster_that_cannot_be_asked_delays_no_other(caplog, listed):
    """An alarm is raised only if no node of it is configured."""
    async with Coordinator(committed) as node:
        node.cluster = "shop"
        nodes = (node.url, "http://127.0.0.1:1") if listed else (node.url,)
        async with serving(of_two_clusters(20), coordinators=nodes, **FAST) as caller:
            await caller.shows(prepared=20)
            await until(lambda: caplog.text.count("ALARM") == (0 if listed else 20))
            asked = node.asked.total()
            await caller.send_all(*(prepare(number) for number in range(100, 300)))
            await caller.shows(prepared=20)
            assert node.asked.total() - asked < 300, "the others are asked about less often"
    assert caplog.text.count("another cluster, as do all other configured coordinators") == (0 if listed else 20)


async def test_a_redirect_is_not_followed():
    async with Coordinator(committed) as elsewhere:
        there = {"Location": f"{elsewhere.url}/v1/outcomes/shop-1-1"}
        async with (
            Coordinator(lambda _: web.Response(status=302, headers=there)) as node,
            serving(coordinators=(node.url,), **FAST) as caller,
        ):
            await caller.send(prepare(1))
            await until(lambda: node.asked["shop-1-1"] >= 3)
        assert not elsewhere.asked


async def test_coordinators_are_asked_in_turn_and_dead_ones_are_skipped():
    async with Coordinator(unknown) as first, Coordinator(lambda n: committed() if n > 1 else unknown()) as second:
        dead = "http://127.0.0.1:1"
        manager = Gated()
        async with serving(
            manager, coordinators=(dead, first.url, second.url), coordinator_token="t", **FAST
        ) as caller:
            await caller.send(prepare(1))
            await until(lambda: manager.handled("commit", 1) == 1)
        assert first.asked["shop-1-1"] >= 1
        assert first.tokens | second.tokens == {"Bearer t"}


async def test_a_coordinator_that_hangs_is_not_waited_for():
    async def hang():
        await asyncio.sleep(DEADLINE_S)
        return committed()

    async with Coordinator(lambda _: hang()) as hanging, Coordinator(aborted) as node:
        manager = Gated()
        async with serving(manager, coordinators=(hanging.url, node.url), ask_within_s=0.05, **FAST) as caller:
            await caller.send(prepare(1))
            await until(lambda: manager.handled("abort", 1) == 1)


async def test_a_coordinator_named_in_a_prepare_is_never_queried():
    async with Coordinator(unknown) as configured, Coordinator(committed) as forged:
        manager = Gated()
        async with serving(manager, coordinators=(configured.url,), **FAST) as caller:
            await caller.send(prepare(1), Stamp(epoch=1, coordinators=(forged.url,)))
            await until(lambda: configured.asked["shop-1-1"] >= 3)
        assert not forged.asked


@pytest.mark.slow
async def test_branches_found_at_restart_are_queried_at_once():
    manager = Gated()
    manager.found = [InDoubt(gid=f"shop-1-{n}", branch="b", prepared_at=0.0) for n in range(200)]
    async with Coordinator(committed) as node:
        async with serving(manager, coordinators=(node.url,), in_doubt_after_s=1e6, asks_at_once=4) as caller:
            await caller.shows(prepared=0)
        assert sum(node.asked.values()) == 200
        assert node.most <= 4


def hang_up(request):
    request.transport.abort()
    return web.Response()


def left_prepared(count):
    manager = Gated()
    manager.found = [InDoubt(gid=f"shop-1-{n}", branch="b", prepared_at=float(n)) for n in range(count)]
    return manager


@pytest.mark.slow
async def test_a_coordinator_that_is_down_gets_one_query_at_a_time():
    async with Coordinator(hang_up) as node:
        backoff = {"ask_backoff_s": 0.02, "ask_backoff_cap_s": 0.04, "asks_per_s": 10_000, "asks_at_once": 8}
        async with serving(left_prepared(2000), coordinators=(node.url,), **backoff) as caller:
            await until(lambda: len(node.times) >= 30)
            # The first eight left together, before one of them had failed.
            pauses = [after - before for before, after in itertools.pairwise(node.times[8:30])]
            assert min(pauses) > 0.008, "half of the backoff, and some haste of the clock"
            tried = node.asked.total()
            node.answer = committed
            await caller.shows(prepared=0)
        assert node.asked.total() <= tried + 2000 + 2, "each was asked about once"


@pytest.mark.slow
async def test_queries_slow_down_without_outcomes_and_the_oldest_go_first():
    async with Coordinator(unknown) as node:
        limits = {"asks_at_once": 1, "asks_per_s": 2000, "ask_backoff_s": 30.0, "ask_backoff_cap_s": 30.0}
        async with serving(left_prepared(300), coordinators=(node.url,), **limits):
            await until(lambda: len(node.times) >= 30)
            assert node.times[29] - node.times[9] > 0.15, "a twentieth of the questions"
            assert list(node.asked) == [f"shop-1-{n}" for n in range(len(node.asked))]
            node.answer = committed
            await until(lambda: len(node.asked) == 300)
            pauses = [after - before for before, after in itertools.pairwise(node.times)]
            assert median(pauses[-200:]) < median(pauses[9:29]) / 2, "and all of them once there are outcomes"


async def test_a_branch_that_is_decided_in_time_is_never_queried():
    told = asyncio.Event()

    async def when_told():
        await told.wait()
        return committed()

    async with Coordinator(lambda _: when_told()) as node:
        async with serving(left_prepared(1), coordinators=(node.url,), asks_at_once=1, in_doubt_after_s=0.1) as caller:
            await until(lambda: node.asked)  # and about no other branch before this one is answered
            await caller.send_all(*(prepare(number) for number in range(1, 30)))
            await caller.send_all(*(commit(number) for number in range(1, 30)))
            told.set()
            began = time.monotonic()
            await caller.send(prepare(99))
            await until(lambda: node.asked["shop-1-99"] == 1)
            assert node.times[-1] - began > 0.09, "it waits a while before it asks"
        assert set(node.asked) == {"shop-1-0", "shop-1-99"}


async def test_a_decision_that_the_manager_cannot_take_now_is_taken_later():
    async with Coordinator(committed) as node:
        manager = Gated()
        async with serving(manager, coordinators=(node.url,), **FAST) as caller:
            await caller.send(prepare(1))
            manager.failing = Unavailable("the disk is full")
            await until(lambda: manager.handled("commit", 1) >= 2)
            manager.failing = None
            await caller.shows(prepared=0)
            assert isinstance(await caller.send(commit(1)), Acked)


async def test_a_branch_whose_vote_was_lost_is_found_again():
    class Losing(Gated):
        losing = True

        async def handle(self, batch):
            answers = await super().handle(batch)
            if self.losing:
                raise Unavailable("it was durable, but nobody knows")
            return answers

    async with Coordinator(aborted) as node:
        manager = Losing()
        async with serving(manager, coordinators=(node.url,), **FAST) as caller:
            with pytest.raises(Malformed, match="503"):
                await caller.send(prepare(1))
            manager.losing = False
            await caller.send(abort(2))
            await until(lambda: manager.handled("abort", 1) == 1)


@pytest.mark.parametrize("error", [Unavailable("the database is away"), KeyError("a defect")])
async def test_the_scan_after_a_failed_batch_is_retried_until_it_succeeds(caplog, error):
    async with Coordinator(aborted) as node:
        manager = Gated()
        listed, errors = manager.in_doubt, [error]

        async def failing_once():
            if errors:
                raise errors.pop()
            return await listed()

        manager.in_doubt = failing_once
        async with serving(manager, coordinators=(node.url,), sweep_every_s=1e3, **FAST) as caller:
            manager.failing = Unavailable("the answer is lost")
            with pytest.raises(Malformed, match="503"):
                await caller.send(prepare(1))
            manager.failing = None
            await NullManager.handle(manager, [Envelope(prepare(1), STAMP)])
            await caller.send(abort(2))
            await until(lambda: "cannot be listed at the moment" in caplog.text)
            await caller.send(abort(3))
            await until(lambda: manager.handled("abort", 1) == 1)


async def test_a_sweep_finds_an_unknown_prepared_branch():
    async with Coordinator(aborted) as node:
        manager = Gated()
        async with serving(manager, coordinators=(node.url,), sweep_every_s=0.02, **FAST) as caller:
            # Prepared behind the server's back, as by a connection that outlived its client.
            await NullManager.handle(manager, [Envelope(prepare(1), STAMP)])
            await until(lambda: manager.handled("abort", 1) == 1)
            await caller.shows(prepared=0)


async def test_a_branch_seen_by_only_one_sweep_is_not_queried():
    class Fleeting(Gated):
        looks = 0

        async def in_doubt(self):
            self.looks += 1
            return [InDoubt(gid="shop-1-1", branch="b", prepared_at=0.0)] if self.looks == 1 else []

    async with Coordinator(aborted) as node:
        manager = Fleeting()
        async with serving(manager, coordinators=(node.url,), sweep_every_s=0.01, **FAST):
            await until(lambda: manager.looks > 5)
        assert not node.asked


@pytest.mark.parametrize("error", [Unavailable("the database is away"), KeyError("a defect")])
async def test_a_failing_sweep_is_logged_once_and_retried(caplog, error):
    async with Coordinator(aborted) as node:
        manager = Gated()
        manager.failing = error
        looks = 0
        listed = manager.in_doubt

        async def counted():
            nonlocal looks
            looks += 1
            return await listed()

        manager.in_doubt = counted
        async with serving(manager, coordinators=(node.url,), sweep_every_s=0.01, **FAST):
            await until(lambda: looks > 3)
            assert caplog.text.count("cannot be listed at the moment") == 1
            manager.failing = None
            await NullManager.handle(manager, [Envelope(prepare(1), STAMP)])
            await until(lambda: manager.handled("abort", 1) == 1)


async def test_in_doubt_branches_without_coordinators_are_logged_as_an_error(caplog):
    manager = Gated()
    manager.found = [InDoubt(gid="shop-1-1", branch="b", prepared_at=0.0)]
    with caplog.at_level(logging.ERROR):
        async with serving(manager):
            assert "no coordinator is configured" in caplog.text


# ------------------------------------------------------------------------------------------------ three coroutines


class Counter_(PerBranchManager):  # a counter that is not collections'
    """A resource manager as users write it: adds to a counter when committed."""

    def __init__(self, records, **more):
        super().__init__(records, **more)
        self.gates, self.pieces, self.done, self.ran = {}, {}, Counter(), Counter()
        self.failing = False

    async def prepare(self, branch, payload):
        self.ran[branch] += 1
        self.pieces[branch] = payload.get("add", 1)
        if "gate" in payload:
            await self.gates[payload["gate"]].wait()
        if payload.get("refuse"):
            raise Refuse("enough", retryable=True)
        if payload.get("read"):
            return Unchanged(result=sum(self.done.values()))
        return Held(result={"at": self.ran[branch]})

    async def commit(self, branch):
        if self.failing:
            raise OSError("away")
        if branch in self.pieces:
            self.done["commit", branch.gid] += self.pieces.pop(branch)

    async def abort(self, branch):
        if self.pieces.pop(branch, None) is not None:
            self.done["abort", branch.gid] += 1


async def test_three_coroutines_make_a_participant(tmp_path):
    manager = Counter_(tmp_path / "records.db")
    async with serving(manager) as caller:
        vote = await caller.send(prepare(1, payload=b'{"add": 5}'))
        assert json.loads(vote.result) == {"at": 1}
        assert await caller.send(prepare(1, payload=b'{"add": 5}')) == vote
        assert isinstance(await caller.send(commit(1)), Acked)
        assert isinstance(await caller.send(commit(1)), Acked)
        assert manager.done == {("commit", "shop-1-1"): 5}

        refused = await caller.send(prepare(2, payload=b'{"refuse": true}'))
        assert (refused.reason, refused.retryable) == ("enough", True)
        assert BranchId("shop-1-2", "b") not in manager.pieces, "what a refused prepare left behind is tidied up"
        assert isinstance(await caller.send(prepare(3, payload=b'{"read": true}')), ReadOnly)
        assert (await caller.send(prepare(4, payload=b"[]"))).reason == "operation_failed"
        assert isinstance(await caller.send(abort(5)), Acked)
        assert (await caller.send(prepare(5))).reason == "aborted"
        assert manager.ran[BranchId("shop-1-5", "b")] == 0


async def test_records_of_three_coroutines_survive_a_restart(tmp_path):
    first = Counter_(tmp_path / "records.db")
    async with serving(first) as caller:
        assert isinstance(await caller.send(prepare(1), Stamp(epoch=4)), Prepared)
        assert isinstance(await caller.send(abort(2)), Acked)
        await caller.send(abort(3), Stamp(epoch=4, floor="shop-1-3"))
    second = Counter_(tmp_path / "records.db")
    second.pieces = first.pieces
    async with Coordinator(committed) as node, serving(second, coordinators=(node.url,)) as caller:
        await until(lambda: second.done == {("commit", "shop-1-1"): 1})
        assert isinstance(await caller.send(prepare(9), Stamp(epoch=3)), StaleEpoch)
        late = await caller.send(prepare(2), Stamp(epoch=4))
        assert isinstance(late, Refused)
        assert late.reason == "ended", "its record is pruned, and the floor is not forgotten"


async def test_a_commit_that_fails_is_unknown_and_repeated(tmp_path):
    manager = Counter_(tmp_path / "records.db")
    async with serving(manager) as caller:
        await caller.send(prepare(1))
        manager.failing = True
        with pytest.raises(Malformed, match="503"):
            await caller.send(commit(1))
        assert [each.gid for each in await manager.in_doubt()] == ["shop-1-1"]
        manager.failing = False
        assert isinstance(await caller.send(commit(1)), Acked)


async def test_work_that_times_out_is_cancelled_cleaned_up_and_refused(tmp_path):
    manager = Counter_(tmp_path / "records.db", work_within_s=0.02)
    manager.gates["never"] = asyncio.Event()
    async with serving(manager) as caller:
        refused = await caller.send(prepare(1, payload=b'{"gate": "never"}'))
        assert (refused.reason, refused.retryable) == ("too_slow", True)
        assert manager.done == {("abort", "shop-1-1"): 1}


async def test_a_crash_between_work_and_record_is_cleaned_up_by_the_abort(tmp_path):
    manager = Counter_(tmp_path / "records.db")
    manager.pieces[BranchId("shop-1-1", "b")] = 1  # durable in its own way, and no record of it
    async with serving(manager) as caller:
        assert isinstance(await caller.send(abort(1)), Acked)
        assert manager.done == {("abort", "shop-1-1"): 1}


# ------------------------------------------------------------------------------------------------ the null manager


async def test_the_null_manager_forgets_only_below_the_floor():
    manager = NullManager(now=time.time)
    await manager.open()

    async def handle(message, floor=None):
        (answer,) = await manager.handle([Envelope(message, Stamp(epoch=1, floor=floor))])
        return answer

    for number in range(1, 6):
        await handle(prepare(number))
        await handle(commit(number))
    await handle(prepare(6))
    gids = [f"shop-1-{number}" for number in range(1, 8)]
    assert [each.gid for each in (await manager.known(gids)).branches] == gids[:6]
    for _ in gids:  # it looks at a few records each time
        await handle(abort(7), floor="shop-1-5")
    assert [each.gid for each in (await manager.known(gids)).branches] == gids[4:]
    assert isinstance(await handle(commit(1)), Acked)
    assert isinstance(await handle(prepare(1)), Refused)
    assert isinstance(await handle(commit(6)), Acked)
