"""Knows a client's nodes, and which of them to ask first: the leader, as far as one has named it.

Answers name all nodes, so the client can go on when those that it was given are gone. It keeps to one kind of nodes,
given or learned, until each of that kind has failed: a firewall may let it reach only the given ones, and once those
are gone for good, each try at them may cost a second.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

from ..reading.addresses import Misspelt, is_loopback, node_url

LEARNED_LIMIT: Final = 16
"""The most nodes that a client knows besides those that it was given."""


class Nodes:
    """The nodes at `urls`, and those that they name. All of them receive the client's token.

    Raises ValueError for what is no node's URL.
    """

    def __init__(self, urls: Sequence[str]) -> None:
        if isinstance(urls, str) or not urls:
            raise ValueError("urls must be a list of at least one node's URL")
        self.given = tuple(dict.fromkeys(_checked(url) for url in urls))
        self.urls = self.given
        """The given nodes, and then the others of the last list. So a node that has left the files is forgotten."""
        self.usual = self.given
        """The kind that is in use: the given nodes, or the learned ones. The others are spares."""
        self.first = self.given[0]
        """The node that is asked first: the last one that answered, or the leader that it named."""
        self._failed: set[str] = set()
        """Who has failed since the last answer. All calls share it: one may have no time to try all usual nodes."""
        self._told = ("", "")
        """Who has sent the last list, and that list. Nearly every answer repeats both."""

    @property
    def exposed(self) -> str | None:
        """The first URL to which requests go in plain text and beyond this machine, if there is one."""
        return next((url for url in self.urls if _is_exposed(url)), None)

    def may_follow(self, leader: str | None) -> bool:
        """Whether the client may leave a node that works for this leader."""
        return leader in self.usual or leader in self.given

    def answered(self, node: str, leader: str | None, named: str) -> None:
        """Note that `node` works. leader: the node to which it passed the request on. named: its list of nodes."""
        if self._told != (node, named):
            self._told = node, named
            if listed := _trusted(named, node):
                self.urls = self.given + tuple(url for url in listed if url not in self.given)[:LEARNED_LIMIT]
        self._failed.clear()
        self._begin_with(node if node in self.urls else self.urls[-1])  # it may have been forgotten meanwhile
        if leader is not None and self.may_follow(leader):
            self._begin_with(leader)

    def _begin_with(self, node: str) -> None:
        self.first = node
        self.usual = self.given if node in self.given else self.urls[len(self.given) :]

    def after(self, node: str, *, works: bool = False) -> str:
        """Return the node to ask after `node`, which has failed. Other calls do not begin with `node` either.

        works: only this request has failed, which is no reason to turn to the spares.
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
    """The URLs in a list that may receive the token; none if the list lacks `teller`, the URL that has sent it.

    A client that reaches a node by another URL is behind a proxy, where the nodes' own may mean something else.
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
