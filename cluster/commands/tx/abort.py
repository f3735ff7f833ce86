"""`outlast tx abort`: aborts one transaction, several, or all undecided transactions that match a filter."""

import argparse
import shlex
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, Final

from ...http_client import Caller
from ...response_checks import Refusal, transaction
from ..confirmation import objection
from ..nodes import with_nodes
from ..options import show_examples
from ..terminal import FAILED, OK, UNKNOWN, USAGE, complain
from .bulk import EACH_WITHIN_S, FAILURES, apply_to_all, some
from .keys import attempts_with_key, mention_latest_attempt
from .listing import add_filters, filters_of, pages, require_registered
from .output import (
    PATIENCE_S,
    a_gid,
    a_key,
    event_keys_of,
    is_saga,
    key_of,
    not_yet,
    path_to,
    pending_approval,
    print_as_asked,
)

_ENDS: Final = {
    "cancelled": ("cancelled", OK),
    "committed": ("already committed", FAILED),
    "refused": FAILURES["refused"],
    "closing": ("not cancelled yet, because the pivot may be done", UNKNOWN),
    "retryable": ("aborted, but may be retried", UNKNOWN),
    "unanswered": FAILURES["unanswered"],
}
"""The possible results of an abort, each with its description and exit status."""
_DECIDED: Final = {"abort": "cancelled", "commit": "committed", None: "closing"}


