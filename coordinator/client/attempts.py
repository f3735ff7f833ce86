"""The idempotency keys of the attempts that `Client.submit` makes with `tries`."""

import re
from collections.abc import Mapping
from typing import Any, Final

MAX_SEARCHED_ATTEMPTS: Final = 20
"""How many attempts `submit` looks for before it starts a long saga."""

MAX_CLEANUP_WAIT_S: Final = 2.0
"""How long `submit` waits for the cancels and compensations of an aborted attempt before it starts the next one."""

SHORTEST_CLEANUP_POLL_S: Final = 0.3
"""A shorter poll could time out on network latency alone, and the client would then switch away from the leader."""

_SHORTEST_RETENTION_S: Final = 900
"""By default, a key is valid for at least this long after its transaction has ended, whatever the load."""


def key_of_try(key: str, number: int) -> str:
    """The key of the `number`th transaction that one submission begins."""
    return key if number == 1 else f"{key}/try-{number}"


def first_try(key: str, tries: float) -> tuple[str, int]:
    """The original key and the attempt's number, if `key` looks like that of a later attempt.

    `OutcomeUnknown.key` can be such a key. A call with it must continue the original series, because a series of its
    own could commit in addition to that one.
    """
    derived = re.fullmatch(r"(.+)/try-([1-9][0-9]*)", key)
    return (derived[1], int(derived[2])) if derived and 1 < int(derived[2]) <= tries else (key, 1)


def may_outlive_keys(request: Mapping[str, Any]) -> bool:
    """Whether an attempt of this saga may still be running when the keys of the earlier attempts expire."""
    if any(each.get("kind") == "pivot" for each in request["branches"]):
        return True  # no timeout ends a pivot that is waiting for an approval, or for its participant
    durations = [each.get(field) for each in (request, *request["branches"]) for field in ("timeout_s", "for_s")]
    return sum(each for each in durations if isinstance(each, int | float)) >= _SHORTEST_RETENTION_S
