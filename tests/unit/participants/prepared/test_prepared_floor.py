"""When a manager of a database with prepared transactions may prune the records of ended branches."""

from unittest.mock import AsyncMock, Mock

import pytest

from outlast.coordinator.protocol.messages import Commit, Stamp
from outlast.participants.manager import Envelope, Unavailable
from outlast.participants.prepared.manager import PreparedManager
from outlast.participants.prepared.settings import PreparedSettings


async def test_a_floor_that_is_saved_with_a_new_epoch_allows_no_pruning_before_the_next_round():
    """A marker that began a moment before may not have seen it, and would come after its tombstone is gone."""
    database = AsyncMock(shows_what_may_be_lost=False, unfit=Mock(return_value=None), require_standbys=Mock())
    database.durability_barrier = AsyncMock
    database.look.side_effect = Unavailable("it is not asked here")
    database.prune.return_value = 0
    manager = PreparedManager(database, PreparedSettings())
    with pytest.raises(Unavailable, match="not asked here"):
        await manager.handle([Envelope(Commit(gid="shop-2-9", branch="b"), Stamp(epoch=2, floor="shop-2-5"))])
    assert database.save.await_count == 1
    await manager.tidy()
    assert not database.prune.called
    await manager.tidy()
    assert database.prune.called
