"""Publishes the change feed to Kafka. Each transaction holds events and the checkpoint after them."""

import logging
import math
import queue
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any, Final

from msgspec.structs import replace

from everwrite.client import Client
from everwrite.client.feed import TRANSIENT
from everwrite.errors import ConfigError, EverwriteError, TooLargeError, shown_key
from everwrite.feed.consumer import Fetched
from everwrite.feed.cursor import SnapshotMode, decode_cursor
from everwrite.feed.events import CONTROL, Change
from everwrite.server.common.settings.version import software_version
from everwrite.server.replication.replicator.network.kafka_client import kafka_library
from everwrite.server.tools.sink.coordination import TIMEOUT_SECONDS, Checkpoint, SinkElection, Topics
from everwrite.server.tools.sink.records import FORMATS

__all__ = ["PRODUCER_DEFAULTS", "Options", "Sink"]

logger = logging.getLogger("everwrite.sink")

# The partitioner is that of Java's producer, and so of Debezium. Lingering fills the batches of a backlog, and
# delays nothing, because every commit flushes.
PRODUCER_DEFAULTS: Final = {"partitioner": "murmur2_random", "compression.type": "lz4", "linger.ms": 100}
# How long a transaction grows while there is a backlog.
TRANSACTION_SECONDS: Final = 1.0
# Without events the cursor is still saved, or the log would be cut behind it.
IDLE_CHECKPOINT_SECONDS: Final = 10.0
POLL_SECONDS: Final = 0.25
RETRY_SECONDS: Final = 1.0


@dataclass(frozen=True, slots=True)
class Options:
    """What to publish. `omit_oversized`: drop the content of an event that Kafka would refuse, instead of failing.

    Without `follow`, the sink ends once it has caught up. `format` is one of `FORMATS`. Raises `ConfigError`.
    """

    prefix: bytes = b""
    database: int = 0
    snapshot: SnapshotMode = "initial"
    follow: bool = True
    omit_oversized: bool = False
    format: str = "delta"

    def __post_init__(self) -> None:
        if self.full_state and self.snapshot == "when_needed":
            raise ConfigError(
                "--format table excludes --snapshot when_needed: a second snapshot begins with a truncation, which "
                "Flink rejects and Debezium's transforms drop"
            )

    @property
    def full_state(self) -> bool:
        """Whether each record needs the whole key."""
        return self.format == "table"


