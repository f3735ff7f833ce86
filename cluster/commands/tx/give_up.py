"""`outlast tx give-up`: marks stuck events as handled, so that the events behind them can be delivered."""

import argparse
import sys
from collections import Counter
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from outlast.participants.cli.argument_types import a_text

from ...http_client import Caller
from ...outages import is_outage
from ...response_checks import transaction, with_exception
from ..confirmation import objection
from ..nodes import with_nodes
from ..options import show_examples
from ..terminal import FAILED, OK, USAGE, complain, print_json
from ..times import a_date
from .bulk import EACH_WITHIN_S, FAILURES, apply_to_all, some
from .listing import filters_of, pages, require_registered, require_subscribed
from .output import a_gid, a_key, event_keys_of, path_to

_RESULTS: Final = {
    "given_up": ("given up", OK),
    "handled": ("handled in the meantime", OK),
    "split": ("split into single events and not given up (run this command again once they are stuck)", FAILED),
    "kept": ("kept", OK),
    **FAILURES,
}

_MORE_MAY_WAIT: Final = (
    "more matching events may be queued behind these in the publisher's database. They were not given up, and are "
    "delivered next; if they get stuck too, run this command again"
)

_MAY_STILL_SUCCEED: Final = (
    "warning: an attempt that is already running can still succeed. Before you handle an event manually, stop the "
    "subscriber, and check its data"
)


