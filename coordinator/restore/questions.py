"""Queries participants for their records, and validates the responses, which may end up in the log."""

import asyncio
import ssl
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import quote, urlsplit

import aiohttp

from ..config import NodeConfig
from ..ledger.ledger import Ledger
from ..ledger.verdicts import Participant
from ..levels import level_of_name
from ..protocol.causes import cause_in
from ..protocol.messages import Gid
from ..protocol.transaction import StepKind
from ..reading.addresses import is_loopback, why_unanswered
from ..reading.json_text import Malformed, json_bytes, json_value, whole
from ..reading.names import valid_participant
from ..wire import why_result_lost
from .reconcile import ParticipantRecords, RecordedStep

_ANSWER_BYTES_MAX: Final = 8 << 20
_BRANCHES_MAX: Final = 1_000
"""The most branches of one transaction at one participant, unless `max_branches` is higher. They share one entry."""
_ASKS_AT_ONCE: Final = 16
_KINDS: Final = {str(kind): kind for kind in StepKind if kind is not StepKind.WAIT}


class NoAnswer(Exception):
    """The participant gave no valid response. `status` is the HTTP status, if there was a response."""

    def __init__(self, text: str, status: int | None = None) -> None:
        super().__init__(text)
        self.status = status


class NoResponse(NoAnswer):
    """The participant could not be reached, or did not respond in time."""


class ListedBranch(NamedTuple):
    """A branch that a participant lists.

    For a saga step, `step` is its record, and `result` is what it returned. If the participant could not store the
    result, `result_lost` says why.
    """

    gid: str
    branch: str
    state: str
    step: RecordedStep | None = None
    result: bytes | None = None
    result_lost: str | None = None


class ParticipantQueries:
    """Sends queries to participants, with limited concurrency. `token_for` returns a participant's token."""

    def __init__(
        self,
        config: NodeConfig,
        ledger: Ledger,
        tls: ssl.SSLContext | None,
        token_for: Callable[[str], str | None] = lambda _name: None,
    ) -> None:
        self._token_for = token_for
        self._config = config
        self._ledger = ledger
        self._tls = tls
        self._sessions: dict[bool, aiohttp.ClientSession] = {}
        """By whether the session opens a new connection for every request."""
        self._gate = asyncio.Semaphore(_ASKS_AT_ONCE)
        """Time spent waiting here does not count towards a timeout, so a hanging participant cannot fail the others."""

    async def close(self) -> None:
        """Close all connections."""
        for session in list(self._sessions.values()):
            await session.close()

    # -------------------------------------------------------------------------------------------- about transactions

    async def epoch(self, participant: Participant) -> int | None:
        """The highest epoch that the participant has seen, or None if it does not report one. Raises `NoAnswer`."""
        body = await self.get(participant, f"/branches?gid={Gid(self._ledger.cluster, 1, 0)}")
        return whole(body.get("epoch"))

    async def known(self, participant: Participant, gids: Sequence[str]) -> Mapping[str, ParticipantRecords]:
        """Return the participant's records of these transactions. Raises `NoAnswer`."""
        body = await self.get(participant, "/branches?" + "&".join(f"gid={quote(gid)}" for gid in gids))
        rows = self.rows(body)
        floor, ended = body.get("floor"), body.get("ended")
        bound = Gid.parse(floor) if isinstance(floor, str) else None
        sagas_ended = {each for each in ended if isinstance(each, str)} if isinstance(ended, list) else set()
        answers = {}
        for gid in gids:
            parsed = Gid.parse(gid)
            mine = [row for row in rows if row.gid == gid]
            answers[gid] = ParticipantRecords(
                branches=tuple((row.branch, row.state) for row in mine if row.step is None),
                can_tell=body.get("known") is True,
                may_omit_prepared=body.get("total", len(rows)) != len(rows) or body.get("working", 0) != 0,
                ended=bound is not None and parsed is not None and parsed.number < bound.number,
                steps=tuple(row.step for row in mine if row.step is not None),
                tells_steps=body.get("steps") is True,
                saga_ended=gid in sagas_ended,
                tells_ended=isinstance(ended, list),
            )
        return answers

    async def results(self, participant: Participant, gid: str) -> Mapping[str, ListedBranch]:
        """The saga's steps at this participant that have a result or have lost it. Raises `NoAnswer`."""
        rows = self.rows(await self.get(participant, f"/branches?gid={quote(gid)}&results=true"))
        return {row.branch: row for row in rows if row.gid == gid and (row.result is not None or row.result_lost)}

    def rows(self, body: dict[str, Any]) -> list[ListedBranch]:
        """The branches in a response, validated so that they can be logged. Raises `NoAnswer`."""
        rows = _rows(body)
        ours = Counter(row.gid for row in rows if self._ledger.own_gid(row.gid) is not None)
        for row in rows:
            if row.gid in ours and not valid_participant(row.branch):
                raise NoAnswer("GET /branches returned an invalid branch name")
            if row.gid in ours and (level := level_of_name(row.branch)) > self._ledger.level:
                raise NoAnswer(
                    f"it holds the branch {row.branch!r} of {row.gid}, and such names need level {level}, but this "
                    f"cluster is at level {self._ledger.level} until every node runs the newer version"
                )
        if max(ours.values(), default=0) > max(_BRANCHES_MAX, self._config.limits.max_branches):
            raise NoAnswer("GET /branches returned more branches than a transaction of this cluster can have")
        return rows

    # -------------------------------------------------------------------------------------------- over HTTP

    async def get(
        self, participant: Participant, path: str, *, within_s: float | None = None, new_connection: bool = False
    ) -> dict[str, Any]:
        """GET `path` from the participant. within_s: a shorter timeout than usual. Raises `NoAnswer`."""
        return await self._call(participant, path, None, within_s, new_connection=new_connection)

    async def tell(self, participant: Participant, path: str, told: dict[str, Any]) -> dict[str, Any]:
        """POST the message `told` to the participant, and return the response. Raises `NoAnswer`."""
        return await self._call(participant, path, told)

    async def _call(
        self,
        participant: Participant,
        path: str,
        told: dict[str, Any] | None,
        within_s: float | None = None,
        *,
        new_connection: bool = False,
    ) -> dict[str, Any]:
        within_s = within_s or self._config.timing.participant_timeout_s
        url = participant.url.rstrip("/") + path
        method = "GET" if told is None else "POST"
        what = f"{method} {path.partition('?')[0]}"
        token = self._token_for(participant.name)
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        try:
            parts = urlsplit(url)
            if token is not None and parts.scheme != "https" and not is_loopback(parts.hostname or ""):
                raise NoAnswer("a token can be sent to a non-loopback address only over TLS; register an https URL")
            session = self._session(force_close=new_connection)
            async with (
                self._gate,
                asyncio.timeout(within_s),
                session.request(method, url, json=told, headers=headers, allow_redirects=False) as response,
            ):
                raw = await response.content.read(_ANSWER_BYTES_MAX)
                while not response.content.at_eof() and len(raw) < _ANSWER_BYTES_MAX:
                    raw += await response.content.read(_ANSWER_BYTES_MAX - len(raw))
                if response.status != 200 and (told is None or response.status != 409):  # 409 is an answer, too
                    raise NoAnswer(_cause(raw) or f"{what} returned status {response.status}", response.status)
        except TimeoutError as error:
            raise NoResponse(f"no answer within {within_s:g} s") from error
        except aiohttp.ClientConnectorCertificateError as error:
            raise NoResponse(why_unanswered(error)) from error
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise NoResponse(f"no answer: {why_unanswered(error)}") from error
        return _object(raw, what)

    def _session(self, *, force_close: bool) -> aiohttp.ClientSession:
        if force_close not in self._sessions:
            self._sessions[force_close] = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=_ASKS_AT_ONCE, ssl=self._tls or True, force_close=force_close),
                cookie_jar=aiohttp.DummyCookieJar(),
                timeout=aiohttp.ClientTimeout(total=None, sock_connect=self._config.timing.connect_timeout_s),
            )
        return self._sessions[force_close]


