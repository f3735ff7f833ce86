"""Rehearsals find what an undo leaves behind, on each database, and change nothing."""

import asyncio
import os
import re
import signal
import subprocess
import sys
import traceback
from collections.abc import Callable, Coroutine, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import apsw
import asyncpg
import pytest
import sqlalchemy

from outlast import Operations, Refuse
from outlast.cluster.lab.servers.mariadb import MariaDbServer
from outlast.participants.operations import After
from outlast.testing import rehearse, trial
from tests.support.mariadb import connect
from tests.support.reader import ROOT

pytest_plugins = ["tests.support.mariadb_fixtures", "tests.support.postgres"]

TABLES = """
CREATE TABLE account(name VARCHAR(20) PRIMARY KEY NOT NULL, cents BIGINT NOT NULL, last_charge BIGINT);
CREATE TABLE tally(account VARCHAR(20) PRIMARY KEY NOT NULL, charges BIGINT NOT NULL);
{charge};
CREATE TABLE line(charge BIGINT PRIMARY KEY NOT NULL, cents BIGINT NOT NULL,
  FOREIGN KEY (charge) REFERENCES charge(number));
{trigger};
INSERT INTO account VALUES ('ann', 100, NULL), ('bob', 100, NULL);
INSERT INTO tally VALUES ('ann', 0), ('bob', 0)
"""
NAMES = ("account", "tally", "charge", "line")
COUNT = "UPDATE tally SET charges = charges + 1 WHERE account = NEW.account"
OWN = "gid VARCHAR(64) NOT NULL, account VARCHAR(20) NOT NULL, cents BIGINT NOT NULL"

POSTGRES = TABLES.format(
    charge="CREATE TABLE charge(number BIGSERIAL PRIMARY KEY, id UUID NOT NULL DEFAULT gen_random_uuid(),"
    f" at TIMESTAMPTZ NOT NULL DEFAULT clock_timestamp(), {OWN})",
    trigger=f"CREATE FUNCTION count_charge() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {COUNT}; RETURN NEW; END $$;"
    "CREATE TRIGGER counts AFTER INSERT ON charge FOR EACH ROW EXECUTE FUNCTION count_charge()",
)
MARIADB = TABLES.format(
    charge="CREATE TABLE charge(number BIGINT AUTO_INCREMENT PRIMARY KEY, id CHAR(36) NOT NULL DEFAULT (UUID()),"
    f" at TIMESTAMP(6) NOT NULL DEFAULT CURRENT_TIMESTAMP(6), {OWN})",
    trigger=f"CREATE TRIGGER counts AFTER INSERT ON charge FOR EACH ROW {COUNT}",
)
SQLITE = TABLES.format(
    charge="CREATE TABLE charge(number INTEGER PRIMARY KEY, id TEXT NOT NULL DEFAULT (hex(randomblob(16))),"
    f" at REAL NOT NULL DEFAULT (julianday('now')), {OWN})",
    trigger=f"CREATE TRIGGER counts AFTER INSERT ON charge BEGIN {COUNT}; END",
)


def numbered(statement: str, names: Sequence[str]) -> str:
    return re.sub(r":(\w+)", lambda found: f"${names.index(found[1]) + 1}", statement)


