"""DUMP and RESTORE exchange values with a real Redis, and survive damaged payloads."""

from __future__ import annotations

import random
import struct
from typing import get_args

import pytest

from everwrite.server.commands.rdb import payloads
from everwrite.server.commands.rdb.hyperloglog import has_redis_hash
from everwrite.server.commands.rdb.kernels import crc64, encode_length, encode_strings
from everwrite.server.commands.rdb.values import Hash, List, RdbError, SortedSet, TooLarge, Value
from everwrite.server.commands.types import form_table
from everwrite.server.commands.types.forms import Form
from everwrite.types.table import TYPE_NAMES
from tests.support.differential import Both, decode

NUMBERS = [0, 127, 128, -1, 4095, -4096, 4096, -32768, 8388607, -2147483648, 2**63 - 1]
FILL = [
    ["set", "text", "text"], ["set", "number", -70000], ["set", "compressed", "abc" * 9000], ["set", "empty", ""],
    ["rpush", "list", *NUMBERS, "", "x" * 63, "y" * 200, "z" * 5000], ["rpush", "long list", *range(5000), "w" * 17000],
    ["sadd", "intset", 1, -70000], ["sadd", "set", "a", 1], ["sadd", "large set", *range(600)],
    ["zadd", "zset", 1.5, "a", "-inf", "b", 3, 4], ["zadd", "large zset", 0.1, "x" * 100, "inf", "y"],
    ["hset", "hash", "f", "v", 1, 2], ["hset", "large hash", "f", "v" * 100],
    ["hset", "ttls", "a", 1, "b", 2], ["hpexpireat", "ttls", 9000000000000, "fields", 1, "b"],
    ["hset", "large ttls", "a", "v" * 100, "b", 2, "c", 3],
    ["hpexpireat", "large ttls", 9000000000000, "fields", 1, "b"],
    ["hpexpireat", "large ttls", 8000000000000, "fields", 1, "c"],
    *(["xadd", "stream", f"{1 + at // 7}-{at % 7}", "f", at, *["g", "x"] * (at % 2)] for at in range(230)),
    ["xgroup", "create", "stream", "group", 0], ["xgroup", "createconsumer", "stream", "group", "idle"],
    ["xreadgroup", "group", "group", "reader", "count", 5, "streams", "stream", ">"],
    ["xdel", "stream", "1-3"], ["xtrim", "stream", "minid", "1-1"],
    ["xgroup", "create", "no entries", "g", "$", "mkstream"],
]  # fmt: skip


def sealed(body: bytes, version: int = 9) -> bytes:
    body += struct.pack("<H", version)
    return body + struct.pack("<Q", crc64(body))


def payloads_of_redis(both: Both) -> dict[bytes, bytes]:
    for words in FILL:
        assert not both.theirs.ask(*words).startswith(b"-")
    return {key: decode(both.theirs.ask("dump", key)) for key in sorted(decode(both.theirs.ask("keys", "*")))}


def compare_all(both: Both, keys: list[bytes]) -> None:
    both.compare_keys(*keys)
    both.run("""
        hpexpiretime ttls fields 2 a b / hpexpiretime "large ttls" fields 3 a b c / xpending stream group
        xinfo groups "no entries" / xadd stream 33-5 f v
    """)
    ours, theirs = (payloads.load(payload, 1 << 20) for payload in both.ask("dump", "stream"))
    for stream in (ours, theirs):
        for consumer in stream.groups[0].consumers:
            consumer.seen_ms = consumer.active_ms = 0
    assert ours == theirs


@pytest.mark.slow
def test_values_go_from_redis_and_back(both: Both) -> None:
    both.redis.require_real()  # it loads our payloads, which contain the time
    dumped = payloads_of_redis(both)
    for key, payload in dumped.items():
        assert both.ours.ask("restore", key, 0, payload) == b"+OK\r\n", key
    compare_all(both, list(dumped))
    for key in dumped:
        assert both.theirs.ask("restore", key, 0, decode(both.ours.ask("dump", key)), "replace") == b"+OK\r\n", key
    compare_all(both, list(dumped))
    for key in dumped:
        both.run([["rename", key, "moved"], ["move", "moved", 1], ["select", 1], ["copy", "moved", key, "db", 0]])
        both.run("flushdb / select 0")
    compare_all(both, list(dumped))


@pytest.mark.parametrize("count", [0, 50, 5000])
def test_a_hyperloglog_keeps_its_estimate(both: Both, count: int) -> None:
    both.theirs.ask("pfadd", "k", *range(count))
    both.ours.ask("restore", "k", 0, decode(both.theirs.ask("dump", "k")))
    both.run([["restore", "back", 0, decode(both.ours.ask("dump", "k"))], ["pfcount", "k"], ["pfcount", "back"]])


def test_a_hyperloglog_that_redis_6_has_never_counted_has_its_hash_function() -> None:
    header = b"HYLL" + bytes(11) + b"\x80"
    string = header + bytes(12_288)
    # A literal of 17 bytes, and then references to the byte before.
    compressed = b"\x10" + string[:17] + b"\xe0\xff\0" * 46 + b"\xe0\x86\0"
    payload = sealed(b"\0\xc3" + encode_length(len(compressed)) + encode_length(len(string)) + compressed)
    assert has_redis_hash(payloads.load(payload, 1 << 20))
    assert not has_redis_hash(payloads.load(payloads.dump(string), 1 << 20))


