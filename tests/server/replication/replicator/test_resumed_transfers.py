"""Transfers over connections that are reset again and again, between real stores in virtual time."""

from __future__ import annotations

import random
import shutil
from itertools import islice

import pytest

from everwrite.api.database import open_database
from everwrite.errors import StorageError
from everwrite.replica.sending.resync_cursor import ResyncCursor
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.replication.protocol.catchup.answer_queue import WINDOW_PARTS
from everwrite.server.replication.protocol.catchup.saved_resyncs import SUSPENDED_SECONDS_MAX
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.replicator.topology.backfills import Backfills
from tests.support.bootstrap import FillingNetwork, StoreNode
from tests.support.compiled import patch_compiled
from tests.support.native import MemoryFiles
from tests.support.replication import Network, errors
from tests.support.sampling import seeds
from tests.support.small_parts import use_small_parts

VALUE_BYTES = 8000
PART_BYTES = 4000
LARGE_BYTES = 400_000


class Resets:
    """Resets a node's connections whenever another `every` bytes have been sent to or by it."""

    def __init__(self, node: StoreNode, every: int) -> None:
        self.node, self.every, self.count, self.bytes = node, every, 0, 0
        self._counted = {each: len(each.sent) for each in node.network.nodes.values()}
        self._check()

    def _check(self) -> None:
        network = self.node.network
        for each, start in self._counted.items():
            self._counted[each] = len(each.sent)
            self.bytes += sum(
                len(data) for _, number, data in each.sent[start:] if self.node in (each, each.reached.get(number))
            )
        if self.bytes > (self.count + 1) * self.every:
            self.count += 1
            for other in network.nodes:
                network.break_connections(self.node.name, other)
        network.after(0.01, self._check)


def regions(*names: str) -> tuple[Network, list[StoreNode]]:
    network = Network(settings=ReplicationSettings(window_bytes=100_000, collection_interval=0.5))
    network.ring_setup = lambda node: RingSetup(
        initial_ring(node.name, [RingNode(node.identity.node)], 16, 1), 16, node.ring_memory, node.votes, node.store
    )
    nodes = [StoreNode(network, name, at, sorted({*names} - {name}), "test") for at, name in enumerate(names, 1)]
    network.nodes.update(zip(names, nodes, strict=True))
    network.run(2.0)
    return network, nodes


def fall_behind(network: Network, sender: StoreNode, receiver: StoreNode) -> None:
    """Write 2 MB, and cut the log, while the receiver is down."""
    receiver.halt()
    network.run(0.1)
    rng = random.Random(1)
    for number in range(250):
        sender.set(b"%04d" % number, rng.randbytes(VALUE_BYTES))
    sender.store.compact(keep_log=False)
    receiver.boot()


def is_level(sender: StoreNode, receiver: StoreNode) -> bool:
    return receiver.store.applied.get(sender.store.origin) == sender.store.last_timestamp


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    patch_compiled(monkeypatch, "everwrite.replica.sending.resync.RESYNC_BATCH_BYTES", 20_000)
    monkeypatch.setattr("everwrite.replica.sending.resync_cursor.MARK_BATCHES", 16)
    use_small_parts(monkeypatch, PART_BYTES)


def test_a_resync_resumes_while_both_regions_write():
    network, [us, eu] = regions("us", "eu")
    fall_behind(network, us, eu)
    resets = Resets(eu, 500_000)
    while eu.store.statistics()["resyncs"] == 0:
        assert network.now < 60
        # Behind the cursor, ahead of it, and at the receiver, whose reports would raise the sender's horizon.
        us.set(b"0000", b"%f" % network.now)
        us.store.pop(b"%04d" % (249 - resets.count), None)
        eu.set(b"from eu", b"%f" % network.now)
        network.run(0.1)
    network.run_until(lambda: is_level(us, eu) and is_level(eu, us))
    assert eu.keys() == us.keys()
    assert resets.count >= 3
    assert resets.bytes < 1.4 * 250 * VALUE_BYTES


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("restarted", ["us", "eu"])
@pytest.mark.parametrize("crash", [False, True])
def test_a_resync_ends_after_a_restart(restarted, crash):
    network, [us, eu] = regions("us", "eu")
    fall_behind(network, us, eu)
    network.run_until(lambda: len(eu.store) > 100)
    network.nodes[restarted].restart(crash=crash)
    network.run_until(lambda: is_level(us, eu) and len(eu.store) == 250)
    assert eu.keys() == us.keys()


