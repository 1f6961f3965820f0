"""Debezium's envelope, and the settings of the Kafka client."""

import json
from unittest.mock import MagicMock

import pytest

from everwrite.client import Client
from everwrite.errors import ConfigError, EverwriteError
from everwrite.feed.events import Change
from everwrite.server.replication.replicator.network.kafka_client import kafka_settings
from everwrite.server.tools.sink.envelope import Envelopes
from everwrite.server.tools.sink.publisher import Options, Sink
from everwrite.server.tools.sink.records import TableRecords
from tests.server.commands.auth.conftest import running

STAMP = {"region": "eu", "origin": 0xABC0001, "timestamp": 1_800_000_000_000 << 16 | 3}


def envelope(change):
    return json.loads(Envelopes('shop "1"', "1.2.3", 4).encode(change, 99))


@pytest.mark.parametrize("form", ["delta", "table"])
def test_a_second_snapshot_truncates_the_topic_or_stops_the_sink(form):
    producer, sink = MagicMock(), Sink(None, MagicMock(events="shop"), Options(format=form))
    producer.list_topics().topics["shop"].partitions = [0, 1]
    sink._announce(producer, Change("snapshot_begin"), 99, resumed=False)
    if form == "table":
        with pytest.raises(EverwriteError, match="lacks published changes"):
            sink._announce(producer, Change("snapshot_begin"), 99, resumed=True)
    else:
        sink._announce(producer, Change("snapshot_begin"), 99, resumed=True)
    assert [json.loads(call.args[1])["op"] for call in producer.produce.mock_calls] == ["t", "t"] * (form == "delta")


def test_a_write():
    change = Change("set", b"k", "string", b"v", expires_at_ms=7, part="-state", snapshot=True, **STAMP)
    assert envelope(change) == {
        "before": None,
        "after": {"key": "k", "type": "string", "value": "v", "expires_at_ms": 7},
        "source": {
            "version": "1.2.3",
            "connector": "everwrite",
            "name": 'shop "1"',
            "db": "4",
            "id": change.id,
            "event": "set",
            "region": "eu",
            "snapshot": "true",
            "ts_ms": 1_800_000_000_000,
        },
        "op": "r",
        "ts_ms": 99,
    }


def test_every_byte_survives():
    for byte in range(256):
        data = b"a%cb" % byte
        after = envelope(Change("set", data, "string", data, **STAMP))["after"]
        assert ("encoding" in after) == (byte > 127)
        assert after["key"] == after["value"]
        assert byte > 127 or after["value"].encode() == data


@pytest.mark.parametrize(
    ("change", "op", "before", "after"),
    [
        (
            Change("update", b"k", "set", elements={b"m": None}),
            "u",
            None,
            {"key": "k", "type": "set", "elements": {"m": None}},
        ),
        (Change("set", b"k", "json", b"[1]"), "u", None, {"key": "k", "type": "json", "value": "[1]"}),
        (Change("expire", b"k", "hash"), "d", {"key": "k", "type": "hash"}, None),
        (Change("snapshot_begin"), "t", None, None),
    ],
)
def test_operations(change, op, before, after):
    found = envelope(change)
    assert (found["op"], found["before"], found["after"], found["source"]["event"]) == (op, before, after, change.op)


def test_a_file_of_properties(tmp_path):
    file = tmp_path / "kafka.properties"
    file.write_bytes(b"\xef\xbb\xbf# comment\r\n\r\nbootstrap.servers = a:1\r\nsasl.password=x=#y\r\n")
    assert kafka_settings(None, file).items() >= {("bootstrap.servers", "a:1"), ("sasl.password", "x=#y")}
    assert kafka_settings("b:2", file)["bootstrap.servers"] == "b:2"
    file.write_text("a=b\nsecret\n")
    with pytest.raises(ConfigError, match=r"line 2: expected name=value$"):
        kafka_settings("b:2", file)
    with pytest.raises(ConfigError, match="no Kafka brokers"):
        kafka_settings(None, None)


def test_table_rows_hold_whole_keys(tmp_path):
    commands = "HSET h a 1; HSET h b 2; RPUSH l b; LPUSH l c; SET s v; EXPIRE s 100; DEL s"
    records, rows = TableRecords("shop", "1", 0), []
    with running(tmp_path) as server, server.connect() as peer:
        assert peer.ask("EW.CHANGES", "STATE", "x") == b"-ERR STATE takes DELTA or FULL, or MIRROR for an export\r\n"
        with Client(f"redis://127.0.0.1:{server.node.ports['redis']}") as client:
            feed = iter(client.watch(full_state=True))
            for command in [*map(str.split, commands.split(";")), ("HSET", "h", "a", "x" * 2_000_000)]:
                peer.ask(*command)
                payload = json.loads(records.value(next(feed), 1))["payload"]
                rows.append((payload["op"], (payload["after"] or payload["before"])["value"]))
    values = ['{"a":"1"}', '{"a":"1","b":"2"}', '["b"]', '["c","b"]', "v", "v", None, None]
    assert rows == list(zip("ccccccdc", values, strict=True))
    assert payload["source"]["event"] == "omitted"


def test_a_table_row_holds_a_whole_document(tmp_path):
    records, rows = TableRecords("shop", "1", 0), []
    with running(tmp_path) as server, Client(f"redis://127.0.0.1:{server.node.ports['redis']}") as client:
        feed = iter(client.watch(full_state=True))
        for path, value in (("$", {"a": 1}), ("$.b", [2]), ("$.c", "x" * 2_000_000)):
            client.json(b"k").set(path, value)
            payload = json.loads(records.value(next(feed), 1))["payload"]
            rows.append((payload["source"]["event"], payload["after"]["type"], payload["after"]["value"]))
    assert rows == [("set", "json", '{"a":1}'), ("set", "json", '{"a":1,"b":[2]}'), ("omitted", "json", None)]


def test_the_table_format_refuses_what_it_cannot_express():
    with pytest.raises(ConfigError, match="excludes --snapshot when_needed"):
        Options(format="table", snapshot="when_needed")
    with pytest.raises(EverwriteError, match="needs all nodes upgraded"):
        TableRecords("shop", "1", 0).value(Change("ttl", b"k", "string"), 1)
