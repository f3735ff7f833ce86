"""Tests how `outlast recover` reads, chooses and saves surviving data, and keeps generations apart."""

import asyncio
import os
from dataclasses import replace
from pathlib import Path

import pytest

from outlast.cluster.cli import main
from outlast.cluster.commands.backup import _cutoff
from outlast.cluster.commands.lost_majority import (
    Remains,
    backup_name,
    choose,
    examine,
    note_generation,
    save_backup,
    set_aside,
)
from outlast.cluster.commands.recover import _intact_majority
from outlast.cluster.local.ports import free_ports
from outlast.cluster.local.process import ProcessTrouble
from outlast.cluster.replication.clock import SystemClock
from outlast.cluster.replication.log import CannotStart, Leadership
from outlast.cluster.replication.network.transport import SocketTransport
from outlast.cluster.replication.offline import Offline
from outlast.cluster.replication.raft.raft_journal import file_journal
from outlast.cluster.replication.raft.raft_log import RaftLog
from outlast.coordinator.config import NodeConfig, split_address
from outlast.coordinator.ledger.backup_file import CopyReader
from outlast.coordinator.ledger.ledger import Ledger
from outlast.coordinator.ledger.log_time import LogTime
from outlast.coordinator.node import Node
from outlast.coordinator.restore.generation import claim, identity
from tests.support.nodes import configs
from tests.support.waiting import eventually

TOML = """cluster = "test"
node = "n1"
data = "data"
secret = "0123456789abcdef"

[[nodes]]
id = "n1"
api = "127.0.0.1:7001"
raft = "127.0.0.1:7101"

[[nodes]]
id = "n2"
api = "127.0.0.1:7002"
raft = "127.0.0.1:7102"

[[nodes]]
id = "n3"
api = "127.0.0.1:7003"
raft = "127.0.0.1:7103"
"""


def real_log(config: NodeConfig) -> RaftLog:
    transport = SocketTransport(
        node=config.node,
        addresses={peer.id: split_address(peer.raft, "raft") for peer in config.nodes},
        cluster=identity(config),
        secret=config.secret.encode(),
    )
    peers = [peer.id for peer in config.nodes if peer.id != config.node]
    return RaftLog(
        node=config.node, peers=peers, transport=transport, journal=file_journal(config.data / "log"), understands=2
    )


@pytest.fixture
async def folders(tmp_path: Path) -> list[NodeConfig]:
    """Three nodes that have registered ten participants, and are stopped."""
    found = [replace(config, data=tmp_path / config.node) for config in configs(("n1", "n2", "n3"))]
    nodes = [Node(config, real_log(config), SystemClock()) for config in found]
    for node in nodes:
        await node.start()
    await eventually(lambda: any(node.driver.leading for node in nodes))
    (leader,) = (node for node in nodes if node.driver.leading)
    for number in range(10):
        await leader.requests.register(f"p{number}", f"http://127.0.0.1:{number + 1}", batch=False)
    await eventually(lambda: all(len(node.ledger.participants) == 10 for node in nodes))
    for node in nodes:
        await node.stop()
    return found


async def test_committed_entries_are_read_without_changing_the_directory(
    folders: list[NodeConfig], tmp_path: Path
) -> None:
    remains = [await asyncio.to_thread(examine, config) for config in folders]
    for each in remains:
        assert each.ledger is not None
        assert each.log is not None
        assert each.log.committed <= each.log.last
        assert len(each.ledger.participants) == 10, "a graceful stop leaves a mark of all that is committed"
        assert each.log.voter
    assert "transactions, 0 undecided" in remains[0].describe()
    with pytest.raises(ProcessTrouble, match="3 of 3 nodes have their logs, which is a majority"):
        choose(remains, 3)
    lost = Remains(config=folders[1], trouble="gone")
    assert choose([remains[0], lost, lost], 3) is remains[0]
    file = backup_name(tmp_path, 0)
    header = save_backup(remains[0], file, now_ms=5)
    assert not header.certain
    assert "the data in it ends earlier" in _cutoff(header)
    assert _cutoff(replace(header, certain=True)).startswith("the backup was taken at 1970-")
    reader = CopyReader()
    copy = Ledger("test")
    copy.restore(reader.feed(file.read_bytes()))()
    assert reader.end()[0] == header
    assert len(copy.participants) == 10
    with pytest.raises(ProcessTrouble, match="cannot be written"):
        save_backup(remains[0], file, now_ms=5)


