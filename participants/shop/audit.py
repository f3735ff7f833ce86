"""Checks that the shop's three databases agree, by reading them directly and comparing every row.

Within one database, the sums must balance at all times: what remains plus what has moved equals the initial amount.
Across databases, a transaction's rows must be all present or all absent. Prepared branches and running sagas are
unfinished rather than wrong, so they are counted and excluded from the comparison. The databases cannot be read at a
single instant, so an apparent discrepancy is reported only if it persists when they are read again.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from ..records.branch_tables import Records
from ..records.vfs import connect
from . import inventory, orders, payments, unfinished
from .on_server import NEWER
from .places import dsn_of
from .shop_service import kind_of, wait_for

_BUSY_MS: Final = 5000
_READS: Final = 3
_FILES: Final = {"inventory": inventory.DATABASE, "payments": payments.DATABASE, "orders": orders.DATABASE}

_QUERIES: Final[Mapping[str, Mapping[str, str]]] = {
    "inventory": {
        "stock": "SELECT sku, initial, available FROM stock",
        "reservation": "SELECT order_id, gid, sku, quantity FROM reservation",
        "held_reservation": "SELECT gid FROM held_reservation",
        "outlast_step": unfinished.QUERY,
        "outlast_delivery": unfinished.EVENTS,
    },
    "payments": {
        "account": "SELECT account, initial_cents, balance_cents FROM account",
        "charge": "SELECT order_id, gid, account, amount_cents FROM charge",
        "payout": "SELECT gid, account, amount_cents FROM payout",
        "debt": "SELECT gid, account, amount_cents FROM debt",
        "held_charge": "SELECT gid FROM held_charge",
        "outlast_step": unfinished.QUERY,
        "outlast_delivery": unfinished.EVENTS,
    },
    "orders": {
        "purchase": "SELECT order_id, gid, account, sku, quantity, amount_cents FROM purchase",
        "parcel": "SELECT gid, order_id FROM parcel",
        "letter": "SELECT gid, order_id FROM letter",
        "held_purchase": "SELECT gid FROM held_purchase",
        "outlast_step": unfinished.QUERY,
        "outlast_delivery": unfinished.EVENTS,
    },
}
"""The audit's queries for each service, by table."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The result of an audit. Amounts are sums over all rows.

    in_doubt: the prepared branches in the three databases; 0 once every transaction has ended.
    held: the provisional orders, reservations and charges; 0 once every transaction has ended. They are included in the
        other sums, because their stock and money have already moved.
    paid_cents: the amount paid to sellers.
    debt_cents: the amount that could not be taken back from sellers, because they had spent it.
    unfinished: the sagas and event-driven orders that are only partly applied; 0 once all of them have ended.
    discrepancies: one sentence for each problem, with the gid if there is one.
    """

    orders: int
    reservations: int
    charges: int
    stock_initial: int
    stock_available: int
    sold: int
    balance_initial_cents: int
    balance_cents: int
    charged_cents: int
    in_doubt: int
    discrepancies: tuple[str, ...]
    unfinished: int = 0
    held: int = 0
    paid_cents: int = 0
    debt_cents: int = 0

    @property
    def ok(self) -> bool:
        """Whether no discrepancy was found. Transactions may still be unfinished."""
        return not self.discrepancies

    def to_plain(self) -> dict[str, Any]:
        """Returns the report as a JSON-compatible dict."""
        return {**asdict(self), "ok": self.ok}


@dataclass(frozen=True, slots=True, kw_only=True)
class _Snapshot:
    """The rows of all three databases, which are read one after another."""

    stock: list[tuple[str, int, int]]
    accounts: list[tuple[str, int, int]]
    reservations: list[tuple[str, str, str, int]]
    charges: list[tuple[str, str, str, int]]
    payouts: list[tuple[str, str, int]]
    debts: list[tuple[str, str, int]]
    purchases: list[tuple[str, str, str, str, int, int]]
    parcels: dict[str, str]
    letters: dict[str, str]
    held: Mapping[str, set[str]]
    in_doubt: list[str]
    sagas: Mapping[str, bool]
    by_events: set[str]


def audit(data_dir: str | os.PathLike[str]) -> Report:
    """Compares the databases in `data_dir`. The shop may be running or stopped.

    Raises `FileNotFoundError` if a database is missing, and `apsw.Error` or a server driver's error if one cannot be
    read.
    """
    folder = Path(data_dir)
    first = _snapshot(folder)
    unequal, open_sagas = _unequal(first)
    for _ in range(_READS - 1):
        if unequal:
            # A change that was in progress during the first read has completed by now; a real discrepancy remains.
            still = _unequal(_snapshot(folder))[0]
            unequal = {gid: still[gid] for gid in unequal.keys() & still.keys()}
    return Report(
        orders=len(first.purchases) - len(first.held["order"]),
        reservations=len(first.reservations),
        charges=len(first.charges),
        stock_initial=sum(row[1] for row in first.stock),
        stock_available=sum(row[2] for row in first.stock),
        sold=sum(row[3] for row in first.reservations),
        balance_initial_cents=sum(row[1] for row in first.accounts),
        balance_cents=sum(row[2] for row in first.accounts),
        charged_cents=sum(row[3] for row in first.charges),
        in_doubt=len(first.in_doubt),
        discrepancies=(
            *_sums("SKU", first.stock, _moves(first.reservations)),
            *_sums("account", first.accounts, [*_moves(first.charges), *_given(first.payouts), *_given(first.debts)]),
            *(sentence for gid in sorted(unequal) for sentence in unequal[gid]),
        ),
        unfinished=len(open_sagas),
        held=sum(map(len, first.held.values())),
        paid_cents=sum(row[2] for row in first.payouts),
        debt_cents=sum(row[2] for row in first.debts),
    )


def order_ids(data_dir: str | os.PathLike[str]) -> dict[str, str]:
    """Returns the gid of every placed order, by order id. Raises the same errors as `audit`."""
    _, rows = read(Path(data_dir), "orders", **_QUERIES["orders"])
    held = _gids(rows["held_purchase"])
    return {order: gid for order, gid, *_ in rows["purchase"] if gid not in held}


def marks(data_dir: str | os.PathLike[str]) -> dict[str, dict[str, str]]:
    """Returns, for each service, the gid that wrote each order id. Raises the same errors as `audit`."""
    folder = Path(data_dir)
    tables = {"inventory": "reservation", "payments": "charge", "orders": "purchase"}
    found = {}
    for service, table in tables.items():
        _, rows = read(folder, service, **{table: f"SELECT order_id, gid FROM {table}"})  # noqa: S608  # a constant name
        found[service] = dict(rows[table])
    return found


def locks(data_dir: str | os.PathLike[str]) -> dict[str, int]:
    """Returns each service's number of prepared branches and lock rows. Raises the same errors as `audit`."""
    folder = Path(data_dir)
    found = {}
    for service in _FILES:
        if dsn_of(folder, service) is not None:
            doubt, _ = read(folder, service)
            found[service] = len(doubt)
        else:
            doubt, rows = read(folder, service, outlast_lock="SELECT 1 FROM outlast_lock")
            found[service] = len(doubt) + len(rows["outlast_lock"])
    return found


