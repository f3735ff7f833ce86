"""Ordinary habits in a `PerBranchManager` either work or are reported."""

import asyncio
import concurrent.futures
import functools
import socket
import urllib.request
from contextlib import closing
from decimal import Decimal
from http.client import HTTPException
from types import SimpleNamespace
from urllib.error import HTTPError

import aiohttp
import msgspec
import pydantic
import pytest
import redis.asyncio
from redis.backoff import NoBackoff
from redis.retry import Retry

from outlast import Refuse
from outlast.coordinator.protocol.messages import Acked, Commit, Do, Done, Halt, Pending, Prepare, Refused, Undo
from outlast.participants.adapters import alarms as adapter_alarms
from outlast.participants.adapters.doubtful_outcomes import lost_response
from outlast.participants.calls import running
from outlast.participants.per_branch import Held, Unchanged
from outlast.participants.server import start
from tests.support import adapters
from tests.support.adapters import Blind, Searching

clock, opened = adapters.clock, adapters.opened
PAYLOAD = {"cents": 450}


@pytest.fixture(autouse=True)
def _forget_alarms(monkeypatch):
    monkeypatch.setattr(running, "_alarmed_s", {})


class Returning(Blind):
    """Returns `result`, and remembers what it is later given."""

    result, received = "ch1", None

    async def do(self, branch, payload):
        return self.result

    async def prepare(self, branch, payload):
        return Held(result=self.result)

    async def undo(self, branch, payload, done):
        self.received = done

    abort = undo


class RefusingOnTimeout(Searching):
    retryable = True

    async def do(self, branch, payload):
        try:
            return await super().do(branch, payload)
        except TimeoutError as error:
            raise Refuse("provider_timeout", retryable=self.retryable) from error


@pytest.mark.parametrize(
    "found", [0, 0.0, Decimal(0), {}, set(), "", [None, None], iter(())], ids=lambda value: type(value).__name__
)
async def test_a_doubtful_search_result_still_counts_but_raises_an_alarm(opened, caplog, found):
    async with opened(Searching) as adapter:
        adapter.nothing, adapter.faults = found, [OSError("no response")]
        await adapter.send(Do, kind="pivot")
        assert isinstance(await adapter.send(Do, kind="pivot"), Done)
    assert "ALARM: in branch b of shop-1-1, Searching.find_done returned" in caplog.text


@pytest.mark.parametrize(("found", "alarms"), [(False, True), ([], True), (None, False), ({"left": 0}, False)])
async def test_compensating_an_empty_search_result_raises_an_alarm(opened, clock, caplog, found, alarms):
    async with opened(Searching) as adapter:
        adapter.nothing, adapter.faults = found, [OSError("no response")]
        await adapter.send(Do)
        clock.now_s += adapters.SETTLED_S
        assert isinstance(await adapter.send(Undo), Acked)
    assert ("ALARM" in caplog.text) == alarms


@pytest.mark.parametrize("refuses", [True, False])
@pytest.mark.parametrize("then", [Do, Halt])
async def test_a_search_that_refuses_raises_an_alarm(opened, clock, caplog, then, refuses):
    class Refusing(Blind):
        async def find_done(self, branch, payload):
            if refuses:
                raise Refuse("provider_down") from ConnectionRefusedError()

    async with opened(Refusing) as adapter:
        adapter.faults = [OSError("no response"), Refuse("declined")]
        await adapter.send(Do, kind="pivot")
        clock.now_s += adapters.SETTLED_S
        assert isinstance(await adapter.send(then, **({"kind": "pivot"} if then is Do else {})), Refused)
    assert ("ALARM: in branch b of shop-1-1, Refusing.find_done raised Refuse" in caplog.text) == refuses


@pytest.mark.parametrize("vote", [Held, Unchanged])
async def test_a_vote_takes_its_result_as_a_positional_argument(opened, vote):
    class Positional(Blind):
        async def prepare(self, branch, payload):
            return vote("ch1")

    async with opened(Positional) as adapter:
        assert (await adapter.send(Prepare)).result == b'"ch1"'


