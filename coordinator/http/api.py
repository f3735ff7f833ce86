"""Collects the routes of a node. Each route parses a request, calls the leader's modules and renders a response.

Every node accepts every request. Work that only the leader can do goes through `Relay.run`, which runs it locally if
this node is the leader, and forwards the request otherwise.
"""

import random

from ..leader.metrics import Metrics
from .audit import Audit
from .exchange import Route, Stream
from .page import WebUi
from .routes.addresses import SignedLinks
from .routes.backup import BackupRoutes
from .routes.flows import Flows
from .routes.health import Health
from .routes.kill_on_request import KillOnRequest, Trial
from .routes.loaded_credentials import LoadedCredentials
from .routes.members import Members
from .routes.overview import Overview
from .routes.participants import Participants
from .routes.probes import Probes
from .routes.reconciliation import Reconciliation
from .routes.route_group import Parts
from .routes.timings import Timings
from .routes.transactions import Transactions
from .security import ClusterOrigins


class Api:
    """The routes of one node. `rng` generates idempotency keys. For `trial`, see `KillOnRequest`."""

    def __init__(self, parts: Parts, *, metrics: Metrics, rng: random.Random, trial: Trial | None = None) -> None:
        self._relay = parts.relay
        self.credentials = parts.credentials
        self.audit = Audit(parts.config, metrics)
        self.cluster_origins = ClusterOrigins(parts.config)
        self.addresses = SignedLinks(parts)
        killing, health = KillOnRequest(parts, trial), Health(parts, metrics)
        self._groups = (
            Transactions(parts, rng),
            self.addresses,
            Timings(parts),
            Participants(parts),
            Probes(parts),
            Flows(parts),
            Reconciliation(parts),
            health,
            LoadedCredentials(parts),
            Members(parts, health.cluster),
            Overview(parts, killing),
            killing,
            WebUi(self.cluster_origins.origins),
        )
        self._backup_routes = BackupRoutes(parts)

    def routes(self) -> list[Route]:
        """All routes except those that stream a backup."""
        return [route for group in self._groups for route in group.routes()]

    def streams(self) -> list[Stream]:
        """The routes that stream a backup."""
        return self._backup_routes.streams()

    async def close(self) -> None:
        """Close the connections to the other nodes."""
        await self._relay.close()
