"""Generates load: simulated customers arrive at a steady rate, and retry until they know the outcome.

`Customers` keeps the arrival rate however slow the cluster is. `Requests` submits transactions with idempotency keys to
random nodes, retries until the answer is definite, and records each request. Callers that use the Python client need
only `Customers`.
"""

import asyncio
import random
from collections.abc import Callable, Coroutine, Mapping
from itertools import count
from typing import Any, Final, NamedTuple

from outlast.coordinator.client.retries import backoff_s, jittered_s

from ..http_client import ApiResponse, Caller, Unreachable
from .history import SAGA, SHOP, History

MOST: Final = 50
"""The default limit on customers who wait at once."""

TRY_S: Final = 4.0
"""How long to wait before trying another node. A running node answers 503 within 3 s; a paused node never answers."""

OUTCOMES: Final = {"commit": "committed", "abort": "aborted"}
"""The history's name for each decision."""

_CANCEL_S: Final = 1.0


Serve = Callable[[int], Coroutine[Any, Any, None]]
"""Acts as the customer with the given number, and records a `served` event when done."""


class Customers:
    """Starts customers at a steady rate. While `most` are waiting, new ones are turned away, as by a full pool."""

    def __init__(
        self,
        history: History,
        serve: Serve,
        *,
        seed: int,
        per_s: float,
        most: int = MOST,
    ) -> None:
        self.begun = 0
        self.turned_away = 0
        self.most = most
        self.last: int | None = None
        """The number of admitted customers after which arrivals stop, or None if it is not known yet."""
        self._history, self._serve, self._per_s = history, serve, per_s
        self._rng = random.Random(f"customers {seed}")
        self._here: set[asyncio.Task[None]] = set()
        self._over = asyncio.Event()

    @property
    def waiting(self) -> int:
        """The number of customers who have arrived and not yet left."""
        return len(self._here)

    def stop(self) -> None:
        """Stops new arrivals."""
        self._over.set()

    async def run(self) -> None:
        """Starts customers until `stop` is called or `last` is reached, and then waits for all of them to leave."""
        async with asyncio.TaskGroup() as group:
            try:
                await self._let_come(group)
            except asyncio.CancelledError:
                # A customer whose request ends at this very moment can miss the cancellation, so cancel repeatedly.
                while self._here:
                    for task in self._here:
                        task.cancel()
                    await asyncio.wait(self._here, timeout=_CANCEL_S)
                raise

    async def _let_come(self, group: asyncio.TaskGroup) -> None:
        due_s = self._history.now_s
        for number in count(1):
            if self.last is not None and self.begun >= self.last:
                return
            self._history.note("came", client=number, late_s=round(max(0.0, self._history.now_s - due_s), 3))
            if self.waiting < self.most:
                self.begun += 1
                task = group.create_task(self._serve(number))
                self._here.add(task)
                task.add_done_callback(self._here.discard)
            else:
                self.turned_away += 1
            due_s += self._rng.uniform(0.5, 1.5) / self._per_s
            try:
                async with asyncio.timeout(max(0.0, due_s - self._history.now_s)):
                    await self._over.wait()
            except TimeoutError:
                continue
            return


class Answered(NamedTuple):
    """The answer to a request that begins a transaction, as the history records it.

    retryable: the transaction was aborted, but a new one may succeed.
    retry_after_s: when to retry, if the answer said so.
    """

    outcome: str
    gid: str | None
    detail: str | None
    retryable: bool = False
    retry_after_s: float | None = None

    @property
    def definite(self) -> bool:
        """Whether a retry of the same request would get the same answer."""
        return self.outcome not in ("undecided", "unknown")


class Requests:
    """Submits transactions to the nodes through `caller`, and records every request and its answer."""

    def __init__(self, caller: Caller, nodes: Mapping[str, str], history: History) -> None:
        self.closing = False
        """Whether customers must stop beginning new transactions."""
        self._until_s = float("inf")
        self._caller, self._nodes, self._history = caller, nodes, history

    def close(self, *, patience_s: float) -> None:
        """Stops new transactions. Pending requests are retried for another `patience_s` seconds."""
        self.closing, self._until_s = True, self._history.now_s + patience_s

    async def until_definite(
        self, rng: random.Random, client: object, key: str, body: Mapping[str, Any], **named: Any
    ) -> Answered | None:
        """Repeats `ask` until the answer is definite. Returns None if the time allowed by `close` runs out first."""
        tries = 0
        while self._history.now_s < self._until_s:
            tries += 1
            answered = await self.ask(rng, client, key, body, **named)
            if answered.definite:
                return answered
            again_s = answered.retry_after_s
            await asyncio.sleep(backoff_s(rng, tries) if again_s is None else jittered_s(rng, again_s, tries))
        return None

    async def ask(
        self,
        rng: random.Random,
        client: object,
        key: str,
        body: Mapping[str, Any],
        *,
        name: str = "order",
        sort: str | None = None,
        path: str = "",
        within_s: float = TRY_S,
    ) -> Answered:
        """Sends one request to a random node.

        name: the history's name for `body`.
        sort: the kind of transaction.
        path: a suffix for /v1/transactions.
        """
        node = rng.choice([*self._nodes])
        of = sort or (SAGA if body.get("protocol") == "saga" else SHOP)
        op = self._history.asked(client=client, key=key, body=name, node=node, of=of)
        url = f"{self._nodes[node]}/v1/transactions{path}"
        try:
            answer = await self._caller.once(
                "POST", url, body=body, headers={"Idempotency-Key": key}, within_s=within_s
            )
        except Unreachable as error:
            answered = Answered("unknown", None, str(error))
        else:
            answered = _answered(answer)
        self._history.note("answered", op=op, **answered._asdict())
        return answered

    async def read(self, rng: random.Random, client: object, gid: str, *, abort: bool = False) -> None:
        """Reads a transaction's outcome from a random node. With `abort`, asks the node to abort it if still open."""
        node = rng.choice([*self._nodes])
        url = f"{self._nodes[node]}/v1/transactions/{gid}"
        try:
            if abort:
                answer = await self._caller.once("POST", f"{url}/abort", body={}, within_s=TRY_S)
            else:
                answer = await self._caller.once("GET", url, within_s=TRY_S)
        except Unreachable:
            return
        if answer.status in (200, 202, 404, 410):
            self._history.note("read", client=client, node=node, gid=gid, outcome=seen(answer))


def _answered(answer: ApiResponse) -> Answered:
    if answer.status in (200, 202):
        reason = answer.body.get("reason")
        retryable = bool(answer.body.get("retryable"))
        return Answered(seen(answer), answer.body["gid"], None if reason is None else str(reason), retryable)
    code = answer.body.get("code") if isinstance(answer.body, dict) else None
    if code == "idempotency_key_reused":
        return Answered("reused", None, None)
    if answer.status in (429, 503) and answer.retry_after_s is not None:
        return Answered("unknown", None, f"{answer.status} {code}", retry_after_s=answer.retry_after_s)
    return Answered("surprise", None, f"{answer.status} {answer.body}")


def seen(answer: ApiResponse) -> str:
    """Returns the history's name for the outcome that a response reports."""
    if answer.status == 404:
        return "missing"
    if answer.status == 410:
        return "forgotten"
    decision = answer.body["decision"]
    return "undecided" if decision is None else OUTCOMES[decision]
