"""Signed links, which let someone without the token complete or refuse one saga step until the link expires.

A signed link, called an address in the API, is the step's completion path plus an expiry time and a signature. Any node
can verify the link and then forward it as an ordinary request. Nothing is stored, and the leader may run older
software.
"""

import hashlib
import hmac
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cache
from math import ceil
from typing import Any, Final
from urllib.parse import quote

from multidict import MultiDict, MultiMapping

from ...errors import NotFound, OutlastError, WrongAddress
from ...protocol.record import replace
from ...protocol.transaction import NOTHING_HEARD
from ...reading.json_text import json_value
from ...serving.large_work import aside
from ...serving.request_heads import Head
from ..exchange import HttpResponse, Request, Route, Stream, answer, problem, refusal
from ..ignored_input import WARNING_HEADER
from ..parsing.fields import only, seconds
from ..rendering import date, transaction
from .route_group import RouteGroup

_OPEN: Final = ("waiting", "running", "started")
"""The states of steps that can be completed, now or later. Only sagas have these states."""

_ADDRESS: Final = "/v1/transactions/{gid}/branches/{branch}/address"

_LINK_ERRORS: Final = {
    "malformed": 'the body must be a JSON object, such as {} or {"refused": "REASON"}',
    "unknown_field": 'the body has an unknown field; nothing was done. Send {} or {"result": VALUE} to approve the '
    'step, or {"refused": "REASON"} to refuse it',
    "misplaced_field": 'send the refusal in the body, as {"refused": "REASON"}, not in the query string',
    "invalid_note": 'refused must be a short text that gives the reason, as in {"refused": "REASON"}',
    "not_open": "this step is not waiting for an answer: it has already been answered, has timed out, has been "
    "cancelled, or has not begun yet",
    "not_refusable": "this step can be completed, but not refused",
}
"""Explanations for the holder of a link, by error code. They are fixed, so that they reveal nothing of the saga."""


def is_signed_link(route: Route | Stream, query: MultiMapping[str]) -> bool:
    """Whether the request relies on a signature instead of the token. A link never allows creating another link."""
    return "proof" in query and (route.path.endswith("/complete") or (route.method, route.path) == ("GET", _ADDRESS))


def repaired_link(head: Head, public_url: str | None) -> HttpResponse | None:
    """A redirect to the form if a mail filter has turned the `#` of a link into `%23`, and otherwise None."""
    if head.method not in ("GET", "HEAD") or not head.url.path.startswith("/#/complete/"):
        return None
    # Without a public URL, only a relative location keeps a proxy's path prefix.
    root = f"{public_url}/" if public_url else "./" + "../" * (head.url.raw_path.count("/") - 1)
    query = head.url.raw_query_string
    link = quote(head.url.path[1:] + (query and f"?{query}"), safe="#/?=&+%", errors="replace")
    return HttpResponse(302, {"Location": root + link, "Cache-Control": "no-store"})


