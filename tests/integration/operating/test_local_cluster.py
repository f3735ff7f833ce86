"""Tests starting and stopping a local cluster of real processes, without orphans or harm to other processes."""

import asyncio
import contextlib
import errno
import json
import os
import re
import shlex
import shutil
import signal
import socket
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO

import pytest

from outlast.cluster.commands.local import interruptible
from outlast.cluster.local.cluster import AlreadyRunning, LocalCluster, NotRunning, ProcessTrouble, Service, register
from outlast.cluster.local.layout import read_layout, read_running
from outlast.cluster.local.ports import free_ports
from outlast.cluster.local.process import Identity
from outlast.coordinator.config import split_address
from outlast.participants.shop.audit import audit
from tests.support.reader import Reader
from tests.support.waiting import eventually, wait_until
from tests.support.world import UNHURRIED

pytestmark = [pytest.mark.tools, pytest.mark.processes]

OUTLAST = [sys.executable, "-P", "-m", "outlast.cluster.cli"]


def outlast(*words: object, status: int = 0) -> subprocess.CompletedProcess[str]:
    done = subprocess.run([*OUTLAST, *map(str, words)], check=False, capture_output=True, text=True, timeout=60)
    assert done.returncode == status, done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    return done


def identities(data: Path) -> list[Identity]:
    running = read_running(data)
    assert running is not None
    return [row.identity for row in (*running.nodes, *running.services) if row.identity is not None]


class Up:
    """`outlast up` in the foreground, in a process of its own."""

    def __init__(self, data: Path, *words: str) -> None:
        self.data = data
        self.process = subprocess.Popen(
            [*OUTLAST, "up", "--data", str(data), *words],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            process_group=0,
        )

    def wait_for_nodes(self) -> list[Identity]:
        """Until all are started, long before one leads."""
        return wait_until(lambda: (self.data / "cluster.json").exists() and identities(self.data), "nodes")

    def wait_for_leader(self) -> list[Identity]:
        assert self.process.stdout is not None
        line = ""
        while "Ctrl-C" not in line:
            line = self.process.stdout.readline()
            assert line, f"ended early: {self.process.communicate()[1]}"
        return identities(self.data)

    def ends(self) -> tuple[int, str]:
        _, stderr = self.process.communicate(timeout=60)
        return self.process.returncode, stderr


@pytest.fixture
def up(tmp_path: Path) -> Iterator[Callable[..., Up]]:
    started: list[Up] = []

    def start(*words: str) -> Up:
        started.append(Up(tmp_path / "c", *words))
        return started[-1]

    yield start
    for one in started:
        if one.process.poll() is None:
            one.process.kill()
        one.process.communicate()


def gone(processes: list[Identity]) -> None:
    assert processes
    wait_until(lambda: not any(process.alive for process in processes), "processes ended")


# ------------------------------------------------------------------------------------------------ as a library


async def test_a_cluster_survives_a_leader_kill_and_the_node_rejoins(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path / "c") as cluster:
        assert cluster.nodes == cluster.running == ("n1", "n2", "n3")
        processes = identities(cluster.data)
        before = await cluster.wait_for_leader()
        assert await cluster.kill_leader() == before.node
        assert before.node not in cluster.running
        after = await cluster.wait_for_leader(besides=before.node, newer_than=before.epoch)
        assert after.node != before.node
        with pytest.raises(ProcessTrouble, match="already running"):
            await cluster.start_node(after.node)
        await cluster.start_node(before.node)
        assert cluster.running == cluster.nodes
        processes += identities(cluster.data)
        status = await eventually(lambda: cluster.status(before.node), "it answers")
        assert status["node"] == before.node
    assert not any(process.alive for process in processes)
    assert identities(cluster.data) == []


async def test_a_paused_node_is_deposed_when_it_was_silent_for_long_enough(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path / "c", settings={"timing": {"election_s": 1.5}}) as cluster:
        before = await cluster.wait_for_leader()
        paused_s = time.monotonic()
        assert cluster.pause(before.node)
        assert cluster.process(before.node).alive
        after = await cluster.wait_for_leader(newer_than=before.epoch)
        assert time.monotonic() - paused_s > 1.4, "it was heard a heartbeat ago"
        assert after.node != before.node
        assert cluster.resume(before.node)
        assert not cluster.process(before.node).paused


