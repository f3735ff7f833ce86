"""Asks the leader to try its token and CA on every participant.

The doctor's own calls to participants test only its own copies of those files. An idle leader would not notice a
mistake in the nodes' copies until a transaction fails.
"""

from typing import Final

from ..http_client import Caller, Unreachable
from ..response_checks import Shape, fits, printable

_PATIENCE_S: Final = 10.0
_PROBES: Final[Shape] = {"unreachable": [{"participant": printable, "trouble": lambda value: isinstance(value, str)}]}


async def look(caller: Caller, node_url: str) -> dict[str, str] | None:
    """The token and certificate errors, by participant, or None if the probes did not finish."""
    try:
        answer = await caller.once("GET", f"{node_url}/v1/probes", within_s=_PATIENCE_S)
    except Unreachable:
        return None
    if answer.status >= 500:
        return None
    if answer.status != 200 or not fits(answer.body, _PROBES):
        return {}  # the node is older, or the caller's role may not probe
    return {
        row["participant"]: row["trouble"]
        for row in answer.body["unreachable"]
        if "token" in row["trouble"] or "certificate" in row["trouble"].lower()
    }
