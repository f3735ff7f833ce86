"""Runs the manual's adapters for an existing payment service, and checks that it charges at most once."""

import asyncio
import json
import os
import re
import signal
import sys

import aiohttp
import pytest

from outlast.cluster.local.ports import free_ports
from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Commit,
    Do,
    Done,
    Halt,
    Pending,
    Prepare,
    Prepared,
    Refused,
    Stamp,
    Undo,
)
from outlast.coordinator.reading.json_text import json_plain
from outlast.coordinator.wire import JSON_TYPE, answer_from_wire, call_of, request_to_wire
from tests import ROOT
from tests.support.nodes import running
from tests.support.payments import DAY_S, Payments
from tests.support.waiting import eventually

pytestmark = pytest.mark.processes

DOCS = ROOT / "docs"
PAGE = (DOCS / "PARTICIPANT_API.md").read_text()
EXAMPLE = DOCS / "examples" / "payments"
FILES = {path.name: path.read_text() for path in EXAMPLE.glob("*.py")}


def test_the_page_shows_the_adapter_of_the_example():
    (shown,) = re.findall(r"^```python\n(class Charging\b.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    assert f"\n\n{shown}\n\n" in FILES["charging.py"]


class World:
    """The programs of the example, on free ports."""

    def __init__(self, folder, payments, port):
        self.folder, self.payments, self.port, self.processes = folder, payments, port, {}
        for name, code in FILES.items():
            here = code.replace("http://127.0.0.1:7301", payments).replace("7301", payments.rpartition(":")[2])
            (folder / name).write_text(
                here.replace("7201", str(port)).replace("settled_after_s=60", "settled_after_s=5")
            )

    async def start(self, name, port):
        self.processes[name] = process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-u", name), cwd=self.folder, stdout=asyncio.subprocess.PIPE
        )
        async with asyncio.timeout(30):
            while f":{port}" not in (line := (await process.stdout.readline()).decode()):
                assert line, f"{name} has ended"

    async def charges(self, session):
        async with session.get(f"{self.payments}/charges") as response:
            return [(each["id"], each["cents"]) for each in await response.json()]

    async def kill(self, name):
        os.kill(self.processes[name].pid, signal.SIGKILL)
        await self.processes[name].wait()

    async def end(self):
        for name, process in self.processes.items():
            if process.returncode is None:
                await self.kill(name)


@pytest.fixture
async def world(tmp_path):
    payments, charging = free_ports(2)
    world = World(tmp_path, f"http://127.0.0.1:{payments}", charging)
    try:
        await world.start("payments.py", payments)
        await world.start("charging.py", charging)
        yield world
    finally:
        await world.end()


async def test_the_example_saga_is_compensated_and_another_one_commits(world):
    """The participant is dead when the second one begins."""
    saga = json.loads((EXAMPLE / "saga.json").read_text()) | {"wait": "ended", "timeout_s": 60}
    async with running() as node:
        await node.register("payments", f"http://127.0.0.1:{world.port}", batch=True)
        reply = await node.call("POST", "/v1/transactions", saga)
        assert (reply.json["state"], reply.json["reason"]) == ("aborted", "tip refused: declined")
        assert await world.charges(node.session) == [("ch1", 0)]
        await world.kill("charging.py")
        saga["branches"][1]["payload"]["cents"] = 50
        committed = asyncio.ensure_future(node.call("POST", "/v1/transactions", saga))
        await world.start("charging.py", world.port)
        assert (await committed).json["state"] == "committed"
        assert await world.charges(node.session) == [("ch1", 0), ("ch2", 450), ("ch3", 50)]


async def test_an_authorization_is_captured_when_the_transaction_commits(world):
    await world.kill("charging.py")
    await world.start("authorizing.py", world.port)
    (text,) = re.findall(r"--branch payments='(.*?)' --wait ended", (EXAMPLE / "README.md").read_text())
    async with running() as node:
        await node.register("payments", f"http://127.0.0.1:{world.port}", batch=True)
        branch = {"participant": "payments", "payload": json.loads(text)}
        reply = await node.call("POST", "/v1/transactions", {"branches": [branch], "wait": "ended"})
        assert reply.json["state"] == "committed"
        async with node.session.get(f"{world.payments}/charges") as response:
            assert [(each["cents"], each["capture"]) for each in await response.json()] == [(450, True)]


# ------------------------------------------------------------ a service that forgets keys, and keeps its errors


ORDER = b'{"account":"ann","cents":450}'


