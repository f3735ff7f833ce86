"""Simulated operators, who configure two more nodes, and then add and remove random nodes through the API."""

import asyncio
import contextlib
from typing import TYPE_CHECKING

from outlast.cluster.lab.virtual.cluster import API_PORT
from tests.simulation.faults import NODES, SPARES
from tests.simulation.http import NoAnswer, call

if TYPE_CHECKING:
    from tests.simulation.world import World


async def edit_files(world: World) -> None:
    """Every file gets all rows, at whatever level the cluster works, and the nodes restart without any care."""
    rng = world.stream("files")
    world.peers = world.peers_of(world.names)
    for name in SPARES:
        world.injector.starts_later(name, rng.uniform(0.0, 1.0))
    for name in NODES:
        await asyncio.sleep(rng.uniform(0.1, 0.8))
        while name not in world.nodes or len(world.nodes[name].config.nodes) < len(world.names):
            world.restart(name, 0.1)
            await asyncio.sleep(0.2)


async def operate(world: World, who: str) -> None:
    """Nothing that it asks for may do harm. Whoever has come back empty is told to rejoin, also after all is healed."""
    rng = world.stream(who)
    while True:
        await asyncio.sleep(rng.choice((0.05, 0.2, 0.6)) * rng.random())
        waiting = [name for name, node in world.nodes.items() if node.log.members()[name].trouble]
        method, path = rng.choice(("PUT", "DELETE")), f"/v1/members/{rng.choice(world.names)}"
        if waiting:
            method, path = "POST", f"/v1/members/{waiting[0]}/rejoin"
        elif world.closing:
            continue
        with contextlib.suppress(NoAnswer):
            status, body = await call(
                world.machines[rng.choice(world.names)].address, API_PORT, method, path, within_s=1.0
            )
            world.net.count(f"members: {method} {body.get('code', 'done')}")
            if status not in (200, 404, 409, 503):
                world.defect(f"{method} {path} is answered with {status}: {body}")
