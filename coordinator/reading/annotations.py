"""Inspects type annotations: the members of a union, and the fields of a class as they appear in JSON."""

import dataclasses
import inspect
import sys
import typing
from annotationlib import Format, get_annotations
from collections.abc import Mapping
from functools import cache, lru_cache
from importlib.util import find_spec
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from .type_expressions import bound_variables, expanded, is_alias, is_quoted, substituted


class Field(NamedTuple):
    """A field of a class.

    key: its name in a JSON object, or its index if the class is written as a list.
    aliases: other names that are accepted for it.
    """

    key: str | int
    hint: Any
    aliases: tuple[str, ...] = ()


def alternatives(hint: Any) -> tuple[Any, ...]:
    """The members of a union, or else `hint` alone. Constraints in `Annotated` stay on the members."""
    if typing.get_origin(hint) is typing.Union:
        return typing.get_args(hint)
    return (type(None) if hint is None else hint,)


def bare_types(hint: Any) -> tuple[Any, ...]:
    """Like `alternatives`, without `Annotated`, `NewType`, type aliases and the qualifiers of a TypedDict's fields."""
    if typing.get_origin(hint) in (Annotated, typing.Required, typing.NotRequired):
        return bare_types(typing.get_args(hint)[0])
    if isinstance(hint, typing.NewType):
        return bare_types(hint.__supertype__)
    if is_alias(hint):
        return bare_types(hint.__value__)
    members = alternatives(hint)
    return members if len(members) == 1 else tuple(bare for member in members for bare in bare_types(member))


def type_hints(owner: Any, *, include_extras: bool = False) -> dict[str, Any]:
    """Like `typing.get_type_hints`, with aliases replaced by what they stand for."""
    hints = typing.get_type_hints(owner, include_extras=include_extras)
    return {name: expanded(hint, include_extras=include_extras) for name, hint in hints.items()}


def class_of(hint: Any) -> Any:
    """`list` for `list[int]`. Any other annotation is returned unchanged."""
    return typing.get_origin(hint) or hint


def is_pydantic(hint: Any) -> bool:
    """Whether only Pydantic can validate `hint`: one of its models or types, or `Annotated` with its constraints."""
    if typing.get_origin(hint) is Annotated:
        inner, *metadata = typing.get_args(hint)
        packages = {type(each).__module__.partition(".")[0] for each in metadata}
        constrained = not packages.isdisjoint(("pydantic", "annotated_types"))  # `PositiveInt` uses the latter
        return is_pydantic(inner) or (constrained and find_spec("pydantic") is not None)
    return hasattr(hint, "__get_pydantic_core_schema__") or hasattr(hint, "__pydantic_validator__")


def is_pydantic_field(default: Any) -> bool:
    """Whether the default of a parameter or field is Pydantic's `Field(...)`, which describes a value but is none."""
    fields = sys.modules.get("pydantic.fields")
    return fields is not None and isinstance(default, fields.FieldInfo)


def with_constraints_of(default: Any, hint: Any) -> Any:
    """`hint` with the constraints of a default such as `cents: int = Field(gt=0)`, which only a model would apply."""
    if is_pydantic_field(default) and default.metadata:
        return Annotated[hint, *default.metadata]
    return hint


@cache
def fields_of(kind: type) -> Mapping[str, Field] | None:
    """The fields of a dataclass, Pydantic model, struct, TypedDict or named tuple by name. None for other classes."""
    if hasattr(kind, "model_dump") and (declared := getattr(kind, "model_fields", None)) is not None:
        by_alias = getattr(kind, "model_config", {}).get("serialize_by_alias")
        return {
            name: Field((by_alias and field.serialization_alias) or name, field.annotation, (field.alias or name,))
            for name, field in declared.items()
        }
    if issubclass(kind, msgspec.Struct):
        return _struct_fields(kind)
    if dataclasses.is_dataclass(kind):
        hints = _hints(kind)
        return {
            field.name: Field(field.name, with_constraints_of(field.default, hints.get(field.name, Any)))
            for field in dataclasses.fields(kind)
        }
    if issubclass(kind, dict) and hasattr(kind, "__required_keys__"):
        return {name: Field(name, hint) for name, hint in _hints(kind).items()}
    if issubclass(kind, tuple) and (names := getattr(kind, "_fields", None)) is not None:
        hints = _hints(kind)
        return {name: Field(index, hints.get(name, Any)) for index, name in enumerate(names)}
    return None


@cache
def _struct_fields(hint: Any) -> Mapping[str, Field]:
    config = class_of(hint).__struct_config__
    return {
        field.name: Field(index if config.array_like else field.encode_name, expanded(field.type))
        for index, field in enumerate(msgspec.structs.fields(hint), start=config.tag is not None)
    }


def fields_in(hint: Any) -> Mapping[str, Field] | None:
    """`fields_of` for any annotation. In `Page[Decimal]`, a field of type `list[T]` has the type `list[Decimal]`."""
    kind = class_of(hint)
    if not isinstance(kind, type) or (fields := fields_of(kind)) is None:
        return None
    if typing.Generic not in kind.__mro__ or not is_hashable(hint):
        return fields
    if hasattr(kind, "model_fields"):
        return fields  # Pydantic has replaced the type variables
    return _struct_fields(hint) if issubclass(kind, msgspec.Struct) else _generic_fields(hint)


