"""Cancels requests to an unresponsive node once another node has become the leader.

A machine that loses power does not close its connections. Its clients would wait for their timeouts, although the next
leader decides their transactions within half a second. So when a node with pending requests has been silent for
`SILENCE_S`, the client asks another node who the leader is. If the leader is not the silent node, the pending attempts
fail and are retried on the next node.

These checks must not add load to a cluster that is merely slow. A client therefore makes one check for all its calls,
and never asks the silent node. Each time the silent node turns out to be the leader still, the client waits twice as
long, until that node responds quickly again. A call is redirected at most once.
"""

import asyncio
from collections.abc import Mapping
from math import inf
from typing import Any, Final

from .nodes import Nodes
from .sender import Failed, NodeResponse, Sender

SILENCE_S: Final = 0.5
"""Longer than most transactions and most elections take."""

_ELECTION_S: Final = 0.2
"""The delay between checks while there is no leader."""

_LEAST_REST_S: Final = 0.01
"""The minimum delay between checks, so that time advances despite rounding."""


class Silences:
    """Sends a client's requests, and cancels them if their node is silent and no longer the leader."""

    def __init__(self, nodes: Nodes, sender: Sender) -> None:
        self._nodes = nodes
        self._sender = sender
        self._waiting: dict[asyncio.Timeout, tuple[str, float]] = {}
        """The timeout of each pending attempt, mapped to its node and start time."""
        self._heard_s: dict[str, float] = {}
        """When each node has answered last."""
        self._patience_s: dict[str, float] = {}
        """How long each node may be silent before another one is asked, if that is not `SILENCE_S`."""
        self._watch: asyncio.Task[None] | None = None

    async def close(self) -> None:
        """Stop the background checks."""
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.cancel()
            await asyncio.gather(watch, return_exceptions=True)

    async def send(
        self,
        node: str,
        method: str,
        path: str,
        data: bytes | None,
        headers: Mapping[str, str] | None,
        timeout_s: float,
    ) -> NodeResponse:
        """Send a request to `node`. Raises `Failed`, also if the node is silent and another node is the leader."""
        if len(self._nodes.usual) == 1 or timeout_s <= SILENCE_S:
            return await self._sender.send(node, method, path, data, headers, timeout_s)
        now_s = asyncio.get_running_loop().time
        limit, began_s = asyncio.timeout(None), now_s()
        try:
            async with limit:
                self._waiting[limit] = node, began_s
                if self._watch is None or self._watch.done():
                    self._watch = asyncio.create_task(self._look())
                answer = await self._sender.send(node, method, path, data, headers, timeout_s)
            self._heard_s[node] = now_s()
            if now_s() - began_s < SILENCE_S:
                self._patience_s.pop(node, None)
            return answer
        except TimeoutError as error:
            raise Failed(f"{node} did not respond, and another node is the leader", done=True, gone=True) from error
        finally:
            self._waiting.pop(limit, None)

    async def _look(self) -> None:
        """Watch for silent nodes while any request is pending."""
        now_s = asyncio.get_running_loop().time
        while self._waiting:
            for kept in (self._heard_s, self._patience_s):
                for forgotten in kept.keys() - self._nodes.urls:
                    del kept[forgotten]
            since_s: dict[str, float] = {}
            for node, began_s in self._waiting.values():  # the oldest first
                since_s.setdefault(node, max(began_s, self._heard_s.get(node, -inf)))
            rest_s = min(at_s + self._patience_s.get(node, SILENCE_S) for node, at_s in since_s.items()) - now_s()
            if rest_s > 0:
                await asyncio.sleep(min(max(rest_s, _LEAST_REST_S), SILENCE_S))  # a response may reset the patience
                continue
            asked_s = now_s()
            silent = {node for node, began_s in since_s.items() if began_s + SILENCE_S <= asked_s}
            leader = await self._leader(silent)
            if leader is None:
                await asyncio.sleep(_ELECTION_S)
                continue
            for node in silent:
                self._patience_s[node] = 2 * (asked_s - since_s[node])
            if self._nodes.may_follow(leader):
                self._end(silent - {leader})

    def _end(self, silent: set[str]) -> None:
        """Cancel all pending attempts at these nodes."""
        for limit, (node, _) in list(self._waiting.items()):
            if node in silent:
                del self._waiting[limit]
                limit.reschedule(asyncio.get_running_loop().time())

    async def _leader(self, silent: set[str]) -> str | None:
        """Ask the other nodes for the leader's URL. Return None if there is no leader or no node answers.

        The URL may be unknown to this client, or empty. Asking again would not reveal more.
        """
        told: str | None = None
        for node in [url for url in self._nodes.usual if url not in silent]:
            try:
                answer = await self._sender.send(node, "GET", "/v1/cluster", None, None, SILENCE_S)
            except Failed:
                continue
            leader = _url_of_leader(answer.body)
            if self._nodes.may_follow(leader):
                return leader
            told = told if leader is None else leader
        return told


def _url_of_leader(body: Any) -> str | None:
    """The leader's URL in a cluster status: None if there is no leader, or "" if the body does not say."""
    try:
        if body["leader"] is None:
            return None
        return next((str(row["url"]) for row in body["nodes"] if row["id"] == body["leader"]), "")
    except KeyError, TypeError:
        return ""  # a proxy, or a node that refuses to tell
