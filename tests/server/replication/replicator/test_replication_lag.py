"""How far behind a link is, as its sender and its receiver tell it."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from everwrite.server.replication.protocol.settings import ReplicationSettings
from tests.support.replication import (
    converged,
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
