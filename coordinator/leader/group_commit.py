"""Group commit: batches the entries that the leader proposes into as few log commands as possible.

    propose --> queue --> one command --> the log --> each entry's result, to its proposer

On every node, the fixed cost of a command equals the cost of many entries. So a command carries all entries that arrive
at about the same time, and waits on a timer only when more are expected:

- While a command is being replicated, new entries queue up and form the next command.
- A command waits for a few iterations of the event loop, as long as each iteration adds entries.
- If the command is still much smaller than the previous one, it waits a little longer, for a fraction of the previous
  command's latency. Clients that were answered by one command come back together, as do the votes that it requested.
  Without the wait, the first of them would be sent alone, and all others would have to wait for that command. There is
  no such wait with up to three entries at a time, or when the log is fast.
- An entry that no request waits for (`Ended`) joins the next command, or is sent alone after a while. It never delays
  other entries.

**If more entries are queued than fit into one command**, work in progress has priority over new work. Entries that
decide or end a transaction go first, because other transactions wait for its locks; entries that begin one go last.
Each group keeps its order, because the ledger begins transactions in gid order. A proposal whose client has
disconnected is dropped, because nobody would use its work.

**Sources that can produce thousands of entries at once add them in batches** (`when_room`). These sources are expired
deadlines and answers to saga steps. The next batch is admitted when few entries are queued, and the sources take turns.
Any other entry therefore goes out with one of the next two commands, and the log sets the pace.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from outlast.cluster.replication.clock import Clock
from outlast.cluster.replication.log import NotProposed, ProposalUnknown, ReplicatedLog

from ..errors import NotLeader, OutcomeUnknown
from ..ledger.commands import encode_command
from ..ledger.verdicts import Applied
from ..protocol.entries import Begun, Entry, Header, Opened

_log = logging.getLogger(__name__)

COMMANDS_UNDER_WAY: Final = 1
"""The most commands in flight at once.

The log sends a follower new commands only after the follower has acknowledged the earlier ones. A second command would
hardly arrive sooner than as part of the next one, and would cost every node as much as the first.
"""

TURNS_FOR_COMPANY: Final = 5
"""The most event loop iterations that a command waits for further entries, as long as each iteration adds some.

The command thus includes whatever has reached the node meanwhile. If nothing has, it leaves after one idle iteration.
"""

MAX_ENTRIES: Final = 1_000
"""The most entries in one command.

A node sends no heartbeats while it applies a command. After an outage, thousands of transactions are decided at once,
and that must not cost the leader its leadership.
"""

ROOM: Final = 200
"""`when_room` admits another batch while fewer entries than this are queued.

A lower value would shorten the wait of other entries, but would underuse a slow log.
"""

FEW: Final = 3
"""A command is small, and waits for more entries, if the previous one had more than this many times as many."""

REST_WITHIN: Final = 4
"""A small command waits for the previous command's latency divided by this.

