"""Helps Pydantic read back the JSON of its own models, in the cases where its output is not valid input."""

import typing
from enum import Enum
from typing import Any, Literal

from .annotations import bare_types, class_of, fields_in


def root_types(member: Any) -> tuple[Any, ...]:
    """A `RootModel` is written as its root, so the root's annotation applies to the value."""
    if getattr(member, "__pydantic_root_model__", False):
        return bare_types(member.model_fields["root"].annotation)
    return (member,)


def literal_enum_member(members: tuple[Any, ...], value: Any) -> Any:
    """For `Literal[Kind.CARD]`, Pydantic accepts only what equals the member, which a plain enum's value does not."""
    literals = [each for member in members if class_of(member) is Literal for each in typing.get_args(member)]
    return next((each for each in literals if isinstance(each, Enum) and each != value == each.value), NotImplemented)


def without_serialization_aliases(member: Any, value: dict[str, Any]) -> dict[str, Any]:
    """With `serialize_by_alias`, Pydantic writes a field under a name that it would ignore in its input."""
    if not getattr(member, "model_config", {}).get("serialize_by_alias"):
        return value
    names = {
        field.serialization_alias: name
        for name, field in member.model_fields.items()
        if field.serialization_alias != field.validation_alias and name not in value
    }
    return {names.get(key, key): each for key, each in value.items()}


def without_computed_fields(members: tuple[Any, ...], value: dict[str, Any]) -> dict[str, Any]:
    """Pydantic writes a model's computed fields, but rejects them as input if the model has `extra="forbid"`."""
    computed = {
        key
        for member in members
        if getattr(member, "model_config", {}).get("extra") == "forbid"
        for name, field in getattr(member, "model_computed_fields", {}).items()
        for key in (name, field.alias)
    }
    if not computed:
        return value
    stored = {
        key for member in members for field in (fields_in(member) or {}).values() for key in (field.key, *field.aliases)
    }
    return {key: each for key, each in value.items() if key in stored or key not in computed}
