"""One node: a disk, a store on it while the process runs, the replication machine, and the oracle beside them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec

from everwrite.errors import RolledBackError, StorageError
from everwrite.replica.identity import renaming_name
from everwrite.server.common.placement.region_paths import MESH
from everwrite.server.replication.protocol.clock_watch import ClockWatch
from everwrite.server.replication.protocol.effects import (
    Acknowledged,
    Close,
    Dial,
    Effect,
    Fail,
    ForwardAnswered,
    ForwardLost,
    ForwardReceived,
    Log,
    Persist,
    RegionChanged,
    Resolve,
    Resume,
    Save,
    SendFrame,
    SetTimer,
)
from everwrite.server.replication.protocol.peer import PeerAddress
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.replicator.replication import Replicator
from tests.reference.history import History, Pulled
from tests.reference.model_store import LOGICAL_BITS
from tests.reference.replica import Replica
from tests.reference.vocabulary import Dot, Reply, Request, covers
from tests.simulation.harness.world import START_MS, World
from tests.support.replication import region_after, unsharded_setup

if TYPE_CHECKING:
    from tests.simulation.harness.disks import Disk
    from tests.simulation.harness.network import Connection, End, Network

CLUSTER = "simulation"
PORT = ":1"
# Slower than a server's, so that a run of some virtual seconds isn't mostly heartbeats.
SETTINGS = ReplicationSettings(heartbeat_interval=2.0, dead_after=6.0, dial_timeout=2.0, backoff_max=1.0)


class Node:
    """`up` while a process runs; `life` counts the processes, so that what an earlier one planned is dropped.

    Without `region` it is the only node of a region of its name.
    """

    settings: ClassVar[ReplicationSettings] = SETTINGS

    def __init__(self, world: World, network: Network, history: History, disk: Disk, region: str | None = None) -> None:
        self.world = world
        self.network = network
        self.history = history
        self.disk = disk
        self.name = f"region-{disk.number}" if region is None else f"{region}-{disk.number}"
        self.identity = Identity(CLUSTER, region or self.name, str(disk.number))
        self.peers: list[Any] = []
        self.topology = MESH
        self.skew_ms = 0
        self.save_seconds: tuple[float, ...] = (0.0, 0.004, 0.06)  # what a `Save` may take
        self.persist_seconds: tuple[float, ...] = (0.0, 0.002, 0.03)  # and a `Persist`
        self.rate = 1.0  # of its monotonic clock
        self.latest_ms = 0  # of all that its clock has shown
        self._within_bound: dict[int, int] = {}  # what was applied when it was last checked
        self.up = False
        self.missed: list[Callable[[], None]] | None = None  # what has come while it stands still
        self.life = 0
        self.failed = False
        self.errors: set[str] = set()
        self.store: Any = None
        self.replica: Any
        self.replicator: Replicator
        self._last_region: RegionChanged
        self.connections: dict[int, Connection] = {}
        # What waits to be sent on a connection, of which urgent frames get ahead.
        self.outboxes: dict[int, deque[bytes]] = {}
        self.pulled: list[Pulled] = []
        # What the store, and this node's acknowledgements, have said is durable.
        self.durable: dict[int, int] = {}
        self.timer_at: float | None = None
        self.waits: list[int] = []  # the timestamp of each, by token from 1

    def __repr__(self) -> str:
        return self.name

    @property
    def awake(self) -> bool:
        """Whether a process runs, and doesn't stand still."""
        return self.up and self.missed is None

    @property
    def is_sound(self) -> bool:
        """Whether quorums can be expected to count on it: it is awake, and has all that it has acknowledged."""
        return self.awake and self.replicator.region.complete

    # Life and death.

    def start(self) -> None:
        """Open the store on the disk and begin to replicate."""
        assert not self.up
        self.life += 1
        try:
            self.store = self.disk.open(self.wall_ms)
        except StorageError as error:
            self.refused_start(error)
            return
        self.up = True
        self.replica = self.make_replica()
        self.connections = {}
        self.outboxes = {}
        self.waits = []
        self.timer_at = None
        for origin, timestamp in self.durable.items():
            held = self.store.applied.get(origin, 0)
            assert held >= timestamp, f"{self.name} had {origin:#x} durable up to {timestamp}, and now up to {held}"
        self.world.tell(f"{self.name} starts as {self.store.origin:#x}, has applied {vector_text(self.store.applied)}")
        peers = [PeerAddress(peer.identity.region, peer.identity.node, peer.name) for peer in self.first_peers()]
        self.replicator = Replicator(
            self.replica,
            self.identity,
            peers,
            rng=Random(self.world.random.randrange(2**32)),
            settings=self.settings,
            ring=self.ring_setup() or unsharded_setup(self.identity, peers),
            topology=self.topology,
            clock=self.clock_watch(),
            awaits_sync=self.awaits_sync,
            keep_void=self.keep_void,
        )
        self.begin()
        try:
            effects = self.replicator.start(self.steady)
        except StorageError as error:
            self.fail(error)
        else:
            self.perform(effects)

    def refused_start(self, error: StorageError) -> None:
        """Try again soon."""
        self.world.tell(f"{self.name} doesn't start: {error}")
        self.world.after(0.1, self.start_again, self.life)

    def make_replica(self) -> Any:
        """The oracle's view of the store that was opened."""
        replica = Replica(self.store, self.history, self.pulled)
        replica.restarted()
        return replica

    def clock_watch(self) -> ClockWatch | None:
        """What guards the clock of a new process; None: the store follows every jump."""
        return None

    def awaits_sync(self, timestamp: int) -> bool:
        """Whether replies to clients wait for an fsync."""
        return False

    def keep_void(self, rule: str, notes: Iterable[Any]) -> None:
        """Take the writes that a seal voids."""

    def begin(self) -> None:
        """A new process knows nothing of what an earlier one was asked."""

    def first_peers(self) -> list[Any]:
        """The nodes that this one is configured with."""
        return self.peers

    def ring_setup(self) -> RingSetup | None:
        """How it comes by its ring; None: all nodes of its region hold everything."""
        return None

    def crash(self) -> None:
        """The process and the machine's memory are gone; what wasn't synced may be lost."""
        self.world.tell(f"{self.name} crashes")
        if not self.failed:
            self.note_durable()
        self._end()
        self.disk.crash(self.store)
        self.store = None

    def stop(self) -> None:
        """A clean stop."""
        self.world.tell(f"{self.name} stops")
        self.enter()
        self.perform(self.replicator.stop(self.steady))
        self._close()

    def _close(self) -> None:
        self.note_durable()
        self._end()
        try:
            self.disk.close(self.store)
        except StorageError as error:
            self.world.tell(f"{self.name} can't close its store: {error}")
            self.disk.crash(self.store)
        self.store = None

    def note_durable(self) -> None:
        """Remember what mustn't be lost: what the store says is durable, and, with `always`, what was acknowledged."""
        self.durable = dict(self.store.durable_applied)
        for peer in self.peers:
            if self.store.durability != "always" or not peer.up:
                continue
            known = next((other for other in peer.replicator.peers if other.matches(self.identity)), None)
            if known is None:
                continue
            # The peer may not have heard yet that this is another store than before.
            acked = dict(known.acked) if known.origin is not None and known.origin >> 16 == self.disk.number else {}
            # A hello also names the node's own unsynced updates, so that they are not sent back to it.
            acked.pop(known.origin, None)
            for origin, timestamp in acked.items():
                self.durable[origin] = max(self.durable.get(origin, 0), timestamp)

    def fail(self, error: Exception) -> None:
        """The store can't go on: as after a crash, the process ends and is started again."""
        self.world.tell(f"{self.name} fails: {error}")
        self.world.count("failures")
        self.failed = True
        self.crash()
        self.failed = False
        self.world.after(0.1, self.start_again, self.life)

    def start_again(self, life: int) -> None:
        if not self.up and self.life == life:
            self.start()

    def pause(self, seconds: float) -> None:
        """Stand still, as after SIGSTOP, and then take what has come meanwhile, in order."""
        self.world.tell(f"{self} stands still for {seconds} s")
        self.missed = []
        self.world.after(seconds, self._go_on, self.life)

    def _go_on(self, life: int) -> None:
        if self._lives(life):
            missed, self.missed = self.missed or [], None
            for event in missed:
                if self._lives(life):
                    event()

    def _end(self) -> None:
        self.up, self.missed = False, None
        self.network.ended(self)

    # Time.

    @property
    def wall_ms(self) -> int:
        return START_MS + int(self.world.now * 1000) + self.skew_ms

    @property
    def steady(self) -> float:
        """Its monotonic clock, in seconds."""
        return self.world.now * self.rate

    def enter(self) -> float:
        """Set the store's clock before anything runs on this node; returns the steady time."""
        wall_ms = self.wall_ms
        self.store.set_time(wall_ms)
        self.latest_ms = max(self.latest_ms, wall_ms)
        return self.steady

    # What clients do.

    def execute(self, request: Request) -> Reply:
        """Run one operation and check the answer."""
        now = self.enter()
        try:
            reply = self.apply(request)
        except StorageError as error:
            self.fail(error)
            raise
        self.perform(self.replicator.local_write(now))
        return reply

    def apply(self, request: Request) -> Reply:
        """The part of `execute` that runs on the store."""
        reply = self.replica.execute(request)
        if self.world.tells:
            self.world.tell(f"{self.name} {request} -> {reply!r} at {self.store.last_timestamp}")
        self.world.count("operations")
        return reply

    def wait(self, count: int) -> None:
        """Ask how many regions hold what was written here."""
        now = self.enter()
        timestamp = self.store.last_timestamp
        # Known before the answer, which may be among the effects.
        self.waits.append(timestamp)
        _, effects = self.replicator.wait(now, timestamp, count, now + self.world.random.choice((0.05, 1.0)))
        self.perform(effects)

    def _check_wait(self, token: int, regions: int) -> None:
        """Those that are said to hold it do; one that is down, or may lose what it had acknowledged, counts as if."""
        dot = Dot(self.waits[token - 1], self.store.origin)
        holders = [
            peer
            for peer in self.peers
            if not peer.up or peer.store.durability != "always" or covers(peer.store.applied, dot)
        ]
        assert regions <= len(holders), f"{self.name}: {regions} regions are said to hold {dot}, but {holders} do"
        self.world.count("waits")

    def reap(self) -> None:
        """Remove keys that are past their deadline; each is an update like any other."""
        now = self.enter()
        # Which updates a failing reap has issued can't be told from outside: let the disk fail at another time.
        self.disk.heal()
        try:
            self.world.count("reaped", self.replica.reap(tuple(self.history.effects)))
        except StorageError as error:
            self.fail(error)
            return
        self.perform(self.replicator.local_write(now))

    # The shell of the replication machine.

    def perform(self, effects: list[Effect]) -> None:
        life = self.life
        for effect in effects:
            if not self.up or self.life != life:
                break
            # Nearly all are of these two kinds, and `match` is slow.
            if type(effect) is SendFrame:
                if effect.connection in self.connections:
                    self._send(effect.connection, effect.data, effect.urgent)
            elif type(effect) is SetTimer:
                self.timer_at = at = effect.at
                if at is not None:
                    # Rounding must not make a timer fire early for ever.
                    due = at if self.rate == 1.0 else at / self.rate + 1e-9
                    self.world.after(max(0.0, due - self.world.now), self._timer, life, at)
            elif type(effect) is Acknowledged:
                self._last_region = region_after(self._last_region, effect)
                self._perform(self._last_region)
            else:
                if type(effect) is RegionChanged:
                    self._last_region = effect
                self._perform(effect)

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Dial(number, address):
                # Rings have whole addresses.
                target = next(peer for peer in self.peers if peer.name == address.removesuffix(PORT))
                self.network.dial(self, number, target)
            case Close(number, reason):
                self._send_waiting(self.life, number)
                connection = self.connections.pop(number, None)
                if connection is not None:
                    connection.close(self, reason)
            case Persist():
                # A sync takes its time, and a crash may come before its end.
                self.world.after(self.world.random.choice(self.persist_seconds), self._persist, self.life)
            case Save():
                self.world.after(self.world.random.choice(self.save_seconds), self._save, self.life, effect)
            case Resolve(token, regions):
                self._check_wait(token, regions)
            case Resume(number):
                self.world.after(0.0, self._resume, self.life, number)
            case RegionChanged():
                self.region_changed(effect)
            case ForwardReceived() | ForwardAnswered() | ForwardLost():
                self.forwarding(effect)
            case Log(level, event, message):
                self.world.count(f"log {event}")
                self.errors.add(event)
                self.world.tell(f"{self.name} logs [{level}] {event}: {message}")
            case Fail(RolledBackError() as error):
                self.world.tell(f"{self.name} starts again: {error}")
                self.world.count("detected rollbacks")
                noted = self.store.system_get(renaming_name(self.store.store_id))
                renaming = msgspec.msgpack.decode(noted) if noted else {}
                self._close()
                self.durable = {renaming.get(origin, origin): at for origin, at in self.durable.items()}
                self.world.after(0.1, self.start_again, self.life)
            case Fail(error):
                if not isinstance(error, StorageError):
                    raise error
                self.fail(error)

    def region_changed(self, changed: RegionChanged) -> None:
        """What this node knows of its region has changed."""

    def forwarding(self, effect: ForwardReceived | ForwardAnswered | ForwardLost) -> None:
        """Requests that another node carries out, or has this one carry out."""

    def _send(self, number: int, data: bytes, urgent: bool) -> None:
        """Send at once, or leave it waiting for a moment, as when a peer reads slowly."""
        waiting = self.outboxes.get(number)
        if waiting is None:
            # The first frame, which nothing gets ahead of.
            self.outboxes[number] = deque()
            self.connections[number].send(self, data)
        elif not urgent and (waiting or self.world.random.random() < 0.1):
            if not waiting:
                self.world.after(self.world.random.choice((0.0, 0.002, 0.02)), self._send_waiting, self.life, number)
            waiting.append(data)
        else:
            self.connections[number].send(self, data)

    def _send_waiting(self, life: int, number: int) -> None:
        if self._lives(life) and number in self.connections:
            waiting = self.outboxes.get(number, deque())
            while waiting:
                self.connections[number].send(self, waiting.popleft())

    def _lives(self, life: int) -> bool:
        return self.up and self.life == life

    def _timer(self, life: int, at: float) -> None:
        if self.missed is not None:
            self.missed.append(partial(self._timer, life, at))
        elif self._lives(life) and self.timer_at == at:
            self.timer_at = None
            self.perform(self.replicator.timer(self.enter()))

    def _persist(self, life: int) -> None:
        if self.missed is not None:
            self.missed.append(partial(self._persist, life))
        elif self._lives(life):
            now = self.enter()
            try:
                self.store.commit()
            except StorageError as error:
                self.fail(error)
                return
            self.perform(self.replicator.persisted(now))

    def _save(self, life: int, save: Save) -> None:
        if self.missed is not None:
            self.missed.append(partial(self._save, life, save))
        elif self._lives(life):
            failure = None
            try:
                save.storage.save(save.data)
            except StorageError as error:
                failure = error
            self.perform(self.replicator.saved(self.enter(), save.storage, failure))

    def _resume(self, life: int, number: int) -> None:
        if self.missed is not None:
            self.missed.append(partial(self._resume, life, number))
        elif self._lives(life) and number in self.connections:
            self.perform(self.replicator.resume(self.enter(), number))

    # What the network calls.

    def accept(self, connection: Connection, end: End, dialler: Node) -> None:
        now = self.enter()
        end.number, effects = self.replicator.accepted(now, dialler.identity)
        self.connections[end.number] = connection
        self.perform(effects)

    def dialled(self, connection: Connection, number: int, target: Node) -> None:
        if self.missed is not None:
            self.missed.append(partial(self.dialled, connection, number, target))
            return
        self.connections[number] = connection
        self.perform(self.replicator.dialled(self.enter(), number, target.identity))

    def dial_failed(self, number: int, reason: str) -> None:
        if self.missed is not None:
            self.missed.append(partial(self.dial_failed, number, reason))
            return
        self.perform(self.replicator.dial_failed(self.enter(), number, reason))

    def receive(self, number: int, data: bytes) -> None:
        if self.missed is not None:
            self.missed.append(partial(self.receive, number, data))
        elif number in self.connections:
            self.perform(self.replicator.received(self.enter(), number, data))
            self._check_drift()

    def _check_drift(self) -> None:
        """What a clock has written that is too far ahead isn't taken: all clocks would follow it."""
        # A clock's latest time never goes back: what was within the bound stays so.
        if self.up and (applied := self.store.applied) != self._within_bound:
            self._within_bound = dict(applied)
            newest = max((at for origin, at in applied.items() if origin != self.store.origin), default=0)
            ahead_ms = (newest >> LOGICAL_BITS) - self.latest_ms
            assert ahead_ms <= self.settings.max_clock_drift_ms + 1, (
                f"{self.name} has taken what is {ahead_ms} ms ahead"
            )

    def lost(self, number: int, reason: str) -> None:
        if self.missed is not None:
            self.missed.append(partial(self.lost, number, reason))
        elif self.connections.pop(number, None) is not None:
            self.perform(self.replicator.disconnected(self.enter(), number, reason))


def vector_text(vector: Any) -> str:
    return "{" + ", ".join(f"{origin:#x}: {timestamp}" for origin, timestamp in sorted(vector.items())) + "}"
