"""The result of a check, as text for people and as JSON for programs."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from .rules import PAGE, Rule

NEVER_CHECKED: Final = (
    "/batch, events, GET /branches?gid=, application-managed transactions, load, power failures, whether the work "
    "and its record are written in one database transaction, errors and lost responses of an external service (which "
    "`find_done` must handle), and races that did not occur in this run"
)

_RESET_ADVICE: Final = (
    "the check may have overwritten the epoch, the floor and the open sagas of other clusters, or caused their records "
    "to be deleted. After you fix the participant, reset those stored values, or recreate its test data"
)


@dataclass(frozen=True, slots=True)
class Finding:
    """A case in which a rule was broken."""

    rule: Rule
    case: str
    messages: tuple[str, ...]
    expected: str


@dataclass(slots=True)
class Report:
    """The result of a check.

    cluster: the name of the cluster that the check played.
    sees_data: the check could observe the effects on the data, with `--look`.
    passed: the rules for which at least one case has passed.
    unchecked: for each reason that kept cases from being played, the rules that those cases test.
    left_prepared: gids that the participant did not confirm as aborted.
    error: why the check could not be completed.
    """

    url: str
    cluster: str
    sees_data: bool
    cases: int = 0
    findings: list[Finding] = field(default_factory=list)
    passed: set[Rule] = field(default_factory=set)
    unchecked: dict[str, set[Rule]] = field(default_factory=dict)
    left_prepared: list[str] = field(default_factory=list)
    error: str | None = None
    interrupted: bool = False

    @property
    def broken(self) -> dict[Rule, list[Finding]]:
        """The findings for each broken rule, shortest first."""
        shortest = sorted(self.findings, key=lambda finding: len(finding.messages))
        return {rule: found for rule in Rule if (found := [each for each in shortest if each.rule is rule])}

    def as_json(self) -> dict[str, Any]:
        """The report for `--json`."""
        return {
            "url": self.url,
            "cluster": self.cluster,
            "cases": self.cases,
            "broken": [
                {
                    "rule": rule.number,
                    "title": rule.title,
                    "manual": f"{PAGE}.md#{rule.section.lower().replace(' ', '-')}",
                    "cleanup": _RESET_ADVICE if rule is Rule.CLUSTERS else None,
                    "cases": [
                        {"case": each.case, "messages": list(each.messages), "expected": each.expected}
                        for each in findings
                    ],
                }
                for rule, findings in self.broken.items()
            ],
            "passed": _numbers(self.passed - set(self.broken)),
            "not_checked": [{"rules": _numbers(rules), "reason": why} for why, rules in self.unchecked.items()],
            "never_checked": NEVER_CHECKED,
            "left_prepared": self.left_prepared,
            "error": self.error,
            "interrupted": self.interrupted,
        }

    def lines(self) -> Iterator[str]:
        """The report for people. The cluster's random name is shortened in the messages."""
        for rule, (shortest, *others) in self.broken.items():
            yield f"BROKEN  rule {rule.number}: {rule.title}"
            yield f"  case:     {shortest.case}"
            yield from (f"    {line.replace(self.cluster, 'check')}" for line in shortest.messages)
            yield f"  expected: {shortest.expected}"
            yield from (f"  also in:  {other.case}" for other in others)
            if rule is Rule.CLUSTERS:
                yield f"  cleanup:  {_RESET_ADVICE}"
            yield f'  manual:   outlast help {PAGE}, "{rule.section}"'
            yield ""
        if not self.cases:
            return
        yield "Not checked:"
        for why, rules in self.unchecked.items():
            yield f"  {named(rules)}: {why}" if rules else f"  {why}"
        yield f"  never checked by this command: {NEVER_CHECKED}"
        yield ""
        unfinished = " The check did not finish." if self.error or self.interrupted else ""
        verdict = f"Broken: {named(set(self.broken))}." if self.findings else "No rule was broken."
        covered = self.passed | set(self.broken)
        partly = covered & {rule for rules in self.unchecked.values() for rule in rules}
        in_part = f", {len(partly)} of them only in part" if partly else ""
        yield f"Ran {self.cases} cases, which cover {len(covered)} of {len(Rule)} rules{in_part}."
        unseen = "" if self.sees_data else " Effects on the data were not checked: pass --look."
        yield verdict + unseen + unfinished


def _numbers(rules: set[Rule]) -> list[int]:
    return sorted(rule.number for rule in rules)


def named(rules: set[Rule]) -> str:
    """The rules by number, such as `rules 3, 9`."""
    return f"rule{'s' * (len(rules) > 1)} {', '.join(map(str, _numbers(rules)))}"