class Kind(NamedTuple):
    """A database with the tables above. read: all of its rows, and its triggers. run: runs statements."""

    name: str
    source: str
    read: Callable[[], Any]
    run: Callable[..., Any]

    def runs(self, *statements: str, insists: bool = False) -> Callable[..., Any]:
        """An operation, or an undo, of these statements. :name, :cents and :gid stand for what they say.

        insists: it goes on after an error.
        """
        ignored = (Exception,) if insists else ()
        if self.name == "sqlite":

            def run(branch: Any, name: str, cents: int) -> None:
                for statement in statements:
                    with suppress(*ignored):
                        branch.execute(statement, {"name": name, "cents": cents, "gid": branch.gid})

            return run

        async def run_on_server(branch: Any, name: str, cents: int) -> None:
            given = {"name": name, "cents": cents, "gid": branch.gid}
            for statement in statements:
                with suppress(*ignored):
                    if self.name == "mariadb":
                        await branch.execute(re.sub(r":(\w+)", r"%(\1)s", statement), given)
                    else:
                        names = list(dict.fromkeys(re.findall(r":(\w+)", statement)))
                        await branch.execute(numbered(statement, names), *(given[each] for each in names))

        return run_on_server

    def operations(self, do: Sequence[str], undo: Sequence[str], *, insists: bool = False) -> Operations:
        operations, run, back = Operations(), self.runs(*do, insists=insists), self.runs(*undo)
        operations.operation("pay")(run)

        def take_back(branch: Any, done: Any, name: str, cents: int) -> Any:
            return back(branch, name, cents)

        operations.undo("pay")(take_back)
        return operations


@pytest.fixture(params=["sqlite", "postgres", "mariadb", "mysql"])
def kind(request: pytest.FixtureRequest, tmp_path: Path) -> Kind:
    if request.param == "sqlite":
        file = tmp_path / "shop.db"

        def run(statement: str) -> None:
            connection = apsw.Connection(str(file))
            connection.execute(statement)
            connection.close()

        run(SQLITE)
        return Kind("sqlite", str(file), file.read_bytes, run)
    if request.param == "postgres":
        dsn = request.getfixturevalue("dsn")
        asyncio.run(on_postgres(dsn, POSTGRES))
        return Kind("postgres", dsn, partial(waited, on_postgres, dsn), partial(waited, on_postgres, dsn))
    server, database = request.getfixturevalue(request.param), request.getfixturevalue(f"{request.param}_database")
    asyncio.run(on_mariadb(server, database, *MARIADB.split(";\n")))
    run_there = partial(waited, on_mariadb, server, database)
    return Kind("mariadb", server.dsn(database), run_there, run_there)


def waited(work: Callable[..., Coroutine[Any, Any, Any]], *arguments: Any) -> Any:
    return asyncio.run(work(*arguments))


async def on_postgres(dsn: str, script: str = "SELECT 1") -> Any:
    """Runs a script. Returns all rows and triggers."""
    connection = await asyncpg.connect(dsn)
    try:
        await connection.execute(script)
        rows = {table: await connection.fetch(f"SELECT * FROM {table} ORDER BY 1") for table in NAMES}
        return rows, await connection.fetch("SELECT tgname, tgrelid FROM pg_trigger ORDER BY oid")
    finally:
        await connection.close()


async def on_mariadb(server: MariaDbServer, database: str, *statements: str) -> Any:
    """Runs statements. Returns all rows and triggers."""
    connection = await connect(server, database)
    try:
        for statement in statements:
            await connection.run(statement)
        rows = {table: await connection.run(f"SELECT * FROM {table} ORDER BY 1") for table in NAMES}
        return rows, await connection.run("SHOW TRIGGERS"), await connection.run("SHOW TABLES")
    finally:
        await connection.close()


PAY = {"op": "pay", "name": "ann", "cents": 5}

DO = (
    "UPDATE account SET cents = cents - :cents WHERE name = :name",
    "INSERT INTO charge(gid, account, cents) VALUES (:gid, :name, :cents)",
    "INSERT INTO line SELECT number, cents FROM charge WHERE gid = :gid",
)
GIVE_BACK = "UPDATE account SET cents = cents + :cents WHERE name = :name"
DELETE = (
    "DELETE FROM line WHERE charge IN (SELECT number FROM charge WHERE gid = :gid)",
    "DELETE FROM charge WHERE gid = :gid",
)
COUNT_DOWN = "UPDATE tally SET charges = charges - 1 WHERE account = :name"
UNDO = (GIVE_BACK, *DELETE, COUNT_DOWN)

OTHERS = ", after a concurrent transaction"

