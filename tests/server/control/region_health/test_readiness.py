"""Why a node is not ready: missing replicas, and a bootstrap that has not finished."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from everwrite.errors import Unavailable
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.placement.plan import retarget
from everwrite.server.common.placement.ring import Ring, RingNode, initial_ring
from everwrite.server.common.settings.consistency import Level
from everwrite.server.control.region_health.catch_up import STUCK_SECONDS
from everwrite.server.control.region_health.health import Finding, Health, HealthReport, State
from everwrite.server.control.region_health.initial_sync import GRACE_SECONDS, SURVEY_PATIENCE_SECONDS, InitialSync
from everwrite.server.control.region_health.readiness import ReplicaCheck
from everwrite.server.replication.protocol.effects import RegionChanged
from everwrite.server.replication.protocol.peer import Peer
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.residency import Residency

OWN, US, DEAD = 1 << 16 | 1, 2 << 16 | 1, 3 << 16 | 1
UNREACHED = ["the node is bootstrapping: it has not reached its cluster (found_cluster starts a new one)"]
COPYING = ["the node is bootstrapping: it is copying the data of us"]


def ring_of(names: str) -> Ring:
    return initial_ring("eu", [RingNode(name) for name in names], 16, 3)


def replica_reasons(ring: Ring | None, alive: str, level: Level, *, recovering: bool = False) -> list[str]:
    def admit() -> None:
        raise Unavailable("no majority", required=2, alive=1)

    region = RegionChanged(tuple("abcd"), tuple(name in alive for name in "abcd"), (0,) * 4, recovering)
    coordination: Any = SimpleNamespace(region=region)
    membership: Any = SimpleNamespace(ring=ring, lost=None)
    return list(ReplicaCheck(coordination, membership, SimpleNamespace(admit=admit), level)())


@pytest.mark.parametrize(
    ("nodes", "alive", "level", "reason"),
    [
        ("abc", "ab", Level.LOCAL_QUORUM, ""),
        ("abc", "a", Level.ONE, ""),
        ("abc", "a", Level.LOCAL_QUORUM, "16 of 16 partitions have too few replicas for LOCAL_QUORUM"),
        ("abc", "ab", Level.ALL, "too few replicas for ALL (down or catching up: c)"),
        ("abcd", "abc", Level.LOCAL_QUORUM, ""),
        ("abcd", "ab", Level.LOCAL_QUORUM, "(down or catching up: c, d)"),
        ("bcd", "ab", Level.LOCAL_QUORUM, "16 of 16 partitions"),
        ("abc", "abc", Level.GLOBAL_QUORUM, "too few regions are reachable for GLOBAL_QUORUM"),
        ("", "abc", Level.ONE, "has not received the ring"),
    ],
)
def test_every_partition_must_be_readable(nodes: str, alive: str, level: Level, reason: str) -> None:
    reasons = replica_reasons(ring_of(nodes) if nodes else None, alive, level)
    assert [reason in each for each in reasons] == ([True] if reason else [])


def test_all_reasons_are_listed() -> None:
    assert len(replica_reasons(ring_of("abc"), "a", Level.LOCAL_QUORUM, recovering=True)) == 2


def report(region: str, node: str, **fields: Any) -> HealthReport:
    return HealthReport(region, node, True, Finding.WELL, (), 0.0, {}, {}, **fields)


class NewNode:
    """Node eu/a with an empty store, dialling one peer in region us."""

    def __init__(self, directory: Path, *, joins=False, awaits_cluster=False, founds=False) -> None:
        self.founds = founds
        self.names: list[tuple[bytes, bytes]] = []
        self.store: Any = SimpleNamespace(
            origin=OWN, store_id=OWN >> 16, applied={}, user_changes=0, system_items=lambda _prefix: self.names
        )
        self.store.key_count = lambda: 0
        self.membership: Any = SimpleNamespace(
            identity=Identity("test", "eu", "a"), stores=True, ring=ring_of("abc"), left_out=set()
        )
        self.membership.residency = Residency.without_rules("eu")
        self.far_rings = {}
        self.membership.ring_of = self.far_rings.get
        self.left, self.copied_region = None, True
        self.file, self.joins, self.awaits_cluster = RingFile(directory, "bootstrap"), joins, awaits_cluster
        self.restart()

    def restart(self, *, rolled_back=False) -> None:
        self.peer = Peer("us", "us-0", "host:1")
        self.peer.dialling = 1
        self.membership.peers = [self.peer]
        self.health = Health("eu", "a", 0.0)
        self.sync = InitialSync(
            self.store,
            self.membership,
            self.health,
            self.file,
            self,
            joins=self.joins,
            founds=self.founds,
            rolled_back=rolled_back,
            awaits_cluster=lambda: self.awaits_cluster,
            has_copied_region=lambda _now: self.copied_region,
        )
        self.names[:] = [(b"origin/%016x" % OWN, msgspec.msgpack.encode({"region": "eu", "node": "a"}))]

    def request_survey(self):
        self.left = 0

    def survey_left(self):
        return self.left

    def dial_fails(self) -> None:
        self.peer.last_error = "unreachable", "refused"


def test_a_new_region_waits_for_the_data_across_restarts_and_only_once(tmp_path: Path) -> None:
    node = NewNode(tmp_path)
    assert node.sync.reasons(0.0) == UNREACHED
    node.peer.told(US, {US: 100})
    node.store.applied, node.store.user_changes = {US: 15}, 15
    assert node.sync.reasons(0.0) == node.sync.reasons(1000.0) == COPYING
    node.restart()
    node.dial_fails()
    assert node.sync.reasons(0.0) == COPYING
    node.peer.told(US, {US: 120})
    assert node.sync.is_copying(GRACE_SECONDS)
    node.peer.acked, node.store.applied = {US: 500}, {US: 120}
    assert (node.sync.reasons(2.0), node.sync.is_copying(2.0)) == ([], False), "later writes are ordinary lag"
    node.restart()
    node.peer.told(US, {US: 900})
    assert node.sync.reasons(0.0) == []


@pytest.mark.parametrize("writes", [0, 1])
def test_a_founder_serves_alone_and_once_in_service_stays_ready(tmp_path: Path, writes: int) -> None:
    node = NewNode(tmp_path, founds=True)
    assert node.sync.reasons(0.0) == ["the node is bootstrapping: it is connecting to us"]
    node.dial_fails()
    node.store.user_changes = writes
    assert node.sync.reasons(0.0) == []
    node.peer.told(US, {US: 100})
    assert node.sync.reasons(1.0) == []
    assert node.sync.reasons(1.0 + GRACE_SECONDS) == ([] if writes else COPYING)
    node.membership.left_out.add("us")
    assert node.sync.reasons(3.0) == []


@pytest.mark.parametrize("store", ["added", "emptied", "restored"])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_region_whose_first_dial_fails_is_not_ready_before_it_has_the_data(tmp_path, restarts, store):
    node = NewNode(tmp_path, awaits_cluster=store == "added")
    node.store.key_count = lambda: 1000 * (store == "restored")
    node.awaits_cluster = False
    if restarts:
        node.restart()
    node.dial_fails()
    assert (node.sync.reasons(0.0), node.sync.is_copying(0.0)) == (UNREACHED, True)
    node.peer.told(US, {US: 100})
    assert (node.sync.reasons(9.0), node.sync.is_copying(9.0)) == (COPYING, True)
    node.store.applied = {US: 100}
    assert (node.sync.reasons(9.1), node.sync.is_copying(9.1)) == ([], False)


def test_a_restored_region_that_was_serving_outlives_a_region_that_fails_during_the_copy(tmp_path):
    node = NewNode(tmp_path, founds=True)
    node.store.key_count = lambda: 1000
    node.dial_fails()
    assert node.sync.reasons(0.0) == []
    node.peer.told(US, {US: 100})
    node.store.applied, node.store.user_changes = {US: 1}, 1
    node.sync.reasons(1.0)
    node.restart()
    node.dial_fails()
    assert node.sync.reasons(0.0) == COPYING
    assert node.sync.reasons(STUCK_SECONDS) == []


def test_empty_regions_found_a_cluster_when_they_meet(tmp_path):
    node = NewNode(tmp_path)
    node.dial_fails()
    assert node.sync.reasons(1000.0) == UNREACHED
    node.peer.told(US, {})
    assert (node.sync.reasons(1000.0), node.sync.done) == ([], True)


def test_an_emptied_node_without_a_remote_link_waits_for_a_bootstrapped_neighbour(tmp_path):
    node = NewNode(tmp_path)
    node.dial_fails()
    node.health.heard(0.0, report("eu", "b", bootstrapping=True))
    assert node.sync.reasons(0.0) == UNREACHED
    node.health.heard(0.5, report("eu", "b"))
    assert node.sync.reasons(0.5) == []


def test_a_rolled_back_store_catches_up_before_it_serves_also_across_restarts(tmp_path):
    node = NewNode(tmp_path)
    node.peer.told(US, {})
    assert node.sync.reasons(0.0) == []
    for rolled_back in True, False:
        node.restart(rolled_back=rolled_back)
        node.peer.told(US, {US: 100})
        assert node.sync.lacks_data(0.0)
    node.store.applied = {US: 100}
    assert not node.sync.lacks_data(0.0)


def test_an_added_region_does_not_bootstrap_from_another_empty_one(tmp_path):
    node = NewNode(tmp_path, awaits_cluster=True)
    node.peer.told(US, {})
    assert node.sync.reasons(0.0) == UNREACHED
    node.peer.acked, node.awaits_cluster = {DEAD: 100}, False
    assert node.sync.reasons(1.0) == COPYING


def test_an_added_node_without_remote_peers_waits_for_a_node_of_its_region(tmp_path):
    node = NewNode(tmp_path, awaits_cluster=True)
    node.membership.peers, node.awaits_cluster = [], False
    node.health.heard(0.0, report("eu", "a"))
    node.health.heard(0.0, report("eu", "b", bootstrapping=True))
    assert node.sync.reasons(0.0) == UNREACHED
    node.health.heard(0.5, report("eu", "b"))
    assert node.sync.reasons(0.5) == node.sync.reasons(1000.0) == []


def test_an_added_region_serves_once_all_others_are_expelled(tmp_path):
    node = NewNode(tmp_path, awaits_cluster=True)
    node.awaits_cluster = False
    node.peer.told(US, {US: 100})
    assert node.sync.reasons(0.0) == COPYING
    node.membership.left_out.add("us")
    assert node.sync.reasons(1.0) == []


@pytest.mark.parametrize("finishes", [True, False])
def test_a_new_region_surveys_a_region_that_has_rebalanced(tmp_path, finishes, caplog):
    node = NewNode(tmp_path)
    node.far_rings["us"] = retarget(ring_of("abcd"), [RingNode(name) for name in "abcde"])
    node.peer.told(US, {US: 100})
    assert (node.sync.reasons(0.0), node.left) == (COPYING, None), "the logs come first"
    node.store.applied = {US: 100}
    assert (node.sync.reasons(1.0), node.left) == (COPYING, 0)
    node.left = 7
    assert node.sync.reasons(1000.0) == node.sync.reasons(999.0 + SURVEY_PATIENCE_SECONDS) == COPYING
    node.left = None if finishes else 7
    assert node.sync.reasons(1000.0 + SURVEY_PATIENCE_SECONDS) == []
    assert ("survey_stalled" in caplog.text) != finishes


def test_a_used_store_without_the_file_does_not_bootstrap(tmp_path: Path) -> None:
    node = NewNode(tmp_path)
    node.file.remove()
    node.restart()
    node.peer.told(US, {US: 100})
    assert node.sync.reasons(0.0) == []


def test_updates_of_a_dead_origin_are_awaited_while_the_gateway_fetches_them(tmp_path: Path) -> None:
    node = NewNode(tmp_path)
    node.peer.told(US, {US: 100, DEAD: 50})
    node.store.applied = {US: 100}

    def reasons_at(now: float, lacks: tuple[str, ...]) -> list[str]:
        node.health.heard(now, report("us", "us-0"))
        node.health.heard(now, report("eu", "b", lacks=lacks))
        return node.sync.reasons(now)

    assert reasons_at(0.0, ("us",)) == reasons_at(60.0, ("us",)) == reasons_at(61.0, ()) == COPYING
    assert reasons_at(60.0 + STUCK_SECONDS, ()) == []


def test_a_joining_node_waits_for_its_partitions_but_not_for_later_changes(tmp_path: Path) -> None:
    node = NewNode(tmp_path, joins=True)
    growing = retarget(ring_of("bcd"), [RingNode(name) for name in "abcd"])
    node.membership.ring, node.membership.stores = ring_of("bcd"), False
    assert node.sync.reasons(0.0) == [], "it forwards requests"
    node.membership.ring, node.membership.stores = growing, True
    assert node.sync.reasons(0.0) == ["the node is bootstrapping: it is receiving its partitions"]
    assert not node.sync.lacks_data(0.0)
    node.membership.ring = ring_of("abcd")
    assert node.sync.reasons(0.0) == []
    node.membership.ring = retarget(ring_of("abcd"), [RingNode(name) for name in "abc"])
    assert node.sync.reasons(0.0) == []


@pytest.mark.parametrize("joins", [False, True])
def test_an_emptied_member_lacks_data_until_it_has_copied_its_region_once(tmp_path, joins):
    node = NewNode(tmp_path, joins=joins, founds=True)
    for copied, lacks in (False, True), (True, False), (False, False):
        node.restart()
        node.dial_fails()
        node.copied_region = copied
        assert node.sync.lacks_data(0.0) == lacks


@pytest.mark.parametrize("source", ["eu", "apac"])
@pytest.mark.parametrize("bootstrapping", [False, True])
def test_a_region_that_fails_during_the_copy_is_awaited_only_without_another_source(tmp_path, source, bootstrapping):
    node = NewNode(tmp_path)
    node.peer.told(US, {US: 100})
    node.membership.peers.append(other := Peer(source, "b", "host:2"))
    other.told(DEAD, {})
    assert node.sync.reasons(0.0) == COPYING
    node.health.heard(STUCK_SECONDS, report(source, "b", bootstrapping=bootstrapping))
    assert node.sync.lacks_data(STUCK_SECONDS) == bootstrapping


def test_a_new_cluster_serves_again_if_its_second_region_fails_after_the_hello(tmp_path):
    node = NewNode(tmp_path, founds=True)
    node.dial_fails()
    assert not node.sync.lacks_data(0.0)
    node.peer.told(US, {US: 100})
    assert [node.sync.lacks_data(now) for now in (0.0, GRACE_SECONDS, STUCK_SECONDS)] == [False, True, False]


def test_a_region_counts_as_recovering_until_one_of_its_nodes_has_bootstrapped() -> None:
    health = Health("us", "us-0", 0.0)
    for now, second, state in ((0.0, True, State.RECOVERING), (0.5, False, State.HEALTHY)):
        health.heard(now, report("eu", "a", bootstrapping=True))
        health.heard(now, report("eu", "b", bootstrapping=second))
        health.heard(now, HealthReport("us", "us-0", True, Finding.WELL, (), 0.0, {"eu": Finding.WELL}, {}))
        assert health.look(now, ["us", "eu"]) == [], "nobody is alerted"
        assert (health.states()["eu"], health.since("eu")) == (state, now)
