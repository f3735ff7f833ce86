"""`outlast tx resolve`: records branches that an operator has resolved manually."""

import argparse
import sys
from pathlib import Path
from typing import Any

from outlast.coordinator.reading.json_text import json_plain, json_value
from outlast.coordinator.reading.references import Misread, filled

from ...http_client import MAX_ANSWER_BYTES, Caller, Unreachable
from ...outages import is_outage
from ...response_checks import NotANode, participant, transaction
from ..confirmation import objection
from ..nodes import add_participant_access, participant_access, participant_tokens, with_nodes
from ..options import show_examples
from ..terminal import FAILED, OK, UNKNOWN, complain, print_json
from .output import PATIENCE_S, a_gid, event_keys_of, is_saga, path_to, print_as_asked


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
        help="also send the outcome to the participant, instead of doing the work manually. With --abort, this runs a "
        "saga step's compensation once: if the compensation fails, it is not retried. --tell cannot run the step "
        "itself or deliver an event",
    )
    add_participant_access(command)


async def resolve(arguments: argparse.Namespace, caller: Caller) -> int:
    """Record that a branch was resolved manually and, with `--tell`, send the outcome to its participant."""
    # An unusable token file must fail the command before anything is recorded.
    token_file, ca = participant_access(arguments) if arguments.tell else (None, None)
    common, own = participant_tokens(arguments, token_file)
    before = await _look_up(caller, arguments.gid)
    if before is not None and (_declines_to_skip_step(arguments, before) or _declines_to_race(arguments, before)):
        return complain("nothing was recorded", FAILED)
    path = path_to(arguments.gid, "/resolve")
    body = {"branch": arguments.branch, "outcome": arguments.outcome, "note": arguments.note}
    answer = await caller.anywhere("POST", path, body=body, within_s=PATIENCE_S)
    txn = transaction(answer)
    branch = next((branch for branch in txn["branches"] if branch["branch"] == arguments.branch), None)
    if branch is None:
        raise NotANode(
            f"the server is not an Outlast node: {txn['gid']} is shown without the branch {arguments.branch}"
        )
    if before is not None:
        _warn_of_repetition(arguments, before)
    if is_saga(txn):
        complain(
            "warning: take a new backup now. Restoring an older one could make Outlast repeat your manual work",
            OK,
        )
    name = branch["participant"]
    # Running a saga step requires its payload, which this response does not include.
    can_tell = not (is_saga(txn) and arguments.outcome == "commit")
    if not arguments.tell:
        print_as_asked(arguments, txn)
        if not arguments.json:
            advice = _if_not_done_yet(txn, arguments.branch, arguments.outcome)
            print(f"recorded; the participant was not notified. {advice}")
        return OK
    if not can_tell:
        trouble = "--tell cannot run a saga step"
        told = {"participant": name, "status": None, "state": None, "trouble": trouble}
        said = (
            f"recorded as done, but {name} was not notified, because {trouble}. The saga continues without retrying "
            f"the step: check whether {name} has done the work, and otherwise do it manually"
        )
        return _report(arguments, txn, told, said, UNKNOWN)
    return await _tell(arguments, caller, txn, name, token=own.get(name, common), ca=ca, before=before or txn)


def _declines_to_skip_step(arguments: argparse.Namespace, txn: dict[str, Any]) -> bool:
    """Ask an operator who seems to expect `--tell` to run a saga step, because a resolution cannot be taken back.

    Without a terminal, the step is still resolved, as scripts for version 0.2.0 expect.
    """
    if not (arguments.tell and arguments.outcome == "commit" and is_saga(txn) and sys.stdin.isatty()):
        return False
    effect = f"--tell cannot run a saga step. If you continue, Outlast will never run {arguments.branch} again."
    return objection(effect, "Record the step as done anyway?") is not None


def _declines_to_race(arguments: argparse.Namespace, txn: dict[str, Any]) -> bool:
    """Ask before resolving a saga step that its participant may be working on, and may finish afterwards.

    Without a terminal, this only warns, as scripts for version 0.2.0 expect.
    """
    waits = (each for each in txn.get("waiting_for", ()) if each["branch"] == arguments.branch)
    running = next(filter(_may_be_running, waits), None)
    is_resolvable = txn["decision"] is not None or "closing" in txn
    if running is None or arguments.tell or not (is_saga(txn) and is_resolvable):
        return False
    risk = (
        f"warning: {running['participant']} may still be working on {arguments.branch}. That work can take effect "
        "after you resolve the step, and Outlast will not notice. Stop the participant, and check its data."
    )
    if sys.stdin.isatty():
        return objection(risk, "Resolve the step anyway?") is not None
    complain(risk, OK)
    return False


