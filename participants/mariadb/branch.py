"""`MariaDbBranch`, through which an operation runs SQL, and the checks that reject unsafe statements."""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, Final, Protocol, overload

from ..calls.running import used_too_late
from ..calls.sql_text import require_sql_text
from ..calls.tracking import block, statement
from ..events.event import Publishes
from ..manager import BranchId
from ..operations import Refuse
from .flavor import Flavor
from .ignored_rollbacks import IGNORED_ROLLBACK, RollbackCounter
from .insert_ids import InsertIds
from .locking_reads import FOR_UPDATE, shared_lock_in
from .sync_branch import SyncMariaDbBranch

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncSession

    from ..calls.bridge import Bridge
    from ..sqlalchemy.operations import AsyncmyConnection


Parameters = Sequence[Any] | Mapping[str, Any]

_WORDS: Final = frozenset({"SELECT", "INSERT", "UPDATE", "DELETE", "REPLACE", "WITH", "VALUES", "CALL", "SHOW"})
"""The keywords that an operation's statement may begin with. Others control sessions, transactions or the schema."""

_ALTERNATIVES: Final = {
    "USE": ". To use a table in another database, write database.table, or set SQLAlchemy's schema_translate_map",
    "SET": ". To set a user variable, run SELECT value INTO @name",
}

_WRITING_WORDS: Final = frozenset({"INSERT", "UPDATE", "DELETE", "REPLACE", "CALL"})

_BEFORE: Final = re.compile(r"(?:\s|\(|/\*(?!!|M!).*?\*/|--\s[^\n]*\n|#[^\n]*\n)*", re.DOTALL)
_DESCRIBE: Final = re.compile(r"DESCRIBE `[^`]+`(?:\.`[^`]+`)?")
"""How SQLAlchemy checks that a table exists. Other forms of DESCRIBE can run a statement."""
_WORD: Final = re.compile(r"[A-Za-z]+")
_RETURNING: Final = re.compile(r"\bRETURNING\b", re.IGNORECASE)


class Runs(Protocol):
    """Something that can run an operation's statements, such as a `Session`."""

    flavor: Flavor

    async def run(self, sql: str, parameters: Parameters = ()) -> tuple[int, int, Sequence[tuple[Any, ...]] | None]:
        """Returns the changed row count, the last insert id, and the rows if any. Raises the driver's errors."""
        ...


