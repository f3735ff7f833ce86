"""Lets the worker processes of one web application act as one participant.

A resource manager orders the messages of each branch, caches state, and may be the only writer of its database. So only
one worker opens it, and holds a file lock for as long as it lives. The other workers forward their requests to that
worker through a Unix socket next to the lock file. When it exits or is killed, another worker takes the lock and
recovers as after any restart. In the meantime, requests are answered with an unknown outcome, and the coordinators
retry.
"""

import asyncio
import contextlib
import logging
import os
import socket
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

import aiohttp
from aiohttp import web
from yarl import URL

from ..records.file import AlreadyOpen, lock_exclusively, unlock
from ..settings import ServerSettings, SettingsError
from .access import Guard
from .exchange import HttpRequest, HttpResponse, RequestHandler
from .message_routes import body_of
from .on_aiohttp import routes
from .problems import UNAVAILABLE, Problem

_log = logging.getLogger(__name__)

_TRY_EVERY_S: Final = 0.1
"""How often a worker tries to take the lock. A failover takes this long, plus the recovery."""

_OPEN_AGAIN_S: Final = 2.0
"""The delay between attempts to open a manager that has failed to open, for example because its database is down."""

_CHECK_SOCKET_EVERY_S: Final = 1.0
"""How often the worker that has the manager checks that its socket file still exists."""

_KNOWN: Final = "Outlast-Known"
"""The header on the socket that says whether the forwarding worker has authenticated the caller."""

_PARTICIPANT: Final = "Outlast-Participant"
"""The header on the socket that names the participant of the forwarding worker. It is empty if that has no name."""

_LONGEST_NAME: Final = 64
"""The address of a Unix socket is limited to about a hundred bytes."""

_SAID: Final = ("Content-Type", "Allow", "Retry-After")

_MARGIN_S: Final = 10.0
"""How much longer than its own limits another worker may take to answer."""


class Workers:
    """One of the workers that share `path`. The context `work` opens the manager, and yields its request handler."""

    def __init__(
        self,
        path: Path,
        settings: ServerSettings,
        guard: Guard,
        work: Callable[[], AbstractAsyncContextManager[RequestHandler]],
    ) -> None:
        self._path, self._settings, self._work = path.absolute(), settings, work
        if len(os.fsencode(path.name)) > _LONGEST_NAME:
            raise SettingsError(
                f"socket: the file name may have at most {_LONGEST_NAME} bytes; the path of its directory may be longer"
            )
        self._forwarder = _Forwarder(guard, settings)
        self._own: RequestHandler | None = None

    def handler(self) -> RequestHandler:
        """Returns the handler for the next request: the manager in this worker, or the forwarder."""
        return self._own or self._forwarder

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Serves or forwards requests within this context. Raises `SettingsError`, and the exceptions of `work`."""
        async with AsyncExitStack() as stack:
            try:
                folder = os.open(self._path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            except OSError as error:
                raise SettingsError(f"socket: {self._path.parent} cannot be used: {error.strerror}") from error
            stack.callback(os.close, folder)
            # On Linux the address is short, however long the path is.
            where = f"/proc/self/fd/{folder}/{self._path.name}" if sys.platform == "linux" else str(self._path)
            await stack.enter_async_context(self._forwarder.through(where))
            turn = AsyncExitStack()
            stack.push_async_exit(turn)
            if not await self._begin(turn, where):
                waiting = asyncio.get_running_loop().create_task(self._wait(turn, where))
                stack.push_async_callback(_cancelled, waiting)
            yield

    async def _begin(self, turn: AsyncExitStack, where: str) -> bool:
        """Takes the lock and opens the manager until `turn` is closed. Returns False if another worker has the lock."""
        try:
            lock = lock_exclusively(self._path)
        except AlreadyOpen:
            return False
        except OSError as error:
            raise SettingsError(f"socket: {self._path} cannot be used: {error.strerror}") from error
        async with AsyncExitStack() as stack:
            stack.callback(unlock, lock)
            own = await stack.enter_async_context(self._work())
            await stack.enter_async_context(self._listening(own, where))
            self._own = own
            stack.callback(self._step_back)
            turn.push_async_exit(stack.pop_all())
        return True

    def _step_back(self) -> None:
        self._own = None

    async def _wait(self, turn: AsyncExitStack, where: str) -> None:
        """Retries until this worker has taken over. A failure may be transient, or may not affect other workers."""
        while True:
            await asyncio.sleep(_TRY_EVERY_S)
            try:
                if await self._begin(turn, where):
                    _log.info("this worker has taken over, and serves all workers that share %s", self._path)
                    return
            except Exception as error:  # noqa: BLE001  # see above
                _log.error("could not start the participant on socket %s; will retry: %s", self._path, error)
                await asyncio.sleep(_OPEN_AGAIN_S)

    @asynccontextmanager
    async def _listening(self, own: RequestHandler, where: str) -> AsyncIterator[None]:
        """Serves the requests that the other workers forward."""
        checked = _SameParticipant(own, self._settings.name, self._path)
        app = web.Application(client_max_size=self._settings.body_limit_bytes)
        app.add_routes(routes(lambda: checked, self._settings, known_by=_KNOWN))
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=self._settings.stop_within_s / 2)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(where)  # left by a worker that was killed
        await runner.setup()
        try:
            await _bind(runner, where)
            watching = asyncio.get_running_loop().create_task(self._keep_bound(runner, where))
            try:
                yield
            finally:
                await _cancelled(watching)
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(where)  # a cleanup job may have removed it already
            await runner.cleanup()

    async def _keep_bound(self, runner: web.AppRunner, where: str) -> None:
        """Creates the socket again whenever its file has been deleted, for example by a cleanup job."""
        failed = False
        while True:
            await asyncio.sleep(_CHECK_SOCKET_EVERY_S)
            if os.access(where, os.F_OK):
                continue
            try:
                await _bind(runner, where)
            except OSError as error:
                if not failed:
                    _log.error(
                        "the socket %s was deleted and cannot be created again: %s. The other workers cannot forward "
                        "requests: check its directory, and restart the application",
                        self._path,
                        error.strerror,
                    )
                failed = True
            else:
                failed = False
                _log.warning("the socket %s was deleted, and has been created again", self._path)


class _SameParticipant:
    """Rejects the requests of another participant with the same socket, whose work would go to the wrong database."""

    def __init__(self, handler: RequestHandler, name: str | None, path: Path) -> None:
        self._handler, self._name, self._path = handler, name, path
        self._logged: set[str] = set()

    async def answer(self, request: HttpRequest) -> HttpResponse:
        """Returns the handler's response, unless the request was meant for a participant of another name."""
        other = unquote(request.headers.get(_PARTICIPANT, ""))
        if not other or self._name in (None, other):
            return await self._handler.answer(request)
        detail = f"{self._name} and {other} use the same socket: give each participant its own socket"
        if other not in self._logged:
            self._logged.add(other)
            _log.error("%s instead of %s", detail, self._path)
        return Problem(503, "unavailable", detail).reply()


