"""A watchdog process that cleans up after a chaos run that was killed with -9.

    python -m outlast.cluster.lab.chaos.clean_up OWNER MOUNTED... -- FOLDER...

OWNER is PID:STARTED, as in `cluster.local.process`. When the owner is gone, however it ended, the watchdog unmounts the
disks, and removes each directory once no process uses it. The run's processes exit by themselves
(`cluster.local.end_with_owner`); paused ones are resumed so that they can. A directory that is still in use after a
minute is left alone.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

from ...local.process import Identity
from .disks import Disk

_LOOK_S: Final = 0.5
_USED_S: Final = 60.0
"""Longer than it takes services, nodes and a database server to end by themselves."""


def watch_over(mounted: Sequence[Path], folders: Sequence[Path]) -> subprocess.Popen[bytes]:
    """Starts the watchdog for this process. The caller must terminate it after a normal cleanup."""
    words = [Identity.mine().word, *map(str, mounted), "--", *map(str, folders)]
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "outlast.cluster.lab.chaos.clean_up", *words],
        stdin=subprocess.DEVNULL,
        process_group=0,
    )


def users(folder: Path) -> list[int]:
    """Finds the pids of all processes that have `folder` as an argument, work in it, or have a file of it open."""
    real = f"{folder.resolve()}/"
    return [pid for pid in _others() if _uses(pid, folder, real)]


def owned_by(owner: Identity) -> list[Identity]:
    """Finds all processes that end with `owner`."""
    started_by = ("outlast.cluster.local.end_with_owner", owner.word)
    found = (Identity.of(pid) for pid in _others() if started_by in pairwise(_words(pid)))
    return [identity for identity in found if identity is not None]


def _uses(pid: int, folder: Path, real: str) -> bool:
    """`real` is the resolved `folder` with a final slash. Comparing text is fast enough for thousands of open files."""
    if any(str(folder) in word for word in _words(pid)):
        return True
    process = Path("/proc") / str(pid)
    links = [process / "cwd"]
    with contextlib.suppress(OSError):  # it has ended, or belongs to another user
        links += (process / "fd").iterdir()
    for link in links:
        with contextlib.suppress(OSError):
            if f"{os.readlink(link)}/".startswith(real):
                return True
    return False


def _others() -> Iterator[int]:
    """Yields the pids of all other processes, excluding zombies."""
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid() and Identity.of(int(entry.name)) is not None:
            yield int(entry.name)


def _words(pid: int) -> list[str]:
    """Returns a process's command line, or an empty list if the process is gone."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace").split("\0")
    except OSError:
        return []


def main() -> None:
    """Waits until the owner is gone, and then cleans up."""
    words = sys.argv[2:]
    mounted, folders = words[: words.index("--")], words[words.index("--") + 1 :]
    owner = Identity.read(sys.argv[1])
    while owner.alive:
        time.sleep(_LOOK_S)
    for place in mounted:
        Disk(Path(place)).unmount()
    left = list(map(Path, folders))
    deadline_s = time.monotonic() + _USED_S
    while (staying := owned_by(owner)) or left:
        if time.monotonic() > deadline_s:
            break
        for identity in staying:
            # The kernel resumes only processes whose threads were all stopped when the owner died.
            if identity.paused:
                identity.signal(signal.SIGCONT)
        for folder in [folder for folder in left if not users(folder)]:
            shutil.rmtree(folder, ignore_errors=True)
            left.remove(folder)
        time.sleep(_LOOK_S)


if __name__ == "__main__":
    main()
