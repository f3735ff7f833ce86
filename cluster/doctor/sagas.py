"""Evaluates sagas. These functions do no I/O.

They report steps that keep failing, steps that have waited too long for a person, and step records that should have
been deleted. A saga may be open for days, so its age alone is not a problem.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from outlast.coordinator.protocol.causes import (
    LOCKED,
    has_ended_transaction,
    is_compensation_failure,
    is_unhandled_exception,
)
from outlast.participants.events.event import DELIVERED

from ..outages import is_outage
from ..response_checks import awaited, with_exception
from .findings import Finding, Severity, finding, lasting, seconds_of

SAGA: Final = "saga"
"""The protocol name of sagas."""

PERSON_S: Final = 86_400.0
"""How long a step without its own timeout may wait to be completed before it is reported."""

OLD_SAGA_S: Final = 300.0
"""The age from which an undecided saga could have been stuck under an earlier leader, with default settings."""

MANY_KEPT: Final = 10_000
"""How many step records of ended sagas are tolerated. Participants delete them gradually, so some always remain."""


def judge(txn: Mapping[str, Any], now: float, *, limit_s: float) -> Iterable[Finding]:
    """The findings about an unfinished saga."""
    decided = seconds_of(txn["decided_at"])
    due = decided if decided is not None else seconds_of(txn.get("expires_at"))
    late_s = 0.0 if due is None else now - due
    for each in txn.get("waiting_for") or ():
        stuck = bool(each.get("stuck"))
        if each["for"] == "operator":
            # A logged contradiction has its own finding. During an upgrade only the leader knows of it.
            if txn.get("heuristic") != "contradicted":
                yield _failing(txn, each, stuck=True, since=decided)
        elif each["for"] == "completion":
            if each.get("until") is None and late_s > (PERSON_S if decided is not None else limit_s):
                yield _not_completed(txn, each, late_s, due)
        elif stuck or (each["for"] in ("step", "undo") and each["trouble"] and late_s > limit_s):
            yield _failing(txn, each, stuck=stuck, since=due if late_s > 0 else seconds_of(each.get("since")))
        elif decided is None and _may_be_stuck(txn, each, now):
            yield _failing(txn, each, stuck=False, since=seconds_of(each.get("since")))


def _may_be_stuck(txn: Mapping[str, Any], each: Mapping[str, Any], now: float) -> bool:
    """Whether a step of an old saga is failing with a bug. A new leader cannot tell for how long it has done so."""
    trouble, started = each["trouble"], seconds_of(txn.get("started_at"))
    has_bug = bool(trouble) and (is_unhandled_exception(trouble) or is_compensation_failure(trouble))
    return has_bug and started is not None and now - started > OLD_SAGA_S


def _failing(txn: Mapping[str, Any], each: Mapping[str, Any], *, stuck: bool, since: float | None) -> Finding:
    gid, branch, participant = txn["gid"], each["branch"], each["participant"]
    resolve = f"outlast tx resolve {gid} --branch {branch}"
    is_unsendable = (each["trouble"] or "").startswith("no_result:")
    # A participant that keeps running may finish the work itself, and one that did not answer may have done so already.
    is_down = bool(each.get("down_since"))
    stop = f"make sure that {participant} is not running" if is_down else f"stop {participant}"
    stop_and_check = f"{stop}, and check its data to see"
    is_refused = is_compensation_failure(each["trouble"])
    if each["for"] in ("undo", "operator") or (is_refused and "closing" in txn):
        what = "compensate"
        by_hand = (
            f"{stop_and_check} whether the step took effect and has not been compensated. Check the services that the "
            "step calls too, because such a call can take effect even if the step was refused. Reverse any effects "
            f"that remain, and then run: {resolve} --abort --note '...'"
        )
    elif txn["decision"] is None and "closing" not in txn:
        what, by_hand = "compensate" if is_refused else "run", f"cancel the saga: outlast tx abort {gid}"
    elif txn["decision"] is None:
        what = "report whether it has run"
        by_hand = (
            f"{stop_and_check} whether the step is done. Your answer decides the saga. Replace OUTCOME with --commit "
            f"if the step is done, or with --abort if it is not: {resolve} OUTCOME --note '...'"
        )
    elif branch == DELIVERED:
        what = "run"
        by_hand = (
            "skip the step. It only records the delivery in the publisher's outbox, so do not repeat the subscriber's "
            f"work: {resolve} --commit --note '...'"
        )
    elif is_unsendable and "result_lost:" not in each["trouble"]:  # before a restore, it may have been sent
        what, by_hand = "run", f"perform the step manually, then run: {resolve} --commit --note '...'"
    else:
        what = "run"
        by_hand = (
            f"{stop_and_check} whether the step is done. If it is not, perform it manually. In either case, then run: "
            f"{resolve} --commit --note '...'"
        )
    if by_hand.startswith(stop_and_check) and not is_down:
        by_hand += f"; afterwards, start {participant} again"
    if [row["branch"] for row in txn["branches"]] == [branch, DELIVERED]:
        if covers := txn.get("covers"):
            by_hand = (
                f"{'' if stuck else 'wait until the batch is stuck, '}save its data with `outlast tx show {gid} "
                f"--json`, and then give up all {len(covers)} events of the batch: outlast tx give-up {gid}"
            )
        elif stuck and each["for"] == "step" and not is_outage(each):
            by_hand = (
                "save the data of each stuck event with `outlast tx show GID --json`, and then give up the "
                f"subscriber's stuck events on this topic: outlast tx give-up --participant {participant} --topic "
                f"{branch}; or skip only this event: {resolve} --commit --note '...'"
            )
    said = each["trouble"] or "no answer"
    first = (
        f"fix the cause in {participant}. Outlast retries within a minute, and shows the last error until then. If you "
        "cannot fix the cause,"
    )
    if is_down:
        first = f"start {participant}, or make it reachable. The step is then retried immediately. If you cannot,"
    elif said.partition(":")[0] == LOCKED:
        first = "end the transaction that holds the lock. Outlast retries within a minute. If you cannot,"
    elif has_ended_transaction(said):
        first = (
            f"fix the function in {participant}. Check the data, because part of its work may be committed, possibly "
            "more than once. The participant may refuse to run the function again (`outlast help ERRORS`). If the step "
            "stays stuck, resolve it, and make only the changes that are missing:"
        )
    what = f"participant {participant} keeps failing to {what} the step {branch}"
    if is_down:
        what = f"the step {branch} is waiting for participant {participant}, which is down"
    if is_unsendable:
        what = f"the step {branch} cannot be sent to {participant}"
        first = "retries cannot supply the missing result, so"
    if each["for"] == "operator":
        said = "it has no record of the step, although it had acknowledged the step"
    elif is_unhandled_exception(said) or each.get("exception"):
        said = f"{with_exception(said, each)}; the participant's log has the traceback"
    return Finding(
        severity=Severity.CRITICAL if stuck else Severity.WARNING,
        code="step_stuck",
        where=f"transaction {gid}",
        what=f"{what}: {said}",
        todo=f"{first} {by_hand}",
        since=since,
        about=(gid, branch, participant),
    )


def _not_completed(txn: Mapping[str, Any], each: Mapping[str, Any], late_s: float, since: float | None) -> Finding:
    gid, branch = txn["gid"], each["branch"]
    complete = f"outlast tx complete {gid} {branch}"
    return Finding(
        severity=Severity.WARNING,
        code="not_completed",
        where=f"transaction {gid}",
        what=f"the saga is {lasting(late_s)} overdue, waiting for {awaited(dict(each))}",
        todo=f"find out who is responsible for {branch} at {each['participant']}; once the step is done: {complete}",
        since=since,
        about=(gid, branch, each["participant"]),
    )


def judge_kept(where: str, kept: int, unfinished: Sequence[Mapping[str, Any]]) -> Iterable[Finding]:
    """The finding about a database that retains too many step records.

    kept: the number of records that have not changed for an hour.
    unfinished: the cluster's unfinished transactions.
    """
    of_open = sum(len(txn["branches"]) for txn in unfinished if txn.get("protocol") == SAGA)
    if kept - of_open > MANY_KEPT:
        yield finding(
            where,
            Severity.WARNING,
            "steps_kept",
            f"outlast_step holds {kept} records that are older than an hour, but at most {of_open} of them "
            "belong to open sagas: the others should have been deleted",
            "make sure that the participant's server is running and that the leader can reach it: the leader tells "
            "it which sagas have ended",
        )
