"""Tests operations without a cluster: `trial` runs them, and `rehearse` checks their compensations.

Neither changes any data, and both work in ordinary and async tests. Users import them from `outlast.testing`.

After a compensation, the data must look as if the operation had never run. A rehearsal first runs the two alone, which
reveals changes that the compensation misses. It then runs other operations between the two, and expects the same data
as if only those had run. This reveals a compensation that writes back old values or removes too much.

Two runs of the same work differ in generated IDs, UUIDs and timestamps. The other operations are therefore run alone
twice, before and after the rehearsal, and columns that differ between those runs are ignored. Rows are paired by
similarity, so tables need no key.
"""

import os
import warnings
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from itertools import count, islice
from pathlib import Path
from typing import Any, Final

from outlast.coordinator.client import TypedBranch
from outlast.coordinator.client.sync_transaction import Wait
from outlast.coordinator.reading.files import dsn_in
from outlast.coordinator.reading.json_text import json_of, json_value
from outlast.participants.calls.running import recorded_alarms
from outlast.participants.manager import BranchId
from outlast.participants.operations import After, Operations, Refuse
from outlast.participants.sandbox import Changes, Row, Sandbox

from .in_process import entered

_Payload = Mapping[str, Any] | TypedBranch[Any]

_OWN: Final = BranchId("rehearsal-1-1", "rehearsed")
_OTHERS: Final = BranchId("rehearsal-1-2", "others")

_LONGEST_DSN: Final = 1000
"""The size in bytes below which a file is taken to hold a DSN. An SQLite database is either empty or larger."""

_IF_INTENDED: Final = "If this is intended, list the columns in `but_for`, or the tables in `may_leave`."

_COMPARED: Final = 50
"""How many rows per table are compared. An operation that changes thousands usually changes them all alike."""


class Trial:
    """The object that `trial` yields: a database in which operations run as they do in a participant."""

    def __init__(self, sandbox: Sandbox, wait: Wait) -> None:
        self._sandbox, self._wait = sandbox, wait
        self._done: list[tuple[BranchId, bytes, bytes | None]] = []
        self._numbers = count(1)

    def run(self, payload: _Payload) -> Any:
        """Run an operation in its own transaction, and return its result as a client would receive it.

        Exceptions from the operation propagate, including `Refuse`. A refused operation can still be compensated if it
        was declared with `undo_refused`.
        """
        key, text = BranchId(f"trial-1-{next(self._numbers)}", "tried"), json_of(payload)
        try:
            result = self._wait(self._sandbox.run(key, text))
        except Refuse:
            if any(self._sandbox.operations.undoes_refused(text, what) for what in After):
                self._done.append((key, text, None))
            raise
        self._done.append((key, text, result))
        return result and json_value(result)

    def undo(self, payload: _Payload | None = None) -> None:
        """Compensate the last operation, or the last one with this payload. For a reservation, run its cancel."""
        self._follow(None, payload)

    def confirm(self, payload: _Payload | None = None) -> None:
        """Confirm the last reservation, or the last one with this payload."""
        self._follow(After.CONFIRM, payload)

    def rows(self, sql: str, *parameters: Any) -> list[tuple[Any, ...]]:
        """Run a query and return its rows. Use the same placeholders as in operations on this database."""
        rows: list[tuple[Any, ...]] = self._wait(self._sandbox.rows(sql, parameters))
        return rows

    def _follow(self, what: After | None, payload: _Payload | None) -> None:
        done = [each for each in self._done if payload is None or each[1] == json_of(payload)]
        assert done, "run the operation first"
        key, text, result = done[-1]
        what = what or self._sandbox.operations.taken_back_by(text)[0]
        self._wait(self._sandbox.run(key, text, what, result))
        self._done.remove(done[-1])


@contextmanager
def trial(
    source: str | os.PathLike[str], operations: Operations, *, first_schema: str = "", left_alone: Collection[str] = ()
) -> Iterator[Trial]:
    """Let a test run operations in a database. All changes are discarded when the block ends.

    source: an SQLite database file, a DSN, or a file that contains a DSN.
    first_schema: SQL that creates the tables if the SQLite database does not exist yet.
    left_alone: tables that no operation changes, and that MariaDB therefore need not be able to roll back.
    """
    with entered(aclosing(open_sandbox(source, operations, first_schema, left_alone))) as (sandbox, wait):
        sandbox.keeps_settings = True  # a test may choose settings for its operations through `Trial.rows`
        wait(sandbox.begin())
        yield Trial(sandbox, wait)


