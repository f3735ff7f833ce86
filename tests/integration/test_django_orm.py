"""Django's ORM in the functions of a `Service`, on every database. tests/differential compares it with plain Django."""

import asyncio
import contextlib
import copy
import functools
import itertools
import json
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextvars import ContextVar
from decimal import Decimal
from functools import partial

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django import conf
from django.core.exceptions import ImproperlyConfigured
from django.db import DatabaseError, IntegrityError, connections, models, router, transaction
from django.db.backends.signals import connection_created
from django.db.models import F
from django.utils import timezone
from django.utils.decorators import method_decorator

from outlast import Saga, SyncClient, outside_branch
from outlast.cluster.local.ports import free_ports
from outlast.coordinator.protocol.messages import Abort, Acked, Commit, Do, Done, Prepare, Prepared, Refused, Undo
from outlast.participants.calls.running import recorded_alarms
from outlast.participants.django.publishing import publish
from outlast.participants.django.service import Service
from outlast.participants.manager import Envelope, Stamp
from outlast.participants.mariadb.dsn import Address
from outlast.participants.mariadb.settings import MariaDbSettings
from outlast.participants.operations import Refuse
from outlast.participants.postgres import PreparedSettings
from outlast.participants.postgres.dsn import address_of
from outlast.participants.sqlite import SqliteSettings
from outlast.participants.sqlite.for_update import warn_of_unlocked_rows
from outlast.testing import local_cluster, rehearse, trial
from tests.support.django_orm import SERVERS, add_alias, new_database, shop, shop_database
from tests.support.django_orm_process import POINTS

pytest_plugins = ["tests.support.postgres", "tests.support.mariadb_fixtures"]

PATIENCE_S = 60

_numbers = itertools.count(1)


def on(*kinds):
    return pytest.mark.parametrize("database", kinds, indirect=True)


@pytest.fixture(scope="module")
def databases(request, tmp_path_factory):
    """Returns the database of a kind, which all tests share."""
    with contextlib.ExitStack() as stack:
        found = {}

        def get(kind):
            if kind not in found:
                settings = new_database(kind, request, tmp_path_factory.mktemp("orm"))
                found[kind] = stack.enter_context(shop_database(settings))
                found[kind].kind = kind
            return found[kind]

        yield get


@pytest.fixture
def database(request, databases):
    """A database with two shows of five seats, and no tickets."""
    found = databases(request.param)

    def reset():
        with connections[found.alias].cursor() as cursor:
            cursor.execute("DELETE FROM orm_shop_ticket")
            cursor.execute("DELETE FROM orm_shop_show")
        shop().Show.objects.using(found.alias).bulk_create([shop().Show(id=1), shop().Show(id=2)])

    found.call(reset)
    return found


class Box:
    """A service, and the messages that a coordinator would send to it."""

    def __init__(self, database):
        self.database, self.alias = database, database.alias
        self.service = Service("seats", using=self.alias)
        self.shows, self.tickets = shop().Show.objects.using(self.alias), shop().Ticket.objects.using(self.alias)
        self.managers = []

    async def open(self, **limits):
        if self.database.kind == "sqlite":
            settings = SqliteSettings(busy_within_s=PATIENCE_S, operation_within_s=PATIENCE_S)
        else:
            patient = {"lock_within_s": 30, "statement_within_s": 40, "work_within_s": 50, "prune_every_s": 600}
            settings = (PreparedSettings if self.database.kind == "postgres" else MariaDbSettings)(**patient | limits)
        self.managers.append(self.service.manager(settings=settings))
        await self.managers[-1].open()

    def gid(self):
        return f"orm-1-{next(_numbers)}"

    async def send(self, kind, gid, function=None, *, manager=0, **arguments):
        if not self.managers:
            await self.open()
        fields = {}
        if function is not None:
            fields["payload"] = json.dumps({"op": function.__name__, **arguments}).encode()
        message = kind(gid=gid, branch="b", **fields)
        return (await self.managers[manager].handle([Envelope(message, Stamp(epoch=1))]))[0]

    def operation(self, function):
        """Registers an operation with a compensation that does nothing."""

        def nothing(branch, done): ...

        registered = self.service.operation(function)
        self.service.undo(function.__name__)(nothing)
        return registered

    async def step(self, function, **arguments):
        if function.__name__ not in self.service.names:
            self.operation(function)
        return await self.send(Do, self.gid(), function, **arguments)

    def orders(self):
        return self.database.call(lambda: sorted(self.tickets.values_list("order", flat=True)))

    def free(self):
        return self.database.call(lambda: list(self.shows.order_by("id").values_list("free", flat=True)))


@pytest.fixture
async def box(database, monkeypatch):
    monkeypatch.setattr("outlast.participants.calls.commit_hooks.WAIT_S", PATIENCE_S)
    box = Box(database)
    yield box
    for manager in box.managers:
        await manager.close()


