"""Serves `/v1/transactions` and `/v1/outcomes`, which submit, query, complete, abort and resolve transactions."""

import asyncio
import random
from dataclasses import replace
from functools import partial
from typing import Any, Final

from ...callers import Role
from ...errors import BadRequest, Conflict, NoLeader, NotFound, NotLeader, OutcomeUnknown, Unprocessable
from ...leader.requests import ANSWERS_WITHIN_S, HELD_AT_MOST_S
from ...leader.waiting import Awaited, Waiting
from ...ledger.generated_keys import given
from ...protocol.causes import OPERATION_FAILED, is_compensation_failure, may_have_exception
from ...protocol.entries import Decided
from ...protocol.registry import PROTOCOLS, SAGA, owed_branches
from ...protocol.transaction import NOTHING_HEARD, Decision, Transaction
from ...reading.false_approvals import approval_warning, expresses_refusal, looks_like_refusal
from ...reading.json_text import json_answer, json_bytes
from ...reading.names import fault_of
from ...wire import BRANCH_HEADER, CLUSTER_HEADER, IN_DOUBT_HEADER
from .. import rendering
from ..exchange import KEY_HEADER, HttpResponse, Request, Route, answer, in_json, refusal
from ..ignored_input import InputWarnings
from ..parsing import requests as parsing
from ..permissions import require_event, require_own_transaction, require_participants
from ..redirects import RedirectWarnings
from .route_group import Parts, RouteGroup
from .submission import Submission

WAIT_HEADER: Final = "Outlast-Wait-Ms"
"""The header that says how much longer the client will wait for a response."""

_EXTRA_WAIT_S: Final = 1.0
"""A wait may last this much longer than the transaction's own timeout, so that it includes the abort at the timeout."""

_ACKNOWLEDGED: Final = "acknowledged"
"""What `wait=ended` means in the commit of a transaction that named its participants."""

_ROWS_AT_ONCE: Final = 500
"""Transactions that are read for a page before other work gets a turn: a long list must not delay heartbeats."""

_BYTES_AT_ONCE: Final = 256 << 10
"""Like `_ROWS_AT_ONCE`, but in bytes of payloads and results."""


