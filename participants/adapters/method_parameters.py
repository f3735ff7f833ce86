"""Works out which arguments the `commit`, `abort` and `undo` methods of a custom resource manager take."""

import inspect
import logging
from collections.abc import Callable
from typing import Any, Final

from ..calls.variable_loads import loads_in
from ..calls.wrappers import plain_signature

_log = logging.getLogger(__name__)

_BOTH: Final = ("payload", "done")


class MethodParameters:
    """The parameters of one method that follow `branch`.

    takes_both: the method receives `payload` and `done` by default, as `undo` does.
    """

    def __init__(self, method: Callable[..., Any], *, takes_both: bool = False) -> None:
        self._method = method
        # The outermost wrapper decides, because a decorator may add, drop or reorder arguments.
        self._signature = _signature_of(method, follow_wrapped=False)
        self.names = _named(self._signature) or (_BOTH if takes_both or _takes_both(method) else ())
        """Which of `payload` and `done` the method receives, in order."""
        self.reads_done = "done" in self.names and _reads(method, 1 + self.names.index("done"))

    def arguments(self, payload: Any, done: Any) -> list[Any]:
        """The arguments to pass after `branch`."""
        return [payload if name == "payload" else done for name in self.names]

    def report_mistakes(self, name: str) -> None:
        """Logs what is wrong with the parameters. That is not fatal, because the method may never be needed."""
        advice = "Give it the parameters (self, branch, payload, done)"
        try:
            self._signature.bind("branch", *self.names)
        except TypeError as error:
            _log.error("ALARM: every call of %s will fail (%s). %s", name, error, advice)
        declared = _signature_of(self._method, follow_wrapped=True)
        first = next(iter(declared.parameters.values()), None)
        if not self.names and first is not None and first.kind is first.VAR_POSITIONAL:
            _log.warning(
                "%s takes only *args, so it receives only the branch. If it needs `payload` and `done`, use "
                "functools.wraps in its decorator",
                name,
            )
        elif _named(declared) and any(each.kind is each.VAR_POSITIONAL for each in self._signature.parameters.values()):
            _log.error("ALARM: %s will receive the wrong arguments, unless its decorator adapts them. %s", name, advice)


def _signature_of(method: Callable[..., Any], *, follow_wrapped: bool) -> inspect.Signature:
    try:
        return plain_signature(method, follow_wrapped=follow_wrapped)
    except TypeError, ValueError:  # a mock, or a function that is written in C
        return inspect.Signature([inspect.Parameter("args", inspect.Parameter.VAR_POSITIONAL)])


def _named(signature: inspect.Signature) -> tuple[str, ...]:
    """The parameters, if their names leave no doubt. People expect `done` first, as in an operation's compensation."""
    given = list(signature.parameters.values())[1:]
    if any(each.kind is not each.POSITIONAL_OR_KEYWORD for each in given):
        return ()
    names = tuple("done" if each.name == "result" else each.name.lstrip("_") for each in given)
    if names == ("done", "payload") or (names in (("done",), ("payload",)) and given[0].default is given[0].empty):
        return names
    return ()


def _takes_both(method: Callable[..., Any]) -> bool:
    """Whether a `commit` or `abort` method takes `branch, payload, done` rather than only `branch`."""
    given = plain_signature(method).parameters.values()
    positional = [each for each in given if each.kind is each.POSITIONAL_OR_KEYWORD]
    # Parameters with defaults may have another purpose, so their names and defaults decide.
    more = [
        each.name
        for each in positional[1:3]
        if each.name in _BOTH or each.default is None or each.default is each.empty
    ]
    named = len(more) == 2 and (more[0] == "payload" or more[1] == "done")
    return named or sum(each.default is each.empty for each in positional) == 3


def _reads(method: Callable[..., Any], position: int) -> bool:
    """Whether the method's code may use the argument at this position."""
    function = inspect.unwrap(method.__func__) if inspect.ismethod(method) else None
    if not inspect.isfunction(function) or function.__code__.co_argcount <= position + 1:
        return True
    name = function.__code__.co_varnames[position + 1]  # after `self`
    return any(load.variable == name for load in loads_in(function.__code__))
