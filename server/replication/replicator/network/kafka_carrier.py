"""The Kafka client of the tunnel. Each node reads partition 0 of its own topic, and writes to those of its peers."""

import logging
import math
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any, Final

import trio

from everwrite.errors import ConfigError
from everwrite.server.common.settings.node_config import Kafka, NodeConfig
from everwrite.server.replication.protocol.wire.tunnel_records import NodeName
from everwrite.server.replication.replicator.network.kafka_client import kafka_library, kafka_settings
from everwrite.server.replication.replicator.network.tunnel import Tunnel

__all__ = ["KAFKA_DESCRIPTORS", "KafkaCarrier", "kafka_tunnel"]

logger = logging.getLogger("everwrite.replication")

POLL_SECONDS: Final = 0.25
REQUEST_SECONDS: Final = 3.0
READY_SECONDS: Final = 4.0  # less than the dial timeout, so that the dial fails with Kafka's reason
# Live connections carry a heartbeat every second. A new consumer cures a deleted topic and whatever else stalls one.
SILENCE_SECONDS: Final = 15.0
LOG_SECONDS: Final = 60.0
BATCH_RECORDS: Final = 1024  # for each turn of the event loop; `queued.max.messages.kbytes` bounds their size
# Kafka deletes only whole segments, and by default closes one after a week or 1 GiB.
TOPIC_CONFIG: Final = {"retention.ms": "600000", "segment.ms": "600000"}
KAFKA_DESCRIPTORS: Final = 256  # broker connections, and the inner ends of socket pairs

# The properties file can override these.
_DEFAULTS: Final = {
    "socket.nagle.disable": True,
    "reconnect.backoff.max.ms": 2000,
    "topic.metadata.refresh.interval.ms": 3000,  # a peer's topic appears when the peer first starts
    "allow.auto.create.topics": False,
}
# The sender's log is the durable copy, and sequence numbers catch duplicates and reordering.
_PRODUCER_DEFAULTS: Final = {
    "acks": 1,
    "linger.ms": 1,
    "message.timeout.ms": int(READY_SECONDS * 1000),
    "queue.buffering.max.kbytes": 64 << 10,
}
_CONSUMER_DEFAULTS: Final = {
    "queued.max.messages.kbytes": 16 << 10,
    "fetch.queue.backoff.ms": 10,
    "max.partition.fetch.bytes": 4 << 20,
}
_CONSUMER_REQUIRED: Final = {"enable.auto.commit": False, "auto.offset.reset": "latest"}


def kafka_tunnel(config: NodeConfig) -> Tunnel | None:
    """The tunnel of a node that has `kafka` settings. Raises `ConfigError`."""
    if config.kafka is None:
        return None
    own = NodeName(config.region, config.node)
    return Tunnel(own, config.kafka.regions, KafkaCarrier(config.kafka, config.cluster, own))


