"""Opens or seeds one of the shop's services, whether its data is in a SQLite file or on a database server."""

import asyncio
import os
from collections.abc import Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from ..manager import ResourceManager
from ..operations import Operations
from ..settings import SettingsError
from ..sqlite.manager import SqliteManager
from .on_server import ServerKind
from .places import dsn_of
from .storage import database, fill


@dataclass(frozen=True, slots=True)
class ShopService:
    """One service. `file`, `operations` and `schema` are for SQLite; `on_server` has their equivalents for servers."""

    name: str
    file: str
    operations: Operations
    schema: str

    def manager(self, data_dir: str | os.PathLike[str]) -> ResourceManager:
        """Returns the service's resource manager for the shop in `data_dir`."""
        if (dsn := dsn_of(data_dir, self.name)) is not None:
            return kind_of(dsn).manager(self.name, dsn)
        return SqliteManager(database(data_dir, self.file), self.operations, schema=self.schema)

    def fill(self, data_dir: str | os.PathLike[str], table: str, rows: Sequence[Sequence[str | int]]) -> None:
        """Creates the tables, and inserts those `rows` that `table` lacks. Blocks until done."""
        if (dsn := dsn_of(data_dir, self.name)) is not None:
            wait_for(kind_of(dsn).fill(dsn, self.name, table, rows))
        else:
            fill(database(data_dir, self.file), self.schema, table, rows)


def kind_of(dsn: str) -> ServerKind:
    """Returns the kind of server that the DSN's scheme names. Raises `SettingsError`."""
    scheme = dsn.partition(":")[0].lower()
    if scheme in ("postgresql", "postgres"):
        from .on_postgres import POSTGRES

        return POSTGRES
    if scheme in ("mariadb", "mysql"):
        from .on_mariadb import MARIADB

        return MARIADB
    raise SettingsError(f"the shop runs on PostgreSQL, MariaDB, MySQL or SQLite files, not on {scheme:.20}")


def wait_for[T](work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine to completion, blocking any running event loop. For seeding and audits only."""
    with ThreadPoolExecutor(max_workers=1) as thread:
        return thread.submit(asyncio.run, work).result()
