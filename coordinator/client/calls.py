"""Retries a request across nodes until it is answered or time runs out, and maps error responses to exceptions.

An attempt fails when a node does not answer within `try_timeout_s`, or cannot serve the request. The client then tries
the next node, and backs off once all nodes have failed. Only idempotent requests may use this module. A new transaction
carries an `Idempotency-Key`, so that all attempts refer to the same transaction.

All calls of a client share a retry budget, and respect `Retry-After` for nodes and participants; see `retries.py`.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from ..reading.json_text import json_of
from .errors import (
    ClientError,
    Conflict,
    Definite,
    Forgotten,
    InvalidRequest,
    KeyReused,
    NotAllowed,
    NotFound,
    NotKnownYet,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
)
from .nodes import Nodes
from .retries import (
    BACKOFF_MAX_S,
    RETRIES_BURST,
    RETRIES_PER_S,
    RETRIES_SHARE,
    Budget,
    Refusals,
    Retries,
    backoff_s,
    jittered_s,
)
from .sender import Failed, NodeResponse, Sender
from .silence import Silences

ROOM: Final = "room for a transaction"
"""The entry in `needs` for the cluster's capacity for new transactions. It is not a valid participant name."""

_LEAST_TRY_S: Final = 0.1
"""The minimum duration of an attempt. A shorter attempt would only replace a known error with a timeout."""

_RUSHED_S: Final = 2 * _LEAST_TRY_S
"""If an attempt that has less time than this times out, that says nothing about the node."""

_OF_ONE_REQUEST_CODES: Final = ("not_known_yet", "not_before_upgrade", "not_restored")
"""The 503 codes that concern a single request, while the node can still serve others."""

_NOT_DONE_CODES: Final = ("no_leader", "not_leader", "shutting_down", "too_many_connections", "not_before_upgrade")
"""The error codes which prove that an attempt had no effect."""

_BY_STATUS: Final[Mapping[int, type[Definite]]] = {
    401: NotAllowed,
    403: NotAllowed,
    404: NotFound,
    409: Conflict,
    410: Forgotten,
}


