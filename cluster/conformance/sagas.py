"""The cases for sagas alone: pivots, retry steps, lost payloads, and the lists of open sagas."""

import asyncio
import time
from contextlib import suppress
from typing import Final

from .model import SAGAS, TWO_PHASE
from .orders import expect_one_result
from .player import BRANCH, Branch, Player, Response
from .rules import Broken, Rule, Skipped, Unsupported

_PAUSE_S: Final = 0.1


async def retry_step(player: Player) -> None:
    """A retry step that fails runs again when it is retried."""
    if player.target.refused is None:
        raise Skipped("use --refused to give a payload that the participant refuses")
    rule, branch, before = Rule.RETRY_STEPS, player.branch(), await player.look()
    await player.expect(rule, "503 pending", "do", branch, refused=True, kind="retry")
    if (await _run_step(player, branch, "retry")).word != player.accepted[SAGAS]:
        raise Broken(rule, f"the step runs again, and the response is {player.accepted[SAGAS]}")
    await player.expect_change(rule, before, player.units[SAGAS])


async def _run_step(player: Player, branch: Branch, kind: str) -> Response:
    """Send a `do` until it is no longer pending, or until the timeout."""
    deadline_s = time.monotonic() + player.target.timeout_s
    while (response := await player.send("do", branch, kind=kind)).word == "503 pending":
        if time.monotonic() >= deadline_s:
            break
        player.transcript.pop()
        await asyncio.sleep(_PAUSE_S)  # the participant may delay the next attempt
    return response


async def repeated_step(player: Player, kind: str) -> None:
    """A pivot or a retry step is recorded like any other step, although it is never compensated."""
    rule, branch, before = Rule.IDEMPOTENCE, player.branch(), await player.look()
    first = await _run_step(player, branch, kind)
    if first.word != player.accepted[SAGAS]:  # no rule says that a payload must suit every kind of step
        raise Skipped(f"the participant responds to --payload in a {kind} step with {first.word}")
    second = await _run_step(player, branch, kind)
    if second.word != first.word:
        raise Broken(rule, f"the response to the last do is {first.word}")
    expect_one_result(rule, (first, second))
    await player.expect_change(rule, before, player.units[SAGAS])
    if kind == "pivot":
        expect_one_result(Rule.HALT, (first, await player.expect(Rule.HALT, first.word, "halt", branch)))


async def lost_payload(player: Player) -> None:
    """A step is repeated and compensated from its record, because a restored cluster may not have its payload."""
    branch, unknown, before = player.branch(), player.branch(), await player.look()
    first = await player.expect(Rule.COMPENSATION, player.accepted[SAGAS], "do", branch)
    branch.has_payload = unknown.has_payload = False
    try:
        expect_one_result(Rule.IDEMPOTENCE, (first, await player.expect(Rule.IDEMPOTENCE, first.word, "do", branch)))
        branch.result = None
        await player.roll_back(Rule.COMPENSATION, SAGAS, branch)
    finally:
        branch.has_payload = True  # after a failure, the cleanup needs an undo that the participant accepts
    await player.expect_change(Rule.COMPENSATION, before, 0 * before)
    await player.roll_back(Rule.EMPTY_COMPENSATION, SAGAS, unknown)


async def open_saga(player: Player, epoch: int = 0) -> None:
    """A step outlives the floor of two-phase commit, a list in which its saga is open, and an older list."""
    rule, before = Rule.OPEN_SAGAS, await player.look()
    player.new_epoch(epoch)
    listed, newest = player.branch(player.gid(7)), player.branch(player.gid(41))
    await player.start(rule, SAGAS, listed)
    await player.start(rule, SAGAS, newest)
    if TWO_PHASE in player.accepted:
        await player.send("abort", player.branch(player.gid(50)), floor=player.gid(50))
    with suppress(Unsupported):
        await player.open_sagas(newest.gid, [listed.gid])
        await player.open_sagas(player.gid(5))
    for branch in (listed, newest):
        await player.expect(rule, player.accepted[SAGAS], "halt", branch)
        await player.roll_back(rule, SAGAS, branch)
    await player.expect_change(rule, before, 0 * before)


async def new_steps(player: Player) -> None:
    """A saga that has not ended accepts messages about steps that have no record yet, wherever the floor is."""
    rule, before = Rule.OPEN_SAGAS, await player.look()
    player.new_epoch()
    begun, waiting, floor = player.gid(7), player.gid(9), player.gid(41)
    await player.start(rule, SAGAS, player.branch(begun))
    await player.open_sagas(floor, [begun, waiting])
    for gid in (begun, waiting, floor):
        await player.start(rule, SAGAS, player.branch(gid, f"{BRANCH}-2"))
    for call, wanted in (("undo", "undone"), ("halt", "refused")):  # in an ended saga, these would record nothing
        branch = player.branch(waiting, f"{BRANCH}-{call}")
        await player.expect(rule, wanted, call, branch)
        await player.expect(rule, "refused", "do", branch)
    await player.finish_case()
    await player.expect_change(rule, before, 0 * before)


async def ended_saga(player: Player) -> None:
    """A saga that has ended stays ended, even if an older list, in which it is open, arrives late."""
    rule, before = Rule.ENDED_SAGAS, await player.look()
    player.new_epoch()
    ended, floor = player.branch(player.gid(9)), player.gid(10)
    await player.open_sagas(floor)
    await player.expect(rule, "refused", "do", player.branch(player.gid(8)))
    await player.open_sagas(floor, [ended.gid])
    await player.open_sagas(player.gid(2))
    await player.expect(rule, "refused", "do", ended)
    ended.acknowledged = True
    await player.roll_back(rule, SAGAS, ended)
    await player.expect_change(rule, before, 0 * before)
