"""An adapter for two-phase commit: it authorizes a payment, and captures or voids it after the decision."""

from typing import Any

from charging import Charging, call, state_of

from outlast import Refuse
from outlast.participants.manager import BranchId
from outlast.participants.per_branch import Held
from outlast.participants.server import run


class Authorizing(Charging):
    success_states = ("authorized", "captured")

    async def prepare(self, branch: BranchId, payload: Any) -> Held:
        return Held(result=await self.do(branch, {**payload, "capture": False}))

    async def commit(self, branch: BranchId, payload: Any, done: Any) -> None:
        # 409: an earlier call has already captured the charge, or the authorization has expired or was voided.
        await call("POST", f"/charges/{done['id']}/capture", (200, 204, 409))
        state = await state_of(branch, done["id"])
        if state != "captured":
            raise Refuse(f"not_captured: {done['id']} is {state or 'missing'}")  # Outlast shows this, and retries

    async def abort(self, branch: BranchId, payload: Any, done: Any) -> None:
        await self.undo(branch, payload, done)


if __name__ == "__main__":
    run(Authorizing("charging.db", settled_after_s=60), port=7201)
