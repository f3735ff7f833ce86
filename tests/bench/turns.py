"""Several coordinators on one machine, in turns: what a transaction costs each, and the ratios.

The machine's speed may change by half within minutes, and does so for all. So a ratio is taken in each round, in which
everybody has one turn. Their median counts; the least and the greatest tell how far to trust it.
"""

import argparse
import asyncio
import json
import math
import os
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final

from outlast.cluster.lab.processes import Processes
from outlast.cluster.lab.servers.server import children_of
from outlast.cluster.local.process import Identity
from tests.bench.load import run

Turns = dict[str, list[dict[str, Any]]]
"""What each side did in each round, the first one being compared with all others."""

_CPU_TIME: Final = "CPU time, µs"

_FIGURES: Final[Mapping[str, Callable[[dict[str, Any]], float]]] = {
    "transactions/s": lambda turn: turn["per_second"],
    "p50, µs": lambda turn: turn["p50_ms"] * 1000,
    _CPU_TIME: lambda turn: sum(turn["processor_us"].values()),
}


class Side:
    """A coordinator.

    plan: for `tests.bench.load`. processes: pids, by what these do; what they start themselves counts with them.
    """

    def __init__(self, plan: Mapping[str, Any], processes: Mapping[str, Sequence[int | None]]) -> None:
        self.plan, self.processes = plan, processes

    async def prepare(self) -> None:
        """Called before each turn."""


class Outlast(Side):
    """A cluster with its participants. It is asked at the node that leads."""

    def __init__(self, site: Processes, plan: Mapping[str, Any]) -> None:
        super().__init__(plan, {})
        self._site = site

    async def prepare(self) -> None:
        cluster = self._site.cluster
        leader = await cluster.wait_for_leader()
        self.plan = {**self.plan, "urls": [leader.url]}
        self.processes = {
            "leader": [cluster.process(leader.node).pid],
            "followers": [cluster.process(node).pid for node in cluster.nodes if node != leader.node],
            "participants": [service.pid for service in self._site.services.values()],
        }


async def take_turns(what: str, sides: Mapping[str, Side], arguments: argparse.Namespace) -> list[dict[str, Any]]:
    """For each number of clients: each side has a turn in each round, and one before them, when all is cold."""
    found = []
    for clients in arguments.clients:
        for name, side in sides.items():
            await _turn(name, side, clients, arguments.seconds)
        turns: Turns = {name: [] for name in sides}
        for name in in_turns(list(sides), arguments.rounds):
            turns[name].append(await _turn(name, sides[name], clients, arguments.seconds))
        print_turns(f"{what}, clients: {clients}", turns)
        found.append({"what": what, "clients": clients, "turns": turns})
    return found


def in_turns(names: Sequence[str], rounds: int) -> Iterator[str]:
    """Yields each name once per round. The order alternates, so that no side always runs after the same other side."""
    for number in range(rounds):
        yield from names if number % 2 == 0 else reversed(names)


async def _turn(name: str, side: Side, clients: int, seconds: float) -> dict[str, Any]:
    await side.prepare()
    before_s = {what: processor_s(pids) for what, pids in side.processes.items()}
    figures = await run({**side.plan, "clients": clients, "seconds": seconds})
    after_s = {what: processor_s(pids) for what, pids in side.processes.items()}
    refused = figures["outcomes"]
    commits = refused.pop("commit", 0)
    if commits == 0:
        raise SystemExit(f"{name} has committed nothing in {seconds:g} s, and answered {refused or 'nothing'}")
    transactions = commits + sum(refused.values()) + figures["warm_up"]
    return {
        "commits": commits,
        "per_second": commits / seconds,
        "p50_ms": figures["p50_ms"],
        "processor_us": {what: (after_s[what] - before_s[what]) / transactions * 1e6 for what in side.processes},
        "refused": refused,
    }


def processor_s(pids: Sequence[int | None]) -> float:
    found = [Identity.of(each) for pid in pids if pid is not None for each in (pid, *children_of(pid))]
    return sum(identity.processor_s for identity in found if identity is not None)


def print_turns(title: str, turns: Turns) -> None:
    """Prints each side's medians, and the ratios of the first side to the others.

    Total CPU time is left out unless it was measured for every side.
    """
    has_cpu_time = all(rounds[0]["processor_us"] for rounds in turns.values())
    columns = {name: figure for name, figure in _FIGURES.items() if has_cpu_time or name != _CPU_TIME}
    print(f"\n{title:<40}" + "".join(f"{name:>21}" for name in columns))
    for name, rounds in turns.items():
        figures = "".join(f"{median(map(figure, rounds)):>21,.0f}" for figure in columns.values())
        parts = [
            f"{part} {median(turn['processor_us'][part] for turn in rounds):,.0f}" for part in rounds[0]["processor_us"]
        ]
        if refused := sum(sum(turn["refused"].values()) for turn in rounds):
            parts.append(f"{refused} not committed")
        print(f"{name:<40}{figures}   {', '.join(parts)}")
    first, *others = turns
    for other in others:
        spreads = "".join(f"{_spread(ratios(turns, other, name)):>21}" for name in columns)
        print(f"{f'{first} / {other}':<40}{spreads}", flush=True)


def ratios(turns: Turns, other: str, figure: str) -> list[float]:
    """The first side's figure divided by the other's, in each round. It is infinite where a turn was too short."""
    value = _FIGURES[figure]
    pairs = zip(next(iter(turns.values())), turns[other], strict=True)
    return [value(ours) / value(theirs) if value(theirs) else math.inf for ours, theirs in pairs]


def _spread(values: Sequence[float]) -> str:
    return f"{median(values):.2f} ({min(values):.2f}-{max(values):.2f})"


def options(description: str | None) -> argparse.ArgumentParser:
    """What can be said of any turns."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 64])
    parser.add_argument("--rounds", type=int, default=9, help="in which each has one turn")
    parser.add_argument("--seconds", type=float, default=3.0, help="of each turn, after a second of warming up")
    parser.add_argument("--json", type=Path, help="write the figures here too")
    return parser


def carry_out[T](measure: Callable[[argparse.Namespace], Coroutine[Any, Any, T]], parser: argparse.ArgumentParser) -> T:
    """What `measure` finds, as the command line asks for it."""
    arguments = parser.parse_args()
    print(f"{os.cpu_count()} processors; medians of {arguments.rounds} rounds, turns of {arguments.seconds:g} s each")
    figures = asyncio.run(measure(arguments))
    if arguments.json is not None:
        arguments.json.write_text(json.dumps(figures, indent=2) + "\n")
    return figures
