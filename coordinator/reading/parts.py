"""Walks the fields or items of a JSON value together with their annotations, and assembles objects from fields."""

import dataclasses
import typing
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from .annotations import class_of, fields_in
from .mismatch import Mismatch, path_step
from .table_models import is_table_model


def map_parts(hint: Any, value: Any, function: Callable[[Any, Any], Any]) -> Any:
    """Applies `function` to the annotation and the value of each field or item. `value` is a list or a dict."""
    kind, parts = class_of(hint), typing.get_args(hint)
    is_collection = isinstance(kind, type) and (issubclass(kind, Collection) or kind is Iterable) and parts
    if (fields := fields_in(hint)) is not None:
        hints = {key: field.hint for field in fields.values() for key in (field.key, *field.aliases)}
    elif not (is_collection and issubclass(kind, Mapping) == isinstance(value, dict)):
        return value
    elif kind is tuple and parts[-1] is not ...:
        hints = dict(enumerate(parts))
    elif isinstance(value, dict):
        hints = dict.fromkeys(value, parts[-1])
    else:
        hints = dict.fromkeys(range(len(value)), parts[0])

    def mapped(key: str | int, part: Any) -> Any:
        try:
            return function(hints[key], part) if key in hints else part
        except Mismatch as mismatch:
            raise Mismatch(mismatch.problem, path_step(key) + mismatch.path) from None

    if isinstance(value, dict):
        return {key: mapped(key, each) for key, each in value.items()}
    return [mapped(index, each) for index, each in enumerate(value)]


def unvalidated_instance(kind: Any, given: dict[str, Any]) -> Any:
    """An object with these fields. The validators of a model and the `__post_init__` of a dataclass do not run."""
    if hasattr(kind, "model_construct") and not is_table_model(kind):
        return kind.model_construct(**given)
    if not dataclasses.is_dataclass(kind):
        return kind(**given)
    instance: object = object.__new__(typing.cast("type", kind))  # `__post_init__` may be what rejects the value
    for field in dataclasses.fields(kind):
        if field.name in given:
            object.__setattr__(instance, field.name, given[field.name])
        elif field.default is not dataclasses.MISSING:
            object.__setattr__(instance, field.name, field.default)
        elif field.default_factory is not dataclasses.MISSING:
            object.__setattr__(instance, field.name, field.default_factory())
    return instance
