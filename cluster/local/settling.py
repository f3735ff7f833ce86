"""Finds the unfinished work of a cluster that runs inside a test's process, and waits for that work to finish."""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from outlast.coordinator.leader.waiting import Awaited, Waiting
from outlast.coordinator.node import Node
from outlast.coordinator.protocol.transaction import Transaction
from outlast.participants.events.outbox import CarriesEvents
from outlast.participants.failed_operations import described
from outlast.participants.manager import BranchId, ResourceManager, Unavailable
from outlast.participants.server import Participant

SETTLE_WITHIN_S: Final = 30.0
"""The default time limit of `settle`."""

_POLL_S: Final = 0.01
_SHOWN: Final = 20
"""The most lines of unfinished work in an error message."""


class NotSettled(AssertionError):
    """A test's cluster still had unfinished work when the time was up."""

    def __init__(self, unfinished: Sequence[str], within_s: float) -> None:
        more = [f"and {len(unfinished) - _SHOWN} more"] if len(unfinished) > _SHOWN else []
        super().__init__(
            "\n  ".join([f"the cluster has not settled after {within_s:g} s:", *unfinished[:_SHOWN], *more])
        )


class Activity:
    """The work in progress in one node and its participants. Use it on their event loop."""

    def __init__(self, node: Node, managers: Mapping[str, ResourceManager], servers: Mapping[str, Participant]) -> None:
        self._node, self._managers, self._servers = node, managers, servers

    async def settled(self, within_s: float) -> list[str]:
        """Wait until no work is left, for at most `within_s`. Returns a description of the work that is left."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + within_s
        while True:
            unfinished = await self._unfinished()
            if not unfinished or loop.time() >= until_s:
                return unfinished
            await asyncio.sleep(_POLL_S)

    async def _unfinished(self) -> list[str]:
        # The outboxes are read one after another. Meanwhile, a transaction could publish to one that was already read,
        # so the result only counts if no transaction ran during that time.
        known = len(self._node.ledger)
        found = list(self._transactions())
        found += await self._events()
        if not found and len(self._node.ledger) != known:
            return ["new transactions are still being started"]
        return found or list(self._transactions())

    def _transactions(self) -> Iterator[str]:
        driver = self._node.driver
        for txn in list(self._node.ledger.unfinished.values()):
            driver.hurry_end(txn.gid)
            waits = driver.waiting_for(txn) or ()
            if not self._awaits_a_person(txn, waits):
                why = "; ".join(_reason(txn, each) for each in waits)
                yield f"{txn.gid} is {txn.state.value}" + (f" and is waiting for {why}" if why else "")

    def _awaits_a_person(self, txn: Transaction, waits: Sequence[Waiting]) -> bool:
        """Whether a saga cannot go on until someone completes one of its steps."""
        awaited = {each.awaited for each in waits} - {Awaited.DATE}
        return awaited == {Awaited.COMPLETION} and not self._node.driver.is_proposing(txn.gid)

    async def _events(self) -> list[str]:
        found = []
        for name, manager in self._managers.items():
            if not isinstance(manager, CarriesEvents):
                continue
            try:
                census = await manager.outbox.census()
            except Unavailable as error:
                found.append(f"the events of {name} cannot be read: {error}")
                continue
            registered = self._node.ledger.participants
            topics = {topic for participant in registered.values() for topic in participant.topics}
            pending = [
                f"{count.events} on the topic {topic}" for topic, count in census.published.items() if topic in topics
            ]
            pending += [
                f"{count.events} for the subscriber {to}" for to, count in census.waiting.items() if to in registered
            ]
            if pending:
                self._servers[name].poll_for_events()
                found.append(f"{name} has undelivered events: {', '.join(pending)}")
        return found


def _reason(txn: Transaction, waiting: Waiting) -> str:
    """Describe one thing that a transaction waits for, with the latest exception of its operation."""
    if waiting.branch is None:
        return f"the {waiting.awaited.value}"
    trouble = (
        described(BranchId(txn.gid, waiting.branch), with_message=True) or waiting.trouble or waiting.delay.trouble
    )
    where = "" if waiting.participant is None else f" at {waiting.participant}"
    return f"the {waiting.awaited.value} {waiting.branch}{where}" + (f" ({trouble})" if trouble else "")
