"""The basis of the fault tests: real processes under load, and a record of what their clients were told.

A `World` is a local cluster, services behind proxies, and clients that keep submitting transactions. Each client
records the outcomes that it receives. It retries only what an application may retry (a 503 or 429, a broken connection
or a timeout), on another node and with the same idempotency key.

    async with ShopWorld(folder, seed=7) as world:
        async with world.load(clients=8):
            await world.told(50)
            await world.cluster.kill_leader()
            await world.told(150)
        await world.verify()            # all is over, and the books are right

The processes' logs are checked too: a traceback, or a line of level ERROR or CRITICAL, fails the test unless the test
has declared that it expects one.
"""

import asyncio
import random
import re
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, cast

from outlast.cluster.http_client import ApiResponse, Unreachable
from outlast.cluster.lab.checks import judge
from outlast.cluster.lab.customers import OUTCOMES, Requests
from outlast.cluster.lab.history import History
from outlast.cluster.lab.observer import Observer
from outlast.cluster.lab.processes import Processes
from outlast.cluster.local.cluster import Leader, LocalCluster
from outlast.coordinator.client import Client, ClientError
from outlast.participants.shop import SERVICES
from tests.support import waiting

PATIENCE_S = 60.0
"""Until a test gives up on what must happen: far beyond what it takes, for machines that are busy with other things."""

TRY_S = 5.0
"""Until a client gives up on one answer and asks another node. A node promises its own 503 within 3 s."""

DECISIONS = {outcome: decision for decision, outcome in OUTCOMES.items()}

UNHURRIED = {"timing": {"election_s": 1.5}}
"""Settings of a cluster whose leader is not deposed because a busy machine stands still."""

_LOOK_S = 0.02
_BAD_LINE = re.compile(
    r"^\S+ \S+ (ERROR|CRITICAL) |^Traceback \(most recent call last\)|^Fatal Python error|^Exception ignored"
    r"|^\S+:\d+: \w*Warning: "
)


async def eventually[T](
    look: Callable[[], Awaitable[T | None]] | Callable[[], T | None], what: str, *, within_s: float = PATIENCE_S
) -> T:
    """The first true value of `look`, asked with the patience that processes need. Raises `TimeoutError`."""
    return cast("T", await waiting.eventually(look, what, within_s=within_s, pause_s=_LOOK_S))


@dataclass(slots=True, kw_only=True)
class Told:
    """One request of a client, and what came of it. `key` is its idempotency key, and names it in the books.

    decision: commit or abort, once the client knows; None: it gave up, or still asks.
    tries: an entry for every time that it asked: what it was told, or the text of what went wrong.
    """

    key: str
    branches: Sequence[Mapping[str, Any]]
    timeout_s: float
    began_s: float = field(default_factory=time.monotonic)
    gid: str | None = None
    decision: str | None = None
    reason: str | None = None
    tries: list[str] = field(default_factory=list)
    ended_s: float | None = None

    @property
    def took_s(self) -> float:
        """From the first question to the answer, or until now."""
        return (time.monotonic() if self.ended_s is None else self.ended_s) - self.began_s


