"""Named operations: the functions that a payload may invoke.

A participant never runs code or SQL received from the network. You register functions under names, and a payload names
one of them and gives its arguments: `{"op": "reserve", "sku": "tea", "quantity": 2}`.

    operations = Operations("stock")

    @operations.operation
    def reserve(branch: SqliteBranch, sku: str, quantity: int) -> dict[str, int]:
        ...
        raise Refuse("out_of_stock")

A Python caller builds that payload with `reserve.call(sku="tea", quantity=2)`, which type checkers verify.

The first parameter is the branch, which the resource manager provides. The others are the payload's keys, which are
converted to their annotated types before the operation runs (see `coordinator.reading.conversion`). The return value is
the result that is sent with the vote. It may be any value that `coordinator.reading.json_text.json_of` can write.

On PostgreSQL and MariaDB, a coroutine function runs on the event loop, and a plain function runs in a thread with a
synchronous branch (see `participants.calls.placement`). On SQLite, all functions are plain.

A number in a payload arrives as an int or a float. For amounts with more digits than a float holds, annotate the
parameter as `Decimal`: it receives every digit that was sent, from a number or from a string such as "19.90". In other
places such a number is a float whose `str()` has all the digits.

Every failure of an operation is a refusal, never a server error: nothing has been prepared yet, so voting no is safe.
This includes a statement that was never awaited, and a write that bypasses the branch (see `participants.calls`).

An operation can also be a saga step, if you register its compensation:

    @reserve.undo
    def release(branch: SqliteBranch, done: dict[str, int], sku: str, quantity: int) -> None:
        ...

A compensation receives the operation's result as `done`, and those of the operation's arguments that it declares. It
cannot refuse: if it raises any exception, it is retried later.

An operation with a confirm and a cancel function makes a reservation (TCC: try, confirm, cancel). In a two-phase
commit, the operation takes effect immediately and holds no locks while it waits for the decision, which then calls one
of the two functions. They take the same parameters as a compensation:

    @operations.operation
    def hold(branch: SqliteBranch, sku: str, quantity: int) -> None: ...

    @hold.confirm
    def take(branch: SqliteBranch, done: None, sku: str, quantity: int) -> None: ...

    @hold.cancel
    def give_back(branch: SqliteBranch, done: None, sku: str, quantity: int) -> None: ...

Functions registered with `on` handle the events that other services publish (see `participants.events`).
"""

import logging
from collections.abc import Callable, Coroutine
from itertools import islice
from types import NoneType
from typing import Any, Concatenate, Final, overload

from outlast.coordinator.client.interface import Declaration
from outlast.coordinator.protocol.causes import OPERATION_FAILED
from outlast.coordinator.protocol.messages import ENLISTED_OP, Done, Refused
from outlast.coordinator.protocol.messages import Started as HasStarted
from outlast.coordinator.reading.annotations import bare_types
from outlast.coordinator.reading.json_text import (
    MAX_NESTING,
    Malformed,
    in_ascii,
    json_of,
    json_value,
    nested_too_deeply,
)
from outlast.coordinator.reading.names import batch_operation, fault_of
from outlast.coordinator.reading.renamed_fields import renamed_fields

from .calls.batch_call import BatchCall
from .calls.call import Call
from .calls.missing_branch import FirstParameter
from .calls.outcomes import Refuse as Refuse  # noqa: PLC0414  # applications import it from here
from .calls.returned_futures import is_unconfirmed_future
from .calls.returned_values import exception_in, unstarted_coroutines_in
from .calls.running import OutsideWrites, RunningCall
from .calls.started import Started as Started  # noqa: PLC0414  # likewise
from .calls.thread_pool import ThreadPool
from .calls.wrappers import is_async_object, name_of, warn_if_decorated_later
from .events.event import EventKey as EventKey  # noqa: PLC0414  # likewise
from .failed_operations import remember
from .manager import BranchId
from .new_conversions import warn_of_new_conversions
from .registered import After as After  # noqa: PLC0414  # likewise
from .registered import RegisteredFunction
from .tracebacks import log_exception
from .typed import (
    ImplementationDecorator,
    Operation,
    OperationDecorator,
    declaration_of,
    require_match,
    with_attributes,
)

