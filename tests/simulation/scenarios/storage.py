"""A region with leaders in which one node has a bad disk. All checks of `leases.py` and `transactions.py` hold.

A store that cannot open is replaced once a neighbour agrees. If none does, an operator empties it, as the manual says.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from everwrite.bindings.discarded import DOUBTFUL, LOST, Discarded
from everwrite.crdt.clock import merge
from everwrite.errors import ClockDriftError, StorageError
from everwrite.server.common.placement.file import RingFile
from everwrite.server.control.healing.closed_store import ASK_AGAIN_SECONDS
from everwrite.server.control.healing.quarantine import needs_new_store
from everwrite.server.control.healing.rebuild_progress import RebuildProgress
from everwrite.server.control.healing.scrubber import heal_state_files
from everwrite.server.replication.leadership.fitness import Fault
from everwrite.server.replication.protocol.effects import SendFrame
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.ring.ring_setup import check_ring_file
from everwrite.server.replication.protocol.wire.codec import FRAME_BYTES_MAX, FrameDecoder, encode_frame
from everwrite.server.replication.replicator.repair.refetch import ask_to_rebuild
from everwrite.server.runtime.subsystems.rebuild import POLL_SECONDS
from tests.reference.vocabulary import Dot, covers
from tests.simulation.harness.disks import DATA, Disk, EngineDisk
from tests.simulation.harness.node import Node
from tests.simulation.harness.scenario import Plan
from tests.simulation.harness.storage_faults import FAULTS, FILE_KINDS, damage, paths_of
from tests.simulation.scenarios.leases import LeaseNode, LeaseScenario, SealedHolder
from tests.simulation.scenarios.quorum import REGION
from tests.simulation.scenarios.sharded import ShardNode
from tests.simulation.scenarios.transactions import TransactionNode, TransactionScenario
from tests.support.replication import RingMemory

# (nodes, replication factor)
SHAPES: Final = ((3, 3), (3, 3), (3, 3), (4, 3), (5, 5))
# Added to the store id of an emptied node.
STORE_ID_STEP: Final = 100
NODE_FILES: Final = ("ring", "ring-votes", "features")
# Their agents do not run here, so the node only checks that it reads back what it has saved.
AGENT_FILES: Final = ("config-votes", "bootstrap", "joined", "missed")
OPERATOR_SECONDS: Final = 15.0


def converse(node: Node, peer: Node, exchange: Generator[Any, Any, str]) -> str:
    """Run an exchange of refetch.py in no virtual time, on connections that may break. Returns its result."""
    request, random = next(exchange), node.world.random.random
    result: str | None = None
    while result is None:
        connection, effects = peer.replicator.accepted(peer.enter(), node.identity)
        first, decoder = request, FrameDecoder(FRAME_BYTES_MAX)
        try:
            while (luck := random()) > 0.025:
                for effect in peer.replicator.received(peer.enter(), connection, encode_frame(request)):
                    if isinstance(effect, SendFrame) and effect.connection == connection:
                        decoder.feed(effect.data)
                    else:
                        effects.append(effect)
                answer = decoder.next_message()
                assert answer is not None
                if luck <= 0.05:
                    break  # the answer is lost
                request = exchange.send(answer)
            if request is first:
                result = "the connection broke"
        except StopIteration as end:
            result = end.value
        except ClockDriftError as error:
            result = str(error)
        peer.perform(effects + peer.replicator.disconnected(peer.enter(), connection, "closed"))
    node.world.tell(f"{node} has asked {peer}: {result}")
    return result


class StorageNode(LeaseNode):
    """A node that keeps all its files on its disk. `journal` has the writes that it has rolled back."""

    disk: EngineDisk

    def __init__(self, scenario: LeaseScenario, disk: Disk) -> None:
        super().__init__(scenario, disk)
        self.disk.boots = 1
        self.bad_disk = self.rebuilding = False
        self._closed_since: float | None = None
        self.journal: list[Discarded] = []
        self._has_agent_files = False
        self._unhealed: set[Path] = set()  # damaged since the last start

    def ring_setup(self) -> RingSetup:
        setup = super().ring_setup()
        ring, votes, features = (RingFile(Path(DATA), n, self.disk.files) for n in NODE_FILES)
        self.world.count("restored node files", heal_state_files(Path(DATA), self.disk.files)[0])
        self._check_agent_files()
        lost = check_ring_file(REGION, self.store.database, setup.initial, ring, votes)
        initial = None if lost else setup.initial
        return replace(setup, initial=initial, storage=ring, votes=votes, version=features, lost=lost)

    def _check_agent_files(self) -> None:
        for name in AGENT_FILES:
            file = RingFile(Path(DATA), name, self.disk.files)
            if not self._has_agent_files or {file.path, file.mirror} <= self._unhealed:
                file.save(name.encode())
            assert file.load() == name.encode(), f"{self} has lost {name}"
        self._has_agent_files = True
        self._unhealed.clear()

    def begin(self) -> None:
        super().begin()
        self._closed_since = None
        self.keep_notes = lambda _rule, notes: self.journal.extend(notes)
        self.world.count("damaged tails", self.store.damaged_origin == self.store.origin - 1)
        if self.rebuilding:
            self.replicator.fitness.checks.append(lambda: Fault.BEHIND.when(self.rebuilding))
            progress = RebuildProgress(self.store.database, self.replicator, lambda: False)
            self.later(POLL_SECONDS, partial(self._follow_rebuild, progress))

    def _follow_rebuild(self, progress: RebuildProgress) -> None:
        self.rebuilding = not progress.has_caught_up()
        if self.rebuilding:
            self.later(POLL_SECONDS, partial(self._follow_rebuild, progress))

    def serves(self, key: bytes) -> bool:
        """As behind `RebuildGate`, a rebuilding node runs no commands at ONE."""
        return not self.rebuilding and super().serves(key)

    def expects(self, code: str) -> bool:
        return super().expects(code) or any(node.bad_disk for node in self.scenario.nodes)

    def keep_void(self, rule: str, notes: Iterable[Discarded]) -> None:
        self.keep_notes(rule, notes)

    def start(self) -> None:
        self.disk.may_be_damaged = True
        if self.bad_disk:
            self.durable = {}
        try:
            super().start()
        except StorageError as error:
            self.up = False
            self.refused_start(error)

    def refused_start(self, error: StorageError) -> None:
        super().refused_start(error)
        if not self.bad_disk:
            return
        assert DATA in str(error), f"the error names no file: {error}"
        self._closed_since = self._closed_since or self.world.now
        if self.world.now < self._closed_since + ASK_AGAIN_SECONDS:
            return  # as in `ClosedStoreRepair`, only a later answer counts
        peers = (peer for peer in self.peers if peer.awake and not self.network.is_cut(self, peer))
        if needs_new_store(Path(DATA), error) and not all(converse(self, peer, ask_to_rebuild()) for peer in peers):
            self.world.count("rebuilt stores")
            self._replace_disk(NODE_FILES)
            self.rebuilding = True
        elif self.world.now > self._closed_since + OPERATOR_SECONDS:
            self.world.count("emptied directories")
            self._replace_disk(())

    def _replace_disk(self, kept: Iterable[str]) -> None:
        old, self.disk = self.disk, EngineDisk(self.disk.number + STORE_ID_STEP, self.world.random, "always")
        self.disk.boots = 1
        self._has_agent_files = False
        old.heal()
        self.disk.files.mkdir(DATA)
        for name in kept:
            for path in (*paths_of(old.files, DATA, name), *paths_of(old.files, DATA, f"mirror.{name}")):
                self.disk.files.replace_file(path, old.files.read_file(path))

    def end(self, how: str) -> None:
        """End the process by a "stop", a "kill" or a "power cut"."""
        self.disk.next_crash = how
        if how == "stop" and self.awake:
            self.stop()
        else:
            self.crash()
        self.disk.next_crash = None

    def write_back(self) -> None:
        """The kernel writes the log's watermark to the device."""
        for path in paths_of(self.disk.files, DATA, FILE_KINDS["watermark"]):
            with self.disk.files.open_file(path, "write") as file:
                file.sync()

    def damage(self, kind: str, fault: str, *, tail: bool) -> None:
        """Damage a file of one of `FILE_KINDS`; with `tail`, the end of the newest one."""
        if paths := paths_of(self.disk.files, DATA, FILE_KINDS[kind]):
            path = paths[-1] if tail else self.world.random.choice(paths)
            self.world.tell(f"{self}: {fault} in {path}")
            self.world.count(f"{kind}: {fault}")
            self.bad_disk = True
            self._unhealed.add(Path(path))
            self.disk.heal()
            damage(self.disk.files, path, fault, self.world.random, tail=tail)