def give_up_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast tx give-up`."""
    command.set_defaults(run=give_up)
    show_examples(command, "outlast tx give-up --participant mail --topic order.placed --note 'sent by hand'")
    command.add_argument("gid", type=a_gid, nargs="*", help="only the event or batch that this saga delivers")
    command.add_argument("--participant", type=a_text, metavar="NAME", help="only events for this subscriber")
    command.add_argument("--topic", type=a_text, help="only events with this topic")
    command.add_argument("--key", type=a_key, help="only events with exactly this key")
    command.add_argument("--since", type=a_date, metavar="TIME", help="only events that were first sent since TIME")
    command.add_argument("--until", type=a_date, metavar="TIME", help="like --since, but before TIME")
    command.add_argument("--note", metavar="TEXT", help="an explanation, stored with each event's saga")
    command.add_argument("--force", action="store_true", help="also give up events that an outage or a lock delays")
    command.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def give_up(arguments: argparse.Namespace) -> int:
    """Give up the selected events."""
    if not arguments.gid and not _has_filters(arguments):
        return complain(
            "nothing was given up: select events with a filter such as --participant or --topic, or by gid", USAGE
        )
    events: dict[str, dict[str, Any]] = {}
    if (status := with_nodes(arguments, partial(_find, events))) != OK:
        return status
    is_explicit = arguments.gid or arguments.key is not None or arguments.force
    kept = {} if is_explicit else _keep_during_outage(events)
    if kept and not events:
        if arguments.json:
            print_json({result: [*kept] if result == "kept" else [] for result in _RESULTS})
        return complain(f"nothing was given up: {_why_kept(kept)}", FAILED)
    if kept:
        complain(_why_kept(kept), OK)
    if events and not arguments.yes:
        count = sum(len(event_keys_of(txn)) for txn in events.values())
        are, them = ("event is", "it") if count == 1 else ("events are", "them")
        found = f"{count} {are} stuck: {some(map(_described, events.values()))}"
        found += f"\nLast errors: {'; '.join(_errors(events))}"
        question = f"Give {them} up? Outlast will not deliver {them} again, and will discard the data."
        if (why := objection(found, question)) is not None:
            return complain(f"nothing was given up{why}", FAILED)
    return with_nodes(arguments, partial(_give_up_all, events, kept))


async def _find(events: dict[str, dict[str, Any]], arguments: argparse.Namespace, caller: Caller) -> int:
    """Add the sagas of all selected events to `events`, by gid. If there are none, report any likely mistake."""
    events |= await _undelivered(arguments, caller, stuck=True)
    if others := [gid for gid in arguments.gid if gid not in events]:
        return complain(
            f"nothing was given up: {some(others)} {'does' if len(others) == 1 else 'do'} not deliver a stuck event"
            f"{' that matches the filters' if _has_filters(arguments) else ''}. See `outlast tx list --state stuck`",
            FAILED,
        )
    if arguments.key is not None and (batches := [gid for gid, txn in events.items() if txn.get("covers")]):
        return complain(
            f"nothing was given up: the event is in the batch {some(batches)}, whose subscriber has not reported "
            "whether it has handled the batch. Start the subscriber, or give up the whole batch by passing "
            "its gid instead of --key",
            FAILED,
        )
    if events:
        return OK
    if pending := await _undelivered(arguments, caller, stuck=False):
        return complain(
            "nothing was given up: the matching events are not stuck yet, because they have been failing for "
            f"less than stuck_after_s (5 minutes by default): {some(map(_described, pending.values()))}",
            FAILED,
        )
    if arguments.participant is not None:
        await require_registered(caller, arguments.participant)
    if arguments.topic is not None:
        await require_subscribed(caller, arguments.topic)
    if arguments.key is not None:
        return complain(f"nothing was given up: no event that is being delivered matches {_filters(arguments)}", FAILED)
    return OK


def _keep_during_outage(events: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Remove the events that an outage or a lock delays from `events`, and return them.

    An outage makes all of a subscriber's events stuck, including those that its handler can process. Operators cause
    such an outage themselves when they stop the subscriber to handle one bad event by hand.
    """
    return {
        gid: events.pop(gid)
        for gid, txn in list(events.items())
        # A batch whose handler fails is split, so a batch gets stuck only if its subscriber does not answer.
        if txn.get("covers") or any(map(is_outage, txn["waiting_for"]))
    }


def _why_kept(kept: Mapping[str, dict[str, Any]]) -> str:
    count = sum(len(event_keys_of(txn)) for txn in kept.values())
    return (
        f"keeping {count} {'event' if count == 1 else 'events'} that the handler may be able to process "
        f"({some(map(_described, kept.values()), separator='; ')}). The last attempts failed for reasons that may be "
        f"temporary: {some(_errors(kept), separator='; ')}. Fix the cause, wait a minute for the retries, and run "
        "this command again. To give up such events anyway, select them by gid or --key, or pass --force"
    )


def _errors(events: Mapping[str, dict[str, Any]]) -> list[str]:
    """The kinds of errors that block the events, with their counts. The most frequent comes first."""
    counts: Counter[str] = Counter()
    for txn in events.values():
        for wait in txn["waiting_for"]:
            kind = with_exception((wait["trouble"] or "no answer").partition(": ")[0], wait)
            counts[kind] += len(event_keys_of(txn))
    return [f"{kind} for {count} {'event' if count == 1 else 'events'}" for kind, count in counts.most_common()]


def _has_filters(arguments: argparse.Namespace) -> bool:
    return any((arguments.participant, arguments.topic, arguments.key, arguments.since, arguments.until))


def _filters(arguments: argparse.Namespace) -> str:
    has_others = any((arguments.participant, arguments.topic, arguments.since, arguments.until))
    return f"the key {arguments.key!r}" + (" and the other filters" if has_others else "")


async def _undelivered(arguments: argparse.Namespace, caller: Caller, *, stuck: bool) -> dict[str, dict[str, Any]]:
    """The sagas of the selected events that wait for their subscriber, by gid. stuck: only those that are stuck."""
    query = filters_of(arguments)
    states = ["stuck"] if stuck else ["committing", "preparing"]  # a batch is undecided until it is handled
    return {
        txn["gid"]: txn
        for state in states
        async for rows, _after in pages(caller, query | {"state": state, "results": "false"})
        for txn in rows
        if _is_selected(txn, arguments, stuck=stuck)
    }


def _is_selected(txn: dict[str, Any], arguments: argparse.Namespace, *, stuck: bool) -> bool:
    """Whether the saga delivers a selected event, and waits for the subscriber rather than for the publisher."""
    if not (keys := event_keys_of(txn)):
        return False
    handler = txn["branches"][0]
    waiting = [each for each in txn.get("waiting_for", ()) if each["branch"] == handler["branch"]]
    return (
        any(each.get("stuck") or not stuck for each in waiting)
        and (not arguments.gid or txn["gid"] in arguments.gid)
        and arguments.participant in (None, handler["participant"])
        and arguments.topic in (None, handler["branch"])
        and arguments.key in (None, *keys)
    )


def _described(txn: dict[str, Any]) -> str:
    handler = txn["branches"][0]
    return f"{handler['branch']} {some(event_keys_of(txn))} for {handler['participant']}"


async def _give_up_all(
    events: Mapping[str, dict[str, Any]],
    kept: Mapping[str, dict[str, Any]],
    arguments: argparse.Namespace,
    caller: Caller,
) -> int:
    """Resolve each event's handler step as done, and acknowledge the resolution."""
    unchanged: set[str] = set()
    given_up: list[str] = []

    async def give_up_one(gid: str) -> str:
        body = {"branch": events[gid]["branches"][0]["branch"], "outcome": "commit", "note": arguments.note}
        if events[gid].get("covers"):  # older nodes have no batches, and reject the field
            body["whole_batch"] = True
        answer = await caller.anywhere("POST", path_to(gid, "/resolve"), body=body, within_s=EACH_WITHIN_S)
        if answer.code == "nothing_owed":
            unchanged.add(gid)
            # Only a batch can abort. Its events are then delivered one by one.
            now = transaction(await caller.anywhere("GET", path_to(gid), within_s=EACH_WITHIN_S))
            return "split" if now["decision"] == "abort" else "handled"
        transaction(answer)
        transaction(await caller.anywhere("POST", path_to(gid, "/acknowledge"), within_s=EACH_WITHIN_S))
        given_up.append(_described(events[gid]))
        return "given_up"

    status = await apply_to_all(
        events,
        give_up_one,
        _RESULTS,
        if_none="no stuck event matches the filters",
        as_json=arguments.json,
        count_of=lambda gid: len(event_keys_of(events.get(gid) or kept[gid])),
        settled=dict.fromkeys(kept, "kept"),
    )
    if given_up and not arguments.json:
        print(f"given up: {some(given_up, separator='; ')}", file=sys.stderr)
    if events and status == OK and not arguments.json:
        print(_MORE_MAY_WAIT, file=sys.stderr)
    if any(is_outage(wait) for gid in events.keys() - unchanged for wait in events[gid]["waiting_for"]):
        complain(_MAY_STILL_SUCCEED, OK)
    if events.keys() - unchanged:  # a request that was not answered may have taken effect too
        complain("warning: take a new backup now. Restoring an older one could deliver events that you gave up", OK)
    return status
