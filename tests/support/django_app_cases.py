"""Tests of `outlast.django` that run inside the example project, once for each kind of database."""

import logging
import sqlite3
import time
from contextlib import ExitStack, suppress

import django
import pytest
from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import DatabaseError, OperationalError, connection, connections, transaction
from django.db.models.signals import post_save
from django.test import TestCase, TransactionTestCase

from billing.models import Account, Payment
from billing.services import charge
from outlast import Saga, TransactionAborted
from outlast.django import Service, atomic, client, publish
from outlast.django.testing import local_cluster, rehearse, trial
from outlast.participants.django.config import cluster_config, service_configs
from outlast.testing import settle
from seats.models import Booking, Show, Ticket
from seats.services import book, seats

ON_SQLITE = connection.vendor == "sqlite"
BOTH = ["default", "billing"]
PAID = {"order": "a1"}

second = Service("second", using="default")
elsewhere = Service("elsewhere", using="nowhere")


@second.operation
def rename(branch, name: str) -> None:
    Show.objects.create(name=name, free_seats=1)


@seats.operation
def take_seat(branch) -> None:
    Show.objects.update(free_seats=0)


@take_seat.undo
def forget_to_give_back(branch, done: None) -> None:
    pass


@seats.on("order.refunded")
def refund_in_the_wrong_database(branch) -> None:
    Payment.objects.all().delete()


def events(alias):
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT topic FROM outlast_outbox")
        return [topic for (topic,) in cursor.fetchall()]


@pytest.fixture
def booking():
    return Booking.objects.create(order="a1", show=Show.objects.create(name="hamlet", free_seats=5), count=1)


# Events


@pytest.mark.django_db(databases=BOTH)
def test_an_event_goes_to_the_open_transaction_and_follows_its_savepoints():
    publish("outside", 1, {"text": "100% 'quoted' \\ \u00e9"})
    with transaction.atomic(using="billing"):
        publish("kept", 1, {})
        with suppress(ZeroDivisionError), transaction.atomic(using="billing"):
            publish("rolled.back", 1, {})
            raise ZeroDivisionError
        with transaction.atomic(), pytest.raises(ValueError, match="pass `using`"):
            publish("ambiguous", 1, {})
    assert (events("default"), events("billing")) == (["outside"], ["kept"])


def test_a_signal_publishes_from_a_view_and_from_an_operation(outlast_cluster, booking):
    def paid(instance, using, **_):
        publish("order.paid", "a1", PAID, using=using)

    post_save.connect(paid, sender=Payment)
    try:
        with transaction.atomic(using="billing"):
            Payment.objects.create(order="direct", cents=1)
        Account.objects.create(name="ann", cents=1)
        client.submit([charge.call(order="a1", account="ann", cents=1)], or_raise=True)
        outlast_cluster.settle()
    finally:
        post_save.disconnect(paid, sender=Payment)
    assert Ticket.objects.count() == 3  # `charge` publishes one itself


def test_a_delayed_event_waits_until_it_is_due(outlast_cluster, booking):
    publish("order.paid", "late", PAID, after_s=3600)
    publish("order.paid", "soon", PAID, after_s=0.2)
    until_s = time.monotonic() + 60
    while not Ticket.objects.exists() and time.monotonic() < until_s:
        outlast_cluster.settle()
    outlast_cluster.settle()
    assert (Ticket.objects.count(), events("default")) == (1, ["order.paid"])


def test_an_event_needs_a_service_on_its_database(settings):
    settings.OUTLAST = {"SERVICES": ["seats.services.seats"]}
    with pytest.raises(ImproperlyConfigured, match=r"Add a Service\(NAME, using='billing'\)"):
        publish("order.paid", "a1", PAID, using="billing")


# Tables


@pytest.mark.django_db(transaction=True, databases=BOTH)
def test_migrate_keeps_existing_tables_and_reports_dropped_ones(caplog):
    publish("kept", 1, {})
    call_command("migrate", verbosity=0)
    assert "kept" in events("default")

    with connection.cursor() as cursor:
        cursor.execute("DROP TABLE outlast_outbox")
    with pytest.raises(DatabaseError, match=r"manage\.py migrate --database default"):
        publish("lost", 1, {})
    with caplog.at_level(logging.ERROR):
        call_command("migrate", verbosity=0)
    assert "ALARM: table outlast_outbox was dropped" in caplog.text
    assert events("default") == []


# Transactions


