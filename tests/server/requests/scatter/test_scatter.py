"""Commands that several nodes answer together; the nodes are made up."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest
import trio
import trio.testing

from everwrite.server.commands.resp.resp import encode
from everwrite.server.common.placement.ring import bitmap_of, partitions_in
from everwrite.server.replication.protocol.wire.request_flags import FLUSHING
from everwrite.server.replication.protocol.wire.request_kinds import LISTING, WAIT
from everwrite.server.requests.rpc.rpc import Outcome
from everwrite.server.requests.scatter.fresh_listings import PARTIAL, FreshListings
from everwrite.server.requests.scatter.listings import ATTEMPTS_MAX, Listings
from everwrite.server.requests.scatter.scan_cursors import ScanCursors
from everwrite.server.requests.scatter.waits import Waits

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
    flags: int = 0
    limit_seconds: float = 0.0

    @property
    def is_patient(self) -> bool:
        return not self.limit_seconds

    def take_patience(self, usual: float) -> float:
        return self.limit_seconds or usual


@dataclass
class Cluster:
    """All that a node knows of: nodes `a` (this one), `b` and `c`, each with a share of the partitions."""

    answers: dict[tuple[str, int], list[bytes | None]] = field(default_factory=dict)
    calls: list[tuple[str, int, bytes]] = field(default_factory=list)
    replies: list[bytes] = field(default_factory=list)
    needs_whole: set[bool] = field(default_factory=set)
    quorums = SimpleNamespace(sharded=True)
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
        done(Outcome(self.answers[node, kind].pop(0)))

    async def ask(self, node: str, kind: int, payload: bytes, seconds: float) -> Outcome:
        _, partitions, command, *_, is_later_page, needs_whole = msgspec.msgpack.decode(payload)
        self.calls.append(call := (node, kind, command))
        self.needs_whole.add(needs_whole)
        cursor, share = asked_of(call)
        assert (partitions_in(partitions), is_later_page) == (share, cursor != b"0")
        await trio.sleep(0.25)
        return Outcome(self.answers[node, kind].pop(0))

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


def wait(cluster: Cluster, wrote_at: int) -> None:
    waits = Waits(
        cluster, cluster, cluster, wait_away=None,
        wait=lambda regions, seconds, done: done(2), wait_orphaned=lambda node, regions, deadline, done, gone: done(1),
    )  # fmt: skip

    async def main() -> None:
        waits(FakeClient(wrote_at=wrote_at), [b"wait", b"1", b"100"])

    trio.run(main)


def listings_of(cluster: Cluster) -> Listings:
    unused = dict.fromkeys(("missed", "arrivals", "applied", "quorum_positions", "whole_reads", "stand_ins"))
    return Listings(
        cluster, cluster, cluster, FreshListings(None, cluster, cluster, **unused),
        cursors=ScanCursors(cluster, list, lambda cursor: None),
        counts=SimpleNamespace(total=AsyncMock(return_value=None)), scope=lambda _client: None, timeout_seconds=2.0,
    )  # fmt: skip


def run(listings: Listings, *args: bytes, **client: float) -> None:
    clock = trio.testing.MockClock(autojump_threshold=0)
    trio.run(listings._answer, FakeClient(**client), list(args), clock=clock)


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
    wait(cluster, wrote_at)
    assert [node for node, _, _ in cluster.calls] == asked
    assert cluster.replies == [reply]


@pytest.mark.parametrize(("living", "asked"), [("bc", ["c"]), ("b", [])])
def test_a_wait_counts_for_a_lost_leader_where_every_node_holds_every_key(
    cluster: Cluster, living: str, asked: list[str]
) -> None:
    cluster.holds_all_keys, cluster.living, cluster.answers = True, living, {("c", WAIT): [None]}
    wait(cluster, 0b100)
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
    listings = listings_of(cluster)
    cursor, found = b"0", []
    while True:
        run(listings, b"SCAN", cursor, b"COUNT", b"5")
        reply = cluster.replies[-1].split(b"\r\n")
        cursor, found = reply[2], found + reply[5::2]
        if cursor == b"0":
            return [key for key in found if key]


def test_dbsize_adds_the_nodes_up(cluster: Cluster) -> None:
    cluster.answers = {(node, LISTING): [tallied(9, 10_000), tallied(0, 5)] for node in "abc"}
    run(listings_of(cluster), b"DBSIZE")
    asked = [asked_of(call) for call in sorted(cluster.calls)]
    assert [cursor for cursor, _ in asked] == [b"0", b"9"] * 3
    assert sorted(partition for _, share in asked[::2] for partition in share) == list(range(PARTITIONS))
    assert cluster.replies == [b":30015\r\n"]


def test_dbsize_counts_again_what_has_moved_meanwhile(cluster: Cluster) -> None:
    cluster.answers = {
        ("a", LISTING): [tallied(9, 100), unserved(3)],
        ("b", LISTING): [tallied(0, 10), tallied(0, 90)],
        ("c", LISTING): [tallied(0, 20), tallied(0, 7)],
    }
    run(listings_of(cluster), b"DBSIZE")
    # What a had found does not count.
    assert sorted(each for call in cluster.calls[-2:] for each in asked_of(call)[1]) == list(range(0, PARTITIONS, 3))
    assert cluster.replies == [b":127\r\n"]


def test_dbsize_counts_at_others_what_a_lost_node_would_have(cluster: Cluster) -> None:
    cluster.answers = {
        ("a", LISTING): [tallied(0, 1), tallied(0, 2)],
        ("b", LISTING): [tallied(9, 1000), None],
        ("c", LISTING): [tallied(0, 4), tallied(0, 8)],
    }
    run(listings_of(cluster), b"DBSIZE")
    assert cluster.replies == [b":15\r\n"]
    cluster.answers = {(node, LISTING): [None] * 200 for node in "abc"}
    run(listings_of(cluster), b"DBSIZE")
    assert cluster.replies[1].startswith(b"-UNAVAILABLE ")


@pytest.mark.trio
async def test_few_counts_are_under_way_at_a_time_and_none_for_who_has_left(cluster, autojump_clock) -> None:
    clients, listings = [FakeClient(number) for number in range(8)], listings_of(cluster)
    # The first count would need a second page.
    cluster.answers = {(node, LISTING): [tallied(9, 1), *[tallied(0, 1)] * 8] for node in "abc"}
    with trio.move_on_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listings.run)
            for client in clients:
                listings(client, [b"DBSIZE"])
                await trio.sleep(0.01)
            assert len(cluster.calls) == 3 * 4
            clients[0].closed = clients[6].closed = True
    assert len(cluster.calls) == 3 * 7
    assert cluster.replies.count(b":3\r\n") == 6


@pytest.mark.parametrize("args", [(b"DBSIZE",), (b"SCAN", b"0")])
def test_a_listing_outwaits_a_resync_at_its_leader_unless_it_has_a_deadline(cluster, args) -> None:
    for limit_seconds in 0.0, 2.0:
        cluster.answers = {(node, LISTING): [*[PARTIAL] * 100, tallied(0, 1)] for node in "abc"}
        run(listings_of(cluster), *args, limit_seconds=limit_seconds)
    assert [reply == PARTIAL for reply in cluster.replies] == [False, True]
    assert cluster.needs_whole == {True}


def test_the_scan_of_a_flush_asks_for_no_whole_transactions(cluster) -> None:
    cluster.answers = {("a", LISTING): [listed(0)]}
    run(listings_of(cluster), b"SCAN", b"0", flags=FLUSHING)
    assert cluster.needs_whole == {False}


def test_a_scan_goes_from_node_to_node_and_on_without_one_that_is_lost(cluster: Cluster) -> None:
    cluster.answers = {
        ("a", LISTING): [listed(0, b"a1"), listed(0, b"again")],
        ("b", LISTING): [listed(9, b"b1"), None],
        ("c", LISTING): [listed(0, b"c2", b"c1")],
    }
    assert scan_all(cluster) == [b"a1", b"b1", b"c2", b"c1", b"again"]
    asked = [(call[0], *asked_of(call)) for call in cluster.calls]
    assert asked[2][:2] == ("b", b"9")
    assert {partition for node, _, share in asked if node != "b" for partition in share} == set(range(PARTITIONS))


def test_a_scan_lists_anew_elsewhere_what_has_moved_and_goes_on_with_the_rest(cluster: Cluster) -> None:
    cluster.answers = {
        ("a", LISTING): [listed(9, b"a0"), unserved(3, 6), listed(0, b"a9")],
        ("b", LISTING): [listed(0, b"b1", b"again3")],
        ("c", LISTING): [listed(0, b"c2", b"again6")],
    }
    assert scan_all(cluster) == [b"a0", b"a9", b"b1", b"again3", b"c2", b"again6"]
    asked = [asked_of(call) for call in cluster.calls]
    assert asked[2] == (b"9", asked[0][1] - {3, 6})
    assert asked[3][1] | asked[4][1] == set(range(PARTITIONS)) - asked[2][1]


def test_a_scan_asks_each_node_before_it_gives_up(cluster: Cluster) -> None:
    cluster.answers = {(node, LISTING): [unserved(*range(PARTITIONS))] * 3 for node in "abc"}
    listings, cursor = listings_of(cluster), b"0"
    for _ in range(10):
        run(listings, b"SCAN", cursor)
        if cluster.replies[-1].startswith(b"-"):
            break
        cursor = cluster.replies[-1].split(b"\r\n")[2]
    assert cluster.replies[-1].startswith(b"-UNAVAILABLE ")
    assert {node for node, _, _ in cluster.calls} == {"a", "b", "c"}


@pytest.mark.parametrize(("cursor", "text"), [(b"5", b"-ERR unknown cursor"), (b"x", b"-ERR invalid cursor")])
def test_cursors_of_nobody_are_refused(cluster: Cluster, cursor: bytes, text: bytes) -> None:
    run(listings_of(cluster), b"scan", cursor)
    assert cluster.replies[0].startswith(text)


def test_a_scan_gives_up_on_a_leader_that_keeps_refusing(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "shares", lambda *_, **__: {"b": frozenset(range(PARTITIONS))})
    cluster.answers = {("b", LISTING): [unserved(*range(PARTITIONS))] * ATTEMPTS_MAX}
    listings = listings_of(cluster)
    run(listings, b"SCAN", b"0")
    while cluster.replies[-1].startswith(b"*"):
        run(listings, b"SCAN", cluster.replies[-1].split(b"\r\n")[2])
    assert cluster.replies[-1].startswith(b"-UNAVAILABLE ")
    assert len(cluster.calls) == ATTEMPTS_MAX