class Strict(World):
    """The participant, a payment service that does what such services' documents say, and a coordinator's messages."""

    def __init__(self, folder, payments, port):
        super().__init__(folder, payments, port)
        # By default, a participant answers `Pending` after one second, which a slow disk can take up by itself.
        program = folder / "authorizing.py"
        code, call = program.read_text(), f"port={port})"
        assert code.count(call) == 1
        patient = code.replace(call, f"port={port}, settings=ServerSettings(answer_within_s=60))")
        program.write_text(f"from outlast.participants.settings import ServerSettings\n{patient}")

    async def restart(self):
        if self.processes:
            await self.kill("authorizing.py")
        await self.start("authorizing.py", self.port)

    async def send(self, call, number=1, **more):
        more = {"payload": ORDER} | more if call in (Do, Prepare) else more
        message = call(gid=f"shop-1-{number}", branch="money", **more)
        url, body = f"http://127.0.0.1:{self.port}/{call_of(message)}", request_to_wire(message, Stamp(epoch=1))
        async with self.session.post(url, data=json_plain(body), headers={"Content-Type": JSON_TYPE}) as response:
            return message, response.status, await response.json()

    async def ask(self, *words, **more):
        return answer_from_wire(*await self.send(*words, **more))

    async def told(self, *words, **more):
        """The answer, once there is one."""

        async def look():
            answer = await self.ask(*words, **more)
            return None if isinstance(answer, Pending) else answer

        return await eventually(look, "it is answered", within_s=60, pause_s=0.1)


@pytest.fixture
async def strict(tmp_path):
    service = Payments()
    runner = await service.start()
    world = Strict(tmp_path, service.url, free_ports(1)[0])
    world.service = service
    try:
        async with aiohttp.ClientSession() as world.session:
            await world.restart()
            yield world
    finally:
        await world.end()
        await runner.cleanup()


async def test_a_charge_with_a_lost_response_is_found_after_its_key_expires(strict):
    strict.service.faults = ["lost", "lost"]
    assert isinstance(await strict.ask(Do, 1), Pending)
    assert isinstance(await strict.ask(Do, 2), Pending)
    strict.service.now_s += 30 * DAY_S
    done = await strict.told(Do, 1)
    assert json.loads(done.result)["id"] == "ch1"
    await strict.restart()
    assert await strict.ask(Do, 1) == done
    assert isinstance(await strict.ask(Undo, 2), Acked)
    assert strict.service.shown() == [("ch1", 450, "captured"), ("ch2", 450, "refunded")]
    for _ in range(2):
        assert isinstance(await strict.ask(Undo, 1), Acked)
    assert strict.service.shown()[0] == ("ch1", 450, "refunded")


@pytest.mark.parametrize(("begin", "end"), [(Do, Undo), (Prepare, Abort)], ids=["saga", "reservation"])
async def test_another_customers_charge_is_not_used_if_the_service_ignores_the_filter(strict, begin, end):
    other = await strict.told(Do, 1)
    strict.service.canned = {"GET /charges": (200, [json.loads(other.result)]), "POST /charges": (500, {})}
    for call in (begin, begin, end):
        _, status, _ = await strict.send(call, 2)
        assert status == 503
    assert strict.service.shown() == [("ch1", 450, "captured")]


async def test_a_compensation_also_refunds_a_duplicate_charge(strict):
    await strict.told(Do)
    strict.service.charges.append(strict.service.charges[0] | {"id": "ch2"})
    assert isinstance(await strict.told(Undo), Acked)
    assert strict.service.shown() == [("ch1", 450, "refunded"), ("ch2", 450, "refunded")]


async def test_a_participant_without_a_lookup_charges_twice(strict):
    """The known-bad variant of the page's example: it relies on the key alone."""
    code = strict.folder / "charging.py"
    code.write_text(code.read_text().replace("def find_done", "def find_nothing"))
    await strict.restart()
    strict.service.faults = ["lost"]
    assert isinstance(await strict.ask(Do), Pending)
    strict.service.now_s += 30 * DAY_S
    assert isinstance(await strict.told(Do), Done)
    assert strict.service.shown() == [("ch1", 450, "captured"), ("ch2", 450, "captured")]


@pytest.mark.parametrize(("kind", "end", "answer"), [("step", Undo, Acked), ("pivot", Halt, Refused)])
async def test_a_stored_error_does_not_block_a_saga(strict, kind, end, answer):
    await strict.told(Abort, 9)  # nothing is left of the time before the participant began
    strict.service.faults = ["error"]
    for _ in range(2):
        assert isinstance(await strict.ask(Do, kind=kind), Pending)
    assert (await strict.ask(end)).reason.startswith("unsettled: ")
    assert isinstance(await strict.told(end), answer)
    assert isinstance(await strict.ask(Do, kind=kind), Refused)
    assert strict.service.shown() == []


