"""Finds and resolves the references by which a saga step's payload uses the result of an earlier step.

    {"op": "ship", "reservation": {"$result": "stock", "at": "/reservation"}}

`$result` names the step. `at` is a JSON pointer (RFC 6901) into its result, and defaults to the whole result.
"""

import re
from collections.abc import Callable, Container, Iterator
from typing import Any, Final, NamedTuple

from msgspec import Raw

from .json_text import MAX_NESTING, json_plain, json_value, nested_too_deeply

MARK: Final = "$result"
_IN_TEXT: Final = b'"$result"'

_POINTER: Final = re.compile(r"(?:/(?:[^~/]|~[01])*)*")
_INDEX: Final = re.compile(r"0|[1-9][0-9]{0,8}", re.ASCII)


class Misread(ValueError):
    """An object with `$result` is not a valid reference, or its target does not exist. The message says why."""


class Oversized(Misread):
    """With its references resolved, a payload exceeds this node's limit. Other nodes may have a higher limit."""


class Reference(NamedTuple):
    """A place in the result of a step."""

    step: str
    at: str


def may_refer(payload: bytes) -> bool:
    """Whether there may be a reference in a payload, which is JSON text as `json_plain` writes it."""
    return _IN_TEXT in payload


def references(payload: Any) -> Iterator[Reference]:
    """All references in a payload. Raises `Misread`."""
    if isinstance(payload, dict):
        if MARK in payload:
            yield _reference(payload)
        else:
            for each in payload.values():
                yield from references(each)
    elif isinstance(payload, list):
        for each in payload:
            yield from references(each)


def filled(
    payload: bytes, result_of: Callable[[str], bytes | None], most: int, *, only: Container[str] | None = None
) -> bytes:
    """Replace each reference in a payload with its value, giving JSON of at most `most` bytes. Raises `Misread`.

    The output depends only on the payload and the results, so every leader sends the same bytes.

    result_of: returns a step's result as JSON, or None if the step returned nothing.
    only: the steps whose results are known so far. The other results are assumed to be as short as possible.
    """
    if not may_refer(payload):
        return payload
    results: dict[str, Any] = {}
    texts: dict[Reference, Raw] = {}
    left = most

    def fill(value: Any) -> Any:
        nonlocal left
        if isinstance(value, list):
            return [fill(each) for each in value]
        if not isinstance(value, dict):
            return value
        if MARK not in value:
            return {name: fill(each) for name, each in value.items()}
        reference = _reference(value)
        if only is not None and reference.step not in only:
            return 0
        if reference not in texts:
            if reference.step not in results:
                results[reference.step] = json_value(result_of(reference.step) or b"null")
            texts[reference] = Raw(json_plain(_found(results[reference.step], reference)))
        left -= len(memoryview(texts[reference]))
        if left < 0:  # checked here, because a payload can refer to a large result a thousand times
            raise Oversized(f"with earlier results filled in, the payload has more than {most} bytes")
        return texts[reference]

    text = json_plain(fill(json_value(payload)))
    if only is not None and not texts:
        return payload
    if len(text) > most:
        raise Oversized(f"with earlier results filled in, the payload has {len(text)} bytes, but the limit is {most}")
    if nested_too_deeply(text):
        raise Misread(f"with earlier results filled in, the payload is nested more than {MAX_NESTING} levels deep")
    return text


def _reference(value: dict[str, Any]) -> Reference:
    step, at = value[MARK], value.get("at", "")
    if not isinstance(step, str):
        raise Misread(f"{MARK} must be the name of a branch")
    if other := next((name for name in value if name not in (MARK, "at")), None):
        raise Misread(f"an object with {MARK} can only have the additional field `at`, not {other[:100]!r}")
    if not isinstance(at, str) or _POINTER.fullmatch(at) is None:
        raise Misread(f"`at` beside {MARK} must be a JSON pointer such as /reservation/id, not {at!r:.100}")
    return Reference(step, at)


def _found(result: Any, reference: Reference) -> Any:
    """What the reference refers to in the result of its step."""
    value = result
    for token in reference.at.split("/")[1:]:
        name = token.replace("~1", "/").replace("~0", "~")
        if isinstance(value, dict) and name in value:
            value = value[name]
        elif isinstance(value, list) and _INDEX.fullmatch(name) and int(name) < len(value):
            value = value[int(name)]
        else:
            # The log cannot store a lone surrogate, so that is escaped.
            at = reference.at[:200].encode(errors="backslashreplace").decode()
            raise Misread(f"{reference.step} returned nothing at {at}")
    return value
