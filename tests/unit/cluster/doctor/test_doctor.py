"""Tests the findings that the doctor derives from facts, and that it never reports uninspected parts as healthy."""

import re
from pathlib import Path

import pytest

from outlast.cluster.cli import parser
from outlast.cluster.commands.doctor import _show
from outlast.cluster.commands.nodes import participant_access
from outlast.cluster.doctor import cluster, expiry, mariadb, participants, postgres, sagas
from outlast.cluster.doctor.findings import Finding, Report, Restart, Severity, Status, Unseen
from outlast.cluster.doctor.mariadb import MariaDbFacts, Transaction
from outlast.cluster.doctor.participants import ParticipantFacts
from outlast.cluster.doctor.postgres import Lock, PostgresFacts, Prepared, Waiter, waiters_behind
from outlast.cluster.doctor.prepared import GidStatus, PreparedBranch, TransactionStatus, judge, status_of
from outlast.cluster.doctor.replicas import Channel, ReplicaFacts
from outlast.cluster.local.layout import Running, write_running
from outlast.cluster.outages import is_outage
from outlast.cluster.response_checks import NODE, fits
from outlast.participants.mariadb.names import Xid
from tests.support.doctor_facts import facts_of, says

WELL = {
    "max_prepared_transactions": "64", "fsync": "on", "full_page_writes": "on", "synchronous_commit": "on",
    "transaction_read_only": "off", "client_connection_check_interval": "100ms", "server_version": "18",
}  # fmt: skip
GID = "shop-1-7"


def finding(severity):
    return Finding(severity=severity, code="x", where="here", what="something", todo="this")


# ------------------------------------------------------------------------------------------------ the exit status


@pytest.mark.parametrize(
    ("severities", "unseen", "status"),
    [
        ([], False, Status.WELL),
        ([Severity.INFO], False, Status.WELL),
        ([Severity.INFO, Severity.WARNING], False, Status.WARNING),
        ([Severity.WARNING, Severity.CRITICAL], False, Status.CRITICAL),
        ([], True, Status.NOT_SEEN),
        ([Severity.WARNING], True, Status.NOT_SEEN),
        ([Severity.CRITICAL], True, Status.CRITICAL),
    ],
)
def test_the_exit_status_reflects_the_most_severe_finding(severities, unseen, status):
    report = Report(findings=[finding(each) for each in severities], seen=["node n1"])
    if unseen:
        report.unseen.append(Unseen(where="there", why="no answer"))
    assert report.status is status
    assert report.to_json()["status"] == status.name.lower()


def test_an_empty_report_is_not_healthy():
    assert Report().status is Status.NOT_SEEN


def test_findings_are_sorted_by_severity_and_age():
    report = Report(
        findings=[
            finding(Severity.INFO),
            Finding(severity=Severity.CRITICAL, code="new", where="a", what="", todo="", since=9.0),
            Finding(severity=Severity.CRITICAL, code="old", where="b", what="", todo="", since=1.0),
        ]
    )
    assert [each.code for each in report.sorted()] == ["old", "new", "x"]


# ------------------------------------------------------------------------------------------------ one branch


def branch(age_s=100.0, waiters=()):
    ending = {"commit": "COMMIT PREPARED 'g'", "abort": "ROLLBACK PREPARED 'g'"}
    return PreparedBranch(
        where="db", name="g", gid=GID, branch="orders", age_s=age_s, ending=ending, waiters=waiters
    )  # fmt: skip


@pytest.mark.parametrize(
    ("status", "severity", "says", "todo"),
    [
        (
            TransactionStatus(kind=GidStatus.DECIDED, decision="commit"),
            Severity.WARNING,
            "decided to commit",
            "COMMIT PREPARED 'g'",
        ),
        (TransactionStatus(kind=GidStatus.IN_FLIGHT), Severity.WARNING, "not decided yet", f"outlast tx abort {GID}"),
        (
            TransactionStatus(kind=GidStatus.UNKNOWN),
            Severity.CRITICAL,
            "does not know the transaction, which may have committed",
            "COMMIT PREPARED 'g' or ROLLBACK PREPARED 'g'",
        ),
        (
            TransactionStatus(kind=GidStatus.FORGOTTEN),
            Severity.CRITICAL,
            "has expired from the cluster",
            "COMMIT PREPARED 'g' or ROLLBACK",
        ),
        (
            TransactionStatus(kind=GidStatus.NOT_SEEN),
            Severity.WARNING,
            "could not be queried",
            "before you know its outcome",
        ),
        (
            TransactionStatus(kind=GidStatus.DECIDED, decision="commit", resolved={"orders": "abort"}),
            Severity.WARNING,
            "decided to commit",
            "check that this was intended. Before you acknowledge the transaction, run ROLLBACK PREPARED 'g'",
        ),
    ],
)
def test_a_branch_that_is_prepared_for_too_long(status, severity, says, todo):
    found = judge(branch(), status, limit_s=60)
    assert found is not None
    assert (found.severity, says in found.what, todo in found.todo) == (severity, True, True), found
    assert judge(branch(waiters=("pid 7",)), status, limit_s=60).severity is Severity.CRITICAL  # type: ignore[union-attr]
    young = judge(branch(age_s=1.0), status, limit_s=60)
    assert (young is None) == (status.kind is not GidStatus.FORGOTTEN), "what nobody can tell any more is told at once"


def test_a_foreign_branch_is_informational_at_any_age():
    for age_s in (1.0, 1e6):
        found = judge(branch(age_s=age_s), TransactionStatus(kind=GidStatus.FOREIGN), limit_s=60)
        assert found is not None
        assert (found.severity, found.code) == (Severity.INFO, "foreign_prepared")


def test_a_foreign_branch_names_the_cluster_that_must_end_it():
    theirs = judge(branch(), status_of("shop-2-1-7", "shop", {}), limit_s=60)
    assert "by another cluster, shop-2" in theirs.what
    assert "do not end the branch manually: shop-2 knows its outcome" in theirs.todo


