"""Spreads simulation runs over worker processes, one per CPU, and collects the results.

A worker is `python -m outlast.cluster.lab.compare.jobs`. It reads jobs from stdin, and writes each result as a line of
JSON. Workers run with a fixed `PYTHONHASHSEED`, because the iteration order of sets of strings would otherwise differ
between processes, and a seed must give the same run everywhere.
"""

import asyncio
import gc
import json
import logging
import os
import signal
import sys
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from .cascade import Second, cascade
from .faults import Fault
from .run import PROTOCOLS, Cost, Outcome, cost, latency_s, run
from .simulation import DiagramRow

COST_SEEDS: Final = 3
"""The number of cost measurements. The lowest is reported, because a heartbeat can coincide with the transfer."""
DELAYS_S: Final = (0.0001, 0.0005, 0.002, 0.01, 0.025, 0.05)
"""The one-way network delays to simulate, from within one rack to between distant regions."""
SEED: Final = 1
"""The seed of runs in which coordinators die."""

_MOST_BYTES: Final = 1 << 24
"""The longest line that a worker writes."""
_NOT_FOR_WORKERS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""A terminal sends these signals to the whole process group. They stop this process, which then stops its workers."""


class Job(NamedTuple):
    """A task for a worker.

    kind: "run" measures a run's outcome; "conversation" also returns its trace; "watched" records a run for charts and
        diagrams; "cost" measures the cost of one transfer; "latency" measures its latency when each message takes
        `delay_s`; and "cascade" simulates a cascading failure.
    """

    kind: str
    protocol: str
    fault: str
    seed: int
    delay_s: float = 0.0


class RunFailed(Exception):
    """A run ended with an unhandled exception. The message has the last line of its traceback."""


class Results(NamedTuple):
    """The results of all runs."""

    costs: Sequence[Cost]
    outcomes: Sequence[Outcome]


class Watched(NamedTuple):
    """The data for drawing one run. Times are in seconds relative to the fault, so earlier times are negative."""

    protocol: str
    fault: str
    seed: int
    split: str | None
    missing: int
    holds: Sequence[tuple[float, float]]
    """The start and end time of each lock or reservation."""
    steps: Sequence[DiagramRow]
    """The steps of the transfer that the fault hits."""
    lines: Sequence[tuple[float, str]]
    """The same steps as text."""


class Figures(NamedTuple):
    """The data for the report's charts and diagrams."""

    deaths: Sequence[Watched]
    """For each protocol, a run in which the coordinator dies."""
    examples: Sequence[Watched]
    """For each fault, the run that best shows its effect."""
    latencies: Mapping[str, Sequence[tuple[float, float]]]
    """For each protocol, pairs of network delay and client latency."""


type Tell = Callable[[int, int], None]
"""A progress callback, which receives the number of finished runs and the total."""


async def measure(protocols: Iterable[str], faults: Iterable[Fault], seeds: Sequence[int], tell: Tell) -> Results:
    """Runs every protocol under every fault. Raises `RunFailed`."""
    protocols, faults = list(protocols), list(faults)
    runs = [Job("run", protocol, fault.value, seed) for seed in seeds for protocol in protocols for fault in faults]
    calm = protocols if Fault.NONE in faults else []
    costs = [Job("cost", protocol, "none", seed) for protocol in calm for seed in range(COST_SEEDS)]
    found = await perform([*runs, *costs], tell)
    order = [fault.value for fault in Fault]
    runs.sort(key=lambda job: (job.protocol, order.index(job.fault), job.seed))
    return Results([found[job] for job in costs], [found[job] for job in runs])


async def figures(results: Results, tell: Tell) -> Figures:
    """Performs the additional runs that the report's charts and diagrams need. Raises `RunFailed`."""
    met: dict[str, list[Outcome]] = {fault.value: [] for fault in Fault}
    for outcome in results.outcomes:
        met[outcome.fault].append(outcome)
    calm = _ordered(one.protocol for one in met.pop(Fault.NONE.value))
    dying = _deaths(one.protocol for one in met[Fault.COORDINATOR.value])
    best = [max(outcomes, key=_shows) for outcomes in met.values() if outcomes]
    examples = [Job("watched", one.protocol, one.fault, one.seed) for one in best]
    distances = {
        protocol: [Job("latency", protocol, "none", SEED, delay_s) for delay_s in DELAYS_S] for protocol in calm
    }
    found = await perform([*dying, *examples, *[job for jobs in distances.values() for job in jobs]], tell)
    latencies = {protocol: [(job.delay_s, found[job]) for job in jobs] for protocol, jobs in distances.items()}
    return Figures([found[job] for job in dying], [found[job] for job in examples], latencies)


async def deaths(protocols: Iterable[str], tell: Tell) -> list[Watched]:
    """Records a run of each protocol in which the coordinator dies. Raises `RunFailed`."""
    jobs = _deaths(protocols)
    found = await perform(jobs, tell)
    return [found[job] for job in jobs]


