"""Converts lists and dicts item by item.

A conversion returns `NotImplemented` for a value of another JSON type, which another member of a union may accept.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from .converted_keys import ConvertedKeys
from .mismatch import Mismatch, path_step

if TYPE_CHECKING:
    from .conversion import Converter


def convert_list(items: "Converter", value: Any) -> Any:
    """Converts the items of a list."""
    if type(value) is not list:
        return NotImplemented
    if items.unchanged.issuperset(map(type, value)):
        return value
    return [convert_part(items, each, index) for index, each in enumerate(value)]


def convert_dict(keys: "Converter", items: "Converter", value: Any) -> Any:
    """Converts the keys and values of a dict."""
    if type(value) is not dict:
        return NotImplemented
    if str in keys.unchanged and items.unchanged.issuperset(map(type, value.values())):
        return value
    aliases = {name: _key(keys, name) for name in value}
    converted = {key: convert_part(items, value[name], name) for name, key in aliases.items()}
    if len(converted) < len(value):
        raise Mismatch("has two keys that are different spellings of the same value")
    if converted.keys() == value.keys():
        return converted
    with_aliases = ConvertedKeys(converted)
    with_aliases.aliases = aliases
    return with_aliases


def _key(keys: "Converter", key: str) -> Any:
    """Converts the name of a field, which is a string even if the key was a number."""
    try:
        return keys.convert(key)
    except Mismatch as mismatch:
        try:
            return keys.convert(msgspec.json.decode(key))
        except msgspec.DecodeError, ValueError:
            raise Mismatch(f"has the key {key!r:.60}, which {mismatch.problem}") from None


def convert_part(converter: "Converter", value: Any, key: str | int) -> Any:
    """Converts one field or item, and adds its name or index to the path of a `Mismatch`."""
    try:
        return converter.convert(value)
    except Mismatch as mismatch:
        raise Mismatch(mismatch.problem, path_step(key) + mismatch.path) from None


def convert_iterable(items: "Converter", value: Any) -> Any:
    """Converts the items of a list. A string or a dict is already an iterable of strings."""
    return value if type(value) in (str, dict) and str in items.unchanged else convert_list(items, value)


def convert_collection(kind: type, items: "Converter", value: Any) -> Any:
    """Converts a list to a `kind`, such as a set, whose items all have the same type."""
    if type(value) is not list:
        return NotImplemented
    converted = convert_list(items, value)
    try:
        return kind(converted)
    except TypeError as error:  # the items of a set must be hashable
        raise Mismatch(f"is invalid: {error}") from error


def convert_tuple(items: "Sequence[Converter]", value: Any) -> Any:
    """Converts a list to a tuple of fixed length."""
    if type(value) is not list:
        return NotImplemented
    if len(value) != len(items):
        raise Mismatch(f"must have length {len(items)}, not {len(value)}")
    return tuple(convert_part(items[index], each, index) for index, each in enumerate(value))
