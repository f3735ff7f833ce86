"""The shop's operations for PostgreSQL and MariaDB, in SQL that both understand.

They follow the same rules as the SQLite versions in `inventory`, `payments` and `orders`, which explain each operation.
One difference: SQLite refuses an order for goods that another order has locked, whereas a server first waits for the
lock.
"""

from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from outlast.coordinator.protocol.causes import LOCKED
from outlast.coordinator.protocol.messages import Gid

from ..operations import Operations, Refuse
from ..prepared.manager import PreparedManager
from .storage import refuse_unless_an_id, refuse_unless_positive, taken, who_has_order

SCHEMAS: Final[Mapping[str, str]] = {
    "inventory": """
CREATE TABLE IF NOT EXISTS stock(sku VARCHAR(128) PRIMARY KEY, initial BIGINT NOT NULL, available BIGINT NOT NULL);
CREATE TABLE IF NOT EXISTS reservation(
  order_id VARCHAR(128) PRIMARY KEY, gid VARCHAR(64) NOT NULL UNIQUE,
  sku VARCHAR(128) NOT NULL, quantity BIGINT NOT NULL, FOREIGN KEY (sku) REFERENCES stock(sku)
);
CREATE TABLE IF NOT EXISTS held_reservation(gid VARCHAR(64) PRIMARY KEY);
""",
    "payments": """
CREATE TABLE IF NOT EXISTS account(
  account VARCHAR(128) PRIMARY KEY, initial_cents BIGINT NOT NULL, balance_cents BIGINT NOT NULL
);
CREATE TABLE IF NOT EXISTS charge(
  order_id VARCHAR(128) PRIMARY KEY, gid VARCHAR(64) NOT NULL UNIQUE,
  account VARCHAR(128) NOT NULL, amount_cents BIGINT NOT NULL, FOREIGN KEY (account) REFERENCES account(account)
);
CREATE TABLE IF NOT EXISTS payout(
  gid VARCHAR(64) PRIMARY KEY, account VARCHAR(128) NOT NULL, amount_cents BIGINT NOT NULL
);
CREATE TABLE IF NOT EXISTS debt(
  gid VARCHAR(64) PRIMARY KEY, account VARCHAR(128) NOT NULL, amount_cents BIGINT NOT NULL
);
CREATE TABLE IF NOT EXISTS held_charge(gid VARCHAR(64) PRIMARY KEY);
CREATE TABLE IF NOT EXISTS answered_order(gid VARCHAR(64) PRIMARY KEY);
""",
    "orders": """
CREATE TABLE IF NOT EXISTS purchase(
  order_id VARCHAR(128) PRIMARY KEY, gid VARCHAR(64) NOT NULL UNIQUE, account VARCHAR(128) NOT NULL,
  sku VARCHAR(128) NOT NULL, quantity BIGINT NOT NULL, amount_cents BIGINT NOT NULL
);
CREATE TABLE IF NOT EXISTS parcel(gid VARCHAR(64) PRIMARY KEY, order_id VARCHAR(128) NOT NULL);
CREATE TABLE IF NOT EXISTS letter(
  gid VARCHAR(64) PRIMARY KEY, order_id VARCHAR(128) NOT NULL, account VARCHAR(128) NOT NULL
);
CREATE TABLE IF NOT EXISTS held_purchase(gid VARCHAR(64) PRIMARY KEY);
""",
}
"""Each service's schema. Statements end with `;` at the end of a line, so that they can be run one by one."""

NEWER: Final = frozenset(
    {"parcel", "letter", "payout", "debt", "held_reservation", "held_charge", "held_purchase"}
    | {"outlast_step", "outlast_reservations", "outlast_delivery"}
)
"""Tables that are missing if the shop was last opened by a version without sagas, TCC or events."""

RESERVED: Final = {"outlast_reservations": "SELECT cluster, number FROM outlast_reservations"}
"""The query for the transactions that have a TCC reservation in the database. `gids_of` reads its result."""


class Books(Protocol):
    """A branch's database-independent access to its data. Placeholders are $1, $2, ..., in order and each used once."""

    @property
    def gid(self) -> str:
        """The transaction's global ID."""
        ...

    async def one(self, sql: str, *arguments: Any) -> Sequence[Any] | None:
        """Runs a query and returns its first row, or None."""
        ...

    async def change(self, sql: str, *arguments: Any) -> int:
        """Runs a statement and returns the number of rows that it changed."""
        ...

    async def add(self, table: str, *row: Any) -> bool:
        """Inserts a row unless one of its keys already exists. Returns whether it was inserted."""
        ...

    def publish(self, topic: str, key: str, data: dict[str, Any], *, after_s: float = 0.0) -> None:
        """Publishes an event."""
        ...


