"""A participant on a real MariaDB or MySQL server, with accounts and operations for tests."""

import contextlib
import re
import uuid
from decimal import Decimal

import asyncmy
import pytest

from outlast.coordinator.protocol.messages import Prepared
from outlast.participants.manager import Unavailable
from outlast.participants.mariadb import MariaDbBranch, MariaDbManager, MariaDbSettings, Misconfigured
from outlast.participants.mariadb.errors import STATEMENT_TIMEOUT, code_of
from outlast.participants.mariadb.flavor import flavor_of
from outlast.participants.mariadb.names import marker_statement, named, xid_in, xid_of
from outlast.participants.operations import Operations, Refuse
from tests import ROOT
from tests.support import reservation_contract, step_contract
from tests.support.books import MariaDbBooks
from tests.support.breaking import Breaking
from tests.support.mariadb import connect, innodb_shows
from tests.support.prepared_contract import Bench, acked
from tests.support.world import eventually

operations = Operations()


@operations.operation("pay")
async def pay(branch: MariaDbBranch, account: str, amount: int) -> dict:
    changed = await branch.execute(
        "UPDATE account SET balance = balance - %s WHERE name = %s AND balance >= %s", (amount, account, amount)
    )
    if not changed:
        raise Refuse("poor")
    return {"left": (await branch.one("SELECT balance FROM account WHERE name = %s", (account,)))[0]}


@operations.operation("look")
async def look(branch: MariaDbBranch, account: str) -> dict:
    return {"balance": (await branch.one("SELECT balance FROM account WHERE name = %s", (account,)))[0]}


@operations.operation("values")
async def values(branch: MariaDbBranch, amount: Decimal) -> dict:
    names = ("amount", "sum", "text", "bytes", "day", "time", "at", "bit", "nothing")
    row = await branch.one(
        "SELECT CAST(%s AS DECIMAL(30, 2)), (SELECT SUM(balance) FROM account), 'Grüße', x'00ff', DATE '2026-02-28',"
        " TIME '26:00:01', TIMESTAMP '2026-02-28 12:30:00', b'1', NULL",
        (amount,),
    )
    return dict(zip(names, row, strict=True))


@operations.operation("add")
async def add(branch: MariaDbBranch, account: str, calmly: bool = False) -> None:
    """Takes from ann, then opens an account. calmly: whatever that says."""
    await branch.execute("UPDATE account SET balance = balance - 1 WHERE name = 'ann'")
    try:
        await branch.execute("INSERT INTO account VALUES (%s, 0)", (account,))
    except asyncmy.errors.MySQLError:
        if not calmly:
            raise


@operations.operation("sql")
async def sql(branch: MariaDbBranch, statements: list) -> None:
    for statement in statements:
        await branch.execute(statement)


step_contract.register(operations, MariaDbBooks)
reservation_contract.register(operations, MariaDbBooks)


@operations.operation("one")
async def one(branch: MariaDbBranch, query: str) -> str:
    return (await branch.one(query))[0]


held = set()
"""The first accounts of those that `hold` two."""


@operations.operation("hold")
async def hold(branch: MariaDbBranch, account: str, other: str) -> None:
    """Two accounts, the second when somebody holds it."""
    raised = "UPDATE account SET balance = balance + 1 WHERE name = %s"
    await branch.execute(raised, (account,))
    held.add(account)
    await eventually(lambda: other in held, f"somebody holds {other}")
    await branch.execute(raised, (other,))


def _is_timeout(error):
    return isinstance(error, TimeoutError) or code_of(error) == STATEMENT_TIMEOUT


async def insist(ask, *arguments, **payload):
    """Retries until the outcome is known, as a coordinator does."""

    async def answered():
        with contextlib.suppress(Unavailable):
            return await ask(*arguments, **payload)

    return await eventually(answered, f"an answer to {arguments}")


