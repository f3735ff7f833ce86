"""A client leaves a leader that has lost power, without adding load to a cluster that is merely slow."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from outlast.coordinator.client import Branch, Client, OutcomeUnknown
from outlast.coordinator.client.sender import Failed, NodeResponse
from outlast.coordinator.client.silence import SILENCE_S
from tests.unit.coordinator.client.virtual_nodes import decided, timed, virtually

URLS = [f"http://127.0.0.1:{port}" for port in (1, 2, 3)]


def cluster(leader: int | None) -> NodeResponse:
    nodes = [{"id": f"n{number}", "url": url} for number, url in enumerate(URLS)]
    body = {"leader": None if leader is None else f"n{leader}", "nodes": nodes}
    return NodeResponse(status=200, body=body, retry_after_s=None, leader=None)


class Nodes:
    """Nodes of which each tells a leader, and which carry out transactions after a while."""

    def __init__(self, tells: Callable[[int], int | None], takes_s: Callable[[int], float]) -> None:
        self.tells, self.takes_s = tells, takes_s
        self.cluster = lambda node: cluster(self.tells(node))
        self.questions: list[tuple[float, int]] = []
        self.tries: list[int] = []

    async def send(
        self, url: str, _method: str, path: str, _data: bytes | None, _headers: Any, timeout_s: float
    ) -> NodeResponse:
        node = URLS.index(url)
        if path == "/v1/cluster":
            self.questions.append((asyncio.get_running_loop().time(), node))
            return self.cluster(node)
        self.tries.append(node)
        try:
            async with asyncio.timeout(timeout_s):
                await asyncio.sleep(self.takes_s(node))
        except TimeoutError as error:
            raise Failed("silence", done=True) from error
        return decided()

    def client(self, **fields: Any) -> Client:
        client = Client(URLS, **fields)
        client._sender.send = self.send  # type: ignore[method-assign]
        return client


def test_a_leader_without_power_is_left_as_soon_as_another_one_leads() -> None:
    async def main() -> None:
        nodes = Nodes(lambda _: 2, lambda node: 1e6 if node == 0 else 0.01)
        client = nodes.client()
        found = await asyncio.gather(*(timed(client.submit([Branch("stock")])) for _ in range(100)))
        assert all(result.committed for result, _ in found)
        assert max(took_s for _, took_s in found) < SILENCE_S + 0.1
        assert len(nodes.questions) == 1
        assert nodes.tries == [0] * 100 + [1] * 100
        await client.close()

    virtually(main())


def test_leader_checks_continue_while_there_is_no_leader() -> None:
    async def main() -> None:
        elected_s = asyncio.get_running_loop().time() + 2.5
        loop = asyncio.get_running_loop()
        nodes = Nodes(lambda _: 1 if loop.time() > elected_s else None, lambda node: 1e6 if node == 0 else 0.01)
        client = nodes.client()
        result, took_s = await timed(client.submit([Branch("stock")]))
        assert result.committed
        assert 2.5 < took_s < 2.8
        await client.close()

    virtually(main())


def test_a_slow_leader_causes_few_checks_and_no_duplicate_requests() -> None:
    async def main() -> None:
        nodes = Nodes(lambda _: 0, lambda _: 60.0)
        client = nodes.client(try_timeout_s=100.0)
        found = await asyncio.gather(*(client.submit([Branch("stock")], timeout_s=100.0) for _ in range(100)))
        assert all(result.committed for result in found)
        assert nodes.tries == [0] * 100
        assert len(nodes.questions) < 8
        assert 0 not in {node for _, node in nodes.questions}
        await client.close()

    virtually(main())


def test_a_call_is_redirected_once_even_if_nodes_disagree() -> None:
    async def main() -> None:
        nodes = Nodes(lambda node: (node + 1) % 3, lambda _: 3.0)
        client = nodes.client()
        assert (await client.submit([Branch("stock")])).committed
        assert nodes.tries == [0, 1]
        await client.close()

    virtually(main())


def test_leader_checks_ignore_responses_from_non_nodes() -> None:
    async def main() -> None:
        for body in (None, [], {}, {"nodes": 3, "leader": "n1"}, {"nodes": [{}], "leader": "n1"}, {"nodes": [None]}):
            nodes = Nodes(lambda _: 0, lambda _: 1e6)
            client = nodes.client(patience_s=1.0)
            odd = NodeResponse(status=200, body=body, retry_after_s=None, leader=None)

            async def send(
                url: str, method: str, path: str, *rest: Any, nodes: Any = nodes, odd: Any = odd
            ) -> NodeResponse:
                return odd if path == "/v1/cluster" else await nodes.send(url, method, path, *rest)

            client._sender.send = send  # type: ignore[method-assign]
            with pytest.raises(OutcomeUnknown, match="silence"):
                await client.submit([Branch("stock")], timeout_s=2.0)
            await client.close()

    virtually(main())


def test_a_leader_at_an_unknown_url_is_not_checked_repeatedly() -> None:
    async def main() -> None:
        nodes = Nodes(lambda _: 0, lambda _: 60.0)
        nodes.cluster = lambda _: NodeResponse(
            status=200,
            body={"leader": "n0", "nodes": [{"id": "n0", "url": "https://inside:7001"}]},
            retry_after_s=None,
            leader=None,
        )
        client = nodes.client(try_timeout_s=100.0)
        assert (await client.submit([Branch("stock")], timeout_s=100.0)).committed
        assert len(nodes.questions) < 20
        await client.close()

    virtually(main())


@pytest.mark.slow
def test_a_leader_without_power_is_also_left_at_once_when_some_transactions_are_always_slow() -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        dies_s = loop.time() + 120.0
        slow = iter(range(10**9))

        def takes_s(node: int) -> float:
            if node == 0:
                return 1e6 if loop.time() >= dies_s else 2.0 if next(slow) % 10 == 0 else 0.01
            return 0.01

        nodes = Nodes(lambda _: 0 if loop.time() < dies_s else 2, takes_s)
        client = nodes.client()
        calls = []
        while loop.time() < dies_s + 1.0:
            calls.append(asyncio.create_task(timed(client.submit([Branch("stock")]))))
            await asyncio.sleep(0.1)
        found = await asyncio.gather(*calls)
        assert all(result.committed for result, _ in found)
        assert max(took_s for _, took_s in found) < 2.0 + SILENCE_S + 0.1
        assert len(nodes.questions) < 5
        await client.close()

    virtually(main())
