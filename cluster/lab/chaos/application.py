"""An unreliable application for chaos runs: moves money between two databases in application-managed transactions.

    python -m outlast.cluster.lab.chaos.application SEED NODES DSN DSN LIFE

It prints its requests and their outcomes, one JSON object per line. Occasionally it cancels a transaction, exceeds its
timeout, or kills itself at a bad moment: during its work, just before a prepare, or with one branch prepared and no
commit requested. LIFE counts its starts, and is part of its idempotency keys so that none is reused.

Each move writes an entry with its order id to both databases, so that a partial transaction is detected.

`Restarts` restarts the application. A client that gets no answer normally retries, but a dead application cannot. So
`Restarts` retries in its place, as a restarted application would: it calls `begin` with the same key, which finds the
original transaction, until that transaction is decided.
"""

import asyncio
import json
import logging
import os
import random
import signal
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import asyncpg

from outlast.coordinator.client import Client, ClientError
from outlast.participants.postgres.application import Postgres, PostgresWork
from outlast.participants.postgres.names import PREFIX
from outlast.participants.postgres.pool import LOST
from outlast.participants.shop.shop_service import kind_of

from ...local.process import Process
from ..customers import Requests
from ..history import SAGA, History
from .service import SCHEMA_ON_SERVER

SORT: Final = "application"
"""The history's name for this application's kind of transaction."""

FROM, TO = "payments", "ledger"
"""The participants that look after the two databases."""

TIMEOUT_S: Final = 4.0
"""How long a transaction may take."""

_WORKERS: Final = 3
_PAUSE_S: Final = (0.2, 1.2)
_CONNECT_S: Final = 1.0
_COMMAND_S: Final = 3.0
_MOMENTS: Final = ("working", "unprepared", "prepared")
_DIES, _CHANGES_MIND, _TAKES_TOO_LONG = 0.02, 0.06, 0.03
_LOOK_S: Final = 0.05
_BODY: Final = "move"

BOOKS: Final = 12
"""The number of accounts in each database: few enough that moves conflict on locks."""

INITIAL_CENTS: Final = 1_000_000_00

TAKE: Final = "UPDATE book SET cents = cents - $1 WHERE name = $2"
ENTER: Final = "INSERT INTO entry VALUES ($1, $2, $3, $4)"
"""Order id, gid, book, cents that left it."""

_SCHEMA: Final = """
CREATE TABLE book(name TEXT PRIMARY KEY, initial_cents BIGINT NOT NULL, cents BIGINT NOT NULL);
CREATE TABLE entry(
  order_id TEXT PRIMARY KEY, gid TEXT NOT NULL UNIQUE, name TEXT NOT NULL REFERENCES book(name), cents BIGINT NOT NULL
);
"""
_LEDGER_SQL: Final = {
    "account": "SELECT initial_cents, balance_cents FROM account",
    "charge": "SELECT order_id, gid, amount_cents FROM charge",
}
_READ_S: Final = 20.0


class _ChangedMind(Exception):
    """The application cancels its transaction."""


class _Dies:
    """A database in whose branch the application dies at `moment`."""

    def __init__(self, source: Postgres, moment: str) -> None:
        self._source, self._moment = source, moment

    async def outlast_begin(self, gid: str, branch: str) -> _DyingWork:
        return _DyingWork(await self._source.outlast_begin(gid, branch), self._moment)


class _DyingWork:
    def __init__(self, work: PostgresWork, moment: str) -> None:
        self._work, self._moment = work, moment

    @property
    def connection(self) -> Any:
        return self._work.connection

    async def prepare(self) -> None:
        if self._moment == "unprepared":
            _die()
        await self._work.prepare()
        _die()

    async def close(self) -> None:
        await self._work.close()


def _die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def say(**fields: Any) -> None:
    """Prints one JSON line. It begins with a newline, in case a kill cut off the previous line."""
    sys.stdout.write(f"\n{json.dumps(fields)}\n")
    sys.stdout.flush()


