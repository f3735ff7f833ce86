"""`outlast participant check`: tests a participant in any language against the rules of the participant API."""

import argparse
import asyncio
import signal
import sys
from functools import partial
from typing import TYPE_CHECKING, Final

from outlast.coordinator.reading.addresses import Misspelt, base_url
from outlast.coordinator.reading.json_text import Malformed, json_value
from outlast.participants.cli.argument_types import a_path, a_port, a_text

from .nodes import Usage, read_token
from .options import add_json, an_amount, show_examples
from .terminal import FAILED, INTERRUPTED, OK, UNKNOWN, USAGE, Plain, complain, one_line, print_json

if TYPE_CHECKING:
    from ..conformance.report import Report
    from ..conformance.target import Target

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_BAR_WIDTH: Final = 20


def check_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast participant check`."""
    command.set_defaults(run=check)
    show_examples(
        command,
        """outlast participant check http://127.0.0.1:7201 --payload '{"op": "take", "quantity": 1}' \\\n"""
        """      --refused '{"op": "take", "quantity": 2000000000}' --as-node 7001 \\\n"""
        """      --look "psql test -Atc 'SELECT available FROM stock'" --restart ./kill-and-start.sh""",
    )
    command.add_argument("url", metavar="URL", help="the participant, running on test data; no cluster is needed")
    command.add_argument(
        "--payload",
        default="null",
        metavar="JSON",
        help="a payload that the participant always accepts. The check sends it about 300 times, and replaces {n} "
        "with a unique number for each branch",
    )
    command.add_argument("--refused", metavar="JSON", help="a payload that the participant refuses")
    command.add_argument(
        "--look", type=a_text, metavar="COMMAND", help="a shell command that prints one number that the work changes"
    )
    command.add_argument(
        "--restart",
        type=a_text,
        metavar="COMMAND",
        help="a shell command that kills the participant with SIGKILL, starts it in the background, and returns",
    )
    command.add_argument(
        "--as-node",
        type=a_port,
        metavar="PORT",
        help="answer outcome queries on this loopback port, which the participant uses to reach its node",
    )
    for option, text in (
        ("--participant-token-file", "a file with the bearer token that the participant requires"),
        ("--token-file", "with --as-node: a file with the bearer token that the participant must send to nodes"),
        ("--ca", "the CA that issued the participant's certificate, for https"),
    ):
        command.add_argument(option, type=a_path, metavar="FILE", help=text)
    command.add_argument(
        "--timeout",
        type=an_amount,
        default=30.0,
        metavar="SECONDS",
        help="how long to wait for a valid response, an outcome query or a command (default: %(default)g)",
    )
    command.add_argument(
        "--keep-going",
        action="store_true",
        help="continue even if the participant mixes up clusters; it will then reject your real cluster",
    )
    command.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    add_json(command)


def check(arguments: argparse.Namespace) -> int:
    """Check one participant. The exit status is 0 if no rule is broken, 1 if one is, and 3 if the check cannot run."""
    try:
        target = _target(arguments)
        if not _confirmed(target.url, yes=arguments.yes):
            return complain("cancelled; nothing was sent", USAGE)
    except Usage as error:
        return complain(error, USAGE)
    report = asyncio.run(_run(target))
    if arguments.json:
        print_json(report.as_json())
    else:
        for line in report.lines():
            Plain(sys.stdout).write(one_line(line) + "\n")  # the lines quote the participant
    return _conclude(report)


def _target(arguments: argparse.Namespace) -> "Target":
    from ..conformance.target import Target, number_from, output_of

    try:
        url = base_url(arguments.url)
    except Misspelt as error:
        raise Usage(f"{arguments.url} is not a participant's URL, such as http://127.0.0.1:7201: {error}") from error
    for option, text in (("--payload", arguments.payload), ("--refused", arguments.refused or "null")):
        try:
            json_value(text.replace("{n}", "1").encode())
        except (Malformed, UnicodeError) as error:
            raise Usage(f"{option} is not valid JSON: {error}") from error
    if arguments.as_node == 0:
        raise Usage("--as-node needs the port that the participant uses to reach its node, not 0")
    if arguments.token_file is not None and arguments.as_node is None:
        raise Usage("--token-file needs --as-node; for the token of the participant, use --participant-token-file")
    timeout_s = arguments.timeout
    return Target(
        url=url,
        payload=arguments.payload,
        refused=arguments.refused or None,
        look=arguments.look and partial(number_from, arguments.look, timeout_s),
        restart=arguments.restart and partial(output_of, "--restart", arguments.restart, timeout_s),
        token=read_token(arguments.participant_token_file),
        node_token=read_token(arguments.token_file),
        node_port=arguments.as_node,
        ca=arguments.ca,
        keep_going=arguments.keep_going,
        timeout_s=timeout_s,
        ask_within_s=timeout_s,
    )


def _confirmed(url: str, *, yes: bool) -> bool:
    print(
        f"The check does real work at {url}: it runs the payload about 300 times, and commits some of\n"
        "those runs permanently. Use a participant with test data, never one in production.",
        file=sys.stderr,
    )
    if yes:
        return True
    if sys.stdin is None or not sys.stdin.isatty():
        raise Usage("there is no terminal to ask for confirmation; pass --yes to run the check")
    print("Continue? [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


class _Progress:
    """Shows a progress bar on a terminal, and otherwise one line for each stage."""

    def __init__(self) -> None:
        self._is_live = sys.stderr.isatty()
        self._stage = ""

    def show(self, number: int, total: int, stage: str) -> None:
        """Show that a case begins."""
        if self._is_live:
            bar = "#" * (_BAR_WIDTH * number // total)
            print(f"\r\x1b[K[{bar:<{_BAR_WIDTH}}] {number}/{total} {stage}", end="", file=sys.stderr, flush=True)
        elif stage != self._stage:
            print(f"[{number}/{total}] {stage}", file=sys.stderr, flush=True)
        self._stage = stage

    def clear(self) -> None:
        """Remove the bar."""
        print("\r\x1b[K" if self._is_live else "", file=sys.stderr, flush=True)


async def _run(target: "Target") -> "Report":
    from ..conformance.run import check

    stop, progress = asyncio.Event(), _Progress()

    def interrupt() -> None:
        stop.set()
        progress.clear()
        print("rolling back the check's unfinished work before exiting", file=sys.stderr, flush=True)

    for number in _SIGNALS:
        asyncio.get_running_loop().add_signal_handler(number, interrupt)
    try:
        return await check(target, stop=stop, progress=progress.show)
    finally:
        progress.clear()


def _conclude(report: "Report") -> int:
    if report.left_prepared:
        complain(
            f"{', '.join(report.left_prepared)} may still be prepared and hold locks: once the participant works, run "
            "the check again, which first aborts the branches of earlier checks",
            FAILED,
        )
    if report.error is not None:
        complain(repr(report.error)[1:-1] if not report.error.isprintable() else report.error, UNKNOWN)
    if report.interrupted:
        return complain("interrupted", INTERRUPTED)
    if report.findings:
        return FAILED
    return UNKNOWN if report.error is not None or report.left_prepared else OK
