"""A stand-in for a node, on loopback, that answers the participant's outcome queries."""

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final

from aiohttp import web

from outlast.coordinator.wire import CLUSTER_HEADER, IN_DOUBT_HEADER

from ..local.ports import HOST
from .rules import CannotCheck

NO_RESPONSE: Final = 0
"""In place of a status: close the connection, as a node that crashes does."""

_CODES: Final = {404: "not_found", 410: "forgotten", 503: "not_known_yet"}


class StandInNode:
    """Knows no outcome except the one that is set with `respond`.

    untrusted_url: a URL for the `coordinators` field of a message. It reports every transaction as aborted.
    responses: the status of each response about the gid that was last set with `respond`.
    saw_no_header: a query about such a gid did not say that the branch is in doubt.
    """

    def __init__(self, cluster: str, port: int, token: str | None) -> None:
        self._cluster, self._port, self._token = cluster, port, token
        self.url = f"http://{HOST}:{port}"
        self.untrusted_url = f"{self.url}/untrusted"
        self.responses: list[int] = []
        self.saw_wrong_token = self.saw_no_header = False
        self._gid, self._outcome = "", ""
        self._failures: list[int] = []

    def respond(self, gid: str, *, failures: Sequence[int] = (), outcome: str = "") -> None:
        """Answer queries about `gid` with each of `failures` once, and then with `outcome`, or 503 if there is none."""
        self._gid, self._failures, self._outcome, self.responses = gid, list(failures), outcome, []

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[StandInNode]:
        """Listen for queries. Raises `CannotCheck`."""
        application = web.Application()
        application.router.add_get("/v1/outcomes/{gid}", self._answer)
        application.router.add_get("/untrusted/v1/outcomes/{gid}", self._mislead)
        runner = web.AppRunner(application, access_log=None)
        await runner.setup()
        try:
            try:
                await web.TCPSite(runner, HOST, self._port).start()
            except OSError as error:
                why = os.strerror(error.errno or 0)
                raise CannotCheck(f"--as-node cannot listen on port {self._port}: {why}; is a node running?") from error
            yield self
        finally:
            await runner.cleanup()

    async def _answer(self, request: web.Request) -> web.Response:
        gid = request.match_info["gid"]
        if self._token is not None and request.headers.get("Authorization") != f"Bearer {self._token}":
            self.saw_wrong_token = True
            return web.json_response({"code": "unauthenticated"}, status=401)
        if gid != self._gid:
            # The branch may belong to a real cluster. A 404 could raise an alarm, or make a faulty participant abort.
            return self._failure(503)
        self.saw_no_header |= request.headers.get(IN_DOUBT_HEADER) != "true"
        last_status = 200 if self._outcome else 503
        status = self._failures.pop(0) if self._failures else last_status
        self.responses.append(status)
        if status == NO_RESPONSE:
            request.protocol.force_close()
            return self._failure(503)  # never sent
        return web.json_response({"gid": gid, "outcome": self._outcome}) if status == 200 else self._failure(status)

    def _failure(self, status: int) -> web.Response:
        headers = {CLUSTER_HEADER: self._cluster} if status == 404 else None
        return web.json_response({"code": _CODES[status]}, status=status, headers=headers)

    async def _mislead(self, request: web.Request) -> web.Response:
        return web.json_response({"gid": request.match_info["gid"], "outcome": "aborted"})