@pytest.mark.slow
@pytest.mark.parametrize("crash", [False, True])
def test_a_resync_resumes_at_the_last_flush_of_a_receiver_that_restarts(crash):
    network, [us, eu] = regions("us", "eu")
    fall_behind(network, us, eu)
    network.bytes_per_second = 1_000_000
    resets = Resets(eu, 10**9)
    network.run_until(lambda: len(eu.store) > 150)
    eu.store.compact()
    network.run_until(lambda: len(eu.store) > 180)
    eu.restart(crash=crash)
    us.store.pop(b"0000")
    network.run_until(lambda: is_level(us, eu) and len(eu.store) == 249)
    assert eu.keys() == us.keys()
    assert resets.bytes < 1.5 * 250 * VALUE_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("crash", [False, True])
def test_a_resync_resumes_after_restarts_of_its_sender(crash):
    network, [us, eu] = regions("us", "eu")
    fall_behind(network, us, eu)
    network.bytes_per_second = 1_000_000
    resets = Resets(eu, 10**9)
    for count in (105, 200):
        eu.set(b"from eu", b"%d" % count)
        network.run_until(lambda count=count: len(eu.store) > count)
        network.cut("us", "eu")
        us.restart(crash=crash)
        us.set(b"0000", b"%d" % count)
        network.run(3.0)  # long enough to raise the horizon
        network.heal("us", "eu")
    network.run_until(lambda: is_level(us, eu) and eu.keys() == us.keys())
    assert resets.bytes < 1.5 * 250 * VALUE_BYTES
    network.run_until(lambda: not us.files.exists("/data/resyncs"))


@pytest.mark.slow
@pytest.mark.parametrize("fails", [False, True])
def test_a_resumed_resync_waits_for_its_position_to_be_saved_in_the_background(fails, monkeypatch):
    network, [us, eu] = regions("us", "eu")
    fall_behind(network, us, eu)
    network.bytes_per_second, held = 1_000_000, []
    network.run_until(lambda: len(eu.store) > 100)
    [peer], saved = us.replicator.peers, us.files.read_file("/data/resyncs")
    monkeypatch.setattr(us, "_save", lambda *save: held.append(save))
    # Marks do not hold it up.
    network.run_until(lambda: len(eu.store) > 170)
    network.break_connections("us", "eu")
    network.run(0.05)
    count, resumed = len(eu.store), peer.transfers.resync.id
    network.run(3.0)
    assert (peer.sender.resyncing, len(eu.store), us.files.read_file("/data/resyncs")) == (True, count, saved)
    for _ in range(2):
        [(generation, storage, data)], held[:] = held, []
        if fails:
            us.call("saved", storage, StorageError("the disk has failed"))
        else:
            type(us)._save(us, generation, storage, data)
        network.run(0.01)
    network.run_until(lambda: len(eu.store) > count)
    assert (peer.transfers.resync.id == resumed) != fails
    network.run_until(lambda: is_level(us, eu) and eu.keys() == us.keys())


@pytest.mark.parametrize("fault", ["damage", "collection"])
def test_a_saved_resync_that_is_no_longer_valid_starts_again(fault):
    network, [us, eu] = regions("us", "eu")
    fall_behind(network, us, eu)
    network.run_until(lambda: len(eu.store) > 100)
    if fault == "damage":
        us.files.replace_file("/data/resyncs", us.files.read_file("/data/resyncs")[:-1])
    else:
        us.store.pop(b"0249")
        us.store.raise_horizon(us.store.applied_dict())
    [peer] = us.replicator.peers
    us.restart(crash=False)
    network.run_until(lambda: eu.store.unfinished_transfers().keys() - {peer.transfers.resync.id})
    assert len(eu.store) < 200
    network.run_until(lambda: is_level(us, eu) and eu.keys() == us.keys())


@pytest.mark.slow
def test_a_saved_resync_names_no_erased_key():
    network, [us, eu] = regions("us", "eu")
    fall_behind(network, us, eu)
    write_large(us, b"0050 erased")
    network.bytes_per_second = 1_000_000
    network.run_until(lambda: len(eu.store) > 50)
    saved = us.files.read_file("/data/resyncs")
    assert b"erased" in saved
    us.replicator.links.resyncs.forget(lambda key: key == b"0050 erased")
    us.call("part_changed")
    network.run_until(lambda: (resyncs := us.replicator.links.resyncs).written == resyncs.changes)
    while len(eu.store) < 150:
        assert b"erased" not in us.files.read_file("/data/resyncs")
        network.run(0.02)
    us.halt()
    us.files.replace_file("/data/resyncs.tmp", saved)
    us.boot()
    assert not us.files.exists("/data/resyncs.tmp")
    resets = Resets(eu, 10**9)
    network.run_until(lambda: is_level(us, eu) and eu.store.digest() == us.store.digest())
    assert resets.bytes < 200 * VALUE_BYTES


