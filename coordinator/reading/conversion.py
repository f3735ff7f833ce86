"""Converts a JSON value to the type that an annotation names. This is the inverse of `json_text.json_of`.

msgspec builds and validates the values, and Pydantic does so for its own types. This module adds three things:

- JSON's own types are only checked, also inside lists and dicts, so that a number keeps all its digits.
- It translates the few spellings that the libraries do not share with `json_of`, such as the duration "26:00:01".
- `Converter.restore` rebuilds a value that is already part of a transaction, and so can no longer be refused.
"""

import dataclasses
import inspect
import logging
import re
import typing
from collections import Counter, OrderedDict, defaultdict
from collections.abc import (
    Callable,
    Collection,
    Iterable,
    Mapping,
    MutableMapping,
    MutableSequence,
    MutableSet,
    Sequence,
)
from collections.abc import (
    Set as AbstractSet,
)
from contextlib import suppress
from contextvars import ContextVar
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from typing import Annotated, Any, Final, Literal

import msgspec

from .annotations import (
    alternatives,
    bare_types,
    class_of,
    extra_items_of,
    fields_in,
    fits_tags,
    has_expanded_fields,
    is_pydantic,
    unions_in,
)
from .containers import convert_collection, convert_dict, convert_iterable, convert_list, convert_part, convert_tuple
from .json_text import ADDRESS_TYPES, ExactFloat, json_plain
from .mismatch import Mismatch, path_step
from .parts import map_parts, unvalidated_instance
from .pydantic_output import without_computed_fields, without_serialization_aliases, written_type
from .scalars import NUMBERS, NotADecimal, enum_member, is_not_finite_decimal, restored_scalar, translated_scalar
from .table_models import is_table_model
from .type_expressions import is_alias, model_variables

_log = logging.getLogger(__name__)

_PLAIN: Final[Mapping[Any, tuple[str, tuple[type, ...]]]] = {
    str: ("a string", (str,)),
    int: ("an integer", (int,)),
    float: ("a number", (int, float, ExactFloat)),
    bool: ("true or false", (bool,)),
    dict: ("an object", (dict,)),
    list: ("a list", (list,)),
    type(None): ("null", (type(None),)),
    Decimal: ("a decimal", ()),
    Any: ("anything", (str, int, float, ExactFloat, bool, dict, list, type(None))),
}
"""The annotations that need no library: their names in messages, and the types of value that they accept unchanged."""

_PLACE: Final = re.compile(r"(.*) - at `\$(.*)`", re.DOTALL)
"""How msgspec's messages say where a value is wrong."""


