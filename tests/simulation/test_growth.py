"""Idle clusters are quiet at any size, and find failures as soon as if every node polled all others."""

from __future__ import annotations

import itertools
import random
from functools import partial

import pytest

from everwrite.crdt.stability import report_name
from everwrite.server.common.settings.version import RELEASE
from everwrite.server.control.region_health.health import State
from everwrite.server.control.region_health.local_health import LocalHealth
from everwrite.server.control.region_health.polling import Polling
from everwrite.server.replication.protocol.dialler import Dialler
from everwrite.server.replication.protocol.peer import PeerAddress, PeerTable
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.replicator.topology import gateways
from tests.simulation.scenarios.growth import Cluster, settled
from tests.support.sampling import seeds, sized


def is_resting(cluster: Cluster, one: int, other: int) -> bool:
    replicator, name = cluster.regions[one][0].replicator, cluster.regions[other][0].identity.region
    return any(
        peer.sender and replicator.rests.seconds(peer.sender) for peer in replicator.peers if peer.region == name
    )


@pytest.mark.soak
def test_idle_traffic_is_linear_and_changes_cross_once() -> None:
    per_region = []
    for regions in (8, sized(11, 16)):
        with settled(regions, sized(1, 3), hubs=True) as cluster:
            cluster.run(10.0)  # until every report has been sampled
            per_region.append(cluster.run(18.0)["far bytes"] / regions)  # a multiple of both rests
            lag, crossings = cluster.write_everywhere(10)
            assert lag < 1
            assert crossings == pytest.approx(1, abs=0.01)
    assert per_region[1] < 1.1 * per_region[0]


@pytest.mark.soak
@pytest.mark.parametrize("seed", seeds(5, 1))
@pytest.mark.parametrize("failing", [(1,), (1, 2)])
def test_failover_takes_as_long_as_when_all_nodes_are_polled(seed: int, failing: tuple[int, ...]) -> None:
    seconds = []
    for polls_all in (True, False):
        with settled(7, sized(1, 3), seed=seed) as cluster:
            for region in cluster.regions:
                for node in region:
                    node.polls_all = polls_all
            cluster.run(14.0)
            assert is_resting(cluster, 4, 1) is not polls_all
            seconds.append(cluster.seconds_to_fail_over(*failing))
            assert cluster.states(4) == {State.HEALTHY}
    assert seconds[1] <= seconds[0] < 3


@pytest.mark.slow
def test_canary_without_suspects_failover_is_late(monkeypatch: pytest.MonkeyPatch) -> None:
    with settled(7, 1) as cluster:
        cluster.run(2.0)  # past the region's turn to be sampled
        usual = cluster.seconds_to_fail_over(1)
    monkeypatch.setattr(Polling, "_is_suspect", lambda *_: False)
    with settled(7, 1) as cluster:
        cluster.run(2.0)
        assert cluster.seconds_to_fail_over(1) > usual + 0.4


@pytest.mark.soak
def test_a_node_that_few_watch_degrades_its_region_everywhere() -> None:
    with settled(4, 3) as cluster:
        cluster.regions[2][1].pause(3600)
        assert cluster.seconds_until(lambda: cluster.states(2) == {State.DEGRADED}) < 5.5


@pytest.mark.slow
def test_a_region_that_its_watchers_cannot_reach_stays_healthy() -> None:
    with settled(6, 1) as cluster:
        pairs = [(cluster.nodes[1], cluster.nodes[watcher]) for watcher in (0, 2)]
        for pair in pairs:
            cluster.network.cut(*pair)
        cluster.run(8.0)
        for pair in pairs:
            cluster.network.heal(*pair)
        cluster.seconds_until(lambda: is_resting(cluster, 1, 4))
        assert not any(node.agent.events for node in cluster.nodes)


@pytest.mark.slow
def test_a_write_ends_a_rest_and_finds_a_dead_link_in_the_usual_time() -> None:
    with settled(4, 1) as cluster:
        cluster.run(12.0)
        assert all(is_resting(cluster, a, b) == (b - a == 2) for a, b in itertools.combinations(range(4), 2))
        assert not any("timeout" in node.errors for node in cluster.nodes)
        writer, reader = cluster.nodes[0], cluster.nodes[2]
        cluster.network.cut(writer, reader)
        writer.write(b"key")
        assert cluster.seconds_until(lambda: "timeout" in writer.errors) <= writer.settings.dead_after + 0.5
        assert cluster.seconds_until(lambda: b"key" in reader.replica) < 3


