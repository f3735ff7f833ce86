"""Connects the parts of a participant's server and dispatches its requests, independent of the HTTP server."""

import inspect
import logging
import random
import ssl
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from outlast.coordinator.protocol.messages import Answer, StepRequest

from ..events.outbox import CarriesEvents
from ..events.relay import Relay
from ..manager import Envelope, InDoubt, ListsOperations, ResourceManager, SharesDatabase, Unavailable
from ..settings import ServerSettings
from .access import Gone, Guard
from .discovery import Discovery
from .exchange import HttpRequest, HttpResponse
from .intake import Intake
from .listings import Listings
from .message_routes import Messages
from .metrics import EventMetrics, Metrics
from .problems import Problem, failed_query, unavailable
from .resolver import Resolver
from .sweeps import Sweeps
from .views import Views

_log = logging.getLogger(__name__)

_NOBODY: Final = HttpResponse()
"""The response for a caller that has disconnected. It is never sent."""

_WARN_AGAIN_S: Final = 1.0

_NOT_A_NODE: Final = ": this server is a participant, so use the URL of a cluster node instead"

_CALLS: Final = ("/prepare", "/commit", "/abort", "/do", "/undo", "/halt")

METHODS: Final[Mapping[str, str]] = {
    **dict.fromkeys((*_CALLS, "/open_sagas", "/batch"), "POST"),
    **dict.fromkeys(("/branches", "/events", "/healthz", "/metrics"), "GET"),
}
"""Every path, with its HTTP method. GET routes also accept HEAD."""


_Route = Callable[[HttpRequest], Awaitable[HttpResponse]]


