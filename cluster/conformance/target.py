"""The participant to check, and the user's commands that observe and restart it."""

import asyncio
import os
import signal
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from pathlib import Path
from typing import Final

from .rules import CannotCheck

_QUOTED_CHARACTERS: Final = 300


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """What to check, and how.

    payload, refused: JSON text of work that succeeds, and of work that is refused. `{n}` becomes a unique number.
    look: returns a number that the work changes.
    restart: kills the participant and starts it again.
    token, node_token: the tokens that the participant requires, and that it must send to nodes.
    node_port: the loopback port on which the participant expects a node.
    keep_going: continue even if the participant mixes up clusters.
    timeout_s: how long a message is retried, and how long `look` and `restart` may take.
    ask_within_s: how long the participant may take to ask for an outcome, or to apply it.
    deadline_s, doubt_s: the deadline of the in-doubt branch, and how long it is left prepared beyond that deadline.
    conflict_s: how long a branch stays prepared, at most, so that other work can time out on its locks.
    gaps_s: two overlapping messages are sent once with each of these gaps. A negative gap swaps them.
    """

    url: str
    payload: str = "null"
    refused: str | None = None
    look: Callable[[], Awaitable[Decimal]] | None = None
    restart: Callable[[], Awaitable[object]] | None = None
    token: str | None = None
    node_token: str | None = None
    node_port: int | None = None
    ca: Path | None = None
    keep_going: bool = False
    timeout_s: float = 30.0
    ask_within_s: float = 30.0
    deadline_s: float = 1.0
    doubt_s: float = 3.0
    conflict_s: float = 4.0
    gaps_s: tuple[float, ...] = (0, 0, 0, -0.0005, 0.0005, 0.001, 0.002, 0.004, 0.008)


async def output_of(option: str, command: str, within_s: float) -> str:
    """Run the shell command that was given with `option`, and return its output. Raises `CannotCheck`."""
    # Files rather than pipes, which a restarted participant would inherit and keep open. The command has its own
    # session, so that Ctrl-C does not reach the participant that must still roll back the check's branches.
    with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        process = await asyncio.create_subprocess_shell(
            command, stdin=asyncio.subprocess.DEVNULL, stdout=out, stderr=err, start_new_session=True
        )
        try:
            status = await asyncio.wait_for(process.wait(), within_s)
        except TimeoutError:
            raise CannotCheck(
                f"{option} did not return within {within_s:g} s: start servers in the background, or raise --timeout"
            ) from None
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()
        stream = err if status else out
        stream.seek(0)
        text = stream.read(_QUOTED_CHARACTERS).decode(errors="replace").strip()
    if status:
        raise CannotCheck(f"{option} failed with exit status {status}: {text or 'it printed no error'}")
    return text


async def number_from(command: str, within_s: float) -> Decimal:
    """Run the command that was given with `--look`, and return the number that it prints. Raises `CannotCheck`."""
    text = await output_of("--look", command, within_s)
    with suppress(InvalidOperation):
        if (number := Decimal(text)).is_finite():
            return number
    raise CannotCheck(f"--look must print one number and nothing else, but printed {text!r}")
