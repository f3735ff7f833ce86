"""Discovers the current nodes of the configured coordinators' clusters, so that replacing nodes needs no restart.

A client learns the nodes from the responses to its own requests. A participant may send none for months, so it asks
for the list periodically. The client's rules decide which of the listed URLs are trusted (`coordinator.client.nodes`).
"""

import asyncio
import logging
import ssl
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import aiohttp

from outlast.coordinator.client.nodes import Nodes
from outlast.coordinator.reading.addresses import why_unanswered
from outlast.coordinator.reading.json_text import Malformed, json_value

from ..settings import ServerSettings
from .node_requests import limited_body, node_session

_log = logging.getLogger(__name__)

_ANSWER_LIMIT_BYTES: Final = 64 << 10


class _Listing(NamedTuple):
    """A node's description of its cluster. A node that is not `ready` may have been removed, or be out of date."""

    teller: str
    cluster: str
    urls: tuple[str, ...]
    ready: bool


class _Seed:
    """One configured URL, and what has been discovered through it.

    trouble: why neither this node nor any node discovered through it has answered since the Unix timestamp `since`.
    """

    def __init__(self, url: str) -> None:
        self.url, self.nodes = url, Nodes([url])
        self.cluster: str | None = None
        self.trouble: str | None = None
        self.since: float | None = None

    def accepts(self, listing: _Listing) -> bool:
        """Whether the listing describes this seed's cluster. Another cluster may have taken over a discovered URL."""
        return listing.teller == self.url or listing.cluster == self.cluster

    def update(self, found: _Listing | str) -> None:
        """Records a listing of this seed's cluster, or the reason why there is none."""
        if isinstance(found, str):
            if self.trouble is None:
                self.since = time.time()
                which = "the node" if len(self.nodes.urls) == 1 else "any of the nodes"
                _log.warning("cannot use %s at %s: %s", which, ", ".join(self.nodes.urls), found)
            self.trouble = found
            return
        self.trouble = self.since = None
        if found.ready or self.cluster is None:
            self.cluster = found.cluster
            self.nodes.answered(found.teller, None, ",".join(found.urls))


class Discovery:
    """Keeps the lists of nodes up to date. `changed` receives all discovered URLs whenever they change."""

    def __init__(self, settings: ServerSettings, changed: Callable[[Sequence[str]], None]) -> None:
        self._settings, self._changed = settings, changed
        self._seeds = [_Seed(url) for url in settings.coordinators]
        self._task: asyncio.Task[None] | None = None

    def start(self, *, tls: ssl.SSLContext | bool = True) -> None:
        """Starts the periodic requests. For `tls`, see `Resolver.start`."""
        if self._seeds:
            self._task = asyncio.get_running_loop().create_task(self._run(tls))

    async def stop(self) -> None:
        """Stops the periodic requests."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def peers_of_first(self) -> Sequence[str]:
        """Returns the other nodes of the first coordinator's cluster, which is the one that delivers events."""
        if not self._seeds:
            return ()
        first = self._seeds[0]
        # Behind a proxy or a port mapping, nothing is discovered, and only the cluster's name links the URLs.
        same = [seed for seed in self._seeds if seed is first or (first.cluster and seed.cluster == first.cluster)]
        return tuple(dict.fromkeys(url for seed in same for url in seed.nodes.urls))[1:]

    def status(self) -> list[dict[str, Any]]:
        """Describes each configured URL for `GET /healthz`."""
        return [
            {
                "url": seed.url,
                "cluster": seed.cluster,
                "discovered": list(seed.nodes.urls[1:]),
                "trouble": seed.trouble,
                "since": seed.since,
            }
            for seed in self._seeds
        ]

    def _discovered(self) -> list[str]:
        found = {url for seed in self._seeds for url in seed.nodes.urls}
        return sorted(found.difference(self._settings.coordinators))

    async def _run(self, tls: ssl.SSLContext | bool) -> None:
        async with node_session(self._settings, tls) as session:
            while True:
                await asyncio.sleep(self._settings.discover_every_s)
                try:
                    await self._round(session)
                except Exception:  # noqa: BLE001  # a bug must not end the discovery
                    _log.exception("node discovery failed and will be retried")

    async def _round(self, session: aiohttp.ClientSession) -> None:
        before = self._discovered()
        answers: dict[str, _Listing | str] = {}
        results = [await _listing_for(session, seed, answers) for seed in self._seeds]
        for seed, found in zip(self._seeds, results, strict=True):
            # A seed that has been down since the start learns its cluster from a later seed that lists it.
            is_unknown = isinstance(found, str) and seed.cluster is None
            seed.update(await _listing_for(session, seed, answers) if is_unknown else found)
        if (after := self._discovered()) != before:
            _log.info("discovered nodes, besides the configured ones: %s", ", ".join(after) or "none")
            self._changed(after)


async def _listing_for(
    session: aiohttp.ClientSession, seed: _Seed, answers: dict[str, _Listing | str]
) -> _Listing | str:
    """Returns the best listing of the seed's cluster, or the reason why there is none.

    `answers` is shared by a round, so that a healthy cluster gets only one request.
    """
    listings = [each for each in answers.values() if isinstance(each, _Listing)]
    best = next((each for each in listings if each.ready and seed.url in each.urls), None)
    for url in seed.nodes.urls:
        if best is not None and best.ready:
            break
        if url not in answers:
            answers[url] = await _ask(session, url)
        if isinstance(answer := answers[url], _Listing) and seed.accepts(answer):
            best = answer
    return answers[seed.url] if best is None else best


async def _ask(session: aiohttp.ClientSession, url: str) -> _Listing | str:
    """Returns the node's listing, or the reason why there is none."""
    try:
        async with session.get(f"{url}/v1/cluster", allow_redirects=False) as response:
            if response.status == 401:
                return "status 401: the participant's token is missing or was rejected"
            if response.status != 200:
                return f"status {response.status}"
            body = json_value(await limited_body(response, _ANSWER_LIMIT_BYTES))
    except Malformed:
        body = None
    except (aiohttp.ClientError, OSError, TimeoutError, ValueError) as error:
        return why_unanswered(error)
    match body:
        case {"cluster": str(cluster), "ready": bool(ready), "nodes": list(rows)}:
            urls = [row.get("url") for row in rows if isinstance(row, dict)]
            return _Listing(url, cluster, tuple(each for each in urls if isinstance(each, str)), ready)
    return "the server is not an Outlast node"
