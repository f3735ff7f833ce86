"""The exceptions that the client raises. Each says whether the request may have taken effect, and why it failed."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .results import TransactionResult


class ClientError(Exception):
    """The base class of all exceptions that report a failed call to a cluster.

    status, code: the HTTP status and error code, or None if there was no response. See `docs/ERRORS.md`.
    detail: a human-readable message.
    """

    def __init__(self, detail: str, *, code: str | None = None, status: int | None = None) -> None:
        super().__init__(detail)
        self.detail = detail
        self.code = code
        self.status = status

    def __reduce__(self) -> tuple[Any, ...]:
        """Let process pools and task queues pickle the exception. The default calls `__init__` with only `args`."""
        return _restored, (type(self), self.args), self.__dict__


def _restored(kind: type[ClientError], args: tuple[Any, ...]) -> ClientError:
    return kind.__new__(kind, *args)


class Definite(ClientError):
    """The request did not take effect, and never will."""


class Indefinite(ClientError):
    """The request may have taken effect, or may still do so."""


class InvalidRequest(Definite):
    """The request is invalid, so retrying it will not help."""


class KeyReused(InvalidRequest):
    """The idempotency key was already used for a transaction with a different request body."""


class NotAllowed(Definite):
    """The token is missing or wrong."""


class NotFound(Definite):
    """There is no such transaction or participant."""


class Forgotten(Definite):
    """The transaction has expired, or a restore has lost its outcome. It may have committed or aborted."""


class Conflict(Definite):
    """The request conflicts with the current state, as when unregistering a participant that is still in use."""


class Overloaded(Definite):
    """The cluster has reached a limit. Retry after `retry_after_s` seconds."""

    def __init__(self, detail: str, *, code: str | None, status: int | None, retry_after_s: float) -> None:
        super().__init__(detail, code=code, status=status)
        self.retry_after_s = retry_after_s


class Unavailable(Definite):
    """No node could serve the request in time, and none has started on it."""


class NotKnownYet(Unavailable):
    """The outcome is not available yet, because the transaction is undecided."""


class OutcomeUnknown(Indefinite):
    """The request may have taken effect, but no node confirmed it in time.

    key: the idempotency key of a submission. Resubmit the same request with this key: the cluster returns the existing
        transaction, or starts it exactly once.
    gid: the transaction's id, if known.
    """

    def __init__(
        self,
        detail: str,
        *,
        code: str | None = None,
        status: int | None = None,
        key: str | None = None,
        gid: str | None = None,
    ) -> None:
        super().__init__(detail, code=code, status=status)
        self.key = key
        self.gid = gid


class TransactionAborted(Definite):
    """The transaction was aborted. If `retryable` is true, a new transaction may succeed.

    A saga's compensations and a TCC transaction's cancels may still be pending.

    While `tries_left` is above 0, retry with the same key. Use a new key only after that, or both could commit.
    """

    def __init__(self, result: "TransactionResult") -> None:
        super().__init__(f"{result.gid} aborted: {result.reason or 'no reason given'}", code="aborted")
        self.result = result
        self.reason = result.reason
        self.retryable = result.retryable
        self.tries_left = result.tries_left
        for branch in result.branches:
            if branch.exception is not None:
                self.add_note(
                    f"Branch {branch.name} raised {branch.exception}. "
                    f"The traceback is in the log of participant {branch.participant}."
                )
