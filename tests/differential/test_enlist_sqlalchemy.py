"""A SQLAlchemy session in `enlist` behaves as it does in a local transaction, with `Client` and with `SyncClient`.

One synchronous interpreter runs all programs. For `Client` it runs in SQLAlchemy's greenlet, as `AsyncSession` does.

The twins differ on purpose in two ways. An enlisted session's own `commit()` only releases a savepoint, so its twin is
a flush. And Outlast expires objects on commit only in a synchronous session that the application goes on using.
"""

import asyncio
import itertools
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st
from sqlalchemy import ForeignKey, column, create_engine, event, inspect, select, table, text, update
from sqlalchemy.exc import SAWarning, SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship, sessionmaker
from sqlalchemy.util import await_only, greenlet_spawn

from outlast import Client, Operations, SyncClient, TransactionAborted
from outlast.participants.mariadb import MariaDbManager
from outlast.participants.postgres import PostgresManager
from tests.differential import HUNT, known_bad, programs
from tests.differential.enlisting import (
    AMOUNTS,
    DATABASES,
    KEYS,
    SLOTS,
    Aborted,
    Failure,
    assert_same,
    cluster,
    end_plainly,
    name_of,
    programs_of,
    transaction,
)
from tests.support.accounts import address_of
from tests.support.mysql_drivers import engine_of, on_each_server

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

ERRORS = (Failure, Aborted, TransactionAborted, SQLAlchemyError, SAWarning)
"""What a program may end with."""

OUTBOX = table("outlast_outbox", column("topic"), column("key"), column("data"))


class Base(DeclarativeBase):
    pass


class Part(Base):
    __tablename__ = "part"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    item_id: Mapped[int | None] = mapped_column(ForeignKey("item.id", onupdate="CASCADE", ondelete="CASCADE"))


class Item(Base):
    __tablename__ = "item"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    amount: Mapped[int | None]
    parts: Mapped[list[Part]] = relationship(cascade="all, delete-orphan", order_by=Part.id)


SIMPLE = st.one_of(
    st.tuples(st.just("add"), SLOTS),
    st.tuples(st.just("assign"), SLOTS, AMOUNTS),
    st.tuples(st.just("load"), SLOTS, KEYS),
    st.tuples(st.just("delete"), SLOTS),
    st.tuples(st.just("rename"), SLOTS, st.integers(4, 7)),
    st.tuples(st.just("add_part"), SLOTS),
    st.tuples(st.just("read"), SLOTS),
    st.tuples(st.just("increment"), KEYS),
    st.tuples(st.just("publish"), KEYS),
    st.tuples(st.sampled_from(["query", "flush"])),
)
STATEMENT = st.recursive(
    SIMPLE, lambda inner: st.tuples(st.just("savepoint"), st.lists(inner, max_size=3), st.booleans()), max_leaves=4
)
OUTERMOST = st.tuples(st.sampled_from(["commit", "commit", "rollback", "fail"]))
PROGRAMS = programs_of(st.lists(SIMPLE | STATEMENT | OUTERMOST, min_size=1, max_size=5))


class Interpreter:
    """Runs statements in one database, and keeps the program's objects and what it has seen there."""

    def __init__(self, engine, *, is_enlisted):
        self.engine, self.is_enlisted = engine, is_enlisted
        self.slots = [Item(id=3 + slot, amount=slot) for slot in range(3)]
        self.objects = list(self.slots)
        self.numbers = itertools.count(1)
        self.values, self.hooks = [], []
        self.session = None
        self.is_muted = False

    def run(self, session, statements):
        if session is not self.session:
            event.listen(session, "after_commit", self.after_commit)
            event.listen(session, "after_rollback", lambda _: self.hooks.append("after_rollback"))
        self.session, self.has_committed = session, False
        self.query()
        self.each(statements)

    def each(self, statements):
        for name, *arguments in statements:
            getattr(self, name)(*arguments)

    def after_commit(self, _session):
        if not self.is_muted:
            self.hooks.append(("after_commit", self.rows()))

    def add(self, slot):
        if inspect(self.slots[slot]).was_deleted:
            self.slots[slot] = Item(id=3 + slot, amount=slot)
            self.objects.append(self.slots[slot])
        self.session.add(self.slots[slot])
        return self.slots[slot]

    def assign(self, slot, amount):
        self.add(slot).amount = amount

    def load(self, slot, key):
        if (found := self.session.get(Item, key)) is not None:
            self.slots[slot] = found
            self.objects += [found, *found.parts]

    def delete(self, slot):
        item = self.add(slot)
        self.session.flush()
        self.session.delete(item)

    def rename(self, slot, key):
        self.add(slot).id = key

    def add_part(self, slot):
        self.objects.append(part := Part(id=next(self.numbers)))
        self.add(slot).parts.append(part)

    def read(self, slot):
        item = self.add(slot)
        self.values.append((item.id, item.amount, [part.id for part in item.parts]))

    def increment(self, key):
        self.values.append(self.session.execute(update(Item).filter_by(id=key).values(amount=Item.amount + 1)).rowcount)

    def publish(self, key):
        self.session.execute(
            OUTBOX.insert().values(topic="changed", key=str(key), data=text(f"'{next(self.numbers)}'"))
        )

    def query(self):
        self.values.append(self.session.execute(select(Item.id, Item.amount).order_by(Item.id)).all())

    def flush(self):
        self.session.flush()

    def savepoint(self, statements, fails):
        self.session.flush()
        try:
            with self.session.begin_nested():
                self.each(statements)
                if fails:
                    self.fail()
        except ERRORS as error:
            self.values.append(name_of(error))

    def commit(self):
        self.session.flush()
        self.has_committed = True
        if self.is_enlisted:
            self.is_muted = True
            self.session.commit()
            self.is_muted = False
        self.query()

    def rollback(self):
        if not self.has_committed:  # the plain twin could not stop at that commit
            self.session.rollback()
            self.query()

    def fail(self):
        raise Failure

    def rows(self):
        with self.engine.connect() as other:
            return [other.execute(select(kind.__table__).order_by(kind.id)).all() for kind in (Item, Part)]

    def events(self):
        with self.engine.connect() as other:
            return sorted(map(repr, other.execute(select(OUTBOX))))

    def states(self):
        return [state_of(each) for each in self.objects]