class StorageScenario(LeaseScenario):
    """One run, made from a seed."""

    nodes: list[StorageNode]  # type: ignore[assignment]

    def make_plan(self) -> Plan:
        return self._given or self.random_plan(SHAPES, ("always",), sessions=False)

    def make_node(self, disk: Disk) -> Node:
        return StorageNode(self, disk)

    def faults(self) -> tuple[Callable[[Any], None], ...]:
        return *super().faults(), *(StorageScenario.damage_running, StorageScenario.damage_stopped) * 4

    def may_lose(self, node: ShardNode) -> bool:
        """No machine is lost beside the bad disk."""
        return False

    def _bad_node(self, candidates: list[Any]) -> StorageNode:
        return next((node for node in self.nodes if node.bad_disk), None) or self.random.choice(candidates)

    def damage_running(self) -> None:
        node, kind = self._bad_node(self.members), self._some_kind()
        node.disk.heal()
        node.write_back()
        # Truncating a mapped file kills the process, which `damage_stopped` covers.
        node.damage(kind, self.random.choice([each for each in FAULTS if each != "truncation"]), tail=False)

    def damage_stopped(self, candidates: list[Any] | None = None) -> None:
        node, fault = self._bad_node(candidates or self.members), self.random.choice(FAULTS)
        if not node.up:
            return
        node.disk.heal()
        if fault != "bit flip":
            # Frames that vanish whole along with the watermark are a rollback, which test_storage.py covers.
            node.write_back()
        node.end(self.random.choice(("stop", "kill", "kill", "power cut", "power cut")))
        node.damage(self._some_kind(), fault, tail=self.random.random() < 0.7)
        self.world.after(self.random.choice((0.0, 0.1)), self.start, node)

    def _some_kind(self) -> str:
        return "log" if self.random.random() < 0.5 else self.random.choice(list(FILE_KINDS))

    def _strike(self, what: str, key: bytes, holders: list[LeaseNode], leader: LeaseNode) -> None:
        """Also damage a disk of the bare majority that has the write."""
        super()._strike(what, key, holders, leader)
        self.damage_stopped([leader, *holders * 3])

    def agree(self) -> bool:
        return super().agree() and not any(node.up and node.rebuilding for node in self.nodes)

    def check(self) -> None:
        super().check()
        assert not [note for node in self.nodes for note in node.journal if note.rule == LOST]
        self.world.count("doubts", sum(note.rule == DOUBTFUL for node in self.nodes for note in node.journal))


