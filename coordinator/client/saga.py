"""Builds a saga step by step, for `Client.submit`.

    plan = Saga(retry_errors=True)
    stock = plan.step(reserve.call(sku="tea", quantity=1))
    money = plan.step("payments", {"op": "charge", "account": "ann", "amount_cents": 450}, after=())
    parcel = plan.pivot(ship.call(account="ann", ...), after=(stock, money))
    plan.retry(mail.call(account="ann", order_id=parcel.result.order_id))
    txn = await client.submit(plan, key="order-1702", timeout_s=86_400)

A step is a typed call of an operation, or a participant's name and a payload.

Each step runs after the previous one, unless `after` says otherwise. The nodes validate the whole plan, and reject an
invalid one with `InvalidRequest` before anything starts.
"""

import logging
import re
from collections.abc import ItemsView, Iterable, Iterator
from datetime import timedelta
from typing import Any, Final, NoReturn, cast, overload

from ..reading.annotations import bare_types, fields_in, hint_of_part, omits_default
from ..reading.conversion import Converter, describe
from ..reading.json_text import Encodable, plain_copy
from ..reading.references import MARK
from .payload_contents import PayloadContents, strings_in
from .results import Branch, TypedBranch

_log = logging.getLogger(__name__)


_VALUE_METHODS: Final = (
    *("str", "format", "bool", "hash", "eq", "lt", "le", "gt", "ge", "len", "iter", "contains", "int", "float"),
    *("index", "round", "abs", "neg", "add", "radd", "sub", "rsub", "mul", "rmul", "truediv", "rtruediv"),
    *("floordiv", "rfloordiv", "mod", "rmod"),
)
"""The special methods that Python calls when a value is formatted, compared, tested or used in arithmetic."""

_PLACEHOLDER_REPR: Final = re.compile(r"<what (?P<step>[\w.-]+) returned(?:>| at /)")

_PLACEHOLDER_ADVICE: Final = (
    "pass the placeholder unchanged in a later step's payload, and let that step's operation format it, compare it or "
    "calculate with it"
)


class _Placeholder(Encodable):
    """Stands for a step's result, or for the part of it at the JSON pointer `at`, in the payload of a later step.

    The value does not exist yet, so any attempt to use the placeholder as a value raises `TypeError`.
    """

    __slots__ = ("_at", "_name")

    def __init__(self, name: str, at: str = "") -> None:
        self._name = name
        self._at = at

    def _pointer_to(self, key: object) -> str:
        if isinstance(key, bool) or not isinstance(key, str | int) or (isinstance(key, int) and key < 0):
            raise TypeError(f"a part of a result is selected by a field name or a non-negative index, not {key!r:.100}")
        token = str(plain_copy(key)).replace("~", "~0").replace("/", "~1")  # an enum is sent as its value
        return f"{self._at}/{token}"

    def __json_value__(self) -> dict[str, str]:
        return {MARK: self._name} | ({"at": self._at} if self._at else {})

    def __repr__(self) -> str:
        # This text must not change: if a payload contains it, a retry after an upgrade has to send the same body.
        return f"<what {self._name} returned{f' at {self._at}' if self._at else ''}>"

    def _description(self) -> str:
        return f"the result of step {self._name}{f' at {self._at}' if self._at else ''}"

    def _unknown(self, *_: object) -> NoReturn:
        raise TypeError(f"{self._description()} has no value until the saga runs: {_PLACEHOLDER_ADVICE}")


for _method in _VALUE_METHODS:
    setattr(_Placeholder, f"__{_method}__", _Placeholder._unknown)  # noqa: SLF001


class Returned(_Placeholder):
    """A placeholder for a step's result, or a part of it, in the payload of a later step: `stock["lines"][0]`."""

    __slots__ = ()

    def __getitem__(self, key: str | int) -> Returned:
        """Refer to a part of the result: an object's field by name, or a list's item by index."""
        return Returned(self._name, self._pointer_to(key))

    def items(self) -> ItemsView[str, Any]:
        """The reference as it is sent."""
        return self.__json_value__().items()


