"""A saga participant that keeps its stock in MongoDB."""

from typing import Any

from pymongo import AsyncMongoClient

from outlast import Refuse
from outlast.participants.manager import BranchId
from outlast.participants.per_branch import PerBranchManager
from outlast.participants.server import run


class Stock(PerBranchManager):
    def __init__(self, records: str, url: str) -> None:
        super().__init__(records, settled_after_s=0)
        self.client = AsyncMongoClient(url, w="majority", journal=True, readConcernLevel="majority")
        self.stock, self.steps = self.client.shop.stock, self.client.shop.steps

    async def open(self) -> Any:
        hello = await self.client.admin.command("hello")
        if "setName" not in hello and hello.get("msg") != "isdbgrid":
            raise RuntimeError("MongoDB has transactions only in a replica set: use --replSet and rs.initiate()")
        return await super().open()

    async def do(self, branch: BranchId, payload: Any) -> Any:
        if not is_valid(payload):
            raise Refuse("bad_payload")
        step, sku, quantity = {"_id": branch.idempotency_key}, payload["sku"], payload["quantity"]

        async def take(session: Any) -> Any:
            # Writing the record first locks it, so that two attempts of the same step cannot both succeed.
            record = await self.steps.find_one_and_update(step, {"$inc": {"calls": 1}}, upsert=True, session=session)
            match record:
                case {"state": "undone"}:
                    raise Refuse("undone")
                case {"state": "done"}:
                    return record["result"]
            enough = {"_id": sku, "available": {"$gte": quantity}}
            before = await self.stock.find_one_and_update(enough, {"$inc": {"available": -quantity}}, session=session)
            if before is None:
                raise Refuse("out_of_stock")
            result = {"available": before["available"] - quantity}
            await self.steps.update_one(step, {"$set": {"state": "done", "result": result}}, session=session)
            return result

        async with self.client.start_session() as session:
            return await session.with_transaction(take)

    async def find_done(self, branch: BranchId, payload: Any) -> Any:
        # Unlike a read, this write waits until the transaction of an interrupted `do` has committed or aborted.
        step = {"_id": branch.idempotency_key}
        record = await self.steps.find_one_and_update(step, {"$inc": {"calls": 1}}, upsert=True)
        if record is None or record.get("state") != "done":
            return None
        # None means "not done", so a step that has no result must return something else.
        return True if record.get("result") is None else record["result"]

    async def undo(self, branch: BranchId, payload: Any, done: Any) -> None:
        step, undone = {"_id": branch.idempotency_key}, {"$set": {"state": "undone"}}

        async def put_back(session: Any) -> None:
            record = await self.steps.find_one_and_update(step, undone, session=session)
            if record is None or "state" not in record:
                raise LookupError("the step record is missing")
            if record["state"] == "done":
                more = {"$inc": {"available": payload["quantity"]}}
                updated = await self.stock.update_one({"_id": payload["sku"]}, more, session=session)
                if updated.matched_count != 1:
                    raise LookupError("the product is missing")

        async with self.client.start_session() as session:
            await session.with_transaction(put_back)

    async def close(self) -> None:
        await super().close()
        await self.client.close()


def is_valid(payload: Any) -> bool:
    match payload:
        case {"sku": str(sku), "quantity": quantity} if type(quantity) is int:  # isinstance() would accept a bool
            return sku.isprintable() and 0 < quantity < 2**63  # MongoDB's integers have 64 bits
    return False


if __name__ == "__main__":
    run(Stock("participant.db", "mongodb://localhost"), port=7201)
