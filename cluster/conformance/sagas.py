"""The cases for sagas alone: retry steps, and the lists of open sagas."""

import asyncio
import time
from contextlib import suppress
from typing import Final

from .model import SAGAS, TWO_PHASE
from .player import BRANCH, Player
from .rules import Broken, Rule, Skipped, Unsupported

_PAUSE_S: Final = 0.1


async def retry_step(player: Player) -> None:
    """A retry step that fails runs again when it is retried."""
    if player.target.refused is None:
        raise Skipped("give a payload that is refused with --refused")
    branch = player.branch()
    await player.expect(Rule.RETRY_STEPS, "503 pending", "do", branch, refused=True, kind="retry")
    deadline_s = time.monotonic() + player.target.timeout_s
    while (word := (await player.send("do", branch, kind="retry")).word) == "503 pending":
        if time.monotonic() >= deadline_s:
            break
        player.transcript.pop()
        await asyncio.sleep(_PAUSE_S)  # the participant may delay the next attempt
    if word != player.accepted[SAGAS]:
        raise Broken(Rule.RETRY_STEPS, f"the step runs again, and the response is {player.accepted[SAGAS]}")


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
