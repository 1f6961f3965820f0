"""Nodes that come, go, die and come back: whoever is to have a partition gets all of it, and nothing is lost."""

from __future__ import annotations

import itertools

import pytest

from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import RingNode
from tests.support.bootstrap import FillingNetwork


def node(name: str) -> RingNode:
    return RingNode(f"{name}-0", f"{name}:1")


@pytest.mark.slow
def test_a_node_that_joins_gets_what_it_is_to_hold() -> None:
    network = FillingNetwork(4, 3)
    written = network.write(200, b"before")
    network.run(1.0)
    joined = network.join("us-e")
    network.run(1.0)
    assert joined.figures()["held"] == 0
    network.change(Change(add=(node("us-e"),)))
    written |= network.write(50, b"meanwhile")
    network.settle()
    written |= network.write(50, b"after")
    network.run(1.0)
    assert joined.figures()["filled"] > 0
    network.check(written)


@pytest.mark.slow
def test_a_node_that_leaves_hands_off_what_it_has() -> None:
    network = FillingNetwork(5, 3)
    written = network.write(200, b"before")
    network.run(1.0)
    network.change(Change(remove=("us-c-0",)))
    written |= network.write(50, b"meanwhile")
    network.settle()
    left = network.nodes["us-c"]
    assert left.figures()["held"] == 0
    assert left.figures()["filled"] == 0
    left.halt()
    network.check(written)


@pytest.mark.slow
def test_a_dead_node_is_replaced() -> None:
    network = FillingNetwork(4, 3)
    written = network.write(200, b"before")
    network.run(1.0)
    network.nodes["us-b"].halt()
    network.run(6.0)
    network.join("us-e")
    network.change(Change(replace=(("us-b-0", node("us-e")),)))
    written |= network.write(50, b"meanwhile")
    network.settle()
    assert "us-b-0" not in network.nodes["us-a"].ring.nodes
    network.check(written)


@pytest.mark.slow
def test_a_ring_step_does_not_abort_running_fills() -> None:
    network = FillingNetwork(4, 3, moves_at_once=4)
    written = network.write(100, b"before")
    joined = network.join("us-e")
    network.heal("us-e", "us-a", 0.01)  # so that some fills outlast the steps of others
    network.run(1.0)
    network.change(Change(add=(node("us-e"),)))
    assert network.run_until(lambda: joined.ring.target is None and joined.figures()["filled"] > 0) < 1.0
    assert joined.replicator.statistics()["reconciliations_unfinished"] == 0
    network.settle()
    network.check(written)


def test_the_writes_of_a_dead_node_are_waited_out_once() -> None:
    network = FillingNetwork(3, 3, moves_at_once=4)
    network.write(30, b"before")
    network.run(0.5)
    network.nodes["us-b"].halt()
    joined = network.join("us-d")
    network.change(Change(replace=(("us-b-0", node("us-d")),)))
    timeout = network.settings.request_timeout
    assert network.run_until(lambda: joined.figures()["filled"] > 0) > timeout
    assert network.run_until(lambda: joined.figures()["filled"] == joined.ring.partitions) < timeout


@pytest.mark.slow
def test_a_node_that_dies_while_it_joins_begins_where_it_was() -> None:
    network = FillingNetwork(4, 3)
    written = network.write(200, b"before")
    network.run(1.0)
    joining = network.join("us-e")
    network.run(1.0)
    network.change(Change(add=(node("us-e"),)))
    network.run_until(lambda: joining.figures()["held"] > 0)
    joining.restart(crash=True)
    network.run(0.004)
    joining.halt()
    network.run(20.0)
    written |= network.write(50, b"meanwhile")
    joining.restart(crash=True)
    network.settle()
    network.check(written)
    assert joining.figures()["filled"] > 0


@pytest.mark.slow
def test_connections_that_break_again_and_again_do_not_matter() -> None:
    network = FillingNetwork(4, 3)
    written = network.write(200, b"before")
    network.join("us-e")
    network.run(1.0)
    pairs = itertools.cycle(itertools.combinations(list(network.nodes), 2))
    network.every(0.3, lambda: network.break_connections(*next(pairs)))
    network.change(Change(add=(node("us-e"),), remove=("us-a-0",)))
    for number in range(5):
        written |= network.write(10, b"meanwhile %d" % number)
        network.run(0.3)
    network.settle()
    network.run(3.0)
    network.nodes["us-a"].halt()
    network.check(written)


@pytest.mark.slow
def test_a_node_that_was_away_while_the_ring_changed_learns_it_and_hands_off() -> None:
    network = FillingNetwork(5, 3)
    written = network.write(100, b"before")
    network.run(1.0)
    away = network.nodes["us-d"]
    away.halt()
    network.run(6.0)
    network.join("us-f")
    network.run(1.0)
    network.change(Change(add=(node("us-f"),)))
    written |= network.write(50, b"meanwhile")
    network.run(10.0)
    away.restart(crash=False)
    network.settle()
    network.check(written)


@pytest.mark.slow
@pytest.mark.parametrize("durability", ["os", "always"])
def test_who_may_have_lost_the_end_of_its_log_fills_everything_again(durability: str) -> None:
    network = FillingNetwork(4, 3, durability=durability)
    written = network.write(200, b"before")
    network.run(1.0)
    lost = network.nodes["us-b"]
    held = lost.figures()["held"]
    before = lost.figures()["bytes_moved"]
    lost.restart(crash=True)
    counts = lost.replicator.region.complete
    assert counts is (durability == "always")
    network.settle()
    assert lost.figures()["filled"] == held
    assert lost.replicator.region.complete
    assert (lost.figures()["bytes_moved"] > 0) is (durability == "os")
    assert before > 0
    network.check(written)


@pytest.mark.slow
def test_a_clean_restart_fills_nothing() -> None:
    network = FillingNetwork(4, 3, durability="os")
    network.write(100, b"before")
    network.run(1.0)
    again = network.nodes["us-b"]
    again.restart(crash=False)
    assert again.figures()["filled"] == again.figures()["held"] > 0
    assert again.replicator.region.complete
