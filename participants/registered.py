"""A function in the registry of operations: its parameters, their defaults, and the functions that follow it."""

import typing
from collections.abc import Callable, Collection
from copy import deepcopy
from datetime import date, time
from enum import Enum
from types import UnionType
from typing import Any, Final

from outlast.coordinator.client.interface import Declaration
from outlast.coordinator.reading.annotations import bare_types, class_of, is_pydantic_field, with_constraints_of
from outlast.coordinator.reading.conversion import Converter, describe
from outlast.coordinator.reading.json_text import Malformed
from outlast.coordinator.reading.mismatch import Mismatch
from outlast.coordinator.reading.round_trip import builds_objects, check_bytes, check_result

from .calls.call import Call
from .calls.failed_attempts import warn_if_failure_is_ignored
from .calls.missing_branch import FirstParameter
from .calls.outcomes import Refuse
from .calls.placement import placement_of
from .calls.running import OutsideWrites
from .calls.thread_pool import ThreadPool
from .calls.validate_call import SecondValidation, configuration_of, has_validate_call
from .calls.wrappers import has_only_decorators_of, hints_of, signature_of
from .events.aliases import AliasPath, aliases_of, by_keyword, expecting_aliases, field_values, keyword_of
from .events.event import EventKey
from .events.payload import data_of


class After(Enum):
    """The kinds of function that follow an operation and receive its result. The values name the decorators."""

    UNDO = "undo"
    """Compensates a saga step."""
    CONFIRM = "confirm"
    """Ends a reservation whose transaction commits."""
    CANCEL = "cancel"
    """Ends a reservation whose transaction aborts."""

    @property
    def noun(self) -> str:
        """What messages call such a function."""
        return "compensation" if self is After.UNDO else self.value


_LACKS: Final = {
    After.UNDO: "not_undoable: ",
    After.CONFIRM: "not_confirmable: ",
    After.CANCEL: "not_cancellable: ",
}
"""The prefix of the refusal when the function is not registered."""


_HANDLER_HINTS: Final = {
    "key": "; to get the event's key, annotate it as EventKey",
    **dict.fromkeys(("data", "event", "payload"), "; a handler receives each field of the data as its own argument"),
}
"""What to say if an event lacks a field for a handler's parameter with this name."""

_USE_WRAPS: Final = "If the parameter belongs to a decorator's wrapper, add functools.wraps to the wrapper"
_USE_BOUND_METHOD: Final = (
    "If the function is a method, register it on an instance: operations.operation(stock.reserve)"
)
_USE_PARTIAL: Final = "If the parameter is a dependency and not a field of the payload, bind it with functools.partial"


