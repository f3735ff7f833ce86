"""Sends messages to the participant as a node does, records them, and rolls back what they leave behind."""

import asyncio
import itertools
import json
import re
import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final

from outlast.coordinator import wire
from outlast.coordinator.protocol import messages as m
from outlast.coordinator.reading.json_text import Malformed, json_bytes

from ..http_client import ApiResponse, Caller, NotConnected, Unreachable, Unverified
from .caller import Compressed
from .model import SAGAS, TWO_PHASE, Protocol, word
from .rules import Broken, CannotCheck, Rule, Unsupported
from .target import Target

BRANCH: Final = "outlast-check"
_OWN_GID: Final = re.compile(r"check-[0-9a-f]{8}-.*")
_INVALID_RESPONSES: Final = 3
"""After this many invalid responses that do not report a temporary failure, a message is not retried."""
_SILENT_ATTEMPTS: Final = 3
"""How many attempts without any response fit into the timeout."""
_FIRST_CONTACT_S: Final = 3.0
_SHORTEST_PAUSE_S: Final = 0.01
_LONGEST_PAUSE_S: Final = 0.5
_ROUNDING: Final = Decimal("0.001")
"""The largest difference in the data that counts as a rounding error, as a fraction of the payload's effect."""


@dataclass(slots=True, eq=False)
class Branch:
    """A branch or step, with what a node would remember about it.

    acknowledged: the participant has reported work that only its record can take back.
    has_payload: false if a restore has lost the payload, so that messages have null instead.
    """

    gid: m.Gid
    name: str
    number: int
    acknowledged: bool = False
    result: bytes | None = None
    has_payload: bool = True


@dataclass(frozen=True, slots=True)
class Response:
    """A valid response, and its `word`."""

    answer: m.Answer
    word: str


