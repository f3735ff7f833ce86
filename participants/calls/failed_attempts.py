"""Warns about a compensation or cancel function that cannot tell a failed operation from a successful one.

With `undo_refused=True`, such a function also runs after a failure, whose database changes are already rolled back.
Reversing them again would, for example, refund a payment that was never taken.
"""

import inspect
import logging
from collections.abc import Callable
from typing import Any

from .left_tasks import IDENTIFIERS
from .variable_loads import loads_in

_log = logging.getLogger(__name__)


def warn_if_failure_is_ignored(name: str, function: Callable[..., Any], *, has_result: bool) -> None:
    """Inspects the function called `name`. has_result: its operation may return something other than None."""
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
    if reads_done and not has_result:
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
