"""Formats transactions for the terminal, and provides the helpers that the actions of `outlast tx` share."""

import argparse
import re
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final
from urllib.parse import quote

from outlast.coordinator.protocol.messages import Gid
from outlast.coordinator.reading.json_text import json_shown
from outlast.participants.cli.argument_types import a_text
from outlast.participants.events.event import DELIVERED

from ...response_checks import awaited, with_exception
from ..terminal import UNKNOWN, complain, one_line, print_json, table

PATIENCE_S: Final = 10.0
"""The timeout of a call that does not wait for a transaction. It is long enough to cover an election."""

_LONGEST: Final = 120
"""The most characters shown of a reason in a list, or of a step's payload."""

_MADE_UP: Final = re.compile("cli(ent)?-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")

_INVISIBLE: Final = "\ufeff\u200b\r\n\t"
"""A byte order mark, a zero-width space, line endings and a tab."""

_HEADS: Final = ("STEP", "KIND", "AFTER", "STATE", "")

_HEURISTIC_MEANINGS: Final = {
    "contradicted": "a participant reports a state that contradicts the decision",
    "mixed": "an operator resolved a branch contrary to the decision, so the data may be inconsistent",
    "hazard": "a participant's records or an approval were missing during a restore, and may contradict this outcome",
    "incomplete": "this saga was recovered after a restore, and its last steps may never run",
    "resolved": "an operator resolved a branch in line with the decision",
}


def print_transaction(txn: dict[str, Any]) -> None:
    """Print one transaction: its outcome, its branches, and what it is waiting for."""
    print(f"{txn['gid']}  {txn['state']}  started {txn['started_at']}" + _dates(txn))
    if key := key_of(txn):
        print(f"  key: {key}")
    if txn.get("reason"):
        print(f"  reason: {one_line(txn['reason'])}")
    if txn.get("retryable"):
        print("  retryable: the client may try again with a new transaction")
    if pivot := pending_approval(txn):
        print(f"  the answer to its pivot {pivot} decides the saga; neither a timeout nor an abort can stop it")
    elif txn.get("closing"):
        print(f"  will be compensated unless its pivot is done: {one_line(txn['closing'])}")
    if is_saga(txn) and txn["branches"]:  # an expired transaction keeps its outcome, but no branches
        for line in table((_HEADS, *_rows(txn))):
            print(f"  {line}")
        _explain_unanswered_steps(txn)
    else:
        _print_branches(txn)
    if "heuristic" in txn:
        seen_to = f"acknowledged {txn['acknowledged_at']}" if txn.get("acknowledged_at") else "not acknowledged"
        print(f"  heuristic: {txn['heuristic']}, {seen_to}")
        if meaning := _HEURISTIC_MEANINGS.get(txn["heuristic"]):  # a newer node may report other kinds
            print(f"  {meaning}")


def in_a_line(txn: dict[str, Any]) -> Sequence[str]:
    """The cells of a transaction's row in a list: gid, protocol, state, time, key, and reason or progress."""
    troubles = [
        f"{each['branch']}: {with_exception(each['trouble'], each)}"
        for each in txn.get("waiting_for", ())
        if each["trouble"]
    ]
    news = [txn["reason"], *troubles] if txn.get("reason") else troubles
    asked = {each["branch"]: f" {json_shown(each['payload'])}" for each in txn["branches"] if "payload" in each}
    states = [f"{each['branch']} {_listed_state(each)}{asked.get(each['branch'], '')}" for each in txn["branches"]]
    heuristic = f"  {txn['heuristic']}" if "heuristic" in txn else ""
    return (
        txn["gid"],
        txn.get("protocol", "2pc"),
        txn["state"],
        _clock(txn["ended_at"] or txn["started_at"]),
        key_of(txn),
        _shortened(" ".join(("; ".join(news) or ", ".join(states)).split())) + heuristic,
    )


def _listed_state(branch: dict[str, Any]) -> str:
    """The branch's state. An event that was given up is `done` too, although its handler never succeeded."""
    return f"{branch['state']} (set by an operator)" if branch.get("resolved") else str(branch["state"])


def _clock(date: str) -> str:
    """Format a timestamp in local time, without the date if it is today."""
    try:
        at = str(datetime.fromisoformat(date).astimezone())[:19]
    except ValueError, OverflowError:  # not a timestamp, or the year 9999
        return date
    return at.removeprefix(f"{datetime.now():%Y-%m-%d }")  # noqa: DTZ005  # local time


def key_of(txn: dict[str, Any]) -> str:
    """The idempotency key, or "" if a client generated it, because such a key means nothing to the user."""
    key = str(txn.get("key") or "")
    return "" if _MADE_UP.fullmatch(key) else key


def _shortened(text: str) -> str:
    return text if len(text) <= _LONGEST else f"{text[: _LONGEST - 3]}..."


def reason_of(txn: dict[str, Any]) -> str:
    """Why a transaction was aborted."""
    refused = [
        f"{branch['branch']}: {with_exception(branch['reason'], branch)}"
        for branch in txn["branches"]
        if branch.get("reason")
    ]
    return one_line("; ".join(refused) or txn.get("reason") or "no reason given")


def is_saga(txn: dict[str, Any]) -> bool:
    """Whether the transaction is a saga. Older versions omit the protocol, and support only 2pc."""
    return txn.get("protocol") == "saga"


def pending_approval(txn: dict[str, Any]) -> str | None:
    """The name of the saga's pivot, if it is waiting for someone to complete or refuse it."""
    pivots = (row for row in txn["branches"] if row.get("kind") == "pivot")
    return next((row["branch"] for row in pivots if row["state"] == "started"), None)