async def test_a_paused_node_can_be_stopped(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path / "c", nodes=1) as cluster:
        cluster.pause("n1")
        await cluster.stop_node("n1")
        assert cluster.running == ()


async def test_the_secret_is_for_the_owner_only(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "c")
    cluster.lay_out()
    for config in read_layout(cluster.data):
        path = cluster.data / config.node / "node.toml"
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        assert len(config.secret) >= 32
    assert len({config.secret for config in read_layout(cluster.data)}) == 1
    other = LocalCluster(tmp_path / "d")
    other.lay_out()
    assert read_layout(other.data)[0].secret != read_layout(cluster.data)[0].secret
    assert other.name != cluster.name


async def test_a_second_start_harms_nothing(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path / "c", nodes=1) as cluster:
        (process,) = identities(cluster.data)
        with pytest.raises(AlreadyRunning, match="already running"):
            await LocalCluster(cluster.data, nodes=1, detached=True).start()
        with pytest.raises(AlreadyRunning):
            async with LocalCluster(cluster.data, nodes=1):
                pytest.fail("there are two of it")
        assert process.alive
        assert identities(cluster.data) == [process]


async def test_a_stale_directory_is_reused_with_its_data(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path / "c", nodes=1) as cluster:
        urls, first = cluster.urls, await cluster.wait_for_leader()
        row = json.loads((cluster.data / "cluster.json").read_text())
        await cluster.kill("n1")
    # As a power cut would leave it; and the pid, meanwhile, is somebody else's.
    row["nodes"][0]["pid"] = os.getpid()
    (cluster.data / "cluster.json").write_text(json.dumps(row))
    async with LocalCluster(cluster.data, nodes=1) as again:
        assert again.urls == urls
        assert (await again.wait_for_leader()).epoch > first.epoch
    # This process was not taken for a node.
    assert Identity.mine().alive


@pytest.mark.parametrize("kind", ["api", "raft"])
async def test_a_port_in_use_is_named(tmp_path: Path, kind: str) -> None:
    cluster = LocalCluster(tmp_path / "c")
    cluster.lay_out()
    address = getattr(read_layout(cluster.data)[1].me, kind)
    port = int(address.rpartition(":")[2])
    complaint = f"port {port}, which n2's .* is in use"
    with socket.create_server(("127.0.0.1", port)), pytest.raises(ProcessTrouble, match=complaint):
        await cluster.start()
    assert cluster.running == ()


