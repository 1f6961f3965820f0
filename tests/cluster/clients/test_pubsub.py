"""Pub/sub, keyspace notifications and client-side caching with redis-py, over the nodes of two regions."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import permutations
from typing import Any

import pytest
import redis
from redis.cache import CacheConfig

from tests.cluster.processes import Node, Region, client
from tests.support import eventually
from tests.support.differential import decode
from tests.support.serving import Peer

pytestmark = pytest.mark.slow

Connect = Callable[..., redis.Redis]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    """Three data nodes and one without data, and last the only node of another region."""
    folder, options = tmp_path_factory.mktemp("regions"), ("--durability=os", "--partitions=16", "--ordering=local")
    with ExitStack() as opened:
        far = Region(folder, 1, *options, name="far")
        near = Region(folder, 3, *options, api=1, beside=[far])
        for region in (far, near):
            opened.callback(region.end)
            for node in region.nodes + region.api:
                node.launch()
        everyone = [*near.nodes, *near.api, *far.nodes]
        for node in everyone:
            node.wait_ready()
        near.wait_leaders()
        yield everyone


@pytest.fixture
def connect() -> Iterator[Connect]:
    with ExitStack() as opened:
        yield lambda node, **options: opened.enter_context(client(node.redis_port, **options))


def take(subscription: Any, count: int) -> list[Any]:
    messages = [subscription.get_message(timeout=30) for _ in range(count)]
    return [message["data"] for message in messages]


def wait_for_links(clients: list[redis.Redis], subscriber: redis.Redis) -> None:
    """Wait until the nodes of the other region know the subscriber's earlier subscriptions."""
    publishers = clients[:-1] if subscriber is clients[-1] else clients[-1:]
    with subscriber.pubsub() as probe:
        for number, publisher in enumerate(publishers):
            probe.subscribe(channel := f"probe:{id(subscriber)}:{number}")

            def heard(publisher: redis.Redis = publisher, channel: str = channel) -> bool:
                publisher.publish(channel, "")
                message = probe.get_message(timeout=0.05)
                return message is not None and (message["type"], message["channel"]) == ("message", channel.encode())

            eventually(heard)


def test_a_confirmed_subscription_counts_at_every_node_of_the_region(nodes: list[Node], connect: Connect) -> None:
    for subscriber, publisher in permutations([connect(node) for node in nodes[:4]], 2):
        with subscriber.pubsub() as subscription:
            subscription.subscribe("c")
            assert take(subscription, 1) == [1]
            assert publisher.publish("c", "x") == 1
            subscription.unsubscribe("c")
            assert take(subscription, 2) == [b"x", 0]
            assert publisher.pubsub_numsub("c") == [(b"c", 0)]


def test_subscriptions_do_not_queue_behind_unconfirmed_ones(nodes: list[Node], connect: Connect) -> None:
    """Celery subscribes to each result without reading the confirmation, and then starts the task."""
    names = [f"result:{number}".encode() for number in range(30)]
    publisher, paused = connect(nodes[1]), nodes[2].process

    def take_effect_before_any_confirmation() -> bool:
        eventually(lambda: not publisher.pubsub_channels("result:*"))
        with connect(nodes[3]).pubsub() as subscription:
            paused.suspend()
            try:
                for name in names:
                    subscription.subscribe(name)
                subscription.unsubscribe(names[0])
                subscription.subscribe(names[0], "result:last")
                subscription.ping("behind")
                eventually(lambda: publisher.pubsub_numsub("result:last")[0][1])
                # The node waits a second for the paused one. On a busy machine that may have passed: try again.
                unconfirmed = not subscription.connection.can_read()
            finally:
                paused.resume()
            assert take(subscription, 34) == [*range(1, 31), 29, 30, 31, b"behind"]
            assert publisher.publish(names[0], "done") == 1
            assert take(subscription, 1) == [b"done"]
        return unconfirmed

    eventually(take_effect_before_any_confirmation)


def test_every_node_hears_every_other_once_and_in_order(nodes: list[Node], connect: Connect) -> None:
    clients = [connect(node) for node in nodes]
    with ExitStack() as opened:
        subscriptions = [opened.enter_context(each.pubsub()) for each in clients]
        for each, subscription in zip(clients, subscriptions, strict=True):
            subscription.psubscribe("all:*")
            take(subscription, 1)
            wait_for_links(clients, each)
        for number, publisher in enumerate(clients):
            sent = [b"%d" % at for at in range(100)]
            pipeline = publisher.pipeline(transaction=number % 2 == 0)
            for payload in sent:
                pipeline.set("last", payload).publish(f"all:{number}", payload)
            pipeline.execute()
            assert [take(each, 100) for each in subscriptions] == [sent] * len(nodes)


def test_keyspace_events_are_seen_once_everywhere(nodes: list[Node], connect: Connect) -> None:
    clients = [connect(node) for node in nodes]
    clients[3].config_set("notify-keyspace-events", "K$x")
    eventually(lambda: all(each.config_get("notify-*") == {"notify-keyspace-events": "$xK"} for each in clients))
    with ExitStack() as opened:
        subscriptions = [opened.enter_context(each.pubsub()) for each in clients]
        for each, subscription in zip(clients, subscriptions, strict=True):
            subscription.subscribe("__keyspace@0__:watched")
            take(subscription, 1)
            wait_for_links(clients, each)
        for writer in clients:
            writer.append("watched", "x")
            assert [take(each, 1) for each in subscriptions] == [[b"append"]] * len(nodes)
        clients[1].set("watched", "x", px=1000)
        assert [take(each, 2) for each in subscriptions] == [[b"set", b"expired"]] * len(nodes)
    clients[0].config_set("notify-keyspace-events", "")


