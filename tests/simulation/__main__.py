"""`python -m tests.simulation`: simulates the whole cluster for many seeds, or replays one seed.

    --seeds 1000 --start 0 --jobs 2    run 1000 seeds; list the failing ones, and exit with status 1 if any
    --seeds 1000 --kept                also run the seeds that found bugs in the past
    --seeds 1000 --struck              with a disaster in every run
    --seeds 100 --strain               overload: many customers, slowing participants, a disturbance, then calm
    --seeds 100 --members              five nodes, which operators keep adding and removing
    --seeds 100 --naming               applications name their participants when they begin
    --seed 17 --trace                  print the trace of one run; --fine adds every message and disk call
    --seed 17 --shrink                 reduce a failing run to a short fault plan, and print its trace
    --variants --jobs 2                run each known-bad variant until it is caught; --variant selects one
    --variant "no guard" --seed 3      run that variant once; with --seeds 100, 100 times even if it is caught
    --json                             print JSON that includes the failing seeds, and exit with status 0

A seed gives the same run on every machine. To fix the hash seed, the program restarts itself if necessary.
"""

import argparse
import gc
import json
import multiprocessing
import os
import signal
import sys
import time
import warnings
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from tests.simulation.faults import SAGAS, Plan, changing, draw
from tests.simulation.processes import EndedBadly, leave, outputs_of
from tests.simulation.shrink import shrink
from tests.simulation.strain import strained
from tests.simulation.variants import VARIANTS, Variant
from tests.simulation.world import Classes, Report, simulate

KEPT = {
    40: "what an application did was over since the copy was made, and was called aborted after it was committed",
    693: "an alarm about a branch that had ended: its ack was lost, and then its cluster",
    308374: "aiohttp's own traceback, as an answer was ready when the node that stops had given up waiting for it",
    14528: "a request that was passed on as the node stopped ended in a traceback",
    100836: "an alarm of a leader that was deposed without knowing it, about the epoch of its own successor",
    100620: "a traceback of asyncio's about an answer for somebody who was gone, as the node stopped",
}
"""Seeds that have shown what was wrong with the program, and do so again if it is undone."""

KEPT_STRUCK = {
    2027: "an application prepared what was lost when all had been found out, and nobody could say what became of it",
    2140: "a leader that was deposed without knowing it denied that a branch had been enlisted",
}
"""The same, each with a disaster: `--seed 2027 --struck`."""

LOSES_A_BATCH = 48
"""In this seed's recorded run, a bank crashes and loses an unsynced batch, which few runs do."""

STRUCK = Variant(classes=Classes(), caught_by=(), disaster=True, sagas=None)
"""Nothing is wrong, and every run has a disaster."""

STRAINED = Variant(classes=Classes(), caught_by=(), strain=True)
"""Nothing is wrong, and every run is a strain."""

CHANGING = Variant(classes=Classes(), caught_by=(), sagas=None)
"""Nothing is wrong, and the members change in every run."""

NAMING = Variant(classes=Classes(), caught_by=(), sagas=None, naming=True)
"""The production code, with applications that name their participants."""

VARIANT_SEEDS = 400
"""A known-bad variant must be caught within so many."""


def is_kept(seed: int, variant: Variant | None) -> bool:
    """Whether this run once found a bug, which it finds again only if nothing else about the run changes."""
    return seed in KEPT or (variant is STRUCK and seed in KEPT_STRUCK)


def classes_of(seed: int, variant: Variant | None) -> Classes:
    """What the run is made of. Runs that were recorded without the check for a reused cluster name stay without it."""
    is_recorded = is_kept(seed, variant) or seed == LOSES_A_BATCH
    if variant is NAMING or ((variant is None or variant is STRUCK) and not is_recorded):
        return Classes(checks_name=True)
    return Classes() if variant is None else variant.classes


def plan_of(seed: int, variant: Variant | None) -> Plan:
    """What goes wrong in it."""
    plan = strained(seed) if variant is not None and variant.strain else draw(seed)
    if is_kept(seed, variant):
        plan = replace(plan, sagas=False)
    if variant is CHANGING:
        return changing(plan, seed)
    return plan if variant is None else variant.plan(plan)


def one(seed: int, variant: Variant | None, *, tracing: bool = False) -> Report:
    """The run of this seed."""
    return simulate(seed, plan_of(seed, variant), classes_of(seed, variant), tracing=tracing)


