"""What fills and hand-offs must get right when something else goes wrong at the same time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from everwrite.errors import ReadOnlyError
from everwrite.server.common.placement.file import encode_rings
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import Phase, RingNode, initial_ring
from tests.support.bootstrap import PARTITIONS, FillingNetwork


def add(name: str) -> Change:
    return Change(add=(RingNode(f"{name}-0", f"{name}:1"),))


def newest(network: FillingNetwork) -> int:
    return max(node.ring.epoch for node in network.alive())


@pytest.mark.parametrize("sharded_elsewhere", [False, True])
def test_a_restart_that_loses_nothing_does_not_wait_for_others(sharded_elsewhere: bool) -> None:
    network = FillingNetwork(3, 3)
    _, again, away = network.nodes.values()
    if sharded_elsewhere:
        far = initial_ring("eu", [RingNode(f"eu-{number}") for number in range(5)], PARTITIONS, 3)
        for node in network.alive():
            node.replicator.membership.adopt(network.now, far)
            node.call("timer")
    network.run(1.0)
    assert away.replicator.region.complete
    away.halt()
    network.run(1.0)
    again.restart(crash=False)
    network.run(1.0)
    assert again.replicator.region.complete
    assert again.figures()["filled"] == PARTITIONS


def test_who_waits_to_be_added_sees_whom_it_can_ask() -> None:
    network = FillingNetwork(3, 2)
    waiting = network.join("us-g")
    network.run(2.0)
    assert dict(zip(waiting.region[-1].members, waiting.region[-1].alive, strict=True)) == {
        "us-g-0": True, "us-a-0": True, "us-b-0": True, "us-c-0": True,
    }  # fmt: skip
    network.nodes["us-b"].halt()
    network.run(2.0)
    assert waiting.region[-1].alive == (True, True, False, True)


@pytest.mark.slow
def test_another_node_that_waits_to_be_added_does_not_hold_up_a_fill() -> None:
    network = FillingNetwork(3, 3, moves_at_once=4)
    written = network.write(60, b"before")
    waiting = network.join("us-e")
    joined = network.join("us-d", also=["us-e"])
    network.run(1.0)
    assert waiting.store.origin in joined.store.applied
    network.change(add("us-d"))
    seconds = network.run_until(lambda: joined.ring.target is None and "us-d-0" in joined.ring.nodes, seconds=300.0)
    assert seconds < network.settings.reconcile_wait
    waiting.halt()
    network.settle()
    network.check(written)


@pytest.mark.slow
def test_two_replicas_that_do_not_hear_each_other_do_not_hold_up_a_fill() -> None:
    network = FillingNetwork(3, 3)
    written = network.write(60, b"before")
    joined = network.join("us-d")
    network.run(1.0)
    network.cut("us-a", "us-c")
    network.break_connections("us-a", "us-c")
    for name in ("us-a", "us-c"):
        written |= {b"alone at %s" % name.encode(): b"v"}
        network.nodes[name].set(b"alone at %s" % name.encode(), b"v")
    network.run(0.5)
    node = network.nodes["us-b"]
    _, effects = node.replicator.change_ring(network.now, add("us-d"))
    node.perform(effects)
    network.run_until(lambda: joined.figures()["held"] == joined.figures()["filled"] > 0, seconds=30.0)
    held = joined.ring.holdings("us-d-0")
    network.heal("us-a", "us-c", 0.001)
    network.settle()
    assert held <= joined.ring.holdings("us-d-0")
    network.check(written)


@pytest.mark.slow
def test_a_dead_replica_does_not_hold_up_a_hand_off() -> None:
    network = FillingNetwork(5, 3)
    written = network.write(60, b"before")
    network.run(1.0)
    leaves, dead = network.nodes["us-a"], network.nodes["us-e"]
    network.cut("us-a", "us-e")
    network.break_connections("us-a", "us-e")
    network.change(Change(remove=("us-a-0",)))
    network.run_until(lambda: leaves.figures()["held"] == 0, seconds=90.0)
    dead.halt()
    assert leaves.keys()
    network.run_until(lambda: not leaves.keys(), seconds=60.0)
    leaves.halt()
    dead.restart(crash=False)
    network.settle()
    network.check(written)


def test_what_was_filled_under_an_older_plan_is_filled_again_after_a_crash() -> None:
    network = FillingNetwork(3, 3)
    network.write(60, b"before")
    joined = network.join("us-d")
    network.run(1.0)
    network.change(add("us-d"))

    def early() -> set[int]:
        """What it has filled before the partition is its own."""
        filled, each = joined.replicator.membership.filled, joined.ring.assignments
        return {partition for partition in filled if each[partition].phase is Phase.JOINING}

    network.run_until(lambda: bool(early()))
    partitions, ring = early(), joined.ring
    joined.halt()
    # Meanwhile it was turned back, and joins once more: it has heard of that, and died before it went by it.
    later = ring.epoch + 2
    again = [each if each.phase is Phase.STABLE else replace(each, since=later) for each in ring.assignments]
    joined.ring_memory.data = encode_rings([replace(ring, epoch=later, assignments=tuple(again))])
    for name in network.members:
        network.cut("us-d", name)
    joined.restart(crash=True)
    assert joined.ring.epoch == later
    assert not partitions & joined.replicator.membership.filled


@pytest.mark.slow
def test_a_full_disk_does_not_keep_a_node_with_the_quorums_of_an_old_ring(monkeypatch: pytest.MonkeyPatch) -> None:
    network = FillingNetwork(4, 3)
    written = network.write(60, b"before")
    network.run(1.0)
    full = network.nodes["us-a"]
    make_unfilled = full.store.mark_unfilled
    space: list[bool] = []

    class Full:
        """A store whose disk is full."""

        def __init__(self, store: object) -> None:
            self._store = store

        def __getattr__(self, name: str) -> object:
            return getattr(self._store, name)

        def mark_unfilled(self, partitions: bytes, bits: int) -> None:
            if not space:
                raise ReadOnlyError("no space")
            make_unfilled(partitions, bits)

    monkeypatch.setattr(full.replicator.filling, "_store", Full(full.store))
    network.change(Change(weights=(("us-d-0", 0.2),)))
    network.run(5.0)
    gains = full.ring.holdings("us-a-0") - full.replicator.membership.filled
    assert gains, "nothing was gained, so nothing was shown"
    assert full.rings[-1].ring.epoch == newest(network)
    space.append(True)
    network.settle()
    network.check(written)


@pytest.mark.slow
def test_so_many_partitions_move_at_once_as_are_configured() -> None:
    network = FillingNetwork(3, 3, moves_at_once=2)
    written = network.write(30, b"before")
    joined = network.join("us-d")
    network.run(1.0)
    network.change(add("us-d"))
    seen: set[int] = set()
    fills: list[dict[str, object]] = []

    def look() -> None:
        seen.add(len(network.nodes["us-a"].ring.moving()))
        fills.extend(joined.replicator.filling.fills())

    network.every(0.001, look)
    network.settle()
    assert max(seen) == 2
    assert any(fill["waits_for"] and fill["needed"] == 2 for fill in fills)
    assert any(len(fill["filled_from"]) == 1 for fill in fills)  # type: ignore[arg-type]
    network.check(written)
