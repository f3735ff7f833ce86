"""Serves `/v1/backup` and `/v1/restore`, which stream the whole ledger out of one cluster and into a new one.

**Backup.** The leader logs a barrier, so that the backup contains everything that was acknowledged before the request.
It freezes the ledger, which takes under a millisecond, and encodes it piece by piece on another thread. Each piece is
encoded only after the client has read the previous one. A slow client delays only its own connection, which is closed
if it stalls.

**Restore.** The leader replicates the pieces through the log, a few at a time, and each node decodes them as they
arrive. The final entry holds the number of pieces and their digest. If both match, the backup replaces the state on
every node, instantly because it is already decoded. Otherwise it is discarded. If the leader changes midway, the
restore has no effect, and the client must start again.
"""

import asyncio
import logging
import uuid
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Final

from aiohttp import web

from ...callers import Caller
from ...errors import (
    BadRequest,
    Conflict,
    NotEmpty,
    NotLeader,
    NotRestored,
    OutcomeUnknown,
    ShuttingDown,
    SlowBody,
    TooLarge,
    TooMany,
    Unprocessable,
)
from ...ledger.backup_file import CopyBroken, CopyHeader, CopyReader, cut, written
from ...ledger.lost_range import EPOCH_USABLE_MAX, base_above, epoch_after_restores, offset_by_clock
from ...ledger.verdicts import Applied, Verdict
from ...protocol.entries import CopyInstalled, CopyPiece
from ...reading.json_text import json_bytes
from ...serving.compression import DamagedBody, Decompressor, content_encoding
from ...wire import JSON_TYPE
from ..exchange import Stream
from ..forwarder import break_off
from ..parsing import requests as parsing
from ..rendering import date
from .route_group import Parts, RouteGroup

_log = logging.getLogger(__name__)

_PIECES_UNDER_WAY: Final = 8
"""The most pieces of a restore that are being replicated at once."""
_READ_BYTES: Final = 256 << 10

BACKUP_TYPE: Final = "application/octet-stream"


