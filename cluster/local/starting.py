"""Waits for newly started processes for as long as they make progress.

On a busy machine, a process may need two minutes to start listening, while a hung process uses no CPU at all. The
criterion is therefore whether the process is working, not how long it takes.
"""

import asyncio
import os
import re
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from ..http_client import Caller, Unreachable
from .leaders import status
from .process import Process, ProcessTrouble, TooLate
from .sockets import listens

IDLE_S: Final = 15.0
"""A process that is idle for this long without listening is hung. A database may legitimately block it for 5 s."""

WORK_S: Final = 0.05
"""A process that uses less CPU time than this within `IDLE_S` is idle, since waiting alone can use as much."""

LONGEST_S: Final = 600.0
"""The longest wait for a process, even if it is working."""

TELL_S: Final = 10.0
"""After this long, the command prints what it is waiting for."""

ACCEPTED_S: Final = 10.0
"""How long to wait for the other nodes to accept an empty node. They may not be running."""

_LAST_WORD: Final = re.compile(r" CRITICAL (?:outlast\.)?coordinator: (.+)")
"""Matches a node's fatal log message. Older versions logged under the name `coordinator`."""

_LOOK_S: Final = 0.02


async def listening(started: Mapping[Process, str], *, ca: Path | None = None) -> None:
    """Wait until each process responds to HTTP at its URL.

    Raises `ProcessTrouble` immediately if one exits, after `IDLE_S` if one is idle, and after `LONGEST_S` in any case.
    """
    late = [_Start(process, url) for process, url in started.items()]
    telling = asyncio.get_running_loop().call_later(TELL_S, lambda: _tell([each.process.name for each in late]))
    try:
        async with Caller(ca=ca) as caller:
            while True:
                for each in list(late):
                    if await each.listens(caller):
                        late.remove(each)
                    else:
                        each.judge()
                if not late:
                    return
                await asyncio.sleep(_LOOK_S)
    finally:
        telling.cancel()


async def require_accepted(process: Process, url: str, caller: Caller, *, rejoin: bool) -> None:
    """Wait until the other nodes accept a node that was started empty, or until `ACCEPTED_S` has passed.

    Raises `ProcessTrouble` if the node exits, or if it is waiting for confirmation that its disk was lost.
    """
    deadline_s = time.monotonic() + ACCEPTED_S
    while time.monotonic() < deadline_s:
        require_alive(process)
        answer = await status(caller, url)
        role = None if answer is None else answer.get("role")
        if role == "joining" and rejoin:
            return
        if answer is not None and role == "joining" and answer.get("trouble"):
            raise ProcessTrouble(f"{process.name} is waiting: {answer['trouble']}")
        if answer is not None and role != "joining" and answer.get("ready"):
            return
        await asyncio.sleep(_LOOK_S)


async def joined(empty: Mapping[Process, str], caller: Caller) -> None:
    """Wait up to `ACCEPTED_S` until these nodes have joined or report why they cannot. Raises `ProcessTrouble`."""
    deadline_s = time.monotonic() + ACCEPTED_S
    for process, url in empty.items():
        while time.monotonic() < deadline_s:
            require_alive(process)
            answer = await status(caller, url)
            if answer is not None and (answer.get("role") != "joining" or answer.get("trouble")):
                break
            await asyncio.sleep(_LOOK_S)


def require_alive(process: Process) -> None:
    """Raise `ProcessTrouble`, with the node's last message, if the node has exited."""
    if not process.alive:
        said = _LAST_WORD.findall(process.log_tail(20))
        why = said[-1] if said else process.last_words()
        raise ProcessTrouble(f"{process.name} has exited: {why}")


class _Start:
    """Tracks a starting process, and the CPU time that it has used since the last check."""

    def __init__(self, process: Process, url: str) -> None:
        self.process = process
        self._url = url
        port = urlsplit(url).port
        assert port is not None, "local processes have ports of their own"
        self._port = port
        self._began_s = self._judged_s = time.monotonic()
        self._worked_s = process.processor_s

    async def listens(self, caller: Caller) -> bool:
        """Whether this process has started and responds, as opposed to another one that already had the port."""
        try:
            answer = await caller.once("GET", self._url, within_s=1.0)
        except Unreachable:
            return False
        if answer.retry_after_s is not None:
            return False  # a node responds while it is still reading its log, which it may then reject
        return answer.status < 500 and listens(self.process.pid, self._port)

    def judge(self) -> None:
        """Raise `ProcessTrouble` if the process has exited, is hung, or has run out of time."""
        process, log, now_s = self.process, self.process.program.log, time.monotonic()
        if not process.alive:
            said = process.last_words()
            raise ProcessTrouble(f"{process.name} exited during startup: {said} (see {log})")
        if now_s - self._began_s > LONGEST_S:
            raise TooLate(f"{process.name} is busy, but is still not listening after {LONGEST_S:g} s; its log is {log}")
        if now_s - self._judged_s > IDLE_S:
            worked_s = process.processor_s
            if worked_s - self._worked_s < WORK_S and not process.held_up:
                raise ProcessTrouble(
                    f"{process.name} is not listening, and has been idle for {IDLE_S:g} s; its log is {log}"
                )
            self._judged_s, self._worked_s = now_s, worked_s


def _tell(names: list[str]) -> None:
    if not names:
        return  # the last one has just begun to listen
    load, processors = os.getloadavg()[0], os.cpu_count() or 1
    busy = f"this machine is busy (load {load:.0f}): " if load > processors else ""
    who = " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)
    print(f"{busy}{who} {'is' if len(names) == 1 else 'are'} still starting", file=sys.stderr, flush=True)