class Application:
    """The state that the application's workers share. `source` and `target` are connection pools."""

    def __init__(self, client: Client, source: Any, target: Any) -> None:
        self._client, self._source, self._target = client, source, target

    async def work(self, rng: random.Random, name: str) -> None:
        """Moves money, without end."""
        turn = 0
        while True:
            turn += 1
            key = f"{name}-{turn}"
            say(asked=key)
            outcome, gid, detail = await self._one(rng, key)
            say(answered=key, outcome=outcome, gid=gid, detail=detail)
            await asyncio.sleep(rng.uniform(*_PAUSE_S))

    async def _one(self, rng: random.Random, key: str) -> tuple[str, str | None, str | None]:
        """Runs one move, and returns its outcome as far as the application knows it."""
        one, other = (f"book-{rng.randrange(BOOKS)}" for _ in range(2))
        cents = rng.randint(1, 500)
        moment = rng.choice(_MOMENTS) if rng.random() < _DIES else None
        source: Any = Postgres(self._source)
        transaction = self._client.transaction(timeout_s=TIMEOUT_S, key=key)
        try:
            async with transaction as tx:
                place = source if moment in (None, "working") else _Dies(source, str(moment))
                async with tx.enlist(FROM, place) as connection:
                    await connection.execute(TAKE, cents, one)
                    await connection.execute(ENTER, key, tx.gid, one, cents)
                if moment == "working":
                    _die()
                if rng.random() < _TAKES_TOO_LONG:
                    await asyncio.sleep(2 * TIMEOUT_S)
                async with tx.enlist(TO, self._target) as connection:
                    await connection.execute(TAKE, -cents, other)
                    await connection.execute(ENTER, key, tx.gid, other, -cents)
                if rng.random() < _CHANGES_MIND:
                    raise _ChangedMind
        except (ClientError, asyncpg.PostgresError, *LOST, _ChangedMind) as error:
            detail: str | None = f"{type(error).__name__}: {error}"[:200]
        else:
            detail = None
        try:
            result = transaction.result
        except RuntimeError:
            return "unknown", None, detail  # it did not begin, as far as we know
        outcome = "committed" if result.committed else "aborted" if result.aborted else "unknown"
        return outcome, result.gid, detail


async def _pool(dsn: str) -> Any:
    """Connections to one database, once it is up."""
    while True:
        try:
            return await asyncpg.create_pool(
                dsn,
                min_size=1,
                max_size=_WORKERS,
                timeout=_CONNECT_S,
                command_timeout=_COMMAND_S,
                server_settings={"lock_timeout": "2000"},
            )
        except asyncpg.PostgresError, OSError, TimeoutError:
            await asyncio.sleep(0.2)


async def main(seed: str, nodes: str, source: str, target: str, life: str) -> None:
    """Run until the process is ended."""
    logging.basicConfig(level=logging.ERROR)
    async with Client(nodes.split(","), patience_s=TIMEOUT_S) as client:
        application = Application(client, await _pool(source), await _pool(target))
        async with asyncio.TaskGroup() as group:
            for number in range(_WORKERS):
                rng = random.Random(f"application {seed} {life} {number}")
                group.create_task(application.work(rng, f"move-{life}-{number}"))


# ------------------------------------------------------------------------------------------------ its tables


class Found(NamedTuple):
    """The final contents of one database.

    entries: the gid of each order id.
    prepared: the number of prepared branches.
    locked: the error from trying to lock all rows, or None if that succeeded.
    wrong: a description of each account whose balance does not match its entries.
    """

    entries: Mapping[str, str]
    initial_cents: int
    left_cents: int
    prepared: int
    locked: str | None
    wrong: tuple[str, ...]


async def make_tables(dsn: str) -> None:
    """Make and fill the tables of one database."""
    connection = await asyncpg.connect(dsn)
    try:
        await connection.execute(_SCHEMA)
        await connection.execute(SCHEMA_ON_SERVER)
        rows = [(f"book-{number}", INITIAL_CENTS, INITIAL_CENTS) for number in range(BOOKS)]
        await connection.executemany("INSERT INTO book VALUES ($1, $2, $3)", rows)
    finally:
        await connection.close()


async def read_tables(dsn: str) -> Found:
    """Look at one database. Raises what asyncpg raises."""
    connection = await asyncpg.connect(dsn, command_timeout=_READ_S)
    try:
        prepared = await connection.fetchval(
            "SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database() AND starts_with(gid, $1)",
            PREFIX,
        )
        entries = await connection.fetch("SELECT order_id, gid, name, cents FROM entry")
        books = await connection.fetch("SELECT name, initial_cents, cents FROM book ORDER BY name")
        locked = await _locked(connection)
    finally:
        await connection.close()
    gone: dict[str, int] = {}
    for entry in entries:
        gone[entry["name"]] = gone.get(entry["name"], 0) + entry["cents"]
    return Found(
        entries={entry["order_id"]: entry["gid"] for entry in entries},
        initial_cents=sum(book["initial_cents"] for book in books),
        left_cents=sum(book["cents"] for book in books),
        prepared=prepared,
        locked=locked,
        wrong=tuple(
            f"{book['name']}: {book['cents']} left and {gone.get(book['name'], 0)} moved do not add up to the initial "
            f"{book['initial_cents']}"
            for book in books
            if book["cents"] + gone.get(book["name"], 0) != book["initial_cents"]
        ),
    )


