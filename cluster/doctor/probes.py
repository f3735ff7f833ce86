"""Asks the leader to try its token, CA and client certificate on every participant.

The doctor's own calls to participants test only its own copies of those files. An idle leader would not notice a
mistake in the nodes' copies until a transaction fails.
"""

import re
from typing import Final

from ..http_client import Caller, Unreachable
from ..response_checks import Shape, fits, printable

_PATIENCE_S: Final = 10.0
_PROBES: Final[Shape] = {"unreachable": [{"participant": printable, "trouble": lambda value: isinstance(value, str)}]}
_DROPPED: Final = re.compile(r"connection broke|disconnected|connection reset|broken pipe|tls\S* alert", re.IGNORECASE)


def may_reject_certificate(url: str, trouble: str) -> bool:
    """Whether the leader's error may mean that the participant rejects its client certificate.

    asyncio closes such a connection without a TLS alert, so the leader cannot tell a rejection from a crash.
    """
    return url.startswith("https://") and _DROPPED.search(trouble) is not None


def concerns_credentials(url: str, trouble: str) -> bool:
    """Whether a token or a certificate may have caused the leader's error."""
    return "token" in trouble or "certificate" in trouble.lower() or may_reject_certificate(url, trouble)


async def look(caller: Caller, node_url: str) -> dict[str, str] | None:
    """The leader's errors, by participant, or None if the probes did not finish."""
    try:
        answer = await caller.once("GET", f"{node_url}/v1/probes", within_s=_PATIENCE_S)
    except Unreachable:
        return None
    if answer.status >= 500:
        return None
    if answer.status != 200 or not fits(answer.body, _PROBES):
        return {}  # the node is older, or the caller's role may not probe
    return {row["participant"]: row["trouble"] for row in answer.body["unreachable"]}