class Converter:
    """Converts JSON values to the type `hint`. Raises `TypeError` for a type that cannot be built from JSON.

    lenient: accept such a type, and leave its values unconverted. The items of lists and dicts are treated this way.
    """

    __slots__ = ("_conversions", "_wanted", "hint", "is_plain", "unchanged")

    def __init__(self, hint: Any, *, lenient: bool = False) -> None:
        self.hint = hint
        self.unchanged: set[type] = set()
        """The types of value that `convert` returns as they are."""
        self.is_plain = True
        """Whether the annotation has only JSON's own types and `Decimal`, and says nothing about items."""
        self._conversions: list[tuple[Any, Callable[[Any], Any]]] = []
        self._wanted = " or ".join(map(describe, bare_types(hint)))
        for member in alternatives(hint):
            self._add(member, lenient)

    def _add(self, hint: Any, lenient: bool) -> None:
        if isinstance(hint, typing.NewType) or (typing.get_origin(hint) is Annotated and not _has_constraints(hint)):
            inner = hint.__supertype__ if isinstance(hint, typing.NewType) else typing.get_args(hint)[0]
            for member in alternatives(inner):
                self._add(member, lenient)
            return
        kind, parts = Any if hint is object else class_of(hint), typing.get_args(hint)
        if kind in (defaultdict, OrderedDict, Counter):
            if not lenient:
                raise TypeError("it would arrive as a plain dict, so annotate it as a dict")
            if parts:
                kind, parts = dict, (*parts, Any) if kind is Counter else parts
        if kind is list and parts not in ((), (Any,)):
            conversion: Callable[[Any], Any] = partial(convert_list, Converter(parts[0], lenient=True))
        elif kind is dict and len(parts) == 2 and parts not in ((str, Any), (Any, Any)):
            conversion = partial(convert_dict, *(Converter(part, lenient=True) for part in parts))
        elif kind in _PLAIN:
            self.unchanged.update(_PLAIN[kind][1])
            if kind in (Decimal, int):  # 2.0 becomes a Decimal rather than an int
                self._conversions.insert(0 if kind is Decimal else len(self._conversions), (kind, NUMBERS[kind]))
            return
        else:
            try:
                conversion = _with_pydantic(hint) if is_pydantic(hint) else _with_msgspec(hint)
            except (TypeError, NameError) as error:
                if not lenient:
                    raise TypeError(str(error)) from error
                if typing.is_typeddict(kind) or is_alias(kind) or any(map(dataclasses.is_dataclass, (kind, *parts))):
                    _warn_of_plain_json(str(hint) if parts else describe(hint), str(error))
                self.unchanged.update(_PLAIN[Any][1])
                return
        self.is_plain = False
        self._conversions.append((hint, conversion))

    def convert(self, value: Any) -> Any:
        """Returns `value` as the annotated type. Raises `Mismatch`."""
        if type(value) in self.unchanged:
            return value
        conversions, mismatches = self._conversions, []
        if len(conversions) > 1 and type(value) is dict:
            # Classes ignore unknown fields, so try first the class that would drop the fewest.
            conversions = sorted(conversions, key=lambda each: _unknown_fields(each[0], value))
        for _, conversion in conversions:
            try:
                if (converted := conversion(value)) is not NotImplemented:
                    return converted
            except Mismatch as mismatch:
                mismatches.append(mismatch)
        if mismatches:
            raise mismatches[0]
        is_not_finite = is_not_finite_decimal(value) and any(kind is Decimal for kind, _ in conversions)
        raise Mismatch(f"must be {self._wanted}{', not NaN or infinity' if is_not_finite else ''}")

    def restore(self, value: Any, what: str | None) -> Any:
        """Like `convert`, but never refuses: a part that contradicts the annotation keeps its JSON value.

        Dataclasses do not check their fields, so an operation can return one that is invalid, and a validator can
        reject today what it accepted yesterday. what: names the value in the warning, or None for no warning.
        """
        try:
            return self.convert(value)
        except Mismatch as mismatch:
            if what is not None and value is not None and (not self.is_plain or is_not_finite_decimal(value)):
                _log.warning("%s%s %s; using it without validation", what, mismatch.path, mismatch.problem)
            return _unvalidated(self.hint, value)


def describe(hint: Any) -> str:
    """The name of a type in a message, such as "a string"."""
    kind = class_of(hint)
    return _PLAIN[kind][0] if kind in _PLAIN else getattr(kind, "__name__", str(kind))


@cache
def _warn_of_plain_json(name: str, why: str) -> None:
    _log.warning("values of the type %s arrive as plain JSON, because that type cannot be built: %s", name, why)


def _has_constraints(hint: Any) -> bool:
    return is_pydantic(hint) or any(isinstance(each, msgspec.Meta) for each in typing.get_args(hint))


def _unknown_fields(hint: Any, value: dict[str, Any]) -> int:
    fields = fields_in(bare_types(hint)[0])
    return 0 if fields is None else len(value.keys() - {field.key for field in fields.values()})


# ------------------------------------------------------------------------------------------------ the libraries


