"""Finds free TCP ports on loopback, and checks that a given port is not in use."""

import fcntl
import os
import random
import socket
from collections.abc import Collection
from functools import cache
from pathlib import Path
from typing import Final

from .process import ProcessTrouble

HOST: Final = "127.0.0.1"

_given: Final[set[int]] = set()
"""The ports that this process has allocated. They may not be bound yet, and must not be allocated again."""

_FIRST: Final = 10_000
_TRIES: Final = 1_000


def is_free(port: int) -> bool:
    """Whether something could listen on `port` of the loopback address now."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        # As servers do, so that recently closed connections do not block the port.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
        return True


def free_ports(count: int) -> list[int]:
    """Find unused ports below the ephemeral range. Raises `ProcessTrouble`.

    An ephemeral port may be free now, but while a killed node is down, an outgoing connection could take its port, even
    a connection to that same node.

    The ports stay reserved until this process exits. Other processes of the same user will not choose them, not even
    while their servers are starting or have been killed.
    """
    end = _ephemeral_start()
    chooser = random.SystemRandom()
    found: set[int] = set()
    for _ in range(_TRIES):
        if len(found) == count:
            _given.update(found)
            return sorted(found)
        port = chooser.randrange(_FIRST, end)
        if port not in found and port not in _given and is_free(port) and _reserve(port):
            found.add(port)
    raise ProcessTrouble(
        f"cannot find {count} free ports between {_FIRST} and {end}; stop some servers, or choose ports with --port"
    )


def further_ports(used: Collection[int], count: int) -> list[int]:
    """Continue the range of `used` if the user chose it with --port and it has room. Raises `ProcessTrouble`."""
    following = range(max(used) + 1, max(used) + 1 + count)
    is_range = max(used) - min(used) + 1 == len(used)
    if is_range and following[-1] <= 65_535 and all(map(is_free, following)):
        return list(following)
    return free_ports(count)


def consecutive_ports(base: int, count: int) -> list[int]:
    """`count` consecutive ports starting at `base`. Raises `ProcessTrouble` if any is out of range."""
    if not 1024 <= base <= 65536 - count:
        raise ProcessTrouble(f"--port {base}: {count} ports are needed, from 1024 to 65535")
    return list(range(base, base + count))


def require_free(port: int, what: str) -> None:
    """Raise `ProcessTrouble` if `port` is in use. `what` names the process that needs the port."""
    if not is_free(port):
        raise ProcessTrouble(
            f"port {port}, which {what} needs, is in use; stop the process that listens there (find it with `ss -ltnp "
            f"sport = :{port}`; stop another local cluster with `outlast down`), or use another --data with another "
            "--port"
        )


def _reserve(port: int) -> bool:
    """Lock the port's byte in a file that all of the user's processes share. False if another process has the lock."""
    descriptor = _reservations()
    if descriptor is None:
        return True
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except BlockingIOError, PermissionError:
        return False
    except OSError:
        return True  # the file system has no locks, so `is_free` is the only check
    return True


@cache
def _reservations() -> int | None:
    """The descriptor of the lock file, which stays empty. It is never closed, because that would release every lock.

    None if the file cannot be opened. Reservations only make collisions rarer, so a cluster can start without them.
    """
    path = f"/tmp/outlast-ports-{os.geteuid()}.lock"  # noqa: S108  # processes share ports even if their TMPDIR differs
    try:
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    except OSError:
        return None


def _ephemeral_start() -> int:
    try:
        return max(_FIRST + 1_000, int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0]))
    except OSError, ValueError, IndexError:
        return 32_768
