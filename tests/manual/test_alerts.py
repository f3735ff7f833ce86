"""Uses promtool to check that every alert fires exactly when it should, and that known-bad rules are caught."""

import re
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.support.alerts import RULES, Case, Shown, at, rules, wrong
from tests.support.programs import required

pytestmark = pytest.mark.tools


def always(value: float) -> Shown:
    return lambda _: value


def since(minute: float, value: float, before: float | None = 0) -> Shown:
    return lambda now: value if now >= minute else before


def until(minute: float, value: float) -> Shown:
    return lambda now: value if now < minute else None


def rising(minute: float, per_min: float) -> Shown:
    """A counter, or an age, that rises from a minute on."""
    return lambda now: max(0.0, now - minute) * per_min


def node(name: str, shown: Mapping[str, Shown], *, cluster: str = "shop", ends_min: float = 1e9) -> dict[str, Shown]:
    """A node that is scraped until it is killed."""
    return at(name, "nodes", {f'outlast_cluster_info{{cluster="{cluster}"}}': until(ends_min, 1), **shown})


def relabelled(name: str, cluster: str) -> dict[str, Shown]:
    """A node whose target has the label cluster="eu", without honor_labels."""
    return at(name, "nodes", {f'outlast_cluster_info{{cluster="eu",exported_cluster="{cluster}"}}': always(1)})


def server(shown: Mapping[str, Shown]) -> dict[str, Shown]:
    """The server of a participant."""
    return at("p1", "participants", shown)


SHOP, STOCK, P1 = (
    {"cluster": "shop"},
    {"cluster": "shop", "participant": "stock"},
    {"instance": "p1", "job": "participants"},
)
PREPARED_S, ALARMS = "outlast_participant_prepared_oldest_seconds", "outlast_participant_alarms_total"
ALARMS_SINCE = "outlast_participant_alarms_created"
FAILED, LISTED = (f'outlast_participant_sweeps_total{{result="{result}"}}' for result in ("failed", "listed"))
UNSENT_S = 'outlast_participant_events_unsent_oldest_seconds{topic="placed"}'
IN_DOUBT_S = 'outlast_branch_in_doubt_oldest_seconds{participant="stock"}'
DOWN_S = 'outlast_participant_down_seconds{participant="stock"}'
SENT_AWAY = 'outlast_participant_sent_away_total{participant="stock"}'
STUCK = 'outlast_steps_stuck{participant="stock"}'
CONTRADICTED, MIXED, HAZARD, INCOMPLETE = (
    f'outlast_heuristic_transactions{{kind="{kind}"}}' for kind in ("contradicted", "mixed", "hazard", "incomplete")
)
EXPIRY, DAY_S = 'outlast_certificate_expiry_timestamp_seconds{setting="tls.ca"}', 86_400
N1, RELOAD_FAILED = {"instance": "n1", "job": "nodes"}, "outlast_credentials_reload_failed"
BUILD, NODE_ALARMS = 'outlast_build_info{version="1"}', "outlast_alarms_total"
RESTORING = "outlast_restore_unfinished"
CLOCK = 'outlast_clock_ahead_seconds{node="n2"}'
LEADER, READY, OLDEST_S = "outlast_leader", "outlast_ready", "outlast_transaction_oldest_seconds"


def case(alert: str, about: str, series: Mapping[str, Shown], *fires: Mapping[str, str], at_min: float = 15.0) -> Case:
    return Case(alert=f"Outlast{alert}", about=about, series=series, fires=fires, at_min=at_min)