def test_atomic_commits_in_both_databases_or_in_neither(outlast_cluster, booking):
    def pay(*, fails):
        with atomic("default", "billing"):
            Show.objects.update(free_seats=4)
            Payment.objects.create(order="a1", cents=1)
            publish("order.paid", "a1", PAID, using="billing")
            if fails:
                raise ZeroDivisionError

    def state():
        outlast_cluster.settle()
        return Show.objects.get().free_seats, Payment.objects.count(), Ticket.objects.count()

    if ON_SQLITE:
        with pytest.raises(ImproperlyConfigured, match=r"pass their calls to client\.submit"):
            pay(fails=False)
        return
    with pytest.raises(ZeroDivisionError):
        pay(fails=True)
    assert state() == (5, 0, 0)
    pay(fails=False)
    assert state() == (4, 1, 1)


def test_atomic_without_parentheses_is_rejected_at_once():
    with pytest.raises(TypeError, match="needs the aliases"):
        atomic(lambda: None)


if not ON_SQLITE:

    def test_atomic_decorates_a_function_for_every_row_of_an_iterator(outlast_cluster, booking):
        @atomic("default", "billing")
        def refund(payment):
            Payment.objects.filter(pk=payment.pk).update(cents=0)

        Payment.objects.bulk_create(Payment(order=order, cents=1) for order in ("a1", "a2"))
        for payment in Payment.objects.iterator():
            refund(payment)
        assert [each.cents for each in Payment.objects.all()] == [0, 0]

    def test_atomic_explains_a_block_that_is_marked_for_rollback(outlast_cluster, booking):
        @atomic("default", "billing")
        def dry_run():
            Payment.objects.create(order="a1", cents=1)
            transaction.set_rollback(True)

        with pytest.raises(TransactionAborted, match=r"set_rollback\(True\)"):
            dry_run()
        assert not Payment.objects.exists()


def test_atomic_rejects_a_name_that_is_not_a_database():
    with pytest.raises(ImproperlyConfigured, match="'seats' is not in DATABASES, which has 'default'"), atomic("seats"):
        pass


if not ON_SQLITE:

    @pytest.mark.parametrize(
        ("savepoints", "fails", "seats_left", "payments", "alarms"),
        [
            (["default"], True, 5, 2, 1),
            (["billing"], True, 4, 1, 1),
            (BOTH, True, 5, 1, 0),
            (BOTH[::-1], True, 5, 1, 0),
            (["default"], False, 4, 2, 0),
        ],
    )
    def test_an_inner_block_that_rolls_back_in_only_one_database_raises_an_alarm(
        outlast_cluster, booking, caplog, savepoints, fails, seats_left, payments, alarms
    ):
        with atomic(*BOTH) as tx:
            Payment.objects.create(order="before", cents=1)
            with suppress(ZeroDivisionError), ExitStack() as blocks:
                for alias in savepoints:
                    blocks.enter_context(transaction.atomic(using=alias))
                Show.objects.update(free_seats=4)
                Payment.objects.get_or_create(order="inside", cents=1)  # has a savepoint of its own
                if fails:
                    raise ZeroDivisionError
        outlast_cluster.settle()
        assert (Show.objects.get().free_seats, Payment.objects.count()) == (seats_left, payments)
        assert caplog.text.count(f"ALARM: {tx.gid} has committed writes") == alarms

    @pytest.mark.parametrize(
        ("savepoints", "fails", "payments", "alarms"),
        [(["default"], True, 1, 1), (["default"], False, 1, 0), (BOTH, True, 0, 0), (BOTH[::-1], True, 0, 0)],
    )
    def test_an_inner_block_on_a_default_database_that_is_not_enlisted(
        outlast_cluster, caplog, savepoints, fails, payments, alarms
    ):
        with atomic("billing"), suppress(ZeroDivisionError), ExitStack() as blocks:
            for alias in savepoints:
                blocks.enter_context(transaction.atomic(using=alias))
            Payment.objects.create(order="inside", cents=1)
            if fails:
                raise ZeroDivisionError
        outlast_cluster.settle()
        assert (Payment.objects.count(), caplog.text.count("has committed writes")) == (payments, alarms)

    def test_an_inner_block_in_a_request_that_has_a_transaction_on_default(outlast_cluster, caplog):
        with transaction.atomic(), atomic("billing"), transaction.atomic():
            Payment.objects.create(order="inside", cents=1)
            transaction.set_rollback(True)
        assert caplog.text.count("has committed writes") == 1

    @pytest.mark.parametrize("commits", [True, False])
    def test_a_partial_rollback_is_reported_after_a_failed_hook_but_not_after_an_abort(
        outlast_cluster, caplog, commits
    ):
        with suppress(ZeroDivisionError), atomic(*BOTH):
            transaction.on_commit(lambda: 1 / 0)
            with transaction.atomic():
                Payment.objects.create(order="inside", cents=1)
                transaction.set_rollback(True)
            if not commits:
                raise ZeroDivisionError
        assert ("has committed writes" in caplog.text) == commits

    def test_a_write_that_a_raw_savepoint_has_undone_raises_no_alarm(outlast_cluster, caplog):
        with atomic(*BOTH), transaction.atomic(), connections["billing"].cursor() as cursor:
            cursor.execute("savepoint own")
            Payment.objects.create(order="inside", cents=1)
            cursor.execute("rollback to own")
            transaction.set_rollback(True)
        assert "ALARM" not in caplog.text

    def test_an_inner_block_may_read_another_database_before_it_rolls_back(outlast_cluster, booking, caplog):
        with atomic(*BOTH):
            Payment.objects.create(order="before", cents=1)
            with transaction.atomic():
                Show.objects.update(free_seats=Payment.objects.count())
                transaction.set_rollback(True)
            Payment.objects.create(order="after", cents=1)
        assert "ALARM" not in caplog.text