def _with_msgspec(hint: Any) -> Callable[[Any], Any]:
    is_enum = isinstance(hint, type) and issubclass(hint, Enum)
    if is_enum and {type(member.value) for member in hint} not in ({str}, {int}):
        return partial(enum_member, hint)  # msgspec supports no other values, such as Decimals
    if typing.get_origin(hint) is Literal and any(isinstance(each, Enum) for each in typing.get_args(hint)):
        return partial(enum_member, typing.get_args(hint))
    if _has_misread_generic(hint) and (conversion := _generic_part_by_part(hint)) is not None:
        return conversion
    if _has_unsupported_fields(hint):
        with suppress(TypeError):  # for a field that only msgspec supports; msgspec reports any other problem below
            if (conversion := _part_by_part(hint)) is not None:
                return conversion
    try:
        described = msgspec.inspect.type_info(hint)
        msgspec.json.Decoder(hint)  # raises TypeError for a union whose members it cannot tell apart
    except RecursionError:
        raise TypeError(
            "a recursive type alias may contain only JSON's own types. For others, use a class that refers to itself"
        ) from None
    except (TypeError, AssertionError) as error:  # its assertion fails for a class based on a generic Protocol
        if (conversion := _part_by_part(hint)) is None:
            raise TypeError(str(error) or "msgspec cannot inspect this type") from error
        return conversion
    if class_of(hint) is Iterable and typing.get_args(hint):
        return partial(convert_iterable, Converter(typing.get_args(hint)[0]))
    if isinstance(described, msgspec.inspect.CustomType) and described.cls not in ADDRESS_TYPES:
        raise TypeError("use a dataclass, a Pydantic model, a msgspec struct or a TypedDict")
    return partial(_by_msgspec, hint)


def _has_unsupported_fields(hint: Any) -> bool:
    """Whether a class anywhere in `hint` uses an alias or a TypedDict option, which msgspec applies only in part."""
    kinds = [class_of(member) for union in unions_in(hint) for member in union]
    classes = [kind for kind in kinds if isinstance(kind, type)]
    return any(has_expanded_fields(kind) or extra_items_of(kind) is not typing.NoExtraItems for kind in classes)


def _relies_on_defaults(hint: Any) -> bool:
    """Whether `hint` is a generic class that is used without arguments, although a type parameter has a default."""
    if not isinstance(hint, type) or is_pydantic(hint):
        return False
    return any(
        each.has_default()
        for base in hint.__mro__
        if typing.Generic in base.__mro__
        for each in vars(base).get("__parameters__", ())
    )


def _has_misread_generic(hint: Any) -> bool:
    """Whether msgspec would apply the wrong type arguments, or none, to a class anywhere in `hint`.

    It does so for the inherited fields of a generic TypedDict, and for a Pydantic `Model[T]` in a generic class. It
    also ignores the defaults of type parameters.
    """
    members = [member for union in unions_in(hint) for member in union]
    if any(map(_relies_on_defaults, members)):
        return True
    classes = list(map(class_of, members))
    bases = [base for kind in classes for base in getattr(kind, "__orig_bases__", ())]
    if any(typing.is_typeddict(typing.get_origin(base)) for base in bases):
        return True
    has_generic_class = any(typing.Generic in getattr(kind, "__mro__", ()) for kind in classes if not is_pydantic(kind))
    return has_generic_class and any(map(model_variables, classes))


def _generic_part_by_part(hint: Any) -> Callable[[Any], Any] | None:
    """Like `_part_by_part`, but warns instead of raising, because msgspec may still read the class correctly."""
    try:
        if (conversion := _part_by_part(hint)) is not None:
            return conversion
        why = "only msgspec can build it"
    except TypeError as error:
        why = str(error)
    _warn_of_generic_class(str(hint), why)
    return None


@cache
def _warn_of_generic_class(name: str, why: str) -> None:
    _log.warning(
        "the fields of a generic class inside %s may arrive with the wrong types (%s); use a class that is not generic",
        name,
        why,
    )


