"""Queries the nodes, and reports problems with leadership, nodes, participants and unfinished transactions."""

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import quote

from outlast.coordinator.connections import NO_ANSWER
from outlast.coordinator.leader.clock_skew import wrong_clocks
from outlast.coordinator.levels import OLDEST, PROTOCOL_LEVELS
from outlast.coordinator.protocol.causes import cause_in
from outlast.coordinator.reading.addresses import STRICT_CHECKS

from ..http_client import ApiResponse, BadCertificate, Caller, Unreachable
from ..local.moved_participant import rename_warning
from ..response_checks import NODE, PAGE, PARTICIPANTS, TRANSACTION, Shape, awaited, fits
from . import credentials, expiry, heuristics, mix_ups, probes
from .capacity import judge_capacity
from .causes import database_finding
from .findings import (
    Finding,
    InFlight,
    Report,
    Restart,
    Severity,
    Unseen,
    finding,
    lasting,
    seconds_of,
)
from .prepared import GidStatus, TransactionStatus
from .refusals import LATELY_S, judge_refused
from .sagas import SAGA
from .sagas import judge as judge_saga

NOTHING_IN_FLIGHT: Final = "nothing is in flight"

_PATIENCE_S: Final = 5.0
_PAGE: Final = 500
_PAGES_MAX: Final = 20
_SAGAS: Final = PROTOCOL_LEVELS[SAGA]
_UNFINISHED: Final = ("active", "preparing", "committing", "aborting")
_LOOK_UPS_AT_ONCE: Final = 16
_LOOK_UPS_S: Final = 15.0
"""The total timeout for looking up all gids."""


@dataclass(slots=True, kw_only=True)
class NodeFacts:
    """One node's description of the cluster, or the reason why the node gave none."""

    url: str
    says: dict[str, Any] | None = None
    trouble: str | None = None
    has_bad_certificate: bool = False
    rejects_token: bool = False


@dataclass(slots=True, kw_only=True)
class ClusterFacts:
    """The facts collected from the nodes.

    A list is None if it could not be fetched, which requires a leader. `refused` holds the recent aborts.
    """

    nodes: list[NodeFacts] = field(default_factory=list)
    participants: list[dict[str, Any]] | None = None
    unfinished: list[dict[str, Any]] | None = None
    more: bool = False
    heuristics: list[dict[str, Any]] | None = None
    refused: list[dict[str, Any]] = field(default_factory=list)
    expiries: list[expiry.Expiry] = field(default_factory=list)
    loaded: credentials.Loaded = field(default_factory=dict)
    probe_errors: dict[str, str] | None = field(default_factory=dict)
    """Why the leader cannot call a participant, by name. None if its probes did not finish."""
    trouble: str | None = None
    now: float = 0.0

    @property
    def said(self) -> list[dict[str, Any]]:
        """The responding nodes' descriptions of the cluster."""
        return [node.says for node in self.nodes if node.says is not None]

    @property
    def name(self) -> str | None:
        """The cluster's name."""
        return next((str(node.says["cluster"]) for node in self.nodes if node.says is not None), None)

    @property
    def epoch(self) -> int | None:
        """The highest epoch that a ready node reports. None during a restore, which is about to raise it."""
        views = [node.says for node in self.nodes if node.says]
        ready = [says for says in views if says["ready"] and not says.get("reconciling")]
        return max((int(says["epoch"]) for says in ready if says.get("epoch")), default=None)

    @property
    def has_sagas(self) -> bool:
        """Whether the cluster's log level supports sagas."""
        return any(node.says is not None and node.says.get("level", OLDEST) >= _SAGAS for node in self.nodes)

    @property
    def leader(self) -> str | None:
        """The leader, according to a node that is ready."""
        return next((node.says["leader"] for node in self.nodes if node.says and node.says["ready"]), None)


class _Silent(Exception):
    """No node gave a usable response to the request."""


