"""`make bench-peers`: sagas of two steps with Outlast, DBOS and Restate in turns, beside the least that they need.

Outlast has three nodes, DBOS one application and one PostgreSQL server, and Restate one server and one application. All
keep what they have done on disk, and no service does anything. The peers are installed into a temporary folder, with
pip and npm; they keep their own default settings.

    python -m tests.bench.peers --peers DBOS
"""

import argparse
import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from outlast.cluster.http_client import Caller
from outlast.cluster.lab.servers.postgres import PostgresServer
from outlast.cluster.lab.servers.server import server_folder
from outlast.cluster.local.ports import HOST, free_ports, is_free
from tests.bench.compare import ROOT, bare_path, bare_process, cluster, plan
from tests.bench.turns import Outlast, Side, carry_out, options, take_turns

_LISTENS_S = 60.0


def _install(*words: object) -> None:
    try:
        subprocess.run([str(word) for word in words], check=True)
    except FileNotFoundError as error:
        raise SystemExit(f"{words[0]} is not installed; choose other peers with --peers") from error


def _spawn(stack: AsyncExitStack, log: Path, *words: object, **settings: str) -> subprocess.Popen[bytes]:
    """Runs a program in the log's folder, until the stack ends."""
    with log.open("wb") as output:
        process = subprocess.Popen(
            [str(word) for word in words],
            cwd=log.parent,
            env={**os.environ, **settings},
            stdout=output,
            stderr=subprocess.STDOUT,
            process_group=0,
        )
    stack.callback(_end, process)
    return process


def _end(process: subprocess.Popen[bytes]) -> None:
    """Ends it with all that it has started."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


async def _start(stack: AsyncExitStack, folder: Path, port: int, *words: object, **settings: str) -> int:
    """Returns the pid of a program that listens on `port`."""
    log = folder / f"{port}.log"
    process = _spawn(stack, log, *words, **settings)
    async with asyncio.timeout(_LISTENS_S):
        while is_free(port):
            if process.poll() is not None:
                raise SystemExit(f"{words[0]} has ended: {log.read_text()}")
            await asyncio.sleep(0.1)
    return process.pid


async def _dbos(stack: AsyncExitStack, folder: Path, services: Sequence[int]) -> Side:
    _install(sys.executable, "-m", "venv", folder)
    _install(folder / "bin" / "pip", "install", "--quiet", "--disable-pip-version-check", "dbos==3.9.0", "uvloop")
    server = PostgresServer(server_folder("outlast-bench-"))
    stack.callback(server.remove)
    stack.push_async_callback(server.stop)
    await server.start()
    database = await server.create_database("dbos")
    (port,) = free_ports(1)
    words = (folder / "bin" / "python", "-m", "tests.bench.dbos_sagas", port, database, *services)
    application = await _start(stack, folder, port, *words)
    return Side(
        {"urls": [f"http://{HOST}:{port}"], "branches": []}, {"application": [application], "PostgreSQL": [server.pid]}
    )


async def _restate(stack: AsyncExitStack, folder: Path, services: Sequence[int]) -> Side:
    packages = ("@restatedev/restate-server@1.8.1", "@restatedev/restate-sdk@1.18.4")
    _install("npm", "install", "--silent", "--prefix", folder, *packages)
    shutil.copy(Path(__file__).parent / "restate_sagas.mjs", folder)
    node, admin, ingress, port = free_ports(4)
    server = await _start(
        *(stack, folder, ingress, folder / "node_modules" / ".bin" / "restate-server"),
        *("--listen-mode", "tcp", "--bind-address", f"{HOST}:{node}"),
        RESTATE_ADMIN__BIND_ADDRESS=f"{HOST}:{admin}",
        RESTATE_INGRESS__BIND_ADDRESS=f"{HOST}:{ingress}",
        RESTATE_DISABLE_TELEMETRY="true",
    )
    words = ("node", "restate_sagas.mjs", port, *services)
    application = await _start(stack, folder, port, *words, RESTATE_LOGGING="WARN")
    async with Caller() as caller:
        where = {"uri": f"http://{HOST}:{port}"}
        answer = await caller.once("POST", f"http://{HOST}:{admin}/deployments", body=where, within_s=_LISTENS_S)
    if answer.status != 201:
        raise SystemExit(f"Restate does not take the application: {answer.body}")
    return Side(
        {"urls": [f"http://{HOST}:{ingress}"], "path": "/sagas/run", "branches": []},
        {"server": [server], "application": [application]},
    )


_PEERS = {"DBOS": _dbos, "Restate": _restate}


async def _measure(arguments: argparse.Namespace) -> list[dict[str, Any]]:
    os.environ["PYTHONPATH"] = str(ROOT)
    async with AsyncExitStack() as stack:
        services = free_ports(2)
        for port in services:
            await bare_process(stack, port)
        sides: dict[str, Side] = {"Outlast": Outlast(await cluster(stack, ROOT), plan("sagas"))}
        for name in arguments.peers:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="outlast-bench-")))
            sides[name] = await _PEERS[name](stack, folder, services)
        sides["bare path"] = await bare_path(stack)
        return await take_turns("sagas", sides, arguments)


if __name__ == "__main__":
    parser = options(__doc__)
    parser.add_argument("--peers", nargs="*", choices=_PEERS, default=list(_PEERS))
    carry_out(_measure, parser)