def _part_by_part(hint: Any) -> Callable[[Any], Any] | None:
    """The conversion for a class or container with a part that msgspec does not support, such as a union of classes."""
    kind, parts = class_of(hint), typing.get_args(hint)
    if fields_in(hint) is not None and not issubclass(kind, msgspec.Struct):
        if hint not in _being_inspected.get():
            _field_converters(hint)
        if dataclasses.is_dataclass(kind):
            return partial(_dataclass, hint)
        return partial(_typed_dict if issubclass(kind, dict) else _named_tuple, hint)
    if kind is tuple and parts[-1] is not ...:
        return partial(convert_tuple, [Converter(part) for part in parts])
    if kind in (Mapping, MutableMapping):
        return partial(convert_dict, *map(Converter, parts))
    if kind in _COLLECTIONS:
        return partial(convert_collection, _COLLECTIONS[kind], Converter(parts[0]))
    return None


_COLLECTIONS: Final[Mapping[Any, type]] = {
    tuple: tuple,
    frozenset: frozenset,
    **dict.fromkeys((set, AbstractSet, MutableSet), set),
    **dict.fromkeys((Sequence, MutableSequence, Collection), list),
}
"""The class that is built for each annotation, as msgspec chooses it."""

_being_inspected: Final[ContextVar[frozenset[Any]]] = ContextVar("outlast_being_inspected", default=frozenset())
"""Stops the recursion for a class that contains itself."""


@cache
def _field_converters(hint: Any) -> Mapping[str, Converter]:
    """The converters for the fields of a class. Raises `TypeError` or `NameError` if a field has none."""
    kind = class_of(hint)
    if any(isinstance(each, dataclasses.InitVar) for each in typing.get_type_hints(kind).values()):
        raise TypeError("the value of an InitVar is not stored, so it cannot be sent")
    token = _being_inspected.set(_being_inspected.get() | {hint})
    try:
        return {name: Converter(_unqualified(field.hint)) for name, field in (fields_in(hint) or {}).items()}
    finally:
        _being_inspected.reset(token)


def _unqualified(hint: Any) -> Any:
    return typing.get_args(hint)[0] if typing.get_origin(hint) in (typing.Required, typing.NotRequired) else hint


def _fields(hint: Any, value: dict[str, Any]) -> dict[str, Any]:
    return {
        name: convert_part(each, value[name], name) for name, each in _field_converters(hint).items() if name in value
    }


def _named_tuple(hint: Any, value: Any) -> Any:
    if type(value) is not list:
        return NotImplemented
    kind, items = class_of(hint), [*_field_converters(hint).values()]
    required = len(items) - len(kind._field_defaults)
    return kind(*convert_tuple(items[: max(required, len(value))], value))


def _typed_dict(hint: Any, value: Any) -> Any:
    if type(value) is not dict:
        return NotImplemented
    for name, field in (fields_in(hint) or {}).items():
        # With postponed annotations, `__required_keys__` does not know the qualifiers.
        qualifier = typing.get_origin(field.hint)
        is_required = qualifier is typing.Required or name in class_of(hint).__required_keys__
        if is_required and qualifier is not typing.NotRequired and name not in value:
            raise Mismatch("is missing", path_step(name))
    return value | _fields(hint, value) | _extra_items(hint, value)


def _extra_items(hint: Any, value: dict[str, Any]) -> dict[str, Any]:
    """Converts the items that a TypedDict does not declare, if it restricts them."""
    wanted = extra_items_of(hint)
    names = [name for name in value if name not in (fields_in(hint) or ())]
    if wanted is typing.NoExtraItems or not names:
        return {}
    if wanted is typing.Never:
        raise Mismatch("is not a known field", path_step(names[0]))
    converter = Converter(wanted, lenient=True)
    return {name: convert_part(converter, value[name], name) for name in names}


def _dataclass(hint: Any, value: Any) -> Any:
    if type(value) is not dict:
        return NotImplemented
    kind = class_of(hint)
    instance = unvalidated_instance(kind, _fields(hint, value))
    for field in dataclasses.fields(kind):
        if field.init and not hasattr(instance, field.name):
            raise Mismatch("is missing", path_step(field.name))
    try:
        if hasattr(instance, "__post_init__"):
            instance.__post_init__()
    except Exception as error:
        raise Mismatch(f"is invalid: {type(error).__name__}: {error}") from error
    return instance