class RegisteredFunction:
    """A registered function and the types of its arguments. The first `given` parameters are not from the payload."""

    __slots__ = (
        "after",
        "aliases",
        "declared_kinds",
        "declared_result",
        "defaults",
        "done",
        "field_defaults",
        "first_parameter",
        "function",
        "hears",
        "key_parameters",
        "keywords",
        "kinds",
        "name",
        "own_defaults",
        "placement",
        "required",
        "result_types",
        "returns",
        "second_validation",
        "undo_refused",
    )

    def __init__(
        self,
        what: str,
        name: str,
        function: Callable[..., Any],
        threads: ThreadPool,
        given: int = 1,
        *,
        hears: bool = False,
    ) -> None:
        self.name, self.function = name, function
        self.placement = placement_of(function, threads)
        self.after: dict[After, RegisteredFunction] = {}
        self.undo_refused, self.hears = False, hears
        parameters = list(signature_of(function).parameters.values())[given:]
        hints = hints_of(function, include_extras=True)
        self.first_parameter: FirstParameter | None = None
        """Only for a handler."""
        self.key_parameters = [parameter.name for parameter in parameters if _is_event_key(hints.get(parameter.name))]
        if self.key_parameters and not hears:
            raise TypeError(f"{what}: only an event handler can have a parameter of type EventKey")
        self.kinds: dict[str, Converter] = {}
        self.done = Converter(hints.get("done", Any), lenient=True)
        self.returns = hints.get("return", Any)
        self.result_types: list[Converter] = []
        self.declared_kinds: dict[str, Converter] = {}
        """The declaration's annotations, where they differ. They only validate; the function's own ones convert."""
        self.declared_result: Any = Any
        """The return type that typed calls expect."""
        self.defaults: dict[str, Any] = {}
        self.aliases: dict[str, list[AliasPath]] = {}
        """Only for a handler. An operation refuses a field that is not the name of a parameter."""
        for parameter in parameters:
            if parameter.kind is parameter.VAR_KEYWORD:
                raise TypeError(
                    f"{what}: **{parameter.name} is not supported; declare one parameter for each field. {_USE_WRAPS}"
                )
            if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
                advice = f". {_USE_WRAPS}" if parameter.kind is parameter.VAR_POSITIONAL else ""
                raise TypeError(f"{what}: parameter {parameter.name!r} cannot be passed by keyword{advice}")
            if parameter.name == "op":
                raise TypeError(f"{what}: a parameter cannot be called 'op', which names the operation")
            advice = _USE_BOUND_METHOD if parameter.name == "branch" else _USE_PARTIAL
            if parameter.name not in hints:
                raise TypeError(f"{what}: parameter {parameter.name!r} needs an annotation, such as int. {advice}")
            if hears and (aliases := aliases_of(hints[parameter.name], parameter.default)):
                self.aliases[parameter.name] = aliases
            try:
                with expecting_aliases(parameter.name in self.aliases):
                    self.kinds[parameter.name] = Converter(
                        with_constraints_of(parameter.default, hints[parameter.name])
                    )
            except TypeError as error:
                raise TypeError(
                    f"{what}: a payload cannot be checked against the annotation {parameter.name}: "
                    f"{hints[parameter.name]}: {error}. {advice}"
                ) from error
            is_field = is_pydantic_field(parameter.default)
            if parameter.default is not parameter.empty and not (is_field and parameter.default.is_required()):
                self.defaults[parameter.name] = parameter.default
        self.field_defaults = [name for name, default in self.defaults.items() if is_pydantic_field(default)]
        """The parameters such as `count: int = Field(1)`, for which Python would pass the `Field` object itself."""
        self.required = self.kinds.keys() - self.defaults.keys()
        self.own_defaults: set[str] = set()
        """In a function that follows an operation: the parameters that do not need the operation's default."""
        with expecting_aliases(bool(self.aliases)):
            self.second_validation = SecondValidation(self.kinds) if has_validate_call(function) else None
        self.keywords: dict[str, str] = {}
        """For a handler with aliases and `validate_call`: the keyword that the decorator expects for each parameter."""
        if self.aliases and (config := configuration_of(function)) is not None:
            self.keywords = {
                each.name: keyword_of(each.name, hints[each.name], each.default, config, self.kinds)
                for each in parameters
            }

    @property
    def reserves(self) -> bool:
        """Whether the operation makes a reservation."""
        return After.CONFIRM in self.after or After.CANCEL in self.after

    def default(self, name: str) -> Any:
        """The value of an optional parameter that the payload omits."""
        default = self.defaults[name]
        return default.get_default(call_default_factory=True) if name in self.field_defaults else default

    def arguments_from(self, event: dict[str, Any]) -> dict[str, Any]:
        """Returns a handler's unchecked arguments for an event. Raises `Refuse`."""
        try:
            data = data_of(self.name, event)
        except Malformed as error:
            raise Refuse(f"bad_payload: {error}") from error
        if self.first_parameter is not None:
            self.first_parameter.check(data)
        fields = field_values(data, self.kinds, self.aliases)
        return fields | dict.fromkeys(self.key_parameters, event.get("key"))

    def call(self, arguments: dict[str, Any], *, refusable: bool) -> Call:
        """Binds the function to these arguments. Raises `Refuse` if they do not match its parameters."""
        self.check(arguments)
        for name in self.field_defaults:
            if name not in arguments and self.second_validation is None:  # `validate_call` applies them itself
                arguments[name] = self.default(name)
        if self.keywords:
            arguments = by_keyword(arguments, self.keywords)
        writes = self.outside_writes(refusable=refusable)
        check = self._check_result if self.result_types or self.declared_result is not Any else None
        return Call(
            self.name,
            lambda target: self.function(target, **arguments),
            writes,
            check,
            self.placement,
            is_handler=self.hears,
        )

    def declare(self, declared: Declaration[..., Any]) -> None:
        """Applies what typed calls rely on: the return type, and constraints that only the declaration has."""
        self.declared_result = declared.hints.get("return", Any)
        self.add_result_type(self.declared_result)
        for name, parameter in declared.signature.parameters.items():
            hint = with_constraints_of(parameter.default, declared.hints.get(name, Any))
            if hint not in (Any, self.kinds[name].hint):
                self.declared_kinds[name] = Converter(hint, lenient=True)

    def add_result_type(self, hint: Any) -> None:
        """Notes that a caller, or a function that follows this operation, reads the result as `hint`."""
        if builds_objects(hint) and all(hint != each.hint for each in self.result_types):
            self.result_types.append(Converter(hint, lenient=True))

    def _check_result(self, value: object) -> None:
        """Refuses a result that its readers would receive changed. A compensation could no longer refuse it."""
        try:
            check_bytes(self.declared_result, value)
            for converter in self.result_types:
                check_result(converter, value)
        except Mismatch as error:
            raise Refuse(f"bad_result: result{error.path} of {self.name} {error.problem}") from error

    def outside_writes(self, *, refusable: bool) -> OutsideWrites:
        """What happens if this operation, or a function that follows it, writes outside its branch."""
        if self.undo_refused:
            return OutsideWrites.DECLARED
        return OutsideWrites.REFUSED if refusable else OutsideWrites.ALARMED

    def require(self, what: After) -> RegisteredFunction:
        """Returns this operation's compensation, confirm or cancel. Raises `Refuse` if it is not registered."""
        found = self.after.get(what)
        if found is None:
            raise Refuse(f"{_LACKS[what]}{self.name} has no {what.noun}")
        return found

    def require_shared_defaults(self, arguments: Collection[str]) -> None:
        """Raises `Refuse` if a function that follows this operation would get a different default than it does."""
        for what, after in self.after.items():
            if not (self.field_defaults or after.second_validation):
                continue
            for name in after.kinds:
                if name in self.defaults and name not in arguments and (cause := self._default_changer(name, after)):
                    raise Refuse(
                        f"bad_arguments: {self.name} needs {name}, because {cause} could give its {what.value} "
                        "function a different value. Pass the argument, or return the value and read it from `done`"
                    )

    def _default_changer(self, name: str, after: RegisteredFunction) -> str | None:
        """What could make this operation and `after` receive different values if the payload omits `name`."""
        field = self.defaults[name] if name in self.field_defaults else None
        if field is not None and field.default_factory is not None and _varies(field.default_factory):
            return "its default_factory"
        if name in after.own_defaults:
            return None
        validations = (after.second_validation, self.second_validation if field and field.validate_default else None)
        is_changed = any(each is not None and each.changes(name, self.default(name)) for each in validations)
        return "validate_call" if is_changed else None

    def followed_by(self, after: After, function: Callable[..., Any], threads: ThreadPool) -> RegisteredFunction:
        """Wraps a compensation, confirm or cancel of this operation. Raises `TypeError` on a signature mismatch."""
        what = f"{after.noun} of {self.name!r}"
        parameters = signature_of(function).parameters
        if "done" in self.kinds:
            raise TypeError(f"{what}: the operation has a parameter 'done', but that name is reserved for its result")
        if list(parameters)[1:2] != ["done"]:
            is_wrapper = any(each.kind is each.VAR_POSITIONAL for each in parameters.values())
            advice = f". {_USE_WRAPS}" if is_wrapper else ""
            if list(parameters)[:1] == ["done"]:
                advice = ". Add a `branch` parameter before it"
            raise TypeError(
                f"{what}: its second parameter must be 'done', which receives the operation's result{advice}"
            )
        found = RegisteredFunction(what, f"the {after.noun} of {self.name}", function, threads, given=2)
        bare_hints = hints_of(self.function)  # without constraints and validators
        for name, converter in found.kinds.items():
            if name not in self.kinds:
                raise TypeError(
                    f"{what}: the operation has no parameter {name!r}. If you give {name!r} to the operation with "
                    "functools.partial, do the same for this function"
                )
            allowed = [class_of(kind) for kind in bare_types(converter.hint)]
            if unfit := [kind for kind in bare_types(self.kinds[name].hint) if not _covers(allowed, class_of(kind))]:
                told = " or ".join(map(describe, unfit))
                raise TypeError(
                    f"{what}: {name!r} may be {told} in the operation, so its annotation here must allow that"
                )
            bare = Converter(bare_hints[name], lenient=True)
            if converter.hint == bare.hint or (converter.is_plain and bare.is_plain):
                found.kinds[name] = self.kinds[name]  # the same values, also if a validator has rounded them
        found.required = self.required & found.kinds.keys()
        if self.undo_refused and after is not After.CONFIRM:
            warn_if_failure_is_ignored(found.name, function, self.returns)
        if has_only_decorators_of(function, self.function):
            # A decorator may supply an omitted argument to both functions. Passing the default would override it here.
            found.own_defaults = {
                name
                for name, default in found.defaults.items()
                if name in self.defaults
                and _is_same(default, self.defaults[name])
                and (found.second_validation is not None or name not in found.field_defaults)
            }
        return found

    def check(self, arguments: dict[str, Any], *, accepted: bool = False) -> None:
        """Converts `arguments` to the annotated types in place. Raises `Refuse` unless they match the parameters.

        accepted: the operation has already run with these arguments, so a class's validation must not refuse them now.
        """
        for missing in sorted(self.required - arguments.keys()):
            hint = _HANDLER_HINTS.get(missing, ", but the event's data has no such field") if self.hears else ""
            if not self.hears and (unknown := sorted(arguments.keys() - self.kinds.keys())):
                hint = f", and has no parameter named {unknown[0]:.60}"
            aliases = " or ".join(".".join(map(str, path)) for path in self.aliases.get(missing, ()))
            field = f"{missing} (alias: {aliases})" if aliases else missing
            raise Refuse(f"bad_arguments: {self.name} needs {field}{hint}")
        for key, value in arguments.items():
            converter = self.kinds.get(key)
            if converter is None:
                is_the_branch = key == next(iter(signature_of(self.function).parameters), None)
                hint = ", because its first parameter receives the branch" if is_the_branch else ""
                raise Refuse(f"bad_arguments: {self.name} takes no {key:.60}{hint}")
            if key in self.declared_kinds and not accepted:
                self._converted(self.declared_kinds[key], key, deepcopy(value))  # a validator may modify its input
            if type(value) in converter.unchanged:
                continue
            if accepted and not converter.is_plain:
                arguments[key] = converter.restore(value, f"{self.name}: {key}")
            else:
                arguments[key] = self._converted(converter, key, value)
            if self.second_validation is not None:
                arguments[key] = self.second_validation.argument(key, value, arguments[key])

    def _converted(self, converter: Converter, key: str, value: Any) -> Any:
        try:
            return converter.convert(value)
        except Mismatch as error:
            raise Refuse(f"bad_arguments: argument {key}{error.path} of {self.name} {error.problem}") from error


def _varies(factory: Callable[[], object]) -> bool:
    """Whether a default may differ between calls. A constant scalar needs no factory, so it may come from a clock."""
    value = factory()
    return value != factory() or (bool(value) and isinstance(value, str | int | float | date | time))


def _is_same(default: Any, other: Any) -> bool:
    if is_pydantic_field(default):  # it has no equality of its own
        return (
            is_pydantic_field(other)
            and repr(default) == repr(other)
            and default.default_factory is other.default_factory
        )
    return default is other or (type(default) is type(other) and (default == other) is True)


def _is_event_key(hint: Any) -> bool:
    """Whether `hint` is `EventKey`, possibly optional or in `Annotated`."""
    if typing.get_origin(hint) in (typing.Union, UnionType, typing.Annotated):
        return any(map(_is_event_key, typing.get_args(hint)))
    return hint is EventKey


def _covers(kinds: Collection[Any], kind: Any) -> bool:
    """Whether a parameter annotated with `kinds` accepts every value of `kind`."""
    return kind in kinds or Any in kinds or object in kinds or (kind is int and float in kinds)
