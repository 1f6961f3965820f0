"""What a server does for its clients in a region whose nodes hold different keys: forward, ask, run, hold.

Of the server it has the quorums and the coordinator; in place of the native tick it carries out one request at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from everwrite.errors import Recovering, StorageError, Unavailable
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.effects import ForwardAnswered, ForwardLost, ForwardReceived
from everwrite.server.replication.protocol.messages import Forward
from everwrite.server.requests.quorum.coordinator import Coordination
from everwrite.server.requests.reactor.shedding import Shedding
from everwrite.server.requests.routing.caching import Caching
from everwrite.server.requests.routing.quorums import Quorums
from tests.reference.vocabulary import Dot, Request

if TYPE_CHECKING:
    from tests.simulation.sharded import ShardNode

LEVEL = Level.LOCAL_QUORUM
RETRY_SECONDS = 0.02
Done = Callable[[str], object]


@dataclass(slots=True, eq=False)
class Operation:
    """A client's request. `owed`: what was acknowledged of its key before it was invoked; `deadline`: of the world."""

    request: Request
    owed: frozenset[Dot]
    deadline: float
    number: int


class Tick:
    """What the coordinator tells a frontend of the ring and the region."""

    def __init__(self) -> None:
        self.quorums = Quorums()
        self.caching = Caching()
        self.shedding = Shedding()

    def set_levels(self, asker: object, **levels: object) -> None:
        """Nothing asks by itself here."""

    def set_ring(self, *placements: Any) -> None:
        self.quorums.set_ring(*placements)

    def set_members(self, alive: int, acked: Sequence[int], *, recovering: bool) -> None:
        self.quorums.set_members(alive, acked)

    def set_acked(self, member: int, timestamp: int) -> None:
        self.quorums.set_acked(member, timestamp)

    def set_routes(self, routes: Sequence[Sequence[int]], **_: object) -> None:
        """Who answers for a key is asked of the coordinator."""

    def set_reachable(self, members: int) -> None:
        """So is who can be reached."""

    def set_leaders(self, *leaders: object) -> None:
        """This region has none; `lease_clerk.py` is for one that has."""

    def set_tenures(self, tenures: object) -> None:
        """As `set_leaders`."""