def state_of(instance):
    """An object's place in its life cycle, its identity, and its loaded attributes. Loads nothing."""
    state = inspect(instance)
    (stage,) = (name for name in ("transient", "pending", "persistent", "deleted", "detached") if getattr(state, name))
    if state.was_deleted and state.key:
        stage = "deleted"  # whether it is still attached depends on `expire_on_commit`
    loaded = {name: state.dict[name] for name in state.mapper.column_attrs.keys() & state.dict.keys()}
    return stage, state.identity, loaded, len(state.dict.get("parts", ()))


class AwaitedClient:
    """Gives a `Client` the methods of `SyncClient`, for code in SQLAlchemy's greenlet."""

    def __init__(self, client):
        self.client = client

    def __getattr__(self, name):
        return lambda *arguments, **options: await_only(getattr(self.client, name)(*arguments, **options))

    def transaction(self, **options):
        return awaited(self.client.transaction(**options))


@contextmanager
def awaited(manager):
    with ExitStack() as stack:
        entered = await_only(manager.__aenter__())
        stack.push(lambda *error: await_only(manager.__aexit__(*error)))
        yield entered


class Twins:
    """Runs a program both ways. engines: by database; they are asynchronous if the client is."""

    def __init__(self, client, engines, call):
        self.client, self.engines, self.call = client, engines, call
        self.is_async = isinstance(client, AwaitedClient)

    def compare(self, program, source):
        plain, outlast = (self.call(partial(self.observe, program, source, enlisted)) for enlisted in (False, True))
        assert_same(plain, outlast)

    def sync_engine(self, name):
        return self.engines[name].sync_engine if self.is_async else self.engines[name]

    def observe(self, program, source, is_enlisted):
        for name in DATABASES:
            with self.sync_engine(name).begin() as connection:
                connection.execute(OUTBOX.delete())
                connection.execute(Item.__table__.delete())
                connection.execute(Item.__table__.insert().values([(1, 10), (2, 20)]))
        interpreters = {name: Interpreter(self.sync_engine(name), is_enlisted=is_enlisted) for name in DATABASES}
        sources = {name: (self.source if is_enlisted else self.plain_source)(name, source) for name in DATABASES}
        observations = []
        for attempt in program:
            try:
                (self.enlisted if is_enlisted else self.plain)(attempt, interpreters, sources)
                outcome = "committed"
            except ERRORS as error:
                outcome = name_of(error)
            each = interpreters.values()
            observations.append(
                {
                    "outcomes": outcome,
                    "rows": [one.rows() for one in each],
                    "events": [one.events() for one in each],
                    "return values": [list(one.values) for one in each],
                    "object states": [one.states() for one in each],
                    "hook calls": [list(one.hooks) for one in each],
                }
            )
        return observations

    def source(self, name, source):
        maker, session = (async_sessionmaker, AsyncSession) if self.is_async else (sessionmaker, Session)
        maker = partial(maker, expire_on_commit=False)  # as in `plain_source`
        return {"engine": lambda engine: engine, "sessionmaker": maker, "session": session}[source](self.engines[name])

    def plain_source(self, name, source):
        maker = sessionmaker(self.sync_engine(name), expire_on_commit=source == "session" and not self.is_async)
        return maker() if source == "session" else maker

    def enlisted(self, attempt, interpreters, sources):
        with transaction(self.client, attempt.ending) as tx:
            for name, statements in attempt.blocks:
                block = tx.enlist(name, sources[name])
                with awaited(block) if self.is_async else block as session:
                    interpreters[name].run(session.sync_session if self.is_async else session, statements)

    def plain(self, attempt, interpreters, sources):
        with ExitStack() as stack:
            sessions = []
            for name, statements in attempt.blocks:
                source = sources[name]
                session = source if isinstance(source, Session) else stack.enter_context(source())
                stack.callback(session.rollback)
                sessions.append(session)
                interpreters[name].run(session, statements)
                session.flush()
            end_plainly(attempt.ending)
            for session in sessions:
                session.commit()


