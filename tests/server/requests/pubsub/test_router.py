"""Subscriptions and messages between nodes, in virtual time."""

from __future__ import annotations

import pytest

from everwrite.crdt.key_filter import KeyFilter
from everwrite.server.replication.protocol.effects import Effect, PubSubReceived
from everwrite.server.replication.protocol.wire.messages import (
    Preceding,
    Published,
    RouteCounts,
    Subscriptions,
    WatchRoutes,
)
from everwrite.server.requests.pubsub import router as routing
from everwrite.server.requests.pubsub.router import Router
from everwrite.server.requests.pubsub.topics import (
    CHANNEL,
    EXPIRED,
    FLUSH,
    PATTERN,
    REGIONAL,
    SHARD,
    TRACKING,
    USES,
    Publication,
)
from tests.support import replication
from tests.support.replication import Network, messages, one_region, regions_of

PRECEDING = Preceding("source", {1: 10}, {2: 20})


class Node(replication.Node):
    """A node with a router. `heard`: the messages that have come."""

    def boot(self) -> None:
        super().boot()
        self.heard: list[Publication] = []
        self.preceding = {}
        self.router = Router(
            self.identity.region, self.replicator.hubs, detours=lambda: self.replicator.monitor.message_detours
        )
        self.replicator.pubsub = self.router

    def perform(self, effects: list[Effect]) -> None:
        super().perform(effects)
        for effect in effects:
            if isinstance(effect, PubSubReceived):
                self.heard += effect.messages
                self.preceding |= dict.fromkeys(effect.messages, effect.preceding)

    def subscribe(self, kind: int, name: bytes, change: int = 1) -> None:
        self.router.subscribe((kind, name), change)
        self.perform(self.router.flush())

    def confirmed(self) -> bool:
        return self.router.confirmed() == self.router.version

    def publish(self, *published: Publication) -> None:
        self.perform(self.router.publish(published))
        crossing = [message for message in published if message[0] in (CHANNEL, SHARD, USES)]
        self.perform(self.router.publish_abroad(0, crossing, PRECEDING))

    def payloads(self) -> list[bytes]:
        return [payload for kind, _, payload in self.heard if kind != FLUSH]


@pytest.fixture(autouse=True)
def _nodes_with_routers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replication, "Node", Node)


def test_a_confirmed_subscription_is_known_in_the_whole_region():
    network, (a, b, c) = one_region(3, fragment=True)
    a.subscribe(CHANNEL, b"news", 2)
    a.subscribe(PATTERN, b"n*")
    b.subscribe(SHARD, b"news")
    assert not a.confirmed()
    network.run_until(lambda: a.confirmed() and b.confirmed())
    assert [node.router.region.receivers(CHANNEL, b"news") for node in (a, b, c)] == [3, 3, 3]
    c.publish((CHANNEL, b"news", b"1"), (CHANNEL, b"other", b"2"), (SHARD, b"news", b"3"), (CHANNEL, b"no", b"4"))
    a.subscribe(CHANNEL, b"news", -2)
    network.run_until(a.confirmed)
    assert a.payloads() == [b"1", b"4"], "messages that were counted come before the confirmation"
    network.run(0.1)
    assert b.payloads() == [b"3"]
    a.halt()
    network.run(0.1)
    assert c.router.region.receivers(CHANNEL, b"news") == 0


def test_every_node_gets_the_expired_events_of_a_subscriber_that_may_move_there():
    network, (a, b, c) = one_region(3)
    b.subscribe(CHANNEL, channel := b"__keyevent@0__:expired")
    network.run_until(b.confirmed)
    a.publish((EXPIRED, channel, b"key"), (REGIONAL, channel, b"other"), (EXPIRED, b"__keyevent@1__:expired", b"key"))
    network.run(0.1)
    assert (b.payloads(), c.payloads()) == ([b"key", b"other"], [b"key"])


def test_subscriptions_and_the_setting_reach_a_restarted_node():
    network, (a, b) = one_region(2)
    for number in range(3000):
        a.router.subscribe((CHANNEL, b"%01000d" % number), 1)
    a.router.configure(5, "KEA")
    b.halt()
    b.boot()
    network.run_until(lambda: len(b.router.region.counts[CHANNEL]) == 3000 and a.confirmed())
    assert b.router.setting == (5, "KEA")