class ServedManager:
    """A resource manager with its routes and background tasks. `rng` supplies jitter. For `local_only`, see `Guard`."""

    def __init__(
        self,
        manager: ResourceManager,
        settings: ServerSettings,
        *,
        rng: random.Random | None = None,
        local_only: bool = False,
    ) -> None:
        self._manager = manager
        self._settings = settings
        self._listings = Listings(manager.in_doubt)
        shares = isinstance(manager, SharesDatabase)
        self._resolver = Resolver(settings, self._finish, held=self._listings.get, rng=rng, may_share_database=shares)
        self._discovery = Discovery(settings, self._resolver.discovered)
        # The metrics are not read before the intake exists.
        self._metrics = Metrics(
            prepared=lambda: self._resolver.held,
            oldest_s=self._resolver.oldest_s,
            working=lambda: self._intake.working,
            waiting=lambda: self._intake.waiting,
        )
        self._sweeps = Sweeps(self._listings, self._resolver, self._metrics, settings.sweep_every_s)
        self._intake = Intake(manager, settings, heard=self._heard, lost=self._sweeps.lost)
        self._relay = (
            Relay(manager.outbox, settings, self._discovery.peers_of_first)
            if isinstance(manager, CarriesEvents)
            else None
        )
        if self._relay is not None:
            self._metrics.registry.register(EventMetrics(self._relay))
        self._guard = Guard(settings, local_only=local_only)
        self._messages = Messages(manager, self._intake, settings, self._relay)
        self._views = Views(
            manager,
            settings,
            guard=self._guard,
            intake=self._intake,
            listings=self._listings,
            resolver=self._resolver,
            discovery=self._discovery,
            metrics=self._metrics,
            relay=self._relay,
        )
        self._routes: Mapping[str, _Route] = {
            **dict.fromkeys(_CALLS, self._messages.single),
            "/open_sagas": self._messages.open_sagas,
            "/batch": self._messages.batch,
            "/branches": self._views.branches,
            "/events": self._views.events,
            "/healthz": self._views.healthz,
            "/metrics": self._views.metrics,
        }
        assert self._routes.keys() == METHODS.keys()
        self._warn_again_at = 0.0
        self._has_opened = False

    def _heard(self, envelope: Envelope, answer: Answer) -> None:
        if isinstance(envelope.message, StepRequest):
            self._metrics.step_answered(answer)
        self._sweeps.heard(envelope, answer)
        if self._relay is not None:
            self._relay.heard()

    async def _finish(self, envelope: Envelope) -> Answer | None:
        return await self._intake.submit(envelope)

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics to which the participant subscribes, to be given when it is registered."""
        return self._manager.topics if isinstance(self._manager, CarriesEvents) else ()

    @property
    def operations(self) -> tuple[str, ...]:
        """The names of the participant's operations, to be given when it is registered. Empty if they are unknown."""
        return self._manager.operation_names if isinstance(self._manager, ListsOperations) else ()

    def poll_for_events(self) -> None:
        """Looks for published events right away, instead of at the next poll."""
        if self._relay is not None:
            self._relay.poll_now()

    async def answer(self, question: HttpRequest) -> HttpResponse:
        """Dispatches a request to its route, and turns errors into responses."""
        try:
            if question.path != "/healthz":
                self._guard.authenticate(question)
            route = self._routes.get(question.path)
            if route is None:
                hint = _NOT_A_NODE if question.path.startswith("/v1/") else ""
                return Problem(404, "not_found", f"there is no route {question.path:.100}{hint}").reply()
            wanted = METHODS[question.path]
            if question.method != wanted and (question.method, wanted) != ("HEAD", "GET"):
                allowed = "GET, HEAD" if wanted == "GET" else wanted
                return Problem(405, "method_not_allowed", f"use {allowed}").reply(Allow=allowed)
            return await route(question)
        except Problem as problem:
            return problem.reply()
        except Gone:
            return _NOBODY
        except Unavailable as error:
            self._log_unavailable(question.path, error)
            is_query = METHODS.get(question.path) == "GET"
            return (failed_query(error.cause) if is_query else unavailable(error.cause)).reply()

    def _log_unavailable(self, path: str, error: Unavailable) -> None:
        """Logs a failed request. A failed query leaves no outcome unknown, and the leader retries it often."""
        if METHODS.get(path) != "GET":
            _log.error("%s: %s", path, error)  # a traceback would add nothing
        elif (now := time.monotonic()) >= self._warn_again_at:
            self._warn_again_at = now + _WARN_AGAIN_S
            _log.warning("%s: %s", path, error)

    # The lifecycle is `open`, `begin`, requests, `finish`, and `close` after the last request has been answered.

    async def open(self) -> Sequence[InDoubt]:
        """Recovers, and returns the in-doubt branches. Raises the exceptions of the manager's `open`."""
        self._metrics.listen()
        opening: object = self._manager.open()
        found: Sequence[InDoubt] | None = await opening if inspect.isawaitable(opening) else None
        if found is None:
            raise TypeError(
                f"{type(self._manager).__name__}.open must be an `async def` that returns the prepared branches. In a "
                "subclass, end it with `return await super().open()`"
            )
        self._has_opened = True
        return found

    def begin(self, found: Sequence[InDoubt], *, tls: ssl.SSLContext | bool) -> None:
        """Starts the resolver, node discovery, the sweeps and the event relay. For `tls`, see `Resolver.start`."""
        self._resolver.start(found, tls=tls)
        self._discovery.start(tls=tls)
        self._sweeps.start()
        if self._relay is not None:
            self._relay.start()

    async def finish(self) -> None:
        """Stops the background tasks, finishes the running batches, and answers the remaining requests."""
        if self._relay is not None:
            await self._relay.stop()
        await self._sweeps.stop()
        await self._discovery.stop()
        await self._resolver.stop()
        await self._intake.stop()
        await self._sweeps.close()

    async def close(self) -> None:
        """Closes the manager."""
        await self._listings.stop()
        try:
            await self._manager.close()
        except Exception as error:
            if self._has_opened:
                raise
            # A `close` that needs what `open` sets up must not hide the reason why `open` failed.
            _log.warning("the participant failed to start, and closing it failed too: %r", error)
        self._metrics.close()
