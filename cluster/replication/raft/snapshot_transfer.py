"""Sends a snapshot to a follower that needs entries which the leader's log no longer holds.

    leader    -> follower   snapshot_piece  (index, entry_term, size, offset, data)
    follower  -> leader     snapshot_got    (index, offset, done)

One piece is in flight at a time. The follower answers with the offset that it wants next, so an interrupted transfer
resumes where it stopped, and a transfer that is new to the follower starts at 0. The complete file is verified, synced
and renamed. The state is then decoded on a thread and installed, and the log is replaced by the snapshot's last entry.
Only when that is durable does the follower report `done` (`holdback.py`), which the leader treats as an
acknowledgement.

The leader resends a piece that stays unanswered. It stops when it is deposed or the follower disconnects. A follower
discards a partial snapshot when another leader starts sending one.

The leader verifies the snapshot whenever a transfer starts at 0, which includes the retry after a follower has
rejected a file. The leader sets a damaged snapshot aside, and writes a new one from the state in its memory. It
also writes a new one if the newest file ends before the log begins, which means that a later snapshot is missing.

`send` may lose messages. File I/O runs on an executor's thread, and its results return to the event loop.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from ..clock import Clock
from ..log import NeedsNewer
from ..network.messages import Message
from ..storage.disk import NO_ROOM, File
from .snapshot import Snapshot, SnapshotBroken, Snapshots

_log = logging.getLogger(__name__)


class SnapshotTransferCallbacks(Protocol):
    """The operations that a `CatchUp` needs from its node."""

    def decode(self, pieces: Iterable[bytes]) -> Callable[[], object]:
        """Decode a snapshot on any thread, and return a function that installs the decoded state."""
        ...

    def install(self, snapshot: Snapshot, put: Callable[[], object]) -> object:
        """Replace this node's state by the snapshot's, unless that is older. Returns the former state."""
        ...

    def caught_up(self, peer: str, index: int) -> None:
        """Record that this follower has installed a snapshot that ends at `index`."""
        ...

    def first_index(self) -> int:
        """The index at which this node's log begins."""
        ...

    def snapshot_lost(self) -> None:
        """Write a new snapshot, because the newest one is damaged or missing."""
        ...

    def failed(self, error: BaseException) -> None:
        """Stop the node because of `error`."""
        ...


@dataclass(slots=True, kw_only=True, eq=False)
class _Sending:
    """A transfer to one follower. `file` is None until a snapshot has been verified."""

    snapshot: Snapshot | None = None
    file: File | None = None
    offset: int = 0
    since_s: float = 0.0
    busy: bool = True
    """Whether a thread is working on this transfer."""
    repeated: bool = False
    """The last piece was sent again: the follower may want another, even an earlier one."""


@dataclass(slots=True, kw_only=True, eq=False)
class _Incoming:
    """A transfer from one leader in one term."""

    source: tuple[str, int, int]
    """The leader, its term, and the snapshot's last entry."""
    file: File | None = None
    offset: int = 0
    busy: bool = False
    since_s: float = field(default=0.0)


