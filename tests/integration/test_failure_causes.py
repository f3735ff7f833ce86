"""The cause of a participant's failure reaches the API, the commands and the doctor, on every database."""

import asyncio
import shutil
from contextlib import asynccontextmanager, suppress

import pytest
from sqlalchemy import text

from outlast import Branch, Client, Operations, Refuse, Saga, TransactionAborted
from outlast.cluster.commands.tx.output import print_transaction
from outlast.cluster.doctor import cluster, participants
from outlast.cluster.doctor.findings import Report
from outlast.cluster.http_client import Caller
from outlast.participants.mariadb import MariaDbManager
from outlast.participants.per_branch import Held, PerBranchManager
from outlast.participants.postgres import PostgresManager
from outlast.participants.server import start
from outlast.participants.settings import ServerSettings
from outlast.participants.sqlite import SqliteManager
from tests.integration.operating.commands import outlast
from tests.support.event_databases import databases
from tests.support.waiting import eventually

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]
pytestmark = pytest.mark.slow

__all__ = ["databases"]

SECRET = "card 4111"


def failing_operations():
    operations = Operations()

    @operations.operation("book")
    def book(branch) -> None: ...

    @operations.undo("book")
    def release(branch, done: None) -> None:
        raise ZeroDivisionError(SECRET)

    @operations.operation("pay")
    def pay(branch) -> None:
        raise LookupError(SECRET)

    @operations.undo("pay")
    def refund(branch, done: None) -> None: ...

    return operations


@pytest.fixture
async def database(databases):
    made = await databases.new("seats")
    yield made
    await made.close()


@pytest.fixture
def seats(node, databases, database):
    """Serves and registers the participant with the given settings, and yields a client."""

    @asynccontextmanager
    async def served(operations=None, **settings):
        kind = {"sqlite": SqliteManager, "postgres": PostgresManager, "mariadb": MariaDbManager}[database.kind]
        manager = kind(databases.words(database)[1], failing_operations() if operations is None else operations)
        server = await start(manager, settings=ServerSettings(**settings))
        try:
            await node.register("seats", server.url, batch=True)
            async with Client([node.url]) as client:
                yield client
        finally:
            await server.stop()

    return served


def saga_of(*operations, **options):
    plan = Saga(**options)
    for name in operations:
        plan.step("seats", {"op": name})
    return plan


async def waits_with(node, gid, trouble):
    async def look():
        txn = await node.show(gid)
        return txn if any(each["trouble"] == trouble for each in txn.get("waiting_for", ())) else None

    return await eventually(look, trouble, pause_s=0.02)


async def doctor_codes(node):
    """The codes that the doctor finds by asking the leader, and by asking the participants."""
    async with Caller([node.url]) as caller:
        facts = await cluster.look(caller)
    of_leader, of_server = Report(), Report()
    cluster.judge(facts, of_leader, limit_s=600)
    for each in await participants.look(facts.participants, token=None, ca=None):
        participants.judge(each, of_server, cluster=facts.name, known={}, limit_s=600)
    return [each.code for each in of_leader.findings], [each.code for each in of_server.findings]


@pytest.mark.parametrize(("opted_in", "suffix"), [(False, ""), (True, f": {SECRET}")])
async def test_exceptions_are_shown_and_their_messages_only_after_opting_in(node, seats, capsys, opted_in, suffix):
    async with seats(exception_messages=opted_in) as client:
        txn = await client.submit([Branch("seats", {"op": "pay"})], timeout_s=60)
        assert txn.reason == "seats refused: operation_failed"
        assert [(each.reason, each.exception) for each in txn.branches] == [
            ("operation_failed", f"LookupError{suffix}")
        ]
        with pytest.raises(TransactionAborted) as raised:
            txn.raise_for_abort()
        assert raised.value.__notes__ == [
            f"Branch seats raised LookupError{suffix}. The traceback is in the log of participant seats."
        ]
        saga = await client.submit(saga_of("book", "pay", retry_errors=False), timeout_s=60)
        shown = await waits_with(node, saga.gid, "operation_failed")
    assert [each["exception"] for each in shown["waiting_for"]] == [f"ZeroDivisionError{suffix}"]
    print_transaction(shown)
    printed = capsys.readouterr().out
    assert f"operation_failed (LookupError{suffix})" in printed
    assert f"to compensate the step seats: operation_failed (ZeroDivisionError{suffix})" in printed
    assert (SECRET in str(shown)) == opted_in


