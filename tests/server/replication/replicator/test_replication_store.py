"""The replication machine over the engine's own store, in virtual time: what the small twin can't show."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import combinations
from typing import Any

import pytest

import everwrite
from everwrite.api.database import Database, open_database
from everwrite.server.replication.replicator.topology.backfills import Backfills
from everwrite.server.replication.replicator.topology.log_order import STALLED_SECONDS
from tests.support.native import MemoryFiles
from tests.support.replication import Network, Node, errors
from tests.support.serving import Serving, request
from tests.support.stores import open_store

SMALL = {"memtable_bytes": 200_000, "log_keep_bytes": 100_000, "segment_bytes": 100_000}


class RealNode(Node):
    """A node with the engine's store on files in memory."""

    def __init__(self, network: Network, region: str, store_id: int, peers: list[str], **options: Any) -> None:
        self.files = MemoryFiles()
        self.options = options
        super().__init__(network, region, store_id, peers, "test")

    def make_store(self, store_id: int) -> Any:
        return self.open_store(store_id)

    def open_store(self, store_id: int) -> Database:
        self.db = open_database(
            "/data", files=self.files, background=False, store_id=store_id, now_ms=self.clock_ms(), **self.options
        )
        return self.db

    def call(self, name: str, *arguments: object) -> None:
        self.db.set_time(self.clock_ms())
        super().call(name, *arguments)

    def writes(self) -> Database:
        """The store, with its clock set: for one write."""
        self.db.set_time(self.clock_ms())
        return self.db

    def wrote(self) -> None:
        self.call("local_write")

    def crash(self, keep: random.Random | None = None) -> None:
        """Lose what wasn't synced, and start again."""
        self.halt()
        self.files.crash(keep)
        self.store = self.open_store(self.store.store_id)
        self.boot()


def regions(*names: str, **options: Any) -> tuple[Network, list[RealNode]]:
    network = Network()
    nodes = []
    for number, name in enumerate(names, 1):
        node = RealNode(network, name, number, [other for other in names if other != name], **options)
        network.nodes[name] = node
        nodes.append(node)
    network.run(2.0)
    return network, nodes


def contents(node: RealNode) -> dict[bytes, Any]:
    db = node.db
    found: dict[bytes, Any] = dict(db.items())
    for key in (b"s%d" % number for number in range(300)):
        if db.kind(key) == "set":
            found[key] = set(db.set(key))
    return found


@pytest.mark.slow
def test_removals_behind_a_cut_link_are_pulled_many_at_once_without_backfills(monkeypatch) -> None:
    monkeypatch.setattr(Backfills, "_relayable", lambda *_: frozenset())
    network, [us, eu, ap] = regions("us", "eu", "ap")
    network.cut("us", "ap")
    for number in range(300):
        us.writes().set(b"s%d" % number).add(b"a", b"b")
    us.wrote()
    network.run(0.5)
    for number in range(300):
        eu.writes().set(b"s%d" % number).discard(b"a")
        eu.writes().counter(b"n").increment()
    eu.wrote()
    network.delays[frozenset(("eu", "ap"))] = 0.1
    assert network.run_until(lambda: contents(ap) == contents(eu), seconds=5.0) < STALLED_SECONDS + 2.0
    assert contents(ap)[b"s299"] == {b"b"}
    assert contents(ap)[b"n"] == b"300"
    assert ap.db.statistics()["pulls"] >= 300
    assert set(errors(ap)) <= {"timeout", "unreachable"}
    network.heal("us", "ap")
    network.run_until(lambda: contents(us) == contents(ap) and us.replicator.drained())
    for node in (us, eu, ap):
        assert not set(errors(node)) - {"timeout", "unreachable", "peer_timeout", "disconnected"}


@pytest.fixture
def edit() -> Iterator[Callable[[Database, list[bytes]], None]]:
    """Appends to keys of a store, which only a frontend logs as edits."""
    with ExitStack() as stack:
        clients = {}

        def append(db: Database, keys: list[bytes]) -> None:
            if db.store_id not in clients:
                host = Serving(db)
                stack.callback(host.frontend.close_all)
                clients[db.store_id] = host.frontend, stack.enter_context(host.connect())
            frontend, peer = clients[db.store_id]
            peer.send(b"".join(request("APPEND", key, db.store_id) for key in keys))
            replies = []
            while len(replies) < len(keys):
                frontend.tick()
                replies += peer.arrived()

        yield append


