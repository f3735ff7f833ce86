"""A participant on a SQLite file, with accounts and operations for tests."""

import json
import sys
import time
from contextlib import suppress

import apsw

from outlast.coordinator.protocol.messages import (
    Abort,
    Acked,
    Commit,
    Do,
    Prepare,
    Prepared,
    Stamp,
)
from outlast.participants.manager import Envelope
from outlast.participants.operations import Operations, Refuse
from outlast.participants.sqlite import SqliteBranch, SqliteManager, SqliteSettings

SCHEMA = """
CREATE TABLE IF NOT EXISTS account(name TEXT PRIMARY KEY NOT NULL, balance INTEGER NOT NULL, email TEXT UNIQUE);
CREATE TABLE IF NOT EXISTS entry(
  id TEXT PRIMARY KEY NOT NULL, account TEXT NOT NULL REFERENCES account(name) ON DELETE CASCADE
    DEFERRABLE INITIALLY DEFERRED
) WITHOUT ROWID;
INSERT INTO account VALUES ('ann', 100, 'ann@shop'), ('bob', 100, NULL), ('cy', 100, NULL) ON CONFLICT DO NOTHING;
"""
operations = Operations()


@operations.operation("sql")
def sql(branch: SqliteBranch, statements: list) -> list:
    """Tests may send SQL; nobody else should offer this."""
    rows: list = []
    for statement in statements:
        rows = [list(row) for row in branch.execute(statement)]
    return rows


@operations.operation("share")
def share(branch: SqliteBranch, account: str, statements: list) -> None:
    branch.lock_shared("account", account)
    for statement in statements:
        branch.execute(statement)


@operations.operation("lock_any")
def lock_any(branch: SqliteBranch, names: list) -> None:
    for name in names:
        with suppress(Refuse):
            branch.lock_for_update("account", name)


@operations.operation("half")
@operations.operation("wholly")
def half(branch: SqliteBranch, statements: str, read: bool = False) -> None:
    """Runs several statements at once, and reads no rows unless it is to."""
    rows = branch.execute(statements)
    if read:
        list(rows)


@operations.undo("wholly")
def other_half(branch: SqliteBranch, done: None, statements: str) -> None:
    half(branch, statements)


@operations.operation("around_savepoint")
def around_savepoint(branch: SqliteBranch, statement: str) -> None:
    """Runs the statement before and inside a savepoint, and reads at most its first row."""
    branch.execute(statement)
    names = branch.execute("SELECT name FROM account")
    with branch.transaction():
        branch.one(statement)
    assert len(list(names)) == 3, "a query stays open"


@operations.operation("open_if_missing")
def open_account_if_missing(branch: SqliteBranch, name: str) -> None:
    branch.execute("INSERT INTO account VALUES (?, 0, NULL) ON CONFLICT DO NOTHING", (name,))


@operations.operation
def open_on_cursor(branch: SqliteBranch, method: str, bindings: list, with_get: bool) -> None:
    sql = "INSERT INTO account VALUES (?, 0, NULL) RETURNING name"
    with suppress(apsw.ConstraintError):
        cursor = getattr(branch.execute("SELECT 1 WHERE 0"), method)(sql, bindings)
        assert cursor.get if with_get else cursor.fetchall()


@operations.operation("open")
def open_account(branch: SqliteBranch, name: str, how: str = "") -> None:
    try:
        branch.execute("INSERT INTO account VALUES (?, 0, NULL)", (name,))
    except apsw.ConstraintError:
        if how == "another":
            branch.execute("INSERT INTO account VALUES (?, 0, NULL)", (f"{name}-2",))
        if how in ("another", "ignore"):
            return
        if how == "raise":
            raise LookupError(name) from None
        if how != "refuse later":
            raise Refuse("duplicate_account") from None
    else:
        return
    raise Refuse("duplicate_account")


WORKED: list[str] = []


@operations.operation("toil")
def toil(branch: SqliteBranch, name: str) -> None:
    """Takes its time."""
    WORKED.append(name)
    time.sleep(0.01)
    branch.execute("INSERT INTO account VALUES (?, 0, NULL)", (name,))


@operations.operation("later")
async def later(branch: SqliteBranch) -> None:
    raise AssertionError("nobody awaits it")


@operations.operation("fail")
def fail(branch: SqliteBranch, how: str) -> object:
    branch.execute("UPDATE account SET balance = 0 WHERE name = 'ann'")
    match how:
        case "refuse":
            raise Refuse("not today", retryable=True)
        case "raise":
            raise KeyError("secret detail")
        case "exit":
            sys.exit(3)
        case "unserializable":
            return object()
        case "large":
            return "x" * 40_000
    raise AssertionError(how)


class Bench:
    """A manager on one file, and messages in short."""

    def __init__(self, folder, *, schema=SCHEMA, ops=operations, **settings):
        self.path, self.schema, self.ops = folder / "shop.db", schema, ops
        self.settings = SqliteSettings(**settings)
        self.vfs = None
        self.last = 0

    async def start(self):
        self.manager = SqliteManager(
            self.path, self.ops, schema=self.schema, settings=self.settings, now=lambda: 1000.0, vfs=self.vfs
        )
        found = await self.manager.open()
        self.other = apsw.Connection(str(self.path))
        return found

    async def stop(self):
        self.other.close()
        await self.manager.close()

    async def restart(self):
        await self.stop()
        return await self.start()

    def gid(self):
        self.last += 1
        return f"shop-1-{self.last}"

    def prepare_of(self, *statements, gid=None, epoch=1, floor=None, **payload):
        body = payload or {"op": "sql", "statements": list(statements)}
        message = Prepare(gid=gid or self.gid(), branch="b", payload=json.dumps(body).encode())
        return Envelope(message, Stamp(epoch=epoch, floor=floor))

    async def handle(self, *envelopes):
        return await self.manager.handle(envelopes)

    async def prepare(self, *statements, **more):
        (answer,) = await self.handle(self.prepare_of(*statements, **more))
        return answer

    async def do(self, *, kind="pivot", **payload):
        message = Do(gid=self.gid(), branch="b", payload=json.dumps(payload).encode(), kind=kind)
        (answer,) = await self.handle(Envelope(message, Stamp(epoch=1)))
        return answer

    async def decide(self, kind, gid, *, epoch=1, floor=None):
        (answer,) = await self.handle(Envelope(kind(gid=gid, branch="b"), Stamp(epoch=epoch, floor=floor)))
        return answer

    async def commit(self, gid, **stamp):
        return await self.decide(Commit, gid, **stamp)

    async def abort(self, gid, **stamp):
        return await self.decide(Abort, gid, **stamp)

    async def done(self, *statements):
        vote = await self.prepare(*statements)
        assert isinstance(vote, Prepared), vote
        assert isinstance(await self.commit(vote.gid), Acked)

    def rows(self, query):
        return self.other.execute(query).fetchall()

    def balance(self, name):
        return self.other.execute("SELECT balance FROM account WHERE name = ?", (name,)).get


SPEND = "UPDATE account SET balance = balance - 10 WHERE name = 'ann'"