class SeatModel(pydantic.BaseModel):
    seat: bytes


class SeatStruct(msgspec.Struct):
    seat: bytes


@pytest.mark.parametrize("work", [Do, Prepare])
@pytest.mark.parametrize(
    "result", [b"A12", {"seats": [b"A12"]}, {b"A12": 1}, SeatModel(seat=b"A12"), SeatStruct(b"A12")]
)
async def test_bytes_that_a_compensation_would_misread_raise_an_alarm(opened, caplog, work, result):
    async with opened(Returning) as adapter:
        adapter.result = result
        assert b"QTEy" in (await adapter.send(work)).result
    assert "will receive them as base64 text" in caplog.text


async def test_bytes_that_no_compensation_reads_raise_no_alarm(opened, caplog):
    class Ignoring(Returning):
        undo = Blind.undo

    async with opened(Ignoring) as adapter:
        adapter.result = b"A12"
        assert isinstance(await adapter.send(Do), Done)
    assert "ALARM" not in caplog.text


@pytest.mark.parametrize("work", [Do, Prepare])
async def test_a_result_that_is_not_json_reaches_the_compensation(opened, work):
    async with opened(Returning) as adapter:
        adapter.result = object()
        assert (await adapter.send(work)).reason.startswith("result_not_json")
        assert adapter.received is adapter.result


@pytest.mark.parametrize(("kind", "answer"), [("pivot", Refused), ("retry", Pending)])
async def test_a_returned_refusal_refuses(opened, kind, answer):
    async with opened(Returning) as adapter:
        adapter.result = Refuse("declined")
        assert await adapter.send(Do, kind=kind) == answer(gid="shop-1-1", branch="b", reason="declined")


@pytest.mark.parametrize(("kind", "then", "answer"), [("step", Undo, Acked), ("pivot", Halt, Done)])
async def test_a_retryable_refusal_after_a_timeout_does_not_hide_the_charge(opened, kind, then, answer):
    async with opened(RefusingOnTimeout) as adapter:
        adapter.faults = [TimeoutError()]
        assert await adapter.send(Do, kind=kind) == Pending(gid="shop-1-1", branch="b", reason="provider_timeout")
        assert isinstance(await adapter.send(then), Pending)
        adapter.indexed = True
        assert isinstance(await adapter.send(then), answer)
        assert adapter.charge == ("reversed" if kind == "step" else "open")


@pytest.mark.parametrize(("work", "method"), [(Do, "do"), (Prepare, "prepare")])
async def test_a_final_refusal_after_a_timeout_raises_an_alarm(opened, caplog, work, method):
    async with opened(RefusingOnTimeout) as adapter:
        adapter.retryable, adapter.faults = False, [TimeoutError()]
        assert isinstance(await adapter.send(work), Refused)
    assert f"RefusingOnTimeout.{method} raised Refuse after TimeoutError" in caplog.text


async def test_without_a_search_a_refusal_after_a_timeout_does_not_run_a_cancelled_pivot(opened, caplog):
    class WithoutSearch(RefusingOnTimeout):
        find_done = Blind.find_done

    async with opened(WithoutSearch) as adapter:
        adapter.faults = [TimeoutError()]
        await adapter.send(Do, kind="pivot")
        assert await adapter.send(Halt) == Refused(gid="shop-1-1", branch="b", reason="halted")
    assert "raised Refuse after TimeoutError" in caplog.text


@pytest.mark.parametrize("faults", [[], [OSError("no response")]])
async def test_without_a_search_a_pivot_that_refuses_after_an_interrupted_call_raises_an_alarm(opened, caplog, faults):
    async with opened(Blind) as adapter:
        adapter.faults = list(faults)
        if faults:
            assert isinstance(await adapter.send(Do, kind="pivot"), Pending)
        adapter.faults = [Refuse("past_cutoff")]
        assert (await adapter.send(Do, kind="pivot")).reason == "past_cutoff"
    assert ("an earlier call was interrupted and may have done the work" in caplog.text) == bool(faults)


