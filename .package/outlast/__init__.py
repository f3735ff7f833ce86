"""Outlast: transactions across databases and services, which finish even if nodes or participants fail.

    from outlast import Branch, Client, Saga  # to send transactions
    from outlast import Operations, Refuse    # to participate in them

The directories `coordinator/`, `participants/` and `cluster/` of the repository are the packages `outlast.coordinator`,
`outlast.participants` and `outlast.cluster`: symbolic links next to this file point to them. Always import them by
these full names. Importing one by its bare name would load it a second time, with a second copy of every class.

Programs that import the former top-level names `coordinator` and `participants` still work (`outlast.former`).
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from outlast.coordinator.client import (
        Branch,
        Client,
        ClientError,
        Conflict,
        Interface,
        KeyReused,
        OutcomeUnknown,
        Overloaded,
        Saga,
        TransactionAborted,
        Unavailable,
    )
    from outlast.coordinator.client.sync import SyncClient
    from outlast.coordinator.telemetry.tracing import trace_headers
    from outlast.participants.calls.intended_writes import outside_branch
    from outlast.participants.operations import EventKey, Operations, Refuse, Started
    from outlast.participants.server import MountedParticipant

__all__ = [
    "Branch",
    "Client",
    "ClientError",
    "Conflict",
    "EventKey",
    "Interface",
    "KeyReused",
    "MountedParticipant",
    "Operations",
    "OutcomeUnknown",
    "Overloaded",
    "Refuse",
    "Saga",
    "Started",
    "SyncClient",
    "TransactionAborted",
    "Unavailable",
    "outside_branch",
    "trace_headers",
]


def __getattr__(name: str) -> Any:
    # These modules are loaded on first use: a node needs no client, and a client no participant.
    if name in ("EventKey", "Operations", "Refuse", "Started"):
        from outlast.participants import operations

        return getattr(operations, name)
    if name == "MountedParticipant":
        from outlast.participants import server

        return server.MountedParticipant
    if name == "outside_branch":
        from outlast.participants.calls import intended_writes

        return intended_writes.outside_branch
    if name == "trace_headers":
        from outlast.coordinator.telemetry import tracing

        return tracing.trace_headers
    if name in __all__:
        from outlast.coordinator import client

        return getattr(client, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
