"""Tests that a starting process is waited for as long as it makes progress."""

import asyncio
import socket
import time
from pathlib import Path

import pytest

from outlast.cluster.http_client import Caller
from outlast.cluster.local import starting
from outlast.cluster.local.ports import free_ports
from outlast.cluster.local.process import Identity, Process, ProcessTrouble, Program
from outlast.cluster.local.starting import listening
from outlast.cluster.replication.clock import SystemClock
from outlast.cluster.replication.memory_log import MemoryLog
from outlast.coordinator.node import Node
from tests.support.nodes import configs
from tests.support.participants import ScriptedParticipant

SERVES = "import http.server as http; http.test(http.SimpleHTTPRequestHandler, port={port}, bind='127.0.0.1')"
WORKS = "import time\nwhile time.process_time() < {work_s}: pass"


@pytest.fixture(autouse=True)
def short(monkeypatch: pytest.MonkeyPatch) -> None:
    """To do nothing for as long as it takes to start Python is too long."""
    monkeypatch.setattr(starting, "IDLE_S", 1.0)
    monkeypatch.setattr(starting, "TELL_S", 0.5)
    monkeypatch.setattr("os.getloadavg", lambda: (20.4, 1.0, 1.0))
    monkeypatch.setattr("os.cpu_count", lambda: 2)


async def start(tmp_path: Path, *lines: str, port: int = 0) -> None:
    """Runs `lines` of Python as n1, and waits for it."""
    port = port or free_ports(1)[0]
    code = "\n".join(lines).format(port=port, work_s=3 * starting.IDLE_S)
    # `timeit` is a module that runs what it is given.
    program = Program(module="timeit", arguments=("-n1", "-r1", code), log=tmp_path / "log.txt")
    process = Process("n1", program, owner=None)
    process.spawn()
    try:
        await listening({process: f"http://127.0.0.1:{port}/healthz"})
    finally:
        await process.kill()


@pytest.mark.slow
async def test_a_busy_process_is_waited_for_with_one_progress_message(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    began_s = time.monotonic()
    await start(tmp_path, WORKS, SERVES)
    assert time.monotonic() - began_s > 2 * starting.IDLE_S
    assert capsys.readouterr().err == "this machine is busy (load 20): n1 is still starting\n"


@pytest.mark.slow
async def test_an_idle_process_is_reported_as_hung(tmp_path: Path) -> None:
    with pytest.raises(ProcessTrouble, match=r"n1 is not listening, and has been idle for 1 s; .*log\.txt"):
        await start(tmp_path, "import time; time.sleep(1000)")


@pytest.mark.slow
async def test_a_busy_process_that_never_listens_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(starting, "LONGEST_S", 2.0)
    with pytest.raises(ProcessTrouble, match="n1 is busy, but is still not listening after 2 s"):
        await start(tmp_path, "while True: pass")


async def test_another_server_on_the_port_is_not_mistaken_for_the_process(
    tmp_path: Path, scripted: ScriptedParticipant
) -> None:
    """Two that are started at the same moment both find the port free."""
    with pytest.raises(ProcessTrouble, match=r"n1 exited during startup: .*in use"):
        await start(tmp_path, SERVES, port=scripted.port)
    assert scripted.heard


async def test_the_same_port_on_another_address_is_not_a_conflict(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.2", 0)) as other:
        await start(tmp_path, SERVES, port=other.getsockname()[1])


async def test_an_early_exit_is_reported_with_its_reason(tmp_path: Path) -> None:
    with pytest.raises(ProcessTrouble, match="n1 exited during startup: SystemExit: no room"):
        await start(tmp_path, "raise SystemExit('no room')")


async def test_a_node_that_is_still_reading_its_log_has_not_started(tmp_path: Path) -> None:
    """It may yet reject the log, so `outlast start` must not report success."""
    reading, read = asyncio.Event(), asyncio.Event()

    class SlowLog(MemoryLog):
        async def start(self, machine, on_leadership):
            reading.set()
            await read.wait()
            await super().start(machine, on_leadership)

    config = configs()[0]
    node = Node(config, SlowLog(config.node), SystemClock())
    process = Process("n1", Program(module="unused", arguments=(), log=tmp_path / "log.txt"), owner=None)
    process.adopt(Identity.mine())
    url = f"{config.me.url}/healthz"
    watch = starting._Start(process, url)
    node_start = asyncio.create_task(node.start())
    try:
        await reading.wait()
        async with Caller() as caller:
            assert (await caller.once("GET", url, within_s=30)).status == 200
            assert not await watch.listens(caller)
        read.set()
        await listening({process: url})
    finally:
        read.set()
        await node_start
        await node.stop()
