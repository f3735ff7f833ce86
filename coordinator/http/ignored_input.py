"""Warns about parts of a request that have no effect, although the client probably relies on them.

Such requests are still carried out, because a gateway may add query parameters and headers of its own, and earlier
releases accept them. The warnings name no values, which may be secrets.

The exception is a refusal in the query string. Ignoring it would approve the step, so that request is rejected.
"""

import logging
import re
from typing import Final

from multidict import MultiMapping

from outlast.cluster.replication.network.log_limiter import LogLimiter

from ..serving.request_heads import Head
from .exchange import KEY_HEADER, HttpResponse
from .forwarder import PASSED_ON

_log = logging.getLogger(__name__)

WARNING_HEADER: Final = "Outlast-Warning"

_KEYED_PATHS: Final = ("/v1/transactions", "/v1/transactions/begin")
_KEY_LIKE: Final = re.compile("dempot|^key$", re.IGNORECASE)
_NAMES_MAX: Final = 5
_NAME_LENGTH_MAX: Final = 40


class IgnoredInput:
    """What a node ignores in the requests with one head. An instance is falsy if no warning is possible."""

    def __init__(self, head: Head) -> None:
        self._parameters: list[str] = []
        self._keys: list[str] = []
        self._is_listing = head.method == "GET" and head.url.path == "/v1/transactions"
        # Reads have query parameters of their own. A forwarded request was checked by the node that received it.
        if head.method in ("GET", "HEAD") or PASSED_ON in head.headers:
            return
        self._parameters = list(dict.fromkeys(head.url.query))
        if head.url.path in _KEYED_PATHS:
            self._keys = [f"the query parameter {_quoted(name)}" for name in self._parameters if _KEY_LIKE.search(name)]
            self._keys += [
                f"the header {_quoted(name)}"
                for name in head.headers
                if _KEY_LIKE.search(name) and name.lower() != KEY_HEADER.lower()
            ]

    def __bool__(self) -> bool:
        return bool(self._parameters or self._keys or self._is_listing)

    def warning(self, headers: MultiMapping[str]) -> str | None:
        """The warning for one request. `headers` includes the idempotency key, which a cached head lacks."""
        if self._is_listing and (headers.get("Content-Length", "0") != "0" or "Transfer-Encoding" in headers):
            return "the body was ignored, because GET only lists transactions. Use POST to submit a transaction"
        if self._keys and KEY_HEADER not in headers:
            return (
                f"{self._keys[0]} was ignored, so a retry would run the transaction again. Send the idempotency key in "
                f"the header {KEY_HEADER}"
            )
        if self._parameters:
            names = ", ".join(map(_quoted, self._parameters[:_NAMES_MAX]))
            return f"the query string ({names}) was ignored. This request takes no query parameters"
        return None


class InputWarnings:
    """Reports one node's warnings to the client, and logs each of them at most once per minute for each caller."""

    def __init__(self) -> None:
        self._limiter = LogLimiter(_log)

    def report(self, warning: str, response: HttpResponse, *, caller: str, route: str) -> HttpResponse:
        """Log the warning, and return the response with the warning in a header."""
        self._limiter.warn(caller, warning, f"{route}: {warning}")
        if (earlier := response.headers.get(WARNING_HEADER)) is not None:
            warning = f"{earlier}. Also, {warning}"
        return HttpResponse(response.status, {**response.headers, WARNING_HEADER: warning}, response.body)


def _quoted(name: str) -> str:
    return ascii(str(name[:_NAME_LENGTH_MAX]))
