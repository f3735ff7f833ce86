"""Snapshot transfer between a leader and a follower, message by message."""

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

import pytest

from outlast.cluster.lab.virtual.cluster import VirtualCluster
from outlast.cluster.lab.virtual.disk import SimulatedDisk
from outlast.cluster.lab.virtual.machines import Machine
from outlast.cluster.replication.network.messages import Message
from outlast.cluster.replication.raft.snapshot import Snapshot, Snapshots
from outlast.cluster.replication.raft.snapshot_transfer import CatchUp

PIECES = [bytes([number]) * 100 for number in range(20)]


class End:
    """One end, and what it was told and has said."""

    def __init__(self, machine: Machine) -> None:
        self.disk = SimulatedDisk(random.Random(1))
        self.snapshots = Snapshots(self.disk)
        self.said: list[Message] = []
        self.state: list[bytes] = []
        self.caught: list[tuple[str, int]] = []
        self.errors: list[BaseException] = []
        self.catch_up = CatchUp(
            snapshots=self.snapshots,
            owner=self,
            send=lambda _peer, message: self.said.append(message),
            clock=machine,
            piece_bytes=300,
            repeat_s=1.0,
        )

    def decode(self, pieces: Iterable[bytes]) -> Callable[[], object]:
        found = list(pieces)
        return lambda: self.state.extend(found)

    def install(self, snapshot: Snapshot, put: Callable[[], object]) -> object:
        return put()

    def caught_up(self, peer: str, index: int) -> None:
        self.caught.append((peer, index))

    def first_index(self) -> int:
        return 7

    def snapshot_lost(self) -> None:
        self.snapshots.write(7, 2, PIECES, {})

    def failed(self, error: BaseException) -> None:
        self.errors.append(error)

    async def next(self) -> Message:
        """What it says next."""
        await asyncio.sleep(0.01)
        (message,), self.said = self.said, []
        return message

    async def nothing(self) -> None:
        await asyncio.sleep(0.01)
        assert not self.said


def both(scenario: Callable[[End, End], Coroutine[Any, Any, None]]) -> None:
    cluster = VirtualCluster(1)

    async def main() -> None:
        leader, follower = End(cluster.add("n1", "127.0.1.1")), End(cluster.add("n2", "127.0.1.2"))
        leader.snapshots.write(7, 2, PIECES, {})
        await scenario(leader, follower)
        await leader.catch_up.stop()
        await follower.catch_up.stop()
        assert not leader.errors
        assert not follower.errors

    cluster.perform(main())


async def finish(leader: End, follower: End, piece: Message) -> None:
    while True:
        follower.catch_up.piece("n1", piece)
        got = await follower.next()
        leader.catch_up.got("n2", piece["term"], got)
        if got["done"]:
            break
        piece = await leader.next()
    assert follower.state == PIECES
    assert follower.snapshots.indices() == [7]
    assert leader.caught == [("n2", 7)]


def test_a_snapshot_is_transferred_piece_by_piece() -> None:
    async def scenario(leader: End, follower: End) -> None:
        leader.catch_up.needed("n2", 3)
        await finish(leader, follower, await leader.next())

    both(scenario)


def test_a_duplicated_message_starts_no_second_stream_of_pieces() -> None:
    async def scenario(leader: End, follower: End) -> None:
        leader.catch_up.needed("n2", 3)
        piece = await leader.next()
        follower.catch_up.piece("n1", piece)
        got = await follower.next()
        for _ in range(3):
            leader.catch_up.got("n2", 3, got)
        second = await leader.next()
        leader.catch_up.got("n2", 3, got | {"offset": 0})
        await leader.nothing()
        follower.catch_up.piece("n1", piece)
        leader.catch_up.got("n2", 3, await follower.next())
        await leader.nothing()
        await finish(leader, follower, second)

    both(scenario)


def test_a_lost_piece_is_resent() -> None:
    async def scenario(leader: End, follower: End) -> None:
        leader.catch_up.needed("n2", 3)
        piece = await leader.next()
        leader.catch_up.needed("n2", 3)
        await leader.nothing()
        await asyncio.sleep(1.0)
        leader.catch_up.needed("n2", 3)
        assert await leader.next() == piece
        await finish(leader, follower, piece)

    both(scenario)