class World(Processes):
    """A cluster, and its clients. Who knows what to serve fills `programs`: see `shop_world.py`."""

    def __init__(self, folder: Path, *, seed: int, timeout_s: float = 10.0, batch: bool = True) -> None:
        super().__init__(LocalCluster(folder / "c", settings=UNHURRIED), {}, proxies=True, batch=batch)
        self.folder = folder
        self.seed = seed
        self.rng = random.Random(seed)
        self.patience_s = PATIENCE_S
        """How long a client of `load` asks for one answer."""
        self.timeout_s = timeout_s
        self.requests: list[Told] = []
        self.surprises: list[str] = []
        """What no client should ever see."""
        self.expected_lines: list[str] = []
        """Patterns of lines of level ERROR or CRITICAL that the test brings about."""
        print(f"seed {seed}")  # shown when the test fails

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await super().__aexit__(kind, error, trace)
        if kind is None:
            # Again, for what was said at the very end.
            self.check_logs()

    # -------------------------------------------------------------------------------------------- what clients do

    def next_request(self, rng: random.Random) -> tuple[str, Sequence[Mapping[str, Any]]]:
        """Key and branches of the next transaction."""
        raise NotImplementedError

    async def ask(
        self,
        key: str,
        branches: Sequence[Mapping[str, Any]],
        *,
        start: int = 0,
        timeout_s: float | None = None,
        within_s: float | None = None,
    ) -> Told:
        """Ask any node, first the one at place `start`, with one key, until it has a definite answer."""
        told = Told(key=key, branches=branches, timeout_s=timeout_s or self.timeout_s)
        self.requests.append(told)
        protocol = protocol_of(branches)
        body = {"protocol": protocol, "branches": branches, "timeout_s": told.timeout_s, "wait": "decided"}
        nodes = [*zip(self.cluster.nodes, self.cluster.urls, strict=True)]
        history = History()
        try:
            first = Requests(self.caller, dict([nodes[start % len(nodes)]]), history)
            answered = await first.ask(self.rng, "", key, body, within_s=TRY_S)
            if not answered.definite:
                anyone = Requests(self.caller, dict(nodes), history)
                anyone.close(patience_s=within_s or self.patience_s)
                answered = await anyone.until_definite(self.rng, "", key, body, within_s=TRY_S) or answered
        finally:
            told.ended_s = time.monotonic()
            told.tries = [f"{event['outcome']}: {event['detail']}" for event in history.of("answered")]
            gids = {event["gid"] for event in history.of("answered")} - {None}
            told.gid = min(gids, default=None)
        told.decision, told.reason = DECISIONS.get(answered.outcome), answered.detail
        if answered.outcome in ("reused", "surprise") or len(gids) > 1:
            self.surprises.append(f"{key} ({gids}) after {told.tries}")
        return told

    async def submit(self, key: str, branches: Sequence[Mapping[str, Any]], *, start: int = 0) -> Told:
        """The same by our own client, which hides all that may be hidden: whatever it raises is a surprise."""
        told = Told(key=key, branches=branches, timeout_s=self.timeout_s)
        self.requests.append(told)
        urls = [*self.cluster.urls[start % 3 :], *self.cluster.urls[: start % 3]]
        try:
            async with Client(urls, patience_s=PATIENCE_S) as client:
                txn = await client.submit(branches, key=key, timeout_s=self.timeout_s, protocol=protocol_of(branches))
        except ClientError as error:
            self.surprises.append(f"{key}: {error!r}")
        else:
            told.gid, told.reason, told.tries = txn.gid, txn.reason, ["by our client"]
            told.decision = None if txn.decision is None else str(txn.decision)
        finally:
            told.ended_s = time.monotonic()
        return told

    @asynccontextmanager
    async def load(self, *, clients: int = 8, sdk: bool = False) -> AsyncIterator[None]:
        """Clients that ask for one transaction after the other; on leaving, each waits for its last answer.

        sdk: they use our own client.
        """
        ask = self.submit if sdk else self.ask
        over = asyncio.Event()

        async def client(number: int) -> None:
            rng = random.Random(f"{self.seed}-{number}")
            while not over.is_set():
                told = await ask(*self.next_request(rng), start=number)
                if told.decision is None:
                    self.surprises.append(f"{told.key} has no answer after {told.took_s:.1f} s: {told.tries}")

        tasks = [asyncio.create_task(client(number)) for number in range(clients)]
        try:
            yield
        finally:
            over.set()
            done, _ = await asyncio.wait(tasks)
            for task in done:
                task.result()

    @property
    def answered(self) -> int:
        """How many requests have a definite answer."""
        return sum(told.decision is not None for told in self.requests)

    async def told(self, more: int, *, within_s: float = PATIENCE_S) -> None:
        """Return once `more` requests that are begun from now on have a definite answer."""
        begun = len(self.requests)

        def enough() -> bool:
            return sum(told.decision is not None for told in self.requests[begun:]) >= more

        await eventually(enough, f"{more} more answers (there were {begun} requests)", within_s=within_s)

    # -------------------------------------------------------------------------------------------- what can be seen

    async def get(self, url: str, *, within_s: float = TRY_S) -> ApiResponse:
        """One GET. Raises `Unreachable`."""
        return await self.caller.once("GET", url, within_s=within_s)

    async def post(self, url: str, body: object, *, within_s: float = TRY_S, key: str | None = None) -> ApiResponse:
        """One POST. Raises `Unreachable`."""
        headers = {} if key is None else {"Idempotency-Key": key}
        return await self.caller.once("POST", url, body=body, headers=headers, within_s=within_s)

    async def ready(self, node: str) -> None:
        """Return once `node` follows or leads, and has applied its leader's barrier."""

        async def looks_so() -> bool:
            status = await self.cluster.status(node)
            return status is not None and status["ready"]

        await eventually(looks_so, f"{node} takes part")

    async def kill_at_once(self, nodes: Sequence[str]) -> None:
        """kill -9 of several nodes, before any of them can notice what happens to the others."""
        identities = [self.cluster.process(node).identity for node in nodes]
        for identity in identities:
            assert identity is not None, "all of them run"
            identity.signal(signal.SIGKILL)
        for node in nodes:
            await self.cluster.process(node).gone(within_s=PATIENCE_S)
            await self.cluster.kill(node)

    async def prepared(self, name: str) -> list[str]:
        """Gids of the branches that service `name` holds prepared."""
        answer = await self.get(f"{self.services[name].url}/branches")
        assert answer.status == 200, answer
        return [row["gid"] for row in answer.body["branches"]]

    async def new_leader(self, before: Leader) -> Leader:
        """The leader of a later epoch than `before`'s, past its barrier."""

        async def ready() -> Leader | None:
            leader = await self.cluster.wait_for_leader(newer_than=before.epoch, within_s=PATIENCE_S)
            status = await self.cluster.status(leader.node)
            return leader if status is not None and status["ready"] and status["role"] == "leader" else None

        return await eventually(ready, "a new leader past its barrier")

    async def settled(self, *, nodes: Sequence[str] | None = None, within_s: float = PATIENCE_S) -> None:
        """Return once no node knows of an unfinished transaction and no service holds a prepared branch."""
        asked = self.cluster.running if nodes is None else nodes
        seen: dict[str, Any] = {}

        async def quiet() -> bool:
            for node in asked:
                status = await self.cluster.status(node)
                seen[node] = None if status is None else (status["in_flight"], status["ready"], status["epoch"])
            for name in self.services:
                seen[name] = await self.prepared(name)
            epochs = {seen[node] and seen[node][2] for node in asked}
            return (
                len(epochs) == 1
                and all(seen[node] is not None and seen[node][:2] == (0, True) for node in asked)
                and not any(seen[name] for name in self.services)
            )

        try:
            await eventually(quiet, "everything is over", within_s=within_s)
        except (TimeoutError, Unreachable) as error:
            raise AssertionError(f"{error}; (in flight, ready, epoch) or prepared: {seen}") from error

    # -------------------------------------------------------------------------------------------- what must hold

    async def verify(self, *, nodes: Sequence[str] | None = None) -> None:
        """Wait until all is over; then: no surprises, nothing that a check complains of, and logs are clean."""
        await self.settled(nodes=nodes)
        assert not self.surprises, "\n".join(self.surprises[:20])
        asked = self.cluster.running if nodes is None else nodes
        complaints = self.wrong_in(await self.history(asked))
        assert not complaints, complaints
        await self.check_outcomes(asked)
        self.check_logs()

    async def history(self, nodes: Sequence[str]) -> History:
        """What clients have asked for, and were told, and what these nodes say of it now."""
        history = History()
        books = {"shop": [*SERVICES]}
        history.note("run", nodes=[*nodes], participants=[*self.services], books=books, bound_s=0.0, retention_s=0.0)
        for told in self.requests:
            op = history.asked(client="", key=told.key, body="order")
            outcome = OUTCOMES.get(told.decision or "", "unknown")
            history.note("answered", op=op, outcome=outcome, gid=told.gid, detail=told.reason)
        for name in self.services:
            history.note("prepared", participant=name, gids=await self.prepared(name))
        await Observer(self, history).final(nodes)
        return history

    def wrong_in(self, history: History) -> dict[str, list[str]]:
        """What the common checks complain of, those that need no databases."""
        return judge(history, ("outcomes", "acknowledged", "keys", "doubt"))

    async def check_outcomes(self, nodes: Sequence[str], *, most: int = 50) -> None:
        """Participants are told the same as clients; of those first whose requests took several tries."""
        known = [told for told in self.requests if told.gid is not None and told.decision is not None]
        for told in sorted(self.rng.sample(known, len(known)), key=lambda told: -len(told.tries))[:most]:
            for node in nodes:
                outcome = await self.get(f"{self.cluster.url(node)}/v1/outcomes/{told.gid}")
                assert outcome.status == 200, (node, told, outcome)
                assert outcome.body["outcome"] == OUTCOMES[str(told.decision)], (node, told)

    def check_logs(self) -> None:
        """No process has written a traceback, or of an error that the test did not announce."""
        found = [
            f"{name}: {line}"
            for name, process in self.processes.items()
            for line in bad_lines(process.program.log)
            if not any(re.search(pattern, line) for pattern in self.expected_lines)
        ]
        assert not found, "\n".join(found[:50])


def protocol_of(branches: Sequence[Mapping[str, Any]]) -> str:
    """By which protocol these branches are meant to commit: only those of sagas have kinds."""
    return "saga" if any("kind" in branch for branch in branches) else "2pc"


def bad_lines(log: Path) -> list[str]:
    """Lines of a process's log that should not be there; with a traceback's first one comes its last, the error."""
    if not log.exists():
        return []
    found: list[str] = []
    in_traceback = False
    for line in log.read_text(errors="replace").splitlines():
        if _BAD_LINE.search(line):
            found.append(line)
            in_traceback = line.startswith("Traceback")
        elif in_traceback and line[:1] not in ("", " "):
            found[-1] += f" {line}"
            in_traceback = False
    return found