def _may_be_running(wait: dict[str, Any]) -> bool:
    is_first_attempt = wait["for"] in ("step", "undo") and wait["trouble"] is None
    return (is_first_attempt or is_outage(wait)) and not wait.get("down_since")


def _if_not_done_yet(txn: dict[str, Any], branch: str, outcome: str) -> str:
    """What remains to be done after a resolution. Most operators have done the work, and must not repeat it."""
    if not is_saga(txn) and txn["decision"] not in (None, outcome):
        return (
            f"The decision is to {txn['decision']}, but you recorded the opposite. If that was a mistake and the "
            "branch is still prepared, end it in its database according to the decision"
        )
    if not is_saga(txn):
        return "If you have not ended the branch in its database yet, do so now, or run this again with --tell"
    first = txn["branches"][0]
    if event_keys_of(txn) and branch == first["branch"] and first["kind"] == "retry":  # not a batch
        return f"Outlast will not deliver this event to {first['participant']} again, so handle it manually if needed"
    if outcome == "commit" and txn["decision"] == "abort":
        return "The saga has aborted, but Outlast will not compensate this step, so the step's effects remain"
    if outcome == "abort" and txn["decision"] == "commit":
        return "Outlast will skip this step. The saga has committed, so do not compensate anything"
    if outcome == "commit":
        return "Outlast will not run the step, so if it is not done yet, perform it manually"
    return (
        "Outlast will not run the compensation, so if the step took effect and you have not compensated it yet, do "
        "that manually. Include its calls to other services, which can take effect even if the step was refused"
    )


def _warn_of_repetition(arguments: argparse.Namespace, before: dict[str, Any]) -> None:
    """A node accepts a repeated resolution as a retry, but it may mean that two operators have done the same work."""
    for row in before["branches"]:
        if row["branch"] == arguments.branch and "resolved" in row:
            complain(
                f"warning: this branch was already resolved at {row['resolved']['at']}, and that record is kept. If "
                "someone else resolved it, check that the work is not done twice",
                OK,
            )


async def _look_up(caller: Caller, gid: str) -> dict[str, Any] | None:
    """The transaction, or None after an error response, which is left to the request that follows."""
    answer = await caller.anywhere("GET", path_to(gid), within_s=PATIENCE_S)
    return transaction(answer) if answer.status == 200 else None


def _message(txn: dict[str, Any], name: str, outcome: str) -> dict[str, Any]:
    """The body of the `commit`, `abort` or `undo` for the branch `name`.

    The API does not show the votes of an aborting transaction. Only a result or a contradiction proves that the
    participant has acknowledged the work.
    """
    branches = {row["branch"]: row for row in txn["branches"]}
    branch = branches.get(name, {})
    body = {"gid": txn["gid"], "branch": name, "epoch": txn["epoch"]}
    if is_saga(txn):
        body |= {"payload": _payload(branch, branches), "result": branch.get("result")}
        acknowledged = "result" in branch or "heuristic" in branch or branch.get("state") == "started"
    else:
        acknowledged = outcome == txn["decision"] == "abort" and branch.get("heuristic") == "unknown"
    return body | {"acknowledged": True} if acknowledged else body


def _payload(step: dict[str, Any], steps: dict[str, dict[str, Any]]) -> Any:
    """The payload of a step's `do`, or None if the cluster no longer has it or a result that it refers to."""

    def result_of(name: str) -> bytes:
        if name not in steps or (steps[name].get("reason") and "result" not in steps[name]):
            raise Misread(f"the result of {name} was not kept")
        return json_plain(steps[name].get("result"))

    try:
        return json_value(filled(json_plain(step.get("payload")), result_of, MAX_ANSWER_BYTES))
    except Misread:
        return None