CASES = [
    case("BranchPreparedTooLong", "for minutes", server({PREPARED_S: rising(10, 60)}), P1),
    case("BranchPreparedTooLong", "a branch a minute", server({PREPARED_S: always(60)})),
    case("BranchInDoubt", "for minutes", node("n1", {IN_DOUBT_S: rising(10, 60)}), STOCK),
    case(
        "BranchInDoubt",
        "in one of two clusters that know a participant of this name",
        {**node("n1", {IN_DOUBT_S: always(0)}), **node("m1", {IN_DOUBT_S: rising(10, 60)}, cluster="bank")},
        {"cluster": "bank", "participant": "stock"},
    ),
    case("BranchInDoubt", "for less than a minute", node("n1", {IN_DOUBT_S: always(59)})),
    case("ParticipantDown", "for minutes", node("n1", {DOWN_S: rising(10, 60)}), STOCK),
    case("ParticipantDown", "restarted", node("n1", {DOWN_S: always(20)})),
    case("ParticipantBacklog", "all the time", node("n1", {SENT_AWAY: rising(5, 30)}), STOCK),
    case("ParticipantBacklog", "a single transaction", node("n1", {SENT_AWAY: since(11, 1)})),
    case("Contradiction", "one", node("n1", {CONTRADICTED: since(14, 1)}), SHOP),
    case(
        "Contradiction",
        "in both of two clusters",
        {**node("n1", {CONTRADICTED: always(1)}), **node("m1", {CONTRADICTED: always(2)}, cluster="bank")},
        SHOP,
        {"cluster": "bank"},
    ),
    case("Contradiction", "resolved", node("n1", {CONTRADICTED: lambda now: 1 if now < 13 else 0})),
    case("StepStuck", "an undo", node("n1", {STUCK: since(14, 1)}), STOCK),
    case(
        "StepStuck",
        "also after a change of the leader",
        node("n1", {STUCK: until(14, 1)}, ends_min=14) | node("n2", {STUCK: since(14, 1, None)}),
        STOCK,
    ),
    case("StepStuck", "until it was resolved", node("n1", {STUCK: lambda now: 1 if now < 8 else 0})),
    case("HeuristicHazard", "one", node("n1", {HAZARD: since(14, 1)}), SHOP),
    case("HeuristicHazard", "acknowledged", node("n1", {HAZARD: lambda now: 1 if now < 13 else 0})),
    case("RestoreUnfinished", "for a long time", node("n1", {RESTORING: always(1)}), SHOP),
    case("RestoreUnfinished", "for a few minutes", node("n1", {RESTORING: since(10, 1)})),
    case("RestoreUnfinished", "finished", node("n1", {RESTORING: since(13, 0, before=1)})),
    case("IncompleteSagas", "one", node("n1", {INCOMPLETE: since(14, 1)}), SHOP),
    case("IncompleteSagas", "acknowledged", node("n1", {INCOMPLETE: lambda now: 1 if now < 13 else 0})),
    case("ResolvedByHand", "yesterday", node("n1", {MIXED: always(1)}), {**SHOP, "kind": "mixed"}, at_min=65),
    case("ResolvedByHand", "just now", node("n1", {MIXED: since(20, 1)}), at_min=65),
    case("ParticipantAlarm", "while it is scraped", server({ALARMS: since(10, 1)}), P1),
    case("ParticipantAlarm", "before the first scrape", server({ALARMS: since(10, 1, None)}), P1),
    case(
        "ParticipantAlarm",
        "at the start, as at the one before",
        server({ALARMS: always(1), ALARMS_SINCE: since(13, 2000, 1000)}),
        P1,
    ),
    case("ParticipantAlarm", "long ago", server({ALARMS: since(2, 1), ALARMS_SINCE: always(1000)})),
    case("ParticipantAlarm", "none at a restart", server({ALARMS: always(0), ALARMS_SINCE: since(13, 2000, 1000)})),
    case("EventsUnsent", "that nobody listens to", server({UNSENT_S: rising(5, 60)}), {**P1, "topic": "placed"}),
    case("EventsUnsent", "that have just been published", server({UNSENT_S: always(1)})),
    case(
        "SweepsFail",
        "all",
        server({FAILED: rising(5, 12), LISTED: lambda now: 12 * min(now, 5)}),
        P1 | {"result": "failed"},
    ),
    case("SweepsFail", "some", server({FAILED: rising(5, 6), LISTED: rising(0, 6)})),
    case("NoLeader", "a majority is lost", node("n1", {LEADER: lambda now: 1 if now < 10 else 0}), SHOP),
    case(
        "NoLeader",
        "every node is down",
        node("n1", {LEADER: until(5, 1)}, ends_min=5) | node("n2", {LEADER: until(5, 0)}, ends_min=5),
        SHOP,
    ),
    case(
        "NoLeader",
        "every node of one cluster is down, and another leads",
        node("n1", {LEADER: until(5, 1)}, ends_min=5) | node("m1", {LEADER: always(1)}, cluster="bank"),
        SHOP,
    ),
    case(
        "NoLeader",
        "in one of two clusters",
        node("n1", {LEADER: always(0)}) | node("m1", {LEADER: always(1)}, cluster="bank"),
        SHOP,
    ),
    case("NoLeader", "no node was ever there", server({ALARMS: always(0)}), {}),
    case(
        "NoLeader",
        "another node has taken over",
        node("n1", {LEADER: until(5, 1)}, ends_min=5) | node("n2", {LEADER: since(5, 1)}),
    ),
    case("NoLeader", "the next leader is not scraped yet", node("n2", {LEADER: always(0), READY: always(1)})),
    case(
        "NoLeader",
        "only a node of another cluster is ready",
        node("n1", {LEADER: always(0), READY: always(0)})
        | node("m1", {LEADER: always(1), READY: always(1)}, cluster="bank"),
        SHOP,
    ),
    case("LeaderNotScraped", "for minutes", node("n2", {LEADER: since(10, 0, 1), READY: always(1)}), SHOP),
    case("LeaderNotScraped", "for one scrape", node("n2", {LEADER: since(14, 0, 1), READY: always(1)})),
    case("LeaderNotScraped", "there is no leader", node("n2", {LEADER: always(0), READY: always(0)})),
    case("ProcessDown", "for minutes", server({"up": since(10, 0, 1), BUILD: until(10, 1)}), P1),
    case("ProcessDown", "it is restarting", server({"up": since(14, 0, 1), BUILD: until(14, 1)})),
    case("ProcessDown", "another program", server({"up": always(0)})),
    case("ClustersShareLabel", "two", relabelled("n1", "shop") | relabelled("m1", "bank"), {"cluster": "eu"}),
    case("ClustersShareLabel", "one", relabelled("n1", "shop") | relabelled("n2", "shop")),
    case("ClustersShareLabel", "own names", node("n1", {}) | node("m1", {}, cluster="bank")),
    case("NodeAlarm", "while it is scraped", node("n1", {NODE_ALARMS: since(10, 1)}), N1),
    case("NodeAlarm", "before the first scrape", node("n1", {NODE_ALARMS: since(10, 1, None)}), N1),
    case("NodeAlarm", "long ago", node("n1", {NODE_ALARMS: since(2, 1)})),
    case("NodeNotReady", "for minutes", node("n1", {READY: since(10, 0, 1)}), {"instance": "n1", "job": "nodes"}),
    case("NodeNotReady", "just started", node("n1", {READY: lambda now: 1 if now > 10.5 else 0}), at_min=11),
    case("LedgerFull", "nearly", node("n1", {"outlast_retained_ratio": always(0.81)}), SHOP),
    case("LedgerFull", "usual", node("n1", {"outlast_retained_ratio": always(0.8)})),
    case("KeysForgotten", "no room", node("n1", {"outlast_keys_ratio": always(1)}), SHOP),
    case("KeysForgotten", "some room", node("n1", {"outlast_keys_ratio": always(0.9)})),
    case("ClockWrong", "an hour behind", node("n1", {CLOCK: always(-3600)}), {**SHOP, "node": "n2"}),
    case("ClockWrong", "a moment apart", node("n1", {CLOCK: always(0.3)})),
    case("TransactionOld", "for an hour", node("n1", {OLDEST_S: always(3600)}), SHOP),
    case("TransactionOld", "for ten minutes", node("n1", {OLDEST_S: always(600)})),
    case("CertificateExpiring", "in 29 days", node("n1", {EXPIRY: always(29 * DAY_S)}), N1 | {"setting": "tls.ca"}),
    case("CertificateExpiring", "in 31 days", node("n1", {EXPIRY: always(31 * DAY_S)})),
    case("CertificateExpiringSoon", "in 6 days", server({EXPIRY: always(6 * DAY_S)}), P1 | {"setting": "tls.ca"}),
    case("CertificateExpiringSoon", "expired", server({EXPIRY: always(1)}), P1 | {"setting": "tls.ca"}),
    case("CertificateExpiringSoon", "in 8 days", server({EXPIRY: always(8 * DAY_S)})),
    case("ReloadFailed", "just now", node("n1", {RELOAD_FAILED: since(14, 1)}), N1),
    case("ReloadFailed", "corrected", node("n1", {RELOAD_FAILED: since(14, 0, 1)})),
]
ALERTS = {rule["alert"] for rule in rules()}