def abort_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast tx abort`."""
    command.set_defaults(run=abort, selected_by_key=())
    show_examples(
        command,
        "outlast tx abort local-abcd-2-17",
        "outlast tx abort --key order-17",
        "outlast tx abort --all --since 14:00 --participant pricing",
    )
    command.add_argument("gid", type=a_gid, nargs="*")
    command.add_argument(
        "--key", type=a_key, action="append", default=[], help="the exact idempotency key of a transaction; repeatable"
    )
    command.add_argument("--all", action="store_true", help="abort all undecided transactions that match the filters")
    command.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    add_filters(command)


def abort(arguments: argparse.Namespace) -> int:
    """Abort the selected transactions."""
    filters = filters_of(arguments)
    is_named = bool(arguments.gid or arguments.key)
    if arguments.all == is_named or arguments.all != bool(filters):
        how = (
            "select transactions in one of two ways: by gid or --key, or with --all and at least one filter, such as "
            "--since 14:00"
        )
        return complain(f"nothing was cancelled: {how}", USAGE)
    if not arguments.key:
        return _abort_selected(arguments, filters)
    if (status := with_nodes(arguments, _look_up_keys)) != OK:
        return status
    return max(_abort_selected(arguments, filters), with_nodes(arguments, _confirm_keys))


def _abort_selected(arguments: argparse.Namespace, filters: Mapping[str, str]) -> int:
    """Abort the transactions that have the given gids, or that match the filters."""
    if len(arguments.gid) == 1:
        return with_nodes(arguments, _abort)
    names = dict.fromkeys(arguments.gid, "")
    if arguments.all:
        if (status := with_nodes(arguments, partial(_find, names, filters))) != OK:
            return status
        if names and not arguments.yes:
            are, them = ("transaction is", "it") if len(names) == 1 else ("transactions are", "them")
            found = f"{len(names)} {are} undecided: {some(names.values())}"
            if (why := objection(found, f"Cancel {them}?")) is not None:
                return complain(f"nothing was cancelled{why}", FAILED)
    return with_nodes(arguments, partial(_abort_many, names))


async def _look_up_keys(arguments: argparse.Namespace, caller: Caller) -> int:
    """Add the latest attempt of each `--key` to the arguments. Fails if any key is unknown."""
    for key in arguments.key:
        if not (attempts := await attempts_with_key(caller, key)):
            return complain(f"nothing was cancelled: no transaction has the key {key!r}", FAILED)
        mention_latest_attempt(key, attempts)
        arguments.selected_by_key = [*arguments.selected_by_key, attempts[-1]["gid"]]
    arguments.gid = [*arguments.gid, *arguments.selected_by_key]
    return OK


async def _confirm_keys(arguments: argparse.Namespace, caller: Caller) -> int:
    """Check that no `--key` can still commit. An abort does not stop a client that is between two attempts."""
    status = OK
    for key, selected in zip(arguments.key, arguments.selected_by_key, strict=True):
        if attempts := await attempts_with_key(caller, key):
            status = max(status, _check_latest_attempt(key, attempts[-1], selected))
    return status


def _check_latest_attempt(key: str, latest: Mapping[str, Any], selected: str) -> int:
    """Report what the abort of the attempt `selected` did not prevent. Its own outcome has been reported already."""
    is_later = latest["gid"] != selected
    if is_later and latest["decision"] == "commit":
        return complain(
            f"the submission with the key {key!r} has committed: its client tried again as {latest['gid']}", FAILED
        )
    if latest.get("retryable"):
        why = _retry_warning(latest)
    elif is_later and latest["decision"] is None:
        why = f"its client has already started another attempt, {latest['gid']}"
    else:
        return OK
    return complain(
        f"the submission with the key {key!r} may still commit: {why}. Stop the client, and then check the outcome "
        f"with `outlast tx show {shlex.quote(key)}`",
        UNKNOWN,
    )


async def _find(names: dict[str, str], filters: Mapping[str, str], _: argparse.Namespace, caller: Caller) -> int:
    """Add the gids and keys of all matching undecided transactions to `names`."""
    async for rows, _after in pages(caller, {"state": "undecided", **filters, "results": "false"}):
        names.update((txn["gid"], key_of(txn) or txn["gid"]) for txn in rows)
    if not names and "participant" in filters:
        await require_registered(caller, filters["participant"])
    return OK


async def _abort_many(gids: Iterable[str], arguments: argparse.Namespace, caller: Caller) -> int:
    """Abort many transactions, and print the results."""

    async def abort_one(gid: str) -> str:
        answer = await caller.anywhere("POST", path_to(gid, "/abort"), within_s=EACH_WITHIN_S)
        txn = transaction(answer)
        if txn.get("retryable") and gid in arguments.selected_by_key:
            return "retryable"
        _warn_of_retry(arguments, txn)
        return _DECIDED[txn["decision"]]

    if_none = "no undecided transaction was found"
    return await apply_to_all(gids, abort_one, _ENDS, if_none=if_none, as_json=arguments.json)


async def _abort(arguments: argparse.Namespace, caller: Caller) -> int:
    """Abort a single transaction."""
    (gid,) = arguments.gid
    answer = await caller.anywhere("POST", path_to(gid, "/abort"), within_s=PATIENCE_S)
    if answer.status == 404 and not arguments.key:
        raise Refusal(answer, f". If this is an idempotency key, use: outlast tx abort --key {shlex.quote(gid)}")
    txn = transaction(answer)
    print_as_asked(arguments, txn)
    if txn["decision"] == "abort":
        if txn["state"] == "aborting" and is_saga(txn) and not arguments.json:
            print("cancelled: the completed steps are being compensated in reverse order")
        _warn_of_retry(arguments, txn)
        return OK
    if txn["decision"] == "commit":
        return complain(f"{txn['gid']} cannot be aborted: its commit was decided already{_event_advice(txn)}", FAILED)
    if pivot := pending_approval(txn):
        return complain(
            f"{txn['gid']} is not cancelled: its pivot is waiting for an answer, and an approval still commits the "
            f"saga. To stop it, refuse the step: outlast tx complete {txn['gid']} {pivot} --refused REASON",
            UNKNOWN,
        )
    if txn.get("closing"):
        return complain(
            f"{txn['gid']} is not cancelled yet: the cluster is asking the participant whether the pivot is done. If "
            "so, the saga commits, and otherwise it is compensated. Check with `outlast tx show "
            f"{txn['gid']}`",
            UNKNOWN,
        )
    return not_yet(txn)


def _event_advice(txn: dict[str, Any]) -> str:
    """Point to `tx give-up` if the transaction delivers an event that its subscriber has not handled yet."""
    keys = event_keys_of(txn)
    if not keys or (handler := txn["branches"][0])["state"] not in ("waiting", "running", "started"):
        return ""
    filters = [f"--participant={handler['participant']}", f"--topic={handler['branch']}", f"--key={keys[0]}"]
    return f". It delivers an event. To stop retrying a stuck event, use: outlast tx give-up {shlex.join(filters)}"


def _warn_of_retry(arguments: argparse.Namespace, txn: Mapping[str, Any]) -> None:
    """Keys get a stricter check, from `_confirm_keys`."""
    if txn.get("retryable") and txn["gid"] not in arguments.selected_by_key:
        complain(f"{_retry_warning(txn)}. To abort the latest attempt, use --key", OK)


def _retry_warning(txn: Mapping[str, Any]) -> str:
    """Names no cause, because this command's own abort is retryable if an application is still inside its block."""
    return f"{txn['gid']} is aborted, but it is marked retryable, so its client may try again"
