"""The entry point of the `outlast` command: lists the subcommands and runs one of them.

Each subcommand has a module in `cluster/commands/`. Its function `NAME_arguments` declares the arguments and sets the
function to run, which returns the exit status (see `cluster/commands/terminal.py`) and may be a coroutine function. A
module is imported only when its subcommand is used, so a node does not load the demo, and `outlast --help` loads none.
"""

import argparse
import asyncio
import errno
import importlib
import sys
from collections.abc import Callable, Coroutine, Sequence
from contextlib import redirect_stderr, redirect_stdout
from difflib import get_close_matches
from importlib.metadata import version
from typing import Any, Final

from outlast.coordinator.config import ConfigError
from outlast.coordinator.serving.long_lived import freeze_imported_modules
from outlast.coordinator.telemetry.printing import BestEffortStream, leave_unread, open_missing

from .commands.options import Formatter, add_command, add_commands
from .commands.terminal import FAILED, INTERRUPTED, USAGE, Plain, complain
from .local.process import ProcessTrouble
from .startup import collect_garbage_less_often

COMMANDS: Final = {
    "init": ("init", "create a starter project: two services, a client, and a test that kills the leader"),
    "up": ("local", "start a local cluster and run it until Ctrl-C"),
    "status": ("local", "show the nodes and the leader; exit status 0 if there is a leader"),
    "kill": ("local", "send SIGKILL to one process of the local cluster"),
    "start": ("local", "restart a killed process with its data, and wait until it listens"),
    "down": ("local", "stop the local cluster and keep its data"),
    "node": ("serve", "run one node in the foreground"),
    "participant": ("serve", "serve one participant in the foreground"),
    "participants": ("participants", "list, register, move and remove participants"),
    "members": ("members", "add nodes to a running cluster, remove them, or rejoin a node that lost its disk"),
    "tx": ("tx", "submit, show, list and abort transactions, and resolve branches manually"),
    "flow": ("flow", "show all events with one key: their publishers, subscribers and delivery status"),
    "doctor": ("doctor", "diagnose a cluster, its participants and their databases, and suggest fixes"),
    "backup": ("backup", "back up a running cluster into one file"),
    "recover": ("recover", "rebuild a cluster from the remaining data after half or more of the disks are lost"),
    "restore": ("backup", "restore a backup into a new cluster of the same name, and reconcile with participants"),
    "certs": ("certs", "create a CA, certificates and configuration for a cluster"),
    "demo": ("demo", "watch checkouts survive kill -9 of the leader, twice; about 30 s"),
    "chaos": ("chaos", "run a temporary cluster under injected faults, and check its guarantees"),
    "help": ("manual", "print a page of the manual, or the help of a command"),
    "completion": ("completion", "print a completion script for bash, zsh or fish"),
    "compare": ("compare", "compare commit protocols: which block, which break atomicity, and what each costs"),
}
"""The module of each subcommand, and its summary in `outlast --help`."""

_GUESSES: Final = {
    "check": ("doctor", "participant check"),
    "health": ("doctor",),
    "stop": ("down",),
    "list": ("tx list", "participants list"),
    "show": ("tx show",),
    "submit": ("tx submit",),
    "version": ("--version",),
}
"""Commands that users know from other tools, and their closest equivalents."""

_OWN_TEXT: Final = ("demo", "chaos", "node", "participant")
"""Commands whose output is not escaped: they draw live tables or write a log, and never print untrusted text as is."""

_NODES: Final = ("up", "status", "kill", "start", "down", "node", "demo", "chaos", "recover")
"""Commands that start nodes or open their files. They need /proc, fdatasync and Linux-specific socket options."""

_NO_ROOM: Final = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit status. Invalid arguments make argparse raise `SystemExit`."""
    if argv is None:  # a program that calls this function keeps its own settings
        collect_garbage_less_often()
    words = sys.argv[1:] if argv is None else argv
    # No option before the subcommand takes a value, so the first other word is the subcommand.
    command = next((word for word in words if not word.startswith("-")), "")
    root = parser(command)
    if command not in COMMANDS and words and words[0] == command and (similar := _similar_commands(command)):
        root.error(f"invalid choice: {command!r}; did you mean {' or '.join(similar)}? See outlast --help")
    arguments, unknown = root.parse_known_args(words, argparse.Namespace(command_line=list(words)))
    if unknown:  # argparse would show the top-level usage, which does not list the subcommand's options
        arguments.usage_error(f"unrecognized arguments: {' '.join(unknown)}")
    if argv is None:
        freeze_imported_modules()
    if command in _NODES and sys.platform != "linux":
        system = {"darwin": "macOS", "win32": "Windows"}.get(sys.platform, sys.platform)
        return complain(
            f"nodes run on Linux, and this is {system}: use a container, a virtual machine or WSL 2", FAILED
        )
    open_missing()
    out: Any = sys.stdout
    err: Any = sys.stderr
    if command not in _OWN_TEXT:
        out, err = Plain(out), Plain(err)
    if getattr(arguments, "only_shows", False):
        with redirect_stdout(out), redirect_stderr(err):
            return _run(arguments)
    # The work matters more than the output: a full disk must not stop a cluster or interrupt a recovery.
    with redirect_stdout(BestEffortStream(out)) as out, redirect_stderr(BestEffortStream(err)) as err:
        status = _run(arguments)
        out.end()
        if out.trouble is not None:
            complain(f"some of the output was lost: {out.trouble}", status)
        err.end()
        return status


def _similar_commands(word: str) -> list[str]:
    """The commands that the user may have meant by the unknown command `word`."""
    return [f"`outlast {each}`" for each in _GUESSES.get(word) or get_close_matches(word, COMMANDS, n=1, cutoff=0.75)]


def _run(arguments: argparse.Namespace) -> int:
    run: Callable[[argparse.Namespace], int | Coroutine[Any, Any, int]] = arguments.run
    try:
        status = run(arguments)
        if not isinstance(status, int):
            status = asyncio.run(status)
        sys.stdout.flush()  # flush here, where a broken pipe is handled
        return status
    except ConfigError as error:
        return complain(error, USAGE)
    except ProcessTrouble as error:
        return complain(error, FAILED)
    except KeyboardInterrupt:
        return complain("interrupted", INTERRUPTED)
    except BrokenPipeError:
        leave_unread(sys.stdout.fileno())  # or Python reports the error again when it closes stdout
        return FAILED
    except OSError as error:
        if error.filename is None and error.errno not in _NO_ROOM:
            raise  # neither a file error nor a full disk: a bug, so keep the traceback
        where = "the output" if error.filename is None else error.filename
        return complain(f"{where} cannot be used: {error.strerror}", FAILED)


def parser(only: str | None = None) -> argparse.ArgumentParser:
    """Build the argument parser. With `only`, list all subcommands but declare only the arguments of that one."""
    root = argparse.ArgumentParser(
        prog="outlast",
        description="Distributed transactions that outlast the coordinator that started them.",
        epilog="To get started, run `outlast demo`, or run `outlast up --shop` and try the example that it prints.",
        formatter_class=Formatter,
    )
    root.set_defaults(usage_error=root.error)
    root.add_argument("--version", action="version", version=f"outlast {version('outlast')}")
    commands = add_commands(root, "COMMAND")
    for name, (module, summary) in COMMANDS.items():
        command = add_command(commands, name, summary)
        if only in (None, name):
            declare = getattr(importlib.import_module(f"outlast.cluster.commands.{module}"), f"{name}_arguments")
            declare(command)
    return root


if __name__ == "__main__":
    sys.exit(main())
