from django.db.models import F

from billing.models import Account, Approval, Payment
from outlast import Refuse, Started
from outlast.django import Service, publish

billing = Service("billing", using="billing")


@billing.operation
def charge(branch, order: str, account: str, cents: int) -> None:
    if not Account.objects.filter(name=account, cents__gte=cents).update(cents=F("cents") - cents):
        raise Refuse("insufficient_funds")
    Payment.objects.create(order=order, cents=cents)
    Approval.objects.filter(gid=branch.gid).delete()  # group orders have a pending approval
    publish("order.paid", order, {"order": order})


@billing.operation
def ask(branch, question: str) -> Started:
    Approval.objects.create(gid=branch.gid, question=question)
    return Started()  # the step stays open until someone completes it


@ask.undo
def withdraw(branch, done: object) -> None:
    Approval.objects.filter(gid=branch.gid).delete()