class _TypedPlaceholder(_Placeholder):
    """A placeholder with the fields of the type `hint`. It has no public attributes, which would hide fields."""

    __slots__ = ("_hint",)

    def __init__(self, name: str, at: str, hint: Any) -> None:
        super().__init__(name, at)
        self._hint = hint

    def __getattr__(self, name: str) -> _TypedPlaceholder:
        if name.startswith("_"):
            raise AttributeError(name)
        kinds = bare_types(self._hint)
        for kind in kinds:
            if (field := (fields_in(kind) or {}).get(name)) is not None:
                if omits_default(kind, name):
                    raise TypeError(
                        f"{self._description()} may lack the field {name!r}, because {describe(kind)} has "
                        "omit_defaults=True. Pass the whole object, or remove that option"
                    )
                is_root = getattr(kind, "__pydantic_root_model__", False)  # sent as the value of its only field
                return _TypedPlaceholder(self._name, self._at if is_root else self._pointer_to(field.key), field.hint)
        if Any in kinds:
            return self[name]
        raise AttributeError(
            f"{self._description()} has the type {' or '.join(map(describe, kinds))}, which has no field {name!r}. "
            "Methods and properties are not available before that step is done"
        )

    def __getitem__(self, key: str | int) -> _TypedPlaceholder:
        kind = next((kind for kind in bare_types(self._hint) if kind is not type(None)), Any)
        if getattr(kind, "__pydantic_root_model__", False):
            return self.root[key]
        return _TypedPlaceholder(self._name, self._pointer_to(key), hint_of_part(kind, key))


class Step(Returned):
    """A step of a `Saga`. Pass it in `after` of later steps, or use it in their payloads to refer to its result."""

    __slots__ = ()

    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return self is other if other is None or isinstance(other, Step) else self._unknown()

    def __bool__(self) -> bool:
        """Always true, so that a program can write `if step:` for a step that it adds conditionally."""
        return True

    @property
    def name(self) -> str:
        """The name of the step's branch."""
        return self._name


class TypedStep[R](Step):
    """A step whose operation returns `R`. returns: converts that result."""

    __slots__ = ("returns",)

    def __init__(self, name: str, returns: Converter) -> None:
        super().__init__(name)
        self.returns = returns

    @property
    def result(self) -> R:
        """A placeholder for the result. Pass it, or one of its fields, as an argument of a later step."""
        return cast("R", _TypedPlaceholder(self._name, "", self.returns.hint))

    def __getitem__(self, key: str | int) -> Any:
        """Refer to a part of the result without any check of its name or type."""
        return super().__getitem__(key)


After = Step | str | Iterable[Step | str] | None
"""The steps that must complete before a step starts, as `Step` objects or names. None means the previous step."""


