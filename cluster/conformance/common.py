"""The cases that apply to both protocols, such as the first run, clusters, refusals, epochs and tokens."""

import asyncio
import itertools
import secrets
import warnings
from contextlib import suppress
from dataclasses import replace
from typing import Final

from outlast.coordinator import wire
from outlast.coordinator.protocol.messages import Gid, Pending, Prepared, Refused, StaleEpoch, Stamp

from ..http_client import Caller, Unreachable
from .model import SAGAS, TWO_PHASE, Protocol
from .orders import expect_one_result
from .player import BRANCH, Branch, Player, Response
from .rules import Broken, CannotCheck, Rule, Skipped, Unsupported

LARGEST_BYTES: Final = {"prepare": 200_000, "do": 200_000, "undo": 400_000, "open_sagas": 7_000_000}
"""The largest body of each request under a node's default limits. A test compares these sizes with the manual."""

RESTORED_EPOCH: Final = 100_002
"""An epoch of a restored cluster. Its gids, as numbers, exceed 2^53."""


async def first_run(player: Player, protocol: Protocol) -> None:
    """Find out whether the participant supports the protocol, and how the payload changes its data."""
    branch, before = player.branch(), await player.look()
    try:
        response = await player.send(protocol.work, branch)
    except Unsupported:
        if protocol is SAGAS and (change := await player.look() - before):
            player.transcript.append(f"the output of --look changed by {change:f}")
            raise Broken(
                Rule.RESPONSES,
                "a step that has run gets status 200. After a 404, 405 or 501, a node never compensates the step",
            ) from None
        raise
    if isinstance(response.answer, StaleEpoch):
        player.new_epoch(response.answer.epoch + 1)
        raise Broken(Rule.CLUSTERS, "the first message of a new cluster is accepted, whatever its epoch")
    if isinstance(response.answer, Refused):
        raise Skipped(f"the participant refused the `{protocol.work}` request ({response.answer.reason})")
    player.reserves |= isinstance(response.answer, Prepared) and response.answer.reserved
    if response.word == "prepared":
        await player.expect(Rule.DECISIONS, "committed", "commit", branch)
    player.units[protocol] = await player.look() - before
    if player.target.look is not None and not player.units[protocol] and response.word in ("prepared", "done"):
        raise CannotCheck(
            f"--look prints the same number before and after {' and '.join(protocol.success)}: either the command "
            "does not show the work of --payload, or the participant has not committed that work"
        )
    player.accepted[protocol] = response.word


async def require_accepted(player: Player, protocol: Protocol) -> None:
    """Raise `CannotCheck` if the payload is refused even for a new cluster, where no rule could explain the refusal."""
    player.new_epoch()
    branch = player.branch(Gid(f"{player.cluster}-new", player.epoch, 1))
    if isinstance(answer := (await player.send(protocol.work, branch)).answer, Refused):
        raise CannotCheck(
            f"the participant has begun to refuse the payload ({answer.reason}): it must succeed about 300 times. "
            "Use {n} in --payload for a value that must be unique"
        )
    await player.finish_case()


async def two_clusters(player: Player, protocol: Protocol) -> None:
    """The epoch, floor and open sagas of one cluster must not affect another, even one with a similar name.

    The numbers are as low as possible, to do little harm to a participant that mixes up clusters.
    """
    rule, other, epoch = Rule.CLUSTERS, f"{player.cluster}-other", player.epoch
    ended, kept, later = (player.branch(player.branch().gid._replace(cluster=other)) for _ in range(3))
    floor = player.branch().gid
    player.new_epoch()
    await player.send(protocol.rollback, player.branch())
    await player.start(rule, protocol, ended, epoch=epoch)
    await player.send(protocol.rollback, ended, epoch=epoch)
    # A participant that does not record the rollback at all breaks another rule, which a later case reports.
    is_recorded = (await player.send(protocol.work, ended, epoch=epoch)).word == "refused"
    if not is_recorded:
        await player.send(protocol.rollback, ended, epoch=epoch)
    if protocol is TWO_PHASE:
        await player.send("abort", player.branch(), floor=floor)
    else:
        await player.start(rule, protocol, kept, epoch=epoch)
        with suppress(Unsupported):
            await player.open_sagas(floor)
        await player.start(rule, protocol, kept, epoch=epoch)
    if is_recorded:
        await player.expect(rule, "refused", protocol.work, ended, epoch=epoch)
    await player.start(rule, protocol, later, epoch=epoch)


