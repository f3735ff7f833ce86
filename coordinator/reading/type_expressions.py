"""Rewrites annotations: substitutes type variables, and replaces `type` aliases with what they stand for."""

import operator
import typing
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Final, Literal

_JSON_TYPES: Final = (str, int, float, bool, type(None), None, list, dict, Sequence, Mapping, typing.Union, Any)

_SELF_REFERENCE: Final = sentinel("_SELF_REFERENCE")
"""Marks where an alias refers to itself, until the outermost alias is expanded."""


def expanded(hint: Any, *, include_extras: bool = True, within: tuple[Any, ...] = ()) -> Any:
    """`hint` without aliases and `ReadOnly`, at every depth. Returns `hint` itself if it has neither.

    In a recursive alias of JSON's own types, the inner references become `Any`. Other recursive aliases are kept,
    because their inner values need a conversion.

    include_extras: keep the metadata of `Annotated`.
    within: the aliases that are being expanded.
    """
    origin, parts = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.ReadOnly or (origin is Annotated and not include_extras):
        return expanded(parts[0], include_extras=include_extras, within=within)
    alias = origin or hint
    if any(alias is each for each in within):
        return _SELF_REFERENCE
    rebuilt = _rebuilt(hint, lambda part: expanded(part, include_extras=include_extras, within=within))
    if not is_alias(alias) or not _is_expandable(alias):
        return rebuilt
    value = substituted(alias.__value__, bound_variables(alias.__type_params__, typing.get_args(rebuilt)))
    value = expanded(value, include_extras=include_extras, within=(*within, alias))
    if within or (ended := substituted(value, {_SELF_REFERENCE: Any})) is value:
        return value
    return ended if _is_json(ended) else hint


def _is_expandable(alias: Any) -> bool:
    """Other aliases are left to the library that reads them, such as Pydantic's `JsonValue`, which has quoted names."""
    try:
        return not is_quoted(alias.__value__) and all(type(each) is typing.TypeVar for each in alias.__type_params__)
    except NameError:  # it names something that is imported only for type checkers
        return False


def is_alias(hint: Any) -> bool:
    """Whether `hint` comes from a `type` statement, or from the equivalent class in `typing_extensions`."""
    return type(hint).__name__ == "TypeAliasType"


def _is_json(hint: Any) -> bool:
    kind, parts = typing.get_origin(hint) or hint, typing.get_args(hint)
    is_mapping = kind in (dict, Mapping)
    return kind in _JSON_TYPES and not (is_mapping and parts and parts[0] is not str) and all(map(_is_json, parts))


def bound_variables(variables: Sequence[Any], arguments: Sequence[Any]) -> dict[Any, Any]:
    """The value of each type variable that has an argument or a default."""
    bound = dict(zip(variables, arguments, strict=False))
    for variable in variables[len(arguments) :]:
        if variable.has_default():
            bound[variable] = expanded(substituted(variable.__default__, bound))
    return bound


def substituted(hint: Any, arguments: Mapping[Any, Any]) -> Any:
    """`hint` with its type variables replaced by their `arguments`."""
    if isinstance(hint, typing.TypeVar) or hint is _SELF_REFERENCE:
        return arguments.get(hint, hint)
    if variables := model_variables(hint):
        return hint[tuple(arguments.get(each, each) for each in variables)]
    # Python's own substitution would miss the variable in `list[Model[T]]`, so the annotation is rebuilt.
    return _rebuilt(hint, lambda part: substituted(part, arguments))


def _rebuilt(hint: Any, replace: Callable[[Any], Any]) -> Any:
    """`hint` with `replace` applied to each of its arguments. Returns `hint` itself if none of them changes."""
    origin: Any = typing.get_origin(hint)
    old = typing.get_args(hint)
    new = tuple(map(replace, old))
    if all(map(operator.is_, old, new, strict=True)):
        return hint
    return origin[new[0] if len(new) == 1 else new]


def model_variables(hint: Any) -> tuple[Any, ...]:
    """The unbound type variables of a Pydantic model. Unlike `list[T]`, its `Model[T]` is a class."""
    if not isinstance(hint, type):
        return ()
    return tuple(getattr(hint, "__pydantic_generic_metadata__", {}).get("parameters", ()))


def is_quoted(hint: Any) -> bool:
    """Whether `hint` has an unresolved name, as the base class in `class Count(Box["Number"])` does."""
    kind, parts = typing.get_origin(hint), typing.get_args(hint)
    if kind is Literal:
        return False
    return isinstance(hint, str | typing.ForwardRef) or any(map(is_quoted, parts[:1] if kind is Annotated else parts))