def test_status_of_a_gid_by_its_cluster():
    known = {GID: TransactionStatus(kind=GidStatus.IN_FLIGHT)}
    assert status_of(GID, "shop", known).kind is GidStatus.IN_FLIGHT
    assert status_of("shop-1-8", "shop", known).kind is GidStatus.NOT_SEEN
    assert status_of("other-1-7", "shop", known).kind is GidStatus.FOREIGN
    assert status_of("shop-x-1-7", "shop", known).kind is GidStatus.FOREIGN
    assert status_of(GID, None, known).kind is GidStatus.NOT_SEEN, "without a cluster nobody knows whose it is"


# ------------------------------------------------------------------------------------------------ PostgreSQL


def waiter(pid, *behind, locktype="transactionid", xid=None, mode="ShareLock", object_=""):
    return Waiter(
        pid=pid,
        locktype=locktype,
        mode=mode,
        xid=xid,
        object=object_,
        age_s=float(pid),
        behind=behind,
        query="UPDATE x",
    )


HELD = Prepared(gid=f"outlast:{GID}:orders", xid="700", age_s=100.0, owner="shop", database="shop")
OTHER = Prepared(gid="theirs", xid="800", age_s=50.0, owner="they", database="shop")


def test_waiters_are_found_through_the_holder_that_has_no_pid():
    facts = PostgresFacts(
        where="db",
        settings=WELL,
        prepared=[HELD, OTHER],
        locks=[
            Lock(xid="700", locktype="relation", mode="RowExclusiveLock", object="5/100", relation="orders"),
            Lock(xid="800", locktype="relation", mode="AccessShareLock", object="5/100", relation="orders"),
        ],
        waiters=[
            waiter(11, 0, xid="700"),
            waiter(12, 11, locktype="tuple", mode="ExclusiveLock", object_="5/100/0/1"),
            waiter(13, 0, locktype="relation", mode="ShareLock", object_="5/100"),
            waiter(14, 0, locktype="relation", mode="AccessExclusiveLock", object_="5/200"),
            waiter(15, 99, xid="900"),
        ],
    )
    assert [each.pid for each in waiters_behind(facts, HELD)] == [13, 12, 11]
    assert waiters_behind(facts, OTHER) == [], "it holds nothing that they want"
    report = Report()
    postgres.judge(facts, report, cluster="shop", known={GID: TransactionStatus(kind=GidStatus.IN_FLIGHT)}, limit_s=60)
    worst, info = report.sorted()
    assert worst.severity is Severity.CRITICAL
    assert all(f"pid {pid}" in worst.what for pid in (11, 12, 13))
    assert "locks on orders (RowExclusiveLock)" in worst.what
    assert info.code == "foreign_prepared"


def test_lock_conflicts_are_symmetric():
    conflicts = postgres.CONFLICTS
    assert len(conflicts) == 8
    for mode, others in conflicts.items():
        assert all(mode in conflicts[other] for other in others), mode


@pytest.mark.parametrize(
    ("setting", "value", "code", "severity"),
    [
        ("max_prepared_transactions", "0", "no_slots", Severity.CRITICAL),
        ("max_prepared_transactions", "2", "slots_full", Severity.CRITICAL),
        ("fsync", "off", "fsync_off", Severity.CRITICAL),
        ("full_page_writes", "off", "torn_pages", Severity.WARNING),
        ("synchronous_commit", "off", "synchronous_commit_off", Severity.WARNING),
        ("transaction_read_only", "on", "read_only", Severity.WARNING),
    ],
)
def test_dangerous_settings_of_postgres(setting, value, code, severity):
    report = Report()
    young = [Prepared(gid=f"outlast:{GID}:{i}", xid=str(i), age_s=0.1, owner="o", database="d") for i in range(2)]
    facts = PostgresFacts(where="db", settings={**WELL, setting: value}, prepared=young)
    postgres.judge(facts, report, cluster="shop", known={}, limit_s=60)
    assert [(each.code, each.severity) for each in report.findings] == [(code, severity)]
    assert report.findings[0].todo


def test_commits_that_wait_for_a_standby_are_critical_after_a_moment():
    for age_s, codes in ((0.1, []), (9.0, ["standby_away"])):
        report = Report()
        facts = PostgresFacts(where="db", settings={**WELL, "synchronous_standby_names": "s1"}, unreplicated=(3, age_s))
        postgres.judge(facts, report, cluster="shop", known={}, limit_s=60)
        there = MariaDbFacts(where="other", settings=MARIADB, unreplicated=(3, age_s))
        mariadb.judge(there, report, cluster="shop", known={}, limit_s=60)
        assert [each.code for each in report.findings] == 2 * codes


def test_a_replica_that_waits_for_a_replica_of_its_own_is_not_said_to_block_branches():
    report = Report()
    channel = Channel(source="db:3306", receiving="Yes", is_applying=True, receive_error=None, apply_error=None)
    settings, replica = {**MARIADB, "read_only": "ON"}, ReplicaFacts(channels=[channel])
    facts = MariaDbFacts(where="db", settings=settings, replica=replica, unreplicated=(1, 9.0))
    mariadb.judge(facts, report, cluster="shop", known={}, limit_s=60)
    (found,) = [each for each in report.findings if each.code == "standby_away"]
    assert "this replica has stopped applying changes" in found.what
    assert "lose data" not in found.todo


def test_a_healthy_server_has_no_findings_and_one_that_was_not_reached_is_not_healthy():
    report = Report()
    postgres.judge(PostgresFacts(where="db", settings=WELL), report, cluster="shop", known={}, limit_s=60)
    assert (report.findings, report.seen, report.status) == ([], ["db"], Status.WELL)
    postgres.judge(PostgresFacts(where="db2", trouble="refused"), report, cluster="shop", known={}, limit_s=60)
    assert report.status is Status.NOT_SEEN


async def test_a_dsn_is_never_printed():
    for dsn in ("postgresql://ann:secret@[", "postgresql://ann:secret@127.0.0.1:1/x"):
        facts = await postgres.look("db", dsn)
        assert facts.trouble
        assert "secret" not in facts.trouble


def test_a_transaction_that_holds_back_vacuum_is_critical():
    report = Report()
    old = Prepared(gid="theirs", xid="7", age_s=9e6, owner="o", database="d", xids=300_000_000)
    postgres.judge(
        PostgresFacts(where="db", settings=WELL, prepared=[old]), report, cluster="shop", known={}, limit_s=60
    )
    assert {each.code for each in report.findings} == {"foreign_prepared", "holds_back_vacuum"}


