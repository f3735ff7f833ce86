"""A cache of branch states, which saves most lookups in the database."""

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from outlast.coordinator.protocol.messages import Gid, Request

from ..manager import BranchId, InDoubt
from ..rules.branch import BranchRecord, State


class _Seen(NamedTuple):
    """The last known state of a branch. `at` is the value of `StateCache.now` when it was cached."""

    branch: BranchRecord
    gid: Gid
    at: int


class StateCache:
    """Caches the states of branches. The cache may be incomplete, and tracks above which gid number it is complete."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._known: OrderedDict[BranchId, _Seen] = OrderedDict()
        """Oldest first. A plain dict finds its first key slowly once many keys have been removed from the front."""
        self._forgotten_below: Mapping[str, int] = {}
        self.now = 0
        """A counter of updates, which shows whether an entry is older or newer than the start of a listing."""
        self._complete_above: dict[str, int] = {}
        """For each cluster, a number above which every existing branch is in `_known`."""
        self._listed: frozenset[BranchId] = frozenset()
        """The branches that the last listing has shown as prepared."""

    def recall(self, key: BranchId) -> BranchRecord | None:
        """Returns the branch's last known state, or None if it is not cached."""
        found = self._known.get(key)
        return None if found is None else found.branch

    def has_ended(self, key: BranchId | None) -> bool:
        """Whether the branch is known to be committed or aborted."""
        found = self._known.get(key) if key is not None else None
        return found is not None and found.branch.state in (State.COMMITTED, State.ABORTED)

    def is_new(self, gid: Gid) -> bool:
        """Whether an uncached branch of `gid` can be assumed never to have reached this database."""
        return gid.number > self._complete_above.get(gid.cluster, 0)

    def distrust(self, highest: Mapping[str, int]) -> None:
        """Records that uncached branches may exist up to these numbers."""
        for cluster, number in highest.items():
            self._complete_above[cluster] = max(number, self._complete_above.get(cluster, 0))

    def remember(self, gid: Gid, key: BranchId, branch: BranchRecord) -> None:
        """Caches `branch`, which must be the branch's current state."""
        if branch.state is State.UNKNOWN:
            return
        self.now += 1
        self._known[key] = _Seen(branch, gid, self.now)
        if len(self._known) > self._limit:
            self._drop(next(iter(self._known)))

    def doubt(self, gid: Gid, key: BranchId) -> None:
        """Marks the branch's state as unknown."""
        self._known.pop(key, None)
        self.distrust({gid.cluster: gid.number})

    def listed(self, prepared: Sequence[InDoubt], since: int) -> None:
        """Takes in a listing that started at the counter value `since`, and drops older entries that contradict it.

        An entry made after `since`, such as a commit during the listing, is at least as recent as the listing, and
        stays.
        """
        self._listed = frozenset(BranchId(each.gid, each.branch) for each in prepared)
        for key in self._listed:
            found = self._known.get(key)
            if found is not None and found.branch.state is not State.PREPARED and found.at <= since:
                self._drop(key)

    def was_listed(self, message: Request) -> bool:
        """Whether the last listing showed the message's branch as prepared."""
        return BranchId(message.gid, message.branch) in self._listed

    def forget_below(self, floors: Mapping[str, int]) -> None:
        """Drops the branches below the floor, which are answered without a record. Prepared branches stay."""
        if floors == self._forgotten_below:
            # An unfinished transaction holds the floor. The cache may be full, and a scan would block the event loop.
            return
        self._forgotten_below = dict(floors)
        ended = [
            key
            for key, (branch, gid, _) in self._known.items()
            if gid.number < floors.get(gid.cluster, 0) and branch.state is not State.PREPARED
        ]
        for key in ended:
            self._drop(key)

    def _drop(self, key: BranchId) -> None:
        gid = self._known.pop(key).gid
        self.distrust({gid.cluster: gid.number})