class KafkaCarrier:
    """Delivers the records of the node `own` to other nodes, usually once and in order.

    Raises `ConfigError` without confluent-kafka, or for invalid properties.
    """

    def __init__(self, config: Kafka, cluster: str, own: NodeName) -> None:
        self._kafka = kafka_library()
        self._prefix = f"{config.topic_prefix}.{cluster}"
        self._topic = self._topic_of(own)
        self._settings = {"client.id": self._topic, **_DEFAULTS, **kafka_settings(config.brokers, config.properties)}
        # The library would log every failed reconnect, 20 a second; `_on_error` logs them sparingly.
        self._settings |= {"error_cb": self._on_error, "log_level": 2}
        self._ready = trio.Event()
        self._problem = "no broker has answered yet"
        self._client_error = ""
        self._logged_at = -math.inf
        self._on_undelivered: Callable[[bytes, str], None] = lambda record, reason: None
        self._retired: list[Any] = []  # producers
        try:
            self._producer = self._new_producer()
        except self._kafka.KafkaException as error:
            raise ConfigError(f"kafka.properties: {_text(error)}") from None

    async def run(self, on_record: Callable[[bytes], None], on_undelivered: Callable[[bytes, str], None]) -> None:
        """Until cancelled, report each record for this node, and each of its own that failed, with the reason."""
        self._on_undelivered = on_undelivered
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._poll_producer)
                while True:
                    try:
                        await trio.to_thread.run_sync(self._consume, on_record, limiter=trio.CapacityLimiter(1))
                    except self._kafka.KafkaException as error:
                        self._note(f"cannot read or create the topic {self._topic}: {_text(error)}")
                        await trio.sleep(1)
        finally:
            self._producer.flush(POLL_SECONDS)  # the goodbyes
            self._producer.purge(blocking=False)

    async def wait_ready(self) -> None:
        """Wait until records for this node are received. Raises `ConnectionError` if that takes too long."""
        with trio.move_on_after(READY_SECONDS):
            return await self._ready.wait()
        raise ConnectionError(self._problem)

    async def send(self, to: NodeName, record: bytes) -> None:
        """Queue a record, waiting while the queue is full. Raises `ConnectionError`."""
        while True:
            try:
                self._producer.produce(self._topic_of(to), record, partition=0)
            except BufferError:
                await trio.sleep(0.01)
                self._producer.poll(0)
            except self._kafka.KafkaException as error:
                raise ConnectionError(f"cannot write to the topic {self._topic_of(to)}: {_text(error)}") from None
            else:
                return

    def forget_recipients(self) -> None:
        """Release what is kept for each node that was sent to. Queued records may be reported as failed.

        A producer never forgets a topic, so it is replaced.
        """
        try:
            fresh = self._new_producer()
        except self._kafka.KafkaException as error:
            self._note(f"cannot replace the producer: {_text(error)}")
            return
        self._retired.append(self._producer)
        self._producer = fresh

    def _new_producer(self) -> Any:
        reports = {"delivery.report.only.error": True, "on_delivery": self._on_delivery}
        return self._kafka.Producer({**_PRODUCER_DEFAULTS, **self._settings, **reports})

    def _topic_of(self, name: NodeName) -> str:
        return f"{self._prefix}.{name.region}.{name.node}"

    async def _poll_producer(self) -> None:
        while True:
            await trio.sleep(POLL_SECONDS)
            try:
                self._producer.poll(0)
                if self._retired:
                    await self._close_retired()
            except self._kafka.KafkaException as error:
                self._note(f"the producer has failed: {_text(error)}")

    async def _close_retired(self) -> None:
        retired, self._retired = self._retired, []
        for producer in retired:
            producer.purge(blocking=False)
            producer.poll(0)
        # Dropping the last reference waits for the producer's threads.
        del producer
        await trio.to_thread.run_sync(retired.clear)

    def _on_delivery(self, error: Any, message: Any) -> None:
        if error is not None:
            self._on_undelivered(message.value(), f"cannot write to the topic {message.topic()}: {error.str()}")

    def _on_error(self, error: Any) -> None:
        # "All brokers are down" follows the error that says why.
        if error.code() != self._kafka.KafkaError._ALL_BROKERS_DOWN:
            self._client_error = error.str()
            self._log(self._client_error)

    def _note(self, problem: str) -> None:
        self._problem = f"{problem} (last client error: {self._client_error})" if self._client_error else problem
        self._log(self._problem)

    def _log(self, problem: str) -> None:
        if (now := time.monotonic()) >= self._logged_at + LOG_SECONDS:
            self._logged_at = now
            logger.warning("kafka: %s [event=kafka]", problem)

    # -- in the consumer's thread -----------------------------------------------------------------

    def _consume(self, on_record: Callable[[bytes], None]) -> None:
        """Read from the end of the topic until it falls silent. Older records belong to connections that are over."""

        def hand_over(records: list[bytes]) -> None:
            for record in records:
                on_record(record)

        # The library requires a group, but the consumer neither joins it nor commits offsets.
        settings = {"group.id": self._topic, **_CONSUMER_DEFAULTS, **self._settings, **_CONSUMER_REQUIRED}
        with closing(self._kafka.Consumer(settings)) as consumer:
            consumer.assign([self._kafka.TopicPartition(self._topic, 0, self._end_offset(consumer))])
            self._client_error = ""
            trio.from_thread.run_sync(self._ready.set)
            heard_at = time.monotonic()
            while time.monotonic() < heard_at + SILENCE_SECONDS:
                trio.from_thread.check_cancelled()
                records = []
                if (first := consumer.poll(POLL_SECONDS)) is not None:
                    for message in (first, *consumer.consume(BATCH_RECORDS, 0)):
                        if message.error() is None:
                            records.append(message.value() or b"")
                        # The library looks up the unused group's coordinator, which Kafka's ACLs need not allow.
                        elif message.error().code() != self._kafka.KafkaError.GROUP_AUTHORIZATION_FAILED:
                            self._note(f"cannot read the topic {self._topic}: {message.error().str()}")
                if records:
                    trio.from_thread.run_sync(hand_over, records)
                    heard_at = time.monotonic()

    def _end_offset(self, consumer: Any) -> int:
        """The end of this node's topic, which is created if it is missing. Raises `KafkaException`."""
        kafka = self._kafka
        error = consumer.list_topics(self._topic, REQUEST_SECONDS).topics[self._topic].error
        trio.from_thread.check_cancelled()
        if error is not None and error.code() == kafka.KafkaError.UNKNOWN_TOPIC_OR_PART:
            admin = kafka.admin.AdminClient(self._settings)
            topic = kafka.admin.NewTopic(self._topic, 1, config=TOPIC_CONFIG)
            admin.create_topics([topic], request_timeout=REQUEST_SECONDS)[self._topic].result()
            return 0
        if error is not None:
            raise kafka.KafkaException(error)
        self._limit_segments()
        offsets = consumer.get_watermark_offsets(kafka.TopicPartition(self._topic, 0), REQUEST_SECONDS)
        return int(offsets[1] if offsets is not None else kafka.OFFSET_END)

    def _limit_segments(self) -> None:
        """Add segment.ms to a topic that an earlier release has created. An operator's own settings stay."""
        kafka = self._kafka
        admin, topic = kafka.admin.AdminClient(self._settings), kafka.admin.ConfigResource("topic", self._topic)
        try:
            config = admin.describe_configs([topic], request_timeout=REQUEST_SECONDS)[topic].result()
            if config["retention.ms"].value == TOPIC_CONFIG["retention.ms"] and config["segment.ms"].is_default:
                operation = kafka.admin.AlterConfigOpType.SET
                topic.add_incremental_config(
                    kafka.admin.ConfigEntry("segment.ms", TOPIC_CONFIG["segment.ms"], incremental_operation=operation)
                )
                admin.incremental_alter_configs([topic], request_timeout=REQUEST_SECONDS)[topic].result()
        except (kafka.KafkaException, KeyError) as error:
            logger.info("segment.ms of %s was not checked or set: %s [event=kafka_segments]", self._topic, error)


def _text(error: Exception) -> str:
    """The message of a `KafkaException`, which wraps a `KafkaError`."""
    cause = error.args[0]
    return str(cause.str() if hasattr(cause, "str") else cause)
