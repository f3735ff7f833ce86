"""Starts the demo's PostgreSQL and MariaDB servers, whose data lives in the demo's temporary directory."""

import importlib.util
from contextlib import AsyncExitStack
from pathlib import Path
from types import TracebackType
from typing import Final

from outlast.participants.shop.places import put_on_server

from ...local.process import ProcessTrouble
from ..servers.mariadb import MariaDbServer
from ..servers.postgres import PostgresServer

Server = PostgresServer | MariaDbServer

PARTICIPANTS: Final[dict[str, dict[str, str]]] = {
    "sqlite": {},
    "postgres": {"inventory": "postgres", "payments": "postgres", "orders": "postgres"},
    "mariadb": {"inventory": "mariadb", "payments": "mariadb", "orders": "mariadb"},
    "mixed": {"payments": "postgres", "orders": "mariadb"},
}
"""For each choice of `--participants`, the kind of server that each service uses. Unlisted services use SQLite."""

_KINDS: Final[dict[str, type[PostgresServer | MariaDbServer]]] = {
    "postgres": PostgresServer,
    "mariadb": MariaDbServer,
}
_DRIVERS: Final = {"postgres": "asyncpg", "mariadb": "asyncmy"}


class Databases:
    """Runs the servers of one choice of `PARTICIPANTS` while its context is entered. They live in `folder`.

    An unprivileged user runs them when root starts the demo, so that user must be able to pass through `folder`.
    """

    def __init__(self, folder: Path, participants: str) -> None:
        self._places = PARTICIPANTS[participants]
        self.servers: dict[str, Server] = {}
        """By kind. Raises `ProcessTrouble` for one that is not installed, with what to do about it."""
        for kind in sorted(set(self._places.values()), reverse=True):
            server = self.servers[kind] = _KINDS[kind](folder / kind)
            if importlib.util.find_spec(_DRIVERS[kind]) is None:
                driver = _DRIVERS[kind]
                raise ProcessTrouble(
                    f"{server.name} needs the driver {driver}, which is not installed: pip install {driver}"
                )
        self._exit = AsyncExitStack()

    @property
    def names(self) -> list[str]:
        """The servers' display names."""
        return [server.name for server in self.servers.values()]

    async def __aenter__(self) -> Databases:
        async with AsyncExitStack() as stack:
            for server in self.servers.values():
                # The data is deleted with the directory, so no clean shutdown is needed, and a kill never hangs.
                stack.push_async_callback(server.kill)
                await server.start()
            self._exit = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._exit.aclose()

    async def place(self, shop: Path, *, prefix: str) -> None:
        """Puts the services of the shop in `shop` into new databases, whose names begin with `prefix`."""
        for service, kind in self._places.items():
            put_on_server(shop, service, await self.servers[kind].create_database(f"{prefix}_{service}"))
