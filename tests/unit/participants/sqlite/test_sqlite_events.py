"""Events on SQLite. The tests that apply to every database are in `test_sqlite_contracts`."""

import json
import sqlite3
import time

import pytest

from outlast.coordinator.protocol.messages import Prepared, Refused
from tests.support.outbox_contract import heard, moved
from tests.support.prepared_contract import acked
from tests.support.sqlite_bench import bench

__all__ = ["bench"]  # a fixture


@pytest.fixture
def application(bench):
    """Another process would use the SQLite that comes with its language."""
    connection = sqlite3.connect(bench.path)
    yield connection
    connection.close()


INSERT = "INSERT INTO outlast_outbox(topic, key, data) VALUES (?, ?, ?)"


async def test_an_application_publishes_in_its_own_transaction(bench, application):
    outbox = bench.manager.outbox
    with application:
        application.executemany(INSERT, [("placed", "7", json.dumps({"number": number})) for number in range(20)])
        assert await outbox.published(["placed"], 100) == []
    application.execute(INSERT, ("placed", "8", "{}"))
    application.rollback()
    await moved(outbox, placed=["stock"])
    assert await heard(outbox) == [("placed", "7", number) for number in range(20)]


async def test_a_null_timestamp_in_the_outbox_means_now(bench, application):
    insert = "INSERT INTO outlast_outbox(topic, key, data, at, due) VALUES ('placed', 7, '{}', ?, ?)"
    with application:
        application.execute(insert, (None, None))
        application.execute(insert, (time.time(), time.time() + 3600))
    assert len(await bench.manager.outbox.published(["placed"], 10)) == 1
    with application:
        application.execute("UPDATE outlast_outbox SET due = NULL")
    assert len(await bench.manager.outbox.published(["placed"], 10)) == 2
    with pytest.raises(sqlite3.IntegrityError, match="at and due are seconds since 1970"):
        application.execute(insert, (None, "2026-12-24 12:00:00"))
    for per_second in (10**3, 10**6, 10**9):
        with pytest.raises(sqlite3.IntegrityError, match="due is in seconds, not in milliseconds"):
            application.execute(insert, (None, int(time.time() * per_second)))


@pytest.mark.parametrize(
    "values",
    [
        ("placed\0", "7", "{}"),
        ("placed", "7\0", "{}"),
        ("placed", "7", "{}\0"),
        (b"placed", "7", "{}"),
        ("placed", b"7", "{}"),
        ("placed", "7", b"{}"),
    ],
)
async def test_values_that_only_look_like_text_are_refused(application, values):
    with pytest.raises(sqlite3.IntegrityError, match="CHECK constraint failed"):
        application.execute(INSERT, values)


async def test_an_event_with_a_text_that_is_not_utf_8_keeps_no_others_waiting(bench, application):
    with application:
        application.execute("""INSERT INTO outlast_outbox(topic, key, data)
            VALUES ('placed', '7', CAST(X'7B226E756D626572223A22FF227D' AS TEXT))""")
        application.execute(INSERT, ("placed", "7", '{"number": 1}'))
    await moved(bench.manager.outbox, placed=["stock"])
    assert await heard(bench.manager.outbox) == [("placed", "7", "\N{REPLACEMENT CHARACTER}"), ("placed", "7", 1)]


@pytest.mark.parametrize("commits", [True, False])
async def test_a_branch_may_cancel_a_delayed_event(bench, application, commits):
    """Until its decision the relay leaves the event alone, even if it is due meanwhile."""
    outbox = bench.manager.outbox
    with application:
        application.execute(INSERT, ("late", "7", '{"number": 0}'))
        application.execute(INSERT, ("late", "8", '{"number": 0}'))
    both = await outbox.published(["late"], 10)
    gid = bench.gid()
    assert isinstance(
        await bench.prepare(gid, op="sql", statements=["DELETE FROM outlast_outbox WHERE key = '7'"]), Prepared
    )
    assert await outbox.published(["late"], 10) == both[1:]
    await outbox.move([number for number, _ in both], {"late": ["stock"]})
    assert await heard(outbox) == [("late", "8", 0)]
    assert await outbox.give_up(topic="late", before=time.time() + 1) == 0
    assert await (bench.commit(gid) if commits else bench.abort(gid)) == acked(gid)
    await moved(outbox, late=["stock"])
    assert await heard(outbox) == [("late", "8", 0), ("late", "7", 0)][: 1 if commits else 2]


async def test_an_event_that_reuses_a_deleted_rowid_is_not_moved_too_early(bench, application):
    outbox = bench.manager.outbox
    with application:
        application.execute(INSERT, ("late", "7", '{"number": 0}'))
    ((number, _),) = await outbox.published(["late"], 10)
    with application:
        application.execute("DELETE FROM outlast_outbox")
        application.execute(INSERT, ("late", "8", '{"number": 0}'))
        application.execute("UPDATE outlast_outbox SET due = at + 3600")
    assert application.execute("SELECT rowid FROM outlast_outbox").fetchall() == [(number,)]
    assert await outbox.move([number], {"late": ["stock"]}) is None


async def test_operations_change_no_other_table_of_the_participant(bench):
    for table in ("outlast_delivery", "outlast_lock"):
        answer = await bench.prepare(bench.gid(), op="sql", statements=[f"DELETE FROM {table}"])
        assert isinstance(answer, Refused)
        assert answer.reason == f"not_allowed: table {table} may not be changed by operations"


async def test_a_database_of_older_software_gets_the_tables(bench, application):
    await bench.stop()
    with application:
        application.execute("DROP TABLE outlast_outbox")
        application.execute("DROP TABLE outlast_delivery")
    await bench.start()
    assert isinstance(
        await bench.prepare(
            gid := bench.gid(),
            op="sql",
            statements=["INSERT INTO outlast_outbox(topic, key, data) VALUES ('placed', '7', '{\"number\": 0}')"],
        ),
        Prepared,
    )
    assert await bench.commit(gid) == acked(gid)
    await moved(bench.manager.outbox, placed=["stock"])
    assert await heard(bench.manager.outbox) == [("placed", "7", 0)]
