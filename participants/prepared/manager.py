"""The resource manager for a database with prepared transactions: the two-phase commit logic of PostgreSQL and MariaDB.

Saga steps need none of this, and are handled by `step_manager`.

A branch is one database transaction, whose name is derived from the gid and the branch's name. Once the transaction is
prepared, it survives kill -9, and the rows that it has changed stay locked. But the database does *not* record its
outcome. A name that is no longer listed may have been committed, rolled back, or never prepared. Worse, it may be
prepared a moment later, by a connection whose client has died. Two small tables in the same database resolve this:

    outlast_branches   primary key (cluster, number, branch): at most one row per branch
      a marker         state committed; inserted by the branch's own transaction as its last change, so it is visible
                       exactly when the branch is committed
      a tombstone      state aborted; inserted outside of the branch's transaction. A delayed prepare conflicts with
                       the key and fails. While an abandoned transaction (its client is gone) holds the key, no
                       tombstone can be inserted, and no abort is acknowledged
      a read-only row  state read_only; avoids running the work again
    outlast_horizons   for each cluster, the highest epoch and floor seen in its messages (see `rules.branch`)

So a lookup, which reads the list of prepared transactions first and the row second, gives a definite answer. A row
holds the branch's state, and a listed name is prepared. If there is neither, the branch is unknown, and becomes aborted
when a tombstone fences it. The row of a prepared branch is not visible yet, so a vote that is repeated after a restart
lacks its result.

An abort of an uncached branch skips the lookup. Usually that branch has never reached the database, and when a database
falls behind, most of its messages are such aborts, so they must be very cheap. The tombstone is inserted immediately,
without waiting for any lock, in one statement with all other pending tombstones (`Batcher`). The state of the key
reveals as much as a lookup would:

- The key was free. There is no marker, not even an invisible one, and none can be inserted any more. So the branch is
  not prepared, and any work that is still running fails at its marker.
- A row exists. It is returned and determines the answer. A read-only row has become the tombstone.
- The key is held, by a branch that is prepared after all or by an abandoned transaction. Only then does the manager
  look the branch up, roll it back if it is prepared, terminate the connections that work on it (`fence`), and wait for
  the key.

Two kinds of branches are still looked up first: those below the floor, where no tombstone is written, and those that
the last listing showed as prepared. An application that has prepared its branch *without* a marker holds no key. If its
abort arrives before a listing has shown the branch, the abort is acknowledged. The next listing finds the branch, which
is then rolled back because of its tombstone.

These durability rules apply (`rules.branch` gives the reasons). With synchronous standbys, durable includes the
standbys.

- A yes vote needs the database's own prepare, which covers the marker. Nothing else is written for it.
- The acknowledgement of a commit needs the database's own commit, which also makes the marker visible.
- A no vote and the acknowledgement of an abort need the tombstone. Once that is cached, a retried abort costs nothing.
- The answer to a message from a new epoch needs that epoch to be saved. If the horizon's row is locked, a commit or
  abort is carried out but not answered, because in MySQL the lock may belong to that very branch.
- A row may be pruned only if the floor that allows it was saved at least one round (`prune_every_s`) earlier. A round
  is longer than any statement, so no marker insert that began under the older floor can still be running.

States are cached, so a branch that succeeds needs no lookup. Its round trips are the begin, its own statements, the
marker together with the prepare, and the commit.

An operation that makes a TCC reservation is not prepared but committed immediately (see `reservations`). Its branch
counts as prepared until the decision, which runs the confirm or cancel function.

The reserved operation `outlast.enlisted` runs no work: an application has prepared the branch on its own connection,
under the branch's name and including the marker. The vote is yes if the branch is listed, and no otherwise.
"""

import asyncio
import logging
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from outlast.coordinator.protocol.messages import (
    ENLISTED_OP,
    Abort,
    Acked,
    Answer,
    Commit,
    Contradicted,
    Do,
    Gid,
    Halt,
    Pending,
    Prepare,
    Prepared,
    Refused,
    Request,
    Undo,
    Vote,
)
from outlast.coordinator.protocol.record import replace
from outlast.coordinator.reading.json_text import Malformed, json_value