async def test_a_port_that_is_taken_at_the_last_moment_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other two have a leader by then."""
    monkeypatch.setattr("outlast.cluster.local.cluster.require_free", lambda *_: None)
    cluster = LocalCluster(tmp_path / "c")
    cluster.lay_out()
    host, port = split_address(cluster.configs[2].me.raft, "raft")
    with socket.create_server((host, port)), pytest.raises(ProcessTrouble, match=f"n3 .*cannot listen on .*:{port}"):
        async with cluster:
            pytest.fail("it started")
    assert cluster.running == ()


def test_a_full_disk_leaves_no_partial_layout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    written = os.fdopen

    def fills_up(handle: int, mode: str) -> IO[str]:
        file = written(handle, mode)
        if "n2" in os.readlink(f"/proc/self/fd/{handle}"):
            file.close()
            raise OSError(errno.ENOSPC, "No space left on device")
        return file

    monkeypatch.setattr("outlast.cluster.local.layout.os.fdopen", fills_up)
    with pytest.raises(ProcessTrouble, match=r"n2/node\.toml cannot be written: No space left"):
        LocalCluster(tmp_path / "c").lay_out()
    monkeypatch.undo()
    assert [path.name for path in (tmp_path / "c" / "n2").iterdir()] == []
    LocalCluster(tmp_path / "c").lay_out()


async def test_the_size_ports_and_name_of_an_existing_cluster_cannot_change(tmp_path: Path) -> None:
    LocalCluster(tmp_path / "c", nodes=1).lay_out()
    for other, complaint in (
        (LocalCluster(tmp_path / "c", nodes=3), "a cluster of 1 node, not 3"),
        (LocalCluster(tmp_path / "c", nodes=1, port=free_ports(1)[0]), "which cannot be changed"),
        (LocalCluster(tmp_path / "c", nodes=1, name="other"), "holds the cluster local-"),
    ):
        with pytest.raises(ProcessTrouble, match=complaint):
            other.lay_out()
    with pytest.raises(NotRunning, match="outlast up"):
        LocalCluster.open(tmp_path / "nowhere")


async def test_a_node_that_ends_at_once_is_reported(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "c", nodes=1)
    cluster.lay_out()
    (cluster.data / "n1" / "data").write_text("in the way")
    with pytest.raises(ProcessTrouble, match=r"n1 exited during startup: .*log\.txt"):
        async with cluster:
            pytest.fail("it started")
    assert cluster.running == ()


async def test_a_cancelled_start_leaves_no_process(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "c")

    async def enter() -> None:
        async with cluster:
            pytest.fail("it was not cut short")

    task = asyncio.create_task(enter())
    async with asyncio.timeout(30):
        while not (cluster.data / "cluster.json").exists():  # noqa: ASYNC110  # another process would look so too
            await asyncio.sleep(0.001)
    processes = identities(cluster.data)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert len(processes) == 3
    assert not any(process.alive for process in processes)


async def test_a_service_can_be_killed_and_restarted_like_a_node(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    service = Service(
        "echo",
        module="outlast.participants",
        arguments=["null", "--port", str(port)],
        url=f"http://127.0.0.1:{port}",
        folder=tmp_path / "echo",
    )
    await service.start()
    assert service.pause()
    assert service.resume()
    assert await service.kill()
    assert not await service.kill()
    await service.start()
    async with LocalCluster(tmp_path / "c", nodes=1) as cluster:
        await register(cluster.urls, service.name, service.url)
    assert await service.stop()
    with socket.create_server(("127.0.0.1", port)), pytest.raises(ProcessTrouble, match=f"port {port}, which echo"):
        await service.start()


# ------------------------------------------------------------------------------------------------ as a command


def test_up_detached_kill_start_down(tmp_path: Path) -> None:
    data = tmp_path / "c"
    LocalCluster(data, settings=UNHURRIED).lay_out()  # the first leader must outlast several commands
    document = json.loads(outlast("up", "--data", data, "--detach", "--json").stdout)
    processes = identities(data)
    try:
        assert [node["pid"] for node in document["nodes"]] == [process.pid for process in processes]
        assert all(process.alive for process in processes)
        assert "already running" in outlast("up", "--data", data, status=1).stderr
        assert all(process.alive for process in processes)
        leader = document["leader"]
        assert outlast("status", "--wait", 30, "--data", data).stdout.startswith(
            f"cluster {document['cluster']}, {leader} leads"
        )
        assert leader in outlast("kill", "leader", "--data", data).stdout
        assert "not running" in outlast("kill", leader, "--data", data, status=1).stderr
        rows = json.loads((data / "cluster.json").read_text())["nodes"]
        assert [row["id"] for row in rows if row["pid"] is None] == [leader]
        started = json.loads(outlast("start", leader, "--data", data, "--json").stdout)
        assert started["pid"] in [process.pid for process in identities(data)]
        assert "has no node or service n9" in outlast("kill", "n9", "--data", data, status=1).stderr
        processes += identities(data)
    finally:
        outlast("down", "--data", data)
    assert not any(process.alive for process in processes)
    assert outlast("down", "--data", data).stdout == "nothing was running\n"
    assert "no node is running" in outlast("status", "--data", data, status=1).stderr


def test_up_says_that_the_data_is_missing_instead_of_suggesting_a_transaction(tmp_path: Path) -> None:
    data = tmp_path / "c"

    def output_of_up() -> str:
        try:
            done = outlast("up", "--nodes", 1, "--detach", "--data", data)
            return done.stdout + done.stderr
        finally:
            outlast("down", "--data", data)

    for output in (output_of_up(), output_of_up()):
        assert "Try it" in output
        assert "warning" not in output

    (data / "n1" / "data").rename(tmp_path / "lost")
    output = output_of_up()
    assert "none of its nodes has any data" in output
    assert "Try it" not in output

    (data / "n1" / "data").rename(tmp_path / "empty")
    config = data / "n1" / "node.toml"
    config.write_text("generation = 2\n" + config.read_text())
    assert "until you run `outlast restore FILE`" in output_of_up()


def test_a_closed_output_pipe_leaves_the_cluster_running(tmp_path: Path) -> None:
    """`outlast up --detach | head -1`."""
    data = tmp_path / "c"
    command = [*OUTLAST, "up", "--nodes", "1", "--detach", "--data", str(data)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as starting:
        assert starting.stdout is not None
        assert starting.stderr is not None
        assert starting.stdout.readline()
        starting.stdout.close()
        # That the machine is busy is no complaint.
        complaints = [line for line in starting.stderr if b"still starting" not in line]
    try:
        assert complaints == []
        assert "leads" in outlast("status", "--wait", 30, "--data", data).stdout
    finally:
        outlast("down", "--data", data)


@pytest.mark.parametrize("output", [">/dev/full", "<&- >&- 2>&-"])
def test_a_command_does_its_work_when_its_output_cannot_be_written(tmp_path: Path, output: str) -> None:
    data = tmp_path / "c"

    def told(*words: str) -> int:
        command = f"{shlex.join([*OUTLAST, *words, '--data', str(data)])} {output}"
        return subprocess.run(command, shell=True, stderr=subprocess.DEVNULL, check=False).returncode

    try:
        assert told("up", "--nodes", "1", "--detach") == 0
        assert "leads" in outlast("status", "--wait", 30, "--data", data).stdout
        assert told("status") == int("full" in output), "to show is all its work"
        assert told("down") == 0
        assert "no node is running" in outlast("status", "--data", data, status=1).stderr
    finally:
        outlast("down", "--data", data)


def test_servers_keep_running_when_their_output_is_not_read(tmp_path: Path) -> None:
    """A program may start them, read the first line, and close the pipe."""
    data = tmp_path / "c"
    port, _, own = free_ports(3)
    commands = {
        "starting 1 node": ["up", "--nodes", "1", "--port", str(port), "--data", str(data)],
        "listening on": ["participant", "null", "--name", "echo", "--port", str(own)],
    }
    commands["listening on"] += ["--register", f"http://127.0.0.1:{port}"]
    with contextlib.ExitStack() as stack:
        for first, command in commands.items():
            running = stack.enter_context(
                subprocess.Popen([*OUTLAST, *command], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
            )
            stack.callback(running.terminate)
            assert running.stdout is not None
            assert running.stderr is not None
            assert first in running.stdout.readline()
            running.stdout.close()
            running.stderr.close()
        asked = [*OUTLAST, "tx", "submit", "--data", str(data), "--branch", "echo=1"]
        wait_until(
            lambda: subprocess.run(asked, capture_output=True, check=False).returncode == 0, "both serve", within_s=90
        )


def test_a_participant_that_starts_first_waits_for_the_cluster(tmp_path: Path) -> None:
    """After a reboot all start at once."""
    data = tmp_path / "c"
    port, _, own = free_ports(3)
    command = [*OUTLAST, "participant", "null", "--name", "echo", "--port", str(own)]
    with subprocess.Popen(
        [*command, "--register", f"http://127.0.0.1:{port}"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as early:
        assert early.stdout is not None
        assert early.stderr is not None
        try:
            assert "waiting for the cluster" in early.stderr.readline()
            outlast("up", "--nodes", "1", "--port", port, "--detach", "--data", data)
            assert "listening" in early.stdout.readline()
            assert early.stdout.readline() == "registered as echo\n"
            outlast("tx", "submit", "--data", data, "--branch", "echo=1")
            command[command.index(str(own))] = str(free_ports(1)[0])
            with subprocess.Popen(
                [*command, "--register", f"http://127.0.0.1:{port}"], stderr=subprocess.PIPE, text=True
            ) as other:
                assert other.stderr is not None
                said = f"echo was previously registered at http://127.0.0.1:{own}, where a server still responds"
                assert said in other.stderr.readline()
                other.terminate()
        finally:
            early.terminate()
            outlast("down", "--data", data)
        assert early.wait(30) == 0


def test_a_participant_waiting_for_the_cluster_can_be_stopped(tmp_path: Path) -> None:
    port, own = free_ports(2)
    command = [*OUTLAST, "participant", "null", "--name", "echo", "--port", str(own)]
    with subprocess.Popen(
        [*command, "--register", f"http://127.0.0.1:{port}"], stderr=subprocess.PIPE, text=True
    ) as early:
        assert early.stderr is not None
        assert "waiting for the cluster" in early.stderr.readline()
        early.terminate()
        assert early.wait(30) == 0
        assert "Traceback" not in early.stderr.read()


KILLS_N3_WHILE_THE_SHOP_STARTS = """
import sys
from outlast.cluster.cli import main
from outlast.cluster.commands import local