class CatchUp:
    """Sends and receives snapshots for one node. Call all methods on the event loop's thread."""

    def __init__(
        self,
        *,
        snapshots: Snapshots,
        owner: SnapshotTransferCallbacks,
        send: Callable[[str, Message], object],
        clock: Clock,
        piece_bytes: int,
        repeat_s: float,
    ) -> None:
        self._snapshots = snapshots
        self._owner = owner
        self._send = send
        self._clock = clock
        self._piece_bytes = piece_bytes
        self._repeat_s = repeat_s
        self._sending: dict[str, _Sending] = {}
        self._incoming: _Incoming | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._over = False

    # The leader's side.

    def needed(self, peer: str, term: int) -> None:
        """Start sending a snapshot to this follower, or resend the last piece if its answer is overdue."""
        sending = self._sending.get(peer)
        if sending is None:
            sending = self._sending[peer] = _Sending(since_s=self._clock.monotonic_s())
            self._spawn(self._begin(peer, term, sending))
        elif not sending.busy and self._clock.monotonic_s() - sending.since_s > self._repeat_s:
            sending.repeated = True
            self._say_piece(peer, term, sending)

    def got(self, peer: str, term: int, message: Message) -> None:
        """Handle the answer of a follower."""
        sending = self._sending.get(peer)
        if sending is None or sending.snapshot is None or sending.snapshot.index != message["index"]:
            return
        if message["done"]:
            self.forget(peer)
            self._owner.caught_up(peer, message["index"])
            return
        # A duplicated or late answer must not start a second stream of pieces beside the first.
        goes_on = message["offset"] > sending.offset or (sending.repeated and message["offset"] != sending.offset)
        if goes_on and not sending.busy and message["offset"] < sending.snapshot.size:
            sending.repeated = False
            sending.offset = message["offset"]
            self._say_piece(peer, term, sending)

    def sent_to(self, peer: str) -> int | None:
        """The last entry of the snapshot that is being sent to this follower; None: none is being sent."""
        sending = self._sending.get(peer)
        return None if sending is None or sending.snapshot is None else sending.snapshot.index

    def forget(self, peer: str) -> None:
        """Stop sending to this follower."""
        sending = self._sending.pop(peer, None)
        if sending is not None and sending.file is not None and not sending.busy:
            sending.file.close()

    def lead_no_more(self) -> None:
        """This node does not lead: stop sending snapshots."""
        for peer in list(self._sending):
            self.forget(peer)

    async def _begin(self, peer: str, term: int, sending: _Sending) -> None:
        """Send the first piece of the newest snapshot. If that snapshot is unusable, `needed` tries again later."""
        try:
            found = await _on_thread(partial(self._snapshots.open_newest, self._owner.first_index()))
        except SnapshotBroken as error:
            _log.error("writing a new snapshot, because %s needs one and %s", peer, error)
            sending.busy, sending.since_s = False, self._clock.monotonic_s()
            self._owner.snapshot_lost()
            return
        _log.info("sending %s the snapshot at entry %d (%d bytes)", peer, found[0].index, found[0].size)
        sending.snapshot, sending.file = found
        await self._say(peer, term, sending, verified=True)

    def _say_piece(self, peer: str, term: int, sending: _Sending) -> None:
        sending.busy = True
        self._spawn((self._begin if sending.file is None else self._say)(peer, term, sending))

    async def _say(self, peer: str, term: int, sending: _Sending, *, verified: bool = False) -> None:
        """Send the wanted piece, or start over if the file has been damaged since it was opened."""
        snapshot, file, offset = sending.snapshot, sending.file, sending.offset
        assert snapshot is not None
        assert file is not None

        def read() -> bytes:
            data = file.read(offset, self._piece_bytes)
            # A follower that has rejected the whole file asks for the first piece again.
            if not data or (offset == 0 and not verified):
                self._snapshots.verify(snapshot.index, file)
            return data

        try:
            data = await _on_thread(read)
        except SnapshotBroken as error:
            _log.error("stopped sending %s a snapshot: %s", peer, error)
            file.close()
            sending.snapshot, sending.file, sending.offset = None, None, 0
            await self._begin(peer, term, sending)
            return
        sending.busy = False
        if self._sending.get(peer) is not sending or self._over:
            file.close()
            return
        sending.since_s = self._clock.monotonic_s()
        self._send(
            peer,
            {
                "type": "snapshot_piece",
                "term": term,
                "index": snapshot.index,
                "entry_term": snapshot.term,
                "size": snapshot.size,
                "offset": offset,
                "data": data,
            },
        )

    # The follower's side.

    def piece(self, peer: str, message: Message) -> None:
        """Handle a piece from the leader of this node's term."""
        source = (peer, message["term"], message["index"])
        incoming = self._incoming
        if incoming is None or incoming.source != source:
            if incoming is not None and incoming.busy:
                return  # the leader will resend the piece
            self._drop_incoming()
            incoming = self._incoming = _Incoming(source=source)
        if incoming.busy:
            return
        if message["offset"] != incoming.offset:
            self._say_got(incoming)
            return
        incoming.busy = True
        self._spawn(self._take(incoming, message))

    async def _take(self, incoming: _Incoming, message: Message) -> None:
        try:
            if incoming.file is None:
                incoming.file = await _on_thread(self._snapshots.begin_incoming)
            file, data = incoming.file, message["data"]
            await _on_thread(lambda: file.write(incoming.offset, data))
            incoming.offset += len(data)
            if incoming.offset >= message["size"]:
                await self._finish(incoming, file)
                return
        except SnapshotBroken as error:
            _log.error("a snapshot from %s cannot be used: %s", incoming.source[0], error)
            incoming.busy = False
            self._drop_incoming()
            return
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            _log.error("no disk space for a snapshot from %s: %s", incoming.source[0], error)
            incoming.busy = False
            self._drop_incoming()
            return
        incoming.busy = False
        self._say_got(incoming)

    async def _finish(self, incoming: _Incoming, file: File) -> None:
        def kept() -> tuple[Snapshot, Callable[[], object]]:
            snapshot = self._snapshots.finish_incoming(file)
            try:
                return snapshot, self._owner.decode(self._snapshots.read(snapshot.index)[1])
            except NeedsNewer, OSError:
                raise
            except Exception as error:
                # Stopping would not help, because the node would receive the same snapshot again. If it keeps running,
                # it can at least vote.
                self._snapshots.drop(snapshot.index)
                raise SnapshotBroken(f"its state cannot be decoded: {error}") from error

        snapshot, put = await _on_thread(kept)
        incoming.busy = False
        self._drop_incoming()
        if self._over:
            return
        replaced = [self._owner.install(snapshot, put)]
        peer, _term, index = incoming.source
        self._send(peer, {"type": "snapshot_got", "index": index, "offset": snapshot.size, "done": True})
        # Freeing a million rows takes too long for the event loop.
        await _on_thread(replaced.clear)

    def _say_got(self, incoming: _Incoming) -> None:
        peer, _term, index = incoming.source
        self._send(peer, {"type": "snapshot_got", "index": index, "offset": incoming.offset, "done": False})

    def _drop_incoming(self) -> None:
        incoming, self._incoming = self._incoming, None
        if incoming is not None and incoming.file is not None:
            incoming.file.close()

    # Both sides.

    async def stop(self) -> None:
        """Wait for running file operations, and start no new ones."""
        self._over = True
        if self._tasks:
            await asyncio.wait(set(self._tasks))
        self.lead_no_more()
        self._drop_incoming()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        if self._over:
            work.close()
            return
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._done)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = task.exception()
        if error is not None and not self._over:
            self._owner.failed(error)


async def _on_thread(work: Callable[[], Any]) -> Any:
    return await asyncio.get_running_loop().run_in_executor(None, work)
