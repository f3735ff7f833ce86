"""`outlast tx`: submits, shows and ends transactions from the command line.

This module implements `submit`, `show` and `complete`. The other modules are:

abort        `outlast tx abort`
acknowledge  `outlast tx acknowledge`
address      `outlast tx address`
bulk         applies an action to many transactions
give_up      `outlast tx give-up`
keys         finds a transaction by its idempotency key
listing      `outlast tx list`, and the filters that it shares with `abort`
resolve      `outlast tx resolve`
summary      `outlast tx summary`
output       formats transactions, and has the helpers that the actions share
"""

import argparse
import asyncio
import shlex
import sys
import time
import uuid
from datetime import datetime
from typing import Any, Final

from outlast.coordinator.client.calls import may_have_been_done
from outlast.coordinator.reading.false_approvals import approval_warning, looks_like_refusal
from outlast.coordinator.reading.files import Unusable, path_of
from outlast.coordinator.reading.json_text import (
    MAX_NESTING,
    GivenTwice,
    Malformed,
    json_request,
    nested_too_deeply,
)
from outlast.participants.cli.argument_types import a_text

from ...http_client import ApiResponse, Caller, NotConnected, Unreachable, Unverified
from ...response_checks import Refusal, transaction
from ..nodes import Usage, add_nodes, with_nodes
from ..options import add_alias, add_command, add_commands, keep_name, show_examples
from ..terminal import FAILED, OK, UNKNOWN, complain, print_json
from ..times import a_timeout
from .abort import abort_arguments
from .acknowledge import acknowledge_arguments
from .address import address_arguments
from .give_up import give_up_arguments
from .keys import gid_for_key, post_to_step
from .listing import listing_arguments
from .output import PATIENCE_S, a_gid, a_key, is_saga, not_yet, path_to, print_as_asked, reason_of
from .resolve import resolve_arguments
from .summary import summary_arguments

_FILE_BYTES_MAX: Final = 16 << 20
"""The largest request body that is read from a file. The nodes' limit is lower."""
_NESTING_MAX: Final = 2 * MAX_NESTING
"""The deepest nesting of a body. It exceeds the nodes' limit, so that the node reports the error."""

_DEFAULT_TIMEOUT_S: Final = 10.0
_WAIT_MAX_S: Final = 86_400.0
"""The longest that the command waits, whatever the transaction's timeout. After that the outcome is unknown."""
_MARGIN_S: Final = 2.0
"""Added to timeouts, because a node responds to a waiting call up to one second after the transaction's timeout."""

_ASK_AGAIN_S: Final = 30.0
"""The duration of one long poll for a saga, which may take days."""


