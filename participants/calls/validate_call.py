"""Keeps an argument from being converted twice if the function has Pydantic's `validate_call` decorator.

The participant converts each argument to its annotated type, and the decorator then validates it again. A validator
that turns euros into cents would multiply the amount by 10,000.
"""

import inspect
import sys
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Any

from outlast.coordinator.reading.annotations import bare_types
from outlast.coordinator.reading.conversion import Converter, pydantic_input

from .wrappers import layers_of


def has_validate_call(function: Callable[..., Any]) -> bool:
    """Whether `validate_call` is among the decorators of `function`."""
    if not hasattr(sys.modules.get("pydantic"), "TypeAdapter"):  # Pydantic 1 has a decorator with the same attribute
        return False
    return any(inspect.getattr_static(layer, "raw_function", None) is not None for layer in layers_of(function))


def configuration_of(function: Callable[..., Any]) -> Mapping[str, Any] | None:
    """The `config` argument of the function's `validate_call`, or None if this version of Pydantic does not keep it."""
    for layer in filter(inspect.isfunction, layers_of(function)):
        if layer.__globals__.get("__name__", "").startswith("pydantic."):
            # Pydantic has no public accessor.
            call = inspect.getclosurevars(layer).nonlocals.get("wrapper")
            config = getattr(getattr(call, "__self__", None), "config_wrapper", None)
            return getattr(config, "config_dict", None)
    return None


class SecondValidation:
    """What `validate_call` will do to the arguments of one function. kinds: the function's own annotations."""

    def __init__(self, kinds: Mapping[str, Converter]) -> None:
        import pydantic  # installed, because the function uses it

        config = pydantic.ConfigDict(arbitrary_types_allowed=True)
        self._hints = {name: converter.hint for name, converter in kinds.items() if not converter.is_plain}
        # In a tuple, because an adapter for a model accepts no configuration.
        self._adapters = {
            name: pydantic.TypeAdapter[Any](tuple[hint], config=config)  # type: ignore[valid-type]
            for name, hint in self._hints.items()
        }

    def changes(self, name: str, value: Any) -> bool:
        """Whether the validation would change or reject `value`."""
        adapter = self._adapters.get(name)
        if adapter is None:
            return False
        try:
            (validated,) = adapter.validate_python((value,))
        except Exception:  # noqa: BLE001  # a validator may raise anything for its own output
            return True
        return not (validated is value or validated == value)

    def argument(self, name: str, sent: Any, converted: Any) -> Any:
        """The value to pass: `converted`, unless a second validation would change or reject it."""
        if not self.changes(name, converted):
            return converted
        members = bare_types(self._hints[name])
        if Decimal in members and str not in members:  # in strict mode, Pydantic accepts no string for a Decimal
            return Converter(Decimal).restore(sent, None)
        return pydantic_input(self._hints[name], sent)
