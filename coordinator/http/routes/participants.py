"""Serves `/v1/participants`, which registers, lists and unregisters participants."""

from functools import partial
from typing import Any

from ...errors import NotFound, OutcomeUnknown
from ...leader.refusals import no_such_participant
from ...ledger.verdicts import Participant
from .. import rendering
from ..exchange import HttpResponse, Request, Route, answer
from ..parsing import requests as parsing
from ..permissions import require_participants
from .route_group import RouteGroup


class Participants(RouteGroup):
    """The routes of participants."""

    def routes(self) -> list[Route]:
        """The routes of this group."""
        return [
            Route("GET", "/v1/participants", self._list),
            Route("PUT", "/v1/participants/{name}", self._register),
            Route("GET", "/v1/participants/{name}", self._show),
            Route("DELETE", "/v1/participants/{name}", self._unregister),
        ]

    async def _register(self, request: Request) -> HttpResponse:
        name = request.parts["name"]
        require_participants(request.caller, [name])
        url, batch, topics, operations = await self._read(request, partial(parsing.registration, name))

        async def here() -> HttpResponse:
            record, former_url = await self._requests.register(
                name, url, batch=batch, topics=topics, operations=operations
            )
            self._databases.registered(name)
            return answer({**rendering.participant(record), "former_url": former_url})

        return await self._relay.run(request, here, wait_s=self._config.timing.proposal_timeout_s)

    async def _unregister(self, request: Request) -> HttpResponse:
        name, perhaps_done = request.parts["name"], False

        async def here() -> HttpResponse:
            nonlocal perhaps_done
            try:
                await self._requests.unregister(name)
            except OutcomeUnknown:
                perhaps_done = True
                raise
            except NotFound:
                if not perhaps_done:
                    raise
            self._databases.forget(name)
            return HttpResponse(204)

        return await self._relay.run(request, here, wait_s=self._config.timing.proposal_timeout_s)

    async def _show(self, request: Request) -> HttpResponse:
        name = request.parts["name"]

        async def here() -> HttpResponse:
            self._require_leading()
            record = self._ledger.participants.get(name)
            if record is None:
                raise no_such_participant(name)
            operations = {"operations": list(record.operations)} if record.operations else {}
            return answer(self._with_status(record) | operations)

        return await self._relay.run(request, here)

    async def _list(self, request: Request) -> HttpResponse:
        certain = request.query.get("certain") == "true"

        async def here() -> HttpResponse:
            self._require_leading()
            if certain:
                await self._driver.leadership.barrier()
                # Relays decide by this list who gets an event, and the backup may have further subscribers.
                self._driver.after_restore.require_copy()
            records = self._ledger.participants.values()
            # Relays request the certain list whenever they send events, so it must not scan the queues.
            return answer({"participants": [self._with_status(record, failing=not certain) for record in records]})

        return await self._relay.run(request, here)

    def _with_status(self, record: Participant, *, failing: bool = True) -> dict[str, Any]:
        rendered = rendering.participant(record)
        status = self._driver.delivery.channels.status_of(record.name)
        rendered["owed"] = 0 if status is None else status.owed
        if failing and (count := self._driver.delivery.channels.count_failing(record.name)):
            rendered["failing"] = count
        rendered["reachable"] = status is None or not status.down
        rendered["trouble"] = None if status is None else status.trouble
        if status is not None and status.cause is not None:
            rendered["cause"] = status.cause
        rendered["down_since"] = None if status is None else rendering.date(status.down_since)
        if (changed_at_ms := self._databases.changed_at_ms(record.name)) is not None:
            rendered["database_changed_at"] = rendering.date(changed_at_ms)
        if (rejection := self._name_check.rejection(record)) is not None:
            rendered["cluster_name_reused"] = rejection
        return rendered
