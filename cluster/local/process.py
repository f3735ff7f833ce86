"""Starts, finds, signals and waits for the processes of a local cluster.

A process is identified by its pid *and* start time, because pids are reused. A program that reads this pair from a file
can therefore signal a process that it did not start, without ever hitting another one.

A process with an owner exits when the owner does, however the owner dies (see `end_with_owner.py`). A *detached*
process has no owner: it runs in its own session, and outlives the shell that started it.

All waiting is done by polling. Waiting on a signal or a file descriptor would tie a process to one event loop, but
tests pass processes from loop to loop, and users from command to command.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple
lazy import asyncio

# Lazy like asyncio, because a watchdog imports this module only for `Identity`.
lazy from outlast.coordinator.config import NODE_VARIABLE

POLL_S: Final = 0.01
"""Seconds between checks of whether a process has exited."""

TERM_GRACE_S: Final = 10.0
"""Seconds between SIGTERM and SIGKILL."""

_KILL_WAIT_S: Final = 10.0
_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
_SIGNAL_S: Final = 30.0
"""How long SIGKILL and SIGSTOP may take, since a thread that is blocked on a slow disk reacts only afterwards."""


class ProcessTrouble(Exception):
    """A process could not be started or did not do its job. The message says what to do."""


class TooLate(ProcessTrouble):
    """A process missed a deadline. On a busy machine, that is not necessarily the process's fault."""


class Identity(NamedTuple):
    """Identifies a process uniquely until the machine reboots.

    started: the process's start time, in clock ticks since boot.
    """

    pid: int
    started: int

    @staticmethod
    def of(pid: int) -> Identity | None:
        """The identity of the process that currently has `pid`, or None if there is none or it is a zombie."""
        stat = _stat(pid)
        # The main thread may have exited while another thread is still blocked on a disk and keeps all files open.
        if stat is None or (stat.state in "ZX" and len(_threads(pid)) < 2):
            return None
        return Identity(pid, stat.started)

    @staticmethod
    def mine() -> Identity:
        """This process."""
        mine = Identity.of(os.getpid())
        assert mine is not None, "a running process is found in /proc"
        return mine

    @staticmethod
    def read(word: str) -> Identity:
        """The inverse of `word`."""
        pid, started = word.split(":")
        return Identity(int(pid), int(started))

    @property
    def word(self) -> str:
        """PID:STARTED, for command lines."""
        return f"{self.pid}:{self.started}"

    @property
    def alive(self) -> bool:
        """Whether this exact process still exists, running or paused."""
        return Identity.of(self.pid) == self

    @property
    def paused(self) -> bool:
        """Whether SIGSTOP has stopped all threads of the process. They stop one at a time."""
        return self.alive and set(self._states()) == {"T"} and self.alive

    @property
    def held_up(self) -> bool:
        """Whether any thread of the process is running, runnable, or blocked on a disk."""
        return self.alive and not set(self._states()).isdisjoint("RD")

    @property
    def processor_s(self) -> float:
        """The total CPU time of the process's threads, or 0 if it has exited."""
        stat = _stat(self.pid)
        return 0.0 if stat is None or stat.started != self.started else stat.worked / _TICKS_PER_S

    def _states(self) -> list[str]:
        """The states of the process's threads, without those that have just exited."""
        stats = [_stat(f"{self.pid}/task/{thread}") for thread in _threads(self.pid)]
        return [stat.state for stat in stats if stat is not None]

    def signal(self, number: signal.Signals) -> bool:
        """Send a signal to the process. Returns False if it has exited."""
        if not self.alive:
            return False
        try:
            os.kill(self.pid, number)
        except ProcessLookupError:
            return False
        return True


def _threads(pid: int) -> list[str]:
    """The thread IDs of a process. Empty if it has exited."""
    try:
        return os.listdir(f"/proc/{pid}/task")
    except FileNotFoundError, ProcessLookupError:
        return []