class Player:
    """Plays the leaders of a cluster with a random name. Its epochs and gids only ever increase.

    accepted: for each supported protocol, the participant's response to work that succeeds.
    units: for each protocol, how much one piece of work changes the number that `Target.look` returns.
    reserves: the participant's votes have `"reserved": true`.
    prepares_two: the participant has prepared a branch while another was prepared.
    asks: the participant has asked for the outcome of an in-doubt branch, and has applied that outcome.
    records_refusals: the protocols in which the refusal of `Target.refused` has proved to be final.
    transcript: the messages of the current case, with their responses.
    last: the most recent response.
    """

    def __init__(self, target: Target, caller: Caller) -> None:
        self.target, self._caller = target, caller
        self.cluster = f"check-{secrets.token_hex(4)}"
        self.epoch = 1
        self.accepted: dict[Protocol, str] = {}
        self.units: dict[Protocol, Decimal] = {}
        self.reserves = False
        self.prepares_two = False
        self.asks = False
        self.records_refusals: set[Protocol] = set()
        self.transcript: list[str] = []
        self.last: Response | None = None
        self._sequence = 0
        self._numbers = itertools.count(1 + secrets.randbelow(10**9))  # a later run must not reuse them
        self._unfinished: dict[Branch, Protocol] = {}
        self._seen: Decimal | None = None
        self._reached = False

    # ------------------------------------------------------------------------------------------------ gids

    def new_epoch(self, at_least: int = 0) -> None:
        """Continue as the next leader."""
        self.epoch, self._sequence = max(self.epoch + 1, at_least), 0

    def gid(self, sequence: int) -> m.Gid:
        """A gid of the current epoch. Branches without a chosen gid come after it."""
        self._sequence = max(self._sequence, sequence)
        return m.Gid(self.cluster, self.epoch, sequence)

    def branch(self, gid: m.Gid | None = None, name: str = BRANCH) -> Branch:
        """A new branch, by default of a new transaction."""
        return Branch(gid or self.gid(self._sequence + 1), name, next(self._numbers))

    # ------------------------------------------------------------------------------------------------ messages

    def message(self, call: str, branch: Branch, *, refused: bool = False, kind: str = "step") -> m.Request:
        """Build a message, with the payload that is refused or with the one that succeeds."""
        gid, name = str(branch.gid), branch.name
        template = self.target.refused if refused else self.target.payload
        assert template is not None
        payload = template.replace("{n}", str(branch.number)).encode() if branch.has_payload else b"null"
        messages: dict[str, m.Request] = {
            "prepare": m.Prepare(gid, name, payload),
            "commit": m.Commit(gid, name),
            "abort": m.Abort(gid, name, acknowledged=branch.acknowledged),
            "do": m.Do(gid, name, payload, kind=kind, retry_errors=True),
            "undo": m.Undo(gid, name, payload, branch.result, acknowledged=branch.acknowledged),
            "halt": m.Halt(gid, name),
        }
        return messages[call]

    async def send(
        self,
        call: str,
        branch: Branch,
        *,
        refused: bool = False,
        kind: str = "step",
        epoch: int | None = None,
        floor: m.Gid | None = None,
        deadline_s: float | None = None,
        coordinators: tuple[str, ...] = (),
        size: int = 0,
    ) -> Response:
        """Send a message until it has a valid response. `Pending` counts only for a step that is meant to fail.

        size: pad the body to this many bytes.
        """
        message = self.message(call, branch, refused=refused, kind=kind)
        stamp = m.Stamp(
            epoch=self.epoch if epoch is None else epoch,
            floor=None if floor is None else str(floor),
            deadline_ms=round(1000 * (deadline_s or self.target.timeout_s)),
            coordinators=coordinators,
        )
        details = {
            f"branch {branch.name}": branch.name != BRANCH,
            f"epoch {stamp.epoch}": stamp.epoch != branch.gid.epoch,
            f"floor {floor}": floor is not None,
            f"kind {kind}": kind != "step",
            f"deadline_ms {stamp.deadline_ms}": deadline_s is not None,
            "the payload of --refused": refused,
            "payload null": not branch.has_payload,
            "acknowledged": getattr(message, "acknowledged", False),
            f"padded to {size // 1000} kB": size > 0,
        }
        shown = ", ".join([f"{call} {branch.gid}", *(text for text, applies in details.items() if applies)])

        def parse(response: ApiResponse) -> m.Answer:
            answer = wire.answer_from_wire(message, response.status, response.body)
            if type(answer) is not m.Pending:
                return answer
            if kind == "retry" and response.status == 200 and not response.body.get("retryable"):
                # A node would retry, but the participant means its refusal to be final.
                return m.Refused(answer.gid, answer.branch, answer.reason or "")
            # Without a reason, the work is still running. With one, an attempt has failed.
            if call == "do" and (
                (refused, kind) == (True, "retry") or (answer.reason and (refused or kind == "retry"))
            ):
                return answer
            raise Unreachable(f"pending: {answer.reason or 'no reason given'}")

        self._seen = None
        self.note_work(call, branch)
        body = _padded(wire.request_to_wire(message, stamp), size)
        try:
            answer = await self._request("POST", f"/{call}", body, parse, shown)
        except Unsupported:
            if call in ("prepare", "do") and (TWO_PHASE if call == "prepare" else SAGAS) not in self.accepted:
                self._unfinished.pop(branch, None)
                raise
            raise Broken(Rule.RESPONSES, f"/{call} is implemented, like the rest of its protocol") from None
        self.last = response = Response(answer, word(message, answer))
        reason = f" ({answer.reason})" if type(answer) is m.Refused else ""
        self.transcript.append(f"{shown} -> {response.word}{reason}")
        self._remember(call, branch, answer, kind)
        return response

    def note_work(self, call: str, branch: Branch) -> None:
        """Remember to roll the branch back, if `call` may start its work."""
        for protocol in (TWO_PHASE, SAGAS):
            if call == protocol.work:
                self._unfinished[branch] = protocol

    def _remember(self, call: str, branch: Branch, answer: m.Answer, kind: str) -> None:
        if type(answer) is m.Done:
            branch.acknowledged, branch.result = True, answer.result
        elif type(answer) is m.Started or (type(answer) is m.Prepared and answer.reserved):
            branch.acknowledged = True
        # A pivot or a retry step cannot be compensated.
        if isinstance(answer, m.Acked | m.StaleEpoch | m.Refused) or kind != "step":
            self._unfinished.pop(branch, None)
        elif type(answer) is not m.Contradicted:
            self.note_work(call, branch)  # again, because an overlapping rollback may have been acknowledged meanwhile

    async def expect(self, rule: Rule, wanted: str, call: str, branch: Branch, **options: Any) -> Response:
        """Like `send`. Any response other than `wanted` breaks `rule`."""
        response = await self.send(call, branch, **options)
        if response.word != wanted:
            raise Broken(rule, f"the response to the last {call} is {wanted}")
        return response

    async def start(self, rule: Rule, protocol: Protocol, branch: Branch, **options: Any) -> None:
        """Send work that must succeed."""
        await self.expect(rule, self.accepted[protocol], protocol.work, branch, **options)

    async def roll_back(self, rule: Rule, protocol: Protocol, branch: Branch, **options: Any) -> None:
        """Send an abort or a compensation that must be acknowledged."""
        await self.expect(rule, "aborted" if protocol is TWO_PHASE else "undone", protocol.rollback, branch, **options)

    async def open_sagas(self, floor: m.Gid, still_open: Sequence[m.Gid] = (), *, size: int = 0) -> None:
        """Send a list of open sagas, padded to `size` bytes. Raises `Unsupported`."""

        def parse(response: ApiResponse) -> None:
            if response.status != 200:
                raise Malformed(wire.failure(response.status, response.body))

        body = wire.open_sagas_to_wire(floor.cluster, self.epoch, floor.number, [gid.number for gid in still_open])
        shown = f"open_sagas, floor_gid {floor}, open_gids [{', '.join(map(str, still_open))}]"
        shown += f", padded to {size // 1000} kB" if size else ""
        await self._request("POST", "/open_sagas", _padded(body, size), parse, shown)
        self.transcript.append(f"{shown} -> 200")

    async def prepared(self) -> set[tuple[str, str]]:
        """The gid and name of each branch that the participant lists as prepared. Raises `Unsupported`.

        A participant whose database is slow may return a cached list. That list can be outdated without breaking any
        rule, so the request is retried.
        """

        def parse(response: ApiResponse) -> set[tuple[str, str]] | None:
            if response.status != 200:
                raise Malformed(wire.failure(response.status, response.body))
            try:
                rows = response.body["branches"]
                if response.body.get("remembered") is True:
                    return None
                return {(str(row["gid"]), str(row["branch"])) for row in rows if row["state"] == "prepared"}
            except KeyError, TypeError:
                raise Malformed('the body is not {"branches": [{"gid", "branch", "state"}]}') from None

        began_s, pause_s = time.monotonic(), _SHORTEST_PAUSE_S
        while (listed := await self._request("GET", "/branches", None, parse, "GET /branches")) is None:
            if time.monotonic() - began_s >= self.target.timeout_s:
                raise CannotCheck(
                    "GET /branches keeps returning a cached list, because the participant's database is slow to list "
                    "its prepared branches. Check the database, or raise the participant's list_within_s setting"
                )
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        return listed

    @property
    def connections(self) -> int:
        """How many connections to the participant have been opened."""
        return self._caller.connections

    async def connect(self) -> None:
        """Raise `CannotCheck` if the participant cannot be reached, or rejects the token."""
        with suppress(Unsupported, Broken):  # a later case judges the response
            await self.prepared()

    async def _request[T](
        self, method: str, path: str, body: object, parse: Callable[[ApiResponse], T], shown: str
    ) -> T:
        """Retry a request until `parse` accepts the response."""
        timeout_s, try_s = self.target.timeout_s, self.target.timeout_s / _SILENT_ATTEMPTS
        began_s, pause_s, invalid = time.monotonic(), _SHORTEST_PAUSE_S, 0
        while True:
            try:
                response = await self._caller.once(method, self.target.url + path, body=body, within_s=try_s)
                self._reached = True
                if response.status in (401, 403):
                    raise CannotCheck(
                        f"the participant rejects {method} {path} ({response.trouble:.200}): "
                        "give its token with --participant-token-file"
                    )
                if response.status in wire.NO_SUCH_CALL:
                    self.transcript.append(f"{shown} -> {response.status}")
                    raise Unsupported(f"the participant responds to {method} {path} with {response.status}")
                return parse(response)
            except Unverified as error:
                raise CannotCheck(str(error)) from error
            except NotConnected as error:
                if time.monotonic() - began_s >= (timeout_s if self._reached else min(timeout_s, _FIRST_CONTACT_S)):
                    raise CannotCheck(f"{error}; is the participant running?") from error
            except (Unreachable, Malformed) as error:
                why = str(error)
                if isinstance(error, Compressed) and not _is_temporary(error.status):
                    invalid += 1
                elif isinstance(error, Malformed) and not _is_temporary(response.status):
                    invalid += 1
                    why = f"{response.status} {json.dumps(response.body, default=str):.200} ({error})"
                if invalid >= _INVALID_RESPONSES or time.monotonic() - began_s >= timeout_s:
                    self.transcript.append(f"{shown} -> {why}")
                    expected = "a documented response" if invalid else "a final response within --timeout"
                    raise Broken(Rule.RESPONSES, f"{expected}; a node would keep retrying this request") from error
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)

    # ------------------------------------------------------------------------------------------------ data

    async def look(self) -> Decimal:
        """The number that the work changes, or 0 if there is no way to see it. Nothing may be prepared."""
        if self._seen is None:
            self._seen = Decimal(0) if self.target.look is None else await self.target.look()
        return self._seen

    async def expect_change(self, rule: Rule, before: Decimal, wanted: Decimal) -> None:
        """A change of the data by any amount other than `wanted` breaks `rule`."""
        change = await self.look() - before
        # Fractions may come from floating-point data, where the same work does not always make exactly the same change.
        is_exact = all(number == number.to_integral_value() for number in (before, change, wanted))
        smallest_unit = min((abs(unit) for unit in self.units.values() if unit), default=Decimal(0))
        if abs(change - wanted) > (0 if is_exact else _ROUNDING * smallest_unit):
            self.transcript.append(f"the output of --look changed by {change:f}")
            expected = f"changes by {wanted:f}" if wanted else "does not change"
            raise Broken(rule, f"the output of --look {expected}")

    # ------------------------------------------------------------------------------------------------ cleaning up

    async def finish_case(self) -> None:
        """Roll back the branches and steps that the case has left unfinished."""
        for branch, protocol in list(self._unfinished.items()):
            await self.send(protocol.rollback, branch)
            self._unfinished.pop(branch, None)

    async def sweep(self) -> list[str]:
        """Roll back all unfinished work of this run, and abort the prepared branches of any run of the check.

        Returns the gids that may still be prepared.
        """
        doubtful = {str(branch.gid) for branch, protocol in self._unfinished.items() if protocol is TWO_PHASE}
        try:
            for branch, protocol in list(self._unfinished.items()):
                with suppress(Broken, Unsupported):  # the branch stays doubtful, and the others are still rolled back
                    await self.send(protocol.rollback, branch)
                    doubtful.discard(str(branch.gid))
                self._unfinished.pop(branch, None)
            for gid, name in (listed := await self._own_prepared()):
                doubtful.add(gid)
                if (parsed := m.Gid.parse(gid)) is not None:
                    await self.send("abort", self.branch(parsed, name), epoch=parsed.epoch)
            return sorted({gid for gid, _ in await self._own_prepared()}) if listed else []
        except Broken, Unsupported, CannotCheck:
            return sorted(doubtful)

    async def _own_prepared(self) -> list[tuple[str, str]]:
        return [(gid, name) for gid, name in await self.prepared() if _OWN_GID.fullmatch(gid) and BRANCH in name]


def _is_temporary(status: int) -> bool:
    return status >= 500 or status in (408, 429)


def _padded(body: dict[str, Any], size: int) -> dict[str, Any]:
    """Add a field that participants ignore. A larger payload or result could end up in the participant's data."""
    missing = size - len(json_bytes(body | {"padding": ""}))
    return body | {"padding": "x" * missing} if missing > 0 else body
