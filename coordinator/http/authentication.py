"""Finds out who sent a request, by its token or client certificate, and how to identify that caller to the leader.

A follower never lends its own rights when it forwards a request:

| the caller presented | the follower sends                             | an older leader, or one without callers |
|----------------------|------------------------------------------------|-----------------------------------------|
| the cluster's token  | the cluster's token                            | accepts it                              |
| a token of its own   | the same token                                 | refuses it                              |
| a certificate        | the cluster's token, and `Outlast-For: NAME`   | relies on the follower's check          |
| a limited one        | the same, but with the scheme `Outlast-Node`   | refuses it                              |

The last row is for callers that are limited to participants, which only the leader can enforce.

A follower that is older, or has no callers file, forwards every certificate's requests with just the cluster's token.
A leader that has callers and accepts certificates cannot tell who sent such a request, and refuses it.
"""

import hmac
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from ..callers import CLUSTER_CALLER, Caller, Callers, Role, token_hash
from ..credentials import Credentials
from ..errors import CannotForward, Unauthorized, UnlistedCertificate, WrongToken
from ..serving.request_heads import Head
from .exchange import HOW_TO_OPEN_LINK
from .forwarder import PASSED_ON

FOR: Final = "Outlast-For"
"""Names the caller whom a follower has authenticated. It counts only together with the cluster's token."""

_NODE_SCHEME: Final = "Outlast-Node"

ANONYMOUS: Final = Caller("(anonymous)", Role.MONITOR)
"""The caller of the routes that need no credentials. Parentheses keep these names apart from those in the file."""

_LINK: Final = "(signed link)"


def authenticate(head: Head, credentials: Credentials) -> Caller:
    """The caller of a request. Raises `Unauthorized`, `WrongToken` or `CannotForward`.

    A client certificate has been verified by the TLS handshake. Without a callers file it counts as the token.
    """
    tokens, callers = credentials.tokens, credentials.callers
    if not tokens:
        return replace(ANONYMOUS, role=Role.OPERATOR)
    if callers is None and head.certified:
        return Caller("(certificate)", Role.OPERATOR, credentials=_bearer(tokens[0]))
    scheme, _, given = head.headers.get("Authorization", "").partition(" ")
    if scheme == _NODE_SCHEME and _is_among(given, tokens):
        if callers is None:
            raise WrongToken("the caller is limited to specific participants, but the leader has no callers_file yet")
        return _named(head.headers.get(FOR, ""), callers, tokens[0])
    if scheme.lower() != "bearer" or not given:
        if callers is not None and head.certified:
            return _named(head.certified, callers, tokens[0])
        if "proof" in head.url.query:
            raise Unauthorized(f"a signed link's `path` accepts only POST. {HOW_TO_OPEN_LINK}")
        other = ", or a client certificate" if credentials.accepts_certificates else ""
        raise Unauthorized(f"send the configured token: Authorization: Bearer <token> (`outlast`: --token-file){other}")
    if _is_among(given, tokens):
        return _with_cluster_token(head, credentials)
    if callers is None:
        raise WrongToken("the token does not match the configured token")
    # The timing of this look-up reveals only something about a hash, which does not help to guess a token.
    caller = callers.by_hash.get(token_hash(given))
    if caller is None:
        raise WrongToken(
            "this node does not know the token. Check that the token is current, and belongs to this cluster. If it is "
            "new, copy the callers file to every node, and send each of them SIGHUP"
        )
    return replace(caller, credentials=_bearer(given))


def _with_cluster_token(head: Head, credentials: Credentials) -> Caller:
    """The holder of the cluster's token, or the caller on whose behalf a follower has sent it."""
    # The first token is forwarded, because the leader may have dropped an older one.
    token, callers = credentials.tokens[0], credentials.callers
    if callers is None:
        return Caller(CLUSTER_CALLER, Role.OPERATOR, credentials=_bearer(token))
    if FOR not in head.headers and PASSED_ON in head.headers and credentials.accepts_certificates:
        raise CannotForward(
            "the node that forwarded this request has no callers_file yet, so the leader cannot tell who sent it. "
            "Use another node; nothing was done"
        )
    name = head.headers.get(FOR, CLUSTER_CALLER)
    if name == CLUSTER_CALLER:
        return Caller(name, Role.OPERATOR, credentials=(*_bearer(token), (FOR, name)))
    return link_holder(credentials) if name == _LINK else _named(name, callers, token)


def link_holder(credentials: Credentials) -> Caller:
    """The caller of a request with a signed link. The node that receives it checks the link's signature."""
    headers = _bearer(credentials.tokens[0]) if credentials.tokens else ()
    return Caller(_LINK, Role.CLIENT, credentials=headers if credentials.callers is None else (*headers, (FOR, _LINK)))


def _named(name: str, callers: Callers, token: str) -> Caller:
    """The caller that a certificate names."""
    caller = callers.by_name.get(name)
    if caller is None:
        raise UnlistedCertificate(f"the certificate is for {name[:100]!r}, which is not listed in callers_file")
    scheme = "Bearer" if caller.participants is None else _NODE_SCHEME
    return replace(caller, credentials=(("Authorization", f"{scheme} {token}"), (FOR, name)))


def _bearer(token: str) -> tuple[tuple[str, str], ...]:
    return (("Authorization", f"Bearer {token}"),)


def _is_among(given: str, tokens: Sequence[str]) -> bool:
    shown = given.encode("utf-8", "replace")
    # Compare all tokens, so that the timing does not reveal which one matched.
    matches = [hmac.compare_digest(shown, each.encode()) for each in tokens]
    return any(matches)
