"""A participant whose step submits a child saga, with one step per club member."""

from typing import Any

from outlast import Client, Refuse, Saga, SyncClient
from outlast.coordinator.client import TransactionResult
from outlast.participants.manager import BranchId
from outlast.participants.per_branch import PerBranchManager
from outlast.participants.server import run

NODES = ["http://127.0.0.1:7001", "http://127.0.0.1:7002", "http://127.0.0.1:7003"]


class Shares(PerBranchManager):
    async def do(self, branch: BranchId, payload: Any) -> str:
        plan = Saga(retry_errors=True)
        for name, cents in sorted(payload["shares"].items()):
            plan.step("club", {"op": "owe", "name": name, "cents": cents}, after=())
        async with Client(NODES) as client:
            txn = await client.submit(plan, key=branch.idempotency_key, timeout_s=3_600, wait="ended")
        if not txn.ended:
            raise TimeoutError  # not Refuse, which would tell Outlast that this call had no effect
        if txn.aborted:
            raise Refuse(f"{txn.gid} aborted: {txn.reason}")
        return txn.gid

    async def find_done(self, branch: BranchId, payload: Any) -> str | None:
        return await committed(branch.idempotency_key)

    async def undo(self, branch: BranchId, payload: Any, done: str) -> None:
        key = f"{branch.idempotency_key}/undo"
        if await committed(key):
            return
        plan = Saga(retry_errors=True)
        for name, cents in sorted(payload["shares"].items()):
            plan.retry("club", {"op": "owe", "name": name, "cents": -cents}, after=())
        async with Client(NODES) as client:
            # A saga of retry steps commits before its steps run, so the decision does not mean that the money is back.
            txn = await client.submit(plan, key=key, wait="ended")
        require_ended(txn)
        if txn.aborted:
            raise RuntimeError(f"the compensating saga {txn.gid} aborted: {txn.reason}")


async def committed(key: str) -> str | None:
    """Return the gid of the committed saga with this key, searching the history in case the key has expired."""
    async with Client(NODES) as client:
        async for txn in client.list(text=key):
            if txn.key == key:
                require_ended(txn)
                if txn.committed:
                    return txn.gid
    return None


def require_ended(txn: TransactionResult) -> None:
    if not txn.ended:
        raise Refuse(f"the saga {txn.gid} has not ended", retryable=True)  # Outlast retries the call


if __name__ == "__main__":
    with SyncClient(NODES) as cluster:
        cluster.register("shares", "http://127.0.0.1:7201", batch=True)
    run(Shares("shares.db"), port=7201)
