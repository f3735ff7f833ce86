"""The shop on a cluster that compacts its log often."""

from pathlib import Path
from typing import Any

from outlast.cluster.local.cluster import LocalCluster
from tests.support.shop_world import ShopWorld
from tests.support.world import UNHURRIED, eventually

COMPACT_BYTES = 24 * 1024
"""So little that every few dozen transactions there is a snapshot."""


class CompactingWorld(ShopWorld):
    """A shop whose nodes compact their logs all the time."""

    def __init__(self, folder: Path, *, seed: int, nodes: int = 3, **named: Any) -> None:
        super().__init__(folder, seed=seed, **named)
        settings = UNHURRIED | {"limits": {"compact_log_bytes": COMPACT_BYTES}}
        self.cluster = LocalCluster(folder / "c", nodes=nodes, settings=settings)

    def data(self, node: str) -> Path:
        """The folder of a node's log."""
        return self.cluster._laid_out()[node].data / "log"

    def snapshots(self, node: str) -> list[str]:
        return sorted(path.name for path in self.data(node).glob("*.snapshot"))

    async def compacts(self, node: str) -> None:
        """Return once there is one snapshot more, or one is being written."""
        before = self.snapshots(node)
        await eventually(
            lambda: self.snapshots(node) != before or list(self.data(node).glob("*.partial")), f"{node} compacts"
        )
