"""The request, response and route types of a node's API. Only streaming routes depend on aiohttp."""

from collections.abc import Awaitable, Callable, Mapping
from math import ceil
from typing import Any, Final, NamedTuple

from aiohttp import web
from multidict import MultiMapping

from ..callers import Caller
from ..errors import OutlastError
from ..protocol.record import Record
from ..reading.json_text import json_answer, json_bytes
from ..serving.answers import HttpResponse, in_json

__all__ = [
    "HOW_TO_OPEN_LINK",
    "KEY_HEADER",
    "PROBLEM_TYPE",
    "HttpResponse",
    "Request",
    "Route",
    "Stream",
    "answer",
    "in_json",
    "problem",
    "refusal",
]

KEY_HEADER: Final = "Idempotency-Key"
PROBLEM_TYPE: Final = "application/problem+json"
HOW_TO_OPEN_LINK: Final = "To answer in a browser, open the signed link's `page` or `url`"


class Request(Record, frozen=True):
    """An authenticated request with its complete body.

    path: the path as sent, including the query string.
    parts: the values of the parameters in the route's path.
    """

    method: str
    path: str
    parts: Mapping[str, str]
    query: MultiMapping[str]
    headers: MultiMapping[str]
    caller: Caller
    body: bytes = b""


class Route(NamedTuple):
    """A handler, and the method and path that it serves. The handler may raise `OutlastError`; see `refusal`.

    path: may contain parameters in braces, as in `/v1/transactions/{gid}`. Only POST and PUT requests have a body.
    """

    method: str
    path: str
    answer: Callable[[Request], Awaitable[HttpResponse]]


class Stream(NamedTuple):
    """A route whose request or response body is too large for memory, and is streamed by aiohttp."""

    method: str
    path: str
    answer: Callable[[web.Request, Caller], Awaitable[web.StreamResponse]]


def answer(value: dict[str, Any], *, status: int = 200) -> HttpResponse:
    """A JSON answer."""
    return in_json(json_answer(value), status=status)


def refusal(error: OutlastError, headers: dict[str, str] | None = None) -> HttpResponse:
    """The error response for `error`."""
    return problem(
        error.status, error.title, error.detail, code=error.code, retry_after_s=error.retry_after_s, headers=headers
    )


def problem(
    status: int,
    title: str,
    detail: str,
    *,
    code: str,
    retry_after_s: float | None = None,
    headers: dict[str, str] | None = None,
) -> HttpResponse:
    """An error in the format of RFC 9457. `Retry-After` is in whole seconds; `retry_after_s` in the body is exact."""
    body: dict[str, Any] = {
        "type": f"urn:outlast:problem:{code}",
        "title": title,
        "status": status,
        "detail": detail,
        "code": code,
    }
    kept = {**(headers or {}), "Outlast-Code": code}
    if status == 401:
        kept["WWW-Authenticate"] = 'Bearer error="invalid_token"' if code == "forbidden" else "Bearer"
    if retry_after_s is not None:
        body["retry_after_s"] = retry_after_s
        kept["Retry-After"] = str(max(1, ceil(retry_after_s)))
    return HttpResponse(status, {**kept, "Content-Type": PROBLEM_TYPE}, json_bytes(body))