async def test_a_node_that_rejoined_empty_is_not_a_recovery_source(tmp_path: Path) -> None:
    config = replace(configs(("n1", "n2", "n3"))[0], data=tmp_path)
    log = real_log(config)
    await log.start(Ledger("test"), lambda _: None)
    await log.stop()
    with pytest.raises(ProcessTrouble, match="nothing to recover from: n1: it started with an empty disk"):
        choose([await asyncio.to_thread(examine, config)], 3)


async def test_a_running_node_is_not_examined(folders: list[NodeConfig]) -> None:
    log = real_log(folders[0])
    await log.start(Ledger("test"), lambda _: None)
    try:
        with pytest.raises(ProcessTrouble, match="n1 is running"):
            await asyncio.to_thread(examine, folders[0])
    finally:
        await log.stop()


async def test_a_damaged_directory_is_treated_as_lost(folders: list[NodeConfig]) -> None:
    for segment in (folders[0].data / "log").glob("*.segment"):
        raw = bytearray(segment.read_bytes())
        raw[20] ^= 255
        segment.write_bytes(raw)
    remains = await asyncio.to_thread(examine, folders[0])
    assert remains.ledger is None
    assert "cannot be read" in str(remains.trouble)
    with pytest.raises(ProcessTrouble, match="there is nothing to recover from"):
        choose([remains], 3)


async def test_an_older_generation_is_not_a_recovery_source(folders: list[NodeConfig]) -> None:
    """Its history may be longer, and what was told since would be lost."""
    old = await asyncio.to_thread(examine, replace(folders[0], generation=2))
    assert "of generation 1" in old.describe()
    assert old.log is not None
    new = replace(old, log=replace(old.log, committed=old.log.committed - 1), generation=2)
    assert choose([old, new], 3) is new
    assert choose([replace(old, config=folders[0])], 3) is not None, "as when recovering was interrupted"


async def test_a_node_that_awaited_a_restore_is_not_a_recovery_source(folders: list[NodeConfig]) -> None:
    """It is no history: of all that it does not know it would be said that it is aborted."""
    (folders[0].data / "generation").write_text("2\n")
    remains = await asyncio.to_thread(examine, replace(folders[0], generation=2))
    assert remains.log is None
    assert "was waiting for a backup to be restored" in remains.describe()
    with pytest.raises(ProcessTrouble, match="there is nothing to recover from"):
        choose([remains], 3)


def test_the_node_with_the_most_committed_entries_is_chosen(tmp_path: Path) -> None:
    found = [
        Remains(
            config=replace(config, data=tmp_path),
            ledger=Ledger("test"),
            log=Offline(committed=committed, last=90, term=1, voter=voter),
        )
        for config, committed, voter in zip(
            configs(("n1", "n2", "n3", "n4", "n5")), (5, 9, 7), (True, True, False), strict=False
        )
    ]
    assert choose(found, 5) is found[1], "one of the three was coming back empty, and made no majority"
    with pytest.raises(ProcessTrouble, match="majority"):
        choose(found, 3)


FIVE = ("n1", "n2", "n3", "n4", "n5")


@pytest.mark.parametrize(
    ("members", "nodes", "is_lost"),
    [
        ((FIVE, FIVE), 3, True),
        ((FIVE[:3], FIVE[:3]), 5, False),
        ((FIVE[:3], ()), 5, False),
        (((), ()), 5, True),
        (((), ()), 3, False),
        ((FIVE[:3], FIVE), 3, True),
    ],
)
def test_the_majority_is_based_on_the_membership_in_the_logs(
    tmp_path: Path, members: tuple[tuple[str, ...], ...], nodes: int, is_lost: bool
) -> None:
    """Somebody has changed the files, and not what was promised."""
    found = [
        Remains(
            config=replace(config, data=tmp_path),
            ledger=Ledger("test"),
            log=Offline(committed=committed, last=90, term=1, voter=True, members=frozenset(listed)),
        )
        for config, committed, listed in zip(configs(FIVE[:nodes]), (5, 9), members, strict=False)
    ]
    if is_lost:
        assert choose(found, nodes) is found[1]
    else:
        with pytest.raises(ProcessTrouble, match="which is a majority"):
            choose(found, nodes)
    assert ("unlike its configuration" in found[0].describe()) == (len(members[0]) not in (0, nodes))


