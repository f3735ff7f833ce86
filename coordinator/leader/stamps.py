"""Builds the `Stamp` that accompanies each message to a participant: the leader's epoch, the floor and node URLs."""

from ..config import NodeConfig
from ..ledger.ledger import Ledger
from ..protocol.messages import Gid, Stamp
from .floors import Floors


class Stamps:
    """The leader's stamps, cached per participant until a floor may have risen."""

    def __init__(self, config: NodeConfig, ledger: Ledger, floors: Floors) -> None:
        self._cluster, self._ledger, self._floors = config.cluster, ledger, floors
        self._coordinators = tuple(peer.url for peer in config.nodes)
        self._epoch = 0
        self._made: dict[str, Stamp] = {}

    def take_over(self, epoch: int) -> None:
        """Start a new epoch; 0 means that this node is no longer the leader."""
        self._epoch = epoch
        self.renew()

    def renew(self) -> None:
        """Clear the cache, because a floor may have risen."""
        self._made.clear()

    def of(self, participant: str) -> Stamp:
        """The stamp of messages to `participant`."""
        stamp = self._made.get(participant)
        if stamp is not None:
            return stamp
        number = self._floors.floor(participant)
        if number is None or self._ledger.lost is not None:
            # After a restore, records below the floor may be the only trace of a commit.
            return Stamp(epoch=self._epoch, coordinators=self._coordinators)
        floor = str(Gid.of_number(self._cluster, number))
        stamp = self._made[participant] = Stamp(epoch=self._epoch, floor=floor, coordinators=self._coordinators)
        return stamp