if connection.vendor == "postgresql":

    @pytest.mark.django_db(databases=BOTH, transaction=True)
    def test_a_check_reports_prepared_branches_that_could_block_a_migration(monkeypatch):
        def warnings():
            return [each.obj for each in checks.run_checks(databases=BOTH) if each.id == "outlast.W005"]

        monkeypatch.setattr("outlast.participants.django.checks._OVERDUE_AFTER_S", 0)
        with connection.cursor() as cursor:
            cursor.execute("BEGIN; PREPARE TRANSACTION 'outlast:checked-1-1:seats'")
            try:
                assert warnings() == ["default"]
                monkeypatch.setattr("outlast.participants.django.checks._OVERDUE_AFTER_S", 3600)
                assert warnings() == []
            finally:
                cursor.execute("ROLLBACK PREPARED 'outlast:checked-1-1:seats'")

    def test_atomic_works_with_an_assumed_role(outlast_cluster, booking, monkeypatch):
        role = "pg_database_owner"
        with connection.cursor() as cursor:
            cursor.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
        monkeypatch.setitem(connection.settings_dict["OPTIONS"], "assume_role", role)
        connection.close()
        try:
            with atomic("default", "billing"):
                Show.objects.update(free_seats=4)
                Payment.objects.create(order="a1", cents=1)
            outlast_cluster.settle()
            with connection.cursor() as cursor:
                cursor.execute("SELECT current_user")
                assert cursor.fetchone() == (role,)
            assert (Show.objects.get().free_seats, Payment.objects.count()) == (4, 1)
        finally:
            connection.close()


def test_naming_a_participant_does_not_let_writes_bypass_the_transaction(outlast_cluster, booking):
    with client.transaction(participants=["billing"]) as tx:
        assert not Payment.objects.exists()
        Show.objects.update(free_seats=4)  # its service is not named
        with pytest.raises(transaction.TransactionManagementError, match=r"Use outlast\.django\.atomic\('billing'"):
            Payment.objects.create(order="outside", cents=1)
        if not ON_SQLITE:
            with tx.enlist("billing", connections["billing"]):
                Payment.objects.create(order="inside", cents=1)
    Payment.objects.create(order="later", cents=1)
    assert sorted(Payment.objects.values_list("order", flat=True)) == ["inside"] * (not ON_SQLITE) + ["later"]


@pytest.mark.django_db(transaction=True, databases=BOTH)
def test_two_services_share_a_database_except_on_sqlite(settings, booking):
    settings.OUTLAST = {"SERVICES": ["seats.services.seats", f"{__name__}.second"]}
    assert [each.id for each in checks.run_checks(tags=["outlast"], databases=[])] == ["outlast.E003"] * ON_SQLITE
    if not ON_SQLITE:
        with local_cluster() as cluster:
            client.submit([book.call(order="b1", show="hamlet", count=1), rename.call(name="lear")], or_raise=True)
            publish("order.paid", "a1", PAID)
            cluster.settle()
        assert (Show.objects.count(), Booking.objects.count(), Ticket.objects.count()) == (2, 2, 1)


# Test helpers


