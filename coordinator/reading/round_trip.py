"""Checks that a typed value arrives unchanged, by reading back its JSON before it is sent.

JSON carries neither an object's class nor its excluded fields, and validators run again when the object is rebuilt.
Only the sender still has the original, so only the sender can notice a difference. The messages name fields and
classes but no values, because every client of the cluster can read the reason of a refusal.
"""

import typing
from collections import deque
from collections.abc import Iterator, Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final, Literal
from uuid import UUID

from .annotations import bare_types, class_of, fields_in, fields_of, hint_of_part, is_pydantic, unions_in
from .conversion import Converter
from .json_text import json_of, json_value
from .mismatch import Mismatch, path_step
from .pydantic_output import parses_json
from .references import MARK, may_refer
from .table_models import is_table_model, unsaved_relationship

_MISSING: Final = object()
_JSON_SCALARS: Final = (str, int, float, bool, type(None))
_JSON_TYPES: Final = (*_JSON_SCALARS, list, dict)
_BYTES: Final = (bytes, bytearray, memoryview)
_SEQUENCES: Final = (list, tuple, deque)
_EMPTY_FACTORIES: Final = (list, dict, set, frozenset, tuple)

_CHANGED: Final = (
    "would arrive with a different value. Validators and __post_init__ run again on arrival, so make them idempotent, "
    "and convert units before you build the object. Serializers must keep the whole value"
)
_NANOSECONDS: Final = 'would lose its nanoseconds, which a datetime cannot hold. Round it first, with .round("us")'
_EXCLUDED: Final = "would be lost, because it has exclude=True. Remove that option, or send the value separately"
_PARSED_TWICE: Final = "would be parsed again on arrival, because its type is Json. Annotate it with the parsed type"
_RELATED: Final = "would be lost, because it is a relationship. Send the related objects in a separate argument"
_UNCONVERTED: Final = "would arrive as a string, because a table model in a union is not converted. Use a plain model"


def written_argument(converter: Converter, value: Any) -> Any:
    """The JSON value to send for an argument. Raises `Mismatch` if it is invalid, or would arrive changed.

    Placeholders for the results of earlier steps have no value yet, so only the parts around them are checked.
    """
    try:
        text = json_of(value)
    except (TypeError, ValueError) as error:
        raise Mismatch(f"cannot be sent: {error}") from error
    check_bytes(converter.hint, value)
    written = json_value(text)
    if may_refer(text):
        return _around_placeholders(converter.hint, value, written)
    arrived = converter.convert(json_value(text))  # a copy, because a validator may modify its input
    if converter.is_plain:
        return written
    _compare(value, arrived, "", converter.hint, validated=False)
    if omitted := [*_omit_unset(value, arrived, written)]:
        try:
            _compare(value, converter.convert(json_value(json_of(written))), "", converter.hint, validated=False)
        except Mismatch as error:
            problem = f"{error.problem}. Unset fields are not sent, so you can also set {', '.join(omitted):.200}"
            raise Mismatch(problem, error.path) from error
    return written


def check_result(converter: Converter, value: Any) -> None:
    """Raises `Mismatch` if a reader would restore the result `value` as something else."""
    try:
        written = json_value(json_of(value))
    except TypeError, ValueError:
        return  # the participant refuses it as `result_not_json` when it encodes the result
    _compare(value, converter.restore(written, None), "", converter.hint, validated=_parts(value) is None)


def check_bytes(hint: Any, value: Any) -> None:
    """Raises `Mismatch` for bytes that are annotated as a string, or the reverse. Base64 would garble either one."""
    # Following the annotation through a large value is slow, and most values have nothing to do with bytes.
    if _has_bytes(value) or any(bytes in union for union in unions_in(hint)):
        _check_bytes(hint, value)


def _has_bytes(value: Any) -> bool:
    if isinstance(value, _BYTES):
        return True
    if is_pydantic(type(value)):  # it has converted its own fields, and an excluded one may form a cycle
        return False
    if isinstance(value, Mapping):
        parts = [*value, *value.values()]
    elif isinstance(value, (set, frozenset, *_SEQUENCES)):
        parts = list(value)
    else:
        parts = list((_parts(value) or {}).values())
    return any(_has_bytes(part) for part in parts if type(part) not in _JSON_SCALARS)


