import pytest

from billing.models import Account, Approval
from outlast.django.testing import rehearse
from seats.models import Show, Ticket
from seats.services import book


@pytest.fixture(autouse=True)
def data(outlast_cluster):
    Show.objects.create(name="hamlet", free_seats=100)
    Account.objects.create(name="ann", cents=50_000)


def order(client, count):
    return client.post("/orders", {"order": "a1", "show": "hamlet", "account": "ann", "count": count})


def state():
    return Show.objects.get().free_seats, Account.objects.get().cents, Ticket.objects.count()


def test_an_order_is_placed_once(outlast_cluster, client):
    assert order(client, 2).json() == order(client, 2).json()
    assert order(client, 3).status_code == 422  # the same order number with different contents
    outlast_cluster.settle()  # waits for the event that issues the tickets
    assert state() == (98, 46_000, 2)


def test_an_unpaid_order_books_no_seats(client):
    Account.objects.update(cents=0)
    assert order(client, 2).json() == {"error": "billing refused: insufficient_funds"}
    assert state() == (100, 0, 0)


@pytest.mark.parametrize(("action", "expected"), [("approve", (80, 20_000, 20)), ("refuse", (100, 50_000, 0))])
def test_a_group_order_waits_for_a_manager(outlast_cluster, client, admin_client, action, expected):
    assert order(client, 20).status_code == 202
    outlast_cluster.settle()
    assert state() == (80, 50_000, 0)

    admin_client.post("/admin/billing/approval/", {"action": action, "_selected_action": Approval.objects.get().pk})
    outlast_cluster.settle()
    assert state() == expected
    assert not Approval.objects.exists()


def test_a_group_order_that_cannot_be_paid_is_reported(outlast_cluster, client, admin_client):
    order(client, 20)
    outlast_cluster.settle()
    Account.objects.update(cents=0)
    Show.objects.update(name="Hamlet")  # the compensation must still find the show

    approve = {"action": "approve", "_selected_action": Approval.objects.get().pk}
    assert "insufficient_funds" in admin_client.post("/admin/billing/approval/", approve, follow=True).text
    assert order(client, 20).status_code == 409
    outlast_cluster.settle()
    assert state() == (100, 0, 0)


def test_the_compensation_leaves_nothing_behind():
    other = book.call(order="b1", show="hamlet", count=3)
    rehearse(book.call(order="a1", show="hamlet", count=2), meanwhile=[other])