def test_client_side_caches_follow_writes_at_any_node(nodes: list[Node], connect: Connect) -> None:
    writers = [connect(node) for node in nodes]
    for at, node in enumerate(nodes):
        cached, key = connect(node, protocol=3, cache_config=CacheConfig()), f"cached:{at}"
        assert cached.get(key) is None
        for number, writer in enumerate(writers):
            writer.set(key, number)
            eventually(lambda: cached.get(key) == b"%d" % number)  # noqa: B023
        assert cached.get_cache().size == 1
        cached.set(key, "own")
        assert cached.get(key) == b"own"


def test_undeclared_reads_of_a_script_are_invalidated_at_any_node(nodes: list[Node], connect: Connect) -> None:
    writer = connect(nodes[0])
    for at, node in enumerate(nodes[:4]):
        key = b"undeclared:%d" % at
        with Peer(node.redis_port) as reader:
            reader.ask("hello", 3)
            reader.ask("client", "tracking", "on")
            assert decode(reader.ask("eval", "return redis.call('get', ARGV[1])", 0, key)) is None
            writer.set(key, 1)
            assert decode(reader.reply()) == [b"invalidate", [key]]


def test_commands_of_redis_8_run_through_any_node(nodes: list[Node], connect: Connect) -> None:
    for at, node in enumerate(nodes[:4]):
        redis_8, other = connect(node), connect(nodes[at - 1 if at else 3])
        text, fields, stream, members = (f"{{8}}{name}:{at}" for name in ("text", "hash", "stream", "set"))
        assert redis_8.execute_command("msetex", 1, text, "v", "ex", 100) == 1
        assert redis_8.hsetex(fields, "f", "v", ex=100) == 1
        redis_8.xadd(stream, {"f": "v"}, id="1-1")
        redis_8.xgroup_create(stream, "g", id="0")
        redis_8.xreadgroup("g", "c", {stream: ">"})
        redis_8.sadd(members, "a")
        with redis_8.pipeline() as transaction:
            transaction.watch(members)
            other.sadd(members, "a")
            transaction.multi()
            transaction.hgetex(fields, "f", persist=True).hgetdel(fields, "f").xackdel(stream, "g", "1-1")
            transaction.execute_command("delex", text, "ifeq", "v")
            assert transaction.execute() == [[b"v"], [b"v"], [1], 1]
        assert (other.exists(text, fields), other.xlen(stream)) == (0, 0)


def test_counts_include_the_subscribers_of_other_regions(nodes: list[Node], connect: Connect) -> None:
    clients = [connect(node) for node in nodes]

    def counts() -> list[tuple[Any, ...]]:
        return [
            (
                each.pubsub_numsub("asked")[0][1], each.publish("asked", ""), each.pubsub_numpat(),
                each.pubsub_shardnumsub("aside")[0][1], each.spublish("aside", ""),
                sorted(each.pubsub_channels("as*")), each.pubsub_shardchannels(),
            )
            for each in clients
        ]  # fmt: skip

    with ExitStack() as opened:
        for node in nodes:
            subscriber = opened.enter_context(Peer(node.redis_port))
            for command in ("subscribe asked", "psubscribe ask*", "ssubscribe aside"):
                subscriber.ask(*command.split())
        subscriber.ask("subscribe", "ashore")
        eventually(lambda: counts() == [(5, 10, 1, 5, 5, [b"ashore", b"asked"], [b"aside"])] * len(nodes))
    eventually(lambda: counts() == [(0, 0, 0, 0, 0, [], [])] * len(nodes))


def test_the_use_of_a_key_reaches_the_other_region(nodes: list[Node], connect: Connect) -> None:
    near, far = connect(nodes[3], db=5), connect(nodes[4], db=5)
    near.config_set("databases.5.maxmemory", "1gb", "databases.5.maxmemory-policy", "allkeys-lfu")
    eventually(lambda: all("maxmemory_db5" in connect(node).info("memory") for node in nodes))
    for key, (writer, reader) in enumerate(permutations((near, far))):
        writer.set(key, "")
        eventually(lambda: reader.mget([key] * 500) and writer.object("freq", key) > 10)  # noqa: B023


def test_messages_at_global_quorum_wait_for_the_other_region(nodes, connect):
    writer, far = connect(nodes[3], single_connection_client=True), nodes[4].process
    writer.config_set("notify-keyspace-events", "E$")
    eventually(lambda: all(connect(node).config_get("notify-*") == {"notify-keyspace-events": "$E"} for node in nodes))
    writer.execute_command("EW.CONSISTENCY", "GLOBAL_QUORUM")
    with connect(nodes[0]).pubsub() as subscription:
        subscription.subscribe(channel := "__keyevent@0__:set")
        take(subscription, 1)
        writer.eval("redis.call('SET', KEYS[1], 1) redis.call('PUBLISH', ARGV[1], 'message')", 1, "scripted", channel)
        writer.set("plain", 1)
        assert take(subscription, 3) == [b"scripted", b"message", b"plain"]
        far.suspend()
        try:
            with pytest.raises(redis.ResponseError, match="WRITETIMEOUT"):
                writer.set("unacknowledged", 1)
        finally:
            far.resume()
        connect(nodes[3]).set("local", 1)
        assert take(subscription, 1) == [b"local"]
    writer.config_set("notify-keyspace-events", "")
