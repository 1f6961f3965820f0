"""Importing and exporting RedisJSON's documents. $EVERWRITE_TEST_JSON_MODULE names its rejson.so for the live tests."""

import dataclasses
import json
import os
import random
import struct

import pytest

from everwrite.server.commands.rdb import payloads
from everwrite.server.commands.rdb.values import Document, Entry, RdbError, Unsupported
from everwrite.server.tools.transfer.checkpoint import CHECKPOINT_PREFIX
from everwrite.server.tools.transfer.comparison import difference
from everwrite.server.tools.transfer.exporting import export_file
from everwrite.server.tools.transfer.report import Report
from tests.server.tools.transfer.conftest import SOURCE_OPTIONS, Transfer
from tests.server.tools.transfer.samples import DOCUMENTS, FILES, JSON, LATER, run
from tests.server.tools.transfer.test_files import entries_of, written
from tests.server.tools.transfer.test_inputs import sealed
from tests.server.tools.transfer.test_servers import restricted
from tests.support.differential import decode, redis_server
from tests.support.sampling import FIRST_SEED
from tests.support.serving import request

SAVED = FILES / "redis-7.4-json.rdb"
TYPE_ID = 0x45E25238DF912C00


def documents(peer):
    keys = [key for key in decode(peer.ask("keys", "*")) if not key.startswith(CHECKPOINT_PREFIX)]
    return {key.decode(): json.loads(decode(peer.ask("json.get", key))) for key in keys}


def payload(version, *items):
    def tagged(item):
        if isinstance(item, bytes):
            return b"\5" + bytes([len(item)]) + item
        return (
            b"\4" + struct.pack("<d", item) if isinstance(item, float) else struct.pack(">BBQ", 2, 0x81, item % 2**64)
        )

    return sealed(struct.pack(">BBQ", 7, 0x81, TYPE_ID | version) + b"".join(map(tagged, items)) + b"\0\x09\0")


def test_a_file_of_redisjson_is_imported_and_exported_unchanged(transfer, tmp_path):
    run(transfer.ours, [["hset", "user", "replaced", 1], ["json.set", "array", "$", '{"old":1}']])
    report = transfer.from_file(SAVED, verify=True, overwrite=True)
    assert (report.problems, report.warnings, report.keys) == ([], [], len(DOCUMENTS))
    assert json.dumps(documents(transfer.ours), sort_keys=True) == json.dumps(DOCUMENTS, sort_keys=True)
    assert decode(transfer.ours.ask("pexpiretime", "user")) == LATER

    report = Report(print)
    export_file(transfer.target, tmp_path / "out.rdb", None, report)
    assert report.ok
    assert report.warnings == ["the file has JSON documents, so only a server with a JSON module can load it"]
    exported, saved = (
        {each.key: (each.value, each.expiry_ms) for each in entries_of(path.read_bytes()) if each.key != b"expired"}
        for path in (tmp_path / "out.rdb", SAVED)
    )
    assert exported == saved


def test_dump_writes_the_module_type_and_restore_replaces(transfer):
    ours = transfer.ours
    run(ours, [["json.set", "doc", "$", '{"n":1}'], ["json.numincrby", "doc", "$.n", 2], ["rpush", "copy", "old"]])
    dumped = decode(ours.ask("dump", "doc"))
    assert dumped == payload(3, b'{"n":3}')
    run(ours, [["restore", "copy", LATER, dumped, "replace", "absttl"]])
    assert decode(ours.ask("restore", "copy", 0, payload(3, b'{"n":'), "replace")).startswith(b"ERR invalid JSON")
    assert documents(ours) == {"doc": {"n": 3}, "copy": {"n": 3}}
    assert decode(ours.ask("pexpiretime", "copy")) == LATER


def test_the_encodings_of_older_versions():
    """The layouts follow RedisJSON's loader; no such version wrote these bytes."""
    tree = 0x20, 2, 0x80, b"a", 0x40, 5, 1, 2, b"x", 4, 1.5, 8, -7, 0x10, b"1", 0x80, b"b", 0x10, b"0"
    assert payloads.load(payload(0, *tree), 10_000) == Document(b'{"a":[null,"x",1.5,-7,true],"b":false}')
    assert payloads.load(payload(2, b"[1]", 1, b"index", b"key"), 10_000) == Document(b"[1]")
    for size in range(len(tree)):
        with pytest.raises(RdbError, match="malformed"):
            payloads.load(payload(0, *tree[:size]), 10_000)
    for data, message in (
        (payload(4, b"1"), "version 4"),
        (payload(0, *[0x40, 1] * 5000, 1), "nested"),
        (payload(0, 2, b"\xff"), "UTF-8"),
    ):
        with pytest.raises(Unsupported, match=message):
            payloads.load(data, 1 << 20)