class BackupRoutes(RouteGroup):
    """The routes for backup and restore."""

    def __init__(self, parts: Parts) -> None:
        super().__init__(parts)
        self._backups = 0
        """The number of backups in progress."""
        self._discarding: set[asyncio.Future[Applied]] = set()

    def streams(self) -> list[Stream]:
        """The routes of backup and restore."""
        return [Stream("GET", "/v1/backup", self._backup), Stream("POST", "/v1/restore", self._restore)]

    async def _backup(self, request: web.Request, caller: Caller) -> web.StreamResponse:
        async def here() -> web.StreamResponse:
            most = self._limits.max_backups
            if self._backups >= most:
                raise TooMany(
                    f"{most} backups are in progress (max_backups); no backup was started, so try again later",
                    code="too_many_backups",
                )
            self._backups += 1
            try:
                await self._driver.leadership.barrier()
                self._driver.after_restore.require_copy()
                if request.method == "HEAD":
                    return web.StreamResponse(headers={"Content-Type": BACKUP_TYPE})
                return await self._stream(request)
            finally:
                self._backups -= 1

        return await self._relay.stream(request, caller, here, upload=False, stall_s=self._config.timing.copy_stall_s)

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        ledger = self._ledger
        newest = ledger.newest()
        header = CopyHeader(
            cluster=ledger.cluster,
            level=ledger.level,
            epoch=ledger.epoch,
            generation=self._config.generation,
            made_at=self._clock.wall_ms(),
            transactions=len(ledger),
            undecided=sum(txn.decision is None for txn in ledger.unfinished.values()),
            newest=None if newest is None else str(newest),
        )
        # Frozen in the same event loop iteration as the header was built, so no entry is applied in between.
        parts = written(header, cut(ledger.snapshot(history=False)()))
        answer = web.StreamResponse(headers={"Content-Type": BACKUP_TYPE})
        loop = asyncio.get_running_loop()
        try:
            await answer.prepare(request)
            while (part := await loop.run_in_executor(None, next, parts, None)) is not None:
                async with asyncio.timeout(self._config.timing.copy_stall_s):
                    await answer.write(part)
            await answer.write_eof()
        except (OSError, TimeoutError) as error:
            # The backup lacks its trailer, so it cannot be mistaken for a complete one. No client is left to notify.
            _log.warning("a backup was interrupted: %s", error or "the client stalled")
            break_off(request)
        return answer

    # -------------------------------------------------------------------------------------------- restore

    async def _restore(self, request: web.Request, caller: Caller) -> web.StreamResponse:
        parsing.check_query(request.query, ("above_epoch",))
        text = request.query.get("above_epoch", "0")
        if not (text.isascii() and text.isdigit() and len(text) < 8):
            raise Unprocessable("above_epoch must be an integer from 0 to 9999999")
        length, most = request.content_length, self._limits.max_restore_bytes
        if length is not None and length > most:
            raise TooLarge(f"the backup is {length} bytes, but the limit is {most} (max_restore_bytes)")

        async def here() -> web.StreamResponse:
            self._requests.require_restorable()
            try:
                return await self._receive(request, int(text))
            except (NotLeader, ShuttingDown) as error:
                raise NotRestored(
                    f"the leader changed during the restore: {error}; nothing was done, so run the restore again"
                ) from error

        return await self._relay.stream(request, caller, here, upload=True, stall_s=self._config.timing.copy_stall_s)

    async def _receive(self, request: web.Request, above: int) -> web.Response:
        restore, reader = uuid.uuid4().hex, CopyReader()
        most = 2 * self._limits.max_command_bytes - 1000
        under_way: deque[asyncio.Future[Applied]] = deque()
        count = 0
        try:
            async for part in self._parts(request):
                pieces = _checked(reader.feed, part)
                if reader.header is not None:
                    self._check(reader.header)
                for piece in pieces:
                    if len(piece) > most:
                        raise Unprocessable(
                            f"the backup has a piece of {len(piece)} bytes, but the log accepts {most}: "
                            "raise max_command_bytes"
                        )
                    if len(under_way) >= _PIECES_UNDER_WAY:
                        await _staged(under_way.popleft())
                    entry = CopyPiece(restore=restore, index=count, data=piece)
                    # Each piece is a command of its own, however small, because decoding one takes some milliseconds.
                    alone = self._limits.max_command_bytes
                    under_way.append(asyncio.ensure_future(self._requests.log(entry, alone)))
                    count += 1
                    # This lets the piece enter the queue before the next one.
                    await asyncio.sleep(0)
            header, trailer = _checked(reader.end)
            while under_way:
                await _staged(under_way.popleft())
            base = await self._choose_base(header, above)
            applied = await self._requests.log(
                CopyInstalled(restore=restore, pieces=trailer.pieces, digest=trailer.digest, epoch_base=base), 200
            )
        except BaseException:
            for future in under_way:
                future.cancel()
            await asyncio.gather(*under_way, return_exceptions=True)
            self._discard(restore)
            raise
        if applied.verdict is not Verdict.APPLIED:
            if not self._ledger.is_fresh:
                raise NotEmpty("transactions were started in this cluster during the restore; nothing was done")
            raise NotRestored(f"the backup was rejected: {applied.detail or applied.verdict.value}; nothing was done")
        _log.warning("restored %d transactions from a backup made at %s", header.transactions, date(header.made_at))
        body = {"restored": header.to_plain(), "epoch_base": base, "reconciliation": self._inquiry.status()}
        return web.Response(body=json_bytes(body), content_type=JSON_TYPE)

    async def _choose_base(self, header: CopyHeader, above: int) -> int:
        """An epoch base above the epochs of the backup and of every later restore. Raises `Unprocessable`."""
        staged, generation = self._ledger.restored.staged, self._config.generation
        in_backup = {} if staged is None else staged.ledger.participants
        highest, silent = await self._name_check.highest_epoch({**in_backup, **self._ledger.participants}.values())
        # Each generation between the backup's and this one began with a restore that the backup does not record.
        restores = generation - header.generation - 1
        assumed = epoch_after_restores(header.epoch, restores)
        base = base_above(header.epoch, assumed, self._ledger.epoch, above, highest)
        if base is None:
            raise Unprocessable(
                f"the epoch after the restore would be too large for a gid (the backup has epoch {header.epoch}): "
                "use a cluster with another name"
            )
        if base >= EPOCH_USABLE_MAX:
            # Not an error, because custom participants may accept every epoch that fits into a gid.
            _log.error(
                "ALARM: the restored cluster starts above epoch %d, but Outlast's own participants reject epochs above "
                "%d with status 400. Restore again with a lower --above-epoch, or use a cluster with another name",
                base,
                EPOCH_USABLE_MAX,
            )
        if silent:
            # Not an error, because a restore must be possible when a participant is lost for good.
            base = offset_by_clock(base, self._clock.wall_ms())
            _log.warning(
                "%s did not report an epoch, so the restore starts above epoch %d, which is estimated from the "
                "generation and the wall clock (`outlast help BACKUP`)",
                ", ".join(silent),
                base,
            )
        return base

    async def _parts(self, request: web.Request) -> AsyncIterator[bytes]:
        """The body, decompressed if need be."""
        encoding, left = content_encoding(request.headers), self._limits.max_restore_bytes
        if encoding is None:
            async for part in self._received(request):
                yield part
            return
        decompressor = Decompressor(encoding)
        try:
            async for compressed in self._received(request):
                async for part in decompressor.feed(compressed):
                    left -= len(part)
                    if left < 0:
                        raise TooLarge("the decompressed backup is too large (max_restore_bytes); nothing was done")
                    yield part
            decompressor.end()
        except DamagedBody as error:
            raise BadRequest(f"{error}; nothing was done") from error

    async def _received(self, request: web.Request) -> AsyncIterator[bytes]:
        stall_s, left = self._config.timing.copy_stall_s, self._limits.max_restore_bytes
        while not request.content.at_eof():
            try:
                async with asyncio.timeout(stall_s):
                    part = await request.content.read(_READ_BYTES)
            except TimeoutError as error:
                raise SlowBody(f"no backup data arrived for {stall_s:g} s (copy_stall_s); nothing was done") from error
            except ConnectionError as error:
                raise BadRequest("the connection closed before the backup was complete; nothing was done") from error
            left -= len(part)
            if left < 0:
                raise TooLarge("the backup is too large (max_restore_bytes); nothing was done")
            yield part

    def _check(self, header: CopyHeader) -> None:
        if header.cluster != self._ledger.cluster:
            raise Unprocessable(
                f"this is a backup of cluster {header.cluster}, but this cluster is {self._ledger.cluster}: "
                "gids begin with the cluster name, so the names must match; nothing was done",
                code="other_cluster",
            )
        if header.generation >= self._config.generation:
            raise Conflict(
                f"the backup is from generation {header.generation}, and this cluster is at generation "
                f"{self._config.generation}: set generation = {header.generation + 1} in the TOML file of every node, "
                "with empty data directories, so that no old node can rejoin. If an earlier restore has used that "
                "generation, choose the next unused one; nothing was done (`outlast help BACKUP`)",
                code="same_generation",
            )
        self._requests.require_restorable(header.level)

    def _discard(self, restore: str) -> None:
        """Tell the nodes to drop the staged pieces. If this fails, the next leader's first entry drops them."""
        entry = CopyInstalled(restore=restore, pieces=0, digest=b"", epoch_base=0)
        task = asyncio.ensure_future(self._requests.log(entry, 200))
        self._discarding.add(task)
        task.add_done_callback(self._discarded)

    def _discarded(self, task: asyncio.Future[Applied]) -> None:
        self._discarding.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.info("an unfinished restore will be discarded later: %s", error)


def _checked[T](step: Callable[..., T], *arguments: bytes) -> T:
    try:
        return step(*arguments)
    except CopyBroken as error:
        raise Unprocessable(f"{error}; nothing was done", code="broken_copy") from error


async def _staged(piece: asyncio.Future[Applied]) -> None:
    try:
        applied = await piece
    except OutcomeUnknown as error:
        raise NotRestored(
            "the log did not commit a piece of the backup in time; nothing was done, so run the restore again"
        ) from error
    if applied.verdict is Verdict.MALFORMED:
        raise Unprocessable(f"the backup cannot be used: {applied.detail}; nothing was done", code="broken_copy")
    if applied.verdict is not Verdict.APPLIED:
        raise NotRestored(f"the backup was rejected: {applied.detail or applied.verdict.value}; nothing was done")
