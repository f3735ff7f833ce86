"""Serves `/v1/members`, which promotes nodes to voters, demotes them to learners, and lets a wiped node rejoin.

Every route is idempotent, and returns the same body as `GET /v1/cluster` from the node that made the change.
"""

from collections.abc import Callable
from functools import partial

from outlast.cluster.replication.log import ChangeRefused, NotProposed

from ...errors import Conflict, NotFound, NotLeader, OutcomeUnknown
from ...levels import MEMBERS
from ..exchange import HttpResponse, Request, Route
from .route_group import Parts, RouteGroup


class Members(RouteGroup):
    """The membership routes. `cluster` returns this node's view of the cluster."""

    def __init__(self, parts: Parts, cluster: Callable[[], HttpResponse]) -> None:
        super().__init__(parts)
        self._cluster = cluster

    def routes(self) -> list[Route]:
        """The routes of this group."""
        return [
            Route("GET", "/v1/members", self._list),
            Route("PUT", "/v1/members/{node}", partial(self._change, counts=True)),
            Route("DELETE", "/v1/members/{node}", partial(self._change, counts=False)),
            Route("POST", "/v1/members/{node}/rejoin", self._rejoin),
        ]

    async def _list(self, request: Request) -> HttpResponse:
        async def here() -> HttpResponse:
            self._require_leading()
            return self._cluster()

        return await self._relay.run(request, here)

    async def _change(self, request: Request, *, counts: bool) -> HttpResponse:
        self._driver.level.require_of_leader(MEMBERS, "membership changes")

        async def here() -> HttpResponse:
            self._driver.leadership.require()
            self._driver.level.require(MEMBERS, "membership changes")
            node = self._node(request)
            try:
                await self._log.let_count(node, counts=counts)
            except NotProposed as error:
                raise NotLeader(str(error)) from error
            except ChangeRefused as error:
                kept = f"{node} was not {'added' if counts else 'removed'}"
                raise Conflict(f"{error}. {kept}", code=error.code) from error
            try:
                # Wait even if nothing had to change, because an identical earlier change may not be committed yet.
                await self._driver.leadership.barrier()
            except NotLeader as error:
                raise OutcomeUnknown("this node lost leadership before the change was committed") from error
            return self._cluster()

        # The leader waits for a test write, and then for the change itself.
        return await self._relay.run(request, here, wait_s=2 * self._config.timing.proposal_timeout_s)

    async def _rejoin(self, request: Request) -> HttpResponse:
        node = self._node(request)
        if node == self._config.node:
            self._log.rejoin()
            return self._cluster()
        told = await self._relay.ask(request, node) if node in self._log.reachable() else None
        if told is None:
            raise Conflict(
                f"{self._config.node} has no connection to {node}: if {node} has exited, see its log; otherwise start "
                "it with an empty data directory, at the address that the other nodes have for it. Nothing was done",
                code="not_connected",
            )
        return told

    def _node(self, request: Request) -> str:
        """The node that the path names. Raises `NotFound`."""
        node, known = request.parts["node"], self._log.members()
        if node not in known:
            raise NotFound(
                f"node {node[:100]!r} is unknown to {self._config.node} (known nodes: {', '.join(known)}). "
                "If it is new, it needs a [[nodes]] entry in every node's file, and each node must be restarted "
                "(`outlast help OPERATIONS`)"
            )
        return node
