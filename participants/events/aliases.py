"""Finds a handler's arguments under their Pydantic aliases, as in `quantity: int = Field(1, alias="qty")`.

Handlers ignore unknown fields, so an ignored alias would silently replace the event's value with the default.
"""

import typing
import warnings
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from outlast.coordinator.reading.annotations import is_pydantic_field

type AliasPath = Sequence[str | int]
"""The keys and indexes that lead to a value in an event's data."""


def aliases_of(hint: Any, default: Any) -> list[AliasPath]:
    """The aliases of a parameter, in order of preference."""
    members = typing.get_args(hint) if typing.get_origin(hint) is typing.Union else (hint,)
    return _aliases_in(members, default)


def keyword_of(name: str, hint: Any, default: Any, config: Mapping[str, Any], names: Collection[str]) -> str:
    """The keyword under which `validate_call(config=config)` expects the parameter `name`, which is one of `names`."""
    paths = _aliases_in((hint,), default)  # Pydantic ignores an alias inside a union
    keywords = [str(path[0]) for path in paths if len(path) == 1]
    if not keywords or name in keywords or config.get("validate_by_alias") is False:
        return name
    accepts_name = config.get("validate_by_name") or config.get("populate_by_name")
    return name if accepts_name and not any(each in names for each in keywords) else keywords[0]


def by_keyword(arguments: Mapping[str, Any], keywords: Mapping[str, str]) -> dict[str, Any]:
    """Renames `arguments` for `validate_call`. keywords: the result of `keyword_of` for each parameter."""
    uses = Counter(keywords.values())
    renamed = {}
    for name, value in arguments.items():
        keyword = keywords[name]
        if keyword == name or uses[keyword] == 1:
            renamed[keyword] = value
        elif keywords.get(keyword) == keyword and keyword in arguments:
            continue  # the alias names another parameter, and Pydantic passes that argument to both
        else:
            return dict(arguments)  # one renamed argument would overwrite another
    return renamed


def _aliases_in(members: Iterable[Any], default: Any) -> list[AliasPath]:
    metadata = [each for member in members for each in getattr(member, "__metadata__", ())]
    for field in filter(is_pydantic_field, (default, *reversed(metadata))):
        if (alias := getattr(field, "validation_alias", None) or field.alias) is not None:
            return [[each] if isinstance(each, str) else each.path for each in getattr(alias, "choices", [alias])]
    return []


def field_values(
    data: Mapping[str, Any], names: Iterable[str], aliases: Mapping[str, Sequence[AliasPath]]
) -> dict[str, Any]:
    """The values in `data` for the parameters `names`.

    A parameter's own name comes before its aliases, as in version 0.2.0, unless an alias refers to that field.
    """
    found = {name: data[name] for name in names if name in data and name not in aliases}
    claimed = {path[0] for paths in aliases.values() for path in paths}
    for name, paths in aliases.items():
        for path in paths if name in claimed else ([name], *paths):
            try:
                found[name] = _value_at(data, path)
            except LookupError:
                continue
            break
    return found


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