def _snapshot(folder: Path) -> _Snapshot:
    """Reads each database once, even if several services share it."""
    services: dict[str, list[str]] = {}
    for service, file in _FILES.items():
        services.setdefault(dsn_of(folder, service) or file, []).append(service)
    in_doubt: list[str] = []
    steps: list[Any] = []
    events: list[Any] = []
    found: dict[str, list[Any]] = {}
    for sharing in services.values():
        queries = {table: query for service in sharing for table, query in _QUERIES[service].items()}
        doubt, rows = read(folder, sharing[0], **queries)
        in_doubt += doubt
        steps += rows["outlast_step"]
        events += rows["outlast_delivery"]
        found.update(rows)
    return _Snapshot(
        stock=found["stock"],
        accounts=found["account"],
        reservations=found["reservation"],
        charges=found["charge"],
        payouts=found["payout"],
        debts=found["debt"],
        purchases=found["purchase"],
        parcels=dict(found["parcel"]),
        letters=dict(found["letter"]),
        held={
            "reservation": _gids(found["held_reservation"]),
            "charge": _gids(found["held_charge"]),
            "order": _gids(found["held_purchase"]),
        },
        in_doubt=in_doubt,
        sagas=unfinished.sagas(steps),
        by_events=unfinished.orders(events),
    )


def _gids(rows: Iterable[tuple[str]]) -> set[str]:
    return {gid for (gid,) in rows}


def read(folder: Path, service: str, **queries: str) -> tuple[list[str], Mapping[str, list[Any]]]:
    """Returns the gids in doubt and each query's rows by table, from one consistent snapshot of one database."""
    dsn = dsn_of(folder, service)
    if dsn is not None:
        return wait_for(kind_of(dsn).read(dsn, queries))
    return _read_file(folder / _FILES[service], queries)


def _read_file(path: Path, queries: Mapping[str, str]) -> tuple[list[str], dict[str, list[Any]]]:
    if not path.exists():
        raise FileNotFoundError(f"{path} is missing: the directory holds no shop, or the shop was never started")
    # Not read-only: after a crash, the first connection recovers the write-ahead log.
    connection = connect(path)
    try:
        connection.set_busy_timeout(_BUSY_MS)
        connection.execute("BEGIN")
        # A shop that was seeded and never started has no branches yet.
        served = connection.table_exists("main", "outlast_branch")
        doubt = [each.gid for each in Records(connection).in_doubt()] if served else []
        missing = {name for name in NEWER if not connection.table_exists("main", name)}
        rows = {
            table: [] if table in missing else connection.execute(query).fetchall() for table, query in queries.items()
        }
        connection.execute("ROLLBACK")
        return doubt, rows
    finally:
        connection.close()


