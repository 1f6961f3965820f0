"""Routing to leaders, against scripted nodes and a simulated clock."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import hiredis
import pytest

from everwrite.client import commands
from everwrite.client.addresses import Address
from everwrite.client.commands import Command
from everwrite.client.news import read_news
from everwrite.client.pool import Idle
from everwrite.client.replies import ErrorReply
from everwrite.client.request import Discard, Forget, Lost, Open, Pause, Release, Requests, Talk, Unconnected
from everwrite.client.router import NEWS_MIN_SECONDS, NEWS_REQUESTS, Router
from everwrite.client.wire import Identity, Wire
from everwrite.crdt.digest import partition_of
from everwrite.crdt.placement import PlacementRule
from everwrite.errors import ConnectionLostError

A, B, C = NODES = [Address(name) for name in "abc"]
BITS = 4
ALL = (1 << (1 << BITS)) - 1
ROUND_TRIP_SECONDS = 0.0001


class Connection:
    def __init__(self, address: Address) -> None:
        self.wire = Wire(address)


class Cluster:
    """Three nodes, and a client that was given only A. `ran` lists who received each data command."""

    def __init__(self, leaders: dict[Address, int] | None, *, connections: int = 16) -> None:
        self.leaders = leaders  # None: a release without leaders
        self.now = 0.0
        self.ran: list[Address] = []
        self.opened: list[Address] = []
        self.round_trips = self.refreshes = 0
        self.down: set[Address] = set()
        self.stopping: set[Address] = set()  # these announce the close of their connections
        self.dropped: set[Address] = set()  # packets to these vanish
        self.stores = {address: address.host for address in NODES}
        self.levels = dict.fromkeys(NODES, "consistency:LOCAL_QUORUM")
        self.replies: dict[tuple[Address, bytes], Any] = {}
        router = Router({"": [A]}, "", random.Random(0), learns=True)
        self.requests = Requests(router, Identity("test", None, None), lambda: self.now, connect_seconds=1.0)
        self._idle = Idle(connections)

    def ask(self, *wanted: Command[Any], level: str | None = None) -> list[Any]:
        steps = self.requests.exchange(wanted, level, self.now + 5.0)
        held: Connection | None = None
        result: Any = None
        failure: Exception | None = None
        while True:
            try:
                effect = steps.send(result) if failure is None else steps.throw(failure)
            except StopIteration as done:
                results: list[Any] = done.value.results()
                return results
            result = failure = None
            try:
                match effect:
                    case Open():
                        idle = self._idle.take(effect.address, effect.level)
                        held = idle or self._connect(effect)
                        result = held.wire, idle is not None
                    case Talk() if held is not None:
                        self._talk(effect, held.wire)
                    case Release() if held is not None:
                        self._idle.give(held)
                        held = None
                    case Discard() | Forget() if held is not None:
                        self._idle.end()
                        held = None
                    case Pause():
                        self.now += effect.seconds
            except (Unconnected, Lost) as error:
                failure = error

    def target(self, *wanted: Command[Any], level: str | None = None) -> Address:
        """The node that receives a request."""
        self.ask(*wanted, level=level)
        return self.ran[-1]

    def _connect(self, effect: Open) -> Connection:
        self.opened.append(effect.address)
        if effect.address in self.dropped:
            self.now = effect.until
        if effect.address in self.down | self.dropped:
            raise Unconnected("no connection")
        self._idle.start(len(self.requests.router.leaders))
        return Connection(effect.address)

    def _talk(self, effect: Talk, wire: Wire) -> None:
        address = wire.address
        if address in self.stopping:
            wire.feed(b">1\r\n$7\r\nclosing\r\n")
            wire.take(effect.replies, effect.count)
        if address in self.down:
            raise Lost("the connection was closed", sent=True)
        self.now += ROUND_TRIP_SECONDS
        self.round_trips += 1
        reader = hiredis.Reader()
        reader.feed(effect.data)
        while words := reader.gets():
            effect.replies.append(self.replies.get((address, words[0])) or self._reply(address, words))

    def _reply(self, address: Address, words: list[bytes]) -> Any:
        if words[0] == b"HELLO":
            return {b"proto": 3}
        if words == [b"INFO", b"nodes"]:
            self.refreshes += 1
            return self._info(address)
        if words[0] not in (b"EW.DEADLINE", b"EW.CONSISTENCY"):
            self.ran.append(address)
        return {b"WAIT": 2, b"SCAN": [b"0", []]}.get(words[0], b"1")

    def _info(self, address: Address) -> str:
        lines = ["region:r", *(f"node{n}:region=r,address={each},state=healthy" for n, each in enumerate(NODES))]
        if self.leaders is not None:
            lines += [f"store:{self.stores[address]}", f"partitions:{1 << BITS}", self.levels[address]]
            for number, (leader, mask) in enumerate(self.leaders.items()):
                lines.append(f"leader{number}:address={leader},store={leader.host},partitions={mask:#x}")
        return "\r\n".join(lines)


def get(key: bytes = b"k") -> Command[Any]:
    return commands.get(key)


def informed(leaders: dict[Address, int] | None, **options: int) -> Cluster:
    cluster = Cluster(leaders, **options)
    assert cluster.target(get()) == A
    cluster.ran.clear()
    return cluster


def key_in(partitions: int) -> bytes:
    return next(key for key in (b"%d" % n for n in range(1000)) if partitions >> partition_of(key, BITS) & 1)


@pytest.mark.parametrize("level", [None, "LOCAL_QUORUM", "GLOBAL_QUORUM", "ALL", "SERIAL"])
def test_commands_at_quorum_levels_go_to_the_leader_in_one_round_trip(level: str | None) -> None:
    cluster = informed({B: ALL})
    cluster.ask(get(), level=level)
    before = cluster.round_trips
    for command in (get(), commands.put(b"k", b"v"), commands.execute("NEW", "k"), commands.execute("dbsize")):
        cluster.ask(command, level=level)
    assert (set(cluster.ran), cluster.round_trips - before) == ({B}, 4)


def test_level_one_and_commands_about_a_node_stay_at_the_usual_node() -> None:
    cluster = informed({B: ALL})
    assert cluster.target(get(), level="ONE") == A
    for command in (commands.ping(), commands.why(b"k"), commands.execute("info"), commands.execute("SCAN", 0)):
        assert cluster.target(command) == cluster.target(get(), command) == A
    assert cluster.target(commands.scan_page(0, b"*", 10)) == B


def test_default_levels_decide_for_calls_without_one() -> None:
    cluster = Cluster({B: ALL})
    buckets = f"bucket0:prefix={b'a'.hex()},consistency=ALL\r\nbucket1:prefix={b'ab'.hex()},consistency=ONE"
    cluster.levels = dict.fromkeys(NODES, f"consistency:ONE\r\n{buckets}")
    cluster.ask(get())
    assert [cluster.target(get(key)) for key in (b"x", b"ax", b"abx")] == [A, B, A]
    assert cluster.target(get(b"abx"), level="LOCAL_QUORUM") == B


def test_a_leader_with_other_default_levels_does_not_weaken_calls() -> None:
    cluster = Cluster({B: ALL})
    cluster.levels[A] = "consistency:ALL"
    cluster.ask(get())
    cluster.now += 60
    assert cluster.target(get(), level="LOCAL_QUORUM") == B  # and brings B's levels along
    assert cluster.target(get()) == A


def test_each_key_goes_to_its_own_leader_without_reconnecting() -> None:
    leaders = {A: 0x000F, B: 0x0FF0, C: 0xF000}
    cluster = informed(leaders, connections=1)
    for leader, partitions in 3 * [*leaders.items()]:
        key = key_in(partitions)
        assert cluster.target(get(key)) == cluster.target(commands.get(key, max_staleness=1)) == leader
    assert cluster.opened == [A, B, C]
    assert cluster.target(*(get(key_in(leaders[each])) for each in (B, C, C))) == C
    assert cluster.target(commands.scan_page(0, b"*", 10)) == A


def test_tagged_and_pinned_keys_go_to_the_leader_of_their_tag() -> None:
    leaders = {A: 0x000F, B: 0x0FF0, C: 0xF000}
    pin = key_in(leaders[C])
    cluster = Cluster(leaders)
    cluster.levels = dict.fromkeys(NODES, f"consistency:ALL\r\nplacement:{PlacementRule(BITS, [pin]).encode().hex()}")
    cluster.ask(get())
    assert {cluster.target(get(b"{%s}%d" % (key_in(leaders[B]), n))) for n in range(20)} == {B}
    assert {cluster.target(get(pin + b"{%d}" % n)) for n in range(20)} == {C}


def test_a_busy_client_follows_a_handover_within_a_second_and_rarely_asks() -> None:
    cluster = informed({B: ALL})
    cluster.ask(get())
    cluster.leaders, began, refreshes = {C: ALL}, cluster.now, cluster.refreshes
    while cluster.target(get()) == B:
        cluster.now += NEWS_MIN_SECONDS / NEWS_REQUESTS / 2
    assert cluster.now - began < 1.1 * NEWS_MIN_SECONDS
    assert cluster.refreshes - refreshes == 2  # one of them identifies C


def test_a_dead_leader_costs_no_error_and_its_successor_is_found() -> None:
    cluster = informed({B: ALL})
    cluster.ask(get())
    cluster.down.add(B)
    assert cluster.target(commands.put(b"k", b"v")) == A
    for leaders in ({B: ALL}, {}, {C: ALL}):
        cluster.leaders = leaders
        cluster.now += NEWS_MIN_SECONDS
        assert cluster.target(get()) == A
    assert cluster.target(get()) == C


@pytest.mark.parametrize("command", [commands.execute("INCRBY", b"k", 1), commands.execute("NEW", "k")])
def test_a_write_that_crosses_the_close_goes_elsewhere_only_if_that_was_announced(command: Command[Any]) -> None:
    announced, silent = clusters = informed({B: ALL}), informed({B: ALL})
    for cluster in clusters:
        cluster.ask(get())
        cluster.down.add(B)
    announced.stopping.add(B)
    assert announced.target(command) == A
    with pytest.raises(ConnectionLostError):
        silent.ask(command)
    assert silent.ran == [B]


def test_a_leader_behind_nat_is_probed_briefly_and_ever_more_rarely() -> None:
    cluster = informed({B: ALL})
    cluster.dropped = {B, C}
    longest = 0.0
    while cluster.now < 600:
        began = cluster.now
        assert cluster.target(commands.execute("INCRBY", b"k", 1)) == A
        longest = max(longest, cluster.now - began)
        cluster.now += 1
    assert longest < 0.3
    assert Counter(cluster.opened)[B] <= 8
    cluster.dropped.clear()
    cluster.now += 600
    assert cluster.target(get()) == cluster.target(get()) == B


@pytest.mark.parametrize("stranger", ["another cluster", "redis", "another password"])
def test_an_unrelated_server_at_the_leaders_address_gets_no_command(stranger: str) -> None:
    cluster = informed({B: ALL})
    if stranger == "another cluster":
        cluster.stores[B] = "other"
    elif stranger == "redis":
        cluster.replies[B, b"INFO"] = b"\r\n"
    else:
        cluster.replies[B, b"HELLO"] = ErrorReply("WRONGPASS invalid username-password pair")
    for _ in range(3):
        assert cluster.ask(commands.execute("NEW", "k")) == [b"1"]
    assert (cluster.ran, cluster.opened) == ([A] * 3, [A, B])


def test_a_region_without_leaders_keeps_the_usual_node() -> None:
    cluster = informed(None)
    for _ in range(2 * NEWS_REQUESTS):
        cluster.ask(get())
    assert set(cluster.ran) == {A}


def test_wait_covers_the_writes_that_went_to_leaders() -> None:
    cluster = informed({B: 0x00FF, C: 0xFF00})
    wait = commands.execute("WAIT", 2, 100)
    cluster.ask(commands.put(key_in(0x00FF), b"v"))
    cluster.ask(get(key_in(0xFF00)))
    cluster.ran.clear()
    assert (cluster.ask(wait), cluster.ran) == ([2], [B, A])
    cluster.replies[B, b"WAIT"] = 1
    assert cluster.ask(get(), wait) == [b"1", 1]


def test_a_forked_client_keeps_the_leaders() -> None:
    child = Router({"": [A]}, "", random.Random(0), learns=True)
    child.inherit(informed({B: ALL}).requests.router)
    leader = child.leader(0.0, [get()], None)
    assert leader is not None
    assert leader.address == B


@pytest.mark.parametrize(
    "line",
    [
        "partitions:0",
        "partitions:12",
        "partitions:x",
        f"partitions:{1 << 40}",
        "bucket0:prefix=zz,consistency=A",
        "placement:c1",
    ],
)
def test_malformed_routes_are_ignored(line: str) -> None:
    news = read_news(f"{Cluster({B: ALL})._info(A)}\r\n{line}")
    assert news is not None
    assert (len(news.nodes), news.leaders) == (3, None)
