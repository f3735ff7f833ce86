"""Serves `/v1/probes`, which finds unreachable participants even if no message is being sent to them.

The leader probes only while someone is asking, and concurrent requests share one round of probes.
"""

import asyncio
from http import HTTPStatus
from math import inf
from typing import Final

from ...ledger.verdicts import Participant
from ...protocol.messages import Gid
from ...restore.questions import NoAnswer
from ..exchange import HttpResponse, Request, Route, answer
from .route_group import Parts, RouteGroup

KEPT_S: Final = 2.0
"""The minimum interval between two rounds of probes."""

_WITHIN_S: Final = 2.0
"""How long a participant may take to respond. Sixteen are probed at once."""

_PATIENCE_S: Final = 8.0

_NOT_REACHED: Final = (None, HTTPStatus.BAD_GATEWAY, HTTPStatus.GATEWAY_TIMEOUT)
"""No response, or that of a proxy. Any other status comes from the participant, which need not have `/healthz`."""


class Probes(RouteGroup):
    """The route of probes."""

    def __init__(self, parts: Parts) -> None:
        super().__init__(parts)
        self._probing = asyncio.Lock()
        self._unreachable: dict[str, str] = {}
        self._kept_until_s = -inf

    def routes(self) -> list[Route]:
        """The routes of this group."""
        return [Route("GET", "/v1/probes", self._show)]

    async def _show(self, request: Request) -> HttpResponse:
        async def here() -> HttpResponse:
            self._require_leading()
            async with self._probing:
                if self._clock.monotonic_s() >= self._kept_until_s:
                    asked = list(self._ledger.participants.values())
                    troubles = await asyncio.gather(*map(self._probe, asked))
                    self._unreachable = {each.name: why for each, why in zip(asked, troubles, strict=True) if why}
                    self._kept_until_s = self._clock.monotonic_s() + KEPT_S
            rows = [{"participant": name, "trouble": trouble} for name, trouble in self._unreachable.items()]
            return answer({"unreachable": rows})

        return await self._relay.run(request, here, wait_s=_PATIENCE_S)

    async def _probe(self, participant: Participant) -> str | None:
        """Why the participant cannot be reached, or None if it can."""
        # An open connection keeps working after the participant has switched to a certificate that this node rejects.
        has_tls = participant.url.startswith("https://")
        try:
            await self._inquiry.questions.get(participant, "/healthz", within_s=_WITHIN_S, new_connection=has_tls)
        except NoAnswer as error:
            if error.status in _NOT_REACHED:
                return str(error)
        # `/healthz` needs no token. Any gid will do here; without one, the participant would list all of its branches.
        path = f"/branches?gid={Gid(self._ledger.cluster, 1, 0)}"
        try:
            await self._inquiry.questions.get(participant, path, within_s=_WITHIN_S)
        except NoAnswer as error:
            if error.status == HTTPStatus.UNAUTHORIZED:
                return "the participant rejects the leader's token (status 401)"
        return None
