"""`outlast chaos`: starts a temporary cluster, injects faults under load, and checks the guarantees."""

import argparse
import asyncio
import shutil
import sys
import time
from pathlib import Path

from outlast.participants.cli.argument_types import a_path

from ..lab.chaos.faults import KINDS
from ..lab.chaos.run import MAX_MINUTES, Options, Verdict, run
from ..lab.checks import CHECKS
from .local import interruptible
from .options import a_count, add_json, an_amount, show_examples
from .terminal import FAILED, OK, USAGE, complain, print_json


def chaos_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast chaos`."""
    command.set_defaults(run=chaos)
    show_examples(
        command,
        "outlast chaos --minutes 2 --seed 7",
        "outlast chaos --minutes 10 --faults kill,pause,cut --report monday",
    )
    command.add_argument(
        "--minutes",
        type=an_amount,
        default=2.0,
        metavar="N",
        help="duration of the load and the faults, at most 30 (default: %(default)g)",
    )
    command.add_argument(
        "--seed",
        type=a_count,
        default=1,
        metavar="N",
        help="determines the faults and the requests (default: %(default)s)",
    )
    command.add_argument(
        "--faults",
        default=",".join(KINDS),
        metavar="KINDS",
        help="faults to inject, described in `outlast help CLI` (default: %(default)s)",
    )
    command.add_argument(
        "--rate", type=an_amount, default=20.0, metavar="N", help="customers per second (default: %(default)g)"
    )
    command.add_argument(
        "--report", type=a_path, metavar="DIR", help="keep the history and the report in this new or empty directory"
    )
    add_json(command)


def chaos(arguments: argparse.Namespace) -> int:
    """Validate the arguments and start the chaos run."""
    kinds = [word for word in arguments.faults.split(",") if word]
    unknown = [kind for kind in kinds if kind not in KINDS]
    if not kinds:
        return complain(f"--faults: specify one or more of {','.join(KINDS)}", USAGE)
    if unknown:
        return complain(f"--faults {','.join(unknown)}: unknown; choose from {','.join(KINDS)}", USAGE)
    if arguments.minutes > MAX_MINUTES:
        return complain(
            f"--minutes {arguments.minutes:g}: the limit is {MAX_MINUTES:g}; for more, run again with another --seed",
            USAGE,
        )
    return interruptible(lambda: _chaos(arguments, kinds))


async def _chaos(arguments: argparse.Namespace, kinds: list[str]) -> int:
    report: Path = arguments.report or Path(f"outlast-chaos-{arguments.seed}")
    began_s = time.monotonic()

    def tell(text: str) -> None:
        print(f"{time.monotonic() - began_s:7.2f} s  {text}", file=sys.stderr, flush=True)

    options = Options(minutes=arguments.minutes, seed=arguments.seed, kinds=kinds, per_s=arguments.rate)
    try:
        verdict = await run(options, report, tell)
    except asyncio.CancelledError:
        if arguments.report is None:
            # The user did not ask for the directory, a partial history proves nothing, and a rerun needs the same path.
            shutil.rmtree(report, ignore_errors=True)
        raise
    if arguments.json:
        print_json({**verdict.to_plain(), "report": str(report)})
    else:
        _show(verdict)
    if verdict.ok and arguments.report is None:
        # The user did not ask for the directory, and it contains nothing of interest.
        shutil.rmtree(report)
        return OK
    print(f"the report is in {report / 'report.html'}", file=sys.stderr)
    if not verdict.ok:
        why = verdict.trouble or ", ".join(verdict.complaints)
        return complain(f"the run failed ({why}); logs and databases are in {report / 'evidence'}", FAILED)
    return OK


def _show(verdict: Verdict) -> None:
    counts = verdict.counts
    print(f"{counts['orders']} orders in {counts['requests']} requests: {counts['committed']} committed, ", end="")
    print(f"{counts['aborted']} aborted; {counts['changes_of_leader']} changes of leader")
    if counts["sagas"]:
        print(f"{counts['sagas']} orders as sagas: {counts['sagas_committed']} committed, ", end="")
        print(f"{counts['sagas_aborted']} compensated")
    if counts["moves"]:
        print(f"{counts['moves']} application-managed transactions: {counts['moves_committed']} committed, ", end="")
        print(f"{counts['moves_aborted']} aborted; the application was killed {counts['application_deaths']} times")
    if counts["longest_rejoin_s"] is not None:
        print(f"longest time for a node that lost its disk to become a voter again: {counts['longest_rejoin_s']} s")
    if counts["back_after_s"] is not None:
        print(f"time from the last fault until throughput recovered: {counts['back_after_s']} s")
    longest_s = counts["longest_in_doubt_s"]
    print(f"longest time in doubt for a branch while a majority and its participant were healthy: {longest_s} s")
    print("faults: " + ", ".join(f"{count} {kind}" for kind, count in sorted(counts["faults"].items())))
    for name, (says, _) in CHECKS.items():
        complaints = verdict.complaints.get(name, ())
        print(f"{'failed' if complaints else 'ok':7}{name}: {says}")
        for complaint in complaints:
            print(f"         {complaint}")
    for complaint in verdict.complaints.get("logs", ()):
        print(f"failed logs: {complaint}")
    if verdict.trouble is not None:
        print(f"failed the run did not finish: {verdict.trouble}")