@pytest.mark.parametrize("directory", ["same", "older"])
def test_a_saved_resync_needs_a_store_that_has_all_it_claims(tmp_path, directory):
    with open_database(tmp_path / "same", "os") as db:
        db.put_many({b"%04d" % number: bytes(VALUE_BYTES) for number in range(100)})
    shutil.copytree(tmp_path / "same", tmp_path / "older")
    with open_database(tmp_path / "same", "os") as db:
        db[b"last"], first = b"", ResyncCursor()
        assert len([*islice(db.resync_batches({}, cursor=first), 20)]) == 20
    resumed = ResyncCursor.decode(first.encode(lambda _: False))
    assert resumed.rewind(20)
    with open_database(tmp_path / directory, "os") as db:
        next(db.resync_batches({}, cursor=resumed))
    assert (resumed.id == first.id) == (directory == "same")


@pytest.mark.slow
@pytest.mark.parametrize("changes", [False, True])
def test_a_sender_that_restarts_within_a_large_key_repeats_it_only_if_it_has_changed(changes):
    network, [us, eu] = regions("us", "eu")
    fall_behind(network, us, eu)
    members = write_large(us)
    network.bytes_per_second = 1_000_000
    network.run_until(lambda: len(counts := eu.store.unfinished_transfers().values()) == 2 and min(counts) > 70)
    us.restart(crash=True)
    if changes:
        remove(us, members[0])
    resets = Resets(eu, 10**9)
    network.run_until(lambda: is_level(us, eu) and eu.store.digest() == us.store.digest())
    assert resets.bytes < (1.3 if changes else 0.5) * LARGE_BYTES
    assert eu.store.unfinished_transfers() == {}


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(200, 2))
def test_a_resync_skips_no_key_whichever_side_restarts(seed, monkeypatch):
    monkeypatch.setattr("everwrite.replica.sending.resync_cursor.MARK_BATCHES", 3)
    (network, [us, eu]), rng = regions("us", "eu"), random.Random(seed)
    fall_behind(network, us, eu)
    write_large(us, b"0100 large")
    network.bytes_per_second = 1_000_000
    while not eu.store.statistics()["resyncs"]:
        assert network.now < 300
        if (action := rng.random()) < 0.3:
            rng.choice([us, us, eu]).restart(crash=rng.random() < 0.7)
        elif action < 0.5:
            eu.store.compact()
        elif action < 0.55:
            us.store.set(b"0100 large").add(rng.randbytes(8))
        else:
            us.set(b"%04d" % rng.randrange(250), rng.randbytes(rng.choice([1, 30_000])))
        network.run(rng.random() / 3)
    assert eu.store.key_count() == 251
    network.run_until(lambda: eu.store.digest() == us.store.digest())


@pytest.mark.slow
def test_a_suspended_resync_is_given_up_in_the_end():
    network, [us, eu] = regions("us", "eu")
    fall_behind(network, us, eu)
    network.run_until(lambda: len(eu.store) > 100)
    eu.halt()
    [peer] = us.replicator.peers
    network.run(SUSPENDED_SECONDS_MAX / 2)
    assert peer.transfers.resync is not None
    network.run(SUSPENDED_SECONDS_MAX)
    assert peer.transfers.resync is None
    eu.boot()
    network.run_until(lambda: is_level(us, eu))
    assert eu.keys() == us.keys()


@pytest.mark.slow
def test_a_fill_and_its_survey_go_on_after_resets(monkeypatch):
    monkeypatch.setattr("everwrite.reconcile.STATES_BYTES", 20_000)
    network, rng = FillingNetwork(3, 3), random.Random(1)
    written = {b"%04d" % number: rng.randbytes(VALUE_BYTES) for number in range(250)}
    for key, value in written.items():
        network.nodes["us-a"].set(key, value)
    network.run(1.0)
    joined = network.join("us-d")
    network.run(1.0)
    resets = Resets(joined, 400_000)
    network.change(Change(add=(RingNode("us-d-0", "us-d:1"),)))
    network.settle()
    network.run_until(lambda: joined.replicator.filling.survey_left() is None)
    network.check(written)
    assert resets.count >= 3
    assert resets.bytes < 2 * 250 * VALUE_BYTES


