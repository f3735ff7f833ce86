"""Serves `/v1/credentials`, with which `outlast doctor` finds an incomplete rotation of tokens or certificates."""

import asyncio

from ...credentials import needs_restart
from ..exchange import HttpResponse, Request, Route, answer
from .route_group import Parts, RouteGroup


class LoadedCredentials(RouteGroup):
    """The route about the tokens and certificates that this node has loaded."""

    def __init__(self, parts: Parts) -> None:
        super().__init__(parts)
        self._tls = parts.tls

    def routes(self) -> list[Route]:
        """The routes of this group."""
        return [Route("GET", "/v1/credentials", self._show)]

    async def _show(self, _request: Request) -> HttpResponse:
        reload, restart = await asyncio.to_thread(self._unapplied)
        return answer({**self._credentials.fingerprints(), "needs_reload": reload, "needs_restart": restart})

    def _unapplied(self) -> tuple[list[str], list[str]]:
        """The settings whose changes take effect on SIGHUP, and those that take a restart. This reads their files."""
        restart = needs_restart(self._config, self._tls)
        changed = [*self._credentials.changed_files(), *self._tls.changed_files()]
        return [setting for setting in changed if setting not in restart], restart
