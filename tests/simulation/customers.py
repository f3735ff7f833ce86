"""Simulated customers, who arrive at a constant rate regardless of the load, and retry until they succeed.

After a lock conflict a customer retries in 0.05 to 0.5 s, as real programs do, or at the time that the response
suggests. The number of waiting customers is limited, and further ones leave.
"""

import asyncio
import random
from typing import TYPE_CHECKING, Any

from outlast.cluster.lab.virtual.cluster import API_PORT
from tests.simulation.faults import NODES
from tests.simulation.http import NoAnswer, call

if TYPE_CHECKING:
    from tests.simulation.world import World

TIMEOUT_S = 10.0
"""How long their transactions may take."""

_PATIENCE_S = 12.0
_GIVES_UP_AFTER_S = 60.0
_RETRY_S = 0.05
"""After the first lock that was lost; a bit more after each, up to ten times that."""

_ASKS_ELSEWHERE_S = 0.2


class Customers:
    """All of them, on one machine."""

    def __init__(self, world: World, name: str, rng: random.Random) -> None:
        assert world.plan.strain is not None
        self.world = world
        self.name = name
        self.strain = world.plan.strain
        self.done = False
        self._rng = rng
        self._waiting: set[asyncio.Task[None]] = set()
        self._node = 0
        """The node that answered last."""

    async def live(self) -> None:
        """They come at even intervals until the world comes to its end; who is there then gives up after this try."""
        loop = asyncio.get_running_loop()
        number, due_s = 0, loop.time()
        while not self.world.closing:
            await asyncio.sleep(max(0.0, due_s - loop.time()))
            due_s += 1 / self.strain.rate
            if len(self._waiting) >= self.strain.customers:
                self.world.net.count("customers turned away")
                continue
            number += 1
            task = loop.create_task(self._buy(number))
            self._waiting.add(task)
            task.add_done_callback(self._waiting.discard)
        while self._waiting:
            await asyncio.wait(self._waiting)
        self.done = True

    async def _buy(self, number: int) -> None:
        rng, loop = self._rng, asyncio.get_running_loop()
        places = self.strain.places(rng)
        amount = rng.choice((-1, 1))
        tries, until_s = 0, loop.time() + _GIVES_UP_AFTER_S
        while loop.time() < until_s and not self.world.closing:
            key = f"{self.name}-{number}-{tries}"
            body = {
                "timeout_s": TIMEOUT_S,
                "branches": [
                    {"participant": bank, "payload": {"account": account, "amount": each, "request": key}}
                    for (bank, account), each in zip(places, (amount, -amount), strict=True)
                ],
            }
            node = NODES[self._node]
            try:
                status, told = await call(
                    self.world.machines[node].address,
                    API_PORT,
                    "POST",
                    "/v1/transactions",
                    body=body,
                    headers={"Idempotency-Key": key},
                    within_s=_PATIENCE_S,
                )
            except NoAnswer as error:
                self.world.note(self.name, f"{key} at {node}: {error}")
                self._elsewhere(node)
                await asyncio.sleep(_ASKS_ELSEWHERE_S)
                continue
            if await self._is_served(node, key, body, status, told):
                return
            if status == 200:
                tries += 1
                await asyncio.sleep(_RETRY_S * min(tries, 10) * rng.uniform(0.5, 1.5))

    async def _is_served(self, node: str, key: str, body: Any, status: int, told: Any) -> bool:
        world = self.world
        if status in (200, 202):
            world.hear("named", self.name, key, told["gid"], repr(body["branches"]))
            world.note(self.name, f"{key} at {node}: {told['gid']} {told['state']}")
            if told["decision"] is None:
                return False
            committed = told["decision"] == "commit"
            world.hear("saw", told["gid"], "committed" if committed else "aborted", f"{self.name} told by {node}")
            if committed:
                world.hear("served")
            else:
                world.net.count("customers who come again")
            return committed
        world.note(self.name, f"{key} at {node}: {status} {told['code']}")
        if status == 429:
            world.net.count(f"customers told to come back: {told['code']}")
        elif status == 503:
            self._elsewhere(node)
        else:
            world.defect(f"{self.name}: {key} at {node}: {status} {told}")
        await asyncio.sleep(told.get("retry_after_s", 1.0))
        return False

    def _elsewhere(self, node: str) -> None:
        if NODES[self._node] == node:
            self._node = (self._node + 1) % len(NODES)