@pytest.mark.parametrize(
    ("begin", "end", "left"), [(Do, Undo, "refunded"), (Prepare, Abort, "voided")], ids=["saga", "reservation"]
)
async def test_work_that_finishes_after_its_caller_died_is_compensated(strict, begin, end, left):
    strict.service.faults = ["slow"]
    asked = asyncio.ensure_future(strict.ask(begin))
    await eventually(lambda: strict.service.under_way, "the service is at work")
    await strict.restart()
    with pytest.raises(aiohttp.ClientError):
        await asked
    waits = await strict.ask(end)
    assert isinstance(waits, Pending)
    assert waits.reason.startswith("unsettled: ")
    strict.service.slow.set()
    assert isinstance(await strict.told(end), Acked)
    assert strict.service.shown() == [("ch1", 450, left)]


async def test_an_amount_is_authorized_and_captured_or_voided(strict):
    strict.service.faults = ["lost"]
    assert isinstance(await strict.ask(Prepare, 1), Refused)
    for number, end in ((2, Commit), (3, Abort)):
        assert isinstance(await strict.ask(Prepare, number), Prepared)
        await strict.restart()
        strict.service.now_s += 30 * DAY_S
        for _ in range(2):
            assert isinstance(await strict.told(end, number), Acked)
    assert [state for _, _, state in strict.service.shown()] == ["voided", "captured", "voided"]
    refused = await strict.ask(Prepare, 4, payload=b'{"account":"ann","cents":10001}')
    assert refused == Refused(gid="shop-1-4", branch="money", reason="declined")
    # A conflict proves a capture only if the service shows the charge as captured.
    assert isinstance(await strict.ask(Prepare, 5), Prepared)
    strict.service.charges[-1]["state"] = "expired"
    assert (await strict.ask(Commit, 5)).reason == "not_captured: ch4 is expired"
    strict.service.charges[-1]["state"] = "captured"
    assert isinstance(await strict.ask(Commit, 5), Acked)


# ------------------------------------------------------------ responses that only look like a success


async def test_an_unexpected_response_does_not_count_as_a_charge(strict):
    charge = {"id": "ch9", "state": "captured"}
    responses = [(301, "/elsewhere"), (202, charge), (200, charge | {"state": "pending"}), (200, []), (200, {})]
    for number, response in enumerate(responses, 1):
        strict.service.canned = {"POST /charges": response, "GET /elsewhere": (200, charge)}
        assert isinstance(await strict.ask(Do, number), Pending), response
    strict.service.canned = {"GET /charges": (302, "/elsewhere"), "GET /elsewhere": (200, [charge])}
    assert isinstance(await strict.ask(Do, 1), Pending)
    strict.service.canned = {}
    assert isinstance(await strict.told(Do, 1), Done)
    assert strict.service.shown() == [("ch1", 450, "captured")]


@pytest.mark.parametrize(
    ("begin", "end", "route", "left"),
    [
        (Do, Undo, "DELETE /charges/ch1", "refunded"),
        (Prepare, Abort, "DELETE /charges/ch1", "voided"),
        (Prepare, Commit, "POST /charges/ch1/capture", "captured"),
    ],
    ids=["refund", "void", "capture"],
)
async def test_a_refund_void_or_capture_is_retried_until_it_has_taken_effect(strict, begin, end, route, left):
    assert isinstance(await strict.told(begin), Done | Prepared)
    for response in [(302, "/login"), (202, {}), (200, {"state": "pending"}), (409, {"error": "locked"})]:
        strict.service.canned = {route: response, "GET /login": (200, "Sign in"), "DELETE /login": (200, "Sign in")}
        _, status, _ = await strict.send(end)
        assert status == 503, response
    strict.service.canned = {}
    assert isinstance(await strict.told(end), Acked)
    assert strict.service.shown() == [("ch1", 450, left)]


@pytest.mark.parametrize(("state", "answer"), [("captured", Done), ("failed", Refused)])
async def test_a_pending_charge_decides_a_pivot_only_when_it_has_settled(strict, state, answer):
    strict.service.faults = ["pending"]
    for _ in range(2):
        assert isinstance(await strict.ask(Do, kind="pivot"), Pending)
    assert (await strict.ask(Halt)).reason == "operation_failed"  # not `unsettled`, which would end after a while
    strict.service.charges[0]["state"] = state
    assert isinstance(await strict.told(Halt), answer)


async def test_a_failed_charge_with_status_200_is_refused(strict):
    strict.service.canned = {"POST /charges": (200, {"id": "ch1", "state": "failed"})}
    answer = await strict.ask(Do, kind="pivot")
    assert (type(answer), answer.reason) == (Refused, "declined")


async def test_a_long_decimal_reaches_the_service_unrounded(strict):
    assert isinstance(await strict.told(Do, payload=b'{"cents":450,"rate":0.123456789012345678}'), Done)
    assert '"rate":0.123456789012345678' in strict.service.bodies[0]
