"""The Kafka sink beside a bare producer that sends the same records to the same broker.

The sink works off a backlog of SETs in a node's log. The bare producer has the sink's settings, but no transactions,
and its records are ready in memory. Needs the extra `kafka` and tests/support/install_kafka.

    python -m bench.tools.kafka_sink
"""

from __future__ import annotations

import argparse
import random
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import everwrite
from bench.harness.processes import HOST, environment, running_node
from everwrite.server.replication.replicator.network.kafka_client import kafka_library, kafka_settings
from everwrite.server.tools.sink.coordination import Checkpoint, Topics
from everwrite.server.tools.sink.envelope import Envelopes
from everwrite.server.tools.sink.publisher import PRODUCER_DEFAULTS, Options, Sink
from tests.support.kafka import running_broker

VALUE_BYTES = 100


def bare_rate(settings: dict[str, Any], records: list[tuple[bytes, bytes]]) -> float:
    """Records a second, until the broker has acknowledged all."""
    producer = kafka_library().Producer(PRODUCER_DEFAULTS | settings | {"enable.idempotence": True})
    produce = producer.produce
    produce("bare", b"", b"")
    producer.flush()
    began = time.perf_counter()
    for value, key in records:
        while True:
            try:
                produce("bare", value, key)
                break
            except BufferError:
                producer.poll(0.005)
    producer.flush()
    return len(records) / (time.perf_counter() - began)


def sink_rate(topics: Topics, address: str, cursor: str, events: int) -> float:
    """Events a second, from the sink's first request for the feed until its last commit."""
    producer = kafka_library().Producer(topics.settings)
    topics.write_checkpoint(producer, Checkpoint(cursor, b"", 0))
    producer.flush()
    times: list[float] = []

    def connect() -> everwrite.Client:
        times[:] = [time.perf_counter()]
        return everwrite.Client(address)

    sink = Sink(connect, topics, Options(follow=False))
    sink.run(lambda: times.append(time.perf_counter()))
    assert sink.published == events
    return events / (times[-1] - times[0])


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--events", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    rng = random.Random(1)
    with (
        tempfile.TemporaryDirectory() as folder,
        running_broker(Path(folder), quick=False) as broker,
        running_node(Path(folder), "--durability=os") as node,
        node.client() as writer,
        everwrite.Client(address := f"{HOST}:{node.redis_port}") as client,
    ):
        feed, topics = client.watch(), Topics(kafka_settings(broker.address, None), "sink")
        cursor, encode, records = feed.cursor, Envelopes("sink", "0.1.0", 0).encode, list[tuple[bytes, bytes]]()
        topics.create()
        for start in range(0, arguments.events, 200):
            numbers = range(start, min(start + 200, arguments.events))
            writer.mset({f"key:{number:012}": rng.randbytes(VALUE_BYTES // 2).hex() for number in numbers})
        while len(records) < arguments.events:
            records += [(encode(change, change.timestamp_ms), change.key) for change in feed.poll()]
        # The first round warms up the broker's JIT compiler.
        _, *rounds = [
            (bare_rate(topics.settings, records), sink_rate(topics, address, cursor, arguments.events))
            for _ in range(1 + arguments.rounds)
        ]
        print("; ".join(f"{name}: {value}" for name, value in environment(Path(folder)).items()))
    ratios = [sink / bare for bare, sink in rounds]
    bare, sink = (statistics.median(column) for column in zip(*rounds, strict=True))
    print(
        f"\n| record | bare producer/s | sink/s | ratio |\n|---|---|---|---|\n| {len(records[0][0])} B | {bare:,.0f} ",
        end="",
    )
    print(f"| {sink:,.0f} | {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) |")


if __name__ == "__main__":
    main()