BAD = {
    "forgets a row": ((GIVE_BACK, DELETE[0], COUNT_DOWN), r"charge: a row is left: number=.*, id=.*, cents=5$"),
    "forgets what a trigger did": (UNDO[:-1], r"tally: charges is 1 and should be 0 \(account='ann'\)$"),
    "wrong amount": (
        ("UPDATE account SET cents = cents + 1 WHERE name = :name", *UNDO[1:]),
        r"account: cents is 96 and should be 100 \(name='ann'\)$",
    ),
    "stub": ((), r"account: cents is 95 and should be 100 \(name='ann'\)$"),
    "old value": (
        ("UPDATE account SET cents = 100 WHERE name = :name", *UNDO[1:]),
        rf"account: cents is 100 and should be 95 \(name='ann'\){OTHERS}$",
    ),
    "too broad": (
        (
            GIVE_BACK,
            "DELETE FROM line",
            "DELETE FROM charge WHERE account = :name",
            COUNT_DOWN,
        ),
        rf"charge: a row is missing: .*account='ann', cents=5{OTHERS}$",
    ),
}


def test_a_right_undo_passes(kind: Kind) -> None:
    before = kind.read()
    rehearse(kind.source, kind.operations(DO, UNDO), PAY)
    assert kind.read() == before


@pytest.mark.parametrize("what", BAD)
def test_a_bad_undo_is_found_by_table_and_column(kind: Kind, what: str) -> None:
    undo, expected = BAD[what]
    before = kind.read()
    with pytest.raises(AssertionError) as caught:
        rehearse(kind.source, kind.operations(DO, undo), PAY)
    first, *lines = str(caught.value).splitlines()
    assert first == "the compensation of pay does not restore the data:"
    assert any(re.search(f"^  {expected}", line) for line in lines), lines
    # Two of them are right as long as nobody else works.
    with nullcontext() if expected.endswith(f"{OTHERS}$") else pytest.raises(AssertionError):
        rehearse(kind.source, kind.operations(DO, undo), PAY, meanwhile=[])
    assert kind.read() == before


def test_an_undo_that_raises_fails_the_test(kind: Kind) -> None:
    with pytest.raises(Exception, match="nowhere"):
        rehearse(kind.source, kind.operations(DO, ["DELETE FROM nowhere"]), PAY)


def test_a_refusal_in_a_trial_rolls_back_only_its_own_operation(kind: Kind) -> None:
    operations = kind.operations(DO, UNDO)

    @operations.operation("refuse")
    def refuse(branch: Any) -> None:
        raise Refuse("never")

    balance = "SELECT cents FROM account WHERE name = 'ann'"
    before = kind.read()
    with trial(kind.source, operations) as shop:
        assert shop.run(PAY) is None
        with pytest.raises(Refuse, match="never"):
            shop.run({"op": "refuse"})
        with pytest.raises(Refuse, match="bad_arguments"):
            shop.run({"op": "pay"})
        shop.run(PAY | {"cents": 7})
        assert shop.rows(balance) == [(88,)]
        shop.undo(PAY)
        assert shop.rows(balance) == [(93,)]
        shop.undo()
        assert shop.rows(balance) == [(100,)]
        with pytest.raises(AssertionError, match="first"):
            shop.undo()
    assert kind.read() == before


ENDS = {
    "sqlite": ("COMMIT", "ROLLBACK"),
    "postgres": ("COMMIT", "ROLLBACK"),
    "mariadb": ("CALL finish()", "CALL give_up()"),
}
PROCEDURES = (
    "CREATE PROCEDURE finish() BEGIN INSERT INTO account VALUES ('eve', 1, NULL); COMMIT; END",
    "CREATE PROCEDURE give_up() BEGIN ROLLBACK; INSERT INTO account VALUES ('eve', 1, NULL); END",
)


