"""The check names exactly the rule that a participant breaks, and the manual states the same rules."""

import re
from decimal import Decimal
from itertools import cycle

import pytest

from outlast.cluster.conformance.common import LARGEST_BYTES
from outlast.cluster.conformance.model import TWO_PHASE, predict
from outlast.cluster.conformance.rules import PAGE, Rule
from outlast.cluster.conformance.run import check
from tests import ROOT
from tests.support.waiting import turns

from .faulty import Faulty

MANUAL = (ROOT / "docs" / f"{PAGE}.md").read_text()

FAULTS = {
    "misspells a state": Rule.RESPONSES,
    "always compresses": Rule.RESPONSES,
    **{f"limits {call} to 100 KiB": Rule.RESPONSES for call in ("prepare", "do", "undo", "open_sagas")},
    "responds 404 after a step": Rule.RESPONSES,
    "needs a payload for a tombstone": Rule.RESPONSES,
    "keys records by gid": Rule.KEYS,
    "does not lock branches": Rule.LOCKING,
    "does not lock steps": Rule.LOCKING,
    "reserves twice": Rule.IDEMPOTENCE,
    **{f"loses the hold when a new leader repeats a {call}": Rule.IDEMPOTENCE for call in ("prepare", "do")},
    "recomputes results": Rule.IDEMPOTENCE,
    "does not record pivot steps": Rule.IDEMPOTENCE,
    "does not record retry steps": Rule.IDEMPOTENCE,
    "validates the payload of a duplicate": Rule.IDEMPOTENCE,
    "forgets refusals": Rule.REFUSALS,
    **{f"turns an exception in {call} into a refusal": Rule.REFUSALS for call in ("prepare", "do")},
    "keeps part of a refused prepare": Rule.REFUSALS,
    "keeps part of a refused do": Rule.REFUSALS,
    "loses the epoch in a restart": Rule.DURABILITY,
    "loses the floor in a restart": Rule.DURABILITY,
    "loses tombstones in a restart": Rule.DURABILITY,
    "loses a refused prepare in a restart": Rule.DURABILITY,
    "loses a refused do in a restart": Rule.DURABILITY,
    "loses a refused halt in a restart": Rule.DURABILITY,
    "ignores epochs": Rule.STALE_WORK,
    "fences halts": Rule.STALE_DECISIONS,
    **{f"rejects epoch 0 in {call}": Rule.STALE_DECISIONS for call in ("commit", "abort", "undo", "halt")},
    "splits gids from the left": Rule.CLUSTERS,
    "deletes branches of all clusters": Rule.CLUSTERS,
    "deletes steps of all clusters": Rule.CLUSTERS,
    "hides lost records": Rule.LOST_RECORDS,
    "accepts any token": Rule.TOKEN,
    "does not release": Rule.DECISIONS,
    "releases only acknowledged reservations": Rule.DECISIONS,
    "restores a snapshot": Rule.DECISIONS,
    "keeps no tombstones": Rule.TOMBSTONES,
    "commits anything": Rule.CONTRADICTIONS,
    "lists nothing": Rule.LISTING,
    "aborts at the deadline": Rule.PATIENCE,
    "aborts after a 410": Rule.PATIENCE,
    "trusts the coordinators of a message": Rule.PATIENCE,
    "aborts after a 404": Rule.PATIENCE,
    "aborts when the node is down": Rule.PATIENCE,
    "never asks": Rule.INQUIRY,
    "asks without its token": Rule.INQUIRY,
    "compares sequences as text": Rule.FLOOR,
    "rejects commits below the floor": Rule.BELOW_FLOOR,
    "does not refund": Rule.COMPENSATION,
    "refunds only with a result": Rule.COMPENSATION,
    "refunds only acknowledged steps": Rule.COMPENSATION,
    "fails to refund without a result": Rule.COMPENSATION,
    "refunds only with a payload": Rule.COMPENSATION,
    "refunds steps that never ran": Rule.EMPTY_COMPENSATION,
    "does not record a halt": Rule.HALT,
    "halts pivots that are done": Rule.HALT,
    "records the refusal of a retry step": Rule.RETRY_STEPS,
    "keeps part of a failed retry step": Rule.RETRY_STEPS,
    "deletes steps below the floor": Rule.OPEN_SAGAS,
    "refuses new steps of listed sagas": Rule.OPEN_SAGAS,
    "refuses new steps at the floor": Rule.OPEN_SAGAS,
    "keeps no tombstones in listed sagas": Rule.OPEN_SAGAS,
    "rounds numbers": Rule.OPEN_SAGAS,
    "believes the latest list": Rule.ENDED_SAGAS,
}


async def checked(participant, **changes):
    async with participant.serving():
        return await check(participant.target(**changes))


