"""How far behind a link is, as its sender and its receiver tell it."""

from __future__ import annotations

import itertools
import os
from dataclasses import replace
from types import SimpleNamespace

import pytest

from everwrite.server.replication.protocol.catchup.backlog import Backlog
from everwrite.server.replication.protocol.settings import ReplicationSettings
from tests.support.replication import (
    converged,
    regions_of,
    three_regions,
    two_regions,
)

SETTINGS = ReplicationSettings()


def test_an_idle_link_shows_no_lag() -> None:
    network, us, eu = two_regions()
    us.set(b"key", b"value")
    network.run(30.0)
    for node in (us, eu):
        status = node.replicator.statuses(network.now)[0]
        assert status["lag_seconds"] == status["receive_lag_seconds"] == 0.0
        assert status["lag_changes"] == status["receive_lag_changes"] == 0


def test_lag_grows_while_a_link_is_cut_and_goes_when_it_heals() -> None:
    network, us, eu = two_regions()
    network.cut("us", "eu")
    network.run(10.0)
    assert us.status("eu")["lag_seconds"] == 0.0  # there is nothing that eu lacks
    for number in range(7):
        us.set(b"%d" % number, b"value")
    network.run(20.0)
    sending, receiving = us.status("eu"), eu.status("us")
    assert not sending["connected"]
    assert sending["lag_seconds"] == pytest.approx(20.0)
    assert sending["lag_changes"] == 8  # and the report that follows changes
    assert receiving["receive_lag_seconds"] == pytest.approx(30.0, abs=1.1)
    network.heal("us", "eu")
    network.run_until(lambda: us.status("eu")["lag_seconds"] == 0.0 and us.status("eu")["connected"] is True)
    assert converged(network)


def test_a_receiver_knows_that_it_is_behind() -> None:
    network, us, eu = two_regions(settings=replace(SETTINGS, report_interval=1e9))
    us.store.set(b"key", b"value")
    us.store.lose(1)  # the change exists and heartbeats tell of it, but it may not leave before it is durable
    network.run(4.0)
    assert eu.store.get(b"key") is None
    assert 3.0 < float(str(eu.status("us")["receive_lag_seconds"])) <= 4.0
    us.store.commit()
    us.perform(us.replicator.local_write(network.now))
    network.run(0.1)
    assert eu.status("us")["receive_lag_seconds"] == 0.0


def test_lag_is_known_as_soon_as_a_link_begins() -> None:
    network, us, eu = two_regions()
    network.cut("us", "eu")
    us.set(b"key", b"value")
    network.run(20.0)
    network.heal("us", "eu")
    network.run_until(lambda: eu.status("us")["receiving"] is True)
    assert eu.store.get(b"key") is None
    assert float(str(eu.status("us")["receive_lag_seconds"])) == pytest.approx(20.0, abs=5.0)
    network.run(1.0)
    assert eu.status("us")["receive_lag_seconds"] == 0.0


def test_lag_on_a_slow_link_is_that_of_what_is_missing() -> None:
    network, us, eu = two_regions(settings=replace(SETTINGS, link_bytes_per_second=5000, report_interval=1e9))
    written = []
    for number in range(30):
        us.set(b"%d" % number, os.urandom(10_000))
        written.append(network.now)
        network.run(1.0)
        missing = [at for each, at in enumerate(written) if eu.store.get(b"%d" % each) is None]
        lag = float(str(eu.status("us")["receive_lag_seconds"]))
        assert lag == pytest.approx(network.now - missing[0] if missing else 0.0, abs=2.5)
    assert lag > 10.0


def test_a_node_that_writes_nothing_learns_what_a_peer_holds_of_a_third() -> None:
    network = three_regions()
    us, eu, ap = network.nodes.values()
    network.run(30.0)
    network.break_connections("us", "eu")  # us sends nothing over the new one
    network.run(30.0)
    network.cut("us", "ap")
    (peer,) = (each for each in us.replicator.peers if each.region == eu.identity.region)
    ap.set(b"key", b"value")
    written = ap.store.applied[ap.store.origin]
    network.run(4.0)
    assert us.store.applied.get(ap.store.origin, 0) < written <= peer.acked.get(ap.store.origin, 0)


def lags(node, region, name="lag_seconds"):
    return [each[name] for each in node.replicator.statuses(node.network.now) if each["region"] == region]


def write_for(network, node, seconds):
    for _ in range(seconds):
        node.set(b"key", b"%f" % network.now)
        network.run(1.0)


@pytest.mark.slow
def test_a_standby_peer_lags_only_since_the_cut():
    network = regions_of(2, ("us", "eu"))
    node = network.nodes["us-a"]
    write_for(network, node, 40)
    assert None in lags(node, "eu")
    assert node.replicator.peers_keep_up(network.now)
    for one, other in itertools.product(("us-a", "us-b"), ("eu-a", "eu-b")):
        network.cut(one, other)
    write_for(network, node, 15)
    assert lags(node, "eu") == [pytest.approx(15.0, abs=2.0)] * 2
    assert all(15 <= changes <= 35 for changes in lags(node, "eu", "lag_changes"))  # with the reports
    assert not node.replicator.peers_keep_up(network.now)


@pytest.mark.slow
def test_a_new_gateway_starts_with_the_lag_that_it_has():
    network = regions_of(2, ("us", "eu"))
    node = network.nodes["us-a"]
    write_for(network, node, 40)
    gateway, standby = sorted(
        (network.nodes[name] for name in ("eu-a", "eu-b")),
        key=lambda each: lags(each, "us", "receive_lag_seconds")[0] is None,
    )
    assert [lags(each, "us", "receive_lag_seconds")[0] for each in (gateway, standby)] == [0.0, None]
    gateway.halt()
    node.set(b"key", b"last")
    began = network.now
    while standby.store.get(b"key") != b"last":
        network.run(0.01)
        shown = [*lags(node, "eu"), lags(standby, "us", "receive_lag_seconds")[0]]
        assert all((lag or 0.0) <= network.now - began + 2.0 for lag in shown), shown
        assert network.now < began + 30.0


@pytest.mark.slow
def test_writes_that_arrive_by_another_path_are_no_lag():
    network = three_regions()
    node = network.nodes["us"]
    network.run(3.0)
    network.cut("us", "eu")
    write_for(network, node, 60)
    assert max(lags(node, "eu")) < 20.0
    network.run(30.0)
    assert lags(node, "eu") == lags(node, "eu", "lag_changes") == [0]
    node.set(b"key", b"after a pause")
    network.run(1.0)
    assert max(lags(node, "eu")) <= 1.0


@pytest.mark.slow
def test_a_node_without_an_uplink_shows_the_lag_of_its_detour():
    network = regions_of(2, ("us", "eu"))
    node = network.nodes["us-a"]
    network.cut("us-a", "eu-a")
    network.cut("us-a", "eu-b")
    write_for(network, node, 30)
    assert max(lags(node, "eu")) < 5.0
    network.run(5.0)
    assert lags(node, "eu") == [0.0, 0.0]


def test_the_age_of_an_old_write_stays_accurate_in_bounded_memory():
    store = SimpleNamespace(origin=1, last_timestamp=0, local_changes=0)
    backlog = Backlog(store)
    for second in range(1, 20_001):
        store.last_timestamp = store.local_changes = second
        backlog.note(float(second))
    assert len(backlog._marks) < 1500
    for held in (0, 1, 77, 5000, 19_000, 19_999):
        assert 0 <= held + 1 - backlog.lag({1: held}).since <= (20_000 - held) * 0.01
    assert backlog.lag({1: 20_000}) == (0, None)