class SignedLinks(RouteGroup):
    """Creates and verifies signed links."""

    def routes(self) -> list[Route]:
        """The routes of this group."""
        return [Route("POST", _ADDRESS, self._make), Route("GET", _ADDRESS, self._state)]

    @property
    def _signing_tokens(self) -> Sequence[str]:
        """The first one signs new links, and all of them verify."""
        return self._credentials.tokens or ("",)

    async def _make(self, request: Request) -> HttpResponse:
        gid, branch = request.parts["gid"], request.parts["branch"]
        body = await self._read(request, dict)
        only(body, ("valid_s",), "the body")
        valid_s = seconds(body.get("valid_s", 86_400), "valid_s", self._limits.max_saga_timeout_s, "max_saga_timeout_s")
        txn = await self._transaction(request)
        if isinstance(txn, HttpResponse):
            return txn
        steps = [each["branch"] for each in txn["branches"] if each["state"] in _OPEN and each["kind"] != "wait"]
        if branch not in steps:
            names = ", ".join(steps) or "none"
            for step in txn["branches"]:
                if step["branch"] == branch and step["state"] not in _OPEN:
                    raise NotFound(f"{branch} of {gid} cannot be completed, because its state is {step['state']}")
            raise NotFound(f"{gid} has no step {branch[:100]!r} that can be completed; its open steps are: {names}")
        until = ceil(self._clock.wall_ms() / 1000 + valid_s)
        proof = (await _proof(self._signing_tokens[0], gid, branch, str(until))).decode()
        path = f"{_transaction_path(request)}/branches/{branch}/complete?until={until}&proof={proof}"
        page = f"/#/complete/{gid}/{branch}/{until}/{proof}"
        url = self._config.public_url and self._config.public_url + page
        return answer({"path": path, "page": page, "url": url, "until": date(until * 1000)})

    async def _state(self, request: Request) -> HttpResponse:
        """Whether the step still waits for an answer, so that the form can say so before it is filled in."""
        txn = await self._transaction(request)
        if isinstance(txn, HttpResponse):
            return txn
        for step in txn["branches"]:
            if step["branch"] == request.parts["branch"]:
                state = _state_of(txn, step)
                deadline = _deadline_of(txn, step) if state == "open" else None
                return answer({"state": state} | ({} if deadline is None else {"deadline": deadline}))
        raise NotFound(f"{txn['gid']} has no step {request.parts['branch'][:100]!r}")

    async def _transaction(self, request: Request) -> dict[str, Any] | HttpResponse:
        """The request's transaction as the leader shows it, or the leader's error response."""

        async def here() -> HttpResponse:
            self._require_access(request, request.parts["gid"])
            txn = self._ledger.time.shown(self._requests.read(request.parts["gid"]))
            return answer(transaction(txn, NOTHING_HEARD, self._driver.waiting_for(txn)))

        path = _transaction_path(request)
        shown = await self._relay.run(Request("GET", path, {}, MultiDict(), request.headers, request.caller), here)
        if shown.status != 200:
            return shown
        txn: dict[str, Any] = await aside(len(shown.body), lambda: json_value(shown.body))
        return txn

    async def check(self, parts: Mapping[str, str], query: MultiMapping[str]) -> None:
        """Raise `WrongAddress` unless the link was signed by a node and has not expired."""
        until, given = query.get("until", ""), query["proof"].encode("utf-8", "replace")
        proofs = [await _proof(token, parts["gid"], parts["branch"], until) for token in self._signing_tokens]
        matches = [hmac.compare_digest(given, proof) for proof in proofs]
        if not any(matches):
            raise WrongAddress(
                "this signed link is incomplete or was altered, or the cluster token that signed it has been replaced; "
                "nothing was done"
            )
        if int(until) * 1000 < self._clock.wall_ms():
            raise WrongAddress("this signed link has expired; nothing was done", code="expired_address")

    async def answer(self, route: Callable[[Request], Awaitable[HttpResponse]], request: Request) -> HttpResponse:
        """Call `route` for the holder of a link, who must not see the transaction or the details of an error."""
        try:
            told = await route(replace(request, path=request.path.partition("?")[0]))  # the proof goes no further
        except OutlastError as error:
            told = refusal(error)
        if told.status == 200:
            if request.method != "POST":
                return told
            empty = answer({})
            warning = {name: value for name, value in told.headers.items() if name == WARNING_HEADER}
            return HttpResponse(empty.status, {**empty.headers, **warning}, empty.body)
        kept = {name: value for name, value in told.headers.items() if name == "Retry-After"}
        code = told.headers.get("Outlast-Code", "internal")
        detail = _LINK_ERRORS.get(code, "see `code` for the cause. Requests with a signed link get no further details")
        return problem(told.status, "The request failed", detail, code=code, headers=kept)


def _transaction_path(request: Request) -> str:
    return request.path.partition("/branches/")[0]


def _state_of(txn: Mapping[str, Any], step: Mapping[str, Any]) -> str:
    """`open`, `answered`, or `closed` if the step was cancelled or timed out, or the saga has dropped its result."""
    was_refused = (txn["reason"] or "").startswith(f"{step['branch']} refused: ")
    if step["state"] == "done" or "result" in step or was_refused:
        return "answered"
    return "open" if step["state"] in _OPEN else "closed"


def _deadline_of(txn: Mapping[str, Any], step: Mapping[str, Any]) -> str | None:
    """When the step or its saga times out. Pivots and retry steps accept an answer after any deadline."""
    if step["kind"] != "step":
        return None
    # Only a step that has begun has a deadline of its own, which is never later than the saga's.
    own = (each["until"] for each in txn.get("waiting_for", ()) if each["branch"] == step["branch"])
    deadline: str | None = next(own, txn.get("expires_at"))
    return deadline


@cache
def _key(token: str) -> bytes:
    """Derive the signing key. It takes 70 ms and 16 MiB, so that a link's holder cannot brute-force a weak token."""
    return hashlib.scrypt(token.encode(), salt=b"outlast: the address of a step", n=1 << 14, r=8, p=1)


async def _proof(token: str, gid: str, branch: str, until: str) -> bytes:
    """Sign a link with the token's key. Names cannot contain slashes, so the signed text is unambiguous."""
    key = await aside(16 << 20, lambda: _key(token))
    return hmac.new(key, f"{gid}/{branch}/{until}".encode("utf-8", "replace"), hashlib.sha256).hexdigest().encode()