@pytest.mark.parametrize(("left", "is_lost"), [(("n3", "n4", "n5"), True), (("n2", "n3", "n5"), False)])
def test_removed_nodes_do_not_affect_the_majority(tmp_path: Path, left: tuple[str, ...], is_lost: bool) -> None:
    """n5 was stopped before it had heard of the last change."""
    logs = dict.fromkeys(
        FIVE, Offline(committed=9, last=9, term=1, voter=True, members=frozenset(FIVE[:3]), named=True)
    )
    logs["n5"] = replace(logs["n5"], committed=5, members=frozenset(FIVE[:4]))
    found = [
        Remains(config=replace(config, data=tmp_path), ledger=Ledger("test"), log=logs[config.node])
        for config in configs(FIVE)
        if config.node in left
    ]
    if is_lost:
        assert choose(found, 5) is found[0]
    else:
        with pytest.raises(ProcessTrouble, match="2 of 3 nodes have their logs"):
            choose(found, 5)


# ------------------------------------------------------------------------------------------------ generations


def test_generations_do_not_mix(tmp_path: Path) -> None:
    (config,) = configs()
    first = replace(config, data=tmp_path / "data")
    second = replace(first, generation=2)
    first.data.mkdir()
    claim(first)
    claim(second)  # it is empty
    claim(second)
    (first.data / "log").mkdir()
    (first.data / "log" / "0.segment").write_text("")
    with pytest.raises(
        CannotStart, match=r"to generation 2 of the cluster test, .* set `generation = 2` in it, and keep"
    ):
        claim(first)
    claim(second)
    (first.data / "generation").unlink()
    claim(first)  # as older software has left it
    with pytest.raises(CannotStart, match=r"belongs to generation 1 .* Move the old data directory aside"):
        claim(second)
    (first.data / "generation").write_text("many")
    with pytest.raises(CannotStart, match="should hold the generation"):
        claim(second)
    assert identity(first) == "test"
    assert identity(second) != identity(first)