async def two_branches(player: Player, protocol: Protocol) -> None:
    """Two branches of one transaction have separate records."""
    first = player.branch()
    await player.roll_back(Rule.KEYS, protocol, first)
    await player.start(Rule.KEYS, protocol, player.branch(first.gid, f"{BRANCH}-2"))


async def restored_gids(player: Player, protocol: Protocol) -> None:
    """Neighbouring gids have separate records, even if a floating-point number cannot tell them apart."""
    player.new_epoch(RESTORED_EPOCH)
    await player.roll_back(Rule.KEYS, protocol, player.branch(player.gid(1)))
    try:
        await player.start(Rule.KEYS, protocol, player.branch(player.gid(2)))
    except Broken as broken:
        advice = "Store a gid as text or in 64-bit integers, not in a floating-point number"
        raise Broken(broken.rule, f"{broken.expected}. {advice}") from broken


async def refusal(player: Player, protocol: Protocol) -> None:
    """A refusal is final, even if the work would succeed by the time that a duplicate arrives."""
    if player.target.refused is None:
        raise Skipped("use --refused to give a payload that the participant refuses")
    branch, before = player.branch(), await player.look()
    response = await player.send(protocol.work, branch, refused=True)
    if isinstance(response.answer, Pending):
        raise Skipped(f"the refusal of --refused is only temporary ({response.answer.reason})")
    if response.word != "refused":
        raise CannotCheck(f"the participant responds to the payload of --refused with {response.word}")
    # A node sends no rollback after a refusal, so the work must be gone already.
    await player.expect_change(Rule.REFUSALS, before, 0 * before)
    await player.expect(Rule.REFUSALS, "refused", protocol.work, branch)
    await player.roll_back(Rule.REFUSALS, protocol, branch)
    await player.expect_change(Rule.REFUSALS, before, 0 * before)
    player.records_refusals.add(protocol)


async def lock_conflict(player: Player, protocol: Protocol) -> None:
    """Work may fail on the locks of a prepared branch. If the participant then refuses it, that refusal is final.

    This is the only failure in the participant's database that the check can provoke. Many participants handle it in
    other code than the refusal of `--refused`.
    """
    rule, holder, branch = Rule.REFUSALS, player.branch(), player.branch()
    response, is_held = await contend(player, rule, protocol, holder, branch)
    if is_held:
        player.prepares_two |= response.word == "prepared"
        await player.roll_back(rule, TWO_PHASE, holder)
    if response.word == "refused":
        await player.expect(rule, "refused", protocol.work, branch)


async def contend(
    player: Player, rule: Rule, protocol: Protocol, holder: Branch, branch: Branch
) -> tuple[Response, bool]:
    """Prepare `holder`, and then send the work of `branch`. If that work waits for locks, abort `holder`.

    Returns the response to the work, and whether `holder` is still prepared.
    """
    target = player.target
    await player.start(rule, TWO_PHASE, holder)
    working = asyncio.create_task(player.send(protocol.work, branch))
    try:
        # Work that is still waiting must have most of its timeout left when the locks are released.
        _, waiting = await asyncio.wait({working}, timeout=min(target.conflict_s, target.timeout_s / 4))
        if waiting:
            await player.roll_back(rule, TWO_PHASE, holder)
        return await working, not waiting
    finally:
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)  # only the first failure is reported


async def lost_response(player: Player, protocol: Protocol) -> None:
    """Work is rolled back from its record, although a node that missed the response cannot acknowledge the work."""
    rule = Rule.DECISIONS if protocol is TWO_PHASE else Rule.COMPENSATION
    branch, before = player.branch(), await player.look()
    await player.start(rule, protocol, branch)
    player.transcript.append("the response is lost, so the node has no result and does not set acknowledged")
    try:
        await player.roll_back(rule, protocol, replace(branch, acknowledged=False, result=None))
    except Broken as broken:  # the same message has a valid response when it has these fields
        raise Broken(rule, f"the {protocol.rollback} succeeds, using only the participant's own record") from broken
    await player.expect_change(rule, before, 0 * before)


async def failover(player: Player, protocol: Protocol) -> None:
    """A new leader sends the work again, and then ends the branch. The higher epoch must not change the record."""
    rule, accepted = Rule.IDEMPOTENCE, player.accepted[protocol]
    for commits in (False, True) if accepted == "prepared" else (False,):
        player.transcript.clear()
        branch, before = player.branch(), await player.look()
        first = await player.expect(rule, accepted, protocol.work, branch)
        player.new_epoch()
        expect_one_result(rule, [first, await player.expect(rule, accepted, protocol.work, branch)])
        if commits:
            await player.expect(rule, "committed", "commit", branch)
        else:
            await player.roll_back(rule, protocol, branch)
        await player.expect_change(rule, before, commits * player.units[protocol])


