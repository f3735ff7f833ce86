"""Nodes that answer a client from a script."""

import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from outlast.coordinator.client import (
    Client,
)
from tests.support.participants import Heard, Rule, ScriptedParticipant, http

GID = "test-1-0"


def transaction(decision: str | None = "commit", state: str | None = None, **fields: Any) -> dict[str, Any]:
    states = {None: "preparing", "commit": "committing", "abort": "aborting"}
    return {
        "gid": GID,
        "protocol": "2pc",
        "state": state or states[decision],
        "decision": decision,
        "reason": None,
        "retryable": False,
        "epoch": 1,
        "branches": [{"branch": "stock", "participant": "stock", "state": "prepared", "reason": None}],
        "started_at": "2026-01-31T12:00:00.000Z",
        "decided_at": None if decision is None else "2026-01-31T12:00:00.500Z",
        "ended_at": "2026-01-31T12:00:01.000Z" if state in ("committed", "aborted") else None,
        **fields,
    }


def problem(status: int, code: str, *, retry_after_s: float | None = None, detail: str = "D") -> bytes:
    body: dict[str, Any] = {"type": f"urn:x:{code}", "title": "T", "status": status, "detail": detail, "code": code}
    headers = {"Content-Type": "application/problem+json"}
    if retry_after_s is not None:
        body["retry_after_s"] = retry_after_s
        headers["Retry-After"] = str(max(1, round(retry_after_s)))
    return http(status, body, headers=headers)


@dataclass(slots=True, eq=False)
class Nodes:
    """Servers that pretend to be nodes, and the pauses that the client makes instead of sleeping."""

    servers: list[ScriptedParticipant]
    pauses: list[float] = field(default_factory=list)

    def client(self, **fields: Any) -> Client:
        fields = {"rng": random.Random(1), "try_timeout_s": 5.0, **fields}
        client = Client([server.url for server in self.servers], **fields)
        # On a busy machine, the client would ask another node who leads, and use up one of that node's answers.
        client._calls._silences.send = lambda *request: client._sender.send(*request)  # noqa: PLW0108  # tests patch it
        return client

    def heard(self) -> list[Heard]:
        return [heard for server in self.servers for heard in server.heard]


@asynccontextmanager
async def scripted_nodes(*rules: Rule) -> AsyncIterator[Nodes]:
    async with AsyncExitStack() as stack:
        yield Nodes([await stack.enter_async_context(ScriptedParticipant(rule)) for rule in rules])


def each(*answers: bytes | Rule | None) -> Rule:
    """The answers in turn, the last one for ever."""
    rest = list(answers)

    def rule(heard: Heard) -> Any:
        answer = rest.pop(0) if len(rest) > 1 else rest[0]
        return answer(heard) if callable(answer) else answer

    return rule


OK = http(200, transaction())