async def look(caller: Caller) -> ClusterFacts:
    """Query every node, including those listed only by other nodes. Errors are recorded in the facts, not raised."""
    facts = ClusterFacts(now=time.time())
    asked: set[str] = set()
    fresh = list(caller.urls)
    while fresh:
        url = fresh.pop(0)
        if url in asked:
            continue
        asked.add(url)
        node = NodeFacts(url=url)
        try:
            answer = await caller.once("GET", f"{url}/v1/cluster", within_s=_PATIENCE_S)
        except Unreachable as error:
            node.trouble, node.has_bad_certificate = str(error), isinstance(error, BadCertificate)
        else:
            if answer.status == 200 and fits(answer.body, NODE):
                node.says = answer.body
                fresh += [str(row["url"]).rstrip("/") for row in answer.body["nodes"]]
            else:
                node.trouble = answer.trouble if answer.status != 200 else "the server is not an Outlast node"
                node.rejects_token = answer.status == 401
        facts.nodes.append(node)
    try:
        facts.participants = (await _get(caller, facts, "/v1/participants", PARTICIPANTS))["participants"]
        if (limited := _limited_client(facts)) is not None:
            raise _Silent(
                f"{limited} is limited to specific participants, and sees only their transactions; "
                "use the token of a reader or an operator"
            )
        unfinished: list[dict[str, Any]] = []
        for state in _UNFINISHED:
            rows, more = await _pages(caller, facts, f"state={state}")
            # A transaction that has advanced since an earlier list was read appears in this list too.
            advanced = {txn["gid"] for txn in rows}
            unfinished = [*(txn for txn in unfinished if txn["gid"] not in advanced), *rows]
            facts.unfinished = unfinished  # it stays None if not even the first list can be read
            facts.more |= more
        facts.heuristics, _ = await _pages(caller, facts, "heuristic=true")
        if facts.has_sagas:
            # The lists above may be truncated, and stuck sagas must not be missed.
            known = {txn["gid"] for txn in unfinished}
            stuck, _ = await _pages(caller, facts, "state=stuck")
            unfinished += [txn for txn in stuck if txn["gid"] not in known]
            facts.refused, _ = await _pages(caller, facts, "state=aborted&results=false", newer_s=LATELY_S)
    except _Silent as error:
        facts.trouble = str(error)
    if facts.participants:
        facts.probe_errors = await probes.look(caller, next(node.url for node in facts.nodes if node.says))
    names = {node.url: node.says["node"] if node.says else node.url for node in facts.nodes}
    facts.expiries = await expiry.look(caller, names, facts.participants or ())
    facts.loaded = await credentials.look(caller, {node.says["node"]: node.url for node in facts.nodes if node.says})
    return facts


def _limited_client(facts: ClusterFacts) -> str | None:
    """The name of the doctor's own caller, if the nodes would silently leave transactions out of its lists."""
    for node in facts.nodes:
        match node.says:
            case {"caller": {"name": str(name), "role": "client", "participants": list()}}:
                return name
    return None


async def _get(caller: Caller, facts: ClusterFacts, path: str, shape: Shape) -> dict[str, Any]:
    last = "no node responded"
    for node in facts.nodes:
        if node.says is None:
            continue
        try:
            answer = await caller.once("GET", node.url + path, within_s=_PATIENCE_S)
        except Unreachable as error:
            last = str(error)
            continue
        if answer.status == 200 and fits(answer.body, shape):
            found: dict[str, Any] = answer.body
            return found
        last = answer.trouble if answer.status != 200 else f"the response to {path} is malformed"
    raise _Silent(last)


async def _pages(
    caller: Caller, facts: ClusterFacts, query: str, *, newer_s: float = float("inf")
) -> tuple[list[dict[str, Any]], bool]:
    """Fetch transactions, newest first, and whether more remain. Stops at those that started over `newer_s` ago."""
    rows: list[dict[str, Any]] = []
    after: str | None = None
    for _ in range(_PAGES_MAX):
        more = f"&after={quote(after)}" if after is not None else ""
        body = await _get(caller, facts, f"/v1/transactions?{query}&limit={_PAGE}{more}", PAGE)
        rows += body["transactions"]
        after = body.get("next")
        oldest = seconds_of(rows[-1]["started_at"]) if rows else None
        if after is None or (oldest is not None and facts.now - oldest > newer_s):
            return rows, False
    return rows, True


