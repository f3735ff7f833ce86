"""Watches the messages between a coordinator and one participant, and can delay or falsify them.

A `Proxy` is a small reverse proxy in the calling process. Register the participant under the proxy's URL, and every
message about a branch goes through it: prepare, commit and abort, and for sagas do, undo and halt. Messages may be
single or batched, in JSON or msgpack. The proxy records when each branch was seen prepared and finished, or done and
undone, and can interfere on request:

    hold = proxy.hold(is_decision)          # from now on no commit and no abort gets through
    held = await hold.wait(1)             # ... one is waiting: the decision is made, and not delivered
    await cluster.kill_leader()           # the worst moment
    hold.drop()                           # lost on the wire, as if the sender had died a moment earlier

    proxy.misbehave(garbage(), is_prepare)  # the participant answers prepares with nonsense, until `proxy.behave()`

Production code does not know about the proxy: it sees a participant that is slow, misbehaves, or is down.

When only some messages of a batch are held, the others go to the participant at once and take effect there, as if the
batch had been split. The response to the batch waits for its last message.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from types import TracebackType
from typing import Any, Final, NamedTuple

import aiohttp
from aiohttp import web

from outlast.coordinator.reading.json_text import Malformed, json_value
from outlast.coordinator.wire import MSGPACK_TYPE, batch_from_bytes, batch_to_bytes

from ..local.ports import HOST
from .false_answers import FalseAnswer, error

MAX_BODY_BYTES: Final = 64 << 20
MAX_BRANCHES: Final = 1_000_000
"""The most branches whose times are kept. The proxy is only for tests and demos, and fails beyond this limit."""

_CALLS: Final = frozenset({"prepare", "commit", "abort", "do", "undo", "halt"})
_FINAL: Final = frozenset({"committed", "aborted", "read_only", "refused", "done"})
"""Votes and states after which a branch is finished; a step that has only started is not."""

_HOP_BY_HOP: Final = frozenset(
    {"connection", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade", "content-length", "host"}
)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Message:
    """One message about a branch on its way. `at_s`: on the monotonic clock, when it reached the proxy."""

    call: str
    gid: str
    branch: str
    body: dict[str, Any]
    at_s: float
    batched: bool


Match = Callable[[Message], bool]
"""A predicate that selects messages."""


def is_any(_: Message) -> bool:
    """Every message."""
    return True


def is_prepare(message: Message) -> bool:
    """Prepares."""
    return message.call == "prepare"


def is_decision(message: Message) -> bool:
    """Commits and aborts."""
    return message.call in ("commit", "abort")


def is_commit(message: Message) -> bool:
    """Commits."""
    return message.call == "commit"


def of_gid(gid: str) -> Match:
    """Messages of one transaction."""
    return lambda message: message.gid == gid


@dataclass(slots=True, kw_only=True)
class BranchTimes:
    """What was seen of one branch; seconds on the monotonic clock, taken when the participant's answer was here.

    prepared_s: of the first vote "prepared".
    finished_s: of the first ack of a commit or an abort, or of a read-only vote or a refusal; of a step of a saga, of
        the first answer that it is done or refused.
    outcome: committed, aborted, read_only, refused or done, as it was at `finished_s`.
    undone_s: of the first ack of an undo, also where nothing had been done.
    """

    prepared_s: float | None = None
    finished_s: float | None = None
    outcome: str | None = None
    undone_s: float | None = None

    @property
    def seen_since_s(self) -> float | None:
        """When the branch's effects became visible to others, or None if they have not."""
        return self.finished_s if self.outcome in ("committed", "done") else None

    def locked_s(self, now_s: float) -> float:
        """How long it was, or has been by now, prepared."""
        if self.prepared_s is None:
            return 0.0
        # Answers on different connections can arrive out of order, which must not yield a negative duration.
        return max(0.0, (now_s if self.finished_s is None else self.finished_s) - self.prepared_s)


class _Verdict(Enum):
    FORWARD = "forward"
    DROP = "drop"