@pytest.mark.django_db(transaction=True, databases=BOTH)
def test_nothing_passes_from_one_cluster_to_the_next(booking):
    publish("order.paid", "a1", PAID)  # as an earlier test without a cluster would
    with local_cluster() as cluster:
        cluster.settle()
        publish("unheard", 1, {})
        saga = Saga()
        saga.step(book.call(order="b1", show="hamlet", count=1))
        saga.step("billing", {"op": "ask", "question": "left open?"})
        client.submit(saga, wait="none")
        cluster.settle()
    assert (Ticket.objects.count(), events("default")) == (0, [])
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM outlast_step")
        assert cursor.fetchone() == (0,)


@pytest.mark.django_db(transaction=True, databases=BOTH)
def test_a_branch_that_a_killed_test_run_left_prepared_is_rolled_back(booking):
    if ON_SQLITE:
        statements = [f"INSERT INTO outlast_lock VALUES ('seats_show', '', '{booking.show_id}', 1, 'exclusive')"]
        with local_cluster():  # creates the table
            pass
    elif connection.vendor == "postgresql":
        statements = [
            "BEGIN",
            "UPDATE seats_show SET free_seats = 0",
            f"PREPARE TRANSACTION 'outlast:old-1-1:{time.time_ns()}'",
        ]
    else:
        from outlast.participants.mariadb.names import xid_of

        xid = xid_of("old-1-1", "b", database=connection.settings_dict["NAME"], connection=0).sql
        statements = [f"XA START {xid}", "UPDATE seats_show SET free_seats = 0", f"XA END {xid}", f"XA PREPARE {xid}"]
    with connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)
    if ON_SQLITE:
        with pytest.raises(OperationalError, match="locked by a prepared"):  # an IntegrityError suggests a duplicate
            Show.objects.update(free_seats=0)
    with local_cluster():
        client.submit([book.call(order="b1", show="hamlet", count=1)], wait="ended", or_raise=True)
    assert Show.objects.get().free_seats == 4


@pytest.mark.django_db(transaction=True, databases=BOTH)
def test_an_alarm_fails_the_test_unless_it_is_allowed():
    alarm = "wrote through Django's connection 'billing'"
    with ExitStack() as stack:
        cluster = stack.enter_context(local_cluster())
        publish("order.refunded", 1, {})
        with pytest.raises(AssertionError, match=alarm):
            cluster.settle()
        cluster.settle()

        publish("order.refunded", 2, {})
        cluster.settle(allow_alarms=True)
        cluster.settle()

        publish("order.refunded", 3, {})
        settle(cluster.url)  # leaves the alarm for the end of the cluster
        with pytest.raises(AssertionError, match=alarm):
            stack.close()


def test_rehearse_finds_a_compensation_that_forgets_a_change(outlast_cluster, booking):
    with pytest.raises(AssertionError, match="seats_show: free_seats is 0 and should be 5"):
        rehearse(take_seat.call())
    with trial(seats) as run:
        run.run(book.call(order="b1", show="hamlet", count=2))
        assert run.rows("SELECT free_seats FROM seats_show") == [(3,)]
    assert Show.objects.get().free_seats == 5


@pytest.mark.django_db(databases=BOTH, transaction=True)
def test_rehearse_explains_that_a_single_call_must_be_in_a_list():
    with pytest.raises(TypeError, match=r"must be in a list: write meanwhile=\[\.\.\.\]"):
        rehearse(take_seat.call(), meanwhile=take_seat.call())


if connection.vendor != "postgresql":

    @pytest.mark.django_db(databases=BOTH, transaction=True)
    def test_leave_alone_allows_an_unsupported_table(settings, booking):
        with connection.cursor() as cursor:
            cursor.execute("CREATE TABLE legacy(id int)" + ("" if ON_SQLITE else " ENGINE=MyISAM"))
        try:
            with pytest.raises(Exception, match=r"legacy.*LEAVE_ALONE in Django"), local_cluster():
                pass
            settings.OUTLAST = {**settings.OUTLAST, "LEAVE_ALONE": ["legacy"]}
            call = book.call(order="b1", show="hamlet", count=2)
            rehearse(call, meanwhile=[])
            with trial(seats) as run:
                run.run(call)
            with local_cluster():
                assert client.submit([call], wait="ended").committed
            assert Show.objects.get().free_seats == 3
        finally:
            with connection.cursor() as cursor:
                cursor.execute("DROP TABLE legacy")


