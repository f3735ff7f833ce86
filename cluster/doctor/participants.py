"""Queries the participants' servers, and reports prepared branches, contended locks, unsent events and alarms."""

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, cast

from outlast.coordinator.protocol.causes import Cause, cause_in
from outlast.coordinator.reading.json_text import whole

from ..http_client import ApiResponse, Caller, Unreachable, Unverified
from ..response_checks import Shape, fits, note, printable
from .causes import database_finding
from .findings import Finding, Report, Severity, Unseen, finding
from .prepared import PreparedBranch, TransactionStatus, status_of
from .prepared import judge as judge_branch

_PATIENCE_S: Final = 5.0
_LISTING_RETRIES: Final = 2
_LISTING_PAUSE_S: Final = 1.0
_SHOWN: Final = 200
_ALARM_REPORTED_FOR_S: Final = 3600.0
_LAST_S: Final = 253_402_300_799
"""The end of the year 9999."""

_ON_POSTGRES: Final = ", outlast_branches has oid "
"""Occurs only in a PostgreSQL participant's description of its database."""


@dataclass(slots=True, kw_only=True)
class ParticipantFacts:
    """The facts collected from one participant's server.

    branches: its prepared branches, or None if it did not list them.
    cached: whether `branches` comes from its cache, because its database was too slow.
    silent: whether it did not respond at all, as opposed to responding with an error.
    blockers: the holders of locks that branches need. Older versions do not report these.
    unsent: the events that are still in its outbox. Older versions do not report these.
    alarms: the number of alarms in its log and the latest one, or None if it reports none.
    coordinators: whether it can reach the nodes at each of its configured URLs. Older versions do not report this.
    cause: why it cannot use its database, if it said so.
    epoch: the highest epoch that it has heard from a cluster with this name, or 0 if that is unknown.
    database: a description that tells its database from others, if it gives one.
    reserving_operations: its operations that make reservations, if other participants can share its database.
    handled_topics: the topics for which it has event handlers. Older versions do not report these.
    """

    name: str
    url: str
    branches: list[dict[str, Any]] | None = None
    total: int = 0
    cached: bool = False
    blockers: Sequence[dict[str, Any]] = ()
    unsent: Sequence[dict[str, Any]] = ()
    alarms: dict[str, Any] | None = None
    coordinators: Sequence[dict[str, Any]] = ()
    cause: Cause | None = None
    epoch: int = 0
    database: str | None = None
    reserving_operations: Sequence[str] = ()
    handled_topics: Sequence[str] = ()
    trouble: str | None = None
    silent: bool = False
    now: float = field(default_factory=time.time)


async def look(
    registered: Sequence[Mapping[str, Any]],
    *,
    token: str | None,
    ca: Path | None,
    own_tokens: Mapping[str, str] | None = None,
    cluster: str | None = None,
) -> list[ParticipantFacts]:
    """Query all registered participants concurrently. Those in `own_tokens` are sent that token instead of `token`."""
    async with AsyncExitStack() as stack:
        callers: dict[str | None, Caller] = {}
        asked = []
        for each in registered:
            name = str(each["name"])
            if (sent := (own_tokens or {}).get(name, token)) not in callers:
                callers[sent] = await stack.enter_async_context(Caller(token=sent, ca=ca))
            asked.append((callers[sent], name, str(each["url"])))
        return list(await asyncio.gather(*(_look(*each, cluster) for each in asked)))


async def _look(caller: Caller, name: str, url: str, cluster: str | None) -> ParticipantFacts:
    facts = ParticipantFacts(name=name, url=url)
    try:
        answer = await _list_branches(caller, url)
    except Unreachable as error:
        # A server that could not be verified may be healthy: the doctor may just lack the right options.
        facts.trouble, facts.silent = str(error), not isinstance(error, Unverified)
        return facts
    body = answer.body
    if answer.status == 404:
        facts.trouble = (
            f"GET {url}/branches returned HTTP 404. Check the registered URL: if the participant is mounted in a web "
            "application, the URL must include the mount path, such as /outlast"
        )
        return facts
    if answer.status != 200:
        advice = "; give the doctor the participant's current token with --participant-token-file"
        facts.trouble, facts.cause = answer.trouble + (advice if answer.status == 401 else ""), cause_in(body)
        return facts
    if not isinstance(body, dict) or not isinstance(body.get("branches"), list):
        facts.trouble = "the response to GET /branches has status 200, but no array named `branches`"
        return facts
    rows, total = body["branches"], body.get("total", len(body["branches"]))
    if not all(fits(row, _ROW) for row in rows) or (total := whole(total)) is None:
        facts.trouble = "the response to GET /branches contains a malformed branch"
        return facts
    facts.branches, facts.total, facts.cached = rows, total, _is_cached(answer)
    try:
        health = (await caller.once("GET", f"{url}/healthz", within_s=_PATIENCE_S)).body
    except Unreachable:
        return facts
    # All of these fields are optional, and other implementations may respond differently.
    if fits(health, {"locks": [_BLOCKER]}):
        facts.blockers = health["locks"]
    if fits(health, {"unsent": [_UNSENT]}):
        facts.unsent = health["unsent"]
    if fits(health, {"alarms": _ALARMS}):
        facts.alarms = health["alarms"]
    if fits(health, {"coordinators": [_COORDINATOR]}):
        facts.coordinators = health["coordinators"]
    if fits(health, {"reserving_operations": [printable]}):
        facts.reserving_operations = health["reserving_operations"]
    if fits(health, {"handled_topics": [printable]}):
        facts.handled_topics = health["handled_topics"]
    if cluster is not None:
        with suppress(Unreachable):  # the participant has already answered the queries that matter most
            known = (await caller.once("GET", f"{url}/branches?gid={cluster}-1-1", within_s=_PATIENCE_S)).body
            facts.epoch = (whole(known.get("epoch")) or 0) if isinstance(known, dict) else 0
            facts.database = known["database"] if fits(known, {"database": printable}) else None
    return facts