class _Forwarder:
    """Authenticates requests, and forwards them to the worker that has the manager."""

    def __init__(self, guard: Guard, settings: ServerSettings) -> None:
        self._guard, self._settings = guard, settings
        self._session: aiohttp.ClientSession | None = None

    @asynccontextmanager
    async def through(self, where: str) -> AsyncIterator[None]:
        """Forwards to the socket at `where` within this context. The socket is missing during a failover."""
        # `GET /branches` may wait for the listing in progress, and then for its own.
        longest_s = max(self._settings.answer_within_s, 2 * self._settings.list_within_s) + _MARGIN_S
        async with aiohttp.ClientSession(
            connector=aiohttp.UnixConnector(path=where, limit=0),
            timeout=aiohttp.ClientTimeout(total=longest_s),
            headers={_PARTICIPANT: quote(self._settings.name or "")},
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
        ) as self._session:
            yield

    async def answer(self, request: HttpRequest) -> HttpResponse:
        """Returns the response of the worker that has the manager."""
        known = "yes"
        try:
            self._guard.authenticate(request)
        except Problem as problem:
            if request.path != "/healthz":
                return problem.reply()
            known = "no"
        try:
            # Nothing is read, let alone decompressed, for a caller that is not authenticated.
            body = await body_of(request, self._settings) if (request.method, known) == ("POST", "yes") else None
        except Problem as problem:
            return problem.reply()
        return await self._forward(request, body, known)

    async def _forward(self, request: HttpRequest, body: bytes | None, known: str) -> HttpResponse:
        assert self._session is not None, "there are requests only within `through`"
        try:
            async with self._session.request(
                "GET" if request.method == "HEAD" else request.method,
                URL.build(scheme="http", host="worker", path=request.path, query=request.query),
                data=body,
                headers={"Content-Type": request.content_type or "application/octet-stream", _KNOWN: known},
                allow_redirects=False,
            ) as response:
                said = {name: response.headers[name] for name in _SAID if name in response.headers}
                return HttpResponse(response.status, said, await response.read())
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            _log.info("the worker that owns the resource manager is not responding: %r", error)
            return UNAVAILABLE.reply()


async def _bind(runner: web.AppRunner, where: str) -> None:
    """Makes `runner` listen on a new socket at `where`, instead of any earlier one. Open connections are kept."""
    for site in runner.sites:
        await site.stop()
    with contextlib.ExitStack() as on_failure:
        listener = on_failure.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(where)
        os.chmod(where, 0o600)  # before anybody can connect
        listener.setblocking(False)
        await web.SockSite(runner, listener).start()
        on_failure.pop_all()


async def _cancelled(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])
