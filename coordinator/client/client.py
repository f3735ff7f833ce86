"""`Client`, the asynchronous Python client, which runs transactions through any node of a cluster.

    from outlast import Branch, Client

    async with Client(["http://127.0.0.1:7001", "http://127.0.0.1:7002", "http://127.0.0.1:7003"]) as client:
        txn = await client.submit(
            [
                Branch("inventory", {"op": "reserve", "sku": "apple", "count": 2}),
                Branch("payments", {"op": "charge", "account": "alice", "cents": 500}),
            ],
            timeout_s=10,
        )
        if txn.committed:
            print(txn.gid, "committed at", txn.decided_at)
        else:
            print(txn.gid, "did not commit:", txn.reason)

An abort is returned as a result, unless you call `txn.raise_for_abort()` or pass `or_raise=True`. Each exception says
whether the request may have taken effect (`errors.py`). Every call is retried until it is answered or its time runs out
(`calls.py`).

The client imports none of a node's code, keeps no state except its node list and connections, and is bound to one
event loop.
"""

import logging
import os
import random
import sys
import uuid
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from types import TracebackType
from typing import Any, Final, Literal, Self, cast, get_args
from urllib.parse import quote, urlencode

from ..protocol.transaction import Decision, State
from ..reading.false_approvals import approval_warning, looks_like_refusal
from ..reading.json_text import plain_copy
from .attempts import (
    MAX_CLEANUP_WAIT_S,
    MAX_SEARCHED_ATTEMPTS,
    SHORTEST_CLEANUP_POLL_S,
    first_try,
    key_of_try,
    may_outlive_keys,
)
from .calls import ROOM, Calls
from .errors import (
    ClientError,
    InvalidRequest,
    NotAllowed,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
)
from .ignored_aborts import check_awaited_abort
from .nodes import Nodes
from .results import (
    Address,
    Branch,
    Cluster,
    Participant,
    TransactionResult,
    read_address,
    read_cluster,
    read_outcome,
    read_page,
    read_participant,
    read_participants,
    read_transaction,
)
from .saga import Saga
from .sender import ANSWER_MARGIN_S, Sender
from .transaction import ApplicationTransaction, Until

_log = logging.getLogger(__name__)

Wait = Literal["none", "decided", "ended"]
"""The state in which a transaction is returned: begun, decided, or acknowledged by every participant."""

MAX_KEY: Final = 255

_SAGA: Final = "saga"
_LONGEST_S: Final = 366 * 86_400
"""The longest transaction timeout that the client waits for. Nodes enforce a lower limit."""

_LONGEST_TRY_S: Final = 30.0
"""The longest long-poll request, used once the client has already been waiting for minutes."""

_QUICK_ATTEMPTS: Final = 4
"""The backoff between this many attempts is so short that a repeated call gains nothing by looking them up."""