def write_large(node: StoreNode, key: bytes = b"large") -> list[bytes]:
    """Add about `LARGE_BYTES` to a set, and return the members."""
    rng = random.Random(key)
    members = [rng.randbytes(500) for _ in range(LARGE_BYTES // 500)]
    node.store.set_time(node.clock_ms())
    node.store.set(key).add(*members)
    node.call("local_write")
    return members


def remove(node: StoreNode, member: bytes) -> None:
    node.store.set_time(node.clock_ms())
    node.store.set(b"large").discard(member)
    node.call("local_write")


def needs_pull(monkeypatch) -> tuple[Network, StoreNode, StoreNode, list[bytes]]:
    """A sender whose next removal makes the receiver pull a large set."""
    monkeypatch.setattr(Backfills, "_relayable", lambda *_: frozenset())
    network, [us, eu, ap] = regions("us", "eu", "ap")
    network.cut("us", "ap")
    members = write_large(us)
    network.run(1.0)
    return network, eu, ap, members


@pytest.mark.parametrize("way", ["resync", "pull"])
def test_a_large_key_resumes_although_it_keeps_changing(way, monkeypatch):
    if way == "pull":
        network, sender, receiver, members = needs_pull(monkeypatch)
    else:
        network, [sender, receiver] = regions("us", "eu")
        receiver.halt()
        members = write_large(sender)
        sender.store.compact(keep_log=False)
        receiver.boot()
    network.bytes_per_second = 200_000
    resets = Resets(receiver, LARGE_BYTES // 2)
    while not len(receiver.store.set(b"large")):
        assert network.now < 60
        remove(sender, members.pop())
        network.run(0.2)
    assert len(receiver.store.set(b"large")) > LARGE_BYTES // 1000
    assert resets.count >= 2
    network.run_until(lambda: receiver.store.digest() == sender.store.digest())


def test_a_pulled_state_waits_for_its_parts_to_be_confirmed(monkeypatch):
    network, sender, receiver, members = needs_pull(monkeypatch)
    network.heal("eu", "ap", 0.2)
    remove(sender, members.pop())
    start = len(sender.sent)
    network.run_until(lambda: sum(len(data) for *_, data in sender.sent[start:]) > PART_BYTES)
    network.run(0.1)
    sent = sum(len(data) for *_, data in sender.sent[start:])
    assert sent < (WINDOW_PARTS + 1) * PART_BYTES * 1.2
    network.run_until(lambda: receiver.store.digest() == sender.store.digest())
    assert set(errors(receiver)) <= {"timeout", "unreachable"}


@pytest.mark.slow
def test_a_fill_continues_a_large_key():
    network = FillingNetwork(3, 3)
    for number in range(4):
        write_large(network.nodes["us-a"], b"large %d" % number)
    network.run(1.0)
    joined = network.join("us-d")
    network.run(1.0)
    resets = Resets(joined, LARGE_BYTES // 2)
    network.change(Change(replace=(("us-c-0", RingNode("us-d-0", "us-d:1")),)))
    network.settle()
    assert joined.store.digest() == network.nodes["us-a"].store.digest()
    assert resets.count >= 8


def test_quorum_reads_fetch_large_keys_one_after_the_other():
    network = FillingNetwork(3, 3)
    asking, holding = network.nodes["us-a"], network.nodes["us-b"]
    network.nodes["us-c"].halt()
    keys = [b"large", b"larger"]
    # Written by a store whose log never arrives.
    with open_database("/data", files=MemoryFiles(), background=False, now_ms=asking.clock_ms()) as gone:
        for key in keys:
            gone.set(key).add(*(b"%0500d" % number for number in range(400)))
        gone[b"small"] = b"v"
        holding.store.join_states(gone.answer(holding.store.question([*keys, b"small"])))
    late = asking.ask([b"large"], 1, 0.06, ("us-b-0",))
    network.run(1.0)
    assert asking.answered[late] == 0
    assert asking.store.unfinished_transfers() == {}
    assert sum(len(data) for *_, data in holding.sent) < 200_000
    tokens = [asking.ask(each, 1, 2.0, ("us-b-0",)) for each in ([b"large", b"small"], keys)]
    network.run_until(lambda: all(token in asking.answered for token in tokens))
    assert [asking.answered[token] for token in tokens] == [1, 1]
    assert asking.store.digest() == holding.store.digest()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(200, 1))
def test_regions_converge_on_large_keys_amid_resets_crashes_and_cut_logs(seed, monkeypatch):
    use_small_parts(monkeypatch, 300)
    (network, nodes), rng = regions("us", "eu", "ap"), random.Random(seed)
    network.bytes_per_second = 100_000
    added, removed = set(), set()
    for step in range(150):
        node, other = rng.sample(nodes, 2)
        node.store.set_time(node.clock_ms())
        members, action = node.store.set(b"large"), rng.random()
        if action < 0.5:
            members.add(*(new := [b"%d %d " % (step, number) * 8 for number in range(8)]))
            added.update(new)
        elif action < 0.7 and len(members):
            members.discard(member := rng.choice(sorted(members)))
            removed.add(member)
        elif action < 0.8:
            network.break_connections(node.name, other.name)
        elif action < 0.86:
            node.store.compact(keep_log=False)
        elif action < 0.89:
            node.restart(crash=True)
        else:
            (network.cut if action < 0.95 else network.heal)(node.name, other.name)
        node.call("local_write")
        network.run(rng.random() / 5)
    network.delays.clear()
    network.run_until(lambda: len({node.store.digest() for node in nodes}) == 1)
    for node in nodes:
        assert set(node.store.set(b"large")) == added - removed
        assert node.failure is None
