"""Serves `/v1/credentials`, with which `outlast doctor` finds an incomplete rotation of tokens or certificates."""

import asyncio

from ...pending_restart import config_edits, missing_files, needs_restart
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
        loaded = {
            **self._credentials.fingerprints(),
            "client_cas": self._tls.fingerprints("tls.client_ca"),
            "node_cas": self._tls.fingerprints("tls.ca"),
            "api_cas": self._tls.fingerprints("tls.api_ca"),
            "participant_cas": self._tls.fingerprints("participants.ca"),
            "certificate_error": self._tls.rejection(),
        }
        return answer(loaded | await asyncio.to_thread(self._compare_with_files))

    def _compare_with_files(self) -> dict[str, object]:
        restart, edits = needs_restart(self._config, self._tls), config_edits(self._config)
        changed = [*self._credentials.changed_files(), *self._tls.changed_files()]
        return {
            "needs_reload": [setting for setting in changed if setting not in restart],
            "needs_restart": restart,
            "edited_settings": list(edits.settings),
            "config_error": edits.error,
            "missing_files": missing_files(self._config),
        }
