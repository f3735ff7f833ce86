"""Drives a chaos run: load and faults, then a quiet period, then the final reads and all checks."""

import asyncio
import json
import re
import shutil
import tempfile
import traceback
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from ...local.process import ProcessTrouble
from ..checks import judge
from ..checks.acknowledged import never_committed
from ..checks.doubt import waits
from ..checks.recovery import WINDOW_S, back_after_s, customers_in, deadline_s, disturbed, share
from ..customers import Customers, Requests
from ..history import SAGA, History, few
from ..observer import Observer, read_shop
from ..processes import CLIENTS
from . import disks
from .faults import KINDS, FaultInjector, Targets, make_plan
from .habits import Habits, balances_cents, stock
from .report import write_report
from .service import read_effects
from .site import (
    APPLICATION,
    LEDGER,
    ON_SERVER,
    RETENTION_S,
    SERVER,
    SERVICES,
    SHOP,
    Site,
    has_postgres,
)

BOUND_S: Final = 30.0
"""How long a branch may stay prepared while all is healthy: a timeout, an election and a restart on a busy machine."""

MAX_MINUTES: Final = 30.0
"""The longest run. To test more, use another seed."""

BEFORE_S: Final = 5.0
"""How long the load runs before the faults begin, to measure the throughput that must be reached again afterwards."""

_WARM_UP_S: Final = 60.0
"""How much longer the faults wait if the load has not got going by then, as can happen on a busy machine."""

_REST_S: Final = 90.0
_LEADER_S: Final = 60.0
_LOOK_S: Final = 0.5
_BAD_LINE: Final = re.compile(
    r"^Traceback \(most recent call last\)|^Fatal Python error"
    r"|\bALARM: (?!(?:COMMIT|ROLLBACK) PREPARED .*: No space left on device)"
)
"""Log lines that fail a run.

An alarm reports something that no injected fault explains, such as a prepared branch that no node knows. One alarm is
expected: PostgreSQL may refuse to finish a branch when its disk is full.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The options of a run.

    `kinds` are kinds of faults, `per_s` is the maximum order rate; for `modules`, see `Site`.
    """

    minutes: float = 2.0
    seed: int = 1
    kinds: Sequence[str] = KINDS
    per_s: float = 20.0
    bound_s: float = BOUND_S
    modules: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of a run.

    complaints: the violations of each check that failed.
    trouble: the error that kept the run from finishing, if any.
    impossible: the faults that could not be injected on this machine, with the reason.
    counts: statistics for the report.
    """

    seed: int
    ok: bool
    complaints: Mapping[str, Sequence[str]]
    trouble: str | None
    impossible: Mapping[str, str]
    counts: Mapping[str, Any]

    def to_plain(self) -> dict[str, Any]:
        """For JSON."""
        return asdict(self)


def possible(kinds: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Which of `kinds` this machine can do, and why it cannot do the rest."""
    why: dict[str, str] = {}
    if "disk" in kinds and (reason := disks.why_not()) is not None:
        why["disk"] = reason
    return [kind for kind in kinds if kind not in why], why


async def run(options: Options, report: Path, tell: Callable[[str], None]) -> Verdict:
    """Runs and checks, and writes the history, the HTML report, the verdict and any evidence of failure to `report`.

    `tell` is called with a description of each event. Raises `ProcessTrouble` if `report` is not empty.
    """
    kinds, impossible = possible(options.kinds)
    if not kinds:
        raise ProcessTrouble(
            f"none of the requested faults is possible on this machine: {'; '.join(impossible.values())}"
        )
    postgres = has_postgres()
    if postgres is not None:
        impossible["postgres"] = postgres
        impossible["application"] = "application-managed transactions need two PostgreSQL databases"
    _make_empty(report)
    for what, why in impossible.items():
        tell(f"not possible here: {what}: {why}")
    folder = Path(tempfile.mkdtemp(prefix="outlast-chaos-"))
    evidence = report / "evidence"
    trouble: str | None = None
    bad_lines: list[str] = []

    def look_at_logs(error: BaseException | None) -> None:
        # Runs before the disks are unmounted.
        bad_lines.extend(_bad_lines(folder))
        if error is not None or bad_lines or judge(history):
            _keep(folder, evidence)
            for name, server in site.servers.items():
                if server.log.exists():
                    shutil.copy(server.log, evidence / f"{name}.txt")

    try:
        with (report / "history.jsonl").open("w") as file:
            history = History(file=file)
            site = Site(
                folder,
                seed=options.seed,
                stock=stock(),
                balances_cents=balances_cents(),
                postgres=postgres is None,
                disks="disk" in kinds,
                modules=options.modules,
                on_end=look_at_logs,
            )
            try:
                await _run(site, history, options, kinds, tell)
            except Exception as error:  # noqa: BLE001  # after any error, still judge the run and keep the evidence
                trouble = _trouble(error)
                evidence.mkdir(exist_ok=True)
                (evidence / "traceback.txt").write_text("".join(traceback.format_exception(error)))
            complaints = judge(history)
            if bad_lines:
                complaints["logs"] = bad_lines
            verdict = Verdict(
                seed=options.seed,
                ok=not complaints and trouble is None,
                complaints={name: few(found) for name, found in complaints.items()},
                trouble=trouble,
                impossible=impossible,
                counts=_counts(history),
            )
            write_report(report / "report.html", history, verdict.to_plain())
            (report / "verdict.json").write_text(json.dumps(verdict.to_plain(), indent=1) + "\n")
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    return verdict


