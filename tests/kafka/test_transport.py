"""Replication between a region of three nodes and one of two, which have no route to each other but Kafka."""

import itertools
import json
import random
from contextlib import ExitStack, closing

import pytest
import redis

from everwrite.server.replication.protocol.wire.tunnel_records import Kind, Sequencer, decode_record
from everwrite.server.replication.replicator.network.tunnel import CALLERS_MAX
from tests.cluster.processes import HOST, Region, everwrite, http_get
from tests.support import eventually, free_port
from tests.support.kafka import running_broker

SECONDS = 90


def regions_behind(stack, folder, sizes, *options):
    """Start the regions us and eu. The addresses that they have of each other lead nowhere."""
    us = Region(folder, sizes[0], *options, name="us")
    eu = Region(folder, sizes[1], *options, name="eu", beside=[us])
    closed_port = free_port()
    for region, other in ((us, eu), (eu, us)):
        stack.callback(region.end)
        for node in region.nodes:
            node.options = [option for option in node.options if not option.startswith(f"--peer={other.name}/")]
            node.options += [f"--peer={other.name}/{peer.name}={HOST}:{closed_port}" for peer in other.nodes]
            node.options.append(f"--peer-address={HOST}:{node.peer_port}")
            node.launch()
    return us, eu


@pytest.fixture(scope="module")
def regions(broker, tmp_path_factory):
    with ExitStack() as stack:
        folder = tmp_path_factory.mktemp("regions")
        us, eu = regions_behind(stack, folder, (3, 2), f"--kafka-brokers={broker.address}", "--bucket=eu:=@eu")
        for node in us.nodes + eu.nodes:
            node.wait_ready()
        exchange(us, eu, "first")
        yield us, eu


@pytest.fixture
def admin(broker):
    from confluent_kafka.admin import AdminClient

    return AdminClient({"bootstrap.servers": broker.address})


def topic_of(node):
    return f"everwrite.everwrite.{node.region}.{node.name}"


def figure(region, name):
    return sum(status["replication"][name] for status in region.statuses())


def has_error(node, text):
    peers = json.loads(http_get(node.http_port, "/v1/status")[1])["peers"]
    return any(text in (peer["last_error"] or {}).get("message", "") for peer in peers)


def write(region, values):
    def done():
        try:
            with closing(region.nodes[0].client()) as client:
                return client.mset(values)
        except redis.ResponseError:  # no leader yet
            return False

    eventually(done, seconds=SECONDS)


def wait_for(regions, values):
    """Wait until every node has these values."""
    for node in [node for region in regions for node in region.nodes]:
        with closing(node.client()) as client:
            client.execute_command("EW.CONSISTENCY", "ONE")
            eventually(lambda client=client: client.mget(values) == [*values.values()], seconds=SECONDS, what=node.name)


def write_both(us, eu, label):
    written = {}
    for region in (us, eu):
        values = {f"{label}:{region.name}:{number}": b"%d" % number for number in range(200)}
        write(region, values)
        written |= values
    return written


def exchange(us, eu, label):
    wait_for((us, eu), write_both(us, eu, label))


def test_regions_converge_and_acknowledge(regions):
    for number, node in enumerate(regions[0].nodes + regions[1].nodes):
        with closing(node.client()) as client:
            client.incrby("counter", 1 << number)
            assert client.wait(1, 30_000) == 1
    wait_for(regions, {"counter": b"31"})
    cluster = json.loads(http_get(regions[0].nodes[0].http_port, "/v1/cluster")[1])
    assert [node["reachable"] for node in cluster["nodes"]] == [True] * 5
    assert b"replication_kafka_received_total" in http_get(regions[0].nodes[0].http_port, "/metrics")[1]


def test_replication_outlasts_forged_callers(regions, broker):
    from confluent_kafka import Producer

    us, eu = regions
    producer, rng = Producer({"bootstrap.servers": broker.address}), random.Random(1)
    refused = us.statuses()[0]["replication"]["tls_failures"]
    names = itertools.count()

    def flood():
        for _ in range(32):
            forged = Sequencer(rng.randbytes(16))
            for record in (forged.encode(Kind.OPEN, b"eu/forged-%d" % next(names)), forged.encode(Kind.CLOSE)):
                producer.produce(topic_of(us.nodes[0]), record, partition=0)
        producer.flush()
        return us.statuses()[0]["replication"]["tls_failures"] > refused + CALLERS_MAX + 100

    eventually(flood, seconds=SECONDS, what="callers beyond the limit are served")
    exchange(us, eu, "forged")


