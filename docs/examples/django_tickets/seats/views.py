from django import forms
from django.http import JsonResponse
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from billing.services import ask, charge
from outlast import OutcomeUnknown, Saga, TransactionAborted
from outlast.coordinator.client import KeyReused
from outlast.django import client
from seats.services import book

PRICE_CENTS = 2000
GROUP_SIZE = 10
GROUP_PRICE_CENTS = 1500
DAY_S = 86_400


class OrderForm(forms.Form):
    order = forms.SlugField(max_length=50)
    show = forms.CharField()
    account = forms.CharField()
    count = forms.IntegerField(min_value=1, max_value=1000)


@csrf_exempt  # so that curl can call it; a real shop would take the account from the logged-in user
@require_POST
def place_order(request):
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    place = buy if form.cleaned_data["count"] < GROUP_SIZE else buy_for_group
    try:
        return place(**form.cleaned_data)
    except TransactionAborted as error:
        if error.tries_left:  # a temporary failure, such as a lock conflict
            return JsonResponse({"error": "busy: repeat the request"}, status=503)
        return JsonResponse({"error": error.reason}, status=409)
    except KeyReused:
        return JsonResponse({"error": "an earlier request used this order number: check that order"}, status=422)
    except OutcomeUnknown:
        return JsonResponse({"error": "the outcome is not known yet: repeat the request"}, status=503)


def buy(order, show, account, count):
    """Two-phase commit: both databases change, or neither does."""
    calls = [
        book.call(order=order, show=show, count=count),
        charge.call(order=order, account=account, cents=count * PRICE_CENTS),
    ]
    txn = client.submit(calls, key=f"order-{order}", tries=20, wait="ended", or_raise=True)
    return JsonResponse({"gid": txn.gid})


def buy_for_group(order, show, account, count):
    """A saga: the seats stay booked while a manager decides on the discount."""
    saga = Saga(retry_errors=True)
    saga.step(book.call(order=order, show=show, count=count))
    saga.step(ask.call(question=f"A discount on {count} seats?"), name="approval", timeout_s=2 * DAY_S)
    saga.pivot(charge.call(order=order, account=account, cents=count * GROUP_PRICE_CENTS))
    txn = client.submit(saga, key=f"order-{order}", timeout_s=3 * DAY_S, wait="none")
    txn.raise_for_abort()  # a repeated request can find an order that has failed
    return JsonResponse({"gid": txn.gid}, status=202)
