"""Remembers the exceptions that participants report for their failed operations.

This is soft state. An exception's message may hold secrets, so it is never written to the log or to a backup.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from ...protocol.causes import is_unhandled_exception, may_have_exception, one_line
from ...protocol.messages import Answer, Pending, Refused, Request

TRANSACTIONS_LIMIT: Final = 10_000
"""The number of transactions whose exceptions are remembered. Beyond it, the one that failed longest ago is dropped."""

_NONE: Final[Mapping[str, str]] = MappingProxyType({})


class ReportedExceptions:
    """The latest exception of each branch, until the call that raised it has another result."""

    def __init__(self) -> None:
        self._by_gid: dict[str, dict[str, tuple[type[Request], str]]] = {}

    def of(self, gid: str) -> Mapping[str, str]:
        """The exceptions of a transaction, by branch."""
        found = self._by_gid.get(gid)
        return _NONE if found is None else {branch: text for branch, (_, text) in found.items()}

    def heard(self, message: Request, answer: Answer, body: object) -> None:
        """Note a participant's `answer` to `message`, which was decoded from `body`."""
        if type(answer) is Refused or type(answer) is Pending:
            if answer.reason is None:
                return  # the next attempt is still running
            if may_have_exception(answer.reason):
                text = body.get("exception") if isinstance(body, dict) else None
                if isinstance(text, str) and (text := one_line(text)):
                    self._remember(message, text)
                    return
            if is_unhandled_exception(answer.reason):
                return  # a restarted participant repeats the reason, but no longer knows the exception
        if message.gid in self._by_gid:
            self._forget(message)

    def _remember(self, message: Request, text: str) -> None:
        branches = self._by_gid[message.gid] = self._by_gid.pop(message.gid, {})
        branches[message.branch] = type(message), text
        if len(self._by_gid) > TRANSACTIONS_LIMIT:
            del self._by_gid[next(iter(self._by_gid))]

    def _forget(self, message: Request) -> None:
        """A successful abort or compensation keeps the exception of the work, which explains why it was needed."""
        branches = self._by_gid[message.gid]
        if message.branch in branches and branches[message.branch][0] is type(message):
            del branches[message.branch]
            if not branches:
                del self._by_gid[message.gid]