def _dates(txn: dict[str, Any]) -> str:
    at = txn["ended_at"] or txn["decided_at"]
    if at:
        return f", {'ended' if txn['ended_at'] else 'decided'} {at}"
    if not is_saga(txn) or not txn.get("expires_at") or pending_approval(txn):
        return ""
    is_pivot_running = any(row.get("kind") == "pivot" and row["state"] == "running" for row in txn["branches"])
    condition = "its pivot has not run" if is_pivot_running else "undecided"
    return f", compensated if {condition} by {txn['expires_at']}"


def _print_branches(txn: dict[str, Any]) -> None:
    rows = []
    for branch in txn["branches"]:
        result = f"  {json_shown(branch['result'])}" if "result" in branch else ""
        reason = f"  {with_exception(branch['reason'], branch)}" if branch.get("reason") else ""
        rows.append((_name(branch), f"{branch['state']}{reason}{result}"))
        if branch.get("resolved"):
            rows.append(("", _by_hand(branch)))
    for line in table(rows, at_least=(19,)):
        print(f"  {line}")
    for each in txn.get("waiting_for", ()):
        print(f"  waiting for {one_line(awaited(each))}")


def _name(branch: dict[str, Any]) -> str:
    name = str(branch["branch"])
    participant = branch["participant"]
    return name if participant in (name, "") else f"{name} ({participant})"


def _by_hand(branch: dict[str, Any]) -> str:
    resolved = branch["resolved"]
    return f"{resolved['outcome']} recorded by an operator, {resolved['at']}" + (
        f": {resolved['note']}" if resolved["note"] else ""
    )


# ------------------------------------------------------------------------------------------------ sagas


def _rows(txn: dict[str, Any]) -> Iterator[Sequence[str]]:
    """One row for each step, in the order in which the steps can start."""
    waits = {each["branch"]: each for each in txn.get("waiting_for", ())}
    branches = {branch["branch"]: branch for branch in txn["branches"]}
    for branch in _in_order(branches):
        yield (
            _name(branch),
            branch.get("kind") or "step",
            ", ".join(branch.get("after", ())) or "-",
            branch["state"],
            "; ".join(_details(branch, waits.get(branch["branch"]), branches)),
        )


def _explain_unanswered_steps(txn: dict[str, Any]) -> None:
    """A new leader does not know which steps await approval, so `running` can hide a step that has already run."""
    for each in txn.get("waiting_for", ()):
        if each["for"] == "step" and each["down_since"]:
            print(
                f"  the step {each['branch']} may already have run, or be waiting for approval; "
                f"the leader will know once {each['participant']} responds"
            )


def _in_order(branches: Mapping[str, dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Sort the branches so that each comes after the branches it depends on."""
    shown: set[str] = set()
    left = list(branches.values())
    while left:
        ready = [branch for branch in left if shown.issuperset(branch.get("after", ()))] or left
        yield from ready
        shown.update(branch["branch"] for branch in ready)
        left = [branch for branch in left if branch["branch"] not in shown]


def _details(
    branch: dict[str, Any], waits: dict[str, Any] | None, branches: Mapping[str, dict[str, Any]]
) -> Iterator[str]:
    """What a step returned, why it failed, and what it waits for."""
    if branch.get("reason"):
        yield with_exception(branch["reason"], branch)
    elif branch.get("exception") and not (waits or {}).get("exception"):
        yield f"raised {branch['exception']}"
    if "result" in branch:
        yield json_shown(branch["result"])
    if branch.get("resolved"):
        yield _by_hand(branch)
    if waits is not None:
        yield f"waiting for {awaited(waits)}"
    elif branch.get("waits_until"):
        yield f"until {branch['waits_until']}"
    elif branch["state"] == "waiting":
        ahead = [name for name in branch.get("after", ()) if name in branches and branches[name]["state"] != "done"]
        yield f"waiting for {', '.join(ahead) or 'the decision'}"
    if "payload" in branch and branch["state"] in ("waiting", "running", "started", "undoing"):
        payload = json_shown(branch["payload"])
        hint = " (truncated; --json shows all of it)" if len(payload) > _LONGEST else ""
        yield f"payload {_shortened(payload)}{hint}"


# ------------------------------------------------------------------------------------------------ shared


def a_gid(text: str) -> str:
    """A gid or key, without what a file or the clipboard has added around it."""
    bare = text.strip(f"{_INVISIBLE} \xa0\"'`“”‘’[]()<>,;.:")  # noqa: RUF001  # typographic quotes
    return bare if Gid.parse(bare) else a_key(text)


def a_key(text: str) -> str:
    """An idempotency key or an event's key. Spaces and punctuation can be part of a key, so they are kept."""
    return a_text(text.strip(_INVISIBLE))


def event_keys_of(txn: dict[str, Any]) -> list[str]:
    """The keys of the events that this saga delivers: one, several for a batch, or none for any other transaction."""
    branches = txn["branches"]
    if len(branches) != 2 or branches[1]["branch"] != DELIVERED:
        return []
    held = txn.get("covers") or [txn.get("key") or ""]
    return [key.removeprefix("event/").rsplit("/", 2)[0] for key in held if key.startswith("event/")]


def path_to(gid: str, rest: str = "") -> str:
    """The API path of a transaction."""
    return f"/v1/transactions/{quote(gid, safe='')}{rest}"


def print_as_asked(arguments: argparse.Namespace, txn: dict[str, Any]) -> None:
    """Print one transaction, as text or as JSON."""
    (print_json if arguments.json else print_transaction)(txn)


def not_yet(txn: dict[str, Any]) -> int:
    """Report that the transaction is still in progress, and return the exit status."""
    return complain(f"{txn['gid']} is still {txn['state']}; check again with `outlast tx show {txn['gid']}`", UNKNOWN)
