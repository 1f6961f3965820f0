"""The native DUMP and RESTORE give the results of the Python handlers, and need them only for other requests."""

import struct
from random import Random

import pytest

from everwrite.server.commands.handlers import dumping, store_calls
from everwrite.server.commands.rdb import payloads
from everwrite.server.commands.rdb.kernels import crc64, encode_strings
from everwrite.server.commands.rdb.packed import listpack_of
from everwrite.server.commands.rdb.values import Encoding, Hash, List, Set, SortedSet
from tests.support.differential import Error
from tests.support.regions import regions
from tests.support.sampling import FIRST_SEED, sized

# The shortcut does not know this option.
IN_PYTHON = "IDLETIME", 0
MANY = [b"%05d" % number for number in range(3000)]


def sealed(body):
    data = bytes(body) + struct.pack("<H", 11)
    return data + struct.pack("<Q", crc64(data))


def packed(encoding, *items, before=b""):
    return sealed(bytes([encoding]) + before + encode_strings((listpack_of(items),)))


SMALL = [
    *((payloads.dump(value), value) for value in (
        b"", b"text", List([b"b", b"", b"b"]), Set([b"", b"a"]), SortedSet({b"a": 1.5, b"b": float("-inf")}),
        Hash({b"": b"v", b"f": b""}),
    )),
    (sealed(b"\0\xc1\xfe\xff"), b"-2"),
    (sealed(b"\0\xc3\x04\x06\x00a\x60\x00"), b"aaaaaa"),
    (packed(Encoding.SET_LISTPACK, -70000, b"a"), Set([b"-70000", b"a"])),
    (packed(Encoding.HASH_LISTPACK, b"g", 1, b"f", b"v"), Hash({b"f": b"v", b"g": b"1"})),
    (packed(Encoding.ZSET_LISTPACK, b"b", 1, b"a", b"2.5"), SortedSet({b"a": 2.5, b"b": 1})),
    (packed(Encoding.LIST_QUICKLIST_2, b"b", 1, before=b"\1\2"), List([b"b", b"1"])),
]  # fmt: skip
LARGE = [
    (payloads.dump(value), value)
    for value in (List(MANY), Set(MANY), SortedSet(dict.fromkeys(MANY, 1.0)), Hash(dict.fromkeys(MANY, bytes(100))))
]


@pytest.fixture
def node(tmp_path):
    with regions(tmp_path, 1) as (only,):
        yield only


def test_common_values_need_no_python(node, monkeypatch):
    for index, handler in store_calls.HANDLERS.items():
        if handler in (dumping.dump, dumping.restore):
            monkeypatch.setitem(store_calls.HANDLERS, index, None)
    for payload, value in SMALL + LARGE:
        node.pipeline([("RESTORE", "k", 50_000, payload, "REPLACE")])
        assert payloads.load(node("DUMP", "k"), 1 << 30) == value
        assert 0 < node("PTTL", "k") <= 50_000
    node.pipeline([("RESTORE", "k", 1, SMALL[0][0], "REPLACE", "ABSTTL")])
    assert node("EXISTS", "k") == 0


@pytest.mark.parametrize(
    "payload",
    [
        packed(Encoding.SET_LISTPACK, b"a", b"b", b"a"),
        packed(Encoding.SET_LISTPACK),
        packed(Encoding.HASH_LISTPACK, b"f", b"v", b"g"),
        packed(Encoding.ZSET_LISTPACK, b"a", b"nan"),
        sealed(b"\x05\x01\x01a" + struct.pack("<d", float("nan"))),
        sealed(b"\x02\x80\xff\xff\xff\xff\x01a"),
    ],
    ids=["repeated", "empty", "odd", "nan as text", "nan", "false count"],
)
def test_a_malformed_value_changes_nothing(node, payload):
    node("SET", "k", "old")
    assert "Bad data format" in str(node("RESTORE", "k", 0, payload, "REPLACE"))
    assert node("GET", "k") == b"old"


@pytest.mark.slow
def test_a_damaged_payload_has_the_result_of_the_python_handler(node):
    random, restored = Random(FIRST_SEED), 0
    for _ in range(sized(1500, 50_000)):
        body = bytearray(random.choice(SMALL)[0][:-10])
        at = random.randrange(len(body))
        body[at : at + random.randrange(3)] = random.choice([random.randbytes(1), bytes([random.randrange(4)]), b""])
        reply = node("RESTORE", "native", 0, sealed(body), "REPLACE")
        assert reply == node("RESTORE", "python", 0, sealed(body), "REPLACE", *IN_PYTHON), body
        assert node("DUMP", "native") == node("DUMP", "python"), body
        restored += not isinstance(reply, Error)
    assert restored > 100
