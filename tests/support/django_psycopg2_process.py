"""Runs the same Django code in `atomic` and in `enlist`, on psycopg2, and prints what happened as JSON.

This is a separate process, because Django chooses its driver only once, and prefers psycopg 3.
"""

import json
import sys
from contextlib import contextmanager, suppress
from functools import partial

import django
import psycopg2
from django.conf import settings
from django.db import IntegrityError, connection, models, transaction

from outlast import Operations, SyncClient, TransactionAborted
from outlast.participants.postgres import PostgresManager
from outlast.testing import local_cluster


def commit(create, hook):
    create(1)
    hook("first")
    hook("second")


def exception(create, hook):
    create(1)
    hook("never")
    raise KeyError


def failed_statement(create, hook):
    create(1)
    hook("never")
    create(1)


def failed_statement_in_savepoint(create, hook):
    create(1)
    with suppress(IntegrityError), transaction.atomic():
        create(2)
        hook("never")
        create(1)
    with transaction.atomic():
        create(3)
        hook("inner")


def swallowed_failure(create, hook):
    create(1)
    hook("never")
    with suppress(IntegrityError):
        create(1)
    create(2)


def deferred_constraint(create, hook):
    create(1, parent_id=99)
    hook("never")


CASES = (commit, exception, failed_statement, failed_statement_in_savepoint, swallowed_failure, deferred_constraint)


def set_up(dsn):
    """Returns a model that has a table."""
    at = psycopg2.extensions.parse_dsn(dsn)
    database = {"NAME": at["dbname"], "USER": at["user"], "HOST": at["host"], "PORT": at["port"]}
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}})
    django.setup()

    class Item(models.Model):
        id = models.IntegerField(primary_key=True)
        parent = models.ForeignKey("self", models.CASCADE, null=True)

        class Meta:
            app_label = "shop"

    with connection.schema_editor() as editor:
        editor.create_model(Item)
    return Item


@contextmanager
def enlisted(client):
    with client.transaction(timeout_s=60) as tx, tx.enlist("shop", connection):
        yield


def observe(case, block, items, observer):
    """Runs a case in `block`, and then uses the same connection again."""

    def visible():
        observer.execute("SELECT id FROM shop_item ORDER BY id")
        return [number for (number,) in observer]

    def create(number, **fields):
        items.create(id=number, **fields)

    def hook(name):
        transaction.on_commit(lambda: hooks.append([name, visible()]))

    observer.execute("DELETE FROM shop_item")
    hooks, raised, driver = [], None, connection.connection
    try:
        with block():
            case(create, hook)
    except (KeyError, django.db.Error) as error:
        raised = type(error).__name__
    except TransactionAborted as error:
        raised = f"TransactionAborted from {type(error.__cause__).__name__}"
    rows = visible()
    create(10)
    with suppress(KeyError), transaction.atomic():
        create(11)
        raise KeyError
    reused = connection.connection is driver
    return {"raised": raised, "rows": rows, "hooks": hooks, "rows afterwards": visible(), "reused": reused}


def main(dsn):
    sys.modules["psycopg"] = None  # makes its import fail, as if it were not installed
    items = set_up(dsn).objects
    watching = psycopg2.connect(dsn)
    watching.autocommit = True
    with local_cluster(shop=PostgresManager(dsn, Operations())) as url, SyncClient([url]) as client:
        report = {
            way: {case.__name__: observe(case, block, items, watching.cursor()) for case in CASES}
            for way, block in (("atomic", transaction.atomic), ("enlist", partial(enlisted, client)))
        }
    json.dump({"driver": connection.Database.__name__, **report}, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1])
