"""Reports incomplete rotations: nodes whose tokens or callers differ, and changed files that are not yet in effect."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from ..http_client import Caller, Unreachable
from ..response_checks import CREDENTIALS, fits
from .expiry import Expiry
from .findings import Finding, Severity, finding

Loaded = Mapping[str, Mapping[str, Any]]
"""Each node's response to `GET /v1/credentials`, by node id."""

_PATIENCE_S: Final = 5.0
_MOST_FINGERPRINTS: Final = 5
_EVERY_NODE: Final = "to every node, send each of them SIGHUP, and check their logs"


async def look(caller: Caller, nodes: Mapping[str, str]) -> Loaded:
    """Ask each node what it has loaded. `nodes` maps ids to URLs.

    A node is left out if its version lacks the route, or if it does not respond or rejects the caller. The other
    checks report the last two cases.
    """

    async def ask(url: str) -> Any:
        try:
            answer = await caller.once("GET", f"{url}/v1/credentials", within_s=_PATIENCE_S)
        except Unreachable:
            return None
        return answer.body if answer.status == 200 and fits(answer.body, CREDENTIALS) else None

    answers = await asyncio.gather(*map(ask, nodes.values()))
    return {node: body for node, body in zip(nodes, answers, strict=True) if body is not None}


def judge(said: Sequence[Mapping[str, Any]], loaded: Loaded, participants: Iterable[str]) -> Iterable[Finding]:
    """The findings about credentials. `said` holds the nodes' responses to `GET /v1/cluster`."""
    for says in said:
        yield from _unapplied(says, loaded.get(says["node"], {}))
        yield from _next_start(f"node {says['node']}", loaded.get(says["node"], {}))
    yield from _callers(said)
    yield from _node_authorities(loaded)
    yield from _api_authorities(loaded)
    yield from _client_authorities(loaded)
    yield from _participant_authorities(loaded)
    comparable = _with_same_secret(said, loaded)
    tokens = {node: ", ".join(sorted(set(each["tokens"]))) or "none" for node, each in comparable.items()}
    if len(set(tokens.values())) > 1:
        yield finding(
            "cluster",
            Severity.WARNING,
            "tokens_differ",
            "the nodes accept different cluster tokens, so a new token may fail, or an old one may still grant full "
            f"access. Fingerprints: {_listed(tokens)}",
            f"copy the token file that you edited last {_EVERY_NODE}",
        )
    else:
        yield from _signing_tokens(comparable)
    for name, sent in differing_participant_tokens(said, loaded, participants).items():
        yield finding(
            f"participant {name}",
            Severity.WARNING,
            "participant_tokens_differ",
            "the nodes send different tokens to this participant, so its transactions may fail after a change of "
            f"leader. Fingerprints: {_listed(sent)}",
            f"copy the same participant-{name}.token (or participant_token_file, if it has no token of its own) "
            f"{_EVERY_NODE}",
        )


def differing_participant_tokens(
    said: Sequence[Mapping[str, Any]], loaded: Loaded, participants: Iterable[str]
) -> dict[str, dict[str, str]]:
    """The participants that get different tokens from different nodes, with the fingerprint of each node's token."""
    comparable = _with_same_secret(said, loaded)
    sent = {
        name: {
            node: each["participant_tokens"].get(name) or each["participant_token"] or "none"
            for node, each in comparable.items()
        }
        for name in participants
    }
    return {name: by_node for name, by_node in sent.items() if len(set(by_node.values())) > 1}


def _signing_tokens(loaded: Loaded) -> Iterable[Finding]:
    first = {node: each["tokens"][0] for node, each in loaded.items() if each["tokens"]}
    if len(set(first.values())) > 1:
        yield finding(
            "cluster",
            Severity.WARNING,
            "tokens_differ",
            "the nodes list the cluster tokens in different orders. Each node signs links with its first token, so "
            f"some new links will stop working when you remove the old token. First tokens: {_listed(first)}",
            f"put the new token on the first line, copy the token file {_EVERY_NODE}",
        )


def _with_same_secret(said: Sequence[Mapping[str, Any]], loaded: Loaded) -> Loaded:
    """The largest group of connected nodes. Fingerprints depend on the secret, which only connected nodes share."""
    groups = ({row["id"] for row in says["nodes"] if row.get("reachable")} for says in said)
    connected = max(groups, key=len, default=set[str]())
    return {node: each for node, each in loaded.items() if node in connected}


def _unapplied(says: Mapping[str, Any], loaded: Mapping[str, Any]) -> Iterable[Finding]:
    where = f"node {says['node']}"
    if error := loaded.get("certificate_error"):
        todo = "correct the certificate or the setting that the error names. After you replace a file, send SIGHUP"
        if error.startswith("tls.certificate:"):
            todo += ". Do not restart any node until the error is fixed, because the node may fail to reconnect"
        yield finding(where, Severity.CRITICAL, "certificate_unusable", error, todo)
    if says.get("reload_failed"):
        yield finding(
            where,
            Severity.WARNING,
            "reload_failed",
            "the node rejected a certificate, token or callers file on the latest SIGHUP. It still uses the previous "
            "contents, so a revoked token may still work, and the node may not start again",
            "look for `reload failed` in the node's log, correct the file that it names, and send SIGHUP again",
        )
    elif changed := loaded.get("needs_reload"):
        yield finding(
            where,
            Severity.WARNING,
            "reload_needed",
            f"the node still uses the previous contents of {', '.join(changed)}, so a revoked token or a replaced "
            "certificate may still be in effect",
            "send the node SIGHUP",
        )
    for setting in loaded.get("needs_restart", ()):
        if setting == "secret_file":
            what = "secret_file has changed. Once restarted, the node cannot connect to nodes that use the old secret"
            todo = "give all nodes the same secret, and restart them in quick succession (`outlast help SECURITY`)"
        else:
            what = f"the node still trusts a CA that was removed from {setting}"
            todo = "restart the node, because SIGHUP cannot remove a CA. Restart only one node at a time"
        yield finding(where, Severity.WARNING, "restart_needed", what, todo)