# ------------------------------------------------------------------------------------------------ the cluster


CUT_OFF = {"id": "n2", "reachable": False}


def judged(facts):
    report = Report()
    cluster.judge(facts, report, limit_s=60)
    return report


def codes(report):
    return [each.code for each in report.findings]


def test_a_healthy_cluster():
    report = judged(facts_of(says("n1"), says("n2"), says("n3")))
    assert (codes(report), report.status) == ([], Status.WELL)
    assert report.restart is not None
    assert (report.restart.helps, report.restart.why) == (False, "nothing is in flight")


@pytest.mark.parametrize(
    ("facts", "code", "status", "helps"),
    [
        (facts_of(says("n1"), says("n2"), None), "node_down", Status.WARNING, False),
        (
            facts_of(says("n1", None), None, None, participants=None, unfinished=None, heuristics=None),
            "no_leader", Status.CRITICAL, True,
        ),
        (facts_of(says("n1", None), says("n2", None), says("n3", None)), "no_leader", Status.CRITICAL, False),
        (facts_of(None, says("n2"), says("n3"), unfinished=None), "node_down", Status.NOT_SEEN, True),
        (facts_of(says("n1"), says("n2", trouble="disk full")), "node_trouble", Status.CRITICAL, False),
        (facts_of(says("n1"), says("n2", role="joining")), "node_joining", Status.WARNING, False),
        (facts_of(says("n1", nodes=[CUT_OFF]), says("n2")), "node_cut_off", Status.WARNING, False),
        (facts_of(says("n1", level=3)), "node_behind", Status.WARNING, False),
        (facts_of(says("n1", reconciling=True)), "reconciling", Status.WARNING, False),
    ],
)  # fmt: skip
def test_nodes_in_trouble(facts, code, status, helps):
    report = judged(facts)
    assert code in codes(report)
    assert report.status is status
    assert report.restart is not None
    assert report.restart.helps is helps


def test_a_new_cluster_waits_for_all_its_nodes():
    facts = facts_of(says("n1", None, role="joining"), says("n2", None, role="joining"), None)
    assert "2 of 3 nodes responded, and a new cluster needs all of them to form" in judged(facts).findings[0].what


def older(node):
    """What software says that knows no levels, no restore and no full disks."""
    whole = says(node, nodes=[{"id": f"n{i}", "url": f"http://n{i}"} for i in (1, 2, 3)])
    return {key: value for key, value in whole.items() if key not in ("level", "trouble", "reconciling")}


def test_nodes_of_older_versions_are_recognized():
    assert fits(older("n1"), NODE)
    assert judged(facts_of(older("n1"), older("n2"), older("n3"))).status is Status.WELL
    mixed = says("n1", level=1, nodes=[{"id": f"n{i}", "understands": None if i == 2 else 2} for i in (1, 2, 3)])
    assert judged(facts_of(mixed, older("n2"), {**mixed, "node": "n3"})).status is Status.WELL


def test_a_node_without_log_levels_is_behind_an_upgraded_cluster():
    (found,) = judged(facts_of(says("n1"), older("n2"), says("n3"))).findings
    assert (found.code, found.where) == ("node_behind", "node n2")


def test_a_half_finished_upgrade_names_the_remaining_nodes():
    nodes = [{"id": f"n{i}", "understands": 9 if i == 2 else 10} for i in (1, 2, 3)]
    report = judged(facts_of(*(says(f"n{i}", level=9, nodes=nodes) for i in (1, 2, 3))))
    assert (codes(report), report.status) == (["upgrade_unfinished"], Status.WELL)
    assert "level 9 because of n2," in report.findings[0].what


def test_an_unreachable_cluster_is_uninspected_and_has_no_findings():
    report = judged(facts_of(None, None))
    assert (report.findings, report.status) == ([], Status.NOT_SEEN)


TXN = {
    "gid": GID, "state": "committing", "decision": "commit", "started_at": "1970-01-01T00:10:00.000Z",
    "decided_at": "1970-01-01T00:10:01.000Z", "branches": [],
}  # fmt: skip


def test_unfinished_transactions_are_explained_and_a_restart_is_not_advised():
    waits = {"for": "ack", "branch": "orders", "participant": "orders", "trouble": "refused", "down_since": "then"}
    undecided = {**TXN, "gid": "shop-1-8", "state": "preparing", "decision": None, "waiting_for": []}
    report = judged(facts_of(says("n1"), unfinished=[{**TXN, "waiting_for": [waits]}, undecided]))
    assert codes(report) == ["transaction_stuck", "transaction_stuck"]
    (why,) = report.in_flight[0].why
    assert why == (
        "waiting for orders to apply the decision (branch orders); "
        "the participant has not responded since then: refused"
    )
    assert f"outlast tx resolve {GID} --branch orders --commit" in report.findings[0].todo
    assert "outlast tx abort shop-1-8" in report.findings[1].todo
    assert report.restart is not None
    assert not report.restart.helps
    assert "orders would not respond to a new leader either" in report.restart.why
    assert "make the participant reachable" in report.findings[0].todo
    report = judged(facts_of(says("n1"), unfinished=[{**TXN, "waiting_for": [{**waits, "down_since": None}]}]))
    assert "fix whatever makes the participant fail or hang" in report.findings[0].todo


def test_a_branch_that_cannot_commit_but_is_still_prepared_gets_its_own_advice():
    txn = {**TXN, "heuristic": "contradicted", "branches": [{"branch": "orders", "heuristic": "prepared"}]}
    (finding,) = judged(facts_of(says("n1"), heuristics=[txn], unfinished=[txn])).findings
    assert "revert the migration" in finding.todo


@pytest.mark.parametrize(
    ("trouble", "down_since", "expected"),
    [
        ("connection refused", "1970-01-01T00:10:05.000Z", True),
        ("its database cannot be reached or does not accept writes", None, True),
        ("no answer within 5 s", None, True),
        ("the participant was still working on it", None, True),
        ("locked", None, True),
        ("locked: orders: held by pid 7", None, True),
        ("connection_lost", None, True),
        ("locked_account", None, False),
        ("operation_failed", None, False),
        ("too_slow", None, True),
    ],
)
def test_an_outage_is_told_apart_from_a_failing_step(trouble, down_since, expected):
    assert is_outage({"trouble": trouble, "down_since": down_since}) is expected


