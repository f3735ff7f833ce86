"""A single-node, in-memory implementation of the log. The node always leads, and commits every proposal.

Tests use it when they do not need replication. `SoloLog` extends it with a file on disk.
"""

import asyncio
import logging
from collections.abc import Callable

from .log import (
    MAX_COMMAND_BYTES,
    ChangeRefused,
    Leadership,
    Member,
    NotProposed,
    OnFatal,
    ProposalUnknown,
    StateMachine,
)

_log = logging.getLogger(__name__)

Waiting = list[tuple[bytes, asyncio.Future[object]]]
"""Pending commands, each with its proposer's future."""


class MemoryLog:
    """A `ReplicatedLog` that exists only in the memory of one process.

    All pending commands are applied together in the next iteration of the event loop. `term` is the term in which this
    node leads. A proposal fails with `NotProposed` if the command exceeds `max_command_bytes`, or if `proposals_max`
    proposals are already pending. If `apply` raises, the log stops permanently and calls `on_fatal`.
    """

    def __init__(
        self,
        node: str = "n1",
        *,
        term: int = 1,
        max_command_bytes: int = MAX_COMMAND_BYTES,
        proposals_max: int = 100_000,
        on_fatal: OnFatal | None = None,
        understands: int = 1,
    ) -> None:
        assert term >= 1
        assert max_command_bytes >= 1
        assert proposals_max >= 1
        self._node = node
        self._term = term
        self._max_command_bytes = max_command_bytes
        self._proposals_max = proposals_max
        self._on_fatal = on_fatal
        self._understands = understands
        self._leading = False
        self._machine: StateMachine | None = None
        self._on_leadership: Callable[[Leadership], None] | None = None
        self._waiting: Waiting = []
        self._woken = False

    @property
    def node(self) -> str:
        """This node's id."""
        return self._node

    async def start(self, machine: StateMachine, on_leadership: Callable[[Leadership], None]) -> None:
        """Begin as the leader; `on_leadership` is called on the next turn of the loop."""
        self._machine = machine
        self._on_leadership = on_leadership
        self._lead(leading=True)

    def propose(self, command: bytes) -> asyncio.Future[object]:
        """Ask for `command` to be applied."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[object] = loop.create_future()
        if not self._leading:
            future.set_exception(NotProposed(f"{self._node} is not running"))
        elif len(command) > self._max_command_bytes:
            future.set_exception(
                NotProposed(f"the command has {len(command)} bytes; the limit is {self._max_command_bytes}")
            )
        elif len(self._waiting) >= self._proposals_max:
            future.set_exception(NotProposed(f"{self._proposals_max} proposals are already pending"))
        else:
            self._waiting.append((command, future))
            if not self._woken:
                self._woken = True
                loop.call_soon(self._work)
        return future

    def leadership(self) -> Leadership:
        """This node is the leader for as long as it runs."""
        return Leadership(term=self._term, leader=self._node if self._leading else None, is_leader=self._leading)

    def reachable(self) -> frozenset[str]:
        """Empty: there is no other node."""
        return frozenset()

    def understands(self) -> dict[str, int | None]:
        """The level that this node supports; there is no other node."""
        return {self._node: self._understands}

    def ahead_s(self) -> dict[str, float]:
        """Nothing: there is no other node."""
        return {}

    def joining(self) -> frozenset[str]:
        """Empty: the only node is always a voter."""
        return frozenset()

    def members(self) -> dict[str, Member]:
        """This node alone."""
        return {self._node: Member(counts=True, behind=0)}

    def name_members(self) -> None:
        """Do nothing: a single node needs no list of voters."""

    async def let_count(self, node: str, *, counts: bool) -> None:
        """Raises `ChangeRefused` for any change."""
        if counts != (node == self._node):
            raise ChangeRefused("a single-node cluster can be resized only by a backup and a restore", code="too_few")

    def rejoin(self) -> None:
        """Do nothing: a single node never waits to rejoin."""

    @property
    def trouble(self) -> str | None:
        """None."""
        return None

    async def transfer(self, *, among: frozenset[str] | None = None) -> bool:  # noqa: ARG002 - part of the interface
        """False: there is no other node to hand over to."""
        return False

    async def stop(self) -> None:
        """Stop the log. Pending proposals fail with `ProposalUnknown`."""
        self._lead(leading=False)
        waiting, self._waiting = self._waiting, []
        abandon(waiting, "the node was stopped")

    def _work(self) -> None:
        """Commit all pending commands."""
        self._woken = False
        waiting, self._waiting = self._waiting, []
        self._apply(waiting)

    def _apply(self, batch: Waiting) -> None:
        """Apply committed commands in order, and answer their proposers."""
        assert self._machine is not None
        for position, (command, future) in enumerate(batch):
            if not self._leading:
                abandon(batch[position:], "the node was stopped")
                return
            try:
                result = self._machine.apply(command)
            except Exception as error:  # noqa: BLE001 - any failure here must stop the node
                _log.critical("%s: apply failed; this node must stop", self._node, exc_info=True)
                abandon(batch[position:], "the node failed")
                self._fail(error)
                return
            if not future.done():
                future.set_result(result)

    def _fail(self, error: BaseException) -> None:
        """Stop permanently because of `error`. Only the first failure is reported."""
        self._lead(leading=False)
        waiting, self._waiting = self._waiting, []
        abandon(waiting, "the node failed")
        on_fatal, self._on_fatal = self._on_fatal, None
        if on_fatal is not None:
            asyncio.get_running_loop().call_soon(on_fatal, error)

    def _lead(self, *, leading: bool) -> None:
        if self._leading == leading:
            return
        self._leading = leading
        if self._on_leadership is not None:
            asyncio.get_running_loop().call_soon(self._on_leadership, self.leadership())


def abandon(batch: Waiting, why: str) -> None:
    """Fail the pending proposals with `ProposalUnknown`."""
    for _command, future in batch:
        if not future.done():
            future.set_exception(ProposalUnknown(why))
