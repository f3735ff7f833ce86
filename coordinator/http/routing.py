"""Finds the route for a request, or builds the 404 or 405 response if there is none."""

import re
from collections.abc import Iterable, Iterator, Mapping
from http import HTTPStatus
from typing import Final

from yarl import URL

from .exchange import HOW_TO_OPEN_LINK, HttpResponse, Route, Stream, problem

_NAME: Final = re.compile(r"\\\{(\w+)\\\}")
"""A name in braces, in the path of a route after `re.escape`."""

_Methods = dict[str, Route | Stream]


class Routing:
    """The routes of a node, by path and method. Every GET route also serves HEAD."""

    def __init__(self, routes: Iterable[Route | Stream]) -> None:
        self._plain: dict[str, _Methods] = {}
        self._named: dict[re.Pattern[str], _Methods] = {}
        for route in routes:
            if "{" in route.path:
                pattern = re.compile(_NAME.sub(r"(?P<\1>[^/]+)", re.escape(route.path)))
                methods = self._named.setdefault(pattern, {})
            else:
                methods = self._plain.setdefault(route.path, {})
            methods[route.method] = route
            if route.method == "GET":
                methods["HEAD"] = route

    def find(self, method: str, url: URL) -> tuple[Route | Stream, Mapping[str, str]] | HttpResponse:
        """The matching route and the values of its path parameters, or an error response."""
        allowed: set[str] = set()
        for methods, parts in self._at(url.path_safe):
            if method in methods:
                return methods[method], parts
            allowed |= methods.keys()
        return _nothing(method, url.path, ",".join(sorted(allowed)))

    def _at(self, path: str) -> Iterator[tuple[_Methods, Mapping[str, str]]]:
        """The routes that match `path`, in which only %2F and %25 are still encoded so that they split no segment."""
        if path in self._plain:
            yield self._plain[path], {}
        for pattern, methods in self._named.items():
            found = pattern.fullmatch(path)
            if found is not None:
                parts = found.groupdict().items()
                yield methods, {name: value.replace("%2F", "/").replace("%25", "%") for name, value in parts}


def _nothing(method: str, path: str, allowed: str) -> HttpResponse:
    status = HTTPStatus.METHOD_NOT_ALLOWED if allowed else HTTPStatus.NOT_FOUND
    hint = f": the allowed methods are {allowed}" if allowed else _hint(path)
    if allowed and path.endswith("/complete"):
        hint += f". {HOW_TO_OPEN_LINK}"
    return problem(
        status.value,
        status.phrase,
        f"{method} {path[:200]}{hint}",
        code="method_not_allowed" if allowed else "not_found",
        headers={"Allow": allowed} if allowed else None,
    )


def _hint(path: str) -> str:
    """Explain a path that does not exist, if it shows a common mistake."""
    if path.startswith("//"):
        return ": the path begins with two slashes. Remove the trailing / from the node's URL"
    if "//" in path:
        return ": a part of the path is empty. Check that the gid or name is not an unset variable"
    if "/v1/" in path[1:]:
        return ": a node's URL must not include /v1, which is already part of each API path"
    if path.startswith("/v1/") and path.endswith("/"):
        return ": remove the trailing /, or add the missing name after it"
    return ""
