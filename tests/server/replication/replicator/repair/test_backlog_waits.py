"""Comparisons do not send what a log or a resync is delivering, and still bring what neither does."""

from __future__ import annotations

import itertools
import random
from typing import Any

import pytest

from everwrite.server.common.placement.ring import PARTITIONS_MIN
from everwrite.server.common.placement.topology import Stalls
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Reconciling
from everwrite.server.replication.replicator.repair import reconciliations
from tests.server.replication.replicator.repair.test_reconciliations import add_states
from tests.server.replication.replicator.test_atomic_visibility import Bank, BankNode

BYTES_PER_SECOND, VALUE_BYTES = 100_000, 10_000
STRAY_KEY = b"key-0"  # of `add_states`


def slow_bank(*sizes: int, anti_entropy_interval: float = 1e6) -> Bank:
    """Small batches and windows let answers through between the parts of a backlog."""
    settings = ReplicationSettings(
        window_bytes=32 << 10, batch_bytes_max=16 << 10, anti_entropy_interval=anti_entropy_interval
    )
    bank = Bank(*sizes, settings=settings)
    bank.bytes_per_second = BYTES_PER_SECOND
    return bank


def write(node: BankNode, key: bytes) -> None:
    node.db.set_time(node.clock_ms())
    node.db[key] = random.Random(key).randbytes(VALUE_BYTES)
    node.call("local_write")


def begin_backlog(bank: Bank, writer: BankNode, reader: BankNode, seconds: int, *, resync: bool = False) -> int:
    """Let the reader return to a backlog that takes about so long. Returns its number of keys."""
    others = [node for node in bank.all if node is not reader]
    for node in others:
        bank.cut(node.name, reader.name)
        bank.break_connections(node.name, reader.name)
    keys = seconds * BYTES_PER_SECOND // VALUE_BYTES
    for number in range(keys):
        write(writer, b"%d" % number)
        bank.run(0.2)
    if resync:
        writer.db.compact(keep_log=False)
    for node in others:
        bank.heal(node.name, reader.name)
    links = [peer for node in (writer, reader) for peer in node.replicator.peers]
    bank.run_until(lambda: all(peer.receiver and peer.receiver.session.hello for peer in links))
    return keys


def catch_up(bank: Bank, node: BankNode) -> dict[str, Any]:
    """Run the comparison of a recovering node, and return its status."""
    comparison = node.replicator.filling.catching_up
    assert node.replicator.filling.catch_up()
    node.call("part_changed")
    bank.run_until(lambda: not (comparison.running or comparison.broken_off()), seconds=60.0)
    return comparison.status()


def resent_keys(node: BankNode) -> int:
    return node.count("reconciliation_bytes") // VALUE_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("resync", [False, True])
@pytest.mark.parametrize(
    ("sizes", "initiator", "seconds"), [((1, 1), 0, 8), ((1, 1), 1, 20), ((2,), 0, 20), ((2,), 1, 20)]
)
def test_a_comparison_waits_for_a_backlog_and_then_brings_the_rest(
    sizes: tuple[int, ...], initiator: int, seconds: int, resync: bool
) -> None:
    bank = slow_bank(*sizes)
    writer, reader = bank.all
    begin_backlog(bank, writer, reader, seconds, resync=resync)
    add_states(reader, 1, 10)
    status = catch_up(bank, bank.all[initiator])
    assert resent_keys(writer) < 3
    assert STRAY_KEY in writer.db
    assert writer.db.digest() == reader.db.digest()
    assert status["regions_left_out"] == []


@pytest.mark.slow
def test_periodic_anti_entropy_waits_for_a_lagging_neighbour() -> None:
    bank = slow_bank(2, anti_entropy_interval=2.0)
    writer, reader = bank.all
    begin_backlog(bank, writer, reader, 20)
    add_states(reader, 1, 10)
    bank.run_until(lambda: writer.db.digest() == reader.db.digest())
    assert resent_keys(writer) < 3


