"""An adapter for two-phase commit: it authorizes a payment, and captures or voids it after the decision."""

from typing import Any

import aiohttp
from charging import PAYMENTS, Charging

from outlast import Refuse
from outlast.participants.manager import BranchId
from outlast.participants.per_branch import Held
from outlast.participants.server import run


class Authorizing(Charging):
    async def prepare(self, branch: BranchId, payload: Any) -> Held:
        return Held(result=await self.do(branch, {**payload, "capture": False}))

    async def commit(self, branch: BranchId, payload: Any, done: Any) -> None:
        async with aiohttp.ClientSession(PAYMENTS) as session:
            async with session.post(f"/charges/{done['id']}/capture") as answer:
                if answer.status != 409:
                    answer.raise_for_status()
                    return
        # 409: an earlier call has already captured the charge, or the authorization has expired or was voided.
        charge = await self.find_done(branch, payload)
        if charge["state"] != "captured":
            raise Refuse(f"not_captured: {charge['id']} is {charge['state']}")  # Outlast shows this, and retries

    async def abort(self, branch: BranchId, payload: Any, done: Any) -> None:
        await self.undo(branch, payload, done)


if __name__ == "__main__":
    run(Authorizing("charging.db", settled_after_s=60), port=7201)
