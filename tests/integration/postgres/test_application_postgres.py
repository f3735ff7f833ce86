"""An application-managed transaction, on PostgreSQL; and on a cluster of real processes whose leaders are killed."""

import asyncio
import re
from contextlib import suppress
from typing import Any

import asyncpg
import pytest

from outlast.cluster.local.cluster import LocalCluster
from outlast.coordinator.client import Client, TransactionAborted
from outlast.coordinator.protocol.messages import ENLISTED_PAYLOAD, Commit, Prepare, Stamp
from outlast.participants.manager import Envelope
from outlast.participants.postgres.names import transaction_name
from outlast.participants.server import start
from outlast.participants.settings import ServerSettings
from tests import ROOT
from tests.support.application_contract import (
    ApplicationContract,
    Bank,
    Gate,
    client,
    gate,
    killed_at,
    served,
)
from tests.support.postgres_bank import PostgresBank, bank

__all__ = ["bank", "client", "gate", "served"]  # fixtures

pytest_plugins = ["tests.support.postgres"]

DOCUMENT = ROOT / "docs/PARTICIPANT_API.md"


class TestPostgres(ApplicationContract):
    async def test_a_branch_that_cannot_be_prepared_aborts_the_other(self, bank: Bank, client: Client) -> None:
        async with bank.pool() as pool:
            with pytest.raises(TransactionAborted) as caught:
                async with client.transaction() as tx:
                    async with tx.enlist("bank", pool, branch="good") as connection:
                        await bank.take(connection, "ann", 10)
                    async with tx.enlist("bank", pool, branch="bad") as connection:
                        await connection.execute("INSERT INTO book VALUES ('nobody')")
            assert isinstance(caught.value.__cause__, asyncpg.ForeignKeyViolationError)
            assert (await client.get(tx.gid, wait="ended")).aborted
        assert await bank.balance("ann") == 100
        await bank.over()

    async def test_missing_tables_are_explained(self, bank: Bank, client: Client) -> None:
        async with bank.pool() as pool:
            with pytest.raises(TransactionAborted) as caught:
                async with client.transaction() as tx, tx.enlist("bank", pool, schema="pg_catalog") as connection:
                    await bank.take(connection, "ann", 10)
        assert "pass the same schema to `enlist`" in caught.value.__cause__.__notes__[0]
        await bank.over()

    async def test_an_application_can_use_savepoints_in_its_branch(self, bank: Bank, client: Client) -> None:
        async with bank.pool() as pool, client.transaction() as tx, tx.enlist("bank", pool) as connection:
            await bank.take(connection, "ann", 10)
            with pytest.raises(asyncpg.DivisionByZeroError):
                async with connection.transaction():
                    await bank.take(connection, "bob", 10)
                    await connection.execute("SELECT 1 / 0")
        assert (await client.get(tx.gid, wait="ended")).committed
        assert (await bank.balance("ann"), await bank.balance("bob")) == (90, 100)

    @pytest.mark.parametrize(
        ("statement", "kind"),
        [
            ("SELECT 1 / 0", asyncpg.InFailedSQLTransactionError),
            ("COMMIT", asyncpg.InterfaceError),
            ("COMMIT; BEGIN", asyncpg.InterfaceError),
            ("ROLLBACK; BEGIN", asyncpg.InterfaceError),
            ("COMMIT AND CHAIN", asyncpg.InterfaceError),
            ("ROLLBACK AND CHAIN", asyncpg.InterfaceError),
            # Behind PgBouncer, the next transaction can begin in a session that another client has reset.
            ("ROLLBACK; RESET ALL; COMMIT; BEGIN", asyncpg.InterfaceError),
            ("RESET ALL; COMMIT AND CHAIN", asyncpg.InterfaceError),
        ],
    )
    async def test_a_transaction_that_failed_or_was_ended_is_not_prepared(
        self, bank: Bank, client: Client, statement: str, kind: type[Exception]
    ) -> None:
        async with bank.pool() as pool:
            with pytest.raises(TransactionAborted) as caught:
                async with client.transaction() as tx, tx.enlist("bank", pool) as connection:
                    with suppress(asyncpg.DivisionByZeroError):
                        await connection.execute(statement)
            assert isinstance(caught.value.__cause__, kind)
            assert (await client.get(tx.gid, wait="ended")).aborted
            async with pool.acquire() as connection:
                assert await connection.fetchval("SELECT 1") == 1
        await bank.over()

    async def test_a_commit_in_the_block_is_reported_but_a_failed_prepare_is_not(self, bank, client, caplog):
        async with bank.pool() as pool:
            with pytest.raises(TransactionAborted):
                async with client.transaction() as tx, tx.enlist("bank", pool) as connection:
                    await connection.execute("LISTEN orders")
            assert "stays committed" not in caplog.text
            with suppress(KeyError):
                async with client.transaction() as tx, tx.enlist("bank", pool) as connection:
                    await connection.execute("COMMIT")
                    raise KeyError
            assert "stays committed" in caplog.text

    async def test_a_branch_may_change_and_reset_its_settings(self, bank: Bank, client: Client) -> None:
        async with bank.pool() as pool, client.transaction(wait="ended") as tx, tx.enlist("bank", pool) as connection:
            await connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE, NOT DEFERRABLE")
            await connection.execute("SET application_name TO audit")
            await bank.take(connection, "ann", 10)
            await connection.execute("RESET ALL")
        assert await bank.balance("ann") == 90

    @pytest.mark.parametrize("deferrable", ["on", "off"])
    async def test_a_branch_keeps_the_default_deferrable_mode(
        self, bank: Bank, client: Client, deferrable: str
    ) -> None:
        async with bank.pool() as pool, pool.acquire() as connection:
            await connection.execute(f"SET default_transaction_deferrable TO {deferrable}")
            async with client.transaction(wait="ended") as tx, tx.enlist("bank", connection):
                await connection.execute("RESET ALL")
                assert await connection.fetchval("SHOW transaction_deferrable") == deferrable

    async def test_a_read_only_branch_is_refused_without_waiting_for_writers(self, bank: Bank, client: Client) -> None:
        async with bank.pool() as pool, pool.acquire() as writer, writer.transaction(isolation="serializable"):
            await bank.take(writer, "ann", 10)
            with pytest.raises(TransactionAborted, match="Remove READ ONLY"):
                async with client.transaction() as tx, tx.enlist("bank", pool, isolation="serializable") as connection:
                    await connection.execute("SET TRANSACTION READ ONLY; SELECT FROM account")

    async def test_a_connection_in_a_transaction_is_refused(self, bank: Bank, client: Client) -> None:
        async with bank.pool() as pool, pool.acquire() as connection, connection.transaction():
            with pytest.raises(ValueError, match="already in a transaction"):
                async with client.transaction() as tx, tx.enlist("bank", connection):
                    pass
            assert tx.result.aborted

    async def test_a_connection_that_breaks_aborts(self, bank: Bank, client: Client) -> None:
        async with bank.pool() as pool:
            with pytest.raises(TransactionAborted):
                async with client.transaction() as tx, tx.enlist("bank", pool) as connection:
                    await bank.take(connection, "ann", 10)
                    connection.terminate()
            assert (await client.get(tx.gid, wait="ended")).aborted
        assert await bank.balance("ann") == 100

    async def test_without_its_marker_a_late_branch_would_outlive_its_abort(
        self, bank: PostgresBank, client: Client
    ) -> None:
        """Known bad: what the contract's late branch is about happens when an application leaves no marker."""
        async with bank.pool() as pool, pool.acquire() as connection:
            gid = (await client.begin(timeout_s=30)).gid
            await client.enlist(gid, "bank")
            await connection.execute("BEGIN")
            await bank.take(connection, "ann", 10)
            await client.abort(gid)
            assert (await client.get(gid, wait="ended")).ended
            name = transaction_name(gid, "bank")
            await connection.execute(f"PREPARE TRANSACTION '{name}'")
            assert not await bank.is_over()
            await connection.execute(f"ROLLBACK PREPARED '{name}'")

    async def test_the_documented_statements_prepare_a_branch_that_the_participant_finds(
        self, bank: PostgresBank
    ) -> None:
        """For other languages: docs/PARTICIPANT_API.md, with the gid and the branch that stand there."""
        (sql,) = re.findall(r"^```sql\n(BEGIN;.*?)^```$", DOCUMENT.read_text(), re.MULTILINE | re.DOTALL)
        manager = bank.new_manager()
        await manager.open()
        try:
            await bank.other.execute("CREATE TABLE orders(id int, state text)")
            for statement in re.sub(r"--.*", "", sql).split(";"):
                if statement.strip():
                    await bank.other.execute(statement)
            messages = [
                Prepare(gid="local-2-7", branch="orders", payload=ENLISTED_PAYLOAD),
                Commit(gid="local-2-7", branch="orders"),
            ]
            for message in messages:
                (answer,) = await manager.handle([Envelope(message, Stamp(epoch=2))])
                assert type(answer).__name__ in ("Prepared", "Acked")
            assert await bank.other.fetchval("SELECT state FROM outlast_branches") == "committed"
        finally:
            await manager.close()

    async def test_a_connection_stays_usable_after_its_prepare_has_failed(self, bank, client):
        connection = await asyncpg.connect(bank.dsn)
        try:
            await connection.execute("CREATE TABLE seat(number int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
            with pytest.raises(TransactionAborted, match="UniqueViolation"):
                async with client.transaction() as tx, tx.enlist("bank", connection):
                    await connection.execute("INSERT INTO seat VALUES (1), (1)")
            async with connection.transaction():
                await connection.execute("INSERT INTO seat VALUES (1)")
            async with client.transaction(wait="ended") as tx, tx.enlist("bank", connection):
                await connection.execute("INSERT INTO seat VALUES (2)")
            assert await connection.fetchval("SELECT count(*) FROM seat") == 2
        finally:
            await connection.close()
        with pytest.raises(ValueError, match="the connection is closed"):
            async with client.transaction() as tx, tx.enlist("bank", connection):
                pass

    @pytest.mark.processes
    async def test_application_transactions_survive_leader_kills(self, bank: Bank, gate: Gate, tmp_path: Any) -> None:
        """A leader is killed while the application works, and the next one between the seal and the decision."""
        async with LocalCluster(tmp_path / "c") as cluster, bank.pool() as pool:
            settings = ServerSettings(coordinators=cluster.urls, coordinator_token=cluster.token)
            participant = await start(gate, settings=settings)
            try:
                async with Client(cluster.urls, token=cluster.token) as client:
                    await client.register("bank", participant.url)
                    async with client.transaction(timeout_s=60) as tx:
                        async with tx.enlist("bank", pool) as connection:
                            await bank.take(connection, "ann", 10)
                            first = await cluster.kill_leader()
                        async with tx.enlist("bank", pool, branch="more") as connection:
                            await bank.take(connection, "bob", 20)
                        await cluster.start_node(first)
                        gate.let.clear()
                        killing = asyncio.create_task(_kill_when_asked(cluster, gate))
                    assert tx.result.committed
                    await cluster.start_node(await killing)
                    assert (await client.get(tx.gid, wait="ended", patience_s=30)).ended
                    # An application that has died meanwhile is aborted by a leader that never heard from it.
                    async with killed_at(bank, ",".join(cluster.urls), "prepared", "cy", timeout_s=6) as gid:
                        pass
                    await cluster.kill_leader()
                    await bank.over()
                    assert (await client.get(gid)).aborted
            finally:
                await participant.stop()
        assert (await bank.balance("ann"), await bank.balance("bob")) == (90, 80)


async def _kill_when_asked(cluster: LocalCluster, gate: Gate) -> str:
    await gate.asked.wait()
    killed = await cluster.kill_leader()
    gate.let.set()
    return killed
