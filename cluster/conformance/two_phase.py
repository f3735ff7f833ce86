"""The cases for two-phase commit alone: the list of prepared branches, the floor, and in-doubt branches."""

import asyncio
import time
from typing import Final

from outlast.coordinator.protocol.messages import Gid
from outlast.coordinator.wire import IN_DOUBT_HEADER

from .common import contend
from .model import TWO_PHASE
from .player import BRANCH, Branch, Player
from .rules import Broken, Rule, Skipped, Unsupported
from .stand_in_node import NO_RESPONSE, StandInNode

_POLL_S: Final = 0.05
_FAILURES: Final = (503, 410, 404, NO_RESPONSE, NO_RESPONSE)
"""The ways in which an outcome query fails. Many HTTP clients hide the first closed connection by retrying."""


def _require_prepared(player: Player) -> None:
    if player.accepted[TWO_PHASE] != "prepared":
        raise Skipped("the participant votes read_only on --payload; give a payload that changes data")


async def _is_listed(player: Player, branch: Branch) -> bool:
    return (str(branch.gid), branch.name) in await player.prepared()


async def listing(player: Player) -> None:
    """A branch is listed while it is prepared, and no longer."""
    _require_prepared(player)
    branch = player.branch()
    for call, wanted in (("prepare", "prepared"), ("abort", "aborted")):
        await player.expect(Rule.LISTING, wanted, call, branch)
        try:
            is_listed = await _is_listed(player, branch)
        except Unsupported:
            raise Broken(Rule.LISTING, "GET /branches is implemented") from None
        player.transcript.append(f"GET /branches -> {'lists' if is_listed else 'does not list'} the branch")
        if is_listed != (call == "prepare"):
            raise Broken(Rule.LISTING, "the branch is listed as prepared if and only if it is prepared")


async def two_prepared(player: Player) -> None:
    """A decision affects only its own branch, although a branch of the same or another transaction is prepared too."""
    if not player.prepares_two:
        return  # the participant's locks keep the branches apart
    for rule, commits in ((Rule.DECISIONS, True), (Rule.DECISIONS, False), (Rule.KEYS, False)):
        player.transcript.clear()
        first, before = player.branch(), await player.look()
        second = player.branch(first.gid, f"{BRANCH}-2") if rule is Rule.KEYS else player.branch()
        response, _ = await contend(player, rule, TWO_PHASE, first, second)
        await player.roll_back(rule, TWO_PHASE, first)
        if is_committed := commits and response.word == "prepared":
            await player.expect(rule, "committed", "commit", second)
        await player.finish_case()
        await player.expect_change(rule, before, is_committed * player.units[TWO_PHASE])


async def floor(player: Player) -> None:
    """The floor separates ended transactions from the others. The sequence numbers sort differently as text."""
    rule, earlier = Rule.FLOOR, Gid(player.cluster, player.epoch, 10**6)
    player.new_epoch()
    tombstone, lowest = player.branch(player.gid(100)), player.gid(10)
    await player.roll_back(rule, TWO_PHASE, tombstone, floor=lowest)
    await player.expect(rule, "refused", "prepare", player.branch(player.gid(9)))
    await player.expect(rule, "refused", "prepare", player.branch(earlier))
    await player.expect(rule, "refused", "prepare", player.branch(player.gid(8)), floor=player.gid(2))
    await player.expect(rule, "refused", "prepare", tombstone, floor=lowest)
    await player.start(rule, TWO_PHASE, player.branch(lowest), floor=lowest)


async def below_floor(player: Player) -> None:
    """A delayed decision is acknowledged, although its record may have been deleted."""
    _require_prepared(player)
    rule, before = Rule.BELOW_FLOOR, await player.look()
    committed, unknown, later = (player.branch() for _ in range(3))
    await player.start(rule, TWO_PHASE, committed)
    await player.expect(rule, "committed", "commit", committed)
    await player.roll_back(rule, TWO_PHASE, later, floor=later.gid)
    await player.expect(rule, "committed", "commit", committed)
    await player.expect(rule, "committed", "commit", unknown)
    await player.roll_back(rule, TWO_PHASE, unknown)
    await player.expect_change(rule, before, player.units[TWO_PHASE])


