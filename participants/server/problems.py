"""A participant's error responses: problem+json (RFC 9457), with a machine-readable `code`."""

from http import HTTPStatus
from typing import Any, Final

from outlast.coordinator.protocol.causes import Cause
from outlast.coordinator.reading.json_text import json_bytes

from .exchange import HttpResponse

_PROBLEM_TYPE: Final = "application/problem+json"


class Problem(Exception):
    """A request that is answered with an error. `detail` is for people, `code` and `cause` for programs."""

    def __init__(self, status: int, code: str, detail: str, cause: Cause | None = None) -> None:
        super().__init__(detail)
        self.status, self.code, self.detail, self.cause = status, code, detail, cause

    def body(self) -> dict[str, Any]:
        """The problem+json object."""
        return {
            "type": "about:blank",
            "title": HTTPStatus(self.status).phrase,
            "status": self.status,
            "detail": self.detail,
            "code": self.code,
            **({} if self.cause is None else {"cause": self.cause.value}),
        }

    def reply(self, **more: str) -> HttpResponse:
        """Returns the complete response, with `more` as additional headers."""
        headers = {"Content-Type": _PROBLEM_TYPE, **more}
        if self.status == 401:
            headers["WWW-Authenticate"] = 'Bearer error="invalid_token"' if self.code == "forbidden" else "Bearer"
        if self.status == 503:
            headers["Retry-After"] = "1"
        return HttpResponse(self.status, headers, json_bytes(self.body()))


UNAVAILABLE: Final = Problem(
    503, "unavailable", "the outcome is unknown; retry. Unless the participant is shutting down, its log says why"
)


def failed_query(cause: Cause | None) -> Problem:
    """Returns the error for a request that only reads, and therefore has no outcome that could be unknown."""
    detail = "the participant cannot read its records; see its log" if cause is None else cause.text
    return Problem(503, "unavailable", detail, cause)


def unavailable(cause: Cause | None, exception_class: str | None = None) -> Problem:
    """Returns the error for an unknown outcome. Older nodes ignore the cause, but quote the detail."""
    if exception_class is not None:
        detail = f"the participant raised {exception_class}, so the outcome is unknown; its log has the traceback"
        return Problem(503, "unavailable", detail)
    if cause is None:
        return UNAVAILABLE
    return Problem(503, "unavailable", f"{cause.text}, so the outcome is unknown; retry", cause)


def too_large(limit_bytes: int) -> Problem:
    """Returns the error for a body above the limit."""
    return Problem(413, "too_large", f"a body may have at most {limit_bytes} bytes")
