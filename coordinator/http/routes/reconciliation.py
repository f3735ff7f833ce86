"""Serves `/v1/reconciliation`, which reports the progress after a restore, and can exclude a lost participant."""

from ...errors import Conflict, NotLeader, Unprocessable
from ...leader.refusals import no_such_participant
from ...ledger.verdicts import Verdict
from ...protocol.entries import LostRangeNoted
from ...reading.json_text import json_bytes
from ..exchange import HttpResponse, Request, Route, in_json
from .route_group import RouteGroup


class Reconciliation(RouteGroup):
    """The routes of the reconciliation after a restore."""

    def routes(self) -> list[Route]:
        """The routes of this group."""
        return [
            Route("GET", "/v1/reconciliation", self._show),
            Route("PUT", "/v1/reconciliation", self._leave_out),
        ]

    async def _show(self, request: Request) -> HttpResponse:
        async def here() -> HttpResponse:
            if not self._driver.leading:
                raise NotLeader("only the leader knows the progress")
            return self._status()

        return await self._relay.run(request, here)

    async def _leave_out(self, request: Request) -> HttpResponse:
        fields = await self._read(request, dict)
        name = fields.get("without")
        if set(fields) != {"without"} or not isinstance(name, str):
            raise Unprocessable('the body must be {"without": the name of a participant}')

        async def here() -> HttpResponse:
            self._require_leading()
            if self._ledger.lost is None:
                raise Conflict("this cluster is not reconciling, so there is no participant to exclude")
            if name not in self._ledger.participants:
                raise no_such_participant(name)
            applied = await self._requests.log(LostRangeNoted(without=name), 200)
            if applied.verdict is not Verdict.APPLIED:
                raise NotLeader(f"the change was not recorded: {applied.verdict.value}")
            return self._status()

        return await self._relay.run(request, here, wait_s=self._config.timing.proposal_timeout_s)

    def _status(self) -> HttpResponse:
        return in_json(json_bytes(self._inquiry.status()))