async def test_nodes_of_another_generation_are_rejected(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    one, other = (replace(config, data=tmp_path / config.node) for config in configs(("n1", "n2", "n3"))[:2])
    logs = [real_log(one), real_log(replace(other, generation=2))]
    heard: list[Leadership] = []
    for log in logs:
        await log.start(Ledger("test"), heard.append)
    try:
        refusal = "it belongs to cluster 'test, generation 2', but this node belongs to 'test'"
        await eventually(lambda: refusal in caplog.text)
        assert all(not log.reachable() for log in logs)
    finally:
        for log in logs:
            await log.stop()


def test_directories_are_renamed_and_other_settings_are_kept(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(TOML)
    file.chmod(0o600)
    before = NodeConfig.load(file)
    for generation in (2, 3):
        note_generation(file, generation)
        assert NodeConfig.load(file) == replace(before, generation=generation)
        assert file.stat().st_mode & 0o777 == 0o600
    assert set_aside(before) is None
    for number in (1, 2):
        before.data.mkdir()
        (before.data / "x").write_text(str(number))
        aside = set_aside(before)
        assert aside is not None
        assert (aside / "x").read_text() == str(number)
    assert sorted(each.name for each in tmp_path.iterdir()) == ["data.generation-1", "data.generation-1.2", "node.toml"]


async def test_the_description_says_when_the_data_ends(folders: list[NodeConfig]) -> None:
    remains = examine(folders[0])
    remains.ledger.time = LogTime(at=1_000_000, began=0, differences=((0, 0), (5, 500)))
    assert remains.describe().endswith("its data ends at 1970-01-01T00:16:40.500Z")


async def test_recovery_from_the_configuration_of_one_node(
    folders: list[NodeConfig], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "node.toml"
    # The command asks the other nodes, so their ports must not be those of a cluster that runs on this machine.
    second, third = map(str, free_ports(2))
    file.write_text(TOML.replace(":7002", f":{second}").replace(":7003", f":{third}"))
    folders[0].data.rename(tmp_path / "data")
    words = ["recover", "--config", str(file)]
    assert await asyncio.to_thread(main, words) == 1
    said = capsys.readouterr()
    assert "n1: committed up to entry" in said.out
    assert "nothing was changed; use --force" in said.err
    assert (tmp_path / "data").exists()
    assert await asyncio.to_thread(main, [*words, "--force"]) == 0
    said = capsys.readouterr()
    assert "generation = 2" in said.out
    assert "outlast restore" in said.out
    assert (tmp_path / "data.generation-1" / "log").is_dir()
    (copy,) = (name for name in os.listdir(tmp_path) if name.startswith("recovered-"))
    assert main(["backup", "--verify", str(tmp_path / copy)]) == 0
    assert "that was recovered at" in capsys.readouterr().out
    assert await asyncio.to_thread(main, words) == 1
    assert "nothing to recover from" in capsys.readouterr().err


@pytest.mark.parametrize("layout", ["current directory", "contains node.toml", "contains the secret", "symlink"])
async def test_recovery_leaves_a_shared_or_linked_data_directory_in_place(folders, tmp_path, monkeypatch, layout):
    data = folders[0].data
    (data / "generation").write_text("1")
    second, third = free_ports(2)
    text = TOML.replace(":7002", f":{second}").replace(":7003", f":{third}")
    file = tmp_path / "node.toml"
    if layout == "symlink":
        (tmp_path / "data").symlink_to(data)
    elif layout == "contains the secret":
        (data / "secret").write_text("0123456789abcdef")
        (data / "secret").chmod(0o600)
        text = text.replace('"data"', '"n1"').replace('secret = "0123456789abcdef"', 'secret_file = "n1/secret"')
    else:
        file, text = data / "node.toml", text.replace('"data"', '"."')
    file.write_text(text)
    monkeypatch.chdir(data if layout == "current directory" else tmp_path)

    assert await asyncio.to_thread(main, ["recover", "--force", "--config", str(file.relative_to(Path.cwd()))]) == 0

    config = NodeConfig.load(file)
    assert config.data.samefile(data)
    assert sorted(os.listdir(data / "data.generation-1")) == ["generation", "log"]
    claim(replace(config, generation=2))


async def test_a_log_that_was_cut_short_can_be_recovered_but_is_no_part_of_a_majority(folders) -> None:
    cut, intact, unknown = folders
    (segment,) = (cut.data / "log").glob("*.segment")
    kept = segment.read_bytes().rstrip(b"\0")[:-3]
    segment.write_bytes(kept)
    (unknown.data / "log" / "standing").unlink()
    remains = [await asyncio.to_thread(examine, config) for config in (cut, intact, unknown)]
    assert [each.log.damaged for each in remains] == [True, False, True]
    assert choose(remains, 3).log.committed == max(each.log.committed for each in remains)
    assert choose(remains[:1], 3) is remains[0]
    assert "its directory is damaged" in remains[0].describe()
    assert segment.read_bytes() == kept

    segment.write_bytes(b"X" + kept[1:])
    assert f"{segment} is damaged" in (await asyncio.to_thread(examine, cut)).trouble


async def test_learners_do_not_count_when_the_command_looks_for_an_intact_majority(folders) -> None:
    remains = await asyncio.to_thread(examine, folders[0])
    alone = replace(remains, log=replace(remains.log, members=frozenset({folders[0].node})))
    assert await _intact_majority(remains) == []
    assert await _intact_majority(alone) == [folders[0].node]


@pytest.mark.parametrize("is_link", [True, False])
async def test_recovery_warns_if_the_new_log_would_land_on_another_disk(folders, tmp_path, capsys, is_link):
    second, third = free_ports(2)
    file = tmp_path / "node.toml"
    file.write_text(TOML.replace(":7002", f":{second}").replace(":7003", f":{third}"))
    log = folders[0].data.rename(tmp_path / "data") / "log"
    if is_link:
        log.symlink_to(log.rename(tmp_path / "fast-disk"))

    assert await asyncio.to_thread(main, ["recover", "--force", "--config", str(file)]) == 0

    assert (f"symbolic link to {tmp_path / 'fast-disk'}" in capsys.readouterr().err) is is_link


@pytest.mark.parametrize("log_is_mounted", [True, False])
async def test_recovery_never_tries_to_move_a_mount_point(folders, tmp_path, capsys, monkeypatch, log_is_mounted):
    second, third = free_ports(2)
    file = tmp_path / "node.toml"
    file.write_text(TOML.replace(":7002", f":{second}").replace(":7003", f":{third}"))
    data = folders[0].data.rename(tmp_path / "data")
    mounts, points = tmp_path / "mountinfo", [data, data / "log"] if log_is_mounted else [data]
    mounts.write_text("".join(f"40 25 8:1 /volume {point} rw - ext4 /dev/sda1 rw\n" for point in points))
    monkeypatch.setattr("outlast.cluster.commands.lost_majority._MOUNTS", mounts)
    before = set(tmp_path.rglob("*"))

    status = await asyncio.to_thread(main, ["recover", "--force", "--config", str(file)])

    out, err = capsys.readouterr()
    if log_is_mounted:
        assert status == 1
        assert "Mount that disk elsewhere" in err
        assert set(tmp_path.rglob("*")) == before
    else:
        assert status == 0
        assert (data / "data.generation-1" / "log").is_dir()
        assert out.index("Start every node") < out.index("Register every participant") < out.index("outlast restore /")