def twins_on(request, run):
    kind, _, driver = request.param.partition("+")
    server = request.getfixturevalue(kind)
    manager = PostgresManager if kind == "postgres" else MariaDbManager
    dsns = {}
    for name in DATABASES:
        run(server.create_database(f"{name}_{driver}"))
        dsns[name] = server.dsn(f"{name}_{driver}")
    with cluster(run, {name: manager(dsn, Operations()) for name, dsn in dsns.items()}) as url, ExitStack() as stack:
        if not driver.startswith("async"):
            engines = {
                name: create_engine(address_of(dsn).set(drivername="postgresql+psycopg"))
                if kind == "postgres"
                else engine_of(driver, server, f"{name}_{driver}")
                for name, dsn in dsns.items()
            }
            twins = Twins(stack.enter_context(SyncClient([url])), engines, lambda work: run(asyncio.to_thread(work)))
        else:
            client = Client([url])
            run(client.__aenter__())
            stack.callback(lambda: run(client.close()))
            engines = {name: create_async_engine(address_of(dsn)) for name, dsn in dsns.items()}
            twins = Twins(AwaitedClient(client), engines, lambda work: run(greenlet_spawn(work)))
        for name in DATABASES:
            stack.callback(twins.call, twins.sync_engine(name).dispose)
            twins.call(partial(Base.metadata.create_all, twins.sync_engine(name)))
        yield twins


@pytest.fixture(
    scope="module",
    params=["postgres+psycopg", "postgres+asyncpg", pytest.param("mariadb+asyncmy", marks=pytest.mark.slow)],
)
def twins(request, run):
    yield from twins_on(request, run)


@pytest.fixture(scope="module", params=[*on_each_server(), pytest.param("mysql+asyncmy", marks=pytest.mark.slow)])
def other_twins(request, run):
    """These share the session's code with `twins`, so they run fewer programs."""
    yield from twins_on(request, run)


@pytest.mark.parametrize(
    "source", ["engine", *(pytest.param(name, marks=pytest.mark.slow) for name in ("session", "sessionmaker"))]
)
@programs(10)
@given(program=PROGRAMS)
def test_enlisted_sessions_behave_like_plain_sessions(twins, source, program):
    twins.compare(program, source)


@programs(10)
@given(program=PROGRAMS, source=st.sampled_from(["session", "sessionmaker", "engine"]))
def test_other_drivers_behave_like_plain_sessions_too(other_twins, source, program):
    other_twins.compare(program, source)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "replacement", "aspect"),
    [
        ("_Changes.revert", lambda _self: None, "object states"),
        ("_HeldBack.__call__", lambda self, session: self._listeners(session), "hook calls"),
    ],
    ids=["objects stay stored after an abort", "hooks run before the commit"],
)
@known_bad
def test_checker_catches_a_broken_adapter(twins, monkeypatch, name, replacement, aspect):
    monkeypatch.setattr(f"outlast.participants.sqlalchemy.joined.{name}", replacement)

    @HUNT
    @given(program=PROGRAMS)
    def hunt(program):
        twins.compare(program, "session")

    with pytest.raises(AssertionError, match=f"{aspect} differ"):
        hunt()


@pytest.mark.filterwarnings("ignore:nested transaction already deassociated")
def test_a_rollback_on_the_sessions_connection_aborts(twins):
    check_rollback_on_connection(twins)


def test_a_rollback_on_the_sessions_connection_aborts_with_other_drivers(other_twins):
    check_rollback_on_connection(other_twins)


def check_rollback_on_connection(twins):
    name, *_ = DATABASES

    def roll_back(session):
        session.add(Item(id=99, amount=0))
        session.flush()
        session.connection().rollback()
        session.rollback()

    def enlist(tx):
        block = tx.enlist(name, twins.engines[name])
        with awaited(block) if twins.is_async else block as session:
            roll_back(session.sync_session if twins.is_async else session)

    def program():
        with pytest.raises((RuntimeError, SQLAlchemyError)), twins.client.transaction(wait="ended") as tx:
            enlist(tx)
        assert tx.result.aborted
        with Session(twins.sync_engine(name)) as session:
            assert session.get(Item, 99) is None

    twins.call(program)