class Hold:
    """Holds matching messages in the proxy until `release`, `drop` or `fail` is called."""

    def __init__(self, match: Match, forget: Callable[[Hold], None]) -> None:
        self.match = match
        self.held: list[Message] = []
        """Every held message, in order of arrival. Each resend of a message is listed separately."""
        self._forget = forget
        self._verdict: asyncio.Future[_Verdict | FalseAnswer] = asyncio.get_running_loop().create_future()
        self._arrived = asyncio.Condition()

    async def wait(self, count: int = 1, *, within_s: float = 60.0) -> list[Message]:
        """The first messages held, once there are `count`. Raises `TimeoutError`."""

        async def arrived() -> None:
            async with self._arrived:
                await self._arrived.wait_for(lambda: len(self.held) >= count)

        try:
            await asyncio.wait_for(arrived(), within_s)
        except TimeoutError as error:
            raise TimeoutError(f"{len(self.held)} of {count} messages held within {within_s:g} s") from error
        return self.held[:]

    def release(self) -> None:
        """Stops holding, and forwards the held messages. As on a real network, that includes those of a dead sender."""
        self._end(_Verdict.FORWARD)

    def drop(self) -> None:
        """Stops holding, and drops the held messages: the participant gets nothing, and the sender is disconnected."""
        self._end(_Verdict.DROP)

    def fail(self, answer: FalseAnswer | None = None) -> None:
        """Answer them without asking the participant, by default with status 500. Stop holding."""
        self._end(answer or error())

    def _end(self, verdict: _Verdict | FalseAnswer) -> None:
        self._forget(self)
        if not self._verdict.done():
            self._verdict.set_result(verdict)

    async def stop(self, message: Message) -> _Verdict | FalseAnswer:
        """Keep `message` until this ends. For the proxy's own use."""
        self.held.append(message)
        async with self._arrived:
            self._arrived.notify_all()
        return await asyncio.shield(self._verdict)


class _Rule(NamedTuple):
    answer: FalseAnswer
    match: Match


class _HangUp(Exception):
    """Cut the connection."""