@pytest.mark.parametrize("ends", [0, 1])
@pytest.mark.parametrize("insists", [False, True])
def test_an_operation_that_ends_its_transaction_changes_nothing(kind: Kind, ends: int, insists: bool) -> None:
    if kind.name == "mariadb":
        kind.run(*PROCEDURES)
    before = kind.read()
    statements = (*DO, ENDS[kind.name][ends], "INSERT INTO account VALUES ('eve', 1, NULL)")
    with pytest.raises((Refuse, RuntimeError, AssertionError)):
        rehearse(kind.source, kind.operations(statements, UNDO, insists=insists), PAY)
    assert kind.read() == before


@pytest.mark.parametrize("kind", ["mariadb"], indirect=True)
def test_a_rollback_that_a_procedure_hides_is_refused(kind: Kind) -> None:
    kind.run("CREATE PROCEDURE hide() BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END; ROLLBACK; END")
    with pytest.raises(Refuse, match="tried to run ROLLBACK"):
        rehearse(kind.source, kind.operations((*DO, "CALL hide()"), UNDO), PAY)


@pytest.mark.parametrize("kind", ["postgres"], indirect=True)
def test_an_operation_that_begins_another_transaction_changes_nothing(kind: Kind) -> None:
    before = kind.read()
    statements = ("ROLLBACK", "BEGIN READ WRITE", "INSERT INTO account VALUES ('eve', 1, NULL)", "COMMIT")
    with pytest.raises(Refuse, match="the operation ended the transaction"):
        rehearse(kind.source, kind.operations(statements, UNDO), PAY)
    assert kind.read() == before


def die(name: str, source: str) -> None:
    """Rehearses an undo that kills the process."""
    kind = Kind(name, source, dict, print)
    operations = kind.operations(DO, UNDO)
    operations._operations["pay"].after[After.UNDO].function = lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL)
    rehearse(source, operations, PAY)


@pytest.mark.processes
def test_a_killed_rehearsal_leaves_no_changes_or_locks(kind: Kind) -> None:
    before = kind.read()
    call = f"from {__name__} import die; die({kind.name!r}, {kind.source!r})"
    assert subprocess.run([sys.executable, "-c", call], cwd=ROOT, check=False).returncode == -signal.SIGKILL
    assert kind.read() == before
    kind.run("UPDATE account SET cents = cents")  # no lock is left


async def test_a_rehearsal_works_in_an_async_test(kind: Kind) -> None:
    rehearse(kind.source, kind.operations(DO, UNDO), PAY)


def test_refusals_of_concurrent_operations_are_reported(kind: Kind) -> None:
    """A payload that works only once is not tried while others work, and the test has to say what they do."""
    once = (*DO, "INSERT INTO tally VALUES ('once', :cents)")
    operations = kind.operations(once, (*UNDO, "DELETE FROM tally WHERE account = 'once'"))
    with pytest.raises(
        AssertionError, match=r"pay was not tested with a concurrent transaction, .*: constraint.*`meanwhile`"
    ):
        rehearse(kind.source, operations, PAY)
    operations.operation("other")(kind.runs(*DO))
    rehearse(kind.source, operations, PAY, meanwhile=[PAY | {"op": "other"}])


def test_operations_that_depend_on_the_step_expose_a_failing_undo(kind: Kind) -> None:
    """They need a row that the operation has made, so nobody knows what should be left. The undo has to work."""
    take_back = ["DELETE FROM tally WHERE account = 'cy'"]
    in_the_way = ["INSERT INTO tally VALUES ('dora', 1)", "DELETE FROM tally WHERE account = 'dora'"]
    follow = kind.runs("INSERT INTO tally SELECT 'dora', MAX(charges) FROM tally WHERE account = 'cy'")
    for undo in (take_back, take_back + in_the_way):
        operations = kind.operations(["INSERT INTO tally VALUES ('cy', 1)"], undo)
        operations.operation("follow")(follow)
        with nullcontext() if undo is take_back else pytest.raises(AssertionError, match="it refuses"):
            rehearse(kind.source, operations, PAY, meanwhile=[PAY | {"op": "follow"}])


