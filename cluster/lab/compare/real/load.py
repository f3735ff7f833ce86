"""Measures committed transfers per second for different numbers of concurrent clients."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from itertools import count, cycle
from typing import Final

from ..transfers import ACCOUNTS, BANKS, Part, Transfer

CLIENTS: Final = (1, 4, 16, 64)
EACH_S: Final = 2.0
"""How long each number of clients is measured."""

type Submit = Callable[[Transfer], Awaitable[bool]]
"""Submits a transfer, waits for the outcome, and returns whether it committed."""

_AMOUNTS: Final = dict(zip(BANKS, (-20, 10, 10), strict=True))


async def rates(submit: Submit, first: int) -> Mapping[int, float]:
    """Returns the commits per second for each number of clients. Transfers are numbered from `first`."""
    numbers = count(first)
    found: dict[int, float] = {}
    for clients in CLIENTS:
        began_s = time.monotonic()
        committed = await asyncio.gather(*(_client(submit, numbers, each) for each in range(clients)))
        found[clients] = sum(committed) / (time.monotonic() - began_s)
    return found


async def _client(submit: Submit, numbers: count[int], client: int) -> int:
    """Moves money back and forth, and returns the number of commits.

    Each client has its own accounts, so that none waits for a lock.
    """
    accounts = range(client, ACCOUNTS, max(CLIENTS))
    turns = cycle([(account, sign) for sign in (1, -1) for account in accounts])
    committed, until_s = 0, time.monotonic() + EACH_S
    while time.monotonic() < until_s:
        account, sign = next(turns)
        parts = tuple(Part(bank, account, sign * amount) for bank, amount in _AMOUNTS.items())
        committed += await submit(Transfer(next(numbers), 0.0, parts))
    return committed
