"""An application for uvicorn with several workers, which only mounts a participant. Its data is in FOLDER or DSN."""

import asyncio
import os
import time
from pathlib import Path

from outlast import MountedParticipant, Operations
from outlast.participants.postgres import PostgresBranch, PostgresManager
from outlast.participants.settings import ServerSettings
from outlast.participants.sqlite import SqliteBranch, SqliteManager

FOLDER = Path(os.environ["FOLDER"])
DSN = os.environ.get("DSN")
SCHEMA = """
CREATE TABLE account(name TEXT PRIMARY KEY NOT NULL, cents INTEGER NOT NULL);
INSERT INTO account VALUES ('ann', 1000);
"""

on_sqlite, on_postgres = Operations(), Operations()


def _note(gid: str) -> None:
    with (FOLDER / "runs.txt").open("a") as runs:
        runs.write(f"{gid} {os.getpid()}\n")


@on_sqlite.operation("pay")
def pay_on_sqlite(branch: SqliteBranch, cents: int, takes_s: float = 0.0) -> int:
    _note(branch.gid)
    branch.execute("UPDATE account SET cents = cents - ?", (cents,))
    time.sleep(takes_s)
    return branch.one("SELECT cents FROM account")[0]


@on_postgres.operation("pay")
async def pay_on_postgres(branch: PostgresBranch, cents: int, takes_s: float = 0.0) -> int:
    _note(branch.gid)
    await branch.execute("UPDATE account SET cents = cents - $1", cents)
    await asyncio.sleep(takes_s)
    return await branch.fetchval("SELECT cents FROM account")


def manager():
    if DSN is None:
        return SqliteManager(FOLDER / "shop.db", on_sqlite, first_schema=SCHEMA)
    return PostgresManager(DSN, on_postgres)


settings = ServerSettings(
    answer_within_s=0.2,
    list_within_s=30,  # on a slow machine, a worker would return its cache, which lacks the other worker's branches
    coordinators=tuple(filter(None, [os.environ.get("NODE")])),
)
socket = FOLDER / "shop.sock" if "TOGETHER" in os.environ else None
application = MountedParticipant(manager, settings=settings, socket=socket).asgi()