def tx_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the actions of `outlast tx`, and their arguments."""
    actions = add_commands(command, "ACTION")
    for name, says, declare in (
        ("submit", "submit a transaction; exit status 0 if it committed", _submit_arguments),
        ("show", "show one transaction", _show_arguments),
        ("list", "list transactions, newest first", listing_arguments),
        (
            "summary",
            "show counts, latencies and lock conflicts, grouped by participants and protocol",
            summary_arguments,
        ),
        ("abort", "abort a transaction or cancel a saga; exit status 0 if it is aborted", abort_arguments),
        ("complete", "complete or refuse a saga step that is waiting for approval or a result", _complete_arguments),
        ("address", "create a signed link with which someone without a token can complete a step", address_arguments),
        ("resolve", "record that a branch of a decided transaction was resolved manually", resolve_arguments),
        (
            "acknowledge",
            "confirm that you have checked a transaction that needs attention, so that it can expire",
            acknowledge_arguments,
        ),
        ("give-up", "mark stuck events as handled, so that they are no longer retried", give_up_arguments),
    ):
        action = add_command(actions, name, says)
        declare(action)
        add_nodes(action)
    add_alias(actions, "cancel", "abort")


# ------------------------------------------------------------------------------------------------ submit


def _submit_arguments(command: argparse.ArgumentParser) -> None:
    command.set_defaults(run=with_nodes, work=submit)
    show_examples(
        command,
        """outlast tx submit --branch inventory='{"op":"reserve","sku":"tea","quantity":1}' \\""",
        """    --branch payments='{"op":"charge","account":"ann","amount_cents":450}'""",
        "outlast tx submit --body body.json --wait ended",
        "outlast tx submit --body saga.json --timeout 86400",
    )
    command.add_argument(
        "--branch",
        action="append",
        default=[],
        metavar="PARTICIPANT=JSON",
        help="a participant and the payload of its branch; repeat for each branch",
    )
    body = command.add_argument("--body", metavar="FILE", help="a file with the whole JSON request body; - reads stdin")
    keep_name(command, "--file", body)
    command.add_argument(
        "--wait", choices=("none", "decided", "ended"), help="the stage to wait for (default: decided)"
    )
    command.add_argument(
        "--timeout",
        type=a_timeout,
        metavar="S",
        help="abort if still undecided after this many seconds, or a duration such as 2h (default: 10, plus a "
        "saga's delays and step timeouts)",
    )
    command.add_argument(
        "--key", type=_a_new_key, help="idempotency key; identifies one transaction for up to 20 hours"
    )
    command.add_argument("--protocol", help="the commit protocol: 2pc or saga (default: 2pc)")


def _a_new_key(text: str) -> str:
    """An idempotency key that can be sent in a header."""
    key = a_key(text)
    if strange := next((each for each in key if not each.isprintable()), None):
        raise argparse.ArgumentTypeError(f"an idempotency key cannot contain {strange!a}")
    return key


async def submit(arguments: argparse.Namespace, caller: Caller) -> int:
    """Submit a transaction, and wait for the requested stage."""
    body = _body(arguments)
    wait_s = wait_for(body.get("timeout_s", _DEFAULT_TIMEOUT_S))
    until_s = time.monotonic() + wait_s
    # Always use a key, so that the request can be retried on another node if one does not respond.
    key = arguments.key or f"cli-{uuid.uuid4()}"
    headers = {"Idempotency-Key": key}
    lasts = is_saga(body) or wait_s > _DEFAULT_TIMEOUT_S + _MARGIN_S
    if lasts:
        # The transaction may take days, so start it first and then poll it.
        soon_s = 0.0 if is_saga(body) else _MARGIN_S
        wait_s = soon_s + _MARGIN_S
        headers |= _for(soon_s)
    again = f"retry with --key {shlex.quote(key)}, which prevents a duplicate"
    try:
        answer = await caller.anywhere(
            "POST", "/v1/transactions", body=body, headers=headers, within_s=wait_s + PATIENCE_S, try_s=wait_s
        )
    except NotConnected, Unverified:
        raise
    except Unreachable as error:
        raise Unreachable(f"{error}; {again}") from error
    except asyncio.CancelledError:
        complain(f"the transaction may have started: {again}", UNKNOWN)
        raise
    if answer.status == 503 or may_have_been_done(answer.status, answer.code):
        raise Refusal(answer, f"; {again}")
    if answer.code == "duplicate_branch" and arguments.branch:
        raise Refusal(answer, ". --branch cannot name a branch, so use --body")
    if lasts and answer.status == 202 and body.get("wait") != "none":
        txn = transaction(answer)
        print(f"outlast: {txn['gid']} has started; waiting for its outcome", file=sys.stderr, flush=True)
        if body.get("timeout_s") is None and txn.get("expires_at"):  # the nodes have computed the timeout
            lasts_s = datetime.fromisoformat(txn["expires_at"]) - datetime.fromisoformat(txn["started_at"])
            until_s = time.monotonic() + wait_for(lasts_s.total_seconds())
        try:
            answer = await _followed(caller, answer, body.get("wait", "decided"), until_s)
        except (Refusal, Unreachable) as error:
            return _polling_failed(arguments, txn["gid"], error, again)
    txn = transaction(answer)
    print_as_asked(arguments, txn)
    if txn["decision"] == "commit":
        return OK if body.get("wait") != "ended" or answer.status == 200 else not_yet(txn)
    if txn["decision"] == "abort":
        return complain(f"{txn['gid']} aborted: {reason_of(txn)}", FAILED)
    return OK if body.get("wait") == "none" else not_yet(txn)


def _polling_failed(arguments: argparse.Namespace, gid: str, error: Refusal | Unreachable, again: str) -> int:
    """Report an unknown outcome. The transaction continues, whatever the reason why a poll has failed."""
    if isinstance(error, Refusal) and arguments.json:
        print_json(error.args[0].body)
    why = error.args[0].trouble if isinstance(error, Refusal) else error
    return complain(f"the outcome of {gid} is unknown: {why}; check with `outlast tx show {gid}`, or {again}", UNKNOWN)


def _for(wait_s: float) -> dict[str, str]:
    """The header that limits how long a node waits before it responds."""
    return {"Outlast-Wait-Ms": str(int(wait_s * 1000))}


async def _followed(caller: Caller, answer: ApiResponse, wait: object, until_s: float) -> ApiResponse:
    """Poll a transaction until it reaches the stage `wait`, or until the deadline. Raises `Refusal`, `Unreachable`."""
    path = path_to(transaction(answer)["gid"], f"?wait={wait}")
    while answer.status == 202 and (left_s := until_s - time.monotonic()) > 0:
        try_s = min(_ASK_AGAIN_S, left_s)
        answer = await caller.anywhere(
            "GET", path, headers=_for(try_s), within_s=left_s + PATIENCE_S, try_s=try_s + _MARGIN_S
        )
        transaction(answer)
    return answer


def wait_for(timeout_s: object) -> float:
    """How many seconds to wait for the response to a transaction with this timeout."""
    if not isinstance(timeout_s, int | float) or not timeout_s > 0:
        timeout_s = _DEFAULT_TIMEOUT_S  # the node rejects the invalid timeout immediately
    return min(timeout_s, _WAIT_MAX_S) + _MARGIN_S


def _body(arguments: argparse.Namespace) -> dict[str, Any]:
    if bool(arguments.body) == bool(arguments.branch):
        raise Usage("give either --branch PARTICIPANT=JSON, once per branch, or --body FILE")
    body = _read(arguments.body) if arguments.body else {"branches": [_branch(text) for text in arguments.branch]}
    given = {"protocol": arguments.protocol, "timeout_s": arguments.timeout, "wait": arguments.wait}
    return body | {name: value for name, value in given.items() if value is not None}


def _branch(text: str) -> dict[str, Any]:
    participant, equals, payload = text.partition("=")
    if not participant or not equals:
        raise Usage(f"--branch {text} is not PARTICIPANT=JSON")
    return {"participant": participant, "payload": _value(payload, f"--branch {participant}", "the payload")}


def _value(text: str, option: str, what: str) -> Any:
    """Parse the JSON value of an option."""
    try:
        return _json(text.encode())
    except GivenTwice as error:
        raise Usage(f"{option}: {error}") from error
    except ValueError as error:
        raise Usage(
            f"{option}: {what} is not JSON ({error}); put double quotes around each string, and single quotes around "
            "the whole value for the shell"
        ) from error


def _read(file: str) -> dict[str, Any]:
    try:
        if file == "-":
            text = sys.stdin.read(_FILE_BYTES_MAX + 1).encode()
        else:
            with path_of(file).open("rb") as opened:
                text = opened.read(_FILE_BYTES_MAX + 1)
        if len(text) > _FILE_BYTES_MAX:
            raise Usage(f"{file} is larger than {_FILE_BYTES_MAX} bytes")
        body = _json(text)
    except OSError as error:
        raise Usage(f"{file} cannot be read: {error.strerror}") from error
    except Unusable as error:
        raise Usage(str(error)) from error
    except GivenTwice as error:
        raise Usage(f"{file}: {error}") from error
    except ValueError as error:
        raise Usage(f"{file} is not JSON: {error}") from error
    if not isinstance(body, dict):
        raise Usage(f"{file} does not contain a JSON object")
    return body


def _json(text: bytes) -> Any:
    """Parse JSON with a limit on nesting. Raises ValueError."""
    if nested_too_deeply(text, _NESTING_MAX):
        raise Malformed("nested too deeply")
    return json_request(text)


# ------------------------------------------------------------------------------------------------ show, complete


def _show_arguments(command: argparse.ArgumentParser) -> None:
    command.set_defaults(run=with_nodes, work=show, only_shows=True)
    show_examples(command, "outlast tx show local-abcd-2-17", "outlast tx show order-1700")
    command.add_argument("gid", type=a_gid, help="the transaction's gid, or its idempotency key")
    command.add_argument(
        "--wait", choices=("none", "decided", "ended"), help="wait until the transaction reaches this stage"
    )


async def show(arguments: argparse.Namespace, caller: Caller) -> int:
    """Print one transaction."""
    query = f"?wait={arguments.wait}" if arguments.wait else ""

    async def get(gid: str) -> ApiResponse:
        return await caller.anywhere(
            "GET", path_to(gid, query), within_s=PATIENCE_S + _DEFAULT_TIMEOUT_S, try_s=_DEFAULT_TIMEOUT_S + _MARGIN_S
        )

    answer = await get(arguments.gid)
    if answer.status == 404:
        answer = await get(await gid_for_key(caller, arguments.gid, answer))
    txn = transaction(answer)
    print_as_asked(arguments, txn)
    return OK if answer.status == 200 else not_yet(txn)


def _complete_arguments(command: argparse.ArgumentParser) -> None:
    command.set_defaults(run=with_nodes, work=complete)
    show_examples(
        command,
        """outlast tx complete local-abcd-2-17 parcel --result '{"tracking":"T-17"}'""",
        "outlast tx complete local-abcd-2-17 parcel --refused 'no courier goes there'",
    )
    command.add_argument("gid", type=a_gid, help="the saga's gid, or its idempotency key")
    command.add_argument("branch", type=a_text, metavar="BRANCH", help="the name of the step")
    how = command.add_mutually_exclusive_group()
    how.add_argument(
        "--result",
        metavar="JSON",
        help="approve the step with this result, which later steps can use and which cannot be changed "
        "afterward (default: null)",
    )
    how.add_argument(
        "--refused", type=a_text, metavar="REASON", help="refuse the step, so that the saga is compensated"
    )


async def complete(arguments: argparse.Namespace, caller: Caller) -> int:
    """Report the outcome of a saga step that its participant has only started."""
    body: dict[str, Any] = {}
    if arguments.refused is not None:
        body["refused"] = arguments.refused
    elif arguments.result is not None:
        body["result"] = _value(arguments.result, "--result", "the result")
    txn = transaction(await post_to_step(caller, arguments.gid, arguments.branch, "complete", body))
    print_as_asked(arguments, txn)
    if looks_like_refusal(body.get("result")):
        warning = approval_warning(txn["gid"], arguments.branch, remedy="use --refused REASON instead")
        complain(f"warning: {warning}", OK)
    return OK