async def _list_branches(caller: Caller, url: str) -> ApiResponse:
    """Retries if the list is cached, so that a brief stall of the database is not reported. Raises `Unreachable`."""
    retries = _LISTING_RETRIES
    while _is_cached(answer := await caller.once("GET", f"{url}/branches", within_s=_PATIENCE_S)) and retries:
        retries -= 1
        await asyncio.sleep(_LISTING_PAUSE_S)
    return answer


def _is_cached(answer: ApiResponse) -> bool:
    return isinstance(answer.body, dict) and answer.body.get("remembered") is True


def _is_age(value: object) -> bool:
    return value is None or (type(value) in (int, float) and 0 <= cast("float", value) <= _LAST_S)


def _is_count(value: object) -> bool:
    return whole(value) is not None


_ROW: Final[Shape] = {"gid": printable, "branch": printable, "prepared_at?": _is_age}
_BLOCKER: Final[Shape] = {
    "held_by": lambda value: value is not None and note(value),
    "gid": lambda value: value is None or printable(value),
    "since": _is_age,
    "waiting": _is_count,
    "refused": _is_count,
}

_UNSENT: Final[Shape] = {
    "topic": printable,
    "since": _is_age,
    "heard": lambda value: type(value) is bool,
    "trouble": note,
}
_COORDINATOR: Final[Shape] = {
    "url": printable,
    "cluster": note,
    "discovered": [printable],
    "trouble": note,
    "since": _is_age,
}
_ALARMS: Final[Shape] = {
    "total": _is_count,
    "last_at": lambda value: value is not None and _is_age(value),
    "last": lambda value: value is not None and note(value),
}


def judge(
    facts: ParticipantFacts,
    report: Report,
    *,
    cluster: str | None,
    known: Mapping[str, TransactionStatus],
    limit_s: float,
) -> None:
    """Add the findings about a participant to the report."""
    where = f"participant {facts.name}"
    if facts.branches is None:
        why = facts.trouble if facts.cause is None else facts.cause.text
        report.unseen.append(Unseen(where=where, why=why or "no answer"))
        if facts.cause is not None and (failure := database_finding(facts.name, facts.cause)) not in report.findings:
            report.findings.append(failure)
        if facts.silent and not any(each.where == where for each in report.findings):
            report.findings.append(
                finding(
                    where,
                    Severity.WARNING,
                    "participant_silent",
                    "the participant does not respond to the doctor",
                    "start the participant; while it is down, its saga steps wait and any prepared branches keep "
                    "their locks",
                )
            )
        return
    report.seen.append(where)
    if facts.cached:
        why = (
            "the database did not list its prepared branches in time, so the doctor examined only the participant's "
            "cached list, which may be incomplete. Check whether the database is overloaded or has stopped "
            "responding. If it is always this slow, raise the participant's setting list_within_s"
        )
        report.unseen.append(Unseen(where=f"the database of {where}", why=why))
    cut_off = _cut_off(where, facts, cluster, limit_s)
    if cut_off is not None:
        report.findings.append(cut_off)
    for row in facts.branches[:_SHOWN]:
        at = row.get("prepared_at")
        gid, name = str(row["gid"]), str(row["branch"])
        branch = PreparedBranch(
            where=where,
            name=f"branch {name} of {gid}",
            gid=gid,
            branch=name,
            age_s=None if at is None else facts.now - at,
            ending={},
            reserved=row.get("reserved") is True,
        )
        status = status_of(gid, cluster, known)
        found = judge_branch(branch, status, limit_s=limit_s)
        if found is not None:
            report.findings.append(found)
    blockers = [each for each in facts.blockers if _is_old(each["since"], facts.now, limit_s)]
    report.findings += [_wanted(where, each, cluster) for each in blockers]
    unsent = [_kept(where, each) for each in facts.unsent if _is_old(each["since"], facts.now, limit_s)]
    report.findings += [replace(each, todo=cut_off.todo) if cut_off else each for each in unsent]
    if facts.alarms is not None and facts.now - facts.alarms["last_at"] <= _ALARM_REPORTED_FOR_S:
        report.findings.append(_alarmed(where, facts.alarms))
    if facts.total > _SHOWN:
        report.findings.append(
            finding(
                where,
                Severity.WARNING,
                "many_prepared",
                f"{facts.total} branches are prepared; the oldest {_SHOWN} were examined",
                "find out why they are not being committed or rolled back",
            )
        )


