"""Events on real MariaDB and MySQL servers."""

import pytest

from tests.support.mariadb_bench import emptied, stocked
from tests.support.outbox_contract import ServerOutboxContract, heard, moved, operations, told

pytest_plugins = ["tests.support.mariadb_fixtures"]


@pytest.fixture
async def bench(each_server, each_database):
    bench = await stocked(each_server, each_database)
    yield bench
    await emptied(bench)


class TestMariaDbOutbox(ServerOutboxContract):
    key, hour = "`key`", "INTERVAL '1' HOUR"
    restart_counter = "TRUNCATE outlast_outbox"

    @pytest.fixture(autouse=True)
    def _name_the_database(self, each_server):
        self.database = each_server.name


async def test_a_branch_can_publish_more_than_fits_in_one_packet(bench):
    """Text with quotes is sent in hexadecimal, so these events exceed MariaDB's default limit of 16 MiB."""
    await bench.change(statement_within_s=100, work_within_s=101, prune_every_s=101)
    await bench.restart(operations)
    await told(bench, [["placed", "7", {"number": number, "text": "'" * 59_000}] for number in range(150)])
    await moved(bench.manager.outbox, placed=["stock"])
    assert [number for _, _, number in await heard(bench.manager.outbox)] == list(range(150))
