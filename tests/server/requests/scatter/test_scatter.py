"""Commands that several nodes answer together; the nodes are made up."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from everwrite.server.commands.resp.resp import encode
from everwrite.server.common.placement.ring import bitmap_of, partitions_in
from everwrite.server.replication.protocol.wire.request_kinds import COMMANDS, WAIT
from everwrite.server.requests.connections.client import Client
from everwrite.server.requests.quorum.coordinator import Coordination
from everwrite.server.requests.reactor.frontend import Frontend
from everwrite.server.requests.rpc.remote import Remote
from everwrite.server.requests.rpc.rpc import Outcome
from everwrite.server.requests.scatter.scan_cursors import ScanCursors
from everwrite.server.requests.scatter.scatter import ATTEMPTS_MAX, Scatter

PARTITIONS = 16


@dataclass
class FakeClient:
    id: int = 7
    protocol: int = 2
    level: int = 0
    wrote_at: int = 0
    wrote_away: int = 0
    closed: bool = False
    database: int = 0

    def take_patience(self, usual: float) -> float:
        return usual


@dataclass
class Cluster:
    """All that a scatter knows of: nodes `a` (this one), `b` and `c`, each with a share of the partitions."""

    answers: dict[tuple[str, int], list[bytes | None]] = field(default_factory=dict)
    calls: list[tuple[str, int, bytes]] = field(default_factory=list)
    replies: list[bytes] = field(default_factory=list)
    waiting: list[Callable[[], object]] = field(default_factory=list)
    postpones: bool = False
    node: str = "a"
    partitions: int = PARTITIONS
    holds_all_keys: bool = False
    living: str = "bc"

    def living_neighbours(self) -> list[str]:
        return list(self.living)

    def reply(self, _number: int, data: bytes) -> bool:
        self.replies.append(data)
        return True

    def shares(
        self, partitions: frozenset[int] | None = None, *, without: Collection[str] = (), at_leaders: bool = False
    ) -> Mapping[str, frozenset[int]] | None:
        nodes = [node for node in "abc" if node not in without]
        wanted = range(PARTITIONS) if partitions is None else partitions
        shares = {node: frozenset(each for each in wanted if each % len(nodes) == at) for at, node in enumerate(nodes)}
        return {node: share for node, share in shares.items() if share} or None

    def members_in(self, mask: int) -> list[str]:
        return [node for number, node in enumerate("abc") if mask >> number & 1]

    def call(
        self, node: str, kind: int, payload: bytes, seconds: float, done: Callable[[Outcome], Any], **_: int
    ) -> None:
        self.calls.append((node, kind, payload))
        self.waiting.append(lambda: done(Outcome(self.answers[node, kind].pop(0))))
        if not self.postpones:
            self.waiting.pop()()

    def counts_by_scan(self, database: int) -> bool:
        return False

    def level_of_keys(self, keys: list[bytes]) -> int:
        return 2

    @property
    def servers(self) -> dict[int, object]:
        return {}


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def scatter_of(cluster: Cluster, here: int = 2) -> Scatter:
    def list_keys(node: str, words: list[bytes], seconds: float, done: Any, *, fresh: bytes | None, **_: int) -> None:
        assert fresh == (words[words.index(b"PARTITIONS") + 1] if words[1] == b"0" else None)
        cluster.call(node, COMMANDS, encode(words), seconds, done)

    return Scatter(
        cast(Frontend, cluster),
        cast(Coordination, cluster),
        cast(Remote, cluster),
        cast(Any, SimpleNamespace(call=list_keys)),
        ScanCursors(cast(Remote, cluster), list, lambda cursor: None),
        timeout_seconds=2.0,
        wait=lambda regions, seconds, done: done(here),
        wait_orphaned=lambda node, regions, deadline, done, gone: done(1),
    )


def run(scatter: Scatter, *args: bytes, **client: int) -> None:
    async def main() -> None:
        scatter(cast(Client, FakeClient(**client)), list(args))

    trio.run(main)


@pytest.mark.parametrize(
    ("there", "wrote_at", "asked", "reply"),
    [
        ([b"1"], 0b010, ["b"], b":1\r\n"),
        ([b"3"], 0b010, ["b"], b":2\r\n"),
        ([None], 0b100, ["c"], b":0\r\n"),
        ([b"2"], 0b111, ["b", "c"], b":2\r\n"),
        ([b"2"], 0b1010, ["b"], b":2\r\n"),
    ],
)
def test_a_wait_counts_what_every_node_with_writes_of_the_client_says(
    cluster: Cluster, there: list[bytes | None], wrote_at: int, asked: list[str], reply: bytes
) -> None:
    cluster.answers = {(node, WAIT): list(there) for node in asked}
    run(scatter_of(cluster), b"wait", b"1", b"100", wrote_at=wrote_at)
    assert [node for node, _, _ in cluster.calls] == asked
    assert cluster.replies == [reply]


@pytest.mark.parametrize(("living", "asked"), [("bc", ["c"]), ("b", [])])
def test_a_wait_counts_for_a_lost_leader_where_every_node_holds_every_key(
    cluster: Cluster, living: str, asked: list[str]
) -> None:
    cluster.holds_all_keys, cluster.living, cluster.answers = True, living, {("c", WAIT): [None]}
    run(scatter_of(cluster), b"wait", b"1", b"100", wrote_at=0b100)
    assert ([node for node, _, _ in cluster.calls], cluster.replies) == (asked, [b":1\r\n"])


def tallied(cursor: int, number: int) -> bytes:
    return b"*2\r\n" + encode(b"%d" % cursor) + b":%d\r\n" % number


def listed(cursor: int, *keys: bytes) -> bytes:
    return b"*2\r\n" + encode(b"%d" % cursor) + encode(list(keys))


def unserved(*partitions: int) -> bytes:
    text = "this node doesn't answer for the partitions"
    return b"-UNSERVED %s %s\r\n" % (text.encode(), bitmap_of(partitions, PARTITIONS).hex().encode())


def asked_of(call: tuple[str, int, bytes]) -> tuple[bytes, frozenset[int]]:
    """The cursor and the partitions that a node was asked to list."""
    words = call[2].split(b"\r\n")[2::2]
    return words[1], partitions_in(words[words.index(b"PARTITIONS") + 1])


def scan_all(cluster: Cluster) -> list[bytes]:
    scatter = scatter_of(cluster)
    cursor, found = b"0", []
    while True:
        run(scatter, b"SCAN", cursor, b"COUNT", b"5")
        reply = cluster.replies[-1].split(b"\r\n")
        cursor, found = reply[2], found + reply[5::2]
        if cursor == b"0":
            return [key for key in found if key]


def test_dbsize_adds_the_nodes_up(cluster: Cluster) -> None:
    cluster.answers = {(node, COMMANDS): [tallied(9, 10_000), tallied(0, 5)] for node in "abc"}
    run(scatter_of(cluster), b"DBSIZE")
    asked = [asked_of(call) for call in cluster.calls]
    assert [cursor for cursor, _ in asked] == [b"0", b"9"] * 3
    assert sorted(partition for _, share in asked[::2] for partition in share) == list(range(PARTITIONS))
    assert cluster.replies == [b":30015\r\n"]


def test_dbsize_counts_again_what_has_moved_meanwhile(cluster: Cluster) -> None:
    cluster.answers = {
        ("a", COMMANDS): [tallied(9, 100), unserved(3), tallied(0, 90)],
        ("b", COMMANDS): [tallied(0, 10)],
        ("c", COMMANDS): [tallied(0, 20), tallied(0, 7)],
    }
    run(scatter_of(cluster), b"DBSIZE")
    # Partition 3 at c, the rest from the beginning at a: what a had found of 3 doesn't count.
    asked = [(call[0], *asked_of(call)) for call in cluster.calls]
    assert ("c", b"0", {3}) in asked
    assert ("a", b"0", asked[0][2] - {3}) in asked
    assert cluster.replies == [b":127\r\n"]


def test_dbsize_counts_at_others_what_a_lost_node_would_have(cluster: Cluster) -> None:
    cluster.answers = {
        ("a", COMMANDS): [tallied(0, 1), tallied(0, 2)],
        ("b", COMMANDS): [tallied(9, 1000), None],
        ("c", COMMANDS): [tallied(0, 4), tallied(0, 8)],
    }
    run(scatter_of(cluster), b"DBSIZE")
    assert cluster.replies == [b":15\r\n"]
    cluster.answers = {(node, COMMANDS): [None] * 200 for node in "abc"}
    run(scatter_of(cluster), b"DBSIZE")
    assert cluster.replies[1].startswith(b"-UNAVAILABLE ")


def test_few_counts_are_under_way_at_a_time_and_none_for_who_has_left(cluster: Cluster) -> None:
    clients = [FakeClient(number) for number in range(8)]
    scatter = scatter_of(cluster)
    cluster.postpones = True
    for client in clients:
        scatter(cast(Client, client), [b"DBSIZE"])
    assert len(cluster.waiting) == 3 * 4
    clients[0].closed = clients[6].closed = True
    cluster.answers = {(node, COMMANDS): [tallied(0, 1)] * 8 for node in "abc"}
    while cluster.waiting:
        cluster.waiting.pop(0)()
    # Of the first one that was asked of is all that was asked; the seventh was never begun.
    assert len(cluster.calls) == 3 * 7
    assert cluster.replies.count(b":3\r\n") == 6


def test_a_scan_goes_from_node_to_node_and_on_without_one_that_is_lost(cluster: Cluster) -> None:
    cluster.answers = {
        ("a", COMMANDS): [listed(0, b"a1"), listed(0, b"again")],
        ("b", COMMANDS): [listed(9, b"b1"), None],
        ("c", COMMANDS): [listed(0, b"c2", b"c1")],
    }
    assert scan_all(cluster) == [b"a1", b"b1", b"c2", b"c1", b"again"]
    asked = [(call[0], *asked_of(call)) for call in cluster.calls]
    assert asked[2][:2] == ("b", b"9")
    assert {partition for node, _, share in asked if node != "b" for partition in share} == set(range(PARTITIONS))


def test_a_scan_lists_anew_elsewhere_what_has_moved_and_goes_on_with_the_rest(cluster: Cluster) -> None:
    cluster.answers = {
        ("a", COMMANDS): [listed(9, b"a0"), unserved(3, 6), listed(0, b"a9")],
        ("b", COMMANDS): [listed(0, b"b1", b"again3")],
        ("c", COMMANDS): [listed(0, b"c2", b"again6")],
    }
    assert scan_all(cluster) == [b"a0", b"a9", b"b1", b"again3", b"c2", b"again6"]
    asked = [asked_of(call) for call in cluster.calls]
    assert asked[2] == (b"9", asked[0][1] - {3, 6})
    assert asked[3][1] | asked[4][1] == set(range(PARTITIONS)) - asked[2][1]


def test_a_scan_asks_each_node_before_it_gives_up(cluster: Cluster) -> None:
    cluster.answers = {(node, COMMANDS): [unserved(*range(PARTITIONS))] * 3 for node in "abc"}
    scatter, cursor = scatter_of(cluster), b"0"
    for _ in range(10):
        run(scatter, b"SCAN", cursor)
        if cluster.replies[-1].startswith(b"-"):
            break
        cursor = cluster.replies[-1].split(b"\r\n")[2]
    assert cluster.replies[-1].startswith(b"-UNAVAILABLE ")
    assert {node for node, _, _ in cluster.calls} == {"a", "b", "c"}


@pytest.mark.parametrize(("cursor", "text"), [(b"5", b"-ERR unknown cursor"), (b"x", b"-ERR invalid cursor")])
def test_cursors_of_nobody_are_refused(cluster: Cluster, cursor: bytes, text: bytes) -> None:
    run(scatter_of(cluster), b"scan", cursor)
    assert cluster.replies[0].startswith(text)


def test_a_scan_gives_up_on_a_leader_that_keeps_refusing(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "shares", lambda *_, **__: {"b": frozenset(range(PARTITIONS))})
    cluster.answers = {("b", COMMANDS): [unserved(*range(PARTITIONS))] * ATTEMPTS_MAX}
    scatter = scatter_of(cluster)
    run(scatter, b"SCAN", b"0")
    while cluster.replies[-1].startswith(b"*"):
        run(scatter, b"SCAN", cluster.replies[-1].split(b"\r\n")[2])
    assert cluster.replies[-1].startswith(b"-UNAVAILABLE ")
    assert len(cluster.calls) == ATTEMPTS_MAX
