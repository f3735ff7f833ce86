"""Submits one purchase as a saga. Usage: python buy.py ORDER_ID SKU QUANTITY"""

import sys
from datetime import UTC, datetime

from club import approve, begin, mail
from shares import NODES

from outlast import Saga, SyncClient
from outlast.coordinator.client import KeyReused, Step

OPENS = datetime(2026, 1, 31, 12, tzinfo=UTC)

order, sku, quantity = sys.argv[1], sys.argv[2], int(sys.argv[3])
plan = Saga(retry_errors=True)
bill = plan.step(begin.call(cents=450 * quantity)).result
ready: list[Step] = [plan.step(approve.call(share=bill.largest), name="approval", timeout_s=3 * 86_400)]
left_s = (OPENS - datetime.now(UTC)).total_seconds()
if left_s > 0:
    ready.append(plan.wait(left_s, after=()))  # starts now, instead of after the approval
plan.step("shares", {"shares": bill.shares}, after=ready)
plan.step("inventory", {"op": "reserve", "sku": sku, "quantity": quantity})
letter = plan.retry(mail.call(name="bob"), name="mail")
with SyncClient(NODES) as client:
    try:
        txn = client.submit(plan, key=order, wait="ended")  # running the same order again buys nothing more
    except KeyReused:  # the plan differs from the first one, if only in the length of its delay
        print(f"{order} was already submitted. See: outlast tx show {order}")
        sys.exit(1)
    print(txn.reason or txn.result(letter))