_LOOKUP_S: Final = 1.0
"""How long `submit` may look for a later attempt of an earlier call, even if its own time has run out."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Attempts:
    """The series of transactions that one call of `submit` may run.

    key: the key from which the attempts' keys are derived.
    first, last: the numbers of the attempt with which this call started, and of the last one that it may make.
    first_unsearched: for a saga that may outlive its keys, the first attempt that a repeated call would not find.
    may_be_repeated: the caller chose the key, so an earlier call may have made some of the attempts.
    begin_until_s, post_until_s, until_s: the deadlines for backing off, for starting an attempt, and for its result.
    """

    request: Mapping[str, Any]
    wait: Wait
    key: str
    first: int
    last: int
    first_unsearched: int | None
    may_be_repeated: bool
    begin_until_s: float
    post_until_s: float
    until_s: float


class Client:
    """An asynchronous client for the cluster whose nodes are at `urls`. Use it as an async context manager.

    token: sent as a bearer token to every node, including nodes that the client discovers from responses.
    ca: a file with the CA that issued the nodes' certificates, for https. Defaults to the system's CAs.
    certificate, key: the files of a client certificate, for nodes that accept one instead of the token.
    try_timeout_s: the timeout of one attempt. Keep it above 3 s, within which a node reports that it has no leader.
    patience_s: how long a call keeps retrying, in addition to the time that it is meant to wait.
    rng: the source of jitter. Tests pass a seeded generator.
    """

    def __init__(
        self,
        urls: Sequence[str],
        *,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        certificate: str | os.PathLike[str] | None = None,
        key: str | os.PathLike[str] | None = None,
        try_timeout_s: float = 4.0,
        patience_s: float = 10.0,
        rng: random.Random | None = None,
    ) -> None:
        if try_timeout_s <= 0 or patience_s <= 0:
            raise ValueError("try_timeout_s and patience_s must be positive")
        nodes = Nodes(urls)
        self._sender = Sender(token=token, ca=ca, certificate=certificate, key=key)
        if token is not None and nodes.exposed is not None:
            raise ValueError(f"a token requires TLS except on loopback: use the https URL of {nodes.exposed}")
        self._calls = Calls(nodes, self._sender, try_timeout_s=try_timeout_s, rng=rng)
        self._patience_s = patience_s
        self.retries = self._calls.retries
        """Counters of this client's retries."""

    async def __aenter__(self) -> Self:
        self._sender.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections. Calls in progress fail."""
        await self._calls.close()

    # -------------------------------------------------------------------------------------------- transactions

    async def submit(
        self,
        branches: Sequence[Branch | Mapping[str, Any]] | Saga,
        *,
        timeout_s: float | None = None,
        wait: Wait = "decided",
        key: str | None = None,
        protocol: str | None = None,
        or_raise: bool = False,
        patience_s: float | None = None,
        tries: int = 1,
        covers: Sequence[str] = (),
    ) -> TransactionResult:
        """Submit a transaction, or find the existing one with this `key`, and wait until it reaches the state `wait`.

        branches: a `Saga`, `Branch` objects, or dicts with `participant`, `payload` and optionally `branch`.
        timeout_s: the cluster aborts the transaction if it is still undecided after this time. Defaults to 10, plus the
            waits and step timeouts of a saga. A saga's timeout can be days.
        key: the idempotency key. Calls with the same key refer to one transaction while the key is retained, by default
            for up to 20 hours. If omitted, a key is generated for this call.
        or_raise: raise an exception unless the decision is to commit.
        patience_s: how long to keep retrying beyond `timeout_s`. Defaults to the client's setting. A saga must start
            within this time.
        tries: the most transactions to run in turn while each is aborted as `retryable`, for example by a lock
            conflict. They start with growing delays, all within `patience_s`, and the last result is returned. Their
            keys are derived from `key`, so a repeated call finds the same transactions. If time runs out first, the
            result is an abort with `tries_left`, which is not final: a repeated call makes the remaining attempts.
        covers: the idempotency keys of other sagas whose work this saga does, as a batch of events does. Raises
            `KeyReused` unless all of them are free. They become free again if this saga ends aborted.

        If time runs out, the result can be in an earlier state than `wait`; check its `decision`.

        Raises `InvalidRequest`, `KeyReused`, `NotAllowed`, `Overloaded`, `Unavailable` (not started), `Forgotten`
        (after a restore) or `OutcomeUnknown`. With `or_raise`, also raises `TransactionAborted`, or `OutcomeUnknown` if
        the transaction is still undecided. Raises ValueError or TypeError, before sending anything, if the request
        cannot be encoded as JSON.
        """
        if or_raise and wait == "none":
            raise ValueError("or_raise needs a decision: set wait to 'decided' or 'ended'")
        if not hasattr(tries, "__index__"):
            raise TypeError(f"tries must be an integer, not {tries!r:.100}")
        if tries < 1 or (tries > 1 and wait == "none"):
            raise ValueError(
                "tries must be at least 1, and tries above 1 needs a decision: set wait to 'decided' or 'ended'"
            )
        may_be_repeated = key is not None
        given_key = _checked_key(key)
        key, first = first_try(given_key, tries)
        _checked_key(key_of_try(key, tries))
        request = _submission(branches, wait=wait, timeout_s=timeout_s, protocol=protocol, covers=covers)
        if tries > 1:
            request = plain_copy(request)  # another task or thread may change a payload between the attempts
        is_saga = request.get("protocol") == _SAGA
        is_long = may_be_repeated and is_saga and first < tries and may_outlive_keys(request)
        first_unsearched = first + MAX_SEARCHED_ATTEMPTS if is_long else None
        if is_long and (retained := await self._latest_retained(key, range(first, tries + 1), patience_s)):
            given_key, first = key_of_try(key, retained), retained
        begin_until_s = self._until(patience_s)
        until_s = begin_until_s + (_seconds(request.get("timeout_s", 0)) if wait != "none" else 0.0)
        # A saga's timeout can be days, which is too long to wait before reporting that no node is reachable.
        post_until_s = begin_until_s if is_saga else until_s
        txn = await self._begin("/v1/transactions", request, given_key, wait, until_s, post_until_s)
        if (
            first > 1
            and txn.aborted
            and txn.retryable
            and not await self._continues(key, given_key, post_until_s, is_long=is_long)
        ):
            key, first = given_key, 1
        attempts = _Attempts(
            request=request,
            wait=wait,
            key=key,
            first=first,
            last=tries,
            first_unsearched=first_unsearched,
            may_be_repeated=may_be_repeated,
            begin_until_s=begin_until_s,
            post_until_s=post_until_s,
            until_s=until_s,
        )
        txn = await self._retry_aborted(txn, attempts)
        if not or_raise:
            if txn.aborted:
                check_awaited_abort(txn, sys._getframe().f_back)  # noqa: SLF001  # the documented name
            return txn
        if txn.decision is None:
            raise OutcomeUnknown(
                f"{txn.gid} is still {txn.state.value}; query it again later", key=txn.key, gid=txn.gid
            )
        return txn.raise_for_abort()

    async def get(self, gid: str, *, wait: Wait | None = None, patience_s: float | None = None) -> TransactionResult:
        """Fetch a transaction. With `wait`, first wait until it reaches that state or `patience_s` has passed.

        Raises `NotFound`, `Forgotten`, `NotAllowed`, `Unavailable`.
        """
        if wait and wait not in get_args(Wait):
            _log.warning("get() does not wait, because `wait` must be 'decided' or 'ended', not %.100r", wait)
        until_s = self._until(patience_s)
        txn = await self._calls.call(
            "GET", _path("transactions", gid), read_transaction, until_s=until_s, harmless=True
        )
        return await self._follow(txn, wait or "none", until_s)

    async def list(
        self,
        *,
        state: State | str | None = None,
        text: str | None = None,
        participant: str | None = None,
        protocol: str | None = None,
        since: datetime | str | None = None,
        until: datetime | str | None = None,
        page: int = 100,
    ) -> AsyncIterator[TransactionResult]:
        """Iterate over the retained transactions that match all given filters, newest first.

        state: a `State`, "undecided", "stuck", or "started" for sagas that are waiting for a person.
        text: a gid, or text to search for in keys, names, reasons, notes, results and retained payloads.
        since, until: the range of end times, or of start times for open transactions. `since` is inclusive and `until`
            is exclusive. Without a time zone, a `datetime` is local time and a string is UTC.

        Pages of at most `page` transactions are fetched on demand. Raises `InvalidRequest`, `NotAllowed`,
        `Unavailable`.
        """
        asked: dict[str, object] = {"limit": page, "state": state, "text": text, "participant": participant}
        asked |= {"protocol": protocol, "since": _in_utc(since), "until": _in_utc(until)}
        query = {name: str(value) for name, value in asked.items() if value is not None}
        while True:
            path = f"/v1/transactions?{urlencode(query)}"
            found, more = await self._calls.call("GET", path, read_page, until_s=self._until(None), harmless=True)
            for txn in found:
                yield txn
            if more is None:
                return
            query["after"] = more

    async def abort(self, gid: str, *, patience_s: float | None = None) -> TransactionResult:
        """Request an abort. The result holds the recorded decision, which may already be to commit.

        `submit` does not retry a transaction that was aborted in this way, whatever its `tries`.

        Aborting a saga cancels it and compensates its completed steps. While the coordinator asks whether the pivot has
        completed, the result is undecided and has `closing` set.

        Raises `NotFound`, `Forgotten`, `NotAllowed`, `Unavailable`, `OutcomeUnknown`.
        """
        path = _path("transactions", gid, "abort")
        return await self._calls.call("POST", path, read_transaction, until_s=self._until(patience_s), gid=gid)

    async def complete(
        self, gid: str, branch: str, result: Any = None, *, refused: str | None = None, patience_s: float | None = None
    ) -> TransactionResult:
        """Complete or refuse a saga step that its participant has started. The call is idempotent.

        result: any JSON value, which later steps can use. Every result approves the step, even `False`.
        refused: the reason why the step will never complete. The saga is then compensated.

        Raises `Conflict` (`not_open`, `not_refusable`), `NotFound`, `Forgotten`, `InvalidRequest`, `NotAllowed`,
        `Unavailable` or `OutcomeUnknown`. The last has the code `not_known_yet` if the participant has not yet
        reported the step as started.
        """
        if refused is not None and result is not None:
            raise ValueError("pass either result or refused, not both")
        body = {"refused": refused} if refused is not None else {} if result is None else {"result": result}
        path = _path("transactions", gid, "branches", branch, "complete")
        txn = await self._calls.call(
            "POST", path, read_transaction, body=body, until_s=self._until(patience_s), gid=gid
        )
        if looks_like_refusal(result):
            _log.warning("%s", approval_warning(gid, branch, remedy='pass refused="REASON" instead'))
        return txn

    async def address(self, gid: str, branch: str, *, valid_s: float = 86_400.0) -> Address:
        """Create a signed link that lets someone without the token complete or refuse this step, and nothing else.

        Raises `NotFound` when there is no such step, `Forgotten`, `InvalidRequest`, `NotAllowed`, `Unavailable`.
        """
        path = _path("transactions", gid, "branches", branch, "address")
        body, until_s = {"valid_s": valid_s}, self._until(None)
        return await self._calls.call("POST", path, read_address, body=body, until_s=until_s, harmless=True)

    async def outcome(self, gid: str, *, patience_s: float | None = None, in_doubt: bool = False) -> Decision:
        """Ask for the outcome of a transaction.

        This call can decide the outcome: if the cluster has assigned the gid but has no record of the transaction, it
        presumes an abort.

        in_doubt: pass True if you hold a prepared branch. The cluster then presumes no abort, because a transaction
            that has a branch but is unknown may have committed before the cluster lost its data.

        Raises `NotKnownYet` if the transaction is still undecided when time runs out, `NotFound` or `Forgotten`.
        """
        headers = {"Outlast-In-Doubt": "true"} if in_doubt else None
        return await self._calls.call(
            "GET", _path("outcomes", gid), read_outcome, headers=headers, until_s=self._until(patience_s), harmless=True
        )

    # ------------------------------------------------------------------------------- application-managed transactions

    def transaction(
        self,
        *,
        timeout_s: float = 10.0,
        key: str | None = None,
        protocol: str | None = None,
        patience_s: float | None = None,
        wait: Until = "decided",
        participants: Sequence[str] = (),
    ) -> ApplicationTransaction:
        """Run a transaction on the application's own connections: `async with client.transaction() as tx`.

        timeout_s: the time from now until the last vote. The cluster aborts a transaction that is undecided by then.
        patience_s: how much longer the client keeps retrying the commit. Defaults to the client's setting.
        wait: with "ended", the block exits once the commit is visible in every database, or when time runs out.
        participants: the participants that the block will probably enlist. Naming them saves one request for each, and
            one log round in the commit. The block may leave some unused, and may enlist others.
        """
        return ApplicationTransaction(
            self,
            timeout_s=timeout_s,
            key=_checked_key(key),
            protocol=protocol,
            patience_s=self._patience_s if patience_s is None else patience_s,
            wait=wait,
            participants=_names(participants),
            may_be_shared=key is not None,
        )

    async def may_retry(self, failures: int) -> bool:
        """Back off after `failures` aborted transactions, and return whether to try again.

        `submit` does this itself when given `tries`. Call it between attempts at a `transaction` block, which only the
        application can run again.
        """
        return await self._calls.may_begin_again(failures, self._until(None))

    async def begin(
        self,
        *,
        timeout_s: float = 10.0,
        key: str | None = None,
        protocol: str | None = None,
        participants: Sequence[str] = (),
    ) -> TransactionResult:
        """Begin an application-managed transaction, or find the existing one with this `key`.

        `transaction` combines `begin`, `enlist` and `commit`. Call them directly for a database that it does not
        support. Raises the same exceptions as `submit`.

        participants: as in `transaction`. Those in the result's `named` need no `enlist`; the others do.
        """
        request: dict[str, Any] = {"timeout_s": timeout_s} | ({} if protocol is None else {"protocol": protocol})
        path, key, until_s = "/v1/transactions/begin", _checked_key(key), self._until(None)
        if names := _names(participants):
            # The opener tells the retries of this call from other calls with the same key.
            naming = request | {"participants": names, "opener": os.urandom(12).hex()}
            try:
                return await self._begin(path, naming, key, "none", until_s, until_s)
            except (InvalidRequest, OutcomeUnknown) as error:
                # Older nodes do not know the fields. If an earlier attempt began the transaction, the key finds it;
                # at worst it stays empty and aborts at its deadline.
                if error.code != "unknown_field":
                    raise
        return await self._begin(path, request, key, "none", until_s, until_s)

    async def enlist(self, gid: str, participant: str, *, branch: str | None = None) -> TransactionResult:
        """Announce that the application will work at `participant`; call this before the work.

        Raises `Conflict` (`not_active`, `branch_taken`), `InvalidRequest`, `NotFound`, `Forgotten`, `NotAllowed`,
        `Overloaded`, `Unavailable`, `OutcomeUnknown`.
        """
        body = {"participant": participant} | ({} if branch is None else {"branch": branch})
        path = _path("transactions", gid, "branches")
        needs = frozenset({participant})
        return await self._calls.call(
            "POST", path, read_transaction, body=body, until_s=self._until(None), needs=needs, gid=gid
        )

    async def commit(
        self, gid: str, branches: Sequence[str], *, wait: Wait = "decided", patience_s: float | None = None
    ) -> TransactionResult:
        """Request the commit of an application-managed transaction. Exactly these branches must have been prepared.

        The result holds the decision, or None if `patience_s` passes first. Raises `Conflict` (`branches_differ`), and
        the same exceptions as `enlist`.
        """
        until_s = self._until(patience_s)
        body = {"branches": list(branches), "wait": wait}
        path = _path("transactions", gid, "commit")
        txn = await self._calls.call("POST", path, read_transaction, body=body, until_s=until_s, gid=gid)
        # After an abort, there is no reason to wait for a participant that is down.
        return await self._follow(txn, "decided" if txn.aborted else wait, until_s)

    # -------------------------------------------------------------------------------------------- participants

    async def register(
        self, name: str, url: str, *, batch: bool = False, topics: Sequence[str] = (), operations: Sequence[str] = ()
    ) -> Participant:
        """Register a participant or change its URL. After a change, `former_url` holds the previous URL.

        batch: whether the participant accepts `POST {url}/batch`.
        topics: topics to subscribe to, in addition to the existing ones. Only `unregister` removes topics.
        operations: the names of all its operations, as in `Operations.names`. The cluster then rejects a saga whose
            retry step names another one, so register the participant again whenever it gains an operation.

        Raises `InvalidRequest`, `NotAllowed`, `Overloaded`, `Unavailable`, `OutcomeUnknown`.
        """
        body = {"url": url, "batch": batch, **({"topics": topics} if topics else {})}
        put = partial(self._calls.call, "PUT", _path("participants", name), read_participant, until_s=self._until(None))
        if operations:
            try:
                return await put(body=body | {"operations": operations})
            except InvalidRequest as error:
                if error.code != "unknown_field":  # older nodes do not know the field
                    raise
        return await put(body=body)

    async def unregister(self, name: str) -> None:
        """Unregister a participant.

        Raises `NotFound`, `Conflict` while transactions still need the participant, and the same exceptions as
        `register`.
        """
        path, until_s = _path("participants", name), self._until(None)
        # A DELETE that is retried after a lost response finds nothing, so check first whether the name exists.
        await self._calls.call("GET", path, read_participant, until_s=until_s, harmless=True)
        await self._calls.call("DELETE", path, lambda _: None, until_s=until_s, gone_is_done=True)

    async def participants(self, *, certain: bool = False) -> tuple[Participant, ...]:
        """List the registered participants with their health.

        certain: guarantee that the list includes the latest registrations, which a partitioned leader could miss.

        Raises `NotAllowed`, `Unavailable`.
        """
        path = f"/v1/participants{'?certain=true' if certain else ''}"
        return await self._calls.call("GET", path, read_participants, until_s=self._until(None), harmless=True)

    async def cluster(self) -> Cluster:
        """The cluster, as seen by the node that answers first. Raises `NotAllowed`, `Unavailable`."""
        return await self._calls.call("GET", "/v1/cluster", read_cluster, until_s=self._until(None), harmless=True)

    # -------------------------------------------------------------------------------------------- common steps

    def _until(self, patience_s: float | None) -> float:
        return self._calls.now() + (self._patience_s if patience_s is None else patience_s)

    async def _begin(
        self, path: str, request: Mapping[str, Any], key: str, wait: Wait, until_s: float, post_until_s: float
    ) -> TransactionResult:
        """Send a new transaction, and wait until it reaches the state `wait` or time runs out.

        post_until_s: the deadline for starting the transaction.
        """
        named = (branch.get("participant") for branch in request.get("branches", ()))
        txn = await self._calls.call(
            "POST",
            path,
            read_transaction,
            body=request,
            headers={"Idempotency-Key": key},
            until_s=post_until_s,
            needs=frozenset({ROOM, *(name for name in named if isinstance(name, str))}),
            key=key,
        )
        if "timeout_s" not in request and txn.expires_at is not None:
            until_s += (txn.expires_at - txn.started_at).total_seconds()  # the node chose the timeout
        return replace(await self._follow(txn, wait, until_s), key=key)

    async def _retry_aborted(self, txn: TransactionResult, attempts: _Attempts) -> TransactionResult:
        """Make the attempts that follow `txn` until one is not a retryable abort, and return the last result."""
        may_be_replaying = attempts.may_be_repeated
        for made in range(attempts.first, attempts.last):
            if not (txn.aborted and txn.retryable):
                break
            key, later, failures = key_of_try(attempts.key, made + 1), None, made
            if may_be_replaying and made >= _QUICK_ATTEMPTS:
                # Backing off before attempts that an earlier call has made would leave no time for a new one.
                if await self._is_known(key, attempts.begin_until_s):
                    later = await self._post(attempts, key)  # only a submission checks that the request is the same
                elif made > max(attempts.first, _QUICK_ATTEMPTS):
                    failures = 1  # the last attempt was an earlier call's, and a long backoff may not fit this call
                may_be_replaying = later is not None
            if later is None and await self._calls.may_begin_again(failures, attempts.begin_until_s):
                await self._wait_for_cleanup(txn, attempts.begin_until_s)
                self.retries.begun_anew += 1
                if made + 1 == attempts.first_unsearched:
                    _log.warning(
                        "the saga with key %r is starting attempt %d, but a repeated call searches only %d attempts. "
                        "To avoid running the saga twice after the keys of those attempts expire, retry the call with "
                        "key=%r",
                        attempts.key,
                        attempts.first_unsearched,
                        MAX_SEARCHED_ATTEMPTS,
                        key,
                    )
                later = await self._post(attempts, key)
                if later is not None and not (later.aborted and later.retryable):
                    self._calls.budget.give_back()
            if later is None and attempts.may_be_repeated:
                found = await self._attempt(key, key, attempts.post_until_s)
                if found is not None:
                    later = replace(await self._follow(found, attempts.wait, attempts.until_s), key=key)
            if later is None:
                return replace(txn, tries_left=attempts.last - made)
            txn = later
        return txn

    async def _post(self, attempts: _Attempts, key: str) -> TransactionResult | None:
        """Submit the attempt with this key. Returns None if the cluster has certainly not accepted this request."""
        try:
            return await self._begin(
                "/v1/transactions", attempts.request, key, attempts.wait, attempts.until_s, attempts.post_until_s
            )
        except Overloaded, Unavailable:
            return None

    async def _is_known(self, key: str, until_s: float) -> bool:
        """Whether the attempt with this key is known to exist. False does not prove that it does not."""
        try:
            return await self._find(key, until_s) is not None
        except ClientError as error:
            _log.debug("cannot look up the attempt %r, so it is submitted after the usual backoff: %s", key, error)
            return False

    async def _continues(self, original: str, key: str, until_s: float, *, is_long: bool) -> bool:
        """Whether `key` belongs to the series of attempts that began with `original`, rather than to one of its own.

        It has its own series if the caller chose a key that only looks derived, or if an older client has started one.

        is_long: the saga may have outlived the key `original`, so that key need not exist.
        """
        if not is_long and await self._attempt(original, key, until_s) is None:
            return False
        return await self._attempt(key_of_try(key, 2), key, until_s) is None

    async def _attempt(self, key: str, resume_key: str, until_s: float) -> TransactionResult | None:
        """Find the attempt with this key, which an earlier call may have made and committed. Never starts it.

        Raises `OutcomeUnknown`, with `resume_key` as its key, if no node can tell whether the attempt exists.
        """
        try:
            return await self._find(key, max(until_s, self._until(_LOOKUP_S)))
        except ClientError as error:
            raise OutcomeUnknown(
                f"an attempt was aborted, but an earlier call with the same key may have made another attempt ({key}), "
                f"and looking it up failed: {error}",
                code=error.code,
                status=error.status,
                key=resume_key,
            ) from error

    async def _latest_retained(self, key: str, numbers: range, patience_s: float | None) -> int | None:
        """The number of the latest attempt whose key is still valid. Posting an expired key would start a new saga."""
        latest = None
        try:
            for number in numbers[:MAX_SEARCHED_ATTEMPTS]:
                # A slow compensation keeps its key valid, so keys can expire in any order.
                if (found := await self._find(key_of_try(key, number), self._until(patience_s))) is not None:
                    latest = number
                    if not (found.aborted and found.retryable):
                        break
        except (InvalidRequest, NotAllowed) as error:
            # Older nodes cannot search by key, but can run the saga. The submission reports any other problem.
            _log.warning(
                "cannot search for earlier attempts of the saga with key %r, so the saga may run again if that key "
                "has expired: %s",
                key,
                error,
            )
        return latest

    async def _find(self, key: str, until_s: float) -> TransactionResult | None:
        path = f"/v1/transactions?{urlencode({'key': key.strip()})}"  # HTTP has trimmed the header that stored the key
        found, _ = await self._calls.call("GET", path, read_page, until_s=until_s, harmless=True)
        return found[0] if found else None

    async def _wait_for_cleanup(self, aborted: TransactionResult, until_s: float) -> None:
        """Give an aborted attempt time to end, so that the next attempt does not find its reservations or saga steps.

        Their changes are committed, so no lock would make the next attempt wait. The wait is limited because an attempt
        cannot end while a participant is down, and it leaves at least half of the time until `until_s`.
        """
        now_s = self._calls.now()
        wait_s = min(MAX_CLEANUP_WAIT_S, (until_s - now_s) / 2)
        await self._follow(aborted, "ended", now_s + wait_s, shortest_poll_s=SHORTEST_CLEANUP_POLL_S)

    async def _follow(
        self, txn: TransactionResult, wait: Wait, until_s: float, *, shortest_poll_s: float = 0.0
    ) -> TransactionResult:
        """Poll `txn` until it reaches the state `wait`, or until no more than `shortest_poll_s` is left."""
        failures, began_s = 0, self._calls.now()
        while not _far_enough(txn, wait) and self._calls.now() + shortest_poll_s < until_s:
            path = f"{_path('transactions', txn.gid)}?wait={wait}"
            asked_s = self._calls.now()
            # Lengthen the polls as the wait goes on. A hung node is noticed later, but the cluster has less load.
            try_s = min(_LONGEST_TRY_S, (asked_s - began_s) / 4)
            try:
                txn = await self._calls.call(
                    "GET", path, read_transaction, until_s=until_s, harmless=True, at_least_s=try_s
                )
            except ClientError:
                break  # the last known state is returned
            if self._calls.now() - asked_s < ANSWER_MARGIN_S / 2:
                # This node answered without waiting, for whatever reason.
                await self._calls.pause(failures, until_s)
                failures += 1
        return txn


def _submission(
    branches: Sequence[Branch | Mapping[str, Any]] | Saga,
    *,
    wait: Wait,
    timeout_s: float | None,
    protocol: str | None,
    covers: Sequence[str],
) -> dict[str, Any]:
    """The body of the request that submits a transaction."""
    retry_errors = None
    if isinstance(branches, Saga):
        if protocol not in (None, _SAGA):
            raise ValueError(f"a Saga requires the protocol {_SAGA!r}, not {protocol!r:.100}")
        protocol, asked, retry_errors = _SAGA, branches.to_json(), branches.retry_errors or None
    elif isinstance(cast("object", branches), Branch):
        raise TypeError("submit takes a list of branches, even if there is only one: write submit([branch])")
    elif callable(cast("object", branches)) and not hasattr(branches, "__iter__"):
        raise TypeError("submit takes a list of calls, not a function: write submit([reserve.call(...)])")
    else:
        asked = [_branch_json(item) for item in branches]
    if timeout_s is None and protocol != _SAGA:
        timeout_s = 10.0
    request: dict[str, Any] = {"branches": asked, "wait": wait}
    given = {"timeout_s": timeout_s, "protocol": protocol, "retry_errors": retry_errors, "covers": covers or None}
    return request | {name: value for name, value in given.items() if value is not None}


def _branch_json(item: Branch | Mapping[str, Any]) -> dict[str, Any]:
    if isinstance(item, Branch):
        return item.to_json()
    match cast("object", item):
        case [str(), *_]:  # `dict` would split a name of two letters into a key and a value
            raise ValueError(_not_a_branch(item))
    try:
        return dict(item)
    except (TypeError, ValueError) as error:
        raise type(error)(_not_a_branch(item)) from error


def _not_a_branch(item: object) -> str:
    """The message omits the item, whose payload may be confidential."""
    return (
        f"a branch cannot be of type {type(item).__name__}: pass a list in which each item is a typed call such "
        'as reserve.call(...), a Branch(participant, payload), or a dict with the keys "participant" and "payload"'
    )


def _checked_key(key: str | None) -> str:
    """The idempotency key of a transaction: `key`, or a new one."""
    if key is None:
        return f"client-{uuid.uuid4()}"
    if not hasattr(key, "isprintable"):
        raise TypeError(f"an idempotency key must be a string, not {type(key).__name__}: convert it with str()")
    if not 0 < len(key) <= MAX_KEY or not key.isascii() or not key.isprintable():
        raise ValueError(f"an idempotency key must be 1 to {MAX_KEY} printable ASCII characters")
    return key


def _names(participants: Sequence[str]) -> tuple[str, ...]:
    if isinstance(participants, str):
        raise TypeError(f"participants must be a list of names, such as [{participants!r}]")
    return tuple(participants)


def _seconds(timeout_s: float) -> float:
    """The timeout of a transaction as a number; the node refuses invalid ones."""
    usable = isinstance(timeout_s, int | float) and 0 < timeout_s <= _LONGEST_S
    return float(timeout_s) if usable else 0.0


def _in_utc(date: datetime | str | None) -> str | None:
    return date.astimezone(UTC).isoformat() if isinstance(date, datetime) else date


def _path(*names: str) -> str:
    return "/".join(["/v1", *(quote(name, safe="", errors="replace") for name in names)])


def _far_enough(txn: TransactionResult, wait: Wait) -> bool:
    return wait == "none" or txn.ended or (wait == "decided" and txn.decision is not None)