def test_a_document_that_the_target_refuses_is_reported(transfer, tmp_path):
    texts = {b"deep": b"[" * 200 + b"]" * 200, b"cut": b"{", b"good": b"[]"}
    path = written(tmp_path / "a.rdb", *(Entry(0, key, Document(text)) for key, text in texts.items()))
    reasons = {each["key"]: each["reason"] for each in transfer.from_file(path).problems}
    assert reasons.keys() == {"deep", "cut"}
    assert "nested 128 levels" in reasons["deep"]
    assert documents(transfer.ours) == {"good": []}


def test_a_user_without_json_set_is_warned(transfer):
    run(transfer.ours, [["acl", "setuser", "plain", "on", "nopass", "~*", "+@all", "-json.set"]])
    transfer.target = dataclasses.replace(transfer.target, credentials=lambda: ("plain", b"any"))
    report = transfer.from_server(dry_run=True)
    assert report.ok
    assert "lacks +json.set" in report.warnings[0]


@pytest.mark.parametrize(("base", "left"), [("redis-7.4", [b"[]", LATER]), ("redis-8.8", [None, -2])])
def test_a_logged_delete_empties_a_document_as_its_server_did(transfer, tmp_path, base, left):
    log = f"json.set doc $ [1] / pexpireat doc {LATER} / json.del doc $[0]"
    commands = b"".join(request(*each.split()) for each in log.split("/"))
    (tmp_path / "log").write_bytes((FILES / f"{base}.rdb").read_bytes() + commands)
    assert transfer.from_file(tmp_path / "log").problems == []
    assert [decode(transfer.ours.ask(name, "doc")) for name in ("json.get", "pexpiretime")] == left


def test_logged_edits_are_replayed(transfer, tmp_path):
    log = 'json.set doc $ {"n":1,"a":[]} / json.numincrby doc $.n 2 / json.arrappend doc .a null / rename doc moved'
    (tmp_path / "log").write_bytes(b"".join(request(*each.split()) for each in log.split("/")))
    assert transfer.from_file(tmp_path / "log", verify=True).problems == []
    assert documents(transfer.ours) == {"moved": {"n": 3, "a": [None]}}


@pytest.mark.parametrize(
    ("text", "equal"), [(b'{"b": [1], "a":1}', True), (b'{"a":true,"b":[1]}', False), (b'{"a":1.0,"b":[1]}', False)]
)
def test_verification_ignores_only_the_layout_and_the_order_of_members(text, equal):
    source, target = (Entry(0, b"k", Document(each)) for each in (text, b'{"a":1,"b":[1]}'))
    assert difference(source, target, 0) == ("" if equal else "the values differ")


EDITS = """set K $ {"n":1,"f":0.1,"s":"","t":true,"a":[1,[2],{"n":3}],"o":{"x":1,"y":2,"z":3}} / set K $.o.w [] NX
    / numincrby K $..n 2 / numincrby K .f 0.7 / nummultby K $.f 1.1 / strappend K $.s "x" / toggle K $.t / del K $.o.x
    / arrappend K $.a 4 {"n":5} / arrinsert K $.a 1 null / arrpop K $.a 0 / arrtrim K $.a 0 5 / clear K $.o
    / merge K $ {"o":{"y":null,"x":{"v":1}}} / del K $.a[?(@.n>6)] / mset K $.s "m" doc0 $.t false"""


@pytest.mark.soak
@pytest.mark.parametrize(("scan", "rules"), [(False, "+dump"), (False, "-dump"), (True, "+dump"), (True, "-dump")])
def test_redisjson_is_followed_and_loads_the_export(transfer, tmp_path, scan, rules):
    if not (module := os.environ.get("EVERWRITE_TEST_JSON_MODULE")):
        pytest.skip("EVERWRITE_TEST_JSON_MODULE is not set")
    options, draw = (*SOURCE_OPTIONS, "--loadmodule", module), random.Random(FIRST_SEED + 1)
    with redis_server(tmp_path, *options) as redis, Transfer(transfer.host, redis) as pair:
        run(pair.theirs, JSON)
        with restricted(pair, rules), pair.following(scan=scan):
            for _ in range(3000):
                name, *words = draw.choice(EDITS.split("/")).replace("K", f"doc{draw.randrange(5)}").split()
                pair.theirs.ask(f"json.{name}", *words)
            run(pair.theirs, [["copy", "doc1", "copy"], ["rename", "doc2", "moved"], ["pexpireat", "doc3", LATER]])
        expected = documents(pair.theirs)
        assert documents(pair.ours) == expected
        assert pair.from_server(verify_only=True).problems == []
        run(pair.theirs, [["restore", "restored", 0, decode(pair.ours.ask("dump", "user"))]])
        assert documents(pair.theirs)["restored"] == DOCUMENTS["user"]
    export_file(transfer.target, tmp_path / "dump.rdb", None, Report(print))
    with redis_server(tmp_path, *options) as redis, Transfer(transfer.host, redis) as pair:
        assert documents(pair.theirs) == expected
