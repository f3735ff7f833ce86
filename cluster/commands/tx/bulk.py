"""Applies one action to many transactions: sends the requests and prints the results."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from itertools import islice
from typing import Final

from outlast.coordinator.client.calls import may_have_been_done

from ...http_client import Unreachable
from ...response_checks import Refusal
from ..terminal import FAILED, OK, UNKNOWN, print_json

EACH_WITHIN_S: Final = 30.0
"""The timeout of each request."""

FAILURES: Final = {"refused": ("refused", FAILED), "unanswered": ("unanswered (run this again)", UNKNOWN)}
"""The results that every action can have, each with its description and exit status."""

_AT_ONCE: Final = 8
_NAMED: Final = 5
"""How many transactions are named in a line before an ellipsis."""


def some(names: Iterable[str], *, separator: str = ", ") -> str:
    """The first few names, followed by an ellipsis if there are more."""
    first = [*islice(names, _NAMED + 1)]
    return separator.join(first[:_NAMED]) + (f"{separator}..." if len(first) > _NAMED else "")


async def apply_to_all(
    gids: Iterable[str],
    action: Callable[[str], Awaitable[str]],
    results: Mapping[str, tuple[str, int]],
    *,
    if_none: str,
    as_json: bool,
    count_of: Callable[[str], int] = lambda _gid: 1,
    settled: Mapping[str, str] | None = None,
) -> int:
    """Run `action` for each gid, several at a time, print the results, and return the exit status.

    action: returns a key of `results`, or raises `Refusal` or `Unreachable`.
    results: the description and exit status of each possible result. It must include `FAILURES`.
    if_none: the message to print if there are no gids.
    count_of: how many items a gid stands for in the printed summary, such as the events of a batch.
    settled: the results of further gids, which need no action.
    """
    ends = dict.fromkeys(gids, "unanswered")
    left = deque(ends)
    ends |= settled or {}
    troubles: dict[str, str] = {}
    heard = 0

    async def work() -> None:
        nonlocal heard
        while left:
            gid, before = left.popleft(), heard
            try:
                ends[gid] = await action(gid)
                heard += 1
            except Refusal as refusal:
                answer = refusal.args[0]
                troubles[gid] = answer.trouble
                if answer.status not in (429, 503):
                    ends[gid] = "unanswered" if may_have_been_done(answer.status, answer.code) else "refused"
                    heard += 1
            except Unreachable as error:
                troubles[gid] = str(error)
            if heard == before:
                left.clear()  # the cluster is not responding, so the remaining requests would fail too

    try:
        await asyncio.gather(*[work() for _ in range(_AT_ONCE)])
    finally:  # print the results even after an interruption
        found = {result: [gid for gid, end in ends.items() if end == result] for result in results}
        if as_json:
            print_json(found)
        else:
            told = [
                f"{sum(map(count_of, found[result]))} {description}"
                + ("" if status == OK else f": {some(found[result])}")
                for result, (description, status) in results.items()
                if found[result]
            ]
            print(("; ".join(told) or if_none) + _causes(troubles.values()))
    return max((results[end][1] for end in ends.values()), default=OK)


def _causes(troubles: Iterable[str]) -> str:
    """The first few distinct errors in parentheses, or nothing if there were none."""
    distinct = some(dict.fromkeys(troubles), separator="; ")
    return f" ({distinct})" if distinct else ""
