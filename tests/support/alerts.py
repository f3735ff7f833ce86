"""Loads the alert rules, and evaluates them and the dashboard's queries on given series with `promtool`."""

import json
import re
import subprocess
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests import ROOT
from tests.support.programs import required

RULES = ROOT / "docs" / "alerts.yml"

Shown = Callable[[float], float | None]
"""What a metric shows at a minute; None: it is not there."""


def rules(text: str | None = None) -> list[dict[str, str]]:
    """The alerts, read as the plain YAML that they are written in: two levels of maps in a list."""
    found: list[dict[str, str]] = []
    for line in (RULES.read_text() if text is None else text).splitlines():
        match = re.fullmatch(r"( *)(- )?([a-z_]+): ?(.*)", line)
        if line.startswith("#"):
            continue
        assert match, f"not in the plain style: {line}"
        if match[3] == "alert":
            assert (match[1], match[2]) == ("      ", "- ")
            found.append({})
        if found:
            assert match[3] not in found[-1], line
            # Unquoted text that YAML would read as something else.
            assert ": " not in match[4], line
            assert " #" not in match[4], line
            assert not re.match(r"[\[\]{}>|*&!%@`'\"]", match[4]), line
            found[-1][match[3]] = match[4]
    return found


@dataclass(frozen=True, kw_only=True)
class Case:
    """Whether `alert` fires at a minute, given these series; `fires`: the labels of each time it does."""

    alert: str
    about: str
    series: Mapping[str, Shown]
    fires: tuple[Mapping[str, str], ...] = ()
    at_min: float = 15.0


def wrong(cases: Iterable[Case], folder: Path, text: str | None = None, *, scrape_s: int = 15) -> set[str]:
    """What the cases are about that do not go as they say, with the rules in `text`. Scraped every `scrape_s`."""
    (folder / "rules.yml").write_text(RULES.read_text() if text is None else text)
    names = []
    tests = []
    for number, case in enumerate(cases):
        names.append(f"{case.alert}: {case.about}")
        firing = f'group without (alertstate, severity) (ALERTS{{alertname="{case.alert}",alertstate="firing"}}'
        expected = [{"alertname": case.alert, **labels} for labels in case.fires]
        tests.append(_test(case.series, case.at_min, scrape_s, [(f"{firing} > -{number})", expected)]))
    return {names[number] for number in _failed(folder, tests, rule_files=["rules.yml"], scrape_s=scrape_s)}


def unanswered(queries: Mapping[str, Collection[str]], pages: Iterable[str], folder: Path) -> set[str]:
    """Queries without a result, or with one that lacks a label, where Prometheus scrapes these pages of `/metrics`.

    queries: each with the labels that its results must have. Whatever a page shows has grown to that from 0.
    """
    series: dict[str, Shown] = {}
    for number, page in enumerate(pages):
        samples = re.findall(r"^([^#\s{]+(?:\{.*\})?) (\S+)$", page, re.MULTILINE)
        grown = {name: lambda now, value=float(value): value * now / 15 for name, value in samples}
        series |= at(f"host{number}:7001", "outlast", grown)
    names = list(queries)
    asked = [
        (f'group by (is) (label_replace({query}, "is", "there", "{label}", "{label and ".+"}") > -{number})', [_THERE])
        for number, query in enumerate(names, start=1)  # `> -0` would hide a result of 0
        for label in queries[query] or [""]
    ]
    return {names[number - 1] for number in _failed(folder, [_test(series, 15, 15, asked)])}


_THERE = {"is": "there"}


def at(instance: str, job: str, shown: Mapping[str, Shown]) -> dict[str, Shown]:
    """Metrics as Prometheus keeps them: with the labels of the target."""
    found = {}
    for metric, values in shown.items():
        name, _, labels = metric.rstrip("}").partition("{")
        found[f'{name}{{instance="{instance}",job="{job}"{labels and "," + labels}}}'] = values
    return found


def _test(
    series: Mapping[str, Shown], at_min: float, scrape_s: int, asked: Iterable[tuple[str, Iterable[Mapping[str, str]]]]
) -> dict[str, object]:
    """One test for promtool. asked: expressions, and the labels of what each must find, with the value 1."""
    return {
        "interval": f"{scrape_s}s",
        "input_series": [
            {"series": name, "values": _values(shown, at_min, scrape_s)} for name, shown in series.items()
        ],
        "promql_expr_test": [
            {
                "expr": expression,
                "eval_time": f"{round(at_min * 60)}s",
                "exp_samples": [{"labels": _selector(labels), "value": 1} for labels in expected],
            }
            for expression, expected in asked
        ],
    }


def _failed(
    folder: Path, tests: list[dict[str, object]], *, rule_files: Sequence[str] = (), scrape_s: int = 15
) -> set[int]:
    """The numbers of expressions that found something else. Each ends with `> -NUMBER)`, which changes no result."""
    promtool = required("promtool", package="prometheus")
    # JSON is YAML, too.
    played = {"rule_files": rule_files, "evaluation_interval": f"{scrape_s}s", "tests": tests}
    (folder / "tests.yml").write_text(json.dumps(played))
    done = subprocess.run(
        [promtool, "test", "rules", "tests.yml"], cwd=folder, capture_output=True, text=True, timeout=110, check=False
    )
    said = done.stdout + done.stderr
    failed = {int(number) for number in re.findall(r'expr: ".*?> -(\d+)\)"', said)}
    assert bool(failed) == (done.returncode != 0), said
    return failed


def _values(shown: Shown, until_min: float, scrape_s: int) -> str:
    """As promtool reads them. What is not there any more is `stale`, as after a scrape that failed."""
    values: list[str] = []
    for number in range(round(until_min * 60 / scrape_s) + 1):
        value = shown(number * scrape_s / 60)
        if value is not None:
            values.append(f"{value:g}")
        else:
            values.append("_" if not values or values[-1] in ("_", "stale") else "stale")
    return " ".join(values)


def _selector(labels: Mapping[str, str]) -> str:
    return "{" + ",".join(f"{name}={json.dumps(value)}" for name, value in labels.items()) + "}"
