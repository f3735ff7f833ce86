"""A custom resource manager, written as three coroutines (prepare, commit, abort), or two for sagas (do, undo).

    class Uploads(PerBranchManager):
        # Moves a file into place when the transaction commits.

        def __init__(self, folder: Path) -> None:
            super().__init__(folder / "branches.db")
            self._folder = folder

        async def prepare(self, branch: BranchId, payload: Any) -> Held:
            if (self._folder / payload["name"]).exists():
                raise Refuse("exists")
            write_and_sync(self._folder / f"{branch.gid}.{branch.branch}.part", payload["text"])
            write_and_sync(self._folder / f"{branch.gid}.{branch.branch}.name", payload["name"])
            return Held()

        async def commit(self, branch: BranchId) -> None: ...    # rename the file, unless that is already done
        async def abort(self, branch: BranchId) -> None: ...     # unlink the files, if they exist

The base class keeps the protocol's records (votes, tombstones, done rows and horizons) in an SQLite file. Your methods
must follow three rules:

- `prepare` returns only when its work is durable and its commit can no longer fail. It may find leftovers of an earlier
  prepare of the same branch that a crash interrupted.
- `commit` and `abort` must be idempotent. They are called again if a crash comes before their success is recorded.
- `abort` may be called for a branch that left nothing behind.

Each method may also be a plain function, which runs in a thread and may block. A thread cannot be cancelled, so after
its time limit, the other calls for its branch are retried until it has returned.

An exception from `commit` or `abort` means that the outcome is unknown, and the call is retried. An exception from
`prepare` is a no vote, and `abort` is called to clean up. Until that has succeeded, the branch is listed as in doubt,
and `prepare` is not called again. Different branches run concurrently, but the calls for one branch never do. If
`commit` or `abort` declares two more parameters, it also receives the payload and the result of `prepare`; each is None
if unknown. If those parameters have defaults, name them `payload` and `done`.

The payload that made `prepare` fail may make its cleanup fail too. Once the transaction has aborted, the cleanup is
then repeated with None as the payload, and an alarm is logged. This happens at once if the exception suggests invalid
input, and otherwise after the cleanup has been failing for an hour in this process.

For saga steps, write `do` and `undo`, instead of those three methods or in addition. Steps suit services without
transactions, because the work takes effect immediately. One record is written before `do` is called, to say that the
step may be done, and another one afterwards with its result:

- After a crash or an exception between the two records, it is unknown whether the step is done. `do` is called again
  with the same `branch.idempotency_key`: pass it on to a service that accepts such a key. Services expire keys, for
  example after a day, so write `find_done` too. Some services replay an error for as long as they retain the key. Until
  then a `retry` step waits, and a `step` may be compensated at its deadline.
- `do` raises `Refuse` only if it has done nothing. After a retryable refusal `do` is called again, and the possible
  effects of an earlier call stay on record. A final refusal does not rule out those effects either: it takes effect
  only when `find_done` has ruled them out or, without `find_done`, after `undo`. A pivot without `find_done` has
  neither safeguard, so its `do` must refuse only if no earlier call has done the work.
- A `Refuse` that stems from a timeout or a broken connection proves nothing. If it is retryable and there is a
  `find_done`, the call counts as interrupted. Otherwise the refusal stands, with an alarm. After any other refusal,
  `find_done` may be called, only to raise an alarm if the work was done after all.
- `undo` must be idempotent. It receives None as `done` if it is unknown whether `do` had any effect. It is never called
  for a step whose `do` was not called. If it raises any exception, it is retried later.
- Without `undo`, the participant can only run pivots and retry steps.

`find_done` looks up the work by a reference that was stored with it. It is called when it is unknown whether `do` or
`prepare` has done its work: before `do` is retried, and before `undo` or `abort`. Those two receive the value that it
found, and are skipped if it returns None. False and an empty list can mean either "not found" or a result, so they are
treated like None, except that `undo` and `abort` are not skipped. Other empty values, such as 0 and {}, count as
results. Whenever an empty value is used as a step's result, an alarm is logged.

`find_done` can return None too early, while the external service is still working on an interrupted call. Before `undo`
or `abort` is skipped, or a halted or refused step is reported as not done, `find_done` must therefore still return None
`settled_after_s` seconds after the interruption. There is no such wait before `do` is retried: the retry has the same
idempotency key, which must keep the service from doing the work twice.
"""

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

from outlast.coordinator.protocol.messages import Answer, Gid, StepRequest

from .adapters.branches import BranchRunner
from .adapters.branches import Held as Held  # noqa: PLC0414  # re-exported
from .adapters.branches import Unchanged as Unchanged  # noqa: PLC0414  # re-exported
from .adapters.file import AdapterFile
from .adapters.methods import AdapterMethods
from .adapters.steps import StepRunner
from .manager import BranchId, Envelope, InDoubt, Known, KnownSteps
from .manager import Unavailable as Unavailable  # noqa: PLC0414  # re-exported
from .operations import THREAD_LIMIT, Refuse
from .records.branch_tables import Records
from .rules.step import Sagas

_TWO_PHASES: Final = ("prepare", "commit", "abort")