async def look_up(caller: Caller, facts: ClusterFacts, gids: Iterable[str]) -> dict[str, TransactionStatus]:
    """Fetch the state of these transactions. Those that get no response in time are omitted.

    This avoids `/v1/outcomes`, which aborts unknown transactions: a diagnosis must not change anything.
    """
    known: dict[str, TransactionStatus] = {}
    gate = asyncio.Semaphore(_LOOK_UPS_AT_ONCE)

    async def ask(gid: str) -> None:
        async with gate:
            for node in facts.nodes:
                if node.says is None:
                    continue
                try:
                    answer = await caller.once("GET", f"{node.url}/v1/transactions/{quote(gid)}", within_s=_PATIENCE_S)
                except Unreachable:
                    continue  # try the next node; if none responds, the gid is omitted
                status = _status(answer, is_reconciling=bool(node.says.get("reconciling")))
                if status is not None:
                    known[gid] = status
                    return

    tasks = [asyncio.create_task(ask(gid)) for gid in sorted(set(gids))]
    if tasks:
        # Without a leader, each undecided transaction takes three seconds to look up, so limit the total.
        _, late = await asyncio.wait(tasks, timeout=_LOOK_UPS_S)
        for task in late:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for task in tasks:
            if not task.cancelled() and (error := task.exception()) is not None:
                raise error
    return known


def _status(answer: ApiResponse, *, is_reconciling: bool) -> TransactionStatus | None:
    if answer.status == 200:
        if not fits(answer.body, TRANSACTION):
            return None
        txn = answer.body
        resolved = {row["branch"]: row["resolved"]["outcome"] for row in txn["branches"] if "resolved" in row}
        kind = GidStatus.IN_FLIGHT if txn["decision"] is None else GidStatus.DECIDED
        return TransactionStatus(kind=kind, decision=txn["decision"], resolved=resolved)
    if answer.code in ("not_known_yet", "awaiting_copy") and is_reconciling:
        return TransactionStatus(kind=GidStatus.RECONCILING)
    return {404: TransactionStatus(kind=GidStatus.UNKNOWN), 410: TransactionStatus(kind=GidStatus.FORGOTTEN)}.get(
        answer.status
    )


# ------------------------------------------------------------------------------------------------ judging


def judge(facts: ClusterFacts, report: Report, *, limit_s: float) -> None:
    """Add the findings about the cluster. A node that is down is a finding, not a gap: the others have its data."""
    report.seen += dict.fromkeys(f"node {says['node']}" for says in facts.said)  # a proxy repeats one of the nodes
    report.findings += expiry.judge(facts.expiries, facts.now)  # this may be why no node answers
    if not report.seen:
        # The nodes may be healthy, and merely unreachable from here.
        why = "; ".join(f"{node.url}: {node.trouble}" for node in facts.nodes)
        if any(node.rejects_token for node in facts.nodes):
            why = f"the doctor needs a token that the nodes accept (--token-file): {why}"
        else:
            why = f"no node responded: {why}. Start any nodes that are down"
        report.unseen.append(Unseen(where="cluster", why=why))
        return
    if facts.participants is None or facts.unfinished is None or facts.heuristics is None:
        report.unseen.append(Unseen(where="transactions and participants", why=facts.trouble or "no leader"))
    elif facts.probe_errors is None:
        report.unseen.append(Unseen(where="access to participants", why="the leader's probes did not finish"))
    report.findings += _nodes(facts)
    report.findings += _participants(facts, limit_s)
    report.findings += mix_ups.changed_databases(facts.participants or (), facts.now)
    report.findings += mix_ups.reused_names(facts.participants or ())
    for txn in facts.unfinished or ():
        flight = in_flight(txn, facts.now)
        report.in_flight.append(flight)
        if txn.get("protocol") == SAGA:
            report.findings += judge_saga(txn, facts.now, limit_s=limit_s)
        elif flight.age_s > limit_s and txn.get("heuristic") in (None, "hazard"):
            report.findings.append(_stuck(txn, flight))
    report.more_in_flight = facts.more
    report.findings += judge_refused([*facts.refused, *(facts.unfinished or ())], facts.now)
    report.findings += heuristics.judge(facts.heuristics or ())
    report.restart = restart(facts)


