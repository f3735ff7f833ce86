"""Notices an event handler that lacks its `branch` parameter, as in `def ship(order_id: int)`.

Its first parameter would receive the branch in place of the event's field, and the event would count as handled.
"""

import inspect
import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import is_dataclass
from datetime import date
from decimal import Decimal
from enum import Enum
from typing import Any, Final, Literal, get_origin
from uuid import UUID

import msgspec

from outlast.coordinator.reading.annotations import bare_types, class_of, is_pydantic

from ..events.event import EventKey
from .outcomes import Refuse
from .variable_loads import loads_in
from .wrappers import hints_of, is_decorated, signature_of

_log = logging.getLogger(__name__)

_FIELD_TYPES: Final = (str, int, float, Decimal, UUID, date, Enum, list, tuple, set, dict, msgspec.Struct)
"""None of Outlast's resource managers passes one of these as the branch."""

_EVENT_NAMES: Final = frozenset({"event", "message", "payload", "data"})
"""Other frameworks pass the whole event in a parameter with such a name."""


class FirstParameter:
    """The parameter of a handler that receives the branch."""

    def __init__(self, topic: str, function: Callable[..., Any]) -> None:
        self._topic = topic
        self._name = next(iter(signature_of(function).parameters), "branch")
        hint = hints_of(function).get(self._name)
        self._is_suspect = self._name != "branch" and _is_read(self._name, function)
        self._is_annotated = hint not in (None, Any)
        # An application's own manager may pass a dataclass as the branch, so this type alone proves nothing.
        self._is_dataclass = any(is_dataclass(class_of(each)) for each in bare_types(hint))
        self._is_key = hint is EventKey
        self._expects_data = self._is_key or any(map(_is_field_type, bare_types(hint)))
        self._is_decorated = is_decorated(function)
        self._has_warned = False

    def check(self, fields: Collection[str]) -> None:
        """Raises `Refuse` if the handler clearly expects the event's key, or one of these fields, in this parameter."""
        if not self._is_suspect:
            return
        is_in_event = self._is_key or self._name in fields
        if is_in_event and self._expects_data and not self._is_decorated:
            raise Refuse(
                f"bad_arguments: the handler of {self._topic!r} receives the branch in its first parameter, "
                f"{self._name}, instead of the event's {'key' if self._is_key else 'field of that name'}. Add a "
                "`branch` parameter before it"
            )
        # A decorator may replace the branch with another value, and a name such as `tx` may match a field by chance.
        looks_like_data = is_in_event or self._name in _EVENT_NAMES
        is_likely = self._expects_data or (looks_like_data and (self._is_dataclass or not self._is_annotated))
        if is_likely and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "the handler of %r may lack its `branch` parameter: Outlast passes the branch as the first argument, "
                "but the first parameter, %s, seems to expect data from the event. If so, add `branch` before it",
                self._topic,
                self._name,
            )


def _is_field_type(hint: Any) -> bool:
    kind = class_of(hint)
    if get_origin(hint) is Literal or kind in (Iterable, Collection, Sequence, Mapping):
        return True
    return is_pydantic(hint) or (isinstance(kind, type) and issubclass(kind, _FIELD_TYPES))


def _is_read(variable: str, function: Callable[..., Any]) -> bool:
    """Whether the function may use the variable. A handler that ignores it works whatever it receives."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return code is None or any(load.variable == variable for load in loads_in(code))
