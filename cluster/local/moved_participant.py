"""Warns about registrations that may be mistakes: two services under one name, or one subscriber under two names."""

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from outlast.coordinator.telemetry.printing import say

from ..http_client import Caller, OtherScheme, Unreachable, Unverified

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


def rename_warning(old: Mapping[str, Any], new: Mapping[str, Any], *, same_server: bool = False) -> str | None:
    """The warning for two participants that may be one renamed subscriber with two URLs, or None.

    same_server: one of the two is moving to or from the other's URL. Without that evidence, `new` must have all topics
        of `old`. Two unrelated subscribers can look the same, so this is only a warning.
    """
    topics = set(old.get("topics", ()))
    shared = topics.intersection(new.get("topics", ()))
    if old["url"] == new["url"] or not shared or not (same_server or shared == topics):
        return None
    return (
        f"{old['name']} and {new['name']} both subscribe to {', '.join(sorted(shared))}. That is normal for separate "
        "services. If you have renamed one to the other, the service may handle some events twice, because the two "
        "names have had different URLs: see how to rename a subscriber in `outlast help EVENTS`"
    )


def tell_of_rename(name: str, url: str, topics: Collection[str], registered: Sequence[Mapping[str, Any]]) -> None:
    """Warn on stderr if registering `name` at `url` may duplicate events, or divert another subscriber's.

    registered: the cluster's participants before the registration.

    An ordinary restart does not repeat the warning.
    """
    before = next((each for each in registered if each["name"] == name), None)
    after = {"name": name, "url": url, "topics": topics}
    for other in registered:
        if other is before:
            continue
        if other["url"] == url and other.get("topics") and (before is None or before["url"] != url):
            say(
                f"the subscriber {other['name']} is registered at the same URL, so {name} will receive its events. "
                f"Sharing a URL is expected during a rename. Otherwise, stop {name} now and give it another URL",
                on_stderr=True,
            )
        if before is None:
            warning = rename_warning(other, after)
        elif other["url"] == before["url"]:  # it leaves the other name behind
            warning = rename_warning(other, after, same_server=True)
        elif other["url"] == url and before["owed"]:  # it brings its waiting events to the other name's server
            warning = rename_warning(before, other, same_server=True)
        else:
            continue
        if warning is not None:
            say(warning, on_stderr=True)


async def _answers(url: str, ca: Path | None) -> bool:
    async with Caller(ca=ca) as caller:  # without a token: the server there may not belong to this cluster
        try:
            await caller.once("GET", f"{url}/healthz", within_s=_LOOK_S)
        except OtherScheme:
            return False  # the participant has switched to or from TLS on the same port
        except Unverified:
            return True
        except Unreachable:
            return False
        return True
