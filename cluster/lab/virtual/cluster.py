"""Simulated machines on one network, and the processes on them: the basis of `outlast compare` and the simulation."""

import asyncio
import random
from collections.abc import Callable, Collection, Coroutine, Iterable
from typing import Any, Final

from outlast.coordinator.config import Peer

from ...replication.raft.raft_journal import RaftJournal
from ...replication.raft.raft_log import RaftLog
from ...replication.storage.journal import JournalSettings
from ...replication.storage.writer_loop import WriterLoop
from .disk import SimulatedDisk
from .internet import ConnectedLoop, Internet, Tcp
from .libraries import libraries_live_in
from .machines import Life, Machine
from .transport import Transports, VirtualTransport

API_PORT: Final = 8000
"""The port of every node and participant. They can share it because each has its own machine."""
PARTICIPANT_PORT: Final = 9000


class VirtualCluster:
    """A set of simulated machines whose behaviour is fully determined by `seed`."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.loop = ConnectedLoop(self.stream("loop"))
        self.net = Internet(self.loop, self.stream("net"))
        self.tcp = self.loop.tcp = Tcp(self.net)
        self.transports = Transports(self.net)
        self.machines: dict[str, Machine] = {}

    def stream(self, what: str) -> random.Random:
        """Returns a random generator for one purpose, so that drawing from it does not affect any other generator."""
        return random.Random(f"{what} {self.seed}")

    def add(self, name: str, address: str) -> Machine:
        """Adds a machine, with no process running on it yet."""
        machine = self.machines[name] = Machine(self.loop, name, address)
        self.net.add(machine)
        return machine

    def perform[Result](self, work: Coroutine[Any, Any, Result]) -> Result:
        """Runs until `work` is done, then ends the simulation. Raises `RuntimeError` for unhandled exceptions."""
        with libraries_live_in(self.loop, self.seed):
            try:
                result = self.loop.run_until_complete(work)
            finally:
                self.loop.judge_all()
                errors = list(self.loop.errors)
                self.loop.finish()
        if errors:
            raise RuntimeError(errors[0])
        return result

    # Lives.

    def begin(self, name: str, work: Coroutine[Any, Any, object] | None = None) -> Life:
        """Starts a process on this machine, and runs `work` in it."""
        life = self.machines[name].begin()
        if work is not None:
            self.on(name, work)
        return life

    def on[Result](self, name: str, work: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Runs `work` in the process that is running on this machine."""
        life = self.machines[name].life
        assert life is not None, f"nothing runs on {name}"
        return self.loop.create_task(work, context=life.context)

    def end(self, name: str, *, power: bool) -> None:
        """Kills the process, by a power loss if `power` is set. The caller must apply the crash to the disk."""
        life = self.machines[name].life
        if life is not None:
            self.machines[name].end(power=power)
            self.tcp.ended(life, power=power)
            self.transports.detach(name, silent=power)

    # Nodes.

    def peers_of(self, nodes: Iterable[str]) -> tuple[Peer, ...]:
        """Returns the `[[nodes]]` entries for the nodes on these machines."""
        addresses = {name: self.machines[name].address for name in nodes}
        return tuple(
            Peer(id=name, api=f"{address}:{API_PORT}", raft=f"{address}:7000") for name, address in addresses.items()
        )

    def raft_log[Log: RaftLog](
        self,
        node: str,
        nodes: Collection[str],
        disk: SimulatedDisk,
        writer_loop: Callable[[], WriterLoop],
        journal_settings: JournalSettings,
        *,
        log_type: type[Log],
        journal_type: Callable[..., RaftJournal] = RaftJournal,
        **more: Any,
    ) -> Log:
        """Creates the log of `node` on its disk. Call it within the node's life. `more` is passed to `log_type`."""

        def journal() -> RaftJournal:
            return journal_type(disk, writer_loop, journal_settings, new_id=lambda: node.encode().ljust(16))

        return log_type(
            node=node,
            peers=[other for other in nodes if other != node],
            transport=VirtualTransport(self.transports, node, nodes),
            journal=journal,
            clock=self.machines[node],
            **more,
        )
