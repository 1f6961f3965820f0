"""A region with leaders whose volumes are moved, and one of which is rolled back or replaced by an earlier copy.

All checks of `leases.py` and `transactions.py` hold, under the assumption of docs/internals/formats/identity.md: the
other replicas have what a rolled-back node has acknowledged, or they can show the rollback to it.
"""

from functools import partial

from everwrite.crdt.clock import covers
from everwrite.replica.identity import decode_identity, encode_identity
from everwrite.server.replication.protocol.identity.rollback_guard import Confirmation
from tests.simulation.harness.disks import DATA
from tests.simulation.scenarios.leases import FAULTS, LeaseScenario
from tests.simulation.scenarios.storage import STORE_ID_STEP, StorageScenario, StorageTransactionScenario, converse

# Two starts from one snapshot get different incarnations if they are half a second apart.
RESTART_SECONDS = 0.6


def set_place(files, place):
    """Make the directory look as if it had been written elsewhere. Stores in memory are in the place `memory`."""
    path = f"{DATA}/IDENTITY"
    files.replace_file(path, encode_identity(decode_identity(files.read_file(path), path)._replace(place=place)))


def ask_peers(node, origin, timestamp):
    """What a node asks while it opens its store."""
    question = Confirmation(origin, timestamp)
    for peer in node.peers:
        if peer.awake and not (node.network.is_cut(node, peer) or node.network.is_cut(peer, node)):
            converse(node, peer, question.exchange())
    return question.result(len(node.peers))


def take_snapshot(node, *, cold):
    """Returns the files and the origin."""
    origin = node.store.origin
    node.disk.heal()
    if cold:
        node.end("stop")
    files = node.disk.files.copy()
    if cold:
        node.start()
    return files, origin


def put_back(node, files):
    """Replace the files of a node that is down."""
    node.disk.files, node.durable, node.bad_disk = files.copy(), {}, True


class VolumeScenario(StorageScenario):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.detached, self.snapshots = set(), {}
        for node in self.nodes:
            node.disk.ask_peers = partial(ask_peers, node)

    def begin(self):
        super().begin()
        for _ in range(self.plan.ambushes):
            self.world.after(self.random.random() * self.plan.seconds / 3, self.snapshot)

    def faults(self):
        return *FAULTS, *(VolumeScenario.move, VolumeScenario.move_all, VolumeScenario.roll_back) * 4

    def start(self, node):
        if node not in self.detached:
            super().start(node)

    def move(self, node=None):
        node = node or self.victim()
        if node.up:
            self.world.count("moves")
            store_id = node.store.store_id
            node.disk.heal()
            node.end(self.random.choice(("stop", "kill", "power cut")))
            set_place(node.disk.files, "7:memory")
            self.world.after(self.random.choice((0.0, 0.1, 1.0)), self._start_moved, node, store_id, node.life)

    def _start_moved(self, node, store_id, life):
        if node.life == life:
            self.start(node)
            assert not node.up or node.store.store_id == store_id

    def move_all(self):
        for node in self.nodes:
            self.move(node)

    def snapshot(self):
        node = next(iter(self.snapshots), None) or self.random.choice(self.members)
        if node.awake and not node.draining and node.is_sound:
            self.snapshots[node] = take_snapshot(node, cold=self.random.random() < 0.7)
            self.world.after(self.random.uniform(1.0, 4.0), self.roll_back)

    def roll_back(self):
        for node, (files, origin) in self.snapshots.items():
            if node.up and origin >> 16 == node.store.store_id and self.world.now < self.plan.seconds:
                self.world.tell(f"{node} is rolled back to {origin:#x}")
                had, later = dict(node.store.applied), node.store.origin if node.store.origin > origin else 0
                self.forget_unreplicated(node)
                node.crash()
                put_back(node, files)
                self.detached.add(node)
                if self.random.random() < 0.25:
                    self.world.count("copies")
                    set_place(node.disk.files, "elsewhere")
                    node.disk.number += STORE_ID_STEP
                    had = {}
                self.world.after(RESTART_SECONDS, self._attach, node, had, later)

    def forget_unreplicated(self, node):
        """The node is about to lose the writes at ONE that no other has."""

    def _attach(self, node, had, later):
        others = [peer for peer in node.peers if peer in self.living() and peer.identity.node in self.newest().nodes]
        held = [peer.store.durable_applied if peer.up else peer.durable for peer in others]
        region = {origin: at for origin, at in had.items() if at & 1}
        is_shown = all(later in each for each in held)
        if is_shown or all(covers(each, region) for each in held) or self.world.now > self.plan.seconds + 5:
            self.world.count("shown rollbacks" if is_shown else "other rollbacks")
            self.detached.remove(node)
            self.start(node)
        else:
            self.world.after(0.25, self._attach, node, had, later)

    def _strike(self, what, key, holders, leader):
        """Also roll back a node of the bare majority that has the write."""
        LeaseScenario._strike(self, what, key, holders, leader)
        if not self.snapshots.keys().isdisjoint([leader, *holders]):
            self.roll_back()


class VolumeTransactionScenario(VolumeScenario, StorageTransactionScenario):
    """The same with transactions and a second region."""

    def forget_unreplicated(self, node):
        node.note_orphans()