class Clerk:
    """The clients' side of one process of a node."""

    def __init__(self, node: ShardNode) -> None:
        self.node = node
        self.world = node.world
        self.tick = Tick()
        self.coordination = Coordination(
            node.store.database,
            self.tick,  # type: ignore[arg-type]
            self,
            consistency=LEVEL,
            buckets={},
            timeout_seconds=1.0,
            on_write=lambda *_: None,
        )
        # Writes that wait for acknowledgements: the timestamp of each.
        self.held: dict[int, tuple[Operation, Done]] = {}
        # What other nodes carry out, by number.
        self.away: dict[int, Operation] = {}
        self.numbers = 0

    @property
    def quorums(self) -> Quorums:
        """Those by which it goes now."""
        return self.tick.quorums

    # Requests of this node's clients.

    def route(self, operation: Operation) -> None:
        """Carry a request out, or have it carried out by a node that can."""
        if self.world.now >= operation.deadline:
            self.world.count("given up")
            return
        key = operation.request.key
        able = self.coordination.coordinators_of(key)
        if not able:
            self.world.count("unavailable")
        elif self.quorums.serves(key):
            self.coordinate(operation, lambda refused: self.again(operation, refused))
        else:
            self.numbers += 1
            self.away[self.numbers] = operation
            self.world.count("forwards")
            timeout_ms = max(1, int((operation.deadline - self.world.now) * 1000))
            number = b"%d" % operation.number
            forward = Forward(self.numbers, 0, int(LEVEL), 2, timeout_ms, 1, number)
            # Others than the first one, too: a node may take it for dead.
            name = able[0] if self.world.random.random() < 0.7 else self.world.random.choice(able)
            self.node.perform(self.node.replicator.forwards.send(self.node.steady, name, forward))

    def again(self, operation: Operation, refused: str) -> None:
        """What nobody has carried out is tried again soon."""
        if refused:
            self.world.count("retries")
            self.later(RETRY_SECONDS, self.route, operation)

    def forwarding(self, effect: ForwardReceived | ForwardAnswered | ForwardLost) -> None:
        """A request of another node, or what has become of one of this node."""
        match effect:
            case ForwardReceived(connection, forward):
                operation = self.node.scenario.operations[int(forward.requests)]
                done = partial(self._answer, self.node.life, connection, forward.number)
                if self.quorums.serves(operation.request.key):
                    self.coordinate(operation, done)
                else:
                    done("the key is elsewhere")
            case ForwardAnswered(_, answer):
                self.again(self.away.pop(answer.number), answer.refused)
            case ForwardLost(number, sent):
                operation = self.away.pop(number)
                # One that may have been carried out isn't repeated.
                self.again(operation, "" if sent else "lost")

    def _answer(self, life: int, connection: int, number: int, refused: str) -> None:
        if self.node.lives(life):
            answer = self.node.replicator.forwards.answer
            self.node.perform(answer(connection, number, b"", more=False, refused=refused))

    # The two phases, at a node that answers for the key.

    def coordinate(self, operation: Operation, done: Done) -> None:
        """Ask for the key; `done` gets why nothing was done, or nothing."""
        keys = [operation.request.key]
        try:
            self.coordination.admit(keys, LEVEL, writes=True)
        except (Unavailable, Recovering) as error:
            self.world.count("unavailable" if isinstance(error, Unavailable) else "loading")
            done("")
            return
        mask, required = self.quorums.to_ask(keys[0], LEVEL)
        answers = required - (mask & 1)
        asked = partial(self._asked, self.quorums.epoch, operation, done)
        if answers:
            parts = [(mask, answers, self.coordination._store.question(keys))]
            self.coordination._ask(parts, max(0.0, operation.deadline - self.world.now), asked)
        else:
            self._run(operation, done)

    def ask(self, question: bytes, answers: int, seconds: float, replicas: tuple[str, ...] | None = None) -> int:
        """What the coordinator asks others by."""
        now = self.node.enter()
        token, effects = self.node.replicator.ask(now, question, answers, now + seconds, replicas)
        self.node.perform(effects, asking=True)
        return token

    def _asked(self, epoch: int, operation: Operation, done: Done, outcome: Any) -> None:
        if outcome.received < outcome.required:
            self.world.count("read timeouts")
            done("")
        elif epoch == self.quorums.epoch and self.quorums.serves(operation.request.key):
            self._run(operation, done)
        elif self.quorums.serves(operation.request.key):
            self.world.count("asked anew")
            self.coordinate(operation, done)
        else:
            done("the key has moved on")

    def _run(self, operation: Operation, done: Done) -> None:
        request, node = operation.request, self.node
        missed = operation.owed - node.replica.seen_dots(request.key)
        assert not missed, f"{node} {request}: doesn't see {missed}, acknowledged before it was invoked"
        self.world.count("reads that owed something", bool(operation.owed))
        issued = node.store.last_timestamp
        try:
            node.execute(request)
        except StorageError:
            return  # the outcome is unknown, and the node is down
        timestamp = node.store.last_timestamp
        if timestamp == issued:
            done("")
            return
        self.held[timestamp] = operation, done
        self.acknowledge()
        self.later(max(0.0, operation.deadline - self.world.now), self._give_up, timestamp)

    def acknowledge(self) -> None:
        """Tell clients of writes that enough replicas hold by now."""
        for timestamp, (operation, done) in list(self.held.items()):
            if self.quorums.too_few_hold(operation.request.key, LEVEL, timestamp) is None:
                del self.held[timestamp]
                self.node.scenario.acknowledge(self.node, operation.request.key, timestamp)
                done("")

    def _give_up(self, timestamp: int) -> None:
        if self.held.pop(timestamp, None) is not None:
            self.world.count("write timeouts")

    def later(self, seconds: float, action: Callable[..., object], *arguments: object) -> None:
        """Do something after a while, unless the process has ended."""
        self.world.after(seconds, self._later, self.node.life, action, arguments)

    def _later(self, life: int, action: Callable[..., object], arguments: Collection[object]) -> None:
        if self.node.lives(life):
            self.node.enter()
            action(*arguments)
