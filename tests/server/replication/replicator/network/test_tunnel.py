"""Replication through the tunnel, with real TLS and topics in memory. tests/kafka/ has the real broker."""

import math
import os
import random
from collections import defaultdict
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from everwrite.errors import ConfigError, Unavailable
from everwrite.server.common.settings import certs
from everwrite.server.common.settings.config import load
from everwrite.server.replication.protocol.wire.tunnel_records import (
    CHUNK_BYTES,
    Kind,
    NodeName,
    Sequencer,
    decode_record,
)
from everwrite.server.replication.replicator.network import tunnel
from everwrite.server.replication.replicator.network.tunnel import Tunnel
from everwrite.server.requests.rpc.region_calls import required_regions
from tests.server.replication.replicator.network.test_transport import Shell, connected, run
from tests.support import eventually_async

US, EU = NodeName("us", "us-0"), NodeName("eu", "eu-0")


class Topics:
    """A broker. `alter` turns each record that is sent into those that arrive."""

    def __init__(self):
        self.channels = defaultdict(lambda: trio.open_memory_channel(math.inf))
        self.alter = lambda record: [record]
        self.seen = []
        self.down = False
        self.forgotten = 0

    def put(self, to, record):
        self.channels[to][0].send_nowait(record)

    def alter_next_batch(self, alter):
        def once(record):
            if len(record) < 10_000:
                return [record]
            self.alter = lambda record: [record]
            return alter(record)

        self.alter = once


class Client:
    def __init__(self, topics, own):
        self.topics, self.own = topics, own

    async def run(self, on_record, on_undelivered):
        self.on_undelivered = on_undelivered
        async for record in self.topics.channels[self.own][1]:
            on_record(record)

    async def wait_ready(self):
        await trio.lowlevel.checkpoint()

    async def send(self, to, record):
        if self.topics.down:
            self.on_undelivered(record, "the broker is down")
            return
        self.topics.seen.append((to, record))
        for each in self.topics.alter(record):
            self.topics.put(to, each)

    def forget_recipients(self):
        self.topics.forgotten += 1


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certs")
    certs.init_authority(folder, cluster="test")
    for name in (US, EU):
        certs.make_node(folder, region=name.region, node=name.node)
    return folder


@asynccontextmanager
async def tunnelled(authority, topics, *, eu_authority=None, eu_name=EU):
    """Two nodes without listeners."""
    us = Shell(authority, "us", 1, 0, {"eu": 0}, Tunnel(US, (), Client(topics, US)))
    eu = Shell(eu_authority or authority, "eu", 2, 0, {"us": 0}, Tunnel(eu_name, ["us"], Client(topics, eu_name)))
    async with trio.open_nursery() as nursery:
        for shell in (us, eu):
            await nursery.start(shell.transport.run, [])
        yield us, eu
        nursery.cancel_scope.cancel()


async def converged(us, eu):
    await eventually_async(lambda: us.store.visible() == eu.store.visible(), what="converged")


def last_error(shell):
    return (shell.replicator.statuses(trio.current_time())[0]["last_error"] or {}).get("message", "")


def test_large_values_pass_in_encrypted_chunks_also_when_every_record_is_repeated(authority):
    async def main():
        topics = Topics()
        topics.alter = lambda record: [record, record]
        value = random.Random(1).randbytes(3 << 20)
        async with tunnelled(authority, topics) as (us, eu):
            await connected(us, eu)
            us.set(b"large", value)
            eu.set(b"small", b"1")
            await converged(us, eu)
            await eventually_async(us.replicator.drained)
            assert len(eu.store.visible()) == 2
            assert eu.transport.statistics()["kafka_gaps"] == 0
        assert max(len(decode_record(record).payload) for _, record in topics.seen) <= CHUNK_BYTES
        assert not any(value[1000:1032] in record for _, record in topics.seen)

    run(main)


@pytest.mark.parametrize(
    ("alter", "reason"),
    [
        (lambda record: [], "Kafka: records are missing"),
        (lambda record: [record[:5000] + bytes([record[5000] ^ 1]) + record[5001:]], "TLS: "),
        (lambda record: [record[:26] + b"\x17\x03\x03\x00\x20" + bytes(32), record], "TLS: "),
    ],
    ids=["lost", "damaged", "forged"],
)
def test_a_bad_record_ends_the_connection_and_the_next_one_resumes(authority, alter, reason):
    async def main():
        topics = Topics()
        async with tunnelled(authority, topics) as (us, eu):
            await connected(us, eu)
            topics.alter_next_batch(alter)
            us.set(b"key", random.Random(1).randbytes(20_000))
            await converged(us, eu)
            assert reason in last_error(eu)

    run(main)


@pytest.mark.slow
def test_an_outage_is_named_and_loses_nothing(authority):
    async def main():
        topics = Topics()
        async with tunnelled(authority, topics) as (us, eu):
            await connected(us, eu)
            topics.down = True
            us.set(b"us", b"1")
            eu.set(b"eu", b"2")
            await eventually_async(lambda: "Kafka: the broker is down" in last_error(us))
            await eventually_async(lambda: not any(each.replicator.statistics()["connections"] for each in (us, eu)))
            topics.down = False
            await converged(us, eu)

    run(main)


