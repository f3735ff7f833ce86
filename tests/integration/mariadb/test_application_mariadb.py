"""An application-managed transaction, with asyncmy on MariaDB and MySQL."""

import re
from typing import Any

import asyncmy
import asyncmy.errors
import pytest

from outlast.coordinator.client import Client, TransactionAborted
from outlast.coordinator.protocol.messages import ENLISTED_PAYLOAD, Commit, Prepare, Stamp
from outlast.participants.manager import Envelope
from outlast.participants.mariadb import enlisting
from outlast.participants.mariadb.names import xid_of
from tests import ROOT
from tests.support.application_contract import ApplicationContract, Bank, client, gate, served
from tests.support.mariadb import WITHDRAW, connect
from tests.support.mariadb_bank import MariaDbBank, bank, mariadb

__all__ = ["bank", "client", "gate", "mariadb", "served"]  # fixtures

pytest_plugins = ["tests.support.mariadb_fixtures"]

DOCUMENT = ROOT / "docs/PARTICIPANT_API.md"

only_on_mysql = pytest.mark.parametrize("mariadb", ["mysql"], indirect=True)


class TestMariaDb(ApplicationContract):
    async def test_the_server_rejects_statements_that_end_the_transaction(self, bank: Bank, client: Client) -> None:
        async with bank.pool() as pool:
            with pytest.raises(asyncmy.errors.MySQLError):
                async with client.transaction() as tx, tx.enlist("bank", pool) as connection:
                    await bank.take(connection, "ann", 10)
                    await connection.commit()
            assert (await client.get(tx.gid, wait="ended")).aborted
        assert await bank.balance("ann") == 100
        await bank.over()

    async def test_a_procedure_that_rolls_back_aborts(self, bank: MariaDbBank, client: Client) -> None:
        await bank.other.run(WITHDRAW)
        async with bank.pool() as pool:
            with pytest.raises(TransactionAborted, match="tried to run ROLLBACK"):
                async with client.transaction() as tx, tx.enlist("bank", pool) as connection:
                    await connection.cursor().execute("CALL withdraw(60)")
            assert (await client.get(tx.gid, wait="ended")).aborted
        assert await bank.balance("ann") == 100
        await bank.over()

    async def test_a_failed_procedure_can_be_undone_with_a_savepoint(self, bank: MariaDbBank, client: Client) -> None:
        await bank.other.run(WITHDRAW)
        async with bank.pool() as pool, client.transaction(wait="ended") as tx, tx.enlist("bank", pool) as connection:
            for statement in ("SAVEPOINT a", "CALL withdraw(60)", "ROLLBACK TO a", "CALL withdraw(10)"):
                await connection.cursor().execute(statement)
        assert await bank.balance("ann") == 90

    async def test_the_statement_cache_does_not_hide_a_rollback(self, bank: MariaDbBank, client: Client) -> None:
        await bank.other.run(WITHDRAW)
        async with bank.pool() as pool, pool.acquire() as connection:
            connection._stmt_cache_size = 8
            with pytest.raises(TransactionAborted, match="tried to run ROLLBACK"):
                async with client.transaction() as tx, tx.enlist("bank", connection):
                    await connection.cursor().execute("CALL withdraw(%s)", (60,))
                    for statement in ("SAVEPOINT a", "ROLLBACK TO a"):
                        await connection.cursor().execute(statement)
            assert connection._stmt_cache_size == 8
        assert await bank.balance("ann") == 100

    async def test_the_statements_in_the_document_are_what_the_participant_looks_for(self, bank: MariaDbBank) -> None:
        """For other languages: docs/PARTICIPANT_API.md, with the names that stand there put into ours."""
        (sql,) = re.findall(r"^```sql\n(SELECT DATABASE.*?)^```$", DOCUMENT.read_text(), re.MULTILINE | re.DOTALL)
        manager = bank.new_manager()
        await manager.open()
        try:
            await bank.other.run("CREATE TABLE stock(sku varchar(20) PRIMARY KEY, available int) ENGINE=InnoDB")
            application = await connect(bank.server, bank.database)
            # The gtrid that stands there is that of connection 42 with database shop.
            theirs = xid_of("local-2-7", "stock", database="shop", connection=42).sql
            ours = xid_of("local-2-7", "stock", database=bank.database, connection=application.id).sql
            assert theirs in sql
            for statement in sql.replace(theirs, ours).split(";"):
                if statement.strip():
                    await application.run(statement)
            await application.close()
            messages = [
                Prepare(gid="local-2-7", branch="stock", payload=ENLISTED_PAYLOAD),
                Commit(gid="local-2-7", branch="stock"),
            ]
            for message in messages:
                (answer,) = await manager.handle([Envelope(message, Stamp(epoch=2))])
                assert type(answer).__name__ in ("Prepared", "Acked")
            assert await bank.other.run("SELECT state FROM outlast_branches") == [("committed",)]
        finally:
            await manager.close()

    async def test_the_floor_may_rise_while_a_branch_is_at_work(self, bank: MariaDbBank, client: Client) -> None:
        rises = "INSERT INTO outlast_horizons VALUES ('{}', 0, 1) ON DUPLICATE KEY UPDATE floor = floor + 1"
        async with bank.pool() as pool:
            async with client.transaction() as tx, tx.enlist("bank", pool) as connection:
                async with connection.cursor() as cursor:
                    await cursor.execute("SELECT * FROM account")
                await bank.other.run(rises.format(tx.gid.partition("-")[0]))
                await bank.take(connection, "ann", 10)
            assert tx.result.committed
        await bank.over()
        assert await bank.balance("ann") == 90

    async def test_shorter_timeouts_stay_and_none_outlives_the_branch(self, bank: MariaDbBank, client: Client) -> None:
        own, idle = ("max_statement_time", "idle_write_transaction_timeout")
        if bank.server.kind == "mysql":
            own, idle = ("max_execution_time", "wait_timeout")
        short = 7500 if bank.server.kind == "mysql" else 7.5

        async def timeouts(connection: Any) -> tuple[float, ...]:
            async with connection.cursor() as cursor:
                await cursor.execute(f"SELECT @@{own}, @@{idle}")
                return await cursor.fetchone()

        async with bank.pool(init_command=f"SET {own} = {short}") as pool, pool.acquire() as connection:
            before = await timeouts(connection)
            with pytest.raises(KeyError):
                async with client.transaction(timeout_s=100) as tx, tx.enlist("bank", connection):
                    statement, idle_s = await timeouts(connection)
                    raise KeyError("mine")
            assert statement == short
            assert 0 < idle_s <= 101
            assert await timeouts(connection) == before

    async def test_a_branch_cannot_be_serializable(self, bank: MariaDbBank, client: Client) -> None:
        async with bank.pool(init_command="SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE") as pool:
            with pytest.raises(ValueError, match="SERIALIZABLE"):
                async with client.transaction() as tx, tx.enlist("bank", pool):
                    pass
            assert tx.result.aborted

    async def test_a_connection_in_a_transaction_is_refused(self, bank: Bank, client: Client) -> None:
        async with bank.pool() as pool, pool.acquire() as connection:
            await bank.take(connection, "ann", 10)
            with pytest.raises(ValueError, match="already in a transaction"):
                async with client.transaction() as tx, tx.enlist("bank", connection):
                    pass
            assert tx.result.aborted
            await connection.rollback()

    async def test_a_connection_that_breaks_aborts(self, bank: Bank, client: Client) -> None:
        async with bank.pool() as pool:
            with pytest.raises(TransactionAborted):
                async with client.transaction() as tx, tx.enlist("bank", pool) as connection:
                    await bank.take(connection, "ann", 10)
                    connection.close()
            assert (await client.get(tx.gid, wait="ended")).aborted
        assert await bank.balance("ann") == 100

    async def test_ping_does_not_reconnect_within_the_block(self, bank: MariaDbBank, client: Client) -> None:
        async with bank.pool(autocommit=True) as pool:
            with pytest.raises(TransactionAborted, match="connection was closed"):
                async with client.transaction() as tx, tx.enlist("bank", pool) as connection:
                    await bank.take(connection, "ann", 10)
                    await connection.ping()
                    connection.close()
                    with pytest.raises(asyncmy.errors.MySQLError):
                        await connection.ping()
                    with pytest.raises(asyncmy.errors.MySQLError):
                        await bank.take(connection, "bob", 10)
            assert (await client.get(tx.gid, wait="ended")).aborted
        assert (await bank.balance("ann"), await bank.balance("bob")) == (100, 100)

    async def test_a_change_to_a_myisam_table_is_logged(
        self, bank: MariaDbBank, client: Client, caplog: pytest.LogCaptureFixture
    ) -> None:
        await bank.other.run("CREATE TABLE log(line int) ENGINE = MyISAM")
        async with (
            bank.pool() as pool,
            client.transaction(wait="ended") as tx,
            tx.enlist("bank", pool) as connection,
            connection.cursor() as cursor,
        ):
            await cursor.execute("INSERT INTO log VALUES (1)")
        assert tx.result.committed
        assert f"{tx.gid} has changed a table that cannot be rolled back" in caplog.text

    async def test_a_branch_below_the_floor_is_not_prepared(self, bank: MariaDbBank, client: Client) -> None:
        async with bank.pool() as pool:
            work = await bank.source(pool).outlast_begin("old-1-7", "bank")
            await bank.take(work.connection, "ann", 10)
            await bank.other.run(f"INSERT INTO outlast_horizons VALUES ('old', 2, {2**62})")
            with pytest.raises(asyncmy.errors.IntegrityError):
                await work.prepare()
            await work.close()
        await bank.over()

    @only_on_mysql
    async def test_a_prepared_branch_does_not_lock_the_horizon(self, bank: MariaDbBank, client: Client) -> None:
        """Under REPEATABLE READ, such a lock would keep a new leader from saving its epoch."""
        await bank.other.run("INSERT INTO outlast_horizons VALUES ('old', 1, 0)")
        async with bank.pool() as pool:
            work = await bank.source(pool).outlast_begin("old-1-7", "bank")
            await bank.take(work.connection, "ann", 10)
            await work.prepare()
            try:
                assert await bank.other.run("SELECT 1 FROM outlast_horizons WHERE cluster = 'old' FOR UPDATE NOWAIT")
            finally:
                await bank.other.run(f"XA ROLLBACK {work._xa._xid.sql}")
                await work.close()

    @only_on_mysql
    async def test_an_old_snapshot_is_not_trusted(
        self, bank: MariaDbBank, client: Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(enlisting, "SNAPSHOT_LIMIT_S", -60)
        async with bank.pool() as pool:
            with pytest.raises(TransactionAborted, match="use READ COMMITTED"):
                async with client.transaction() as tx, tx.enlist("bank", pool) as connection:
                    await bank.take(connection, "ann", 10)
            async with (
                client.transaction(wait="ended") as tx,
                tx.enlist("bank", pool, isolation="read_committed") as connection,
            ):
                await bank.take(connection, "ann", 10)
        assert await bank.balance("ann") == 90

    @only_on_mysql
    async def test_a_session_that_keeps_prepared_branches_is_refused(self, bank: MariaDbBank) -> None:
        async with bank.pool(init_command="SET xa_detach_on_prepare = OFF") as pool:
            with pytest.raises(ValueError, match="xa_detach_on_prepare is OFF"):
                await bank.source(pool).outlast_begin("old-1-7", "bank")

    @only_on_mysql
    async def test_a_user_that_cannot_list_branches_is_told_the_grant(self, bank: MariaDbBank, client: Client) -> None:
        user = f"{bank.database}@localhost"
        await bank.other.run(f"CREATE USER {user}", f"GRANT ALL ON {bank.database}.* TO {user}")
        options = {"unix_socket": str(bank.server.socket), "user": bank.database, "database": bank.database}
        async with asyncmy.create_pool(**options) as pool:
            with pytest.raises(ValueError, match="GRANT XA_RECOVER_ADMIN"):
                await bank.source(pool).outlast_begin("old-1-7", "bank")