class Calls:
    """Runs the calls of one client, with retries.

    `retries` counts the retries, and `budget` limits them. Tests replace `sleep` and `now` to run in virtual time.
    """

    def __init__(self, nodes: Nodes, sender: Sender, *, try_timeout_s: float, rng: random.Random | None) -> None:
        self._nodes = nodes
        self._sender = sender
        self._silences = Silences(nodes, sender)
        self._try_timeout_s = try_timeout_s
        self._rng = rng if rng is not None else random.Random()  # noqa: S311  # only used for jitter
        self.budget = Budget(RETRIES_SHARE, RETRIES_BURST, RETRIES_PER_S)
        self._refusals = Refusals[NodeResponse]()
        self.retries = Retries()
        self.sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
        self.now: Callable[[], float] = lambda: asyncio.get_running_loop().time()

    async def close(self) -> None:
        """Close the connections. Calls in progress fail."""
        await self._silences.close()
        await self._sender.close()

    async def call[T](
        self,
        method: str,
        path: str,
        read: Callable[[Any], T],
        *,
        until_s: float,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        harmless: bool = False,
        gone_is_done: bool = False,
        needs: frozenset[str] = frozenset(),
        key: str | None = None,
        gid: str | None = None,
        at_least_s: float = 0.0,
    ) -> T:
        """Send a request until a node answers it, and return the body as parsed by `read`. Raises `ClientError`.

        harmless: the call changes nothing, so it does not matter whether an earlier attempt took effect.
        gone_is_done: treat 404 as success.
        needs: the resources that the call uses and that can be overloaded separately: participants, and `ROOM`.
        key, gid: identify the transaction in `OutcomeUnknown`.
        at_least_s: the timeout of one attempt, if it should be longer than `try_timeout_s`.
        """
        data = None if body is None else json_of(body)
        node, failures, distrusted, perhaps_done, cut_off, said = self._nodes.first, 0, 0, False, False, ""
        failed: Failed | None = None
        shown: Failed | None = None
        budget: Budget | None = None
        while True:
            # Read-only calls ignore remembered refusals, because a node that refuses writes may still serve reads. A
            # call that has waited out its own `Retry-After` may also proceed. So may a call whose node died, because
            # the next leader may already know its transaction.
            promised = cut_off or (failed is not None and failed.busy)
            refused = None if harmless else self._refused(frozenset() if promised else needs, node)
            is_rushed = until_s - self.now() < _RUSHED_S
            if refused is not None:
                failed = refused
            elif failed is not None and budget is not None and not await self._token(budget, until_s):
                break
            else:
                self.retries.repeated += failed is not None and not failed.busy
                try_s = min(max(self._try_timeout_s, at_least_s), max(until_s - self.now(), _LEAST_TRY_S))
                try:
                    if cut_off:
                        answer = await self._sender.send(node, method, path, data, headers, try_s)
                    else:
                        answer = await self._silences.send(node, method, path, data, headers, try_s)
                    result = _result(answer, read, gone_is_done=gone_is_done)
                except Failed as error:
                    failed = error
                except ClientError as error:
                    self._answered(needs, budget)
                    if not isinstance(error, NotAllowed):
                        self._nodes.answered(node, answer.leader, answer.nodes)
                    elif node not in self._nodes.given:
                        self._nodes.after(node)  # another cluster may have its address by now
                    if perhaps_done and not rules_out_earlier_tries(answer.status, answer.code):
                        what = (
                            f"{method} {path.partition('?')[0]}: the outcome of an earlier attempt is unknown, "
                            f"and the retry failed: {error}"
                        )
                        raise _gave_up(what, answer, perhaps_done=True, key=key, gid=gid) from error
                    raise
                else:
                    self._answered(needs, budget)
                    self._nodes.answered(node, answer.leader, answer.nodes)
                    return result
                if failed.answer is not None and _works(failed):
                    self._nodes.answered(node, None, failed.answer.nodes)
                elif failed.answer is not None and failed.answer.code == "not_leader":
                    self._nodes.learn(node, failed.answer.nodes)  # this node may be the only one that is configured
                perhaps_done = perhaps_done or (failed.done and not harmless)
                said = said if failed.answer is None else f"; a node had responded earlier: {failed}"
                cut_off = (cut_off or (failed.gone and failed.done)) and not failed.busy
                if not harmless:
                    self._note_refusal(failed, needs, node)
                budget = self.budget if self._adds_load(failed, failures) else None
            says_less = is_rushed and not failed.gone and shown is not None and shown.answer is None
            if shown is None or failed.answer is not None or (node in self._nodes.given and not says_less):
                shown = failed  # an unreachable discovered node must not hide a configured node's error
            failures += node in self._nodes.usual  # spare nodes do not lengthen the backoff
            if failed.busy:
                self.retries.put_off += 1
                budget = self._refusals.returns(needs) or self.budget
            else:
                node = self._nodes.after(node, works=_works(failed))
            distrusted = distrusted + 1 if failed.distrusted else 0
            if distrusted >= len(self._nodes.urls):
                break  # waiting will not make a certificate valid
            least_s, pause_s = self._rest(failed, failures, node)
            left_s = until_s - self.now() - _LEAST_TRY_S
            if left_s <= least_s:
                break
            if pause_s > 0:
                await self.sleep(min(pause_s, left_s))
        # Prefer an earlier attempt's error, because the last attempt may have had too little time to get a response.
        failed = shown or failed
        what = f"{method} {path.partition('?')[0]}: {failed}{said if failed.answer is None else ''}"
        raise _gave_up(what, failed.answer, perhaps_done=perhaps_done, key=key, gid=gid) from failed

    # -------------------------------------------------------------------------------------------- between calls

    async def pause(self, failures: int, until_s: float) -> None:
        """Back off before polling again, at most until `until_s`."""
        await self.sleep(max(0.0, min(until_s - self.now(), self._pause_s(failures))))

    async def may_begin_again(self, failures: int, until_s: float) -> bool:
        """Back off before a new transaction after `failures` aborted ones. Return False if time would run out."""
        return await self._token(self.budget, until_s, failures, rested=False)

    # -------------------------------------------------------------------------------------------- pauses and refusals

    def _answered(self, needs: frozenset[str], budget: Budget | None) -> None:
        """Credit the budgets for an answered call. `budget` is the one that this call took a token from, if any."""
        self.budget.answered()
        returns = self._refusals.returns(needs)
        if returns is not None:
            returns.answered()
        if budget is not None:
            budget.give_back()

    def _adds_load(self, failed: Failed, failures: int) -> bool:
        """Whether a retry adds load to the cluster, and must therefore take a token from the budget."""
        # A node that is down gets no load. A node that disconnects may be overloaded, but each node gets one free try.
        return not (failed.gone and (not failed.done or failures + 1 < len(self._nodes.urls)))

    def _rest(self, failed: Failed, failures: int, node: str) -> tuple[float, float]:
        """The delay before trying `node`: the minimum, and a jittered value that spreads out concurrent retries."""
        if failed.busy:
            return failed.retry_after_s, jittered_s(self._rng, failed.retry_after_s, failures)
        if failures < len(self._nodes.usual) or node not in self._nodes.usual:
            return 0.0, 0.0  # another node may be able to do it at once
        least_s = min(failed.retry_after_s, BACKOFF_MAX_S)
        return least_s, least_s + self._pause_s(failures - len(self._nodes.usual))

    def _pause_s(self, failures: int) -> float:
        return backoff_s(self._rng, failures)

    async def _token(self, budget: Budget, until_s: float, failures: int = 0, *, rested: bool = True) -> bool:
        """Back off until the budget has a token, and take it. Return False if time would run out first."""
        while not (rested and budget.take(self.now())):
            pause_s = self._pause_s(failures)
            if self.now() + pause_s + _LEAST_TRY_S > until_s:
                return False
            await self.sleep(pause_s)
            failures += 1
            rested = True
        return True

    def _refused(self, needs: frozenset[str], node: str) -> Failed | None:
        """The refusal to expect from this node, because another call has just received it."""
        now_s = self.now()
        refusal = self._refusals.of(needs | {_node_name(node)}, now_s)
        if refusal is None:
            return None
        answer = replace(refusal.answer, retry_after_s=refusal.until_s - now_s)
        return Failed(answer.detail, done=False, answer=answer)

    def _note_refusal(self, failed: Failed, needs: frozenset[str], node: str) -> None:
        answer, retry_after_s = failed.answer, failed.retry_after_s
        if answer is None or retry_after_s == 0.0:
            return
        if answer.status == 503 and answer.code not in _OF_ONE_REQUEST_CODES:
            about, retry_after_s = frozenset({_node_name(node)}), min(retry_after_s, BACKOFF_MAX_S)
        elif answer.code == "participant_backlog":
            about = needs - {ROOM}
        elif failed.busy:
            about = needs & {ROOM}
        else:
            return
        self._refusals.note(about, answer, retry_after_s=retry_after_s, now_s=self.now())