def test_a_node_that_lost_its_disk_after_a_restore_does_not_make_the_restore_unfinished():
    empty = {**says("n2"), "role": "joining", "leader": None, "reconciling": True}
    assert "reconciling" not in codes(judged(facts_of(says("n1"), empty)))
    assert "reconciling" in codes(judged(facts_of({**says("n1"), "reconciling": True})))


def test_every_documented_retryable_reason_counts_as_an_outage():
    page = (Path(__file__).parents[4] / "docs/ERRORS.md").read_text()
    cells = re.findall(r"^\| (`.*?`) \| yes \|", page, re.MULTILINE)
    reasons = {reason for cell in cells for reason in re.findall(r"`(\w+)`", cell)}
    assert "busy" in reasons
    failures = {reason for reason in reasons if not is_outage({"trouble": reason, "down_since": None})}
    assert failures == {"needs_event_loop"}, "only this one is a bug in the handler"


def test_a_timeout_that_the_handler_raises_itself_may_be_an_outage_too():
    assert is_outage({"trouble": "too_slow", "down_since": None, "exception": "TimeoutError"})
    for exception, expected in {"OSError": True, "ConnectionRefusedError": True, "KeyError": False}.items():
        assert is_outage({"trouble": "operation_failed", "down_since": None, "exception": exception}) is expected


def test_the_advice_for_a_lost_record_puts_a_backup_before_a_manual_repair():
    txn = {**TXN, "heuristic": "contradicted", "branches": [{"branch": "orders", "heuristic": "unknown"}]}
    (finding,) = judged(facts_of(says("n1"), heuristics=[txn], unfinished=[txn])).findings
    assert finding.todo.index("restore it from a backup") < finding.todo.index("correct the data manually")


def test_heuristics_are_critical_until_resolved_and_warned_of_until_acknowledged():
    mad = {"branch": "orders", "heuristic": "aborted"}
    by_hand = {**mad, "resolved": {"outcome": "abort", "at": "1970-01-01T00:10:05.000Z", "note": None}}
    contradicted = {**TXN, "heuristic": "contradicted", "branches": [mad]}
    mixed = {**TXN, "heuristic": "mixed", "branches": [by_hand]}
    report = judged(facts_of(says("n1"), heuristics=[contradicted, mixed], unfinished=[contradicted]))
    assert [(each.code, each.severity) for each in report.findings] == [
        ("contradicted", Severity.CRITICAL), ("resolved_by_hand", Severity.WARNING)
    ]  # fmt: skip
    assert f"outlast tx resolve {GID} --branch orders" in report.findings[0].todo
    assert "against the decision" in report.findings[1].what
    assert f"outlast tx acknowledge {GID}" in report.findings[1].todo
    assert report.findings[1].since == 605.0


def test_a_hazard_that_waits_for_its_participant_is_also_reported_as_stuck():
    txn = {**TXN, "state": "aborting", "decision": "abort", "heuristic": "hazard", "waiting_for": []}
    report = judged(facts_of(says("n1"), unfinished=[txn], heuristics=[txn]))
    assert codes(report) == ["transaction_stuck", "heuristic_hazard"]


def test_the_remedy_for_an_expiring_ca_is_a_rotation():
    settings = ["tls.ca", "tls.certificate"]
    ca, certificate = expiry.judge([expiry.of_setting("node n1", setting, 1.0) for setting in settings], 0.0)
    assert ca.todo.startswith("replace the CA")
    assert certificate.todo.startswith("replace the certificate")


def test_sagas_that_a_restore_has_found_are_one_finding():
    sagas = [{**TXN, "gid": f"shop-1-{number}", "heuristic": "incomplete"} for number in range(3)]
    (finding,) = judged(facts_of(says("n1"), heuristics=sagas)).findings
    assert (finding.code, finding.where) == ("incomplete_saga", "3 transactions, such as shop-1-0")
    assert "outlast tx acknowledge shop-1-0" in finding.todo
    assert finding.about == ("shop-1-0", "shop-1-1", "shop-1-2")


def test_the_unfiltered_list_of_an_older_version_yields_only_heuristic_findings():
    """It does not know `heuristic=true`, and answers with all."""
    assert judged(facts_of(says("n1"), heuristics=[TXN])).findings == []


def test_a_down_participant_is_critical_once_messages_have_waited_long():
    row = {"name": "orders", "url": "http://o", "reachable": False, "trouble": "refused", "owed": 1}
    for since, owed, severity in (
        ("1970-01-01T00:10:00Z", 1, Severity.CRITICAL),
        ("1970-01-01T00:10:00Z", 0, Severity.WARNING),
        ("1970-01-01T00:16:39Z", 1, Severity.WARNING),
    ):
        (found,) = judged(facts_of(says("n1"), participants=[{**row, "down_since": since, "owed": owed}])).findings
        assert (found.code, found.severity) == ("participant_down", severity)


@pytest.mark.parametrize(
    ("trouble", "advice"),
    [("refused", "start the participant"), ("no answer within 5 s", "if the participant is running")],
)
def test_a_participant_that_does_not_answer_may_be_running(trouble, advice):
    row = {"name": "orders", "url": "http://o", "reachable": False, "owed": 1, "down_since": "1970-01-01T00:10:00Z"}
    (found,) = judged(facts_of(says("n1"), participants=[{**row, "trouble": trouble}])).findings
    assert found.todo.startswith(advice)


@pytest.mark.parametrize(("topics", "is_cautioned"), [(["placed"], True), (["paid"], False)])
def test_the_advice_to_move_a_subscriber_warns_if_it_may_have_been_renamed(topics, is_cautioned):
    old = {"name": "stock", "url": "http://s", "reachable": False, "trouble": "down", "owed": 1, "topics": ["placed"]}
    new = {"name": "depot", "url": "http://d", "reachable": True, "trouble": None, "owed": 0, "topics": topics}
    (found,) = judged(facts_of(says("n1"), participants=[old, new])).findings
    assert ("stock and depot both subscribe to placed" in found.todo) == is_cautioned


