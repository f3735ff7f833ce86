"""Keeps an operation from inheriting user variables, such as `@tenant`, from an earlier one on the same connection.

The server does not report a variable that a stored function or trigger assigns with `SELECT ... INTO` or `:=`. A reset
after every branch would cost two round trips, so the round trip that begins a branch looks for such variables instead.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import asyncmy.errors

from .errors import is_loss, said
from .flavor import Flavor
from .names import quoted

_log = logging.getLogger(__name__)

_PROBE: Final = "outlast_probe"


class UserVariables:
    """The variables of one connection. Methods raise the driver's errors.

    last_rows: runs statements on that connection, and returns the rows of the last query among them.
    """

    def __init__(self, last_rows: Callable[..., Awaitable[Sequence[tuple[Any, ...]]]], flavor: Flavor) -> None:
        self._last_rows, self._query = last_rows, flavor.user_variables
        self._has_probed = False
        self.are_hidden = False
        """Whether the server does not list the variables, so that only a reset can clear them."""
        self._initial: set[str] = set()
        """The variables that the server's `init_connect` has set. They are not cleared."""

    async def any_set(self) -> str:
        """Returns a SQL expression that is true if `clear` may have work to do."""
        if not self._has_probed:
            await self._probe()
        return "0" if self.are_hidden else f"EXISTS ({self._query})"

    async def clear(self) -> None:
        """Sets the variables to NULL. Unlike a reset, this works inside a transaction."""
        if self.are_hidden:
            return
        rows = await self._last_rows(self._query, "DO 0")  # the driver would log a warning for each truncated value
        if names := [name for (name,) in rows if name not in self._initial]:
            await self._last_rows("SET " + ", ".join(f"@{quoted(name)} = NULL" for name in names))

    async def _probe(self) -> None:
        """Uses a variable of its own, because MySQL returns an empty list if it does not monitor the connection."""
        try:
            rows = await self._last_rows(f"SET @{_PROBE} = 1", self._query, f"SET @{_PROBE} = NULL")
        except asyncmy.errors.MySQLError as error:
            if is_loss(error):
                raise
            _log.debug("cannot list user variables, so this connection is reset after every branch: %s", said(error))
            rows = ()
        self._initial = {name for (name,) in rows}
        self.are_hidden, self._has_probed = _PROBE not in self._initial, True
