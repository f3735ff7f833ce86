"""The request sizes in PARTICIPANT_API.md match what a node can send under the default limits."""

import re

import pytest

from outlast.coordinator.limits import Limits
from outlast.coordinator.protocol.messages import MAX_CLUSTER_NAME, Do, Stamp, Undo
from outlast.coordinator.reading.json_text import json_answer, json_bytes, json_plain
from outlast.coordinator.wire import NUMBER_LIMIT, open_sagas_to_wire, request_to_wire
from tests import ROOT

PAGE = (ROOT / "docs" / "PARTICIPANT_API.md").read_text()
LIMITS = Limits()


def longest_text(limit: int) -> bytes:
    return json_plain("é" * (limit // 2 - 1))  # two bytes in UTF-8, and six when escaped


def largest_body(call: str) -> bytes:
    if call == "open_sagas":
        numbers = range(NUMBER_LIMIT - 1 - LIMITS.max_sagas, NUMBER_LIMIT - 1)
        return json_bytes(open_sagas_to_wire("c" * MAX_CLUSTER_NAME, 1, NUMBER_LIMIT - 1, numbers))
    fields = {"gid": "shop-1-1", "branch": "stock", "payload": longest_text(LIMITS.max_payload_bytes)}
    message = Do(**fields) if call == "do" else Undo(**fields, result=longest_text(LIMITS.max_step_result_bytes))
    return json_answer(request_to_wire(message, Stamp(epoch=1)))


@pytest.mark.parametrize("call", ["do", "undo", "open_sagas"])
def test_the_page_states_the_size_of_the_largest_request(call):
    ((number, unit),) = re.findall(rf"`{call}` \| About (\d+) (kB|MB) \|", PAGE)
    (accepted_mib,) = re.findall(r"Accept request bodies of up to (\d+) MiB", PAGE)
    stated = int(number) * {"kB": 10**3, "MB": 10**6}[unit]
    assert 0.9 * stated < len(largest_body(call)) <= stated <= int(accepted_mib) << 20
