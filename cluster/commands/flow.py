"""`outlast flow`: shows all events that share a key, such as an order number, and their delivery status."""

import argparse
import time
from typing import Any, Final
from urllib.parse import quote

from ..doctor.findings import lasting, seconds_of
from ..http_client import Caller
from ..response_checks import FLOW, checked
from .nodes import add_nodes, with_nodes
from .options import show_examples
from .terminal import FAILED, OK, UNKNOWN, complain, print_json, table
from .tx.output import a_key

_PATIENCE_S: Final = 20.0
"""The request timeout. It is long because the node waits for unresponsive participants."""


def flow_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast flow`."""
    command.set_defaults(run=with_nodes, work=flow, only_shows=True)
    show_examples(command, "outlast flow 1700")
    command.add_argument("key", type=a_key, help="the key of the events, such as an order number")
    add_nodes(command)


async def flow(arguments: argparse.Namespace, caller: Caller) -> int:
    """Print the events in order."""
    path = f"/v1/flows/{quote(arguments.key, safe='')}"
    answer = await caller.anywhere("GET", path, within_s=_PATIENCE_S, try_s=_PATIENCE_S / 2)
    found = checked(answer, FLOW, "a flow")
    if arguments.json:
        print_json(found)
    else:
        _print(found)
    silent = "; ".join(
        f"{each['participant']} did not report all of its events: {each['trouble']}" for each in found["unanswered"]
    )
    if not found["events"]:
        return complain(silent or f"no event with the key {arguments.key} is retained", UNKNOWN if silent else FAILED)
    return complain(f"some events may be missing: {silent}", OK) if silent else OK


def _print(found: dict[str, Any]) -> None:
    if found["more"]:
        print("older events that were delivered are omitted")
    rows = [
        (
            _time(each["published_at"] or each["due_at"] or each["began_at"]),
            each["topic"],
            f"{each['publisher']} > {each['listener'] or 'nobody'}",
            _what(each, time.time()),
        )
        for each in found["events"]
    ]
    for line in table(rows):
        print(line)


def _time(date: str) -> str:
    """Format a timestamp as a time of day, with the date unless it is today."""
    day, _, at = date.partition("T")
    return at if day == time.strftime("%Y-%m-%d", time.gmtime()) else f"{day} {at}"


def _what(event: dict[str, Any], now: float) -> str:
    """Describe an event's outcome, or what the event is waiting for."""
    began_s, done_s, due_s = (seconds_of(event[name]) for name in ("began_at", "done_at", "due_at"))
    batch = f", in a batch of {size}" if (size := event.get("batch_size")) else ""
    match event["state"]:
        case "done" | "resolved":
            took_s = (done_s or 0.0) - (began_s or 0.0)
            took = f"{took_s * 1000:.0f} ms" if took_s < 1 else lasting(took_s)
            return (event["why"] or (f"done after {took}" if done_s else "done")) + batch
        case "due":
            return f"due at {_time(event['due_at'])}"
    why = "" if event["why"] is None else f": {event['why']}"
    gid = "" if event["gid"] is None else f"  [{event['gid']}]"
    return f"pending for {lasting(now - (due_s or began_s or now))}{batch}{why}{gid}"