class Sink:
    """One instance of a sink, active or standby. `connect()` makes a client of the database.

    Attributes:
        published: The events that this instance has committed.
        stop: Set it to end `run` after the current transaction.
    """

    def __init__(self, connect: Callable[[], Client], topics: Topics, options: Options) -> None:
        self.published = 0
        self.stop = threading.Event()
        self._connect = connect
        self._topics = topics
        self._options = options
        self._records = FORMATS[options.format](topics.events, software_version(), options.database)

    def run(self, on_commit: Callable[[], object] = lambda: None) -> None:
        """Publish whenever this instance is the active one. Outages of either side are waited out.

        Raises `EverwriteError` for what a retry cannot cure, such as an expired cursor or a missing permission.
        """
        kafka = kafka_library()
        with self._connect() as client:
            # A standby, too, should report a wrong address or login at once.
            client.watch(self._options.prefix, full_state=self._options.full_state)
        self._topics.create()
        with closing(SinkElection(self._topics)) as election:
            logger.info("waiting to become the active sink of %s [event=standby]", self._topics.events)
            while not self.stop.is_set():
                try:
                    if election.is_active(POLL_SECONDS):
                        self._publish(election, on_commit)
                except kafka.KafkaException as error:
                    cause = error.args[0]
                    if any(word in cause.name() for word in ("AUTH", "INVALID_ARG", "INVALID_RECORD", "TOO_LARGE")):
                        raise EverwriteError(f"Kafka refuses the sink: {cause.str()}") from None
                    logger.warning("Kafka: %s; resuming from the last checkpoint [event=kafka_failed]", cause.str())
                    self.stop.wait(RETRY_SECONDS)

    def _publish(self, election: SinkElection, on_commit: Callable[[], object]) -> None:
        topics, options = self._topics, self._options
        producer = kafka_library().Producer(PRODUCER_DEFAULTS | topics.settings | {"transactional.id": topics.sink_id})
        try:
            # Fences the instance before this one, and aborts its open transaction.
            producer.init_transactions(TIMEOUT_SECONDS)
            saved = self._checkpoint()
            logger.info("publishing to %s [event=active resumed=%s]", topics.events, bool(saved.cursor))
            saved_at = -math.inf
            with closing(_Prefetcher(self._connect(), options, saved.cursor)) as pages:
                while not self.stop.is_set() and election.is_active():
                    page = pages.take()
                    due = (
                        time.monotonic() >= saved_at + IDLE_CHECKPOINT_SECONDS and page and page.cursor != saved.cursor
                    )
                    if page is not None and (page.events or due):
                        page = self._commit(producer, pages, page, saved)
                        saved, saved_at = replace(saved, cursor=page.cursor), time.monotonic()
                        on_commit()
                    if page is not None and page.caught_up and not options.follow:
                        self.stop.set()
        except EverwriteError:
            # An open transaction would hold up the topic's consumers until it times out.
            with suppress(kafka_library().KafkaException):
                producer.abort_transaction(TIMEOUT_SECONDS)
            raise
        finally:
            producer.purge(blocking=False)
        if not self.stop.is_set():
            logger.warning("this instance is no longer the active sink [event=standby]")

    def _checkpoint(self) -> Checkpoint:
        prefix, database = self._options.prefix, self._options.database
        saved = self._topics.read_checkpoint() or Checkpoint("", prefix, database, format=self._options.format)
        if saved.format != self._options.format:
            raise ConfigError(f"the topic {self._topics.events} has --format {saved.format}: use that or another topic")
        if (saved.prefix, saved.database) != (prefix, database):
            raise ConfigError(
                f"the topic {self._topics.events} has the prefix {shown_key(saved.prefix)} of database "
                f"{saved.database}: use those or another topic, or delete {self._topics.checkpoints} to start again"
            )
        return saved

    def _commit(self, producer: Any, pages: _Prefetcher, page: Fetched, saved: Checkpoint) -> Fetched:
        """Publish `page`, and more of a backlog, in one transaction. Returns the last page."""
        producer.begin_transaction()
        deadline, count, resumed = time.monotonic() + TRANSACTION_SECONDS, 0, bool(saved.cursor)
        while True:
            count += self._produce(producer, page.events, resumed=resumed)
            resumed = True
            if page.caught_up or time.monotonic() >= deadline or (following := pages.take()) is None:
                break
            page = following
        producer.flush(TIMEOUT_SECONDS)  # makes room for the checkpoint
        try:
            self._topics.write_checkpoint(producer, replace(saved, cursor=page.cursor))
        except BufferError:
            raise _timed_out() from None
        producer.commit_transaction(TIMEOUT_SECONDS)
        self.published += count
        return page

    def _produce(self, producer: Any, changes: list[Change], *, resumed: bool) -> int:
        topic, now_ms, count = self._topics.events, time.time_ns() // 1_000_000, len(changes)
        key_of, encode, produce, refusals = (
            self._records.key,
            self._records.value,
            producer.produce,
            (BufferError, kafka_library().KafkaException),
        )
        for change in changes:
            op = change.op
            if op in CONTROL:
                count -= 1
                self._announce(producer, change, now_ms, resumed=resumed)
                continue
            if op == "omitted":
                self._note_oversized(f"the collection {shown_key(change.key)} is above 1 MiB", "use --format delta")
            try:
                produce(topic, encode(change, now_ms), key_of(change.key))
            except refusals:
                self._produce_refused(producer, change, now_ms)
            if op == "delete" or op == "expire":
                self._produce_patiently(producer, None, change.key)  # the tombstone, for log compaction
        producer.poll(0)
        return count

    def _produce_refused(self, producer: Any, change: Change, now_ms: int) -> None:
        kafka, value = kafka_library(), self._records.value(change, now_ms)
        try:
            self._produce_patiently(producer, value, change.key)
        except kafka.KafkaException as error:
            if error.args[0].code() != kafka.KafkaError.MSG_SIZE_TOO_LARGE:
                raise
            problem = f"the event of the key {shown_key(change.key)} has {len(value):,} bytes, more than Kafka takes"
            self._note_oversized(problem, "raise message.max.bytes here and max.message.bytes of the topic")
            bare = replace(change, op="omitted", value=None, elements=None, fields_expire_at_ms=None)
            self._produce_patiently(producer, self._records.value(bare, now_ms), change.key)

    def _note_oversized(self, problem: str, remedy: str) -> None:
        if not self._options.omit_oversized:
            raise TooLargeError(f"{problem}: {remedy}, or pass --omit-oversized") from None
        logger.warning("%s: its content is omitted [event=oversized]", problem)

    def _produce_patiently(self, producer: Any, value: bytes | None, key: bytes, partition: int = -1) -> None:
        """Produce a record, waiting for room in the producer's queue."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            with suppress(BufferError):
                producer.produce(self._topics.events, value, self._records.key(key), partition=partition)
                return
            if time.monotonic() >= deadline:
                raise _timed_out()
            producer.poll(0.005)

    def _announce(self, producer: Any, change: Change, now_ms: int, *, resumed: bool) -> None:
        topic = self._topics.events
        if change.op == "rewind":
            logger.warning("the region that is read now may lack published changes, or has other keys [event=rewind]")
        else:
            logger.info("%s [event=%s]", change.op.replace("_", " "), change.op)
        if change.op == "snapshot_begin" and resumed:
            if self._options.full_state:
                raise EverwriteError(
                    "the region that is read now lacks published changes, and a table's topic cannot be truncated: "
                    "start again when their region is back, use a new topic, or keep them with --snapshot never"
                )
            # Only within a partition is it ordered with the keys that it removes.
            for partition in producer.list_topics(topic, TIMEOUT_SECONDS).topics[topic].partitions:
                self._produce_patiently(producer, self._records.value(change, now_ms), b"\0truncate", partition)


def _timed_out() -> Exception:
    kafka = kafka_library()
    error: Exception = kafka.KafkaException(kafka.KafkaError(kafka.KafkaError._TIMED_OUT))
    return error


def _has_regional_keys(cursor: str, default: bool) -> bool:
    """`default` applies to an empty cursor, and to one that was saved under release 0.3."""
    regional = decode_cursor(cursor)[0].regional if cursor else None
    return default if regional is None else regional


class _Prefetcher:
    """Reads the feed in a thread, a page ahead, so that the node and the producer work at the same time."""

    def __init__(self, client: Client, options: Options, cursor: str) -> None:
        self._client = client
        self._pages: queue.Queue[Fetched | Exception] = queue.Queue(2)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._read, args=(options, cursor), name="feed", daemon=True)
        self._thread.start()

    def take(self) -> Fetched | None:
        """The next page, or None after a short wait. Raises what reading the feed has raised."""
        try:
            page = self._pages.get(timeout=POLL_SECONDS)
        except queue.Empty:
            return None
        if isinstance(page, Exception):
            raise page
        return page

    def close(self) -> None:
        """End the thread and close the client."""
        self._closed.set()
        self._client.close()
        while self._thread.is_alive():
            with suppress(queue.Empty):
                self._pages.get(timeout=0.01)

    def _read(self, options: Options, cursor: str) -> None:
        feed, regional = None, False
        while not self._closed.is_set():
            try:
                # Another region's feed would replace the topic's regional keys with its own.
                regional = _has_regional_keys(cursor, regional)
                self._client.stay_home(regional or not cursor)
                if feed is None:
                    feed = self._client.watch(
                        options.prefix,
                        cursor=cursor,
                        snapshot=options.snapshot,
                        retry_for=0,
                        full_state=options.full_state,
                    )
                events = feed.poll(POLL_SECONDS if options.follow else 0)
                cursor = feed.cursor
                self._pages.put(Fetched(events, cursor, feed.caught_up))
            except TRANSIENT as error:
                logger.warning("%s; retrying [event=feed_failed]", error)
                self._closed.wait(RETRY_SECONDS)
            except Exception as error:
                self._pages.put(error)
                return
