"""Sagas that are open for days do not keep what participants remember of all that passes meanwhile.

`make old-sagas PASSING=500000` lets a million transactions pass.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import Any, Final

import pytest
from msgspec import structs

from outlast import Operations
from outlast.coordinator.leader.requests import NewTransaction
from outlast.coordinator.protocol.entries import BranchPlan
from outlast.coordinator.protocol.transaction import Decision, StepKind
from outlast.participants.server import start
from outlast.participants.sqlite import SqliteBranch, SqliteManager
from tests.support.clocks import FakeClock
from tests.support.nodes import configs, running
from tests.support.waiting import eventually

pytestmark = pytest.mark.tools

OPEN: Final = 1_000
PASSING: Final = int(os.environ.get("OUTLAST_PASSING", "50000" if os.environ.get("OUTLAST_LONG") else "10000"))
"""Transactions of each kind that pass while those are open."""
AT_ONCE: Final = 1_000
DAYS_S: Final = 2 * 86_400
MOST_ROWS: Final = 8 * OPEN
"""There are no more of each kind at any time."""

operations = Operations()


@operations.operation("mark")
def mark(branch: SqliteBranch) -> None:
    branch.execute("INSERT INTO marks VALUES (?)", (branch.idempotency_key,))


@operations.undo("mark")
def unmark(branch: SqliteBranch, done: None) -> None:
    branch.execute("DELETE FROM marks WHERE name = ?", (branch.idempotency_key,))


def new(protocol: str, *plans: BranchPlan, timeout_s: float = 250) -> NewTransaction:
    return NewTransaction(protocol=protocol, branches=plans, timeout_ms=int(timeout_s * 1000), key=None, body_hash=None)


STEP: Final = BranchPlan(name="a", participant="shop", payload=b'{"op":"mark"}', kind=StepKind.STEP)
PLAIN: Final = BranchPlan(name="a", participant="shop", payload=b'{"op":"mark"}')
WAIT: Final = BranchPlan(
    name="w", participant="", payload=b"null", kind=StepKind.WAIT, after=("a",), for_ms=DAYS_S * 1000
)
LAST: Final = BranchPlan(name="b", participant="shop", payload=b'{"op":"mark"}', kind=StepKind.STEP, after=("w",))


@pytest.mark.timeout(900 + PASSING // 50)
async def test_a_saga_open_for_two_days_does_not_block_pruning(tmp_path: Any) -> None:
    path = tmp_path / "shop.db"
    schema = "CREATE TABLE IF NOT EXISTS marks(name TEXT PRIMARY KEY NOT NULL) WITHOUT ROWID;"
    manager: Any = SqliteManager(path, operations, schema=schema)
    shop = await start(manager)
    clock = FakeClock()

    async def ask(query: str) -> int:
        """One number out of the database, whose only connection is the participant's."""
        return int(await manager._call(lambda: manager._store._db.execute(query).get))

    async def rows() -> dict[str, int]:
        return {table: await ask(f"SELECT count(*) FROM {table}") for table in ("outlast_branch", "outlast_step")}

    config = configs()[0]
    try:
        async with running(config, clock=clock) as node:
            await node.register("shop", shop.url, batch=True)
            requests, ledger = node.node.requests, node.node.ledger

            async def end(wanted: NewTransaction) -> None:
                txn = await requests.submit(wanted)
                await requests.wait_ended(txn.gid, 60)
                ended = ledger.get(txn.gid)
                assert ended is not None
                assert ended.decision is Decision.COMMIT

            async def many(work: Callable[[], Awaitable[object]], times: int) -> None:
                await asyncio.gather(*[work() for _ in range(times)])

            def pass_s(seconds: float) -> None:
                clock.pass_s(seconds)
                node.node.driver.performer.waits._ring()  # the loop's own time has not passed

            pieces = PASSING // AT_ONCE
            for number in range(pieces):  # one ends after each piece: it is old, and has ended a moment ago
                wait = structs.replace(WAIT, for_ms=int(0.9 * DAYS_S * 1000 * (number + 0.5) / pieces))
                await requests.submit(new("saga", STEP, wait, LAST, timeout_s=2 * DAYS_S))
            open_ones = [
                (await requests.submit(new("saga", STEP, WAIT, LAST, timeout_s=2 * DAYS_S))).gid for _ in range(OPEN)
            ]
            await eventually(lambda: node.node.driver.delivery.owed("shop", steps=True) == 0)
            assert await ask("SELECT count(*) FROM marks") == OPEN + pieces
            for _ in range(pieces):
                await many(lambda: end(new("2pc", PLAIN)), AT_ONCE)
                await many(lambda: end(new("saga", STEP)), AT_ONCE)
                pass_s(0.9 * DAYS_S / pieces)
                # What has ended is forgotten, also where a saga before it has to stay.
                await eventually(lambda: len(ledger) <= 2 * OPEN + pieces, within_s=60)
                kept = await rows()
                assert max(kept.values()) <= MOST_ROWS, kept
            await eventually(lambda: node.node.driver.sagas == OPEN)
            pass_s(0.1 * DAYS_S + 60)
            await eventually(lambda: node.node.driver.sagas == 0, within_s=60)
            assert all(txn is not None and txn.decision is Decision.COMMIT for txn in map(ledger.get, open_ones))
            assert await ask("SELECT count(*) FROM marks") == 2 * (OPEN + pieces) + 2 * pieces * AT_ONCE
    finally:
        await shop.stop()
