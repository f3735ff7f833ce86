"""Reports certificates that expire while a node runs, and gives up leadership if the API's certificate is one of them.

TLS checks a certificate only during the handshake. A leader with an expired certificate therefore keeps its Raft
connections and stays the leader, although neither clients nor forwarding nodes can connect to its API any more.
"""

import asyncio
import logging
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final

from outlast.cluster.replication.log import ReplicatedLog

_log = logging.getLogger(__name__)

CHECK_EVERY_S: Final = 1.0
REPEAT_AFTER_S: Final = 60.0
"""Also limits the transfers: certificates that were issued together expire together, and then no node is better off."""


class CertificateWatch:
    """Watches the loaded certificates. `expiry` maps settings to Unix timestamps, and changes on SIGHUP."""

    def __init__(self, expiry: Mapping[str, float], log: ReplicatedLog) -> None:
        self._expiry = expiry
        self._log = log
        self._report_at_s = self._transfer_at_s = 0.0
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start checking in the background, if the node has any certificates."""
        if self._expiry:
            self._task = asyncio.get_running_loop().create_task(self._run())

    async def stop(self) -> None:
        """Stop checking."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_EVERY_S)
            try:
                # OpenSSL uses the system's time, whichever clock the node was given.
                await self.check(time.time())
            except Exception as error:  # noqa: BLE001 - the next check may succeed
                _log.critical("unhandled exception while checking certificates; it will be retried", exc_info=error)

    async def check(self, now_s: float) -> None:
        """React to the certificates that have expired at the Unix time `now_s`."""
        expired = {setting: at for setting, at in self._expiry.items() if at <= now_s}
        if expired and now_s >= self._report_at_s:
            self._report_at_s = now_s + REPEAT_AFTER_S
            for setting, at in expired.items():
                _log.error(
                    "%s expired on %s UTC, so new connections that use it fail. Replace it, and send this node SIGHUP",
                    setting,
                    f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M}",
                )
        served = "tls.api_certificate" if "tls.api_certificate" in self._expiry else "tls.certificate"
        if served in expired and self._log.leadership().is_leader and now_s >= self._transfer_at_s:
            self._transfer_at_s = now_s + REPEAT_AFTER_S
            if await self._log.transfer():
                _log.warning("leadership was transferred, because clients cannot verify this node's certificate")
