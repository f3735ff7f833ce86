"""The club's operations and their compensations."""

from dataclasses import dataclass
from typing import Any

from outlast import Operations, Refuse, Started
from outlast.participants.sqlite import SqliteBranch

operations = Operations("club")


@dataclass
class Bill:
    shares: dict[str, int]
    largest: int


@operations.operation
def begin(branch: SqliteBranch, cents: int) -> Bill:
    branch.execute("INSERT INTO purchase VALUES (?, ?, 'begun')", (branch.gid, cents))
    members = [name for (name,) in branch.execute("SELECT name FROM member ORDER BY name")]
    share, remainder = divmod(cents, len(members))
    shares = {name: share + (index < remainder) for index, name in enumerate(members)}  # these add up to `cents`
    return Bill(shares, largest=max(shares.values()))


@begin.undo
def abandon(branch: SqliteBranch, done: Bill) -> None:
    branch.execute("UPDATE purchase SET state = 'undone' WHERE saga = ?", (branch.gid,))


@operations.operation
def approve(branch: SqliteBranch, share: int) -> Started | None:
    return Started() if share > 1_000 else None  # only a large share needs a person's approval


@approve.undo
def forget(branch: SqliteBranch, done: Any) -> None:
    """`approve` changes no data, so there is nothing to compensate."""


@operations.operation
def owe(branch: SqliteBranch, name: str, cents: int) -> None:
    if not branch.one("UPDATE member SET owes = owes + ? WHERE name = ? RETURNING name", (cents, name)):
        raise Refuse("unknown_member")


@owe.undo
def forgive(branch: SqliteBranch, done: None, name: str, cents: int) -> None:
    owe(branch, name, -cents)


@operations.operation
def mail(branch: SqliteBranch, name: str) -> dict[str, bool]:
    found = branch.one("SELECT mail FROM member WHERE name = ? AND mail IS NOT NULL", (name,))
    if found:
        branch.execute("INSERT INTO letter VALUES (?, ?)", (branch.gid, found[0]))
    return {"sent": found is not None}
