"""Somebody who uses Outlast as the released version documents it: its command, and HTTP from Python's own library."""

import contextlib
import io
import json
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any
from unittest.mock import patch

from outlast.cluster.cli import main
from outlast.cluster.local.cluster import LocalCluster
from outlast.cluster.local.ports import HOST, free_ports
from tests.support.waiting import wait_until
from tests.support.world import UNHURRIED

HERE = Path(__file__).parent
NODES = 3
TRANSACTION = {
    *("gid", "protocol", "state", "decision", "reason", "retryable", "epoch", "branches"),
    *("started_at", "decided_at", "ended_at"),
}
"""What everybody is told of a transaction."""
RESERVE = {"op": "reserve", "sku": "tea", "quantity": 1}
"""What `stock` understands; see stock.py."""


def outlast(*words: object, status: int | tuple[int, ...] = 0, stdin: str = "") -> str:
    """What the command says, on both outputs, with this exit status."""
    if words[0] in ("up", "start"):
        # What it starts outlives it, so it needs a process of its own.
        command = [sys.executable, "-P", "-m", "outlast.cluster.cli", *map(str, words)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout
    said = io.StringIO()
    with contextlib.redirect_stdout(said), contextlib.redirect_stderr(said), patch("sys.stdin", io.StringIO(stdin)):
        try:
            ended = main([str(word) for word in words])
        except SystemExit as end:  # --help, --version, and wrong usage
            ended = int(end.code or 0)
    assert ended in (status if isinstance(status, tuple) else (status,)), (words, ended, said.getvalue())
    assert "Traceback" not in said.getvalue()
    return said.getvalue()


def ask(method: str, url: str, body: object = None, *, status: int = 200, code: str = "", **headers: str) -> Any:
    """The answer, which has this status; and, of a problem, this code. Asks again as long as 503 says so."""
    data = None if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    request = urllib.request.Request(url, data=data, method=method, headers=named)

    def once() -> tuple[int, bytes, str] | None:
        try:
            with urllib.request.urlopen(request, timeout=30) as answer:
                return answer.status, answer.read(), answer.headers["Content-Type"] or ""
        except urllib.error.HTTPError as error:
            return None if error.code == 503 else (error.code, error.read(), error.headers["Content-Type"])

    found, text, kind = wait_until(once, f"an answer to {method} {url}")
    assert found == status, (method, url, str(body)[:200], text[:300])
    value = json.loads(text) if text and "json" in kind else text.decode()
    if code:
        assert kind.startswith("application/problem+json")
        assert value["code"] == code
        assert {"type", "title", "status", "detail"} <= value.keys()
    return value


class User:
    """With a cluster that `outlast up` has started in a folder, and two participants: `stock`, and `echo`."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.data = folder, folder / "c"
        self.started: list[subprocess.Popen[str]] = []
        # With the default election timeout, a stall of the machine could abort a transaction that must commit.
        LocalCluster(self.data, nodes=NODES, settings=UNHURRIED).lay_out()
        self.told = json.loads(outlast("up", "--data", self.data, "--nodes", NODES, "--detach", "--json"))
        self.urls = [row["url"] for row in json.loads((self.data / "cluster.json").read_text())["nodes"]]
        self.stock, self.echo, self.nowhere = (f"http://{HOST}:{port}" for port in free_ports(3))
        operations = ("--operations", "stock:operations", "--schema", HERE / "stock.sql", "--file", folder / "stock.db")
        self.serve("sqlite", *operations, "--host", HOST, "--name", "stock", "--register", self.urls[0], url=self.stock)
        self.serve("null", "--name", "echo", "--register", self.urls[1], "--coordinator", self.urls[0], url=self.echo)

    def serve(self, *words: object, url: str) -> None:
        """A participant of the command line, until the end."""
        log = self.folder / f"participant-{len(self.started)}.txt"
        command = [sys.executable, "-m", "outlast.cluster.cli", "participant", *words, "--port", url.rpartition(":")[2]]
        with log.open("w") as file:
            self.started.append(
                subprocess.Popen(list(map(str, command)), cwd=HERE, stdout=file, stderr=file, text=True)
            )
        wait_until(lambda: "registered as" in log.read_text(), f"{words} is registered", within_s=60)

    def ask(self, method: str, path: str, body: object = None, **more: Any) -> Any:
        """Asks the first node."""
        return ask(method, self.urls[0] + path, body, **more)

    def stop(self) -> None:
        for process in self.started:
            process.terminate()
        for process in self.started:
            process.wait(30)
        outlast("down", "--data", self.data)