def _nodes(facts: ClusterFacts) -> Iterable[Finding]:
    said = facts.said
    # The leader knows best which nodes are voters. An empty node knows only its configuration.
    best = max(said, key=lambda says: (says["node"] == facts.leader, says["role"] != "joining"), default=None)
    rows = [] if best is None else best["nodes"]
    learners = {row["url"] for row in rows if not row.get("counts", True)}
    size = len(rows or facts.nodes) - len(learners)
    majority = size // 2 + 1
    empty = _majority_without_data(facts) if facts.leader is None else []
    if facts.leader is None:
        answering = sum(node.says is not None and node.url not in learners for node in facts.nodes)
        is_new = {says["role"] for says in said} == {"joining"}
        needed = "a new cluster needs all of them to form" if is_new else f"{majority} are needed"
        joining = [] if is_new else [says["node"] for says in said if says["role"] == "joining"]
        cannot_vote = f", but {', '.join(joining)} cannot vote before rejoining" if joining else ""
        why = (
            f"{', '.join(empty)} started without data"
            if empty
            else f"{answering} of {size} nodes responded, and {needed}{cannot_vote}"
        )
        yield finding(
            "cluster",
            Severity.CRITICAL,
            "no_leader",
            f"there is no leader, so no transaction can be decided: {why}",
            _remedy_for_no_leader(facts, empty),
        )
    led = (row for says in said if says["node"] == facts.leader for row in says["nodes"])
    cut_off = {row["id"] for row in led if not row.get("reachable", True)}
    for node in facts.nodes:
        if node.says is not None:
            if node.says["node"] not in empty:  # its own finding would advise a rejoin, which needs a leader
                yield from _node(node.says)
            if node.says["node"] in cut_off:
                yield finding(
                    f"node {node.says['node']}",
                    Severity.WARNING,
                    "node_cut_off",
                    "the leader cannot reach this node",
                    "check the node's log: its network, its certificate, its `secret` or its `generation` may be wrong",
                )
            continue
        problem = "was not inspected" if node.has_bad_certificate else "is not responding"
        yield finding(
            f"node {node.url}",
            Severity.WARNING,
            "node_down",
            f"the node rejects the doctor's token: {node.trouble}"
            if node.rejects_token
            else f"the node {problem}: {node.trouble}; the cluster needs {majority} of its {size} nodes",
            _remedy_for_silence(node, is_learner=node.url in learners),
        )
    yield from _clocks(said)
    yield from _levels(said)
    yield from credentials.judge(said, facts.loaded, (each["name"] for each in facts.participants or ()))
    yield from credentials.judge_issuers(facts.loaded, facts.expiries)
    yield from judge_capacity(said, facts.leader, facts.now)
    # A node that has lost its data cannot know that the restore of its generation has happened.
    if any(says.get("reconciling") and (says["role"] != "joining" or facts.leader is None) for says in said):
        yield finding(
            "cluster",
            Severity.WARNING,
            "reconciling",
            "a restore is unfinished: the cluster is either waiting for its backup, or reconciling with the "
            "participants to find transactions that the backup lacks",
            "see what the restore is waiting for: outlast restore --status (`outlast help BACKUP`)",
        )