@pytest.mark.soak
@pytest.mark.parametrize(("names", "key_count"), [("us eu", 20), ("us eu", 1500), ("us eu ap", 200)])
def test_conflicting_edits_delay_a_stream_by_a_few_round_trips(edit: Any, names: str, key_count: int) -> None:
    network, nodes = regions(*names.split(), durability="os")
    keys, rng = [b"%d" % number for number in range(key_count)], random.Random(1)
    for key in keys:
        nodes[0].writes()[key] = bytes(2000)
    nodes[0].wrote()
    network.run(1.0)
    network.delays.update(dict.fromkeys(map(frozenset, combinations(names.split(), 2)), 0.1))
    for _ in range(150):
        for node in nodes:
            edit(node.writes(), rng.sample(keys, 10))
            node.wrote()
        network.run(0.02)
    written = {node.db.origin: node.db.last_timestamp for node in nodes}
    lag = network.run_until(lambda: all(node.db.applied[o] >= at for node in nodes for o, at in written.items()))
    assert lag < 0.5 * len(nodes)
    for node in nodes:
        assert dict(node.db.items()) == dict(nodes[0].db.items())
        assert node.db.statistics()["pulls"] > 0
        assert (node.db.needs_ahead([]), node.db.statistics()["pulled_bytes_kept"], errors(node)) == ([], 0, {})


def test_a_backlog_pulls_nothing_for_changes_that_build_on_each_other(edit: Any) -> None:
    with open_store(1) as us, open_store(2) as eu:
        us[b"text"] = bytes(2000)
        for number in range(10):
            us.set(b"set").add(b"%d" % number)
            edit(us, [b"text"])
        stream = us.open_stream({}, {us.store_id})
        batches = list(iter(lambda: stream.next_batch(1), None))
        assert eu.needs(batches[-1], 1)
        assert eu.needs_ahead(batches) == []


def test_needs_are_what_applying_asks_for() -> None:
    stores = [
        open_database("/data", files=MemoryFiles(), background=False, store_id=number, now_ms=10**12)
        for number in (1, 2, 3)
    ]
    us, eu, ap = stores
    for number in range(10):
        us.set(b"%d" % number).add(b"a", b"b")
    for batch in us.changes({}):
        eu.apply(batch)
    for number in range(10):
        eu.set(b"%d" % number).discard(b"a")
        eu.set(b"%d" % number).discard(b"b")
    stream = eu.open_stream({}, {eu.store_id})
    batch = stream.next_batch(1000)
    assert batch is not None
    expected = eu.needs(batch, 100)
    assert expected == []  # eu has it all
    expected = ap.needs(batch, 100)
    assert [need.namespace_key for need in expected] == [b"\x02%d" % number for number in range(10)]
    assert ap.needs(batch, 3) == expected[:3]
    for need in expected:
        assert ap.apply_batch(batch) == need
        ap.supply_state(need, eu.key_state(need.namespace_key))
    assert ap.apply_batch(batch) is None
    assert ap.needs(batch, 100) == []
    assert ap.kind(b"5") == "none"
    with pytest.raises(everwrite.ProtocolError):
        ap.needs(batch[:-3], 100)
    for store in stores:
        store.close()


@pytest.mark.slow
def test_a_resync_shows_how_far_it_is() -> None:
    network, [us, _] = regions("us", "eu", **SMALL)
    network.cut("us", "eu")
    network.run(7.0)
    for number in range(20_000):
        us.writes()[b"k%d" % number] = b"x" * 100
    us.wrote()
    us.db.maintain()
    network.heal("us", "eu")
    shown = []

    def over() -> bool:
        if (progress := us.status("eu")["resync_progress"]) is not None:
            shown.append(progress)
        return progress is None and bool(shown)

    network.run_until(over)
    assert shown == sorted(shown)
    assert shown[-1] == 1.0
    assert any(0.3 < each < 0.7 for each in shown)


