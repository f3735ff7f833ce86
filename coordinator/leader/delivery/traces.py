"""Remembers the trace context of each running transaction, so that messages to its participants can carry it.

Trace contexts are not logged. After a failover, a trace continues if its client is still waiting, because the request
is sent to the new leader. Messages that the new leader sends before then carry no context.
"""

import asyncio

from ...ledger.verdicts import Applied, Verdict
from ...protocol.transaction import Transaction
from ...telemetry.tracing import note, traceparent, tracestate


class Traces(dict[str, tuple[str, str | None]]):
    """By gid, the trace context of the request that began the transaction, or of the first one that continued it.

    Each value is a `traceparent` and its `tracestate`.
    """

    def begin(self, gid: str, beginning: asyncio.Future[Applied]) -> None:
        """Attach the current request's trace to a new transaction, and drop it again if `beginning` fails."""
        context = traceparent()
        if context is not None:
            self._note(gid, context)
            beginning.add_done_callback(lambda done: None if _has_begun(done) else self.pop(gid, None))

    def go_on(self, txn: Transaction) -> None:
        """Attach the current request's trace to a transaction that has none, perhaps begun by an earlier leader."""
        context = traceparent()
        if context is not None and txn.ended_at is None:
            self._note(txn.gid, context)

    def _note(self, gid: str, context: str) -> None:
        note("outlast.gid", gid)
        self.setdefault(gid, (context, tracestate()))


def _has_begun(done: asyncio.Future[Applied]) -> bool:
    return not done.cancelled() and done.exception() is None and done.result().verdict is Verdict.APPLIED