@pytest.mark.parametrize(
    ("cause", "what", "todo"),
    [
        ("database_unreachable", "cannot be reached", "retried within a minute"),
        ("database_locked", "locked by another connection", "end the transaction"),
        ("storage_failed", "the disk may be full", "free some space"),
    ],
)
def test_a_database_failure_is_reported_with_its_remedy(cause, what, todo):
    row = {"name": "orders", "url": "http://o", "reachable": True, "trouble": what, "owed": 1, "cause": cause}
    (found,) = judged(facts_of(says("n1"), participants=[row])).findings
    assert (found.code, found.severity) == (cause, Severity.CRITICAL)
    assert what in found.what
    assert todo in found.todo


# ------------------------------------------------------------------------------------------------ sagas


def saga(decision, *waits, **more):
    """One that was decided at second 601, or had to be decided by then."""
    state = {"commit": "committing", "abort": "aborting", None: "preparing"}[decision]
    found = {**TXN, "protocol": "saga", "state": state, "decision": decision, "waiting_for": list(waits), **more}
    return found if decision else {**found, "decided_at": None, "expires_at": TXN["decided_at"]}


def waits_for(what, **more):
    return {
        "for": what, "branch": "money", "participant": "bank", "trouble": None, "down_since": None, "until": None,
        "stuck": False, **more,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("txn", "severity", "command"),
    [
        (saga("abort", waits_for("undo", trouble="closed", stuck=True)), Severity.CRITICAL, "--abort --note"),
        (saga("abort", waits_for("undo", trouble="closed")), Severity.WARNING, "--abort --note"),
        (saga("commit", waits_for("step", trouble="closed", stuck=True)), Severity.CRITICAL, "--commit --note"),
        (
            saga(None, waits_for("step", trouble="closed", stuck=True), closing="cancelled"),
            Severity.CRITICAL,
            "OUTCOME --note",
        ),
    ],
)
def test_a_failing_step_is_reported_with_its_error_and_the_command_to_resolve_it(txn, severity, command):
    report = judged(facts_of(says("n1"), unfinished=[txn]))
    (found,) = report.findings
    assert (found.code, found.severity, found.since) == ("step_stuck", severity, 601.0)
    assert found.about == (GID, "money", "bank")
    assert "closed" in found.what
    assert f"outlast tx resolve {GID} --branch money {command}" in found.todo
    assert "retries within a minute, and shows the last error until then" in found.todo
    assert "stop bank, and check its data to see whether the step" in found.todo, "or the work may be done twice"
    assert "give-up" not in found.todo, "that command is only for events"


def test_an_event_that_only_waits_for_its_publisher_needs_no_manual_work():
    txn = saga("commit", waits_for("step", branch="outlast.delivered", trouble="closed", stuck=True))
    (found,) = judged(facts_of(says("n1"), unfinished=[txn])).findings
    assert "do not repeat the subscriber's work" in found.todo
    assert "manually" not in found.todo


def test_a_step_that_lacks_an_earlier_result_is_not_blamed_on_its_participant():
    txn = saga("commit", waits_for("step", trouble="no_result: the step charge returned nothing", stuck=True))
    (found,) = judged(facts_of(says("n1"), unfinished=[txn])).findings
    assert found.what.startswith("the step money cannot be sent to bank: no_result")
    assert found.todo.startswith("retries cannot supply the missing result, so perform the step manually")


def test_no_retry_is_promised_for_a_step_that_ended_its_transaction():
    txn = saga("commit", waits_for("step", trouble="transaction_ended: it will not run again", stuck=True))
    (found,) = judged(facts_of(says("n1"), unfinished=[txn])).findings
    assert "part of its work may be committed" in found.todo
    assert "retries" not in found.todo


def test_a_step_whose_input_a_restore_has_lost_may_already_have_run():
    trouble = "no_result: the result of approval was not kept: result_lost: the restored backup is older"
    txn = saga("commit", waits_for("step", trouble=trouble, stuck=True))
    (found,) = judged(facts_of(says("n1"), unfinished=[txn])).findings
    assert "check its data to see whether the step is done" in found.todo


def test_a_step_that_waits_for_a_repair_is_named_long_before_its_deadline():
    stuck = waits_for("step", trouble="operation_failed", stuck=True, since=TXN["decided_at"])
    txn = saga(None, stuck) | {"expires_at": "2100-01-01T00:00:00.000Z"}
    (found,) = judged(facts_of(says("n1"), unfinished=[txn])).findings
    assert (found.code, found.severity, found.since) == ("step_stuck", Severity.CRITICAL, 601.0)
    assert f"outlast tx abort {GID}" in found.todo


def test_a_step_that_fails_in_a_saga_without_a_deadline_can_be_given_up():
    """After a restore a saga goes on without one."""
    txn = saga(None, waits_for("step", trouble="closed", stuck=True), expires_at=None)
    (found,) = judged(facts_of(says("n1"), unfinished=[txn])).findings
    assert f"outlast tx abort {GID}" in found.todo


def test_an_old_prepared_branch_is_reported_with_its_age_and_the_sessions_that_it_blocks():
    branch = PreparedBranch(where="db", name="b", gid=GID, branch="b", age_s=95, ending={}, waiters=("pid 1", "pid 2"))
    found = judge(branch, TransactionStatus(kind=GidStatus.IN_FLIGHT), limit_s=60)
    assert found.what == (
        "b has been prepared for 95 s: the cluster has not decided yet; it blocks 2 sessions: pid 1; pid 2"
    )


def test_a_saga_may_be_open_for_days():
    undecided = {**saga(None, waits_for("step")), "expires_at": "1970-01-03T00:00:00.000Z"}
    waiting = {**saga(None, waits_for("date", until="1970-01-03T00:00:00.000Z")), "expires_at": undecided["expires_at"]}
    failing = {**undecided, "waiting_for": [waits_for("step", trouble="refused", until=undecided["expires_at"])]}
    slow = saga("abort", waits_for("undo"))
    assert judged(facts_of(says("n1"), unfinished=[undecided, waiting, failing, slow])).status is Status.WELL