def test_a_value_far_above_kafkas_record_limit(regions):
    values = {"large": random.Random(1).randbytes(12 << 20)}
    write(regions[0], values)
    wait_for(regions, values)


def test_deletes_replicate_and_garbage_collection_advances(regions):
    us, eu = regions
    before = figure(eu, "collections")
    with closing(us.nodes[0].client()) as client:
        client.set("doomed", 1)
        wait_for(regions, {"doomed": b"1"})
        client.delete("doomed")
    wait_for(regions, {"doomed": None})
    eventually(lambda: figure(eu, "collections") > before, seconds=SECONDS)


def test_what_needs_a_direct_link_says_so(regions):
    us, eu = regions
    with closing(us.nodes[0].client(single_connection_client=True)) as client:
        with pytest.raises(redis.ResponseError, match=r"needs a direct link to the home region.*eu through Kafka"):
            client.set("eu:1", 1)
        for level in ("GLOBAL_QUORUM", "SERIAL"):
            client.execute_command("EW.CONSISTENCY", level)
            for command in (("SET", "refused", 1), ("GET", "refused")):
                with pytest.raises(redis.ResponseError, match=r"need direct links.*eu through Kafka"):
                    client.execute_command(*command)
    node = us.nodes[0]
    arguments = ["region", "drain", "us", "--to=eu", f"--node={HOST}:{node.http_port}"]
    assert "a drain needs a direct link" in everwrite(*arguments, cwd=node.folder, check=False).stderr
    write(eu, {"eu:1": b"2"})
    wait_for(regions, {"eu:1": b"2", "refused": None})


def test_a_broker_outage_loses_nothing(regions, broker):
    us, eu = regions
    broker.stop()
    try:
        written = write_both(us, eu, "outage")
        eventually(lambda: any(has_error(node, "Kafka: ") for node in us.nodes), seconds=SECONDS)
        eu.stop()
        eu.start()
        with closing(eu.nodes[0].client()) as client:
            assert not client.keys("outage:us:*")
    finally:
        broker.start()
    wait_for(regions, written)


def test_records_that_expire_unread_lose_nothing(regions, admin):
    from confluent_kafka import OFFSET_END, TopicPartition

    us, eu = regions
    values = {f"expired:{number}": random.Random(number).randbytes(1000) for number in range(200)}
    for node in eu.nodes:
        node.process.suspend()
    try:
        write(us, values)
        ends = [TopicPartition(topic_of(node), 0, OFFSET_END) for node in eu.nodes]
        assert all(future.result().low_watermark > 0 for future in admin.delete_records(ends).values())
    finally:
        for node in eu.nodes:
            node.process.resume()
    wait_for(regions, values)


def test_deleted_topics_are_created_again(regions, admin):
    us, eu = regions
    for future in admin.delete_topics([topic_of(node) for node in us.nodes + eu.nodes]).values():
        future.result()
    exchange(us, eu, "deleted")


def test_forged_records_are_rejected(regions, broker):
    from confluent_kafka import OFFSET_END, Consumer, Producer, TopicPartition

    us, eu = regions
    node = eu.nodes[0]
    rejected = figure(eu, "kafka_rejected")
    producer = Producer({"bootstrap.servers": broker.address, "linger.ms": 0})
    producer.produce(topic_of(node), b"junk", partition=0)
    producer.produce(topic_of(node), None, partition=0)

    def tls_has_refused_one():
        message = consumer.poll(1)
        value = (message is not None and message.value()) or b""
        if len(value) > 26 and (record := decode_record(value)).kind is Kind.DATA and not value.endswith(bytes(32)):
            header = value[:18] + (record.sequence + 1).to_bytes(8, "little")
            producer.produce(topic_of(node), header + b"\x17\x03\x03\x00\x20" + bytes(32), partition=0)
        producer.flush()
        return has_error(node, "TLS: ")

    with closing(Consumer({"bootstrap.servers": broker.address, "group.id": "test"})) as consumer:
        consumer.assign([TopicPartition(topic_of(node), 0, OFFSET_END)])
        eventually(tls_has_refused_one, seconds=SECONDS)
    assert figure(eu, "kafka_rejected") == rejected + 2
    exchange(us, eu, "forged")