from ..calls.commit_hooks import Collector, CommitHooks, after_decision
from ..manager import Blocker, BranchId, Envelope, InDoubt, Known, KnownSteps, Unavailable
from ..operations import Refuse
from ..rules.branch import BranchRecord, Horizon, State, Transition, Work, below_floor, finish, observe, receive
from ..rules.step import Sagas
from .batcher import Batcher
from .branch_states import StateCache
from .connection import Locked
from .connection_queue import Expired, Rank
from .database import NUMBER_LIMIT, PreparedDatabase, Tombstone
from .outbox import SqlOutbox
from .reservations import Reservations
from .settings import PreparedSettings, time_to_work_s
from .step_manager import Steps

_log = logging.getLogger(__name__)

_ENLISTED: Final = ENLISTED_OP.encode()

NOT_ENLISTED: Final = "not_enlisted"
"""The reason for refusing an enlisted branch that is not prepared."""

_LOOKS: Final = 4
"""The maximum number of lookups for one message, if the branch keeps changing."""

_PRUNE_STEPS: Final = 16
"""The maximum number of deletes per cluster and round."""

_TOMBSTONES_AT_ONCE: Final = 256
"""The maximum number of tombstones in one statement."""

_MOMENT_S: Final = 1.0

_UNHEARD: Final = BranchRecord()

_NOTHING_TOLD: Final = Horizon()

_RANKS: Final[Mapping[type[Request], Rank]] = {Commit: Rank.COMMIT, Abort: Rank.ROLL_BACK, Prepare: Rank.LOOK}
"""The priority of a branch's lookup, by the type of the message that needs it."""

_OF_STEPS: Final = frozenset({Do, Undo, Halt})


