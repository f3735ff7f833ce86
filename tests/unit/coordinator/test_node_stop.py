"""A stopping node waits for its clients no longer than its grace period."""

import asyncio
import re
from contextlib import AsyncExitStack
from dataclasses import replace

import aiohttp
import pytest

from tests.support.clocks import time_by_turns
from tests.support.nodes import QUICK, configs, running
from tests.support.participants import ScriptedParticipant, hang
from tests.support.waiting import eventually

GRACE_S = 3.0


async def test_clients_that_wait_hold_up_a_stop_for_its_grace_and_no_longer(scripted: ScriptedParticipant) -> None:
    scripted.rule = hang
    (config,) = configs(timing=replace(QUICK, stop_grace_s=GRACE_S))
    async with AsyncExitStack() as stack:
        async with running(config) as node:
            await node.register("stock", scripted.url)
            waiting = asyncio.create_task(node.submit("stock", timeout_s=60))
            _, writer = await asyncio.open_connection("127.0.0.1", int(config.me.api.rpartition(":")[2]))
            writer.write(b"POST /v1/transactions HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{")
            await eventually(lambda: scripted.heard)
            passed_s = await stack.enter_async_context(time_by_turns())
        assert passed_s() < GRACE_S * 1.6
    writer.close()
    try:
        await waiting
    except aiohttp.ClientError:
        pass  # its connection was closed; it asks another node
    else:
        raise AssertionError("there is nothing that it could have been told")


async def test_a_stopping_node_sends_connection_close(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the next request would be lost, and its client could not know whether it was done."""
    monkeypatch.setattr("outlast.coordinator.serving.http_server._LAST_REQUESTS_S", 2.0)
    ends: list[bytes] = []

    async def client(port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        head = b""
        while b"Connection: close" not in head:
            writer.write(b"POST /v1/transactions/begin HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}")
            head = await reader.readuntil(b"\r\n\r\n")  # raises where the connection was closed instead
            (length,) = re.findall(rb"Content-Length: (\d+)", head)
            await reader.readexactly(int(length))
        ends.append(await reader.read())
        writer.close()

    async with running() as node:
        port = int(node.url.rpartition(":")[2])
        clients = [asyncio.create_task(client(port)) for _ in range(16)]
        await eventually(lambda: len(node.node.ledger) > 100)
    await asyncio.gather(*clients)
    assert ends == [b""] * 16
