"""Finds the nodes of the cluster that delivers a service's events, which is the cluster of its first coordinator.

The other coordinators may belong to other clusters. Those have other subscribers and do not know the idempotency keys
of events in flight, so a URL is never used merely because it responds.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from ..manager import Unavailable

_RESOLVE_WITHIN_S: Final = 5.0


class Listing(NamedTuple):
    """The name of a node's cluster, and the URLs of that cluster's nodes."""

    cluster: str
    urls: Collection[str]


async def nodes_of_first_cluster(
    configured: Sequence[str], discovered: Sequence[str], ask: Callable[[str], Awaitable[Listing | None]]
) -> list[str]:
    """Returns the `configured` and `discovered` URLs that belong to the first one's cluster. Raises `Unavailable`.

    ask: returns the listing of the node at a URL, or None if it gives none.
    """
    first = configured[0]
    known = dict.fromkeys((*configured, *discovered))
    others: set[str] = set()
    for url in known:
        if (found := await ask(url)) is None:
            continue
        if url == first or url in discovered or await _is_among(first, found.urls):
            break
        others.add(found.cluster)
    else:
        message = f"cannot reach any node in the cluster of {first}"
        if others:
            message += f", and that URL is not among the nodes of {' or '.join(sorted(others))}"
        raise Unavailable(
            f"{message}; events use only the cluster of the first URL. Start that node, or restart this service with "
            "the URL of a running node of the same cluster first"
        )
    # A node may be configured under another URL than the one that its cluster lists, for example behind a proxy.
    unlisted = [each for each in known if each not in (first, url, *found.urls)]
    answers = await asyncio.gather(*map(ask, unlisted))
    aliases = [each for each, its in zip(unlisted, answers, strict=True) if its and its.cluster == found.cluster]
    return [each for each in known if each in (first, url, *found.urls, *aliases)]


async def _is_among(url: str, listed: Collection[str]) -> bool:
    """Whether `url` is listed, possibly under another name of its host, such as 127.0.0.1 for localhost."""
    if url in listed:
        return True
    own, *theirs = await asyncio.gather(*map(_addresses, (url, *listed)))
    return any(own & each for each in theirs)


async def _addresses(url: str) -> set[tuple[object, ...]]:
    """The IP addresses of `url`, each with its port and path. Empty if its host cannot be resolved."""
    parts = urlsplit(url)
    port = parts.port or (443 if parts.scheme == "https" else 80)
    try:
        async with asyncio.timeout(_RESOLVE_WITHIN_S):
            found = await asyncio.get_running_loop().getaddrinfo(parts.hostname, port, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:  # includes the timeout
        return set()
    return {(*address[:2], parts.path) for *_, address in found}