def open_sandbox(
    source: str | os.PathLike[str], operations: Operations, first_schema: str = "", left_alone: Collection[str] = ()
) -> Sandbox:
    """Open a sandbox on `source`, as in `trial`."""
    dsn, file = os.fspath(source), Path(source)
    if isinstance(source, os.PathLike) or not ("://" in dsn or "=" in dsn):
        if not file.exists() or not 0 < file.stat().st_size < _LONGEST_DSN:
            from outlast.participants.sqlite.sandbox import SqliteSandbox

            return SqliteSandbox(file, operations, first_schema)
        dsn = dsn_in(file)
    if dsn.lower().startswith(("mariadb", "mysql")):
        from outlast.participants.mariadb.sandbox import MariaDbSandbox

        return MariaDbSandbox(dsn, operations, left_alone)
    from outlast.participants.postgres.sandbox import PostgresSandbox

    return PostgresSandbox(dsn, operations)


def rehearse(
    source: str | os.PathLike[str],
    operations: Operations,
    payload: _Payload,
    *,
    meanwhile: Sequence[_Payload] | None = None,
    but_for: Collection[str] = (),
    may_leave: Collection[str] = (),
    first_schema: str = "",
    left_alone: Collection[str] = (),
) -> None:
    """Run an operation and its compensation (or cancel), and raise `AssertionError` if any change is left behind.

    The pair is tested both alone and with other operations in between.

    source, first_schema, left_alone: see `trial`.
    meanwhile: payloads to run between the operation and its compensation, each in a separate rehearsal. The default is
    the operation's own payload.
    but_for: columns that may differ, such as `updated_at` in every table, or `orders.updated_at` in one.
    may_leave: tables in which the compensation is expected to leave changes.

    Exceptions from the operation, its compensation or its confirm propagate, including the operation's `Refuse`.
    Issues a `UserWarning` if the operation changes no row, because an empty compensation would then pass too. On
    MariaDB and MySQL, it also warns of changes that are left in another database.
    """
    lists = {"meanwhile": meanwhile, "but_for": but_for, "may_leave": may_leave, "left_alone": left_alone}
    for option, value in lists.items():
        if isinstance(value, str | Mapping | TypedBranch):
            raise TypeError(f"{value!r} must be in a list: write {option}=[...]")
    __tracebackhide__ = True  # pytest shows the line of the test
    others = [json_of(each) for each in ([payload] if meanwhile is None else meanwhile)]
    left_elsewhere: list[str] = []
    try:
        with entered(aclosing(open_sandbox(source, operations, first_schema, left_alone))) as (sandbox, wait):
            changed = wait(
                rehearse_in(sandbox, json_of(payload), others, but_for, may_leave, warn=left_elsewhere.append)
            )
    except WrongUndo as error:
        raise error.with_traceback(None) from error.__cause__  # hide Outlast's own frames
    if left_elsewhere:
        warnings.warn(f"{left_elsewhere[0]}\n{_IF_INTENDED}", stacklevel=2)
    undo, operation = operations.taken_back_by(json_of(payload))
    if not changed and not operations.undoes_refused(json_of(payload), undo):
        warnings.warn(
            f"{operation} changed no row, so this rehearsal has not tested its {undo.noun}. Check that the database "
            "contains the rows that the payload refers to. If the operation is not meant to change rows, test it with "
            "`trial`",
            stacklevel=2,
        )


class WrongUndo(AssertionError):
    """An operation's compensation is faulty."""

    data_differs = False
    """Whether the compensation ran, but did not restore the data."""


class NotTried(WrongUndo):
    """The other operations were refused, so the compensation could not be tested with a concurrent transaction."""


