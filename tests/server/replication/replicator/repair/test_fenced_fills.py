"""Fills and surveys from replicas whose key states have late writes."""

from __future__ import annotations

import itertools

import pytest

from everwrite.crdt.clock import covers
from everwrite.crdt.digest import partition_of
from everwrite.crdt.need import Guard
from everwrite.replica.receiving.fences import Fences
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import RingNode
from everwrite.server.replication.protocol.settings import ReplicationSettings
from tests.support.bootstrap import BITS, FillingNetwork

PARTITION = partition_of(b"key", BITS)


def holders(network):
    return [each for each in network.alive() if PARTITION in each.replicator.membership.filled]


def fence(node, author) -> Fences:
    """Make the author's writes of `key` so far late at a node."""
    fences = Fences(node.store)
    fences.configure({b"key": [Guard((b"key", 1), author.store_id, {}, b"ended", author.store.last_timestamp, True)]})
    return fences


def refill_behind_fence(network, node, author) -> Fences:
    node.halt()
    node.store = node.make_store(9)
    fences = fence(node, author)
    node.boot()
    network.run(5.0)
    return fences


@pytest.mark.slow
@pytest.mark.parametrize("factor", [2, 3])
def test_a_fill_waits_for_a_refused_state_unless_a_quorum_needs_the_node(factor) -> None:
    network = FillingNetwork(4, factor)
    author, node, *_ = holders(network)
    author.set(b"key", b"late")
    network.run(1.0)
    fences = refill_behind_fence(network, node, author)
    membership = node.replicator.membership
    assert membership.holdings() - membership.filled == ({PARTITION} if factor == 3 else set())
    assert not membership.vouches
    fences.configure({})
    network.run_until(lambda: membership.vouches)
    assert b"key" in node.store


@pytest.mark.slow
def test_a_partition_without_a_quorum_does_not_excuse_the_others_of_its_job() -> None:
    network = FillingNetwork(4, 3)
    author, node, _ = holders(network)
    [other] = [each for each in network.alive() if each not in holders(network)]
    author.set(b"key", b"late")
    network.run(1.0)
    other.halt()
    refill_behind_fence(network, node, author)
    sources = {each["partition"]: each["filled_from"] for each in node.replicator.filling.fills()}
    assert sources[PARTITION] == []


@pytest.mark.slow
def test_a_partition_that_was_gained_without_a_refused_state_is_unverified() -> None:
    network = FillingNetwork(3, 2)
    author, dead = holders(network)
    author.set(b"key", b"late")
    network.run(1.0)
    dead.halt()
    heir = network.join("us-d")
    fence(heir, author)
    network.change(Change(replace=((dead.identity.node, RingNode("us-d-0", "us-d:1")),)))
    membership = heir.replicator.membership
    network.run_until(lambda: PARTITION in membership.filled, seconds=10.0)
    assert membership.unverified == {PARTITION}


@pytest.mark.slow
@pytest.mark.parametrize("has_earlier_write", [False, True])
def test_a_survey_claims_no_write_of_a_refused_state_and_no_other_waits_for_it(has_earlier_write) -> None:
    network = FillingNetwork(4, 3, settings=ReplicationSettings(leaving_patience=1.0))
    retired, author, absent = holders(network)
    network.run(1.0)
    absent.halt()
    keys = (b"other%d" % number for number in itertools.count())
    earlier = b"key" if has_earlier_write else next(key for key in keys if partition_of(key, BITS) == PARTITION)
    written = {retired.store.origin: retired.set(earlier, b"earlier")}
    network.run(1.0)
    author.set(b"key", b"late")
    network.run(1.0)
    retired.halt()
    retired.store = retired.make_store(9)
    retired.boot()
    fences = fence(absent, author)
    absent.boot()
    absent.replicator.filling.request_survey()
    network.run(10.0)
    assert covers(absent.store.applied, written) != has_earlier_write
    assert absent.replicator.filling.survey_left() is not None
    fences.configure({})
    network.run_until(lambda: absent.replicator.filling.survey_left() is None)
    assert covers(absent.store.applied, written)
    assert absent.store[b"key"] == b"late"
