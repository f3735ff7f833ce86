"""A shop service that records each of its effects, so that a chaos run can detect duplicates.

    python -m outlast.cluster.lab.chaos.service inventory --data DIR ...

Each `effect` row is written in the same transaction as the effect, so a step or compensation that ran twice has two
rows.
"""

import argparse
import inspect
from collections.abc import Awaitable, Sequence
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

import apsw

from outlast.participants.cli.argument_types import a_path
from outlast.participants.cli.arguments import add_server_arguments, serve_or_explain
from outlast.participants.manager import ResourceManager
from outlast.participants.operations import After, Operations
from outlast.participants.shop import SERVICES
from outlast.participants.shop.places import dsn_of
from outlast.participants.shop.shop_service import kind_of
from outlast.participants.sqlite.manager import SqliteManager

_TABLE: Final = (
    "CREATE TABLE IF NOT EXISTS effect(id VARCHAR(32) PRIMARY KEY NOT NULL, gid VARCHAR(64) NOT NULL, "
    "what VARCHAR(8) NOT NULL)"
)
SCHEMA: Final = f"{_TABLE} WITHOUT ROWID;"
"""For SQLite."""

SCHEMA_ON_SERVER: Final = f"{_TABLE};"

_QUERY: Final = "SELECT gid, what, count(*) FROM effect GROUP BY gid, what"
_BUSY_MS: Final = 5000


class Noted(Operations):
    """Wraps `operations`, and records an `effect` row for each operation or compensation that runs."""

    def __init__(self, operations: Operations) -> None:
        super().__init__()
        self._noted = operations
        self.may_leave_traces = operations.may_leave_traces

    def run(self, target: object, payload: bytes) -> Any:
        """Runs the operation and records it."""
        return _note(target, "done", self._noted.run(target, payload))

    def run_step(self, target: object, payload: bytes, *, undoable: bool | None) -> Any:
        """Runs the step and records it."""
        return _note(target, "done", self._noted.run_step(target, payload, undoable=undoable))

    def run_after(self, what: After, target: object, payload: bytes, result: bytes | None) -> Any:
        """Runs a compensation, cancel or confirm. A confirm is not recorded, because its try already was."""
        value = self._noted.run_after(what, target, payload, result)
        return value if what is After.CONFIRM else _note(target, "undone", value)

    def reserves(self, payload: bytes) -> bool:
        """Returns whether the payload's operation is a TCC reservation."""
        return self._noted.reserves(payload)

    def undoes_refused(self, payload: bytes, what: After = After.UNDO) -> bool:
        """Returns whether the payload's operation may leave effects even if it refuses."""
        return self._noted.undoes_refused(payload, what)

    def is_irreversible(self, payload: bytes) -> bool:
        """Returns whether the payload's operation may leave effects, but has no compensation."""
        return self._noted.is_irreversible(payload)


def _note(branch: Any, what: str, value: Any) -> Any:
    row = (uuid4().hex, branch.gid, what)
    if inspect.isawaitable(value):
        return _note_later(branch, row, value)
    branch.execute("INSERT INTO effect VALUES (?, ?, ?)", row)
    return value


async def _note_later(branch: Any, row: tuple[str, str, str], value: Awaitable[Any]) -> Any:
    returned = await value
    await branch.execute("INSERT INTO effect VALUES ($1, $2, $3)", *row)
    return returned


async def read_effects(folder: Path, service: str) -> dict[str, tuple[int, int]]:
    """How often this service of the shop in `folder` has done something, and undone it, by gid."""
    dsn = dsn_of(folder, service)
    if dsn is not None:
        _, found_there = await kind_of(dsn).read(dsn, {"effect": _QUERY})
        rows: list[tuple[Any, ...]] = found_there["effect"]
    else:
        connection = apsw.Connection(str(folder / SERVICES[service].DATABASE), flags=apsw.SQLITE_OPEN_READWRITE)
        try:
            connection.set_busy_timeout(_BUSY_MS)
            rows = connection.execute(_QUERY).fetchall()
        finally:
            connection.close()
    found: dict[str, tuple[int, int]] = {}
    for gid, what, count in rows:
        done, undone = found.get(gid, (0, 0))
        found[gid] = (done + count, undone) if what == "done" else (done, undone + count)
    return found


def manager(service: str, data: Path) -> ResourceManager:
    """Makes the resource manager of a service whose data is in `data`, or where a file there says."""
    dsn = dsn_of(data, service)
    if dsn is not None:
        from outlast.participants.postgres.manager import PostgresManager  # it needs asyncpg
        from outlast.participants.shop.on_postgres import OPERATIONS

        return PostgresManager(dsn, Noted(OPERATIONS[service]))
    module = SERVICES[service]
    return SqliteManager(data / module.DATABASE, Noted(module.operations), schema=module.SCHEMA + SCHEMA)


def main(argv: Sequence[str] | None = None) -> int:
    """Serves until it is stopped; returns the exit status."""
    parser = argparse.ArgumentParser(prog="python -m outlast.cluster.lab.chaos.service", description=__doc__)
    parser.add_argument("service", choices=sorted(SERVICES))
    parser.add_argument("--data", type=a_path, required=True, help="the directory that holds the databases")
    add_server_arguments(parser)
    arguments = parser.parse_args(argv)
    return serve_or_explain(manager(arguments.service, arguments.data), arguments)


if __name__ == "__main__":
    raise SystemExit(main())
