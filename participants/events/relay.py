"""The relay of the transactional outbox: it starts one saga for each event and subscriber.

The saga has two steps, each retried until it succeeds: the subscriber's handler, and then the deletion of the event
from its table here. So events get all the guarantees of sagas, and a publisher that was down for days finds its saga
again, because the saga cannot have ended.

Each poll first reads the due events, and then asks the cluster for their subscribers. Because of this order, every
service that was registered before an event was published receives it. The relay keeps no cursor, and never reads only
recent events: a prepared branch may commit hours after others with higher numbers, and before the next event of the
same key.

Only the first event of each key is in flight. The next one waits until the row before it has been deleted. So the
events of a key arrive in order, and an event that cannot be handled blocks no other keys.

If a handler accepts batches, events that can start at the same time share one saga. `batches` explains why that keeps
these guarantees.
"""

import asyncio
import contextlib
import hashlib
import logging
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from collections.abc import Set as AbstractSet
from functools import partial
from http import HTTPStatus
from itertools import chain
from math import inf
from typing import Any, Final, NamedTuple

from outlast.coordinator.client import Client, ClientError, KeyReused, TransactionResult
from outlast.coordinator.protocol.messages import Answer, Do, Done, Request
from outlast.coordinator.reading.json_text import json_value

from ..manager import Unavailable
from ..prepared.batcher import Batcher
from ..settings import ServerSettings
from .absences import Absences
from .batches import BATCH_WITHIN_S, BatchSize, batch_payload
from .conflicts import Conflicts
from .event import DELIVERED, is_key
from .first_cluster import Listing, nodes_of_first_cluster
from .outbox import Census, Count, Outbox, Waiting
from .pacing import Pacing
from .payload import payload_of
from .subscribers import Subscribers
from .wrong_database import WrongDatabase

_log = logging.getLogger(__name__)


UNDER_WAY_LIMIT: Final = 128
"""The maximum number of events in flight to one subscriber. Other keys are blocked only if this many are failing."""

BATCHED_UNDER_WAY_LIMIT: Final = 512
"""The same limit for a subscriber that accepts batches."""

MOVED_AT_ONCE: Final = 500

UNHEARD_S: Final = 7 * 86_400.0
"""An event is deleted once it is this old, and the relay has also seen it without a subscriber for this long."""

LONGEST_SCAN_PAUSE_S: Final = 10.0
"""The longest pause between two full scans. The first event of a topic has to wait for the next scan."""

_SOONEST_S: Final = 0.005
"""The shortest interval between two polls, used under load."""
_LATEST_S: Final = 0.5
"""The longest interval between two polls, used when idle."""
_SHARE: Final = 0.05
"""The pause before the next poll, as a fraction of the idle time. Also the fraction of all time spent on full scans."""
_REST: Final = 4.0
"""The pause after a query for published events, as a multiple of the query's usual duration."""
_LONGEST_REST_S: Final = 1.0
_PUBLISHES_S: Final = 60.0
"""If a service has published nothing for this long, its other work no longer triggers a poll."""
_ASK_AGAIN_S: Final = 60.0
"""After this time an event's saga is resubmitted under the same key, because a restored cluster may have lost it."""
_ALL: Final = 2**63 - 1
"""Higher than every row number."""
_AGAIN_S: Final = 1.0
"""The delay after a failure."""
_ASK_BATCH_S: Final = 0.25
"""After this time the relay asks whether a batch has been split. The interval doubles up to `BATCH_WITHIN_S`."""
_WARN_AGAIN_S: Final = 60.0
"""The minimum interval between two warnings about the same subscriber."""


class _InFlight(NamedTuple):
    """An event with this key whose saga was submitted at `since_s`, on the loop's clock."""

    key: str
    since_s: float


class _Subscriber:
    """The delivery state of one subscriber.

    events: the events in flight, by id.
    busy: their keys.
    freed: the keys whose event has finished since the last poll.
    after: every row up to this number is in flight, or waits behind an event of its key, or has a key in `freed`.
    news: there may be more events to start.
    sizes: the size of batches, by topic.
    submitting: limits the concurrent requests for single events, of which split batches can release hundreds.
    """

    def __init__(self) -> None:
        self.events: dict[str, _InFlight] = {}
        self.busy: set[str] = set()
        self.sizes: defaultdict[str, BatchSize] = defaultdict(BatchSize)
        self.submitting = asyncio.Semaphore(UNDER_WAY_LIMIT)
        self.freed: set[str] = set()
        self.after = 0
        self.news = True


