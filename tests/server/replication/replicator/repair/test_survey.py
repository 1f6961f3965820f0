"""A survey brings the last writes of retired stores, with their system entries."""

from __future__ import annotations

from dataclasses import replace

import pytest

from everwrite.crdt.clock import covers
from everwrite.reconcile import STATES_BYTES
from everwrite.server.replication.protocol.settings import ReplicationSettings
from tests.support.bootstrap import FillingNetwork
from tests.support.replication import RingMemory


class NetworkWithLeases(FillingNetwork):
    def _setup(self, node):
        return replace(super()._setup(node), version=RingMemory())


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1, 2])
def test_a_node_that_was_down_gets_the_system_entries_of_a_replaced_disk(factor) -> None:
    network = NetworkWithLeases(3, factor, settings=ReplicationSettings(leaving_patience=1.0))
    author, witness, absent = network.alive()
    network.run(1.0)
    absent.halt()
    entries = {b"example/a": b"user", b"example/b": bytes(2 * STATES_BYTES), b"example/c": b""}
    for name, value in entries.items():
        author.store.system_set(name, value)
    author.call("local_write")
    written = {author.store.origin: author.store.last_timestamp}
    network.run_until(lambda: covers(witness.store.applied, written))
    author.halt()
    author.store = author.make_store(9)
    author.boot()
    absent.restart(crash=False)
    told = []
    absent.replicator.filling.watch_entries(lambda: told.append(dict(absent.store.system_items(b"example/"))))
    for node in (absent, author):
        network.run_until(lambda node=node: covers(node.store.applied, written))
        assert dict(node.store.system_items(b"example/")) == entries
    assert entries in told


def replace_disk_after_a_write(network, author, witness):
    """Returns the position of the write, which `witness` has."""
    author.store.system_set(b"example", b"")
    author.call("local_write")
    written = {author.store.origin: author.store.last_timestamp}
    network.run_until(lambda: covers(witness.store.applied, written))
    author.halt()
    author.store = author.make_store(9)
    author.boot()
    return written


@pytest.mark.slow
def test_a_node_reports_the_last_writes_of_a_replaced_disk_until_it_has_them() -> None:
    network = NetworkWithLeases(4, 3, settings=ReplicationSettings(leaving_patience=1.0))
    author, witness, other, absent = network.alive()
    network.run(1.0)
    other.halt()  # keeps the survey pending
    network.run(1.0)
    absent.halt()
    written = replace_disk_after_a_write(network, author, witness)
    absent.restart(crash=False)
    network.run(10.0)
    assert not covers(absent.store.applied, written)
    (problem,) = absent.replicator.filling.problems()
    assert problem.startswith("node us/us-d-0 lacks earlier writes of us/us-a-0: it fetches them once")
    assert witness.replicator.filling.problems() == []

    other.restart(crash=False)
    network.run_until(lambda: covers(absent.store.applied, written) and covers(other.store.applied, written))
    network.run_until(lambda: not any(node.replicator.filling.problems() for node in network.alive()))


@pytest.mark.slow
def test_a_tail_that_appears_during_a_survey_gets_another_one() -> None:
    network = NetworkWithLeases(4, 3, settings=ReplicationSettings(leaving_patience=1.0))
    author, witness, _, absent = network.alive()
    network.run(1.0)
    absent.halt()
    replace_disk_after_a_write(network, author, witness)
    network.run(1.0)
    absent.restart(crash=False)
    survey = absent.replicator.filling._survey
    network.run_until(lambda: survey.claims)
    written = {origin: at + 1 for origin, at in survey.claims.items()}
    witness.store.claim(written)
    witness.store.commit()
    witness.call("local_write")
    network.run_until(lambda: survey.left_behind() == written)
    assert survey.left
    network.run_until(lambda: covers(absent.store.applied, written))


@pytest.mark.slow
def test_the_log_of_a_removed_node_that_has_connected_once_more_counts_as_left_behind() -> None:
    network = NetworkWithLeases(4, 3)
    network.run(1.0)
    replicator = network.alive()[0].replicator
    member, origin = next(iter(replicator.peers)), 0x7777_0001
    replicator.peers.settle(replicator.identity._replace(node="removed")).told(origin, {})
    member.acked[origin] = 5
    assert replicator.filling._survey.left_behind() == {origin: 5}


@pytest.mark.slow
def test_a_survey_that_cannot_end_is_reported() -> None:
    network = NetworkWithLeases(4, 3, settings=ReplicationSettings(leaving_patience=5.0))
    node, other, *_ = network.alive()
    network.run(10.0)
    other.halt()
    node.replicator.filling.request_survey()
    network.run(4.0)
    assert node.replicator.filling.problems() == []
    network.run(3.0)
    (problem,) = node.replicator.filling.problems()
    assert problem.startswith("node us/us-a-0 may lack older keys: it fetches them once")
    other.restart(crash=False)
    network.run_until(lambda: not node.replicator.filling.problems())
    assert node.replicator.filling.survey_left() is None