class Transactions(RouteGroup):
    """The routes of transactions."""

    def __init__(self, parts: Parts, rng: random.Random) -> None:
        super().__init__(parts)
        self._rng = rng
        self._redirects = RedirectWarnings()
        self._warnings = InputWarnings()

    def routes(self) -> list[Route]:
        """The routes of this group."""
        return [
            Route("POST", "/v1/transactions", self._submit),
            Route("GET", "/v1/transactions", self._list),
            Route("POST", "/v1/transactions/begin", self._begin),
            Route("GET", "/v1/transactions/{gid}", self._show),
            Route("POST", "/v1/transactions/{gid}/branches", self._enlist),
            Route("POST", "/v1/transactions/{gid}/branches/{branch}/complete", self._complete),
            Route("POST", "/v1/transactions/{gid}/commit", self._commit),
            Route("POST", "/v1/transactions/{gid}/abort", self._abort),
            Route("POST", "/v1/transactions/{gid}/resolve", self._resolve),
            Route("POST", "/v1/transactions/{gid}/acknowledge", self._acknowledge),
            Route("GET", "/v1/outcomes/{gid}", self._outcome),
        ]

    async def _submit(self, request: Request) -> HttpResponse:
        key = self._key(request)

        def checked(body: dict[str, Any]) -> tuple[parsing.TransactionRequest, str, Submission]:
            asked, wait = parsing.new_transaction(body, self._limits)
            submission = Submission(asked, key, self._rng)
            if not self._driver.leading:
                submission.with_key()  # forwarding needs a key, and its hash is costly, so compute it here
            return asked, wait, submission

        asked, wait, submission = await self._read(request, checked)
        caller = request.caller
        is_limited_client = caller.participants is not None and caller.role is Role.CLIENT
        if is_limited_client:
            require_own_transaction(caller, asked.new)
        # A saga may take days. Its client polls instead of holding a connection for that long.
        longest_s = min(asked.new.timeout_ms / 1000, self._limits.max_timeout_s) + _EXTRA_WAIT_S
        wait_s = self._patience_s(request, longest_s if wait != "none" else 0.0)
        until_s = self._clock.monotonic_s() + wait_s

        async def here() -> HttpResponse:
            if caller.role is Role.PARTICIPANT:
                self._require_leading()  # a follower may not know the newest subscriptions
                self._driver.after_restore.require_copy()
                require_event(caller, asked.new, key, self._ledger.participants)
            txn = await self._requests.admitted(partial(self._begun, submission), within_s=wait_s / 2)
            if is_limited_client:  # the key may be covered by another caller's saga
                require_participants(caller, [branch.participant for branch in txn.branches])
            return await self._when(txn.gid, wait, until_s)

        extra = partial(_keyed, submission, wait_s)
        return await self._relay.run(request, here, extra=extra, wait_s=wait_s, advice=_advice(key))

    async def _begin(self, request: Request) -> HttpResponse:
        key = self._key(request)
        asked = await self._read(request, lambda body: parsing.application_transaction(body, self._limits))
        require_participants(request.caller, asked.new.named)
        submission = Submission(asked, key, self._rng)
        wait_s = self._config.timing.proposal_timeout_s

        async def here() -> HttpResponse:
            if key is not None and (holder := self._ledger.holder(key)) is not None:
                self._require_access(request, holder.gid)  # before its named participants are enlisted
            txn = await self._begun(submission)
            self._require_access(request, txn.gid)  # the key may belong to another caller's transaction
            return self._application_transaction(txn)

        extra = partial(_keyed, submission, wait_s)
        return await self._relay.run(request, here, extra=extra, wait_s=wait_s, advice=_advice(key))

    async def _begun(self, submission: Submission) -> Transaction:
        """Begin the transaction, if this node is the leader."""
        new = submission.attempt(leading=self._driver.leading)
        try:
            await self._name_check.require_unused([plan.participant for plan in new.branches] or new.named)
        except Conflict:
            if new.key is None or self._ledger.holder(new.key) is None:  # a retry still gets its transaction
                raise
        try:
            return await self._requests.submit(new)
        except OutcomeUnknown as error:
            error.repeatable = new.key is not None
            raise

    async def _enlist(self, request: Request) -> HttpResponse:
        gid = request.parts["gid"]
        branch, participant = await self._read(request, parsing.enlistment)
        require_participants(request.caller, [participant])

        async def here() -> HttpResponse:
            self._require_access(request, gid)
            await self._name_check.require_unused([participant])
            enlist = partial(self._requests.enlist, gid, branch, participant)
            return self._application_transaction(await self._requests.admitted(enlist, within_s=wait_s / 2))

        wait_s = self._patience_s(request, self._config.timing.proposal_timeout_s)
        return await self._relay.run(request, here, wait_s=self._config.timing.proposal_timeout_s + HELD_AT_MOST_S)

    async def _complete(self, request: Request) -> HttpResponse:
        gid, branch = request.parts["gid"], request.parts["branch"]
        (result, refused), is_doubtful = await self._read(
            request, lambda body: (parsing.completion(body), looks_like_refusal(body.get("result")))
        )
        if refused is None and expresses_refusal(request.query):
            raise Unprocessable(
                'send the refusal in the body, as {"refused": "REASON"}, not in the query string; nothing was done',
                code="misplaced_field",
            )

        async def here() -> HttpResponse:
            self._require_access(request, gid)
            txn = await self._requests.complete(gid, branch, result=result, refused=refused)
            self._driver.delivery.step_timings.completed(gid, branch)
            if isinstance(PROTOCOLS[txn.protocol].decide(txn, NOTHING_HEARD, expired=False), Decided):
                # This was the last step before the decision, which now only has to be logged.
                txn = await self._driver.waiters.decided(gid, self._config.timing.proposal_timeout_s) or txn
            return self._transaction(txn)

        # The leader may wait for the participant's answer before it logs this.
        wait_s = ANSWERS_WITHIN_S + 2 * self._config.timing.proposal_timeout_s
        response = await self._relay.run(request, here, wait_s=wait_s)
        if response.status == 200:
            self._redirects.check_completion(request)
            if is_doubtful:
                warning = approval_warning(gid, branch, remedy='send {"refused": "REASON"} instead')
                return self._warnings.report(warning, response, caller=request.caller.name, route="POST .../complete")
        return response

    async def _commit(self, request: Request) -> HttpResponse:
        gid = request.parts["gid"]
        branches, wait = await self._read(request, lambda body: parsing.seal(body, self._limits))
        # Only the leader knows how long the transaction may take: a decision comes before its deadline, or with it.
        wait_s = self._patience_s(request, self._limits.max_timeout_s + _EXTRA_WAIT_S if wait != "none" else 0.0)
        until_s = self._clock.monotonic_s() + wait_s

        async def here() -> HttpResponse:
            self._require_access(request, gid)
            has_named = (before := self._ledger.get(gid)) is not None and bool(before.named)
            txn = await self._requests.seal(gid, branches, waits=wait != "none")
            left_s = self._driver.left_s(txn) + _EXTRA_WAIT_S
            until = _ACKNOWLEDGED if has_named and wait == "ended" else wait
            return await self._when(txn.gid, until, min(until_s, self._clock.monotonic_s() + left_s))

        return await self._relay.run(request, here, extra=lambda: _patience(wait_s), wait_s=wait_s)

    def _application_transaction(self, txn: Transaction) -> HttpResponse:
        """The response for an application-managed transaction, whose commit must be requested before `expires_at`."""
        shown = self._ledger.time.shown(txn)
        rendered = rendering.transaction(shown, self._driver.tally(txn.gid))
        if txn.named:
            rendered["named"] = list(txn.named)
        return answer({**rendered, "expires_at": rendering.date(shown.expires_at)})

    async def _show(self, request: Request) -> HttpResponse:
        gid = request.parts["gid"]
        parsing.check_query(request.query, ("wait", "timeout_s"))
        wait, longest_s = parsing.wait(request.query.get("wait", "none")), self._query_timeout_s(request)
        wait_s = self._patience_s(request, longest_s if wait != "none" else 0.0)
        until_s = self._clock.monotonic_s() + wait_s

        async def here() -> HttpResponse:
            self._require_access(request, gid)
            past = self._ledger.from_past(gid)
            txn = self._requests.read(gid) if past is None else past
            has_soft_state = txn.ended_at is None or _may_have_exceptions(txn)
            if has_soft_state and not self._driver.leading and self._log.leadership().leader is not None:
                raise NotLeader("only the leader knows what is delaying a transaction, and which exceptions occurred")
            if past is not None:
                return self._transaction(past, waiting=True)
            shown = await self._when(txn.gid, wait, until_s, waiting=True)
            self._require_access(request, gid)  # branches may have been enlisted during the wait
            return shown

        try:
            return await self._relay.run(request, here, extra=lambda: _patience(wait_s), wait_s=wait_s)
        except NoLeader, OutcomeUnknown:
            if (past := self._ledger.from_past(gid)) is not None:
                self._require_access(request, gid)
                return self._transaction(past, waiting=True)
            txn = self._ledger.get(gid)
            if txn is None or txn.decision is None:
                raise
            self._require_access(request, gid)
            # A decision never changes, so any node can report it.
            return await self._when(gid, wait, self._clock.monotonic_s(), waiting=True)

    async def _when(self, gid: str, wait: str, until_s: float, *, waiting: bool = False) -> HttpResponse:
        """Respond once the transaction reaches the state `wait`, or at `until_s` if that comes first.

        waiting: include what the transaction is waiting for, and the payloads of its branches.
        """
        left_s = max(0.0, until_s - self._clock.monotonic_s())
        if wait == "decided":
            txn = await self._driver.waiters.decided(gid, left_s)
        elif wait == "ended":
            txn = await self._requests.wait_ended(gid, left_s)
        elif wait == _ACKNOWLEDGED:
            txn = await self._requests.wait_acknowledged(gid, left_s)
        else:
            txn = self._ledger.get(gid)
        if txn is None:
            raise self._requests.absent(gid)  # it expired meanwhile, or a restore showed it to be lost
        far_enough = wait == "none" or (wait == "decided" and txn.decision is not None) or txn.ended_at is not None
        return self._transaction(txn, status=200 if far_enough else 202, waiting=waiting)

    async def _list(self, request: Request) -> HttpResponse:
        self._redirects.check_listing(request, request.headers.get(KEY_HEADER))
        page = parsing.page(request.query, self._limits)
        page = replace(page, wanted=replace(page.wanted, only_among=request.caller.participants))
        if page.after is not None and self._ledger.own_gid(page.after) is None:
            raise Unprocessable("after must be a gid of this cluster")

        async def here() -> HttpResponse:
            if page.key is not None:
                return self._by_key(page.key, page)
            rows: list[bytes] = []
            more, last, scan, room = page.after, page.after, self._limits.max_scan, self._limits.max_page_bytes
            at_once, newest_first = _BYTES_AT_ONCE, self._ledger.newest_first(page.after, page.wanted.since)
            while True:  # check leadership and the ledger again after every yield
                self._require_leading()
                self._driver.after_restore.require_copy()
                found, more, looked_at = self._ledger.page(
                    rows=newest_first,
                    wanted=page.wanted,
                    after=more,
                    limit=page.limit - len(rows),
                    scan=min(scan, _ROWS_AT_ONCE),
                    heuristic=page.heuristic,
                    unfinished=page.sagas is not None,
                    bulk=min(room, _BYTES_AT_ONCE),
                )
                for txn in found:
                    if room <= 0:
                        more = last  # compressed results are larger than they look
                        break
                    row = self._row(txn, page)
                    if row is None:
                        continue
                    rows.append(row)
                    room, last = room - len(rows[-1]), txn.gid
                    at_once -= len(rows[-1])
                    if at_once <= 0:
                        at_once = _BYTES_AT_ONCE
                        await asyncio.sleep(0)
                scan -= looked_at
                if more is None or len(rows) == page.limit or scan <= 0 or room <= 0:
                    return in_json(_page(rows, more))
                await asyncio.sleep(0)

        return await self._relay.run(request, here)

    def _row(self, txn: Transaction, page: parsing.Page) -> bytes | None:
        """The transaction in JSON; None if it does not wait for what the page asks for."""
        if page.sagas is not None and not self._may_wait(txn, page.sagas):
            return None  # there may be 100,000 of them
        shown = self._ledger.time.shown(txn)
        tally, waiting = self._driver.tally(txn.gid), self._driver.waiting_for(shown)
        if page.sagas is not None and not any(_waits(each, page.sagas) for each in waiting or ()):
            return None
        payloads = "started" if page.sagas == parsing.STARTED else None
        exceptions = self._driver.delivery.exceptions.of(txn.gid)
        return json_answer(
            rendering.transaction(shown, tally, waiting, results=page.results, payloads=payloads, exceptions=exceptions)
        )

    def _may_wait(self, txn: Transaction, sagas: str) -> bool:
        """A cheap pre-check of whether this transaction can match the filter `sagas`; see `Page`."""
        if sagas == parsing.STARTED:
            return bool(self._driver.tally(txn.gid).steps)
        if txn.decision is None and txn.closing is None:  # see `QueuedMessage.is_stuck`
            troubles = self._driver.delivery.channels.silences(txn, self._driver.tally(txn.gid))
            return any(txn.retry_errors or is_compensation_failure(trouble) for trouble in troubles.values())
        return True

    def _by_key(self, key: str, page: parsing.Page) -> HttpResponse:
        """A page of the one transaction that an idempotency key names, or of none."""
        self._require_leading()
        self._driver.after_restore.require_copy()
        self._requests.require_known_outcome(key)
        txn = self._ledger.holder(key)
        if txn and page.heuristic and not self._ledger.needs_operator(txn.gid):
            txn = None
        txn = txn and (self._ledger.from_past(txn.gid) or txn)
        row = self._row(txn, page) if txn and page.wanted.matches(self._ledger.time.shown(txn)) else None
        return in_json(_page([] if row is None else [row], None))

    async def _abort(self, request: Request) -> HttpResponse:
        gid = request.parts["gid"]
        wait_s = self._patience_s(request, self._config.timing.proposal_timeout_s)

        by = "" if self._credentials.callers is None else f" ({request.caller.name})"

        async def here() -> HttpResponse:
            self._require_access(request, gid)
            txn = await self._requests.abort(gid, f"requested by a client{by}", wait_s)
            return self._transaction(txn, status=200 if txn.decision is not None else 202)

        return await self._relay.run(request, here, extra=partial(_patience, wait_s), wait_s=wait_s)

    async def _resolve(self, request: Request) -> HttpResponse:
        gid = request.parts["gid"]
        branch, outcome, note, whole_batch = await self._read(request, parsing.resolution)

        async def here() -> HttpResponse:
            return self._transaction(await self._requests.resolve(gid, branch, outcome, note, whole_batch=whole_batch))

        return await self._relay.run(request, here, wait_s=self._config.timing.proposal_timeout_s)

    async def _acknowledge(self, request: Request) -> HttpResponse:
        gid = request.parts["gid"]

        async def here() -> HttpResponse:
            return self._transaction(await self._requests.acknowledge(gid))

        return await self._relay.run(request, here, wait_s=self._config.timing.proposal_timeout_s)

    async def _outcome(self, request: Request) -> HttpResponse:
        gid = request.parts["gid"]
        in_doubt = request.headers.get(IN_DOUBT_HEADER) == "true"
        name = request.headers.get(BRANCH_HEADER, "")
        relayed = {IN_DOUBT_HEADER: "true"} if in_doubt else {}
        if name and fault_of(name) is None:
            relayed[BRANCH_HEADER] = name

        async def here() -> HttpResponse:
            try:
                decision = await self._requests.outcome(gid, has_branch=in_doubt)
            except NotFound as error:
                return refusal(error, {CLUSTER_HEADER: self._config.cluster})
            body = {"outcome": "committed" if decision is Decision.COMMIT else "aborted"}
            if (txn := self._ledger.get(gid)) is not None:
                if request.caller.role is Role.CLIENT:
                    require_participants(request.caller, [branch.participant for branch in txn.branches])
                if (owner := _owner_of(txn, name)) is not None:
                    body["participant"] = owner
            return answer(body)

        return await self._relay.run(request, here, extra=relayed.copy, wait_s=self._config.timing.proposal_timeout_s)

    def _transaction(self, txn: Transaction, *, status: int = 200, waiting: bool = False) -> HttpResponse:
        shown = self._ledger.time.shown(txn)
        waits = self._driver.waiting_for(shown) if waiting else None
        payloads = rendering.ALL if waiting else None
        tally, exceptions = self._driver.tally(txn.gid), self._driver.delivery.exceptions.of(txn.gid)
        rendered = rendering.transaction(shown, tally, waits, payloads=payloads, exceptions=exceptions)
        return answer(rendered, status=status)

    # -------------------------------------------------------------------------------------------- request parameters

    def _patience_s(self, request: Request, own_s: float) -> float:
        """How long to wait: `own_s`, or less if the client or the forwarding node asked for less."""
        text = _header(request, WAIT_HEADER)
        return own_s if text is None else min(own_s, parsing.wait_ms(text) / 1000)

    def _key(self, request: Request) -> str | None:
        return parsing.idempotency_key(_header(request, KEY_HEADER), self._limits)

    def _query_timeout_s(self, request: Request) -> float:
        text = request.query.get("timeout_s")
        if text is None:
            own_s = self._limits.max_timeout_s if WAIT_HEADER in request.headers else self._limits.default_timeout_s
            return own_s + _EXTRA_WAIT_S
        try:
            return parsing.duration_s(float(text), self._limits)
        except ValueError as error:
            raise Unprocessable("timeout_s must be a number of seconds", code="invalid_timeout") from error