def test_expected_differences_can_be_declared(kind: Kind) -> None:
    operations = kind.operations(DO, UNDO[:-1])
    rehearse(kind.source, operations, PAY, but_for=["charges"])
    rehearse(kind.source, operations, PAY, may_leave=["tally"])
    with pytest.raises(AssertionError) as caught:
        rehearse(kind.source, operations, PAY)
    assert "`may_leave`" in caught.value.__notes__[0]
    assert len(traceback.extract_tb(caught.value.__traceback__)) < 4, "pytest shows the test, and none of our frames"


def test_an_undo_that_refuses_is_named(kind: Kind) -> None:
    with pytest.raises(AssertionError, match="compensation of pay would be retried forever, because it refuses: con"):
        rehearse(kind.source, kind.operations(DO, ["INSERT INTO tally VALUES ('ann', 1)"]), PAY)


def test_outside_effects_of_a_refused_operation_are_undone(kind: Kind) -> None:
    operations, undone = Operations(), []

    @operations.operation("call", undo_refused=True)
    def call(branch: Any) -> None:
        raise Refuse("declined")

    @operations.undo("call")
    def call_off(branch: Any, done: None) -> None:
        undone.append(done)

    with trial(kind.source, operations) as shop:
        with pytest.raises(Refuse, match="declined"):
            shop.run({"op": "call"})
        shop.undo()
    assert undone == [None]


def test_an_error_is_raised_as_it_is(kind: Kind) -> None:
    """A test is to see more than clients, who learn that the operation has failed."""
    operations = Operations()

    @operations.operation("fail")
    def fail(branch: Any) -> None:
        try:
            raise KeyError("the cause")
        except KeyError as error:
            raise ZeroDivisionError("a bug") from error

    with trial(kind.source, operations) as shop, pytest.raises(ZeroDivisionError, match="a bug") as caught:
        shop.run({"op": "fail"})
    assert isinstance(caught.value.__cause__, KeyError)


def test_an_operation_that_ends_the_program_fails_the_test(kind: Kind) -> None:
    operations = Operations()

    @operations.operation("leave")
    def leave(branch: Any) -> None:
        sys.exit("gone")

    with trial(kind.source, operations) as shop, pytest.raises(RuntimeError, match="tried to exit the program"):
        shop.run({"op": "leave"})


@pytest.mark.parametrize("kind", ["sqlite"], indirect=True)
def test_wrong_use_is_named(kind: Kind) -> None:
    operations = kind.operations(DO, UNDO)
    with pytest.raises(FileNotFoundError, match=r"does not exist, and no schema was given: 'nothing\.db'"):
        rehearse("nothing.db", operations, PAY)
    with pytest.raises(apsw.NotADBError, match="not a database"):
        rehearse(__file__, operations, PAY)
    with pytest.raises(TypeError, match="'charges' must be in a list"):
        rehearse(kind.source, operations, PAY, but_for="charges")


@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mariadb"], indirect=True)  # MySQL's triggers are too slow
def test_thousands_of_rows_are_compared_soon(kind: Kind) -> None:
    """A bad undo shows some of them, and columns that vary are found."""
    with_many = "INSERT INTO charge(gid, account, cents) SELECT :gid, a.name, :cents FROM account a" + "".join(
        f" CROSS JOIN account a{number}" for number in range(11)
    )
    rehearse(kind.source, kind.operations([with_many], [DELETE[1], "UPDATE tally SET charges = charges - 2048"]), PAY)
    with pytest.raises(AssertionError, match="a row is left") as caught:
        rehearse(kind.source, kind.operations([with_many], []), PAY)
    assert 10 < len(str(caught.value).splitlines()) < 100


@pytest.mark.parametrize("kind", ["postgres"], indirect=True)
def test_a_truncated_table_is_compared(kind: Kind) -> None:
    again = "INSERT INTO tally VALUES ('ann', 0)"
    with pytest.raises(AssertionError, match=r"\n  tally: a row is missing: account='bob', charges=0\n"):
        rehearse(kind.source, kind.operations(["TRUNCATE tally"], [again]), PAY)


