"""Adapts a participant's routes to ASGI: servers such as uvicorn, and frameworks such as FastAPI and Django."""

from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from functools import partial
from typing import Any
from urllib.parse import parse_qsl

from multidict import CIMultiDict, MultiDict

from .exchange import HttpRequest, HttpResponse, RequestHandler, content_type_in
from .problems import Problem, too_large

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]


def path_in(scope: Scope) -> str:
    """Returns the request's path relative to the point at which a framework has mounted this application."""
    path, root = str(scope["path"]), str(scope.get("root_path") or "").rstrip("/")
    # With `FastAPI(root_path=...)`, the root begins with a prefix that a proxy may have removed from the path.
    proxy_prefix = str(scope.get("app_root_path") or "")
    for prefix in (root, root.removeprefix(proxy_prefix)):
        if f"{path}/".startswith(f"{prefix}/"):
            return path[len(prefix) :]
    return path


async def answer(
    service: Callable[[], RequestHandler], path: str, most: int, scope: Scope, receive: Receive, send: Send
) -> None:
    """Answers an HTTP request. `service` returns the handler, and may raise `Problem`. `most` limits the body."""
    try:
        reply = await service().answer(_request(scope, path, partial(_read, receive, most)))
    except Problem as problem:
        reply = problem.reply()
    await send({"type": "http.response.start", "status": reply.status, "headers": list(_headers(reply))})
    await send({"type": "http.response.body", "body": b"" if scope["method"] == "HEAD" else reply.body})


def _headers(reply: HttpResponse) -> Iterable[tuple[bytes, bytes]]:
    yield b"content-length", str(len(reply.body)).encode()
    for name, value in reply.headers.items():
        yield name.lower().encode(), value.encode()


def _request(scope: Scope, path: str, body: Callable[[], Awaitable[bytes]]) -> HttpRequest:
    """Builds the request. It is never verified, because the server's TLS settings are for the application's users."""
    headers = CIMultiDict((name.decode("latin-1"), value.decode("latin-1")) for name, value in scope["headers"])
    return HttpRequest(
        str(scope["method"]),
        path,
        MultiDict(parse_qsl(scope.get("query_string", b"").decode("latin-1"), keep_blank_values=True)),
        headers,
        content_type_in(headers),
        body,
        lambda: False,  # ASGI reports a disconnect only to a task that waits for it
        str((scope.get("client") or [""])[0]),
    )


async def _read(receive: Receive, most: int) -> bytes:
    parts: list[bytes] = []
    size = 0
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise Problem(400, "malformed", "the body could not be read: it is truncated")
        part = message.get("body", b"")
        size += len(part)
        if size > most:
            raise too_large(most)
        parts.append(part)
        if not message.get("more_body", False):
            return b"".join(parts)