async def test_without_a_search_a_halted_pivot_that_may_have_run_says_so(opened):
    async with opened(Blind) as adapter:
        adapter.faults = [OSError("no response"), Refuse("duplicate")]
        await adapter.send(Do, kind="pivot")
        assert (await adapter.send(Halt)).reason == "may_have_run: duplicate"


async def test_a_halt_says_that_a_pivot_may_have_run_even_if_the_pivot_was_refused_before(opened):
    async with opened(Blind) as adapter:
        adapter.faults = [OSError("no response"), Refuse("duplicate")]
        await adapter.send(Do, kind="pivot")
        assert (await adapter.send(Do, kind="pivot")).reason == "duplicate"
        assert (await adapter.send(Halt)).reason == "may_have_run: duplicate"


async def test_a_compensation_that_fails_halfway_is_retried_although_it_has_hidden_the_work(opened):
    class TwoCalls(Searching):
        indexed, refunded = True, None

        async def undo(self, branch, payload, done):
            self.charge = None
            self.respond()
            self.refunded = done

    async with opened(TwoCalls) as adapter:
        adapter.faults = [OSError("no response"), OSError("no refund")]
        await adapter.send(Do)
        assert isinstance(await adapter.send(Undo), Pending)
        assert isinstance(await adapter.send(Undo), Acked)
        assert adapter.refunded == "ch1"


@pytest.mark.parametrize("kind", ["pivot", "retry"])
async def test_a_step_that_returns_an_unawaited_call_does_not_count_as_done(opened, caplog, kind):
    class Forgetful(Blind):
        async def do(self, branch, payload):
            return {"id": super().do(branch, payload)}

    async with opened(Forgetful) as adapter:
        assert isinstance(await adapter.send(Do, kind=kind), Pending)
    assert "`do` called Blind.do() without await" in caplog.text


async def test_a_search_that_times_out_does_not_restart_the_wait_for_late_work(opened, clock):
    class SlowSearch(Blind):
        async def find_done(self, branch, payload):
            if self.faults:
                raise Refuse("search_failed", retryable=True) from self.faults.pop()

    async with opened(SlowSearch) as adapter:
        adapter.faults = [OSError("no response"), TimeoutError()]
        await adapter.send(Do, kind="pivot")
        clock.now_s += adapters.SETTLED_S
        assert isinstance(await adapter.send(Halt), Pending)
        assert isinstance(await adapter.send(Halt), Refused)


@pytest.mark.parametrize("retryable", [True, False])
@pytest.mark.parametrize("charge", ["open", None])
async def test_a_refusal_that_leaves_work_behind_raises_an_alarm(opened, caplog, retryable, charge):
    async with opened(Searching) as adapter:
        adapter.charge, adapter.indexed, adapter.faults = charge, True, [Refuse("gateway", retryable=retryable)]
        assert (await adapter.send(Do)).reason == "gateway"
        assert adapter.charge == charge
    assert ("`find_done` then reported the work as done" in caplog.text) == (charge is not None)


async def test_a_hanging_search_delays_only_one_refusal(opened, monkeypatch):
    class Hanging(Blind):
        searches = 0

        async def find_done(self, branch, payload):
            self.searches += 1
            await asyncio.Event().wait()

    monkeypatch.setattr(adapter_alarms, "VERIFY_WITHIN_S", 0.01)
    async with opened(Hanging) as adapter:
        adapter.faults = [Refuse("busy", retryable=True), Refuse("declined")]
        assert [(await adapter.send(Do)).reason for _ in range(2)] == ["busy", "declined"]
        assert adapter.searches == 1


async def test_a_forgotten_raise_is_reported(opened, caplog):
    class Forgetting(Blind):
        def do(self, branch, payload):
            Refuse("declined")

    async with opened(Forgetting) as adapter:
        assert isinstance(await adapter.send(Do), Done)
    assert "Forgetting.do created a Refuse without raising it" in caplog.text