def many(seeds: Iterable[tuple[int, Variant | None]]) -> dict[str, Any]:
    """Sums over these runs, and what was found."""
    found: dict[str, list[str]] = {}
    counts: dict[str, int] = {}
    total = {"seeds": 0, "virtual_s": 0.0, "transactions": 0, "committed": 0, "leaders": 0, "cpu_s": 0.0}
    began_s = time.process_time()
    for seed, variant in seeds:
        report = one(seed, variant)
        gc.collect()
        total["seeds"] += 1
        for name in ("virtual_s", "transactions", "committed", "leaders"):
            total[name] += getattr(report, name)
        for what, count in report.counts.items():
            counts[what] = counts.get(what, 0) + count
        if report.complaints:
            # As `--seed` takes it.
            options = {STRUCK: " --struck", STRAINED: " --strain", CHANGING: " --members", NAMING: " --naming"}
            again = f"{seed}{options.get(variant, '')}"
            found[again] = report.complaints
            print(f"seed {again}: {report.complaints[0]}", file=sys.stderr, flush=True)
    total["cpu_s"] = time.process_time() - began_s
    return {**total, "counts": counts, "found": found}


def spread(arguments: argparse.Namespace) -> dict[str, Any]:
    """`many`, in several processes."""
    share = -(-arguments.seeds // arguments.jobs)
    commands: list[list[str]] = []
    for start in range(arguments.start, arguments.start + arguments.seeds, share):
        count = min(share, arguments.start + arguments.seeds - start)
        command = [sys.executable, "-m", "tests.simulation", "--json", "--start", str(start), "--seeds", str(count)]
        command += ["--variant", arguments.variant] if arguments.variant else []
        command += ["--struck"] if arguments.struck else []
        command += ["--strain"] if arguments.strain else []
        command += ["--members"] if arguments.members else []
        command += ["--naming"] if arguments.naming else []
        command += ["--kept"] if arguments.kept and not commands else []
        commands.append(command)
    signal.signal(signal.SIGTERM, leave)
    return summed([json.loads(output) for output in outputs_of(commands)])


def summed(parts: Iterable[dict[str, Any]]) -> dict[str, Any]:
    """What several processes have found."""
    sums: dict[str, Any] = {}
    for part in parts:
        for name, value in part.items():
            if isinstance(value, dict):
                kept = sums.setdefault(name, {})
                for key, each in value.items():
                    kept[key] = kept.get(key, 0) + each if name == "counts" else each
            else:
                sums[name] = sums.get(name, 0) + value
    return sums


def catch(variant: Variant) -> dict[str, tuple[int, str]]:
    """Seed and words of the first complaint of each checker that must notice; less, if they do not within the bound."""
    caught: dict[str, tuple[int, str]] = {}
    for seed in (variant.first, *range(VARIANT_SEEDS)):
        for complaint in one(seed, variant).complaints:
            who = complaint.partition(":")[0]
            if who in variant.caught_by and variant.says in complaint:
                caught.setdefault(who, (seed, complaint))
        gc.collect()
        if len(caught) == len(variant.caught_by):
            break
    return caught


def timed_catch(name: str) -> tuple[str, dict[str, tuple[int, str]], float]:
    """`catch`, with the variant's name and the processor's time."""
    began_s = time.process_time()
    return name, catch(VARIANTS[name]), time.process_time() - began_s


def variants(names: Iterable[str], *, jobs: int, as_json: bool) -> int:
    """Each of them must be caught."""
    missed = 0
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        # The pool's own processes, begun above, end by the signal as they are.
        signal.signal(signal.SIGTERM, leave)
        for name, caught, took_s in pool.imap(timed_catch, names):
            caught_by = VARIANTS[name].caught_by
            missed += len(caught) < len(caught_by)
            if as_json:
                print(json.dumps({"variant": name, "caught": caught, "cpu_s": took_s}), flush=True)
                continue
            print(f"{name} ({took_s:.1f} s)")
            for who in caught_by:
                seed, complaint = caught.get(who, (None, f"{who} DOES NOT NOTICE in {VARIANT_SEEDS} seeds"))
                print(f"    seed {seed}: {complaint[:200]}", flush=True)
    return 1 if missed else 0


def show(seed: int, plan: Plan, report: Report, *, fine: bool) -> None:
    for line in report.trace:
        if fine or line[10:12] != "  ":
            print(line)
    print(f"\nseed {seed}: {report.virtual_s:.1f} s of virtual time, {report.transactions} transactions")
    print("faults:", *[f"  {fault}" for fault in plan.faults], sep="\n")
    print(f"healed at {plan.heal_s} s after the start{f', but for {plan.left_out}' if plan.left_out else ''}")
    for more in (plan.disaster, plan.strain):
        if more is not None:
            print(more)
    if plan.sagas:
        print(f"{SAGAS} asks for sagas")
    if plan.old:
        stays = f"; {plan.stays_old} is never upgraded" if plan.stays_old else ""
        print(f"{', '.join(plan.old)} begin with software of the oldest level{stays}")
    print(*(report.complaints or ["nothing was wrong"]), sep="\n")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__.partition("\n")[0])
    parser.add_argument("--seeds", type=int)
    parser.add_argument("--start", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--kept", action="store_true")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--trace", action="store_true")
    parser.add_argument("--fine", action="store_true")
    parser.add_argument("--shrink", action="store_true")
    parser.add_argument("--variant", choices=list(VARIANTS))
    parser.add_argument("--struck", action="store_true")
    parser.add_argument("--strain", action="store_true")
    parser.add_argument("--members", action="store_true")
    parser.add_argument("--naming", action="store_true")
    parser.add_argument("--variants", action="store_true")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    if os.environ.get("PYTHONHASHSEED") != "0":
        # Sets of strings have another order in every process otherwise.
        command = [sys.executable, "-m", "tests.simulation", *sys.argv[1:]]
        os.execve(sys.executable, command, {**os.environ, "PYTHONHASHSEED": "0"})
    # Coroutines of those who died are let go of wherever they stand.
    warnings.simplefilter("ignore")
    sys.unraisablehook = lambda _: None
    gc.collect()
    gc.freeze()
    gc.disable()
    kinds = [STRUCK] * arguments.struck + [STRAINED] * arguments.strain + [CHANGING] * arguments.members
    kinds += [NAMING] * arguments.naming
    if len(kinds) + bool(arguments.variant) > 1:
        parser.error("one of --struck, --strain, --members, --naming and --variant: a variant defines its runs")
    if arguments.variants or (arguments.variant and arguments.seed is None and arguments.seeds is None):
        names = [arguments.variant] if arguments.variant else list(VARIANTS)
        return variants(names, jobs=arguments.jobs, as_json=arguments.json)
    arguments.seeds = 100 if arguments.seeds is None else arguments.seeds
    variant = VARIANTS[arguments.variant] if arguments.variant else kinds[0] if kinds else None
    if arguments.seed is not None:
        plan = plan_of(arguments.seed, variant)
        if arguments.shrink:
            classes = classes_of(arguments.seed, variant)
            plan, _ = shrink(plan, lambda each: simulate(arguments.seed, each, classes))
            report = simulate(arguments.seed, plan, classes, tracing=True)
        else:
            report = one(arguments.seed, variant, tracing=arguments.trace or arguments.fine)
        show(arguments.seed, plan, report, fine=arguments.fine)
        return 1 if report.complaints else 0
    began_s = time.monotonic()
    seeds = [(seed, variant) for seed in range(arguments.start, arguments.start + arguments.seeds)]
    if arguments.kept:
        seeds += [(seed, None) for seed in KEPT] + [(seed, STRUCK) for seed in KEPT_STRUCK]
    try:
        sums = many(seeds) if arguments.jobs == 1 else spread(arguments)
    except EndedBadly as error:
        print(error, file=sys.stderr)
        return 2
    if arguments.json:
        print(json.dumps(sums))
        return 0
    lasted_s = time.monotonic() - began_s
    print(
        f"{sums['seeds']} seeds, {len(sums['found'])} with violations: {sums['transactions']} transactions, "
        f"{sums['committed']} committed, {sums['leaders']} leaders, "
        f"{sums['virtual_s'] / 3600:.2f} h of virtual time in {lasted_s:.0f} s "
        f"({sums['virtual_s'] / 60 / lasted_s:.2f} h in a real minute), "
        f"{sums['cpu_s'] / sums['seeds']:.2f} s of CPU each"
    )
    for what, count in sorted(sums["counts"].items()):
        print(f"  {count:8} {what}")
    for seed, complaints in sums["found"].items():
        print(f"FAILED: seed {seed}: {complaints[0]}")
    return 1 if sums["found"] else 0


if __name__ == "__main__":
    sys.exit(main())
