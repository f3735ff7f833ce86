"""A dict whose keys were converted from JSON strings, and that still finds its items by those strings.

Version 0.2.0 passed a `dict[int, int]` with string keys, so programs written for it look up `prices.get(str(item))`.
In a plain dict with integer keys, that lookup would silently find nothing.
"""

import copy
from collections.abc import Iterator, KeysView, Mapping
from types import MappingProxyType
from typing import Any


class _Keys(KeysView[Any]):
    """A view whose `in` goes through the dict's `__contains__`, which the built-in view bypasses."""

    _mapping: dict[Any, Any]

    def __reversed__(self) -> Iterator[Any]:
        yield from reversed(self._mapping)


class ConvertedKeys(dict[Any, Any]):
    """Treats the JSON string that a key was converted from as an alias of that key. Iteration yields only the keys."""

    aliases: Mapping[str, Any] = MappingProxyType({})
    """Not an argument of the constructor, because `dataclasses.asdict` and `pickle` expect a dict's constructor."""

    def _resolve(self, key: Any) -> Any:
        return self.aliases.get(key, key) if type(key) is str and not super().__contains__(key) else key

    def __contains__(self, key: object) -> bool:
        return super().__contains__(self._resolve(key))

    def __getitem__(self, key: Any) -> Any:
        return super().__getitem__(self._resolve(key))

    def __setitem__(self, key: Any, value: Any) -> None:
        super().__setitem__(self._resolve(key), value)

    def __delitem__(self, key: Any) -> None:
        super().__delitem__(self._resolve(key))

    def copy(self) -> ConvertedKeys:
        """Like `dict.copy`, but keeps the aliases."""
        return copy.copy(self)

    def get(self, key: Any, default: Any = None, /) -> Any:
        """Like `dict.get`, but also accepts an alias."""
        return super().get(self._resolve(key), default)

    def keys(self) -> KeysView[Any]:  # type: ignore[override]  # the built-in view cannot be subclassed
        """Like `dict.keys`, but `in` also accepts an alias."""
        return _Keys(self)

    def pop(self, key: Any, /, *default: Any) -> Any:
        """Like `dict.pop`, but also accepts an alias."""
        return super().pop(self._resolve(key), *default)

    def setdefault(self, key: Any, default: Any = None, /) -> Any:
        """Like `dict.setdefault`, but also accepts an alias."""
        return super().setdefault(self._resolve(key), default)
