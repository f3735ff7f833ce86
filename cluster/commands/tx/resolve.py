"""`outlast tx resolve` and `outlast tx acknowledge`: record branches that an operator has resolved manually."""

import argparse
from pathlib import Path
from typing import Any

from ...http_client import Caller, Unreachable
from ...response_checks import NotANode, participant, transaction
from ..nodes import add_participant_access, participant_access, participant_tokens, with_nodes
from ..options import show_examples
from ..terminal import FAILED, OK, UNKNOWN, complain, print_json
from .output import PATIENCE_S, a_gid, is_saga, path_to, print_as_asked


def resolve_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast tx resolve`."""
    command.set_defaults(run=with_nodes, work=resolve)
    show_examples(
        command,
        "outlast tx resolve local-abcd-2-17 --branch payments --abort --note 'disk lost, restored from Monday'",
        "outlast tx resolve local-abcd-2-17 --branch payments --commit --tell",
    )
    command.add_argument("gid", type=a_gid)
    command.add_argument("--branch", required=True, metavar="NAME", help="the branch to resolve")
    how = command.add_mutually_exclusive_group(required=True)
    how.add_argument(
        "--commit", dest="outcome", action="store_const", const="commit", help="record the branch as committed"
    )
    how.add_argument(
        "--abort", dest="outcome", action="store_const", const="abort", help="record the branch as rolled back"
    )
    command.add_argument("--note", metavar="TEXT", help="an explanation, stored with the transaction")
    command.add_argument(
        "--tell",
        action="store_true",
        help="also send the outcome to the participant. This cannot run a saga step or deliver an event",
    )
    add_participant_access(command)


async def resolve(arguments: argparse.Namespace, caller: Caller) -> int:
    """Record that a branch was resolved manually and, with `--tell`, send the outcome to its participant."""
    # An unusable token file must fail the command before anything is recorded.
    token_file, ca = participant_access(arguments) if arguments.tell else (None, None)
    common, own = participant_tokens(arguments, token_file)
    path = path_to(arguments.gid, "/resolve")
    body = {"branch": arguments.branch, "outcome": arguments.outcome, "note": arguments.note}
    answer = await caller.anywhere("POST", path, body=body, within_s=PATIENCE_S)
    txn = transaction(answer)
    branch = next((branch for branch in txn["branches"] if branch["branch"] == arguments.branch), None)
    if branch is None:
        raise NotANode(f"the server is not a node: {txn['gid']} is shown without the branch {arguments.branch}")
    name = branch["participant"]
    # Running a saga step requires its payload, which this response does not include.
    can_tell = not (is_saga(txn) and arguments.outcome == "commit")
    if not arguments.tell:
        print_as_asked(arguments, txn)
        if not arguments.json:
            hint = ", or run this again with --tell" if can_tell else ""
            by_hand = "carry it out manually" if is_saga(txn) else "end the branch in its database"
            print(f"recorded; the participant was not told: {by_hand}{hint}")
        return OK
    if not can_tell:
        trouble = "--tell cannot run a saga step"
        told = {"participant": name, "status": None, "state": None, "trouble": trouble}
        said = (
            f"recorded as done, but {name} was not told, because {trouble}. The saga continues without retrying "
            f"the step: check whether {name} has done the work, and otherwise do it manually"
        )
        return _report(arguments, txn, told, said, UNKNOWN)
    return await _tell(arguments, caller, txn, name, token=own.get(name, common), ca=ca)


async def _tell(
    arguments: argparse.Namespace, caller: Caller, txn: dict[str, Any], name: str, *, token: str | None, ca: Path | None
) -> int:
    """Send the recorded decision to the participant, because the nodes no longer do."""
    answer = await caller.anywhere("GET", f"/v1/participants/{name}", within_s=PATIENCE_S)
    url = str(participant(answer)["url"])
    body = {"gid": txn["gid"], "branch": arguments.branch, "epoch": txn["epoch"]}
    call = "undo" if is_saga(txn) else arguments.outcome
    told: dict[str, Any] = {"participant": name, "status": None, "state": None, "trouble": None}
    try:
        async with Caller([url], token=token, ca=ca) as direct:
            heard = await direct.once("POST", f"{url}/{call}", body=body, within_s=PATIENCE_S)
    except Unreachable as error:
        told["trouble"], status = str(error), UNKNOWN
        said = f"recorded; the {call} was sent to {name}, but its result is unknown: {error}"
    else:
        told["status"] = heard.status
        state = heard.body.get("state") if isinstance(heard.body, dict) else None
        told["state"] = state
        if heard.status == 200:
            status, said = OK, f"recorded, and {name} has applied it"
        elif heard.status == 409:
            status = FAILED
            said = f"recorded, but {name} reports that its branch is {state}, and changed nothing: inspect its database"
        else:
            told["trouble"] = heard.trouble
            status, said = UNKNOWN, f"recorded; the {call} was sent to {name}, which responded: {heard.trouble}"
    return _report(arguments, txn, told, said, status)


def _report(arguments: argparse.Namespace, txn: dict[str, Any], told: dict[str, Any], said: str, status: int) -> int:
    """Print the transaction and the result of `--tell`, and return `status`."""
    if arguments.json:
        print_json({**txn, "told": told})
    else:
        print_as_asked(arguments, txn)
        if status == OK:
            print(said)
    return status if status == OK else complain(said, status)


def acknowledge_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast tx acknowledge`."""
    command.set_defaults(run=with_nodes, work=acknowledge)
    show_examples(command, "outlast tx acknowledge local-abcd-2-17")
    command.add_argument("gid", type=a_gid)


async def acknowledge(arguments: argparse.Namespace, caller: Caller) -> int:
    """Record that an operator has dealt with a manually resolved transaction."""
    path = path_to(arguments.gid, "/acknowledge")
    answer = await caller.anywhere("POST", path, within_s=PATIENCE_S)
    print_as_asked(arguments, transaction(answer))
    return OK
