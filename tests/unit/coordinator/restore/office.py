"""Two SQLite participants that record the names of their steps, for the tests of restores."""

import sqlite3
from contextlib import closing
from typing import Any

from outlast import Operations, Started
from outlast.participants.sqlite import SqliteManager
from tests.support.waiting import eventually

operations = Operations()


@operations.operation
def work(branch, name: str, waits: bool, value: Any):
    branch.execute("INSERT INTO work VALUES (?, ?)", (name, repr(value)))
    return Started() if waits else None


@work.undo
def undo(branch, done: Any, name: str, waits: bool, value: Any):
    branch.execute("DELETE FROM work WHERE name = ? AND value = ?", (name, repr(value)))


def step(name, *, kind="step", waits=False, value=None):
    payload = {"op": "work", "name": name, "waits": waits, "value": value}
    return {"branch": name, "participant": "a", "kind": kind, "payload": payload}


class Office:
    """The participants of one cluster. Their databases outlive it."""

    def __init__(self, folder, copy=b""):
        self.folder, self.copy = folder, copy
        schema = "CREATE TABLE IF NOT EXISTS work(name TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID"
        self.a, self.b = (SqliteManager(folder / f"{name}.db", operations, schema=schema) for name in "ab")

    def work(self):
        with closing(sqlite3.connect(self.folder / "a.db")) as database:
            return {name for (name,) in database.execute("SELECT name FROM work")}


async def ended(life, gid):
    await eventually(lambda: life.node.node.ledger.get(gid).ended_at is not None)
    return await life.node.show(gid)
