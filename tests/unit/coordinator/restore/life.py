"""Takes a test cluster through a backup, a disaster and a restore."""

from dataclasses import replace

from outlast.cluster.replication.clock import SystemClock
from outlast.cluster.replication.memory_log import MemoryLog
from outlast.coordinator.levels import NEWEST
from outlast.participants.server import start
from outlast.participants.settings import ServerSettings
from tests.support.nodes import configs, free_ports, running
from tests.support.participants import HANG_UP_TURNS
from tests.support.waiting import eventually, turns


class Later(SystemClock):
    """The clock of a time long after the copy was made: what was undecided in it has missed its deadline."""

    def wall_ms(self):
        return super().wall_ms() + 120_000


class Stopped(SystemClock):
    """A wall clock that always shows the same time."""

    def __init__(self, at_s):
        super().__init__()
        self.at_s = at_s

    def wall_ms(self):
        return self.at_s * 1000


class Life:
    """A node of cluster `test`, alone, on a log in memory, and its participants' servers."""

    def __init__(self, world, clock=None):
        self.world = world
        self.generation = 2 if world.copy else 1
        self.clock = clock or (Later() if world.copy else None)

    async def __aenter__(self):
        settings = ServerSettings(ask_backoff_s=0.01, ask_backoff_cap_s=0.05, in_doubt_after_s=0.01)
        self.servers = [await start(manager, settings=settings) for manager in (self.world.a, self.world.b)]
        self._context = running(
            replace(configs()[0], generation=self.generation),
            MemoryLog("n1", understands=NEWEST),
            self.clock,
        )
        self.node = await self._context.__aenter__()
        await eventually(lambda: self.node.node.ledger.level == NEWEST)
        return self

    async def __aexit__(self, *error):
        await self._context.__aexit__(*error)
        await turns(HANG_UP_TURNS)
        for server in self.servers:
            await server.stop()

    async def register(self):
        for name, server in zip("ab", self.servers, strict=True):
            await self.node.register(name, server.url, batch=True)

    async def restore_without_participants(self):
        """Restore while both participants are unreachable, and return the epoch base."""
        for name in "ab":
            await self.node.register(name, f"http://127.0.0.1:{free_ports(1)[0]}")
        return (await self.restore())["epoch_base"]

    async def backup(self):
        reply = await self.node.call("GET", "/v1/backup")
        assert reply.status == 200
        self.world.copy = reply.raw

    async def restore(self):
        reply = await self.node.call("POST", "/v1/restore", raw=self.world.copy)
        assert reply.status == 200, reply.raw
        return reply.json

    async def status(self):
        while True:
            reply = await self.node.call("GET", "/v1/reconciliation")
            if reply.status == 200:
                return reply.json
            assert reply.status == 503

    async def closed(self):
        await eventually(lambda: self.node.node.ledger.lost is None and self.node.node.ledger.epoch_base)
        return await self.status()

    async def outcome(self, gid):
        reply = await self.node.call("GET", f"/v1/outcomes/{gid}")
        return reply.json["outcome"] if reply.status == 200 else reply.code
