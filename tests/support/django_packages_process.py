"""Runs the same Django code with and without Outlast, with a third-party package, and prints what happened as JSON.

    python -m tests.support.django_packages_process PACKAGE DATABASE_AS_JSON [REDIS_URL]

This is a separate process, because these packages patch Django for good.
"""

import asyncio
import itertools
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from types import SimpleNamespace
from unittest import mock

import asyncpg
import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import IntegrityError, connection, connections, models, transaction

from outlast import SyncClient, TransactionAborted
from outlast.coordinator.protocol.messages import Abort, Acked, Commit, Do, Done, Prepare, Prepared, Stamp
from outlast.participants.calls import commit_hooks
from outlast.participants.django import publishing
from outlast.participants.django.service import Service
from outlast.participants.manager import Envelope
from outlast.participants.sync_enlisted import OnDjango
from outlast.testing import local_cluster, trial

APPS = {
    "cachalot": ["cachalot"],
    "cacheops": ["cacheops"],
    "triggers": ["pghistory", "pgtrigger", "pglock", "pgactivity"],
    "tenants": ["cachalot", "django.contrib.contenttypes"],
}

_numbers = itertools.count(1)


def set_up(package, database, redis_url):
    """Returns a model that has a table."""
    # On SQLite, a second connection to the same file would wait for the operation's write lock.
    billing = database | ({"NAME": f"{database['NAME']}-billing"} if "sqlite" in database["ENGINE"] else {})
    tenants = {}
    if package == "tenants":
        database["ENGINE"] = "django_tenants.postgresql_backend"
        cache = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}
        tenants = {"CACHES": {"default": cache | {"KEY_FUNCTION": "django_tenants.cache.make_key"}}}
    settings.configure(
        **tenants,
        DATABASES={"default": database, "billing": billing},
        INSTALLED_APPS=[*APPS[package], "tests.support"],
        CACHEOPS={"support.*": {"ops": "all", "timeout": 3600}},
        CACHEOPS_REDIS=redis_url,
    )
    django.setup()

    class Flight(models.Model):
        id = models.IntegerField(primary_key=True)
        free = models.IntegerField(default=100)

        class Meta:
            app_label = "support"

    with connection.schema_editor() as editor:
        editor.create_model(Flight)
    return Flight


def elsewhere(function):
    """Calls a function in another thread, as a concurrent request would."""

    def call():
        try:
            return function()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(call).result()


def in_atomic(work, meanwhile, commits):
    with suppress(KeyError), transaction.atomic():
        work()
        meanwhile()
        if not commits:
            raise KeyError


def _nothing(branch, done): ...


def service_of(work, *, is_async=False):
    service = Service("seats")

    def plain(branch):
        work()

    async def coroutine(branch):
        await sync_to_async(work)()

    service.operation("work")(coroutine if is_async else plain)
    service.undo("work")(_nothing)
    return service


async def send(manager, kind, gid):
    payload = {"payload": b'{"op":"work"}'} if kind in (Prepare, Do) else {}
    (answer,) = await manager.handle([Envelope(kind(gid=gid, branch="b", **payload), Stamp(epoch=1))])
    assert isinstance(answer, Prepared | Done | Acked), answer


def in_operation(*, is_async=False, restarts=False):
    async def run(work, meanwhile, commits):
        service, gid = service_of(work, is_async=is_async), f"shop-1-{next(_numbers)}"
        manager = service.manager()
        await manager.open()
        await send(manager, Prepare, gid)
        if restarts:
            await manager.close()
            manager = service.manager()
            await manager.open()
        meanwhile()
        await send(manager, Commit if commits else Abort, gid)
        await manager.close()

    return lambda *arguments: asyncio.run(run(*arguments))


def in_enlist(work, meanwhile, commits):
    prepare = OnDjango.prepare

    def prepare_and_pause(self):
        prepare(self)
        meanwhile()
        if not commits:
            raise KeyError

    with (
        local_cluster(seats=Service("seats").manager()) as url,
        SyncClient([url]) as client,
        mock.patch.object(OnDjango, "prepare", prepare_and_pause),
        nullcontext() if commits else suppress(TransactionAborted),
        client.transaction(timeout_s=60) as tx,
        tx.enlist("seats", connection),
    ):
        work()


def cached_reads(flights, way, *, commits, is_read_meanwhile):
    """Sells two seats, and returns what the ORM shows afterwards, and how many queries it needs to show it again."""
    number = flights.create(id=next(_numbers)).id

    def free():
        return flights.get(id=number).free

    def sell():
        with transaction.atomic():
            flight = flights.get(id=number)
            flight.free -= 2
            flight.save()
        assert free() == 98

    way(sell, lambda: is_read_meanwhile and elsewhere(free), commits)
    shown, queries = free(), []
    with connection.execute_wrapper(lambda execute, *query: queries.append(query) or execute(*query)):
        free()
    return [shown, len(queries)]


def with_cache(flights):
    ways = {"atomic": in_atomic, "operation": in_operation(), "recovered": in_operation(restarts=True)}
    if connection.vendor != "sqlite":
        ways |= {"async": in_operation(is_async=True), "enlist": in_enlist}
    reads = {
        name: [
            cached_reads(flights, way, commits=commits, is_read_meanwhile=is_read)
            for commits, is_read in itertools.product((True, False), repeat=2)
        ]
        for name, way in ways.items()
    }
    return {"reads": reads, "shared": in_one_transaction(flights), "hooks": hooks_beside_default_block()}


