"""Checks that the manual's example web handler responds to every outcome, within the documented time."""

import re
import sys
from types import ModuleType
from typing import Any

import pytest

from tests import ROOT
from tests.support.participants import Rule, http
from tests.support.pauses import timeless
from tests.support.scripted_nodes import OK, each, problem, scripted_nodes, transaction
from tests.support.web_page import FILES

PAGE = (ROOT / "docs" / "WEB.md").read_text()


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch) -> Any:
    deliveries = ModuleType("deliveries")
    exec(compile(FILES["deliveries.py"], "deliveries.py", "exec"), vars(deliveries))
    monkeypatch.setitem(sys.modules, "deliveries", deliveries)
    (code,) = re.findall(r"^`orders\.py`.*?^```python\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    module: dict[str, Any] = {}
    exec(compile(code, "orders.py", "exec"), module)
    return module["place"]


@pytest.mark.parametrize(
    ("said", "status", "headers"),
    [
        (OK, 200, {}),
        (http(200, transaction("abort", reason="inventory refused: out_of_stock")), 409, {}),
        (problem(422, "idempotency_key_reused"), 422, {}),
        (problem(503, "unknown", retry_after_s=1), 503, {"Retry-After": "1"}),
        (http(202, transaction(None)), 503, {"Retry-After": "1"}),
        (problem(429, "participant_backlog", retry_after_s=60.5), 429, {"Retry-After": "61"}),
        (problem(503, "no_leader", retry_after_s=1), 503, {"Retry-After": "1"}),
    ],
    ids=["committed", "refused", "key", "unknown", "undecided", "busy", "no leader"],
)
async def test_every_outcome_has_an_answer(place: Any, said: bytes, status: int, headers: dict[str, str]) -> None:
    rule: Rule = each(said)
    async with scripted_nodes(rule) as nodes, nodes.client() as client:
        pauses = timeless(client)
        body, *rest = await place(client, 1800)
        assert rest == [status, headers]
        assert body.keys() == ({"gid"} if status == 200 else {"error"})
        (most,) = re.findall(r"\*\*With the default settings, `submit` can take about (\d+) s\.\*\*", PAGE)
        assert sum(pauses) <= int(most)
        if body.get("error") in ("unavailable", "the outcome is not known yet"):
            assert sum(pauses) > int(most) - 1, "it did not go on for as long as the page says"


async def test_an_abort_that_is_not_final_asks_for_the_same_order_again(place: Any) -> None:
    """A 409 would invite a new order number, while a repeated request can still place the first order."""
    locked = http(200, transaction("abort", "aborted", reason="inventory refused: locked", retryable=True))
    busy = problem(429, "participant_backlog", retry_after_s=60.5)
    no_later_attempt = http(200, {"transactions": [], "next": None})
    async with scripted_nodes(each(locked, busy, no_later_attempt)) as nodes, nodes.client() as client:
        timeless(client)
        assert await place(client, 1800) == ({"error": "busy"}, 503, {"Retry-After": "1"})