def _remedy_for_no_leader(facts: ClusterFacts, empty: Sequence[str]) -> str:
    if empty:
        return (
            "too few voters remain for a rejoin. If the data directories still exist, restart the nodes with them. "
            "Otherwise, run `outlast recover` on a node that has its data (`outlast help BACKUP`)"
        )
    if all(node.says is not None for node in facts.nodes):
        return (
            "read the nodes' logs, and check their network and certificates. The settings `cluster`, `generation`, "
            "`secret` and [[nodes]] must be the same on all nodes"
        )
    return "start the nodes that are down (outlast start, or your supervisor), or repair their network"


def _remedy_for_silence(node: NodeFacts, *, is_learner: bool) -> str:
    if node.has_bad_certificate:
        return "the node is running: replace its certificate and send it SIGHUP, or correct --ca"
    if node.rejects_token:
        return (
            "the node is running, but rejects a token that other nodes accept: give it the same token file and "
            "callers file as the others, and send it SIGHUP. If its configuration lacks a setting for one of those "
            "files, add the setting and restart the node"
        )
    if is_learner:
        return (
            "the node is a learner: if it is permanently gone, remove its [[nodes]] entry from the configuration files"
        )
    return "restart the node with its data; if its disk is lost, start it empty and run `outlast members rejoin`"


def _majority_without_data(facts: ClusterFacts) -> list[str]:
    """The voters that started without data, if some other node has data but too few remain to elect a leader."""
    said = facts.said
    survivor = next((says for says in said if says["role"] != "joining"), None)
    if survivor is None:
        return []
    voters = {row["id"] for row in survivor["nodes"] if row.get("counts", True)}
    # An empty node that is not connected may belong to a newer generation, whose old data must not be used again.
    connected = {row["id"] for row in survivor["nodes"] if row.get("reachable")}
    empty = sorted(voters & connected & {says["node"] for says in said if says["role"] == "joining"})
    return empty if len(voters) - len(empty) <= len(voters) // 2 else []


def _node(says: Mapping[str, Any]) -> Iterable[Finding]:
    """The findings about one responding node."""
    where = f"node {says['node']}"
    if says.get("trouble"):
        yield finding(
            where,
            Severity.CRITICAL,
            "node_trouble",
            f"the node is out of service: {says['trouble']}",
            "see `outlast help OPERATIONS`"
            + ("" if says["role"] == "joining" else "; the node resumes automatically once its disk accepts writes"),
        )
    elif says["role"] == "joining":
        yield finding(
            where,
            Severity.WARNING,
            "node_joining",
            "the node started without a log, and is not a voter until it has caught up",
            "wait; the node's log shows its progress"
            if says["leader"]
            else "the node needs a leader to catch up. If the cluster has one, look in the leader's log for the reason "
            "why the two are not connected",
        )


def _clocks(said: Sequence[Mapping[str, Any]]) -> Iterable[Finding]:
    """The findings about clocks that differ from the majority, according to the node that knows the most clocks."""
    clocks = [
        {row["id"]: row["clock_ahead_s"] for row in says["nodes"] if row.get("clock_ahead_s") is not None}
        for says in said
    ]
    for name, what in wrong_clocks(max(clocks, key=len, default={})).items():
        yield finding(
            f"node {name}",
            Severity.WARNING,
            "clock_wrong",
            f"{what}; while this node is the leader, transaction timestamps are off by the same amount",
            "set the clock, and keep it synchronized with NTP (chronyd, systemd-timesyncd); no restart is needed",
        )


def _levels(said: Sequence[Mapping[str, Any]]) -> Iterable[Finding]:
    """The findings about nodes whose version does not support the cluster's log level."""
    levels = {row["id"]: row["understands"] for says in said for row in says["nodes"] if row.get("understands")}
    # Versions that predate log levels do not report one.
    levels |= {says["node"]: OLDEST for says in said if "level" not in says}
    level = max((says.get("level", OLDEST) for says in said), default=OLDEST)
    for name, understands in sorted(levels.items()):
        if understands < level:
            yield finding(
                f"node {name}",
                Severity.WARNING,
                "node_behind",
                f"the node supports log level {understands}, but the cluster runs at level {level}",
                "install the version that the other nodes run, or remove this node's highest_level setting "
                "(`outlast help OPERATIONS`)",
            )
    holding = sorted(name for name, understands in levels.items() if understands == level)
    if holding and max(levels.values()) > level:
        yield finding(
            "cluster",
            Severity.INFO,
            "upgrade_unfinished",
            f"the cluster stays at log level {level} because of {', '.join(holding)}, although other nodes support "
            f"level {max(levels.values())}",
            f"to finish the upgrade, install the new version on {', '.join(holding)}, or remove the highest_level "
            "setting there. After that, you cannot downgrade (`outlast help OPERATIONS`)",
        )