def in_one_transaction(flights):
    """Sells a seat in each of three functions that share a database transaction, and returns the free seats."""
    number, service = flights.create(id=next(_numbers)).id, Service("seats")

    @service.operation
    def sell(branch) -> int:
        flight = flights.get(id=number)
        flight.free -= 1
        flight.save()
        return flight.free

    flights.get(id=number)
    with trial(service.dsn(), service) as tried:
        seen = [tried.run(sell.call()) for _ in range(3)]
    return [*seen, flights.get(id=number).free]


def hooks_beside_default_block():
    """Returns the hooks that run for a service on another database, whose function opens a block on `default`."""
    ran, service = [], Service("billing", using="billing")

    @service.operation
    def work(branch) -> None:
        with transaction.atomic():
            transaction.on_commit(lambda: ran.append("hook"), "billing")

    work.undo(_nothing)
    connections["billing"].ensure_connection()

    async def run():
        await (manager := service.manager()).open()
        await send(manager, Do, f"shop-1-{next(_numbers)}")
        await manager.close()

    asyncio.run(run())
    return ran


def with_tenants(flights):
    from django_tenants.utils import schema_context

    def observe(way):
        number, schemas = flights.create(id=next(_numbers)).id, []

        def free():
            with schema_context("acme"):
                return flights.get(id=number).free

        def sell():
            with schema_context("acme"), transaction.atomic():
                flights.filter(id=number).update(free=free() - 1)
                transaction.on_commit(lambda: schemas.append(connection.schema_name))

        free()
        way(sell, lambda: None, True)
        return [free(), schemas]

    return {
        "atomic": observe(lambda work, *_: work()),
        "operation": observe(in_operation()),
        "raw": schemas_of_raw_sql(),
        "billing": schemas_on_another_database(),
    }


def run_steps(work, using, count):
    async def run():
        service = Service("seats", using=using)
        service.operation("work")(work)
        service.undo("work")(_nothing)
        manager = service.manager()
        await manager.open()
        for _ in range(count):
            await send(manager, Do, f"shop-1-{next(_numbers)}")
        await manager.close()

    asyncio.run(run())


def schemas_of_raw_sql():
    """The schema in which each of the branch's own statements runs, with and without TENANT_LIMIT_SET_CALLS."""
    from django_tenants.utils import schema_context

    show, paths = "SHOW search_path", []

    def work(branch):
        driver = branch.connection
        with schema_context("acme"):
            connection.cursor().close()
        paths.append(branch.fetchval(show))
        with schema_context("beta"):
            paths.append(driver.fetchval(show))
        with suppress(asyncpg.DivisionByZeroError), branch.transaction():
            connection.set_schema("gamma")
            branch.execute("SELECT 1 / 0")
        paths.append(branch.fetchval(show))

    for limits in (False, True):
        settings.TENANT_LIMIT_SET_CALLS = limits
        run_steps(work, "default", 1)
    return [path.partition(",")[0] for path in paths]


def schemas_on_another_database():
    """The schema of `default` at the start of each operation on `billing`, and in that operation's hook."""
    schemas = []

    def work(branch):
        schemas.append(connection.schema_name)
        connection.set_schema("acme")
        transaction.on_commit(lambda: schemas.append(connection.schema_name))

    run_steps(work, "billing", 3)
    return schemas


def published_with_history():
    import pghistory

    with mock.patch.object(publishing, "service_on", return_value=SimpleNamespace(schema="public")):
        publishing.publish("sale", 1, {"text": "10% off, %%, %s"})
        with pghistory.context(user=1):
            publishing.publish("sale", 2, {"text": "10% off, %%, %s"})
    with connection.cursor() as cursor:
        cursor.execute("SELECT data::json->>'text' FROM outlast_outbox")
        return [text for (text,) in cursor]


def with_triggers(flights):
    import pghistory
    import pglock
    import pgtrigger

    protection = pgtrigger.Protect(name="protect", operation=pgtrigger.Delete)
    pgtrigger.register(protection)(flights.model)
    pgtrigger.install("support.Flight:protect")

    def observe(way):
        seen = []

        def work():
            with pghistory.context(user="a;b'\\"), connection.cursor() as cursor:
                flight = flights.create(id=next(_numbers))
                seen.append(flights.filter(id=flight.id).update(free=7))
                with suppress(IntegrityError), transaction.atomic():
                    flights.create(id=flight.id)
                cursor.execute("WITH none AS (SELECT) SELECT current_setting('pghistory.context_metadata')")
                seen.append(json.loads(cursor.fetchone()[0]))
            with pglock.advisory("flight", timeout=1) as is_locked, pgtrigger.ignore("support.Flight:protect"):
                seen.extend([is_locked, flight.delete()[0]])

        way(work, lambda: None, True)
        return seen

    return {"atomic": observe(in_atomic), "operation": observe(in_operation()), "events": published_with_history()}


def main(package, database, redis_url=None):
    commit_hooks.WAIT_S = 60
    flights = set_up(package, json.loads(database), redis_url).objects
    json.dump({"triggers": with_triggers, "tenants": with_tenants}.get(package, with_cache)(flights), sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
