"""Transfers over connections that are reset again and again, between real stores in virtual time."""

from __future__ import annotations

import random

import pytest

from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.replication.protocol.membership import RingSetup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.transfers import SUSPENDED_SECONDS_MAX
from tests.support.bootstrap import FillingNetwork, StoreNode
from tests.support.compiled import patch_compiled
from tests.support.replication import Network

VALUE_BYTES = 8000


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
    patch_compiled(monkeypatch, "everwrite.replica.resync.RESYNC_BATCH_BYTES", 20_000)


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


@pytest.mark.parametrize("restarted", ["us", "eu"])
@pytest.mark.parametrize("crash", [False, True])
def test_a_resync_starts_again_after_a_restart(restarted, crash):
    network, [us, eu] = regions("us", "eu")
    fall_behind(network, us, eu)
    network.run_until(lambda: len(eu.store) > 100)
    network.nodes[restarted].restart(crash=crash)
    network.run_until(lambda: is_level(us, eu) and len(eu.store) == 250)
    assert eu.keys() == us.keys()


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