async def test_a_correct_participant_passes_every_rule():
    report = await checked(participant := Faulty())
    assert (report.findings, report.unchecked, report.error) == ([], {}, None)
    assert report.passed == set(Rule)
    assert participant.prepared == {}


def unaffected_work(fault):
    """The work of the protocol that the fault does not touch. Leaving that protocol out saves time."""
    if fault in ("deletes steps below the floor", "turns an exception in do into a refusal"):
        return ()  # these need both protocols
    words = {FAULTS[fault].section, *fault.split()}
    if words & {"Rules for two-phase commit", "prepare", "commit", "abort", "branches"}:
        return ("do",)
    return ("prepare",) if words & {"Rules for sagas", "do", "undo", "halt", "open_sagas", "steps", "payload"} else ()


@pytest.mark.parametrize("fault", FAULTS)
async def test_a_fault_breaks_only_its_rule(fault):
    impatient = {"ask_within_s": 0.1} if FAULTS[fault] is Rule.INQUIRY else {}
    participant = Faulty(fault, without=unaffected_work(fault))
    report = await checked(participant, **impatient)
    assert list(report.broken) == [FAULTS[fault]], "\n".join(report.lines())
    assert (report.error, report.left_prepared, participant.prepared) == (None, [], {})


@pytest.mark.parametrize("on_conflict", ["waits", "fails", "refuses"])
async def test_every_correct_way_to_handle_a_lock_conflict_passes(on_conflict):
    report = await checked(participant := Faulty(on_conflict=on_conflict), conflict_s=0.05)
    assert (report.findings, report.unchecked, report.error, participant.prepared) == ([], {}, None, {})


async def test_a_gid_in_a_floating_point_number_is_caught_at_the_epochs_of_a_restored_cluster():
    report = await checked(Faulty("keys records by a float", without=("do",)))
    assert list(report.broken) == [Rule.KEYS]
    assert "exceeds 2^53" in report.findings[0].case


async def test_an_outdated_list_from_a_cache_breaks_no_rule():
    participant = Faulty(without=("do",))
    participant.cached_listings = cycle([True, True, False])
    report = await checked(participant)
    assert (report.findings, report.error) == ([], None)
    assert Rule.LISTING in report.passed


async def test_the_check_stops_if_every_list_comes_from_a_cache():
    def until_the_timeout():
        yield True
        object.__setattr__(target, "timeout_s", 0)  # only now, so that no request can time out
        yield True

    async with Faulty().serving() as participant:
        participant.cached_listings = until_the_timeout()
        report = await check(target := participant.target())
    assert report.findings == []
    assert "list_within_s" in report.error


async def test_the_report_names_the_compression():
    report = await checked(Faulty("always compresses"))
    assert "-> 200 with Content-Encoding 'gzip', which nodes do not accept" in "\n".join(report.lines())


async def test_a_retry_step_may_fail_with_a_retryable_refusal():
    async def refuse(call, message):
        if message.get("kind") == "retry" and message["payload"]["quantity"] > 1:
            return 200, {"state": "refused", "reason": "no", "retryable": True}
        return None

    participant = Faulty(without=("prepare",))
    participant.on_message = refuse
    report = await checked(participant)
    assert report.findings == []
    assert Rule.RETRY_STEPS in report.passed


@pytest.mark.parametrize(("fault", "broken"), [(None, []), ("does not refund", [Rule.COMPENSATION])])
async def test_rounding_errors_are_ignored_but_small_effects_are_not(fault, broken):
    async def look():
        return Decimal(participant.stock * 1e-7)

    report = await checked(participant := Faulty(fault, without=("prepare",)), look=look)
    assert (list(report.broken), report.error) == (broken, None)


async def test_outcome_queries_need_the_in_doubt_header():
    report = await checked(Faulty("asks without the in-doubt header", without=("do",)))
    assert list(report.broken) == [Rule.INQUIRY]
    assert "Outlast-In-Doubt: true" in report.findings[0].expected


async def test_two_prepared_branches_of_one_transaction_need_separate_holds():
    report = await checked(Faulty("keys holds by gid", without=("do",)))
    assert list(report.broken) == [Rule.KEYS]


def test_every_rule_has_a_fault():
    assert set(FAULTS.values()) == set(Rule)


@pytest.mark.parametrize(
    ("options", "unchecked"),
    [
        ({"vote": "read_only", "done": "started"}, "the participant votes read_only"),
        ({"without": ("do", "undo", "halt", "open_sagas")}, "sagas, because the participant responds to POST /do"),
        ({"without": ("prepare", "commit", "abort", "branches")}, "two-phase commit, because"),
        ({"without": ("open_sagas",)}, "the participant responds to POST /open_sagas with 404"),
    ],
)
async def test_what_the_manual_makes_optional_is_reported_as_unchecked(options, unchecked):
    report = await checked(Faulty(**options))
    assert (report.findings, report.error, report.left_prepared) == ([], None, [])
    (reason,) = report.unchecked
    assert reason.startswith(unchecked)