The wait is rounded down to whole milliseconds, the resolution of event loops, so with a fast log there is no wait.
"""

REST_WITHIN_MS: Final = 2
"""The longest that a small command waits."""

ENDED_WAITS_S: Final = 0.05
"""How long an entry that no request waits for may wait for other entries."""


@dataclass(slots=True, eq=False)
class QueuedEntry:
    """A queued entry, and the future for its result. Without a future, the proposer sees the result in the state.

    size: the approximate encoded size in bytes.
    """

    entry: Entry
    size: int
    future: asyncio.Future[Applied] | None = None


class GroupCommit:
    """Batches and proposes this node's entries while it is the leader. Use it only on the event loop's thread."""

    def __init__(
        self,
        *,
        log: ReplicatedLog,
        clock: Clock,
        now_ms: Callable[[], int],
        max_command_bytes: int,
        on_command: Callable[[int], None],
        on_unanswered: Callable[[list[QueuedEntry], bool], None],
    ) -> None:
        """Create a closed group commit; `open` starts accepting entries.

        now_ms: returns the timestamp for a command that is proposed now.
        on_command: is called with the number of entries in each command.
        on_unanswered: is called with the entries of the current leadership that were dropped, or whose command failed
            or may have failed, and with whether they are certainly not in the log.
        """
        self._log = log
        self._clock = clock
        self._now_ms = now_ms
        self._max_command_bytes = max_command_bytes
        self._on_command = on_command
        self._on_unanswered = on_unanswered
        self._epoch: int | None = None
        self._leaderships = 0
        """How often this node has become leader. Used to ignore the results of proposals from earlier leaderships."""
        self._waiting: deque[QueuedEntry] = deque()
        """Entries that continue transactions, and any others that belong to neither of the next two queues."""
        self._beginning: deque[QueuedEntry] = deque()
        """Entries that begin transactions."""
        self._lazy: deque[QueuedEntry] = deque()
        """Entries that no request waits for."""
        self._pieces: deque[Callable[[], None]] = deque()
        """Callbacks from `when_room` that are waiting to add their entries."""
        self._letting_in = False
        """Whether the next of those callbacks will be considered in the next loop iteration."""
        self._lazy_timer: asyncio.TimerHandle | None = None
        self._rest_timer: asyncio.TimerHandle | None = None
        """Runs while a small command waits for more."""
        self._scheduled = False
        self._under_way = 0
        self._last_count = 0
        """How many awaited entries were in the last command that had any."""
        self._last_took_s = 0.0
        """How long the last finished command took."""

    def __len__(self) -> int:
        """How many entries wait."""
        return self._awaited() + len(self._lazy)

    def _awaited(self) -> int:
        """The number of queued entries that a request waits for."""
        return len(self._waiting) + len(self._beginning)

    def open(self, epoch: int) -> None:
        """Start accepting entries, which are proposed under `epoch`, because this node has become leader."""
        self._epoch = epoch
        self._leaderships += 1
        self._under_way = self._last_count = 0

    def close(self) -> None:
        """Stop accepting entries, because leadership is lost. Queued entries fail with `NotLeader`."""
        self._epoch = None
        for timer in (self._lazy_timer, self._rest_timer):
            if timer is not None:
                timer.cancel()
        if self._rest_timer is not None:
            self._scheduled = False
        self._lazy_timer = self._rest_timer = None
        self._pieces.clear()
        for queue in (self._waiting, self._beginning, self._lazy):
            while queue:
                _fail(queue.popleft(), NotLeader("this node lost its leadership; nothing was logged"))

    # -------------------------------------------------------------------------------------------- entries

    def propose(self, entry: Entry, size: int) -> asyncio.Future[Applied]:
        """Log `entry`, and return a future for its result.

        If leadership was just lost, the future fails at once with `NotLeader`. Otherwise the entry would stay queued
        until this node leads again, and be proposed under the wrong epoch.
        """
        future: asyncio.Future[Applied] = asyncio.get_running_loop().create_future()
        self._add(QueuedEntry(entry, size, future))
        return future

    def propose_unawaited(self, entry: Entry, size: int) -> None:
        """Log `entry` without a future. The proposer sees the result in the state."""
        self._add(QueuedEntry(entry, size))

    def propose_some_time(self, entry: Entry, size: int) -> None:
        """Log `entry` without a future and without urgency, because no request waits for it."""
        if self._epoch is None:
            return
        self._lazy.append(QueuedEntry(entry, size))
        if self._lazy_timer is None:
            self._lazy_timer = asyncio.get_running_loop().call_later(ENDED_WAITS_S, self.hurry)

    def hurry(self) -> None:
        """Send the entries from `propose_some_time` with the next command: they are due, or a request now waits."""
        if self._lazy_timer is not None:
            self._lazy_timer.cancel()
            self._lazy_timer = None
        if self._lazy:
            self._schedule()

    def when_room(self, work: Callable[[], None]) -> None:
        """Call `work`, which adds a batch of entries, once few are queued. It is dropped if leadership is lost."""
        self._pieces.append(work)
        if not self._letting_in:
            self._let_in()

    async def room(self) -> None:
        """Wait until the caller may add a batch of entries. Never returns if leadership is lost."""
        if self._pieces or self._awaited() >= ROOM:
            turn = asyncio.Event()
            self.when_room(turn.set)
            await turn.wait()

    def _let_in(self, room: float = ROOM) -> None:
        """Admit one batch per loop iteration, so that its entries are counted before the next batch is admitted."""
        self._letting_in = bool(self._pieces) and self._awaited() < room
        if self._letting_in:
            try:
                self._pieces.popleft()()
            finally:
                asyncio.get_running_loop().call_soon(self._let_in)

    def _add(self, wanted: QueuedEntry) -> None:
        if self._epoch is None:
            _fail(wanted, NotLeader("this node has lost its leadership; nothing was logged"))
            return
        (self._beginning if isinstance(wanted.entry, Begun | Opened) else self._waiting).append(wanted)
        if self._rest_timer is not None and not self._are_few():
            self._rest_timer.cancel()
            self._rest_timer, self._scheduled = None, False
        self._schedule()

    # -------------------------------------------------------------------------------------------- commands

    def _schedule(self) -> None:
        if not self._scheduled and self._under_way < COMMANDS_UNDER_WAY:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._leave_or_wait, 0, TURNS_FOR_COMPANY)

    def _leave_or_wait(self, before: int, turns: int) -> None:
        """Send the command, unless the queue has grown beyond `before` and `turns` remain, or the command is small."""
        waiting, loop = self._awaited(), asyncio.get_running_loop()
        if turns and waiting > before:
            loop.call_soon(self._leave_or_wait, waiting, turns - 1)
            return
        within_ms = min(int(self._last_took_s * 1000 / REST_WITHIN), REST_WITHIN_MS)
        if within_ms and waiting and self._are_few():
            self._rest_timer = loop.call_later(within_ms / 1000, self._leave)
        else:
            self._leave()

    def _are_few(self) -> bool:
        return FEW * self._awaited() < self._last_count

    def _leave(self) -> None:
        """Propose the queued entries, and admit a batch that was waiting for room."""
        self._rest_timer, self._scheduled = None, False
        if self._epoch is None:
            return
        self._propose_some(self._epoch)
        if not self._letting_in:
            self._let_in(inf)  # at least one batch per command, however long the queue is

    def _propose_some(self, epoch: int) -> None:
        """Propose everything that waits as one command, up to the limits of its size."""
        awaited = self._awaited()
        left, given_up = self._taken()
        if given_up:
            self._on_unanswered(given_up, True)
        if not left:
            return
        self._last_count = awaited - self._awaited() - len(given_up) or self._last_count
        header = Header(epoch=epoch, at=self._now_ms())
        command = _encoded(header, left)
        if command is None:
            self._schedule()
            return
        self._under_way += 1
        self._on_command(len(left))
        leadership, left_s = self._leaderships, self._clock.monotonic_s()
        future = self._log.propose(command)
        future.add_done_callback(lambda done: self._arrived(left, leadership, left_s, done))
        if self._awaited():
            self._schedule()

    def _taken(self) -> tuple[list[QueuedEntry], list[QueuedEntry]]:
        """Dequeue the entries of the next command, and those to drop because their clients have disconnected."""
        left: list[QueuedEntry] = []
        given_up: list[QueuedEntry] = []
        size = 0
        for queue in (self._waiting, self._lazy, self._beginning):
            # One entry always goes, however large: the limits keep it well below what the log accepts.
            while queue and (not left or (len(left) < MAX_ENTRIES and size + queue[0].size <= self._max_command_bytes)):
                wanted = queue.popleft()
                if wanted.future is not None and wanted.future.cancelled():
                    given_up.append(wanted)
                    continue
                size += wanted.size
                left.append(wanted)
        return left, given_up

    def _arrived(self, left: list[QueuedEntry], leadership: int, left_s: float, done: asyncio.Future[object]) -> None:
        present = leadership == self._leaderships and self._epoch is not None
        if present:
            self._under_way -= 1
            self._last_took_s = self._clock.monotonic_s() - left_s
        if self._awaited() or (self._lazy and self._lazy_timer is None):
            self._schedule()
        error = None if done.cancelled() else done.exception()
        results = done.result() if error is None and not done.cancelled() else None
        if isinstance(results, list) and len(results) == len(left):
            for wanted, result in zip(left, results, strict=True):
                if wanted.future is not None and not wanted.future.done():
                    wanted.future.set_result(result)
            return
        self._came_to_nothing(left, error, present=present)

    def _came_to_nothing(self, left: list[QueuedEntry], error: BaseException | None, *, present: bool) -> None:
        definite = isinstance(error, NotProposed)
        if error is not None and not isinstance(error, NotProposed | ProposalUnknown):
            _log.error("a log proposal failed with an unexpected exception", exc_info=error)
        for wanted in left:
            _fail(
                wanted,
                NotLeader("the log did not accept the entry; nothing was done")
                if definite
                else OutcomeUnknown("the log did not confirm the entry in time; the request may have taken effect"),
            )
        if present:
            self._on_unanswered(left, definite)


def _encoded(header: Header, left: list[QueuedEntry]) -> bytes | None:
    """Encode the command. An entry that cannot be encoded is removed from `left`: it must not stop all others."""
    try:
        return encode_command(header, [wanted.entry for wanted in left])
    except Exception:  # noqa: BLE001 - any error must come from one of the entries
        for wanted in tuple(left):
            try:
                encode_command(header, [wanted.entry])
            except Exception as error:  # noqa: BLE001 - as above
                _log.critical(
                    "unhandled exception while encoding %s; the entry cannot be logged",
                    type(wanted.entry).__name__,
                    exc_info=error,
                )
                left.remove(wanted)
                _fail(wanted, error)
        return encode_command(header, [wanted.entry for wanted in left]) if left else None


def _fail(wanted: QueuedEntry, error: Exception) -> None:
    """Report an error, unless the proposer has just gone, as when the node stops."""
    if wanted.future is not None and not wanted.future.done():
        wanted.future.set_exception(error)
        wanted.future.exception()  # otherwise asyncio would log it as never retrieved