def unchecked_postgres(served: Sequence[ParticipantFacts]) -> list[str]:
    """The note for a run without --postgres. Participants do not report their database's settings."""
    names = [each.name for each in served if _ON_POSTGRES in (each.database or "")]
    text = (
        f"the PostgreSQL settings of {', '.join(names)} were not checked; use --postgres to check them. Two-phase "
        "commit needs max_prepared_transactions above 0, but sagas, TCC reservations and events do not"
    )
    return [text] if names else []


def _cut_off(where: str, facts: ParticipantFacts, cluster: str | None, limit_s: float) -> Finding | None:
    """The finding about a participant that none of this cluster's nodes responds to, or accepts."""
    ours = [each for each in facts.coordinators if each["cluster"] in (None, cluster)]
    if not ours or not all(each["trouble"] for each in ours):
        return None
    rejection = next((each for each in ours if "status 401" in each["trouble"]), None)
    if rejection is not None:
        problem = "cannot authenticate to any node"
        remedy = "give the participant a token that the nodes accept (--token-file), and restart it"
    elif all("certificate was rejected" in each["trouble"] for each in ours):
        problem = "cannot verify the certificate of any node"
        remedy = "check the nodes' certificates. If the participant's --ca file lacks their CA, add it and restart"
    elif all(_is_old(each["since"], facts.now, limit_s) for each in ours):
        problem = "cannot reach any node that it knows"
        remedy = (
            "restart the participant with the URLs of the current nodes (--register or --coordinator, or "
            "`coordinators` in its ServerSettings); if its URLs are correct, check its network, token and CA"
        )
    else:
        return None  # unlike a rejected token or certificate, an outage may end by itself
    shown = rejection or ours[0]
    urls = dict.fromkeys(url for each in ours for url in (each["url"], *each["discovered"]))
    return Finding(
        severity=Severity.WARNING,
        code="participant_cut_off",
        where=where,
        what=(
            f"the participant {problem} ({', '.join(urls)}): {shown['trouble']}; it can neither resolve "
            "in-doubt branches nor send events"
        ),
        todo=remedy,
        since=shown["since"],
    )


def _alarmed(where: str, alarms: Mapping[str, Any]) -> Finding:
    return Finding(
        severity=Severity.WARNING,
        code="participant_alarm",
        where=where,
        what=f"alarms in its log: {alarms['total']}; the latest is: {alarms['last']}",
        todo=(
            "search the participant's log for ALARM, and follow the advice there; this finding clears an hour after "
            "the last alarm, or when the participant restarts"
        ),
        since=alarms["last_at"],
    )


def _kept(where: str, unsent: Mapping[str, Any]) -> Finding:
    topic, trouble = unsent["topic"], unsent["trouble"]
    what = f"its events on {topic} cannot be sent: {trouble or 'its log may give the reason'}"
    todo = "fix the cause; the events are then sent automatically"
    if not unsent["heard"]:
        what = f"its events on {topic} have no subscriber"
        todo = (
            f"start the subscribing service, and register it with the topic {topic} (`outlast help EVENTS`); events "
            "without a subscriber are deleted after a week"
        )
    return Finding(
        severity=Severity.WARNING,
        code="events_unsent",
        where=where,
        what=what,
        todo=todo,
        since=unsent["since"],
        about=(topic,),
    )


def _is_old(since: float | None, now: float, limit_s: float) -> bool:
    """Whether something has lasted long enough to report. An unknown start time counts as long enough."""
    return since is None or now - since > limit_s


def _wanted(where: str, blocker: Mapping[str, Any], cluster: str | None) -> Finding:
    gid, since = blocker["gid"], blocker["since"]
    owner = None if gid is None else status_of(gid, cluster, {}).cluster
    there = "" if owner is None else f" --url URL (a node of {owner})"
    return Finding(
        severity=Severity.WARNING if since is None else Severity.CRITICAL,
        code="lock_wanted",
        where=where,
        what=(
            f"a lock {'is' if blocker['waiting'] else 'is or was recently'} held by {blocker['held_by']}; "
            f"branches waiting for it: {blocker['waiting']}, refused recently: {blocker['refused']}"
        ),
        todo=(
            "find out in the participant's database whether the lock is still held, and why. Let a migration finish, "
            "but end a forgotten transaction"
            if gid is None
            else f"see what the holder is waiting for: outlast tx show {gid}{there}"
        ),
        since=since,
        about=() if gid is None else (gid,),
    )
