"""Connections between nodes: streams of bytes with latency, bandwidth, cuts and breaks.

What TCP promises holds: bytes of a connection arrive in order and once, in any division, or the
connection ends. A cut link delivers nothing; what was sent waits, and arrives when it heals, unless
an end has given up. A firewall instead refuses one node's dials to another, and resets the
connections that this node has dialled.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import TYPE_CHECKING

from tests.simulation.harness.world import World

if TYPE_CHECKING:
    from tests.simulation.harness.node import Node

# On a link of limited bandwidth bytes arrive in pieces of this size.
PACKET_BYTES = 32 << 10


class End:
    """One node's end of a connection. `life` is that of the node's process: a crash ends the connection."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.life = node.life
        self.number = -1
        self.arrives_at = 0.0
        self.busy_until = 0.0  # when a link of limited bandwidth has carried all that was sent here
        # What is on the way to here, in order; `held` deliveries of it wait for the link to heal.
        self.coming: deque[bytes] = deque()
        self.held = 0

    @property
    def alive(self) -> bool:
        return self.node.up and self.node.life == self.life


class Connection:
    """A stream each way between the node that dialled and the one that accepted."""

    def __init__(self, network: Network, dialler: Node, acceptor: Node, latency: float) -> None:
        self.network = network
        self.world = network.world
        self.ends = {dialler: End(dialler), acceptor: End(acceptor)}
        self.dialler = dialler
        self.pair = frozenset(self.ends)
        self._others = {dialler: self.ends[acceptor], acceptor: self.ends[dialler]}
        self.latency = latency
        self.dialled_slow = False
        self.open = True

    def other(self, node: Node) -> End:
        return self._others[node]

    @property
    def cut(self) -> bool:
        return self.pair in self.network.cuts

    def blocked(self, end: End) -> bool:
        """Whether nothing arrives at this end."""
        one_way = self.network.one_way_cuts
        return self.cut or (bool(one_way) and (self.other(end.node).node, end.node) in one_way)

    def send(self, sender: Node, data: bytes) -> None:
        """Put bytes on the way."""
        end = self.other(sender)
        if not self.open:
            return
        if (rate := self.network.rates.get(self.pair)) is None:
            self._dispatch(end, data, self.world.now)
            return
        for start in range(0, len(data), PACKET_BYTES):
            packet = data[start : start + PACKET_BYTES]
            end.busy_until = max(end.busy_until, self.world.now) + len(packet) / rate
            self._dispatch(end, packet, end.busy_until)

    def _dispatch(self, end: End, data: bytes, leaves_at: float) -> None:
        # Never before what was sent earlier.
        jitter = self.world.random.random() * self.latency * 0.3
        end.arrives_at = max(end.arrives_at, leaves_at + self.latency + jitter)
        end.coming.append(data)
        self.world.after(end.arrives_at - self.world.now, self._deliver, end)

    def _deliver(self, end: End) -> None:
        if not self.open or not end.alive:
            return
        if self.blocked(end):
            end.held += 1
            return
        data = end.coming.popleft()
        at = self.world.random.randrange(len(data) + 1) if self.world.random.random() < 0.3 else 0
        for piece in (data[:at], data[at:]):
            if piece and self.open and end.alive:
                end.node.receive(end.number, piece)

    def healed(self) -> None:
        """Let go of what a cut held back."""
        for end in self.ends.values():
            for _ in range(end.held):
                self.world.after(self.latency, self._deliver, end)
            end.held = 0

    def close(self, closer: Node, reason: str) -> None:
        """One end closes; the other learns of it after what was sent before, unless the link is cut."""
        end = self.other(closer)
        if not self.open:
            return
        end.arrives_at = max(end.arrives_at, self.world.now + self.latency)
        self.world.after(end.arrives_at - self.world.now, self._ended, end, reason)
        self.ends[closer].life = -1

    def _ended(self, end: End, reason: str) -> None:
        if not self.open:
            return
        self.open = False
        self.network.connections.pop(self, None)
        # A peer behind a cut that has stopped talking is for its time-out to find.
        if end.alive and not self.blocked(end):
            end.node.lost(end.number, reason)

    def break_off(self) -> None:
        """Both ends lose the connection and what was under way."""
        if not self.open:
            return
        self.open = False
        self.network.connections.pop(self, None)
        for end in self.ends.values():
            if end.alive and end.number >= 0:
                end.node.lost(end.number, "connection reset")


