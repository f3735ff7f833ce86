"""Decides what each role may do: which routes it may call, and which participants it may deal with.

Routes are checked once for each request head, by every node that handles the request. Only callers that are limited
to participants need a check for each request, which the route makes where the ledger is current.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from ..callers import Caller, Role
from ..errors import NotPermitted
from ..leader.requests import NewTransaction
from ..ledger.verdicts import Participant
from ..protocol.transaction import StepKind
from ..reading.json_text import json_value
from ..reading.names import DELIVERED, batch_operation
from .exchange import Route, Stream

_ONLY_OPERATORS: Final[tuple[Role, ...]] = ()
_EVERYONE: Final = (Role.MONITOR, Role.READER, Role.CLIENT, Role.PARTICIPANT)
_OBSERVERS: Final = (Role.MONITOR, Role.READER)
_READERS: Final = (Role.READER, Role.CLIENT)
_CLIENTS: Final = (Role.CLIENT,)

ROLES_OF: Final[Mapping[str, tuple[Role, ...]]] = {
    # These need no credentials at all.
    "GET /": _EVERYONE,
    "GET /page/{file}": _EVERYONE,
    "GET /healthz": _EVERYONE,
    "GET /readyz": _EVERYONE,
    # The state of the cluster, without any data of transactions.
    "GET /v1/cluster": _EVERYONE,
    "GET /v1/participants": _EVERYONE,
    "GET /v1/participants/{name}": _EVERYONE,
    "GET /metrics": _OBSERVERS,
    "GET /v1/credentials": _OBSERVERS,
    "GET /v1/members": _OBSERVERS,
    "GET /v1/probes": _OBSERVERS,
    "GET /v1/reconciliation": _OBSERVERS,
    # Reading transactions. The first two cannot be limited to participants.
    "GET /v1/overview": (Role.READER,),
    "GET /v1/flows/{key}": (Role.READER,),
    "GET /v1/transactions": _READERS,
    "GET /v1/transactions/{gid}": _READERS,
    "GET /v1/transactions/{gid}/timings": _READERS,
    "GET /v1/transactions/{gid}/branches/{branch}/address": _READERS,
    "GET /v1/outcomes/{gid}": (*_READERS, Role.PARTICIPANT),
    # Running transactions.
    "POST /v1/transactions": (Role.CLIENT, Role.PARTICIPANT),
    "POST /v1/transactions/begin": _CLIENTS,
    "POST /v1/transactions/{gid}/branches": _CLIENTS,
    "POST /v1/transactions/{gid}/commit": _CLIENTS,
    "POST /v1/transactions/{gid}/abort": _CLIENTS,
    "POST /v1/transactions/{gid}/branches/{branch}/complete": _CLIENTS,
    "POST /v1/transactions/{gid}/branches/{branch}/address": _CLIENTS,
    "PUT /v1/participants/{name}": (Role.PARTICIPANT,),
    # Operating the cluster.
    "DELETE /v1/participants/{name}": _ONLY_OPERATORS,
    "POST /v1/transactions/{gid}/resolve": _ONLY_OPERATORS,
    "POST /v1/transactions/{gid}/acknowledge": _ONLY_OPERATORS,
    "PUT /v1/members/{node}": _ONLY_OPERATORS,
    "DELETE /v1/members/{node}": _ONLY_OPERATORS,
    "POST /v1/members/{node}/rejoin": _ONLY_OPERATORS,
    "GET /v1/backup": _ONLY_OPERATORS,
    "POST /v1/restore": _ONLY_OPERATORS,
    "PUT /v1/reconciliation": _ONLY_OPERATORS,
    "POST /v1/nodes/{node}/kill": _ONLY_OPERATORS,
}
"""The roles that may call each route, besides operators. A route without an entry is for operators only."""


def name_of(route: Route | Stream) -> str:
    """The route's key in `ROLES_OF`."""
    return f"{route.method} {route.path}"


def require_route(caller: Caller, route: Route | Stream) -> None:
    """Raise `NotPermitted` unless the caller's role may call the route."""
    roles = (*ROLES_OF.get(name_of(route), _ONLY_OPERATORS), Role.OPERATOR)
    if caller.role not in roles:
        *others, last = roles
        needed = f"{', '.join(others)} or {last}" if others else last
        raise NotPermitted(
            f"{caller.name} has the role {caller.role}, but {name_of(route)} needs the role {needed}; nothing was done"
        )


def require_participants(caller: Caller, participants: Iterable[str]) -> None:
    """Raise `NotPermitted` unless the caller may deal with all of these. A saga's wait has an empty name."""
    if caller.participants is not None and not caller.participants.issuperset(filter(None, participants)):
        # The other participants are not named, because the caller may not see the transaction.
        raise NotPermitted(
            f"the caller {caller.name} may use only these participants: {', '.join(sorted(caller.participants))}. "
            "To use another one, add it to the caller's entry in the nodes' callers_file. This request involves "
            "another participant; nothing was done"
        )


def require_own_transaction(caller: Caller, new: NewTransaction) -> None:
    """Raise `NotPermitted` unless a client that is limited to participants may submit `new`.

    A request whose key is covered is reported as committed without being run, whatever its participants are. With
    `covers`, a client could therefore fake the result of any other caller's transaction.
    """
    require_participants(caller, [plan.participant for plan in new.branches])
    if new.covers:
        raise NotPermitted(
            f"{caller.name} is limited to specific participants in callers_file, so it cannot use `covers`; "
            "nothing was done"
        )


def require_event(caller: Caller, new: NewTransaction, key: str | None, registered: Mapping[str, Participant]) -> None:
    """Raise `NotPermitted` unless `new` delivers events of the caller, exactly as a participant's relay does.

    The first step must name a topic that its participant subscribes to, or it could run any operation there. Every key
    must be an event's or a batch's, or it could block a client's transaction.
    """
    prefix, kind, operation_of = (
        ("events/", StepKind.PIVOT, batch_operation) if new.covers else ("event/", StepKind.RETRY, str)
    )
    if len(new.branches) == 2 and (key or "").startswith(prefix):
        delivery, receipt = new.branches
        subscriber = registered.get(delivery.participant)
        if (
            delivery.kind is kind
            and receipt.kind is StepKind.RETRY
            and all(each.startswith("event/") for each in new.covers)
            and subscriber is not None
            and _operation(delivery.payload) in [operation_of(topic) for topic in subscriber.topics]
            and receipt.name == _operation(receipt.payload) == DELIVERED
        ):
            require_participants(caller, [receipt.participant])
            return
    raise NotPermitted(
        f"{caller.name} has the role participant, which may submit only its own events, to their subscribers. Other "
        "transactions need a second token, with the role client; nothing was done"
    )


def _operation(payload: bytes) -> str | None:
    match json_value(payload):
        case {"op": str(name)}:
            return name
    return None
