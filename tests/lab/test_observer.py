"""The observer: its probes retry like any client, and it records every node that claims to be the leader."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from outlast.cluster.http_client import ApiResponse, Unreachable
from outlast.cluster.lab import customers, observer
from outlast.cluster.lab.checks.answered import answered
from outlast.cluster.lab.checks.leaders import leaders
from outlast.cluster.lab.history import History
from outlast.cluster.lab.observer import Observer

BUSY = ApiResponse(503, {"code": "no_leader"}, 0.01)
UNDECIDED = ApiResponse(202, {"gid": "c-1-1", "decision": None})
ABORTED = ApiResponse(200, {"gid": "c-1-1", "decision": "abort", "reason": "locked"})
COMMITTED = ApiResponse(200, {"gid": "c-1-2", "decision": "commit"})


class Replies:
    """Nodes that say `answers`, one after the other, and the last of them from then on."""

    def __init__(self, *answers: ApiResponse | None) -> None:
        self._answers = list(answers)
        self.keys: list[str] = []

    async def once(self, method: str, url: str, **request: Any) -> ApiResponse:
        self.keys.append(request["headers"]["Idempotency-Key"])
        assert request["body"]["branches"][0]["payload"]["order_id"] == self.keys[-1]
        answer = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        if answer is None:
            raise Unreachable("nobody there")
        return answer


@pytest.fixture(autouse=True)
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(observer, "LOOK_S", 0.0)
    monkeypatch.setattr(customers, "backoff_s", lambda *_: 0.0)
    monkeypatch.setattr(customers, "jittered_s", lambda *_: 0.0)


class Minutes(History):
    """By whose clock a second passes with each look."""

    _now_s = 0.0

    @property
    def now_s(self) -> float:
        self._now_s += 1.0
        return self._now_s


async def probed(replies: Any) -> tuple[str, list[str]]:
    """What a probe came to, and what the check says of its requests."""
    history = Minutes()
    history.note("rest")
    cluster = SimpleNamespace(nodes=["n1"], urls=["http://n1"])
    site: Any = SimpleNamespace(cluster=cluster, services={}, caller=replies)
    await Observer(site, history).probe([("sku-1", "account-1")])
    return next(history.of("probe"))["outcome"], answered(history)


@pytest.mark.parametrize("first", [BUSY, UNDECIDED, None])
async def test_a_probe_keeps_its_key_until_the_answer_is_definite(first):
    replies = Replies(first, COMMITTED)
    assert await probed(replies) == ("committed", [])
    assert replies.keys == ["probe-0-0"] * 2


async def test_an_aborted_probe_is_retried_with_a_new_key():
    replies = Replies(BUSY, ABORTED, BUSY, COMMITTED)
    assert await probed(replies) == ("committed", [])
    assert replies.keys == ["probe-0-0"] * 2 + ["probe-0-1"] * 2


@pytest.mark.parametrize(
    ("ever", "outcome", "complaints"),
    [
        (BUSY, "unknown", ["probe-0-0 (order) never got a definite answer"]),
        (UNDECIDED, "unknown", ["probe-0-0 (order) never got a definite answer"]),
        (None, "unknown", ["probe-0-0 (order) never got a definite answer"]),
        (ABORTED, "aborted", []),  # what is locked for ever is the other check's
    ],
)
async def test_a_probe_that_gets_nowhere_is_a_complaint(ever, outcome, complaints):
    assert await probed(Replies(ever)) == (outcome, complaints)


class Looks:
    """A cluster of which each node says in turn what is in `said`: role, ready, epoch; None: it is silent."""

    def __init__(self, said: dict[str, list[tuple[str, bool, int] | None]]) -> None:
        self.cluster, self.services, self.caller = self, {}, None
        self.running = self.nodes = self.urls = tuple(said)
        self._said = said

    def process(self, node: str) -> Any:
        return SimpleNamespace(paused=node == "n4")

    async def status(self, node: str) -> dict[str, Any] | None:
        assert node != "n4", "it is paused, and would not answer"
        if not self._said[node]:
            raise asyncio.CancelledError
        now = self._said[node].pop(0)
        return None if now is None else dict(zip(("role", "ready", "epoch"), now, strict=True))


async def test_every_node_that_claims_leadership_is_recorded():
    site: Any = Looks(
        {
            # Cut off, and back in the last look.
            "n1": [("leader", True, 2), ("leader", True, 2), ("leader", True, 2), ("follower", True, 4)],
            # It is not past its barrier at first, and leads again later.
            "n2": [("follower", True, 2), ("leader", False, 2), ("leader", True, 3), ("leader", True, 4)],
            "n3": [None, ("follower", True, 2), ("leader", True, 3), ("follower", True, 4)],
            "n4": [],
        }
    )
    history = History()
    with pytest.raises(asyncio.CancelledError):
        await Observer(site, history).leader()
    said = [(event["type"], event["node"], event["epoch"]) for event in history.events]
    (complaint,) = leaders(history)
    assert complaint.startswith("epoch 3 has 2 leaders: n2 (at ")
    assert [each for each in said if each[0] == "leads"] == [
        ("leads", "n1", 2),
        ("leads", "n2", 3),
        ("leads", "n3", 3),
        ("leads", "n2", 4),
    ]
    assert [each for each in said if each[0] == "leader"] == [
        ("leader", "n1", 2),
        ("leader", "n2", 3),
        ("leader", "n2", 4),
    ]