async def _run(
    site: Site, history: History, options: Options, kinds: Sequence[str], tell: Callable[[str], None]
) -> None:
    tell("starting nodes, databases and services")
    async with site:
        seconds = options.minutes * 60.0
        history.note(
            "run",
            seed=options.seed,
            seconds=seconds,
            nodes=list(site.cluster.nodes),
            participants={
                name: "postgres" if name in (ON_SERVER, LEDGER) and site.servers else "sqlite"
                for name in site.participants
            },
            books=site.books,
            bound_s=options.bound_s,
            retention_s=RETENTION_S,
        )
        targets = Targets(
            participants=site.participants,
            servers=list(site.servers),
            stores=[name for name in (SHOP, SERVER) if name in site.disks],
            applications=[APPLICATION] if site.application is not None else [],
            clients=CLIENTS,
        )
        plan = make_plan(options.seed, seconds=seconds, kinds=kinds, targets=targets)
        tell(f"seed {options.seed}: {len(plan)} faults in {seconds:g} s")
        observer = Observer(site, history)
        requests = Requests(site.caller, site.client_urls, history)
        habits = Habits(requests, history, options.seed, has_ledger=LEDGER in site.participants)
        customers = Customers(history, habits.serve, seed=options.seed, per_s=options.per_s)
        faults = FaultInjector(site, history, plan, options.seed, tell)
        # An unobserved run proves nothing, so an observer's failure ends the run.
        async with asyncio.TaskGroup() as watching:
            looks = [
                watching.create_task(observer.leader()),
                *(watching.create_task(observer.prepared(name)) for name in site.services),
            ]
            async with asyncio.TaskGroup() as group:
                group.create_task(customers.run())
                if site.application is not None:
                    from .application import Restarts  # it needs asyncpg

                    group.create_task(Restarts(site.application, requests, history, options.seed).run())
                await _until_warm(history)
                began_s = history.now_s
                await faults.run(began_s)
                await asyncio.sleep(max(0.0, began_s + seconds - history.now_s))
                tell("all faults have ended; the load continues until the throughput recovers")
                await _until_back(history)
                history.note("closed")
                tell("the load has stopped; waiting for the last answers")
                customers.stop()
                requests.close(patience_s=_REST_S)
            await site.cluster.wait_for_leader(within_s=_LEADER_S)
            history.note("rest")
            await observer.until_none_is_prepared(within_s=_REST_S)
            for look in looks:
                look.cancel()
        tell("reading the final state of every node and database")
        await observer.probe(habits.used)
        await observer.until_sagas_end(within_s=_REST_S)
        await observer.final()
        await observer.until_none_is_prepared(within_s=_REST_S)
        await _read_databases(site, history)


async def _read_databases(site: Site, history: History) -> None:
    await asyncio.to_thread(read_shop, history, site.shop)
    for name in SERVICES:
        history.note("effects", participant=name, counts=await read_effects(site.shop, name))
    if site.dsns:
        from .application import note_tables  # it needs asyncpg

        history.note("effects", participant=LEDGER, counts=await read_effects(site.ledger, ON_SERVER))
        await note_tables(history, site.dsns)


async def _until_warm(history: History) -> None:
    """Waits until the checks have a baseline: a customer was served promptly, and each sort of work has committed."""
    await asyncio.sleep(BEFORE_S)
    until_s = history.now_s + _WARM_UP_S
    while history.now_s < until_s:
        if share(customers_in(history.events), 0.0, history.now_s) and not never_committed(history):
            return
        await asyncio.sleep(_LOOK_S)


