"""Validates the steps of a saga: the fields of each step, their order, and the result references in payloads.

A saga that passes validation can always finish. Its steps have no circular dependencies, and no step that can be
refused remains once the pivot or a retry step is reached.
"""

from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

from ...config import Limits
from ...errors import TooLarge, Unprocessable
from ...protocol.entries import BranchPlan
from ...protocol.record import replace
from ...protocol.transaction import StepKind
from ...reading.references import Misread, may_refer, references
from .fields import branch_name, milliseconds, names_of, only, payload, seconds

_STEP, _PIVOT, _RETRY, _WAIT = StepKind.STEP, StepKind.PIVOT, StepKind.RETRY, StepKind.WAIT

_FIELDS: Final[Mapping[StepKind, tuple[str, ...]]] = {
    _STEP: ("branch", "kind", "after", "participant", "payload", "timeout_s"),
    _PIVOT: ("branch", "kind", "after", "participant", "payload", "timeout_s"),
    _RETRY: ("branch", "kind", "after", "participant", "payload"),
    _WAIT: ("branch", "kind", "after", "for_s"),
}
STEP_FIELDS: Final = tuple(dict.fromkeys(name for known in _FIELDS.values() for name in known))
"""The fields of all kinds of steps."""

_BY_NAME: Final[Mapping[str, StepKind]] = {str(kind): kind for kind in StepKind}

_SHOWN: Final = 10
"""The most names to list in an error message."""


def step(value: Mapping[str, Any], before: str | None, where: str, limits: Limits) -> BranchPlan:
    """Parse one step. `before` names the previous step in the list, which is the default for `after`.

    Raises `Unprocessable`, `BadRequest`, `TooLarge`.
    """
    only(value, STEP_FIELDS, where)
    kind = _kind(value.get("kind", _STEP), where)
    for name in value:
        if name not in _FIELDS[kind]:
            raise Unprocessable(
                f"{where}.{name} is not valid for a {kind}, whose fields are {', '.join(_FIELDS[kind])}",
                code="misplaced_field",
            )
    after = _after(value["after"], where) if "after" in value else () if before is None else (before,)
    if kind is _WAIT:
        if "for_s" not in value:
            raise Unprocessable(f"{where} is a wait, so it needs for_s, its duration in seconds", code="no_duration")
        for_ms = _duration_ms(value["for_s"], f"{where}.for_s", limits)
        name = branch_name(value, _WAIT, where)
        return BranchPlan(name=name, participant="", payload=b"null", kind=kind, after=after, for_ms=for_ms)
    name, participant = names_of(value, where)
    return BranchPlan(
        name=name,
        participant=participant,
        payload=payload(value, where, limits),
        kind=kind,
        after=after,
        for_ms=_duration_ms(value["timeout_s"], f"{where}.timeout_s", limits) if "timeout_s" in value else None,
    )


def _kind(value: Any, where: str) -> StepKind:
    kind = _BY_NAME.get(value) if isinstance(value, str) else None
    if kind is None:
        raise Unprocessable(f"{where}.kind must be one of {', '.join(StepKind)}", code="invalid_kind")
    return kind


def _after(value: object, where: str) -> tuple[str, ...]:
    if not isinstance(value, list) or not all(isinstance(name, str) for name in value):
        raise Unprocessable(f"{where}.after must be a list of branch names; use [] to start at once")
    return tuple(dict.fromkeys(value))


def _duration_ms(value: object, field: str, limits: Limits) -> int:
    return milliseconds(seconds(value, field, limits.max_saga_timeout_s, "max_saga_timeout_s"))


# ------------------------------------------------------------------------------------------------ all together


def check_plan(
    plans: Sequence[BranchPlan], items: Sequence[Mapping[str, Any]], timeout_ms: int, limits: Limits, *, is_given: bool
) -> int:
    """Validate the saga as a whole, and return its timeout in milliseconds. Raises `Unprocessable`, `TooLarge`.

    items: the steps as the client sent them.
    is_given: whether the client set the timeout. If not, the waits and step timeouts are added to `timeout_ms`.
    """
    size = sum(len(plan.payload) for plan in plans)
    if size > limits.max_saga_bytes:
        raise TooLarge(f"the payloads total {size} bytes, but the limit is {limits.max_saga_bytes} (max_saga_bytes)")
    before = _checked_order(tuple([replace(plan, payload=b"") for plan in plans]))
    for index, (plan, item) in enumerate(zip(plans, items, strict=True)):
        if may_refer(plan.payload):
            _check_references(item["payload"], _kinds(plans), before[plan.name], f"branches[{index}].payload")
    if all(plan.for_ms is None for plan in plans):
        return timeout_ms
    if not is_given:
        needed_ms = _longest_ms(plans, before, (_STEP, _PIVOT, _WAIT))
        timeout_ms = min(timeout_ms + needed_ms, milliseconds(limits.max_saga_timeout_s))
    least_ms = _longest_ms(plans, before, (_WAIT,))
    if least_ms >= timeout_ms:
        raise Unprocessable(
            f"the saga's timeout is {timeout_ms / 1000:.10g} s (timeout_s), but the waits before the decision take "
            f"{least_ms / 1000:.10g} s: it would always time out",
            code="invalid_timeout",
        )
    return timeout_ms