class MariaDbBench(Bench):
    late_enlisting_fails = asyncmy.errors.IntegrityError
    values = {
        "sum": "300",
        "text": "Grüße",
        "bytes": "AP8=",
        "day": "2026-02-28",
        "time": "26:00:01",
        "at": "2026-02-28T12:30:00",
        "bit": "AQ==",
        "nothing": None,
    }
    keeps_connections = True

    def __init__(self, server, database, **settings):
        super().__init__()
        self.server, self.database, self.user = server, database, "root"
        self.left_alone, self.socket = (), server.socket
        self.settings = MariaDbSettings(**settings)

    @property
    def dsn(self):
        return f"{self.server.kind}://{self.user}@localhost/{self.database}?socket={self.socket}"

    @property
    def flavor(self):
        return flavor_of(self.server.name)

    def new_manager(self, others=None):
        return MariaDbManager(self.dsn, others or operations, settings=self.settings, left_alone=self.left_alone)

    async def start(self, others=None):
        """Retries if the startup checks run into the statement timeout, as they can on a busy machine."""
        start = super().start

        async def started():
            try:
                return [await start(others)]
            except (Misconfigured, Unavailable) as error:
                if not _is_timeout(error.__cause__):
                    raise
                await self.stop()

        return (await eventually(started, "the startup checks finish in time"))[0]

    async def connect(self):
        return await connect(self.server, self.database)

    async def sql(self, *statements):
        return await self.other.run(*statements)

    async def balance(self, account):
        return (await self.sql(f"SELECT balance FROM account WHERE name = '{account}'"))[0][0]

    async def rows(self):
        rows = await self.sql("SELECT cluster, number, branch, state FROM outlast_branches ORDER BY number")
        return {(f"{row[0]}-{row[1] >> 40}-{row[1] & (1 << 40) - 1}", row[2]): row[3] for row in rows}

    @contextlib.asynccontextmanager
    async def stranger_pays(self, account):
        connection = await self.connect()
        try:
            await connection.run("BEGIN", f"UPDATE account SET balance = 0 WHERE name = '{account}'")
            whose = "this participant's" if self.user == "root" else "Outlast's"
            yield rf"{whose} \(id {connection.id}, user root\), whose transaction began [0-9.]+ s ago"
        finally:
            await connection.close()

    @contextlib.asynccontextmanager
    async def stranger_prepares(self):
        stranger = await self.connect()
        await stranger.run("XA START 'theirs'", "UPDATE account SET balance = 7 WHERE name = 'cy'", "XA END 'theirs'")
        await stranger.run("XA PREPARE 'theirs'")
        yield
        await stranger.run("XA ROLLBACK 'theirs'")
        await stranger.close()

    async def roll_back_manually(self, gid, branch):
        """Follows the steps in the manual."""
        xids = map(xid_in, await self.sql(self.flavor.recover))
        ((xid, owner),) = [
            (xid, its.owner) for xid in xids if (its := named(xid, database=self.database)) and its.key == (gid, branch)
        ]

        async def is_released():
            return not await innodb_shows(self.other, f"trx_mysql_thread_id = {owner}")

        if not self.flavor.detaches:
            await self.sql(f"KILL {owner}")
            await eventually(is_released, "the owner of the branch is gone")
        await self.sql(f"XA ROLLBACK {xid.sql}")

    async def enlist(self, gid, branch, account, amount, *, marker=True):
        await (await self.enlisted(gid, branch, account, amount, marker=marker)).close()

    async def enlisted(self, gid, branch, account, amount, *, marker=True):
        """The application's connection, which has prepared the branch."""
        connection = await self.connect()
        xid = xid_of(gid, branch, database=self.database, connection=connection.id).sql
        try:
            await connection.run(
                "SET TRANSACTION ISOLATION LEVEL READ COMMITTED" if self.flavor.detaches else "DO 0",
                f"XA START {xid}",
                f"UPDATE account SET balance = balance - {amount} WHERE name = '{account}'",
                marker_statement(gid, branch, database=self.database, connection=connection.id) if marker else "DO 0",
                f"XA END {xid}",
                f"XA PREPARE {xid}",
            )
        except BaseException:
            await connection.close()
            raise
        return connection

    async def server_restarts(self):
        self.other.raw.close()
        await self.server.kill()
        await self.server.start()
        self.other = await self.connect()


ACCOUNTS = (
    "CREATE TABLE account(name varchar(20) PRIMARY KEY, balance int NOT NULL) ENGINE=InnoDB",
    "INSERT INTO account VALUES ('ann', 100), ('bob', 100), ('cy', 100)",
)


async def stocked(server, database, **settings):
    """A bench whose manager is open."""
    bench = MariaDbBench(server, database, **settings)
    bench.other = await bench.connect()
    await bench.sql(*ACCOUNTS)
    await bench.start()
    return bench


async def emptied(bench):
    """Everything that it has prepared is aborted."""
    await bench.restart()
    for each in await bench.manager.in_doubt():
        await bench.abort(each.gid)
    await bench.stop()
    left = await bench.sql("XA RECOVER")
    await bench.other.close()
    assert left == []


@contextlib.asynccontextmanager
async def breaking_bench(server, database):
    """What can break the bench's connections, and the bench."""
    async with Breaking(server.socket) as breaking:
        bench = MariaDbBench(server, database)
        bench.socket = breaking.path
        bench.other = await bench.connect()
        await bench.sql(*ACCOUNTS)
        await bench.start()
        yield breaking, bench
        await emptied(bench)


async def documented_user(bench, password=""):
    """Creates a user with exactly the privileges that the manual grants on the bench's server. Returns its name."""
    manual, user = (ROOT / "docs" / "MARIADB.md").read_text(), f"user_{uuid.uuid4().hex[:8]}"
    grants = re.findall(r"^(GRANT [^;]+) TO stock@'%';(.*)$", manual, re.MULTILINE)
    assert len(grants) == 4
    await bench.sql(f"CREATE USER {user}@'%' IDENTIFIED BY '{password}'")
    for grant, comment in grants:
        if "MySQL only" not in comment or bench.server.kind == "mysql":
            await bench.sql(f"{grant.replace('stock.*', f'{bench.database}.*')} TO {user}@'%'")
    return user


@contextlib.asynccontextmanager
async def bench_of_user(owner, *rights):
    """A bench on the owner's tables that is another user, with these rights. It does everything else than steps."""
    user = f"user_{uuid.uuid4().hex[:8]}@localhost"
    await owner.sql(
        f"CREATE USER {user}",
        f"GRANT {owner.flavor.global_privileges} ON *.* TO {user}",
        *(f"GRANT {right} TO {user}" for right in rights),
    )
    bench = MariaDbBench(owner.server, owner.database)
    bench.user, bench.other = user.partition("@")[0], owner.other
    await bench.start()
    assert isinstance(await bench.prepare(gid := bench.gid()), Prepared)
    assert [each.gid for each in await bench.manager.in_doubt()] == [gid]
    assert await bench.commit(gid) == acked(gid)
    yield bench
    await bench.stop()


@pytest.fixture
async def mysql_bench(mysql, mysql_database):
    bench = await stocked(mysql, mysql_database)
    yield bench
    await emptied(bench)


@pytest.fixture
async def bench(mariadb, mariadb_database):
    bench = await stocked(mariadb, mariadb_database)
    yield bench
    await emptied(bench)