def test_an_overdue_manual_step_without_a_timeout_is_reported():
    late = facts_of(
        says("n1"), unfinished=[saga("commit", waits_for("completion")), saga(None, waits_for("completion"))]
    )
    late.now = 601.0 + 100
    (found,) = judged(late).findings
    assert (found.code, found.where, "outlast tx complete" in found.todo) == (
        "not_completed",
        f"transaction {GID}",
        True,
    )
    late.now = 601.0 + 2 * 86_400
    assert codes(judged(late)) == ["not_completed", "not_completed"]
    ends_itself = saga(None, waits_for("completion", until="1970-01-03T00:00:00.000Z"))
    assert judged(facts_of(says("n1"), unfinished=[ends_itself])).findings == []


def test_unsupported_saga_steps_are_reported_once_per_participant_and_reason():
    def refused(number, reason, participant="bank", **more):
        row = {"branch": "money", "participant": participant, "state": "refused", "reason": reason}
        return saga("abort", gid=f"shop-1-{number}", branches=[row], state="aborted", **more)

    no_undo, no_steps = "not_undoable: charge has no undo", "no_steps: it answered 501 to a step"
    old = refused(5, no_undo, decided_at="1969-12-31T00:00:00.000Z")
    aborted = [refused(1, no_undo), refused(2, no_undo), refused(3, no_steps, "old"), refused(4, "poor"), old]
    report = judged(facts_of(says("n1"), refused=aborted))
    assert [(each.code, each.where) for each in report.findings] == [
        ("not_undoable", "participant bank"), ("no_steps", "participant old")
    ]  # fmt: skip
    assert "2 sagas were compensated" in report.findings[0].what
    assert "charge has no undo" in report.findings[0].what


def test_records_of_steps_are_too_many_only_if_their_sagas_have_ended():
    open_sagas = [saga("abort", branches=[{}] * 4)] * 5_000
    assert list(sagas.judge_kept("db", 30_000, open_sagas)) == []
    (found,) = sagas.judge_kept("db", 30_001, open_sagas)
    assert (found.code, found.where) == ("steps_kept", "db")
    assert list(sagas.judge_kept("db", 10_000, [TXN])) == []


# ------------------------------------------------------------------------------------------------ participants


@pytest.mark.parametrize(
    ("status", "says", "todo"),
    [
        (
            TransactionStatus(kind=GidStatus.DECIDED, decision="commit"),
            "the reservation has not been confirmed yet",
            "find out why its confirm fails",
        ),
        (
            TransactionStatus(kind=GidStatus.DECIDED, decision="abort"),
            "the reservation has not been cancelled yet",
            "find out why its cancel fails",
        ),
        (TransactionStatus(kind=GidStatus.IN_FLIGHT), "the cluster has not decided yet", f"outlast tx show {GID}"),
        (TransactionStatus(kind=GidStatus.UNKNOWN), "may have committed", "restore a backup"),
        (TransactionStatus(kind=GidStatus.FORGOTTEN), "has expired", "`outlast help TROUBLESHOOTING`"),
    ],
)
def test_an_old_reservation_is_reported(status, says, todo):
    report = Report()
    rows = [{"gid": GID, "branch": "stock", "state": "prepared", "prepared_at": 900.0, "reserved": True}]
    facts = ParticipantFacts(name="stock", url="http://s", branches=rows, total=1, now=1000.0)
    participants.judge(facts, report, cluster="shop", known={GID: status}, limit_s=60)
    (found,) = report.findings
    assert found.code == ("prepared_forgotten" if status.kind is GidStatus.FORGOTTEN else "reserved_too_long")
    assert found.what.startswith(f"branch stock of {GID} has held a reservation for 100")
    assert says in found.what
    assert "the reserved resources are unavailable to others" in found.what
    assert todo in found.todo
    assert found.since is not None
    facts.now = 950.0
    participants.judge(
        facts, young := Report(), cluster="shop", known={GID: TransactionStatus(kind=GidStatus.UNKNOWN)}, limit_s=60
    )
    assert young.findings == []


def test_participant_findings_and_an_unresponsive_participant():
    report = Report()
    rows = [
        {"gid": GID, "branch": "orders", "prepared_at": 900.0},
        {"gid": "x-1-1", "branch": "o", "prepared_at": None},
    ]
    facts = ParticipantFacts(name="orders", url="http://o", branches=rows, total=2, now=1000.0)
    participants.judge(
        facts, report, cluster="shop", known={GID: TransactionStatus(kind=GidStatus.UNKNOWN)}, limit_s=60
    )
    assert codes(report) == ["prepared_too_long", "foreign_prepared"]
    wanted = Report()
    row = {"held_by": "transaction shop-1-7 (branch orders), prepared 95.0 s ago", "waiting": 3, "refused": 14}
    facts.blockers = [
        {**row, "gid": GID, "since": 905.0},
        {**row, "gid": GID, "since": 990.0},
        {**row, "gid": "shop-2-1-7", "since": None},
        {**row, "held_by": "a connection that is not Outlast's (pid 7, user ann)", "gid": None, "since": None},
    ]
    facts.branches = []
    participants.judge(facts, wanted, cluster="shop", known={}, limit_s=60)
    assert {each.code for each in wanted.findings} == {"lock_wanted"}
    assert [each.severity for each in wanted.sorted()] == [Severity.CRITICAL, Severity.WARNING, Severity.WARNING]
    assert wanted.findings[1].todo.endswith("outlast tx show shop-2-1-7 --url URL (a node of shop-2)")
    assert "branches waiting for it: 3, refused recently: 14" in wanted.sorted()[0].what
    assert f"outlast tx show {GID}" in wanted.sorted()[0].todo
    unsent = Report()
    row = {"topic": "order.placed", "since": 905.0, "heard": False, "trouble": None}
    facts.blockers = []
    facts.unsent = [row, {**row, "since": 990.0}, {**row, "heard": True, "trouble": "no node answers"}]
    participants.judge(facts, unsent, cluster="shop", known={}, limit_s=60)
    assert [(each.code, each.what) for each in unsent.findings] == [
        ("events_unsent", "its events on order.placed have no subscriber"),
        ("events_unsent", "its events on order.placed cannot be sent: no node answers"),
    ]
    silent = Report()
    facts = ParticipantFacts(name="orders", url="http://o", trouble="refused", silent=True)
    participants.judge(facts, silent, cluster="shop", known={}, limit_s=60)
    assert (codes(silent), silent.status) == (["participant_silent"], Status.NOT_SEEN)
    unauthorized = Report(seen=["node n1"])
    facts = ParticipantFacts(name="orders", url="http://o", trouble="show a bearer token")
    participants.judge(facts, unauthorized, cluster="shop", known={}, limit_s=60)
    assert (codes(unauthorized), unauthorized.status) == ([], Status.NOT_SEEN)