def _next_start(where: str, loaded: Mapping[str, Any]) -> Iterable[Finding]:
    if error := loaded.get("config_error"):
        yield finding(
            where,
            Severity.WARNING,
            "config_invalid",
            f"the configuration file was edited, and the node would now fail to restart: {error}",
            "correct that error before you restart the node",
        )
    if edited := loaded.get("edited_settings"):
        yield finding(
            where,
            Severity.WARNING,
            "restart_needed",
            f"these settings were edited in the configuration file, but are not in effect yet: {', '.join(edited)}",
            "restart the node, because SIGHUP does not reload that file. Restart only one node at a time",
        )
    # Some deployments delete their secrets on purpose once the node has read them.
    if missing := loaded.get("missing_files"):
        yield finding(
            where,
            Severity.INFO,
            "files_missing",
            f"the node needs these files in order to restart, but they are missing or unreadable: {', '.join(missing)}",
            "restore the files, unless your deployment creates them before every start",
        )


def _node_authorities(loaded: Loaded) -> Iterable[Finding]:
    if trusted := _differing_cas(loaded, "node_cas"):
        yield finding(
            "cluster",
            Severity.WARNING,
            "node_cas_differ",
            "the nodes trust different CAs for each other's certificates, so they may be unable to reconnect. "
            f"Fingerprints: {_listed(trusted)}",
            "give all nodes the same tls.ca. Send SIGHUP to a node that gains a CA, and restart a node that loses one",
        )


def _api_authorities(loaded: Loaded) -> Iterable[Finding]:
    if trusted := _differing_cas(loaded, "api_cas"):
        yield finding(
            "cluster",
            Severity.WARNING,
            "api_cas_differ",
            "the nodes trust different CAs for each other's API certificates, so a follower may be unable to forward "
            f"requests to the leader. Fingerprints: {_listed(trusted)}",
            "give all nodes the same tls.api_ca. If you add a CA to that file, send SIGHUP. If you add the setting or "
            "remove a CA, restart the node",
        )


def _client_authorities(loaded: Loaded) -> Iterable[Finding]:
    if trusted := _differing_cas(loaded, "client_cas"):
        yield finding(
            "cluster",
            Severity.WARNING,
            "client_cas_differ",
            "the nodes trust different CAs for client certificates, so a certificate may work on only some of them. "
            f"Fingerprints: {_listed(trusted)}",
            "give all nodes the same tls.client_ca. SIGHUP is enough to add a CA; other changes need a restart",
        )


def _participant_authorities(loaded: Loaded) -> Iterable[Finding]:
    if trusted := _differing_cas(loaded, "participant_cas"):
        yield finding(
            "cluster",
            Severity.WARNING,
            "participant_cas_differ",
            "the nodes trust different CAs for the participants' certificates, so transactions may fail after a change "
            f"of leader. Fingerprints: {_listed(trusted)}",
            "give all nodes the same participants.ca. SIGHUP is enough to add a CA; other changes need a restart",
        )


def _differing_cas(loaded: Loaded, field: str) -> dict[str, str]:
    """Each node's fingerprints in `field`, or nothing if all nodes agree."""
    trusted = {node: frozenset(each[field]) for node, each in loaded.items() if field in each}
    if len(set(trusted.values())) <= 1:
        return {}
    return {node: _abridged(own, frozenset.intersection(*trusted.values())) for node, own in trusted.items()}


def _abridged(own: frozenset[str], shared: frozenset[str]) -> str:
    """Lists a node's fingerprints, starting with those that some node lacks. A system's bundle has over a hundred."""
    ordered = sorted(own, key=lambda each: (each in shared, each))
    omitted = len(ordered) - _MOST_FINGERPRINTS
    return (", ".join(ordered[:_MOST_FINGERPRINTS]) or "none") + (f" and {omitted} more" if omitted > 0 else "")


def judge_issuers(loaded: Loaded, certificates: Iterable[Expiry]) -> Iterable[Finding]:
    """During a CA rotation, shows which servers would be locked out by the removal of a CA."""
    servers: dict[str, list[str]] = {}
    for each in certificates:
        if each.issuer is not None:
            servers.setdefault(each.issuer, []).append(each.where)
    if servers and any(len(each.get("node_cas", ())) > 1 for each in loaded.values()):
        groups = (f"{issuer} is used by {', '.join(sorted(names))}" for issuer, names in sorted(servers.items()))
        yield finding(
            "cluster",
            Severity.INFO,
            "several_cas",
            f"the nodes trust more than one CA. {'; '.join(groups)}",
            "before you remove a CA, replace the certificates of all servers and clients that still use it",
        )


def _callers(said: Sequence[Mapping[str, Any]]) -> Iterable[Finding]:
    digests = {says["node"]: str(says.get("callers_digest") or "none")[:16] for says in said}
    if len(set(digests.values())) > 1:
        unset = ". If a node lacks the setting callers_file, add it and restart" if "none" in digests.values() else ""
        yield finding(
            "cluster",
            Severity.WARNING,
            "callers_differ",
            "the nodes have loaded different callers, so a new token may fail or a revoked one may work: "
            f"{_listed(digests)}",
            f"copy the same callers file {_EVERY_NODE}{unset}",
        )


def _listed(by_node: Mapping[str, str]) -> str:
    return "; ".join(f"{node} has {value}" for node, value in sorted(by_node.items()))
