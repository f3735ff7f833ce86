"""The metrics of real nodes and participants, and that alert rules and the dashboard use only existing metrics."""

import json
import logging
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp
import apsw
import pytest

from outlast.coordinator.config import ParticipantFiles
from outlast.coordinator.telemetry.alarms import AlarmCounter
from outlast.participants.null import NullManager
from outlast.participants.operations import Operations
from outlast.participants.server import Participant, start
from outlast.participants.settings import ServerSettings
from outlast.participants.sqlite import SqliteManager
from tests import ROOT
from tests.support.alerts import rules, unanswered
from tests.support.certificates import Pki
from tests.support.clocks import FakeClock
from tests.support.logs import Replicas
from tests.support.nodes import RunningNode, configs, running
from tests.support.participants import ScriptedParticipant, hang, on, saying
from tests.support.waiting import eventually
from tests.unit.coordinator.leader.led import on_hand

DOCS = ROOT / "docs"
TYPE = re.compile(r"^# TYPE (\S+) (\S+)$", re.MULTILINE)
SAMPLE = re.compile(r"^([a-z_]+)(?:\{(.*)\})? (\S+)$", re.MULTILINE)


async def scrape(url: str) -> str:
    async with aiohttp.ClientSession() as session, session.get(f"{url}/metrics") as response:
        assert response.status == 200
        assert response.headers["Content-Type"].startswith("text/plain; version=0.0.4")
        return await response.text()


def value(text: str, name: str, labels: str = "") -> float | None:
    for sample in SAMPLE.finditer(text):
        if (sample[1], sample[2] or "") == (name, labels):
            return float(sample[3])
    return None


# ------------------------------------------------------------------------------------------------ a node


async def test_a_leader_reports_in_doubt_branches_and_their_age(
    scripted: ScriptedParticipant, null: Participant
) -> None:
    clock = FakeClock()
    async with running(clock=clock) as node:
        scripted.rule = on("commit", hang)
        await node.register("slow", scripted.url)
        await node.register("well", null.url)
        text = await scrape(node.url)
        assert value(text, "outlast_branches_in_doubt", 'participant="slow"') == 0
        assert value(text, "outlast_branch_in_doubt_oldest_seconds", 'participant="slow"') == 0
        assert value(text, "outlast_transaction_oldest_seconds") == 0
        assert value(text, "outlast_ready") == value(text, "outlast_leader") == 1
        for _ in range(2):
            assert (await node.submit("slow", "well")).status == 200
            await eventually(lambda: node.node.driver.participant_statuses()["well"].owed == 0)
            clock.pass_s(30.0)
        text = await scrape(node.url)
        assert value(text, "outlast_branches_in_doubt", 'participant="slow"') == 2
        assert value(text, "outlast_branches_in_doubt", 'participant="well"') == 0
        assert value(text, "outlast_branch_in_doubt_oldest_seconds", 'participant="slow"') == pytest.approx(60, abs=5)
        assert value(text, "outlast_transaction_oldest_seconds") == pytest.approx(60, abs=5)
        assert value(text, "outlast_participant_owed", 'participant="slow"') == 2
        scripted.cut()


async def test_undecided_branches_are_in_doubt_until_they_refuse(
    node: RunningNode, scripted: ScriptedParticipant
) -> None:
    scripted.rule = on("prepare", hang)
    await node.register("slow", scripted.url)
    await node.submit("slow", wait="none")
    assert value(await scrape(node.url), "outlast_branches_in_doubt", 'participant="slow"') == 1


async def test_a_down_participant_is_reported_with_its_downtime(node: RunningNode) -> None:
    async with ScriptedParticipant(rule=on("commit", hang)) as dying:
        await node.register("dead", dying.url)
        await node.submit("dead")
    await eventually(lambda: node.node.driver.participant_statuses()["dead"].down)

    async def shown() -> bool:
        return (value(await scrape(node.url), "outlast_participant_down_seconds", 'participant="dead"') or 0.0) > 0

    await eventually(shown)