def _moves(rows: Iterable[tuple[str, str, str, int]]) -> Iterator[tuple[str, int]]:
    """Yields the SKU or account of each reservation or charge, and the amount taken from it."""
    return ((name, amount) for _, _, name, amount in rows)


def _given(rows: Iterable[tuple[str, str, int]]) -> Iterator[tuple[str, int]]:
    """Yields each payout or debt as a negative charge. A debt is a cancelled payout that was already spent."""
    return ((account, -amount_cents) for _, account, amount_cents in rows)


def _sums(what: str, states: Iterable[tuple[str, int, int]], moves: Iterable[tuple[str, int]]) -> list[str]:
    moved: dict[str, int] = {}
    for name, amount in moves:
        moved[name] = moved.get(name, 0) + amount
    wrong = []
    for name, initial, left in states:
        gone = moved.pop(name, 0)
        if left + gone != initial:
            wrong.append(f"{what} {name}: {left} left and {gone} moved do not add up to the initial {initial}")
        if left < 0:
            wrong.append(f"{what} {name}: {left} left, below zero")
    wrong += [f"{what} {name}: {amount} moved, but there is no such {what}" for name, amount in moved.items()]
    return wrong


def _unequal(look: _Snapshot) -> tuple[Mapping[str, list[str]], set[str]]:
    """Returns each transaction's discrepancies between the databases, and the gids of unfinished transactions."""
    wrong: dict[str, list[str]] = {}
    reservations = _by_gid(look.reservations, lambda row: row[1], "reservation", wrong)
    charges = _by_gid(look.charges, lambda row: row[1], "charge", wrong)
    purchases = _by_gid(look.purchases, lambda row: row[1], "order", wrong)
    for gid in reservations.keys() | charges.keys() | purchases.keys():
        reservation, charge, purchase = reservations.get(gid), charges.get(gid), purchases.get(gid)
        complaints = [
            f"{gid}: no {name}"
            for name, row in (("reservation", reservation), ("charge", charge), ("order", purchase))
            if row is None
        ]
        if reservation is not None and charge is not None and purchase is not None:
            order, _, account, sku, quantity, amount_cents = purchase
            if {reservation[0], charge[0]} - {order, gid}:
                complaints.append(f"{gid}: order {order} was reserved as {reservation[0]} and charged as {charge[0]}")
            if reservation[2:] != (sku, quantity):
                complaints.append(f"{gid}: {quantity} {sku} ordered, {reservation[3]} {reservation[2]} reserved")
            if charge[2:] != (account, amount_cents):
                complaints.append(f"{gid}: {amount_cents} due from {account}, {charge[3]} charged to {charge[2]}")
        if complaints:
            wrong.setdefault(gid, []).extend(complaints)
    for gid, seller, paid_cents in look.payouts:
        charged_cents = charges[gid][3] if gid in charges else 0
        if paid_cents > charged_cents:
            wrong.setdefault(gid, []).append(f"{gid}: {paid_cents} paid to {seller}, {charged_cents} charged")
    for what, held in look.held.items():
        moved = {"reservation": reservations, "charge": charges, "order": purchases}[what]
        for gid in held:
            ending = (
                "still held although its transaction has ended" if gid in moved else "gone but still marked as held"
            )
            wrong.setdefault(gid, []).append(f"{gid}: the {what} is {ending}")
    unwritten = set()
    for gid in look.parcels.keys() | look.letters.keys():
        order, parcel, letter = purchases.get(gid), look.parcels.get(gid), look.letters.get(gid)
        if letter is None and gid in look.sagas:
            unwritten.add(gid)  # the letter is written after the saga's decision
        elif parcel != letter:
            wrong.setdefault(gid, []).append(f"{gid}: the parcel is for order {parcel}, but the letter is for {letter}")
        if parcel is not None and (order is None or order[0] != parcel):
            wrong.setdefault(gid, []).append(f"{gid}: there is a parcel for order {parcel}, but no such order")
    going_on = wrong.keys() & {*look.by_events, *(gid for gid, open_still in look.sagas.items() if open_still)}
    for gid in {*look.in_doubt, *going_on}:
        wrong.pop(gid, None)
    return wrong, going_on | unwritten


def _by_gid(
    rows: Iterable[Any], gid_of: Callable[[Any], str], what: str, wrong: dict[str, list[str]]
) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for row in rows:
        gid = gid_of(row)
        if gid in found:
            wrong.setdefault(gid, []).append(f"{gid}: more than one {what}")
        found[gid] = row
    return found
