"""`everwrite kafka-sink` between real nodes and a real broker."""

import json
import signal
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
import redis

from everwrite import open as open_store
from tests.cluster.processes import HOST, Background, client, everwrite, running_lab, running_node, running_region
from tests.support import eventually


class Reader:
    """The committed records of a topic, and the strings that they amount to."""

    def __init__(self, broker, topic):
        from confluent_kafka import Consumer, TopicPartition

        self._consumer = Consumer({"bootstrap.servers": broker.address, "group.id": "test", "log_level": 0})
        self._consumer.assign([TopicPartition(topic, 0, 0)])
        self.records, self.strings = [], {}

    def close(self):
        self._consumer.close()

    def until(self, condition):
        def read():
            for message in self._consumer.consume(1000, 0.05):
                if message.error() is None:
                    self._take(message.key(), message.value() and json.loads(message.value()))
            return condition()

        eventually(read, seconds=90, what="the topic has the records")

    def _take(self, key, envelope):
        self.records.append((key, envelope and envelope["op"]))
        if envelope is None:
            self.strings.pop(key, None)
        elif envelope["op"] == "t":
            self.strings.clear()
        elif envelope["after"] is not None:
            self.strings[key] = envelope["after"].get("value", envelope["source"]["event"])


def arguments(broker, topic, *nodes):
    source = ",".join(f"{HOST}:{node.redis_port}" for node in nodes)
    return ["kafka-sink", topic, f"--brokers={broker.address}", f"--from=redis://{source}"]


@contextmanager
def running_sink(folder, name, *words):
    (folder / "kafka.properties").write_text("session.timeout.ms=3000\nheartbeat.interval.ms=300\n")
    sink = Background([*words, "--kafka-config=kafka.properties"], folder, name)
    try:
        yield sink
    finally:
        sink.end()
        print(sink.output())


def test_a_secured_sink_publishes_a_snapshot_and_resumes(broker, tmp_path):
    (tmp_path / "password").write_text("secret-of-both\n")
    with ExitStack() as stack:
        node = stack.enter_context(running_node(tmp_path))
        writer = stack.enter_context(node.client())
        rules = "on >secret-of-both %R~order:* +ew.changes +get +scan +info +@connection"
        writer.execute_command("ACL", "SETUSER", "sink", *rules.split())

        def run(*more, status=0):
            login = ["--user=sink", "--password-file=password", "--no-follow", "--output=json"]
            done = everwrite(*arguments(broker, "orders", node), *login, *more, cwd=tmp_path, check=False)
            assert done.returncode == status, done.stderr
            return done.stderr if status else json.loads(done.stdout)["published"]

        writer.mset({"order:1": "a", "order:2": "b", "other": "c"})
        assert run() == 2
        writer.set("order:1", "changed")
        writer.delete("order:2")
        writer.set("order:large", b"x" * 2_000_000)
        assert "key 'order:large' has 2,000," in run(status=1)
        assert run("--omit-oversized") == 3
        assert run() == 0
        assert "has the prefix ''" in run("--prefix=order:", status=2)
        reader = stack.enter_context(closing(Reader(broker, "orders")))
        reader.until(lambda: len(reader.records) >= 6)
        assert reader.records == [
            (b"order:1", "r"), (b"order:2", "r"), (b"order:1", "u"), (b"order:2", "d"), (b"order:2", None),
            (b"order:large", "u"),
        ]  # fmt: skip
        assert reader.strings == {b"order:1": "changed", b"order:large": "omitted"}

        writer.delete("order:1", "order:large")
        writer.set("order:3", "new")
        node.background.stop(signal.SIGTERM)
        with open_store(tmp_path / "data") as store:
            store.compact()
        node.start()
        assert "the cursor has expired" in run(status=1)
        assert run("--snapshot=when_needed") == 1
        reader.until(lambda: reader.strings == {b"order:3": "new"})


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param(["databases.1.scope=regional"], marks=pytest.mark.soak),
        ["buckets.job:.scope=regional", "buckets.job:.keeper=us-east"],
    ],
)
def test_a_sink_of_regional_keys_waits_for_its_region(settings, broker, tmp_path):
    with ExitStack() as stack:
        lab, readers, sinks = stack.enter_context(running_lab(tmp_path, regions=2)), [], []

        def write(region, database, key):
            with client(lab.port(region), db=database) as writer:
                eventually(lambda: succeeds(writer.mset, {key: region}))

        node = f"--node={HOST}:{lab.port('us-east', 'http')}"
        everwrite("config", "set", *settings, node, cwd=tmp_path)
        write("eu-west", 1, "job:other")
        for database, prefix in enumerate(["mean", ""]):
            write("us-east", database, "job:before")
            topic = f"{tmp_path.name}-{database}"
            options = (
                f"--prefix={prefix}",
                f"--brokers={broker.address}",
                f"--from={HOST}:{lab.port('us-east')}/{database}",
            )
            sinks.append(stack.enter_context(running_sink(tmp_path, topic, "kafka-sink", topic, *options)))
            eventually(lambda: "event=snapshot_end" in sinks[-1].output(), seconds=90)
            readers.append(stack.enter_context(closing(Reader(broker, topic))))

        lab.control("kill", "us-east")
        write("eu-west", 0, "meanwhile")
        readers[0].until(lambda: b"meanwhile" in readers[0].strings)
        eventually(lambda: any(f"event={name}" in sinks[1].output() for name in ("feed_failed", "rewind")))
        lab.control("start", "us-east")
        write("us-east", 1, "job:after")
        readers[1].until(lambda: len(readers[1].strings.keys() - {b"job:before"}))
        assert readers[1].strings == {b"job:before": "us-east", b"job:after": "us-east"}


def test_nothing_is_lost_when_a_node_the_sink_or_the_broker_dies(broker, tmp_path):
    with ExitStack() as stack:
        region = stack.enter_context(running_region(tmp_path, 3, "--durability=os"))
        writer, expected = stack.enter_context(region.nodes[2].client()), {}
        words = arguments(broker, "failover", *region.nodes[:2])
        active = stack.enter_context(running_sink(tmp_path, "first", *words))
        eventually(lambda: "event=snapshot_end" in active.output(), seconds=90)
        standby = stack.enter_context(running_sink(tmp_path, "second", *words))
        eventually(lambda: "event=standby" in standby.output())
        reader = stack.enter_context(closing(Reader(broker, "failover")))

        def write(name):
            batch = {f"{name}:{number}".encode(): name for number in range(500)}
            eventually(lambda: succeeds(writer.mset, batch))
            expected.update(batch)

        def published():
            reader.until(lambda: reader.strings == expected)

        write("healthy")
        published()
        assert "event=active" not in standby.output()

        write("before a node dies")
        region.nodes[0].end()
        write("without the node")
        published()

        active.process.send_signal(signal.SIGSTOP)
        write("while the sink is frozen")
        published()
        assert "event=active resumed=True" in standby.output()
        records = len(reader.records)
        active.process.send_signal(signal.SIGCONT)
        write("after it has thawed")
        published()
        assert len(reader.records) == records + 500

        broker.stop()
        try:
            write("while Kafka is down")
        finally:
            broker.start()
        published()
        assert [sink.stop(signal.SIGTERM) for sink in (active, standby)] == [0, 0]


def succeeds(function, *args):
    with suppress(redis.RedisError):  # while a leader is elected
        return function(*args)