def told(*, fires: bool) -> set[str]:
    return {f"{each.alert}: {each.about}" for each in CASES if bool(each.fires) == fires}


@pytest.mark.parametrize(
    "scrape_s", [pytest.param(15, marks=pytest.mark.long), 60], ids=lambda scrape_s: f"scraped every {scrape_s} s"
)
def test_every_alert_fires_when_it_should_and_only_then(tmp_path: Path, scrape_s: int) -> None:
    """60 s is what Prometheus does unless it is told otherwise."""
    assert wrong(CASES, tmp_path, scrape_s=scrape_s) == set()


def failover(metric: str, old: Shown, new: Shown, minute: float) -> dict[str, Shown]:
    """The leader is killed at `minute`, and Prometheus first scrapes the new leader a minute later."""
    killed = node("n1", {metric: lambda now: old(now) if now < minute else None}, ends_min=minute)
    return killed | node("n2", {metric: lambda now: new(now) if now >= minute + 1 else None})


@pytest.mark.parametrize("scrape_s", [15, 60])
def test_alerts_keep_firing_across_a_leader_change(tmp_path: Path, scrape_s: int) -> None:
    cases = [
        case(alert, f"after {later} min", failover(metric, old, new, minute), labels, at_min=minute + later)
        for alert, metric, old, new, labels, minute, checked in [
            ("BranchInDoubt", IN_DOUBT_S, always(90), always(90), STOCK, 2, (0, 2)),
            ("ParticipantDown", DOWN_S, rising(0, 60), rising(3, 60), STOCK, 2, (0, 1.5, 2)),
            ("ParticipantBacklog", SENT_AWAY, rising(0, 30), rising(7, 30), STOCK, 7, (0, 2)),
            ("Contradiction", CONTRADICTED, always(1), always(1), SHOP, 2, (0, 2)),
            # In an undecided saga, the new leader waits for stuck_after_s again.
            ("StepStuck", STUCK, always(1), since(8, 1), STOCK, 2, (0, 5.75, 7)),
            ("HeuristicHazard", HAZARD, always(1), always(1), SHOP, 2, (0, 2)),
            ("RestoreUnfinished", RESTORING, always(1), always(1), SHOP, 11, (0, 2)),
            ("IncompleteSagas", INCOMPLETE, always(1), always(1), SHOP, 2, (0, 2)),
            ("ResolvedByHand", MIXED, always(1), always(1), SHOP | {"kind": "mixed"}, 61, (2,)),
            ("TransactionOld", OLDEST_S, always(900), always(900), SHOP, 2, (0, 2)),
            ("LedgerFull", "outlast_retained_ratio", always(0.9), always(0.9), SHOP, 2, (0, 2)),
        ]
        for later in checked
    ]
    assert wrong(cases, tmp_path, scrape_s=scrape_s) == set()