async def rehearse_in(
    sandbox: Sandbox,
    payload: bytes,
    meanwhile: Sequence[bytes],
    but_for: Collection[str],
    may_leave: Collection[str],
    *,
    warn: Callable[[str], None] = warnings.warn,
) -> bool:
    """The implementation of `rehearse`, on an open sandbox. Returns whether the operation has changed any row.

    warn: receives the differences outside the participant's database. They do not fail the rehearsal, because tests
        that were written for 0.2.0 do not exclude their audit tables in other databases.
    """
    undo, operation = sandbox.operations.taken_back_by(payload)
    name = f"the {undo.noun} of {operation}"
    sandbox.noting = True
    changed = False

    async def run(key: BranchId, text: bytes, then: After | None = None, result: bytes | None = None) -> bytes | None:
        with recorded_alarms(is_rehearsal=True) as alarms:
            returned = await sandbox.run(key, text, then, result)
        if alarms:
            why = f"{name} cannot be checked, because work has bypassed the branch, and may have changed real data:"
            raise WrongUndo("\n  ".join([why, *alarms]))
        return returned

    async def after(other: bytes | None, *, then: After | None = undo) -> Changes:
        """The changes from the operation, `other`, and the follow-up `then`. If `then` is None, only `other` runs."""
        nonlocal changed
        await sandbox.begin()
        result = await run(_OWN, payload) if then else None
        if other is not None:
            await run(_OTHERS, other)
        elif then is undo:
            changed = any(any(rows.values()) for rows in (await sandbox.changes()).values())
        if then:
            try:
                await run(_OWN, payload, then, result)
            except Refuse as refusal:
                why = f"the {then.noun} of {operation} would be retried forever, because it refuses: {refusal}"
                raise WrongUndo(why) from refusal
        return await sandbox.changes()

    def compare(found: Changes, wanted: Changes, again: Changes, when: str = "") -> None:
        left = [(table, f"\n  {table}: {how}{when}") for table, how in _left(found, wanted, again, but_for, may_leave)]
        if lines := [line for table, line in left if table in sandbox.foreign_tables]:
            warn(f"{name} does not restore the data in another database:{''.join(lines)}")
        if lines := [line for table, line in left if table not in sandbox.foreign_tables]:
            wrong = WrongUndo(f"{name} does not restore the data:{''.join(lines)}")
            wrong.data_differs = True
            wrong.add_note(_IF_INTENDED)
            raise wrong

    compare(await after(None), {}, {})
    if undo is After.CANCEL:
        await after(None, then=After.CONFIRM)
    for other in meanwhile:
        wanted = None
        with suppress(Refuse):  # if `other` works only after the operation, there is no expected result
            wanted = await after(other, then=None)
        try:
            found = await after(other)
        except Refuse as refusal:
            if refusal.retryable:
                continue  # `other` would be retried after the compensation
            why = f"the other operation was refused: {refusal}. Pass a different payload in `meanwhile`"
            raise NotTried(f"{name} was not tested with a concurrent transaction, because {why}") from refusal
        if wanted is not None:
            compare(found, wanted, await after(other, then=None), ", after a concurrent transaction")
    return changed


def _left(
    found: Changes, wanted: Changes, again: Changes, but_for: Collection[str], may_leave: Collection[str]
) -> Iterator[tuple[str, str]]:
    """Yield the table and a description of each difference. `again` is from a second run of the work in `wanted`."""
    for table in sorted((found.keys() | wanted.keys()) - set(may_leave)):
        is_there, should, repeated = (changes.get(table, Counter()) for changes in (found, wanted, again))
        pairs = [(row, other) for row, other in _pairs(repeated, should) if row and other]
        left_out = {name for row, other in pairs for name, _ in set(row) ^ set(other)}.union(but_for)
        left_out.update(name.removeprefix(f"{table}.") for name in but_for)
        for row, other in _pairs(_without(left_out, is_there), _without(left_out, should)):
            yield table, _told(row, other)


def _without(columns: Collection[str], rows: Counter[Row]) -> Counter[Row]:
    kept: Counter[Row] = Counter()
    for row, times in rows.items():
        kept[tuple(each for each in row if each[0] not in columns)] += times
    return kept


def _pairs(found: Counter[Row], wanted: Counter[Row]) -> Iterator[tuple[Row, Row]]:
    """Pair each row that is in only one of the two sets with the most similar row of the other, or with ()."""
    missing = list(islice((wanted - found).elements(), _COMPARED))
    for row in islice((found - wanted).elements(), _COMPARED):
        like: Row = max(missing, key=lambda other: len(set(row) & set(other)), default=())
        if like:
            missing.remove(like)
        yield row, like
    yield from (((), row) for row in missing)


def _told(found: Row, wanted: Row) -> str:
    if not (found and wanted):
        row = ", ".join(f"{name}={value!r:.60}" for name, value in found or wanted)
        return f"a row is {'left' if found else 'missing'}: {row}"
    pairs = [(name, value, was) for (name, value), (_, was) in zip(found, wanted, strict=True)]
    wrong = [f"{name} is {value!r:.60} and should be {was!r:.60}" for name, value, was in pairs if value != was]
    same = [f" ({name}={value!r:.60})" for name, value, was in pairs if value == was]
    return ", ".join(wrong) + "".join(same[:1])
