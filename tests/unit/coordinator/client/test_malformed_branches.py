"""`submit` names the mistake if its first argument is not a list of branches."""

import pytest

from outlast import Client, Operations

operations = Operations("stock")


@operations.operation
def reserve(branch, sku: str) -> None: ...


@pytest.mark.parametrize(
    ("branches", "error", "message"),
    [
        (reserve.call(sku="tea"), TypeError, "even if there is only one"),
        (reserve.call, TypeError, "a list of calls, not a function"),
        ([reserve.call], TypeError, "a branch cannot be of type"),
        ([("stock", {"op": "reserve", "sku": "tea"})], ValueError, "a branch cannot be of type tuple"),
        ([("db", {"op": "reserve", "sku": "tea"})], ValueError, "a branch cannot be of type tuple"),
    ],
)
async def test_the_error_says_what_to_pass(node, branches, error, message):
    async with Client([node.url]) as client:
        with pytest.raises(error, match=message):
            await client.submit(branches)


async def test_a_branch_may_be_a_list_of_pairs(node, null):
    await node.register("stock", null.url)
    async with Client([node.url]) as client:
        assert (await client.submit([[("participant", "stock"), ("payload", {})]])).committed