class SurvivingHolder(SealedHolder):
    """A store whose vector may cover orphans: a node without their partition passes them, and a survey claims that."""

    node: StorageTransactionNode

    def seen(self, key: bytes) -> list[Any]:
        self.node.scenario.find_orphans(self.node)
        seen = [effect for effect in super().seen(key) if effect.dot not in self.node.scenario.orphans]
        if not self.node.bad_disk:
            return seen
        # Any other store has all that is stable. One that was rolled back has it only once it has caught up.
        held = merge(self.store.context(key), self.store.applied)
        return [effect for effect in seen if covers(held, effect.dot)]


class StorageTransactionNode(StorageNode, TransactionNode):
    """Runs transactions."""

    scenario: StorageTransactionScenario

    def make_replica(self) -> Any:
        self.scenario.find_orphans(self)
        return SurvivingHolder(self)

    def note_orphans(self) -> None:
        """Its store is about to be lost."""
        for key, effects in self.history.effects.items():
            if key.startswith(b"one-"):
                self.scenario.orphans |= {dot: key for dot in effects if dot.origin >> 16 == self.disk.number}
        for peer in self.peers:
            self.scenario.find_orphans(peer)

    def _replace_disk(self, kept: Iterable[str]) -> None:
        self.note_orphans()
        super()._replace_disk(kept)


class StorageTransactionScenario(StorageScenario, TransactionScenario):
    """The same with transactions and a second region."""

    def begin(self) -> None:
        """With features, the second region looks for lost writes too."""
        self.orphans: dict[Dot, bytes] = {}  # increments at ONE whose only copy was in a replaced store, and their keys
        [far], setup, features = self.far, self.far[0].ring_setup, RingMemory()
        far.ring_setup = lambda: replace(setup(), version=features)
        super().begin()

    def make_node(self, disk: Disk) -> Node:
        return StorageTransactionNode(self, disk)

    def find_orphans(self, node: Node) -> None:
        """An increment that `node` has is no orphan, so it must survive."""
        for dot, key in list(self.orphans.items()) if node.up else ():
            row = node.store.kept_context(key) and node.store.key_model(key).counter.rows.get(dot.origin)
            if row and row.total[0] >= dot.timestamp:
                del self.orphans[dot]

    def check(self) -> None:
        super().check()
        assert not self.far[0].replicator.tenures.remote_losses.pending

    def lost(self, node: ShardNode, key: bytes) -> set[Dot]:
        """A write at ONE, whose timestamp is even, may have had its only copy on the bad disk."""
        bad = {each.disk.number % STORE_ID_STEP for each in self.nodes if each.bad_disk}
        lost = super().lost(node, key)
        return {dot for dot in lost if dot.timestamp & 1 or (dot.origin >> 16) % STORE_ID_STEP not in bad}
