"""Inspects the payloads of a saga, for example to notice a loop that changes one dict and passes it to several steps.

A `Saga` cannot copy its payloads, because a program may fill them in after it has added the steps.
"""

from collections.abc import Iterator
from dataclasses import is_dataclass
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
            if not isinstance(container, dict | frozendict | list | tuple):
                continue
            items = _items(container)
            seen = self._seen.get(id(container))
            if seen is not None and seen.container is container:  # the IDs are stale in a copy of a saga
                if seen.step == step:
                    continue
                # By identity, because placeholders and arrays cannot be compared.
                if len(items) != len(seen.items) or not all(map(is_, items, seen.items, strict=True)):
                    affected = seen.step
            self._seen[id(container)] = _Seen(container, items, step)
            ahead += items
        return affected


def strings_in(payload: object) -> Iterator[str]:
    """The strings in a payload's containers, dataclasses and Pydantic models."""
    visited: set[int] = set()  # a payload that contains itself is rejected only when it is submitted
    ahead = [payload]
    while ahead:
        part = ahead.pop()
        if isinstance(part, str):
            yield part
        elif id(part) not in visited:
            visited.add(id(part))
            ahead += _items(part)


def _items(value: object) -> list[object]:
    if isinstance(value, dict | frozendict):
        return list(chain.from_iterable(value.items()))
    if isinstance(value, list | tuple | set | frozenset):
        return list(value)
    if is_dataclass(type(value)) or hasattr(type(value), "model_fields"):
        # Not by field name: reading an expired attribute of an ORM object would run a query.
        return list(getattr(value, "__dict__", {}).values())
    return []
