"""`outlast tx acknowledge`: records that an operator has checked the data of heuristic transactions."""

import argparse
import re
from collections import Counter
from collections.abc import Container, Iterable, Mapping
from functools import partial
from typing import Any, Final

from ...http_client import Caller
from ...response_checks import PARTICIPANTS, checked, transaction
from ..confirmation import objection
from ..nodes import with_nodes
from ..options import show_examples
from ..terminal import FAILED, OK, USAGE, complain
from .bulk import EACH_WITHIN_S, FAILURES, apply_to_all
from .listing import pages
from .output import PATIENCE_S, a_gid, path_to, print_as_asked

_RESULTS: Final = {"acknowledged": ("acknowledged", OK), **FAILURES}


def acknowledge_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast tx acknowledge`."""
    command.set_defaults(run=acknowledge)
    show_examples(command, "outlast tx acknowledge local-abcd-2-17", "outlast tx acknowledge --events")
    command.add_argument("gid", type=a_gid, nargs="*")
    command.add_argument(
        "--events", action="store_true", help="acknowledge all event deliveries that a restore has marked as incomplete"
    )
    command.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def acknowledge(arguments: argparse.Namespace) -> int:
    """Acknowledge the selected transactions."""
    if arguments.events == bool(arguments.gid):
        return complain("nothing was acknowledged: specify either gids or --events", USAGE)
    if len(arguments.gid) == 1:
        return with_nodes(arguments, _acknowledge_one)
    deliveries: dict[str, str] = {}
    if arguments.events and (status := with_nodes(arguments, partial(_find_deliveries, deliveries))) != OK:
        return status
    if deliveries and not arguments.yes:
        counts = ", ".join(f"{each} ({count})" for each, count in sorted(Counter(deliveries.values()).items()))
        found = (
            f"Deliveries were found for these topics: {counts}. They are recognized by their step names, so do not "
            "continue if one of your own sagas has a step with one of these names."
        )
        if (why := objection(found, "Acknowledge them?")) is not None:
            return complain(f"nothing was acknowledged{why}", FAILED)
    return with_nodes(arguments, partial(_acknowledge_many, arguments.gid or deliveries))


async def _find_deliveries(deliveries: dict[str, str], _: argparse.Namespace, caller: Caller) -> int:
    """Add the gid and a description of each handled event whose saga is marked as incomplete to `deliveries`."""
    answer = await caller.anywhere("GET", "/v1/participants", within_s=PATIENCE_S)
    participants = checked(answer, PARTICIPANTS, "a list of participants")["participants"]
    subscriptions = {(each["name"], topic) for each in participants for topic in each.get("topics", ())}
    async for rows, _after in pages(caller, {"heuristic": "true", "results": "false"}):
        for txn in rows:
            if is_marked_delivery(txn, subscriptions):
                step = txn["branches"][0]
                deliveries[txn["gid"]] = f"{step['branch']} for {step['participant']}"
    return OK


def is_marked_delivery(txn: Mapping[str, Any], subscriptions: Container[tuple[str, str]]) -> bool:
    """Whether a saga that is marked as incomplete has delivered events. subscriptions: participants with a topic.

    A restore rebuilds such a saga from the subscriber's record alone, because the publisher keeps no record of its own
    step. The name of the subscriber's step, which is the topic, is therefore all that identifies an event. Steps that
    users leave unnamed are named after their participant, so such a name proves nothing even if it is also a topic.
    """
    match txn:
        case {"heuristic": "incomplete", "state": "committed", "branches": [step]}:
            participant, name = step["participant"], step["branch"]
            is_default = re.fullmatch(rf"{re.escape(participant)}(-\d+)?", name) is not None
            return (participant, name) in subscriptions and not is_default
    return False


async def _acknowledge_one(arguments: argparse.Namespace, caller: Caller) -> int:
    (gid,) = arguments.gid
    answer = await caller.anywhere("POST", path_to(gid, "/acknowledge"), within_s=PATIENCE_S)
    print_as_asked(arguments, transaction(answer))
    return OK


async def _acknowledge_many(gids: Iterable[str], arguments: argparse.Namespace, caller: Caller) -> int:
    async def send(gid: str) -> str:
        transaction(await caller.anywhere("POST", path_to(gid, "/acknowledge"), within_s=EACH_WITHIN_S))
        return "acknowledged"

    if_none = "no event delivery is marked as incomplete"
    return await apply_to_all(gids, send, _RESULTS, if_none=if_none, as_json=arguments.json)