async def test_heuristics_are_counted_until_they_are_acknowledged(
    node: RunningNode, scripted: ScriptedParticipant
) -> None:
    scripted.rule = on("commit", saying({"state": "aborted"}, status=409))
    await node.register("mad", scripted.url)
    gid = (await node.submit("mad")).json["gid"]

    async def counted(kind: str) -> bool:
        text = await scrape(node.url)
        kinds = ("contradicted", "mixed", "resolved")
        found = {each: value(text, "outlast_heuristic_transactions", f'kind="{each}"') for each in kinds}
        return found == {each: float(each == kind) for each in kinds}

    await eventually(node.node.ledger.heuristic)
    assert await counted("contradicted")
    await node.call("POST", f"/v1/transactions/{gid}/resolve", {"branch": "mad", "outcome": "abort"})
    assert await counted("mixed")
    await node.call("POST", f"/v1/transactions/{gid}/acknowledge")
    assert await counted("")


async def test_a_follower_omits_leader_only_metrics() -> None:
    replicas = Replicas(("n1",))
    async with running(configs()[0], replicas.logs["n1"], ready=False) as node:
        replicas.lead("n1")
        await eventually(lambda: node.node.driver.leading)
        await node.register("a", "http://127.0.0.1:9")
        assert value(await scrape(node.url), "outlast_branches_in_doubt", 'participant="a"') == 0
        replicas.lead(None)
        await eventually(lambda: not node.node.driver.leading)
        text = await scrape(node.url)
        assert value(text, "outlast_branches_in_doubt", 'participant="a"') is None
        assert value(text, "outlast_leader") == 0


@pytest.mark.slow
async def test_decisions_are_counted_by_protocol(node: RunningNode, null: Participant, telling: Participant) -> None:
    """`telling` has one event under way, and another one behind it."""
    await node.register("a", null.url)
    for protocol, times in (("2pc", 2), ("saga", 3)):
        for _ in range(times):
            assert (await node.submit("a", protocol=protocol)).json["decision"] == "commit"
    text = await scrape(node.url)
    for protocol, times in (("2pc", 2), ("saga", 3), ("event", 1)):
        labels = f'decision="{{}}",protocol="{protocol}"'
        found = [value(text, "outlast_protocol_decisions_total", labels.format(each)) for each in ("commit", "abort")]
        assert found == [times, 0], protocol
    assert value(text, "outlast_transactions_decided_total", 'decision="commit"') == 6


# ------------------------------------------------------------------------------------------------ a participant


@pytest.fixture
async def swept() -> Any:
    participant = await start(NullManager(), settings=ServerSettings(sweep_every_s=0.02))
    yield participant
    await participant.stop()


async def test_a_participant_shows_what_is_prepared_and_since_when(node: RunningNode, null: Participant) -> None:
    async with ScriptedParticipant(rule=on("prepare", hang)) as slow:
        await node.register("null", null.url)
        await node.register("slow", slow.url)
        await node.submit("null", "slow", wait="none")

        async def prepared() -> bool:
            text = await scrape(null.url)
            oldest_s = value(text, "outlast_participant_prepared_oldest_seconds") or 0.0
            return value(text, "outlast_participant_prepared") == 1 and oldest_s > 0

        await eventually(prepared)


async def test_sweeps_and_alarms_are_counted(swept: Participant, monkeypatch: pytest.MonkeyPatch) -> None:
    async def listed() -> bool:
        return bool(value(await scrape(swept.url), "outlast_participant_sweeps_total", 'result="listed"'))

    await eventually(listed)
    before = await scrape(swept.url)
    assert value(before, "outlast_participant_alarms_total") == 0
    logging.getLogger("outlast.participants.prepared").error("ALARM: %s", "somebody ended a branch by hand")
    logging.getLogger("outlast.participants.prepared").error("no alarm")
    assert value(await scrape(swept.url), "outlast_participant_alarms_total") == 1
    # Other tests of this process may have left participants that were never stopped.
    logger = logging.getLogger("outlast.participants")
    own = logger.handlers[-1]
    assert isinstance(own, AlarmCounter)
    await swept.stop()
    assert own not in logger.handlers


@pytest.fixture
async def telling(node: RunningNode, tmp_path: Path) -> Any:
    """Its database holds three events: two for a service that is down, and one that nobody listens to."""
    settings = ServerSettings(name="orders", coordinators=(node.url,))
    participant = await start(SqliteManager(tmp_path / "orders.db", Operations()), settings=settings)
    await node.call("PUT", "/v1/participants/mail", {"url": "http://127.0.0.1:9", "topics": ["placed"]})
    await node.register("orders", participant.url)
    application = apsw.Connection(str(tmp_path / "orders.db"))
    application.set_busy_timeout(5000)
    for topic in ("placed", "placed", "unheard"):
        insert = "INSERT INTO outlast_outbox(topic, key, data, at) VALUES (?, '7', '{}', unixepoch() - 600)"
        application.execute(insert, (topic,))
    application.close()

    async def counted() -> bool:
        return value(await scrape(participant.url), "outlast_participant_events_waiting", 'listener="mail"') == 2

    await eventually(counted)
    yield participant
    await participant.stop()


