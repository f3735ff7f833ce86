"""A simulated database server that slows down under load: statements take time, and concurrency is limited.

It runs on a different machine than its participant, and can stall, crash or be slow independently. Like a real server,
it completes a statement even if the client has stopped waiting. Prepared transactions survive a crash; other
transactions and their locks end with their connection.
"""

import asyncio
import random
from collections.abc import Callable, Collection, Mapping
from typing import Any

from outlast.cluster.lab.virtual.machines import LIFE, Machine
from outlast.coordinator.protocol.messages import Gid
from outlast.participants.manager import BranchId
from outlast.participants.prepared import PreparedSettings
from outlast.participants.rules.branch import FORGOTTEN_REASON, BranchRecord, Horizon, State, may_prepare
from tests.simulation.bank import Store

AT_ONCE = 2
"""Statements at work; the next ones wait."""
LOCK_WITHIN_S = PreparedSettings().lock_within_s
KEY_TAKEN = "the key is taken"


class Lost(Exception):
    """The connection broke, or no answer came in time: what was asked for may be done, or may be done yet."""


class Refused(Exception):
    """A statement has failed. The text says why."""


class Session:
    """One connection, as its client sees it: one statement after the other."""

    def __init__(self, server: Server, within_s: float) -> None:
        self.server = server
        self.client = LIFE.get()
        self.closed = False
        self.account: str | None = None
        """Whose lock the open transaction has."""
        self.branch: BranchId | None = None
        """Which it works on, or did last."""
        self.killed = False
        self._within_s = within_s
        self._answer: asyncio.Future[Any] | None = None
        self._work: asyncio.Task[None] | None = None

    async def run[Result](
        self, does: Callable[[], Result], *, cost: float = 1.0, takes: Callable[[], bool] | None = None
    ) -> Result:
        """What `does` returns. It is done when `takes` has been true, in time. Raises `Lost`, `Refused`."""
        life = self.server.machine.life
        if self.closed or life is None:
            self.close()
            raise Lost("the connection is closed")
        loop = asyncio.get_running_loop()
        self._answer = answer = loop.create_future()
        self._work = loop.create_task(self.server.serve(self, answer, does, cost, takes), context=life.context)
        try:
            async with asyncio.timeout(self._within_s):
                return await answer  # type: ignore[no-any-return]
        except TimeoutError:
            raise Lost(f"no answer within {self._within_s:g} s") from None
        finally:
            if not answer.done() or answer.cancelled():
                self.close()

    def close(self) -> None:
        """The server finds out, unless it is busy with it or stands still: then later."""
        if not self.closed:
            self.closed = True
            self.server.hears_of_end(self)

    async def quit(self) -> None:
        """As `close`, politely."""
        self.close()

    def lose(self) -> None:
        """There is no server any more."""
        self.closed = True
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(Lost("the server is gone"))


