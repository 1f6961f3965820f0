"""Tokens and reports drop the earlier incarnations of stores, and a token still stands for all that it has named."""

from dataclasses import replace

import msgspec
import pytest

from everwrite.crdt.clock import covers
from everwrite.crdt.retirement import by_store
from everwrite.crdt.stability import decode_report, report_name
from everwrite.server.common.placement.plan import Change
from tests.simulation.harness.node import Node
from tests.simulation.harness.runner import run_seeds
from tests.simulation.scenarios.lease_region import KEY, Region
from tests.simulation.scenarios.volumes import VolumeScenario, put_back, take_snapshot

pytestmark = pytest.mark.slow


@pytest.fixture
def anchors(monkeypatch):
    """Collect every second, and check after each event that a node which covers an anchor has what it implies.

    Returns the entries that any node has retired, by their anchor.
    """
    found, start, perform = {}, Node.start, Node.perform

    def start_eagerly(node):
        node.settings = replace(node.settings, collection_interval=1.0)
        start(node)
        node.world.after(0.25, ask_for_reports, node, node.life)

    def ask_for_reports(node, life):
        """As the server's expiry task does, but without removing keys."""
        if node.life == life and node.up:
            if node.awake:
                node.perform(node.replicator.expire(node.enter(), 1, until_ms=0)[1])
            node.world.after(0.25, ask_for_reports, node, life)

    def checked(node, effects):
        if node.up:
            for dots in by_store(node.replicator.retired.vector).values():
                found[max(dots.items())] = dots
            applied = node.store.applied
            for (origin, timestamp), dots in found.items():
                assert applied.get(origin, 0) < timestamp or covers(applied, dots), f"{node.name} lacks part of {dots}"
        perform(node, effects)

    monkeypatch.setattr(Node, "start", start_eagerly)
    monkeypatch.setattr(Node, "perform", checked)
    return found


def token_of(region, node):
    token, replies = {}, []
    node.path.send([(b"GET", KEY)], 2.0, replies.append, token)
    region.wait(0.5)
    assert len(replies) == 1
    return token


def last_write(node):
    """The key's whole context would include the node's horizon, whose last reports need never become stable."""
    return {node.store.origin: node.store.context(KEY)[node.store.origin]}


def crash_in_turn(region, count):
    for number in range(count):
        node = region.nodes[number % len(region.nodes)]
        node.crash()
        node.start()
        region.wait(3.0)
        assert region.incr(region.leader) == number + 1


@pytest.mark.parametrize("members", [3, pytest.param(4, marks=pytest.mark.soak)])
def test_tokens_and_reports_return_to_one_entry_for_each_node(members, anchors):
    region = Region(members, scenario_type=VolumeScenario)
    crash_in_turn(region, 8)
    region.wait(12.0)
    assert region.incr(region.leader) == 9
    written = last_write(region.leader)
    region.wait(3.0)
    current = {node.store.origin for node in region.nodes}
    for node in region.scenario.holders(KEY):
        assert len(node.store.applied) == members + 8
        assert token_of(region, node).keys() == current
        report = node.store.system_get(report_name(node.store.store_id))
        assert msgspec.msgpack.decode(report)["applied"].keys() == current
        assert decode_report(report, node.store.applied).keys() == node.store.applied.keys()
    # Garbage collection goes on with folded reports.
    region.wait(8.0)
    assert all(covers(node.store.horizon, written) for node in region.nodes)


def test_a_node_that_restarts_while_another_is_away_keeps_tokens_short(anchors):
    region = Region(3, scenario_type=VolumeScenario)
    crash_in_turn(region, 6)
    region.wait(12.0)
    away, restarted, _ = region.nodes
    away.crash()
    restarted.end("stop")
    restarted.start()
    region.wait(5.0)
    assert len(token_of(region, restarted)) <= 4


@pytest.mark.soak
@pytest.mark.parametrize("members", [3, 4])
@pytest.mark.parametrize("newcomer", ["added", "emptied", "rolled back"])
def test_a_node_that_lacks_retired_origins_catches_up_and_collection_goes_on(members, newcomer, anchors):
    region = Region(members, spares=1, scenario_type=VolumeScenario)
    scenario, node = region.scenario, region.followers[0]
    files, _ = take_snapshot(node, cold=True)
    region.wait(3.0)
    crash_in_turn(region, 8)
    region.wait(12.0)
    assert region.incr(region.leader) == 9
    region.wait(3.0)
    assert anchors
    if newcomer == "added":
        scenario.ask_for(Change(add=(scenario.taken(scenario.nodes[members]),)))
    else:
        node.crash()
        if newcomer == "emptied":
            node._replace_disk(())
            node.bad_disk = True
        else:
            put_back(node, files)
        node.start()
    region.wait(20.0)
    assert region.incr(region.leader) == 10
    written = last_write(region.leader)
    region.wait(45.0)
    for each in scenario.up():
        assert covers(each.store.horizon, written)
    token = token_of(region, region.leader)
    assert len(token) == len(by_store(token))
    scenario.settle()
    scenario.check()


@pytest.mark.soak
@pytest.mark.parametrize("mode", ["volumes", "volumes-transactions"])
def test_an_anchor_implies_the_retired_positions_under_faults(mode, anchors):
    retiring = 0
    for seed in range(1, 7):
        anchors.clear()
        run_seeds(mode, "engine", [seed])
        retiring += bool(anchors)
    assert retiring
