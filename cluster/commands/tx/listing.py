"""`outlast tx list`: fetches transactions page by page. `outlast tx abort --all` uses the same filters."""

import argparse
from collections.abc import AsyncIterator, Mapping
from difflib import get_close_matches
from typing import Any, Final
from urllib.parse import urlencode

from outlast.coordinator.config import ConfigError
from outlast.coordinator.protocol.transaction import State
from outlast.coordinator.reading.names import alike
from outlast.participants.cli.argument_types import a_text

from ...http_client import Caller, Unreachable
from ...response_checks import PARTICIPANTS, NotANode, Refusal, checked, page
from ..nodes import Usage, with_nodes
from ..options import a_count, show_examples
from ..terminal import OK, complain, print_json, table
from ..times import a_date
from .output import PATIENCE_S, a_gid, in_a_line

_PAGE_MAX: Final = 1000
"""The largest page that nodes return."""

_FILTERS: Final = ("text", "participant", "protocol", "since", "until")


def add_filters(command: argparse.ArgumentParser) -> None:
    """Adds the options that filter transactions."""
    command.add_argument(
        "--text", type=a_text, help="only transactions with this text in a key, name, payload, reason or result"
    )
    command.add_argument("--participant", type=a_text, metavar="NAME", help="only transactions with this participant")
    command.add_argument("--protocol", choices=("2pc", "saga"), help="only transactions with this protocol")
    command.add_argument(
        "--since",
        type=a_date,
        metavar="TIME",
        help="only transactions that ended (or, if open, started) since TIME: 24h, 14:00, yesterday or 2026-01-31",
    )
    command.add_argument("--until", type=a_date, metavar="TIME", help="like --since, but before TIME")


def filters_of(arguments: argparse.Namespace) -> dict[str, str]:
    """The filters as query parameters. Raises `ConfigError` if `--until` is before `--since`."""
    filters = {name: given for name in _FILTERS if (given := getattr(arguments, name, None)) is not None}
    if filters.get("until", "~") < filters.get("since", ""):  # before 20:40, "20:40" means yesterday
        raise ConfigError(f"--until means {filters['until']}, which is before --since: add a date, or omit --until")
    return filters


async def require_registered(caller: Caller, name: str) -> None:
    """Raise `Usage` unless a participant is registered as `name`. Call this when a filter has matched nothing."""
    answer = await caller.anywhere("GET", "/v1/participants", within_s=PATIENCE_S)
    names = [row["name"] for row in checked(answer, PARTICIPANTS, "a list of participants")["participants"]]
    if name not in names:
        similar = alike(name, names) or next(iter(get_close_matches(name, names)), None)
        hint = f"did you mean {similar}?" if similar else "see `outlast participants list`"
        raise Usage(f"--participant {name} matches nothing, and no participant is registered with that name; {hint}")


async def require_subscribed(caller: Caller, topic: str) -> None:
    """Raise `Usage` unless a participant subscribes to `topic`. Call this when a filter has matched nothing."""
    answer = await caller.anywhere("GET", "/v1/participants", within_s=PATIENCE_S)
    rows = checked(answer, PARTICIPANTS, "a list of participants")["participants"]
    topics = [each for row in rows for each in row.get("topics", ())]
    if topic not in topics:
        hint = "".join(f"; did you mean {similar}?" for similar in get_close_matches(topic, topics, n=1))
        raise Usage(f"--topic {topic} matches nothing, and no participant subscribes to that topic{hint}")


async def pages(
    caller: Caller, query: Mapping[str, object], *, after: str | None = None, limit: int | None = None
) -> AsyncIterator[tuple[list[dict[str, Any]], str | None]]:
    """Yield pages of transactions, newest first, each with the next cursor. Raises `Refusal` or `Unreachable`.

    A page may be short or empty even though more follow: a node scans a limited number of transactions per request, and
    a few large ones can fill a page.
    """
    found = 0
    while True:
        size = None if limit is None else min(limit - found, _PAGE_MAX)
        asked = {name: value for name, value in {**query, "after": after, "limit": size}.items() if value is not None}
        answer = await caller.anywhere("GET", f"/v1/transactions?{urlencode(asked)}", within_s=PATIENCE_S)
        if answer.status == 422 and "results" in asked and answer.body.get("code") == "unknown_field":
            query = {**query, "results": None}  # older versions always include results; never drop a filter
            continue
        rows, following = page(answer)
        found += len(rows)
        yield rows, following
        if following is None or (limit is not None and found >= limit):
            return
        if following == after:
            raise NotANode(f"the server is not an Outlast node: its list does not advance past {after}")
        after = following


def listing_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast tx list`."""
    command.set_defaults(run=with_nodes, work=listing, only_shows=True)
    show_examples(
        command,
        "outlast tx list --state aborted --since 24h       what was aborted, and why",
        "outlast tx list --state stuck                     sagas that need an operator",
        "outlast tx list --text order-1700",
    )
    command.add_argument(
        "--state",
        choices=[*map(str, State), "undecided", "stuck", "started"],
        help="only transactions in this state; undecided: active or preparing; stuck: sagas with a step that "
        "keeps failing and needs an operator; started: sagas with a step that someone has to complete",
    )
    add_filters(command)
    command.add_argument(
        "--heuristic",
        action="store_true",
        help="only transactions with a heuristic outcome: a participant did not follow the decision, an operator "
        "resolved a branch manually, or a restore left the outcome in doubt",
    )
    command.add_argument(
        "--limit", type=a_count, default=20, help="the maximum number of transactions to list (default: %(default)s)"
    )
    command.add_argument("--after", type=a_gid, metavar="GID", help="continue the list after this transaction")


async def listing(arguments: argparse.Namespace, caller: Caller) -> int:
    """List transactions, newest first."""
    query = {"state": arguments.state, **filters_of(arguments)}
    query |= {"heuristic": "true" if arguments.heuristic else None, "results": None if arguments.json else "false"}
    found: list[dict[str, Any]] = []
    following, count = None, 0
    async for rows, following in pages(caller, query, after=arguments.after, limit=arguments.limit):  # noqa: B007  # below
        count += len(rows)
        if arguments.json:
            found += rows
        elif rows:
            print(*table([in_a_line(txn) for txn in rows]), sep="\n", flush=True)
    if not count and arguments.after is None and arguments.participant is not None:
        await require_registered(caller, arguments.participant)
    if arguments.json:
        print_json({"transactions": found, "next": following})
    elif following is not None:
        print(f"more: --after {following}")
    if arguments.state == "started":
        await _warn_of_unlisted_approvals(caller, arguments.participant)
    return OK


async def _warn_of_unlisted_approvals(caller: Caller, only: str | None) -> None:
    """A new leader learns which steps are waiting from their participants, so an empty list can mislead."""
    try:
        answer = await caller.anywhere("GET", "/v1/participants", within_s=PATIENCE_S)
        rows = checked(answer, PARTICIPANTS, "a list of participants")["participants"]
    except Refusal, Unreachable:
        complain("warning: could not check whether all participants are up, so the list may be incomplete", OK)
        return
    down = [row["name"] for row in rows if not row["reachable"] and row["owed"] and only in (None, row["name"])]
    if down:
        complain(f"warning: the list may be incomplete, because these participants are down: {', '.join(down)}", OK)