async def large_requests(player: Player, protocol: Protocol) -> None:
    """The largest requests that a node can send are accepted. The rollback comes first, so that no work is done."""
    rule, branch = Rule.RESPONSES, player.branch()
    try:
        await player.roll_back(rule, protocol, branch, size=LARGEST_BYTES.get(protocol.rollback, 0))
        await player.expect(rule, "refused", protocol.work, branch, size=LARGEST_BYTES[protocol.work])
        if protocol is SAGAS:
            with suppress(Unsupported), warnings.catch_warnings():
                # aiohttp warns that the body may delay other tasks, but the check has none at this point.
                warnings.filterwarnings("ignore", "Sending a large body directly", ResourceWarning)
                # No saga is below this floor, so no record can be deleted.
                await player.open_sagas(Gid(player.cluster, 1, 1), size=LARGEST_BYTES["open_sagas"])
    except Broken as broken:
        raise Broken(rule, "request bodies of up to 8 MiB are accepted, and unknown fields are ignored") from broken


async def stale_work(player: Player, protocol: Protocol) -> None:
    """Work from a former leader is rejected, and the same work from the current leader is accepted."""
    branch, former = player.branch(), player.epoch
    player.new_epoch()
    await player.send(protocol.rollback, player.branch())
    response = await player.expect(Rule.STALE_WORK, "409 stale_epoch", protocol.work, branch, epoch=former)
    if isinstance(response.answer, StaleEpoch) and response.answer.epoch != player.epoch:
        raise Broken(Rule.STALE_WORK, f"the response has the epoch {player.epoch}, not {response.answer.epoch}")
    await player.start(Rule.STALE_WORK, protocol, branch)


async def stale_decisions(player: Player, protocol: Protocol) -> None:
    """The other messages are accepted from a former leader, and from an operator, who sends epoch 0."""
    rule, accepted = Rule.STALE_DECISIONS, player.accepted[protocol]
    decisions = {"abort": "aborted", "commit": "committed", "undo": "undone", "halt": accepted}
    for by_operator, call in itertools.product((False, True), protocol.calls[1:]):
        if (call, accepted) == ("commit", "read_only"):
            continue
        player.transcript.clear()
        branch, former = player.branch(), 0 if by_operator else player.epoch
        await player.start(rule, protocol, branch)
        player.new_epoch()
        await player.send(protocol.rollback, player.branch())
        try:
            await player.expect(rule, decisions[call], call, branch, epoch=former)
        except Broken as broken:  # a stale_epoch is not even a valid response to these messages
            raise Broken(rule, f"the response to the last {call} is {decisions[call]}") from broken


async def lost_record(player: Player, protocol: Protocol) -> None:
    """The rollback of acknowledged work that has no record is contradicted, and so is its retry."""
    branch = player.branch()
    branch.acknowledged = True
    for _ in range(2):
        await player.expect(Rule.LOST_RECORDS, "409 unknown", protocol.rollback, branch)


async def missing_token(player: Player, protocol: Protocol) -> None:
    """Every endpoint rejects a request without the token, or with another token."""
    target = player.target
    if target.token is None:
        raise Skipped("give the participant's token with --participant-token-file")
    for token, shown in ((None, "no token"), (secrets.token_hex(16), "a wrong token")):
        branch = player.branch()
        player.note_work(protocol.work, branch)
        stamp = Stamp(epoch=player.epoch, deadline_ms=round(1000 * target.timeout_s))
        requests: dict[str, object] = {
            f"/{call}": wire.request_to_wire(player.message(call, branch), stamp) for call in reversed(protocol.calls)
        }
        if protocol is SAGAS:
            requests["/open_sagas"] = wire.open_sagas_to_wire(player.cluster, player.epoch, 0, ())
        requests["/branches"] = None
        async with Caller(token=token, ca=target.ca) as stranger:
            for path, body in requests.items():
                method = "GET" if body is None else "POST"
                try:
                    response = await stranger.once(method, target.url + path, body=body, within_s=target.timeout_s)
                except Unreachable as error:
                    raise Skipped(f"a request with {shown} got no response: {error}") from error
                if response.status not in (401, 403, *wire.NO_SUCH_CALL):
                    player.transcript.append(f"{method} {path} with {shown} -> {response.status}")
                    raise Broken(Rule.TOKEN, "the response is 401")