def test_the_client_does_not_reach_the_development_cluster():
    with pytest.raises(ImproperlyConfigured, match="Use the fixture outlast_cluster"):
        client.submit([take_seat.call()])


@pytest.mark.django_db(reset_sequences=True)
def test_the_fixture_extends_the_mark_of_a_test(outlast_cluster):
    assert Account.objects.create(name="ann", cents=0).pk == 1


class WithUnittest(TransactionTestCase):
    databases = "__all__"

    def test_local_cluster_serves_the_test_databases(self):
        self.enterContext(local_cluster())
        assert client.submit([book.call(order="a1", show="lear", count=1)]).reason == "seats refused: sold_out"


class InATransaction(TestCase):
    databases = "__all__"

    def test_local_cluster_explains_that_it_cannot_see_the_data(self):
        with pytest.raises(ImproperlyConfigured, match="TransactionTestCase instead of TestCase"):
            self.enterContext(local_cluster())


# System checks


@pytest.mark.parametrize(
    ("setting", "code", "text"),
    [
        ([], "E001", "OUTLAST must be a dictionary"),
        ({"nodes": []}, "E001", "did you mean 'NODES'?"),
        ({"NODES": "http://127.0.0.1:7001"}, "E001", "must be a list"),
        ({"NODES": []}, "E001", "is empty"),
        ({"NODES": ["ftp://127.0.0.1"]}, "E001", "must list URLs"),
        ({"SERVICES": [seats]}, "E001", "must list import paths"),
        ({"SERVICES": ["seats.services.sets"]}, "E001", "cannot be imported"),
        ({"SERVICES": ["seats.services.book"]}, "E001", "is of type function"),
        ({"SERVICES": ["seats.services.seats"] * 2}, "E001", "two services named seats"),
        ({"SERVICES": [f"{__name__}.elsewhere"]}, "E001", "'nowhere', which is not in DATABASES"),
        ({"SERVICES": {"seats.services.seats": {"PORT": "1"}}}, "E001", "must be an integer"),
        ({"SERVICES": ["seats.services.seats"], "HOST": "0.0.0.0"}, "E002", "needs TLS"),
        ({"SERVICES": ["seats.services.seats"], "KEY": "a.key"}, "E002", "must be set together"),
        ({"SERVICES": ["seats.services.seats"], "LIMITS": {"result_limit": 1}}, "E002", "'result_limit_bytes'?"),
    ],
)
def test_a_wrong_setting_is_reported(settings, setting, code, text):
    settings.OUTLAST = setting
    (found,) = checks.run_checks(tags=["outlast"], databases=[])
    assert found.id == f"outlast.{code}"
    assert text in found.msg


def test_the_app_rejects_an_unsupported_django(monkeypatch):
    monkeypatch.setattr(django, "VERSION", (5, 2, 0, "final", 0))
    with pytest.raises(ImproperlyConfigured, match=r"needs Django 6\.1 or later, but 5\.2 is installed"):
        apps.get_app_config("outlast").ready()


@pytest.mark.django_db(databases=BOTH)
def test_the_example_passes_all_checks_except_for_its_single_node(monkeypatch):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 51, 3))
    found = checks.run_checks(tags=["outlast"], databases=BOTH, include_deployment_checks=True)
    assert [each.id for each in found] == ["outlast.W003"]


@pytest.mark.parametrize(
    ("version", "has_bug"),
    [
        ((3, 40, 1), True),
        ((3, 44, 5), True),
        ((3, 44, 6), False),
        ((3, 45, 9), True),
        ((3, 50, 6), True),
        ((3, 50, 7), False),
        ((3, 51, 2), True),
        ((3, 53, 0), False),
    ],
)
def test_a_sqlite_with_the_wal_reset_bug_is_reported_for_its_services(monkeypatch, version, has_bug):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", version)
    found = checks.run_checks(tags=["outlast"], databases=[], include_deployment_checks=True)
    aliases = {"seats": "default", "billing": "billing"}
    affected = {name for name, alias in aliases.items() if has_bug and connections[alias].vendor == "sqlite"}
    assert {each.obj for each in found if each.id == "outlast.W004"} == affected


def test_the_options_of_a_service_override_those_of_the_project(settings):
    services = {"seats.services.seats": {"TOKEN": "own"}, "billing.services.billing": {}}
    settings.OUTLAST = {"TOKEN": "shared", "SERVICES": services}
    tokens = [each.server_settings(cluster_config()).coordinator_token for each in service_configs()]
    assert (cluster_config().token, tokens) == ("shared", ["own", "shared"])
