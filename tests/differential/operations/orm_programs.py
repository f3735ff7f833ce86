"""Generates programs for Django's ORM, and runs them. The trace holds the `repr` of everything that a program sees."""

import datetime as dt
import itertools
import uuid
from decimal import Decimal

import django.db
from django.db import connections, models, transaction
from django.db.models import Avg, Count, F, Max, Q, StdDev, Sum, Value
from django.db.models.functions import Concat, ExtractYear, Reverse, TruncMonth
from django.db.models.signals import post_save
from django.utils.safestring import SafeString
from hypothesis import strategies as st

from tests.support.django_orm import shop


class Failure(Exception):
    """What a program or a hook raises on purpose."""


class Genre(models.TextChoices):
    OPERA = "opera"


CATCHABLE = (Failure, django.db.Error)

KEYS = st.integers(1, 4)
TEXTS = st.sampled_from(
    [
        "",
        "it's",
        "a\\b\\",
        "100% %s",
        "a;b",
        "t\tab\nline",
        "\\N",
        "$1 ?",
        "é🎫",
        SafeString("safe"),
        Genre.OPERA,
        "x" * 31,
    ]
)
DOCUMENTS = st.sampled_from([{}, {"a": 1}, {"a": [1.5, None, "é\\'\n"]}, ["a"], "a", 7, False])
VALUES = st.fixed_dictionaries(
    {},
    optional={
        "free": st.integers(-1, 3),
        "title": TEXTS,
        "price": st.sampled_from(["0", "10000", "-0.05", "19.90", "9999999999.99"]).map(Decimal),
        "rating": st.sampled_from([0.1, -2.0, 1e22, 1.5e-7]),
        "public": st.booleans(),
        "details": DOCUMENTS,
        "poster": st.sampled_from([b"", b"\x00\xff\\'"]),
        "begins": st.sampled_from(["2024-12-31T23:30:00+00:00", "1999-06-01T01:02:03.000450-07:00"]).map(
            dt.datetime.fromisoformat
        ),
        "day": st.sampled_from([dt.date(2024, 2, 29), dt.date(1900, 1, 1)]),
        "doors": st.sampled_from([dt.time(0, 0), dt.time(19, 30, 1, 500)]),
        "length": st.sampled_from([dt.timedelta(0), dt.timedelta(days=400, microseconds=1), -dt.timedelta(hours=2)]),
        "code": st.just(uuid.UUID(int=2**100 + 7)),
        "host": st.sampled_from(["10.0.0.1", "2001:db8::1"]),
    },
)
SIMPLE = st.one_of(
    st.tuples(st.sampled_from(["create", "save", "update", "update_or_create", "bulk_update"]), KEYS, VALUES),
    st.tuples(st.just("bulk_create"), st.lists(st.tuples(KEYS, VALUES), max_size=2), st.booleans()),
    st.tuples(st.sampled_from(["take_seat", "delete", "lock", "sell", "execute_many"]), KEYS),
    st.tuples(st.sampled_from(["iterate", "aggregate", "annotate", "raw", "read_cursor", "publish"])),
    st.tuples(st.just("search"), TEXTS, DOCUMENTS),
    st.tuples(st.just("on_commit"), st.sampled_from([False, False, True]), st.booleans()),
)
STATEMENTS = st.recursive(
    SIMPLE,
    lambda inner: st.tuples(
        st.just("atomic"),
        st.lists(inner, min_size=1, max_size=3),
        st.sampled_from([True, True, True, False]),
        st.sampled_from(["ends", "raises", "set_rollback", "commits", "bad SQL"]),
    ),
    max_leaves=5,
)
ORM_PROGRAMS = st.lists(STATEMENTS | SIMPLE.map(lambda one: ("atomic", [one], True, "ends")), min_size=2, max_size=7)


