"""Publishers and subscribers of events, as real processes on one kind of database.

async with EventProcesses(folder, databases, {"orders": "orders", "stock": "stock"}) as world:
    await world.tell("k1", 0)           # by SQL
    await world.arrived("stock", 1)
    await world.verify({"k1": 1})       # each once, in order, and nothing is left
"""

import asyncio
import itertools
import json
import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from types import MappingProxyType, TracebackType
from typing import Any, Final, NamedTuple

import apsw
import asyncpg

from outlast.cluster.lab.processes import Processes
from outlast.cluster.lab.servers.server import DatabaseServer
from outlast.cluster.local.cluster import LocalCluster
from outlast.coordinator.client import Client
from tests.support import waiting
from tests.support.event_services import TABLE
from tests.support.mariadb import connect
from tests.support.world import PATIENCE_S, UNHURRIED, bad_lines, eventually

SOURCE: Final = "orders"
"""The service that publishes."""

EVENTS: Final = int(os.environ.get("OUTLAST_EVENTS", "200"))
"""How many a test publishes that takes many."""
IN_FULL: Final = EVENTS >= 10_000
"""Whether tests take as long as their subject does, and not only seconds."""

_numbers = itertools.count(1)


class Database:
    """A database, as an application sees it that writes SQL."""

    def __init__(self, kind: str, server: Any, where: str) -> None:
        self.kind, self.where = kind, where
        self._server = server
        self._connection: Any = None
        self._one_at_a_time = asyncio.Lock()

    async def run(self, statement: str) -> list[Any]:
        """Runs a statement, which is a transaction by itself. Returns its rows."""
        async with self._one_at_a_time:
            if self._connection is None:
                self._connection = await self._connect()
            if self.kind == "postgres":
                return [tuple(row) for row in await self._connection.fetch(statement)]
            if self.kind == "mariadb":
                rows = await self._connection.run(statement)
                return rows if isinstance(rows, list) else []
            return await asyncio.to_thread(lambda: self._connection.execute(statement).fetchall())

    async def _connect(self) -> Any:
        if self.kind == "postgres":
            return await asyncpg.connect(self._server.dsn(self.where))
        if self.kind == "mariadb":
            return await connect(self._server, self.where)
        connection = apsw.Connection(self.where)
        connection.set_busy_timeout(int(PATIENCE_S * 1000))
        return connection

    async def close(self) -> None:
        if self._connection is not None:
            closed = self._connection.close()
            if closed is not None:
                await closed
        self._connection = None

    def another(self) -> Database:
        """The same with a connection of its own."""
        return Database(self.kind, self._server, self.where)


class Databases:
    """Makes databases of one kind."""

    def __init__(self, kind: str, folder: Path, server: DatabaseServer | None) -> None:
        self.kind, self._folder, self._server = kind, folder, server

    async def new(self, name: str) -> Database:
        """An empty one."""
        name = f"{name}_{next(_numbers)}"
        where = str(self._folder / f"{name}.db")
        if self._server is not None:
            where = name
            await self._server.create_database(where)
        return Database(self.kind, self._server, where)

    def words(self, database: Database) -> tuple[object, ...]:
        """Arguments of `outlast participant`."""
        if self._server is None:
            return "--file", database.where
        return "--dsn", self._server.dsn(database.where)


class Effect(NamedTuple):
    """What a listener has done for an event, and when, in seconds since 1970."""

    about: str
    n: int
    at_s: float


def telling(about: str, n: int, *, topic: str = "placed", after_s: float = 0.0, **data: Any) -> dict[str, Any]:
    """The payload for an operation that publishes an event."""
    data |= {"about": about, "n": n}
    return {"op": "tell", "topic": topic, "about": about, "data": data, "after_s": after_s}


