"""An adapter that turns the payment service's charges and refunds into saga steps."""

from typing import Any
from uuid import NAMESPACE_URL, uuid5

import aiohttp

from outlast import Refuse
from outlast.coordinator.reading.json_text import json_plain, json_value
from outlast.participants.manager import BranchId
from outlast.participants.per_branch import PerBranchManager
from outlast.participants.server import run

PAYMENTS = "http://127.0.0.1:7301"
NOT_CHARGED = ("failed", "refunded", "voided", "expired")


class Charging(PerBranchManager):
    success_states: tuple[str, ...] = ("captured",)

    async def do(self, branch: BranchId, payload: Any) -> Any:
        key = reference(branch)
        headers = {"Idempotency-Key": key, "Content-Type": "application/json"}
        order = json_plain({**payload, "reference": key})  # unlike aiohttp's `json=`, does not round long numbers
        status, body = await call("POST", "/charges", (200, 201, 402), data=order, headers=headers)
        if status == 402:
            raise Refuse("declined")  # a definite failure: nothing was charged
        charge = json_value(body)
        if charge["state"] == "failed":  # some services report a declined card with status 200
            raise Refuse("declined")
        expect(charge["state"], self.success_states)
        return charge

    async def find_done(self, branch: BranchId, payload: Any) -> Any:
        for charge in await search(branch):
            if charge["state"] not in NOT_CHARGED:
                expect(charge["state"], self.success_states)  # a pending charge may still succeed or fail
                return charge
        return None

    async def undo(self, branch: BranchId, payload: Any, done: Any) -> None:
        await call("DELETE", f"/charges/{done['id']}", (200, 204, 409))  # 409: perhaps it is already refunded
        expect(await state_of(branch, done["id"]), NOT_CHARGED)
        if duplicate := await self.find_done(branch, payload):  # the service has ignored the idempotency key
            await self.undo(branch, payload, duplicate)


async def call(method: str, path: str, statuses: tuple[int, ...], **options: Any) -> tuple[int, bytes]:
    async with aiohttp.request(method, PAYMENTS + path, allow_redirects=False, **options) as response:
        expect(response.status, statuses)
        return response.status, await response.read()


def expect(value: object, expected: tuple[object, ...]) -> None:
    if value not in expected:  # the outcome is unknown, so Outlast retries
        raise RuntimeError(f"the payment service responded with {value!r}, not one of {expected}")


async def search(branch: BranchId) -> Any:
    _, body = await call("GET", "/charges", (200,), params={"reference": reference(branch)})
    charges = json_value(body)
    if any(charge.get("reference") != reference(branch) for charge in charges):
        raise RuntimeError("the payment service ignored the search's filter, and returned other customers' charges")
    return charges


async def state_of(branch: BranchId, charge_id: str) -> str | None:
    return next((charge["state"] for charge in await search(branch) if charge["id"] == charge_id), None)


def reference(branch: BranchId) -> str:
    return str(uuid5(NAMESPACE_URL, branch.idempotency_key))  # 36 characters; some services allow at most 40


if __name__ == "__main__":
    run(Charging("charging.db", settled_after_s=60), port=7201)
