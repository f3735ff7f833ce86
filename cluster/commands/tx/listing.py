"""`outlast tx list`: fetches transactions page by page. `outlast tx abort --all` uses the same filters."""

import argparse
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from difflib import get_close_matches
from math import inf
from typing import Any, Final
from urllib.parse import quote, urlencode

from outlast.coordinator.client.attempts import MAX_SEARCHED_ATTEMPTS, first_try, key_of_try
from outlast.coordinator.client.client import MAX_KEY
from outlast.coordinator.config import ConfigError
from outlast.coordinator.protocol.transaction import State
from outlast.coordinator.reading.names import alike
from outlast.participants.cli.argument_types import a_text

from ...http_client import ApiResponse, Caller, Unreachable
from ...response_checks import PARTICIPANTS, NotANode, Refusal, checked, page
from ..nodes import Usage, with_nodes
from ..options import a_count, show_examples
from ..terminal import OK, complain, print_json, table
from ..times import a_date
from .output import PATIENCE_S, a_gid, in_a_line, path_to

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


async def attempts_with_key(caller: Caller, key: str) -> list[dict[str, Any]]:
    """The transaction that has exactly this idempotency key, if any, followed by its later attempts.

    `submit(..., tries=N)` makes a new attempt after each retryable abort. The attempts' keys can expire in any order,
    so the search continues past missing keys, as far as the client's own search does.
    """
    attempts: list[dict[str, Any]] = []
    original, number = first_try(key, inf)  # the user may have copied the key of a later attempt
    while len(next_key := key_of_try(original, number)) <= MAX_KEY:
        if (txn := await _find_key(caller, next_key)) is not None:
            attempts.append(txn)
            if not txn.get("retryable"):
                break
        elif number >= MAX_SEARCHED_ATTEMPTS:
            break
        number += 1
    return attempts


async def gid_for_key(caller: Caller, key: str, not_found: ApiResponse) -> str:
    """The gid of the latest attempt with this key. Raises `Refusal` or `Unreachable`.

    not_found: the 404 response to using `key` as a gid. A key such as order-17-2 looks like a gid, so the form does not
        tell them apart.
    """
    try:
        attempts = await attempts_with_key(caller, key)
    except Refusal as refusal:
        if refusal.args[0].code == "forgotten":
            raise  # the text is a known key
        raise Refusal(not_found, f"; the search by key failed too: {refusal.args[0].trouble}") from refusal
    if not attempts:
        raise Refusal(not_found, ". No transaction has this idempotency key. To search, use `outlast tx list --text`")
    mention_latest_attempt(key, attempts)
    return str(attempts[-1]["gid"])


async def post_to_step(caller: Caller, saga: str, step: str, action: str, body: Mapping[str, Any]) -> ApiResponse:
    """Send a request about one step. saga: a gid or an idempotency key. Raises `Refusal` or `Unreachable`."""

    async def post(gid: str) -> ApiResponse:
        path = path_to(gid, f"/branches/{quote(step, safe='')}/{action}")
        return await caller.anywhere("POST", path, body=body, within_s=PATIENCE_S)

    answer = await post(saga)
    # A 404 can also mean that the saga has no such step. Its gid may then be the key of another saga.
    if answer.status == 404 and (await caller.anywhere("GET", path_to(saga), within_s=PATIENCE_S)).status == 404:
        return await post(await gid_for_key(caller, saga, answer))
    return answer


def mention_latest_attempt(key: str, attempts: Sequence[Mapping[str, Any]]) -> None:
    """Say on stderr if the latest attempt has a different key than the user gave."""
    asked, asked_number = first_try(key.strip(), inf)
    found, found_number = first_try(attempts[-1].get("key") or "", inf)  # a batch has a key of its own
    if len(attempts) > 1 or (found == asked and found_number != asked_number):
        print(
            f"outlast: the client has retried the transaction with the key {key}. The latest attempt is "
            f"{attempts[-1]['gid']}",
            file=sys.stderr,
        )


async def _find_key(caller: Caller, key: str) -> dict[str, Any] | None:
    if key.isascii() and key.isprintable():
        async for rows, _after in pages(caller, {"key": key.strip() or key, "results": "false"}):  # as in a header
            for txn in rows:
                return txn
    return None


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
    except (Refusal, Unreachable):
        complain("warning: could not check whether all participants are up, so the list may be incomplete", OK)
        return
    down = [row["name"] for row in rows if not row["reachable"] and row["owed"] and only in (None, row["name"])]
    if down:
        complain(f"warning: the list may be incomplete, because these participants are down: {', '.join(down)}", OK)