_log = logging.getLogger(__name__)

THREAD_LIMIT: Final = 64
"""Twice the default number of work connections, so that a few stuck functions delay nobody else."""

_WRAPPED_REFUSAL: Final = (
    "This exception wraps a Refuse, so callers see operation_failed. To report the refusal's reason, let the Refuse "
    "itself propagate."
)


class Operations:
    """A registry of named operations; fill it at import time, then give it to a resource manager.

    participant: the name under which the participant is registered. Typed calls of the operations are sent to it.
    thread_limit: how many plain functions may run at once, including those that have exceeded their time limit and have
        not returned yet. Further ones wait for a thread, and are refused as `busy` (retryable) if none becomes free.
    """

    def __init__(self, participant: str = "", *, thread_limit: int = THREAD_LIMIT) -> None:
        self._threads = ThreadPool(f"outlast-{participant or 'operations'}", thread_limit)
        self._participant = participant
        self._operations: dict[str, RegisteredFunction] = {}
        self._batched: dict[str, RegisteredFunction] = {}
        """The handlers that accept batches, by the name of the operation that carries a batch."""
        self._used_in_2pc: set[str] = set()
        """The operations with outside effects whose use in a two-phase commit has been logged."""
        self._registered_as_in_0_2: set[str] = set()
        """The operations whose code may have been written for version 0.2.0 (see `new_conversions`)."""
        self._unchecked: list[Callable[..., Any]] = []
        """The functions whose outer decorators are checked when the next payload arrives."""
        self.may_reserve = False
        """Whether any operation makes a reservation."""
        self.may_leave_traces = False
        """Whether any operation is registered with `undo_refused`."""

    @overload
    def operation(self, name: str | None = None, *, undo_refused: bool = False) -> OperationDecorator: ...
    @overload
    def operation[B, **P, R](
        self, function: Callable[Concatenate[B, P], Coroutine[Any, Any, R]], /
    ) -> Operation[B, P, Coroutine[Any, Any, R], R]: ...
    @overload
    def operation[B, **P, R](self, function: Callable[Concatenate[B, P], R], /) -> Operation[B, P, R, R]: ...
    def operation(self, name: str | Callable[..., Any] | None = None, *, undo_refused: bool = False) -> Any:
        """Registers the decorated function as the operation `name`, which defaults to the function's name.

        Returns the function, with the additional attributes of an `Operation`: `call`, `undo`, `confirm` and `cancel`.

        undo_refused: the operation may leave effects outside the database, even if it refuses or is interrupted. Its
            compensation or cancel function is then called too, with None as `done`, after its changes to the database
            have been rolled back. Make the operation return a value, so that the compensation can tell the two cases
            apart. Only such an operation and the functions that follow it may write through a connection of their own,
            such as Django's for another database.

        Raises `TypeError` immediately if a parameter has no annotation, or one that cannot be built from JSON.
        """
        if isinstance(name, Declaration):
            raise TypeError(f"{name.name!r} is a declaration: register its function with `implement`")

        def register(function: Callable[..., Any]) -> Any:
            chosen = name if isinstance(name, str) else name_of(function)
            registered = self._register(declaration_of(self._participant, chosen, function), function, undo_refused)
            if isinstance(name, str) and not self._participant:
                self._registered_as_in_0_2.add(name)
                warn_of_new_conversions(self._operations[name])
            return registered

        return register(name) if callable(name) else register

    def implement[**P, R](
        self, declared: Declaration[P, R], *, undo_refused: bool = False
    ) -> ImplementationDecorator[P, R]:
        """Like `operation`, for an operation that an `Interface` declares.

        Raises `TypeError` immediately if the function, apart from its branch, does not match the declaration.
        """

        def register(function: Callable[..., Any], /) -> Any:
            require_match(declared, function)
            return self._register(declared, function, undo_refused)

        return register

    def _register(self, declared: Declaration[..., Any], function: Callable[..., Any], undo_refused: bool) -> Any:
        name = declared.name
        self._require_unused(name, as_topic=False)
        self._operations[name] = RegisteredFunction(f"operation {name!r}", name, self._adapted(function), self._threads)
        self._operations[name].undo_refused = undo_refused
        self._unchecked.append(function)
        if declared.participant:  # otherwise, callers use payloads and read the result as plain JSON
            self._operations[name].declare(declared)
        self.may_leave_traces = self.may_leave_traces or undo_refused
        return with_attributes(function, call=declared, **{what.value: self._after(what, name) for what in After})

    def on[F: Callable[..., Any]](self, topic: str, *, batch: bool = False) -> Callable[[F], F]:
        """Registers the decorated function as the handler of events on `topic`. One function may handle several topics.

        Its parameters are the branch and any fields of the event's data. Other fields are ignored, so that the
        publisher can add new ones. A parameter that is annotated as `EventKey` receives the event's key. If the handler
        refuses or fails, the event is redelivered until it is handled. A service has one handler for each topic.

        batch: waiting events with different keys may share one transaction, which is several times as fast. The handler
            is still called once for each event. If one call fails, the events are delivered again one by one.
        """
        if callable(topic):
            raise TypeError('a handler needs its topic, as in @operations.on("order.placed")')
        given: object = topic
        if isinstance(given, list | tuple | set | frozenset):
            raise TypeError("@operations.on takes one topic: to handle several, repeat the decorator for each of them")
        if (fault := fault_of(topic)) is not None:
            raise ValueError(f"a topic cannot be {fault}")

        def register(function: F) -> F:
            self._require_unused(topic, as_topic=True)
            self._operations[topic] = RegisteredFunction(
                f"the handler of {topic!r}", topic, self._adapted(function), self._threads, hears=True
            )
            self._operations[topic].first_parameter = FirstParameter(topic, function)
            if not self._participant:
                warn_of_new_conversions(self._operations[topic])
            self._unchecked.append(function)
            if batch:
                self._batched[batch_operation(topic)] = self._operations[topic]
            return function

        return register

    def recovery_hooks(self) -> list[Callable[[], None]]:
        """Returns what to run after the commit of a branch that was prepared before this process started."""
        return []

    def _adapted(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Returns what is called in place of a registered function. A subclass may wrap it."""
        return function

    def _require_unused(self, name: str, *, as_topic: bool) -> None:
        """Raises `ValueError` if `name` already has an operation or a handler."""
        existing = self._operations.get(name)
        if existing is None:
            return
        if existing.hears != as_topic:
            raise ValueError(f"{name!r} cannot name both an operation and a topic in one service: rename one of them")
        if not as_topic:
            raise ValueError(f"operation {name!r} is registered twice")
        first = getattr(existing.function, "__qualname__", existing.function)
        raise ValueError(
            f"the topic {name!r} already has a handler in this service, {first}. Register one handler that calls both "
            "functions, so that they run in one transaction, or subscribe with a second service"
        )

    def undo[F: Callable[..., Any]](self, name: str) -> Callable[[F], F]:
        """Registers the decorated function as the compensation of operation `name`, which must already be registered.

        Its parameters are the branch, `done` (the operation's result), and any of the operation's own parameters.
        Raises `TypeError` immediately if they do not match the operation.
        """
        return self._after(After.UNDO, name)

    def confirm[F: Callable[..., Any]](self, name: str) -> Callable[[F], F]:
        """Registers the decorated function to confirm the reservation of operation `name`. Parameters as for `undo`."""
        return self._after(After.CONFIRM, name)

    def cancel[F: Callable[..., Any]](self, name: str) -> Callable[[F], F]:
        """Registers the decorated function to cancel the reservation of operation `name`. Parameters as for `undo`."""
        return self._after(After.CANCEL, name)

    def _after[F: Callable[..., Any]](self, what: After, name: str) -> Callable[[F], F]:
        if callable(name):
            return _without_name(what, name)

        def register(function: Any = None) -> Any:
            if function is None:  # `@reserve.undo()`, by analogy with `@operations.operation()`
                return register
            operation = self._operations.get(name)
            if operation is None:
                raise ValueError(
                    f"{what.noun} of {name!r}: there is no such operation yet; register the operation first"
                )
            if what in operation.after:
                raise ValueError(f"the {what.noun} of {name!r} is registered twice")
            if After.UNDO in operation.after or (what is After.UNDO and operation.after):
                raise ValueError(
                    f"{name!r} cannot have both a compensation and a confirm or cancel: register the saga step and "
                    "the reservation as two operations"
                )
            operation.after[what] = operation.followed_by(what, self._adapted(function), self._threads)
            operation.add_result_type(operation.after[what].done.hint)
            if name in self._registered_as_in_0_2:
                warn_of_new_conversions(operation.after[what])
            self._unchecked.append(function)
            self.may_reserve = self.may_reserve or operation.reserves
            return function

        return register

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the registered operations, sorted."""
        return tuple(sorted([*self._operations, *self._batched]))

    @property
    def complete_names(self) -> tuple[str, ...]:
        """`names`, or nothing for a subclass, whose methods may accept payloads with other names too."""
        return self.names if type(self) is Operations else ()

    @property
    def reserving_names(self) -> tuple[str, ...]:
        """The names of the operations that make reservations, sorted."""
        return tuple(name for name in sorted(self._operations) if self._operations[name].reserves)

    @property
    def async_functions(self) -> tuple[str, ...]:
        """Names each function that is an `async def`. Empty for a subclass, which may run such functions itself."""
        if type(self) is not Operations:
            return ()
        functions = (each for first in self._operations.values() for each in (first, *first.after.values()))
        return tuple(each.name for each in functions if each.placement is None or is_async_object(each.function))

    @property
    def thread_limit(self) -> int:
        """How many plain functions may run at once."""
        return self._threads.limit

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics that have a handler, sorted."""
        return tuple(name for name in sorted(self._operations) if self._operations[name].hears)

    def run(self, target: object, payload: bytes) -> Any:
        """Runs the operation that `payload` names on the branch `target`, and returns its result, or its coroutine.

        Raises a non-retryable `Refuse` if no operation accepts the payload, and any exception of the operation.
        """
        return self._call(payload).function(target)

    def run_step(self, target: object, payload: bytes, *, undoable: bool | None) -> Any:
        """Like `run`, for a saga step. See `call_step`."""
        return self._call_step(payload, undoable=undoable, refusable=True).function(target)

    def run_after(self, what: After, target: object, payload: bytes, result: bytes | None) -> Any:
        """Like `run`, for a compensation, confirm or cancel. See `call_after`."""
        return self._call_after(what, payload, result).function(target)

    def call(self, payload: bytes) -> Call:
        """Returns the call that `payload` asks for. Raises a non-retryable `Refuse` if no operation accepts it."""
        if type(self).run is not Operations.run:
            return _overridden(lambda target: self.run(target, payload))
        return self._call(payload)

    def _call(self, payload: bytes) -> Call:
        operation, arguments = self._asked_for(payload)
        if operation.reserves:
            operation.require(After.CONFIRM)
            operation.require(After.CANCEL)
            operation.require_shared_defaults(arguments)
        elif operation.undo_refused and After.UNDO in operation.after and operation.name not in self._used_in_2pc:
            self._used_in_2pc.add(operation.name)
            _log.warning(
                "%s has effects outside its database (undo_refused=True), but is running in a two-phase commit, which "
                "never runs compensations. If the transaction aborts, those effects remain. Run it as a saga step",
                operation.name,
            )
        return operation.call(arguments, refusable=True)

    def call_step(self, payload: bytes, *, undoable: bool | None, refusable: bool = True) -> Call | BatchCall:
        """Like `call`, for a saga step.

        undoable: if true, an operation without a compensation is refused. None means a trial run, as in a sandbox.
        refusable: false for a retry step, which the coordinator retries until it succeeds.
        """
        if type(self).run_step is not Operations.run_step:
            return _overridden(lambda target: self.run_step(target, payload, undoable=undoable))
        if self._batched and not undoable and (batch := self._call_batch(payload)) is not None:
            return batch
        return self._call_step(payload, undoable=undoable, refusable=refusable)

    def _call_batch(self, payload: bytes) -> BatchCall | None:
        """Returns the calls for a batch of events, or None for any other payload. Raises `Refuse`."""
        name, arguments = _parsed(payload)
        handler, events = self._batched.get(name), arguments.get("events")
        if handler is None:
            return None
        if not isinstance(events, list) or not all(isinstance(event, dict) for event in events):
            raise Refuse('bad_payload: a batch needs a list of objects in "events"')
        calls = [handler.call(handler.arguments_from(event), refusable=False) for event in events]
        return BatchCall([call._replace(in_batch=True) for call in calls])

    def _call_step(self, payload: bytes, *, undoable: bool | None, refusable: bool) -> Call:
        operation, arguments = self._asked_for(payload)
        if operation.reserves and undoable is not None:
            raise Refuse(
                f"only_reserves: {operation.name} makes a reservation, which a saga never confirms; use the 2pc "
                "protocol (in Python, submit a list instead of a Saga)"
            )
        if undoable:
            operation.require(After.UNDO)
        if undoable is not False:
            operation.require_shared_defaults(arguments)
        call = operation.call(arguments, refusable=refusable and not operation.hears)
        return call._replace(is_step=True, declares_started=operation.returns is Started)

    def call_after(self, what: After, payload: bytes, result: bytes | None) -> Call:
        """Returns the call of the compensation, confirm or cancel of the operation that `payload` names.

        `result` is the operation's result as JSON text. Raises `Refuse` if no such function is registered, or if it
        does not accept the arguments.
        """
        if type(self).run_after is not Operations.run_after:
            call = _overridden(lambda target: self.run_after(what, target, payload, result))
            return call._replace(ignores_result=True)
        return self._call_after(what, payload, result)

    def _call_after(self, what: After, payload: bytes, result: bytes | None) -> Call:
        operation, arguments = self._asked_for(payload)
        after = operation.require(what)
        given = {key: value for key, value in arguments.items() if key in after.kinds}
        after.check(given, accepted=True)
        omitted = [key for key in after.kinds if key in operation.defaults and key not in given]
        left_out = {key: operation.default(key) for key in omitted if key not in after.own_defaults}
        unknown = sorted(arguments.keys() - operation.kinds.keys())
        renamed = [(unknown, omitted)] if unknown and omitted else []
        stored = None if result is None else json_value(result)
        if any(each in bare_types(operation.returns) for each in bare_types(after.done.hint) if each is not NoneType):
            renamed += islice(renamed_fields(after.done.hint, stored), 1)
        done = None if result is None else after.done.restore(stored, f"{after.name}: done")
        writes = operation.outside_writes(refusable=False)

        def run(target: object) -> Any:
            for ignored, defaulted in renamed:
                RunningCall(after.name, target, writes).log_alarm(
                    f"ignores the stored value of {', '.join(ignored):.200}, and uses the default of "
                    f"{', '.join(defaulted)}. If the name was changed after the operation ran, check the data",
                    is_loss=True,
                )
            return after.function(target, done, **given, **left_out)

        return Call(after.name, run, writes, None, after.placement, ignores_result=True)

    def taken_back_by(self, payload: bytes) -> tuple[After, str]:
        """Returns `UNDO` or `CANCEL`, and the name of the payload's operation. Raises `Refuse` if it has neither."""
        operation, _ = self._asked_for(payload)
        what = After.CANCEL if operation.reserves else After.UNDO
        operation.require(what)
        return what, operation.name

    def reserves(self, payload: bytes) -> bool:
        """Whether the operation that `payload` names makes a reservation."""
        if not self.may_reserve:
            return False
        try:
            return self._asked_for(payload)[0].reserves
        except Refuse:
            return False  # it will not run

    def undoes_refused(self, payload: bytes, what: After = After.UNDO) -> bool:
        """Whether the payload's operation needs its compensation, or its cancel, even after it has refused."""
        operation = self._with_outside_effects(payload)
        return operation is not None and what in operation.after

    def is_irreversible(self, payload: bytes) -> bool:
        """Whether the payload's operation may leave effects outside the database, but has no compensation."""
        operation = self._with_outside_effects(payload)
        return operation is not None and After.UNDO not in operation.after

    def _with_outside_effects(self, payload: bytes) -> RegisteredFunction | None:
        """Returns the payload's operation if it is registered with `undo_refused`, and the payload is valid."""
        if not self.may_leave_traces:
            return None
        try:
            operation, arguments = self._asked_for(payload)
            operation.check(arguments)
        except Refuse:
            return None  # it will not run
        return operation if operation.undo_refused else None

    def _asked_for(self, payload: bytes) -> tuple[RegisteredFunction, dict[str, Any]]:
        """Returns the payload's operation and its unchecked arguments. Raises `Refuse`."""
        if self._unchecked:
            unchecked, self._unchecked = self._unchecked, []
            for function in unchecked:
                warn_if_decorated_later(function)
        name, arguments = _parsed(payload)
        operation = self._operations.get(name)
        if operation is None:
            may_be_event = arguments.keys() == {"key", "data"}
            hint = "; if this is an event, the service at this URL has no handler for its topic" if may_be_event else ""
            if name == ENLISTED_OP:
                hint = "; this participant does not support `enlist`. Did the application name the wrong participant?"
            raise Refuse(f"unknown_operation: {name:.60}{hint}")
        return operation, operation.arguments_from(arguments) if operation.hears else arguments

    async def result(self, target: object, payload: bytes, *, within_s: float, most: int) -> bytes | None:
        """Runs a synchronous or async operation to completion, and returns its result as encoded by `result_of`.

        Raises `TimeoutError` after `within_s`, and the exceptions of `run` and `result_of`.
        """
        return result_of(await self.call(payload).run_async(target, within_s), most)

    async def step(
        self,
        target: object,
        payload: bytes,
        key: BranchId,
        *,
        undoable: bool | None,
        within_s: float,
        most: int,
        refusable: bool = True,
    ) -> Done | HasStarted:
        """Like `result`, for a saga step. See `call_step` and `outcome_of`."""
        call = self.call_step(payload, undoable=undoable, refusable=refusable)
        return outcome_of(key, await call.run_async(target, within_s), most)

    async def followed(
        self, what: After, target: object, payload: bytes, result: bytes | None, *, within_s: float
    ) -> None:
        """Runs a compensation, confirm or cancel to completion. See `call_after`."""
        await self.call_after(what, payload, result).run_async(target, within_s)


def _parsed(payload: bytes) -> tuple[str, dict[str, Any]]:
    """Returns the name of the payload's operation, and its other fields. Raises `Refuse`."""
    try:
        arguments = json_value(payload)
    except Malformed as error:
        raise Refuse(f"bad_payload: {error}") from error
    if not isinstance(arguments, dict) or not isinstance(arguments.get("op"), str):
        raise Refuse('bad_payload: a payload must be an object whose "op" is the name of an operation')
    return arguments.pop("op"), arguments


def _overridden(function: Callable[[object], Any]) -> Call:
    """A call through a subclass's `run` method. Which operation it runs is unknown, so no write is refused."""
    return Call("an operation", function, OutsideWrites.ALARMED)


def outcome_of(key: BranchId, value: object, most: int | None = None) -> Done | HasStarted:
    """Converts the return value of a step's operation to the step's answer. Raises the same as `result_of`."""
    if isinstance(value, Started):
        return HasStarted(gid=key.gid, branch=key.branch)
    return Done(gid=key.gid, branch=key.branch, result=result_of(value, most))


def result_of(value: object, most: int | None = None) -> bytes | None:
    """Encodes an operation's return value for the vote, as JSON text in ASCII, which every database can store.

    `most` is the size limit in bytes of UTF-8. Raises `Refuse` if the value is too large or is not JSON.
    """
    if value is None:
        return None
    if isinstance(value, Started):
        raise Refuse(
            "only_started: only a saga step may return Started(); a two-phase branch must finish its work before it "
            "votes"
        )
    if isinstance(value, Refuse):
        raise Refuse(f"result_not_json: the function returned Refuse({value.reason!r}) instead of raising it")
    if value is Started:
        raise Refuse("result_not_json: the function returned the class Started; write Started(), with parentheses")
    try:
        text = json_of(value)
    except (TypeError, ValueError) as error:
        advice = "; return plain data, such as a dict of the fields you need" if isinstance(error, TypeError) else ""
        if is_unconfirmed_future(value):
            advice = "; await the future, or wait for its result, because its work can still fail"
        elif coroutines := unstarted_coroutines_in(value):
            advice = "; an async function was called without await"
            for coroutine in coroutines:
                coroutine.close()
        elif (name := exception_in(value)) is not None:
            advice = f"; to report a failure, raise {name} instead of returning it"
        raise Refuse(f"result_not_json: {error}{advice}") from error
    if most is not None and len(text) > most:
        raise Refuse(f"result_too_large: {len(text)} bytes, but the limit is {most}")
    if nested_too_deeply(text):
        raise Refuse(f"result_not_json: nested more than {MAX_NESTING} levels deep")
    return in_ascii(text)


def refused(key: BranchId, refusal: Refuse) -> Refused:
    """Converts a `Refuse` exception to the answer for the coordinator."""
    return Refused(gid=key.gid, branch=key.branch, reason=refusal.reason, retryable=refusal.retryable)


def _without_name[F: Callable[..., Any]](what: After, given: object) -> Callable[[F], F]:
    """Reports `@operations.undo` without a name, and `@operations.undo(function)`.

    The first form only logs an error, because a service that contains it can still run everything else.
    """
    problem = (
        f"@operations.{what.value} needs the name of an operation, but was given the function "
        f"{getattr(given, '__name__', given)}, so no {what.noun} was registered. For an operation named book, write "
        f'@operations.{what.value}("book") or @book.{what.value}'
    )
    _log.error("%s", problem)

    def reject(_function: F) -> F:
        raise ValueError(problem)

    return reject


def refusal_of(error: BaseException, about: BranchId | str) -> Refuse:
    """Converts an exception raised by a branch's work to a refusal.

    Only `Refuse` carries its own reason. Any other exception is a bug in the operation: it is logged with its
    traceback, and callers see `operation_failed` and its class. Tests find the original exception in `__cause__`.

    about: the branch, or a description for the log, in which case the class is not reported.
    """
    if isinstance(error, Refuse):
        return error
    # Unlike `add_note` alone, this also works for an exception that is a frozen dataclass.
    if isinstance(error.__cause__, Refuse) and _WRAPPED_REFUSAL not in vars(error).setdefault("__notes__", []):
        error.add_note(_WRAPPED_REFUSAL)
    if isinstance(about, BranchId):
        remember(about, error)
        log_exception(_log, "unhandled exception in %s", about, error)
    else:
        _log.error("unhandled exception in %s", about, exc_info=error)
    refusal = Refuse(OPERATION_FAILED)
    refusal.__cause__ = error
    return refusal
