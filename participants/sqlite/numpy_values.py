"""Handles NumPy numbers in the parameters of a statement.

SQLite's drivers store a NumPy number as a BLOB, because it has a buffer. The value is then garbage to other programs,
and `WHERE id = ?` matches no integer. The usual remedy is `sqlite3.register_adapter`, so such an adapter is applied.
Without one, the value stays a BLOB, since the program's existing rows may hold the same bytes, and an alarm is raised.
"""

import sys
from collections.abc import Mapping, Sequence
from typing import Any

from ..calls.running import call_of


def adapt_numpy_values(branch: object, parameters: Any) -> Any:
    """Returns the parameters, with each NumPy number converted by its `sqlite3` adapter."""
    numpy = sys.modules.get("numpy")
    if numpy is None:
        return parameters
    try:
        kinds = (numpy.number, numpy.bool_, numpy.datetime64)
        rows = (Sequence, numpy.ndarray, numpy.void)
    except AttributeError:  # another thread is still importing it, so there are no such values yet
        return parameters

    def is_blob(value: object) -> bool:
        return isinstance(value, kinds) and not isinstance(value, float)  # float64 is a subclass of float

    is_named = isinstance(parameters, Mapping)
    if not (is_named or isinstance(parameters, rows)):
        return parameters  # left for the driver to reject
    values = parameters.values() if is_named else parameters
    if not any(map(is_blob, values)):
        return parameters
    if (sqlite3 := sys.modules.get("sqlite3")) is not None:  # otherwise no adapter is registered
        values = [sqlite3.adapt(value, sqlite3.PrepareProtocol, value) if is_blob(value) else value for value in values]
    blob = next(filter(is_blob, values), None)
    if blob is not None and (call := call_of(branch)) is not None:
        call.alarm(
            f"passed a numpy.{type(blob).__name__} as a parameter, which SQLite treats as a BLOB. Convert it to a "
            "Python value, for example with int() or str(), or register an adapter with sqlite3.register_adapter()",
            is_loss=True,
            with_stack=True,
        )
    return dict(zip(parameters, values, strict=True)) if is_named else values