def operations_on(books_of: Callable[[Any], Books]) -> Mapping[str, Operations]:
    """Returns each service's operations. `books_of` wraps the branch that a manager passes in as `Books`."""
    stock, money, orders = Operations(), Operations(), Operations()

    @stock.operation("reserve")
    async def reserve(branch: Any, sku: str, quantity: int, order_id: str | None = None) -> dict[str, int]:
        refuse_unless_positive(quantity=quantity)
        books = books_of(branch)
        order = await order_of(books, "reservation", order_id)
        found = await books.one("SELECT available FROM stock WHERE sku = $1 FOR UPDATE", sku)
        if found is None:
            raise Refuse("unknown_sku")
        if found[0] < quantity:
            raise Refuse("out_of_stock")
        await books.change("UPDATE stock SET available = available - $1 WHERE sku = $2", quantity, sku)
        await write(books, "reservation", order, sku, quantity)
        return {"available": int(found[0]) - quantity}

    @stock.undo("reserve")
    async def release(branch: Any, done: dict[str, int], sku: str, quantity: int) -> None:
        books = books_of(branch)
        await books.change("UPDATE stock SET available = available + $1 WHERE sku = $2", quantity, sku)
        await books.change("DELETE FROM reservation WHERE gid = $1", books.gid)

    @stock.operation("hold")
    async def hold(branch: Any, sku: str, quantity: int, order_id: str | None = None) -> dict[str, int]:
        done = await reserve(branch, sku, quantity, order_id)
        await hold_back(books_of(branch), "reservation")
        return done

    @stock.confirm("hold")
    async def take(branch: Any, done: dict[str, int]) -> None:
        await _free(books_of(branch), "reservation")

    @stock.cancel("hold")
    async def give_back(branch: Any, done: dict[str, int], sku: str, quantity: int) -> None:
        await _free(books_of(branch), "reservation")
        await release(branch, done, sku, quantity)

    @money.operation("charge")
    async def charge(branch: Any, account: str, amount_cents: int, order_id: str | None = None) -> dict[str, int]:
        refuse_unless_positive(amount_cents=amount_cents)
        books = books_of(branch)
        order = await order_of(books, "charge", order_id)
        found = await books.one("SELECT balance_cents FROM account WHERE account = $1 FOR UPDATE", account)
        if found is None:
            raise Refuse("unknown_account")
        if found[0] < amount_cents:
            raise Refuse("insufficient_funds")
        update = "UPDATE account SET balance_cents = balance_cents - $1 WHERE account = $2"
        await books.change(update, amount_cents, account)
        await write(books, "charge", order, account, amount_cents)
        return {"balance_cents": int(found[0]) - amount_cents}

    @money.undo("charge")
    async def refund(branch: Any, done: dict[str, int], account: str, amount_cents: int) -> None:
        books = books_of(branch)
        update = "UPDATE account SET balance_cents = balance_cents + $1 WHERE account = $2"
        await books.change(update, amount_cents, account)
        await books.change("DELETE FROM charge WHERE gid = $1", books.gid)

    @money.operation("pay")
    async def pay(branch: Any, account: str, amount_cents: int) -> None:
        refuse_unless_positive(amount_cents=amount_cents)
        books = books_of(branch)
        update = "UPDATE account SET balance_cents = balance_cents + $1 WHERE account = $2"
        if not await books.change(update, amount_cents, account):
            raise Refuse("unknown_account")
        await books.change("INSERT INTO payout VALUES ($1, $2, $3)", books.gid, account, amount_cents)

    @money.undo("pay")
    async def take_back(branch: Any, done: None, account: str, amount_cents: int) -> None:
        books = books_of(branch)
        found = await books.one("SELECT balance_cents FROM account WHERE account = $1 FOR UPDATE", account)
        back_cents = min(amount_cents, 0 if found is None else int(found[0]))
        update = "UPDATE account SET balance_cents = balance_cents - $1 WHERE account = $2"
        await books.change(update, back_cents, account)
        await books.change("DELETE FROM payout WHERE gid = $1", books.gid)
        if back_cents < amount_cents:
            insert = "INSERT INTO debt VALUES ($1, $2, $3)"
            await books.change(insert, books.gid, account, amount_cents - back_cents)

    @money.operation("authorize")
    async def authorize(branch: Any, account: str, amount_cents: int, order_id: str | None = None) -> dict[str, int]:
        done = await charge(branch, account, amount_cents, order_id)
        await hold_back(books_of(branch), "charge")
        return done

    @money.confirm("authorize")
    async def capture(branch: Any, done: dict[str, int]) -> None:
        await _free(books_of(branch), "charge")

    @money.cancel("authorize")
    async def void(branch: Any, done: dict[str, int], account: str, amount_cents: int) -> None:
        await _free(books_of(branch), "charge")
        await refund(branch, done, account, amount_cents)

    @orders.operation("place")
    async def place(
        branch: Any, account: str, sku: str, quantity: int, amount_cents: int, order_id: str | None = None
    ) -> dict[str, str]:
        refuse_unless_positive(quantity=quantity, amount_cents=amount_cents)
        books = books_of(branch)
        order = await order_of(books, "purchase", order_id)
        await write(books, "purchase", order, account, sku, quantity, amount_cents)
        return {"order_id": order}

    @orders.undo("place")
    async def withdraw(branch: Any, done: dict[str, str]) -> None:
        books = books_of(branch)
        await books.change("DELETE FROM purchase WHERE gid = $1", books.gid)

    @orders.operation("ship")
    async def ship(
        branch: Any, account: str, sku: str, quantity: int, amount_cents: int, order_id: str | None = None
    ) -> dict[str, str]:
        if await _free(books_of(branch), "purchase"):
            await withdraw(branch, {})
        placed = await place(branch, account, sku, quantity, amount_cents, order_id)
        books = books_of(branch)
        await books.change("INSERT INTO parcel VALUES ($1, $2)", books.gid, placed["order_id"])
        return placed

    @orders.operation("mail")
    async def mail(branch: Any, account: str, order_id: str | None = None) -> None:
        books = books_of(branch)
        order = order_id if order_id is not None else books.gid
        await books.change("INSERT INTO letter VALUES ($1, $2, $3)", books.gid, order, account)

    @orders.operation("draft")
    @orders.operation("begin")
    async def draft(
        branch: Any, account: str, sku: str, quantity: int, amount_cents: int, order_id: str | None = None
    ) -> dict[str, str]:
        done = await place(branch, account, sku, quantity, amount_cents, order_id)
        await hold_back(books_of(branch), "purchase")
        return done

    @orders.cancel("draft")
    @orders.undo("begin")
    async def discard(branch: Any, done: dict[str, str]) -> None:
        await _free(books_of(branch), "purchase")
        await withdraw(branch, done)

    @orders.operation("pack")
    async def pack(
        branch: Any, account: str, sku: str, quantity: int, amount_cents: int, order_id: str | None = None
    ) -> dict[str, str]:
        done = await ship(branch, account, sku, quantity, amount_cents, order_id)
        await hold_back(books_of(branch), "purchase")
        return done

    @orders.cancel("pack")
    async def unpack(branch: Any, done: dict[str, str]) -> None:
        await discard(branch, done)
        books = books_of(branch)
        await books.change("DELETE FROM parcel WHERE gid = $1", books.gid)

    @orders.confirm("draft")
    @orders.confirm("pack")
    async def sign(branch: Any, done: dict[str, str]) -> None:
        await _free(books_of(branch), "purchase")

    return {"inventory": stock, "payments": money, "orders": orders}