def _participants(facts: ClusterFacts, limit_s: float) -> Iterable[Finding]:
    for each in facts.participants or ():
        if each["reachable"]:
            if (cause := cause_in(each)) is not None:
                yield database_finding(each["name"], cause)
            trouble = (facts.probe_errors or {}).get(each["name"])
            if trouble is not None and probes.concerns_credentials(each["url"], trouble):
                yield finding(
                    f"participant {each['name']}",
                    Severity.WARNING,
                    "participant_down",
                    f"the leader cannot call the participant at {each['url']}: {trouble}",
                    _remedy_for_participant(each["name"], each["url"], trouble),
                )
            continue
        since = seconds_of(each.get("down_since"))
        long = since is not None and facts.now - since > limit_s
        remedy = _remedy_for_participant(each["name"], each["url"], str(each["trouble"]))
        yield Finding(
            severity=Severity.CRITICAL if long and each["owed"] else Severity.WARNING,
            code="participant_down",
            where=f"participant {each['name']}",
            what=(
                f"the leader cannot reach the participant at {each['url']}: {each['trouble']}; "
                f"{each['owed']} {'message is' if each['owed'] == 1 else 'messages are'} waiting for it"
            ),
            todo=f"{remedy}; the waiting messages are then sent immediately{_rename_caution(each, facts)}",
            since=since,
        )


def _remedy_for_participant(name: str, url: str, trouble: str) -> str:
    if "status 401" in trouble:
        by_certificate = ". If the nodes should authenticate by certificate, check their participants.certificate"
        return (
            f"the nodes send the token in participant-{name}.token, or else participant_token. Add that token to the "
            "participant's --participant-token-file (in Django, the service's PARTICIPANT_TOKEN), and restart the "
            "participant. Alternatively, correct the nodes' token, and send them SIGHUP"
        ) + (by_certificate if url.startswith("https://") else "")
    if probes.may_reject_certificate(url, trouble):
        return (
            "check that the participant is running, and search its log for `TLS handshake`: it may be rejecting the "
            "leader's client certificate. If so, set the nodes' participants.certificate to an unexpired node "
            "certificate from the participant's --client-ca"
        )
    if STRICT_CHECKS in trouble:
        return (
            "reissue the participant's certificate or its CA's certificate with the missing extensions "
            '("Requirements for certificates" in `outlast help SECURITY`). Send SIGHUP to the side that you changed'
        )
    if "certificate" in trouble.lower():
        return (
            "correct the participant's certificate, or add its CA to the file in the nodes' participants.ca. Send "
            "SIGHUP to the side that you changed. If you edit node.toml itself, restart the nodes instead"
        )
    advice = f"start the participant, or set its new URL: outlast participants move {name} URL"
    if NO_ANSWER in trouble:
        return f"if the participant is running, check its log: it may be overloaded or blocked. Otherwise, {advice}"
    return advice


def _rename_caution(down: dict[str, Any], facts: ClusterFacts) -> str:
    """A caution against moving a subscriber to a server that has already handled its events under another name."""
    warnings = (rename_warning(down, each) for each in facts.participants or () if each["reachable"])
    # Every subscriber of a popular topic may match, and the advice is the same for all of them.
    return next((f". But {warning}" for warning in warnings if warning is not None), "")