def _by_msgspec(hint: Any, value: Any) -> Any:
    try:
        converted = msgspec.convert(_translated(hint, value, False), hint, dec_hook=_other_class, str_keys=True)
    except msgspec.ValidationError as error:
        problem, path = found.groups() if (found := _PLACE.fullmatch(str(error))) else (str(error), "")
        problem = problem.replace(f"`{NotADecimal.__name__}`", "a value that is not a finite number")
        raise Mismatch(f"is invalid: {problem}", path) from error
    except Mismatch:
        raise
    except Exception as error:  # raised by `__post_init__`
        raise Mismatch(f"is invalid: {type(error).__name__}: {error}") from error
    # A TypedDict is a dict, so it can keep the fields that it does not declare.
    return value | converted if type(converted) is dict and fields_in(hint) is not None else converted


def _other_class(kind: Any, value: Any) -> Any:
    """Builds a field whose class msgspec does not know. msgspec rejects a value that is left as another class."""
    if kind in ADDRESS_TYPES and isinstance(value, str):
        return kind(value)
    if not is_pydantic(kind) or isinstance(value, class_of(kind)):  # `_translated` has built it
        return value
    try:
        return _with_pydantic(kind)(value)
    except Mismatch as mismatch:
        raise ValueError(f"{mismatch.path.removeprefix('.')} {mismatch.problem}".lstrip()) from mismatch


_pydantic_conversions: Final[dict[type, Callable[[Any], Any]]] = {}


def _with_pydantic(hint: Any) -> Callable[[Any], Any]:
    if isinstance(hint, type) and hint in _pydantic_conversions:
        return _pydantic_conversions[hint]
    import pydantic  # installed, because the annotation uses it

    try:
        adapter = pydantic.TypeAdapter(hint)
    except pydantic.PydanticUserError as error:
        if typing.get_origin(hint) is not Annotated:
            raise TypeError(str(error)) from error
        return _constrained_afterwards(hint)
    # `json_of` writes the names of fields, not their aliases. Pydantic can accept both since version 2.11.
    has_by_name = "by_name" in inspect.signature(adapter.validate_json).parameters
    options: dict[str, Any] = {"by_name": True} if has_by_name else {}

    def convert(value: Any) -> Any:
        translated = _translated(hint, value, True)
        if repr(translated) == repr(value):  # a strict model accepts a date as a string only in JSON mode
            return adapter.validate_json(json_plain(value), **options)
        return adapter.validate_python(translated, strict=False, **options)

    conversion = partial(_by_pydantic, convert)
    if isinstance(hint, type):
        _pydantic_conversions[hint] = conversion
    return conversion


def pydantic_input(hint: Any, value: Any) -> Any:
    """A JSON value in the form that Pydantic needs to validate it as `hint`, for example with exact decimals."""
    return _translated(hint, value, True)


def _constrained_afterwards(hint: Any) -> Callable[[Any], Any]:
    """Builds a type that Pydantic cannot build, and then applies `Annotated`."""
    import pydantic

    inner, *metadata = typing.get_args(hint)
    converter, constraints = Converter(inner), pydantic.TypeAdapter[Any](Annotated[Any, *metadata])

    def convert(value: Any) -> Any:
        converted = converter.convert(value)
        return None if converted is None else _by_pydantic(constraints.validate_python, converted)

    return convert


def _by_pydantic(validate: Callable[[Any], Any], value: Any) -> Any:
    import pydantic

    try:
        return validate(value)
    except pydantic.ValidationError as error:
        first = error.errors()[0]
        advice = ". To accept parsed data, remove Json from its annotation" if first["type"] == "json_type" else ""
        raise Mismatch(f"is invalid: {first['msg']}{advice}", "".join(map(path_step, first["loc"]))) from error
    except Exception as error:  # raised by a validator
        raise Mismatch(f"is invalid: {type(error).__name__}: {error}") from error


