"""Reports certificates that expire while a node runs, and gives up leadership if the API's certificate is one of them.

TLS checks a certificate only during the handshake. A leader with an expired certificate therefore keeps its Raft
connections and stays the leader, although neither clients nor forwarding nodes can open new connections to its API.

Certificates that were issued together expire together. The leader therefore transfers leadership only to a node with
which it can complete a handshake. If there is none, it stays the leader, so that open connections keep working.
"""

import asyncio
import logging
import time
from datetime import UTC, datetime
from typing import Final

from outlast.cluster.replication.log import ReplicatedLog

from ..config import split_address
from ..serving.tls import presented_chain
from ..tls import Tls

_log = logging.getLogger(__name__)

CHECK_EVERY_S: Final = 1.0
REPORT_EVERY_S: Final = 60.0
PROBE_EVERY_S: Final = 5.0
RETRY_TRANSFER_S: Final = 30.0
"""The pause after a failed transfer. It is long, because the leader accepts no work during a transfer."""
_HANDSHAKE_S: Final = 2.0


class CertificateWatch:
    """Watches the certificates that a node has loaded. SIGHUP may replace them at any time."""

    def __init__(self, tls: Tls, log: ReplicatedLog) -> None:
        self._tls = tls
        self._log = log
        self._report_at_s = self._transfer_at_s = 0.0
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start checking in the background, if the node has any certificates."""
        if self._tls.expiry:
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
        expired = {setting: at for setting, at in self._tls.expiry.items() if at <= now_s}
        if expired and now_s >= self._report_at_s:
            self._report_at_s = now_s + REPORT_EVERY_S
            for setting, at in expired.items():
                _log.error(
                    "%s expired on %s UTC, so new connections that use it fail. Replace it, and send this node SIGHUP",
                    setting,
                    f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M}",
                )
        served = "tls.api_certificate" if "tls.api_certificate" in self._tls.expiry else "tls.certificate"
        if served in expired and self._log.leadership().is_leader and now_s >= self._transfer_at_s:
            self._transfer_at_s = now_s + PROBE_EVERY_S
            if not (successors := await self._successors()):
                return
            if await self._log.transfer(among=successors):
                _log.warning("leadership was transferred, because clients cannot verify this node's certificate")
            else:
                self._transfer_at_s = now_s + RETRY_TRANSFER_S

    async def _successors(self) -> frozenset[str]:
        """The connected voters whose API presents a valid certificate."""
        voters = {node for node, member in self._log.members().items() if member.counts}
        nodes = sorted(voters & self._log.reachable() - self._log.joining())
        valid = await asyncio.gather(*map(self._has_valid_certificate, nodes))
        return frozenset(node for node, is_valid in zip(nodes, valid, strict=True) if is_valid)

    async def _has_valid_certificate(self, node: str) -> bool:
        host, port = split_address(self._tls.config.peer(node).api, "api")
        try:
            await presented_chain(host, port, within_s=_HANDSHAKE_S, verify=self._tls.api_client)
        except OSError as error:  # includes TimeoutError and ssl.SSLError
            _log.debug("%s cannot take over: %r", node, error)
            return False
        return True
