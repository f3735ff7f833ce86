"""Finds a handler's arguments under their Pydantic aliases, as in `quantity: int = Field(1, alias="qty")`.

Handlers ignore unknown fields, so an ignored alias would silently replace the event's value with the default.
"""

import typing
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TypeAlias

from outlast.coordinator.reading.annotations import is_pydantic_field

AliasPath: TypeAlias = Sequence[str | int]
"""The keys and indexes that lead to a value in an event's data."""


def aliases_of(hint: Any, default: Any) -> list[AliasPath]:
    """The aliases of a parameter, in order of preference."""
    metadata = typing.get_args(hint)[1:] if typing.get_origin(hint) is typing.Annotated else ()
    for field in filter(is_pydantic_field, (default, *reversed(metadata))):
        if (alias := getattr(field, "validation_alias", None) or field.alias) is not None:
            return [[each] if isinstance(each, str) else each.path for each in getattr(alias, "choices", [alias])]
    return []


def aliased_values(data: Mapping[str, Any], aliases: Mapping[str, Sequence[AliasPath]]) -> dict[str, Any]:
    """The value of each parameter that `data` contains under an alias."""
    found = {}
    for name, paths in aliases.items():
        for path in paths:
            try:
                found[name] = _value_at(data, path)
            except LookupError:
                continue
            break
    return found


def keyword_for(name: str, paths: Sequence[AliasPath]) -> str:
    """The keyword under which `validate_call` expects the parameter `name`."""
    keywords = [str(path[0]) for path in paths if len(path) == 1]
    return keywords[0] if keywords and name not in keywords else name


@contextmanager
def expecting_aliases(has_aliases: bool) -> Iterator[None]:
    """Hides Pydantic's warning that an alias outside a model has no effect, which is untrue for a handler."""
    if not has_aliases:
        yield
        return
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", r"The '\w*alias' attribute")
        yield


def _value_at(value: Any, path: AliasPath) -> Any:
    """Raises `LookupError` if the path does not exist."""
    for part in path:
        if not isinstance(value, dict if isinstance(part, str) else list):
            raise KeyError(part)
        value = typing.cast("Any", value)[part]
    return value