def _header(request: Request, name: str) -> str | None:
    """The value of a header, if it is there. Raises `BadRequest`."""
    values = request.headers.getall(name, ())
    if len(values) > 1:
        raise BadRequest(f"{name} is given twice")
    return values[0] if values else None


def _advice(key: str | None) -> str:
    """Advice for a client whose new transaction may have begun. `key` is the request's idempotency key, if any."""
    if given(key) is None:
        return f"The request had no {KEY_HEADER}, so look for it in GET /v1/transactions before you retry"
    return f"Retry with the same {KEY_HEADER}"


def _keyed(submission: Submission, wait_s: float) -> dict[str, str]:
    """The headers for forwarding a new transaction."""
    return {KEY_HEADER: str(submission.with_key().key), **_patience(wait_s)}


def _patience(wait_s: float) -> dict[str, str]:
    """The header that tells the leader how long the client waits."""
    return {WAIT_HEADER: str(int(wait_s * 1000))}


def _waits(missing: Waiting, sagas: str) -> bool:
    """Whether this makes a saga one of those that `Page.sagas` asks for."""
    return missing.delay.stuck if sagas == parsing.STUCK else missing.awaited is Awaited.COMPLETION


def _page(rows: list[bytes], more: str | None) -> bytes:
    """Join transactions that are JSON already into one answer, so that no long list is encoded at once."""
    return b'{"transactions":[' + b",".join(rows) + b'],"next":' + json_bytes(more) + b"}"


def _may_have_exceptions(txn: Transaction) -> bool:
    """Whether the leader may remember an exception for a transaction that has ended.

    Ordinary commits and refusals are ruled out, so that a follower can report them without waiting for the leader.
    """
    if any(branch.resolved is not None for branch in txn.branches):
        return True
    if txn.decision is not Decision.ABORT:
        return False
    refusals = [branch.reason for branch in txn.branches if branch.reason is not None]
    if txn.protocol == SAGA and not refusals:
        return True  # a step may have been failing when the saga timed out or was cancelled
    return OPERATION_FAILED in (txn.reason or "") or any(map(may_have_exception, refusals))


def _owner_of(txn: Transaction, name: str) -> str | None:
    """The participant of the branch `name`, as long as the cluster or an operator is responsible for ending it."""
    for branch in txn.branches:
        if branch.name == name:
            is_owed = txn.ended_at is None and name in owed_branches(txn)
            return branch.participant if is_owed or branch.resolved is not None else None
    return None