async def test_an_operations_own_os_error_is_named_whatever_its_reason(node, seats, database, tmp_path, capsys):
    operations, template = Operations(), tmp_path / "ticket.txt"

    @operations.operation("print")
    def print_ticket(branch) -> None:
        template.read_text()

    @operations.undo("print")
    def void(branch, done: None) -> None: ...

    reason = "operation_failed" if database.kind == "sqlite" else "connection_lost"
    async with seats(operations) as client:
        txn = await client.submit([Branch("seats", {"op": "print"})], timeout_s=60)
        assert [(each.reason, each.exception) for each in txn.branches] == [(reason, "FileNotFoundError")]
        saga = await client.submit(saga_of("print", retry_errors=True), wait="none", timeout_s=600)
        print_transaction(await waits_with(node, saga.gid, reason))
        assert f"to run the step seats: {reason} (FileNotFoundError)" in capsys.readouterr().out
        template.touch()
        ended = await client.get(saga.gid, wait="ended")
    assert ended.committed
    assert ended.branches[0].exception is None


BOOK = text("INSERT INTO booking VALUES (1)")


def send_mail():
    raise ConnectionRefusedError("the mail server is down")


async def fails_in_an_async_session(branch) -> None:
    async with branch.session() as session:
        await session.execute(BOOK)
        send_mail()


def fails_in_a_session(branch) -> None:
    with branch.session() as session:
        session.execute(BOOK)
        send_mail()


def catches_the_error_outside_the_session(branch) -> None:
    with suppress(OSError):
        fails_in_a_session(branch)


def converts_the_error_outside_the_session(branch) -> None:
    try:
        fails_in_a_session(branch)
    except OSError as error:
        raise LookupError from error


async def cancels_a_session_in_another_task(branch) -> None:
    has_written = asyncio.Event()

    async def book():
        async with branch.session() as session:
            await session.execute(BOOK)
            has_written.set()
            await asyncio.Event().wait()

    async with asyncio.TaskGroup() as group:
        group.create_task(book())
        await has_written.wait()
        send_mail()


def fails_in_a_transaction_block(branch) -> None:
    with branch.session() as session, session.begin():
        session.execute(BOOK)
        send_mail()


def fails_in_a_nested_block(branch) -> None:
    with branch.session() as session, session.begin_nested():
        session.execute(BOOK)
        send_mail()


async def failed_booking(seats, database, function):
    """Runs `function` in a two-phase commit, and returns its branch."""
    operations = Operations()
    operations.operation("book")(function)
    await database.run("CREATE TABLE booking (seat int)")
    async with seats(operations) as client:
        txn = await client.submit([Branch("seats", {"op": "book"})], wait="ended", timeout_s=60)
    assert txn.aborted
    return txn.branches[0]


@pytest.mark.parametrize(
    ("databases", "function"),
    [
        ("postgres", fails_in_an_async_session),
        ("postgres", cancels_a_session_in_another_task),
        ("mariadb", fails_in_an_async_session),
        ("mariadb", fails_in_a_session),
        ("mariadb", catches_the_error_outside_the_session),
        ("mariadb", converts_the_error_outside_the_session),
        ("mariadb", cancels_a_session_in_another_task),
    ],
    indirect=["databases"],
)
async def test_an_os_error_that_ends_a_session_is_named_and_logged(seats, database, caplog, function):
    branch = await failed_booking(seats, database, function)
    assert (branch.reason, branch.exception) == ("connection_lost", "ConnectionRefusedError")
    assert "in send_mail" in caplog.text
    assert "lost its database connection" not in caplog.text


@pytest.mark.parametrize("databases", ["postgres", "mariadb"], indirect=True)
@pytest.mark.parametrize("function", [fails_in_a_transaction_block, fails_in_a_nested_block])
async def test_an_exception_that_rolls_back_a_transaction_block_is_logged(seats, database, caplog, function):
    await failed_booking(seats, database, function)
    assert "in send_mail" in caplog.text


@pytest.mark.parametrize("databases", ["mariadb"], indirect=True)
async def test_a_connection_that_is_lost_in_a_session_is_not_blamed_on_the_operation(seats, database, caplog):
    async def book(branch) -> None:
        async with branch.session() as session:
            await database.run(f"KILL {await session.scalar(text('SELECT CONNECTION_ID()'))}")
            await session.execute(text("SELECT SLEEP(1)"))

    branch = await failed_booking(seats, database, book)
    assert (branch.reason, branch.exception) == ("connection_lost", None)
    assert "lost its database connection" in caplog.text