def _cause(raw: bytes) -> str | None:
    """Why the participant cannot use its database, if its error response says so."""
    try:
        cause = cause_in(json_value(raw))
    except Malformed:
        return None
    return None if cause is None else cause.text


def _object(raw: bytes, what: str) -> dict[str, Any]:
    """The JSON object in the answer to `what`. Raises `NoAnswer`."""
    try:
        body = json_value(raw)
    except Malformed as error:
        raise NoAnswer(f"{what} returned invalid JSON: {error}") from error
    if not isinstance(body, dict):
        raise NoAnswer(f"{what} returned JSON that is not an object")
    return body


def _rows(body: dict[str, Any]) -> list[ListedBranch]:
    """The branches in a response. Raises `NoAnswer`."""
    rows = body.get("branches")
    if not isinstance(rows, list):
        raise NoAnswer("the response to GET /branches has no list of branches")
    found = []
    for row in rows:
        match row:
            case {"gid": str(gid), "branch": str(branch), "state": str(state)}:
                found.append(ListedBranch(gid, branch, state, _step(row), _result(row), why_result_lost(row)))
            case _:
                raise NoAnswer("GET /branches returned a malformed branch")
    if len({(row.gid, row.branch) for row in found}) != len(found):
        raise NoAnswer("GET /branches returned the same branch twice")
    return found


def _result(row: Mapping[str, Any]) -> bytes | None:
    """A step's result as JSON text, or None if there is none. Raises `NoAnswer`."""
    if row.get("result") is None:
        return None
    try:
        return json_bytes(row["result"])
    except Malformed as error:
        raise NoAnswer(f"GET /branches returned a result that cannot be stored: {error}") from error


def _step(row: Mapping[str, Any]) -> RecordedStep | None:
    """The record of a saga step, or None if the branch is not a step. Raises `NoAnswer`."""
    if row.get("kind") is None:
        return None
    kind = _KINDS.get(row["kind"]) if isinstance(row["kind"], str) else None
    after, deciding = row.get("after") or [], row.get("deciding")
    deciding = 1 if deciding is None else whole(deciding)
    if kind is None or not isinstance(after, list) or deciding is None:
        raise NoAnswer("GET /branches returned a malformed saga step")
    if not all(isinstance(name, str) for name in after):
        raise NoAnswer("GET /branches returned a step whose `after` is not a list of names")
    return RecordedStep(name=row["branch"], state=row["state"], kind=kind, after=tuple(after), deciding=deciding)