@pytest.mark.parametrize("kind", ["postgres"], indirect=True)
def test_an_operation_may_set_its_isolation_level(kind: Kind) -> None:
    level = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"
    rehearse(kind.source, kind.operations([level, *DO], [level, *UNDO]), PAY)


def test_a_reservation_is_rehearsed_with_its_cancel_and_its_confirm(kind: Kind) -> None:
    operations = Operations()
    operations.operation("hold")(kind.runs(*DO))
    take, give_back = kind.runs("INSERT INTO tally VALUES (:name, :cents)"), kind.runs(*UNDO)

    @operations.cancel("hold")
    def cancel(branch: Any, done: None, name: str, cents: int) -> Any:
        return give_back(branch, name, cents)

    @operations.confirm("hold")
    def confirm(branch: Any, done: None, name: str, cents: int) -> Any:
        return take(branch, name, cents)

    with trial(kind.source, operations) as shop:
        shop.run(PAY | {"op": "hold"})
        with pytest.raises(Refuse, match="constraint"):
            shop.confirm()
        shop.undo()
        assert shop.rows("SELECT cents FROM account WHERE name = 'ann'") == [(100,)]
    with pytest.raises(AssertionError, match="the confirm of hold would be retried forever, because it refuses: c"):
        rehearse(kind.source, operations, PAY | {"op": "hold"})
    take = kind.runs("UPDATE tally SET charges = 7 WHERE account = :name")
    rehearse(kind.source, operations, PAY | {"op": "hold"})


@pytest.mark.parametrize("kind", ["sqlite"], indirect=True)
def test_a_rehearsal_fails_if_a_function_writes_through_a_separate_engine(kind: Kind) -> None:
    """The sandbox sees none of these writes, so any compensation would pass."""
    operations, engine = (
        Operations(),
        sqlalchemy.create_engine(f"sqlite:///{kind.source}", poolclass=sqlalchemy.NullPool),
    )

    @operations.operation
    def pay(branch: Any, name: str, cents: int) -> None:
        with engine.begin() as connection:
            connection.exec_driver_sql("UPDATE account SET cents = cents - ? WHERE name = ?", (cents, name))

    @pay.undo
    def refund_nothing(branch: Any, done: None) -> None:
        pass

    with pytest.raises(AssertionError, match=r"(?s)may have changed real data.*pay wrote through a separate SQLAlch"):
        rehearse(kind.source, operations, PAY)


def test_a_rehearsal_warns_if_the_operation_changes_no_row(kind: Kind) -> None:
    operations = kind.operations(DO[:1], [])
    warning = "pay changed no row, so this rehearsal has not tested its compensation"
    for payload in (PAY | {"name": "nobody"}, PAY | {"cents": 0}):
        with pytest.warns(UserWarning, match=warning) as caught:
            rehearse(kind.source, operations, payload, meanwhile=[PAY])
        assert [each.filename for each in caught] == [__file__]


TENANT_SQL = {
    "postgres": ("SELECT set_config('app.tenant', 'ann', true)", "current_setting('app.tenant', true)"),
    "mariadb": ("SELECT 'ann' INTO @tenant", "@tenant"),
}


@pytest.mark.parametrize("kind", ["postgres", "mariadb", "mysql"], indirect=True)
def test_a_compensation_must_select_its_own_tenant(kind):
    select, tenant = TENANT_SQL[kind.name]
    take, give = (f"UPDATE account SET cents = cents {sign} :cents WHERE name = {tenant}" for sign in "-+")
    payload = {"op": "pay", "name": "ann", "cents": 5}
    rehearse(kind.source, kind.operations([select, take], [select, give]), payload)
    with pytest.raises(AssertionError, match="cents is 95 and should be 100"):
        rehearse(kind.source, kind.operations([select, take], [give]), payload)

    with trial(kind.source, kind.operations([take], [give])) as database:
        database.rows(select)  # a test's own settings still apply
        database.run(payload)
        assert database.rows("SELECT cents FROM account WHERE name = 'ann'") == [(95,)]