async def _locked(connection: Any) -> str | None:
    try:
        async with connection.transaction():
            await connection.execute("SELECT 1 FROM book FOR UPDATE NOWAIT")
    except asyncpg.LockNotAvailableError as error:
        return str(error)
    return None


async def note_tables(history: History, dsns: Sequence[str]) -> None:
    """Records the contents of both databases, including the rows that sagas wrote to the ledger's."""
    _, rows = await kind_of(dsns[1]).read(dsns[1], _LEDGER_SQL)
    initial, left = (sum(row[place] for row in rows["account"]) for place in (0, 1))
    moved = sum(row[2] for row in rows["charge"])
    history.note("sums", participant=TO, initial=initial, left=left, moved=moved)
    history.note("marks", participant=TO, orders={row[0]: row[1] for row in rows["charge"]}, of=SAGA)
    found = {name: await read_tables(dsn) for name, dsn in zip((FROM, TO), dsns, strict=True)}
    for name, each in found.items():
        history.note("marks", participant=name, orders=each.entries, of=SORT)
        history.note(
            "probe",
            what=f"any of the application's accounts at {name}",
            outcome="committed" if each.locked is None else "locked",
            detail=each.locked,
        )
    history.note("locks", participant=TO, count=found[TO].prepared)
    initial = sum(each.initial_cents for each in found.values())
    left = sum(each.left_cents for each in found.values())
    history.note("sums", participant=SORT, initial=initial, left=left, moved=0)
    history.note("audit", discrepancies=[f"{name}: {text}" for name in found for text in found[name].wrong])


# ------------------------------------------------------------------------------------------------ restarts


class Restarts:
    """Starts the application whenever it has died, and finds out what became of its transactions."""

    def __init__(self, process: Process, requests: Requests, history: History, seed: int) -> None:
        self.lives = 0
        self._process, self._requests, self._history = process, requests, history
        self._rng = random.Random(f"applications {seed}")
        self._ops: dict[str, int] = {}
        """The history's request number for each key that has no answer yet."""
        self._read = 0

    async def run(self) -> None:
        """Keeps restarting the application until the requests are closed, and then waits for all its outcomes."""
        async with asyncio.TaskGroup() as asking:
            try:
                while not self._requests.closing:
                    if not self._process.alive:
                        self._ask_for_the_rest(asking)
                        self.lives += 1
                        self._process.spawn(str(self.lives))
                        self._history.note("lived", life=self.lives)
                    self._listen(asking)
                    await asyncio.sleep(_LOOK_S)
            finally:
                await self._process.kill()
            self._ask_for_the_rest(asking)

    def _ask_for_the_rest(self, asking: asyncio.TaskGroup) -> None:
        """After the application has ended: ask for the outcomes of its open requests."""
        self._listen(asking)
        for key in [*self._ops]:
            self._answer(asking, key, "unknown", None, "the application has died")

    def _listen(self, asking: asyncio.TaskGroup) -> None:
        log = self._process.program.log
        if not log.exists():
            return
        with log.open("rb") as file:
            file.seek(self._read)
            text = file.read()
        whole = text[: text.rfind(b"\n") + 1]
        self._read += len(whole)
        for line in whole.splitlines():
            said = _parsed(line)
            if "asked" in said:
                key = said["asked"]
                self._ops[key] = self._history.asked(client="application", key=key, body=_BODY, node="any", of=SORT)
            elif said.get("answered") in self._ops:
                self._answer(asking, said["answered"], said["outcome"], said["gid"], said["detail"])

    def _answer(self, asking: asyncio.TaskGroup, key: str, outcome: str, gid: str | None, detail: str | None) -> None:
        self._history.note("answered", op=self._ops.pop(key), outcome=outcome, gid=gid, detail=detail)
        if outcome == "unknown":
            begin, body = {"name": _BODY, "sort": SORT, "path": "/begin"}, {"timeout_s": TIMEOUT_S}
            asking.create_task(self._requests.until_definite(self._rng, "application", key, body, **begin))


def _parsed(line: bytes) -> dict[str, Any]:
    """The event in one line of its output; empty for any other line."""
    if not line.startswith(b"{"):
        return {}
    try:
        said = json.loads(line)
    except ValueError:
        return {}
    return said if isinstance(said, dict) else {}


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