@pytest.mark.slow
@pytest.mark.parametrize("resync", [False, True])
def test_a_convergence_proof_waits_for_a_long_backlog_and_lets_a_catch_up_pass(resync: bool) -> None:
    """Its cut is from before the outage."""
    bank = slow_bank(1, 1)
    writer, reader = bank.all
    filling = writer.replicator.filling
    keys = begin_backlog(bank, writer, reader, 20, resync=resync)
    add_states(reader, 1, 10)
    assert filling.prove({})
    assert catch_up(bank, writer)["regions_left_out"] == ["b"]
    assert len(reader.db) < keys
    bank.run_until(lambda: not filling.proofs.running, seconds=60.0)
    assert resent_keys(writer) < 3
    assert writer.db.digest() == reader.db.digest()


def test_a_cancelled_comparison_names_the_regions_that_it_has_not_compared() -> None:
    bank = slow_bank(1, 2)
    bank.run(5.0)
    fillings = [node.replicator.filling for node in bank.of("b")]
    for filling in fillings:
        assert filling.catch_up()
        filling.catching_up.cancel()
        assert not filling.catching_up.running
    assert sorted(sorted(each.catching_up.cut_short) for each in fillings) == [["a", "b"], ["b"]], "one is the gateway"


@pytest.mark.slow
def test_a_region_with_a_long_backlog_is_left_out_and_named() -> None:
    bank = slow_bank(1, 1)
    writer, reader = bank.all
    keys = begin_backlog(bank, writer, reader, 20)
    status = catch_up(bank, writer)
    assert len(reader.db) < keys
    assert resent_keys(writer) < 3
    assert status["regions_left_out"] == ["b"]
    assert not writer.replicator.filling.catching_up.broken_off()
    bank.reaches("b", writer, 30.0)
    status = catch_up(bank, writer)
    assert (status["regions_left_out"], status["nodes"]["b/b0-0"]["partitions"]) == ([], PARTITIONS_MIN)


@pytest.mark.slow
def test_a_lagging_region_is_not_left_out_if_it_has_a_log_that_has_stalled_here(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bank = slow_bank(1, 1)
    writer, reader = bank.all
    lost = {reader.db.origin + (1 << 40): 1 << 16}  # of a store that nobody follows
    monkeypatch.setattr(
        reconciliations, "Reconciling", lambda *fields: Reconciling(*fields[:6], {**fields[6], **lost}, *fields[7:])
    )
    begin_backlog(bank, writer, reader, 20)
    add_states(reader, 1, 10)
    assert catch_up(bank, writer)["regions_left_out"] == []
    assert STRAY_KEY in writer.db


def lose_writer(bank: Bank, keys: int) -> None:
    """Region a fails for good, with writes that have reached b but not c."""
    bank.set_delay("a", "c", None)
    for number in range(keys):
        write(bank.all[0], b"%d" % number)
        bank.run(0.2)
    bank.reaches("b", bank.all[0], 1.0)
    bank.all[0].halt()
    bank.run(bank.settings.dead_after)


@pytest.mark.parametrize("initiator", [1, 2])
def test_a_log_that_nobody_sends_is_left_to_the_comparison(initiator: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Stalls, "look", lambda *_: set())
    bank = slow_bank(1, 1, 1)
    lose_writer(bank, 20)
    catch_up(bank, bank.all[initiator])
    assert len(bank.all[2].db) == 20


@pytest.mark.slow
def test_a_comparison_stops_when_a_stalled_log_advances_again(monkeypatch: pytest.MonkeyPatch) -> None:
    bank = slow_bank(1, 1, 1)
    node = bank.all[2]
    with monkeypatch.context() as unrelayed:
        unrelayed.setattr(Stalls, "look", lambda *_: set())
        lose_writer(bank, 600)
        assert node.replicator.filling.catch_up()
        node.call("part_changed")
        bank.run_until(lambda: len(node.db) > 0)
    bank.run_until(lambda: len(node.db) == 600, seconds=200.0)
    assert resent_keys(node) < 400, "a message has about 100 keys, and the log queues behind the first two"


def test_a_neighbour_that_always_lags_is_compared() -> None:
    bank = slow_bank(2)
    writer, reader = bank.all
    begin_backlog(bank, writer, reader, 5)
    add_states(reader, 1, 10)
    assert writer.replicator.filling.catch_up()
    for number in itertools.count():
        if STRAY_KEY in writer.db:
            break
        assert number < 600
        write(writer, b"later-%d" % number)
        bank.run(VALUE_BYTES / BYTES_PER_SECOND)
    assert reader.db.applied[writer.db.origin] < writer.db.last_timestamp - (2000 << 16)