@lru_cache(maxsize=32)
def _checked_order(plans: tuple[BranchPlan, ...]) -> Mapping[str, Collection[str]]:
    """Validate the order of steps, given without payloads, and return `_before`. Cached, because plans repeat.

    Raises `Unprocessable` unless steps of these kinds can come in this order.
    """
    kinds = _kinds(plans)
    for index, plan in enumerate(plans):
        _check_names(plan.after, kinds, f"branches[{index}].after")
    before = _before(plans)
    _check_kinds(kinds, before)
    return before


def _kinds(plans: Sequence[BranchPlan]) -> Mapping[str, StepKind]:
    return {plan.name: plan.kind or _STEP for plan in plans}


def _check_names(named: Collection[str], known: Collection[str], where: str) -> None:
    for name in named:
        if name not in known:
            some = ", ".join([*list(known)[:_SHOWN], *(["..."] if len(known) > _SHOWN else [])])
            raise Unprocessable(
                f"{where} refers to the unknown step {name[:100]!r} (known steps: {some})", code="unknown_step"
            )


def _before(plans: Sequence[BranchPlan]) -> Mapping[str, Collection[str]]:
    """Map each step to all its direct and indirect predecessors, in topological order. Raises `Unprocessable`."""
    before: dict[str, set[str]] = {}
    left = list(plans)
    while left:
        ready = [plan for plan in left if all(name in before for name in plan.after)]
        if not ready:
            raise _cycle({plan.name: plan.after for plan in left})
        for plan in ready:
            before[plan.name] = set(plan.after).union(*(before[name] for name in plan.after))
        left = [plan for plan in left if plan.name not in before]
    return before


def _cycle(left: Mapping[str, Sequence[str]]) -> Unprocessable:
    """The error that shows a dependency cycle. Every step in `left` depends on another step in `left`."""
    path = [next(iter(left))]
    while path[-1] not in path[:-1]:
        path.append(next(name for name in left[path[-1]] if name in left))
    circle = path[path.index(path[-1]) :]
    some = [*circle[:_SHOWN], "...", circle[-1]] if len(circle) > _SHOWN else circle
    return Unprocessable(f"the steps form a cycle: {' after '.join(some)}", code="cycle")


def _check_kinds(kinds: Mapping[str, StepKind], before: Mapping[str, Collection[str]]) -> None:
    pivots = [name for name, kind in kinds.items() if kind is _PIVOT]
    if len(pivots) > 1:
        raise Unprocessable(
            f"{pivots[0]} and {pivots[1]} are both pivots: a saga can have only one, and no later step can be refused",
            code="second_pivot",
        )
    for name, kind in kinds.items():
        if kind in (_STEP, _PIVOT):
            late = next((other for other in kinds if other in before[name] and kinds[other] in (_PIVOT, _RETRY)), None)
            if late is not None:
                raise Unprocessable(
                    f"{name} is a {kind}, which can be refused, but it comes after the {kinds[late]} step {late}: "
                    f"only retry steps and waits can follow {late}",
                    code="step_too_late",
                )
    for pivot in pivots:
        for name, kind in kinds.items():
            beside = name != pivot and name not in before[pivot] and pivot not in before[name]
            if beside and (kind is _STEP or (kind is _WAIT and not _is_late(name, kinds, before))):
                raise Unprocessable(
                    f"{name} comes neither before the pivot {pivot} nor after it; add it to the `after` list of "
                    f"{pivot} or of one of its predecessors",
                    code="beside_pivot",
                )


def _is_late(name: str, kinds: Mapping[str, StepKind], before: Mapping[str, Collection[str]]) -> bool:
    """Whether the step comes after the decision."""
    return kinds[name] is _RETRY or any(kinds[other] in (_PIVOT, _RETRY) for other in before[name])


def _check_references(value: Any, kinds: Mapping[str, StepKind], before: Collection[str], where: str) -> None:
    try:
        named = {reference.step for reference in references(value)}
    except Misread as error:
        raise Unprocessable(f"{where}: {error}", code="invalid_result") from error
    _check_names(named, kinds, f"$result in {where}")
    for name in named:
        if kinds[name] is _WAIT:
            raise Unprocessable(
                f"{where} refers to the result of {name}, but a wait has no result", code="invalid_result"
            )
        if name not in before:
            raise Unprocessable(
                f"{where} refers to the result of {name}, which may not have run yet: add that step to `after`",
                code="result_not_before",
            )


def _longest_ms(plans: Sequence[BranchPlan], before: Mapping[str, Collection[str]], timed: Collection[StepKind]) -> int:
    """The longest path to the decision, adding up the waits and step timeouts of the kinds in `timed`."""
    by_name, kinds = {plan.name: plan for plan in plans}, _kinds(plans)
    over_ms: dict[str, int] = {}
    for name in before:  # in topological order
        plan = by_name[name]
        over_ms[name] = max([over_ms[other] for other in plan.after], default=0)
        if kinds[name] in timed and plan.for_ms is not None and not _is_late(name, kinds, before):
            over_ms[name] += plan.for_ms
    return max(over_ms.values(), default=0)
