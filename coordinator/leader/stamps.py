"""Builds the `Stamp` that accompanies each message to a participant: the leader's epoch, the floor and node URLs."""

from ..config import NodeConfig
from ..ledger.ledger import Ledger
from ..protocol.messages import Gid, Stamp
from .floor import Floor


class Stamps:
    """The leader's stamp, which is cached until the floor may have risen."""

    def __init__(self, config: NodeConfig, ledger: Ledger, floor: Floor) -> None:
        self._cluster, self._ledger, self._floor = config.cluster, ledger, floor
        self._coordinators = tuple(peer.url for peer in config.nodes)
        self._epoch = 0
        self._made: Stamp | None = None

    def take_over(self, epoch: int) -> None:
        """Start a new epoch; 0 means that this node is no longer the leader."""
        self._epoch = epoch
        self.renew()

    def renew(self) -> None:
        """Clear the cache, because the floor may have risen."""
        self._made = None

    def current(self) -> Stamp:
        """The stamp of messages that are sent now."""
        if self._made is not None:
            return self._made
        number = self._floor.number()
        if number is None or self._ledger.lost is not None:
            # After a restore, records below the floor may be the only trace of a commit.
            return Stamp(epoch=self._epoch, coordinators=self._coordinators)
        floor = str(Gid.of_number(self._cluster, number))
        self._made = Stamp(epoch=self._epoch, floor=floor, coordinators=self._coordinators)
        return self._made