@pytest.mark.slow
async def test_events_are_shown_until_they_are_handled(telling: Participant) -> None:
    text = await scrape(telling.url)
    assert value(text, "outlast_participant_events_unsent", 'topic="unheard"') == 1
    assert value(text, "outlast_participant_events_unsent", 'topic="placed"') is None
    for name, labels in (("unsent", 'topic="unheard"'), ("waiting", 'listener="mail"')):
        oldest_s = value(text, f"outlast_participant_events_{name}_oldest_seconds", labels)
        assert oldest_s == pytest.approx(600, abs=30)


@pytest.mark.parametrize("set_up", [None, "", "outlast"])
async def test_errors_are_printed_once_with_any_logging_setup(
    swept: Participant, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], set_up: str | None
) -> None:
    monkeypatch.setattr(logging.root, "handlers", [])
    if set_up is not None:
        monkeypatch.setattr(logging.getLogger(set_up), "handlers", [logging.StreamHandler()])
    other = await start(NullManager())  # of the same process
    for name in ("participants.operations", "coordinator.client.sync", "cluster.replication.raft.replica"):
        logging.getLogger(f"outlast.{name}").error("%s has failed", name)
        assert capsys.readouterr().err == f"{name} has failed\n"
    await other.stop()


# ------------------------------------------------------------------------------------------------ the rules


def complaints(expression: str, texts: list[str]) -> list[str]:
    """Names and labels in a rule that nobody shows."""
    samples = [(sample[1], sample[2] or "") for text in texts for sample in SAMPLE.finditer(text)]
    wanted: list[tuple[str, str]] = []
    for name, labels in re.findall(r"(outlast_[a-z_]+)(?:\{([^}]*)\})?", expression):
        wanted.append((name, ""))
        for label, values in re.findall(r'(\w+)=~?"([^"]*)"', labels):
            wanted += [(name, f'{label}="{each}"') for each in values.split("|")]
    for by, name in re.findall(r"by \(([\w, ]+)\) \((?:\w+\()?(outlast_[a-z_]+)", expression):
        # The cluster stands on a metric of its own, with which the others are joined.
        joined = "group_left (cluster) outlast_cluster_info" in expression
        wanted += [
            ("outlast_cluster_info" if joined and label == "cluster" else name, f'{label}="')
            for label in by.replace("exported_", "").split(", ")  # Prometheus adds this prefix if a label is taken
        ]
    return [
        f"nobody shows {name} with {label!r}"
        for name, label in wanted
        if not any(there == name and label in labels for there, labels in samples)
    ]


@pytest.fixture
async def shown(node: RunningNode, swept: Participant, telling: Participant, tmp_path: Path) -> list[str]:
    await node.register("a", swept.url)
    await node.submit("a", wait="ended")
    # Only a node that has loaded a certificate reports an expiry.
    async with running(replace(configs()[0], participants=ParticipantFiles(ca=Pki(tmp_path / "pki").ca))) as with_ca:
        return [await scrape(each.url) for each in (node, swept, telling, with_ca)]


@pytest.mark.slow
async def test_alerts_use_only_existing_metrics_and_labels(shown: list[str]) -> None:
    found = rules()
    assert len(found) > 8
    for rule in found:
        assert {"alert", "expr", "labels", "severity", "annotations", "summary", "action"} <= set(rule), rule
        assert rule["severity"] in ("warning", "critical")
        assert complaints(rule["expr"], shown) == [], rule["alert"]
        assert rule["expr"].count("(") == rule["expr"].count(")")


@pytest.mark.slow
@pytest.mark.parametrize(
    "expression",
    [
        "outlast_branches_in_doubts > 0",
        'outlast_heuristic_transactions{kind="contradictory"} > 0',
        "max by (node) (outlast_branches_in_doubt) > 0",
        "sum by (cluster, participant) (rate(outlast_participant_sent_away_total[5m])) > 0",
        'outlast_participant_sweeps_total{result=~"listed|missed"} > 0',
    ],
)
async def test_checker_catches_a_rule_with_an_unknown_metric(shown: list[str], expression: str) -> None:
    assert complaints(expression, shown)


