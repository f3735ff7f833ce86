"""The Django example on PostgreSQL keeps its seats and money while its web process, a service and the leader die."""

import asyncio
import http.client
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from urllib.parse import urlencode

import psycopg
import pytest

from outlast import SyncClient
from outlast.cluster.local.cluster import LocalCluster
from outlast.cluster.local.ports import free_ports
from tests.support.django_project import Project
from tests.support.waiting import wait_until

pytest_plugins = ["tests.support.postgres"]
pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]

SEATS, CENTS = 1_000_000, 2_000_000_000
WITHIN_S = 90.0

ATOMIC_VIEW = """
from django.db import IntegrityError
from django.db.models import F
from django.http import HttpResponse
from django.views.decorators.csrf import csrf_exempt

from billing.models import Account, Payment
from outlast.django import atomic, publish
from seats.models import Booking, Show


@csrf_exempt
def sell_directly(request):
    order = request.POST["order"]
    try:
        with atomic("default", "billing", timeout_s=3):
            Show.objects.update(free_seats=F("free_seats") - 1)
            Booking.objects.create(order=order, show=Show.objects.get(), count=1)
            Account.objects.update(cents=F("cents") - 2000)
            Payment.objects.create(order=order, cents=2000)
            publish("order.paid", order, {"order": order}, using="billing")
    except IntegrityError:
        pass  # an earlier request has sold it
    return HttpResponse()


urlpatterns.append(path("direct", sell_directly))
"""
"""A view that the example lacks because it needs a database server."""

KINDS = (("/orders", 2), ("/orders", 10), ("/direct", 1))
"""A path and a number of seats each: a two-phase commit, a saga, and an atomic block."""


class Customer:
    """Places orders of each kind in turn. Like a careful browser, it repeats a request until it has a clear answer."""

    def __init__(self, port):
        self.port, self.stop, self.answers = port, threading.Event(), {}
        self.sent = threading.Event()

    def run(self):
        for number, (path, count) in enumerate(itertools.cycle(KINDS)):
            order = f"o{number}"
            while (status := self.post(path, order, count)) not in (200, 202, 409):
                if self.stop.wait(0.1):
                    return
            self.answers[order] = status
            if self.stop.wait(0.1):
                return

    def post(self, path, order, count):
        body = urlencode({"order": order, "show": "hamlet", "account": "ann", "count": count})
        try:
            with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=WITHIN_S)) as connection:
                connection.request("POST", path, body, {"Content-Type": "application/x-www-form-urlencoded"})
                self.sent.set()
                with connection.getresponse() as response:
                    return response.status
        except OSError, http.client.HTTPException:
            return None

    def wait_for_request(self):
        """Waits until a request has just been sent, so that a kill is likely to interrupt it."""
        self.sent.clear()
        assert self.sent.wait(WITHIN_S)

    def wait_for_more(self):
        """Waits until an order of each kind has been accepted."""
        first = len(self.answers)

        def kinds():
            return {int(order[1:]) % 3 for order, status in list(self.answers.items())[first:] if status != 409}

        wait_until(lambda: len(kinds()) == len(KINDS), "orders of each kind", within_s=WITHIN_S)


def test_seats_money_and_tickets_agree_after_kills(tmp_path, postgres):
    project = Project(tmp_path / "project")
    names = project.use(postgres)
    cluster = LocalCluster(tmp_path / "cluster")
    (port,) = free_ports(1)
    project.append("boxoffice/settings.py", f"OUTLAST['NODES'] = {list(cluster.urls)!r}")
    project.append("boxoffice/urls.py", ATOMIC_VIEW)
    project.migrate_and_fill(seats=SEATS, cents=CENTS)
    customer = Customer(port)

    def rows(alias, query):
        with psycopg.connect(postgres.dsn(names[alias])) as connection:
            return connection.execute(query).fetchall()

    with ExitStack() as stack:
        stack.callback(lambda: asyncio.run(cluster.stop()))
        # The services start first, so they have to wait for the cluster.
        seats = stack.enter_context(project.running("outlast_serve", "seats"))
        billing = stack.enter_context(project.running("outlast_serve", "billing"))
        asyncio.run(cluster.start())
        seats.wait_for("registered as seats")
        billing.wait_for("registered as billing")
        ordering = stack.enter_context(ThreadPoolExecutor(1)).submit(customer.run)
        web = stack.enter_context(project.running("runserver", "--noreload", f"127.0.0.1:{port}"))
        stack.callback(customer.stop.set)
        client = stack.enter_context(SyncClient(cluster.urls, patience_s=WITHIN_S))

        def is_prepared():
            return rows("default", "SELECT 1 FROM pg_prepared_xacts WHERE database = current_database()")

        customer.wait_for_more()
        for process in (web, billing):
            customer.wait_for_request()
            process.kill()
            process.start()
            customer.wait_for_more()
        customer.wait_for_request()
        asyncio.run(cluster.kill_leader())
        customer.wait_for_more()
        customer.stop.set()
        ordering.result()

        approved, refused = set(), set()

        def is_finished():
            for saga in list(client.list(state="started")):
                order = saga.key.removeprefix("order-")
                if order in approved or order in refused:
                    continue
                if len(approved) <= len(refused):
                    approved.add(order)
                    client.complete(saga.gid, "approval")
                else:
                    refused.add(order)
                    client.complete(saga.gid, "approval", refused="no discount")
            # Handlers publish nothing, so no event appears after the transactions have ended.
            events = "SELECT 1 FROM outlast_outbox UNION ALL SELECT 1 FROM outlast_delivery"
            return all(txn.ended for txn in client.list()) and not rows("billing", events) and not is_prepared()

        wait_until(is_finished, "all transactions and events", within_s=WITHIN_S)

    booked = dict(rows("default", 'SELECT "order", count FROM seats_booking'))
    paid = dict(rows("billing", 'SELECT "order", cents FROM billing_payment'))
    issued = rows(
        "default", 'SELECT "order", count(*) FROM seats_ticket JOIN seats_booking b ON b.id = booking_id GROUP BY 1'
    )
    assert booked.keys() == paid.keys()
    assert dict(issued) == booked
    assert rows("default", "SELECT free_seats FROM seats_show") == [(SEATS - sum(booked.values()),)]
    assert rows("billing", "SELECT cents FROM billing_account") == [(CENTS - sum(paid.values()),)]
    assert rows("billing", "SELECT * FROM billing_approval") == []
    expected = {order for order, status in customer.answers.items() if status == 200 or order in approved}
    assert booked.keys() & customer.answers.keys() == expected
    assert approved
    assert refused
