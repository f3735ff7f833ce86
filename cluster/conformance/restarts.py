"""The case that kills and restarts the participant. Restarts are slow, so one restart serves many branches."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from urllib.parse import urlsplit

from outlast.coordinator.tls import client_context

from .common import contend
from .model import SAGAS, TWO_PHASE, Protocol
from .player import Branch, Player
from .rules import Rule, Skipped, Unsupported
from .stand_in_node import StandInNode
from .target import Target
from .two_phase import wait_for_queries


async def restart(player: Player, protocol: Protocol, node: StandInNode | None) -> None:
    """Records, effects, outcome queries, the epoch and whatever allowed records to be deleted all survive a crash."""
    if (command := player.target.restart) is None:
        raise Skipped("use --restart to give a command that kills and restarts the participant")
    rule, accepted, before = Rule.DURABILITY, player.accepted[protocol], await player.look()
    stale, former = player.branch(), player.epoch
    player.new_epoch()
    ended = await _end_branches(player, protocol)
    earlier_connections = player.connections
    rolled_back, kept = await _start_branches(player, protocol)

    connections, has_survived = player.connections, False
    if connections == earlier_connections:
        await _run(command)
    else:  # the participant closes connections after its responses, so a new connection would not prove a kill
        has_survived = await _connection_survives(player.target, command)
    player.transcript.append("--restart")

    await player.expect(rule, "409 stale_epoch", protocol.work, stale, epoch=former)
    if accepted == "prepared" and node is not None and player.asks:
        node.respond(str(kept.gid))
        await wait_for_queries(player, node, kept, queries=2)  # the first may still come from the killed process
    if rolled_back is not None:
        await player.roll_back(rule, protocol, rolled_back)
    if accepted == "prepared":
        await player.expect(rule, "committed", "commit", kept)
    elif protocol is SAGAS:
        await player.expect(rule, accepted, "halt", kept)
    for branch in ended:
        await player.expect(rule, "refused", protocol.work, branch)
    await player.expect_change(rule, before, player.units[protocol])
    if has_survived or player.connections == connections:
        raise Skipped(
            "a connection from before --restart still works, so the command has not killed the participant. If a "
            "proxy holds that connection, check the participant's own URL, or restart the proxy too"
        )


async def _end_branches(player: Player, protocol: Protocol) -> list[Branch]:
    """Return branches whose work must be refused from now on, each for a different reason."""
    rule = Rule.DURABILITY
    deleted, tombstone, halted, refused = (player.branch() for _ in range(4))
    ended = [tombstone, deleted]
    await player.roll_back(rule, protocol, deleted)
    await player.roll_back(rule, protocol, tombstone, floor=tombstone.gid if protocol is TWO_PHASE else None)
    if protocol is SAGAS:
        with suppress(Unsupported):
            await player.open_sagas(tombstone.gid)
        await player.expect(rule, "refused", "halt", halted)
        ended.append(halted)
    if protocol in player.records_refusals:
        response = await player.send(protocol.work, refused, refused=True)
        if response.word == "refused":  # otherwise the attempt has failed temporarily, and has no record
            ended.append(refused)
    return ended


async def _start_branches(player: Player, protocol: Protocol) -> tuple[Branch | None, Branch]:
    """Return a branch to roll back, unless locks allow only one prepared branch, and a branch to keep."""
    rule, first, second = Rule.DURABILITY, player.branch(), player.branch()
    if protocol is SAGAS:
        await player.start(rule, protocol, first)
        await player.start(rule, protocol, second)
        return first, second
    if player.prepares_two:
        response, is_held = await contend(player, rule, protocol, first, second)
        if is_held and response.word == "prepared":
            return first, second
        await player.finish_case()
    await player.start(rule, protocol, only := player.branch())
    return None, only


async def _run(command: Callable[[], Awaitable[object]]) -> None:
    restarting = asyncio.ensure_future(command())
    try:
        await asyncio.shield(restarting)
    finally:
        await restarting  # even after Ctrl-C, because only a running participant can abort the branch


async def _connection_survives(target: Target, command: Callable[[], Awaitable[object]]) -> bool:
    """Open a connection, run the command, and return whether a request on that connection still gets a response."""
    url = urlsplit(target.url)
    tls = client_context(target.ca) if url.scheme == "https" else None
    try:
        async with asyncio.timeout(target.timeout_s):
            reader, writer = await asyncio.open_connection(url.hostname, url.port or (443 if tls else 80), ssl=tls)
    except OSError as error:
        raise Skipped(f"cannot open a connection to see whether --restart kills the participant: {error!r}") from error
    try:
        await _run(command)
        with suppress(OSError):
            # The request needs no token, because a 401 also shows that the process is alive.
            writer.write(f"GET {url.path}/branches HTTP/1.0\r\nHost: {url.netloc}\r\n\r\n".encode())
            return bool(await asyncio.wait_for(reader.read(1), target.timeout_s))
        return False
    finally:
        writer.transport.abort()
