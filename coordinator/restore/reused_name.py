"""Refuses transactions whose participant has served an earlier cluster with the same name.

A cluster that starts again on empty data directories issues the same gids again. A participant would take a new prepare
for a duplicate, and answer it from the earlier transaction's record without doing the work. So before a leader first
uses a participant in its epoch, it asks for the participant's records, and looks for something that this cluster cannot
have sent:

    no transaction has had a branch yet       any epoch, and any gid of this cluster's name
    otherwise                                 a gid of the current epoch that the cluster has not issued yet

Only gids of the current epoch can collide, and the next leader checks again. Both rules compare with the whole ledger,
so they also hold for participants that share a database. No gid is issued for a refused transaction, so a new cluster
stays unused, and reaches the same conclusion after a restart.

The other cluster may also reach the participant's database later, for example through a staging participant with the
wrong DSN. The periodic query of `changed_database.py` looks for the same traces, and has the check repeated.

A participant that does not respond is used unchecked, because it may be down when a transaction is submitted.

Two clusters that are restored from backups of one generation would also issue the same gids. A restore therefore starts
above every epoch that the participants report (`highest_epoch`). The second rule covers those that did not respond.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, Final

from ..config import NodeConfig
from ..errors import Conflict, NotLeader, OutlastError
from ..leader.leadership import OwnLeadership
from ..ledger.ledger import Ledger
from ..ledger.lost_range import base_above, first_of
from ..ledger.verdicts import Participant
from ..protocol.messages import Gid
from ..reading.json_text import whole
from .changed_database import DatabaseChanges
from .questions import NoAnswer, NoResponse, ParticipantQueries

_log = logging.getLogger(__name__)

WAIT_S: Final = 1.0
"""How long transactions wait for a participant's response. They wait that long only once for each participant."""

RETRY_S: Final = 0.1
"""The shortest time between two queries to one participant."""

RESTORE_WAIT_S: Final = 2.0
"""How long a restore waits for the participants to report their epochs."""

_GIDS_ASKED: Final = 50
"""How many of the next gids a participant is asked about. Outlast's own participants accept up to 100."""

_TEMPORARY: Final = frozenset({401, 502, 503, 504})
"""After any other error status, the participant is taken not to support the query."""


@dataclass(slots=True, eq=False)
class _Check:
    """The check of one participant in one epoch. Times are on the loop's clock.

    passed: the participant has responded, and nothing was found.
    evidence: the trace of another cluster in its last response.
    is_suspect: a response seems to contain such a trace, but this node has not yet confirmed that it is the leader.
    is_slow: a query has taken longer than `WAIT_S`, so transactions do not wait for further ones.
    is_repeated: the check had passed, so the other cluster is running now and is not an earlier one.
    """

    url: str
    epoch: int
    passed: bool = False
    evidence: str | None = None
    is_suspect: bool = False
    is_slow: bool = False
    is_repeated: bool = False
    query: asyncio.Task[None] | None = None
    asked_at: float = -inf


