"""Replaces a client's backoff delays, so that tests do not wait for them."""

import asyncio
from typing import Any

from outlast.coordinator.client import Client
from outlast.coordinator.client.sender import NodeResponse


def timeless(client: Client) -> list[float]:
    """The pauses that the client makes from here on. They take no time, but its clock goes on by them."""
    pauses: list[float] = []
    loop = asyncio.get_running_loop()

    async def pause(delay_s: float) -> None:
        pauses.append(delay_s)
        await asyncio.sleep(0)

    async def send(*request: Any) -> NodeResponse:
        *arguments, timeout_s = request
        # The last attempt has little time left on the client's clock, but it runs in real time.
        return await real_send(*arguments, max(timeout_s, client._calls._try_timeout_s))

    real_send, client._sender.send = client._sender.send, send  # type: ignore[method-assign]
    client._calls.sleep = pause
    client._calls.now = lambda: loop.time() + sum(pauses)
    return pauses
