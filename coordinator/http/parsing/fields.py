"""Validates the fields that several API requests share. Every error names the field and what is expected."""

from collections.abc import Callable, Mapping
from typing import Any

from ...config import Limits
from ...errors import BadRequest, TooLarge, Unprocessable
from ...reading.json_text import MAX_NESTING, Malformed, json_plain, nested_too_deeply
from ...reading.names import fault_of, valid_participant


def said(fields: dict[str, Any]) -> dict[str, Any]:
    """Drop the null fields. Null means the same as omitted, because many libraries serialize absent fields that way."""
    if None not in fields.values():
        return fields
    return {name: value for name, value in fields.items() if value is not None}


def only(values: Mapping[str, Any], known: tuple[str, ...], where: str) -> None:
    """Raises `Unprocessable` for a field that does not exist."""
    for name in values:
        if name not in known:
            raise Unprocessable(
                f"{where} has no field {name[:100]!r}; valid fields are {', '.join(known)}", code="unknown_field"
            )


def branch_name(value: Mapping[str, Any], default: str, where: str) -> str:
    """The name of a branch. Raises `Unprocessable`."""
    name = value.get("branch", default)
    if not isinstance(name, str):
        raise Unprocessable(f"{where}.branch must be a name")
    if not valid_participant(name):
        raise Unprocessable(f"{where}.branch cannot be {fault_of(name)}")
    return name


def names_of(value: Mapping[str, Any], where: str) -> tuple[str, str]:
    """The names of a branch and of its participant. Raises `Unprocessable`."""
    participant = value.get("participant")
    if not isinstance(participant, str):
        raise Unprocessable(f"{where}.participant must be the name of a registered participant")
    if not valid_participant(participant):
        raise Unprocessable(f"{where}.participant cannot be {fault_of(participant)}")
    return branch_name(value, participant, where) if "branch" in value else participant, participant


def payload(value: Mapping[str, Any], where: str, limits: Limits) -> bytes:
    """The payload of a branch as JSON text. Raises `BadRequest`, `Unprocessable`, `TooLarge`."""
    text = json_text(value.get("payload"), json_plain, where, ".payload")
    if len(text) > limits.max_payload_bytes:
        raise TooLarge(
            f"{where}.payload is {len(text)} bytes, but the limit is {limits.max_payload_bytes} (max_payload_bytes)"
        )
    return text


def json_text(value: object, write: Callable[[object], bytes], *where: str) -> bytes:
    """Encode a client's value with `write`, and check its nesting depth. Raises `BadRequest`, `Unprocessable`."""
    try:
        text = write(value)
    except Malformed as error:
        raise BadRequest(f"{''.join(where)}: {error}") from error
    except RecursionError as error:
        raise _too_deep(where) from error
    if nested_too_deeply(text):
        raise _too_deep(where)
    return text


def _too_deep(where: tuple[str, ...]) -> Unprocessable:
    return Unprocessable(f"{''.join(where)} is nested more than {MAX_NESTING} levels deep", code="too_deep")


def seconds(value: object, field: str, most: float, limit: str) -> float:
    """A duration of at most `most` seconds, which the setting `limit` allows. Raises `Unprocessable`."""
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0 < value <= most:
        raise Unprocessable(
            f"{field} must be a number of seconds above 0 and at most {most:.10g} ({limit})", code="invalid_timeout"
        )
    return float(value)


def milliseconds(duration_s: float) -> int:
    """The duration in whole milliseconds, at least one."""
    return round(duration_s * 1000) or 1
