"""`outlast compare`: runs several commit protocols under the same workload and faults, and compares the results."""

import argparse
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from outlast.participants.cli.argument_types import a_path

from ..lab.compare.charts import locks_chart
from ..lab.compare.faults import FAULTS, Fault
from ..lab.compare.jobs import Job, RunFailed, deaths, figures, measure, perform
from ..lab.compare.real import race
from ..lab.compare.report import write_report
from ..lab.compare.run import PROTOCOLS, TITLES, Outcome
from ..lab.compare.summary import Row, cascade_text, conversation, summarize, text, verdict
from ..lab.compare.transfers import ALONE, MONEY
from .local import interruptible
from .options import a_count, add_json, show_examples
from .terminal import FAILED, OK, USAGE, complain, print_json

MAX_SEEDS: Final = 1_000
_FAULTS: Final = tuple(fault.value for fault in Fault)
_IN_CASCADE: Final = ("single", "outlast")
"""The protocols that `--cascade` shows by default."""


def compare_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast compare`."""
    command.set_defaults(run=compare, only_shows=True)
    show_examples(
        command,
        "outlast compare",
        "outlast compare --protocol single,outlast,3pc --fault coordinator,partition",
        "outlast compare --protocol 3pc --fault partition --seed 1",
        "outlast compare --cascade",
        "outlast compare --report compare.html",
        "outlast compare --real --report compare.html",
    )
    protocols = _explained(TITLES.items())
    command.add_argument(
        "--protocol", metavar="NAMES", help=f"one or more of {protocols} (default: all). {ALONE} requires --real"
    )
    faults = _explained((fault.value, about.title) for fault, about in FAULTS.items())
    command.add_argument(
        "--fault",
        metavar="NAMES",
        help=f"one or more of {faults} (default: all)",
    )
    command.add_argument(
        "--seeds", type=a_count, metavar="N", help="runs per protocol and fault (default: 5, or 1 with --real)"
    )
    command.add_argument(
        "--seed",
        type=a_count,
        metavar="N",
        help="show the messages of this run, for one protocol and one fault; or select the run for --cascade",
    )
    command.add_argument(
        "--cascade", action="store_true", help="show how a coordinator crash affects other requests, second by second"
    )
    command.add_argument(
        "--real",
        action="store_true",
        help="use real processes, SQLite files, connections and concurrent clients; takes minutes",
    )
    command.add_argument(
        "--report",
        type=a_path,
        metavar="FILE",
        help="also write an HTML report with charts and diagrams; with --real it includes throughput",
    )
    command.add_argument(
        "--chart",
        type=a_path,
        metavar="FILE",
        help="only draw an SVG chart of the rows that stay locked after a coordinator crash",
    )
    add_json(command)


def _explained(named: Iterable[tuple[str, str]]) -> str:
    return ", ".join(f"{name} ({title})" for name, title in named)


def compare(arguments: argparse.Namespace) -> int:
    """Validate the arguments and run the comparison."""
    names = race.PROTOCOLS if arguments.real else tuple(PROTOCOLS)
    protocols = _words(arguments.protocol, _IN_CASCADE if arguments.cascade else names)
    words = _words(arguments.fault, _FAULTS)
    for option, given, known in (("--protocol", protocols, names), ("--fault", words, _FAULTS)):
        unknown = [word for word in given if word not in known]
        if unknown or not given:
            return complain(f"{option} {','.join(unknown)}: choose from {','.join(known)}", USAGE)
    if protocols == [ALONE] and Fault.NONE.value not in words:
        return complain(f"{ALONE} has no protocol that a fault could interrupt: omit --fault", USAGE)
    if (arguments.seeds or 0) > MAX_SEEDS:
        return complain(f"--seeds {arguments.seeds}: the limit is {MAX_SEEDS}", USAGE)
    if arguments.seeds is not None and (arguments.cascade or arguments.seed is not None):
        return complain("--seeds cannot be combined with --cascade or --seed, which show a single run", USAGE)
    if arguments.real and (arguments.cascade or arguments.seed is not None):
        return complain("--real cannot be combined with --cascade or --seed, which need virtual time", USAGE)
    objection = _cannot_write(arguments)
    if objection is not None:
        return complain(objection, USAGE)
    if arguments.real and sys.platform != "linux":
        return complain("--real starts nodes, and they run on Linux only", FAILED)
    if arguments.cascade:
        if arguments.fault is not None:
            return complain("--cascade injects its own fault: omit --fault", USAGE)
        return interruptible(lambda: _cascade(arguments, protocols))
    if arguments.chart is not None:
        return interruptible(lambda: _chart(arguments.chart, protocols))
    if arguments.seed is None:
        return interruptible(lambda: _compare(arguments, protocols, [Fault(word) for word in words]))
    if len(protocols) > 1 or len(words) > 1:
        return complain("--seed shows one run: name one --protocol and one --fault", USAGE)
    return interruptible(lambda: _converse(arguments, Job("conversation", protocols[0], words[0], arguments.seed)))


def _cannot_write(arguments: argparse.Namespace) -> str | None:
    """The reason why the report or chart cannot be written, if any. Checked before the runs, which take a minute."""
    shows_one = arguments.cascade or arguments.seed is not None
    if arguments.report is not None and shows_one:
        return "--report cannot be combined with --cascade or --seed, because it shows many runs"
    others = (arguments.report, arguments.fault, arguments.seeds)
    flags = shows_one or arguments.real or arguments.json
    if arguments.chart is not None and (flags or any(other is not None for other in others)):
        return "--chart can be combined only with --protocol, because it shows one run per protocol"
    for path in (arguments.report, arguments.chart):
        if path is not None and path.is_dir():
            return f"{path} is a directory: specify a file"
        if path is not None and not path.parent.is_dir():
            return f"{path} cannot be written: there is no directory {path.parent}"
    return None


def _words(given: str | None, usual: Sequence[str]) -> list[str]:
    return list(usual) if given is None else list(dict.fromkeys(word for word in given.split(",") if word))


async def _cascade(arguments: argparse.Namespace, protocols: list[str]) -> int:
    try:
        jobs = [Job("cascade", protocol, "coordinator", arguments.seed or 1) for protocol in protocols]
        found = await perform(jobs)
    except RunFailed as error:
        return complain(f"a run failed, which is a bug in Outlast: {error}", FAILED)
    cascades = {job.protocol: found[job] for job in jobs}
    if arguments.json:
        print_json({name: [second._asdict() for second in seconds] for name, seconds in cascades.items()})
    else:
        print(cascade_text(cascades))
    return OK


def _tell(done: int, count: int) -> None:
    if sys.stderr.isatty():
        print(f"\r{done} of {count} runs", end="\r" if done < count else "\r\033[K", file=sys.stderr, flush=True)


async def _compare(arguments: argparse.Namespace, protocols: list[str], faults: list[Fault]) -> int:
    real: list[Row] = []
    try:
        if arguments.real:
            real = summarize(protocols, await race.measure(protocols, faults, _seeds(arguments, 1), _tell))
            _show(arguments, real)
            if arguments.report is None:
                return OK
            protocols = [name for name in protocols if name in PROTOCOLS]
        results = await measure(protocols, faults, _seeds(arguments, 5), _tell)
        rows = summarize(protocols, results)
        if not real:
            _show(arguments, rows)
        if arguments.report is not None:
            write_report(arguments.report, rows, await figures(results, _tell), real)
            print(f"the report is in {arguments.report}", file=sys.stderr)
    except RunFailed as error:
        return complain(f"a run failed, which is a bug in Outlast: {error}", FAILED)
    return OK


def _seeds(arguments: argparse.Namespace, usual: int) -> range:
    return range(1, (arguments.seeds or usual) + 1)


def _show(arguments: argparse.Namespace, rows: list[Row]) -> None:
    if arguments.json:
        print_json({"protocols": [row.to_plain() for row in rows], "verdict": verdict(rows)})
    else:
        print(text(rows, real=arguments.real), flush=True)


async def _chart(path: Path, protocols: list[str]) -> int:
    try:
        chart = locks_chart(await deaths(protocols, _tell))
    except RunFailed as error:
        return complain(f"a run failed, which is a bug in Outlast: {error}", FAILED)
    chart.write(path)
    return OK


async def _converse(arguments: argparse.Namespace, job: Job) -> int:
    try:
        told = (await perform([job]))[job]
    except RunFailed as error:
        return complain(f"the run failed, which is a bug in Outlast: {error}", FAILED)
    if arguments.json:
        print_json(told)
        return OK
    run = Outcome(**told["outcome"])
    fault = Fault(job.fault)
    print(f"{TITLES[job.protocol]}, seed {job.seed}: {FAULTS[fault].told(job.protocol)}\n")
    for at_s, line in conversation(told["lines"]):
        print(f"{at_s * 1000:10.1f} ms  {line}")
    print(f"\nsum of all accounts: {MONEY} before, {MONEY - run.missing} after")
    if run.split is not None:
        print(f"Atomicity is violated: {run.split}.")
    return OK
