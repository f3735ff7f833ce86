"""Runs a command during development, and restarts it whenever Python files change.

The supervisor never imports the application, so it survives a syntax error and waits for the next change. Each run has
a process group of its own. The group also holds a small shell process, which ends the group if the supervisor dies,
even by SIGKILL.
"""

import asyncio
import glob
import importlib.util
import logging
import os
import signal
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

from outlast.coordinator.telemetry.printing import say

from .process import ProcessTrouble

STOP_WITHIN_S: Final = 10.0
"""How long the command may take to exit after SIGTERM, before it is killed."""

_GUARDED: Final = """
(
    trap '' HUP INT TERM
    read -r nothing < "/dev/fd/$0"
    kill -TERM $$
    tenths=0
    while [ $((tenths += 1)) -le 50 ] && kill -0 $$; do sleep 0.1; done
    kill -KILL 0
) > /dev/null 2>&1 &
exec "$@"
"""
"""Becomes the command in its arguments. $0 is a pipe, which reaches its end when the supervisor has died."""

_FILES_SHOWN: Final = 3


async def run_reloading(command: Sequence[str], directories: Sequence[Path], *, files: Sequence[Path] = ()) -> int:
    """Keeps `command` running until SIGTERM or SIGINT, and returns the exit status. Raises `ProcessTrouble`.

    The command restarts when a Python file below `directories`, or one of `files`, changes. If it exits by itself, it
    starts again after the next change.
    """
    loop, stop = asyncio.get_running_loop(), asyncio.Event()
    changes = _changes([each.resolve() for each in directories], {each.resolve() for each in files}, stop)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    change = asyncio.ensure_future(anext(changes, None))
    try:
        await asyncio.sleep(0)  # the watch begins before the command reads any file
        while not (change.done() and change.result() is None):
            async with _running(command) as process:
                await _wait(process, change)
            if (changed := change.result()) is None:
                break
            _remove_bytecode(changed)
            names = ", ".join(sorted(map(os.path.relpath, changed))[:_FILES_SHOWN])
            say(f"restarting, because {names}{' and more' * (len(changed) > _FILES_SHOWN)} changed", on_stderr=True)
            change = asyncio.ensure_future(anext(changes, None))
    finally:
        stop.set()
        await asyncio.wait([change])
        await changes.aclose()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(number)
    return 0


async def _changes(directories: list[Path], files: set[Path], stop: asyncio.Event) -> AsyncGenerator[set[str]]:
    """Yields the paths of each burst of changes, until `stop` is set."""
    try:
        import watchfiles
    except ImportError as error:
        raise ProcessTrouble("reloading needs the watchfiles package: install outlast[reload]") from error

    logging.getLogger("watchfiles").setLevel(logging.WARNING)
    is_source = watchfiles.PythonFilter()
    is_visible = watchfiles.DefaultFilter()

    def matters(kind: watchfiles.Change, path: str) -> bool:
        if kind is watchfiles.Change.added and is_visible(kind, path) and os.path.isdir(path):
            return bool(glob.glob("*.py", root_dir=path))  # moving a package causes no events for its files
        return is_source(kind, path) or Path(path) in files

    outside = [each for each in files if each.exists() and not any(map(each.is_relative_to, directories))]
    try:
        async for changed in watchfiles.awatch(
            *directories,
            *outside,
            watch_filter=matters,
            stop_event=stop,
            ignore_permission_denied=True,
        ):
            yield {path for _, path in changed}
    except OSError as error:
        raise ProcessTrouble(
            f"cannot watch {', '.join(map(str, directories))} for changes: {error}; if there are too many files, start "
            "in your project's directory, or set WATCHFILES_FORCE_POLLING=true"
        ) from error


@asynccontextmanager
async def _running(command: Sequence[str]) -> AsyncIterator[asyncio.subprocess.Process]:
    """Starts the command. Afterwards, stops it and kills whatever is left of its process group."""
    guard_end, own_end = os.pipe()
    try:
        process = await asyncio.create_subprocess_exec(
            "/bin/sh", "-c", _GUARDED, str(guard_end), *command, pass_fds=[guard_end], start_new_session=True
        )
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):  # it has exited by itself
                process.terminate()
            try:
                await asyncio.wait_for(process.wait(), STOP_WITHIN_S)
            except TimeoutError:
                say(f"the process did not exit within {STOP_WITHIN_S:.0f} s; killing it", on_stderr=True)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()
    finally:
        os.close(guard_end)
        os.close(own_end)


async def _wait(process: asyncio.subprocess.Process, change: asyncio.Future[set[str] | None]) -> None:
    """Waits for `change`, and reports it if the process exits first."""
    exited = asyncio.ensure_future(process.wait())
    try:
        both: list[asyncio.Future[Any]] = [exited, change]
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
    finally:
        exited.cancel()
    if not change.done():
        say(f"the process has exited with status {process.returncode}; waiting for a change", on_stderr=True)
        await asyncio.wait([change])


def _remove_bytecode(paths: set[str]) -> None:
    """Python would reuse the bytecode after an edit in the same second that keeps the file's size."""
    for path in paths:
        if path.endswith(".py"):
            with suppress(OSError):  # there is none, or the directory is read-only and Python has written none
                os.unlink(importlib.util.cache_from_source(path))
