"""The cases that send the messages of one branch in every order, and two of them at the same time."""

import asyncio
import itertools
import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from outlast.coordinator.protocol.messages import Done

from .model import TWO_PHASE, Protocol, predict
from .player import Branch, Player, Response
from .rules import Broken, Rule

_LONGEST_ORDER: Final = 3


def rules_of_orders(protocol: Protocol) -> tuple[Rule, ...]:
    """The rules that `in_order` tests. Most other cases assume that these hold."""
    if protocol is TWO_PHASE:
        return Rule.RESPONSES, Rule.IDEMPOTENCE, Rule.DECISIONS, Rule.TOMBSTONES, Rule.CONTRADICTIONS
    return Rule.RESPONSES, Rule.IDEMPOTENCE, Rule.COMPENSATION, Rule.EMPTY_COMPENSATION, Rule.HALT


def orders(protocol: Protocol, accepted: str) -> list[tuple[str, ...]]:
    """Every order of up to three messages, shortest first. An order that leaves a branch prepared ends in an abort."""
    found = dict.fromkeys(
        (*order, "abort") if predict(order, accepted).state == "prepared" else order
        for length in range(1, _LONGEST_ORDER + 1)
        for order in itertools.product(protocol.calls, repeat=length)
    )
    # A read-only vote needs no record, so the participant may have forgotten it.
    return sorted((order for order in found if accepted != "read_only" or not _commits_work(order)), key=len)


def _commits_work(order: Sequence[str]) -> bool:
    return contains(order, ("prepare", "commit"))


def contains(order: Sequence[str], part: Sequence[str]) -> bool:
    """Whether the calls of `part` occur in `order`, in the same sequence."""
    remaining = iter(order)
    return all(call in remaining for call in part)


async def in_order(player: Player, protocol: Protocol, order: Sequence[str]) -> None:
    """Send the messages sequentially. The responses and the data must be those of the model."""
    branch, before, responses = player.branch(), await player.look(), []
    prediction = predict(order, player.accepted[protocol])
    for count, (call, wanted) in enumerate(zip(order, prediction.responses, strict=True), start=1):
        responses.append(response := await player.send(call, branch))
        if response.word != wanted:
            raise Broken(_blame(order[:count], wanted, response.word), f"the response to the last {call} is {wanted}")
        expect_one_result(Rule.HALT if call == "halt" else Rule.IDEMPOTENCE, responses)
    # All shorter orders have passed, so a wrong effect is due to the repetition, or else to the last message.
    last = prediction.responses[-1]
    rule = Rule.IDEMPOTENCE if len(set(order)) < len(order) else _blame(order, last, last)
    await player.expect_change(rule, before, prediction.effects * player.units[protocol])


def _blame(order: Sequence[str], wanted: str, actual: str) -> Rule:
    """The rule that governs the last message of `order`."""
    call = order[-1]
    first = next((each for each in order if each != "commit"), call)  # the message that created the record
    if wanted.startswith("409"):
        return Rule.TOMBSTONES if first == "abort" and actual == "409 unknown" else Rule.CONTRADICTIONS
    if order[-2:-1] == (call,) or (call in order[:-1] and wanted in ("prepared", "read_only", "done", "started")):
        return Rule.IDEMPOTENCE
    if "halt" in (first, call):
        return Rule.HALT
    return {"abort": Rule.TOMBSTONES, "undo": Rule.EMPTY_COMPENSATION, "do": Rule.COMPENSATION}.get(
        first, Rule.DECISIONS
    )


def expect_one_result(rule: Rule, responses: Iterable[Response]) -> None:
    """Different results in the responses about one step break `rule`."""
    results = [json.loads(each.answer.result or "null") for each in responses if type(each.answer) is Done]
    if other := [result for result in results if result != results[0]]:
        first, second = json.dumps(results[0]), json.dumps(other[0])
        raise Broken(rule, f"every done response has the stored result, {first:.100}, but one has {second:.100}")


def overlaps(protocol: Protocol, accepted: str) -> Iterator[tuple[tuple[str, ...], tuple[str, str]]]:
    """The pairs of messages that nodes can send at the same time, each with the messages that precede it."""
    for earlier in ((), (protocol.work,)):
        for pair in itertools.combinations_with_replacement(protocol.calls, 2):
            if "commit" not in pair or (earlier and "abort" not in pair and accepted == "prepared"):
                yield earlier, pair


async def overlapping(player: Player, protocol: Protocol, earlier: Sequence[str], pair: tuple[str, str]) -> None:
    """Send two messages at about the same time. One of their two orders must explain the responses and the data."""
    accepted, later = player.accepted[protocol], (protocol.work, protocol.rollback)
    for gap_s in player.target.gaps_s:
        player.transcript.clear()
        branch, before = player.branch(), await player.look()
        responses = [await player.send(call, branch) for call in earlier]
        responses += await _together(player, branch, pair, gap_s)
        responses += [await player.send(call, branch) for call in later]
        straight, swapped = (predict((*earlier, *calls, *later), accepted) for calls in (pair, pair[::-1]))
        at = len(earlier)
        swapped.responses[at : at + 2] = reversed(swapped.responses[at : at + 2])
        fitting = [each for each in (straight, swapped) if each.responses == [response.word for response in responses]]
        if not fitting:
            calls = (*earlier, *pair, *later)
            options = dict.fromkeys(
                ", ".join(f"{call} -> {word}" for call, word in zip(calls, each.responses, strict=True))
                for each in (straight, swapped)
            )
            raise Broken(Rule.LOCKING, "; or ".join(options))
        expect_one_result(Rule.LOCKING, responses)
        await player.expect_change(Rule.LOCKING, before, fitting[0].effects * player.units[protocol])
        await player.finish_case()


async def _together(player: Player, branch: Branch, pair: tuple[str, str], gap_s: float) -> list[Response]:
    async def after(delay_s: float, call: str) -> Response:
        await asyncio.sleep(max(delay_s, 0))
        return await player.send(call, branch)

    player.transcript.append("at the same time:")
    at = len(player.transcript)
    # Wait for both even if one fails, so that no message is in flight when the branch is rolled back.
    outcomes = await asyncio.gather(after(-gap_s, pair[0]), after(gap_s, pair[1]), return_exceptions=True)
    player.transcript[at:] = [f"  {line}" for line in player.transcript[at:]]
    responses = []
    for outcome in outcomes:
        if isinstance(outcome, Broken):  # each of the messages has a valid response when it is sent alone
            raise Broken(Rule.LOCKING, outcome.expected)
        if isinstance(outcome, BaseException):
            raise outcome
        responses.append(outcome)
    return responses
