"""Opens the data that the first release left behind, and checks all of it."""

import asyncio
import json
import os
import re
import signal
import sqlite3
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from outlast.cluster.http_client import ApiResponse, Caller
from outlast.cluster.local.ports import HOST, free_ports

HERE = Path(__file__).parent
LEFT_AT = datetime(2026, 12, 19, tzinfo=UTC)
"""When nothing had been forgotten, and no deadline was over."""
OUTLAST = [sys.executable, "-P", "-m", "outlast.cluster.cli"]
PORTS = 11
"""Three nodes have two each, the shop's three services and the partner one, and one lies between them."""
PATIENCE_S = 60.0


class Left:
    """A copy of what was left, on ports of its own, and as of that day."""

    def __init__(self, folder: Path) -> None:
        with tarfile.open(HERE / "released.tar.gz") as archive:
            archive.extractall(folder, filter="data")
        self.folder, self.data = folder, folder / "data"
        self.found: dict[str, Any] = json.loads((folder / "released.json").read_text())
        self.transactions: dict[str, dict[str, Any]] = self.found["transactions"]
        ports = dict(zip(range(self.found["port"], self.found["port"] + PORTS), free_ports(PORTS), strict=True))
        for file in (*self.data.glob("n*/node.toml"), self.data / "cluster.json"):
            text = re.sub(rf"{HOST}:(\d+)", lambda match: f"{HOST}:{ports[int(match[1])]}", file.read_text())
            file.write_text(text)
        self.urls = [f"http://{HOST}:{port}" for port in list(ports.values())[:3]]
        self.partner_port = ports[self.found["port"] + PORTS - 1]
        ago_s = round((datetime.now(UTC) - LEFT_AT).total_seconds())
        self.environment = {**os.environ, "PYTHONPATH": str(HERE / "then"), "AGO_S": str(ago_s)}
        self.partner: subprocess.Popen[bytes] | None = None

    def outlast(self, *words: object) -> str:
        """What the command says. It must succeed."""
        done = subprocess.run(
            [*OUTLAST, *map(str, words)],
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=4 * PATIENCE_S,
            check=False,
        )
        logs = "".join(path.read_text()[-1000:] for path in self.data.glob("n*/log.txt"))
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}\n{logs}"
        return done.stdout

    def start(self) -> None:
        """As its user would; and the participant in plain Python."""
        with (self.folder / "partner.txt").open("w") as log:
            words = [sys.executable, "partner.py", str(self.partner_port), "partner.json"]
            self.partner = subprocess.Popen(words, cwd=self.folder, stdout=log, stderr=log)
        self.outlast("up", "--shop", "--detach", "--data", self.data)

    def stop(self) -> None:
        if self.partner is not None:
            self.outlast("down", "--data", self.data)
            self.partner.send_signal(signal.SIGTERM)
            self.partner.wait(30)

    def table(self, file: str, query: str) -> list[tuple[Any, ...]]:
        with closing(sqlite3.connect(self.data / "shop" / file)) as database:
            return database.execute(query).fetchall()


@pytest.fixture
def left(tmp_path: Path) -> Iterator[Left]:
    left = Left(tmp_path)
    yield left
    left.stop()


async def ask(caller: Caller, method: str, path: str, body: object = None, **headers: str) -> ApiResponse:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return await caller.anywhere(method, path, body=body, headers=named, within_s=PATIENCE_S)


async def look_at_all(left: Left, caller: Caller, kept: set[str]) -> None:
    """Every transaction has the outcome that its customer was told; those that are not `kept` may be forgotten."""
    gate = asyncio.Semaphore(8)

    async def look(gid: str) -> ApiResponse:
        async with gate:
            return await ask(caller, "GET", f"/v1/transactions/{gid}")

    answers = await asyncio.gather(*map(look, left.transactions))
    for (gid, row), (status, found, _) in zip(left.transactions.items(), answers, strict=True):
        if gid not in kept and status in (404, 410):
            continue
        assert status == 200, (gid, found)
        assert found["state"] == row["outcome"], gid
        assert found["reason"] == row["reason"] or gid not in kept, gid
    # A customer who asks again under his key is told of what was done, and nothing is done twice.
    for gid in [gid for gid in kept if left.transactions[gid]["outcome"] == "committed"][:5]:
        row = left.transactions[gid]
        again = {"branches": row["body"], "timeout_s": 60}
        answer = await ask(caller, "POST", "/v1/transactions", again, Idempotency_Key=row["key"])
        assert (answer.status, answer.body["gid"]) == (200, gid)
