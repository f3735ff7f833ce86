"""A participant inside a web application: it shares the application's HTTP server and its lifetime.

    participant = MountedParticipant(PostgresManager(dsn, operations), settings=ServerSettings(caller_token=token))

    app = FastAPI(lifespan=participant.lifespan)          # FastAPI, Starlette
    app.mount("/outlast", participant.asgi())

    application = participant.asgi(application, at="/outlast")      # Django, or any other ASGI application

    app.add_routes(participant.routes("/outlast"))        # aiohttp
    app.cleanup_ctx.append(participant.lifespan)

Register the participant with the URL of that path. docs/WEB.md has complete examples.
"""

import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from aiohttp import web

from ..manager import ResourceManager
from ..settings import ServerSettings, SettingsError, settings_or_default
from . import on_aiohttp, on_asgi
from .access import Guard
from .exchange import RequestHandler
from .lifespan import LazyStart, live
from .on_asgi import Application, Receive, Scope, Send, path_in
from .problems import Problem
from .routes import ServedManager
from .tls import coordinator_context
from .workers import Workers


class MountedParticipant:
    """Serves a resource manager as part of a web application.

    manager: a resource manager, or a factory for one if the application is started more than once.
    settings: without a `caller_token`, only processes on this machine are accepted. TLS and connection limits are left
        to the application's server.
    socket: required if the application has several worker processes. It is a path that only these workers use. One
        worker opens the manager, and the others forward their requests to it (see `workers`).

    Raises `SettingsError`.
    """

    def __init__(
        self,
        manager: ResourceManager | Callable[[], ResourceManager],
        *,
        settings: ServerSettings | None = None,
        socket: str | os.PathLike[str] | None = None,
    ) -> None:
        self._manager, self._settings = manager, settings_or_default(settings, ServerSettings)
        self._socket = None if socket is None else Path(socket)
        if self._socket is not None and not callable(manager):
            raise SettingsError(
                "with a socket, pass a function that creates the manager, because only one worker needs it"
            )
        if self._settings.certificate is not None:
            raise SettingsError(
                "certificate and key cannot be set for a mounted participant: the application's server handles TLS"
            )
        self._handler: Callable[[], RequestHandler] | None = None
        self._lazy_start: LazyStart | None = LazyStart(self._life)
        self._was_opened = False

    # -------------------------------------------------------------------------------------------- lifecycle

    @asynccontextmanager
    async def lifespan(self, _app: object = None) -> AsyncIterator[None]:
        """Runs the participant within this context. Raises the exceptions of the manager's `open`."""
        self._lazy_start = None
        async with self._life():
            yield

    @asynccontextmanager
    async def _life(self) -> AsyncIterator[None]:
        if self._handler is not None:
            raise RuntimeError(
                "this participant has already been started: use its lifespan only once in the application"
            )
        try:
            if self._socket is None:
                async with self._work() as service:
                    self._handler = lambda: service
                    yield
            else:
                workers = Workers(self._socket, self._settings, Guard(self._settings, local_only=True), self._work)
                async with workers.running():
                    self._handler = workers.handler
                    yield
        finally:
            self._handler = None

    @asynccontextmanager
    async def _work(self) -> AsyncIterator[ServedManager]:
        service = ServedManager(self._made(), self._settings, local_only=True)
        try:
            trusted = coordinator_context(self._settings)
            found = await service.open()
            service.begin(found, tls=trusted)
            yield service
        finally:
            # Remaining callers are told that the outcome is unknown, and retry.
            await service.finish()
            await service.close()

    def _made(self) -> ResourceManager:
        if callable(self._manager):
            return self._manager()
        if self._was_opened:
            raise RuntimeError(
                "a resource manager can be opened only once: pass MountedParticipant a function that creates one"
            )
        self._was_opened = True
        return self._manager

    def _running(self) -> RequestHandler:
        if self._handler is None:
            detail = (
                "the participant is not running: see the log, or check that the application uses its lifespan "
                "(`outlast help WEB`)"
            )
            raise Problem(503, "unavailable", detail)
        return self._handler()

    # -------------------------------------------------------------------------------------------- adapters

    def routes(self, at: str) -> list[web.RouteDef]:
        """Returns the routes for an aiohttp application, under the path `at`."""
        return on_aiohttp.routes(self._running, self._settings, at=_checked(at))

    def asgi(self, application: Application | None = None, *, at: str = "") -> Application:
        """Returns an ASGI application, either to be mounted, or wrapping `application` with the participant under `at`.

        A wrapping application starts and stops the participant with the server. A mounted one receives no lifespan
        events, so the outer application must use `lifespan`. Without any lifespan, the participant starts with the
        first request for one of its own routes.
        """
        if (application is None) != (not at):
            raise ValueError('application and at must be given together: asgi(application, at="/outlast")')
        place = _checked(at) if at else ""

        async def answer(scope: Scope, receive: Receive, send: Send) -> None:
            if scope["type"] == "lifespan":
                await live(self.lifespan, application, scope, receive, send)
                return
            path = path_in(scope)
            if application is not None and not path.startswith(f"{place}/"):
                await application(scope, receive, send)
            elif scope["type"] == "http":
                if self._handler is None and self._lazy_start is not None:
                    await self._lazy_start.begin()
                most = self._settings.body_limit_bytes
                await on_asgi.answer(self._running, path[len(place) :], most, scope, receive, send)
            else:
                await send({"type": "websocket.close"})

        return answer


def _checked(at: str) -> str:
    if not at.startswith("/") or at.endswith("/"):
        raise ValueError(f"a path must begin with a slash and must not end with one, such as /outlast; not {at!r}")
    return at
