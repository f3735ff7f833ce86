"""A saga participant that keeps its stock in Redis."""

from typing import Any

from redis.asyncio import Redis

from outlast import Refuse
from outlast.participants.manager import BranchId
from outlast.participants.per_branch import PerBranchManager
from outlast.participants.server import run

DURABLE = {
    "appendonly": "yes",
    "appendfsync": "always",
    "no-appendfsync-on-rewrite": "no",
    "maxmemory-policy": "noeviction",
}

# Redis does not roll back a script that fails, so each script checks everything before its first write.
DO = """
local state, left, attempt = unpack(redis.call('HMGET', KEYS[1], 'state', 'left', 'attempt'))
if state == 'done' then return left end
if state == 'undone' then return 'undone' end
if attempt ~= ARGV[2] then return redis.error_reply('a later attempt has begun') end
if tonumber(redis.call('GET', KEYS[2]) or 0) < tonumber(ARGV[1]) then return 'out_of_stock' end
redis.call('DECRBY', KEYS[2], ARGV[1])
left = redis.call('GET', KEYS[2])  -- as a string, because Lua rounds large numbers
redis.call('HSET', KEYS[1], 'state', 'done', 'left', left)
return left
"""
UNDO = """
local state = redis.call('HGET', KEYS[1], 'state')
if not state then return redis.error_reply('the step record is missing') end
if state == 'done' then redis.call('INCRBY', KEYS[2], ARGV[1]) end
redis.call('HSET', KEYS[1], 'state', 'undone')
"""


class Stock(PerBranchManager):
    def __init__(self, records: str, url: str) -> None:
        super().__init__(records, settled_after_s=0)
        self.redis = Redis.from_url(url, decode_responses=True)

    async def open(self) -> Any:
        for name, value in DURABLE.items():
            if await self.redis.config_get(name) != {name: value}:
                raise RuntimeError(
                    f"Redis can lose committed steps without `{name} {value}`. If Redis already has data, see "
                    "`outlast help REDIS_MONGODB` first, because a restart with `appendonly yes` can erase it"
                )
        return await super().open()

    async def do(self, branch: BranchId, payload: Any) -> Any:
        if not is_valid(payload):
            raise Refuse("bad_payload")
        record, stock = keys(branch, payload)
        # Number the attempts, so that the Lua script can reject a delayed one. Otherwise, a delayed attempt
        # could succeed after a later attempt has already reported `out_of_stock`.
        attempt = await self.redis.hincrby(record, "attempt", 1)
        left = await self.redis.eval(DO, 2, record, stock, payload["quantity"], attempt)
        if left in ("undone", "out_of_stock"):
            raise Refuse(left)
        return {"available": int(left)}

    async def find_done(self, branch: BranchId, payload: Any) -> Any:
        # Do not use `is_valid` here: its rules may have become stricter since the step ran.
        if not has_keys(payload):
            return None
        record, _ = keys(branch, payload)
        await self.redis.hincrby(record, "attempt", 1)  # from now on, the Lua script rejects all earlier attempts
        state, left = await self.redis.hmget(record, ["state", "left"])
        return {"available": int(left)} if state == "done" else None

    async def undo(self, branch: BranchId, payload: Any, done: Any) -> None:
        await self.redis.eval(UNDO, 2, *keys(branch, payload), payload["quantity"])

    async def close(self) -> None:
        await super().close()
        await self.redis.aclose()


def is_valid(payload: Any) -> bool:
    match payload:
        case {"quantity": quantity} if type(quantity) is int:  # isinstance() would accept a bool
            return has_keys(payload) and 0 < quantity < 2**53  # Lua cannot compare larger integers exactly
    return False


def has_keys(payload: Any) -> bool:
    match payload:
        case {"sku": str(sku)}:
            return sku.isprintable()
    return False


def keys(branch: BranchId, payload: Any) -> tuple[str, str]:
    tag = "{" + payload["sku"] + "}"  # in Redis Cluster, the keys of one script must share a hash tag
    return f"step:{tag}:{branch.idempotency_key}", f"stock:{tag}"


if __name__ == "__main__":
    run(Stock("participant.db", "redis://localhost"), port=7201)
