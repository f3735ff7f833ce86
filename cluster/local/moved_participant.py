"""Warns about registrations that may be mistakes: two services under one name, or one subscriber under two names."""

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from outlast.coordinator.telemetry.printing import say

from ..http_client import Caller, Unreachable, Unverified

_LOOK_S: Final = 1.0


async def tell_of_move(name: str, former_url: str | None, *, ca: Path | None = None) -> None:
    """Print the previous URL of `name` on stderr, and warn if a server still responds there. `ca`: see `Caller`."""
    if former_url is None:
        return
    line = f"{name} was previously registered at {former_url}"
    if await _answers(former_url, ca):
        line += (
            ", where a server still responds: if that is a different service, it no longer receives transactions. "
            "Register one of the two under another name"
        )
    say(line, on_stderr=True)


def tell_of_rename(name: str, url: str, topics: Collection[str], registered: Sequence[Mapping[str, Any]]) -> None:
    """Warn on stderr if registering `name` at `url` may give one subscriber two names with different URLs.

    registered: the cluster's participants before the registration.

    A renamed subscriber cannot be told from a second subscriber of the same topics, so this is only a warning, and is
    not repeated when the subscriber restarts.
    """
    own = next((each for each in registered if each["name"] == name), None)
    for other in registered:
        its = set(other.get("topics", ()))
        if other is own or other["url"] == url or its.isdisjoint(topics):
            continue
        is_new_twin = own is None and its == set(topics)
        is_left_behind = own is not None and own["url"] == other["url"]
        if is_new_twin or is_left_behind:
            say(
                f"{other['name']} at {other['url']} also subscribes to {', '.join(sorted(its.intersection(topics)))}, "
                f"so each event goes to both {other['name']} and {name}. If these are two names of one service, it "
                "can handle events twice: see how to rename a subscriber in `outlast help EVENTS`",
                on_stderr=True,
            )


async def _answers(url: str, ca: Path | None) -> bool:
    async with Caller(ca=ca) as caller:  # without a token: the server there may not belong to this cluster
        try:
            await caller.once("GET", f"{url}/healthz", within_s=_LOOK_S)
        except Unverified:
            return True
        except Unreachable:
            return False
        return True