def test_options_and_errors(both: Both) -> None:
    good = payloads.dump(b"value")
    both.run("dump none / rpush taken a")
    for words in (
        ["taken", 0, good], ["taken", -1, good], ["k", -1, good], ["k", "x", good], ["k", 0, good, "now"],
        ["k", 0, good, "idletime"], ["k", 0, good, "idletime", -1], ["k", 0, good, "freq", 256],
        ["k", 0, good, "freq", 1, "idletime", 1], ["k", 0, good, "freq", "x"], ["k", 0, good[:-1] + b"?"], ["k", 0, ""],
        ["k", 0, sealed(b"\0\1v", 79)], ["taken", 0, sealed(b"\x63\1v"), "replace"], ["k", 0, sealed(b"\1\0")],
        ["k", 0, sealed(b"\2\2\1a\1a")], ["k", 9000000000000, good, "absttl", "idletime", 5],
        ["brief", 100000, good, "freq", 5], ["gone", 0, good], ["gone", 1, good, "absttl", "replace"],
    ):  # fmt: skip
        both.compare("restore", *words)
    both.compare_keys("k", "taken", "gone")
    assert 0 < both.ask("pttl", "brief")[0] <= 100000


def test_the_encodings_of_older_versions_are_read(both: Both) -> None:
    def ziplist(*entries: bytes) -> bytes:
        sizes = [0, *(len(entry) + 1 for entry in entries)]
        body = b"".join(bytes([size]) + entry for size, entry in zip(sizes, entries, strict=False))
        data = struct.pack("<IIH", len(body) + 11, 10 + len(body) - sizes[-1], len(entries)) + body + b"\xff"
        return bytes([len(data)]) + data

    items = ziplist(b"\1a", b"\xf3", b"\xfe\xff", b"\xc0\0\1")
    for body, value in (
        (b"\x0a" + items, List([b"a", b"2", b"-1", b"256"])),
        (b"\x0e\2" + items * 2, List([b"a", b"2", b"-1", b"256"] * 2)),
        (b"\x0c" + items, SortedSet({b"a": 2, b"-1": 256})),
        (b"\x0d" + items, Hash({b"a": b"2", b"-1": b"256"})),
        (b"\3\2\1a\0031.5\1b\xfe", SortedSet({b"a": 1.5, b"b": float("inf")})),
    ):
        assert payloads.load(sealed(body), 1000) == value
        assert both.compare("restore", "k", 0, sealed(body), "replace") == b"+OK\r\n"
        both.compare_keys("k")


def test_damaged_payloads_are_refused_or_restored_whole(both: Both) -> None:
    draw = random.Random(both.protocol)
    for payload in sorted(payloads_of_redis(both).values()):
        for _ in range(12 if len(payload) < 5000 else 1):
            body = bytearray(payload[:-10])
            body[draw.randrange(len(body))] = draw.choice([0, 1, 0x7F, 0x81, 0xC3, 0xF0, 0xFF])
            both.ours.ask("set", "k", "before")
            reply = both.ours.ask("restore", "k", 0, sealed(bytes(body)), "replace")
            assert b"internal error" not in reply
            assert reply == b"+OK\r\n" or both.ours.ask("get", "k") == b"$6\r\nbefore\r\n"


def test_a_small_payload_cannot_claim_much_memory() -> None:
    with pytest.raises(TooLarge):
        payloads.load(sealed(b"\0\xc3\1\x81" + b"\x7f" * 8 + b"x"), 1 << 20)
    with pytest.raises(RdbError, match="ends within"):
        payloads.load(sealed(b"\1\x81" + b"\xff" * 8), 1 << 20)


def test_every_type_has_a_redis_type_or_is_known_to_have_none() -> None:
    without = {"flag", "max", "min", "bounded counter", "bloom"}
    assert set(form_table.BY_KIND) == set(TYPE_NAMES) - without
    assert {each.holder for each in form_table.TYPES} == set(get_args(Value))


@pytest.mark.parametrize("form", form_table.TYPES, ids=lambda form: form.name.decode())
def test_every_form_has_the_operations_that_it_needs(form: Form) -> None:
    own = {name for name, value in vars(Form).items() if getattr(type(form), name) is not value}
    assert {"parse", "write", "footprint", "edits"} <= own
    if "size_command" in own:
        assert {"length", "head", "pages", "joined"} <= own
        assert own & {"look_up", "paired"}


def test_lengths_take_the_shortest_encoding() -> None:
    numbers = 63, 64, 16383, 16384, 2**32 - 1, 2**32, 2**64 - 1
    encoded = "3f 4040 7fff 8000004000 80ffffffff 810000000100000000 81ffffffffffffffff"
    assert " ".join(encode_length(number).hex() for number in numbers) == encoded
    assert encode_strings((b"", b"a", b"b" * 64)) == b"\x00\x01a\x40\x40" + b"b" * 64
