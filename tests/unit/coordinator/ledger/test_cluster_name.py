"""A log without a snapshot is refused under a misspelled cluster name."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from outlast.cluster.commands.lost_majority import examine
from outlast.cluster.replication.clock import SystemClock
from outlast.cluster.replication.log import CannotStart
from outlast.coordinator.__main__ import make_log
from outlast.coordinator.config import NodeConfig
from outlast.coordinator.ledger.cluster_name import check_cluster_name
from outlast.coordinator.ledger.commands import encode_command
from outlast.coordinator.ledger.ledger import Ledger
from outlast.coordinator.node import Node
from outlast.coordinator.protocol.entries import CopyInstalled, CopyPiece, Entry, Header, Opened, TookOver
from outlast.coordinator.tls import Tls
from tests.support.nodes import configs
from tests.support.waiting import eventually

REFUSAL = "belongs to the cluster 'test', but its configuration says 'typo'"


def log_of(*entries: Entry) -> list[bytes]:
    return [encode_command(Header(epoch=1, at=0), [entry]) for entry in (TookOver(node="n1"), *entries)]


def opened(gid: str) -> Opened:
    return Opened(gid=gid, protocol="2pc", timeout_ms=600_000)


def restore_of(cluster: str, *, pieces: int) -> list[bytes]:
    head = next(Ledger(cluster).snapshot()())
    end = CopyInstalled(restore="r", pieces=pieces, digest=b"", epoch_base=pieces)
    return log_of(CopyPiece(restore="r", index=0, data=head), end)


def test_a_restored_backup_names_the_cluster() -> None:
    check_cluster_name("test", restore_of("test", pieces=1))
    with pytest.raises(CannotStart, match=REFUSAL):
        check_cluster_name("typo", restore_of("test", pieces=1))


def test_a_rejected_backup_or_a_malformed_command_names_no_cluster() -> None:
    check_cluster_name("test", [*restore_of("other", pieces=0), b"malformed"])


def test_a_cluster_that_an_earlier_release_ran_under_two_names_starts_under_either() -> None:
    log = log_of(opened("old-1-0"), opened("test-1-1"))
    check_cluster_name("old", log)
    check_cluster_name("test", log)
    with pytest.raises(CannotStart, match=REFUSAL):
        check_cluster_name("typo", log)


@asynccontextmanager
async def running(found: Sequence[NodeConfig]) -> AsyncIterator[list[Node]]:
    nodes = [Node(each, make_log(each, lambda _: None, Tls.load(each), rejoin=False), SystemClock()) for each in found]
    try:
        for node in nodes:
            await node.start()
        yield nodes
    finally:
        for node in nodes:
            await node.abandon()


@pytest.mark.parametrize("ids", [("n1",), ("n1", "n2", "n3")])
async def test_a_misspelled_name_is_refused_and_correcting_it_loses_nothing(ids: Sequence[str], tmp_path: Path) -> None:
    found = [replace(config, data=tmp_path / config.node) for config in configs(ids)]
    async with running(found) as nodes:
        await eventually(lambda: any(node.driver.leading for node in nodes))
        leader = next(node for node in nodes if node.driver.leading)
        await leader.requests.log(opened(f"test-{leader.ledger.epoch}-0"), 200)
        await eventually(lambda: all(len(node.ledger) == 1 for node in nodes))
    for config in found:
        misspelled = replace(config, cluster="typo")
        with pytest.raises(CannotStart, match=REFUSAL):
            async with running([misspelled]):
                pass
        assert REFUSAL in (await asyncio.to_thread(examine, misspelled)).describe()
    async with running(found) as nodes:
        await eventually(lambda: all(len(node.ledger) == 1 for node in nodes))
