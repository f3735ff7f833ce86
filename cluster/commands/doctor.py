"""`outlast doctor`: diagnoses a cluster, its participants and their databases, and suggests fixes."""

import argparse
import asyncio
import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from outlast.coordinator.config import ConfigError
from outlast.coordinator.protocol.messages import Gid
from outlast.coordinator.reading.files import Unusable, dsn_in, path_of, unwrapped

from ..doctor import cluster, mariadb, mix_ups, participants, postgres, sagas, subscriptions
from ..doctor.findings import Finding, Report, Status, Unseen, date, lasting
from ..http_client import Caller
from ..local.layout import read_running
from ..local.process import ProcessTrouble
from .nodes import (
    Usage,
    add_nodes,
    add_participant_access,
    names_nodes,
    node_access,
    node_urls,
    participant_access,
    participant_tokens,
    read_token,
)
from .options import an_amount, show_examples
from .terminal import complain, one_line, print_json

_SHOWN: Final = 20
_REPEATED: Final = 3
"""How many alike findings are still printed one by one."""
_RESULTS: Final = {
    Status.WELL: "healthy",
    Status.WARNING: "warning",
    Status.CRITICAL: "critical",
    Status.NOT_SEEN: "some checks could not run",
}
_Kind = Any
"""A module that inspects one kind of database, with the functions `look`, `gids` and `judge`."""