class OrmInterpreter:
    """Runs one program. publish: takes an event's key, and publishes the event in the current transaction."""

    def __init__(self, alias, publish):
        self.alias, self.send = alias, publish
        self.shows, self.tickets = shop().Show.objects.using(alias), shop().Ticket.objects.using(alias)
        self.trace, self.hooks = [], []
        self.numbers = itertools.count(1)

    def run(self, program):
        def saved(instance, created, **_):
            self.trace.append(("post_save", instance.pk, created))
            self.publish()

        post_save.connect(saved, sender=shop().Show)
        try:
            self.each(program)
        except CATCHABLE as error:
            self.trace.append(type(error).__name__)
            raise
        finally:
            post_save.disconnect(saved, sender=shop().Show)
        return len(self.trace)

    def each(self, statements):
        for name, *arguments in statements:
            self.trace.append((name, repr(getattr(self, name)(*arguments))))

    def atomic(self, body, savepoint, ending):
        try:
            with transaction.atomic(self.alias, savepoint=savepoint):
                self.each(body)
                if ending == "raises":
                    raise Failure
                if ending == "set_rollback":
                    transaction.set_rollback(True, self.alias)
                if ending == "commits":
                    transaction.commit(self.alias)
                if ending == "bad SQL":
                    list(self.shows.raw("SELECT missing FROM orm_shop_show"))
        except CATCHABLE as error:
            return type(error).__name__
        return None

    def on_commit(self, fails, robust):
        number = next(self.numbers)

        def hook():
            self.hooks.append((number, connections[self.alias].in_atomic_block, rows(self.alias)))
            if fails:
                raise Failure

        transaction.on_commit(hook, self.alias, robust=robust)

    def publish(self):
        connections[self.alias].validate_no_broken_transaction()
        self.send(next(self.numbers))

    def create(self, key, values):
        return self.shows.create(id=key, **values).pk

    def save(self, key, values):
        shop().Show(id=key, **values).save(using=self.alias)

    def update(self, key, values):
        return self.shows.filter(id__lte=key).update(**values)

    def update_or_create(self, key, values):
        return self.shows.update_or_create(id=key, defaults=values)[1]

    def bulk_update(self, key, values):
        return self.shows.bulk_update([shop().Show(id=key, **values)], ["free", *values.keys() - {"free"}])

    def bulk_create(self, shows, ignore_conflicts):
        made = [shop().Show(id=key, **values) for key, values in shows]
        return len(self.shows.bulk_create(made, ignore_conflicts=ignore_conflicts))

    def take_seat(self, key):
        return self.shows.filter(id=key).update(free=F("free") - 3)

    def delete(self, key):
        return self.shows.filter(id=key).delete()

    def lock(self, key):
        return list(self.shows.select_for_update().filter(id=key).values_list("free"))

    def sell(self, key):
        ticket = self.tickets.create(show_id=key, order=f"order {key}")
        return self.tickets.get(pk=ticket.pk).order

    def execute_many(self, key):
        with connections[self.alias].cursor() as cursor:
            cursor.executemany("UPDATE orm_shop_show SET free = free %% 7 + 0 WHERE id = %s", [(key,), (1,)])
            return cursor.rowcount

    def iterate(self):
        return list(self.shows.order_by("id").values_list().iterator(chunk_size=1))

    def aggregate(self):
        return self.shows.aggregate(
            Count("id"),
            Sum("price"),
            Avg("free"),
            StdDev("free"),
            Max("begins"),
            Sum("length"),
            of_no_rows=StdDev("free", filter=Q(id__lt=0)),
        )

    def annotate(self):
        values = [Reverse(Concat("title", Value("%"))), TruncMonth("day"), ExtractYear("day"), F("price") * 2]
        return list(self.shows.order_by("id").values_list(*values, "details__a"))

    def search(self, text, document):
        found = self.shows.filter(models.Q(title__icontains=text) | models.Q(details=document))
        return list(found.order_by("id").values_list("id", flat=True))

    def raw(self):
        query = "SELECT id, title, begins FROM orm_shop_show WHERE free > %(free)s ORDER BY id"
        return [(show.pk, show.title, show.begins) for show in self.shows.raw(query, {"free": 3})]

    def read_cursor(self):
        with connections[self.alias].cursor() as cursor:
            cursor.execute(
                "SELECT id, price, begins, doors, public, details, '100%' AS p FROM orm_shop_show ORDER BY id"
            )
            return [column[0] for column in cursor.description], cursor.fetchone(), list(cursor.fetchall())


def rows(alias):
    shows = shop().Show.objects.using(alias).order_by("id").values_list()
    return repr([*shows, *shop().Ticket.objects.using(alias).order_by("order").values_list("show_id", "order")])