def test_a_follower_that_lost_its_partial_snapshot_gets_it_from_the_start() -> None:
    async def scenario(leader: End, follower: End) -> None:
        leader.catch_up.needed("n2", 3)
        follower.catch_up.piece("n1", await leader.next())
        leader.catch_up.got("n2", 3, await follower.next())
        second = await leader.next()
        follower.catch_up._drop_incoming()
        follower.catch_up.piece("n1", second)
        leader.catch_up.got("n2", 3, await follower.next())
        await leader.nothing()
        await asyncio.sleep(1.0)
        leader.catch_up.needed("n2", 3)
        follower.catch_up.piece("n1", await leader.next())
        leader.catch_up.got("n2", 3, await follower.next())
        await finish(leader, follower, await leader.next())

    both(scenario)


def test_a_new_leader_restarts_the_transfer() -> None:
    async def scenario(leader: End, follower: End) -> None:
        leader.catch_up.needed("n2", 3)
        follower.catch_up.piece("n1", await leader.next())
        await follower.next()
        leader.catch_up.forget("n2")
        leader.catch_up.needed("n2", 4)
        piece = await leader.next()
        assert (piece["term"], piece["offset"]) == (4, 0)
        await finish(leader, follower, piece)

    both(scenario)


def test_a_snapshot_damaged_in_transit_is_discarded() -> None:
    async def scenario(leader: End, follower: End) -> None:
        leader.catch_up.needed("n2", 3)
        piece = await leader.next()
        damaged = piece | {"data": piece["data"][:-1] + bytes([piece["data"][-1] ^ 1])}
        while True:
            follower.catch_up.piece("n1", damaged)
            await asyncio.sleep(0.01)
            if not follower.said:
                break
            leader.catch_up.got("n2", 3, await follower.next())
            damaged = await leader.next()
        assert follower.state == []
        assert follower.snapshots.indices() == []
        await asyncio.sleep(1.0)
        leader.catch_up.needed("n2", 3)
        follower.catch_up.piece("n1", await leader.next())
        leader.catch_up.got("n2", 3, await follower.next())
        await finish(leader, follower, await leader.next())

    both(scenario)


@pytest.mark.parametrize("truncated", [False, True])
def test_a_snapshot_that_is_damaged_during_the_transfer_is_replaced(truncated: bool) -> None:
    async def scenario(leader: End, follower: End) -> None:
        leader.catch_up.needed("n2", 3)
        await asyncio.sleep(0.01)
        (name,) = leader.disk.names()
        if truncated:
            leader.disk._names[name].size = 1000
        else:
            leader.disk.flip(name, 1000, 1)
        for _ in range(100):
            while leader.said:
                follower.catch_up.piece("n1", leader.said.pop(0))
            while follower.said:
                leader.catch_up.got("n2", 3, follower.said.pop(0))
            if leader.caught:
                break
            leader.catch_up.needed("n2", 3)
            await asyncio.sleep(0.1)
        assert follower.state == PIECES
        assert leader.disk.names() == [name, f"{name}.broken"]

    both(scenario)


def test_an_undecodable_snapshot_does_not_stop_the_follower() -> None:
    async def scenario(leader: End, follower: End) -> None:
        decode, senseless = follower.decode, [True]

        def fails_once(pieces: Iterable[bytes]) -> Callable[[], object]:
            if senseless.pop():
                raise ValueError("not a state")
            return decode(pieces)

        follower.decode = fails_once  # type: ignore[method-assign]
        leader.catch_up.needed("n2", 3)
        piece = await leader.next()
        while senseless:
            follower.catch_up.piece("n1", piece)
            await asyncio.sleep(0.01)
            if follower.said:
                leader.catch_up.got("n2", 3, await follower.next())
                piece = await leader.next()
        assert follower.disk.names() == []
        senseless.append(False)
        await asyncio.sleep(1.0)
        leader.catch_up.needed("n2", 3)
        follower.catch_up.piece("n1", await leader.next())
        leader.catch_up.got("n2", 3, await follower.next())
        await finish(leader, follower, await leader.next())

    both(scenario)


def test_a_full_disk_does_not_stop_the_follower() -> None:
    async def scenario(leader: End, follower: End) -> None:
        follower.disk.room = 0
        leader.catch_up.needed("n2", 3)
        piece = await leader.next()
        follower.catch_up.piece("n1", piece)
        await follower.nothing()
        follower.disk.room = None
        await finish(leader, follower, piece)

    both(scenario)
