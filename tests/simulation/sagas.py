"""A client whose transfers are sagas (debit first, credit last), and an outside party that completes steps."""

import asyncio
from typing import TYPE_CHECKING, Any

from outlast.cluster.lab.virtual.cluster import API_PORT
from outlast.participants.manager import BranchId
from tests.simulation.clients import ACCOUNTS, Client
from tests.simulation.faults import BANKS, NODES
from tests.simulation.http import NoAnswer, call

if TYPE_CHECKING:
    from tests.simulation.world import World

_SHAPES = ("chain", "chain", "parallel", "diamond", "pivot", "pivot", "pivot and retry", "retry")


class SagaClient(Client):
    """Like any other client but for what it asks for."""

    more = {"protocol": "saga"}
    cancels = 0.4
    rests_s = 0.15

    async def _transfer(self, *, last: bool = False) -> bool:
        plan = self.world.plan
        served = await super()._transfer(last=last)
        never = bool(plan.stays_old or (plan.old and plan.left_out))
        return served or (last and never and self.refusal == "not_before_upgrade")

    def _branches(self) -> list[dict[str, Any]]:
        """Steps whose amounts add up to nothing, in an order that a saga can have."""
        rng = self.rng
        shape = rng.choice(_SHAPES)
        count = 4 if shape == "diamond" else rng.choice((2, 3, 3))
        amounts = [rng.randrange(1, 40) for _ in range(count - 1)]
        names = [f"s{number}" for number in range(1, count + 1)]
        steps = [
            {
                "branch": name,
                "participant": rng.choice(BANKS),
                "payload": {"account": rng.choice(ACCOUNTS), "amount": amount, "request": f"{self.name}-{self.count}"},
            }
            for name, amount in zip(names, [-sum(amounts), *amounts], strict=True)
        ]
        match shape:
            case "parallel":
                for step in steps:
                    step["after"] = []
            case "diamond":
                steps[2]["after"], steps[3]["after"] = names[:1], names[1:3]
            case "pivot":
                steps[-1].update(kind="pivot", after=names[:-1])
                for step in steps[1:-1]:
                    step["after"] = []
            case "pivot and retry":
                steps[-2]["kind"], steps[-1]["kind"] = "pivot", "retry"
            case "retry":
                steps[-1]["kind"] = "retry"
        if shape != "parallel" and rng.random() < 0.3:
            steps[-1]["payload"]["saw"] = {"$result": names[0], "at": "/balance"}
        if rng.random() < 0.1:
            steps[0]["timeout_s"] = rng.choice((0.3, 1.0))
        if shape in ("chain", "retry") and rng.random() < 0.3:
            steps.insert(1, {"branch": "w", "kind": "wait", "for_s": rng.choice((0.05, 0.5))})
        return steps


class Completions:
    """Tells the cluster of steps that are done some time after they have begun, or refuses them."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._expected: set[BranchId] = set()

    def expect(self, key: BranchId) -> None:
        """The step has begun, or its participant has been asked for it again."""
        if key not in self._expected:
            self._expected.add(key)
            self._world.on("admin", self._complete(key))

    async def _complete(self, key: BranchId) -> None:
        world = self._world
        path = f"/v1/transactions/{key.gid}/branches/{key.branch}/complete"
        body = {"refused": "too dear"} if key.gid.endswith(("1", "2")) else {"result": {"balance": 0}}
        while True:
            await asyncio.sleep(world.rng.uniform(0.05, 0.5))
            address = world.machines[world.rng.choice(NODES)].address
            try:
                status, told = await call(address, API_PORT, "POST", path, body=body, within_s=4.0)
            except NoAnswer:
                continue
            world.note("admin", f"{path}: {status} {told.get('code', '')}")
            if status != 503:
                break
        world.net.count(f"steps of sagas {'refused' if 'refused' in body else 'completed'} later: {status}")
        if status not in (200, 404, 409, 410):
            world.defect(f"{path}: {status} {told}")
        self._expected.remove(key)
