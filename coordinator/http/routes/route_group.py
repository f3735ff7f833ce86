"""The base class of the API's route groups, which gives them access to the parts of the node."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from outlast.cluster.replication.clock import Clock
from outlast.cluster.replication.log import ReplicatedLog

from ...config import NodeConfig
from ...credentials import Credentials
from ...errors import NotLeader
from ...leader.driver import Driver
from ...leader.requests import Requests
from ...ledger.ledger import Ledger
from ...restore.changed_database import DatabaseChanges
from ...restore.inquiry import Inquiry
from ...restore.reused_name import NameCheck
from ...serving.large_work import aside
from ...tls import Tls
from ..exchange import Request
from ..parsing.requests import json_object
from ..permissions import require_participants
from ..relay import Relay


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """The parts of one node that its routes use."""

    config: NodeConfig
    credentials: Credentials
    tls: Tls
    driver: Driver
    requests: Requests
    ledger: Ledger
    log: ReplicatedLog
    clock: Clock
    inquiry: Inquiry
    name_check: NameCheck
    databases: DatabaseChanges
    relay: Relay


class RouteGroup:
    """Base of a group of routes. All methods belong to the event loop's thread."""

    def __init__(self, parts: Parts) -> None:
        self._config = parts.config
        self._credentials = parts.credentials
        self._limits = parts.config.limits
        self._driver = parts.driver
        self._requests = parts.requests
        self._ledger = parts.ledger
        self._log = parts.log
        self._clock = parts.clock
        self._inquiry = parts.inquiry
        self._name_check = parts.name_check
        self._databases = parts.databases
        self._relay = parts.relay

    async def _read[T](self, request: Request, checked: Callable[[dict[str, Any]], T]) -> T:
        """Parse the body as a JSON object and pass it to `checked`. Raises `BadRequest` and the errors of `checked`."""
        return await aside(len(request.body), lambda: checked(json_object(request.body)))

    def _require_access(self, request: Request, gid: str) -> None:
        """Raise `NotPermitted` if the transaction has a participant that the caller may not deal with.

        For a caller that is limited to participants, this also raises the errors of `Requests.read`.
        """
        if request.caller.participants is not None:
            txn = self._ledger.from_past(gid) or self._requests.read(gid)
            require_participants(request.caller, [*txn.named, *(branch.participant for branch in txn.branches)])

    def _require_leading(self) -> None:
        """Raise `NotLeader` unless this node is the leader."""
        if not self._driver.leading:
            raise NotLeader("a follower may be behind")
