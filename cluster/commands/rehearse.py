"""`outlast participant ... --rehearse FILE`: tests compensations with real payloads on a copy of real data."""

import argparse
import os
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable
from contextlib import aclosing, suppress
from typing import Final

import apsw

from outlast.coordinator.reading.files import Unusable, text_in
from outlast.coordinator.telemetry.printing import say
from outlast.participants.cli.arguments import read_dsn
from outlast.participants.cli.managers import load_operations
from outlast.participants.manager import Unavailable
from outlast.participants.operations import Refuse
from outlast.participants.prepared.database import Misconfigured
from outlast.participants.sandbox import Sandbox
from outlast.participants.settings import SettingsError

from ..local.trial import NotTried, WrongUndo, open_sandbox, rehearse_in
from .nodes import Usage
from .terminal import FAILED, OK, complain, one_line

_IF_INTENDED: Final = "If a difference is intended, name its column or table with --but-for."
_INVALID: Final = ("bad_payload:", "unknown_operation:", "bad_arguments:")
"""The refusals that mean that a line is not a call of one of the operations."""


async def rehearse_all(arguments: argparse.Namespace) -> int:
    """Rehearse the payloads in a file, and return the exit status. Raises `Usage`."""
    sys.path.insert(0, os.getcwd())
    try:
        lines = text_in(arguments.rehearse).split("\n")
        where = arguments.database or read_dsn(arguments.dsn, arguments.dsn_file)
        schema = "" if arguments.init_sql is None else text_in(arguments.init_sql)
        sandbox = open_sandbox(where, load_operations(arguments.operations), schema, arguments.leave_alone)
        async with aclosing(sandbox):
            return await _rehearse(sandbox, lines, arguments.but_for)
    except UnicodeDecodeError as error:
        raise Usage(f"{arguments.rehearse} or the --init-sql file is not valid UTF-8: {error}") from error
    except (SettingsError, Unusable) as error:
        raise Usage(str(error)) from error
    except (Unavailable, Misconfigured, apsw.Error, ModuleNotFoundError) as error:
        return complain(error, FAILED)


async def _rehearse(sandbox: Sandbox, lines: Iterable[str], but_for: Collection[str]) -> int:
    """Print each operation's first faulty compensation and a tally of all payloads. Returns the exit status."""
    found: defaultdict[tuple[str, str], list[int]] = defaultdict(list)
    before: dict[str, bytes] = {}
    wrong: set[str] = set()
    attempted: set[str] = set()
    invalid: list[int] = []
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        payload, name = line.encode(), "(skipped)"
        try:
            undo, name = sandbox.operations.taken_back_by(payload)
            if sandbox.operations.undoes_refused(payload, undo):
                raise Refuse("undo_refused: it may call other services, so it was not run")
            attempted.add(name)
            outcome = "compensated correctly, but not tested with a concurrent transaction"
            warnings: list[str] = []
            # Interleaving the same payload detects a compensation that writes back old values. Interleaving a different
            # payload detects one that reverts other transactions' changes.
            for other in dict.fromkeys((payload, before.get(name, payload))):
                with suppress(NotTried):  # some payloads only work once
                    changed = await rehearse_in(sandbox, payload, [other], but_for, but_for, warn=warnings.append)
                    outcome = "compensated correctly" if changed else "not tested, because the operation changed no row"
            before[name] = payload
            if warnings:
                outcome = "left changes in another database"
                if (name, outcome) not in found:
                    say(f"line {number}: {warnings[0]}\n{_IF_INTENDED}")
        except Refuse as refusal:
            outcome = f"refused ({one_line(str(refusal))})"
            if refusal.reason.startswith(_INVALID):
                invalid.append(number)
        except Unavailable, Misconfigured:
            raise
        except (Exception, SystemExit) as error:  # noqa: BLE001  # report any failure, and go on to the next payload
            # An exception may come from the operation itself, before any compensation has run.
            outcome = (
                "compensated incorrectly" if isinstance(error, WrongUndo) else "failed with an unhandled exception"
            )
            if name not in wrong:
                say(f"line {number}: {_explained(error)}")
            wrong.add(name)
        found[name, outcome].append(number)
    for (name, outcome), numbers in sorted(found.items()):
        payloads, where = ("payload", "on") if len(numbers) == 1 else ("payloads", "starting on")
        say(f"{name}: {len(numbers)} {payloads} {outcome}, {where} line {numbers[0]}")
    if not (before or wrong):
        return complain("no compensation was tested", FAILED)
    if invalid:
        count = "1 line was" if len(invalid) == 1 else f"{len(invalid)} lines were"
        why = "each line must be one JSON object with the name and arguments of an operation in --operations"
        return complain(f"{count} not rehearsed, starting with line {invalid[0]}: {why}", FAILED)
    if untested := sorted(attempted - before.keys() - wrong):
        return complain(f"every payload of {', '.join(untested)} was refused, so its compensation never ran", FAILED)
    return FAILED if wrong else OK


def _explained(error: BaseException) -> str:
    if not isinstance(error, WrongUndo):
        return repr(error)
    if error.data_differs:
        return f"{error}\n{_IF_INTENDED}"
    return str(error)
