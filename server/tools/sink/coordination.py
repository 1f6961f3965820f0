"""What the instances of a sink share through Kafka: its topics, which instance is active, and the checkpoint."""

import time
from contextlib import closing
from typing import Any, Final

import msgspec

from everwrite.errors import ConfigError, EverwriteError, UnreachableError
from everwrite.server.common.util.versioned_json import decode_versioned
from everwrite.server.replication.replicator.network.kafka_client import kafka_library

__all__ = ["TIMEOUT_SECONDS", "Checkpoint", "SinkElection", "Topics"]

TIMEOUT_SECONDS: Final = 15.0
VERSION: Final = 1
_KEY: Final = b"checkpoint"


class Checkpoint(msgspec.Struct, frozen=True):
    """The cursor after the published events, and the keys that it is about."""

    cursor: str
    prefix: bytes
    database: int
    version: int = VERSION
    format: str = "delta"


class Topics:
    """The `events` topic of a sink, and the topic of its checkpoints. `settings` are librdkafka's properties."""

    def __init__(self, settings: dict[str, Any], events: str) -> None:
        self.settings = settings
        self.events = events
        self.checkpoints = f"{events}.checkpoints"
        self.sink_id = f"everwrite-sink-{events}"

    def create(self) -> None:
        """Create those that are missing, with the broker's defaults. Raises `ConfigError` or `UnreachableError`."""
        kafka = kafka_library()
        try:
            admin = kafka.admin.AdminClient(self.settings)
        except kafka.KafkaException as error:
            raise ConfigError(f"Kafka's settings: {error.args[0].str()}") from None
        try:
            existing = admin.list_topics(timeout=TIMEOUT_SECONDS).topics
        except kafka.KafkaException as error:
            admin.poll(0)  # logs the cause
            brokers = self.settings["bootstrap.servers"]
            raise UnreachableError(f"no answer from Kafka at {brokers}: {error.args[0].str()}") from None
        compacted = {"cleanup.policy": "compact", "segment.bytes": str(16 << 20)}
        for name, partitions, config in ((self.events, -1, {}), (self.checkpoints, 1, compacted)):
            try:
                if name not in existing:
                    topic = kafka.admin.NewTopic(name, partitions, config=config)
                    admin.create_topics([topic], request_timeout=TIMEOUT_SECONDS)[name].result()
            except kafka.KafkaException as error:
                if error.args[0].code() != kafka.KafkaError.TOPIC_ALREADY_EXISTS:
                    raise ConfigError(f"the topic {name} cannot be created: {error.args[0].str()}") from None

    def write_checkpoint(self, producer: Any, checkpoint: Checkpoint) -> None:
        """Add a checkpoint to the producer's transaction."""
        producer.produce(self.checkpoints, msgspec.json.encode(checkpoint), _KEY, partition=0)

    def read_checkpoint(self) -> Checkpoint | None:
        """The last committed checkpoint. Call it after fencing other producers. Raises `KafkaException`."""
        kafka = kafka_library()
        own = {"group.id": self.sink_id, "enable.auto.commit": False, "enable.partition.eof": True}
        own |= {"isolation.level": "read_committed", "auto.offset.reset": "earliest", "fetch.wait.max.ms": 10}
        with closing(kafka.Consumer(self.settings | own)) as consumer:
            low, high = consumer.get_watermark_offsets(kafka.TopicPartition(self.checkpoints, 0), TIMEOUT_SECONDS)
            start, value = high, None
            # The last offsets may be those of aborted transactions and their markers.
            while value is None and start > low:
                start = max(low, high - 16 * (high - start + 1))
                consumer.assign([kafka.TopicPartition(self.checkpoints, 0, start)])
                value = _last_value(consumer)
        try:
            return None if value is None else decode_versioned(value, Checkpoint, VERSION, self.checkpoints)
        except msgspec.DecodeError:
            raise EverwriteError(f"the last record of the topic {self.checkpoints} is not a checkpoint") from None


def _last_value(consumer: Any) -> bytes | None:
    kafka, value = kafka_library(), None
    while (message := consumer.poll(TIMEOUT_SECONDS)) is not None:
        if message.error() is None:
            value = message.value()
        elif message.error().code() == kafka.KafkaError._PARTITION_EOF:
            return value
        else:
            raise kafka.KafkaException(message.error())
    raise kafka.KafkaException(kafka.KafkaError(kafka.KafkaError._TIMED_OUT))


class SinkElection:
    """The active instance is the member of a consumer group that has the first partition of the checkpoints.

    It is only for liveness: the transactional id fences an instance that wrongly believes itself active.
    """

    def __init__(self, topics: Topics) -> None:
        defaults = {"session.timeout.ms": 10_000, "heartbeat.interval.ms": 1000}
        own = {"group.id": topics.sink_id, "enable.auto.commit": False}
        # With this strategy a new member takes nothing away from the active one.
        own["partition.assignment.strategy"] = "cooperative-sticky"
        self._consumer = kafka_library().Consumer(defaults | topics.settings | own)
        self._consumer.subscribe([topics.checkpoints])

    def is_active(self, wait_seconds: float = 0.0) -> bool:
        """Whether this instance should publish. It must be called often. Raises `KafkaException` if it is denied."""
        kafka, deadline = kafka_library(), time.monotonic() + wait_seconds
        while True:
            while (message := self._consumer.poll(0)) is not None:
                if message.error() is not None and message.error().name().endswith("AUTHORIZATION_FAILED"):
                    raise kafka.KafkaException(message.error())
            active = any(each.partition == 0 for each in self._consumer.assignment())
            if active or time.monotonic() >= deadline:
                return active
            time.sleep(0.05)

    def close(self) -> None:
        """Leave the group, so that a standby takes over at once."""
        self._consumer.close()