@pytest.mark.slow
async def test_the_manual_lists_every_metric_and_every_alert_and_no_others(shown: list[str]) -> None:
    manual = (DOCS / "MONITORING.md").read_text()
    there = {
        name if kind != "counter" or name.endswith("_total") else f"{name}_total"
        for text in shown
        for name, kind in TYPE.findall(text)
        if not name.endswith("_created")
    }
    ours = {name for name in there if not name.startswith("process_")}
    assert set(re.findall(r"`(outlast_[a-z_]+)`", manual)) == ours
    assert set(re.findall(r"`(process_[a-z_]+)`", manual)) <= there
    assert set(re.findall(r"^\| `(Outlast\w+)`", manual, re.MULTILINE)) == {rule["alert"] for rule in rules()}
    first = manual.partition("\n## ")[0]
    critical = {rule["alert"] for rule in rules() if rule["severity"] == "critical"}
    assert set(re.findall(r"`(Outlast\w+)`", first)) == critical, "these wake somebody"


# ------------------------------------------------------------------------------------------------ the dashboard

DASHBOARD = (DOCS / "deploy" / "grafana.json").read_text()


def panels(dashboard: str) -> list[dict[str, Any]]:
    return [panel for panel in json.loads(dashboard)["panels"] if panel["type"] != "row"]


def queries(dashboard: str, cluster: str = "test") -> dict[str, set[str]]:
    """What Grafana asks Prometheus, and the labels that it shows of the answers."""
    asked: dict[str, set[str]] = {}
    for target in (target for panel in panels(dashboard) for target in panel["targets"]):
        query = target["expr"].replace("$cluster", cluster).replace("$__rate_interval", "1m")
        asked.setdefault(query, set()).update(re.findall(r"{{(\w+)}}", target["legendFormat"]))
    return asked


@pytest.mark.slow
@pytest.mark.tools
async def test_every_query_of_the_dashboard_is_answered(shown: list[str], tmp_path: Path) -> None:
    assert unanswered(queries(DASHBOARD), shown, tmp_path) == set()
    for right, wrong in {
        "outlast_leader ": "outlast_leads ",
        'kind=\\"contradicted': 'kind=\\"contradictory',
        "by (participant)": "by (participants)",
        "by (protocol, decision)": "by (protocol, decided)",
        "by (le)": "by (less)",
        '{cluster=\\"$cluster': '{name=\\"$cluster',
    }.items():
        assert right in DASHBOARD
        bad = queries(DASHBOARD.replace(right, wrong))
        assert unanswered(bad, shown, tmp_path) == bad.keys() - queries(DASHBOARD).keys(), wrong


@pytest.mark.tools
async def test_the_dashboard_shows_one_cluster(shown: list[str], tmp_path: Path) -> None:
    """It shows nothing of a cluster of which Prometheus knows only the name."""
    pages = [*shown, 'outlast_cluster_info{cluster="bank"} 1']
    asked = queries(DASHBOARD, "bank")
    of_clusters = {query for query in asked if not query.startswith(("outlast_participant_", "increase("))}
    assert unanswered(asked, pages, tmp_path) == of_clusters
    careless = queries(DASHBOARD.replace("on (job, instance) outlast_cluster", "on (job) outlast_cluster"), "bank")
    assert unanswered(careless, pages, tmp_path) == set()


@pytest.mark.tools
async def test_the_dashboard_shows_no_leader_metrics_without_a_leader(tmp_path: Path) -> None:
    """A follower reports 0 for some of them, which would look like an idle cluster."""
    table = (DOCS / "MONITORING.md").read_text().partition("come from the leader")[2].partition("Every node reports")[0]
    names = re.findall(r"^\| `(outlast_\w+)`", table, re.MULTILINE)
    asked = {query: labels for query, labels in queries(DASHBOARD).items() if any(name in query for name in names)}
    assert asked
    async with on_hand() as follower:
        page = await scrape(follower.running.url)
    assert unanswered(asked, [page], tmp_path) == set(asked)


def test_every_panel_of_the_dashboard_says_what_it_shows_and_what_to_do() -> None:
    for panel in panels(DASHBOARD):
        assert panel["title"]
        assert panel["description"].endswith(".")
        assert panel["fieldConfig"]["defaults"]["unit"]
        assert panel["datasource"] == {"type": "prometheus", "uid": "${datasource}"}