class PerBranchManager:
    """Base class for a resource manager whose work is done by the coroutines of a subclass. See the module's docstring.

    records: the path of the SQLite file that stores the state of branches and steps.
    work_within_s: the time limit of one call. After it, a `prepare` is cancelled and refused, and a `do` or `undo` is
        cancelled and retried.
    settled_after_s: how long an interrupted call may still take effect. Until then, a None from `find_done` does not
        prove that there is nothing to undo or abort. A retry of `do` does not wait for this time.
    thread_limit: how many plain methods may run at once. See `Operations`.

    The private names of this class begin with two underscores, so that a subclass is free to use `_file` or `_store`.
    """

    batches_at_once: int = 32
    batch_limit: int = 1
    __is_initialized = False

    def __init__(
        self,
        records: str | os.PathLike[str],
        *,
        work_within_s: float = 30.0,
        settled_after_s: float = 60.0,
        thread_limit: int = THREAD_LIMIT,
        now: Callable[[], float] = time.time,
    ) -> None:
        missing = [name for name in _TWO_PHASES if not self.__has(name)]
        if missing and (len(missing) < len(_TWO_PHASES) or not self.__has("do")):
            raise TypeError(f"{type(self).__name__} needs {', '.join(missing)}")
        self.__file = AdapterFile(records)
        self.__methods = AdapterMethods(
            self, self.__has, work_within_s=work_within_s, settled_after_s=settled_after_s, thread_limit=thread_limit
        )
        self.__branches = BranchRunner(self.__methods, self.__file, now)
        self.__steps = StepRunner(self.__methods, self.__file, now)
        self.__is_initialized = True

    async def prepare(self, branch: BranchId, payload: Any) -> Held | Unchanged:  # noqa: ARG002  # see the class
        """Does the work of a branch and makes it durable but not visible. Raises `Refuse` to vote no."""
        raise Refuse("only_sagas: this participant has no `prepare`, and only runs saga steps")

    async def commit(self, branch: BranchId, *more: Any, **named: Any) -> None:
        """Makes the prepared work visible. A subclass takes `branch`, or `branch, payload, done`."""

    async def abort(self, branch: BranchId, *more: Any, **named: Any) -> None:
        """Discards the branch's work, if there is any. Takes the same parameters as `commit`."""

    async def do(self, branch: BranchId, payload: Any) -> Any:  # noqa: ARG002
        """Runs a saga step, and returns its result (any JSON value) or `Started()`. Raises `Refuse` to refuse."""
        raise Refuse("no_steps: this participant does not support sagas")

    async def undo(self, branch: BranchId, payload: Any, done: Any) -> None:  # noqa: ARG002
        """Compensates a step. `done` is the result of `do`, or None if the result is unknown."""
        raise Refuse("not_undoable: this participant cannot compensate steps")

    async def find_done(self, branch: BranchId, payload: Any) -> Any:
        """Looks up the work of an interrupted `do` or `prepare`, or returns None. A prepare's payload may be None."""

    def __has(self, name: str) -> bool:
        return getattr(type(self), name) is not getattr(PerBranchManager, name)

    # --------------------------------------------------------------------------------------------- ResourceManager

    async def open(self) -> Sequence[InDoubt]:
        """Opens the record file, and returns the prepared branches."""
        if not self.__is_initialized:
            raise TypeError(f"{type(self).__name__}.__init__ must call super().__init__() with a record file's path")
        self.__methods.report_mistakes()
        await self.__file.open()
        self.__methods.interruptions.note_startup()
        found = await self.in_doubt()
        return [replace(each, reserved=True) for each in found] if self.__branches.reserves else found

    @property
    def database_identity(self) -> str | None:
        """Lets the cluster notice a lost record file, or replicas that each have their own."""
        return self.__file.identity

    async def in_doubt(self) -> Sequence[InDoubt]:
        """The prepared branches, oldest first."""
        return await self.__file.transact(Records.in_doubt)

    async def known(self, gids: Sequence[str]) -> Known:
        """Returns the records of these transactions."""
        return await self.__file.transact(lambda records: records.known(gids))

    async def known_steps(self, gids: Sequence[str]) -> KnownSteps:
        """Returns every recorded step of these sagas. Raises `Unavailable`."""
        return await self.__file.transact(lambda records: records.steps.known(gids))

    async def sagas_left(self, since: Gid, before: Gid, at_most: int) -> Sequence[Gid]:
        """Returns the lowest sagas in the range with a step neither compensated nor refused. Raises `Unavailable`."""
        return await self.__file.transact(lambda records: records.steps.left(since, before, at_most))

    async def open_sagas(self, cluster: str, epoch: int, sagas: Sagas) -> None:
        """Records which sagas of a cluster have ended. Raises `Unavailable`."""
        await self.__file.save_sagas(cluster, epoch, sagas)

    async def close(self) -> None:
        """Closes the record file."""
        if self.__is_initialized:
            await self.__file.close()

    async def handle(self, batch: Sequence[Envelope]) -> Sequence[Answer]:
        """Answers the messages sequentially."""
        return [await self.__answer(envelope) for envelope in batch]

    async def __answer(self, envelope: Envelope) -> Answer:
        message, stamp = envelope
        gid = Gid.parse(message.gid)
        assert gid is not None, "the server has validated the gid"
        horizon = self.__file.advance_horizon(gid.cluster, envelope)
        if isinstance(message, StepRequest):
            return await self.__steps.answer(gid, message, stamp, horizon)
        return await self.__branches.answer(gid, message, stamp, horizon)
