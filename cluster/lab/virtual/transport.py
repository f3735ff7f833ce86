"""The simulated transport between nodes: real frames, each of which may be delayed, lost, duplicated or reordered.

It is harsher than the TCP that the real transport uses: a message may be lost while its connection survives, and may
overtake others if `Internet.overtake` allows it. A node that is partitioned for long is disconnected, as by a timeout.
Peers learn of a process's death immediately, but of a power loss only after that timeout.
"""

import zlib
from collections.abc import Collection

from ...replication.network.messages import Message, decode, encode
from ...replication.network.transport import Handlers
from ...replication.settings import TransportSettings
from .internet import Internet
from .machines import LIFE, Life

_SILENCE_S = 1.5
"""The approximate time after which a silent connection is dropped."""
_AGAIN_S = 0.2
"""The delay before a message that a partition blocked is retransmitted, if it is retransmitted at all."""
_FRAME_BYTES_MAX = TransportSettings().frame_bytes_max


class Transports:
    """Connects the transports of all nodes."""

    def __init__(self, net: Internet) -> None:
        self.net = net
        self.loop = net.loop
        self.ends: dict[str, VirtualTransport] = {}
        self.joined: dict[frozenset[str], int] = {}
        self._lives: dict[int, dict[str, Life]] = {}
        """The lives at the two ends of each connection."""
        self._numbers = 0
        self._old = 0
        """Connections up to this number belong to an earlier generation of the cluster."""
        self._free_s: dict[tuple[str, str], float] = {}
        net.on_change.append(self._changed)

    def post(self, sender: str, receiver: str, term: int, message: Message) -> bool:
        """Schedules the delivery of a message. Returns False if the nodes are not connected."""
        pair = frozenset({sender, receiver})
        number = self.joined.get(pair)
        if number is None:
            return False
        net = self.net
        net.sent(sender, receiver, number, message)
        body = encode(term, message)
        times = 1
        if message["type"] == "understands":
            # The first word on a connection, and the only one that is never said again: it takes what TCP promises.
            self._carry(pair, number, sender, receiver, body, overtake=0.0, again=True)
            return True
        if net.repeat and net.rng.random() < net.repeat:
            net.count("doubled")
            times = 2
        if net.lose and net.rng.random() < net.lose:
            net.count("lost")
            return True
        for _ in range(times):
            self._carry(pair, number, sender, receiver, body, overtake=net.overtake)
        return True

    def _carry(
        self,
        pair: frozenset[str],
        number: int,
        sender: str,
        receiver: str,
        body: bytes,
        *,
        overtake: float,
        again: bool = False,
    ) -> None:
        net = self.net
        arrival_s = self.loop.now_s + net.transit_s(sender, receiver)
        if overtake and net.rng.random() < overtake:
            net.count("overtaken")
            arrival_s += net.rng.random() * 0.3
        else:
            arrival_s = max(arrival_s, self._free_s.get((sender, receiver), 0.0))
            self._free_s[sender, receiver] = arrival_s + 1e-7
        token = LIFE.set(None)
        try:
            self.loop.call_at(arrival_s, self._arrive, pair, number, sender, receiver, body, again)
        finally:
            LIFE.reset(token)

    def _arrive(
        self, pair: frozenset[str], number: int, sender: str, receiver: str, body: bytes, again: bool = False
    ) -> None:
        """Delivers a message. With `again`, a blocked message is retransmitted for as long as its connection lasts."""
        overtaken = self.net.overtake > 0 and pair in self.joined and number > self._old
        same = self.joined.get(pair) == number or overtaken
        end = self.ends.get(receiver)
        passes = self.net.passes(sender, receiver)
        if again and same and end is not None and not passes:
            self._later(_AGAIN_S, self._arrive, pair, number, sender, receiver, body, again)
            return
        if not same or end is None or not passes:
            self.net.count("lost with its connection" if not same else "lost in a cut")
            return
        self.net.note(receiver, f"hears {len(body)} bytes of {sender}: {zlib.crc32(body):08x}")
        self.loop.call_soon(end.hear, sender, body, context=end.life.context.copy())

    def forget(self) -> None:
        """Starts a new generation of the cluster, whose nodes receive no messages from the old one."""
        self._old = self._numbers
        self.joined.clear()
        self._lives.clear()

    # Connections.

    def attach(self, end: VirtualTransport) -> None:
        self.ends[end.node] = end
        for other in sorted(self.ends):
            if other != end.node:
                self._connect_soon(end.node, other)

    def detach(self, node: str, *, silent: bool = False) -> None:
        """Disconnects a node whose process has died. With `silent`, its machine is down too, so peers must time out."""
        if self.ends.pop(node, None) is None:
            return
        for other in sorted(self.ends):
            pair = frozenset({node, other})
            if silent:
                number = self.joined.get(pair)
                if number is not None:
                    self._later(_SILENCE_S * (1 + self.net.rng.random()), self._give_up, pair, number)
                continue
            self._disconnect(pair)
            if self.net.passes(node, other) and self.net.passes(other, node):
                self._later(0.001, self._refuse, other, node)

    def _later(self, delay_s: float, work: object, *arguments: object) -> None:
        token = LIFE.set(None)
        try:
            self.loop.call_later(delay_s, work, *arguments)
        finally:
            LIFE.reset(token)

    def _connect_soon(self, one: str, other: str) -> None:
        self._later(self.net.rng.uniform(0.001, 0.1), self._connect, one, other)

    def _connect(self, one: str, other: str) -> None:
        pair = frozenset({one, other})
        if not all(node in self.ends and pair.issubset(self.ends[node].listed) for node in pair):
            return
        if not (self.net.passes(one, other) and self.net.passes(other, one)):
            return  # healing a cut tries again
        if any(self.ends[node].life.machine.paused for node in (one, other)):
            self._connect_soon(one, other)
            return
        if pair in self.joined:
            if self._still(pair):
                return
            self._disconnect(pair)  # of an earlier life of one of them
        self._numbers += 1
        self.joined[pair] = self._numbers
        self._lives[self._numbers] = {node: self.ends[node].life for node in (one, other)}
        for node, peer in ((one, other), (other, one)):
            end = self.ends[node]
            self.loop.call_soon(end.connected_to, peer, context=end.life.context.copy())

    def _still(self, pair: frozenset[str]) -> bool:
        lives = self._lives[self.joined[pair]]
        return all(self.ends[node].life is lives[node] for node in pair)

    def _disconnect(self, pair: frozenset[str]) -> None:
        number = self.joined.pop(pair, None)
        if number is None:
            return
        lives = self._lives.pop(number)
        one, other = sorted(pair)
        for node, peer in ((one, other), (other, one)):
            end = self.ends.get(node)
            if end is not None and end.life is lives[node]:
                self.loop.call_soon(end.disconnected_from, peer, context=end.life.context.copy())

    def _give_up(self, pair: frozenset[str], number: int) -> None:
        if self.joined.get(pair) != number:
            return
        one, other = sorted(pair)
        dead = any(not life.alive for life in self._lives[number].values())
        if dead or not (self.net.passes(one, other) and self.net.passes(other, one)):
            self._disconnect(pair)
            self._connect_soon(one, other)

    def _refuse(self, node: str, dead: str) -> None:
        end = self.ends.get(node)
        if dead not in self.ends and end is not None and dead in end.listed and self.net.machines[dead].powered:
            self.loop.call_soon(end.refused_by, dead, context=end.life.context.copy())

    def _changed(self) -> None:
        names = sorted(self.ends)
        for index, one in enumerate(names):
            for other in names[index + 1 :]:
                pair = frozenset({one, other})
                if self.net.passes(one, other) and self.net.passes(other, one):
                    if pair not in self.joined:
                        self._connect_soon(one, other)
                elif pair in self.joined:
                    # Soon, or when the silence has lasted: the real one notices some cuts by an error at once.
                    soon = self.net.rng.random() < 0.3
                    delay_s = 0.01 if soon else _SILENCE_S * (1 + self.net.rng.random())
                    self._later(delay_s, self._give_up, pair, self.joined[pair])


