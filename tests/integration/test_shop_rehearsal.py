"""Every undo and cancel of the example shop leaves nothing behind, on each database."""

import sys
from collections.abc import Callable
from copy import copy
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from outlast import Operations, Refuse
from outlast.cluster.cli import main
from outlast.participants.operations import After
from outlast.participants.shop import SERVICES, on_mariadb, on_postgres
from outlast.participants.sqlite import SqliteBranch
from outlast.testing import rehearse

pytestmark = pytest.mark.tools

pytest_plugins = ["tests.support.mariadb_fixtures", "tests.support.postgres"]

ROWS: dict[str, Any] = {"inventory": {"tea": 10}, "payments": {"ann": 5000}}
GOODS = {"sku": "tea", "quantity": 2}
MONEY = {"account": "ann", "amount_cents": 450}
ARGUMENTS = {"inventory": GOODS, "payments": MONEY, "orders": GOODS | MONEY}


@pytest.fixture(params=["sqlite", "postgres", "mariadb"])
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[str], tuple[Operations, str]]:
    """The operations of a service, and the file in which its database is, or its DSN."""

    def seeded(service: str) -> tuple[Operations, str]:
        operations, source = SERVICES[service].operations, tmp_path / SERVICES[service].DATABASE
        if request.param != "sqlite":
            if request.param == "postgres":
                dsn, operations = request.getfixturevalue("dsn"), on_postgres.OPERATIONS[service]
            else:
                server, name = request.getfixturevalue("mariadb"), request.getfixturevalue("mariadb_database")
                dsn, operations = server.dsn(name), on_mariadb._OPERATIONS[service]
            source = tmp_path / f"{service}.dsn"
            source.touch(0o600)
            source.write_text(dsn)
        SERVICES[service].seed(tmp_path, *[ROWS[service]] if service in ROWS else [])
        return operations, str(source)

    return seeded


@pytest.mark.parametrize("service", SERVICES)
def test_every_undo_and_cancel_leaves_nothing_behind(
    database: Callable[[str], tuple[Operations, str]], service: str
) -> None:
    operations, source = database(service)
    undone = [name for name, each in operations._operations.items() if each.after.keys() & {After.UNDO, After.CANCEL}]
    assert undone
    for name in undone:
        rehearse(source, operations, {"op": name} | ARGUMENTS[service])


def test_operations_that_wait_for_a_lock_do_not_fail_the_rehearsal(
    database: Callable[[str], tuple[Operations, str]],
) -> None:
    """`begin` holds the order's id, so that others try again later, and `place` does not."""
    operations, source = database("orders")
    order = ARGUMENTS["orders"] | {"order_id": "17"}
    rehearse(source, operations, {"op": "begin"} | order)
    with pytest.raises(AssertionError, match="duplicate_order"):
        rehearse(source, operations, {"op": "place"} | order)


CHARGE = '{"op":"charge","account":"%s","amount_cents":450,"order_id":"%s"}'
PAYLOADS = (
    "\ufeff" + CHARGE % ("ann", 1),
    "",
    CHARGE % ("ann", 2),
    CHARGE % ("eve", 3),
    '{"op":"call"}',
    '{"op":"tell"}',
)


