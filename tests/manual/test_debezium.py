"""Checks the manual's Debezium setup: an event reaches PostgreSQL's change stream only when its branch commits."""

import json
import re

import pytest

from outlast.coordinator.protocol.messages import Prepared
from outlast.participants.postgres.connection import SETTLED
from tests import ROOT
from tests.support.database_folders import new_postgres
from tests.support.outbox_contract import moved, operations
from tests.support.postgres_bench import bench_on
from tests.support.prepared_contract import acked

pytestmark = pytest.mark.processes

PAGE = (ROOT / "docs" / "BROKERS.md").read_text()
(TEXT,) = re.findall(r"^```json\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
CONFIG = json.loads(TEXT)["config"]
ROUTER = "transforms.outbox."
COLUMNS = [CONFIG[ROUTER + each] for each in ("table.field.event.id", "route.by.field", "table.field.event.key")]
DATA = CONFIG[ROUTER + "table.field.event.payload"]


@pytest.fixture
async def bench():
    server = new_postgres(settings={"wal_level": "logical"})
    try:
        await server.start()
        async with bench_on(await server.create_database("orders")) as bench:
            await bench.restart(operations)
            yield bench
    finally:
        await server.kill()
        server.remove()


async def changes(bench, slot):
    """What has come by the log since the last look: what was done to the table, and the columns that Debezium reads."""
    rows = await bench.sql("SELECT data FROM pg_logical_slot_get_changes($1, NULL, NULL)", slot)
    table = f"table {CONFIG['table.include.list']}: "
    return [columns(row["data"]) for row in rows if row["data"].startswith(table)]


def columns(change):
    verb = re.search(r": ([A-Z]+): ", change)[1]
    found = dict(re.findall(r"(\w+)\[[^]]+\]:'((?:[^']|'')*)'", change))
    return verb, *(found.get(name) for name in (*COLUMNS, DATA))


async def test_an_event_is_in_the_log_once_its_branch_commits(bench):
    """A slot that decodes transactions when they are prepared has it too soon: so this test would notice."""
    create = "SELECT pg_create_logical_replication_slot($1, 'test_decoding', false, $2)"
    for slot, at_prepare in ((CONFIG["slot.name"], False), ("too_soon", True)):
        await bench.sql(create, slot, at_prepare)
    kept, dropped = bench.gid(), bench.gid()
    for gid, key in ((kept, "1700"), (dropped, "1701")):
        event = ["order.placed", key, {"order": key}]
        assert isinstance(await bench.prepare(gid, op="tell", events=[event]), Prepared)
    assert await changes(bench, CONFIG["slot.name"]) == []
    assert len(await changes(bench, "too_soon")) == 2
    assert await bench.abort(dropped) == acked(dropped)
    assert await bench.commit(kept) == acked(kept)
    (event_id,) = [row["id"] for row in await bench.sql("SELECT id FROM outlast_outbox")]
    event = ("INSERT", event_id, "order.placed", "1700", '{"order":"1700"}')
    assert await changes(bench, CONFIG["slot.name"]) == [event]
    assert await moved(bench.manager.outbox, **{"order.placed": ["stock"]})
    assert [verb for verb, *_ in await changes(bench, CONFIG["slot.name"])] == ["DELETE"]


async def test_an_event_that_is_deleted_in_its_own_transaction_is_in_the_log_all_the_same(bench):
    slot = CONFIG["slot.name"]
    await bench.sql("SELECT pg_create_logical_replication_slot($1, 'test_decoding')", slot)
    async with bench.other.transaction():
        await bench.sql("INSERT INTO outlast_outbox(topic, key, data) VALUES ('order.placed', '1700', '{}')")
        await bench.sql("DELETE FROM outlast_outbox WHERE key = '1700'")
    insert, delete = await changes(bench, slot)
    assert (insert[0], *insert[2:], delete[0]) == ("INSERT", "order.placed", "1700", "{}", "DELETE")


def test_the_connector_excludes_the_logical_messages_that_participants_emit():
    (prefix,) = re.findall(r"pg_logical_emit_message\(true, '(\w+)'", SETTLED)
    assert prefix in CONFIG["message.prefix.exclude.list"].split(",")