def _works(failed: Failed) -> bool:
    """Whether the node is healthy, so that any other node would have given the same response."""
    return failed.busy or (failed.answer is not None and failed.answer.code in _OF_ONE_REQUEST_CODES)


def _node_name(node: str) -> str:
    """The name of a node among `needs`. No participant can have it."""
    return f"node {node}"


# ------------------------------------------------------------------------------------------------ what answers mean


def may_have_been_done(status: int, code: str | None) -> bool:
    """Whether an attempt may have taken effect despite this error response."""
    return status >= 500 and code not in _NOT_DONE_CODES


def rules_out_earlier_tries(status: int, code: str | None) -> bool:
    """Whether a refusal shows that no earlier try of the same request was carried out either.

    The leader reports a conflict or a reused key only after it has looked for the effect of an earlier try. Other
    refusals concern one try alone: the node that answered may have another token or other limits than the first.
    """
    return (status == 409 and code is not None) or code == "idempotency_key_reused"


def _result[T](answer: NodeResponse, read: Callable[[Any], T], *, gone_is_done: bool) -> T:
    """Parse a response. Raises `ClientError` if the call has failed for good, or `Failed` if it should be retried."""
    if answer.status >= 400:
        if answer.code == "not_found" and gone_is_done:
            return read(None)
        raise _error_of(answer)
    try:
        if answer.status >= 300:
            raise ValueError(f"status {answer.status}")
        return read(answer.body)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise Failed(f"the response is not from an Outlast node: {error!r:.200}", done=True) from error


def _error_of(answer: NodeResponse) -> Exception:
    """The error for a status of 400 or more: it ends the call, or allows another try."""
    status, code, detail = answer.status, answer.code, answer.detail
    if code is None:
        # The response comes from a proxy, which may or may not have forwarded the request.
        return Failed(
            f"status {status} from a proxy, or from a server that is not a node", done=status >= 500, answer=answer
        )
    if status in (408, 429):
        return Failed(detail, done=False, answer=answer)
    if status >= 500:
        return Failed(detail, done=may_have_been_done(status, code), answer=answer)
    if code == "idempotency_key_reused":
        return KeyReused(detail, code=code, status=status)
    return _BY_STATUS.get(status, InvalidRequest)(detail, code=code, status=status)


def _gave_up(
    what: str, answer: NodeResponse | None, *, perhaps_done: bool, key: str | None, gid: str | None
) -> ClientError:
    """The exception to raise after the last attempt. `what` describes the request and how it failed."""
    status, code = (None, None) if answer is None else (answer.status, answer.code)
    # A node's "nothing was done" covers only one attempt, whereas this message is about the whole request.
    what = what.removesuffix("; nothing was done")
    if perhaps_done:
        is_earlier = answer is not None and not may_have_been_done(answer.status, answer.code)
        which = "an earlier attempt" if is_earlier else "one of its attempts"
        text = f"{what}; the request's outcome is unknown, because {which} may have taken effect"
        return OutcomeUnknown(text, code=code, status=status, key=key, gid=gid)
    text = f"{what}; nothing was done"
    if answer is not None and status == 429:
        retry_after_s = answer.retry_after_s if answer.retry_after_s is not None else BACKOFF_MAX_S
        return Overloaded(text, code=code, status=status, retry_after_s=retry_after_s)
    kind = NotKnownYet if code == "not_known_yet" else Unavailable
    return kind(text, code=code, status=status)
