"""The simulated TCP server behaves like asyncio's."""

import asyncio
import random

import pytest

from outlast.cluster.lab.virtual.internet import ConnectedLoop, Internet, Tcp
from outlast.cluster.lab.virtual.machines import Machine

ADDRESS = "127.0.1.1"


class Peer(asyncio.Protocol):
    def __init__(self) -> None:
        self.lost: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.set_result(exc)


@pytest.mark.parametrize(("method", "error"), [("close_clients", type(None)), ("abort_clients", ConnectionResetError)])
def test_a_server_disconnects_only_its_own_clients(method: str, error: type) -> None:
    loop = ConnectedLoop(random.Random(0))
    net = Internet(loop, random.Random(0))
    loop.tcp = Tcp(net)
    machine = Machine(loop, "host", ADDRESS)
    net.add(machine)

    async def scenario() -> None:
        server = await loop.create_server(Peer, ADDRESS, 1)
        await loop.create_server(Peer, ADDRESS, 2)
        *own, other = [(await loop.create_connection(Peer, ADDRESS, port))[1] for port in (1, 1, 2)]
        await asyncio.sleep(1)
        server.close()
        getattr(server, method)()
        await asyncio.sleep(1)
        assert [type(client.lost.result()) for client in own] == [error, error]
        assert not other.lost.done()

    try:
        loop.run_until_complete(loop.create_task(scenario(), context=machine.begin().context))
        assert not loop.errors
    finally:
        loop.finish()