async def test_an_ordinary_step_that_returns_a_refusal_is_compensated(opened):
    async with opened(Returning) as adapter:
        adapter.result, adapter.received = Refuse("timeout"), "not called"
        assert "instead of raising it" in (await adapter.send(Do)).reason
        assert adapter.received is None


@pytest.mark.parametrize(
    ("returned", "logged"),
    [
        (Refuse("spent"), "returned the exception Refuse"),
        (SimpleNamespace(status_code=503), "returned a response with status 503"),
        (False, "returned False"),
        ({"status": "failed"}, "Reporting.undo returned a result with status='failed'"),
        ({"status": "refunded"}, None),
        (SimpleNamespace(status_code=409), None),
        (SimpleNamespace(status=204), None),
    ],
)
async def test_a_compensation_that_returns_its_failure_is_reported(opened, caplog, returned, logged):
    class Reporting(Blind):
        async def undo(self, branch, payload, done):
            return returned

    async with opened(Reporting) as adapter:
        await adapter.send(Do)
        assert isinstance(await adapter.send(Undo), Acked)
    assert logged in caplog.text if logged else "counts as success" not in caplog.text


async def test_a_step_that_returns_an_error_response_is_reported(opened, caplog):
    async with opened(Returning) as adapter:
        adapter.result = {"error": {"code": "card_declined"}}
        await adapter.send(Do)
    assert "Returning.do returned a result whose field 'error' is set" in caplog.text


@pytest.mark.parametrize("kind", [asyncio.Future, concurrent.futures.Future])
@pytest.mark.parametrize("state", ["pending", "failed", "succeeded"])
async def test_a_step_that_returns_an_unconfirmed_future_raises_an_alarm(opened, caplog, kind, state):
    async with opened(Returning) as adapter:
        adapter.result = future = kind()
        if state == "failed":
            future.set_exception(ConnectionError())
            future.exception()
        elif state == "succeeded":
            future.set_result(None)
        await adapter.send(Do, kind="retry")
    assert ("Returning.do returned a future without waiting" in caplog.text) == (state != "succeeded")


async def test_a_pivot_that_returns_an_error_response_raises_an_alarm(opened, caplog):
    async with opened(Returning) as adapter:
        adapter.result = SimpleNamespace(status_code=402)
        await adapter.send(Do, kind="pivot")
    assert "Returning.do returned a response with status 402" in caplog.text


async def with_aiohttp(port, timeout_s):
    timeout = aiohttp.ClientTimeout(sock_read=timeout_s)
    async with aiohttp.request("POST", f"http://127.0.0.1:{port}", timeout=timeout, raise_for_status=True) as response:
        await response.read()


async def with_urllib(port, timeout_s):
    def call():
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with direct.open(f"http://127.0.0.1:{port}", timeout=timeout_s) as response:
                response.read()
        except HTTPError as error:
            error.close()
            raise

    await asyncio.to_thread(call)


async def with_redis(port, timeout_s):
    with closing(redis.Redis("127.0.0.1", port, socket_timeout=timeout_s, retry=Retry(NoBackoff(), 0))) as client:
        await asyncio.to_thread(client.ping)


async def refusal_after(call):
    with pytest.raises((OSError, HTTPException, aiohttp.ClientError, redis.RedisError)) as raised:
        await call
    refusal = Refuse("failed")
    refusal.__context__ = raised.value
    return refusal


@pytest.mark.parametrize("call", [with_aiohttp, with_urllib, with_redis])
@pytest.mark.parametrize("listens", [True, False])
async def test_a_silent_server_is_told_apart_from_one_that_is_down(call, listens):
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if listens:
            server.listen()
        refusal = await refusal_after(call(server.getsockname()[1], 0.05 if listens else 60))
    assert (lost_response(refusal) is not None) == listens
    refusal.__cause__ = None  # as `from None` does
    assert lost_response(refusal) is None