@pytest.mark.parametrize("databases", ["postgres", "mariadb"], indirect=True)
async def test_an_operations_own_timeout_is_named_unlike_the_time_limit(seats, caplog):
    operations = Operations()

    @operations.operation("ask")
    def ask(branch) -> None:
        raise TimeoutError("the tax service did not respond")

    @operations.operation("wait")
    async def wait(branch) -> None:
        await asyncio.Event().wait()

    async with seats(operations) as client:
        slow = await client.submit([Branch("seats", {"op": "wait"})], timeout_s=0.5, wait="ended")
        assert (slow.aborted, slow.branches[0].exception) == (True, None)
        assert "TimeoutError" not in caplog.text
        txn = await client.submit([Branch("seats", {"op": "ask"})], timeout_s=60)
    assert [(each.reason, each.exception) for each in txn.branches] == [("too_slow", "TimeoutError")]
    assert "TimeoutError: the tax service did not respond" in caplog.text


@pytest.mark.parametrize("databases", ["postgres", "mariadb"], indirect=True)
async def test_a_lost_connection_is_not_blamed_on_an_earlier_attempts_exception(node, seats, database):
    operations, is_connection_lost = Operations(), asyncio.Event()

    @operations.operation("print")
    async def print_ticket(branch) -> None:
        if not is_connection_lost.is_set():
            raise FileNotFoundError
        if database.kind == "postgres":
            await branch.execute("SELECT pg_terminate_backend(pg_backend_pid())")
        else:
            (connection_id,) = await branch.one("SELECT CONNECTION_ID()")
            await database.run(f"KILL {connection_id}")
            await branch.execute("SELECT SLEEP(1)")

    @operations.undo("print")
    def void(branch, done: None) -> None: ...

    async def has_no_exception():
        (waiting,) = (await node.show(saga.gid))["waiting_for"]
        return waiting["trouble"] == "connection_lost" and "exception" not in waiting

    async with seats(operations) as client:
        saga = await client.submit(saga_of("print"), wait="none", timeout_s=600)
        shown = await waits_with(node, saga.gid, "connection_lost")
        assert shown["waiting_for"][0]["exception"] == "FileNotFoundError"
        is_connection_lost.set()
        await eventually(has_no_exception, "a failure without an exception", pause_s=0.02)


async def test_a_failing_compensation_of_a_refused_step_is_not_blamed_on_the_operation(node, seats, capsys, caplog):
    operations, failures = Operations(), [ZeroDivisionError(), Refuse("closed")]

    @operations.operation("ship", undo_refused=True)
    def ship(branch) -> None:
        raise LookupError

    @operations.undo("ship")
    def recall(branch, done: None) -> None:
        if failures:
            raise failures[0]

    trouble = "compensation_failed: the step was refused (operation_failed), but was not compensated ({})"
    async with seats(operations) as client:
        saga = await client.submit(saga_of("ship"), wait="none", timeout_s=600)
        print_transaction(await waits_with(node, saga.gid, trouble.format("operation_failed")))
        assert f"{trouble.format('operation_failed')} (ZeroDivisionError)" in capsys.readouterr().out
        del failures[0]
        shown = await waits_with(node, saga.gid, trouble.format("closed"))
        assert "exception" not in shown["waiting_for"][0]
        failures.clear()
        ended = await client.get(saga.gid, wait="ended")
    assert (ended.reason, ended.branches[0].exception) == ("seats refused: operation_failed", "LookupError")
    assert f"unhandled exception in the compensation of step seats of {saga.gid}" in caplog.text
    assert f"the compensation of step 'seats' of {saga.gid} failed and will be retried" in caplog.text
    assert "the operation or event handler" not in caplog.text


async def test_an_adapters_failing_compensation_of_an_unusable_result_is_named(node, tmp_path):
    repaired = asyncio.Event()

    class Cards(PerBranchManager):
        async def do(self, branch, payload):
            return object()

        async def undo(self, branch, payload, done):
            if not repaired.is_set():
                raise KeyError(SECRET)

    async def failing():
        waiting = (await node.show(saga.gid))["waiting_for"]
        return next((each for each in waiting if "exception" in each), None)

    server = await start(Cards(tmp_path / "cards.db"))
    try:
        await node.register("seats", server.url, batch=True)
        async with Client([node.url]) as client:
            saga = await client.submit(saga_of("charge"), wait="none", timeout_s=600)
            waiting = await eventually(failing, "the compensation's exception", pause_s=0.02)
            assert waiting["trouble"].startswith("compensation_failed: the step was refused (result_not_json: ")
            assert waiting["exception"] == "KeyError"
            repaired.set()
            assert (await client.get(saga.gid, wait="ended")).reason.startswith("seats refused: result_not_json")
    finally:
        await server.stop()


