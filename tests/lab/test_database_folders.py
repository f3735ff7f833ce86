"""Wherever the tests keep a server's data, a kill loses what the server has not flushed. Crash tests rely on that.

`tests/integration/mariadb/test_mariadb_server.py` shows the same for MariaDB.
"""

import asyncpg
import pytest

from tests.support.database_folders import new_postgres
from tests.support.mariadb import connect, new_server

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]

CRASHES = 30
"""A background thread may write the log before the kill, so one crash does not always lose the commit."""


async def test_postgres_loses_an_unflushed_commit():
    lazy = {"synchronous_commit": "off", "wal_writer_delay": "10s"}
    server = new_postgres(settings=lazy)
    try:
        await server.start()
        await server.single("SET synchronous_commit = on; CREATE TABLE t(id int)")
        for number in range(CRASHES):
            connection = await asyncpg.connect(server.dsn())
            await connection.execute("INSERT INTO t VALUES ($1)", number)
            await server.kill()
            connection.terminate()
            await server.start()
            connection = await asyncpg.connect(server.dsn())
            survivors = await connection.fetch("SELECT FROM t WHERE id = $1", number)
            await connection.close()
            if not survivors:
                return
        pytest.fail("the commit survived every crash")
    finally:
        await server.kill()
        server.remove()


async def test_mysql_loses_an_unflushed_commit():
    lazy = {
        "innodb_flush_log_at_trx_commit": 0,
        "innodb_flush_log_at_timeout": 2700,
        "innodb_log_writer_threads": "OFF",
    }
    server = new_server("mysql", **lazy)
    try:
        await server.start()
        await server.create_database("d")
        await server.single("CREATE TABLE t(id int PRIMARY KEY); FLUSH ENGINE LOGS", database="d")
        for number in range(CRASHES):
            connection = await connect(server, "d")
            await connection.run("SET sql_log_bin = 0", f"INSERT INTO t VALUES ({number})")
            await server.kill()
            connection.raw.close()
            await server.start()
            if not await server.single(f"SELECT 1 FROM t WHERE id = {number}", database="d"):
                return
        pytest.fail("the commit survived every crash")
    finally:
        await server.kill()
        server.remove()