def test_alert_summaries_quote_the_names_of_settings() -> None:
    """A participant has a setting named `certificate`, which would otherwise read as part of the sentence."""
    summaries = [rule["summary"] for rule in rules() if "$labels.setting" in rule["summary"]]
    assert summaries
    assert all('setting "{{ $labels.setting }}"' in summary for summary in summaries)


def test_prometheus_accepts_the_configuration_in_the_manual(tmp_path: Path) -> None:
    (text,) = re.findall(r"```yaml\n(.*?)```", (RULES.parent / "MONITORING.md").read_text(), re.DOTALL)
    files = {"prometheus.yml": text, "alerts.yml": RULES.read_text(), "ca.pem": "", "caller-prometheus.token": ""}
    for name, content in files.items():
        (tmp_path / name).write_text(content)
    command = [required("promtool", package="prometheus"), "check", "config", "prometheus.yml"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=110, check=False)
    assert f"{len(ALERTS)} rules found" in done.stdout, done.stdout + done.stderr


def test_every_alert_has_a_case_where_it_fires_and_one_where_it_is_silent() -> None:
    assert {each.alert for each in CASES if each.fires} == {each.alert for each in CASES if not each.fires} == ALERTS


def test_alert_summaries_use_only_labels_that_the_alert_has() -> None:
    for rule in rules():
        named = set(re.findall(r"(?<!with )\$labels\.(\w+)", rule["summary"] + rule["action"]))
        assert all(named <= labels.keys() for each in CASES if each.alert == rule["alert"] for labels in each.fires), (
            rule
        )