async def test_both_protocols_roll_back_work_after_the_restart():
    report = await checked(Faulty("loses holds in a restart"))
    assert list(report.broken) == [Rule.DURABILITY]
    assert [finding.case for finding in report.findings] == ["a restart after a prepare", "a restart after a do"]


async def test_outcome_queries_must_resume_after_the_restart():
    async def restart():
        await participant._restart()
        object.__setattr__(target, "ask_within_s", 0.1)  # only now, so that no earlier case can time out

    async with Faulty("stops asking after a restart", without=("do",)).serving() as participant:
        report = await check(target := participant.target(restart=restart))
    assert [(each.rule, each.case) for each in report.findings] == [(Rule.INQUIRY, "a restart after a prepare")]


async def test_a_participant_without_keep_alive_can_prove_durability():
    participant = Faulty(without=("prepare",))
    participant.keeps_alive = False
    assert Rule.DURABILITY in (await checked(participant)).passed


@pytest.mark.parametrize("keeps_alive", [True, False])
async def test_a_restart_that_leaves_the_participant_running_does_not_prove_durability(keeps_alive):
    participant = Faulty("loses the epoch in a restart", without=("prepare",))
    participant.keeps_alive = keeps_alive
    report = await checked(participant, restart=lambda: turns(1))
    assert Rule.DURABILITY not in report.passed
    assert "  rule 6: a connection from before --restart still works" in "\n".join(report.lines())


async def test_the_summary_agrees_with_the_progress_and_with_what_was_not_checked():
    shown = []
    async with Faulty(without=("prepare",)).serving() as participant:
        report = await check(participant.target(), progress=lambda number, total, _: shown.append((number, total)))
    assert shown[-1] == (report.cases, report.cases)
    assert re.search(r"cover \d+ of 25 rules, \d+ of them only in part\.", "\n".join(report.lines()))


async def test_temporary_failures_are_retried():
    participant = Faulty()

    async def fail_sometimes(call, message):
        return (500, {}) if len(participant.messages) % 40 == 0 else None

    participant.on_message = fail_sometimes
    report = await checked(participant)
    assert (report.findings, report.passed) == ([], set(Rule))


async def test_the_report_shows_the_shortest_sequence_the_expectation_and_the_section():
    report = await checked(Faulty("does not record a halt"), refused=None)
    text = re.sub(r"check-\d+-\d+", "GID", "\n".join(report.lines()))
    assert text.startswith(
        "BROKEN  rule 22: Report the recorded state on a halt\n"
        "  case:     halt, do\n"
        "    halt GID -> refused (no)\n"
        "    do GID -> done\n"
        "  expected: the response to the last do is refused\n"
        '  manual:   outlast help PARTICIPANT_API, "Rules for sagas"\n'
    )
    assert "  rule 5: use --refused to give a payload that the participant refuses\n" in text
    assert "fix rule 22 first" in text
    assert text.endswith("Broken: rule 22.")


@pytest.mark.parametrize(("call", "size"), LARGEST_BYTES.items())
def test_large_requests_have_the_sizes_that_the_manual_states(call, size):
    ((number, unit),) = re.findall(rf"^\|[^|]*`{call}`[^|]*\| About (\d+) (kB|MB) \|", MANUAL, re.MULTILINE)
    assert size == int(number) * {"kB": 10**3, "MB": 10**6}[unit]
    assert "Accept request bodies of up to 8 MiB" in MANUAL


def test_the_manual_states_each_rule_under_its_number_and_section():
    stated = [
        (int(number), title, section)
        for section, text in re.findall(r"^### (Rules for .+)\n((?:(?!#).*\n)*)", MANUAL, re.MULTILINE)
        for number, title in re.findall(r"^(\d+)\. \*\*(.+?)\.\*\*", text, re.MULTILINE)
    ]
    assert stated == [rule.value for rule in Rule]
    assert [rule.number for rule in Rule] == list(range(1, len(Rule) + 1))


@pytest.mark.parametrize(
    ("state", "history"),
    [("none", ()), ("prepared", ("prepare",)), ("committed", ("prepare", "commit")), ("aborted", ("abort",))],
)
def test_the_manuals_table_for_branches_matches_the_state_machine(state, history):
    section = MANUAL.partition("## Saga steps")[0]
    (cells,) = re.findall(rf"^\| `?{state}`? \| (.+) \| (.+) \| (.+) \|$", section, re.MULTILINE)
    for call, cell in zip(TWO_PHASE.calls, cells, strict=True):
        words = predict((*history, call), "prepared").responses[-1].split()
        documented = re.findall(r'409|\w+(?=(?:"})?`$)', cell) or ["prepared"]  # the first vote depends on the work
        assert documented == words