def test_payloads_from_a_file(
    database: Callable[[str], tuple[Operations, str]],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shop, source = database("payments")
    operations = copy(shop)
    operations._operations = dict(shop._operations)
    called: list[object] = []
    operations.operation("call", undo_refused=True)(called.append)
    operations.operation("tell")(called.append)

    @operations.undo("call")
    def call_off(branch: Any, done: None) -> None:
        called.append(branch)

    monkeypatch.setitem(sys.modules, "rehearsed", ModuleType("rehearsed"))
    monkeypatch.setattr("rehearsed.operations", operations, raising=False)
    kind = "sqlite" if source.endswith(".db") else Path(source).read_text().partition(":")[0].replace("ql", "")
    words = ["participant", kind, "--operations", "rehearsed:operations", "--rehearse", str(tmp_path / "payloads")]
    words += ["--database" if kind == "sqlite" else "--dsn-file", source]

    (tmp_path / "payloads").write_bytes("\r\n".join(PAYLOADS).encode())
    assert main(words) == 0
    assert capsys.readouterr().out.splitlines() == [
        "(skipped): 1 payload refused (not_undoable: tell has no compensation), on line 6",
        "call: 1 payload refused (undo_refused: it may call other services, so it was not run), on line 5",
        "charge: 1 payload compensated correctly, on line 3",
        "charge: 1 payload compensated correctly, but not tested with a concurrent transaction, on line 1",
        "charge: 1 payload refused (unknown_account), on line 4",
    ]
    assert called == []

    (tmp_path / "payloads").write_text("{oops")
    assert main(words) == 1
    told = capsys.readouterr()
    assert "(skipped): 1 payload refused (bad_payload: " in told.out
    assert "no compensation was tested" in told.err

    for line in ("[", PAYLOADS[2] + ",", '{"op":"chrage"}', '{"op":"charge"}'):
        (tmp_path / "payloads").write_text(f"{PAYLOADS[2]}\n{line}")
        assert main(words) == 1
        assert "1 line was not rehearsed, starting with line 2" in capsys.readouterr().err

    @operations.operation("decline")
    def decline(branch: Any) -> None:
        raise Refuse("closed")

    operations.undo("decline")(call_off)
    (tmp_path / "payloads").write_text(PAYLOADS[2] + '\n{"op":"decline"}')
    assert main(words) == 1
    assert "every payload of decline was refused" in capsys.readouterr().err

    @operations.operation("crash")
    def crash(branch: Any) -> None:
        raise KeyError("price")

    operations.undo("crash")(call_off)
    (tmp_path / "payloads").write_text('{"op":"crash"}')
    assert main(words) == 1
    assert capsys.readouterr().out.splitlines() == [
        "line 1: KeyError('price')",
        "crash: 1 payload failed with an unhandled exception, on line 1",
    ]


def test_the_first_bad_undo_of_a_file_is_shown(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of each operation; and what may be left is said by `--but-for`."""
    operations = Operations()

    @operations.operation("pay")
    def pay(branch: SqliteBranch, account: str) -> None:
        branch.execute("UPDATE account SET balance_cents = 0 WHERE account = ?", (account,))

    @operations.undo("pay")
    def forget(branch: SqliteBranch, done: None) -> None: ...

    SERVICES["payments"].seed(tmp_path, {"ann": 5000})
    monkeypatch.setitem(sys.modules, "rehearsed", ModuleType("rehearsed"))
    monkeypatch.setattr("rehearsed.operations", operations, raising=False)
    (tmp_path / "payloads").write_text('\n{"op":"pay","account":"ann"}' * 2)
    words = ["participant", "sqlite", "--operations", "rehearsed:operations", "--database", tmp_path / "payments.db"]
    words += ["--rehearse", tmp_path / "payloads"]
    assert main([*map(str, words)]) == 1
    assert capsys.readouterr().out.splitlines() == [
        "line 2: the compensation of pay does not restore the data:",
        "  account: balance_cents is 0 and should be 5000 (account='ann')",
        "If a difference is intended, name its column or table with --but-for.",
        "pay: 2 payloads compensated incorrectly, starting on line 2",
    ]
    assert main([*map(str, words), "--but-for", "balance_cents"]) == 0


def test_an_undo_that_takes_what_others_have_added_is_found(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """What the same payload adds again looks like the first, so another payload of the file shows it."""
    operations = Operations()

    @operations.operation("book")
    def book(branch: SqliteBranch, guest: str) -> None:
        branch.execute("INSERT INTO stay(guest) VALUES (?)", (guest,))

    @operations.undo("book")
    def forget_the_last(branch: SqliteBranch, done: None) -> None:
        branch.execute("DELETE FROM stay WHERE number = (SELECT MAX(number) FROM stay)")

    monkeypatch.setitem(sys.modules, "rehearsed", ModuleType("rehearsed"))
    monkeypatch.setattr("rehearsed.operations", operations, raising=False)
    monkeypatch.chdir(tmp_path)
    Path("stay.sql").write_text("CREATE TABLE stay(number INTEGER PRIMARY KEY, guest TEXT)")
    Path("payloads").write_text('{"op":"book","guest":"ann"}\n{"op":"book","guest":"bob"}')
    words = "participant sqlite --operations rehearsed:operations --database stay.db --init-sql stay.sql --rehearse"
    assert main([*words.split(), "payloads"]) == 1
    assert "guest is 'bob' and should be 'ann'" in capsys.readouterr().out