# ------------------------------------------------------------------------------------------------ MariaDB

MARIADB = {
    "innodb_flush_log_at_trx_commit": "1", "log_bin": "OFF", "sync_binlog": "0", "innodb_doublewrite": "ON",
    "read_only": "OFF", "wsrep_on": "OFF", "legacy_xa_rollback_at_disconnect": "OFF",
}  # fmt: skip
OURS, OURS_TOO = Xid(b"shop-1-7_rwiaduz_42", b"orders"), Xid(b"shop-1-8_rwiaduz_43", b"orders")
THEIRS, OTHERS = Xid(b"theirs", b"x"), Xid(b"others", b"x")


def trx(id_, connection=0, age_s=100.0, **more):
    return Transaction(id=id_, connection=connection, age_s=age_s, rows=1, query="?", **more)


@pytest.mark.parametrize(
    ("prepared", "transactions", "expected"),
    [
        ([OURS], [trx(1, 42)], [(1, (OURS,))]),
        ([OURS], [trx(1)], [(1, (OURS,))]),
        ([OURS, THEIRS], [trx(1), trx(2, 9)], [(1, (OURS,))]),
        ([OURS, THEIRS], [trx(1), trx(2, 9, prepared=True)], [(2, (THEIRS,)), (1, (OURS,))]),
        ([THEIRS, OTHERS], [trx(1), trx(2, 9, prepared=True)], [(1, (THEIRS, OTHERS))]),
        ([OURS, THEIRS], [trx(1), trx(2)], [(1, (OURS, THEIRS)), (2, (OURS, THEIRS))]),
        ([OURS, OURS_TOO], [trx(1), trx(2, 43)], [(2, (OURS_TOO,)), (1, (OURS,))]),
        ([OURS, OURS_TOO], [trx(1), trx(2)], [(1, (OURS, OURS_TOO)), (2, (OURS, OURS_TOO))]),
    ],
    ids=[
        *("connected", "left", "a stranger works", "a stranger is connected", "one of two strangers left"),
        *("a stranger left, too", "one of two left", "two left"),
    ],
)
def test_names_and_transactions_are_joined_only_where_that_is_certain(prepared, transactions, expected):
    facts = MariaDbFacts(where="db", settings=MARIADB, prepared=prepared, transactions=transactions)
    assert [(holder.id, names) for holder, names in mariadb.holders(facts)] == expected


def test_direct_and_indirect_waiters_of_a_mariadb_branch_are_found():
    facts = MariaDbFacts(
        where="db",
        settings=MARIADB,
        prepared=[OURS],
        transactions=[trx(1), trx(2, 8, 9.0), trx(3, 9, 8.0), trx(4, 10)],
        waits=[(2, 1), (3, 2), (3, 1), (4, 5)],
        locks=[(1, "shop.stock (X record)")],
    )
    assert [each.id for each in mariadb.behind(facts, facts.transactions[0])] == [2, 3]
    report = Report()
    known = {"shop-1-7": TransactionStatus(kind=GidStatus.DECIDED, decision="commit")}
    mariadb.judge(facts, report, cluster="shop", known=known, limit_s=60)
    (found,) = report.findings
    assert (found.severity, found.code) == (Severity.CRITICAL, "prepared_too_long")
    assert "connection 8" in found.what
    assert "shop.stock (X record)" in found.what
    assert "XA COMMIT 'shop-1-7_rwiaduz_42','orders';" in found.todo


def test_an_ambiguous_mariadb_holder_lists_all_candidates():
    known = {
        "shop-1-7": TransactionStatus(kind=GidStatus.DECIDED, decision="commit"),
        "shop-1-8": TransactionStatus(kind=GidStatus.IN_FLIGHT),
    }
    facts = MariaDbFacts(
        where="db",
        settings=MARIADB,
        prepared=[OURS, OURS_TOO],
        transactions=[trx(1), trx(2, age_s=1.0), trx(3, 8)],
        waits=[(3, 1)],
        metadata=[(11, 70.0, "ALTER TABLE stock"), (12, 1.0, "ALTER TABLE stock")],
    )
    report = Report()
    mariadb.judge(facts, report, cluster="shop", known=known, limit_s=60)
    one, table = report.sorted()
    assert (one.code, one.severity) == ("one_prepared_too_long", Severity.CRITICAL)
    assert "'orders' (commit)" in one.what
    assert "'orders' (in flight)" in one.what
    assert (table.code, table.about) == ("waits_for_table", ("11",))


@pytest.mark.parametrize(("waits", "severities"), [([], ["WARNING"]), ([(3, 1)], ["CRITICAL", "WARNING"])])
def test_the_same_candidates_are_listed_again_only_for_a_holder_that_blocks_others(waits, severities):
    transactions = [trx(1, age_s=70.0), trx(2, age_s=7200.0), trx(3, 8)]
    facts = MariaDbFacts(
        where="db", settings=MARIADB, prepared=[OURS, OURS_TOO], transactions=transactions, waits=waits
    )
    report = Report()
    known = dict.fromkeys(["shop-1-7", "shop-1-8"], TransactionStatus(kind=GidStatus.IN_FLIGHT))
    mariadb.judge(facts, report, cluster="shop", known=known, limit_s=60)
    assert [each.severity.name for each in report.sorted()] == severities
    assert "prepared for 2" in report.sorted()[-1].what, "the oldest holder is reported"


@pytest.mark.parametrize("newer", [[], [Xid(b"shop-1-9_rwiaduz_42", b"orders")]], ids=["working", "prepared"])
def test_a_connection_whose_id_was_reused_after_a_restart_is_not_the_owner(newer):
    transactions = [trx(1), trx(2, 42, age_s=70.0, prepared=bool(newer))]
    facts = MariaDbFacts(where="db", settings=MARIADB, prepared=[OURS, *newer], transactions=transactions)
    report = Report()
    known = {"shop-1-7": TransactionStatus(kind=GidStatus.UNKNOWN)}
    mariadb.judge(facts, report, cluster="shop", known=known, limit_s=60)
    assert not any("KILL" in each.todo for each in report.findings)
    assert any(OURS.sql in each.what and "for 100 s" in each.what for each in report.findings)


