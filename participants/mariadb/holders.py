"""Identifies the holders of the row locks that branches wait for, so that a `locked` refusal can name them.

InnoDB reports which transaction waits for which, and their connections. The XA name of a prepared branch contains the
id of the connection that prepared it. Once that connection is closed, its transaction has no owner, and several such
transactions cannot be matched to their branches. In MySQL no prepared transaction has an owner, but the server reports
which connection took a lock, for as long as that connection is open.

InnoDB's report is a cache that is not refreshed while it is read frequently, and finishing an ownerless branch needs a
fresh report (see `owners`). So this module reads it only if a connection is waiting for a row, and never while `owners`
is reading it.
"""

import re
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import asyncmy.errors

from ..blockers import branch_that_holds
from ..manager import BranchId, Holder
from ..prepared.lock_watch import AtWork, Wait
from .errors import ACCESS_DENIED, code_of
from .owners import LOCK_NAME
from .session import Session

_ANY_WAITS: Final = (
    "SELECT variable_value > 0 FROM {}.global_status WHERE variable_name = 'INNODB_ROW_LOCK_CURRENT_WAITS'"
)
_TRANSACTIONS: Final = """
SELECT t.trx_id, t.trx_mysql_thread_id, t.trx_state = 'LOCK WAIT', UNIX_TIMESTAMP() - UNIX_TIMESTAMP(t.trx_started),
       p.user, p.user = SUBSTRING_INDEX(USER(), '@', 1)
  FROM information_schema.innodb_trx AS t LEFT JOIN information_schema.processlist AS p ON p.id = t.trx_mysql_thread_id
"""

_QUOTED: Final = re.compile(r"""([`"])(?:(?!\1).|\1\1)*\1\.\1((?:(?!\1).|\1\1)*)\1""", re.DOTALL)
"""A quoted database and table name. The quotes are backticks, or double quotes with `sql_mode = ANSI_QUOTES`."""


class Transaction(NamedTuple):
    """An InnoDB transaction.

    connection: 0 once the connection that prepared the transaction is gone, or has detached it.
    ours: whether the transaction belongs to the participant's database user.
    """

    connection: int
    waits: bool
    since: float
    user: str | None
    ours: bool


class LockListing(NamedTuple):
    """InnoDB's transactions by id, and its lock waits as (waiting transaction, blocking transaction, table).

    locked_by: the connections that took the locks of detached transactions. None if the server does not detach them.
    """

    transactions: Mapping[int, Transaction]
    waits: Sequence[tuple[int, int, str | None]]
    locked_by: Mapping[int, int] | None = None


class PreparedBranch(NamedTuple):
    """A branch that `XA RECOVER` lists.

    at: when this process prepared the branch, if it did.
    seen_at: when the branch was first listed.
    """

    key: BranchId
    owner: int
    at: float | None
    seen_at: float


async def look(session: Session) -> LockListing | None:
    """Reads InnoDB's transactions and lock waits. Raises the driver's errors.

    Returns None if no connection waits for a row, another participant is reading, or the user lacks the privilege.
    """
    flavor = session.flavor
    if not (await session.rows(_ANY_WAITS.format(flavor.system)))[0][0]:
        return None
    if not (await session.rows("SELECT GET_LOCK(%s, 0)", (LOCK_NAME,)))[0][0]:
        return None
    try:
        transactions = await session.rows(flavor.in_time_zone("SYSTEM", _TRANSACTIONS) + flavor.quietly)
        waits = await session.rows(f"{flavor.lock_waits} LIMIT 10000")
    except asyncmy.errors.MySQLError as error:
        if code_of(error) in ACCESS_DENIED:
            return None
        raise
    finally:
        if not session.closed:
            await session.run("DO RELEASE_LOCK(%s)", (LOCK_NAME,))
    now = time.time()
    return LockListing(
        {
            int(number): Transaction(int(connection or 0), bool(is_waiting), now - float(age_s), user, bool(ours))
            for number, connection, is_waiting, age_s, user, ours in transactions
        },
        [(int(waiting), int(blocking), _table(name)) for waiting, blocking, name, _ in waits],
        {int(blocking): int(by) for _, blocking, _, by in waits if by} if flavor.detaches else None,
    )


def waits(
    listing: LockListing,
    connections: Sequence[int],
    prepared: Sequence[PreparedBranch],
    at_work: Callable[[int], AtWork | None],
) -> Mapping[int, Wait]:
    """Returns the lock wait of each of `connections` that has one.

    `at_work` maps a connection to its running branch.
    """
    found: dict[int, Wait] = {}
    transactions = listing.transactions
    # Prefer a blocker that is not waiting itself: one that is merely ahead in the queue does not hold the lock.
    for waiting, blocking, table in sorted(
        (each for each in listing.waits if each[0] in transactions and each[1] in transactions),
        key=lambda each: (transactions[each[1]].waits, transactions[each[1]].since),
    ):
        connection = transactions[waiting].connection
        if connection in connections and connection not in found:
            found[connection] = Wait(table, _holder(blocking, listing, prepared, at_work))
    return found


def _holder(
    number: int,
    listing: LockListing,
    prepared: Sequence[PreparedBranch],
    at_work: Callable[[int], AtWork | None],
) -> Holder:
    blocking = listing.transactions[number]
    if not blocking.connection:
        locked_by = None if listing.locked_by is None else listing.locked_by.get(number)
        # An application's connection may have prepared several branches.
        names = [each for each in prepared if each.owner == locked_by]
        if len(names) == 1:
            return _prepared(names[0], blocking)
        return _ownerless_holder(blocking, listing, names or prepared)
    if (work := at_work(blocking.connection)) is not None:
        return branch_that_holds(work.branch, work.began_at, did="started", state="still running")
    for branch in prepared:
        if branch.owner == blocking.connection and listing.locked_by is None:
            return _prepared(branch, blocking)
    whose = "this participant's" if blocking.ours else "Outlast's"
    who = f"a connection that is not {whose} (id {blocking.connection}, user {blocking.user})"
    return Holder(who=who, did="whose transaction began", since=blocking.since)


def _ownerless_holder(blocking: Transaction, listing: LockListing, prepared: Sequence[PreparedBranch]) -> Holder:
    """Identifies a transaction whose connection is gone, among the prepared branches that have no owner."""
    alive = {each.connection for each in listing.transactions.values()} if listing.locked_by is None else set()
    names = [each for each in prepared if each.owner not in alive]
    if len(names) == 1 and sum(not each.connection for each in listing.transactions.values()) == 1:
        return _prepared(names[0], blocking)
    # A restarted server reuses connection ids, so any branch's owner may appear to be alive.
    names = names or [each for each in prepared if each.at is None]
    if not names:
        return Holder(who="a prepared transaction that is not this participant's", did="started", since=blocking.since)
    oldest = min(names, key=lambda each: each.seen_at)
    return branch_that_holds(oldest.key, None, state="prepared", sure=False)


def _prepared(branch: PreparedBranch, transaction: Transaction) -> Holder:
    if branch.at is not None:
        return branch_that_holds(branch.key, branch.at)
    return branch_that_holds(branch.key, transaction.since, did="started", state="prepared")


def _table(name: Any) -> str | None:
    """Extracts the table's name from a text such as `shop`.`stock`, which may be followed by a partition."""
    found = _QUOTED.match(str(name))
    return None if found is None else found[2].replace(found[1] * 2, found[1])
