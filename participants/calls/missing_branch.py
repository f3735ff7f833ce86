"""Notices an event handler that lacks its `branch` parameter, as in `def ship(order_id: int)`.

Its first parameter would receive the branch in place of the event's field, and the event would count as handled.
"""

import inspect
import logging
from collections.abc import Callable, Collection, Mapping
from datetime import date, datetime
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from outlast.coordinator.reading.annotations import bare_types

from ..events.event import EventKey
from .outcomes import Refuse
from .variable_loads import loads_in
from .wrappers import signature_of

_log = logging.getLogger(__name__)

_FIELD_TYPES: Final = (str, int, float, bool, Decimal, UUID, date, datetime)
"""No resource manager passes one of these as the branch."""


class FirstParameter:
    """The parameter of a handler that receives the branch."""

    def __init__(self, topic: str, function: Callable[..., Any], hints: Mapping[str, Any]) -> None:
        self._topic = topic
        self._name = next(iter(signature_of(function).parameters), "branch")
        hint = hints.get(self._name)
        self._is_suspect = self._name != "branch" and _is_read(self._name, function)
        self._is_annotated = hint is not None
        self._is_key = hint is EventKey
        self._has_field_type = any(kind in _FIELD_TYPES for kind in bare_types(hint))
        self._has_warned = False

    def check(self, fields: Collection[str]) -> None:
        """Raises `Refuse` if the handler clearly expects the event's key, or one of these fields, in this parameter."""
        if not self._is_suspect or not (self._is_key or self._name in fields):
            return
        mistake = (
            f"the handler of {self._topic!r} receives the branch in its first parameter, {self._name}, instead of the "
            f"event's {'key' if self._is_key else 'field of that name'}. Add a `branch` parameter before it"
        )
        if self._is_key or self._has_field_type:
            raise Refuse(f"bad_arguments: {mistake}")
        # Without an annotation, a parameter such as `tx` may be meant for the branch, and match a field by chance.
        if not self._is_annotated and not self._has_warned:
            self._has_warned = True
            _log.warning("%s. If %s is meant for the branch, ignore this warning", mistake, self._name)


def _is_read(variable: str, function: Callable[..., Any]) -> bool:
    """Whether the function may use the variable. A handler that ignores it works whatever it receives."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return code is None or any(load.variable == variable for load in loads_in(code))