# ------------------------------------------------------------------------------------------------ known bad


def with_expressions(change: Mapping[str, str]) -> str:
    """The rules, with other expressions for some alerts."""
    text = RULES.read_text()
    for alert, expression in change.items():
        text, count = re.subn(rf"(- alert: {alert}\n +expr: ).*", lambda match, new=expression: match[1] + new, text)
        assert count == 1, alert
    return text


def test_rules_that_never_fire_are_caught(tmp_path: Path) -> None:
    never = with_expressions(dict.fromkeys(ALERTS, "vector(1) > 1"))
    assert wrong(CASES, tmp_path, never, scrape_s=60) == told(fires=True)


def test_rules_that_always_fire_are_caught(tmp_path: Path) -> None:
    always = with_expressions(dict.fromkeys(ALERTS, "vector(1)"))
    silent = [each for each in CASES if not each.fires]
    assert wrong(silent, tmp_path, always, scrape_s=60) == told(fires=False)


@pytest.mark.parametrize(
    ("alert", "expression", "caught"),
    [
        (
            "OutlastSweepsFail",
            f"increase({FAILED}[5m]) > 0 and increase({LISTED}[5m]) == 0",
            {"all"},
        ),
        (
            "OutlastNoLeader",
            "sum(outlast_leader) < 1",
            {
                "a majority is lost",  # it does not say of which cluster
                "every node is down",
                "every node of one cluster is down, and another leads",
                "in one of two clusters",
                "no node was ever there",
                "the next leader is not scraped yet",
                "only a node of another cluster is ready",
            },
        ),
        (
            "OutlastParticipantAlarm",
            "increase(outlast_participant_alarms_total[10m]) > 0",
            {"before the first scrape", "at the start, as at the one before"},
        ),
    ],
)
def test_a_known_bad_rule_is_caught(tmp_path: Path, alert: str, expression: str, caught: set[str]) -> None:
    found = wrong([each for each in CASES if each.alert == alert], tmp_path, with_expressions({alert: expression}))
    assert found == {f"{alert}: {about}" for about in caught}


def test_a_rate_of_the_last_minute_is_caught_where_scrapes_are_a_minute_apart(tmp_path: Path) -> None:
    alert = "OutlastParticipantBacklog"
    text = with_expressions({alert: "rate(outlast_participant_sent_away_total[1m]) > 0"})
    found = wrong([each for each in CASES if each.alert == alert], tmp_path, text, scrape_s=60)
    assert found == {f"{alert}: all the time"}
