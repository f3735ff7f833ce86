"""`with_for_update` locks the same rows on SQLite as on PostgreSQL."""

from contextlib import suppress

import pytest
from sqlalchemy import func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, aliased, joinedload, mapped_column, relationship

from outlast import Operations
from outlast.coordinator.protocol.messages import Prepared, Refused
from outlast.participants.sqlite.for_update import warn_of_unlocked_rows
from tests.support.postgres_bench import bench as postgres_bench
from tests.support.sqlite_bench import bench as sqlite_bench

pytest_plugins = ["tests.support.postgres"]

__all__ = ["postgres_bench", "sqlite_bench"]


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"
    name: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int]
    richer = relationship("Account", primaryjoin="foreign(remote(Account.balance)) > Account.balance", viewonly=True)


Other = aliased(Account)
LOCKING = select(Account).with_for_update()
BALANCES = select(Account.balance).with_for_update()
PAIR = select(Account.balance).join(Other, Other.name == "bob").where(Account.name == "ann")
EAGER = select(Account).options(joinedload(Account.richer)).order_by(Account.name).limit(1)

QUERIES = {
    "get": (lambda session: session.get(Account, "ann", with_for_update=True).balance, ["ann"]),
    "legacy": (lambda session: session.query(Other).filter_by(name="cy").with_for_update().one().balance, ["cy"]),
    "without the key": (lambda session: session.scalar(BALANCES.order_by(Account.name.desc()).limit(1)), ["cy"]),
    "join": (lambda session: session.scalar(PAIR.with_for_update()), ["ann", "bob"]),
    "eager": (lambda session: session.scalars(EAGER.with_for_update(of=Account)).unique().one().balance, ["ann"]),
}


@pytest.fixture(params=["sqlite", "postgres"])
def bench(request):
    return request.getfixturevalue(f"{request.param}_bench")


async def holding(bench, query):
    """Prepares a branch that runs `query`, and returns its vote."""
    operations = Operations()

    @operations.operation
    def hold(branch):
        with branch.session() as session:
            return query(session)

    @operations.operation
    def probe(branch, name: str, read: bool):
        with branch.session() as session:
            session.get(Account, name, with_for_update={"nowait": True, "read": read})

    @operations.operation
    def careless(branch):
        with branch.session() as session, suppress(Exception):
            session.execute(LOCKING)

    @operations.operation
    def directly(branch):
        branch.lock_for_update("account", "ann")

    warn_of_unlocked_rows.cache_clear()
    await bench.restart(operations)
    return await bench.prepare(bench.gid(), op="hold")


async def locked_accounts(bench, *, read=False):
    locked = []
    for name in ("ann", "bob", "cy"):
        vote = await bench.prepare(bench.gid(), op="probe", name=name, read=read)
        await bench.abort(vote.gid)
        if isinstance(vote, Refused):
            assert (vote.reason[:6], vote.retryable) == ("locked", True)
            locked.append(name)
    return locked


@pytest.mark.parametrize(("query", "locked"), QUERIES.values(), ids=QUERIES)
async def test_a_query_locks_its_rows_until_the_decision(bench, caplog, query, locked):
    vote = await holding(bench, query)
    assert (type(vote), vote.result) == (Prepared, b"100")
    assert await locked_accounts(bench, read=True) == locked
    await bench.commit(vote.gid)
    assert await locked_accounts(bench) == []
    assert "may not lock" not in caplog.text


async def test_a_read_lock_is_shared(bench):
    vote = await holding(bench, lambda session: session.get(Account, "ann", with_for_update={"read": True}).name)
    assert (await locked_accounts(bench, read=True), await locked_accounts(bench)) == ([], ["ann"])
    await bench.abort(vote.gid)


async def test_a_direct_lock_refuses_even_a_query_whose_error_is_caught(sqlite_bench):
    await holding(sqlite_bench, lambda _session: None)
    assert isinstance(await sqlite_bench.prepare(sqlite_bench.gid(), op="directly"), Prepared)
    for operation in ("directly", "careless"):
        assert (await sqlite_bench.prepare(sqlite_bench.gid(), op=operation)).reason.startswith("locked")


@pytest.mark.parametrize(
    ("statement", "result"),
    [
        (BALANCES.distinct(), b"[100]"),
        (select(func.distinct(Account.balance)).with_for_update(), b"[100]"),
        (BALANCES.prefix_with("DISTINCT"), b"[100]"),
        (select(func.sum(Account.balance)).with_for_update(), b"[300]"),
        (select(func.count()).select_from(LOCKING.subquery()), b"[3]"),
        (select(BALANCES.limit(1).scalar_subquery()), b"[100]"),
    ],
)
async def test_a_query_that_cannot_lock_keeps_its_result_and_warns(sqlite_bench, caplog, statement, result):
    assert (await holding(sqlite_bench, lambda session: session.scalars(statement).all())).result == result
    assert "may not lock its rows of account" in caplog.text