class Saga:
    """A builder for a saga. The same saga can be submitted any number of times.

    retry_errors: if an operation raises an exception other than `Refuse`, retry the step until it or the saga times
        out, instead of compensating at once. The saga then continues once the service is repaired.

    A step's `name` is its branch name. It defaults to the participant's name, with a number appended if that is taken.
    """

    def __init__(self, *, retry_errors: bool = False) -> None:
        self.retry_errors = retry_errors
        self._branches: list[dict[str, Any]] = []
        self._taken: set[str] = set()
        self._contents = PayloadContents()

    @overload
    def step[R](
        self, call: TypedBranch[R], /, *, name: str | None = None, after: After = None, timeout_s: float | None = None
    ) -> TypedStep[R]: ...
    @overload
    def step(
        self,
        participant: str,
        payload: Any = None,
        *,
        name: str | None = None,
        after: After = None,
        timeout_s: float | None = None,
    ) -> Step: ...
    def step(
        self,
        participant: str | TypedBranch[Any],
        payload: Any = None,
        *,
        name: str | None = None,
        after: After = None,
        timeout_s: float | None = None,
    ) -> Step:
        """Add a step that can be refused and compensated. If it exceeds `timeout_s`, the saga is compensated."""
        return self._add("step", name, after, participant=participant, payload=payload, timeout_s=timeout_s)

    @overload
    def pivot[R](
        self, call: TypedBranch[R], /, *, name: str | None = None, after: After = None, timeout_s: float | None = None
    ) -> TypedStep[R]: ...
    @overload
    def pivot(
        self,
        participant: str,
        payload: Any = None,
        *,
        name: str | None = None,
        after: After = None,
        timeout_s: float | None = None,
    ) -> Step: ...
    def pivot(
        self,
        participant: str | TypedBranch[Any],
        payload: Any = None,
        *,
        name: str | None = None,
        after: After = None,
        timeout_s: float | None = None,
    ) -> Step:
        """Add the last step that can be refused. It is never compensated: once it completes, the saga commits."""
        return self._add("pivot", name, after, participant=participant, payload=payload, timeout_s=timeout_s)

    @overload
    def retry[R](self, call: TypedBranch[R], /, *, name: str | None = None, after: After = None) -> TypedStep[R]: ...
    @overload
    def retry(self, participant: str, payload: Any = None, *, name: str | None = None, after: After = None) -> Step: ...
    def retry(
        self, participant: str | TypedBranch[Any], payload: Any = None, *, name: str | None = None, after: After = None
    ) -> Step:
        """Add a step that starts after the decision to commit, and is retried until it succeeds."""
        return self._add("retry", name, after, participant=participant, payload=payload)

    def wait(self, for_s: float | timedelta, *, name: str | None = None, after: After = None) -> Step:
        """Add a delay of `for_s`, which is a number of seconds or a `timedelta`."""
        if isinstance(for_s, timedelta):
            for_s = for_s.total_seconds()
        return self._add("wait", name, after, for_s=for_s)

    def to_json(self) -> list[dict[str, Any]]:
        """The branches as they are sent."""
        return [dict(branch) for branch in self._branches]

    def _add(self, kind: str, name: str | None, after: After, **fields: Any) -> Step:
        call = fields.get("participant")
        if callable(call):
            raise TypeError(
                "a step needs a call of the operation, not the operation itself: write `reserve.call(...)`, "
                "or `reserve(...)` for a declaration"
            )
        if isinstance(call, TypedBranch):
            if fields["payload"] is not None:
                raise TypeError("a typed call is its own payload: pass the arguments to the call")
            sent = call.to_json()
            fields |= {"participant": sent["participant"], "payload": sent["payload"]}
            name = call.name if name is None else name
        elif isinstance(call, Branch):
            raise TypeError("a step cannot be a Branch: pass its participant and payload as separate arguments")
        name = self._free_name(fields.get("participant", kind)) if name is None else name
        branch: dict[str, Any] = {"branch": name, "kind": kind}
        if after is not None:
            branch["after"] = _names_in(after, name)
        self._check_strings(name, fields.get("payload"), is_typed=isinstance(call, TypedBranch))
        if (other := self._contents.add(name, fields.get("payload"))) is not None:
            _log.warning(
                "the saga steps %s and %s share a dict or list that was changed between them, so both will receive its "
                "latest contents. Create a new one for each step",
                other,
                name,
            )
        branch |= {field: value for field, value in fields.items() if value is not None or field == "payload"}
        self._branches.append(branch)
        self._taken.add(name.lower())
        return TypedStep(name, call.returns) if isinstance(call, TypedBranch) else Step(name)

    def _check_strings(self, step: str, payload: object, *, is_typed: bool) -> None:
        """Report a placeholder that `repr` has turned into text, as happens when a list or dict is formatted.

        `repr` itself cannot raise, because debuggers and logs need it. A plain payload gets only a warning, because
        programs for version 0.2.0 may send such text on purpose.
        """
        for text in strings_in(payload):
            if (found := _PLACEHOLDER_REPR.search(text)) and found["step"].lower() in self._taken:
                problem = (
                    f"the saga step {step} cannot receive the result of step {found['step']}, because its placeholder "
                    f"was formatted into a string: {_PLACEHOLDER_ADVICE}"
                )
                if is_typed:
                    raise TypeError(problem)
                _log.warning("%s", problem)
                return

    def _free_name(self, default: str) -> str:
        """`default`, with the lowest number appended that makes it unique if the name is already taken."""
        name, number = default, 1
        while name.lower() in self._taken:
            number += 1
            name = f"{default}-{number}"
        return name


def _names_in(after: Step | str | Iterable[Step | str], step: str) -> list[str]:
    """The names of the predecessors of `step`."""
    named = (after,) if isinstance(after, Step | str) else after
    names = [each.name if isinstance(each, Step) else each for each in named]
    if isinstance(after, set | frozenset):
        names.sort(key=str)  # a retry with the same idempotency key must send the same order
    elif isinstance(after, Iterator) and not names:
        _log.warning(
            "the saga step %s will wait for no other step, because its `after` is an empty or exhausted iterator. "
            "Pass a list instead",
            step,
        )
    return names