class VirtualTransport:
    """The `Transport` of one node, for one life. It connects only to `listed` nodes that also list this node."""

    def __init__(self, transports: Transports, node: str, listed: Collection[str]) -> None:
        self.node = node
        self.listed = listed
        self._transports = transports
        self._handlers: Handlers | None = None
        life = LIFE.get()
        assert life is not None, "a transport is on a machine"
        self.life = life

    @property
    def frame_bytes_max(self) -> int:
        return _FRAME_BYTES_MAX

    async def start(self, handlers: Handlers) -> None:
        self._handlers = handlers
        self._transports.attach(self)

    def send(self, peer: str, term: int, message: Message) -> bool:
        return self._handlers is not None and self._transports.post(self.node, peer, term, message)

    def connected(self) -> frozenset[str]:
        return frozenset(other for pair in self._transports.joined if self.node in pair for other in pair - {self.node})

    async def stop(self) -> None:
        self._handlers = None
        if self._transports.ends.get(self.node) is self:
            self._transports.detach(self.node)

    # What `Transports` tells it.

    def hear(self, sender: str, body: bytes) -> None:
        if self._handlers is not None:
            term, message = decode(body)
            self._handlers.message(sender, term, message)

    def connected_to(self, peer: str) -> None:
        if self._handlers is not None:
            self._handlers.connected(peer)

    def disconnected_from(self, peer: str) -> None:
        if self._handlers is not None:
            self._handlers.disconnected(peer)

    def refused_by(self, peer: str) -> None:
        if self._handlers is not None:
            self._handlers.refused(peer)