async def _until_back(history: History) -> None:
    """Waits until the throughput has recovered, or the deadline for that has passed."""
    if (times_s := disturbed(history)) is None:
        return
    first_s, healed_s = times_s
    before = share(customers_in(history.events), 0.0, first_s) or 0.0
    healed = next(number for number, event in enumerate(history.events) if event["at"] >= healed_s)
    while True:
        since, now_s = customers_in(history.events[healed:]), history.now_s
        if back_after_s(since, healed_s, now_s, before) is not None or now_s >= deadline_s(since, healed_s) + WINDOW_S:
            return
        await asyncio.sleep(_LOOK_S)


def _make_empty(report: Path) -> None:
    try:
        report.mkdir(parents=True, exist_ok=True)
        full = any(report.iterdir())
    except OSError as error:
        raise ProcessTrouble(
            f"{report} cannot be used: {error.strerror}; choose another directory with --report"
        ) from error
    if full:
        raise ProcessTrouble(f"{report} is not empty; choose another directory with --report, or remove it")


def _bad_lines(folder: Path) -> list[str]:
    """Finds lines in the logs that no process should ever write."""
    found = []
    for log in sorted(folder.rglob("log.txt")):
        for number, line in enumerate(log.read_text(errors="replace").splitlines(), 1):
            if _BAD_LINE.search(line):
                found.append(f"{log.relative_to(folder)}:{number}: {line}")
    return found


def _keep(folder: Path, evidence: Path) -> None:
    """Copies logs, databases and journals, and leaves out what fills disks."""
    shutil.copytree(
        folder, evidence, dirs_exist_ok=True, ignore=shutil.ignore_patterns("ballast"), ignore_dangling_symlinks=True
    )


def _trouble(error: Exception) -> str:
    """Says in one line what went wrong."""
    return "; ".join(f"{type(each).__name__}: {each}".partition("\n")[0] for each in _leaves(error))


def _leaves(error: BaseException) -> list[BaseException]:
    """The single errors in a group, however deeply nested; an error that is no group is returned alone."""
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    return [leaf for each in error.exceptions for leaf in _leaves(each)]


def _counts(history: History) -> dict[str, Any]:
    """Returns the run's statistics: orders, the application's moves, faults and recovery times."""
    keys: dict[str, set[str]] = {}
    outcomes: dict[tuple[str, str], set[str]] = {}
    for asked, answer in history.requests():
        sort = asked.get("of", SHOP)
        keys.setdefault(sort, set()).add(asked["key"])
        if answer is not None:
            outcomes.setdefault((sort, answer["outcome"]), set()).add(asked["key"])

    def count(sort: str, outcome: str) -> int:
        return len(outcomes.get((sort, outcome), ()))

    begun = any(True for _ in history.of("run"))
    leaders = [event for event in history.of("leader") if event["node"] is not None]
    return {
        "orders": len(keys.get(SHOP, ())),
        "requests": sum(1 for _ in history.of("asked")),
        "committed": count(SHOP, "committed"),
        "aborted": count(SHOP, "aborted"),
        "keys_refused": count(SHOP, "reused"),
        "sagas": len(keys.get(SAGA, ())),
        "sagas_committed": count(SAGA, "committed"),
        "sagas_aborted": count(SAGA, "aborted"),
        "moves": len(keys.get(APPLICATION, ())),
        "moves_committed": count(APPLICATION, "committed"),
        "moves_aborted": count(APPLICATION, "aborted"),
        "application_deaths": max(0, sum(1 for _ in history.of("lived")) - 1),
        "faults": dict(Counter(event["kind"] for event in history.of("began"))),
        "longest_in_doubt_s": round(max((wait.waited_s for wait in waits(history)), default=0.0), 2) if begun else None,
        "longest_rejoin_s": max((event["after_s"] for event in history.of("rejoined")), default=None),
        "back_after_s": _back_after_s(history),
        "changes_of_leader": max(0, len({event["epoch"] for event in leaders}) - 1),
    }


def _back_after_s(history: History) -> float | None:
    """Returns the time from the last fault until the throughput recovered, or None if there is no such time."""
    times_s = disturbed(history)
    closed_s = next((event["at"] for event in history.of("closed")), None)
    if times_s is None or closed_s is None:
        return None
    found = customers_in(history.events)
    return back_after_s(found, times_s[1], closed_s, share(found, 0.0, times_s[0]) or 0.0)
