"""The Python client: `Client` runs transactions through any node of a cluster.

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

A decision to abort is an answer, not an exception; `txn.raise_for_abort()` or `submit(..., or_raise=True)` make it one.
Exceptions say whether the request was carried out: `errors.py`. Every call is repeated until it is answered or its
time is over: `calls.py`.

The client imports nothing of a node, keeps no state but its nodes and connections, and belongs to one event loop.
"""

import os
import random
import uuid
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from types import TracebackType
from typing import Any, Final, Literal, Self
from urllib.parse import quote, urlencode

from ..protocol.transaction import Decision, State
from .calls import ROOM, Calls
from .errors import (
    ClientError,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
)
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

Wait = Literal["none", "decided", "ended"]
"""The state in which a transaction is returned: begun, decided, or acknowledged by every participant."""

MAX_KEY: Final = 255

_SAGA: Final = "saga"
_LONGEST_S: Final = 366 * 86_400
"""The longest timeout that a client waits for. Nodes allow less."""

_LONGEST_TRY_S: Final = 30.0
"""The longest time for which one node is asked to wait, when the client has waited for minutes already."""


class Client:
    """Sends requests to the nodes at `urls`. Use it as an async context manager; see the module's text.

    token: shown to every node as a bearer token; also to those that the given ones name, when these fail: `nodes.py`.
    ca: a file with the authority that issued the nodes' certificates, for https; else the system's are trusted.
    certificate, key: files; shown to nodes that take a client certificate instead of the token.
    try_timeout_s: how long one node may take to answer; above the 3 s within which a node says that it has no leader.
    patience_s: how long a call goes on trying beyond what it waits for.
    rng: varies the pauses; tests give a seeded one.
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
            raise ValueError(f"a token goes beyond loopback only over TLS: use the https URL of {nodes.exposed}")
        self._calls = Calls(nodes, self._sender, try_timeout_s=try_timeout_s, rng=rng)
        self._patience_s = patience_s
        self.retries = self._calls.retries
        """Counts what this client has done beyond first tries."""

    async def __aenter__(self) -> Self:
        self._sender.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections; calls that are under way fail."""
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
    ) -> TransactionResult:
        """Begin a transaction, or find the one that `key` names, and wait until it has reached the state `wait`.

        branches: `Branch` objects, or dicts with `participant`, `payload` and perhaps `branch`; or a `Saga`.
        timeout_s: the cluster aborts the transaction when it is undecided by then; of a saga perhaps days. 10 when left
            out, and for a saga also what its waits and the limits of its steps take.
        key: calls under it name one transaction, for 20 hours; one is made for this call when it is left out.
        or_raise: return only a transaction whose decision is to commit.
        patience_s: how long to go on trying beyond `timeout_s`; the client's own when left out. A saga must have begun
            within it.
        tries: how many transactions may be begun, one after another, while each is aborted and `retryable`, as when
            another one held a lock. Pauses grow in between, and all are begun within `patience_s`. The result is that
            of the last one. Their keys are made of `key`, so that a repeated call finds the same ones.

        The result may be in an earlier state when time runs out: its `decision` shows it.

        Raises `InvalidRequest`, `KeyReused`, `NotAllowed`, `Overloaded`, `Unavailable` (not begun), `OutcomeUnknown`;
        with `or_raise` also `TransactionAborted`, and `OutcomeUnknown` while it is undecided. ValueError or TypeError
        when the request cannot be written as JSON: nothing was sent then.
        """
        if or_raise and wait == "none":
            raise ValueError("or_raise needs a decision to look at: wait for 'decided' or 'ended'")
        if tries < 1 or (tries > 1 and wait == "none"):
            raise ValueError("tries is at least 1, and more need a decision to look at: wait for 'decided' or 'ended'")
        key = _checked_key(key)
        _checked_key(_key_of_try(key, tries))
        retry_errors = None
        if isinstance(branches, Saga):
            if protocol not in (None, _SAGA):
                raise ValueError(f"a Saga is submitted with the protocol {_SAGA!r}, and not {protocol!r:.100}")
            protocol, asked, retry_errors = _SAGA, branches.to_json(), branches.retry_errors or None
        else:
            asked = [item.to_json() if isinstance(item, Branch) else dict(item) for item in branches]
        if timeout_s is None and protocol != _SAGA:
            timeout_s = 10.0
        request: dict[str, Any] = {"branches": asked, "wait": wait}
        given = {"timeout_s": timeout_s, "protocol": protocol, "retry_errors": retry_errors}
        request |= {name: value for name, value in given.items() if value is not None}
        begin_until_s = self._until(patience_s)
        until_s = begin_until_s + (_seconds(timeout_s or 0) if wait != "none" else 0.0)
        # Nobody waits for days to learn that no node could be reached.
        post_until_s = begin_until_s if protocol == _SAGA else until_s
        txn = await self._begin("/v1/transactions", request, key, wait, until_s, post_until_s)
        for made in range(1, tries):
            if not (txn.aborted and txn.retryable):
                break
            if not await self._calls.may_begin_again(made, begin_until_s):
                break
            self.retries.begun_anew += 1
            try:
                again = _key_of_try(key, made + 1)
                txn = await self._begin("/v1/transactions", request, again, wait, until_s, post_until_s)
            except (Overloaded, Unavailable):
                break  # it was not begun, so the result of the one before it stands
            if not (txn.aborted and txn.retryable):
                self._calls.budget.give_back()
        if not or_raise:
            return txn
        if txn.decision is None:
            raise OutcomeUnknown(f"{txn.gid} is still {txn.state.value}; ask for it again", key=txn.key, gid=txn.gid)
        return txn.raise_for_abort()

    async def get(self, gid: str, *, wait: Wait | None = None, patience_s: float | None = None) -> TransactionResult:
        """The transaction, at once, or when it has reached the state `wait` or `patience_s` is over.

        Raises `NotFound`, `Forgotten`, `NotAllowed`, `Unavailable`.
        """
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
        """The transactions that the cluster remembers, newest first: all, or those that match all that is given.

        state: a `State`, "undecided", "stuck", or "started" for sagas that wait for a person.
        text: a gid, or what is in a key, name, reason, note, result, or payload that is still kept.
        since, until: they ended then or later, and before; or began, if they are open. A `datetime` without a zone is
            local time, a text is UTC.

        Pages of at most `page` are requested as they are needed. Raises `InvalidRequest`, `NotAllowed`, `Unavailable`.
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
        """Ask for an abort. The result holds the stored decision, which may be to commit.

        A saga is cancelled: what is done is undone. Its result is undecided, and has `closing`, while the participant
        of its pivot is asked whether that is done.

        Raises `NotFound`, `Forgotten`, `NotAllowed`, `Unavailable`, `OutcomeUnknown`.
        """
        path = _path("transactions", gid, "abort")
        return await self._calls.call("POST", path, read_transaction, until_s=self._until(patience_s), gid=gid)

    async def complete(
        self, gid: str, branch: str, result: Any = None, *, refused: str | None = None, patience_s: float | None = None
    ) -> TransactionResult:
        """Say that a step of a saga is done which its participant has only begun. Repeating it changes nothing.

        result: any JSON value, for later steps. refused: the reason why it will never be done; the saga is undone then.

        Raises `Conflict` (`not_open`, `not_refusable`), `NotFound`, `Forgotten`, `InvalidRequest`, `NotAllowed`,
        `Unavailable`, `OutcomeUnknown`; `NotKnownYet` when the participant has not said that the step has begun.
        """
        if refused is not None and result is not None:
            raise ValueError("a step is done, with a result, or refused")
        body = {"refused": refused} if refused is not None else {} if result is None else {"result": result}
        path = _path("transactions", gid, "branches", branch, "complete")
        return await self._calls.call(
            "POST", path, read_transaction, body=body, until_s=self._until(patience_s), gid=gid
        )

    async def address(self, gid: str, branch: str, *, valid_s: float = 86_400.0) -> Address:
        """An address by which somebody without the token can complete or refuse this step, and do nothing else.

        Raises `NotFound` when there is no such step, `Forgotten`, `InvalidRequest`, `NotAllowed`, `Unavailable`.
        """
        path = _path("transactions", gid, "branches", branch, "address")
        body, until_s = {"valid_s": valid_s}, self._until(None)
        return await self._calls.call("POST", path, read_address, body=body, until_s=until_s, harmless=True)

    async def outcome(self, gid: str, *, patience_s: float | None = None) -> Decision:
        """The outcome of a transaction, as a participant in doubt asks for it.

        The question can decide it: a transaction that the cluster does not know, and that may still begin, is aborted.

        Raises `NotKnownYet` when it stays undecided until the call gives up; `NotFound`, `Forgotten`.
        """
        return await self._calls.call(
            "GET", _path("outcomes", gid), read_outcome, until_s=self._until(patience_s), harmless=True
        )

    # -------------------------------------------------------------------------------------------- an application's own

    def transaction(
        self,
        *,
        timeout_s: float = 10.0,
        key: str | None = None,
        protocol: str | None = None,
        patience_s: float | None = None,
        wait: Until = "decided",
    ) -> ApplicationTransaction:
        """A transaction in which the application works on its own connections: `async with client.transaction() as tx`.

        timeout_s: for all of it, from here to the last vote; the cluster aborts the transaction if undecided by then.
        patience_s: how long the client goes on asking for the commit beyond that; its own setting when left out.
        wait: "ended" leaves the block when everybody sees what is committed, or when time is over.
        """
        return ApplicationTransaction(
            self,
            timeout_s=timeout_s,
            key=_checked_key(key),
            protocol=protocol,
            patience_s=self._patience_s if patience_s is None else patience_s,
            wait=wait,
        )

    async def may_retry(self, failures: int) -> bool:
        """Pause before another try, after `failures` of your own transactions; false when it is better to give up.

        `submit` with `tries` does this itself. Call it between tries of a `transaction`, which only you can repeat.
        """
        return await self._calls.may_begin_again(failures, self._until(None))

    async def begin(
        self, *, timeout_s: float = 10.0, key: str | None = None, protocol: str | None = None
    ) -> TransactionResult:
        """Begin a transaction whose work the application does itself, or find the one that `key` names.

        `transaction` consists of this, `enlist` and `commit`. Call them for databases that it does not support. Raises
        as `submit` does.
        """
        request = {"timeout_s": timeout_s} | ({} if protocol is None else {"protocol": protocol})
        until_s = self._until(None)
        return await self._begin("/v1/transactions/begin", request, _checked_key(key), "none", until_s, until_s)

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
        """Ask for the commit of a transaction. The application must have prepared exactly these branches.

        The result holds the decision, commit or abort; it has none when `patience_s` is over before there is one.
        Raises `Conflict` (`branches_differ`), and as `enlist`.
        """
        until_s = self._until(patience_s)
        body = {"branches": list(branches), "wait": wait}
        path = _path("transactions", gid, "commit")
        txn = await self._calls.call("POST", path, read_transaction, body=body, until_s=until_s, gid=gid)
        # Only what is committed is worth waiting for a participant that is away.
        return await self._follow(txn, "decided" if txn.aborted else wait, until_s)

    # -------------------------------------------------------------------------------------------- participants

    async def register(self, name: str, url: str, *, batch: bool = False, topics: Sequence[str] = ()) -> Participant:
        """Register a participant, or change its URL: `former_url` then holds the one before.

        batch: it accepts `POST {url}/batch`.
        topics: what it listens to, besides the topics that it has. Only `unregister` removes them.

        Raises `InvalidRequest`, `NotAllowed`, `Overloaded`, `Unavailable`, `OutcomeUnknown`.
        """
        body = {"url": url, "batch": batch, **({"topics": topics} if topics else {})}
        return await self._calls.call(
            "PUT", _path("participants", name), read_participant, body=body, until_s=self._until(None)
        )

    async def unregister(self, name: str) -> None:
        """Remove a participant's name. Raises `NotFound`, `Conflict` while transactions need it, and as `register`."""
        path, until_s = _path("participants", name), self._until(None)
        # After a lost answer a repeated DELETE finds nothing. So whether the name exists is asked before.
        await self._calls.call("GET", path, read_participant, until_s=until_s, harmless=True)
        await self._calls.call("DELETE", path, lambda _: None, until_s=until_s, gone_is_done=True)

    async def participants(self, *, certain: bool = False) -> tuple[Participant, ...]:
        """All registered participants, and their condition.

        certain: including whoever was registered just before the call; a leader that is cut off may not know it.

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
        """Send a new transaction, and wait until it has reached the state `wait`, or time is over.

        post_until_s: until when it must have begun.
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
            until_s += (txn.expires_at - txn.started_at).total_seconds()  # only the nodes know it
        return replace(await self._follow(txn, wait, until_s), key=key)

    async def _follow(self, txn: TransactionResult, wait: Wait, until_s: float) -> TransactionResult:
        """Ask for `txn` until it has reached the state `wait`, or time is over."""
        failures, began_s = 0, self._calls.now()
        while not _far_enough(txn, wait) and self._calls.now() < until_s:
            path = f"{_path('transactions', txn.gid)}?wait={wait}"
            asked_s = self._calls.now()
            # Whoever has waited for long notices a node that hangs later, and costs the others less.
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


def _checked_key(key: str | None) -> str:
    """The idempotency key of a transaction: `key`, or a new one."""
    if key is None:
        return f"client-{uuid.uuid4()}"
    if not 0 < len(key) <= MAX_KEY or not key.isascii() or not key.isprintable():
        raise ValueError(f"an idempotency key is 1 to {MAX_KEY} printable ASCII characters")
    return key


def _key_of_try(key: str, number: int) -> str:
    """The key of the `number`th transaction that one submission begins."""
    return key if number == 1 else f"{key}/try-{number}"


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
