"""Notices a stored value whose class seems to have had a field renamed since the value was written."""

import typing
from collections.abc import Iterator
from typing import Any

import msgspec

from .annotations import bare_types, class_of, fields_in


def renamed_fields(hint: Any, value: Any) -> Iterator[tuple[list[str], list[str]]]:
    """For each object in `value` that has unknown fields and lacks others: the names of both kinds."""
    members = [member for member in bare_types(hint) if fields_in(member) is not None or typing.get_args(member)]
    if len(members) != 1:
        return  # the value may belong to another member of the union
    (member,) = members
    fields, kind = fields_in(member), class_of(member)
    if fields is not None and type(value) is dict:
        keys = {str(field.key) for field in fields.values()}
        if _writes_exactly_its_fields(kind) and (unknown := value.keys() - keys) and (missing := keys - value.keys()):
            yield sorted(unknown), sorted(missing)
        for field in fields.values():
            yield from renamed_fields(field.hint, value.get(field.key))
    elif kind is list and type(value) is list:
        for item in value:
            yield from renamed_fields(typing.get_args(member)[0], item)
    elif kind is dict and type(value) is dict:
        for item in value.values():
            yield from renamed_fields(typing.get_args(member)[-1], item)


def _writes_exactly_its_fields(kind: Any) -> bool:
    """False for a class whose current version can also leave out fields, or add others."""
    if issubclass(kind, msgspec.Struct):
        return not kind.__struct_config__.omit_defaults
    if hasattr(kind, "model_fields"):
        is_open = kind.model_config.get("extra") == "allow"
        return not is_open and not any(field.exclude for field in kind.model_fields.values())
    return not issubclass(kind, dict)
