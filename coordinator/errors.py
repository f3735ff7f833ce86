"""The errors that a node returns, classified by whether the request may have taken effect and by whose fault it is.

A `Definite` error means that the request had no effect, and an `Indefinite` error means that it may have. The HTTP
status says whose fault it is. Every error has a `code` that clients can branch on, listed in `docs/ERRORS.md`. The
message is for people: it says what happened, whether the request took effect, and what to do next.
"""

from typing import ClassVar


class OutlastError(Exception):
    """Base of all errors that clients can receive."""

    code: str = "internal"
    status: ClassVar[int] = 500
    title: ClassVar[str] = "Internal error"
    retry_after_s: float | None = None

    def __init__(self, detail: str, *, code: str | None = None) -> None:
        super().__init__(detail)
        self.detail = detail
        if code is not None:
            self.code = code


class Definite(OutlastError):
    """The request did not take effect, and never will."""


class Indefinite(OutlastError):
    """The request may have taken effect. Retry with the same idempotency key to find out."""

    status = 503
    retry_after_s = 1.0


# ------------------------------------------------------------------------------------------------ client errors


class BadRequest(Definite):
    """The request does not follow the API."""

    code, status, title = "malformed", 400, "Malformed request"


class Unauthorized(Definite):
    """A token is required, but the request has none."""

    code, status, title = "unauthorized", 401, "A token is needed"


class WrongToken(Definite):
    """The token is not the configured one."""

    code, status, title = "forbidden", 401, "Wrong token"


class UnlistedCertificate(WrongToken):
    """The client certificate is valid, but the callers file does not list its name."""

    title = "Unlisted client certificate"


class Forbidden(Definite):
    """The request comes from a web page on another site."""

    code, status, title = "forbidden", 403, "Cross-site request refused"


class NotPermitted(Definite):
    """The caller is known, but its role or its list of participants does not allow the request."""

    code, status, title = "not_permitted", 403, "Not permitted"


class WrongAddress(Definite):
    """A signed link was altered or has expired."""

    code, status, title = "wrong_address", 403, "Invalid signed link"


class StrangeHost(Definite):
    """A browser reached the node under a host name that could belong to another site (DNS rebinding)."""

    code, status, title = "strange_host", 403, "Unrecognized host name"


class NotForTrial(Definite):
    """Only in a cluster of `outlast up` may a client kill nodes."""

    code, status, title = "not_for_trial", 403, "Not a local trial cluster"


class NotFound(Definite):
    """The resource does not exist, according to a leader that has applied all earlier log entries."""

    code, status, title = "not_found", 404, "Not found"


class SlowBody(Definite):
    """The request's body did not arrive in time."""

    code, status, title = "slow_body", 408, "Slow body"


class Conflict(Definite):
    """The request contradicts the present state."""

    code, status, title = "conflict", 409, "Conflict"


class NotEmpty(Definite):
    """A backup can only be restored into a cluster that has never had a transaction."""

    code, status, title = "not_empty", 409, "Cluster is not empty"


class Gone(Definite):
    """The transaction's record has expired, or a restore has lost it. The transaction may have committed."""

    code, status, title = "forgotten", 410, "Record no longer available"


class TooLarge(Definite):
    """The request exceeds a named limit."""

    code, status, title = "too_large", 413, "Too large"


class Packed(Definite):
    """The request's body is compressed in an unsupported format."""

    code, status, title = "malformed", 415, "Unsupported Media Type"


class Unprocessable(Definite):
    """The request is valid JSON, but makes no sense."""

    code, status, title = "invalid", 422, "Invalid request"


class TooMany(Definite):
    """A named limit on what is in flight or kept is reached."""

    code, status, title = "too_many", 429, "Too many requests"
    retry_after_s = 1.0

    def __init__(self, detail: str, *, code: str, retry_after_s: float = 1.0) -> None:
        super().__init__(detail, code=code)
        self.retry_after_s = retry_after_s


# ------------------------------------------------------------------------------------------------ server errors


class NoLeader(Definite):
    """There is no leader, or this node cannot reach it. Nothing was logged."""

    code, status, title = "no_leader", 503, "No leader"
    retry_after_s = 1.0


class NotLeader(Definite):
    """Another node is the leader, so the request must be forwarded. Clients never see this exception."""

    code, status, title = "not_leader", 503, "Not the leader"
    retry_after_s = 0.2


class CannotForward(Definite):
    """A follower and the leader disagree on whether roles are enabled, so the caller must use another node.

    It shares its code with `NotLeader`, because released clients know that such a request had no effect.
    """

    code, status, title = "not_leader", 503, "Not the leader"
    retry_after_s = 0.2


class NotKnownYet(Definite):
    """The outcome is not available yet: the transaction is undecided, or this node cannot tell."""

    code, status, title = "not_known_yet", 503, "Not known yet"
    retry_after_s = 0.2


class NotBeforeUpgrade(Definite):
    """The request needs a higher cluster level, but a node still runs older software during an upgrade."""

    code, status, title = "not_before_upgrade", 503, "All nodes must be upgraded first"
    retry_after_s = 5.0


class AwaitingCopy(Definite):
    """A re-created cluster is empty until its backup is restored, and must not answer from that empty state."""

    code, status, title = "awaiting_copy", 503, "Waiting for a restore"
    retry_after_s = 1.0


class NotRestored(Definite):
    """A restore did not finish, and none of its data was kept."""

    code, status, title = "not_restored", 503, "Not restored"
    retry_after_s = 1.0


class OutcomeUnknown(Indefinite):
    """The log did not confirm in time whether the entry was committed.

    repeatable: whether the request is safe to retry, because it has an idempotency key or needs none.
    """

    code, title = "unknown", "Outcome unknown"
    repeatable: bool = True


class ShuttingDown(Definite):
    """The node is stopping, and accepts no new work."""

    code, status, title = "shutting_down", 503, "Shutting down"
    retry_after_s = 0.5
