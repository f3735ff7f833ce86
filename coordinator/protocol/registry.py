"""The registry of commit protocols, keyed by the name that clients use, and helpers that work across protocols."""

from collections.abc import Mapping, Sequence
from typing import Final

from .base import CommitProtocol
from .effects import Send
from .entries import Begun, BranchPlan, Decided, Header
from .saga import Saga, deciding, is_timing_out
from .transaction import Branch, Transaction
from .two_phase import TwoPhaseCommit

DEFAULT_PROTOCOL: Final = "2pc"
"""The protocol used when the client does not specify one."""

SAGA: Final = Saga.name
"""The protocol whose transactions may stay open for days."""

UNSEEN_PROTOCOL: Final = "2pc"
"""The protocol of a transaction that is decided although its beginning is not in the log.

This must not follow changes to the default, because nodes of all versions must derive the same state from one log.
"""

PROTOCOLS: Final[Mapping[str, CommitProtocol]] = {protocol.name: protocol for protocol in (TwoPhaseCommit(), Saga())}
"""Every protocol that this version knows. A log that names another one was written by a newer version."""


def decided_unseen(decided: Decided, branches: tuple[BranchPlan, ...], header: Header) -> Transaction:
    """Build a decided transaction whose beginning is not in the log, as if it had begun just now."""
    protocol = PROTOCOLS[UNSEEN_PROTOCOL]
    begun = Begun(gid=decided.gid, protocol=UNSEEN_PROTOCOL, branches=branches, timeout_ms=0)
    txn = protocol.evolve(protocol.evolve(None, begun, header), decided, header)
    assert txn is not None, "evolve has applied Begun"
    return txn


def may_abort_as_retryable(txn: Transaction) -> bool:
    """Whether the log already has a reason to abort this undecided transaction, and that reason invites a retry."""
    return txn.protocol == SAGA and is_timing_out(txn)


def owed_branches(txn: Transaction) -> frozenset[str]:
    """Names of the branches whose participants are owed a message, by the rules of the transaction's protocol."""
    return frozenset(
        [effect.message.branch for effect in PROTOCOLS[txn.protocol].owed(txn) if isinstance(effect, Send)]
    )


def deciding_steps(saga: Transaction) -> Sequence[Branch]:
    """The branches of a saga that must be done for the commit."""
    return deciding(saga)
