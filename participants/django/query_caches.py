"""Keeps the query caches django-cachalot and django-cacheops consistent with a branch.

Both libraries patch `atomic`. Inside a block, they keep query results out of the shared cache, and when the outermost
block ends, they invalidate what it has changed. A branch commits later than that, or not at all. The cache would serve
uncommitted rows after an abort, and old rows after a commit.

A branch therefore adds an outer level to each library's stack of blocks, which it never commits. The results at that
level are dropped, and its invalidations become commit hooks.

A service's function does not read from the shared cache either. It may share its database transaction with earlier
functions, as in a batch of events, and their changes have not been invalidated yet.
"""

import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

Invalidation = Callable[[], object]


class _Library(Protocol):
    """The state that one library keeps for a database in the current thread."""

    levels: list[Any]
    """One item for each open block, outermost first."""

    def add_level(self) -> None:
        """Does what the library does when a block begins."""

    def bypass_shared_cache(self) -> None:
        """Keeps queries from reading the shared cache for as long as the innermost level exists."""

    def invalidations(self, level: Any) -> list[Invalidation]:
        """Returns the invalidations that wait at one level."""

    def invalidate_all(self) -> None:
        """Invalidates all cached queries of the database."""


class _Cachalot:
    def __init__(self, alias: str) -> None:
        from cachalot.api import invalidate
        from cachalot.cache import cachalot_caches

        self._alias = alias
        self._invalidate = partial(invalidate, db_alias=alias)
        self.levels: list[Any] = cachalot_caches.atomic_caches[alias]

    def add_level(self) -> None:
        self.levels.append({})

    def bypass_shared_cache(self) -> None:
        from cachalot.settings import cachalot_settings
        from cachalot.transaction import AtomicCache
        from django.core.cache.backends.dummy import DummyCache

        self.levels[-1][cachalot_settings.CACHALOT_CACHE] = AtomicCache(DummyCache("", {}), self._alias)

    def invalidations(self, level: Any) -> list[Invalidation]:
        return [
            partial(self._invalidate, *cache.to_be_invalidated, cache_alias=name)
            for name, cache in level.items()
            if cache.to_be_invalidated
        ]

    def invalidate_all(self) -> None:
        from cachalot.settings import cachalot_settings

        self._invalidate(cache_alias=cachalot_settings.CACHALOT_CACHE)


class _Cacheops:
    def __init__(self, alias: str) -> None:
        from cacheops.transaction import transaction_states

        self._alias = alias
        self.levels: Any = transaction_states[alias]

    def add_level(self) -> None:
        self.levels.begin()

    def bypass_shared_cache(self) -> None:
        self.levels.mark_dirty()

    def invalidations(self, level: Any) -> list[Invalidation]:
        return [partial(function, *arguments, **options) for function, arguments, options in level["cbs"]]

    def invalidate_all(self) -> None:
        from cacheops.conf import model_profile
        from cacheops.invalidation import invalidate_model
        from django.apps import apps

        # The library's own `invalidate_all` would flush the whole Redis database.
        for model in filter(model_profile, apps.get_models(include_auto_created=True)):
            invalidate_model(model, using=self._alias)


def _libraries(alias: str) -> list[_Library]:
    kinds: dict[str, Callable[[str], _Library]] = {
        "cachalot.monkey_patch": _Cachalot,
        "cacheops.transaction": _Cacheops,
    }
    return [kind(alias) for module, kind in kinds.items() if module in sys.modules]


class CacheScope:
    """Holds back the cache updates of the current thread for the database `alias`, from now until `close`."""

    def __init__(self, alias: str, *, reads_shared_cache: bool = True) -> None:
        self._open = [(library, len(library.levels)) for library in _libraries(alias)]
        for library, _ in self._open:
            library.add_level()
            if not reads_shared_cache:
                library.bypass_shared_cache()
        self.invalidations: list[Invalidation] = []
        """What to run once the branch has committed. `close` fills the list."""

    def close(self) -> None:
        """Ends the scope, unless it has already ended. Call it in the thread that created the scope."""
        opened, self._open = self._open, []
        for library, depth in opened:
            self.invalidations += library.invalidations(library.levels[depth])
            del library.levels[depth:]  # also the levels of blocks that the function never left


def is_cache_hook(hook: object) -> bool:
    """Whether `hook` is how cacheops ends its outermost block. It must run at the end of that block, in its thread."""
    return type(getattr(hook, "__self__", None)).__module__ == "cacheops.transaction"


def full_invalidations(alias: str) -> list[Invalidation]:
    """Returns what to run after the commit of a branch whose changes are unknown."""
    return [library.invalidate_all for library in _libraries(alias)]