class NameCheck:
    """Checks each participant in each epoch that this node leads. Use it only on the event loop's thread.

    databases: is given each response, which saves it a query, and watches the participants that have passed.
    """

    def __init__(
        self,
        config: NodeConfig,
        ledger: Ledger,
        leadership: OwnLeadership,
        questions: ParticipantQueries,
        databases: DatabaseChanges,
    ) -> None:
        self._is_restored = config.generation > 1
        """Also true while the cluster waits for its backup."""
        self._ledger = ledger
        self._leadership = leadership
        self._questions = questions
        self._checks: dict[str, _Check] = {}
        self._queries: set[asyncio.Task[None]] = set()
        self._databases = databases

    async def stop(self) -> None:
        """Cancel the queries in progress."""
        for query in self._queries:
            query.cancel()
        await asyncio.gather(*self._queries, return_exceptions=True)

    async def highest_epoch(self, participants: Iterable[Participant]) -> tuple[int, list[str]]:
        """The highest epoch that these participants report in time (0 if none), and the names of the others."""
        asked = list(participants)
        highest, silent = 0, {participant.name for participant in asked}

        async def ask(participant: Participant) -> None:
            nonlocal highest
            with contextlib.suppress(NoAnswer):  # reconciliation reports why the participant does not respond
                epoch = await self._questions.epoch(participant)
                # The field is optional, and one faulty participant must not make the restore impossible.
                if epoch is not None and base_above(epoch) is not None:
                    silent.discard(participant.name)
                    highest = max(highest, epoch)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RESTORE_WAIT_S):
                await asyncio.gather(*map(ask, asked))
        return highest, sorted(silent)

    async def require_unused(self, names: Iterable[str]) -> None:
        """Raise `Conflict` if one of these participants has served another cluster with this name, or `NotLeader`."""
        epoch = self._leadership.epoch
        if epoch is None or (self._is_restored and not self._ledger.epoch_base):
            return  # a cluster that is waiting for its backup refuses the transaction anyway
        checks = self._not_passed(names, epoch)
        if self._ledger.is_unused:
            # A transaction at any participant would take a gid that an in-doubt branch elsewhere may ask about.
            checks |= self._not_passed([name for name, each in self._checks.items() if each.evidence], epoch)
        if not checks:
            return
        for name, check in checks.items():
            self._ask(self._ledger.participants[name], check)
        if awaited := [each.query for each in checks.values() if each.query is not None and not each.is_slow]:
            _, late = await asyncio.wait(awaited, timeout=WAIT_S)
            for check in checks.values():
                check.is_slow |= check.query in late
        for name, check in checks.items():
            if check.evidence is not None:
                raise Conflict(
                    f"{self._explain(name, check.evidence, check)}; nothing was done", code="cluster_name_reused"
                )
        if any(check.is_suspect for check in checks.values()):
            raise NotLeader("a participant may have been contacted by a newer leader; nothing was done")

    def rejection(self, participant: Participant) -> str | None:
        """Why this leader rejects the participant's transactions, if it does."""
        check = self._checks.get(participant.name)
        if check is None or check.evidence is None:
            return None
        is_current = check.epoch == self._leadership.epoch and check.url == participant.url
        return self._explain(participant.name, check.evidence, check) if is_current else None

    def _not_passed(self, names: Iterable[str], epoch: int) -> dict[str, _Check]:
        found = {}
        for name in names:
            participant, check = self._ledger.participants.get(name), self._checks.get(name)
            if participant is None:
                continue  # the ledger rejects the transaction
            if check is None or check.epoch != epoch or check.url != participant.url:
                check = self._checks[name] = _Check(participant.url, epoch)
            if not check.passed:
                found[name] = check
            else:
                self._databases.watch(participant, epoch, partial(self._look_again, participant, check))
        return found

    def _ask(self, participant: Participant, check: _Check) -> None:
        """Start a query, unless one is in progress or very recent."""
        loop = asyncio.get_running_loop()
        if check.query is not None or loop.time() < check.asked_at + RETRY_S:
            return

        def ended(query: asyncio.Task[None]) -> None:
            check.query = None
            self._queries.discard(query)
            if not query.cancelled() and (error := query.exception()) is not None:
                _log.critical("unhandled exception while checking participant %s", participant.name, exc_info=error)

        check.query, check.asked_at = loop.create_task(self._query(participant, check)), loop.time()
        check.query.add_done_callback(ended)
        self._queries.add(check.query)

    async def _records_of_next(self, participant: Participant) -> dict[str, Any]:
        """Ask the participant about the next gids that this cluster will issue. Raises `NoAnswer`."""
        first = self._next_number()
        gids = "&".join(f"gid={Gid.of_number(self._ledger.cluster, first + each)}" for each in range(_GIDS_ASKED))
        return await self._questions.get(participant, f"/branches?{gids}")

    async def _look_again(self, participant: Participant, check: _Check) -> dict[str, Any]:
        """Query a participant that has passed, and repeat its check if it has a trace of another cluster."""
        body = await self._records_of_next(participant)
        if check.epoch == self._leadership.epoch and self._evidence(body) is not None:
            check.passed, check.is_repeated = False, True
            self._ask(participant, check)
        return body

    async def _query(self, participant: Participant, check: _Check) -> None:
        try:
            body = await self._records_of_next(participant)
            evidence = self._evidence(body)
        except NoAnswer as error:
            if not isinstance(error, NoResponse) and error.status not in _TEMPORARY:
                check.passed, check.evidence, check.is_suspect = True, None, False
            return
        self._databases.note(participant.name, check.epoch, body.get("database"))
        if evidence is not None:
            check.is_suspect = True
            try:
                # The records may come from this node's own successor: a deposed leader gets no notice.
                await self._leadership.barrier()
            except OutlastError:
                return  # the next transaction asks again
            evidence = self._evidence(body)
        if evidence is not None and check.evidence is None:
            _log.error("ALARM: %s", self._explain(participant.name, evidence, check))
        check.passed, check.evidence, check.is_suspect = evidence is None, evidence, False

    def _next_number(self) -> int:
        """The lowest number of the current epoch that has not been issued."""
        newest = self._ledger.newest()
        return max(first_of(self._ledger.epoch), self._ledger.floor + 1, 0 if newest is None else newest.number + 1)

    def _evidence(self, body: dict[str, Any]) -> str | None:
        """Describe what a response contains that this cluster has not sent, if anything. Raises `NoAnswer`."""
        ledger, epoch = self._ledger, whole(body.get("epoch")) or 0
        if ledger.is_unused and epoch > 0:
            return f"it has seen epoch {epoch}, but this cluster has never had a transaction with a branch"
        if epoch > ledger.epoch:
            return None  # the participant rejects all work of this epoch, and `delivery.py` reports why
        ended, floor = body.get("ended"), body.get("floor")
        if ledger.epoch_base and floor == str(Gid(ledger.cluster, ledger.epoch_base + 1, 0)):
            floor = None  # reconciliation raises the floor to this gid, whether or not it has been issued
        texts = [row.gid for row in self._questions.rows(body)]
        texts += [floor or "", *(ended if isinstance(ended, list) else ())]
        for text in texts:
            gid = ledger.own_gid(text) if isinstance(text, str) else None
            if gid is not None and (
                ledger.is_unused or (gid.epoch == ledger.epoch and gid.number >= self._next_number())
            ):
                return f"it knows the transaction {gid}, which this cluster has never begun"
        return None

    def _explain(self, name: str, evidence: str, check: _Check) -> str:
        if check.is_repeated:
            remedy = (
                "Keep the other cluster away from this participant and its database, check the recent transactions, "
                "and then restart this cluster's leader (`outlast help TROUBLESHOOTING`)"
            )
        elif self._ledger.epoch_base:
            remedy = (
                "That cluster was restored from a backup too: stop it, and restore again with --above-epoch "
                f"{self._ledger.epoch} (`outlast help BACKUP`)"
            )
        else:
            remedy = (
                "If this cluster has lost its data directories, put them back or restore a backup; otherwise give "
                "this cluster another name (`outlast help BACKUP`)"
            )
        return (
            f"participant {name} has served another cluster named {self._ledger.cluster}: {evidence}. The participant "
            f"would mistake new transactions for that cluster's. {remedy}"
        )
