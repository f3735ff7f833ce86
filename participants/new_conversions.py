"""Warns if a function that may have been written for version 0.2.0 now receives other types than it did then.

That version passed `done`, and the items of lists and dictionaries, as plain JSON whatever their annotations said. Code
that relies on this can now give a wrong result without failing: `str(user) in blocked` is false for a `list[UUID]`.
"""

import logging
import typing
from collections.abc import Mapping, Sequence
from decimal import Decimal
from types import NoneType
from typing import Any, Final

from outlast.coordinator.reading.annotations import bare_types, class_of, fields_in

from .registered import RegisteredFunction

_log = logging.getLogger(__name__)

_JSON_TYPES: Final = (str, int, float, bool, dict, list, NoneType, Any, object)
_PARAMETER_TYPES: Final = (*_JSON_TYPES, Decimal)
"""Version 0.2.0 refused to register a function with any other kind of parameter."""
_UNCHECKED: Final = (typing.TypeVar, typing.ForwardRef)


def warn_of_new_conversions(function: RegisteredFunction) -> None:
    """Call this for a function that was registered as in 0.2.0: by a string, in an `Operations` without a name."""
    kinds = {name: bare_types(converter.hint) for name, converter in function.kinds.items()}
    if any(class_of(kind) not in _PARAMETER_TYPES for each in kinds.values() for kind in each):
        return
    names = [name for name, each in kinds.items() if not all(kind is Decimal or _stays_json(kind) for kind in each)]
    if not _stays_json(function.done.hint):
        names.append("done")
    if names:
        _log.warning(
            "%s now receives %s with the annotated types, whereas version 0.2.0 passed plain JSON, such as a string "
            "for a UUID or a dict for a dataclass. Check that the function expects the annotated types. To turn off "
            'this warning, pass the participant\'s name to Operations, as in Operations("stock")',
            function.name,
            ", ".join(names),
        )


def _stays_json(hint: Any, seen: tuple[type, ...] = ()) -> bool:
    """Whether converting a value to `hint` at most validates it. seen: the enclosing TypedDicts, which may recur."""
    for member in bare_types(hint):
        kind, parts = class_of(member), typing.get_args(member)
        if kind in seen or isinstance(member, _UNCHECKED):
            continue
        if kind is typing.Literal:
            stays = all(type(each) in _JSON_TYPES for each in parts)
        elif typing.is_typeddict(kind):
            stays = all(_stays_json(field.hint, (*seen, kind)) for field in (fields_in(member) or {}).values())
        elif kind in (dict, Mapping) and parts:
            stays = _is_string(parts[0]) and _stays_json(parts[-1], seen)
        else:
            stays = kind in (*_JSON_TYPES, Mapping, Sequence) and all(_stays_json(part, seen) for part in parts)
        if not stays:
            return False
    return True


def _is_string(key: Any) -> bool:
    return all(
        all(type(value) is str for value in typing.get_args(each))
        if class_of(each) is typing.Literal
        else each in (str, Any)
        for each in bare_types(key)
    )
