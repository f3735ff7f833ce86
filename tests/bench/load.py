"""A load generator as a process of its own: as many clients as asked for, each sending one transaction after another.

It speaks just enough HTTP/1.1 over kept connections to cost little beside what it measures. What a client sees is
timed: from the request's first byte to the response's last.

    python -m tests.bench.load '{"urls": [...], "clients": 64, "seconds": 5, "branches": [...]}'
"""

import asyncio
import json
import random
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, cast
from urllib.parse import urlsplit

import uvloop


class Connection(asyncio.Protocol):
    """One kept connection; one request at a time."""

    def __init__(self) -> None:
        self._buffer = b""
        self._answer: asyncio.Future[tuple[int, bytes]] | None = None
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not derive from asyncio's.
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(exc or ConnectionResetError("closed"))

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        head, blank, rest = self._buffer.partition(b"\r\n\r\n")
        if not blank or self._answer is None or self._answer.cancelled():
            return
        length = 0
        for line in head.split(b"\r\n")[1:]:
            if line[:15].lower() == b"content-length:":
                length = int(line[15:])
        if len(rest) >= length:
            self._buffer = rest[length:]
            self._answer.set_result((int(head[9:12]), rest[:length]))

    @property
    def closed(self) -> bool:
        return self._transport is None or self._transport.is_closing()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    async def ask(self, request: bytes) -> tuple[int, bytes]:
        self._answer = asyncio.get_running_loop().create_future()
        assert self._transport is not None
        self._transport.write(request)
        return await self._answer


class Tally:
    """The transactions of one turn, which begins with a warm-up that is not measured. Threads may share it."""

    def __init__(self, plan: Mapping[str, Any]) -> None:
        self._seconds = plan["seconds"]
        self._warm_s = time.perf_counter() + plan.get("warm_up", 1.0)
        self._warm_up: list[str] = []
        self._measured: list[tuple[float, str]] = []

    @property
    def running(self) -> bool:
        """Whether clients should begin another transaction. On a busy machine, a turn lasts until one was measured."""
        return time.perf_counter() < self._warm_s + self._seconds or not self._measured

    def add(self, started_s: float, ended_s: float, outcome: str) -> None:
        if started_s < self._warm_s:
            self._warm_up.append(outcome)
        else:
            self._measured.append(((ended_s - started_s) * 1000, outcome))

    def report(self) -> None:
        """Prints the figures that `run` returns."""
        ordered = sorted(latency_ms for latency_ms, _ in self._measured)
        figures = {
            "per_second": round(len(ordered) / self._seconds, 1),
            "p50_ms": round(ordered[len(ordered) // 2], 2),
            "p99_ms": round(ordered[int(len(ordered) * 0.99)], 2),
            "outcomes": Counter(outcome for _, outcome in self._measured),
            "warm_up": len(self._warm_up),
        }
        print(json.dumps(figures))


def _branches(templates: list[dict[str, Any]], spread: int, rng: random.Random) -> list[dict[str, Any]]:
    """`spread` rows, so that clients do not all want one row's lock; {n} in a string payload field becomes the row."""

    def fill(value: Any) -> Any:
        return value.replace("{n}", str(rng.randrange(spread))) if isinstance(value, str) else value

    return [
        {**branch, "payload": {name: fill(value) for name, value in branch.get("payload", {}).items()}}
        for branch in templates
    ]


async def _client(number: int, plan: dict[str, Any], tally: Tally) -> None:
    url = urlsplit(plan["urls"][number % len(plan["urls"])])
    rng = random.Random(number)
    loop = asyncio.get_running_loop()
    _, connection = await loop.create_connection(Connection, url.hostname, url.port)
    authorization = f"Authorization: Bearer {plan['token']}\r\n" if "token" in plan else ""
    while tally.running:
        branches = _branches(plan["branches"], plan.get("spread", 1000), rng)
        body = json.dumps({"protocol": plan.get("protocol", "2pc"), "branches": branches}).encode()
        head = (
            f"POST {plan.get('path', '/v1/transactions')} HTTP/1.1\r\nHost: {url.netloc}\r\n"
            f"{authorization}Content-Type: application/json\r\n"
            f"Content-Length: {len(body)}\r\n\r\n"
        )
        started_s = time.perf_counter()
        status, answer = await connection.ask(head.encode() + body)
        ended_s = time.perf_counter()
        tally.add(started_s, ended_s, str(json.loads(answer).get("decision")) if status == 200 else str(status))


def transfers(names: Sequence[str], accounts: int, protocol: str = "2pc") -> dict[str, Any]:
    """The part of a plan that says what is done: a cent for one of so many accounts at each of these participants."""
    payload = {"op": "add", "account": "{n}", "cents": 1}
    branches = [{"participant": name, "payload": payload} for name in names]
    return {"protocol": protocol, "spread": accounts, "branches": branches}


async def run(plan: dict[str, Any]) -> dict[str, Any]:
    """Runs the plan in a separate process and returns its figures. The plan's `module` replaces this load generator."""
    module = plan.get("module", "tests.bench.load")
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", module, json.dumps(plan), stdout=asyncio.subprocess.PIPE
    )
    try:
        output, _ = await asyncio.wait_for(process.communicate(), plan["seconds"] + 60)
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode != 0:
        raise SystemExit(f"the load generator failed with exit status {process.returncode}")
    figures: dict[str, Any] = json.loads(output)
    return figures


async def _main(plan: dict[str, Any]) -> None:
    tally = Tally(plan)
    await asyncio.gather(*(_client(number, plan, tally) for number in range(plan["clients"])))
    tally.report()


if __name__ == "__main__":
    uvloop.run(_main(json.loads(sys.argv[1])))