@pytest.mark.parametrize("call", [with_aiohttp, with_urllib])
@pytest.mark.parametrize(("status", "missing_bytes", "is_unknown"), [(200, 9, True), (504, 0, True), (402, 0, False)])
async def test_a_truncated_response_or_a_gateway_error_is_not_a_definite_failure(
    call, status, missing_bytes, is_unknown
):
    async def respond(reader, writer):
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(f"HTTP/1.1 {status} Status\r\nContent-Length: {missing_bytes}\r\n\r\n".encode())

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        refusal = await refusal_after(call(server.sockets[0].getsockname()[1], 60))
    assert (lost_response(refusal) is not None) == is_unknown


async def test_a_redis_pipeline_that_is_not_awaited_fails_the_step(opened, caplog, tmp_path):
    class Pipelining(Blind):
        client = redis.asyncio.Redis(unix_socket_path=str(tmp_path / "unused"))

        async def do(self, branch, payload):
            async with self.client.pipeline() as pipeline:
                pipeline.incr("sold")
                pipeline.execute()

    async with opened(Pipelining) as adapter:
        assert isinstance(await adapter.send(Do), Pending)
    assert "Pipeline.execute() without await" in caplog.text


async def swapped(self, branch, done, payload):
    self.received = payload, done


async def only_result(self, branch, result):
    self.received = PAYLOAD, result


async def only_payload(self, branch, payload):
    self.received = payload, "ch1"


@functools.wraps(swapped)
async def adapting(self, branch, *arguments):
    await swapped(self, branch, *reversed(arguments))


@functools.wraps(swapped)
async def reordering(self, branch, payload, done):
    await swapped(self, branch, done, payload)


@pytest.mark.parametrize(
    "method", [swapped, only_result, only_payload, reordering], ids=lambda each: each.__code__.co_name
)
@pytest.mark.parametrize(("work", "end"), [(Do, Undo), (Prepare, Commit)])
async def test_parameters_receive_what_their_names_say(opened, caplog, method, work, end):
    class Named(Returning):
        undo = commit = method

    async with opened(Named) as adapter:
        await adapter.send(work)
        assert isinstance(await adapter.send(end), Acked)
        assert adapter.received == (PAYLOAD, "ch1")
    assert "ALARM" not in caplog.text


async def test_a_decorator_with_variadic_parameters_gets_the_standard_order_and_an_alarm(opened, caplog):
    class Decorated(Returning):
        undo = adapting

    async with opened(Decorated) as adapter:
        await adapter.send(Do)
        await adapter.send(Undo)
        assert adapter.received == (PAYLOAD, "ch1")
    assert "unless its decorator adapts them" in caplog.text


async def test_a_compensation_that_cannot_be_called_is_reported_at_startup(opened, caplog):
    class Unclear(Blind):
        async def undo(self, branch, order): ...

    async with opened(Unclear):
        assert "ALARM: every call of Unclear.undo will fail" in caplog.text


class WithoutSuper(Blind):
    def __init__(self, records): ...


class PlainOpen(Blind):
    def open(self): ...


class OpenWithoutReturn(Blind):
    async def open(self):
        await super().open()


@pytest.mark.parametrize(
    ("kind", "advice"),
    [(WithoutSuper, "must call super"), (PlainOpen, "async def"), (OpenWithoutReturn, "return await")],
)
async def test_a_mistake_at_startup_is_explained(tmp_path, kind, advice):
    with pytest.raises(TypeError, match=advice):
        await start(kind(tmp_path / "records.db"))


async def test_a_close_that_needs_what_open_sets_up_does_not_hide_why_open_failed(tmp_path, caplog):
    class Connecting(Blind):
        async def open(self):
            raise ConnectionRefusedError("the broker is down")

        async def close(self):
            await self.connection.close()

    with pytest.raises(ConnectionRefusedError, match="the broker is down"):
        await start(Connecting(tmp_path / "records.db"))
    assert "closing it failed too: AttributeError" in caplog.text