class Relay:
    """The relay of one database. Call `start` and then `stop`. Calling `stop` alone is safe too.

    discovered: returns the current other nodes of the first coordinator's cluster.
    """

    def __init__(
        self, outbox: Outbox, settings: ServerSettings, discovered: Callable[[], Sequence[str]] = tuple
    ) -> None:
        self._outbox, self._settings, self._discovered = outbox, settings, discovered
        self._client: Client | None = None
        self._given: Sequence[str] = ()
        """The discovered nodes at the time when the client was created."""
        self._subscribers = Subscribers()
        self._conflicts = Conflicts()
        self._wrong_database = WrongDatabase(outbox, settings.name)
        self._listeners: Mapping[str, Collection[str]] = {}
        """The subscribers of each topic."""
        self._batched: Mapping[str, Collection[str]] = {}
        """The topics that each subscriber accepts in batches."""
        self._reachable: Collection[str] = ()
        """The names of the participants that respond to the cluster."""
        self._registered: Collection[str] = ()
        """The names of all registered participants."""
        self._topics_without_subscriber, self._unregistered = Absences(), Absences()
        self._ways: defaultdict[str, _Subscriber] = defaultdict(_Subscriber)
        self._newest = 0
        """The highest number of a copy that this relay has made."""
        self._scans = Pacing(1 / _SHARE, shortest_s=_LATEST_S, longest_s=LONGEST_SCAN_PAUSE_S)
        self._moves = Pacing(_REST, longest_s=_LONGEST_REST_S)
        self._happened_s = 0.0
        self._found_s = -inf
        self._waited_s = 0.0
        """How long the current poll has waited for the cluster. That time puts no load on the database."""
        self._warn_at_s: defaultdict[str, float] = defaultdict(float)
        self._wake = asyncio.Event()
        self._deliver = Batcher(self._delete)
        self._tasks: set[asyncio.Task[Any]] = set()
        self.census = Census({}, {})
        """The statistics of the last full scan."""
        self._stranded: AbstractSet[str] = frozenset()
        """The unregistered subscribers whose queued events have been reported."""
        self.unheard: Collection[str] = ()
        """The topics that have events but no subscriber."""
        self.trouble: str | None = None
        """The reason why the last poll failed, if it did."""

    def start(self) -> None:
        """Starts polling."""
        self._spawn(self._run())

    async def stop(self) -> None:
        """Stops all of the relay's tasks. Sagas that were already submitted continue in the cluster."""
        tasks = set(self._tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        if self._client is not None:
            await self._client.close()

    def heard(self) -> None:
        """Triggers a poll after the participant has answered a message, if it has published events recently."""
        now_s = asyncio.get_running_loop().time()
        if now_s - self._found_s < _PUBLISHES_S:
            self._happened_s = now_s
            self._wake.set()

    def poll_now(self) -> None:
        """Triggers a full scan without the usual pause."""
        self._scans.due_s = self._moves.due_s = 0.0
        self._wake.set()

    def take(self, message: Request) -> asyncio.Future[Answer | None] | None:
        """Handles the saga step that reports an event as delivered, and returns its answer. None for other messages."""
        if type(message) is not Do or message.branch != DELIVERED:
            return None
        match json_value(message.payload):
            case {"op": str(op), "id": str(event), "listener": str(listener)} if op == DELIVERED and (
                is_key(event) and is_key(listener)  # an invalid value would make the database fail the whole batch
            ):
                return self._spawn(self._delivered(message, [event], listener))
            case {"op": str(op), "ids": list(events), "listener": str(listener)} if op == DELIVERED and (
                all(map(is_key, (*events, listener)))
            ):
                return self._spawn(self._delivered(message, events, listener))
        return None

    async def _delivered(self, message: Do, events: Sequence[str], listener: str) -> Answer | None:
        self._wrong_database.rule_out()
        try:
            await self._end(events, listener)
        except Unavailable as error:
            _log.warning("the deletion of a delivered event from outlast_delivery will be retried: %s", error)
            return None
        except Exception:  # noqa: BLE001  # the same request may have messages of others, who would wait in vain
            _log.exception("unhandled exception: an event that was delivered is still in its table")
            return None
        return Done(gid=message.gid, branch=message.branch)

    async def _end(self, events: Sequence[str], listener: str) -> None:
        """Deletes delivered events, and unblocks the next ones of their keys. Raises `Unavailable`."""
        await self._deliver.add([(event, listener) for event in events])
        for event in events:
            self._release(listener, event)

    async def _delete(self, groups: Sequence[Sequence[tuple[str, str]]]) -> None:
        await self._outbox.delivered(list(chain.from_iterable(groups)))

    def _release(self, listener: str, event: str) -> None:
        way = self._ways[listener]
        if (found := way.events.pop(event, None)) is not None:
            way.busy.remove(found.key)
            way.freed.add(found.key)
            way.news = True
        self._happened_s = asyncio.get_running_loop().time()
        self._wake.set()

    def _spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _warn(self, which: str, why: str, *, alarm: bool = False) -> None:
        """Logs why events are delayed, at most once per `_WARN_AGAIN_S`."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._warn_at_s[which]:
            self._warn_at_s[which] = now_s + _WARN_AGAIN_S
            if alarm:
                _log.error("ALARM: events%s are blocked: %s", which, why)
            else:
                _log.warning("events%s are delayed: %s", which, why)

    # --------------------------------------------------------------------------------------------- polling

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            self._wake.clear()
            self.trouble = why = await self._looked()
            if why is not None:
                self._warn("", why)
            since_s = loop.time() - self._happened_s
            pause_s = _AGAIN_S if why else min(max(since_s * _SHARE, _SOONEST_S), _LATEST_S)
            await asyncio.sleep(_SOONEST_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s - _SOONEST_S):
                    await self._wake.wait()

    async def _looked(self) -> str | None:
        """Polls once. Returns the reason for a failure, or None."""
        try:
            return await self._look()
        except (Unavailable, ClientError) as error:
            return str(error)
        except Exception:  # noqa: BLE001  # a bug must not end the polling
            _log.exception("polling for events failed and will be retried")
            return "polling for events failed"

    async def _look(self) -> str | None:
        loop = asyncio.get_running_loop()
        began_s, self._waited_s = loop.time(), 0.0
        at_all = began_s >= self._scans.due_s
        if at_all and (why := await self._take_stock()) is not None:
            return why
        if self._listeners and loop.time() >= self._moves.due_s:
            await self._move()
        for listener, way in list(self._ways.items()):
            if way.news and listener in self._registered:
                await self._begin(listener, way)
        if at_all:
            now_s = loop.time()
            self._scans.ran(now_s - began_s - self._waited_s, now_s)
        return None

    async def _take_stock(self) -> str | None:
        """Counts the events and looks up their subscribers. Returns the reason if no event can be delivered."""
        self.census = census = await self._outbox.census()
        if not census.published and not census.waiting:
            self.unheard, self._stranded = (), frozenset()
            await self._expire(census)
            return None
        if self._settings.name is None or not self._settings.coordinators:
            return (
                "this service needs a name and coordinator URLs: pass --name with --register or --coordinator, or set "
                "`name` and `coordinators` in its ServerSettings"
            )
        await self._ask_who_listens()
        unheard = [topic for topic in census.published if topic not in self._listeners]
        if new := set(unheard).difference(self.unheard):
            _log.warning(
                "no service subscribes to %s: these events are kept for at least %d days",
                ", ".join(sorted(new)),
                UNHEARD_S / 86_400,
            )
        self.unheard = unheard
        await self._report_stranded(census)
        await self._expire(census)
        for listener in census.waiting:
            if listener in self._registered:
                way = self._ways[listener]
                events = {event: found.since_s for event, found in way.events.items()}
                # Another server of this database may have recorded their delivery.
                left = await self._outbox.left(listener, events) if events else ()
                before_s = asyncio.get_running_loop().time() - _ASK_AGAIN_S
                for event, since_s in events.items():
                    if event not in left:
                        self._wrong_database.note_deleted(listener, event)
                    if event not in left or since_s < before_s:
                        self._release(listener, event)
                way.after, way.news = 0, True
        return None

    async def _report_stranded(self, census: Census) -> None:
        """Logs an alarm for each subscriber that was unregistered while events were still queued for it."""
        if self._unregistered_in(census) - self._stranded:
            await self._ask_who_listens(certain=True)  # a deposed leader may not know a recent registration
        stranded = self._unregistered_in(census)
        for listener in sorted(stranded - self._stranded):
            _log.error(
                "ALARM: %d events are queued for %s, which is not registered. To deliver them, register that name "
                "again, with its URL and topics. Otherwise, they will be deleted after %d days",
                census.waiting[listener].events,
                listener,
                UNHEARD_S / 86_400,
            )
        self._stranded = stranded

    def _unregistered_in(self, census: Census) -> AbstractSet[str]:
        """The subscribers that have queued events, but are not registered."""
        return census.waiting.keys() - self._registered if self._is_registered else frozenset()

    @property
    def _is_registered(self) -> bool:
        """Whether the cluster knows this service. If not, the cluster may be new, or the wrong one."""
        return self._settings.name in self._registered

    async def _expire(self, census: Census) -> None:
        """Deletes events that have had no subscriber for `UNHEARD_S`."""
        topics, subscribers = self._topics_without_subscriber, self._unregistered
        self._observe_absences(census)
        before = time.time() - UNHEARD_S

        def expired(absences: Absences, counts: Mapping[str, Count]) -> list[str]:
            return [name for name in absences.longer_than(UNHEARD_S) if counts[name].oldest < before]

        if not expired(topics, census.published) and not expired(subscribers, census.waiting):
            return
        # The answers so far may have come from a deposed leader, or from a cluster that waits for its backup.
        await self._ask_who_listens(certain=True)
        self._observe_absences(census)
        for topic in expired(topics, census.published):
            _gave_up(f"on topic {topic}", await self._outbox.give_up(topic=topic, before=before))
        for listener in expired(subscribers, census.waiting):
            _gave_up(f"for {listener}", await self._outbox.give_up(listener=listener, before=before))

    def _observe_absences(self, census: Census) -> None:
        now_s = asyncio.get_running_loop().time()
        topics = census.published.keys() - self._listeners if self._is_registered else ()
        self._topics_without_subscriber.observe(topics, now_s)
        self._unregistered.observe(self._unregistered_in(census), now_s)

    async def _ask_who_listens(self, *, certain: bool = False) -> None:
        """Fetches the participants and their topics. With `certain`, even the latest registrations are included."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        # The client learns nodes only from responses, so it misses those that were replaced while no event was sent.
        discovered = self._discovered()
        if self._client is None or (self.trouble is not None and discovered != self._given):
            if self._client is not None and (others := self._tasks - {asyncio.current_task()}):
                await asyncio.wait(others)  # they may still be using the old client
            outdated, self._client, self._given = self._client, await self._connected(discovered), discovered
            if outdated is not None:
                await outdated.close()
        found = await self._client.participants(certain=certain)
        self._waited_s += loop.time() - began_s
        self._listeners = self._subscribers.by_topic(found)
        self._batched = {each.name: each.batched_topics for each in found}
        self._reachable = {each.name for each in found if each.reachable}
        self._registered = {participant.name for participant in found}

    async def _connected(self, discovered: Sequence[str]) -> Client:
        """Returns a client of the first coordinator's cluster. Only one is used: idempotency keys are per cluster."""
        settings = self._settings
        rejecting: list[str] = []
        ask = partial(self._listing_at, rejecting=rejecting)
        try:
            nodes = await nodes_of_first_cluster(settings.coordinators, discovered, ask)
        except Unavailable as error:
            if not rejecting:
                raise
            raise Unavailable(
                f"cannot use the cluster of {settings.coordinators[0]}: {rejecting[0]} rejects this service's token "
                "(status 401). Restart the service with a token that the nodes accept"
            ) from error
        client = Client(nodes, token=settings.coordinator_token, ca=settings.coordinator_ca)
        return await client.__aenter__()

    async def _listing_at(self, url: str, rejecting: list[str]) -> Listing | None:
        """Asks a node about its cluster. Adds `url` to `rejecting` if the node rejects the token."""
        token, ca = self._settings.coordinator_token, self._settings.coordinator_ca
        async with Client([url], token=token, ca=ca, patience_s=_AGAIN_S) as client:
            try:
                found = await client.cluster()
            except ClientError as error:
                if error.status == HTTPStatus.UNAUTHORIZED:
                    rejecting.append(url)
                return None
        return Listing(found.cluster, {node.url for node in found.nodes})

    async def _move(self) -> None:
        """Moves due events from the outbox to the delivery table."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        topics = self._listeners
        found = await self._outbox.published(topics, MOVED_AT_ONCE)
        # A long-prepared branch keeps the database from purging deleted rows, and every poll scans them again.
        self._moves.ran(loop.time() - began_s, loop.time())
        if not found:
            return
        self._happened_s = self._found_s = asyncio.get_running_loop().time()
        # Ask again, so that every service registered before the event was published receives it.
        await self._ask_who_listens(certain=True)
        if self._listeners.keys() - topics.keys():
            return  # the next poll includes the new topics, whose events may be the first of their keys
        heard = [number for number, topic in found if topic in self._listeners]
        listeners = {topic: self._listeners[topic] for _, topic in found if topic in self._listeners}
        copies = await self._outbox.move(heard, listeners) if heard else None
        if copies is not None:
            lowest, highest = copies
            self._newest = max(self._newest, highest)
            for listener in set(chain.from_iterable(listeners.values())):
                way = self._ways[listener]
                way.after, way.news = min(way.after, lowest - 1), True
        if len(found) == MOVED_AT_ONCE:
            self._wake.set()

    # --------------------------------------------------------------------------------------------- delivery

    def _topics_to_batch(self, listener: str) -> Collection[str]:
        """The topics to send in new batches: none while the subscriber is down, as a batch could not be split."""
        return self._batched[listener] if listener in self._reachable else ()

    async def _begin(self, listener: str, way: _Subscriber) -> None:
        """Starts the first event of each key that has none in flight."""
        if way.after == 0:
            # The scan below finds these keys too. If they always kept their places, busy keys would starve the others.
            way.freed.clear()
        if freed := set(way.freed):
            self._begin_all(listener, way, await self._outbox.next_of(listener, freed))
            way.freed -= freed
        limit = BATCHED_UNDER_WAY_LIMIT if self._topics_to_batch(listener) else UNDER_WAY_LIMIT
        while (room := limit - len(way.events) - len(way.freed)) > 0:
            # A move during the query lowers `way.after` again.
            after, way.after, way.news = way.after, _ALL, False
            reached, newest = after, self._newest
            try:
                found = await self._outbox.waiting(listener, after, [each.key for each in way.events.values()], room)
                reached = max(found[-1].n if found else after, newest if len(found) < room else 0)
            finally:
                way.after = min(way.after, reached)
            self._begin_all(listener, way, found)
            if len(found) < room:
                return

    def _begin_all(self, listener: str, way: _Subscriber, found: Sequence[Waiting]) -> None:
        now_s = asyncio.get_running_loop().time()
        batched: defaultdict[str, list[Waiting]] = defaultdict(list)
        for event in found:
            if event.first and event.key not in way.busy and event.id not in way.events:
                way.events[event.id] = _InFlight(event.key, now_s)
                way.busy.add(event.key)
                if event.topic in self._topics_to_batch(listener):
                    batched[event.topic].append(event)
                else:
                    self._spawn(self._send(listener, event))
        for topic, events in batched.items():
            for group in way.sizes[topic].groups(events, now_s):
                self._spawn(self._send_together(listener, group))

    async def _send_together(self, listener: str, events: Sequence[Waiting]) -> None:
        """Sends events as a batch, and one by one if that does not succeed."""
        payload = batch_payload(events) if len(events) > 1 else None
        try:
            if payload is not None and await self._send_batch(listener, events, payload):
                return
        except KeyReused:
            _log.debug("some of %d events for %s already have a saga", len(events), listener)
        except (Unavailable, ClientError) as error:
            self._warn(f" for {listener}", f"a batch on topic {events[0].topic}: {error}")
        for event in events:
            if event.id in self._ways[listener].events:
                self._spawn(self._send(listener, event))

    async def _send_batch(self, listener: str, events: Sequence[Waiting], payload: dict[str, Any]) -> bool:
        """Submits the saga of a batch, and watches it until it is decided. Returns False if it has aborted."""
        assert self._client is not None, "the client has listed the subscribers"
        loop, way, topic = asyncio.get_running_loop(), self._ways[listener], events[0].topic
        ids, covers = [event.id for event in events], [_key_of(event, listener) for event in events]
        steps = [
            _step(topic, listener, payload) | {"kind": "pivot"},
            _step(DELIVERED, str(self._settings.name), {"op": DELIVERED, "ids": ids, "listener": listener}),
        ]
        digest = hashlib.blake2b("\n".join(covers).encode(), digest_size=16).hexdigest()
        key = f"events/{len(events)}/{digest}/{listener}"
        pause_s, until_s = _ASK_BATCH_S, loop.time() + _ASK_AGAIN_S
        while loop.time() < until_s:  # after that, the next full scan sends these events again
            saga = await self._client.submit(
                steps, protocol="saga", key=key, covers=covers, timeout_s=BATCH_WITHIN_S, wait="none"
            )
            if saga.aborted:
                _log.info("splitting batch %s into %d events for %s: %s", saga.gid, len(events), listener, saga.reason)
                way.sizes[topic].failed(len(events), loop.time())
                return False
            await self._check_database(listener, ids[0], saga)
            if saga.committed and saga.ended:
                await self._end(ids, listener)  # the rows may have reappeared
            elif not saga.committed:
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, BATCH_WITHIN_S)
            if saga.committed or way.events.keys().isdisjoint(ids):
                way.sizes[topic].succeeded()
                break
        return True

    async def _check_database(self, listener: str, event: str, saga: TransactionResult) -> None:
        # If an operator has resolved the last step, the event's row remains in the right database too.
        if all(branch.resolved is None for branch in saga.branches):
            await self._wrong_database.check(listener, event, has_ended=saga.ended)

    async def _send(self, listener: str, event: Waiting) -> None:
        """Submits the saga of an event. The idempotency key finds the saga if it already exists."""
        assert self._client is not None, "the client has listed the subscribers"
        payload = payload_of(event.topic, event.key, event.data)
        if "data_error" in payload:
            _log.error(
                "ALARM: event %s (topic %s, key %s) cannot be delivered to %s: %s. Later events with this key wait "
                "until you resolve it; see `outlast help EVENTS`",
                event.id,
                event.topic,
                event.key,
                listener,
                payload["data_error"],
            )
        steps = [
            _step(event.topic, listener, payload),
            _step(DELIVERED, str(self._settings.name), {"op": DELIVERED, "id": event.id, "listener": listener}),
        ]
        try:
            async with self._ways[listener].submitting:
                saga = await self._client.submit(steps, protocol="saga", key=_key_of(event, listener), wait="none")
            await self._check_database(listener, event.id, saga)
            if saga.ended:
                # The deleted row has reappeared after a failover or a crash.
                await self._end([event.id], listener)
        except KeyReused as error:
            if listener in self._reachable:  # otherwise the other saga has a good reason to wait
                self._conflicts.note(listener, event, error.detail, asyncio.get_running_loop().time())
            if event.topic in self._batched.get(listener, ()):
                # The event may be in a batch from before a restart. Nobody tells this relay if that batch is split.
                await asyncio.sleep(BATCH_WITHIN_S)
                self._release(listener, event.id)
            else:
                _log.info("event %s is waiting for a saga that was started earlier: %s", event.id, error.detail)
        except (Unavailable, ClientError) as error:
            why = f"event {event.id} (topic {event.topic}, key {event.key}): {error}"
            if isinstance(error, ClientError) and error.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
                # The event has no saga, so the cluster cannot report it as stuck.
                self._warn(
                    f" for {listener} that exceed a size limit", f"{why}. Raise that limit on the nodes", alarm=True
                )
            else:
                self._warn(f" for {listener}", why)
            await asyncio.sleep(_AGAIN_S)
            self._release(listener, event.id)


def _gave_up(which: str, events: int) -> None:
    days = UNHEARD_S / 86_400
    _log.error("ALARM: deleted %d events %s, which have had no subscriber for %d days", events, which, days)


def _key_of(event: Waiting, listener: str) -> str:
    """The idempotency key of an event's delivery."""
    return f"event/{event.key}/{event.id}/{listener}"


def _step(branch: str, participant: str, payload: dict[str, Any]) -> dict[str, Any]:
    return {"branch": branch, "participant": participant, "kind": "retry", "payload": payload}
