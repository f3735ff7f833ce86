"""An in-memory participant that follows the participant API page, except for the one fault that it is given.

It shares no code with Outlast's participants, so it also shows that the check demands only what the page says.
"""

import asyncio
import gzip
import json
import time
from collections import defaultdict
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from decimal import Decimal

import aiohttp
from aiohttp import web

from outlast.cluster.conformance.target import Target
from outlast.cluster.local.ports import HOST, free_ports
from tests.support.waiting import turns

TOKEN, NODE_TOKEN = "participant-secret", "node-secret"


@dataclass
class Cluster:
    epoch: int = 0
    floor: tuple = (0, 0)
    saga_floor: tuple = (0, 0)
    open: set = field(default_factory=set)
    branches: dict = field(default_factory=dict)
    steps: dict = field(default_factory=dict)

    def has_ended(self, position):
        return position < self.saga_floor and position not in self.open


def parse(gid):
    cluster, epoch, sequence = gid.rsplit("-", 2)
    return cluster, (int(epoch), int(sequence))


def refused(field):
    return 200, {field: "refused", "reason": "no", "retryable": False}


class Faulty:
    """`stock` is the data. `on_message` is awaited after each message has been handled, before the response is sent.

    on_conflict: what work does while a branch is prepared: "waits", "fails" with 503, "refuses", or None to run.
    cached_listings: an iterator that says, for each `GET /branches`, whether to return an outdated list from a cache.
    """

    def __init__(self, fault=None, *, stock=10_000, vote="prepared", done="done", without=(), on_conflict=None):
        self.fault, self.stock, self._vote, self._done, self._without = fault, stock, vote, done, without
        self._on_conflict = on_conflict
        self.clusters = defaultdict(Cluster)
        self.prepared = {}
        self._stock_before, self._holds = {}, set()
        self._refusals, self._unwatched = [], []
        self.keeps_alive = True
        self.cached_listings = iter(())
        self.messages = []
        self.on_message = None
        self._locks = defaultdict(asyncio.Lock)
        self.port, self.node_port = free_ports(2)
        self.url = f"http://{HOST}:{self.port}"

    def target(self, **changes):
        async def look():
            return Decimal(self.stock)

        options = {
            "payload": '{"quantity": 1}',
            "refused": '{"quantity": 1000000}',
            "look": look,
            "restart": self._restart,
            "token": TOKEN,
            "node_token": NODE_TOKEN,
            "node_port": self.node_port,
            "deadline_s": 0.01,
            "doubt_s": 0.01,
            "gaps_s": (0, 0),
        }
        return Target(url=self.url, **options | changes)

    @asynccontextmanager
    async def serving(self):
        application = web.Application(client_max_size=8 << 20, middlewares=[self._compress])
        application.router.add_route("*", "/{call}", self._respond)
        self._runner = runner = web.AppRunner(application, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, HOST, self.port).start()
        asking = asyncio.create_task(self._ask())
        try:
            yield self
        finally:
            asking.cancel()
            with suppress(asyncio.CancelledError):
                await asking
            await runner.cleanup()

    async def _restart(self):
        # The server accepts connections in order, so after this response it knows all of those that it must close.
        async with aiohttp.request("GET", f"{self.url}/branches"):
            pass
        for connection in self._runner.server.connections:
            connection.force_close()
        if self.fault == "loses holds in a restart":
            self._holds.clear()
        if self.fault == "stops asking after a restart":
            self._unwatched = [message for message, _ in self.prepared.values()]
        for call, records, key in self._refusals:
            if self.fault == f"loses a refused {call} in a restart":
                records.pop(key, None)
        for cluster in self.clusters.values():
            if self.fault == "loses the epoch in a restart":
                cluster.epoch = 0
            if self.fault == "loses the floor in a restart":
                cluster.floor = 0, 0
            if self.fault == "loses tombstones in a restart":
                cluster.branches = {key: state for key, state in cluster.branches.items() if state != "aborted"}

    async def _ask(self):
        headers = {} if self.fault == "asks without its token" else {"Authorization": f"Bearer {NODE_TOKEN}"}
        if self.fault != "asks without the in-doubt header":
            headers["Outlast-In-Doubt"] = "true"
        async with aiohttp.ClientSession(headers=headers) as session:
            while self.fault != "never asks":
                await asyncio.sleep(0.01)
                for message, _ in list(self.prepared.values()):
                    if message in self._unwatched:
                        continue
                    node = f"http://{HOST}:{self.node_port}"
                    if self.fault == "trusts the coordinators of a message":
                        node = next(iter(message["coordinators"]), node)
                    if outcome := await self._outcome(session, f"{node}/v1/outcomes/{message['gid']}"):
                        await self._handle("commit" if outcome == "committed" else "abort", message)

    async def _outcome(self, session, url):
        try:
            async with session.get(url) as response:
                outcome = (await response.json()).get("outcome")
        except aiohttp.ClientError:
            return "aborted" if self.fault == "aborts when the node is down" else None
        return "aborted" if self.fault == f"aborts after a {response.status}" else outcome

    @web.middleware
    async def _compress(self, request, handler):
        """Compress the response if the request allows it, as the middleware of web frameworks does."""
        response = await handler(request)
        if "gzip" in request.headers.get("Accept-Encoding", "") or self.fault == "always compresses":
            response.body, response.headers["Content-Encoding"] = gzip.compress(response.body), "gzip"
        return response

    async def _respond(self, request):
        call, given = request.match_info["call"], request.headers.get("Authorization")
        if given != f"Bearer {TOKEN}" and not (given and self.fault == "accepts any token"):
            return web.json_response({}, status=401)
        if call in self._without:
            return web.json_response({}, status=404)
        if call == "branches":
            if next(self.cached_listings, False):
                return web.json_response({"branches": [], "remembered": True})
            listed = [] if self.fault == "lists nothing" else self.prepared.values()
            rows = [{"gid": each["gid"], "branch": each["branch"], "state": "prepared"} for each, _ in listed]
            return web.json_response({"branches": rows})
        text = await request.read()
        if len(text) > 100 << 10 and self.fault == f"limits {call} to 100 KiB":
            return web.Response(text="request entity too large", status=413)
        message = json.loads(text)
        self.messages.append((call, message))
        if not message["epoch"] and self.fault == f"rejects epoch 0 in {call}":
            return web.json_response({"detail": "epoch is required"}, status=400)
        status, body = self._open_sagas(message) if call == "open_sagas" else await self._handle(call, message)
        if call == "do" and self.fault == "responds 404 after a step":
            status = 404
        if self.on_message is not None:
            status, body = await self.on_message(call, message) or (status, body)
        response = web.json_response(body, status=status)
        if not self.keeps_alive:
            response.force_close()
        return response

    def _cluster(self, name):
        return self.clusters[name.split("-")[0] if self.fault == "splits gids from the left" else name]

    async def _handle(self, call, message):
        name, position = parse(message["gid"])
        cluster = self._cluster(name)
        key = position, None if self.fault == "keys records by gid" else message["branch"]
        if self.fault == "keys records by a float":
            key = divmod(int(float(position[0] << 40 | position[1])), 2**40), key[1]
        is_step = call in ("do", "undo", "halt")
        is_unlocked = self.fault == ("does not lock steps" if is_step else "does not lock branches")
        async with nullcontext() if is_unlocked else self._locks[name, key]:
            if message["epoch"] > cluster.epoch and self.fault == f"loses the hold when a new leader repeats a {call}":
                self._holds.discard(self._hold(message))
            self._observe(cluster, message)
            fenced = {"ignores epochs": (), "fences halts": ("prepare", "do", "halt")}.get(
                self.fault, ("prepare", "do")
            )
            if call in fenced and message["epoch"] < cluster.epoch:
                return 409, {"code": "stale_epoch", "epoch": cluster.epoch}
            record = (cluster.steps if is_step else cluster.branches).get(key)
            if is_unlocked:
                await turns(50)  # stands for a round trip to the database
            has_conflict = call in ("prepare", "do") and record is None and self.prepared
            if has_conflict and (response := await self._conflict(call, cluster, key)):
                return response
            response = getattr(self, f"_{call}")(cluster, key, record, message)
            if record is None and "refused" in response[1].values():
                self._refusals.append((call, cluster.steps if is_step else cluster.branches, key))
            return response

    async def _conflict(self, call, cluster, key):
        refusal = refused("vote" if call == "prepare" else "state")
        if self.fault == f"turns an exception in {call} into a refusal":
            return refusal
        if self._on_conflict == "refuses":
            if call == "prepare":
                cluster.branches[key] = "aborted"
            else:
                cluster.steps[key] = {"state": "refused"}
            return refusal
        while self._on_conflict == "waits" and self.prepared:
            await turns(1)
        return (503, {"code": "pending", "reason": "locked"}) if self._on_conflict == "fails" else None

    def _observe(self, cluster, message):
        cluster.epoch = max(cluster.epoch, message["epoch"])
        if "floor" in message:
            cluster.floor = max(cluster.floor, parse(message["floor"])[1])
            for each in self.clusters.values() if self.fault == "deletes branches of all clusters" else [cluster]:
                for key, state in list(each.branches.items()):
                    if key[0] < cluster.floor and state != "prepared":
                        del each.branches[key]
            if self.fault == "deletes steps below the floor":
                cluster.steps = {key: step for key, step in cluster.steps.items() if key[0] >= cluster.floor}

    def _is_below_floor(self, cluster, key):
        if self.fault == "compares sequences as text":
            return (key[0][0], str(key[0][1])) < (cluster.floor[0], str(cluster.floor[1]))
        return key[0] < cluster.floor

    def _hold(self, message):
        is_by_gid = self.fault == "keys holds by gid"
        return message["gid"], None if is_by_gid else message["branch"]

    def _take(self, message):
        self._holds.add(self._hold(message))
        self._stock_before[self._hold(message)] = self.stock
        self.stock -= 1

    def _put_back(self, message):
        if (hold := self._hold(message)) in self._holds:
            self._holds.remove(hold)
            self.stock = self._stock_before[hold] if self.fault == "restores a snapshot" else self.stock + 1

    def _prepare(self, cluster, key, record, message):
        if record == "prepared" and self.fault == "reserves twice":
            self.stock -= 1
        is_late = record == "prepared" and time.monotonic() > self.prepared[id(cluster), key][1]
        if is_late and self.fault == "aborts at the deadline":
            self._abort(cluster, key, record, message)
            return refused("vote")
        if record is None:
            if self._is_below_floor(cluster, key):
                return refused("vote")
            if message["payload"]["quantity"] > self.stock:
                if self.fault == "keeps part of a refused prepare":
                    self._take(message)
                if self.fault != "forgets refusals":
                    cluster.branches[key] = "aborted"
                return refused("vote")
            if self._vote == "read_only":
                return 200, {"vote": "read_only"}
            self._take(message)
            cluster.branches[key] = "prepared"
            self.prepared[id(cluster), key] = message, time.monotonic() + message["deadline_ms"] / 1000
        return refused("vote") if record == "aborted" else (200, {"vote": "prepared", "reserved": True})

    def _commit(self, cluster, key, record, message):
        if record is None and key[0] < cluster.floor and self.fault != "rejects commits below the floor":
            return 200, {"state": "committed"}
        if record in (None, "aborted"):
            return (
                (200, {"state": "committed"})
                if self.fault == "commits anything"
                else (409, {"state": record or "unknown"})
            )
        cluster.branches[key] = "committed"
        self.prepared.pop((id(cluster), key), None)
        return 200, {"state": "committed"}

    def _abort(self, cluster, key, record, message):
        if record == "committed":
            return 409, {"state": "committed"}
        if record is None and (key[0] < cluster.floor or self.fault == "keeps no tombstones"):
            return 200, {"state": "aborted"}
        if record is None and message.get("acknowledged"):
            return 409, {"state": "unknown"}
        if record == "prepared" and self.fault == "never aborts":
            return 200, {"state": "aborted"}
        is_ignored = self.fault == "releases only acknowledged reservations" and not message.get("acknowledged")
        if self.fault != "does not release" and not is_ignored:
            self._put_back(message)
        cluster.branches[key] = "aborted"
        self.prepared.pop((id(cluster), key), None)
        return 200, {"state": "aborted"}

    def _shown(self, record):
        if record["state"] in ("undone", "refused"):
            return refused("state")
        return 200, record | ({"result": self.stock + len(self.messages)} if self.fault == "recomputes results" else {})

    def _do(self, cluster, key, record, message):
        if message["payload"] is None and self.fault == "validates the payload of a duplicate":
            return refused("state")
        if record is not None:
            return self._shown(record)
        if cluster.has_ended(key[0]):
            return refused("state")
        if key[0] < cluster.saga_floor and self.fault == "refuses new steps of listed sagas":
            return refused("state")
        if key[0] == cluster.saga_floor and self.fault == "refuses new steps at the floor":
            return refused("state")
        if message["payload"]["quantity"] <= self.stock:
            self._take(message)
            cluster.steps[key] = {"state": self._done, "result": self.stock}
            if self.fault == f"does not record {message['kind']} steps":
                return 200, cluster.steps.pop(key)
            return 200, cluster.steps[key]
        if message["kind"] == "retry" and self.fault != "records the refusal of a retry step":
            self.stock -= self.fault == "keeps part of a failed retry step"
            return 503, {"code": "pending", "reason": "no"}
        if self.fault == "keeps part of a refused do":
            self._take(message)
        cluster.steps[key] = {"state": "refused"}
        return refused("state")

    def _undo(self, cluster, key, record, message):
        if record is None and message["payload"] is None and self.fault == "needs a payload for a tombstone":
            return 400, {"detail": "payload is required"}
        if record is None and cluster.has_ended(key[0]):
            return 200, {"state": "undone"}
        if record is None and message.get("acknowledged") and self.fault != "hides lost records":
            return 409, {"state": "unknown"}
        if record is None and key[0] < cluster.saga_floor and self.fault == "keeps no tombstones in listed sagas":
            return 200, {"state": "undone"}
        if record is None:
            self.stock += self.fault == "refunds steps that never ran"
        elif record["state"] == self._done:
            if message["result"] is None and self.fault == "fails to refund without a result":
                return 400, {"detail": "result is required"}
            refunds = {
                "does not refund": False,
                "refunds only with a payload": message["payload"] is not None,
                "refunds only with a result": message["result"] is not None,
                "refunds only acknowledged steps": message.get("acknowledged", False),
            }.get(self.fault, True)
            if self.fault == "does not lock steps":
                self.stock += 1  # the hold would prevent the double refund
            elif refunds:
                self._put_back(message)
        elif record["state"] == "refused":
            self._put_back(message)
        cluster.steps[key] = {"state": "undone"}
        return 200, {"state": "compensated" if self.fault == "misspells a state" else "undone"}

    def _halt(self, cluster, key, record, message):
        if self.fault == "halts pivots that are done" and any(
            each.get("kind") == "pivot" and each["gid"] == message["gid"] for _, each in self.messages
        ):
            return refused("state")
        if record is not None:
            return (200, record) if record["state"] == self._done else refused("state")
        if not cluster.has_ended(key[0]) and self.fault != "does not record a halt":
            cluster.steps[key] = {"state": "refused"}
        return refused("state")

    def _open_sagas(self, message):
        cluster = self._cluster(message["cluster"])
        floor, *listed = (parse(gid)[1] for gid in (message["floor_gid"], *message["open_gids"]))
        if self.fault == "rounds numbers":
            floor, *listed = (divmod(int(float(each)), 2**40) for each in (message["floor"], *message["open"]))
        told = Cluster(saga_floor=floor, open=set(listed))
        if self.fault != "believes the latest list":
            told.open = {
                each for each in told.open | cluster.open if not (told.has_ended(each) or cluster.has_ended(each))
            }
            told.saga_floor = max(floor, cluster.saga_floor)
        cluster.saga_floor, cluster.open = told.saga_floor, told.open
        for each in self.clusters.values() if self.fault == "deletes steps of all clusters" else [cluster]:
            each.steps = {key: step for key, step in each.steps.items() if not cluster.has_ended(key[0])}
        return 200, {"state": "known"}
