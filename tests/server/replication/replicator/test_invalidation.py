"""Who is told which keys change, in virtual time: from when on, what ends it, and who caches."""

from __future__ import annotations

import pytest

from everwrite.api.database import Database, open_database
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.replication.protocol.effects import CachesChanged, Effect, KeysChanged
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.wire import codec
from everwrite.server.replication.protocol.wire.messages import Changed, Message, Watch
from everwrite.server.replication.replicator.invalidation import FRAMES_MAX, FRAMES_TAKEN, KEYS_MAX
from everwrite.server.requests.routing.hot_cache import hash_of_key
from tests.support.doubles.fake_store import EPOCH_MS
from tests.support.native import MemoryFiles
from tests.support.replication import Network, Node, errors

PARTITIONS = 16
NAMES = ("data-a", "data-b", "api-a", "api-b")


class Region(Network):
    """Two nodes with data, whose logs are beside what they replicate here, and two without."""

    def __init__(self) -> None:
        super().__init__()
        self.region_of = dict.fromkeys(NAMES, "us")
        self.stores: dict[str, Database] = {}
        nodes = [RingNode(f"{name}-0", f"{name}:1", roles=(name.split("-")[0],)) for name in NAMES]
        ring = initial_ring("us", nodes, PARTITIONS, 1)
        self.ring_setup = lambda node: RingSetup(ring, PARTITIONS, node.ring_memory, database=self.store_of(node))
        self.told: dict[str, list[CachesChanged | KeysChanged]] = {name: [] for name in NAMES}
        for name in NAMES:
            self.add(name, [other for other in NAMES if other != name])
            self.watch(self.nodes[name])

    def store_of(self, node: Node) -> Database:
        if node.name not in self.stores:
            files = MemoryFiles()
            self.stores[node.name] = open_database(
                "/data", "os", files=files, background=False, store_id=9, now_ms=EPOCH_MS
            )
        return self.stores[node.name]

    def watch(self, node: Node) -> None:
        perform = node.perform

        def take(effects: list[Effect]) -> None:
            self.told[node.name] += [each for each in effects if isinstance(each, CachesChanged | KeysChanged)]
            perform(effects)

        node.perform = take  # type: ignore[method-assign]

    def write(self, name: str, *keys: bytes) -> None:
        for key in keys:
            self.stores[name][key] = b"v"
        self.nodes[name].call("local_write")

    def said(self, name: str, node: str) -> list[Message]:
        """What a node has sent another one of these messages, and forgets."""
        sender = self.nodes[name]
        found = [
            message
            for _, connection, data in sender.sent
            if sender.reached[connection].name == node
            and isinstance(message := codec.decode(data[4:]), Watch | Changed)
        ]
        sender.sent.clear()
        return found

    def keys_told(self, name: str) -> list[tuple[str, list[int]]]:
        """Of which keys a node was told by whom since the last call; everything is an empty list."""
        found = [
            (each.node, [int.from_bytes(each.keys[at : at + 8], "little") for at in range(0, len(each.keys), 8)])
            for each in self.told[name]
            if isinstance(each, KeysChanged)
        ]
        self.told[name].clear()
        return found


@pytest.fixture
def region() -> Region:
    region = Region()
    region.run(2.0)
    return region


def test_those_without_data_are_told_by_each_node_with_data(region: Region) -> None:
    for name in ("api-a", "api-b"):
        assert {("data-a-0", ()), ("data-b-0", ())} <= {(node, tuple(keys)) for node, keys in region.keys_told(name)}
    region.write("data-a", b"1", b"2")
    region.run(1.0)
    region.write("data-b", b"3")
    region.run(1.0)
    for name in ("api-a", "api-b"):
        assert region.keys_told(name) == [
            ("data-a-0", [hash_of_key(b"1"), hash_of_key(b"2")]), ("data-b-0", [hash_of_key(b"3")]),
        ]  # fmt: skip
    assert region.keys_told("data-a") == region.keys_told("data-b") == []


