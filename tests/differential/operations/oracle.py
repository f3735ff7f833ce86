"""Runs a program under Outlast and with the plain library, and requires the same outcome."""

import contextlib
import itertools
import json
from dataclasses import dataclass, replace

from hypothesis import strategies as st

from outlast.coordinator.protocol.messages import Abort, Acked, Commit, Do, Done, Prepare, Prepared, ReadOnly, Undo
from outlast.participants.calls.placement import in_thread
from outlast.participants.manager import BranchId, Envelope, Stamp
from outlast.participants.operations import Operations, Refuse
from tests.differential.operations.interpreter import CATCHABLE, COLUMNS, TOPIC
from tests.differential.operations.synchronous import AsIfAsyncBranch, finish

ROLES = ("branch", "retried branch", "step", "compensation", "try", "confirm", "cancel", "event handler", "rehearsal")
"""Everything that a program can be run as."""
roles = st.sampled_from(ROLES)

ITEMS = f"SELECT {COLUMNS} FROM item ORDER BY id"


@dataclass
class Outcome:
    committed: bool
    result: object
    trace: list
    rows: list
    events: list


class Mismatch(AssertionError):
    """The two runs of a program differ."""

    def __init__(self, actual, expected):
        self.actual, self.expected = actual, expected
        super().__init__(
            "".join(
                f"\n{name}:\n  Outlast: {value}\n  plain:   {getattr(expected, name)}"
                for name, value in vars(actual).items()
                if value != getattr(expected, name)
            )
        )


class Oracle:
    """Owns a participant whose functions all run the current program."""

    def __init__(self, database):
        self._database = database
        self._numbers = itertools.count(1)
        self._program = self._interpreter = None
        self._operations = operations = Operations()

        async def run_async(branch):
            self._interpreter = database.interpreter(branch, _join if database.is_async else None)
            return await self._interpreter.run(self._program)

        async def run_async_afterwards(branch, done):
            return await run_async(branch)

        @in_thread
        def run_plain(branch):
            return finish(run_async(AsIfAsyncBranch(branch)))

        @in_thread
        def run_plain_afterwards(branch, done):
            return run_plain(branch)

        run = run_async if database.is_async else run_plain
        run_afterwards = run_async_afterwards if database.is_async else run_plain_afterwards

        def nothing(branch):
            return None

        def nothing_afterwards(branch, done):
            return None

        operations.on(TOPIC)(run)
        operations.operation("run")(run)
        operations.undo("run")(nothing_afterwards)
        operations.operation("compensation")(nothing)
        operations.undo("compensation")(run_afterwards)
        for role in ("try", "confirm", "cancel"):
            operations.operation(role)(run if role == "try" else nothing)
            operations.confirm(role)(run_afterwards if role == "confirm" else nothing_afterwards)
            operations.cancel(role)(run_afterwards if role == "cancel" else nothing_afterwards)

    async def open(self):
        self._manager = await self._database.open(self._operations)
        await self._manager.open()

    async def close(self):
        await self._manager.close()
        await self._database.close()

    async def check(self, program, role):
        """Raises `Mismatch` if the two runs differ."""
        self._program = program
        await self._database.reset()
        untouched = await self._database.rows(ITEMS)
        expected, hazards = await self._run_plain()
        await self._database.reset()
        actual = await self._run_under_outlast(role)
        if role in ("compensation", "confirm", "cancel"):
            expected.result = None
        if role == "rehearsal":
            expected.events = []
        if not actual.committed and hazards & self._database.refused_hazards:
            expected = replace(actual, rows=untouched, events=[])
        if actual != expected:
            raise Mismatch(actual, expected)

    async def _run_plain(self):
        result = None
        try:
            async with self._database.plain_transaction() as branch:
                interpreter = self._database.interpreter(branch, branch.join, branch.send_event)
                result = await interpreter.run(self._program)
        except CATCHABLE:
            result = None
        events = await self._events("SELECT topic, event_key, data FROM plain_event ORDER BY id")
        rows = await self._database.rows(ITEMS)
        return Outcome(result is not None, result, interpreter.trace, rows, events), interpreter.hazards

    async def _run_under_outlast(self, role):
        self._interpreter = None
        if role == "rehearsal":
            committed, result, rows = await self._rehearse()
        else:
            committed, result = await self._transact(role)
            rows = await self._database.rows(ITEMS)
        assert self._interpreter is not None, "the participant did not run the program"
        events = await self._events(self._database.outbox_query)
        return Outcome(committed, result and json.loads(result), self._interpreter.trace, rows, events)

    async def _transact(self, role):
        """Sends what the coordinator would send. Returns whether the program's work was committed, and its result."""
        gid = f"shop-1-{next(self._numbers)}"

        async def send(message, **fields):
            (answer,) = await self._manager.handle([Envelope(message(gid=gid, branch="b", **fields), Stamp(epoch=1))])
            return answer

        match role:
            case "retried branch":
                await send(Prepare, payload=_payload("run"))
                assert isinstance(await send(Abort), Acked)
                return await self._transact("branch")
            case "branch" | "try":
                vote = await send(Prepare, payload=_payload("run" if role == "branch" else role))
                if isinstance(vote, Prepared):
                    assert isinstance(await send(Commit), Acked)
                return (True, vote.result) if isinstance(vote, Prepared | ReadOnly) else (False, None)
            case "step":
                answer = await send(Do, payload=_payload("run"))
            case "event handler":
                answer = await send(Do, payload=_payload(TOPIC, data={}), kind="retry")
            case "compensation":
                assert isinstance(await send(Do, payload=_payload(role)), Done)
                return isinstance(await send(Undo), Acked), None
            case "confirm" | "cancel":
                assert isinstance(await send(Prepare, payload=_payload(role)), Prepared)
                return isinstance(await send(Commit if role == "confirm" else Abort), Acked), None
        return (True, answer.result) if isinstance(answer, Done) else (False, None)

    async def _rehearse(self):
        async with contextlib.aclosing(self._database.sandbox(self._operations)) as sandbox:
            await sandbox.begin()
            try:
                result = await sandbox.run(BranchId("trial-1-1", "b"), _payload("run"))
            except (Refuse, *CATCHABLE):
                result = None
            except RuntimeError as error:
                # MariaDB's answer to any statement after a failed one.
                if "can only be refused" not in str(error):
                    raise
                result = None
            return result is not None, result, await sandbox.rows(ITEMS)

    async def _events(self, query):
        return [(topic, key, json.loads(data)) for topic, key, data in await self._database.rows(query)]


async def _join(session):
    """The counterpart of `PlainBranch.join`. tests/integration/test_earlier_writes.py covers programs without it."""
    await session.sync_session.block.begin_implicitly()


def _payload(name, **arguments):
    return json.dumps({"op": name, **arguments}).encode()
