"""Logs requests that look as if a proxy's redirect had changed their meaning.

After a 301, 302 or 303, most clients repeat a POST as a GET, and `curl -L -X POST` repeats it without its body. A
correct program can send exactly the same requests, so they are still carried out.
"""

import logging
from typing import Final

from outlast.cluster.replication.network.log_limiter import LogLimiter

from .exchange import Request

_log = logging.getLogger(__name__)

_QUOTED_MAX: Final = 200

_REMEDY: Final = "give the client the final URL, for example with https:// instead of http://"


class RedirectWarnings:
    """One node's warnings. They are limited per key or step, so that a repeated one does not hide another."""

    def __init__(self) -> None:
        self._limiter = LogLimiter(_log)

    def check_listing(self, request: Request, key: str | None) -> None:
        """Warn if a listing was probably a submission. key: the request's `Idempotency-Key` header."""
        if request.method == "GET" and not request.query and key:
            quoted = repr(key[:_QUOTED_MAX])
            self._limiter.warn(
                request.caller.name,
                quoted,
                f"GET /v1/transactions was sent with the Idempotency-Key {quoted}, and started no transaction. If the"
                f" client meant to submit one, a redirect has probably changed its POST into a GET: {_REMEDY}",
            )

    def check_completion(self, request: Request) -> None:
        """Warn if a completion, which has succeeded, may have lost a refusal together with its body."""
        # Other clients, and nodes that forward a request, announce an empty body with `Content-Length: 0`.
        if not request.body and "Content-Length" not in request.headers:
            step = f"{request.parts['branch']} of {request.parts['gid']}"
            self._limiter.warn(
                request.caller.name,
                step,
                f"a request without a body was accepted as an approval of the step {step}. If that was intended, send"
                f" {{}} to avoid this warning. Otherwise, a redirect has probably dropped the body: {_REMEDY}",
            )
