"""Writes a statement's parameters as SQL literals, where the driver would get them wrong.

asyncmy honors the SQL mode NO_BACKSLASH_ESCAPES only for a parameter that is itself a string. It escapes binary values
and the items of a tuple with backslashes, which corrupts them in that mode, and lets a quote end the literal. It also
fails on lists and sets, which other drivers accept for `IN %s`.
"""

from collections.abc import Mapping, Sequence
from datetime import date, time, timedelta
from decimal import Decimal
from time import struct_time
from typing import Any, Final

from asyncmy.constants.SERVER_STATUS import SERVER_STATUS_NO_BACKSLASH_ESCAPES

_WITHOUT_QUOTES: Final = frozenset({type(None), bool, int, float, Decimal, struct_time})
"""Types whose text cannot contain a quote or a backslash. The same holds for dates, times and durations."""


def with_parameters(connection: Any, sql: str, parameters: Sequence[Any] | Mapping[str, Any]) -> str:
    """Returns the statement with literals in place of its placeholders, for the connection's current SQL mode."""
    if isinstance(parameters, Mapping):
        return sql % {name: _literal(connection, value) for name, value in parameters.items()}
    values = parameters if isinstance(parameters, list | tuple) else (parameters,)  # as the driver does
    return sql % tuple([_literal(connection, value) for value in values])


def _literal(connection: Any, value: Any) -> str:
    if type(value) in _WITHOUT_QUOTES or isinstance(value, str | date | time | timedelta):
        return str(connection.escape(value))
    if isinstance(value, bytes | bytearray | memoryview):
        if connection.server_status & SERVER_STATUS_NO_BACKSLASH_ESCAPES:
            return f"_binary X'{value.hex()}'"
        return str(connection.escape(bytes(value)))  # about half as long
    if isinstance(value, tuple | list | set | frozenset):
        return f"({','.join([_literal(connection, each) for each in value])})"
    # The driver also uses the text of every other object.
    return str(connection.escape(str(value)))
