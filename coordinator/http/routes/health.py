"""Serves `/v1/cluster`, `/healthz`, `/readyz` and `/metrics`: the state of a node, and what it knows of the others."""

from outlast.cluster.replication.log import Member

from ...errors import NoLeader
from ...leader.clock_skew import wrong_clocks
from ...leader.metrics import Metrics
from ..exchange import HttpResponse, Request, Route, answer
from ..rendering import date
from .route_group import Parts, RouteGroup
from .scrapes import Scrapes


class Health(RouteGroup):
    """The routes about nodes."""

    def __init__(self, parts: Parts, metrics: Metrics) -> None:
        super().__init__(parts)
        self._scrapes = Scrapes(
            driver=parts.driver, ledger=parts.ledger, clock=parts.clock, metrics=metrics, is_ready=self._is_ready
        )

    def routes(self) -> list[Route]:
        """The routes of this group."""
        return [
            Route("GET", "/v1/cluster", self._cluster),
            Route("GET", "/healthz", self._healthz),
            Route("GET", "/readyz", self._readyz),
            Route("GET", "/metrics", self._render_metrics),
        ]

    async def _cluster(self, request: Request) -> HttpResponse:
        callers, caller = self._credentials.callers, request.caller
        more: dict[str, object] = {"reload_failed": True} if self._credentials.reload_failed else {}
        if callers is not None:
            participants = None if caller.participants is None else sorted(caller.participants)
            more["caller"] = {"name": caller.name, "role": caller.role.value, "participants": participants}
            more["callers_digest"] = callers.digest
        return self.cluster(**more)

    def cluster(self, **more: object) -> HttpResponse:
        """The cluster as this node knows it, with `more` fields."""
        leadership = self._log.leadership()
        members = self._log.members()
        reachable = self._log.reachable()
        understands = self._log.understands()
        joining = self._log.joining()
        trouble = self._log.trouble
        ahead_s = {self._config.node: 0.0, **self._log.ahead_s()}
        clocks = wrong_clocks(ahead_s)
        nodes = []
        for peer in self._config.nodes:
            is_own = peer.id == self._config.node
            member = members.get(peer.id, Member(counts=True))
            role = "leader" if peer.id == leadership.leader else "follower" if member.counts else "reader"
            nodes.append(
                {
                    "id": peer.id,
                    "url": peer.url,
                    "role": "joining" if peer.id in joining else role,
                    "counts": member.counts,
                    "behind": member.behind,
                    "unreached": sorted(member.unreached),
                    "reachable": is_own or peer.id in reachable,
                    "understands": understands.get(peer.id),
                    "clock_ahead_s": ahead_s.get(peer.id),
                    "trouble": (trouble if is_own else member.trouble) or clocks.get(peer.id),
                }
            )
        return answer(
            {
                "cluster": self._config.cluster,
                "node": self._config.node,
                "role": next(row["role"] for row in nodes if row["id"] == self._config.node),
                "leader": leadership.leader,
                "epoch": self._ledger.epoch,
                "level": self._ledger.level,
                "ready": self._is_ready(),
                "nodes": nodes,
                "in_flight": self._driver.in_flight,
                "retained_ratio": self._driver.retained_ratio(),
                "keys_dropped_at": date(self._driver.keys_dropped_at),
                "trouble": trouble,
                "reconciling": self._driver.after_restore.is_unfinished,
                **more,
            }
        )

    def _is_ready(self) -> bool:
        leadership = self._log.leadership()
        if leadership.is_leader:
            return self._driver.leading
        # A follower that cannot write does not count toward a majority, so a rolling restart must not move on.
        if self._config.node in self._log.joining() or self._log.trouble is not None:
            return False
        return leadership.leader is not None and self._ledger.epoch == self._ledger.epoch_base + leadership.term

    async def _healthz(self, _request: Request) -> HttpResponse:
        response = answer({"status": "ok"})
        if self._driver.has_started:
            return response
        # The status stays 200, because a liveness probe must not kill a node that is replaying a long log.
        return HttpResponse(response.status, {**response.headers, "Retry-After": "1"}, response.body)

    async def _readyz(self, _request: Request) -> HttpResponse:
        if not self._is_ready():
            raise NoLeader("this node has no leader, has not caught up with the leader, or cannot write to its disk")
        return answer({"status": "ready"})

    async def _render_metrics(self, _request: Request) -> HttpResponse:
        return HttpResponse(
            200, {"Content-Type": "text/plain; version=0.0.4; charset=utf-8"}, await self._scrapes.page()
        )
