"""`Refuse`, which an operation raises instead of returning a result. Import it from `outlast`."""

from typing import Final

from .unraised_refusals import watch_new_refusal

_REASON_LIMIT: Final = 500
"""The maximum number of characters in a refusal's reason."""


class Refuse(Exception):
    """Raised by an operation to vote no.

    reason: a short word that callers can act on, such as `out_of_stock`.
    retryable: the same request, in a new transaction, might succeed without anything else being changed first.
    """

    def __init__(self, reason: str, *, retryable: bool = False) -> None:
        super().__init__(reason)
        text = reason if isinstance(reason, str) else str(reason)  # such as an exception, or a form's errors
        # The reason may quote a lone surrogate from a payload, which no database can store.
        self.reason = text[:_REASON_LIMIT].encode(errors="replace").decode()
        self.retryable = bool(retryable)  # the coordinator rejects a vote with None or 1
        watch_new_refusal(self)


def ungrouped(error: BaseException) -> BaseException:
    """The exception that a task group has wrapped, if it is the only one, or the first of several refusals."""
    if not isinstance(error, ExceptionGroup):
        return error
    errors = [ungrouped(each) for each in error.exceptions]
    return errors[0] if len(errors) == 1 or all(isinstance(each, Refuse) for each in errors) else error