def is_hashable(hint: Any) -> bool:
    """Whether an annotation can be the key of a cache. The metadata in `Annotated` may be a list or a dict."""
    try:
        hash(hint)
    except TypeError:
        return False
    return True


@cache
def _generic_fields(hint: Any) -> Mapping[str, Field]:
    kind, arguments = class_of(hint), _type_arguments(hint)
    # A TypedDict copies the annotations of its bases, and leaves those bases out of its MRO.
    owners = tuple(arguments) if issubclass(kind, dict) else kind.__mro__
    fields = {}
    for name, field in (fields_of(kind) or {}).items():
        owner = next((base for base in owners if name in inspect.get_annotations(base)), kind)
        fields[name] = field._replace(hint=substituted(field.hint, arguments.get(owner, {})))
    return fields


def _type_arguments(hint: Any) -> dict[type, dict[Any, Any]]:
    """The values of the type variables, for each base of a class and then for the class itself."""
    kind = class_of(hint)
    given = bound_variables(getattr(kind, "__parameters__", ()), typing.get_args(hint))
    own = {variable: Any if is_quoted(argument) else argument for variable, argument in given.items()}
    found = {kind: own}
    for base in vars(kind).get("__orig_bases__", kind.__bases__):
        if typing.Generic in getattr(class_of(base), "__mro__", ())[1:] and class_of(base) is not typing.Protocol:
            found = _type_arguments(substituted(base, own)) | found
    return found


def unions_in(hint: Any) -> tuple[tuple[Any, ...], ...]:
    """The `bare_types` of an annotation, and those of its fields and items at every depth."""
    return _unions_in(hint) if is_hashable(hint) else _unions_in.__wrapped__(hint)


@lru_cache(maxsize=1024)
def _unions_in(hint: Any) -> tuple[tuple[Any, ...], ...]:
    seen: dict[int, Any] = {}  # by identity, because annotations may be recursive and unhashable
    waiting = [hint]
    while waiting:
        if id(each := waiting.pop()) not in seen:
            seen[id(each)] = each
            for member in bare_types(each):
                # The arguments stand for the type variables, so the fields need no substitution.
                fields = fields_in(class_of(member)) or {}
                waiting += [*typing.get_args(member), *(field.hint for field in fields.values())]
    return tuple(map(bare_types, seen.values()))


def hint_of_part(hint: Any, key: str | int) -> Any:
    """The annotation of the field or item that has this name or index in JSON, or `Any` if it is unknown."""
    if (fields := fields_in(hint)) is not None:
        return next((field.hint for field in fields.values() if field.key == key), Any)
    kind, parts = class_of(hint), typing.get_args(hint)
    if not parts or not isinstance(kind, type):
        return Any
    if kind is tuple and parts[-1] is not ...:
        return dict[str | int, Any](enumerate(parts)).get(key, Any)
    return parts[-1 if isinstance(key, str) or issubclass(kind, Mapping) else 0]


def omits_default(hint: Any, name: str) -> bool:
    """Whether a field is missing from the JSON whenever it has its default value."""
    kind = class_of(hint)
    if not (issubclass(kind, msgspec.Struct) and kind.__struct_config__.omit_defaults):
        return False
    return any(field.name == name and not field.required for field in msgspec.structs.fields(kind))


@cache
def has_expanded_fields(kind: type) -> bool:
    """Whether `fields_of` has replaced an alias or `ReadOnly` in a dataclass, a TypedDict or a named tuple."""
    if fields_in(kind) is None or is_pydantic(kind) or issubclass(kind, msgspec.Struct):
        return False
    try:
        return any(expanded(hint) is not hint for hint in typing.get_type_hints(kind, include_extras=True).values())
    except NameError:
        return False


def extra_items_of(hint: Any) -> Any:
    """The type of a TypedDict's undeclared items: `Never` if it is closed, and `NoExtraItems` if it does not say."""
    kind = class_of(hint)
    declared = _declared_extra_items(kind)
    if declared is typing.NoExtraItems or typing.Generic not in kind.__mro__:
        return declared
    return substituted(declared, _type_arguments(hint)[kind])


@cache
def _declared_extra_items(kind: Any) -> Any:
    """Like `extra_items_of`, in terms of the class's own type variables."""
    if not hasattr(kind, "__extra_items__"):  # `is_typeddict` would miss the TypedDict of `typing_extensions`
        return typing.NoExtraItems
    if kind.__closed__:
        return typing.Never
    inherited = map(extra_items_of, getattr(kind, "__orig_bases__", ()))
    declared = (each for each in (kind.__extra_items__, *inherited) if each is not typing.NoExtraItems)
    return expanded(next(declared, typing.NoExtraItems))


def _hints(kind: type) -> Mapping[str, Any]:
    try:
        return type_hints(kind, include_extras=True)
    except NameError:  # an annotation names something that is imported only for type checkers
        return dict.fromkeys(get_annotations(kind, format=Format.FORWARDREF), Any)


def fits_tags(member: Any, value: dict[Any, Any]) -> bool:
    """Whether `value` can belong to this class of a union, judging by fields such as `kind: Literal["card"]`."""
    config = getattr(class_of(member), "__struct_config__", None)
    if config is not None and config.tag is not None and value.get(config.tag_field, config.tag) != config.tag:
        return False
    return all(
        any(value[field.key] in (tag, getattr(tag, "value", tag)) for tag in typing.get_args(field.hint))
        for field in (fields_in(member) or {}).values()
        if class_of(field.hint) is Literal and field.key in value
    )
