"""The read-only routes for operators and probes: `GET /branches`, `/events`, `/healthz` and `/metrics`."""

import time
from collections.abc import Iterable
from itertools import islice
from typing import Any, Final

from outlast.coordinator.protocol.messages import Gid
from outlast.coordinator.reading.json_text import Malformed, json_bytes, json_value
from outlast.coordinator.serving.answers import in_json
from outlast.coordinator.serving.large_work import aside
from outlast.coordinator.wire import gid_in

from ..blockers import told
from ..events.event import is_key
from ..events.outbox import CarriesEvents
from ..events.relay import Relay
from ..manager import (
    Blocker,
    DoesSteps,
    IdentifiesDatabase,
    InDoubt,
    KnownStep,
    ResourceManager,
    SharesDatabase,
    TellsOfSteps,
    TellsWhatItKnows,
    TellsWhoBlocks,
)
from ..rules.step import StepState
from ..settings import ServerSettings
from .access import Guard
from .discovery import Discovery
from .exchange import HttpRequest, HttpResponse
from .intake import Intake
from .listings import Listings
from .metrics import Metrics
from .problems import Problem
from .resolver import Resolver

_GIDS_LIMIT: Final = 100
"""Transactions that one `GET /branches` may ask about."""

_LINE_BYTES: Final = 100
"""The approximate size of one branch in a listing."""

_SAGAS_LIMIT: Final = 1000
"""The maximum number of sagas in one response."""


