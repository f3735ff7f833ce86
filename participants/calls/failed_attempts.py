"""Warns about a compensation or cancel function that cannot tell a failed operation from a successful one.

With `undo_refused=True`, such a function also runs after a failure, whose database changes are already rolled back.
Reversing them again would, for example, refund a payment that was never taken.
"""

import inspect
import logging
from collections.abc import Callable
from types import NoneType
from typing import Any

from outlast.coordinator.reading.annotations import bare_types

from .left_tasks import IDENTIFIERS
from .started import Started
from .variable_loads import loads_in

_log = logging.getLogger(__name__)


def warn_if_failure_is_ignored(name: str, function: Callable[..., Any], returns: Any) -> None:
    """Inspects the function called `name`. returns: the return annotation of its operation."""
    body = inspect.unwrap(function)
    if not inspect.isfunction(body):
        return
    code = body.__code__
    parameters = code.co_varnames[: code.co_argcount]
    if "done" not in parameters[1:]:
        return
    loads, branch = list(loads_in(code)), parameters[parameters.index("done") - 1]
    reads_done = any(each.variable == "done" for each in loads)
    uses_branch = any(each.variable == branch and IDENTIFIERS.isdisjoint(each.attributes[:1]) for each in loads)
    uses_django = "objects" in code.co_names
    if Started in bare_types(returns):
        # An approval step can succeed without a result, so its compensation cannot rely on `done`.
        if (uses_branch or uses_django) and not any(each.attributes[:1] == ("idempotency_key",) for each in loads):
            _log.warning(
                "%s also runs after a failure, whose database changes are already rolled back, and `done` can be None "
                "after a success too. To tell the two apart, have the operation store a row under "
                "branch.idempotency_key, and check for that row",
                name,
            )
    elif reads_done and returns in (None, NoneType):
        _log.warning(
            "%s cannot tell success from failure: `done` is None after a failure, but its operation also returns None. "
            "Make the operation return a value",
            name,
        )
    elif not reads_done and (uses_branch or uses_django):
        _log.warning(
            "%s never checks `done`. Because of undo_refused=True, it also runs after a failure, whose database "
            "changes are already rolled back. Make the operation return a value, and do not reverse its database "
            "changes if `done` is None",
            name,
        )