async def past_deadline(player: Player) -> None:
    """A branch stays prepared after its deadline."""
    _require_prepared(player)
    branch, deadline_s = player.branch(), player.target.deadline_s
    # A slow participant may refuse work whose deadline is too close.
    while (await player.send("prepare", branch, deadline_s=deadline_s)).word != "prepared":
        branch, deadline_s = player.branch(), 2 * deadline_s
        if deadline_s > player.target.timeout_s:
            raise Skipped("the participant refuses every prepare with a short deadline")
    await asyncio.sleep(wait_s := deadline_s + player.target.doubt_s)
    player.transcript.append(f"no decision for {wait_s:g} s")
    await player.start(Rule.PATIENCE, TWO_PHASE, branch)
    await player.roll_back(Rule.PATIENCE, TWO_PHASE, branch)


async def in_doubt(player: Player, node: StandInNode | None, outcome: str) -> None:
    """The participant asks its configured node until that node knows the outcome, and then applies the outcome."""
    _require_prepared(player)
    if node is None:
        raise Skipped("let the check answer outcome queries with --as-node")
    branch, before = player.branch(), await player.look()
    gid = str(branch.gid)
    await player.start(Rule.INQUIRY, TWO_PHASE, branch, coordinators=(node.untrusted_url,))
    if outcome == "committed":
        node.respond(gid, failures=_FAILURES)
        # One more query shows that the participant has processed the last failure.
        if await wait_for_queries(player, node, branch, queries=len(_FAILURES) + 1):
            player.transcript.append("GET /branches -> does not list the branch")
            raise Broken(Rule.PATIENCE, "the branch stays prepared until a configured node reports its outcome")
    node.respond(gid, outcome=outcome)
    await wait_for_queries(player, node, branch, queries=None)
    player.transcript.append(f"the participant asks for the outcome -> {outcome}")
    await player.expect(Rule.INQUIRY, outcome, "commit" if outcome == "committed" else "abort", branch)
    await player.expect_change(Rule.INQUIRY, before, (outcome == "committed") * player.units[TWO_PHASE])
    if node.saw_no_header:
        raise Broken(Rule.INQUIRY, f"the participant's queries have the header {IN_DOUBT_HEADER}: true")
    player.asks = True


async def wait_for_queries(player: Player, node: StandInNode, branch: Branch, *, queries: int | None) -> bool:
    """Wait for the branch to end, or for this many queries about it. Returns whether the branch has ended."""
    within_s, seen = player.target.ask_within_s, 0
    deadline_s = time.monotonic() + within_s
    while True:
        # Count before listing, so that the list shows the participant's reaction to the earlier responses.
        has_asked = queries is not None and len(node.responses) >= queries
        is_listed = await _is_listed(player, branch)
        for status in node.responses[seen : queries or 0]:
            shown = "the connection is closed" if status == NO_RESPONSE else status
            player.transcript.append(f"the participant asks for the outcome -> {shown}")
            seen, deadline_s = seen + 1, time.monotonic() + within_s  # the time limit applies to each query
        if has_asked or not is_listed:
            return not is_listed
        if time.monotonic() >= deadline_s:
            player.transcript.append(f"valid queries about the branch within {within_s:g} s: {len(node.responses)}")
            if node.saw_wrong_token:
                raise Broken(Rule.INQUIRY, "the participant's queries carry the token of --token-file")
            raise Broken(
                Rule.INQUIRY,
                f"the participant calls GET {node.url}/v1/outcomes/{branch.gid} until the response has an outcome, "
                "and applies that outcome",
            )
        await asyncio.sleep(_POLL_S)