class Views:
    """The read-only routes of a participant."""

    def __init__(
        self,
        manager: ResourceManager,
        settings: ServerSettings,
        *,
        guard: Guard,
        intake: Intake,
        listings: Listings,
        resolver: Resolver,
        discovery: Discovery,
        metrics: Metrics,
        relay: Relay | None,
    ) -> None:
        self._manager, self._settings, self._guard = manager, settings, guard
        self._intake, self._listings, self._resolver, self._metrics = intake, listings, resolver, metrics
        self._discovery, self._relay = discovery, relay

    async def branches(self, request: HttpRequest) -> HttpResponse:
        """Lists the prepared branches, or the branches of some transactions in any state."""
        if "gid" in request.query:
            results = request.query.get("results", "false")
            if results not in ("true", "false"):
                raise Problem(400, "malformed", "results must be true or false")
            return await self._known(request.query.getall("gid"), with_results=results == "true")
        if "before" in request.query:
            bound = _gid(request.query["before"], "before")
            # Count running work first: a branch that becomes prepared meanwhile then appears in one of the two.
            working = sum(_precedes(key.gid, bound) for key in self._intake.under_way)
            found = [each for each in await self._manager.in_doubt() if _precedes(each.gid, bound)]
            return await self._listed(found, len(found), {"working": working, **await self._sagas(request, bound)})
        listed = await self._listings.get_unless_stalled(self._settings.list_within_s)
        if listed is None:
            # Operators need this list most when the manager has stalled.
            return await self._listed(self._resolver.watched(), self._resolver.held, {"remembered": True})
        return await self._listed(listed.values(), len(listed), {})

    async def _sagas(self, request: HttpRequest, bound: Gid) -> dict[str, Any]:
        """Lists the sagas from the `since` parameter up to `bound` that still have effects here."""
        if "since" not in request.query:
            return {}
        since = _gid(request.query["since"], "since")
        if since.cluster != bound.cluster:
            raise Problem(400, "malformed", "since and before must be gids of one cluster")
        if not isinstance(self._manager, TellsOfSteps):
            return {} if isinstance(self._manager, DoesSteps) else {"sagas": [], "more": False}
        gids = await self._manager.sagas_left(since, bound, _SAGAS_LIMIT)
        return {"sagas": [str(gid) for gid in gids], "more": len(gids) == _SAGAS_LIMIT}

    async def _listed(self, found: Iterable[InDoubt], total: int, more: dict[str, Any]) -> HttpResponse:
        listed = list(islice(found, self._settings.branches_limit))

        def body() -> bytes:
            shown = [
                {
                    "gid": each.gid,
                    "branch": each.branch,
                    "state": "prepared",
                    "prepared_at": each.prepared_at,
                    **({"reserved": True} if each.reserved else {}),
                }
                for each in listed
            ]
            return json_bytes({"branches": shown, "total": total, **more})

        return in_json(await aside(len(listed) * _LINE_BYTES, body))

    async def _known(self, gids: list[str], *, with_results: bool) -> HttpResponse:
        """Lists the recorded branches of some transactions, including ended ones if the manager supports that.

        with_results: include the results of saga steps.
        """
        if len(gids) > _GIDS_LIMIT:
            raise Problem(400, "malformed", f"a request may have at most {_GIDS_LIMIT} gids")
        parsed = [_gid(text, "gid") for text in gids]
        cluster = parsed[0].cluster
        if any(gid.cluster != cluster for gid in parsed):
            raise Problem(400, "malformed", "all gids must belong to the same cluster")
        body: dict[str, Any]
        if isinstance(self._manager, TellsWhatItKnows):
            known = await self._manager.known(gids)
            branches = [{"gid": each.gid, "branch": each.branch, "state": each.state} for each in known.branches]
            floor = str(Gid.of_number(cluster, known.floor)) if known.floor else None
            body = {"branches": branches, "known": True, "epoch": known.epoch, "floor": floor}
        else:
            wanted = set(gids)
            branches = [
                {"gid": each.gid, "branch": each.branch, "state": "prepared"}
                for each in await self._manager.in_doubt()
                if each.gid in wanted
            ]
            body = {"branches": branches, "known": False}
        if isinstance(self._manager, IdentifiesDatabase) and self._manager.database_identity is not None:
            body["database"] = self._manager.database_identity
        if isinstance(self._manager, TellsOfSteps):
            steps = await self._manager.known_steps(gids)
            branches += [_step(each, with_result=with_results) for each in steps.steps]
            body |= {"steps": True, "ended": list(steps.ended)}
        elif not isinstance(self._manager, DoesSteps):
            body["steps"] = True  # this manager never has steps
        return in_json(json_bytes(body))

    async def events(self, request: HttpRequest) -> HttpResponse:
        """Lists the undelivered events with one key."""
        if not isinstance(self._manager, CarriesEvents):
            raise Problem(404, "not_found", "this participant does not support events")
        if "key" not in request.query:
            raise Problem(400, "malformed", "the query parameter key is required")
        key = request.query["key"]
        found = await self._manager.outbox.about(key) if is_key(key) else ()
        return in_json(json_bytes({"events": [each._asdict() for each in found]}))

    async def healthz(self, request: HttpRequest) -> HttpResponse:
        """Returns counts to every caller, and gids and other names only to authenticated callers."""
        body: dict[str, Any] = {
            "status": "ok",
            "prepared": self._resolver.held,
            "working": self._intake.working,
            "waiting": self._intake.waiting,
            "steps": self._intake.steps,
        }
        try:
            self._guard.authenticate(request)
        except Problem:
            pass  # a probe: it gets numbers, and no names
        else:
            now, oldest = time.time(), self._resolver.oldest()
            body["oldest"] = oldest and {
                "gid": oldest.gid,
                "branch": oldest.branch,
                "prepared_at": oldest.prepared_at,
                "age_s": round(max(0.0, now - oldest.prepared_at), 3),
            }
            blockers = self._manager.blockers() if isinstance(self._manager, TellsWhoBlocks) else ()
            body["locks"] = [_blocker(each, now) for each in blockers]
            if isinstance(self._manager, SharesDatabase) and (names := self._manager.reserving_operations):
                body["reserving_operations"] = names
            if isinstance(self._manager, CarriesEvents) and (topics := self._manager.topics):
                body["handled_topics"] = topics
            if coordinators := self._discovery.status():
                body["coordinators"] = coordinators
            if (alarms := self._metrics.alarms) is not None:
                body["alarms"] = alarms._asdict()
            if self._relay is not None:
                body["unsent"] = [
                    {
                        "topic": topic,
                        "since": count.oldest,
                        "heard": topic not in self._relay.unheard,
                        "trouble": self._relay.trouble,
                    }
                    for topic, count in self._relay.census.published.items()
                ]
        return in_json(json_bytes(body))

    async def metrics(self, _request: HttpRequest) -> HttpResponse:
        """Returns the Prometheus metrics."""
        return HttpResponse(200, {"Content-Type": "text/plain; version=0.0.4; charset=utf-8"}, self._metrics.render())


def _gid(text: str, name: str) -> Gid:
    try:
        return gid_in(text, name)
    except Malformed as error:
        raise Problem(400, "malformed", str(error)) from error


def _step(known: KnownStep, *, with_result: bool) -> dict[str, Any]:
    """Describes a saga step in enough detail for the coordinator to reconstruct the saga."""
    record = known.record
    shown = {
        "gid": known.gid,
        "branch": known.branch,
        "state": record.state.value,
        "kind": record.kind,
        "after": list(record.after),
        "deciding": record.deciding,
    }
    if with_result and record.result is not None:
        shown["result"] = json_value(record.result)
    if with_result and record.state is StepState.DONE and record.reason is not None:
        shown["result_lost"] = record.reason
    return shown


def _blocker(blocker: Blocker, now: float) -> dict[str, Any]:
    """Describes a lock holder, as text and as fields, with the number of branches that it blocks."""
    holder = blocker.holder
    return {
        "held_by": told(holder, now),
        "certain": holder.sure,
        "gid": holder.branch and holder.branch.gid,
        "branch": holder.branch and holder.branch.branch,
        "since": holder.since,
        "waiting": blocker.waiting,
        "refused": blocker.refused,
        "refused_at": blocker.refused_at,
    }


def _precedes(text: str, bound: Gid) -> bool:
    gid = Gid.parse(text)
    return gid is not None and gid.cluster == bound.cluster and gid.number < bound.number