def doctor_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast doctor`."""
    command.set_defaults(run=doctor, only_shows=True)
    show_examples(
        command,
        "outlast doctor --postgres stock.dsn",
        "outlast doctor --url http://127.0.0.1:7001 --postgres env:STOCK_DSN --prepared-limit 30 --json",
        "exit status: 0 healthy, 1 warnings, 2 critical, 3 some parts could not be inspected",
    )
    command.add_argument(
        "--postgres",
        action="append",
        default=[],
        metavar="FILE",
        help="a file with the DSN of a PostgreSQL server to inspect, or env:VARIABLE; repeat for each server",
    )
    command.add_argument(
        "--mariadb", action="append", default=[], metavar="FILE", help="like --postgres, for a MariaDB server"
    )
    command.add_argument(
        "--mysql", action="append", default=[], metavar="FILE", help="like --postgres, for a MySQL server"
    )
    command.add_argument(
        "--prepared-limit",
        type=an_amount,
        default=60.0,
        metavar="S",
        help="seconds after which a prepared branch or an unfinished transaction is reported (default: %(default)g)",
    )
    add_participant_access(command)
    add_nodes(command)


def doctor(arguments: argparse.Namespace) -> int:
    """Inspect everything and print the findings. The exit status reflects the most severe finding."""
    try:
        report = asyncio.run(_examine(arguments))
    except (Usage, ConfigError, ProcessTrouble) as error:
        # The other commands' error statuses would look like findings to a monitoring system.
        return complain(error, Status.NOT_SEEN)
    if arguments.json:
        print_json(report.to_json())
    else:
        _show(report)
    return int(report.status)


async def _examine(arguments: argparse.Namespace) -> Report:
    report = Report()
    urls, token_file, ca = _nodes(arguments, report)
    servers: list[tuple[_Kind, str, str]] = [
        (postgres, f"PostgreSQL {name}", _dsn(name)) for name in arguments.postgres
    ]
    servers += [(mariadb, f"MariaDB {name}", _dsn(name)) for name in arguments.mariadb]
    servers += [(mariadb, f"MySQL {name}", _dsn(name)) for name in arguments.mysql]
    participant_token_file, participant_ca = participant_access(arguments)
    token = read_token(token_file)
    participant_token, own = participant_tokens(arguments, participant_token_file)
    async with Caller(urls, token=token, ca=ca) as caller:
        facts, databases = await asyncio.gather(
            cluster.look(caller), asyncio.gather(*(kind.look(where, dsn) for kind, where, dsn in servers))
        )
        served = await participants.look(
            facts.participants or (), token=participant_token, ca=participant_ca, own_tokens=own, cluster=facts.name
        )
        if any(mix_ups.is_ahead(each, facts.epoch) for each in served):
            facts = await cluster.look(caller)  # an election may have happened in between
        looked = [(kind, found) for (kind, _, _), found in zip(servers, databases, strict=True)]
        gids = [gid for kind, found in looked for gid in kind.gids(found)]
        gids += [str(row["gid"]) for each in served for row in each.branches or ()]
        known = await cluster.look_up(caller, facts, (gid for gid in gids if _cluster_of(gid) == facts.name))
    limit_s = arguments.prepared_limit
    if urls:
        cluster.judge(facts, report, limit_s=limit_s)
    for kind, found in looked:
        kind.judge(found, report, cluster=facts.name, known=known, limit_s=limit_s)
        if facts.unfinished is not None and not facts.more:
            kept = found.steps_kept.get(facts.name, 0)
            report.findings += sagas.judge_kept(found.where, kept, facts.unfinished)
    told = len(report.findings)
    for server in served:
        participants.judge(server, report, cluster=facts.name, known=known, limit_s=limit_s)
        report.findings += mix_ups.higher_epoch(server, facts.epoch)
    report.findings += mix_ups.shared_reservations(served)
    report.findings += subscriptions.judge(served, facts.participants or ())
    if not arguments.postgres:
        report.notes += participants.unchecked_postgres(served)
    # A database reports more about a branch than its participant does.
    branches = {_branch(each) for each in report.findings[:told]} - {None}
    report.findings[told:] = [each for each in report.findings[told:] if _branch(each) not in branches]
    return report


def _cluster_of(text: str) -> str | None:
    gid = Gid.parse(text)
    return None if gid is None else gid.cluster


def _branch(finding: Finding) -> tuple[str, ...] | None:
    return finding.about[:2] if finding.code.startswith("prepared_") else None


def _nodes(arguments: argparse.Namespace, report: Report) -> tuple[Sequence[str], Path | None, Path | None]:
    """All nodes' URLs, including stopped ones. A missing cluster is reported as not inspected. Raises `Usage`."""
    if names_nodes(arguments):
        return node_urls("--url", arguments.url), arguments.token_file, arguments.ca
    running = read_running(arguments.data)
    if running is None:
        why = f"there is no cluster in {arguments.data}; specify its directory with --data, or a node with --url"
        report.unseen.append(Unseen(where="cluster", why=why))
        return (), arguments.token_file, arguments.ca
    return [row.url for row in running.nodes], *node_access(arguments, running)


def _dsn(name: str) -> str:
    """A DSN from a file or an environment variable; never from the command line, which all users can see."""
    if name.startswith("env:"):
        found = os.environ.get(name.removeprefix("env:"))
        if found is None:
            raise Usage(f"{name}: this environment variable is not set")
        return unwrapped(found)
    if "://" in name:
        raise Usage(
            "specify a file that contains the DSN, or env:VARIABLE: a DSN on the command line is visible to all users"
        )
    try:
        return dsn_in(path_of(name))
    except OSError as error:
        raise Usage(f"{name} cannot be read: {error.strerror}") from error
    except Unusable as error:
        raise Usage(str(error)) from error


# ------------------------------------------------------------------------------------------------ output


def _grouped(findings: Iterable[Finding]) -> Iterator[list[Finding]]:
    """Group stuck steps that have the same cause and remedy, so that many of them do not bury the other findings."""
    groups: dict[object, list[Finding]] = {}
    for position, each in enumerate(findings):
        is_step = each.code == "step_stuck"
        key = (each.severity, each.what, each.todo.replace(each.about[0], "GID")) if is_step else position
        groups.setdefault(key, []).append(each)
    for group in groups.values():
        yield from [group] if len(group) > _REPEATED else ([each] for each in group)


def _show(report: Report) -> None:
    for finding, *alike in _grouped(report.sorted()):
        since = f", since {date(finding.since)}" if finding.since is not None else ""
        print(f"{finding.severity.upper()}  {finding.where}{since}  [{finding.code}]")
        print(f"  {one_line(finding.what)}")
        print(f"  action: {one_line(finding.todo)}")
        if alike:
            gids = ", ".join(each.about[0] for each in alike)
            print(f"  the same applies to {len(alike)} more transactions: {gids}")
    for unseen in report.unseen:
        print(f"NOT SEEN  {unseen.where}: {one_line(unseen.why)}")
    if report.in_flight:
        more = "+" if report.more_in_flight else ""
        print(f"in flight: {len(report.in_flight)}{more}")
        for flight in sorted(report.in_flight, key=lambda each: -each.age_s)[:_SHOWN]:
            why = one_line("; ".join(flight.why))
            print(f"  {flight.gid}  {flight.state}, started {lasting(flight.age_s)} ago: {why}")
        if len(report.in_flight) > _SHOWN:
            print(f"  and {len(report.in_flight) - _SHOWN} newer ones (--json shows all)")
    needs_advice = report.status is not Status.WELL  # a healthy cluster has transactions in flight, too
    if needs_advice and report.restart is not None and report.restart.why != cluster.NOTHING_IN_FLIGHT:
        heading = "next step" if report.restart.helps else "restarting the running nodes will not help"
        print(f"{heading}: {report.restart.why}")
    for note in report.notes:
        print(f"note: {one_line(note)}")
    print(f"inspected: {', '.join(report.seen) or 'nothing'}")
    print(f"result: {_RESULTS[report.status]} (exit status {int(report.status)})")
