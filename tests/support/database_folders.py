"""Keeps the data of the tests' PostgreSQL and MySQL servers in memory, if there is room for it.

The servers spend much of their time creating and syncing files. Tests kill them but never cut the power, so the data
survives in memory exactly as it would in the page cache. Outlast's own files stay on disk, and so do the benchmarks'.
"""

import os
import shutil
import tempfile
from pathlib import Path

from outlast.cluster.lab.servers.postgres import PostgresServer
from outlast.cluster.lab.servers.server import server_folder

MEMORY = Path("/dev/shm")
NEEDED_BYTES = 8 << 30
"""Several times what a run uses. Containers often have only 64 MiB here."""


def database_folder(prefix):
    """A new directory for a database server, which the caller removes."""
    if os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free >= NEEDED_BYTES:
        return Path(tempfile.mkdtemp(prefix=prefix, dir=MEMORY))
    return server_folder(prefix)


def new_postgres(*, settings=None, primary=None):
    """A PostgreSQL server that is not started yet, and that the caller removes."""
    # By default, a killed server leaves its shared memory segments in /dev/shm. With mmap, they are in its directory.
    settings = {"dynamic_shared_memory_type": "mmap", **(settings or {})}
    return PostgresServer(database_folder("outlast-pg-"), settings=settings, primary=primary)