def test_a_replayed_connection_is_refused(authority):
    async def main():
        topics = Topics()
        async with tunnelled(authority, topics) as (us, eu):
            await connected(us, eu)
        recorded, topics = topics.seen, Topics()
        async with tunnelled(authority, topics) as (us, eu):
            for to, record in recorded:
                topics.put(to, record)
            await eventually_async(lambda: all(shell.transport.statistics()["tls_failures"] for shell in (us, eu)))
            await connected(us, eu)

    run(main)


@pytest.mark.parametrize("wrong", ["authority", "name"])
def test_a_caller_needs_the_certificate_of_its_name(authority, tmp_path, wrong):
    certs.init_authority(tmp_path, cluster="test")
    certs.make_node(tmp_path, region="eu", node="eu-0")
    options = {"eu_authority": tmp_path} if wrong == "authority" else {"eu_name": NodeName("eu", "eu-1")}

    async def main():
        async with tunnelled(authority, Topics(), **options) as (us, eu):
            us.set(b"secret", b"1")
            await eventually_async(lambda: us.transport.statistics()["tls_failures"] >= 2)
            assert not eu.store.visible()

    run(main)


def test_junk_and_a_flood_of_callers_are_rejected(authority, monkeypatch):
    monkeypatch.setattr(tunnel, "UNVERIFIED_MAX", 4)

    async def main():
        topics = Topics()
        async with tunnelled(authority, topics) as (us, eu):
            await connected(us, eu)
            topics.put(US, b"junk")
            for caller in [b"us/us-1", b"../x", *[b"eu/eu-9"] * 6]:
                topics.put(US, Sequencer(os.urandom(16)).encode(Kind.OPEN, caller))
            eu.set(b"key", b"1")
            await converged(us, eu)
            assert us.transport.statistics()["kafka_rejected"] == 5

    run(main)


def test_forged_names_do_not_lock_out_later_callers(monkeypatch):
    monkeypatch.setattr(tunnel, "CALLERS_MAX", 4)
    topics, accepted, clock = Topics(), [], trio.testing.MockClock()

    async def accept(connection):
        accepted.append(connection.peer.node)

    async def call(*nodes):
        for node in nodes:
            topics.put(US, Sequencer(os.urandom(16)).encode(Kind.OPEN, f"eu/{node}".encode()))
            await trio.testing.wait_all_tasks_blocked()

    async def main():
        async with trio.open_nursery() as nursery:
            await nursery.start(Tunnel(US, (), Client(topics, US)).run, accept)
            await call(*"abcdefghij")
            assert (accepted, topics.forgotten) == ([*"abcdefgh"], 1)
            clock.jump(tunnel.FORGET_SECONDS)
            await call("eu-0")
            assert (accepted[-1], topics.forgotten) == ("eu-0", 2)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=clock)


def test_a_majority_of_regions_needs_direct_links():
    assert required_regions({"eu": ["eu/eu-0"], "ap": []}, {"ap"}.__contains__) == 2
    with pytest.raises(Unavailable, match=r"need direct links .* reaches eu through Kafka"):
        required_regions({"eu": []}, {"eu"}.__contains__)
    with pytest.raises(Unavailable, match="too few regions can be reached"):
        required_regions({"eu": [], "ap": []}, {"ap"}.__contains__)


def test_the_settings_are_checked(authority):
    files = certs.node_certs(authority, "us-0")
    flags = {"certs.ca": str(files.ca), "certs.cert": str(files.cert), "certs.key": str(files.key)}
    flags |= {"kafka.brokers": "a:9092, b:9092", "kafka.regions": "eu,ap", "peers": "eu/eu-0=c:1,af=d:1"}
    assert load(flags=flags).config.kafka.regions == ("eu", "ap")
    for wrong, text in [
        (flags | {"peers": "eu=c:1"}, "reached through Kafka: it needs a node"),
        (flags | {"kafka.brokers": "a:9092,b:x"}, '--kafka-brokers: "b:x"'),
        (flags | {"kafka.topic_prefix": "a b"}, "--kafka-topic-prefix"),
        ({"kafka.brokers": "a:9092"}, "needs certificates"),
    ]:
        with pytest.raises(ConfigError, match=text):
            load(flags=wrong)


def test_waiting_records_are_delivered_in_one_turn_of_the_loop():
    async def main():
        name = bytes(16)
        connection, sequencer = tunnel.TunnelConnection(name, EU, verified=True), Sequencer(name)
        for number in range(200):
            connection.receive(decode_record(sequencer.encode(Kind.DATA, bytes([number]))))
        connection.receive(decode_record(sequencer.encode(Kind.CLOSE)))
        async with trio.open_nursery() as nursery, connection.stream:
            nursery.start_soon(connection.run, None, None)
            assert await connection.stream.receive_some() == bytes(range(200))

    trio.run(main)