def test_notifications_and_subscriptions_do_not_name_withheld_keys():
    network = regions_of(1, ("us", "eu"))
    a, b = network.nodes.values()
    keys = KeyFilter([b"eu:"], [], lambda number, _tag, prefix: number == 3 or prefix == b"eu:")
    for node in (a, b):
        node.router.withheld, node.router.has_rules = lambda _region: keys, lambda: True
    b.subscribe(PATTERN, b"__keyevent@*")
    for key in (b"eu:1", b"global"):
        b.subscribe(CHANNEL, b"__keyspace@0__:" + key)
    network.run(0.5)
    assert {name for _, name in a.router.elsewhere[0]} == {b"__keyevent@*", b"__keyspace@*"}
    for number, key in ((0, b"eu:1"), (3, b"any"), (0, b"global")):
        a.publish((CHANNEL, b"__keyspace@%d__:%s" % (number, key), b"set"))
        a.publish((CHANNEL, b"__keyevent@%d__:set" % number, key))
    network.run(0.5)
    assert b.heard == [(CHANNEL, b"__keyspace@0__:global", b"set"), (CHANNEL, b"__keyevent@0__:set", b"global")]


def test_a_silent_node_delays_only_one_confirmation():
    network, (a, b, c) = one_region(3)
    network.cut(a.name, c.name)
    a.subscribe(CHANNEL, b"x")
    network.run(0.5)
    assert not a.confirmed()
    a.router.give_up(a.router.version)
    assert not a.router.hears([c.identity.node])
    a.subscribe(CHANNEL, b"y")
    assert network.run_until(a.confirmed) < 0.01
    assert b.router.region.receivers(CHANNEL, b"y") == 1


def test_a_slow_peer_has_a_bounded_backlog_and_learns_of_the_gap(monkeypatch):
    monkeypatch.setattr(routing, "WINDOW_BYTES", 10_000)
    monkeypatch.setattr(routing, "BACKLOG_BYTES", 50_000)
    network, (a, b) = one_region(2)
    b.subscribe(CHANNEL, b"c")
    network.run_until(b.confirmed)
    sent = [b"%01000d" % number for number in range(100)]
    for payload in sent:
        a.publish((CHANNEL, b"c", payload))
    assert a.router.backlog_bytes < 52_000
    network.run(0.2)
    assert 0 < a.router.dropped < 50
    assert b.payloads() == sent[: 100 - a.router.dropped]
    assert b.heard[-1][0] == FLUSH


def test_a_flood_loses_only_its_own_messages_and_is_named(monkeypatch):
    monkeypatch.setattr(routing, "WINDOW_BYTES", 10_000)
    monkeypatch.setattr(routing, "BACKLOG_BYTES", 50_000)
    network, (a, b) = one_region(2)
    named = set()
    monkeypatch.setattr(a.router, "_on_overuse", lambda _event, source: named.add(source))
    b.subscribe(CHANNEL, b"flood")
    b.subscribe(CHANNEL, b"quiet")
    network.run_until(b.confirmed)
    for _ in range(100):
        a.publish((CHANNEL, b"flood", bytes(1000)))
    a.publish((CHANNEL, b"quiet", b"heard"))
    network.run(0.2)
    assert (b.payloads()[-1], named) == (b"heard", {"channel 'flood'"})


def test_a_message_crosses_to_each_region_once_and_survives_its_gateway():
    network = regions_of(2)
    nodes = network.nodes
    for name in ("eu-a", "eu-b", "us-b"):
        nodes[name].subscribe(CHANNEL, b"c")
        nodes[name].subscribe(TRACKING, b"")
    network.run(0.2)
    source = nodes["us-a"]
    assert source.router.region.receivers(CHANNEL, b"c") == 1
    source.publish((CHANNEL, b"c", b"1"), (REGIONAL, b"c", b"here"), (TRACKING, b"k", b"key"), (CHANNEL, b"c", b"2"))
    network.run(0.2)
    assert nodes["us-b"].payloads() == [b"1", b"here", b"key", b"2"]
    assert nodes["eu-a"].payloads() == nodes["eu-b"].payloads() == [b"1", b"2"]
    assert [nodes[name].preceding[CHANNEL, b"c", b"1"] for name in ("us-b", "eu-a", "eu-b")] == [None, *[PRECEDING] * 2]
    assert len(messages(source, Published)) == 2
    gateway, other = sorted((nodes["eu-a"], nodes["eu-b"]), key=lambda node: -node.router.sent)
    gateway.halt()
    network.run(3)
    source.publish((CHANNEL, b"c", b"3"))
    nodes["ap-a"].router.configure(7, "Ex")
    nodes["ap-a"].perform(nodes["ap-a"].router.flush())
    network.run(0.3)
    assert other.payloads() == [b"1", b"2", b"3"]
    assert {node.router.setting for node in nodes.values() if node.up} == {(7, "Ex")}


def test_a_hub_relays_between_regions_without_a_link():
    network = Network(topology="hub: us")
    network.cut("eu", "ap")
    us, eu, ap = (network.add(name, sorted({"us", "eu", "ap"} - {name})) for name in ("us", "eu", "ap"))
    network.run(4)
    ap.subscribe(CHANNEL, b"c")
    us.subscribe(CHANNEL, b"c")
    network.run(0.2)
    eu.publish((CHANNEL, b"c", b"1"), (CHANNEL, b"other", b"2"))
    network.run(0.2)
    assert ap.payloads() == us.payloads() == [b"1"]