class _Stat(NamedTuple):
    """Fields of /proc/PID/stat: the state letter, and the start time since boot and the CPU time in clock ticks."""

    state: str
    started: int
    worked: int


def _stat(task: int | str) -> _Stat | None:
    """Read the status of a process, or of a thread (`PID/task/TID`). Returns None if it does not exist."""
    try:
        text = Path(f"/proc/{task}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return None
    # The second field is the program's name in parentheses, and may itself hold spaces and parentheses.
    fields = text[text.rindex(")") + 2 :].split()
    return _Stat(state=fields[0], started=int(fields[19]), worked=int(fields[11]) + int(fields[12]))


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    """A command to run, `python -m MODULE ARGUMENTS...`, whose output is appended to `log`."""

    module: str
    arguments: tuple[str, ...]
    log: Path


class Process:
    """A program that can be started, stopped and restarted. `name` is used in messages.

    Methods that end the process return once it has exited, unless they say otherwise. Signals are sent before the first
    `await`, so a kill happens at the moment of the call.
    """

    def __init__(self, name: str, program: Program, *, owner: Identity | None) -> None:
        self.name = name
        self.program = program
        self._owner = owner
        self._child: subprocess.Popen[bytes] | None = None
        self._identity: Identity | None = None
        self._exit_status: int | None = None
        """How the last run ended, as `Popen.returncode` gives it. None if it was started by another process."""

    @property
    def identity(self) -> Identity | None:
        """The running process; None when there is none."""
        if self._identity is not None and self._identity.alive:
            return self._identity
        if self._child is not None:
            # The child has exited, so reaping it does not block.
            self._exit_status = self._child.wait()
            self._child = None
        return None

    @property
    def alive(self) -> bool:
        """Whether the process exists, running or paused."""
        return self.identity is not None

    @property
    def pid(self) -> int | None:
        """The id of the running process."""
        identity = self.identity
        return None if identity is None else identity.pid

    @property
    def paused(self) -> bool:
        """Whether the process is stopped by SIGSTOP."""
        return self._identity is not None and self._identity.paused

    @property
    def held_up(self) -> bool:
        """Whether the process is running, runnable, or blocked on a disk."""
        return self._identity is not None and self._identity.held_up

    @property
    def processor_s(self) -> float:
        """The CPU time that the process has used, or 0 if it has exited."""
        return 0.0 if self._identity is None else self._identity.processor_s

    def adopt(self, identity: Identity | None) -> None:
        """Take over an instance of this program that another process started, unless one is already running here."""
        if identity != self._identity and not self.alive:
            self._identity, self._exit_status = identity, None

    def spawn(self, *more: str) -> Identity:
        """Start the process, with `more` arguments for this run. Raises `ProcessTrouble` on failure or if it runs."""
        if self.alive:
            raise ProcessTrouble(f"{self.name} is already running (pid {self.pid})")
        # -P keeps the user's working directory from shadowing Outlast's packages.
        command = [sys.executable, "-P", "-m"]
        if self._owner is not None:
            command += ["outlast.cluster.local.end_with_owner", self._owner.word]
        command += [self.program.module, *self.program.arguments, *more]
        self.program.log.parent.mkdir(parents=True, exist_ok=True)
        with self.program.log.open("ab") as log:
            try:
                self._child = subprocess.Popen(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    env={**os.environ, "PYTHONUNBUFFERED": "1", NODE_VARIABLE: ""},
                    # Ctrl-C signals a whole process group, but only the owner should receive it. Owned processes stay
                    # in the owner's session, so that the kernel wakes a paused one (SIGHUP, SIGCONT) when the owner
                    # dies and the group is orphaned.
                    process_group=0 if self._owner is not None else None,
                    start_new_session=self._owner is None,
                )
            except OSError as error:
                raise ProcessTrouble(f"{self.name} could not be started: {error.strerror}") from error
        # Even a child that exited immediately has an entry in /proc until it is reaped.
        stat = _stat(self._child.pid)
        assert stat is not None, "a child that was not waited for is found in /proc"
        self._identity, self._exit_status = Identity(self._child.pid, stat.started), None
        return self._identity

    async def kill(self) -> bool:
        """Send SIGKILL and wait for the exit. Returns whether the process was running."""
        identity = self.identity
        if identity is None or not identity.signal(signal.SIGKILL):
            return False
        await self.gone(within_s=_KILL_WAIT_S)
        return True

    async def stop(self, *, grace_s: float = TERM_GRACE_S) -> bool:
        """Send SIGTERM, and SIGKILL after `grace_s`. Returns whether the process exited within the grace period.

        If this call is cancelled, the process is killed, because there will be no further attempt.
        """
        identity = self.identity
        if identity is None:
            return True
        identity.signal(signal.SIGTERM)
        identity.signal(signal.SIGCONT)  # a paused process reacts only to this and to SIGKILL
        try:
            await self.gone(within_s=grace_s)
        except TimeoutError:
            await self.kill()
            return False
        except asyncio.CancelledError:
            identity.signal(signal.SIGKILL)
            self._wait_for(lambda: not self.alive, "was sent SIGKILL, but is still running")
            raise
        return True

    def pause(self) -> bool:
        """Send SIGSTOP and wait until the process has stopped. Returns False if it is not running."""
        identity = self.identity
        if identity is None or not identity.signal(signal.SIGSTOP):
            return False
        self._wait_for(lambda: identity.paused or not identity.alive, "was sent SIGSTOP, but is still running")
        return identity.alive

    def resume(self) -> bool:
        """Send SIGCONT. Returns False if the process is not running."""
        identity = self.identity
        return identity is not None and identity.signal(signal.SIGCONT)

    async def gone(self, *, within_s: float) -> None:
        """Wait until the process has exited. Raises `TimeoutError`."""
        deadline_s = time.monotonic() + within_s
        while self.alive:
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"{self.name} (pid {self.pid}) is still running after {within_s:g} s")
            await asyncio.sleep(POLL_S)

    def _wait_for(self, holds: Callable[[], bool], otherwise: str) -> None:
        """Block until an uncatchable signal has taken effect, which usually takes well under a millisecond."""
        deadline_s = time.monotonic() + _SIGNAL_S
        while not holds():
            if time.monotonic() > deadline_s:
                raise ProcessTrouble(f"{self.name} (pid {self.pid}) {otherwise}")
            time.sleep(0.0005)

    def log_tail(self, lines: int = 5) -> str:
        """The last lines of the process's log, for messages that explain why it is not running."""
        try:
            with self.program.log.open("rb") as log:
                log.seek(max(0, log.seek(0, os.SEEK_END) - 8192))
                text = log.read().decode(errors="replace")
        except FileNotFoundError:
            return ""
        return "\n".join(text.splitlines()[-lines:])

    def last_words(self) -> str:
        """The likely reason for the exit: a fatal signal, or otherwise the last warning or error in the log."""
        if not self.alive and self._exit_status is not None and self._exit_status < 0:
            return f"it was killed by signal {-self._exit_status}"
        lines = self.log_tail(20).splitlines()
        # Connections that are closed during the exit are logged after the reason.
        grave = (line for line in reversed(lines) if not any(f" {level} " in line for level in ("DEBUG", "INFO")))
        return next(grave, "").strip() or "its log gives no reason"


def arguments(*parts: object) -> tuple[str, ...]:
    """Convert values to command-line arguments."""
    return tuple(str(part) for part in parts)


async def stop_all(processes: Sequence[Process], *, grace_s: float = TERM_GRACE_S) -> None:
    """Stop the processes concurrently."""
    await asyncio.gather(*(process.stop(grace_s=grace_s) for process in processes))