class Server:
    """A statement takes about `statement_s`; `store` is the server's disk."""

    def __init__(
        self,
        name: str,
        machine: Machine,
        store: Store,
        rng: random.Random,
        changed: Callable[[Server], None],
        *,
        statement_s: float,
    ) -> None:
        self.name = name
        """The name of its participant, for whom it keeps `tables`."""
        self.machine = machine
        self.store = store
        self.tables = store.disk
        self.slowness = 1.0
        self._rng = rng
        self._changed = changed
        self._statement_s = statement_s
        self._begin()

    def _begin(self) -> None:
        self._room = asyncio.Semaphore(AT_ONCE)
        self._unlocked = asyncio.Event()
        self._working: dict[str, Session] = {}
        """By account: who has changed it, and is not prepared."""
        self._sessions: dict[Session, bool] = {}
        """And whether it is busy."""

    @property
    def is_well(self) -> bool:
        return self.machine.life is not None and not self.machine.paused and self.slowness == 1.0

    def start(self) -> None:
        self._begin()
        self.machine.begin()

    def end(self) -> None:
        """Call it when its machine has ended."""
        for session in list(self._sessions):
            session.lose()

    def forget_dead(self) -> None:
        """Forgets the sessions of clients that are no more."""
        for session in list(self._sessions):
            if session.client is not None and not session.client.alive:
                session.close()

    async def connect(self, within_s: float, statement_within_s: float) -> Session:
        """Raises `Lost`."""
        session = Session(self, within_s)
        self._sessions[session] = False
        await session.run(lambda: None, cost=0.1)
        session._within_s = statement_within_s
        return session

    async def serve(
        self,
        session: Session,
        answer: asyncio.Future[Any],
        does: Callable[[], Any],
        cost: float,
        takes: Callable[[], bool] | None,
    ) -> None:
        """In the life of this machine."""
        self._sessions[session] = True
        try:
            if takes is not None:
                await self._taken(takes)
            async with self._room:
                took_s = self._rng.uniform(0.5, 1.5) * cost * self._statement_s * self.slowness
                await asyncio.sleep(took_s / 2)
                if session.killed:
                    raise Refused("killed")
                result = does()
                await asyncio.sleep(took_s / 2)
        except Refused as error:
            if not answer.done():
                answer.set_exception(error)
        else:
            if not answer.done():
                answer.set_result(result)
        self._sessions[session] = False
        if session.closed:
            self._drop(session)

    async def _taken(self, takes: Callable[[], bool]) -> None:
        """Raises `Refused`."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + LOCK_WITHIN_S
        while not takes():
            self._unlocked.clear()
            try:
                async with asyncio.timeout_at(until_s):
                    await self._unlocked.wait()
            except TimeoutError:
                raise Refused("locked") from None

    def hears_of_end(self, session: Session) -> None:
        """Hears that a connection has ended."""
        life = self.machine.life
        if life is not None and not self._sessions.get(session, True):
            self.machine.loop.call_soon(self._drop, session, context=life.context)

    def _drop(self, session: Session) -> None:
        if self._sessions.pop(session, None) is not None:
            self.roll_back_work(session)

    # What statements do, each at once and durably.

    def takes(self, account: str, session: Session) -> bool:
        """The lock of an account, if it is free."""
        if account in self.tables["locks"] or self._working.get(account, session) is not session:
            return False
        self._working[account] = session
        session.account = account
        return True

    def roll_back_work(self, session: Session) -> None:
        if session.account is not None:
            if self._working.get(session.account) is session:
                del self._working[session.account]
            session.account = None
            self._unlocked.set()

    def prepare(self, session: Session, key: BranchId, amount: int) -> None:
        """With its marker, which meets any row of this key."""
        if session.account is None:
            raise Refused("rolled back")
        if key in self.tables["branches"]:
            raise Refused(KEY_TAKEN)
        if not may_prepare(BranchRecord(), key.gid, self.tables["horizons"].get(_gid(key).cluster, Horizon())):
            raise Refused(FORGOTTEN_REASON)
        tables = self.tables
        tables["branches"][key] = BranchRecord(state=State.PREPARED)
        tables["locks"][session.account] = key
        tables["redo"][key] = (session.account, amount)
        tables["since"][key] = self.machine.loop.now_s
        del self._working[session.account]
        session.account = None
        self._changed(self)

    def finish(self, key: BranchId, *, commit: bool) -> bool:
        """A prepared branch; False: there is none of this name."""
        tables = self.tables
        if key not in tables["since"]:
            return False
        account, amount = tables["redo"].pop(key)
        del tables["since"][key], tables["locks"][account]
        if commit:
            tables["balances"][account] += amount
            tables["marks"][key] = amount
            tables["branches"][key] = BranchRecord(state=State.COMMITTED)
        else:
            del tables["branches"][key]
        self._unlocked.set()
        self._changed(self)
        return True

    def is_held(self, key: BranchId) -> bool:
        """Whether a transaction that has not ended has inserted the row."""
        return key in self.tables["since"]

    def store_tombstones(self, key: BranchId, record: BranchRecord) -> BranchRecord:
        """A tombstone, over nothing or a read-only row. What the row says now."""
        found = self.tables["branches"].get(key)
        if found is None or found.state is State.READ_ONLY:
            self.tables["branches"][key] = found = record
        return found  # type: ignore[no-any-return]

    def fence(self, keys: Collection[BranchId]) -> None:
        """Whoever may still prepare one of these branches does not."""
        for session in self._sessions:
            if session.branch in keys and self._sessions[session]:
                session.killed = True

    def kill(self, session: Session) -> None:
        """It ends, whatever it does."""
        session.killed = True
        self._drop(session)

    def load(self) -> tuple[dict[str, Horizon], dict[str, int]]:
        """The horizons, and the highest number of each cluster."""
        highest: dict[str, int] = {}
        for gid in map(_gid, self.tables["branches"]):
            highest[gid.cluster] = max(gid.number, highest.get(gid.cluster, 0))
        return dict(self.tables["horizons"]), highest

    def save(self, horizons: Mapping[str, Horizon]) -> None:
        """What is stored only rises."""
        saved = self.tables["horizons"]
        for cluster, told in horizons.items():
            known = saved.get(cluster, Horizon())
            saved[cluster] = Horizon(epoch=max(known.epoch, told.epoch), floor=max(known.floor, told.floor))
        self._changed(self)

    def prune(self, cluster: str, above: int, below: int, at_most: int) -> int:
        """Rows of these numbers, oldest first."""
        rows = self.tables["branches"]
        ended = [
            (gid.number, key)
            for gid, key in zip(map(_gid, rows), rows, strict=True)
            if gid.cluster == cluster and above <= gid.number < below and rows[key].state is not State.PREPARED
        ]
        for _, key in sorted(ended)[:at_most]:
            del rows[key]
        return min(len(ended), at_most)


def _gid(key: BranchId) -> Gid:
    gid = Gid.parse(key.gid)
    assert gid is not None
    return gid