def in_flight(txn: Mapping[str, Any], now: float) -> InFlight:
    """Describe a transaction that has not ended, and what it waits for."""
    started = seconds_of(txn["started_at"]) or now
    why = [awaited(each) for each in txn.get("waiting_for") or ()]
    if not why:
        why = ["the next entry of the log"]
    return InFlight(
        gid=txn["gid"],
        state=txn["state"],
        started_at=txn["started_at"],
        age_s=max(0.0, round(now - started, 3)),
        why=tuple(f"waiting for {each}" for each in why),
    )


def _stuck(txn: Mapping[str, Any], flight: InFlight) -> Finding:
    decided = txn["decision"] is not None
    waits = txn.get("waiting_for") or ()
    branch = next((each["branch"] for each in waits if each["branch"]), "NAME")
    fails = any(each["trouble"] and not each["down_since"] for each in waits)
    remedy = "fix whatever makes the participant fail or hang" if fails else "make the participant reachable"
    return Finding(
        severity=Severity.WARNING,
        code="transaction_stuck",
        where=f"transaction {txn['gid']}",
        what=f"{txn['state']} for {lasting(flight.age_s)}: {'; '.join(flight.why)}",
        todo=(
            f"{remedy}: the leader resends the decision until it is acknowledged. If the participant is gone for "
            'good, first end the branch in its database. Follow "Resolve a branch manually" in `outlast help '
            "TROUBLESHOOTING`, because a TCC reservation needs an extra step. Then record that: "
            f"outlast tx resolve {txn['gid']} --branch {branch} --{txn['decision']}"
            if decided
            else f"the transaction aborts at its timeout; to abort it now: outlast tx abort {txn['gid']}"
        ),
        since=seconds_of(txn["started_at"]),
        about=(txn["gid"],),
    )


def restart(facts: ClusterFacts) -> Restart:
    """Whether restarting a coordinator would help. It rarely does, since a restarted node retries the same work."""
    answering = [node for node in facts.nodes if node.says is not None]
    if facts.leader is None:
        if empty := _majority_without_data(facts):
            return Restart(helps=False, why=f"no leader can be elected without the data of {', '.join(empty)}")
        if len(answering) < len(facts.nodes):
            missing = ", ".join(node.url for node in facts.nodes if node.says is None)
            why = f"there is no leader, so start the nodes that are down ({missing}). Leave the other nodes running"
            return Restart(helps=True, why=why)
        return Restart(helps=False, why="there is no leader although all nodes respond: they cannot reach each other")
    if facts.unfinished is None:
        if not any(node.says and node.says["node"] == facts.leader for node in facts.nodes):
            why = f"the leader {facts.leader} is not responding. If you stop it, another node takes over"
            return Restart(helps=True, why=why)
        return Restart(helps=False, why=f"the leader is running, but listing its transactions failed: {facts.trouble}")
    if not facts.unfinished:
        return Restart(helps=False, why=NOTHING_IN_FLIGHT)
    decided = [txn for txn in facts.unfinished if txn["decision"] is not None]
    awaited_now = [each for txn in facts.unfinished for each in txn.get("waiting_for") or ()]
    waits = [each for each in awaited_now if each["participant"] is not None]
    down = sorted({each["participant"] for each in waits if each["down_since"] is not None})
    contradicting = sorted({each["participant"] for each in waits if each["for"] == "operator"})
    if differing := credentials.differing_participant_tokens(facts.said, facts.loaded, down):
        why = f"the nodes send different tokens to {', '.join(differing)}. Correct their files, and send them SIGHUP"
        return Restart(helps=False, why=why)
    parts = []
    if decided:
        parts.append("a restart cannot change a decision that has been made")
    if down:
        parts.append(f"{', '.join(down)} would not respond to a new leader either")
    if contradicting:
        parts.append(f"{', '.join(contradicting)} would report the same conflicting state to a new leader")
    if len(decided) < len(facts.unfinished):
        parts.append("a new leader would wait for the same participants, applications and approvals")
    return Restart(helps=False, why="; ".join(parts))
