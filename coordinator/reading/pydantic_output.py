"""Helps Pydantic read back the JSON of its own models, in the cases where its output is not valid input."""

import typing
from functools import lru_cache
from typing import Any

from .annotations import fields_in, is_pydantic


def written_type(member: Any) -> Any:
    """A `RootModel` of bytes is written as base64, which Pydantic would take for the bytes themselves."""
    if getattr(member, "__pydantic_root_model__", False):
        root = member.model_fields["root"]
        hooks = member.__pydantic_decorators__
        has_validators = root.metadata or hooks.field_validators or hooks.model_validators
        decodes_itself = has_validators or "val_json_bytes" in member.model_config
        if root.annotation in (bytes, list[bytes]) and not decodes_itself:
            return root.annotation
    return member


def without_serialization_aliases(member: Any, value: dict[str, Any]) -> dict[str, Any]:
    """With `serialize_by_alias`, Pydantic writes a field under a name that it would ignore in its input."""
    if not getattr(member, "model_config", {}).get("serialize_by_alias"):
        return value
    aliases = [field.validation_alias for field in member.model_fields.values()]
    choices = [choice for alias in aliases for choice in getattr(alias, "choices", [alias])]
    accepted = {*member.model_fields, *(getattr(choice, "path", [choice])[0] for choice in choices)}
    names = {
        field.serialization_alias: name
        for name, field in member.model_fields.items()
        if field.serialization_alias not in accepted and name not in value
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


def parses_json(model: Any, name: str) -> bool:
    """Whether a field of a model has been through Pydantic's `Json`, which parses text but writes the parsed value."""
    kind: type = type(model)
    fields = _json_fields(kind)
    if name not in fields:
        return False
    validates_default = fields[name].validate_default or getattr(kind, "model_config", {}).get("validate_default")
    return bool(validates_default) or name in getattr(model, "model_fields_set", fields)


@lru_cache(maxsize=1024)
def _json_fields(kind: type) -> dict[str, Any]:
    if not is_pydantic(kind):
        return {}
    fields = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", {})
    return {name: each for name, each in fields.items() if any(map(_mentions_json, (each.annotation, *each.metadata)))}


def _mentions_json(hint: Any) -> bool:
    kind = hint if isinstance(hint, type) else type(hint)
    is_json = (kind.__module__, kind.__name__) == ("pydantic.types", "Json")
    return is_json or any(map(_mentions_json, typing.get_args(hint)))