async def kill_and_start(cluster, *arguments, start_shop=local._start_shop, **options):
    await cluster.process("n3").kill()
    await start_shop(cluster, *arguments, **options)

local._start_shop = kill_and_start
sys.exit(main(sys.argv[1:]))
"""


def test_a_detached_start_reports_a_node_that_has_died_meanwhile(tmp_path):
    data = tmp_path / "c"
    command = [sys.executable, "-P", "-c", KILLS_N3_WHILE_THE_SHOP_STARTS, "up", "--shop", "--detach", "--data", data]
    try:
        done = subprocess.run(command, check=True, capture_output=True, text=True, timeout=180)
        assert re.search(r"n3 +http://\S+ +not running", done.stdout)
        assert re.findall(r"(\w+) has exited; restart it", done.stderr) == ["n3"]

        outlast("down", "--data", data)
        assert "has exited" not in outlast("up", "--detach", "--data", data).stderr, "the shop was not started"
    finally:
        outlast("down", "--data", data)


def test_the_example_that_up_prints_works(tmp_path: Path) -> None:
    data = tmp_path / "a shop"
    printed = outlast("up", "--data", data, "--shop", "--detach").stdout
    try:
        example = printed[printed.index("  outlast tx submit") : printed.index("  outlast kill leader")]
        environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        for example_or_rest in (example, printed[printed.index("  outlast kill leader") :]):
            done = subprocess.run(
                example_or_rest, check=False, shell=True, env=environment, capture_output=True, text=True, timeout=60
            )
            assert done.returncode == 0, done.stderr
        report = audit(data / "shop")
        assert report.ok
        assert report.orders == 1
    finally:
        outlast("down", "--data", data)


def test_the_example_without_a_shop_works_too(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        printed = reader.run("outlast up --detach --nodes 1")
        first, said, rest = re.split(
            r"^and, once it prints `(.*)`:\n", printed.partition("Try it:\n")[2], flags=re.MULTILINE
        )
        reader.run(first.strip())
        reader.wait_for(said)
        ran = [reader.run(command) for command in rest.splitlines() if "kill leader" not in command]
        assert "committ" in ran[0]
        assert len(ran) == 2


def test_status_fails_without_a_majority(tmp_path: Path) -> None:
    data = tmp_path / "c"
    outlast("up", "--data", data, "--detach")
    try:
        urls = {
            node["id"]: node["url"] for node in json.loads(outlast("status", "--json", "--data", data).stdout)["nodes"]
        }
        # The second time the other two still have to elect one.
        first, last = (json.loads(outlast("kill", "leader", "--json", "--data", data).stdout)["id"] for _ in range(2))
        assert "2 of 3 nodes are needed" in outlast("status", "--data", data, status=1).stderr
        (survivor,) = {"n1", "n2", "n3"} - {first, last}
        remote = outlast("status", "--url", urls[survivor], status=1).stderr
        assert f"{survivor} has no leader, and cannot reach {', '.join(sorted((first, last)))}" in remote
        # It returns although there is no majority until it has joined.
        outlast("start", last, "--data", data)
    finally:
        outlast("down", "--data", data)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_ctrl_c_stops_everything(up: Callable[..., Up], number: signal.Signals) -> None:
    one = up("--nodes", "1")
    processes = one.wait_for_leader()
    os.kill(one.process.pid, number)
    assert one.ends()[0] == 0
    assert not any(process.alive for process in processes)


def test_a_second_ctrl_c_is_answered_with_kill(up: Callable[..., Up]) -> None:
    one = up()
    processes = one.wait_for_leader()
    assert one.process.stderr is not None
    one.process.send_signal(signal.SIGINT)
    while "stopping" not in (line := one.process.stderr.readline()):
        assert line
    one.process.send_signal(signal.SIGINT)
    assert one.ends()[0] in (0, 130)
    assert not any(process.alive for process in processes)


def test_ctrl_c_during_the_start_stops_everything(up: Callable[..., Up], tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "c")
    cluster.lay_out()
    for config in cluster.configs:
        # Each has a secret of its own, so that nobody is ever elected, and the start does not end.
        toml = cluster.data / config.node / "node.toml"
        toml.write_text(toml.read_text().replace(config.secret, config.secret + config.node))
    one = up()
    processes = one.wait_for_nodes()
    one.process.send_signal(signal.SIGINT)
    status, stderr = one.ends()
    assert status == 130
    assert "interrupted" in stderr
    assert len(processes) == 3
    assert not any(process.alive for process in processes)


def test_no_orphans_when_the_command_itself_is_killed(up: Callable[..., Up]) -> None:
    one = up()
    processes = one.wait_for_leader()
    # One that is paused, and one that was started by another command, are no exceptions.
    outlast("kill", "n1", "--data", one.data)
    outlast("start", "n1", "--data", one.data)
    processes += identities(one.data)
    processes[1].signal(signal.SIGSTOP)
    wait_until(lambda: processes[1].paused, "it stands still")
    one.process.kill()
    gone(processes)
    # And the folder is free at once.
    outlast("up", "--data", one.data, "--detach")
    outlast("down", "--data", one.data)


def test_up_keeps_the_file_current_and_ends_with_down(up: Callable[..., Up]) -> None:
    one = up()
    processes = one.wait_for_leader()
    processes[2].signal(signal.SIGKILL)
    wait_until(lambda: len(identities(one.data)) == 2, "the death is noted")
    outlast("start", "n3", "--data", one.data)
    processes += identities(one.data)
    outlast("down", "--data", one.data)
    status, stderr = one.ends()
    assert status == 0
    assert "n3 has exited" in stderr
    assert "outlast down" in stderr
    assert not any(process.alive for process in processes)


async def test_recording_an_exit_late_keeps_the_down_flag(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path / "c", nodes=1) as cluster:
        await LocalCluster.open(cluster.data).stop()
        await cluster._note()  # as after a look at the file that came before that
        running = await cluster.note_deaths()
        assert running is not None
        assert running.down


def test_a_copied_directory_leaves_the_original_alone(tmp_path):
    original, copy = tmp_path / "original", tmp_path / "copy"
    try:
        outlast("up", "--data", original, "--nodes", 1, "--shop", "--detach")
        shutil.copytree(original, copy)
        assert f"is a copy of {original}" in outlast("tx", "list", "--data", copy).stderr
        outlast("kill", "n1", "--data", original)
        for words in (["down"], ["up", "--detach"]):
            assert f"is a copy of {original}" in outlast(*words, "--data", copy, status=1).stderr
        assert [each.alive for each in identities(original)] == [True] * 3
    finally:
        outlast("down", "--data", original / ".." / "original")
    assert str(copy / "shop") in LocalCluster.open(copy).services["inventory"].program.arguments
    moved = original.rename(tmp_path / "moved")
    assert str(moved / "shop") in LocalCluster.open(moved).services["inventory"].program.arguments


def test_a_port_that_is_in_use_is_not_recorded(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as other:
        assert "is in use" in outlast("up", "--data", tmp_path, "--port", other.getsockname()[1], status=1).stderr
    assert read_layout(tmp_path) == ()


@pytest.mark.parametrize("has_nohup", [True, False])
def test_sighup_interrupts_a_command_unless_it_runs_under_nohup(has_nohup):
    async def work():
        return signal.getsignal(signal.SIGHUP) == signal.SIG_IGN

    previous = signal.signal(signal.SIGHUP, signal.SIG_IGN if has_nohup else signal.SIG_DFL)
    try:
        assert interruptible(work) is has_nohup
    finally:
        signal.signal(signal.SIGHUP, previous)