def test_a_cut_log_is_made_up_for_by_whole_states() -> None:
    network, [us, eu] = regions("us", "eu", **SMALL)
    network.cut("us", "eu")
    network.run(7.0)
    for number in range(6000):
        us.writes()[b"k%d" % (number % 2000)] = b"x" * 100
    us.writes().set(b"s1").add(b"a", b"b")
    us.writes().set(b"s1").discard(b"a")
    us.writes().counter(b"n").increment(5)
    us.wrote()
    us.db.maintain()
    assert us.db.statistics()["log_start"] > 0
    assert us.status("eu")["lag_changes"] == pytest.approx(6003, abs=5)
    network.heal("us", "eu")
    network.run_until(lambda: contents(us) == contents(eu) and us.status("eu")["resyncing"] is False)
    assert us.status("eu")["sent_resyncs"] == 1
    us.writes()[b"then"] = b"the stream goes on"
    us.wrote()
    network.run(0.1)
    assert eu.db[b"then"] == b"the stream goes on"
    network.run(5.0)
    assert us.db.applied == eu.db.applied


@pytest.mark.soak
@pytest.mark.parametrize(("keys", "resyncs"), [(20, 1), (2000, 0)])
def test_who_is_far_behind_gets_what_was_overwritten_once(keys: int, resyncs: int) -> None:
    network, [us, eu] = regions("us", "eu")
    network.cut("us", "eu")
    network.run(7.0)
    for number in range(2000):
        us.writes()[b"k%d" % (number % keys)] = network.rng.randbytes(10_000)
    us.wrote()
    network.heal("us", "eu")
    network.run_until(lambda: contents(us) == contents(eu) and us.status("eu")["resyncing"] is False)
    assert us.status("eu")["sent_resyncs"] == resyncs
    assert int(str(us.status("eu")["sent_batch_bytes"])) < 20_000 * keys
    us.writes()[b"then"] = b"the stream goes on"
    us.wrote()
    network.run(5.0)
    assert us.db.applied == eu.db.applied


def test_resyncs_from_two_stores_at_once_are_both_taken() -> None:
    stores = [
        open_database("/data", files=MemoryFiles(), background=False, store_id=number, now_ms=10**12)
        for number in (1, 2, 3)
    ]
    us, eu, ap = stores
    us[b"us"] = b"value"
    for batch in us.changes({}):
        eu.apply(batch)
    eu[b"eu"] = b"value"
    for batch in eu.changes(us.applied):
        us.apply(batch)
    # Both have seen the same updates, so that their clocks agree.
    batches = [list(store.resync_batches({})) for store in (us, eu)]
    assert len(batches[0]) == len(batches[1]) == 2
    # A claim counts for the states of its own resync alone.
    assert ap.apply_batch(batches[0][0]) is None
    with pytest.raises(everwrite.GapError):
        ap.apply_batch(batches[1][1])
    assert ap.apply_batch(batches[1][0]) is None
    assert ap.apply_batch(batches[0][1]) is None
    assert ap.apply_batch(batches[1][1]) is None
    assert ap.applied == eu.applied == us.applied
    assert ap.statistics()["resyncs"] == 2
    for store in stores:
        store.close()


def test_a_lost_tail_comes_back_from_its_peer() -> None:
    network, [us, eu] = regions("us", "eu", durability="os")
    eu.writes()[b"kept"] = b"value"
    eu.wrote()
    network.run(1.0)
    old = eu.db.origin
    for number in range(20):
        eu.writes()[b"k%d" % number] = b"value"
    eu.wrote()
    network.run(0.1)
    assert us.db[b"k19"] == b"value"
    eu.crash()
    assert eu.db.origin != old
    assert b"k19" not in eu.db
    network.run_until(lambda: contents(us) == contents(eu))
    assert eu.db[b"k19"] == b"value"
    eu.writes()[b"new"] = b"incarnation"
    eu.wrote()
    network.run(1.0)
    assert us.db[b"new"] == b"incarnation"