def _check_bytes(hint: Any, value: Any) -> None:
    if type(value) is hint and hint in _JSON_TYPES:
        return
    members = [member for member in bare_types(hint) if member is not type(None)]
    if Any in members or object in members:
        return
    if isinstance(value, _BYTES) and str in members and not any(kind in members for kind in _BYTES):
        raise Mismatch("is bytes, but is annotated as str, so it would arrive as base64 text. Call .decode()")
    if isinstance(value, str) and members == [bytes]:
        raise Mismatch(
            "is a str, but is annotated as bytes, so it would be decoded as base64. Call .encode(), or "
            "base64.b64decode() if the text is base64"
        )
    if len(members) > 1:
        members = [member for member in members if class_of(member) is type(value)]
    if len(members) != 1 or is_pydantic(type(value)):  # a model has converted its own fields
        return
    if not typing.get_args(members[0]) and fields_in(members[0]) is None:
        return
    parts = dict(enumerate(value)) if isinstance(value, set | frozenset) else _parts(value) or {}
    for key, part in parts.items():
        if type(part) not in (int, float, bool, type(None)):
            try:
                _check_bytes(hint_of_part(members[0], key), part)
            except Mismatch as error:
                raise Mismatch(error.problem, path_step(key) + error.path) from None
    if isinstance(value, Mapping) and fields_in(members[0]) is None:
        for name in value:
            try:
                _check_bytes(typing.get_args(members[0])[0], name)
            except Mismatch as error:
                raise Mismatch(f"has a key that {error.problem}") from None


def builds_objects(hint: Any, seen: frozenset[type] = frozenset()) -> bool:
    """Whether converting to `hint` can change a value, by running the application's code or choosing a wrong type."""
    members = bare_types(hint)
    if is_pydantic(hint) or (time in members and timedelta in members):
        return True
    for member in members:
        kind, fields = class_of(member), fields_in(member)
        if isinstance(kind, type) and issubclass(kind, Enum):
            return True
        if fields is None:
            if is_pydantic(member) or any(builds_objects(part, seen) for part in typing.get_args(member)):
                return True
        elif kind not in seen:
            is_typed_dict = issubclass(kind, dict)
            if not is_typed_dict or any(builds_objects(field.hint, seen | {kind}) for field in fields.values()):
                return True
    return False


# ------------------------------------------------------------------------------------------------ parts of values


def _is_object(value: Any) -> bool:
    return fields_of(value.__class__) is not None


def _parts(value: Any) -> dict[str | int, Any] | None:
    """The fields or items of a value, by their names or indexes in JSON. None if the value has no parts."""
    if (fields := fields_of(value.__class__)) is not None:
        extra = getattr(value, "__pydantic_extra__", None) or {}
        return {field.key: getattr(value, name, _MISSING) for name, field in fields.items()} | extra
    if isinstance(value, Mapping):
        return {_json_name(key): each for key, each in value.items()}
    return dict(enumerate(value)) if isinstance(value, _SEQUENCES) else None


def _json_name(key: Any) -> str:
    return key if type(key) is str else next(iter(json_value(json_of({key: None}))))


def _has(written: Any, key: str | int) -> bool:
    return key in written if type(written) is dict else type(written) is list and key in range(len(written))


def _around_placeholders(hint: Any, value: Any, written: Any) -> Any:
    """Applies `written_argument` to each part of `value` whose annotation is certain."""
    members = [member for member in bare_types(hint) if member is not type(None)]
    if type(written) is dict and MARK in written:
        return written
    if _is_object(value):
        _require_own_class(members, value)
        members = [member for member in members if member is type(value)] or members
    if len(members) > 1:
        return written
    if is_pydantic(hint) or is_pydantic(members[0] if members else None):
        return written  # its validators may accept more than the annotations of its fields say
    for key, part in (_parts(value) or {}).items() if members else ():
        if _has(written, key):
            try:
                written[key] = written_argument(Converter(hint_of_part(members[0], key), lenient=True), part)
            except Mismatch as error:
                raise Mismatch(error.problem, path_step(key) + error.path) from error
    return written


