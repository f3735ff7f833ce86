"""`outlast demo`: runs the demo, and reports in its exit status whether all checks passed."""

import argparse
import asyncio
import shutil
import sys
import tempfile
from pathlib import Path

from ..lab.demo.databases import PARTICIPANTS, Databases
from ..lab.demo.shoppers import PROTOCOLS
from ..lab.demo.show import PARTS, Options, run
from ..lab.demo.starved import TOO_OFTEN, Starved
from ..lab.demo.view import LiveView, PlainView, View
from ..lab.servers.server import server_folder
from ..local.process import ProcessTrouble, TooLate
from .local import interruptible
from .options import add_json, an_amount, show_examples
from .terminal import FAILED, OK, UNKNOWN, complain, print_json


def demo_arguments(command: argparse.ArgumentParser) -> None:
    """Adds the arguments of `outlast demo`."""
    command.set_defaults(run=demo)
    show_examples(
        command,
        "outlast demo",
        "outlast demo --protocol saga",
        "outlast demo --protocol events",
        "outlast demo --participants mixed",
        "outlast demo --seconds 10 --no-contrast --json",
    )
    command.add_argument(
        "--protocol",
        choices=PROTOCOLS,
        default="2pc",
        help="the checkouts' protocol: two-phase commit, TCC (reservations), sagas or events (default: %(default)s)",
    )
    command.add_argument(
        "--seconds", type=an_amount, default=14.0, help="how long to run checkouts (default: %(default)g)"
    )
    command.add_argument(
        "--rate", type=an_amount, default=30.0, metavar="N", help="checkouts per second (default: %(default)g)"
    )
    command.add_argument(
        "--participants",
        choices=tuple(PARTICIPANTS),
        default="sqlite",
        help="the shop's databases: SQLite files, a temporary database server, or one of each",
    )
    command.add_argument(
        "--no-contrast", action="store_true", help="skip the second run, which is shown for comparison"
    )
    command.add_argument(
        "--keep", action="store_true", help="keep the directory with data and logs, and print its path"
    )
    add_json(command)


def demo(arguments: argparse.Namespace) -> int:
    """Run the demo."""
    return interruptible(lambda: _demo(arguments))


async def _demo(arguments: argparse.Namespace) -> int:
    options = Options(
        protocol=arguments.protocol,
        # Kill these services too, to show that events survive crashes of their publishers and subscribers.
        services=("payments", "orders") if arguments.protocol == "events" else (),
        seconds=arguments.seconds,
        per_s=arguments.rate,
        contrast=not arguments.no_contrast,
    )
    if not PARTICIPANTS[arguments.participants]:
        folder = Path(tempfile.mkdtemp(prefix="outlast-demo-"))
    else:
        # Database servers started by root run as another user, who must be able to reach their directories. Everything
        # else here stays private.
        folder = server_folder("outlast-demo-")
        folder.chmod(0o711)
        for part in PARTS:
            (folder / part).mkdir(mode=0o700)
    keep, starved = False, Starved()
    try:
        databases = Databases(folder, arguments.participants)
        # From here on, keep the logs after any error. An interruption is not an error.
        keep = True
        failures, is_only_late = await _play(arguments, folder, databases, options)
        keep = bool(failures) or arguments.keep
    except asyncio.CancelledError:
        keep = arguments.keep
        raise
    finally:
        if keep:
            print(f"data and logs are in {folder}", file=sys.stderr)
        else:
            shutil.rmtree(folder)
    if not failures:
        return OK
    if is_only_late and starved.ratio > TOO_OFTEN:
        why = f"the demo waited for a CPU {starved.ratio:.0f} times as long as it ran"
        late = f"Try again when the machine is less busy. Missed deadlines: {'; '.join(failures)}"
        return complain(f"this machine is too busy for a conclusive result: {why}. {late}", UNKNOWN)
    return complain(f"the demo failed: {'; '.join(failures)}", FAILED)


async def _play(
    arguments: argparse.Namespace, folder: Path, databases: Databases, options: Options
) -> tuple[list[str], bool]:
    """Run the demo. Returns its failures, and whether all of them are merely missed deadlines."""
    try:
        with _view(arguments) as view:
            verdict, contrast = await run(folder, databases, options, view)
    except ProcessTrouble as error:
        return [str(error)], isinstance(error, TooLate)
    view.verdict(verdict, contrast)
    failures = [*verdict.failures(), *(contrast.failures() if contrast is not None else ())]
    if arguments.json:
        other = None if contrast is None else contrast.to_plain()
        by_2pc = arguments.protocol == "2pc"
        parts = {"alone": other if by_2pc else None, "two_phase": None if by_2pc else other}
        print_json({"ok": not failures, "replicated": verdict.to_plain(), **parts})
    return failures, verdict.is_only_late and (contrast is None or contrast.is_only_late)


def _view(arguments: argparse.Namespace) -> View:
    # With --json, stdout is reserved for the verdict.
    if arguments.json:
        return PlainView(sys.stderr)
    return LiveView() if sys.stdout.isatty() else PlainView(sys.stdout)