class PreparedManager:
    """The resource manager of one PostgreSQL or MariaDB database. `open` raises `Misconfigured` and `Unavailable`.

    Managers on several machines may share a database, and a branch's messages may reach any of them. A single manager
    is faster, because it caches the states that several managers have to look up. Reserving operations with the same
    name must behave the same in all of them, because a manager may confirm or cancel the reservations of the others.
    """

    batch_limit: int = 1
    batches_at_once: int = 8192
    """High enough that branches wait for their locks, not for a turn. The server reserves some turns for commits."""

    def __init__(self, database: PreparedDatabase, settings: PreparedSettings) -> None:
        self.database: Final = database
        self._settings = settings
        self._memory = StateCache(settings.remembered_limit)
        self._horizons: dict[str, Horizon] = {}
        self._saved: dict[str, Horizon] = {}
        self._floors: dict[str, int] = {}
        """The floors that were saved at the end of the last round. This round prunes below them."""
        self._pruned_below: dict[str, int] = {}
        self._saving = asyncio.Lock()
        self._locked_out: Locked | None = None
        """The error of the most recent save that found a horizon locked."""
        self._rounds: asyncio.Task[None] | None = None
        self._tombstones = Batcher(self._store_all, at_most=_TOMBSTONES_AT_ONCE)
        self._listings: Batcher[None, Sequence[InDoubt]] = Batcher(self._list)
        self._steps = Steps(database.steps, database.operations, settings)
        self._reservations = Reservations(database.reservations, database.operations)
        self._hooks = CommitHooks()

    # --------------------------------------------------------------------------------------------- ResourceManager

    async def open(self) -> Sequence[InDoubt]:
        """Connects, and finds the prepared branches."""
        await self.database.open()
        horizons = await self.database.horizons()
        self._saved = {} if self.database.shows_what_may_be_lost else dict(horizons)
        self._floors = _floors_of(self._saved)
        self._horizons = dict(horizons)
        self._memory.distrust(await self.database.highest())
        await self._steps.open()
        await self._reservations.open()
        if (why := await self.database.outbox.why_not_ready()) is not None:
            _log.warning("events cannot be published here: %s", why)
        found = await self._listings.add(None)
        self._hooks.recovered(found, self.database.operations.recovery_hooks())
        self._rounds = asyncio.get_running_loop().create_task(self._go_round())
        return found

    async def handle(self, batch: Sequence[Envelope]) -> Sequence[Answer]:
        """Answers the messages. Raises `Unavailable`, after which a retry looks the branch up in the database."""
        with Collector() as hooks:
            answers = [await self._answer(envelope) for envelope in batch]
        await self._hooks.answered(hooks, batch, answers)
        return answers

    def call_off(self, branch: BranchId) -> None:
        """Cancels a branch's wait for a connection."""
        self.database.call_off(branch)

    @property
    def database_identity(self) -> str | None:
        """A description that tells the database from others, or None before `open`."""
        return self.database.identity

    @property
    def outbox(self) -> SqlOutbox:
        """The event tables."""
        return self.database.outbox

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics for which the operations have handlers."""
        return self.database.operations.topics

    @property
    def operation_names(self) -> tuple[str, ...]:
        """The names of all operations, or nothing if they are unknown."""
        return self.database.operations.complete_names

    @property
    def reserving_operations(self) -> tuple[str, ...]:
        """The names of the operations that make reservations."""
        return self.database.operations.reserving_names

    def blockers(self) -> Sequence[Blocker]:
        """Returns the current and recent holders of contended locks."""
        return [each for each in self.database.blockers() if not self._memory.has_ended(each.holder.branch)]

    async def in_doubt(self) -> Sequence[InDoubt]:
        """The prepared branches, oldest first, including those that this process did not prepare."""
        return await self._listings.add(None)

    async def _list(self, _waiting: Sequence[None]) -> Sequence[InDoubt]:
        since = self._memory.now
        found = await self.database.prepared()
        if reserved := await self._reservations.listed():
            found = sorted((*found, *reserved), key=lambda each: each.prepared_at)
        self._memory.listed(found, since)
        return found

    async def known(self, gids: Sequence[str]) -> Known:
        """Returns the records of some transactions of one cluster."""
        parsed = [gid for gid in map(Gid.parse, gids) if gid is not None]
        until_durable = self.database.durability_barrier()
        found = await self.database.known([gid for gid in parsed if gid.number < NUMBER_LIMIT])
        await until_durable()
        horizon = self._horizons.get(parsed[0].cluster, Horizon()) if parsed else Horizon()
        return Known(branches=tuple(found), epoch=horizon.epoch, floor=horizon.floor)

    async def known_steps(self, gids: Sequence[str]) -> KnownSteps:
        """Returns every recorded step of these sagas. Raises `Unavailable`."""
        until_durable = self.database.durability_barrier()
        known = await self._steps.known([gid for gid in map(Gid.parse, gids) if gid is not None])
        await until_durable()
        return known

    async def sagas_left(self, since: Gid, before: Gid, at_most: int) -> Sequence[Gid]:
        """Returns the lowest sagas in the range with a step neither compensated nor refused. Raises `Unavailable`."""
        until_durable = self.database.durability_barrier()
        left = await self._steps.left(since, before, at_most)
        await until_durable()
        return left

    async def close(self) -> None:
        """Saves the horizons, and closes the connections."""
        if self._rounds is not None:
            self._rounds.cancel()
            await asyncio.wait([self._rounds])
            try:
                await self._save_horizons()
            except Unavailable as error:
                _log.warning("could not record which transactions have ended, so old records stay longer: %s", error)
        await self._hooks.close()
        await self.database.close()

    # --------------------------------------------------------------------------------------------- one message

    async def _answer(self, envelope: Envelope) -> Answer:
        message, stamp = envelope
        expires_s = math.inf
        if stamp.deadline_ms is not None:
            expires_s = asyncio.get_running_loop().time() + stamp.deadline_ms / 1000
        gid = Gid.parse(message.gid)
        assert gid is not None, "the server has validated the gid"
        why = self.database.unfit(gid, message.branch)
        if why is not None:
            return _unfit(message, why)
        horizon = observe(self._horizons.get(gid.cluster, _NOTHING_TOLD), message.gid, stamp)
        self._horizons[gid.cluster] = horizon
        until_durable = self.database.durability_barrier()
        try:
            self.database.require_standbys()
            if horizon.epoch > self._saved.get(gid.cluster, _NOTHING_TOLD).epoch:
                await self._save_epoch(gid, envelope, horizon, expires_s)
            if type(message) in _OF_STEPS:
                answer = await self._steps.answer(envelope, gid, horizon, expires_s)
            else:
                answer = await self._settle(gid, envelope, horizon, expires_s)
            await until_durable()
            return answer
        except Expired:
            return Pending(gid=message.gid, branch=message.branch)
        except Refuse as error:
            # A confirm or cancel has failed. The reservation is unchanged, and the message will be retried.
            return Pending(gid=message.gid, branch=message.branch, reason=error.reason)
        except BaseException:
            if type(message) in _OF_STEPS:
                self._steps.doubt(envelope.id)
            else:
                self._memory.doubt(gid, envelope.id)
            raise

    async def _save_epoch(self, gid: Gid, envelope: Envelope, horizon: Horizon, expires_s: float) -> None:
        """Saves a new epoch before any answer depends on it. Raises `Unavailable`."""
        try:
            await self._save_horizons(epoch_of=gid.cluster)
        except Locked:
            # In MySQL, a marker that has read the horizon under REPEATABLE READ keeps it locked until its branch ends.
            if type(envelope.message) in (Commit, Abort):
                with suppress(Expired, Refuse):
                    await self._settle(gid, envelope, horizon, expires_s)
            raise

    async def _settle(self, gid: Gid, envelope: Envelope, horizon: Horizon, expires_s: float) -> Answer:
        message, stamp = envelope
        kind, key = type(message), envelope.id
        known = self._memory.recall(key)
        if known is None and self._may_be_unheard(gid, message, horizon):
            known = _UNHEARD
        looks, held = 0, False
        if kind is Prepare and known is not None and known.state is State.PREPARED:
            # A vote must be true now, and another participant of this database may have ended the branch.
            seen, looks = await self.database.look(gid, message.branch, _RANKS[Prepare]), 1
            known = known if seen.state is State.PREPARED else seen
        while known is not None or looks < _LOOKS:
            if known is None:
                if kind is Prepare:
                    time_to_work_s(self._settings, expires_s)  # skip an expired lookup, which would delay others
                known, looks = await self.database.look(gid, message.branch, _RANKS[kind]), looks + 1
            if looks and known.state is State.UNKNOWN and _needs_record(message):
                horizon = await self._learned(gid.cluster)
            told = receive(known, horizon, message, stamp)
            if looks and known.state is State.UNKNOWN and told.branch != known and not _enlisted(message):
                # This process does not work on it. Another participant may, or a connection that has lost its client.
                if isinstance(message, Prepare):
                    await self._leave_to_others(gid, message)
                await self.database.fence(gid, message.branch)
            step = await self._perform(gid, message, known, told, expires_s)
            if (
                step is not None
                and step.branch.state is State.ABORTED
                and step.branch != known
                and not (known.reserved and step.work is Work.UNDO)  # a cancelled reservation's row is already aborted
            ):
                row = await self._store(Tombstone(gid, message.branch, step.branch), patient=held and known == _UNHEARD)
                if row != step.branch:
                    # Either a transaction holds the key, which needs a lookup, or an existing row has the real state.
                    known, held = row, held or row is None
                    continue
            if step is not None:
                assert step.answer is not None, "no work is running at this point"
                self._memory.remember(gid, key, step.branch)
                if kind is Commit and type(step.answer) is Contradicted:
                    _log.error(
                        "ALARM: branch %s of %s must be committed, but it is %s. It may have been ended manually, or "
                        "lost in a failover or in a restore from a dump. Run `outlast doctor` for the repair steps",
                        message.branch,
                        message.gid,
                        step.answer.state,
                    )
                return step.answer
            known = None
        raise Unavailable(f"branch {message.branch} of {message.gid} is held by a transaction that could not be ended")

    def _may_be_unheard(self, gid: Gid, message: Request, horizon: Horizon) -> bool:
        """Whether an uncached branch may be treated as one that has never reached this database.

        For an abort, the tombstone insert verifies the assumption. A prepare does its work first, so it must be
        certain.
        """
        if type(message) is Abort and not message.acknowledged:
            return not below_floor(message.gid, horizon) and not self._memory.was_listed(message)
        return type(message) is Prepare and self._memory.is_new(gid) and not is_enlisted(message.payload)

    async def _perform(
        self, gid: Gid, message: Request, known: BranchRecord, step: Transition, expires_s: float
    ) -> Transition | None:
        """Does the work that the transition asks for. Returns None if the branch has changed and needs a new lookup."""
        match step.work:
            case Work.RUN:
                assert isinstance(message, Prepare)
                reserves = self.database.operations.reserves(message.payload)
                working = replace(step.branch, reserved=True) if reserves else step.branch
                vote = await self._vote(gid, message, expires_s, reserves=reserves)
                return None if vote is None else finish(working, vote)
            case Work.APPLY | Work.UNDO if known.reserved:
                done = await self._reservations.end(gid, message.branch, known, step.branch)
                return step if done else None
            case Work.APPLY:
                return step if await self.database.commit(gid, message.branch) else None
            case Work.UNDO:
                return step if await self.database.roll_back(gid, message.branch) else None
        return step

    async def _vote(self, gid: Gid, message: Prepare, expires_s: float, *, reserves: bool) -> Vote | None:
        if is_enlisted(message.payload):
            # The lookup has shown that the branch is not prepared.
            return Refused(gid=message.gid, branch=message.branch, reason=NOT_ENLISTED)
        if reserves:
            vote = await self._reservations.make(message, gid, expires_s)
        else:
            with Collector() as hooks:
                vote = await self.database.work(message, gid, expires_s)
            if type(vote) is Prepared:
                after_decision(BranchId(message.gid, message.branch), hooks.due)
        if type(vote) is Refused and vote.retryable:
            # The lock may be held by this same branch, if its prepare was retried and has reached two participants.
            await self._leave_to_others(gid, message)
        return vote

    async def _leave_to_others(self, gid: Gid, message: Prepare) -> None:
        """Raises `Expired` if another participant works on the branch."""
        if await self.database.is_at_work(gid, message.branch):
            raise Expired

    # --------------------------------------------------------------------------------------------- tombstones

    async def _store(self, tombstone: Tombstone, *, patient: bool) -> BranchRecord | None:
        """Stores a tombstone, and returns the branch's resulting row, or None if an open transaction holds its key."""
        if not patient:
            return (await self._tombstones.add(tombstone)).get(tombstone.key)
        rows = await self.database.store_tombstones([tombstone], patient=True)
        if rows is None:
            await self.database.fence(tombstone.gid, tombstone.branch)
            return None
        return rows[tombstone.key]

    async def _store_all(self, tombstones: Sequence[Tombstone]) -> Mapping[BranchId, BranchRecord]:
        """Stores tombstones, and returns the rows. The few whose keys are held are found by bisection and left out."""
        tombstones = list({each.key: each for each in tombstones}.values())  # a statement cannot change a row twice
        rows = await self.database.store_tombstones(tombstones, patient=False)
        if rows is not None:
            return rows
        if len(tombstones) == 1:
            return {}
        half = len(tombstones) // 2
        return {**await self._store_all(tombstones[:half]), **await self._store_all(tombstones[half:])}

    # --------------------------------------------------------------------------------------------- horizons

    async def open_sagas(self, cluster: str, epoch: int, sagas: Sagas) -> None:
        """Records which sagas of a cluster have ended. Raises `Unavailable`."""
        horizon = self._horizons.get(cluster, Horizon())
        self._horizons[cluster] = Horizon(epoch=max(horizon.epoch, epoch), floor=horizon.floor)
        await self._save_horizons(epoch_of=cluster)
        await self._steps.learn(cluster, sagas)

    async def _learned(self, cluster: str) -> Horizon:
        """Merges in the horizon saved by other participants of this database, which may have pruned rows below it."""
        saved = (await self.database.horizons()).get(cluster, Horizon())
        known = self._horizons[cluster]
        risen = Horizon(epoch=max(known.epoch, saved.epoch), floor=max(known.floor, saved.floor))
        self._horizons[cluster] = risen
        return risen

    async def _save_horizons(self, *, epoch_of: str | None = None) -> None:
        """Saves the horizons that have advanced. All callers that wait for the same epoch share one transaction."""
        earlier = self._locked_out
        async with self._saving:
            if epoch_of is not None and self._saved.get(epoch_of, Horizon()).epoch >= self._horizons[epoch_of].epoch:
                return
            if self._locked_out is not earlier:
                # They also share a failure, or the last of them would wait for one lock timeout per caller.
                raise Locked(str(self._locked_out))
            risen = {name: it for name, it in self._horizons.items() if self._saved.get(name) != it}
            if risen:
                until_durable = self.database.durability_barrier()
                try:
                    await self.database.save(risen)
                except Locked as error:
                    self._locked_out = error
                    raise
                await until_durable()  # a save that changes no row does not wait for a replica
                self._saved.update(risen)

    async def _go_round(self) -> None:
        """Prunes records periodically, until it is cancelled."""
        failed = False
        # A marker insert may have started just before the floor was saved (see `postgres.names`), and may be slow.
        round_s = max(self._settings.prune_every_s, self._settings.statement_within_s + _MOMENT_S)
        while True:
            await asyncio.sleep(round_s)
            try:
                await self.tidy()
            except Unavailable as error:
                if not failed:
                    _log.warning("records cannot be pruned at the moment: %s", error)
                failed = True
            except Exception:  # noqa: BLE001  # a bug must not end the pruning: it is logged and retried
                _log.exception("unhandled exception: records were not pruned")
                failed = True
            else:
                failed = False

    async def tidy(self) -> None:
        """Runs one round: prunes below the last round's floors, and saves the current ones. Raises `Unavailable`."""
        await self._release_hooks()
        self._memory.forget_below(self._floors)
        for cluster, floor in self._floors.items():
            await self._prune(cluster, floor)
        await self._save_horizons()
        # A floor that is saved from here on, perhaps with an epoch, allows no pruning before the round after the next.
        self._floors = _floors_of(self._saved)
        await self._steps.tidy()
        await self.database.refresh_identity()

    async def _release_hooks(self) -> None:
        """Finds the branches with commit hooks that another participant of this database has ended."""
        for key in list(self._hooks.held):
            gid = Gid.parse(key.gid)
            assert gid is not None, "the server has validated the gid"
            state = (await self.database.look(gid, key.branch, Rank.LISTING)).state
            if state is State.UNKNOWN and key in self._hooks.held:
                _log.warning("the on_commit hooks of branch %s of %s are dropped: its record is gone", key.branch, gid)
            if state is not State.PREPARED:
                await self._hooks.ended_elsewhere(key, committed=state is State.COMMITTED)

    async def _prune(self, cluster: str, floor: int) -> None:
        above = self._pruned_below.get(cluster, 0)
        if floor <= above:
            return
        at_most = self._settings.pruned_at_once
        for _ in range(_PRUNE_STEPS):
            if await self.database.prune(cluster, above, floor, at_most) < at_most:
                # The next round starts here: below it the index is full of deleted entries that are not yet purged.
                self._pruned_below[cluster] = floor
                return


def _floors_of(horizons: Mapping[str, Horizon]) -> dict[str, int]:
    return {name: horizon.floor for name, horizon in horizons.items()}


def is_enlisted(payload: bytes) -> bool:
    """Whether the payload says that the application has prepared the branch itself."""
    if _ENLISTED not in payload:
        return False
    try:
        value = json_value(payload)
    except Malformed:
        return False
    return isinstance(value, dict) and value.get("op") == ENLISTED_OP


def _needs_record(message: Request) -> bool:
    """Whether a missing record contradicts the message, unless it was pruned."""
    return type(message) is Commit or (type(message) is Abort and message.acknowledged)


def _enlisted(message: Request) -> bool:
    return type(message) is Prepare and is_enlisted(message.payload)


def _unfit(message: Request, why: str) -> Answer:
    """The answer for a name that can never be prepared here, so nothing has to be stored."""
    gid, branch = message.gid, message.branch
    match message:
        case Prepare() | Do() | Halt():
            return Refused(gid=gid, branch=branch, reason=why)
        case Commit():
            return Contradicted(gid=gid, branch=branch, state=State.UNKNOWN.value)
        case Abort() | Undo():
            return Acked(gid=gid, branch=branch)