def _shape(kind: type) -> object:
    """The fields of a class and their constraints. Classes with equal shapes accept the same JSON."""
    constraints = {name: repr(field.metadata) for name, field in getattr(kind, "model_fields", {}).items()}
    return fields_of(kind), constraints


def _require_own_class(members: list[Any], value: Any) -> None:
    """Raises `Mismatch` if the annotation alone shows that an object would arrive as an instance of another class."""
    kind = _origin(type(value))
    classes = [_origin(class_of(member)) for member in members if fields_in(member) is not None]
    if kind not in classes:
        if classes and len(classes) == len(members) and not any(issubclass(each, dict) for each in classes):
            raise _other_class(kind, classes[0], "")
    elif getattr(getattr(kind, "__struct_config__", None), "tag", None) is None:
        first = next(each for each in classes if _shape(each) == _shape(kind))
        if first is not kind:
            raise _other_class(kind, first, "")


# ------------------------------------------------------------------------------------------------ unset fields


def _omit_unset(sent: Any, arrived: Any, written: Any) -> Iterator[str]:
    """Removes the unset fields of Pydantic models from `written`, so that they arrive unset. Yields their names."""
    if getattr(sent, "__pydantic_root_model__", False) and _is_object(arrived):
        yield from _omit_unset(sent.root, arrived.root, written)
        return
    parts, arrived_parts = _parts(sent), _parts(arrived)
    if parts is None or arrived_parts is None:
        return
    if hasattr(sent, "model_fields_set") and _is_object(arrived) and type(written) is dict:
        for name, field in (fields_of(sent.__class__) or {}).items():
            if name not in sent.model_fields_set and field.key in written and _default_restores(sent, name):
                del written[field.key]
                yield name
    for key, part in parts.items():
        if key in arrived_parts and _has(written, key):
            yield from _omit_unset(part, arrived_parts[key], written[key])


def _default_restores(model: Any, name: str) -> bool:
    """Whether the receiver gets the same value from the field's default. A factory such as `uuid4` gives another."""
    field, value = type(model).model_fields[name], getattr(model, name, _MISSING)
    if typing.get_origin(field.annotation) is Literal and len(typing.get_args(field.annotation)) == 1:
        return False  # a tag, which tells the classes of a union apart
    if field.default_factory is not None:
        return field.default_factory in _EMPTY_FACTORIES and value == field.default_factory()
    return type(value) is type(field.default) and (value == field.default) is True


# ------------------------------------------------------------------------------------------------ comparing


def _compare(sent: Any, arrived: Any, path: str, root: Any, *, validated: bool) -> None:
    """Raises `Mismatch` at the first difference.

    root: the annotation of the whole argument or result, in which `sent` is at `path`.
    validated: `sent` has been through its validators. Otherwise it is raw input, which they may convert once.
    """
    if isinstance(sent, set | frozenset) and isinstance(arrived, (set, frozenset, *_SEQUENCES)):
        sent, arrived = sorted(sent, key=_sort_key), sorted(arrived, key=_sort_key)
    if _is_object(sent) and _is_object(arrived):
        _compare_objects(sent, arrived, path, root)
        return
    if _is_object(sent) and type(arrived) in (dict, list):
        return  # the annotation asks for plain JSON
    parts, arrived_parts = _parts(sent), _parts(arrived)
    if parts is None or arrived_parts is None:
        if _is_confused(sent, arrived, root):
            problem = f"is a {type(sent).__name__}, but would arrive as a {type(arrived).__name__} with the same JSON"
            alternative = ", or give each enum distinct values" if isinstance(sent, Enum) else " only"
            raise Mismatch(f"{problem}. Annotate it with its own type{alternative}", path)
        if validated and not _is_same(sent, arrived):
            raise Mismatch(_NANOSECONDS if getattr(sent, "nanosecond", 0) else _CHANGED, path)
        return
    validated = validated and not _is_object(arrived)
    if validated and parts.keys() != arrived_parts.keys():
        raise Mismatch(_CHANGED, path)
    for key, part in parts.items():
        if key in arrived_parts:
            _compare(part, arrived_parts[key], path + path_step(key), root, validated=validated)