class Proxy:
    """A proxy in front of the participant at `target`. Use it as an async context manager, or call `start` and `stop`.

    port: the port to listen on, or 0 for any free port. A restarted proxy keeps its port.
    host: the address to listen on.
    """

    def __init__(self, target: str, *, name: str = "participant", port: int = 0, host: str = HOST) -> None:
        self.name = name
        self.target = target.rstrip("/")
        self.messages = 0
        """The number of branch messages received, including resends."""
        self.branches: dict[tuple[str, str], BranchTimes] = {}
        """By gid and branch."""
        self.watchers: list[Callable[[Message, int, Any], None]] = []
        """Called with each message, the status and the body that the participant answered it with."""
        self._host = host
        self._port = port
        self._holds: list[Hold] = []
        self._rules: list[_Rule] = []
        self._stopping = asyncio.Event()
        self._runner: web.AppRunner | None = None
        self._session: aiohttp.ClientSession | None = None

    @property
    def url(self) -> str:
        """The URL under which to register the participant. Available after `start`, or if a port was given."""
        assert self._port, "the proxy has not been started"
        return f"http://{self._host}:{self._port}"

    async def __aenter__(self) -> Proxy:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    async def start(self) -> None:
        """Listen. Raises `OSError` when the port is in use."""
        self._stopping.clear()
        app = web.Application(client_max_size=MAX_BODY_BYTES)
        app.router.add_route("*", "/{path:.*}", self._handle)
        # When the proxy stops, no client waits for the messages that are still held.
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        site = web.TCPSite(self._runner, self._host, self._port)
        await site.start()
        self._port = self._runner.addresses[0][1]
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0),
            timeout=aiohttp.ClientTimeout(total=None),
            auto_decompress=False,
            cookie_jar=aiohttp.DummyCookieJar(),
        )

    async def stop(self) -> None:
        """Stop listening; whatever is held is dropped."""
        self._stopping.set()
        for hold in self._holds[:]:
            hold.drop()
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None
        if self._session is not None:
            await self._session.close()
            self._session = None

    # -------------------------------------------------------------------------------------------- fault injection

    def hold(self, match: Match = is_any) -> Hold:
        """Holds matching messages until the returned hold is ended. If several holds match, the oldest applies."""
        hold = Hold(match, lambda ended: self._holds.remove(ended) if ended in self._holds else None)
        self._holds.append(hold)
        return hold

    def misbehave(self, answer: FalseAnswer, match: Match = is_any) -> None:
        """Answers matching messages with `answer` in the participant's place.

        If several rules match, the newest wins.
        """
        self._rules.insert(0, _Rule(answer, match))

    def behave(self) -> None:
        """Forget every `misbehave`."""
        self._rules.clear()

    def prepared_now(self) -> dict[tuple[str, str], BranchTimes]:
        """Branches that were seen prepared and not finished yet."""
        return {
            key: times
            for key, times in self.branches.items()
            if times.prepared_s is not None and times.finished_s is None
        }

    def longest_prepared_s(self) -> float:
        """The longest time that any branch was, or has been by now, seen prepared."""
        now_s = time.monotonic()
        return max((times.locked_s(now_s) for times in self.branches.values()), default=0.0)

    # -------------------------------------------------------------------------------------------- the proxy

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        raw = await request.read()
        path = request.match_info["path"]
        try:
            if request.method == "POST" and path in _CALLS:
                body = json_value(raw)
                if isinstance(body, dict):
                    return await self._single(request, path, body)
            elif request.method == "POST" and path == "batch":
                items = batch_from_bytes(request.content_type, raw)
                if items and all(isinstance(item, dict) for item in items):
                    return await self._batch(request, items)
        except Malformed:
            pass  # the proxy does not judge it: the participant gets it
        except _HangUp:
            return self._cut(request)
        try:
            status, headers, answer = await self._ask(request, request.path_qs, raw)
        except _HangUp:
            return self._cut(request)
        return web.Response(status=status, body=answer, headers=headers)

    def _cut(self, request: web.Request) -> web.Response:
        """An answer that is never sent, because the connection is closed first."""
        if request.transport is not None:
            request.transport.abort()
        return web.Response()

    async def _single(self, request: web.Request, call: str, body: dict[str, Any]) -> web.StreamResponse:
        message = self._message(call, body, batched=False)
        verdict = await self._judge(message)
        if isinstance(verdict, FalseAnswer):
            if verdict.delivered:
                await self._relay_single(request, message)
            return await self._bad(verdict)
        if verdict is _Verdict.DROP:
            raise _HangUp
        status, headers, raw = await self._relay_single(request, message)
        return web.Response(status=status, body=raw, headers=headers)

    async def _relay_single(self, request: web.Request, message: Message) -> tuple[int, list[tuple[str, str]], bytes]:
        status, headers, raw = await self._ask(request, f"/{message.call}", await request.read())
        try:
            answer = json_value(raw)
        except Malformed:
            answer = None
        self._saw(message, status, answer)
        return status, headers, raw

    async def _batch(self, request: web.Request, items: list[dict[str, Any]]) -> web.StreamResponse:
        messages = [self._message(str(item.get("call")), item, batched=True) for item in items]
        holds = [self._hold_for(message) for message in messages]
        if not any(holds) and not any(self._rule_for(message) for message in messages):
            status, headers, raw, _ = await self._relay_batch(request, messages)
            return web.Response(status=status, body=raw, headers=headers)
        # There are at most two groups: messages that pass at once, and messages that wait for a hold.
        groups: dict[int, list[int]] = {}
        for index, hold in enumerate(holds):
            groups.setdefault(id(hold), []).append(index)
        results = await asyncio.gather(
            *(self._wave(request, [messages[index] for index in wave]) for wave in groups.values())
        )
        answers: list[Any] = [None] * len(items)
        for wave, got in zip(groups.values(), results, strict=True):
            if isinstance(got, web.StreamResponse):
                return got
            for index, answer in zip(wave, got, strict=True):
                answers[index] = answer
        content_type, raw = batch_to_bytes(answers)
        return web.Response(body=raw, content_type=content_type)

    async def _wave(self, request: web.Request, messages: list[Message]) -> list[Any] | web.StreamResponse:
        """Returns the answers to a group of batched messages that are held or forwarded together."""
        verdicts = await asyncio.gather(*(self._judge(message) for message in messages))
        if _Verdict.DROP in verdicts:
            raise _HangUp
        through = [
            message
            for message, verdict in zip(messages, verdicts, strict=True)
            if not isinstance(verdict, FalseAnswer) or verdict.delivered
        ]
        real: dict[int, Any] = {}
        if through:
            status, headers, raw, answers = await self._relay_batch(request, through)
            if answers is None:
                return web.Response(status=status, body=raw, headers=headers)
            real = {id(message): answer for message, answer in zip(through, answers, strict=True)}
        merged: list[Any] = []
        for message, verdict in zip(messages, verdicts, strict=True):
            if isinstance(verdict, FalseAnswer):
                if not isinstance(verdict.item, dict):
                    return await self._bad(verdict)
                merged.append({"status": verdict.status, **verdict.item})
            else:
                merged.append(real[id(message)])
        return merged

    async def _relay_batch(
        self, request: web.Request, messages: Sequence[Message]
    ) -> tuple[int, list[tuple[str, str]], bytes, list[Any] | None]:
        """The participant's answer, and its items when it is one to a batch."""
        content_type, body = batch_to_bytes([message.body for message in messages])
        status, headers, raw = await self._ask(request, "/batch", body, content_type)
        try:
            answers = batch_from_bytes(_content_type(headers), raw) if status == 200 else None
        except Malformed:
            answers = None
        if answers is None or len(answers) != len(messages):
            return status, headers, raw, None
        for message, answer in zip(messages, answers, strict=True):
            known = answer.get("status") if isinstance(answer, dict) else None
            self._saw(message, known if isinstance(known, int) else 0, answer)
        return status, headers, raw, answers

    async def _ask(
        self, request: web.Request, path: str, body: bytes, content_type: str | None = None
    ) -> tuple[int, list[tuple[str, str]], bytes]:
        """What the participant answers. Raises `_HangUp` when it does not."""
        assert self._session is not None, "the proxy is listening"
        headers = [(name, value) for name, value in request.headers.items() if name.lower() not in _HOP_BY_HOP]
        if content_type is not None:
            headers = [pair for pair in headers if pair[0].lower() != "content-type"]
            headers.append(("Content-Type", content_type))
        try:
            async with self._session.request(
                request.method,
                self.target + path,
                data=body or None,
                headers=headers,
                allow_redirects=False,
                skip_auto_headers=("User-Agent", "Accept-Encoding", "Accept", "Content-Type"),
            ) as response:
                raw = await response.read()
        except (aiohttp.ClientError, OSError) as error:
            raise _HangUp from error
        kept = [(name, value) for name, value in response.headers.items() if name.lower() not in _HOP_BY_HOP]
        return response.status, kept, raw

    # -------------------------------------------------------------------------------------------- judging and noting

    def _message(self, call: str, body: dict[str, Any], *, batched: bool) -> Message:
        self.messages += 1
        return Message(
            call=call,
            gid=str(body.get("gid")),
            branch=str(body.get("branch")),
            body=body,
            at_s=time.monotonic(),
            batched=batched,
        )

    def _hold_for(self, message: Message) -> Hold | None:
        return next((hold for hold in self._holds if hold.match(message)), None)

    def _rule_for(self, message: Message) -> _Rule | None:
        return next((rule for rule in self._rules if rule.match(message)), None)

    async def _judge(self, message: Message) -> _Verdict | FalseAnswer:
        hold = self._hold_for(message)
        if hold is not None:
            verdict = await hold.stop(message)
            if verdict is not _Verdict.FORWARD:
                return verdict
        rule = self._rule_for(message)
        return _Verdict.FORWARD if rule is None else rule.answer

    async def _bad(self, answer: FalseAnswer) -> web.StreamResponse:
        if answer.status == 0:
            # Until the proxy stops: the server forgets requests whose sender has given up, and does not end them.
            await self._stopping.wait()
        if answer.status in (0, -1):
            raise _HangUp
        return web.Response(status=answer.status, body=answer.raw, headers=list(answer.headers))

    def _saw(self, message: Message, status: int, answer: Any) -> None:
        if isinstance(answer, dict) and status == 200:
            now_s = time.monotonic()
            key = (message.gid, message.branch)
            assert len(self.branches) < MAX_BRANCHES, "a proxy is for runs of limited length"
            times = self.branches.setdefault(key, BranchTimes())
            said = answer.get("vote" if message.call == "prepare" else "state")
            if said == "prepared":
                if times.prepared_s is None:
                    times.prepared_s = now_s
            elif said == "undone":
                if times.undone_s is None:
                    times.undone_s = now_s
            elif said in _FINAL and times.finished_s is None:
                times.finished_s, times.outcome = now_s, said
        for watcher in self.watchers:
            watcher(message, status, answer)


def _content_type(headers: list[tuple[str, str]]) -> str:
    value = next((value for name, value in headers if name.lower() == "content-type"), "")
    return MSGPACK_TYPE if value.partition(";")[0].strip() == MSGPACK_TYPE else value
