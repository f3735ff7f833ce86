"""Notices a loop that changes one dict or list and passes it to several saga steps.

A `Saga` cannot copy its payloads, because a program may fill them in after it has added the steps.
"""

from itertools import chain
from operator import is_
from typing import NamedTuple


class _Seen(NamedTuple):
    container: object
    items: list[object]
    step: str


class PayloadContents:
    """The contents of each dict and list in a saga's payloads, as of the last step that used it."""

    def __init__(self) -> None:
        self._seen: dict[int, _Seen] = {}

    def add(self, step: str, payload: object) -> str | None:
        """Record a step's payload. Return an earlier step that shares a part of it, if that part has changed since."""
        affected, ahead = None, [payload]
        while ahead:
            container = ahead.pop()
            if not isinstance(container, dict | list | tuple):
                continue
            items = list(chain.from_iterable(container.items()) if isinstance(container, dict) else container)
            seen = self._seen.get(id(container))
            if seen is not None and seen.container is container:  # the IDs are stale in a copy of a saga
                if seen.step == step:
                    continue
                # By identity, because placeholders and arrays cannot be compared.
                if len(items) != len(seen.items) or not all(map(is_, items, seen.items)):
                    affected = seen.step
            self._seen[id(container)] = _Seen(container, items, step)
            ahead += items
        return affected
