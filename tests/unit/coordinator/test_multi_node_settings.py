"""Settings that work in a multi-node cluster, and those that only work with a single node."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from outlast.cluster.replication.log import ProposalUnknown, ReplicatedLog
from outlast.coordinator.__main__ import make_log
from outlast.coordinator.config import Compatibility, ConfigError, Limits, NodeConfig, Timing
from outlast.coordinator.tls import Tls
from tests.support.nodes import configs
from tests.support.recorder import Recorder
from tests.unit.cluster.replication.worlds import World, until


def made(config: NodeConfig, folder: Path) -> str:
    config = replace(config, data=folder)
    return make_log(config, lambda _: None, Tls.load(config), rejoin=False).node


class Several(World):
    """Logs as three configured nodes have them."""

    nodes = ("n1", "n2", "n3")
    limits = Limits()

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.configs = dict(zip(self.nodes, configs(self.nodes), strict=True))

    def make(self, node: str) -> ReplicatedLog:
        folder = self.folder / node
        folder.mkdir(exist_ok=True)
        config = replace(self.configs[node], data=folder, limits=self.limits)
        return make_log(config, self.fatal.append, Tls.load(config), rejoin=False)


@pytest.mark.slow
async def test_commands_written_under_higher_limits_do_not_stop_a_node(tmp_path: Path) -> None:
    world = Several(tmp_path)
    world.limits = Limits(max_command_bytes=32 << 20)
    try:
        await world.start()
        await world.commit(b"first")
        await world.stop("n3")
        large = bytes(12 << 20)
        while large not in world.machines["n1"].commands:
            with suppress(ProposalUnknown):  # a busy disk may take longer than proposals wait
                await world.commit(large)
        await world.stop()
        world.limits = Limits()
        await world.start()
        await world.commit(b"last")
        await until(lambda: world.machines["n3"].commands[-1:] == [b"last"], "n3 has received all")
        assert large in world.machines["n3"].commands
        assert world.fatal == []
    finally:
        await world.stop()


def several(**more: object) -> NodeConfig:
    return replace(configs(("n1", "n2", "n3"))[0], **more)


def test_the_largest_commands_that_are_allowed_can_be_sent(tmp_path: Path) -> None:
    limits = Limits(max_command_bytes=32 << 20, max_answer_bytes=1 << 20)
    assert made(several(limits=limits), tmp_path) == "n1"


@pytest.mark.parametrize(
    ("more", "says"),
    [
        ({"limits": Limits(max_command_bytes=33 << 20)}, "max_command_bytes must be at most"),
        ({"timing": Timing(proposal_timeout_s=1.0)}, "proposal_timeout_s must be above 1"),
    ],
)
def test_single_node_only_settings_are_refused_by_name(more: dict[str, object], says: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=says):
        made(several(**more), tmp_path)
    assert made(replace(configs()[0], **more), tmp_path) == "n1"


@pytest.mark.parametrize(("compatibility", "snapshots"), [(Compatibility(), 1), (Compatibility(highest_level=9), 0)])
async def test_a_single_node_compacts_its_log_unless_a_downgrade_must_stay_possible(
    compatibility: Compatibility, snapshots: int, tmp_path: Path
) -> None:
    config = replace(configs()[0], data=tmp_path, limits=Limits(compact_log_bytes=1000), compatibility=compatibility)
    log = make_log(config, lambda _: None, Tls.load(config), rejoin=False)
    try:
        await log.start(Recorder(), lambda _now: None)
        await log.propose(bytes(1000))
    finally:
        await log.stop()
    assert len(list((tmp_path / "log").glob("*.snapshot"))) == snapshots


async def test_a_single_node_keeps_its_whole_log_while_it_may_not_compact(tmp_path: Path) -> None:
    config = replace(configs()[0], data=tmp_path, limits=Limits(compact_log_bytes=1000))
    log = make_log(config, lambda _: None, Tls.load(config), rejoin=False, may_compact=lambda: False)
    try:
        await log.start(Recorder(), lambda _now: None)
        await log.propose(bytes(1000))
    finally:
        await log.stop()
    assert not list((tmp_path / "log").glob("*.snapshot"))
