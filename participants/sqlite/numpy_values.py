"""Handles NumPy numbers in the parameters of a statement.

SQLite's drivers store a NumPy number as a BLOB, because it has a buffer. The value is then garbage to other programs,
and `WHERE id = ?` matches no integer. The usual remedy is `sqlite3.register_adapter`, so such an adapter is applied.
Without one, the value stays a BLOB, since the program's existing rows may hold the same bytes, and an alarm is raised.
"""

import sqlite3
import sys
from collections.abc import Mapping
from typing import Any

from ..calls.running import call_of


def adapt_numpy_values(branch: object, parameters: Any) -> Any:
    """Returns the parameters, with each NumPy number converted by its `sqlite3` adapter."""
    numpy = sys.modules.get("numpy")
    if numpy is None:
        return parameters
    try:
        kinds = (numpy.number, numpy.bool_, numpy.datetime64)
        rows = (list, tuple, numpy.ndarray, numpy.void)
    except AttributeError:  # another thread is still importing it, so there are no such values yet
        return parameters

    def is_blob(value: object) -> bool:
        return isinstance(value, kinds) and not isinstance(value, float)  # float64 is a subclass of float

    def adapted(value: object) -> object:
        if not is_blob(value):
            return value
        converted = sqlite3.adapt(value, sqlite3.PrepareProtocol, value)
        if is_blob(converted) and (call := call_of(branch)) is not None:
            call.alarm(
                f"passed a numpy.{type(value).__name__} as a parameter, which SQLite treats as a BLOB. "
                "Convert it with .item(), or register an adapter with sqlite3.register_adapter()",
                is_loss=True,
                with_stack=True,
            )
        return converted

    if isinstance(parameters, Mapping):
        if any(map(is_blob, parameters.values())):
            return {name: adapted(value) for name, value in parameters.items()}
    elif isinstance(parameters, rows) and any(map(is_blob, parameters)):
        return [adapted(value) for value in parameters]
    return parameters