def test_a_connection_that_ends_ends_it_and_the_next_begins_with_everything(region: Region) -> None:
    region.told["api-a"].clear()
    region.break_connections("data-a", "api-a")
    region.write("data-a", b"missed")
    region.run(5.0)
    region.write("data-a", b"told")
    region.run(1.0)
    assert [each for each in region.told["api-a"] if isinstance(each, KeysChanged)] == [
        KeysChanged("data-a-0", b"", everything=True, lost=True),
        KeysChanged("data-a-0", b"", everything=True),
        KeysChanged("data-a-0", hash_of_key(b"told").to_bytes(8, "little")),
    ]


def test_what_is_told_ahead_is_bounded(region: Region) -> None:
    region.said("data-a", "api-a")
    region.cut("data-a", "api-a")
    for number in range(FRAMES_MAX + 10):
        region.write("data-a", b"%d" % number)
    begun = len(region.said("data-a", "api-a"))
    assert FRAMES_MAX - FRAMES_TAKEN <= begun < FRAMES_MAX
    region.nodes["data-a"].call("local_write")
    assert region.said("data-a", "api-a") == []


def test_all_of_a_long_log_is_told_in_the_end(region: Region) -> None:
    region.keys_told("api-a")
    keys = [b"%d" % number for number in range(3 * FRAMES_MAX)]
    for key in keys:
        region.write("data-a", key)
    region.run(2.0)
    assert [hashed for _, each in region.keys_told("api-a") for hashed in each] == [hash_of_key(key) for key in keys]
    many = [b"many:%d" % number for number in range(KEYS_MAX + 1)]
    region.write("data-a", *many)
    region.run(1.0)
    assert [len(each) for _, each in region.keys_told("api-a")] == [KEYS_MAX, 1]


def test_who_caches_is_told_what_was_written_elsewhere_and_who_else_does(region: Region) -> None:
    assert region.told["api-a"][-1:] == [] or CachesChanged(("api-a-0", "api-b-0")) in region.told["api-a"]
    region.told["api-b"].clear()
    writer = region.nodes["api-a"]
    writer.perform(writer.replicator.watching.tell("api-b-0", hash_of_key(b"k").to_bytes(8, "little")))
    region.run(1.0)
    assert region.keys_told("api-b") == [("", [hash_of_key(b"k")])]
    region.nodes["api-a"].halt()
    region.run(5.0)
    assert CachesChanged(("api-b-0",)) in region.told["api-b"]
    assert writer.replicator.watching.tell("nobody", b"12345678") == []
    region.told["api-b"].clear()
    region.nodes["api-a"].boot()
    region.run(5.0)
    # What it may have told, and what was lost, is all that it has written.
    assert KeysChanged("", b"", everything=True) in region.told["api-b"]
    assert CachesChanged(("api-a-0", "api-b-0")) in region.told["api-b"]


@pytest.mark.parametrize(
    ("sender", "target", "message", "why"),
    [
        ("data-a", "api-a", Changed(b"1234567"), "no hashes"),
        ("data-a", "data-b", Changed(b"12345678"), "without a subscription"),
        ("api-a", "data-a", Watch(1 << 40), "wasn't sent"),
        ("api-a", "data-a", Watch(0), "wasn't sent"),
    ],
)
def test_nonsense_ends_the_connection(region: Region, sender: str, target: str, message: Message, why: str) -> None:
    node, other = region.nodes[sender], region.nodes[target]
    peers = {peer.node: peer for peer in node.replicator.peers}
    peer = peers[f"{target}-0"]
    link = peer.sender if isinstance(message, Changed) else peer.receiver
    assert link is not None
    node.ends[link.session.connection].send(link.session.encode(message))
    region.run(1.0)
    assert errors(other)["illegal_message"] == 1
    assert any(why in log.message for log in other.logs)