@pytest.mark.soak
def test_a_large_cluster_that_staggers_its_dials_meets_every_node() -> None:
    with settled(6, 3, hubs=True) as cluster:
        for replicator in (node.replicator for node in cluster.nodes):
            assert replicator.peers.many
            assert replicator.statistics()["reporting"]
            assert replicator.version.current.release == RELEASE
        assert not any(node.agent.events for node in cluster.nodes)


@pytest.mark.parametrize(("far_peers", "late"), [(12, 13), (13, 1)])
def test_a_large_cluster_waits_longer_for_handshakes_with_other_regions(far_peers: int, late: int) -> None:
    peers = PeerTable("r0", [PeerAddress(f"r{number}", "node", "host:1") for number in range(far_peers + 1)])
    dialler = Dialler("r0", peers, ReplicationSettings(), random.Random(0), lambda _: True)
    dialler.arrange(0.0)
    dials = dialler.due(0.0)
    assert len(dialler.expire(19.0)) == late
    assert len(dialler.expire(20.0)) == len(dials) - late


@pytest.mark.soak
def test_flap_damping_does_not_delay_the_replacement_of_a_hub(monkeypatch: pytest.MonkeyPatch) -> None:
    def seconds_without_hub():
        with settled(6, 3, hubs=True) as cluster:
            for node in cluster.regions[0]:
                node.pause(3600)
            cluster.regions[1][0].write(b"key")
            return cluster.seconds_until(lambda: all(b"key" in node.replica for node in cluster.nodes[3:]))

    damped = seconds_without_hub()
    monkeypatch.setattr(gateways, "PACE", gateways.PACE._replace(longest=gateways.PACE.first))
    assert damped <= seconds_without_hub() + 0.5


def test_only_lasting_delays_slow_failure_detection() -> None:
    local = LocalHealth()
    local.note_delay(60.0)
    assert local.multiplier == 1
    for delay, multiplier in ((0.15, 3), (60.0, 6), (0.0, 1)):
        for _ in range(50):
            local.note_delay(delay)
        assert local.multiplier == pytest.approx(multiplier, abs=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(("overloaded", "least", "most"), [((2, 3), 1, 3), (range(5), 6, 15)])
def test_overload_delays_failover_only_where_most_nodes_have_it(monkeypatch, overloaded, least, most) -> None:
    with settled(5, 1) as cluster:
        monkeypatch.setattr(PeerTable, "many", True)
        for number in overloaded:
            cluster.nodes[number].timer_delay = 1.0
        cluster.run(20.0)
        assert cluster.write_everywhere(1)[0] < 1
        assert not any(node.agent.events or "timeout" in node.errors for node in cluster.nodes)
        cluster.nodes[1].pause(3600)
        health = cluster.nodes[3].agent.health
        assert least < cluster.seconds_until(lambda: health.states()["r01"] is State.UNHEALTHY) < most


@pytest.mark.slow
def test_lag_ends_when_a_hub_has_brought_the_changes() -> None:
    with settled(3, 1, hubs=True) as cluster:
        _, writer, reader = cluster.nodes
        [link] = [peer.receiver for peer in reader.replicator.peers if peer.region == writer.identity.region]
        for number in range(300):
            cluster.run(0.01)
            writer.write(key := b"%d" % number)
        cluster.seconds_until(lambda: key in reader.replica)
        assert link.lag_seconds() == 0


def test_a_large_cluster_reports_rarely_unless_it_is_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PeerTable, "many", True)
    with settled(2, 1) as cluster:
        node = cluster.nodes[0]
        read = partial(node.replica.system_get, report_name(node.store.store_id))

        def seconds_to_report(*, asked):
            before = read()
            node.write(b"key")
            if asked:
                node.replicator.report_soon()
            return cluster.seconds_until(lambda: read() != before)

        seconds_to_report(asked=False)
        assert 9 < seconds_to_report(asked=False) < 11
        assert seconds_to_report(asked=True) < 5.5