def _translated(hint: Any, value: Any, for_pydantic: bool) -> Any:
    """Replaces the parts of `value` that the library would reject or misread. Validation is left to the library.

    msgspec would ignore Pydantic's constraints and the item type of an `Iterable`, so those parts are converted here.
    Raises `Mismatch`.
    """
    if not for_pydantic and (converter := _own_converter(hint)) is not None:
        return converter.convert(value)
    members = bare_types(hint)
    if for_pydantic:
        members = tuple(map(written_type, members))
    if type(value) in (list, dict):
        if len(members) > 1 and type(value) is dict:
            # If no class fits, a validator may still normalize the tag.
            members = tuple(each for each in members if each is not type(None) and fits_tags(each, value)) or members
        classes = [member for member in members if member is not type(None)]
        if for_pydantic and len(classes) == 1 and is_table_model(classes[0]):
            # Not validated, because the class's own constructor accepts unset keys and runs no validators.
            return map_parts(classes[0], value, _restored)
        for member in members:
            if for_pydantic or not is_pydantic(member):  # `_other_class` translates a model inside a dataclass
                value = map_parts(member, value, partial(_translated, for_pydantic=for_pydantic))
        if for_pydantic and type(value) is dict:
            value = without_computed_fields(members, value)
            if len(classes) == 1:
                value = without_serialization_aliases(classes[0], value)
        return value
    return translated_scalar(members, value, for_pydantic=for_pydantic)


_own_converters: Final[dict[int, tuple[Any, Converter]]] = {}
"""By the identity of the annotation, which may not be hashable. Each entry keeps its annotation alive."""


def _own_converter(hint: Any) -> Converter | None:
    """The converter for an annotation that msgspec would apply only in part, such as `PositiveInt | None`."""
    if type(hint) is type:
        return None
    if typing.get_origin(hint) in (typing.Required, typing.NotRequired):
        return _own_converter(typing.get_args(hint)[0])
    if isinstance(hint, typing.NewType):
        return _own_converter(hint.__supertype__)
    if is_alias(hint):
        return _own_converter(hint.__value__)
    if id(hint) not in _own_converters:
        if not any(map(_is_ignored_by_msgspec, alternatives(hint))):
            return None
        _own_converters[id(hint)] = hint, Converter(hint, lenient=True)
    return _own_converters[id(hint)][1]


def _is_ignored_by_msgspec(hint: Any) -> bool:
    origin = typing.get_origin(hint)
    return origin is Iterable or (origin is Annotated and is_pydantic(hint))


# ------------------------------------------------------------------------------------------------ restoring


def _restored(hint: Any, value: Any) -> Any:
    try:
        return Converter(hint, lenient=True).convert(value)
    except Mismatch:
        return _unvalidated(hint, value)


def _unvalidated(hint: Any, value: Any) -> Any:
    """Builds the annotated class from a value that fails validation, and converts as many of its parts as possible."""
    members = bare_types(hint)
    if members != alternatives(hint):  # perhaps only a constraint is violated
        return _restored(typing.Union[members], value)  # noqa: UP007  # the members are not known statically
    if type(value) not in (list, dict):
        return restored_scalar(members, value)
    for member in members:
        kind, fields = class_of(member), fields_in(member)
        parts = map_parts(member, value, _restored)
        if fields is None and parts is not value:
            return parts
        by_key = parts if isinstance(parts, dict) else dict(enumerate(parts))
        given = {
            name: by_key[key]
            for name, field in (fields or {}).items()
            for key in (*field.aliases, field.key)
            if key in by_key
        }
        if given:
            try:
                return unvalidated_instance(kind, given)
            except Exception:  # noqa: BLE001
                _log.exception("cannot build %s; using its JSON value", kind.__name__)
    return value