def _is_confused(sent: Any, arrived: Any, root: Any) -> bool:
    """Whether a value arrived as an unrelated one that has the same JSON.

    A union that names both types tells them apart. Without one, a change of type can be what the annotation asks for:
    MySQL's drivers return a TIME as a `timedelta`, and each service may have its own copy of an enum.
    """
    kind, other = type(sent), type(arrived)
    if kind is other:
        return False
    if isinstance(sent, Enum) and isinstance(arrived, Enum):
        if str(sent.name).lower() != str(arrived.name).lower() and not isinstance(sent.value, str):
            return True
    elif {kind, other} != {time, timedelta}:
        return False
    return sent != arrived and any(kind in union and other in union for union in unions_in(root))


def _other_class(kind: type, other: type, path: str) -> Mismatch:
    return Mismatch(
        f"is a {kind.__name__}, but would arrive as a {other.__name__}. Name {kind.__name__} in the annotation, "
        'and give each class of a union a tag, such as `kind: Literal["card"] = "card"`',
        path,
    )


def _compare_objects(sent: Any, arrived: Any, path: str, root: Any) -> None:
    kind, other = _origin(type(sent)), _origin(type(arrived))
    if kind is not other:
        raise _other_class(kind, other, path)
    if is_table_model(kind):
        _compare_table_models(sent, arrived, path)
    for name in (*(fields_of(kind) or ()), *(getattr(sent, "__pydantic_extra__", None) or ())):
        before, after = _field(sent, name), _field(arrived, name)
        try:
            if parses_json(sent, name) and before != after and _text(before) != _text(after):
                raise Mismatch(_PARSED_TWICE, path + path_step(name))
            _compare(before, after, path + path_step(name), root, validated=True)
        except Mismatch:
            if getattr(getattr(kind, "model_fields", {}).get(name), "exclude", False):
                raise Mismatch(_EXCLUDED, path + path_step(name)) from None
            raise


def _compare_table_models(sent: Any, arrived: Any, path: str) -> None:
    if (relationship := unsaved_relationship(sent)) is not None:
        raise Mismatch(_RELATED, path + path_step(relationship))
    for name in fields_of(sent.__class__) or ():
        if type(_field(arrived, name)) is str and isinstance(_field(sent, name), Decimal | date | time | UUID):
            raise Mismatch(_UNCONVERTED, path + path_step(name))


def _field(value: Any, name: str) -> Any:
    extra = getattr(value, "__pydantic_extra__", None) or {}
    return extra[name] if name in extra else getattr(value, name, _MISSING)


def _origin(kind: type) -> type:
    """Pydantic makes a class for each `Page[Item]`, which counts as `Page`."""
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


def _sort_key(value: Any) -> bytes:
    return _text(value) or b""


def _text(value: Any) -> bytes | None:
    """The JSON of a value, or None if only its model knows how to write it."""
    try:
        return json_of(value)
    except TypeError, ValueError:
        return None


def _is_same(sent: Any, arrived: Any) -> bool:
    if sent is _MISSING or arrived is _MISSING:
        return sent is arrived
    if (sent == arrived) is True:
        return True
    if all(type(each) in (int, Decimal) or isinstance(each, float) for each in (sent, arrived)):
        numbers = Decimal(str(sent)), Decimal(str(arrived))
        return numbers[0] == numbers[1] or all(number.is_nan() for number in numbers)
    if type(sent) is str and isinstance(arrived, int | float) and type(arrived) is not bool:
        return True  # a field that is annotated as a number held its digits, see `Converter.restore`
    if sent is not None and type(sent) in (*_JSON_SCALARS, list) and type(arrived) not in _JSON_SCALARS:
        return True  # dataclasses do not convert their fields, so a date from SQLite is still a string
    if (text := _text(sent)) is not None:
        return text == _text(arrived)
    has_no_equality = type(sent) is type(arrived) and sent.__class__.__eq__ is object.__eq__
    return has_no_equality and getattr(sent, "__dict__", None) == getattr(arrived, "__dict__", None)