@pytest.mark.parametrize("order", ["recovered", "sent recovered", "recovered sent"])
def test_a_recovered_message_is_heard_once(order):
    network, (leader, client, other) = one_region(3)
    for node in (leader, client, other):
        node.subscribe(CHANNEL, b"news")
    network.run(0.1)
    message = (CHANNEL, b"news", b"done")
    for step in order.split():
        if step == "sent":
            leader.publish(message)
        else:
            client.perform(client.router.recover(leader.store.origin, [message]))
        network.run(0.1)
    assert [node.payloads() for node in (leader, client, other)] == [[], [b"done"], [b"done"]]
    if "sent" in order:
        leader.publish(message)
        network.run(0.1)
        assert other.payloads() == [b"done"] * 2


def counted_elsewhere(node):
    return sum(each.count((CHANNEL, b"c")) for each in node.router.elsewhere)


def test_the_counts_of_other_regions_are_exact_and_survive_a_gateway():
    network = regions_of(2)
    nodes = network.nodes
    for name, change in (("eu-a", 1), ("eu-b", 4), ("ap-a", 10), ("eu-b", -2)):
        nodes[name].subscribe(CHANNEL, b"c", change)
        network.run(0.2)
    assert [counted_elsewhere(nodes[name]) for name in ("us-a", "us-b", "eu-a", "ap-b")] == [13, 13, 10, 3]
    nodes["eu-a"].halt()
    network.run(3)
    assert [counted_elsewhere(nodes[name]) for name in ("us-a", "us-b")] == [12, 12]


@pytest.mark.parametrize(("topology", "names"), [("hub: b", "abd"), ("hierarchical: b, a; c, d", "abcd")])
@pytest.mark.parametrize("chain", [False, True])
def test_counts_and_uses_pass_through_hubs(topology, names, chain):
    network = Network(topology=topology)
    for name in names[:-2]:
        network.cut(name, names[-1])
    if chain:
        network.cut(names[0], names[2])
    first, *_, last = nodes = [network.add(name, sorted({*names} - {name})) for name in names]
    last.subscribe(CHANNEL, b"c", 5)
    network.run(4)
    first.publish((CHANNEL, b"c", b"message"))
    first.publish((USES, b"", b"keys"))
    last.subscribe(CHANNEL, b"c", -2)
    network.run(0.3)
    assert last.payloads() == [b"message", b"keys"]
    assert [counted_elsewhere(node) for node in nodes[:-1]] == [3] * (len(names) - 1)

    def traffic():
        return [len(messages(node, kind)) for node in nodes for kind in (Subscriptions, RouteCounts, WatchRoutes)]

    before = traffic()
    network.run(3)
    assert traffic() == before
    last.halt()
    network.run(1)
    assert counted_elsewhere(first) == 0
    last.boot()
    last.subscribe(CHANNEL, b"c")
    network.run_until(lambda: counted_elsewhere(first) == 1)


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["uplink", "neighbour"])
def test_each_message_arrives_once_around_lost_links(lost):
    network = regions_of(3, ("us", "eu"))
    nodes = [*network.nodes.values()]
    near, far = ([node for node in nodes if node.identity.region == region] for region in ("us", "eu"))
    others = far if lost == "uplink" else near[1:2]
    for node in nodes:
        node.subscribe(CHANNEL, node.name.encode())

    def exchange():
        network.run(12)
        for node in nodes:
            node.heard.clear()
            counts = (node.router.region, *node.router.elsewhere)
            assert [sum(each.receivers(CHANNEL, other.name.encode()) for each in counts) for other in nodes] == [1] * 6
        for node in nodes:
            node.publish(*((CHANNEL, other.name.encode(), node.name.encode()) for other in nodes))
        network.run(0.5)
        for node in nodes:
            heard = [payload for _, channel, payload in node.heard if channel == node.name.encode()]
            assert sorted(heard) == sorted(other.name.encode() for other in nodes if other is not node)

    for other in others:
        network.cut(near[0].name, other.name)
    exchange()
    for other in others:
        network.heal(near[0].name, other.name)
    exchange()


def test_the_topics_of_all_regions_share_a_budget_that_a_small_node_may_exceed(monkeypatch):
    monkeypatch.setattr(routing, "TOPICS_BYTES_MAX", 100_000)
    network = regions_of(1)
    a, b, c = network.nodes.values()
    for node in (a, b):
        assert not node.router.is_full
        node.subscribe(CHANNEL, node.name.encode() + bytes(60_000), 2)
        network.run(0.5)
    c.subscribe(CHANNEL, b"small")
    assert [node.router.is_full for node in (a, b, c)] == [True, True, False]
    a.subscribe(CHANNEL, a.name.encode() + bytes(60_000), -2)
    network.run(0.5)
    assert not b.router.is_full