def test_the_advice_is_to_kill_the_owning_connection_first():
    facts = MariaDbFacts(where="db", settings=MARIADB, prepared=[OURS], transactions=[trx(1, 42)])
    report = Report()
    mariadb.judge(
        facts, report, cluster="shop", known={"shop-1-7": TransactionStatus(kind=GidStatus.UNKNOWN)}, limit_s=60
    )
    assert "first KILL 42" in report.findings[0].todo


@pytest.mark.parametrize(
    ("settings", "code", "severity"),
    [
        ({"innodb_flush_log_at_trx_commit": "0"}, "flush_off", Severity.CRITICAL),
        ({"log_bin": "ON"}, "binlog_not_synced", Severity.CRITICAL),
        ({"log_bin": "ON", "binlog_storage_engine": "innodb"}, "votes_not_replicated", Severity.WARNING),
        ({"legacy_xa_rollback_at_disconnect": "ON"}, "lost_at_disconnect", Severity.CRITICAL),
        ({"wsrep_on": "ON"}, "galera", Severity.CRITICAL),
        ({"innodb_doublewrite": "OFF"}, "torn_pages", Severity.WARNING),
        ({"read_only": "ON"}, "read_only", Severity.WARNING),
    ],
)
def test_dangerous_settings_of_mariadb(settings, code, severity):
    facts = MariaDbFacts(
        where="db", settings={**MARIADB, **settings}, prepared=[OURS], transactions=[trx(1, age_s=1.0)]
    )
    report = Report()
    mariadb.judge(facts, report, cluster="shop", known={}, limit_s=60)
    assert [(each.code, each.severity) for each in report.findings] == [(code, severity)]


async def test_an_unreachable_mariadb_is_uninspected_and_its_dsn_is_not_printed():
    for dsn in ("nonsense://ann:secret@x", "mariadb://ann:secret@127.0.0.1:1/x"):
        facts = await mariadb.look("db", dsn)
        assert facts.trouble
        assert "secret" not in facts.trouble
        report = Report()
        mariadb.judge(facts, report, cluster="shop", known={}, limit_s=60)
        assert report.status is Status.NOT_SEEN


# ------------------------------------------------------------------------------------------------ the command


def test_participant_access_comes_from_the_local_cluster_or_from_options(tmp_path, monkeypatch):
    monkeypatch.delenv("OUTLAST_URL", raising=False)
    write_running(tmp_path, Running(cluster="c", ca=str(tmp_path / "tls" / "ca.pem")))
    (tmp_path / "tls").mkdir()
    (tmp_path / "tls" / "participant-token").write_text("t")
    asked = parser().parse_args(["doctor", "--data", str(tmp_path)])
    assert participant_access(asked) == (tmp_path / "tls" / "participant-token", tmp_path / "tls" / "ca.pem")
    named = ["--participant-token-file", "mine", "--participant-ca", "theirs"]
    asked = parser().parse_args(["doctor", "--data", str(tmp_path), *named])
    assert participant_access(asked) == (Path("mine"), Path("theirs"))
    asked = parser().parse_args(["doctor", "--url", "http://n1", "--data", str(tmp_path)])
    assert participant_access(asked) == (None, None), "of another cluster nothing is known"
    (tmp_path / "token").write_text("t")
    files = ["--token-file", str(tmp_path / "token"), "--ca", str(tmp_path / "ca.pem")]
    asked = parser().parse_args(["doctor", "--url", "https://n1", *files])
    assert participant_access(asked) == (None, None)
    (tmp_path / "participant-token").write_text("t")
    assert participant_access(asked) == (tmp_path / "participant-token", tmp_path / "ca.pem"), "as `certs` makes them"


@pytest.mark.parametrize(("count", "printed"), [(3, 4), (4, 2), (100, 2)])
def test_many_steps_that_are_stuck_with_the_same_error_are_printed_once(capsys, count, printed):
    report = Report(seen=["node n1"])
    errors = {f"shop-1-{number}": "closed" for number in range(count)} | {"shop-2-0": "no_such_user"}
    for gid, error in errors.items():
        wait = {"for": "step", "branch": "send", "participant": "mail", "trouble": error, "stuck": True}
        saga = {"gid": gid, "decision": "commit", "decided_at": None, "branches": [wait], "waiting_for": [wait]}
        report.findings += sagas.judge(saga, 0, limit_s=60)
    _show(report)
    out = capsys.readouterr().out
    assert out.count("[step_stuck]") == printed
    assert "no_such_user" in out
    assert set(re.findall(r"shop-\d+-\d+", out)) == errors.keys()
    assert len(report.to_json()["findings"]) == len(errors)


@pytest.mark.parametrize(
    ("trouble", "age_s", "severities"),
    [("operation_failed", 400, [Severity.WARNING]), ("operation_failed", 200, []), ("locked: account", 400, [])],
)
def test_a_failing_step_of_an_old_saga_is_reported_before_a_new_leader_marks_it_as_stuck(trouble, age_s, severities):
    wait = {"for": "step", "branch": "pay", "participant": "bank", "trouble": trouble, "stuck": False}
    saga = {"gid": GID, "decision": None, "decided_at": None, "branches": [wait], "waiting_for": [wait]}
    saga |= {"started_at": "1970-01-01T00:00:00Z", "expires_at": "1970-01-01T01:00:00Z"}
    assert [each.severity for each in sagas.judge(saga, age_s, limit_s=60)] == severities


def test_advice_about_restarts_is_printed_only_if_something_is_wrong(capsys):
    report = Report(seen=["node n1"], restart=Restart(helps=False, why="a new leader would wait, too"))
    _show(report)
    assert "restart" not in capsys.readouterr().out
    report.note("participant orders", "it is not responding")
    _show(report)
    assert "restarting the running nodes will not help: a new leader would wait, too" in capsys.readouterr().out
