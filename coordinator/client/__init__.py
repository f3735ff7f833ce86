"""The Python client: `Client` and `SyncClient`, their results and their exceptions.

client             `Client`: a new API call goes here
sync               `SyncClient`, the blocking wrapper: list a new call there too
loops              runs the event loop of a `SyncClient` in a background thread, also under gevent
coroutines         runs a coroutine that never suspends, without an event loop
results            branches and results: a new field goes here
errors             the exceptions that calls raise
saga               `Saga`, which builds a saga step by step
payload_contents   notices a payload that is changed and reused for another step
interface          `Interface`, which declares operations for typed calls
transaction        application-managed transactions, in which the application runs its own SQL
sync_transaction   application-managed transactions for `SyncClient`
prepare_watchdog   cancels a synchronous branch that is still preparing at the deadline
unentered          detects a call of `enlist` without `with`
discarded_calls    detects a typed call that is built but never submitted
ignored_aborts     warns of an abort whose result the application discards
ignored_results    recognizes a call that stands alone as a statement
failed_views       reports a block in middleware that commits although the view has failed
early_responses    reports a block that is still open when FastAPI responds
adapters           selects the adapter for a database pool or connection
calls              retries a request across nodes until it is answered
attempts           the idempotency keys of the attempts of one submission
retries            backoff and retry budgets
nodes              the list of nodes, and which one to try first
sender             sends one request to one node
silence            detects an unresponsive node that is no longer the leader
tls                creates the TLS context

`docs/CLIENT.md` explains how to use the client.
"""

from ..protocol.transaction import Decision, State
from .client import Client
from .errors import (
    ClientError,
    Conflict,
    Definite,
    Forgotten,
    Indefinite,
    InvalidRequest,
    KeyReused,
    NotAllowed,
    NotFound,
    NotKnownYet,
    OutcomeUnknown,
    Overloaded,
    TransactionAborted,
    Unavailable,
)
from .interface import Declaration, Interface
from .results import (
    Address,
    Branch,
    BranchResult,
    Cluster,
    Node,
    Participant,
    TransactionResult,
    TypedBranch,
)
from .retries import Retries
from .saga import Returned, Saga, Step, TypedStep
from .sync import SyncClient
from .sync_transaction import SyncTransaction
from .transaction import ApplicationTransaction, Enlistable, HookFailed, HooksPending, OpenBranch

__all__ = [
    "Address",
    "ApplicationTransaction",
    "Branch",
    "BranchResult",
    "Client",
    "ClientError",
    "Cluster",
    "Conflict",
    "Decision",
    "Declaration",
    "Definite",
    "Enlistable",
    "Forgotten",
    "HookFailed",
    "HooksPending",
    "Indefinite",
    "Interface",
    "InvalidRequest",
    "KeyReused",
    "Node",
    "NotAllowed",
    "NotFound",
    "NotKnownYet",
    "OpenBranch",
    "OutcomeUnknown",
    "Overloaded",
    "Participant",
    "Retries",
    "Returned",
    "Saga",
    "State",
    "Step",
    "SyncClient",
    "SyncTransaction",
    "TransactionAborted",
    "TransactionResult",
    "TypedBranch",
    "TypedStep",
    "Unavailable",
]