def _deaths(protocols: Iterable[str]) -> list[Job]:
    return [Job("watched", protocol, Fault.COORDINATOR.value, SEED) for protocol in _ordered(protocols)]


def _ordered(protocols: Iterable[str]) -> list[str]:
    return sorted(set(protocols), key=[*PROTOCOLS].index)


def _shows(outcome: Outcome) -> tuple[bool, float]:
    """Ranks runs as examples: first a split, then the longest time that a transfer was blocked or partly visible."""
    return outcome.split is not None, max(*outcome.blocked_s.values(), outcome.half_s, 0.0)


async def perform(jobs: Iterable[Job], tell: Tell = lambda _done, _all: None) -> dict[Job, Any]:
    """Runs the jobs in worker processes, and returns the result of each. Raises `RunFailed`."""
    left = deque(dict.fromkeys(jobs))
    found: dict[Job, Any] = {}
    count = len(left)

    async def work() -> None:
        # A worker keeps what is blocked when it starts. A session of its own would protect it an instant too late.
        signal.pthread_sigmask(signal.SIG_BLOCK, _NOT_FOR_WORKERS)
        try:
            worker = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", __spec__.name),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
                env={**os.environ, "PYTHONHASHSEED": "0"},
                limit=_MOST_BYTES,
            )
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _NOT_FOR_WORKERS)
        assert worker.stdin is not None
        assert worker.stdout is not None
        try:
            while left:
                job = left.popleft()
                worker.stdin.write(json.dumps(job).encode() + b"\n")
                answer = await worker.stdout.readline()
                if not answer:
                    _, errors = await worker.communicate()
                    why = errors.decode(errors="replace").strip().rpartition("\n")[2] or "a worker exited"
                    raise RunFailed(f"{job.protocol}, {job.fault}, seed {job.seed}: {why}")
                found[job] = _read(job, json.loads(answer))
                tell(len(found), count)
        finally:
            if worker.returncode is None:
                worker.kill()
            await worker.wait()

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(min(count, os.cpu_count() or 1)):
                group.create_task(work())
    except* RunFailed as failed:
        raise failed.exceptions[0] from None
    return found


def _read(job: Job, answer: Any) -> Any:
    match job.kind:
        case "run":
            return Outcome(**answer)
        case "cost":
            return Cost(**answer)
        case "cascade":
            return [Second(*second) for second in answer]
        case "watched":
            watched = Watched(*answer)
            return watched._replace(steps=[DiagramRow(*step) for step in watched.steps])
    return answer


# ------------------------------------------------------------------------------------------------ in a worker


def do(job: Job) -> Any:
    """Performs one job, and returns its result in a form that can be encoded as JSON."""
    match job.kind:
        case "cascade":
            return cascade(job.protocol, job.seed)
        case "cost":
            return _plain(cost(job.protocol, job.seed))
        case "latency":
            return latency_s(job.protocol, job.delay_s)
        case "watched":
            return watch(job.protocol, Fault(job.fault), job.seed)
    outcome, sim = run(job.protocol, Fault(job.fault), job.seed)
    if job.kind == "run":
        return _plain(outcome)
    since_s = sim.asked_s[sim.victim]
    lines = [[at_s - since_s, text] for at_s, _, text in sim.lines if at_s >= since_s]
    return {"outcome": _plain(outcome), "lines": lines}


def _plain(record: Any) -> dict[str, Any]:
    """Converts a dataclass with slots to a dict."""
    return {name: getattr(record, name) for name in record.__slots__}


def watch(protocol: str, fault: Fault, seed: int) -> Watched:
    """Repeats a run, which is deterministic, and records its events."""
    outcome, sim = run(protocol, fault, seed)
    assert sim.struck_s is not None
    zero_s, end_s = sim.struck_s, sim.loop.now_s
    seen = [one for bank in sim.banks.values() for one in bank.seen.values()]
    since_s = sim.asked_s[sim.victim]
    return Watched(
        protocol=protocol,
        fault=fault.value,
        seed=seed,
        split=outcome.split,
        missing=outcome.missing,
        holds=[(one.held_s - zero_s, (one.free_s or end_s) - zero_s) for one in seen if one.held_s is not None],
        steps=[step._replace(at_s=step.at_s - zero_s) for step in sim.steps if step.at_s >= since_s],
        lines=[(at_s - zero_s, text) for at_s, _, text in sim.lines if at_s >= since_s],
    )


def main() -> None:
    """Performs the jobs from stdin until the input ends."""
    # Processes of a run die in the middle of their work, and what they leave behind is no news.
    logging.disable(logging.CRITICAL)
    warnings.simplefilter("ignore")
    sys.unraisablehook = lambda _: None
    gc.disable()
    for line in sys.stdin:
        print(json.dumps(do(Job(*json.loads(line)))), flush=True)
        gc.collect()


if __name__ == "__main__":
    main()
