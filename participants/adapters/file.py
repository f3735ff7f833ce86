"""An adapter's record file, with an in-memory copy of its horizons and ended sagas."""

import asyncio
import os
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from outlast.coordinator.reading.json_text import json_value

from ..manager import Envelope
from ..records.branch_tables import Records
from ..records.file import RecordFile
from ..records.step_tables import EndedSagas
from ..rules.branch import Horizon, observe
from ..rules.step import Sagas

PRUNED_PER_MESSAGE: Final = 4
"""The maximum number of records pruned per stored record: a backlog shrinks, but no single message pays for it."""


class AdapterFile(RecordFile):
    """A record file that tracks each cluster's horizon, and saves it together with the next record."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        super().__init__(path)
        self.identity: str | None = None
        self.ended_sagas = EndedSagas({})
        self._horizons: dict[str, Horizon] = {}
        self._saved: dict[str, Horizon] = {}
        self._learning = asyncio.Lock()

    async def open(self) -> None:
        """Opens the file, and loads its identity, horizons and ended sagas."""
        await super().open()
        await self.transact(lambda records: records.attempts.create())
        self.identity = f"record file {await self.transact(Records.identity)}"
        self._saved = await self.transact(Records.horizons)
        self._horizons = dict(self._saved)
        self.ended_sagas = EndedSagas(await self.transact(lambda records: records.steps.sagas()))

    def advance_horizon(self, cluster: str, envelope: Envelope) -> Horizon:
        """Updates a cluster's horizon in memory from one of its messages, and returns the new horizon."""
        message, stamp = envelope
        horizon = self._horizons[cluster] = observe(self._horizons.get(cluster, Horizon()), message.gid, stamp)
        return horizon

    def has_saved(self, cluster: str, horizon: Horizon) -> bool:
        """Whether this horizon is known to be in the file."""
        return self._saved.get(cluster) == horizon

    async def save(self, cluster: str, horizon: Horizon, store: Callable[[Records], None]) -> None:
        """Saves a horizon and runs `store`, in one transaction. Raises `Unavailable`."""

        def save_both(records: Records) -> None:
            records.save_horizon(cluster, horizon)
            store(records)

        await self.transact(save_both)
        self._saved[cluster] = horizon

    async def save_sagas(self, cluster: str, epoch: int, sagas: Sagas) -> None:
        """Records which sagas of a cluster have ended. Raises `Unavailable`."""
        horizon = self._horizons.get(cluster, Horizon())
        horizon = self._horizons[cluster] = replace(horizon, epoch=max(horizon.epoch, epoch))
        async with self._learning:
            merged = self.ended_sagas.of(cluster).merged(sagas)
            await self.save(cluster, horizon, lambda records: records.steps.save_sagas(cluster, merged))
            self.ended_sagas.learned(cluster, merged)


def stored_value(text: bytes | None) -> Any:
    """Decodes a payload or result, which may be missing."""
    return None if text is None else json_value(text)
