"""Renders the response to `GET /metrics`, cheaply even when the node is overloaded.

For each scrape the leader counts its transactions in flight, which takes longer the more there are. Rendering therefore
yields to other tasks between pieces, scrapes that arrive during rendering share the next result, and a result that
required counting many transactions is cached for a while.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

from outlast.cluster.replication.clock import Clock

from ...leader.driver import Driver
from ...leader.metrics import Metrics
from ...ledger.ledger import Ledger

CACHED_ABOVE: Final = 1_000
"""A page is cached when more transactions than this were counted for it."""

CACHED_S_PER_TRANSACTION: Final = 50e-6
"""How long it is cached, for each of these transactions: about twenty times as long as counting took."""


class Scrapes:
    """Renders and caches one node's metrics page. All methods must be called from the event loop's thread."""

    def __init__(
        self, *, driver: Driver, ledger: Ledger, clock: Clock, metrics: Metrics, is_ready: Callable[[], bool]
    ) -> None:
        self._driver = driver
        self._ledger = ledger
        self._clock = clock
        self._metrics = metrics
        self._is_ready = is_ready
        self._making = asyncio.Lock()
        self._begun = 0
        """How many renderings have started."""
        self._made = 0
        """The sequence number of the rendering that produced `_page`."""
        self._page = b""
        self._cached_until_s = -inf

    async def page(self) -> bytes:
        """The page as of now, or of a moment ago."""
        begun = self._begun
        async with self._making:
            if self._made <= begun and self._clock.monotonic_s() >= self._cached_until_s:
                self._begun += 1
                self._page = await self._make()
                self._made = self._begun
            return self._page

    async def _make(self) -> bytes:
        counts = await self._driver.counts()
        self._metrics.ready.set(1 if self._is_ready() else 0)
        # A follower that is catching up may not have seen the end of an old restore yet.
        self._metrics.restore_unfinished.set(self._driver.leading and self._driver.after_restore.is_unfinished)
        self._metrics.counted(
            counts, self._ledger.participants, log_ms=self._driver.now_ms, wall_ms=self._clock.wall_ms()
        )
        looked_at = 0 if counts is None else counts.looked_at
        parts = []
        for part in self._metrics.render():
            parts.append(part)
            await asyncio.sleep(0)
        if looked_at > CACHED_ABOVE:
            self._cached_until_s = self._clock.monotonic_s() + looked_at * CACHED_S_PER_TRANSACTION
        return b"".join(parts)
