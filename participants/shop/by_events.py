"""An event-driven checkout (choreography): each service reacts to another's event, and none knows the whole flow.

    order           orders      records the order, and publishes order.placed and a delayed order.late
    order.placed    inventory   reserves the goods, and publishes stock.reserved or stock.refused
    stock.reserved  payments    charges the account, and publishes money.taken or money.refused
    money.taken     orders      ships the parcel and writes the letter, which completes the order
    stock.refused   orders      deletes the order
    money.refused   orders      deletes the order, and inventory restocks the goods
    order.late      orders      gives up an order that is still open, and publishes order.given_up
    order.given_up  inventory   restocks the goods, and payments refunds the money

An order has ended once `orders` has shipped or deleted it. The result of that event's handler says which.

As in every checkout, the order's rows in all three databases carry the gid of the transaction that placed it. The
handlers are written once and run on all databases.
"""

from collections.abc import Callable, Coroutine, Mapping
from functools import wraps
from typing import Any, Final

from outlast.coordinator.protocol.causes import LOCKED

from ..operations import Operations, Refuse
from .on_server import Books, hold_back, order_of, write
from .storage import refuse_unless_positive

SENT: Final = "sent"
GIVEN_UP: Final = "given up"

LATE: Final = "order.late"
LATE_AFTER_S: Final = 900.0


async def order(
    books: Books,
    account: str,
    sku: str,
    quantity: int,
    amount_cents: int,
    order_id: str | None = None,
    late_after_s: float = LATE_AFTER_S,
) -> dict[str, str]:
    """Records the order as held. The order is given up if it is still open after `late_after_s` seconds."""
    refuse_unless_positive(quantity=quantity, amount_cents=amount_cents)
    about = await order_of(books, "purchase", order_id)
    if not (about.isascii() and about.isprintable()):
        raise Refuse("bad_arguments: order_id must be printable ASCII, because it is the key of events")
    await write(books, "purchase", about, account, sku, quantity, amount_cents)
    await hold_back(books, "purchase")
    placed = {"gid": books.gid, "order_id": about}
    wanted = {"account": account, "sku": sku, "quantity": quantity, "amount_cents": amount_cents}
    books.publish("order.placed", about, {**placed, **wanted})
    books.publish(LATE, about, placed, after_s=late_after_s)
    return {"order_id": about}


# ------------------------------------------------------------------------------------------------ the stock


async def reserve(
    books: Books, gid: str, order_id: str, account: str, sku: str, quantity: int, amount_cents: int
) -> None:
    """Takes the goods out of stock."""
    update = "UPDATE stock SET available = available - $1 WHERE sku = $2 AND available >= $3"
    if not await books.change(update, quantity, sku, quantity):
        books.publish("stock.refused", order_id, {"gid": gid})
        return
    await _add(books, "reservation", order_id, gid, sku, quantity)
    due = {"account": account, "amount_cents": amount_cents}
    books.publish("stock.reserved", order_id, {"gid": gid, "order_id": order_id, **due})


async def release(books: Books, gid: str) -> None:
    """Restocks the goods if they are still reserved; two different events may request this.

    No reservation can follow, because both events arrive after `order.placed`: one is caused by it, and the other is
    published later by the same service.
    """
    found = await books.one("SELECT sku, quantity FROM reservation WHERE gid = $1", gid)
    if found is not None and await books.change("DELETE FROM reservation WHERE gid = $1", gid):
        await books.change("UPDATE stock SET available = available + $1 WHERE sku = $2", found[1], found[0])


# ------------------------------------------------------------------------------------------------ the money


async def charge(books: Books, gid: str, order_id: str, account: str, amount_cents: int) -> None:
    """Charges the account, unless the order has already been given up.

    `order.given_up` and `stock.reserved` come from different services, so they may arrive in either order. The handler
    that runs first inserts a row, which the other one finds.
    """
    if not await books.add("answered_order", gid):
        return
    update = "UPDATE account SET balance_cents = balance_cents - $1 WHERE account = $2 AND balance_cents >= $3"
    if not await books.change(update, amount_cents, account, amount_cents):
        books.publish("money.refused", order_id, {"gid": gid})
        return
    await _add(books, "charge", order_id, gid, account, amount_cents)
    books.publish("money.taken", order_id, {"gid": gid})


async def refund(books: Books, gid: str) -> None:
    """Refunds the money, or prevents the charge if it has not happened yet."""
    if await books.add("answered_order", gid):
        return
    found = await books.one("SELECT account, amount_cents FROM charge WHERE gid = $1", gid)
    if found is not None:
        await books.change("DELETE FROM charge WHERE gid = $1", gid)
        await books.change("UPDATE account SET balance_cents = balance_cents + $1 WHERE account = $2", *found[::-1])


# ------------------------------------------------------------------------------------------------ the orders


async def send(books: Books, gid: str) -> str | None:
    """Sends the parcel, and writes the letter."""
    if not await _close(books, gid):
        return None
    await books.change("INSERT INTO parcel SELECT gid, order_id FROM purchase WHERE gid = $1", gid)
    await books.change("INSERT INTO letter SELECT gid, order_id, account FROM purchase WHERE gid = $1", gid)
    return SENT


async def strike_out(books: Books, gid: str) -> str | None:
    """Deletes an order that another service has refused."""
    if not await _close(books, gid):
        return None
    await books.change("DELETE FROM purchase WHERE gid = $1", gid)
    return GIVEN_UP


async def give_up(books: Books, gid: str, order_id: str) -> str | None:
    """Deletes an overdue order, and notifies the services that have done their part or still may."""
    ended = await strike_out(books, gid)
    if ended is not None:
        books.publish("order.given_up", order_id, {"gid": gid})
    return ended


async def _close(books: Books, gid: str) -> bool:
    """Closes the order, and returns whether it was open. Deleting this row decides between concurrent events."""
    return await books.change("DELETE FROM held_purchase WHERE gid = $1", gid) > 0


async def _add(books: Books, table: str, order_id: str, *row: Any) -> None:
    if not await books.add(table, order_id, *row):
        # The event is redelivered. By then, the earlier order with this id will have been undone here too.
        raise Refuse(f"{LOCKED}: {table} still has an order with this id", retryable=True)


# ------------------------------------------------------------------------------------------------ subscriptions

_HANDLERS: Final[Mapping[str, Mapping[str, Callable[..., Coroutine[Any, Any, Any]]]]] = {
    "inventory": {"order.placed": reserve, "money.refused": release, "order.given_up": release},
    "payments": {"stock.reserved": charge, "order.given_up": refund},
    "orders": {"money.taken": send, "stock.refused": strike_out, "money.refused": strike_out, LATE: give_up},
}


def with_events(
    services: Mapping[str, Operations],
    books_of: Callable[[Any], Books],
    run: Callable[[Coroutine[Any, Any, Any]], Any] = lambda work: work,
) -> Mapping[str, Operations]:
    """Adds the `order` operation and the event handlers to the services' operations, and returns `services`.

    books_of: wraps the branch that a manager passes to an operation as `Books`.
    run: converts a handler's coroutine into the value that the manager expects.
    """

    def on_books(function: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Any]:
        @wraps(function)
        def called(branch: Any, **arguments: Any) -> Any:
            return run(function(books_of(branch), **arguments))

        return called

    services["orders"].operation("order")(on_books(order))
    for service, topics in _HANDLERS.items():
        for topic, function in topics.items():
            services[service].on(topic)(on_books(function))
    return services