class Network:
    """Which nodes reach each other, and how fast."""

    def __init__(self, world: World, latencies: tuple[float, ...]) -> None:
        self.world = world
        self.latencies = latencies
        self.cuts: set[frozenset[Node]] = set()
        self.one_way_cuts: set[tuple[Node, Node]] = set()  # sender, receiver
        self.refusals: set[tuple[Node, Node]] = set()  # dialler, target
        self.lasting: set[frozenset[Node]] = set()  # the links that `heal` spares
        self.connections: dict[Connection, None] = {}  # a dictionary keeps the order
        self.rates: dict[frozenset[Node], float] = {}
        self._latencies: dict[frozenset[Node], float] = {}
        self._slow: dict[frozenset[Node], float] = {}

    def is_cut(self, one: Node, other: Node) -> bool:
        """Whether the link is cut in either direction, so that no connection can be made."""
        return frozenset((one, other)) in self.cuts or not self.one_way_cuts.isdisjoint(((one, other), (other, one)))

    def impaired(self) -> set[frozenset[Node]]:
        """The pairs whose link is cut or refused in some direction, or slowed down."""
        return {*self.cuts, *map(frozenset, self.one_way_cuts | self.refusals), *self._slow}

    def latency(self, *pair: Node) -> float:
        """One way, in seconds; the same for a pair throughout a run, but for the times when it is slow."""
        slow = self._slow.get(frozenset(pair))
        return (
            slow
            if slow is not None
            else self._latencies.setdefault(frozenset(pair), self.world.random.choice(self.latencies))
        )

    def slow_down(self, pair: list[Node], seconds: float | None) -> None:
        """Let a pair's connections take so long one way; None: as before."""
        self._slow.pop(frozenset(pair), None)
        if seconds is not None:
            self._slow[frozenset(pair)] = seconds
        for connection in self.between(*pair):
            connection.latency = self.latency(*pair)

    def limit(self, pair: Iterable[Node], bytes_per_second: float) -> None:
        """Limit each direction of a pair's connections; the excess waits in a buffer of any size."""
        self.rates[frozenset(pair)] = bytes_per_second

    def cut(self, *pair: Node) -> None:
        self.cuts.add(frozenset(pair))

    def cut_one_way(self, sender: Node, receiver: Node) -> None:
        self.one_way_cuts.add((sender, receiver))

    def refuse(self, dialler: Node, target: Node) -> None:
        self.refusals.add((dialler, target))
        for connection in self.between(dialler, target):
            if connection.dialler is dialler:
                connection.break_off()

    def heal(self, *pair: Node) -> None:
        if frozenset(pair) in self.lasting:
            return
        self.refusals -= {pair, pair[::-1]}
        self.cuts.discard(frozenset(pair))
        self.one_way_cuts -= {pair, pair[::-1]}
        for connection in self.between(*pair):
            connection.healed()

    def between(self, *pair: Node) -> list[Connection]:
        """Open connections of the pair."""
        wanted = frozenset(pair)
        return [connection for connection in self.connections if connection.pair == wanted]

    def dial(self, dialler: Node, number: int, target: Node) -> None:
        """Connect; the dialler hears `dialled` or `dial_failed` after a round trip."""
        round_trip = 2 * self.latency(dialler, target)
        life = dialler.life
        if self.is_cut(dialler, target):
            return  # no answer: the dial's own time-out ends it
        if not target.up or (dialler, target) in self.refusals:
            self.world.after(round_trip, self._refused, dialler, life, number)
            return
        connection = Connection(self, dialler, target, self.latency(dialler, target))
        connection.ends[dialler].number = number
        connection.dialled_slow = connection.pair in self._slow
        self.world.after(round_trip / 2, self._accepted, connection, dialler, target)

    def _refused(self, dialler: Node, life: int, number: int) -> None:
        if dialler.up and dialler.life == life:
            dialler.dial_failed(number, "connection refused")

    def _accepted(self, connection: Connection, dialler: Node, target: Node) -> None:
        end = connection.ends[target]
        if not end.alive or self.is_cut(dialler, target) or (dialler, target) in self.refusals:
            self._refused(dialler, connection.ends[dialler].life, connection.ends[dialler].number)
            return
        if not target.awake:
            self.world.after(0.25, self._accepted, connection, dialler, target)
            return
        self.connections[connection] = None
        if connection.dialled_slow and connection.pair not in self._slow:
            connection.latency = self.latency(dialler, target)
        target.accept(connection, end, dialler)
        self.world.after(connection.latency, self._dialled, connection, dialler, target)

    def _dialled(self, connection: Connection, dialler: Node, target: Node) -> None:
        end = connection.ends[dialler]
        if connection.open and end.alive:
            dialler.dialled(connection, end.number, target)

    def ended(self, node: Node) -> None:
        """The node's process is gone: its peers see their connections end, unless they are cut off."""
        for connection in list(self.connections):
            if node in connection.ends:
                connection.close(node, "connection reset")
