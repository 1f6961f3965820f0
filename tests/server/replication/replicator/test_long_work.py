"""What takes long is done in steps, so that heartbeats get through in between. In virtual time, no I/O."""

from __future__ import annotations

import pytest

from everwrite.server.replication.protocol.sender import LOG_BYTES_AT_ONCE
from tests.support.doubles.fake_store import FakeStream
from tests.support.replication import connected, converged, errors, three_regions, two_regions


def test_a_log_that_has_little_for_a_peer_is_read_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    network = three_regions()
    us, eu, ap = network.nodes.values()
    network.run_until(lambda: connected(us))
    network.cut("us", "eu")
    network.cut("ap", "eu")
    for number in range(8):
        ap.set(b"%d" % number, bytes(LOG_BYTES_AT_ONCE // 2))
    network.run_until(lambda: us.store.applied.get(ap.store.origin, 0) == ap.store.last_timestamp)
    us.set(b"last", b"1")
    steps = []
    take = FakeStream.next_batch

    def noted(stream: FakeStream, *limits: int) -> bytes | None:
        position = stream.position
        batch = take(stream, *limits)
        if stream.store is us.store:
            steps.append(stream.position - position)
        return batch

    monkeypatch.setattr(FakeStream, "next_batch", noted)
    network.heal("us", "eu")
    network.run_until(lambda: eu.store.get(b"last") == b"1")
    assert max(steps) <= 2


def test_the_end_of_a_resync_is_applied_in_steps_between_other_events() -> None:
    network, us, eu = two_regions()
    eu.halt()
    network.run(0.1)
    us.set(b"key", b"value")
    us.store.cut_log()
    us.set(b"after", b"the cut")
    eu.store.portions = steps = 2000
    eu.boot()
    network.run_until(lambda: 0 < eu.store.portions < steps)
    assert eu.store.get(b"key") == b"value"
    assert eu.store.applied.get(us.store.origin, 0) < us.store.last_timestamp
    # It takes longer than a peer may be silent.
    network.run(network.settings.dead_after)
    assert eu.store.portions
    network.run_until(lambda: eu.store.applied.get(us.store.origin) == us.store.last_timestamp)
    assert us.status("eu")["sent_resyncs"] == 1
    assert "timeout" not in errors(eu) | errors(us)
    us.set(b"then", b"the stream goes on")
    network.run(0.1)
    assert eu.store.get(b"then") == b"the stream goes on"


@pytest.mark.slow
def test_whole_states_end_once_others_have_brought_them() -> None:
    network = three_regions()
    us, eu, ap = network.nodes.values()
    network.run_until(lambda: connected(us))
    eu.halt()
    network.run(0.1)
    keys, size = 40, 1 << 20
    for number in range(keys):
        us.set(b"%d" % number, bytes(size))
    network.run_until(lambda: ap.store.get(b"%d" % (keys - 1)) is not None)
    for node in (us, ap):
        node.store.cut_log()
        node.set(b"after-%d" % node.store.store_id, b"the cut")
    network.heal("us", "eu", 0.15)
    network.heal("ap", "eu", 0.5)
    eu.boot()
    network.run_until(lambda: converged(network))
    network.run_until(lambda: ap.status("eu")["resyncing"] is False)
    assert us.status("eu")["sent_resyncs"] == ap.status("eu")["sent_resyncs"] == 1
    assert int(str(ap.status("eu")["sent_bytes"])) < keys * size / 2
    ap.set(b"then", b"the stream goes on")
    network.run(2.0)
    assert eu.store.get(b"then") == b"the stream goes on"