class MariaDbBranch(Publishes):
    """Runs an operation's statements within its branch, which `gid` and `branch` identify.

    Parameter placeholders are %s or %(name)s.

    If any statement fails, the branch votes no, even if the operation catches the error. Otherwise the server would
    continue after most errors and prepare only a part of the work.
    """

    __slots__ = (
        "_runs",
        "branch",
        "calls",
        "failure",
        "flavor",
        "gid",
        "insert_ids",
        "leaves",
        "only_reads",
        "rollbacks",
        "writes",
    )

    def __init__(self, gid: str, branch: str, runs: Runs, rollbacks: RollbackCounter | None = None) -> None:
        super().__init__()
        self.rollbacks = rollbacks
        """Only in an XA transaction, where the server rejects ROLLBACK."""
        self.gid, self.branch = gid, branch
        self.flavor = runs.flavor
        """The kind of server that the branch runs on."""
        self.insert_ids = InsertIds()
        self.failure: BaseException | None = None
        self.only_reads = True
        """True while only plain SELECTs have run. A function called by a SELECT may still have written."""
        self.writes = 0
        """The number of statements so far that may have changed rows."""
        self.calls = False
        """Whether the operation has called a procedure."""
        self.leaves = False
        """Whether the session may hold state that the server does not report: user variables or named locks."""
        self._runs: Runs | None = runs

    @property
    def idempotency_key(self) -> str:
        """A key that is the same for every retry of the branch's work, to pass to services that accept one."""
        return BranchId(self.gid, self.branch).idempotency_key

    @property
    def last_id(self) -> int:
        """The most recently generated AUTO_INCREMENT value, which may come from an earlier INSERT than the latest."""
        return self.insert_ids.last

    @last_id.setter
    def last_id(self, value: int) -> None:
        self.insert_ids.last = value

    @property
    def lastrowid(self) -> int:
        """The AUTO_INCREMENT value of the latest INSERT or REPLACE, or 0 if it had none, as in the drivers."""
        return self.insert_ids.lastrowid

    @statement
    async def execute(self, sql: str, parameters: Parameters = ()) -> int:
        """Runs one statement and returns the number of rows that it changed. Raises the driver's errors.

        Rows that an UPDATE sets to their current values are not counted.
        """
        return (await self._run(sql, parameters))[0]

    @statement
    async def fetch(self, sql: str, parameters: Parameters = ()) -> list[tuple[Any, ...]]:
        """Runs a query and returns all its rows."""
        return list((await self._run(sql, parameters))[1] or ())

    @statement
    async def one(self, sql: str, parameters: Parameters = ()) -> tuple[Any, ...] | None:
        """Runs a query and returns its first row, or None if there are no rows."""
        rows = (await self._run(sql, parameters))[1]
        return rows[0] if rows else None

    async def _run(self, sql: str, parameters: Parameters) -> tuple[int, Sequence[tuple[Any, ...]] | None]:
        if self._runs is None:
            raise used_too_late(self)
        if self.failure is not None:
            raise RuntimeError(
                "an earlier statement of this branch failed, so the branch can only be refused"
            ) from self.failure
        try:
            require_sql_text(sql)
            word = _first_word(sql)
            if clause := shared_lock_in(sql):
                raise Refuse(
                    f"not_allowed: {clause} is released when the branch votes; use FOR UPDATE to keep the row locked"
                )
            self.calls = self.calls or word == "CALL"
            self.leaves = self.leaves or self.calls or "@" in sql or "GET_LOCK" in sql.upper()
            if word != "SELECT" or FOR_UPDATE.search(sql):
                self.only_reads = False
            self.writes += word in _WRITING_WORDS
            if word == "CALL" and self.rollbacks is not None:
                await self.rollbacks.before_call()
            changed, last_id, rows = await self._runs.run(sql, parameters)
            # WITH can introduce a query or a write. A write has no result set, unless it asks for one.
            self.writes += word == "WITH" and (rows is None or _RETURNING.search(sql) is not None)
        except BaseException as error:
            self.failure = error
            raise
        self.insert_ids.note(sql, inserts=word in ("INSERT", "REPLACE"), changed=changed, generated=last_id)
        return changed, rows

    @overload
    def session(self) -> "AbstractAsyncContextManager[AsyncSession]": ...
    @overload
    def session[S: AsyncSession](self, factory: Callable[..., S]) -> AbstractAsyncContextManager[S]: ...
    @block
    def session(self, factory: Any = None) -> AbstractAsyncContextManager[Any]:
        """Opens a SQLAlchemy session in this transaction.

        The block ends with a flush; an exception refuses the branch.

        factory: your `async_sessionmaker`. The session gets its class, options and event listeners, but not its engine.
        """
        from ..sqlalchemy.operations import session_on

        return session_on(self.session_connection(), factory)

    def session_connection(self) -> "AsyncmyConnection":
        """Returns what one SQLAlchemy session uses in place of the driver's connection."""
        from ..sqlalchemy.operations import AsyncmyConnection

        return AsyncmyConnection(self, self._runs)

    def synchronous(self, bridge: "Bridge") -> SyncMariaDbBranch:
        """Returns the branch for a plain function."""
        return SyncMariaDbBranch(self, BranchId(self.gid, self.branch), bridge)

    async def require_no_rollback(self) -> None:
        """Raises `Refuse` if a stored procedure has tried to roll back. Call this after the operation has returned."""
        if self.rollbacks is not None and await self.rollbacks.has_ignored_rollback():
            raise Refuse(f"not_allowed: {IGNORED_ROLLBACK}")

    def end(self) -> None:
        """Marks the operation as finished, so that further statements are rejected."""
        self._runs, self.ended = None, True


def _first_word(sql: str) -> str:
    """Returns the statement's first keyword. Raises `ValueError` unless `sql` is one statement that works on rows."""
    if ";" in sql.rstrip().removesuffix(";"):
        raise ValueError("the SQL contains a semicolon; run one statement at a time, and pass values as parameters")
    start = _BEFORE.match(sql)
    found = _WORD.match(sql, start.end() if start else 0)
    word = found[0].upper() if found else ""
    if word not in _WORDS and not _DESCRIBE.fullmatch(sql):
        advice = _ALTERNATIVES.get(word, "")
        raise ValueError(f"an operation may only read and change rows: {word or sql[:20]!r} is not allowed{advice}")
    return word
