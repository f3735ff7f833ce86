"""Builds the payload that carries an event to a subscriber, and reads the event's data back out of it.

`outlast_outbox` accepts some JSON objects that a saga step cannot carry as a value: data that is nested too deeply,
has a number too large for a float, has a field named `$result` (written with an escape), or outgrows the payload limit
when it is encoded again. `publish()` rejects such data, but a row that an application inserted with SQL is already
committed when the relay sees it, and existing tables cannot be given stricter constraints. So the data travels as a
string instead, in `data_text`.

If that is impossible too, the payload names the problem in `data_error`. The subscriber then rejects the event, which
makes it a stuck saga that the alerts, the doctor and `outlast flow` report.
"""

from collections.abc import Mapping
from typing import Any, Final

from outlast.coordinator.reading.json_text import Malformed, json_plain, json_value, nested_too_deeply
from outlast.coordinator.reading.references import MARK

PAYLOAD_LIMIT_BYTES: Final = 64 << 10
"""The default of the nodes' `max_payload_bytes`.

The relay does not ask the nodes for their actual limit: a retry with the same idempotency key needs the same payload.
"""

_REFERENCE: Final = f'"{MARK}":'.encode()


def payload_of(topic: str, key: str, text: str) -> dict[str, Any]:
    """The payload for an event whose data is the JSON text `text`."""
    envelope = {"op": topic, "key": key, "data": None}
    try:
        data = json_value(text)
    except Malformed as error:
        return envelope | {"data_error": f"its data cannot be parsed as JSON: {error}"}
    for payload in (envelope | {"data": data}, envelope | {"data_text": text}):
        if fits_in_a_step(payload):
            return payload
    return envelope | {"data_error": f"its data does not fit in a payload of {PAYLOAD_LIMIT_BYTES} bytes"}


def fits_in_a_step(payload: Mapping[str, Any]) -> bool:
    """Whether a saga step can carry this payload."""
    try:
        text = json_plain(payload)
    except Malformed:  # a number is too large for a float
        return False
    return len(text) <= PAYLOAD_LIMIT_BYTES and not nested_too_deeply(text) and _REFERENCE not in text


def data_of(topic: str, payload: Mapping[str, Any]) -> dict[str, Any]:
    """The data in an event's payload. Raises `Malformed`, with the reason why there is none."""
    match payload:
        case {"data": dict(data)}:
            return data
        case {"data_text": str(text)} if isinstance(data := json_value(text), dict):
            return data
        case {"data_error": str(reason)}:
            raise Malformed(f"this {topic} event cannot be delivered: {reason:.200}")
    raise Malformed(f'{topic} is an event, so its payload needs a JSON object in the field "data"')