class EventProcesses(Processes):
    """A cluster and services, each with a database of its own.

    servers: more on the database of the source, and the name under which each is registered.
    idle: names a participant that holds nothing.
    """

    client: Client

    def __init__(
        self,
        folder: Path,
        databases: Databases,
        *,
        listeners: Sequence[str] = ("stock",),
        servers: Mapping[str, str] = MappingProxyType({}),
        idle: str | None = None,
        **timing: float,
    ) -> None:
        settings = {"timing": {**UNHURRIED["timing"], **timing}, "limits": {"key_retention_s": 900}}
        super().__init__(LocalCluster(folder / "c", settings=settings), {})
        self.kind, self.listeners = databases.kind, listeners
        self._making = databases
        self._servers = servers
        self._idle = idle
        self.databases: dict[str, Database] = {}

    async def prepare(self, stack: AsyncExitStack) -> None:
        for name in (SOURCE, *self.listeners):
            database = self.databases[name] = await self._making.new(name)
            stack.push_async_callback(database.close)
            if name != SOURCE:
                await database.run(TABLE)
            self._serve(name, name, database)
        for name, registered in self._servers.items():
            self._serve(name, SOURCE, self.databases[SOURCE], registered)
        if self._idle is not None:
            self._add(self._idle, "null")
        self.client = await stack.enter_async_context(Client(self.cluster.urls, patience_s=PATIENCE_S))

    async def register(self, name: str, url: str) -> None:
        """They register themselves, with their topics. Returns once this one has."""

        async def known() -> bool:
            found = {each.name: each for each in await self.client.participants()}
            known_as = self._servers.get(name, name)
            return known_as in found and bool(found[known_as].topics) == (name in self.listeners)

        await eventually(known, f"{name} is registered")

    def _serve(self, name: str, service: str, database: Database, registered: str | None = None) -> None:
        which = service if service == SOURCE else f"{service}_{self.kind}"
        operations = f"tests.support.event_services:{which}"
        words = (self.kind, "--operations", operations, *self._making.words(database))
        self._add(name, *words, registered=registered)

    def _add(self, name: str, *words: object, registered: str | None = None) -> None:
        nodes = itertools.chain.from_iterable(("--register", url) for url in self.cluster.urls)
        self.programs[name] = ("outlast.cluster.cli", "participant", *words, "--name", registered or name, *nodes)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await super().__aexit__(kind, error, trace)
        if kind is None:
            self.check_logs()

    # -------------------------------------------------------------------------------------------- publishing

    async def publish(
        self, about: str, numbers: Sequence[int], *, topic: str = "placed", to: Database | None = None, **data: Any
    ) -> None:
        """Publishes events in one transaction, as an application that writes SQL."""
        await self.publish_all([(about, n) for n in numbers], topic=topic, to=to, **data)

    async def publish_all(
        self, events: Sequence[tuple[str, int]], *, topic: str = "placed", to: Database | None = None, **data: Any
    ) -> None:
        """Like `publish`, with a key and a number for each event."""
        rows = [f"('{topic}', '{about}', '{json.dumps({'about': about, 'n': n, **data})}')" for about, n in events]
        key = "`key`" if self.kind == "mariadb" else "key"
        database = to or self.databases[SOURCE]
        await database.run(f"INSERT INTO outlast_outbox(topic, {key}, data) VALUES {', '.join(rows)}")

    async def ask(
        self, about: str, n: int, *, protocol: str = "saga", server: str = SOURCE, after_s: float = 0.0, **data: Any
    ) -> None:
        """Lets an operation publish an event. On return its transaction is committed."""
        step = {"participant": server, "payload": telling(about, n, after_s=after_s, **data)}
        if protocol == "saga":
            step["kind"] = "retry"
        while True:
            txn = await self.client.submit([step], protocol=protocol, timeout_s=PATIENCE_S, wait="ended")
            assert txn.ended, txn
            if txn.committed:
                return

    # -------------------------------------------------------------------------------------------- what came of it

    async def effects(self, listener: str = "stock", *, about: str = "") -> list[Effect]:
        """In the order of their times. about: of keys that begin so."""
        find = f"SELECT about, n, at_ns FROM effect WHERE about LIKE '{about}%' ORDER BY at_ns"
        rows = await self.databases[listener].run(find)
        return [Effect(about, n, at_ns / 1e9) for about, n, at_ns in rows]

    async def count(self, listener: str = "stock") -> int:
        """How many effects there are."""
        return int((await self.databases[listener].run("SELECT count(*) FROM effect"))[0][0])

    async def left(self) -> tuple[int, int]:
        """How many events are in the two tables of the source."""
        tables = "(SELECT count(*) FROM outlast_outbox), (SELECT count(*) FROM outlast_delivery)"
        return tuple((await self.databases[SOURCE].run(f"SELECT {tables}"))[0])

    async def arrived(self, events: int, listener: str = "stock", *, within_s: float = PATIENCE_S) -> None:
        """Returns once a listener has had so many effects."""

        async def all_there() -> bool:
            return await self.count(listener) >= events

        await eventually(all_there, f"{events} events have arrived at {listener}", within_s=within_s)

    async def verify(
        self, published: Mapping[str, int], listener: str = "stock", *, within_s: float = PATIENCE_S
    ) -> None:
        """Each event that was published has one effect, in order for each key, and none is left.

        published: how many, by key; they are numbered from 0.
        """

        async def nothing_left() -> bool:
            find = "SELECT EXISTS (SELECT 1 FROM outlast_outbox) OR EXISTS (SELECT 1 FROM outlast_delivery)"
            return not (await self.databases[SOURCE].run(find))[0][0]

        # To count thousands of rows again and again would take the processor from those who deliver them.
        await waiting.eventually(nothing_left, "no event is left in its tables", within_s=within_s, pause_s=0.2)
        found = defaultdict(list)
        for effect in await self.effects(listener):
            found[effect.about].append(effect.n)
        wrong = {about: found[about] for about, count in published.items() if found[about] != [*range(count)]}
        assert not wrong, wrong
        assert found.keys() == published.keys()

    def check_logs(self) -> None:
        """No process has written a traceback, or of an error."""
        found = [f"{name}: {line}" for name, each in self.processes.items() for line in bad_lines(each.program.log)]
        if self._servers:
            # Between a look at a prepared branch and its commit, the other server may commit it. It is asked again.
            found = [line for line in found if "XAER_NOTA" not in line]
        assert not found, "\n".join(found[:50])