async def test_an_exception_in_an_adapters_commit_is_named_without_its_message(node, tmp_path):
    repaired = asyncio.Event()

    class Cards(PerBranchManager):
        async def prepare(self, branch, payload):
            return Held()

        async def commit(self, branch):
            if not repaired.is_set():
                raise KeyError(SECRET)

        async def abort(self, branch): ...

    server = await start(Cards(tmp_path / "cards.db"), settings=ServerSettings(exception_messages=True))
    try:
        await node.register("cards", server.url, batch=True)
        async with Client([node.url]) as client:
            txn = await client.submit([Branch("cards", {})], timeout_s=60)
            detail = "the participant raised KeyError, so the outcome is unknown; its log has the traceback"
            shown = await waits_with(node, txn.gid, f"the commit call returned status 503: {detail!r}")
            assert SECRET not in str(shown)
            repaired.set()
            assert (await client.get(txn.gid, wait="ended")).state == "committed"
    finally:
        await server.stop()


async def test_a_retried_step_keeps_its_exception_after_the_saga_is_aborted(node, seats):
    async with seats() as client:
        saga = await client.submit(saga_of("pay", retry_errors=True), wait="none", timeout_s=60)
        await waits_with(node, saga.gid, "operation_failed")
        await client.abort(saga.gid)
        ended = (await node.call("GET", f"/v1/transactions/{saga.gid}?wait=ended")).json
    assert (ended["state"], ended["branches"][0]["exception"]) == ("aborted", "LookupError")


@asynccontextmanager
async def taken_away(request, database, tmp_path):
    if database.kind == "sqlite":
        await asyncio.to_thread(shutil.move, database.where, tmp_path / "moved.db")
        yield
        await asyncio.to_thread(shutil.move, tmp_path / "moved.db", database.where)
        return
    server = request.getfixturevalue(database.kind)
    await server.kill()
    try:
        yield
    finally:
        await server.start()


async def test_an_unreachable_database_is_named_until_it_is_back(request, node, seats, database, tmp_path, monkeypatch):
    async with seats() as client:
        async with taken_away(request, database, tmp_path):
            saga = await client.submit(saga_of("book", retry_errors=True), wait="none", timeout_s=120)
            await waits_with(node, saga.gid, "its database cannot be reached or does not accept writes")
            assert await doctor_codes(node) == (["database_unreachable"], ["database_unreachable"])
            with monkeypatch.context() as patched:
                patched.setattr(node.node.driver.delivery, "wait_s", lambda _name, _key: 1.0)
                assert (
                    "has a backlog, and its database cannot be reached" in (await node.submit("seats")).json["detail"]
                )
            listed = await outlast("participants", "list", "--url", node.url)
            assert "cannot be reached or does not accept writes; 1 message pending" in listed.stdout
            assert "no known problems" not in listed.stdout
        await node.register("seats", (await client.participants())[0].url, batch=True)  # skips the backoff
        ended = (await node.call("GET", f"/v1/transactions/{saga.gid}?wait=ended&timeout_s=25")).json
        assert ended["state"] == "committed"
        assert (await doctor_codes(node))[0] == []


@pytest.mark.parametrize("protocol", ["2pc", "saga"])
async def test_dropped_tables_are_named_and_raise_an_alarm(node, seats, database, caplog, protocol):
    work = saga_of("book", retry_errors=True) if protocol == "saga" else [Branch("seats", {"op": "pay"})]
    table = {"saga": "outlast_step", "2pc": "outlast_branch" if database.kind == "sqlite" else "outlast_branches"}
    async with seats() as client:
        await client.submit(work, wait="ended", timeout_s=60)
        await database.run(f"DROP TABLE {table[protocol]}")
        txn = await client.submit(work, wait="none", timeout_s=60)
        await eventually(lambda: any("ALARM" in line and table[protocol] in line for line in caplog.messages))
        if database.kind == "sqlite":
            await eventually(lambda: f"table {table[protocol]} was dropped and has been recreated" in caplog.text)
        else:
            await waits_with(node, txn.gid, "Outlast's tables are missing from its database")
            assert (await doctor_codes(node))[0] == ["tables_missing"]


@pytest.mark.parametrize("code", ["prepared_transactions_are_off", "only_sagas", "sold_out"])
async def test_the_doctor_reports_two_phase_refusals_that_will_recur(node, dsn, code):
    operations = Operations()

    @operations.operation("pay")
    def pay(branch) -> None:
        raise Refuse(f"{code}: details")

    server = await start(PostgresManager(dsn, operations))
    try:
        await node.register("seats", server.url, batch=True)
        async with Client([node.url]) as client:
            await client.submit([Branch("seats", {"op": "pay"})], wait="ended", timeout_s=60)
        assert (await doctor_codes(node))[0] == ([] if code == "sold_out" else [code])
    finally:
        await server.stop()