def test_nodes_stop_cleanly_and_catch_up(regions):
    us, eu = regions
    eu.stop()
    write(us, {"missed": b"1"})
    eu.start()
    wait_for(regions, {"missed": b"1"})
    for node in us.nodes + eu.nodes:
        assert "Traceback" not in node.background.output()
        assert node.background.output().count("Connection refused") < 20, "an outage must not flood the log"


def test_sharded_regions(broker, tmp_path):
    options = [f"--kafka-brokers={broker.address}", "--kafka-topic-prefix=sharded", "--replication-factor=2"]
    with ExitStack() as stack:
        us, eu = regions_behind(stack, tmp_path, (3, 3), *options)
        for node in us.nodes + eu.nodes:
            node.wait_ready()
        exchange(us, eu, "sharded")


def deny_consumer_groups(address, properties):
    from confluent_kafka import admin

    login = dict(line.split("=") for line in properties.read_text().splitlines())
    client = admin.AdminClient({"bootstrap.servers": address, **login})
    groups = (admin.ResourceType.GROUP, "*", admin.ResourcePatternType.LITERAL)
    rule = admin.AclBinding(*groups, "User:app", "*", admin.AclOperation.ALL, admin.AclPermissionType.DENY)
    client.create_acls([rule])[rule].result()


def test_sasl_credentials_come_from_the_properties_file(tmp_path):
    address, controller = f"{HOST}:{free_port()}", f"{HOST}:{free_port()}"
    login_module = "org.apache.kafka.common.security.plain.PlainLoginModule"
    users = 'username="app" password="right-secret" user_app="right-secret"'
    settings = [
        f"controller.quorum.voters=1@{controller}",
        f"listeners=SASL_PLAINTEXT://{address},CONTROLLER://{controller}",
        f"advertised.listeners=SASL_PLAINTEXT://{address}",
        "listener.security.protocol.map=SASL_PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
        "inter.broker.listener.name=SASL_PLAINTEXT",
        "sasl.enabled.mechanisms=PLAIN",
        "sasl.mechanism.inter.broker.protocol=PLAIN",
        f"listener.name.sasl_plaintext.plain.sasl.jaas.config={login_module} required {users};",
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found=true",
    ]
    properties = tmp_path / "kafka.properties"
    text = "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.username=app\nsasl.password={}\n"
    properties.write_text(text.format("wrong-secret"))
    with running_broker(tmp_path, *settings), ExitStack() as stack:
        us, eu = regions_behind(
            stack, tmp_path, (1, 1), f"--kafka-brokers={address}", f"--kafka-properties={properties}"
        )
        output = us.nodes[0].background.output
        eventually(lambda: any("event=kafka" in line and "uthentication" in line for line in output().splitlines()))
        assert "wrong-secret" not in output()
        us.stop()
        eu.stop()
        properties.write_text(text.format("right-secret"))
        deny_consumer_groups(address, properties)
        for region in (us, eu):
            region.nodes[0].start()
        exchange(us, eu, "sasl")
        assert "Group authorization failed" not in us.nodes[0].background.output()

        properties.write_text("no.such.property=1\n")
        us.nodes[0].launch()
        assert us.nodes[0].background.process.wait(SECONDS) != 0
        assert "kafka.properties: No such configuration property" in us.nodes[0].background.output()


def test_topics_close_their_segments_so_that_retention_holds(broker, admin, tmp_path):
    from confluent_kafka.admin import ConfigResource, NewTopic

    def segment_ms(node):
        topic = ConfigResource("topic", f"aged.everwrite.{node}")
        return admin.describe_configs([topic])[topic].result()["segment.ms"].value

    # As an earlier release and as an operator would have created them.
    for node, config in {"us.us-0": {}, "us.us-1": {"segment.ms": "70000"}}.items():
        topic = NewTopic(f"aged.everwrite.{node}", 1, config={"retention.ms": "600000", **config})
        admin.create_topics([topic])[topic.topic].result()
    with ExitStack() as stack:
        us, eu = regions_behind(
            stack, tmp_path, (2, 1), f"--kafka-brokers={broker.address}", "--kafka-topic-prefix=aged"
        )
        for node in us.nodes + eu.nodes:
            node.wait_ready()
        exchange(us, eu, "segments")
        eventually(lambda: [*map(segment_ms, ("us.us-0", "us.us-1", "eu.eu-0"))] == ["600000", "70000", "600000"])