@contextlib.contextmanager
def default_in_memory():
    """Gives a running operation a `default` database, which the settings of these tests lack."""
    own = connections["default"]
    other = type(connections)({"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})["default"]
    other.on_commit, connections["default"] = own.on_commit, other
    try:
        yield
    finally:
        connections["default"] = own
        other.connection.close()


def alarms(caplog):
    return [record.getMessage() for record in caplog.records if "ALARM" in record.getMessage()]


# ------------------------------------------------------------------------------------------------- exactly once


@on(*SERVERS)
async def test_repeated_messages_take_effect_once(box):
    hooks = []

    @box.service.operation
    def book(branch) -> int:
        transaction.on_commit(lambda: hooks.append("booked"), box.alias)
        box.shows.filter(id=1).update(free=F("free") - 1)
        return box.tickets.create(show_id=1, order="a").pk

    @book.undo
    def unbook(branch, done: int) -> None:
        transaction.on_commit(lambda: hooks.append("unbooked"), box.alias)
        box.tickets.get(pk=done).delete()
        box.shows.filter(id=1).update(free=F("free") + 1)

    gid = box.gid()
    assert await box.send(Do, gid, book) == await box.send(Do, gid, book)
    assert (box.orders(), box.free(), hooks) == (["a"], [4, 5], ["booked"])
    assert [type(await box.send(Undo, gid)) for _ in range(2)] == [Acked, Acked]
    assert (box.orders(), box.free(), hooks) == ([], [5, 5], ["booked", "unbooked"])


@on(*SERVERS)
async def test_a_two_phase_branch_and_its_hooks_wait_for_the_decision(box):
    hooks = []

    @box.operation
    def book(branch, order: str) -> None:
        if order != "nothing":
            box.tickets.create(show_id=1, order=order)
        transaction.on_commit(lambda: hooks.append((order, box.tickets.count())), box.alias)

    for order, decision in (("a", Abort), ("b", Commit), ("nothing", Abort), ("nothing", Commit)):
        gid, before = box.gid(), (box.orders(), list(hooks))
        assert isinstance(await box.send(Prepare, gid, book, order=order), Prepared)
        assert (box.orders(), hooks) == before
        assert [type(await box.send(decision, gid)) for _ in range(2)] == [Acked, Acked]
    assert (box.orders(), hooks) == (["b"], [("b", 1), ("nothing", 1)])


@on(*SERVERS)
async def test_a_lock_conflict_within_one_transaction_says_so(box):
    @box.operation
    def take(branch) -> None:
        box.shows.filter(id=1).update(free=F("free") - 1)

    await box.open(lock_within_s=1)
    gid, other, payload = box.gid(), box.gid(), b'{"op":"take"}'
    assert isinstance(await box.send(Prepare, gid, take), Prepared)
    (second,) = await box.managers[0].handle([Envelope(Prepare(gid=gid, branch="c", payload=payload), Stamp(epoch=1))])
    unrelated = await box.send(Prepare, other, take)
    assert isinstance(await box.send(Abort, gid), Acked)
    assert second.reason.endswith("change these rows in a single branch")
    assert unrelated.reason.startswith("locked")
    assert "single branch" not in unrelated.reason


@on("postgres", "mysql")
async def test_hooks_follow_a_decision_that_another_process_receives(box):
    hooks = []

    @box.operation
    def book(branch, order: str) -> None:
        box.tickets.create(show_id=1, order=order)
        transaction.on_commit(lambda: hooks.append(order), box.alias)

    await box.open()
    await box.open()
    for order, decision in (("a", Abort), ("b", Commit)):
        gid = box.gid()
        await box.send(Prepare, gid, book, order=order)
        await box.managers[0].tidy()
        assert isinstance(await box.send(decision, gid, manager=1), Acked)
    assert hooks == []
    await box.managers[0].tidy()
    assert hooks == ["b"]


@on("postgres", "sqlite")
async def test_hooks_do_not_run_if_the_commit_fails_or_any_savepoint_is_rolled_back(box):
    hooks = []

    def book(branch, show: int) -> None:
        with contextlib.suppress(KeyError), branch.transaction():
            transaction.on_commit(lambda: hooks.append("rolled back"), box.alias)
            raise KeyError
        transaction.on_commit(lambda: hooks.append(show))  # without `using`
        box.tickets.create(show_id=show, order=str(show))  # the foreign key is checked at the commit

    assert (await box.step(book, show=9)).reason.startswith("constraint")
    assert isinstance(await box.step(book, show=1), Done)
    assert hooks == [1]


@on("postgres", "sqlite")
async def test_a_batch_of_events_commits_and_runs_its_hooks_as_a_whole(box):
    hooks = []

    @box.service.on("paid", batch=True)
    def book(branch, order: str) -> None:
        box.tickets.create(show_id=1, order=order)
        transaction.on_commit(lambda: hooks.append(order), box.alias)
        if order == "bad":
            raise Refuse("closed")

    await box.open()
    for orders in (["a", "b"], ["c", "bad"]):
        events = [{"key": order, "data": {"order": order}} for order in orders]
        payload = json.dumps({"op": "outlast.batch:paid", "events": events}).encode()
        message = Do(gid=box.gid(), branch="paid", payload=payload, kind="pivot")
        await box.managers[0].handle([Envelope(message, Stamp(epoch=1))])
        assert box.orders() == sorted(hooks) == ["a", "b"]


@on("sqlite")
async def test_a_slow_hook_does_not_hold_up_the_answer(box, monkeypatch):
    monkeypatch.setattr("outlast.participants.calls.commit_hooks.WAIT_S", 0.01)
    answered, seen = threading.Event(), []

    def book(branch) -> None:
        transaction.on_commit(lambda: seen.append(answered.wait(PATIENCE_S)), box.alias)

    assert isinstance(await box.step(book), Done)
    answered.set()
    await box.managers.pop().close()
    assert seen == [True]


@pytest.mark.processes
@on("postgres", "mysql")
def test_sagas_keep_seats_and_money_exact_while_the_participant_is_killed(database, tmp_path):
    box, accounts = Box(database), shop().Account.objects.using(database.alias)
    database.call(lambda: box.shows.filter(id=2).delete() and box.shows.update(free=20))
    database.call(lambda: accounts.create(name="ann", balance=100))
    (port,), settings = free_ports(1), json.dumps(connections.settings[database.alias])
    command = [sys.executable, "-m", "tests.support.django_orm_process", settings, str(port), str(tmp_path)]

    def buy(number):
        plan = Saga(retry_errors=True)
        plan.step("seats", {"op": "book", "order": str(number)}, name="book")
        plan.step("seats", {"op": "charge", "amount": "1.10", "declined": number % 3 == 0}, name="charge")
        return client.submit(plan, timeout_s=100, wait="ended").committed

    with local_cluster() as url, SyncClient([url]) as client, ThreadPoolExecutor(3) as buyers:
        client.register("seats", f"http://127.0.0.1:{port}")
        purchases = [buyers.submit(buy, number) for number in range(12)]
        while not all(each.done() for each in purchases):
            with subprocess.Popen(command) as participant:
                try:
                    while participant.poll() is None and wait(purchases, timeout=0.05).not_done:
                        pass
                finally:
                    participant.kill()
            assert participant.returncode == -signal.SIGKILL
    assert sorted(file.stem for file in tmp_path.glob("*.died")) == sorted(POINTS)
    committed = [number for number, each in enumerate(purchases) if each.result()]
    assert committed == [1, 2, 4, 5, 7, 8, 10, 11]
    assert (box.orders(), box.free()) == (sorted(map(str, committed)), [12])
    assert database.call(lambda: accounts.get().balance) == Decimal("91.20")


# ------------------------------------------------------------------------------------------------- mistakes


@on(*SERVERS)
async def test_a_transaction_that_django_would_roll_back_is_refused(box):
    def book(branch, how: str) -> None:
        box.tickets.create(show_id=1, order="a")
        if how == "swallows":
            with contextlib.suppress(IntegrityError):
                box.tickets.create(show_id=1, order="a")
        elif how == "raises":
            with transaction.atomic(box.alias):
                box.tickets.create(show_id=1, order="a")
        elif how == "set_rollback":
            transaction.set_rollback(True, box.alias)
        elif how == "closes":
            connections[box.alias].close()
        elif how == "closes and continues":
            connections[box.alias].close()
            box.tickets.count()
        elif how == "commits":
            transaction.commit(box.alias)
        elif how == "durable":
            with transaction.atomic(box.alias, durable=True):
                pass

    reasons = {
        **dict.fromkeys(("swallows", "raises"), "constraint"),
        **dict.fromkeys(("set_rollback", "closes", "closes and continues"), "failed_transaction"),
        **dict.fromkeys(("commits", "durable"), "operation_failed"),
    }
    assert {how: (await box.step(book, how=how)).reason.partition(":")[0] for how in reasons} == reasons
    assert "closed Django's connection" in (await box.step(book, how="closes")).reason
    assert box.orders() == []


@on("postgres", "sqlite")
async def test_the_atomic_decorator_does_not_hide_a_rollback(box):
    @transaction.atomic(using=box.alias)
    def book(branch, how: str) -> None:
        box.tickets.create(show_id=1, order="a")
        if how == "swallows":
            with contextlib.suppress(IntegrityError):
                box.tickets.create(show_id=1, order="a")
        elif how == "set_rollback":
            transaction.set_rollback(True, box.alias)

    assert (await box.step(book, how="swallows")).reason.startswith("constraint")
    assert (await box.step(book, how="set_rollback")).reason.startswith("failed_transaction")
    bound = partial(book, how="set_rollback")
    bound.__name__ = "bound"
    assert (await box.step(bound)).reason.startswith("failed_transaction")
    assert isinstance(await box.step(book, how="succeeds"), Done)
    assert box.orders() == ["a"]


@on("postgres", "sqlite")
async def test_a_write_that_a_router_sends_elsewhere_is_refused(box, databases, monkeypatch):
    other = databases("sqlite replica")

    class Router:
        def db_for_read(self, model, **_):
            return other.alias

        def db_for_write(self, model, **_):
            return other.alias if model is shop().Account else box.alias

    monkeypatch.setitem(vars(router), "routers", [Router()])

    def book(branch, pay: bool) -> int:
        shop().Ticket.objects.create(show_id=1, order="a")
        if pay:
            shop().Account.objects.create(name="ann", balance=1)
        return shop().Account.objects.count()

    reason = (await box.step(book, pay=True)).reason
    assert reason.startswith(f"outside_write: book tried to write through Django's connection {other.alias!r}")
    assert box.orders() == []
    assert (await box.step(book, pay=False)).result == b"0"
    assert box.orders() == ["a"]


@on("postgres", "sqlite")
async def test_outside_branch_does_not_pretend_to_take_a_write_out_of_the_branch(box):
    def audit(branch) -> None:
        with outside_branch():
            box.tickets.create(show_id=1, order="a")

    assert (await box.step(audit)).reason.startswith("not_allowed: audit wrote to its own database")
    assert box.orders() == []


@on("postgres")
async def test_a_write_from_another_thread_fails_loudly(box, caplog):
    def write():
        try:
            box.tickets.create(show_id=1, order="a")
        finally:
            connections.close_all()

    async def in_context(branch) -> None:
        await asyncio.to_thread(write)

    def in_new_thread(branch) -> None:
        thread = threading.Thread(target=write)
        thread.start()
        thread.join()

    assert (await box.step(in_context)).reason.startswith("outside_write")
    assert (box.orders(), alarms(caplog)) == ([], [])
    await box.step(in_new_thread)
    (alarm,) = alarms(caplog)
    assert "in_new_thread wrote through Django's connection" in alarm


@on("postgres", "mysql")
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_function_past_its_deadline_cannot_write(box, is_async):
    began, late, ended, errors = threading.Event(), threading.Event(), threading.Event(), []

    def book(branch) -> None:
        began.set()
        late.wait(PATIENCE_S)
        try:
            transaction.on_commit(lambda: errors.append("the hook ran"), box.alias)
            box.tickets.create(show_id=1, order="late")
        except RuntimeError as error:
            errors.append(str(error).partition(":")[0])
        ended.set()

    async def async_book(branch) -> None:
        await sync_to_async(book)(branch)

    await box.open()
    function = box.operation(async_book if is_async else book)
    payload = json.dumps({"op": function.__name__}).encode()
    while not began.is_set():  # on a slow machine, the deadline may pass before the function begins
        message = Envelope(Do(gid=box.gid(), branch="b", payload=payload), Stamp(epoch=1, deadline_ms=500))
        assert not isinstance((await box.managers[0].handle([message]))[0], Done)
    late.set()
    assert await asyncio.to_thread(ended.wait, PATIENCE_S)
    assert (set(errors), box.orders()) == ({"the operation is over"}, [])


# ------------------------------------------------------------------------------------------------- locks


@on(*SERVERS)
async def test_a_locked_row_is_a_retryable_refusal(box):
    @box.operation
    def take(branch) -> None:
        if box.database.kind == "sqlite":
            with contextlib.suppress(DatabaseError), transaction.atomic(box.alias):
                box.shows.filter(id=1).update(free=F("free") - 1)
        else:
            box.shows.select_for_update(nowait=True).get(id=1)

    holder = box.gid()
    assert isinstance(await box.send(Prepare, holder, take), Prepared)
    refusal = await box.step(take)
    await box.send(Abort, holder)
    assert refusal.reason.startswith("locked")
    assert isinstance(await box.step(take), Done)


@on("postgres", "mariadb", "mysql")
@pytest.mark.parametrize("nowait", [False, True])
async def test_a_caught_lock_timeout_raises_an_alarm_unless_the_query_would_not_wait(box, nowait):
    @box.operation
    def hold(branch) -> None:
        box.shows.filter(id=1).update(free=F("free") - 1)

    @box.operation
    def give_back(branch) -> None:
        with contextlib.suppress(DatabaseError), transaction.atomic(box.alias):
            box.shows.select_for_update(nowait=nowait).get(id=1)

    await box.open(lock_within_s=1)
    holder = box.gid()
    assert isinstance(await box.send(Prepare, holder, hold), Prepared)
    with recorded_alarms() as alarms:
        answer = await box.step(give_back)
    await box.send(Abort, holder)
    assert isinstance(answer, Done)
    assert ["caught a temporary database error" in alarm for alarm in alarms] == ([] if nowait else [True])


LOCKING_QUERIES = {
    "model": lambda shows, _: shows(nowait=True).get(id=1).free,
    "without the key": lambda shows, _: shows(nowait=True).order_by("free", "id").values_list("free")[0][0],
    "exists": lambda shows, _: shows(nowait=True).filter(id=1).exists() and 5,
    "joined": lambda _, tickets: tickets(nowait=True).select_related("show").get().show.free,
    "of": lambda _, tickets: tickets(nowait=True, of=["show"]).select_related("show").get().show.free,
}


@on("postgres", "sqlite")
@pytest.mark.parametrize("query", LOCKING_QUERIES)
async def test_select_for_update_locks_a_row_that_does_not_change(box, query):
    @box.operation
    def hold(branch) -> int:
        return LOCKING_QUERIES[query](box.shows.select_for_update, box.tickets.select_for_update)

    @box.operation
    def probe(branch, show: int) -> None:
        box.shows.select_for_update(nowait=True).get(id=show)

    box.database.call(lambda: box.tickets.create(show_id=1, order="a"))
    holder = box.gid()
    vote = await box.send(Prepare, holder, hold)
    rival, other_row = await box.send(Prepare, box.gid(), probe, show=1), await box.step(probe, show=2)
    await box.send(Commit, holder)
    assert (type(vote), vote.result) == (Prepared, b"5")
    assert (rival.reason[:6], rival.retryable, type(other_row)) == ("locked", True, Done)
    assert isinstance(await box.step(probe, show=1), Done)


@on("sqlite")
async def test_select_for_update_returns_a_whole_composite_key(box):
    class Pair(models.Model):
        pk = models.CompositePrimaryKey("id", "free")
        id = models.IntegerField()
        free = models.IntegerField()

        class Meta:
            app_label, db_table, managed = "orm_shop", "orm_shop_show", False

    def look(branch) -> list:
        return list(Pair.objects.using(box.alias).select_for_update().filter(id=1).values_list("pk", flat=True))

    assert (await box.step(look)).result == b"[[1,5]]"


@on("sqlite")
async def test_a_query_that_cannot_lock_keeps_its_result_and_warns(box, caplog):
    def look(branch) -> list[int]:
        return list(box.shows.select_for_update().values_list("free", flat=True).distinct())

    warn_of_unlocked_rows.cache_clear()
    assert (await box.step(look)).result == b"[5]"
    assert "may not lock its rows of orm_shop_show" in caplog.text


@on("postgres", "sqlite")
async def test_the_time_zone_of_one_call_does_not_reach_the_next(box):
    def travel(branch) -> bool:
        was_there = timezone.get_current_timezone_name() == "Asia/Tokyo"
        timezone.activate("Asia/Tokyo")
        return was_there

    assert [(await box.step(travel)).result for _ in range(2)] == [b"false", b"false"]


@on("mariadb", "mysql")
async def test_a_function_cannot_continue_after_a_deadlock_has_ended_its_transaction(box):
    both_hold_a_row = threading.Barrier(2, timeout=PATIENCE_S)

    @box.operation
    def take_both(branch, first: int) -> None:
        box.shows.filter(id=first).update(free=F("free") - 1)
        both_hold_a_row.wait()
        with contextlib.suppress(DatabaseError), transaction.atomic(box.alias):
            box.shows.filter(id=3 - first).update(free=F("free") - 1)
        transaction.set_rollback(False, box.alias)
        box.tickets.create(show_id=first, order=str(first))

    await box.open()
    answers = await asyncio.gather(box.step(take_both, first=1), box.step(take_both, first=2))
    assert sorted(getattr(answer, "reason", "done") for answer in answers) == ["deadlock", "done"]
    assert (len(box.orders()), box.free()) == (1, [4, 4])


# ------------------------------------------------------------------------------------------------- async


@on(*SERVERS)
async def test_async_methods_run_in_the_branch(box):
    async def book(branch, order: str) -> list[str]:
        ticket, _ = await box.tickets.aget_or_create(show_id=1, order=order)
        await asyncio.gather(ticket.arefresh_from_db(), box.shows.filter(id=1).aupdate(free=F("free") - 1))
        asyncio.create_task(box.tickets.acreate(show_id=2, order=f"{order} too"))  # noqa: RUF006  # on purpose
        if order == "refused":
            raise Refuse("sold_out")
        return [each.order async for each in box.tickets.filter(show_id=1).aiterator()]

    assert (await box.step(book, order="a")).result == b'["a"]'
    assert isinstance(await box.step(book, order="refused"), Refused)
    assert (box.orders(), box.free()) == (["a", "a too"], [4, 5])


@on("postgres")
async def test_concurrent_async_functions_have_their_own_transactions(box):
    both_have_written = asyncio.Barrier(2)

    @box.operation
    async def book(branch, order: str) -> list[int]:
        await box.tickets.acreate(show_id=1, order=order)
        await both_have_written.wait()
        return [await box.tickets.acount(), await branch.fetchval("SELECT count(*) FROM orm_shop_ticket")]

    await box.open()
    gids = {order: box.gid() for order in "ab"}
    votes = await asyncio.gather(*(box.send(Prepare, gid, book, order=order) for order, gid in gids.items()))
    await box.send(Abort, gids["a"])
    await box.send(Commit, gids["b"])
    assert ([vote.result for vote in votes], box.orders()) == ([b"[1,1]", b"[1,1]"], ["b"])


@on("postgres", "sqlite")
async def test_a_query_without_await_is_refused(box):
    def plain(branch) -> None:
        box.tickets.acreate(show_id=1, order="a")

    async def coroutine(branch) -> None:
        box.tickets.acreate(show_id=1, order="a")

    for function in (plain, coroutine):
        assert "QuerySet.acreate() without await" in (await box.step(function)).reason


@on("postgres", "sqlite")
async def test_a_helper_without_await_is_refused(box):
    async def sell():
        await box.tickets.acreate(show_id=1, order="a")

    def plain(branch) -> None:
        sell()

    async def coroutine(branch) -> None:
        sell()

    async def wrapped(branch) -> None:
        sync_to_async(box.tickets.create)(show_id=1, order="a")

    for function, name in ((plain, "sell"), (coroutine, "sell"), (wrapped, "sync_to_async(QuerySet.create)")):
        assert f"{name}() without await" in (await box.step(function)).reason


@on(*SERVERS)
@pytest.mark.parametrize("work", ["publish", "execute", "read"])
@pytest.mark.parametrize("rolls_back", [True, False])
@pytest.mark.parametrize("is_async", [True, False])
async def test_an_atomic_block_cannot_silently_undo_another_tasks_work(box, caplog, work, rolls_back, is_async):
    inside, done = threading.Event(), threading.Event()

    def block(branch):
        with transaction.atomic(box.alias):
            box.tickets.create(show_id=1, order="block")
            branch.publish("sold", "block", {})
            inside.set()
            assert done.wait(PATIENCE_S)
            transaction.set_rollback(rolls_back, box.alias)

    async def other(branch):
        assert await asyncio.to_thread(inside.wait, PATIENCE_S)
        if work == "publish":
            branch.publish("sold", "other", {})
        else:
            result = branch.execute("SELECT 1" if work == "read" else "UPDATE orm_shop_show SET free = 0")
            if asyncio.iscoroutine(result):
                await result
        done.set()

    async def book(branch) -> None:
        await asyncio.gather(sync_to_async(block)(branch), other(branch))

    def plain(branch) -> None:
        async_to_sync(book)(branch)

    answer = await box.step(book if is_async else plain)
    if rolls_back and work != "read":
        assert answer.reason.startswith("work_discarded")
    else:
        assert isinstance(answer, Done)
        assert "ALARM" not in caplog.text
    assert box.orders() == ([] if rolls_back else ["block"])


@on("postgres", "sqlite")
async def test_a_rollback_may_undo_what_helpers_did_for_its_block(box, caplog, monkeypatch):
    monkeypatch.setattr("outlast.participants.calls.running._alarmed_s", {})

    def with_thread(branch) -> None:
        with transaction.atomic(box.alias), ThreadPoolExecutor(1) as pool:
            pool.submit(branch.publish, "sold", "a", {}).result()
            transaction.set_rollback(True, box.alias)

    async def with_task(branch) -> None:
        sid = await asyncio.create_task(sync_to_async(transaction.savepoint_create)(box.alias))
        await box.tickets.acreate(show_id=1, order="a")
        await sync_to_async(transaction.savepoint_rollback)(sid, box.alias)

    for function in (with_thread, with_task):
        assert isinstance(await box.step(function), Done)
        # A task has set that savepoint and ended, so the rollback may as well have undone a sibling's work.
        assert ("may have lost work" in caplog.text) is (function is with_task)
    assert box.orders() == []


@on(*SERVERS)
async def test_tasks_can_publish_while_others_run_queries(box):
    async def book(branch) -> None:
        async def sell(order):
            await box.tickets.acreate(show_id=1, order=order)
            branch.publish("sold", order, {})

        await asyncio.gather(*(sell(str(number)) for number in range(50)))

    assert isinstance(await box.step(book), Done)
    assert len(box.orders()) == 50


@on("sqlite")
async def test_a_method_with_the_atomic_decorator_can_be_registered(box):
    class Seats:
        @transaction.atomic(box.alias)
        def book(self, branch) -> None:
            box.tickets.create(show_id=1, order="a")

        @transaction.atomic(box.alias)
        @method_decorator(transaction.atomic(box.alias))
        def give_up(self, branch) -> None:
            transaction.set_rollback(True, box.alias)

    assert isinstance(await box.step(Seats().book), Done)
    assert (await box.step(Seats().give_up)).reason.startswith("failed_transaction")
    assert box.orders() == ["a"]


@on("sqlite")
@pytest.mark.parametrize("rolled_back", ["default", "service", None])
async def test_a_hook_inside_blocks_on_two_databases_needs_both_to_commit(box, rolled_back):
    ran, last = [], threading.Event()

    def book(branch) -> None:
        with default_in_memory(), transaction.atomic(), transaction.atomic(box.alias):
            transaction.on_commit(lambda: ran.append("hook"))
            transaction.set_rollback(rolled_back == "default")
            transaction.set_rollback(rolled_back == "service", box.alias)
        transaction.on_commit(last.set)

    assert isinstance(await box.step(book), Done)
    assert await asyncio.to_thread(last.wait, PATIENCE_S)
    assert ran == ([] if rolled_back else ["hook"])


@on(*SERVERS)
@pytest.mark.parametrize(
    ("rolled_back", "orders", "is_reported"),
    [([], ["a"], False), (["default"], ["a"], True), (["default", "service"], [], False)],
)
async def test_a_rollback_without_using_causes_an_alarm(box, rolled_back, orders, is_reported):
    def book(branch) -> None:
        with default_in_memory(), transaction.atomic(box.alias):
            with transaction.atomic():
                box.tickets.filter(order="none").update(show_id=2)
                box.tickets.count()
                transaction.set_rollback(True)
            with transaction.atomic():
                box.tickets.create(id=1, show_id=1, order="a")
                transaction.set_rollback("default" in rolled_back)
            transaction.set_rollback("service" in rolled_back, box.alias)

    with recorded_alarms() as reported:
        assert isinstance(await box.step(book), Done)
    assert box.orders() == orders
    assert [f"pass using={box.alias!r}" in each for each in reported] == ([True] if is_reported else [])


@on("mariadb")
def test_a_trial_accepts_a_myisam_table_that_is_left_alone(database):
    def run(sql):
        with connections[database.alias].cursor() as cursor:
            cursor.execute(sql)

    service = Box(database).service
    database.call(lambda: run("CREATE TABLE legacy(id int) ENGINE=MyISAM"))
    try:
        with trial(service.dsn(), service, left_alone=["legacy"]) as tried:
            assert tried.rows("SELECT count(*) FROM legacy") == [(0,)]
    finally:
        database.call(lambda: run("DROP TABLE legacy"))


@on("postgres", "sqlite")
async def test_a_task_that_uses_the_orm_is_in_the_branch_or_refused(box, caplog):
    async def sell(show):
        await box.tickets.acreate(show_id=1, order="first")
        await box.tickets.acreate(show=await box.shows.aget(id=show), order="second")

    @box.operation
    async def book(branch, show: int) -> None:
        asyncio.create_task(sell(show))  # noqa: RUF006  # on purpose

    assert isinstance(await box.step(book, show=9), Refused)
    gid = box.gid()
    vote = await box.send(Prepare, gid, book, show=1)
    await box.send(Abort, gid)
    assert box.orders() == []
    if box.database.kind == "sqlite":
        assert "sell() running" in vote.reason
    else:
        assert isinstance(await box.step(book, show=1), Done)
        assert (box.orders(), alarms(caplog)) == (["first", "second"], [])


@on("postgres", "mariadb")
@pytest.mark.parametrize("ending", ["fails", "is cancelled", "is handled"])
async def test_half_of_a_leftover_tasks_writes_are_not_committed(box, ending):
    has_written, resume = asyncio.Event(), asyncio.Event()

    async def sell():
        await box.tickets.acreate(show_id=1, order="first")
        has_written.set()
        await resume.wait()
        raise Refuse("sold_out")

    async def book(branch) -> None:
        task = asyncio.create_task(sell())
        task.add_done_callback(lambda task: task.cancelled() or task.exception())
        await has_written.wait()
        asyncio.get_running_loop().call_soon(task.cancel if ending == "is cancelled" else resume.set)
        if ending == "is handled":
            await asyncio.wait([task])

    answer = await box.step(book)
    assert (getattr(answer, "reason", "").partition(":")[0], box.orders()) == {
        "fails": ("sold_out", []),
        "is cancelled": ("not_awaited", []),
        "is handled": ("", ["first"]),
    }[ending]


@on("postgres", "sqlite")
async def test_a_refusal_in_a_task_group_keeps_its_reason(box):
    async def check():
        raise Refuse("sold_out")

    async def book(branch) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(check())

    assert (await box.step(book)).reason == "sold_out"


@on("postgres", "sqlite")
async def test_cancelled_tasks_and_unfinished_iterations_are_not_mistakes(box):
    async def book(branch) -> None:
        await asyncio.create_task(box.tickets.acreate(show_id=1, order="a"))
        async for _ in box.shows.all():
            break
        await asyncio.sleep(0)  # the task that closes the generator exists, but has not run yet
        asyncio.create_task(asyncio.Event().wait()).cancel()

    assert isinstance(await box.step(book), Done)
    assert box.orders() == ["a"]


# ------------------------------------------------------------------------------------------------- tests of users


@on(*SERVERS)
def test_typed_operations_can_be_rehearsed(database):
    box, hooks = Box(database), []

    def book(branch, order: str, price: Decimal) -> int:
        transaction.on_commit(lambda: hooks.append(order), box.alias)
        box.shows.filter(id=1).update(free=F("free") - 1)
        return box.tickets.create(show_id=1, order=f"{order} {price:.2f}").pk

    right, wrong = box.service.operation("right")(book), box.service.operation("wrong")(book)

    @wrong.undo
    def delete_ticket(branch, done: int) -> None:
        box.tickets.filter(pk=done).delete()

    @right.undo
    async def unbook(branch, done: int) -> None:
        await box.tickets.filter(pk=done).adelete()
        await box.shows.filter(id=1).aupdate(free=F("free") + 1)

    others = [right.call(order="b", price=Decimal(2))]
    rehearse(box.service.dsn(), box.service, right.call(order="a", price=Decimal("1.5")), meanwhile=others)
    with pytest.raises(AssertionError, match="free is 4 and should be 5"):
        rehearse(box.service.dsn(), box.service, wrong.call(order="a", price=Decimal(1)))
    assert (box.orders(), hooks, box.service.complete_names) == ([], [], ("right", "wrong"))


# ------------------------------------------------------------------------------------------------- one database


def observed_both_ways(database, function, **changes):
    """Returns what `function(connection)` returns in a plain transaction, and in an operation."""
    alias = f"{database.alias}_{next(_numbers)}"
    add_alias(alias, copy.deepcopy(connections.settings[database.alias]) | changes)
    service, seen = Service("seats", using=alias), []

    @service.operation
    def observe(branch) -> None:
        seen.append(repr(function(connections[alias])))

    def plain():
        with contextlib.closing(connections[alias]), transaction.atomic(alias):
            observe(None)
            transaction.set_rollback(True, alias)

    try:
        database.call(plain)
        with trial(service.dsn(), service) as tried:
            tried.run(observe.call())
    finally:
        del connections.settings[alias]
    return seen


def query(connection, sql, parameters=None):
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return cursor.description and (
            [column[:2] for column in cursor.description],
            cursor.fetchall(),
            cursor.rowcount,
        )


@on("postgres")
@pytest.mark.parametrize("use_tz", [True, False])
def test_postgres_types_are_converted_as_by_psycopg(database, use_tz, monkeypatch):
    from django.db.backends.postgresql.psycopg_any import NumericRange

    values = [
        *("ARRAY[['a', NULL], ['b\\', e'\\t']]", "ARRAY[now() - now()]", "0.1::real", "ROW(1, 'a')"),
        *("tstzrange('2024-01-01', NULL)", "'10.0.0.0/8'::cidr", "point(1, 2)", "B'101'", "to_tsvector('a cat')"),
        *("'{\"a\": 1}'::json", "1e4::numeric", "'NaN'::numeric", "'-Infinity'::float8", "'12:00+02'::timetz"),
        *("'2024-07-01 12:00'::timestamptz", "'2024-07-01 12:00+00'::timestamptz::date", "pg_sleep(0)", "NULL"),
        *("'a'::char(2)", "'0044-03-15'::date", "'1900-01-01 00:00+00'::timestamptz", "'1 month'::interval"),
    ]  # fmt: skip

    def observe(connection):
        with pytest.raises(IntegrityError) as caught, transaction.atomic(connection.alias):
            shop().Show.objects.using(connection.alias).create(id=1)
        return [
            [query(connection, f"SELECT {value} AS value; -- a comment") for value in values],
            query(connection, "SELECT %s AS a, %s AS b, %s AS c", [["x'", None], NumericRange(1, 5), -1]),
            query(connection, "UPDATE orm_shop_show SET free = 1 RETURNING ARRAY[id]"),
            query(connection, "SELECT ARRAY[id] FROM orm_shop_show WHERE false"),
            query(connection, "SHOW TIME ZONE") if not use_tz else None,
            connection.ops.compose_sql("%s", ["it's"]),
            connection.pg_version,
            (type(caught.value.__cause__), str(caught.value), caught.value.__cause__.diag.constraint_name),
        ]

    # `override_settings` would leave the process in Django's default time zone.
    for name, value in {"USE_TZ": use_tz, "TIME_ZONE": "America/St_Johns", "DEBUG": True}.items():
        monkeypatch.setattr(conf.settings, name, value)
    plain, in_operation = observed_both_ways(database, observe)
    assert in_operation == plain


@on("postgres")
@pytest.mark.parametrize(
    "script",
    [
        "UPDATE orm_shop_show SET free = 1; UPDATE orm_shop_show SET free = 2 WHERE id = 1",
        "SELECT set_config('a.b', ';', true); UPDATE orm_shop_show SET free = 1 RETURNING ARRAY[id];;",
        "SELECT ARRAY[1]; /* controller='a;b' /* nested; */ ; */",
        r"""SELECT e'\\'';', '\', 1 AS ";"; SELECT $$;$$, $a$ $$; $a$ AS a$b$ -- it's; a comment""",
        "SELECT e'a'\n'\\';'; SELECT 2",
        "CREATE FUNCTION pg_temp.two() RETURNS int BEGIN ATOMIC SELECT 1; SELECT 2; END",
    ],
)
def test_a_script_gives_the_results_that_psycopg_gives(database, script):
    def observe(connection):
        with connection.cursor() as cursor:
            cursor.execute(script)
            results = [(cursor.rowcount, cursor.description and cursor.fetchall())]
            while cursor.nextset():
                results.append((cursor.rowcount, cursor.description and cursor.fetchall()))
            return results, connection.connection.info.transaction_status, connection.connection.info.server_version

    plain, in_operation = observed_both_ways(database, observe)
    assert in_operation == plain


@on(*SERVERS)
def test_a_wrapper_may_add_comments_to_savepoints(database):
    def comment(execute, sql, *more):
        return execute(f"{sql} /*controller='seats'*/", *more)

    def observe(connection):
        shows = shop().Show.objects.using(connection.alias)
        with connection.execute_wrapper(comment):
            with contextlib.suppress(KeyError), transaction.atomic(connection.alias):
                shows.create(id=8)
                raise KeyError
            shows.get_or_create(id=9)
        return sorted(shows.values_list("id", flat=True))

    assert observed_both_ways(database, observe) == ["[1, 2, 9]"] * 2


@on("mariadb", "mysql")
def test_raw_statements_count_unchanged_rows_as_on_djangos_own_connection(database):
    upsert = "INSERT INTO orm_shop_show(id, free) {} ON DUPLICATE KEY UPDATE free = VALUES(free)"
    sources = ["VALUES (1, 5)", "VALUES (1, 4)", "VALUES (3, 5)", "VALUES (1, 4), (2, 1), (3, 5), (4, 5)"]
    statements = [upsert.format(each) for each in (*sources, "SELECT 1, 4", "SELECT 1, 4 FROM DUAL WHERE false")]
    statements += ["-- a comment\nUPDATE orm_shop_show SET free = 5", "WITH a AS (SELECT 1) SELECT * FROM a"]
    if database.kind == "mysql":
        statements.append("WITH a AS (SELECT 5 AS free) UPDATE orm_shop_show, a SET orm_shop_show.free = a.free")

    def observe(connection):
        with connection.cursor() as cursor:
            return [cursor.execute(each) for each in statements], connection.is_usable()

    plain, in_operation = observed_both_ways(database, observe)
    assert in_operation == plain


@on("postgres")
def test_receivers_of_connection_created_can_register_types(database):
    from psycopg.types.composite import CompositeInfo, register_composite

    def prepare():
        query(connections[database.alias], "CREATE TYPE seat AS (line int, name text)")
        return CompositeInfo.fetch(connections[database.alias].connection, "seat")

    def register(connection, **_):
        register_composite(seat, connection.connection)
        query(connection, "SET search_path TO public, pg_temp")

    def observe(connection):
        return query(connection, "SELECT ARRAY[ROW(1, 'a')::seat], current_setting('search_path')")

    seat = database.call(prepare)
    connection_created.connect(register)
    try:
        plain, in_operation = observed_both_ways(database, observe)
    finally:
        connection_created.disconnect(register)
    assert in_operation == plain
    assert "seat(line=1, name='a')" in plain


@on("postgres", "mariadb")
@pytest.mark.parametrize("through", ["django", "savepoint", "branch", "thread", "thread first", "isolated", "async"])
async def test_a_receiver_of_connection_created_sees_the_tenant_that_the_function_selects(box, through):
    variable, shared = ContextVar("tenant", default="nobody"), ["nobody"]
    is_postgres = box.database.kind == "postgres"
    read = "SELECT current_setting('app.tenant')" if is_postgres else "SELECT @tenant"

    def select(connection, **_):
        tenant = shared[-1] if through == "thread" else variable.get()
        query(connection, f"SET {'app.' if is_postgres else '@'}tenant = '{tenant}'")

    def through_django():
        return query(connections[box.alias], read)[1][0][0]

    def plain(branch, tenant: str) -> str:
        variable.set(tenant)
        shared.append(tenant)
        if through == "savepoint":
            with transaction.atomic(box.alias):
                through_django()
                transaction.set_rollback(True, box.alias)
        if through == "isolated" and is_postgres:
            branch.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        if through == "thread first":
            with ThreadPoolExecutor(1) as thread:
                thread.submit(branch.fetch, read).result()
        if through == "thread":
            with ThreadPoolExecutor(1) as thread:
                return thread.submit(branch.fetch, read).result()[0][0]
        return branch.fetch(read)[0][0] if through == "branch" else through_django()

    async def coroutine(branch, tenant: str) -> str:
        variable.set(tenant)
        return await sync_to_async(through_django)()

    connection_created.connect(select)
    try:
        for tenant in "aba":
            answer = await box.step(coroutine if through == "async" else plain, tenant=tenant)
            assert json.loads(answer.result) == tenant
    finally:
        connection_created.disconnect(select)


@on("postgres")
async def test_connection_created_is_sent_once_if_an_async_function_sets_no_variable(box):
    aliases = []

    def note(connection, **_):
        aliases.append(connection.alias)

    async def count(branch) -> int:
        return await box.shows.acount()

    connection_created.connect(note)
    try:
        with timezone.override("UTC"):  # puts a `Local` into the context
            assert isinstance(await box.step(count), Done)
    finally:
        connection_created.disconnect(note)
    assert aliases == [box.alias]


@on(*SERVERS)
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_hook_has_the_context_variables_of_its_registration(box, caplog, is_async):
    tenant = ContextVar("tenant", default="nobody")

    def hook():
        order = f"{tenant.get()} {timezone.get_current_timezone_name()}"
        asyncio.run(sync_to_async(int)())
        async_to_sync(box.tickets.acreate)(show_id=1, order=order)
        tenant.set("leaked")

    def plain(branch):
        token = tenant.set("a")
        with timezone.override("Asia/Tokyo"):
            transaction.on_commit(hook, box.alias)
        tenant.reset(token)
        with timezone.override("UTC"):
            transaction.on_commit(hook, box.alias)

    async def coroutine(branch):
        await sync_to_async(plain)(branch)

    assert isinstance(await box.step(coroutine if is_async else plain), Done)
    assert box.orders() == ["a Asia/Tokyo", "nobody UTC"]
    assert alarms(caplog) == []


@on("postgres")
async def test_postgres_options_apply(box, monkeypatch):
    from psycopg import IsolationLevel

    options = {"isolation_level": IsolationLevel.SERIALIZABLE, "assume_role": "pg_read_all_data", "pool": True}
    monkeypatch.setitem(connections.settings[box.alias], "OPTIONS", options)

    def look(branch) -> list[str]:
        return list(query(connections[box.alias], "SELECT current_setting('transaction_isolation'), user")[1][0])

    assert (await box.step(look)).result == b'["serializable","pg_read_all_data"]'


@on("mariadb", "mysql by pymysql")
def test_mysql_errors_have_the_classes_of_the_driver(database):
    import asyncmy.errors

    from outlast.participants.django.on_mysql import translated

    def differences():
        connection, found = connections[database.alias], {}
        for code in range(1000, 1900):
            with connection.cursor(), pytest.raises(connection.Database.Error) as caught:
                connection.connection.cursor().execute(f"SIGNAL SQLSTATE '45000' SET MYSQL_ERRNO = {code}")
            with pytest.raises(asyncmy.errors.MySQLError) as native:
                asyncmy.errors.raise_mysql_exception(b"\xff" + code.to_bytes(2, "little") + b"#45000")
            if type(translated(native.value, connection.Database)) is not caught.type:
                found[code] = caught.type.__name__
        return found

    assert database.call(differences) == {}


@on("mysql")
def test_mysql_init_command_applies(database):
    options = {"init_command": "SET time_zone = '+05:30'"}
    plain, in_operation = observed_both_ways(database, lambda at: query(at, "SELECT FROM_UNIXTIME(0)"), OPTIONS=options)
    assert in_operation == plain


@on("sqlite")
async def test_sqlite_tables_can_be_migrated_while_the_participant_runs(box):
    def book(branch, order: str) -> None:
        box.tickets.create(show_id=1, order=order)

    def migrate():
        with connections[box.alias].schema_editor() as editor:
            for model, name in ((shop().Show, "title"), (shop().Ticket, "order")):
                old = model._meta.get_field(name)
                new = copy.copy(old)
                new.max_length += 1
                editor.alter_field(model, old, new)  # copies the table
                added = models.IntegerField(null=True)
                added.set_attributes_from_name("added")
                editor.add_field(model, added)
                editor.remove_field(model, added)

    await box.step(book, order="a")
    box.database.call(migrate)
    await box.step(book, order="b")
    assert box.orders() == ["a", "b"]


# ------------------------------------------------------------------------------------------------- settings


@pytest.fixture
def service_on():
    aliases = []

    def make(engine, **settings):
        aliases.append(f"orm_settings_{next(_numbers)}")
        add_alias(aliases[-1], {"ENGINE": f"django.db.backends.{engine}", **settings})
        return Service("seats", using=aliases[-1])

    yield make
    for alias in aliases:
        del connections.settings[alias]


def test_settings_become_a_dsn(service_on, tmp_path):
    login = {"NAME": "shop", "USER": "ann@shop", "PASSWORD": "p/a s&%", "HOST": "::1", "PORT": 6000}
    options = {"sslmode": "require", "options": "-c search_path=shop", "pool": True, "isolation_level": 2}
    postgres = address_of(service_on("postgresql", **login, OPTIONS=options).dsn())
    assert (postgres.hosts, postgres.settings) == ((("::1", 6000),), {"options": "-c search_path=shop"})
    assert postgres.driver == "postgresql://?user=ann%40shop&password=p%2Fa%20s%26%25&dbname=shop&sslmode=require"
    ca = tmp_path / "ca.pem"
    mysql = Address.parse(service_on("mysql", **login, OPTIONS={"ssl": {"ca": str(ca)}, "charset": "utf8mb4"}).dsn())
    assert mysql == Address(
        database="shop", user="ann@shop", password="p/a s&%", host="::1", port=6000, tls="verify_ca", ssl_ca=ca
    )
    assert service_on("sqlite3", NAME=f"file:{tmp_path}/a.db?mode=rw").dsn() == f"{tmp_path}/a.db"


def test_unusable_settings_are_refused_with_the_fix(service_on, monkeypatch):
    monkeypatch.setattr("django.db.backends.postgresql.psycopg_any.is_psycopg3", False)
    for service, advice in (
        (service_on("sqlite3", NAME=":memory:"), '"TEST": {"NAME"'),
        (service_on("dummy"), "needs PostgreSQL, MariaDB, MySQL or SQLite"),
        (service_on("mysql", OPTIONS={"read_default_file": "my.cnf"}), "set NAME, USER"),
        (service_on("postgresql", NAME="shop"), "pip install"),
        (Service("seats", using="misspelled"), "use one of .*'default'"),
    ):
        with pytest.raises(ImproperlyConfigured, match=advice):
            service.manager()


@on("postgres", "sqlite")
async def test_a_retry_decorator_keeps_the_savepoint_of_the_atomic_decorator_beneath_it(box):
    orders = ["first", "second"]

    def retried(function):
        @functools.wraps(function)
        def wrapper(branch):
            try:
                return function(branch)
            except ConnectionError:
                return function(branch)

        return wrapper

    class Seats:
        @method_decorator([retried, transaction.atomic(box.alias)])
        def book(self, branch) -> None:
            box.tickets.create(show_id=1, order=orders.pop(0))
            if orders:
                raise ConnectionError

        @method_decorator([retried, transaction.atomic(box.alias)])
        def give_up(self, branch) -> None:
            transaction.set_rollback(True, box.alias)

        @method_decorator(retried)
        @transaction.atomic(box.alias)
        def give_up_too(self, branch) -> None:
            transaction.set_rollback(True, box.alias)

    @retried
    @retried
    @transaction.atomic(box.alias)
    def plain(branch) -> None:
        transaction.set_rollback(True, box.alias)

    @retried
    @transaction.atomic(box.alias)
    def book_again(branch) -> None:
        box.tickets.create(show_id=1, order=orders.pop(0))
        if orders:
            raise ConnectionError

    for function in (Seats().give_up, Seats().give_up_too, plain):
        assert (await box.step(function)).reason.startswith("failed_transaction")
    assert isinstance(await box.step(Seats().book), Done)
    orders += ["third", "twice"]
    assert isinstance(await box.step(book_again), Done)
    assert box.orders() == ["second", "twice"]


class Traced:
    def __init__(self, function):
        functools.update_wrapper(self, function)

    def __call__(self, *arguments, **options):
        return self.__wrapped__(*arguments, **options)


@on("postgres", "sqlite")
@pytest.mark.parametrize("decorator", [Traced, sync_to_async])
async def test_a_class_based_decorator_does_not_hide_a_rollback(box, decorator):
    @transaction.atomic(box.alias)
    def book(branch, order: str) -> None:
        box.tickets.create(show_id=1, order=order)
        if order == "recursive":
            book(branch, "undone")
        transaction.set_rollback(order == "undone", box.alias)

    def with_helper(branch) -> None:
        book(branch, "undone")
        book(branch, "helper")

    assert (await box.step(decorator(book), order="undone")).reason.startswith("failed_transaction")
    assert isinstance(await box.step(decorator(book), order="recursive"), Done)
    assert isinstance(await box.step(with_helper), Done)
    assert sorted(box.orders()) == ["helper", "recursive"]


def in_own_block(alias):
    """A decorator that opens the block itself, and that runs the function again if it returns "again"."""

    def decorate(function):
        @functools.wraps(function)
        def wrapper(*arguments, **options):
            while True:
                with transaction.atomic(alias):
                    if (result := function(*arguments, **options)) != "again":
                        return result
                    transaction.set_rollback(True, alias)

        return wrapper

    return decorate


def in_context_manager(alias):
    @contextlib.contextmanager
    def block():
        with transaction.atomic(alias):
            yield

    return block()


@on("sqlite", *SERVERS)
@pytest.mark.parametrize("decorator", [in_own_block, in_context_manager])
async def test_a_decorators_own_atomic_block_does_not_hide_a_rollback(box, decorator):
    @decorator(box.alias)
    def book(branch, how: str) -> None:
        if how != "gives up at once":
            box.tickets.create(show_id=1, order=how)
        if how == "swallows":
            with contextlib.suppress(IntegrityError):
                box.tickets.create(show_id=1, order=how)
        elif how == "rolls back an inner block":
            with transaction.atomic(box.alias):
                box.tickets.create(show_id=1, order="inner")
                transaction.set_rollback(True, box.alias)
        else:
            if how == "gives up":  # an error that was handled properly must not be given as the reason
                with contextlib.suppress(IntegrityError), transaction.atomic(box.alias):
                    box.tickets.create(show_id=1, order=how)
            transaction.set_rollback(True, box.alias)

    reasons = {"swallows": "constraint", "gives up": "failed_transaction", "gives up at once": "failed_transaction"}
    with recorded_alarms() as reported:
        assert {how: (await box.step(book, how=how)).reason.partition(":")[0] for how in reasons} == reasons
        assert isinstance(await box.step(book, how="rolls back an inner block"), Done)
    assert (box.orders(), reported) == (["rolls back an inner block"], [])


@on("postgres", "sqlite")
@pytest.mark.parametrize("has_written", [True, False])
async def test_a_decorator_beneath_atomic_cannot_discard_the_function_silently(box, has_written):
    def giving_up(function):
        @functools.wraps(function)
        def wrapper(branch):
            try:
                function(branch)
            except ValueError:
                transaction.set_rollback(True, box.alias)

        return wrapper

    @transaction.atomic(box.alias)
    @giving_up
    def book(branch) -> None:
        if has_written:
            box.tickets.create(show_id=1, order="a")
        raise ValueError

    assert (await box.step(Traced(book))).reason.startswith("failed_transaction")


@on("postgres", "sqlite")
async def test_a_retry_from_an_except_clause_does_not_hide_a_rollback(box):
    def retrying(function):
        @functools.wraps(function)
        def wrapper(branch):
            try:
                raise ConnectionError
            except ConnectionError:
                with transaction.atomic(box.alias):
                    function(branch)
                    transaction.set_rollback(True, box.alias)

        return wrapper

    @retrying
    def book(branch) -> None:
        box.tickets.create(show_id=1, order="a")

    assert (await box.step(book)).reason.startswith("failed_transaction")


@on("postgres", "sqlite")
async def test_a_decorator_can_handle_an_error_inside_its_block(box):
    def with_fallback(function):
        @functools.wraps(function)
        def wrapper(branch):
            with transaction.atomic(box.alias):
                try:
                    return function(branch)
                except IntegrityError:
                    transaction.set_rollback(True, box.alias)
            return box.tickets.create(show_id=1, order="fallback").order

        return wrapper

    @with_fallback
    def book(branch) -> str | None:
        for _ in range(2):
            box.tickets.create(show_id=1, order="a")

    with recorded_alarms() as reported:
        assert isinstance(await box.step(book), Done)
    assert (box.orders(), reported) == (["fallback"], [])


@on("postgres", "sqlite")
async def test_a_decorator_can_roll_back_its_own_work_and_retry_the_function(box):
    orders = ["first", "second"]

    def probing(function):
        @functools.wraps(function)
        def wrapper(branch):
            function(branch)
            with transaction.atomic(box.alias):
                box.tickets.create(show_id=1, order="probe")
                transaction.set_rollback(True, box.alias)

        return wrapper

    @probing
    @in_own_block(box.alias)
    def book(branch) -> str | None:
        box.tickets.create(show_id=1, order=orders.pop(0))
        return "again" if orders else None

    with recorded_alarms() as reported:
        assert isinstance(await box.step(book), Done)
    assert (box.orders(), reported) == (["second"], [])


@on("sqlite", *SERVERS)
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("how", "orders", "is_reported"),
    [
        ("loses a row", ["a"], True),
        ("loses a hook", ["a"], True),
        ("loses an event", ["a"], True),
        ("fails within one call", ["a"], False),
        ("has nothing to lose", ["a"], False),
        ("asks for the rollback", ["a"], False),
        ("rolls back the enclosing block", ["a"], False),
        ("uses another block", ["a", "b"], False),
    ],
)
async def test_an_error_caught_inside_a_block_causes_an_alarm_if_work_is_lost(box, is_async, how, orders, is_reported):
    def book(branch) -> None:
        box.tickets.create(show_id=1, order="a")
        with transaction.atomic(box.alias):
            with transaction.atomic(box.alias):  # the block that loses work
                box.tickets.filter(order="none").update(show_id=2)
                if how == "loses a hook":
                    transaction.on_commit(lambda: None, box.alias)
                elif how == "loses an event":
                    publish("booked", "b", {}, using=box.alias)
                elif how not in ("has nothing to lose", "fails within one call"):
                    box.tickets.create(show_id=1, order="b")
                try:
                    if how == "fails within one call":
                        box.tickets.bulk_create([shop().Ticket(show_id=1, order=each) for each in "ba"], batch_size=1)
                    with transaction.atomic(box.alias) if how == "uses another block" else contextlib.nullcontext():
                        box.tickets.create(show_id=1, order="a")
                except IntegrityError:
                    if how == "asks for the rollback":
                        transaction.set_rollback(True, box.alias)
            transaction.set_rollback(how == "rolls back the enclosing block", box.alias)

    async def book_async(branch) -> None:
        await sync_to_async(book)(branch)

    with recorded_alarms() as reported:
        assert isinstance(await box.step(book_async if is_async else book), Done)
    assert sorted(box.orders()) == orders
    site = f"the atomic() block at {__file__}:{book.__code__.co_firstlineno + 3},"
    assert [site in each for each in reported] == ([True] if is_reported else [])


@on("sqlite")
async def test_a_subclass_of_atomic_keeps_its_own_behavior(box):
    class Audited(transaction.Atomic):
        def __enter__(self):
            super().__enter__()
            box.tickets.create(show_id=1, order="audit")

        def __exit__(self, *error):
            transaction.set_rollback(box.tickets.filter(order="forbidden").exists(), box.alias)
            super().__exit__(*error)

    @Audited(box.alias, savepoint=True, durable=False)
    def book(branch, gives_up: bool) -> None:
        if gives_up:
            box.tickets.create(show_id=1, order="forbidden")

    assert (await box.step(book, gives_up=True)).reason.startswith("failed_transaction")
    assert isinstance(await box.step(book, gives_up=False), Done)
    assert box.orders() == ["audit"]


@on("postgres")
@pytest.mark.parametrize("work", ["on_commit", "create"])
@pytest.mark.parametrize("is_own", [True, False])
async def test_a_block_of_the_branch_cannot_silently_undo_another_tasks_django_work(box, work, is_own):
    inside, done = asyncio.Event(), asyncio.Event()

    async def use_django():
        await inside.wait()
        if work == "create":
            await box.tickets.acreate(show_id=1, order="a")
        else:
            await sync_to_async(transaction.on_commit)(lambda: None, box.alias)
        done.set()

    async def block(branch):
        with contextlib.suppress(LookupError):
            async with branch.transaction():
                inside.set()
                await (use_django() if is_own else done.wait())
                raise LookupError

    async def book(branch) -> None:
        await asyncio.gather(block(branch), done.wait() if is_own else use_django())

    answer = await box.step(book)
    assert isinstance(answer, Done) if is_own else answer.reason.startswith("work_discarded")


@on("postgres", "sqlite")
async def test_an_atomic_block_cannot_silently_drop_another_tasks_hook(box):
    async def work():
        inside, block = asyncio.Event(), transaction.atomic(box.alias)

        async def register():
            await inside.wait()
            await sync_to_async(transaction.on_commit)(lambda: None, box.alias)

        other = asyncio.create_task(register())
        await sync_to_async(block.__enter__)()
        inside.set()
        await other
        await sync_to_async(block.__exit__)(LookupError, LookupError(), None)

    async def coroutine(branch) -> None:
        await work()

    def plain(branch) -> None:
        async_to_sync(work)()

    for function in (coroutine, plain):
        assert (await box.step(function)).reason.startswith("work_discarded")


# ------------------------------------------------------------------------------------------------- stored procedures

SELL_AND_ROLL_BACK = """
CREATE PROCEDURE IF NOT EXISTS sell_and_roll_back() BEGIN
  DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END;
  UPDATE orm_shop_show SET free = free - 1;
  ROLLBACK;
END
"""


@on("mariadb", "mysql")
@pytest.mark.parametrize("is_undone", [False, True])
async def test_two_phase_work_that_a_procedure_tried_to_roll_back_is_not_committed(box, is_undone):
    box.database.call(lambda: connections[box.alias].cursor().execute(SELL_AND_ROLL_BACK))

    def book(branch) -> None:
        with transaction.atomic(box.alias), connections[box.alias].cursor() as cursor:
            cursor.execute("CALL sell_and_roll_back()")
            transaction.set_rollback(is_undone, box.alias)
        box.tickets.create(show_id=1, order="a")

    box.operation(book)
    gid = box.gid()
    answer = await box.send(Prepare, gid, book)
    if isinstance(answer, Prepared):
        await box.send(Commit, gid)
    assert (box.orders(), box.free()) == (["a"] if is_undone else [], [5, 5])
    assert is_undone or "tried to run ROLLBACK" in answer.reason
