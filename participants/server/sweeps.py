"""Finds prepared branches whose votes have not reached the server, so that the resolver asks about them too."""

import asyncio
import logging

from outlast.coordinator.protocol.messages import Answer

from ..manager import BranchId, Envelope, Unavailable
from .listings import Listings
from .metrics import Metrics
from .resolver import Resolver

_log = logging.getLogger(__name__)


class Sweeps:
    """Scans the prepared branches every `every_s`, and when the manager recovers after a failed batch."""

    def __init__(self, listings: Listings, resolver: Resolver, metrics: Metrics, every_s: float) -> None:
        self._listings, self._resolver, self._metrics, self._every_s = listings, resolver, metrics, every_s
        self._unheard = False
        """Whether a batch has failed, so that its branches may be prepared without the resolver knowing."""
        self._listing: asyncio.Task[None] | None = None
        self._sweeping: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Starts the periodic scans."""
        self._sweeping = asyncio.get_running_loop().create_task(self._sweep())

    async def stop(self) -> None:
        """Stops the periodic scans. The scan after a failed batch continues until `close`."""
        if self._sweeping is not None:
            self._sweeping.cancel()
            await asyncio.wait([self._sweeping])

    async def close(self) -> None:
        """Cancels the scan after a failed batch."""
        if self._listing is not None:
            self._listing.cancel()
            await asyncio.wait([self._listing])

    def heard(self, envelope: Envelope, answer: Answer) -> None:
        """Forwards an answer to the resolver, and starts a scan if this shows that the manager has recovered."""
        self._resolver.hear(envelope, answer)
        if self._unheard and self._listing is None:
            self._listing = asyncio.get_running_loop().create_task(self._list_unheard())

    def lost(self) -> None:
        """Records that the outcome of a batch is unknown. Its branches may be prepared, and would never be resolved."""
        self._unheard = True

    async def _list_unheard(self) -> None:
        """Finds the branches that a failed batch has left prepared."""
        self._unheard = False  # first, because a batch that fails meanwhile needs another scan
        try:
            self._resolver.found((await self._listings.get()).values())
        except Exception as error:  # noqa: BLE001  # even a bug in the manager may be transient
            self._unheard = True
            defect = None if isinstance(error, Unavailable) else error
            _log.warning("the prepared branches cannot be listed at the moment: %s", error, exc_info=defect)
        finally:
            self._listing = None

    async def _sweep(self) -> None:
        """Finds prepared branches whose votes have not reached this server, until it is cancelled.

        Examples are the branch of an application that died, and one whose prepare outlived the connection that sent it.
        A branch counts only after two consecutive scans have shown it, because it may end during a single scan.
        """
        seen: set[BranchId] = set()
        failed = False
        while True:
            await asyncio.sleep(self._every_s)
            try:
                listed = await self._listings.get()
            except Exception as error:  # noqa: BLE001  # a bug must not end the scans: it is logged and retried
                if not failed:
                    defect = None if isinstance(error, Unavailable) else error
                    _log.warning("the prepared branches cannot be listed at the moment: %s", error, exc_info=defect)
                failed = True
                self._metrics.swept(failed=True)
                continue
            failed = False
            self._metrics.swept(failed=False)
            unheard = {key for key in listed if not self._resolver.watches(key)}
            self._resolver.found([listed[key] for key in listed if key in unheard and key in seen])
            seen = unheard
