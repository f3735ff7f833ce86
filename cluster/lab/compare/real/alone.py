"""The baseline for all protocols: all banks in one SQLite file, with no coordinator.

A transfer is one local transaction. Concurrent transfers share a sync (group commit), as they do in participants.
`python -m outlast.cluster.lab.compare.real.alone --hub PORT ...` serves the database to the hub.
"""

import argparse
import asyncio
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import apsw

from outlast.participants.cli.argument_types import a_path, a_port

from ....local.ports import HOST
from ..transfers import ACCOUNTS, BANKS
from .bank import schema
from .frames import line
from .together import Together

type _Frame = dict[str, Any]


def open_books(path: Path) -> apsw.Connection:
    """Creates a database with the accounts of all banks, one bank after another."""
    db = apsw.Connection(str(path))
    db.execute("PRAGMA journal_mode = wal")
    db.execute("PRAGMA synchronous = full")
    with db:
        db.execute(schema(ACCOUNTS * len(BANKS)))
    return db


def transact(db: apsw.Connection, number: int, parts: Sequence[tuple[str, int, int]]) -> bool:
    """Applies one transfer in the open transaction. Returns False, and changes nothing, if funds are insufficient."""
    moves = [(amount, BANKS.index(bank) * ACCOUNTS + account) for bank, account, amount in parts]
    for amount, account in moves:
        [(balance,)] = db.execute("SELECT balance FROM accounts WHERE id = ?", (account,))
        if int(str(balance)) + amount < 0:
            return False
    db.executemany("UPDATE accounts SET balance = balance + ? WHERE id = ?", moves)
    db.execute("INSERT INTO moves VALUES (?, 0)", (number,))
    return True


async def serve(name: str, folder: Path, port: int) -> None:
    """Serves the database until the hub disconnects."""
    db = open_books(folder / f"{name}.db")
    reader, writer = await asyncio.open_connection(HOST, port)
    writer.write(line(name=name))

    def write(batch: Sequence[_Frame]) -> list[bool]:
        committed: list[bool] = []
        with db:
            committed += [transact(db, wanted["number"], wanted["parts"]) for wanted in batch]
        return committed

    together = Together[_Frame, bool](lambda batch: asyncio.to_thread(write, batch))

    async def answer(wanted: _Frame) -> None:
        committed = await together(wanted)
        writer.write(line(number=wanted["number"], ended=committed))
        writer.write(line(number=wanted["number"], answer=committed))

    async with asyncio.TaskGroup() as tasks:
        while frame := await reader.readline():
            tasks.create_task(answer(json.loads(frame)))


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the baseline, and returns the exit status."""
    parser = argparse.ArgumentParser(prog="python -m outlast.cluster.lab.compare.real.alone", description=__doc__)
    parser.add_argument("--hub", type=a_port, required=True)
    parser.add_argument("--name", required=True)
    parser.add_argument("--data", type=a_path, required=True)
    arguments = parser.parse_args(argv)
    asyncio.run(serve(arguments.name, arguments.data, arguments.hub))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