async def _recorded_state(direct: Caller, url: str, txn: dict[str, Any], branch: str) -> str | None:
    """The state of a branch at its participant: `unknown` if it has no record, and None if it does not say.

    Participants need not support the query. Its failure raises `Unreachable` only if the saga has ended, because the
    record has then probably been deleted.
    """
    try:
        answer = await direct.once("GET", f"{url}/branches?gid={txn['gid']}", within_s=PATIENCE_S)
    except Unreachable:
        if is_saga(txn) and txn["ended_at"] is not None:
            raise
        return None
    listing = answer.body if answer.status == 200 and isinstance(answer.body, dict) else {}
    rows = listing.get("branches") if listing.get("steps" if is_saga(txn) else "known") is True else None
    if not isinstance(rows, list):
        return None
    return next((row.get("state") for row in rows if isinstance(row, dict) and row.get("branch") == branch), "unknown")


def _nothing_undone(txn: dict[str, Any], name: str) -> str:
    if is_saga(txn):
        return (
            f"recorded, but {name} ran no compensation: it has no record of the step. The step never ran, or its "
            "record was lost, or deleted when the saga ended. If the step took effect and has not been compensated, "
            "do that manually"
        )
    return (
        f"recorded, but {name} did not roll anything back: it has no record of the branch. If the branch made a TCC "
        "reservation that has not been cancelled, do that manually"
    )


async def _tell(
    arguments: argparse.Namespace,
    caller: Caller,
    txn: dict[str, Any],
    name: str,
    *,
    token: str | None,
    ca: Path | None,
    before: dict[str, Any],
) -> int:
    """Send the recorded decision to the participant, because the nodes no longer do.

    before: the transaction before the resolution, which can make the cluster discard the payloads.
    """
    answer = await caller.anywhere("GET", f"/v1/participants/{name}", within_s=PATIENCE_S)
    url = str(participant(answer)["url"])
    body = _message(before, arguments.branch, arguments.outcome)
    call = "undo" if is_saga(txn) else arguments.outcome
    action = "compensation" if is_saga(txn) else arguments.outcome
    told: dict[str, Any] = {"participant": name, "status": None, "state": None, "trouble": None}
    still_owed = f"The nodes will not retry the {action}, so " + (
        f"stop {name} in case the request is still pending, check whether the step has been compensated, and "
        "otherwise compensate it manually"
        if is_saga(txn)
        else f"run this command again once {name} works. Before you do, {name} may apply the cluster's original "
        "decision by itself, even if you have chosen the opposite outcome"
    )
    try:
        async with Caller([url], token=token, ca=ca) as direct:
            # A participant without a record can respond with 200, although it has done nothing.
            recorded = await _recorded_state(direct, url, before, arguments.branch)
            heard = await direct.once("POST", f"{url}/{call}", body=body, within_s=PATIENCE_S)
    except Unreachable as error:
        told["trouble"], status = str(error), UNKNOWN
        said = f"recorded; the {action} was sent to {name}, but its result is unknown: {error}. {still_owed}"
    else:
        told["status"] = heard.status
        state = heard.body.get("state") if isinstance(heard.body, dict) else None
        told["state"] = state
        if heard.status == 200 and recorded == "unknown" and call == "commit":
            told["trouble"], status = "the participant has no record of the branch", UNKNOWN
            said = (
                f"recorded, but {name} has no record of the branch. It has either committed the branch earlier or lost "
                "it, so check its data. Running this command again will not help"
            )
        elif heard.status == 200 and recorded == "unknown":
            status, said = OK, _nothing_undone(txn, name)  # an ordinary branch without a record has no effects
            if is_saga(txn) or "acknowledged" in body:
                told["trouble"] = f"the participant has no record of the {'step' if is_saga(txn) else 'branch'}"
                status = UNKNOWN
            elif arguments.json:
                complain(f"warning: {said}", OK)
        elif heard.status == 200 and recorded == "undone":
            status = OK
            said = (
                f"recorded. This command ran no compensation, because {name} had already marked the step as undone. "
                "If an earlier run reported a missing record, you must still check the step manually"
            )
        elif heard.status == 409 and state == "unknown" and call != "commit":
            status, said = FAILED, _nothing_undone(txn, name)
        elif heard.status == 200:
            status, said = OK, f"recorded, and {name} has applied the {action}"
        elif heard.status == 409:
            status = FAILED
            said = f"recorded, but {name} reports that its branch is {state}, and changed nothing: inspect its database"
        else:
            told["trouble"] = heard.trouble
            status = UNKNOWN
            said = f"recorded; the {action} was sent to {name}, which responded: {heard.trouble}. {still_owed}"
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
