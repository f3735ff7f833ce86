"""Tracks the nodes that a client knows, and which one to try first: the leader, if known.

Responses list all nodes, so the client can continue when its configured nodes are gone. It stays with one group of
nodes, either the configured or the discovered ones, until every node in that group has failed. The reason is that a
firewall may allow only the configured nodes, while each attempt at a node that is permanently gone can cost a second.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

from ..reading.addresses import Misspelt, is_loopback, node_url

LEARNED_LIMIT: Final = 16
"""The most nodes that a client discovers in addition to the configured ones."""


class Nodes:
    """The nodes at `urls`, and the nodes discovered through them. All of them receive the client's token.

    Raises ValueError for an invalid URL.
    """

    def __init__(self, urls: Sequence[str]) -> None:
        if isinstance(urls, str) or not urls:
            raise ValueError("urls must be a list of at least one node's URL, such as ['http://127.0.0.1:7001']")
        self.given = tuple(dict.fromkeys(_checked(url) for url in urls))
        self.urls = self.given
        """The configured nodes, followed by the others in the latest list. A removed node therefore drops out."""
        self.usual = self.given
        """The group in use: either the configured or the discovered nodes. The others are spares."""
        self.first = self.given[0]
        """The node that is asked first: the last one that answered, or the leader that it named."""
        self._failed: set[str] = set()
        """The nodes that failed since the last response. Shared, because one call may lack the time to try all."""
        self._told = ("", "")
        """The sender of the latest node list, and that list. Both are the same in nearly every response."""

    @property
    def exposed(self) -> str | None:
        """The first URL to which requests go in plain text and beyond this machine, if there is one."""
        return next((url for url in self.urls if _is_exposed(url)), None)

    def may_follow(self, leader: str | None) -> bool:
        """Whether the client may switch from a working node to this leader."""
        return leader in self.usual or leader in self.given

    def answered(self, node: str, leader: str | None, named: str) -> None:
        """Record a response from `node`, with the `leader` that it forwarded to and its node list, `named`."""
        self.learn(node, named)
        self._failed.clear()
        self._begin_with(node if node in self.urls else self.urls[-1])  # it may have been removed meanwhile
        if leader is not None and self.may_follow(leader):
            self._begin_with(leader)

    def learn(self, node: str, named: str) -> None:
        """Record the node list `named` that `node` has sent."""
        if self._told != (node, named):
            self._told = node, named
            if listed := _trusted(named, node):
                self.urls = self.given + tuple(url for url in listed if url not in self.given)[:LEARNED_LIMIT]

    def _begin_with(self, node: str) -> None:
        self.first = node
        self.usual = self.given if node in self.given else self.urls[len(self.given) :]

    def after(self, node: str, *, works: bool = False) -> str:
        """Return the node to try after `node` has failed. Other calls will not start with `node` either.

        works: only this request failed, which is no reason to switch to the spare nodes.
        """
        if not works:
            self._failed.add(node)
        usual = self.usual
        if node in usual:
            following = usual[(usual.index(node) + 1) % len(usual)]
        else:
            following = self.first if self.first in usual else usual[0]
        if self._failed.issuperset(usual):
            following = next((url for url in self.urls if url not in self._failed), following)
            if following in usual:
                self._failed.clear()  # the spares have failed, too, and another round begins
        if self.first == node:
            self.first = following
        return following


def _trusted(named: str, teller: str) -> list[str]:
    """The URLs in a node list that may receive the token. Empty if the list lacks its own sender, `teller`.

    A client that reaches a node under another URL is behind a proxy, where the nodes' URLs may lead somewhere else.
    """
    urls: dict[str, None] = {}
    for text in named.split(","):
        with suppress(Misspelt):
            urls[node_url(text)] = None
    if teller not in urls or _is_exposed(teller):
        return []
    return [url for url in urls if url.startswith("https:") or (teller.startswith("http:") and not _is_exposed(url))]


def _checked(url: str) -> str:
    try:
        return node_url(str(url))
    except Misspelt as error:
        raise ValueError(f"{url!r} is not a node's URL, such as http://127.0.0.1:7001: {error}") from error


def _is_exposed(url: str) -> bool:
    parts = urlsplit(url)
    return parts.scheme == "http" and not is_loopback(parts.hostname or "")