async def order_of(books: Books, table: str, order_id: str | None) -> str:
    """Returns the order's id, or raises `Refuse` if it is in use. The server version of `storage.order_of`."""
    order = order_id if order_id is not None else books.gid
    refuse_unless_an_id(order)
    found = await books.one(who_has_order(table, "$1"), order)
    if found is not None:
        raise taken(books.gid, *found)
    return order


async def write(books: Books, table: str, order: str, *row: Any) -> None:
    """Inserts the transaction's row for an order. Waits if another transaction is inserting the same order id."""
    if await books.add(table, order, books.gid, *row):
        return
    await order_of(books, table, order)
    if await books.one(f"SELECT 1 FROM {table} WHERE gid = $1", books.gid) is not None:  # noqa: S608  # a constant name
        raise Refuse("duplicate_order")
    raise Refuse(f"{LOCKED}: another transaction held the order until just now", retryable=True)


async def hold_back(books: Books, table: str) -> None:
    """Marks the transaction's row as provisional. The server version of `storage.hold_back`."""
    await books.change(f"INSERT INTO held_{table} VALUES ($1)", books.gid)  # noqa: S608  # a constant name


async def _free(books: Books, table: str) -> bool:
    return await books.change(f"DELETE FROM held_{table} WHERE gid = $1", books.gid) > 0  # noqa: S608  # a constant name


# ------------------------------------------------------------------------------------------------ kinds of servers


class ServerKind(NamedTuple):
    """The functions that run the shop on one kind of database server.

    manager: returns a service's manager for a DSN. The manager creates missing tables.
    fill: creates the service's tables, and inserts into one of them the rows whose keys are missing.
    read: returns the gids in doubt and each query's rows by table, from one snapshot. A missing table in `NEWER` counts
        as empty.
    """

    manager: Callable[[str, str], PreparedManager]
    fill: Callable[[str, str, str, Sequence[Sequence[Any]]], Coroutine[Any, Any, None]]
    read: Callable[[str, Mapping[str, str]], Coroutine[Any, Any, tuple[list[str], dict[str, list[tuple[Any, ...]]]]]]


def gids_of(rows: dict[str, list[tuple[Any, ...]]]) -> list[str]:
    """Removes the result of `RESERVED` from `rows`, and returns its gids."""
    return [str(Gid.of_number(cluster, int(number))) for cluster, number in rows.pop("outlast_reservations")]


def tables_of(service: str) -> Iterable[tuple[str, str]]:
    """Yields the name and CREATE statement of each of the service's tables, in dependency order."""
    for statement in SCHEMAS[service].split(";\n"):
        if statement.strip():
            yield statement.partition("(")[0].split()[-1], statement
