"""Importing RDB files that real servers wrote, and exporting files that they load."""

import io
import json
import struct

import pytest
from click.testing import CliRunner

from everwrite.errors import ConfigError, FormatError
from everwrite.server.commands.rdb.files import FileReader, FileWriter, check_file
from everwrite.server.commands.rdb.values import Entry, Hash, List, RdbError, Set
from everwrite.server.tools.cmdline.data import transfer as commands
from everwrite.server.tools.transfer import scanner
from everwrite.server.tools.transfer.connection import Connection, Endpoint
from everwrite.server.tools.transfer.exporting import export_file
from everwrite.server.tools.transfer.imports.importing import Options, import_server
from everwrite.server.tools.transfer.report import Report
from tests.server.services.backup.conftest import serving
from tests.server.tools.transfer.conftest import Transfer, local
from tests.server.tools.transfer.samples import COMMON, FIELD_TTLS, FILES, LATER, fill, run
from tests.support import eventually
from tests.support.differential import decode, redis_server

STREAMS = 'xpending stream group / xinfo groups "no entries" / xadd stream 19-3 f v'
FIELDS = 'hpexpiretime ttls fields 2 a b / hpexpiretime "large ttls" fields 3 a b c'


def written(path, *entries):
    with path.open("w+b") as file:
        writer = FileWriter(file)
        for entry in entries:
            writer.entry(entry)
        writer.finish()
    return path


def entries_of(data):
    return list(FileReader(io.BytesIO(data)).entries())


@pytest.mark.parametrize("name", ["redis-6.2", "redis-7.0", "redis-7.4", "redis-8.8", "valkey-9.1"])
def test_the_file_of_a_real_server_is_imported(transfer, name):
    run(transfer.theirs, COMMON + ([] if name in ("redis-6.2", "redis-7.0") else FIELD_TTLS))
    run(transfer.ours, [["hset", "list", "replaced", 1], ["set", "text", "old", "ex", 1000]])
    report = transfer.from_file(FILES / f"{name}.rdb", verify=True, overwrite=True)
    assert (report.problems, report.warnings, report.expired) == ([], [], 1)
    assert report.keys == report.verified - 1 >= 22
    transfer.compare_databases()
    transfer.run(f"{STREAMS} / {FIELDS}")
    assert (transfer.ours.ask("fcall", "hello", 0) == b"$2\r\nhi\r\n") == (name != "redis-6.2")


def test_foreign_types_are_reported_with_key_and_offset(transfer):
    path = FILES / "redis-8.8-foreign.rdb"
    with pytest.raises(ConfigError, match=r"XADD IDMP are not imported\. Nothing was changed"):
        transfer.from_file(path)
    report = transfer.from_file(path, allow_inexact=True)
    assert not report.ok
    assert {each["key"]: each["reason"] for each in report.problems} == {
        "vectors": "the module type vectorset is not supported",
        "array": "the array type is not supported",
    }
    for each in report.problems:
        assert path.read_bytes()[each["offset"] + 2 :].startswith(each["key"].encode())
    assert report.warnings == ["the idempotency records of XADD IDMP are not imported"]
    claimed = decode(transfer.ours.ask("xautoclaim", "released", "g", "next", 60_000, 0, "justid"))
    assert claimed[1] == [b"1-1"]


def test_a_damaged_file_is_refused_before_anything_is_written(transfer, tmp_path):
    data = (FILES / "redis-7.4.rdb").read_bytes()
    start = next(entry.offset for entry in entries_of(data) if entry.key == b"long list")
    for content, message in (
        (data[: start + 50], rf"key 'long list' \(database 0, offset {start}\): the data ends"),
        (data[:-9], rf"offset {len(data) - 9}, after key 'text' \(database 15"),
        (data[:-3], "ends within its checksum"),
        (data.replace(b"fifteen", b"sixteen"), "the checksum is wrong"),
        (data + b"*1\r\n$4\r\nPI", "append-only file"),
        (b"REDIS0016" + data[9:], "RDB version 16 is newer"),
        (b"", "not an RDB file"),
        (b"key,value\n" * 5, "not an RDB file"),
    ):
        (tmp_path / "bad.rdb").write_bytes(content)
        with pytest.raises(FormatError, match=message):
            transfer.from_file(tmp_path / "bad.rdb", flush=True)
    assert transfer.ours.ask("dbsize") == b":0\r\n"
    check_file(io.BytesIO(data[:-8] + bytes(8)))  # rdbchecksum no


def test_every_truncation_is_noticed():
    data = (FILES / "redis-8.8-foreign.rdb").read_bytes()
    for size in range(len(data)):
        with pytest.raises(RdbError):
            check_file(io.BytesIO(data[:size]))


def test_strings_are_read_across_buffers(tmp_path):
    entries = [Entry(0, b"%d" % at, bytes(at * 7 % 5000), LATER * (at % 2)) for at in range(200)]
    data = written(tmp_path / "strings.rdb", *entries).read_bytes()
    assert [entry._replace(offset=None) for entry in entries_of(data)] == entries


def test_what_keydb_adds_to_a_file(transfer, tmp_path):
    """The layout follows KeyDB's source: a member's TTL is two auxiliary fields behind its key."""

    def text(*strings):
        return b"".join(bytes([len(each)]) + each for each in strings)

    stamp = b"\xfa" + text(b"mvcc-tstamp", b"123")
    ttl = b"\xfa" + text(b"keydb-subexpire-key", b"a") + b"\xfa" + text(b"keydb-subexpire-when", b"%d" % LATER)
    records = [
        b"\4" + text(b"hash") + b"\2" + text(b"a", b"1", b"b", b"2") + ttl,
        b"\2" + text(b"set") + b"\1" + text(b"a") + ttl,
        b"\x40" + text(b"job", b"return 1") + struct.pack("<qq", 1, 1) + b"\0\0",
        b"\0" + text(b"last", b"v"),
    ]
    (path := tmp_path / "keydb.rdb").write_bytes(b"REDIS0009" + stamp.join([b"", *records]) + b"\xff" + bytes(8))
    assert [each["key"] for each in transfer.from_file(path).problems] == ["set", "job"]
    assert decode(transfer.ours.ask("hpexpiretime", "hash", "fields", 2, "a", "b")) == [LATER, -1]
    assert transfer.ours.ask("exists", "set", "last") == b":2\r\n"


def test_keys_that_the_target_refuses_are_reported_and_left_out(transfer, tmp_path):
    path = written(
        tmp_path / "limits.rdb",
        Entry(0, b"k" * 70_000, b"v"),
        Entry(0, b"set", Set([*(b"%d" % at for at in range(1100)), b"m" * 70_000])),
        Entry(16, b"far", b"v"),
        Entry(1, b"good", List([b"i" * 400_000] * 3)),
    )
    report = transfer.from_file(path)
    assert sorted(each["key"][:3] for each in report.problems) == ["far", "kkk", "set"]
    assert (report.keys, transfer.ours.ask("dbsize")) == (1, b":0\r\n")
    assert [transfer.ours.ask("select", 1), transfer.ours.ask("llen", "good")] == [b"+OK\r\n", b":3\r\n"]


def test_verification_names_each_difference(transfer):
    path = FILES / "redis-7.4.rdb"
    transfer.from_file(path)
    changes = {
        "text": (["del", "text"], "missing in the target"),
        "new": (["set", "new", 1], "only in the target"),
        "ttl": (["persist", "ttl"], "the TTLs differ"),
        "set": (["set", "set", 1], "a set in the source, a string in the target"),
        "zset": (["zincrby", "zset", 1e-9, "a"], "the values differ"),
        "list": (["lmove", "list", "list", "left", "right"], "the values differ"),
        "hash": (["hdel", "hash", "f"], "the fields differ"),
        "ttls": (["hpersist", "ttls", "fields", 1, "b"], "the TTLs of a field differ"),
        "stream": (["xack", "stream", "group", "1-2"], "the values differ"),
        "sketch": (["pfadd", "sketch", *"abcdef"], "the values differ"),
        None: (["function", "flush"], "the function library greetings is missing or differs"),
    }
    run(transfer.ours, [words for words, _ in changes.values()])
    report = transfer.from_file(path, verify_only=True)
    assert {each.get("key"): each["reason"] for each in report.problems} == {k: v[1] for k, v in changes.items()}
    # An import repairs them, and does not mind what the target had before.
    report = transfer.from_file(path, verify=True, overwrite=True)
    assert (report.ok, report.only_in_target) == (True, 1)


@pytest.mark.parametrize("page_items", [2, 5000], ids=["paged", "dumped"])
def test_redis_loads_an_export(transfer, tmp_path, monkeypatch, page_items):
    monkeypatch.setattr(scanner, "PAGE_ITEMS", page_items)
    fill(transfer.ours)
    run(transfer.ours, [["ltrim", "long list", -9, -1], ["spop", "large set", 590], ["ew.setflag", "flag", 1]])
    report = Report(transfer.messages.append)
    assert export_file(transfer.target, tmp_path / "dump.rdb", None, report) == 12
    assert [each["key"] for each in report.problems] == ["flag"]
    assert [path.name for path in tmp_path.iterdir()] == ["dump.rdb"]
    transfer.ours.ask("del", "flag")
    with redis_server(tmp_path) as redis, Transfer(transfer.host, redis) as loaded:
        loaded.compare_databases()
        loaded.run(f"{STREAMS} / {FIELDS} / fcall hello 0")


def test_an_export_for_an_older_server_reports_what_it_cannot_hold(transfer, tmp_path):
    fill(transfer.ours)
    report = Report(transfer.messages.append)
    assert export_file(transfer.target, tmp_path / "old.rdb", 9, report) == 9
    assert [each.get("key") for each in report.problems] == [None, "large ttls", "ttls"]
    export_file(transfer.target, tmp_path / "valkey.rdb", 80, report)
    data = (tmp_path / "valkey.rdb").read_bytes()
    assert data.startswith(b"VALKEY080")
    assert Hash({b"a": b"1", b"b": b"2"}, {b"b": LATER}) in [entry.value for entry in entries_of(data)]


def test_the_commands(transfer, tmp_path, monkeypatch):
    for name in ("signal.signal", "gc.set_threshold"):
        monkeypatch.setattr(name, lambda *arguments: None)
    url, out = f"redis://{transfer.target}", str(tmp_path / "out.rdb")
    result = CliRunner().invoke(
        commands.import_, [str(FILES / "redis-8.8-foreign.rdb"), "--to", url, "--output=json", "--allow-inexact"]
    )
    assert (result.exit_code, json.loads(result.stdout)["skipped"]) == (1, 2)
    result = CliRunner().invoke(commands.export, [out, "--from", url])
    assert (result.exit_code, result.stdout.partition(" to ")[0]) == (0, "exported 1 key and 0 function libraries")
    assert "--force" in str(CliRunner().invoke(commands.export, [out, "--from", url]).exception)
    assert (
        CliRunner().invoke(commands.import_, [out, "--to", url, "--verify-only"]).stdout == "verified 1 key: 0 differ\n"
    )
    for source, message in (("redis://u:secret@127.0.0.1:1/2", "without a database"), (url, "the same server")):
        error = str(CliRunner().invoke(commands.import_, [source, "--to", url]).exception)
        assert message in error
        assert "secret" not in error


@pytest.mark.slow
def test_a_cluster_is_not_imported_into_itself(tmp_path, monkeypatch):
    info = Connection.info
    # As if each connection had reached another node.
    monkeypatch.setattr(Connection, "info", lambda self, section: info(self, section) | {"run_id": str(id(self))})
    options = Options(scan=True, flush=True)
    with serving(tmp_path / "one") as one, serving(tmp_path / "other") as other:
        one.redis.set("key", "value")
        source = Endpoint("localhost", one.node.ports["redis"])
        with pytest.raises(ConfigError, match="nodes of the same cluster"):
            import_server(source, local(source.port), options, Report(print))
        import_server(source, local(other.node.ports["redis"]), options, Report(print))
        assert one.redis.get("key") == other.redis.get("key") == b"value"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("write", "is_whole"), [(["set", "late", 1], False), (["del", "early"], False), (["get", "early"], True)], ids=str
)
def test_an_export_notices_a_writer_but_not_expiry(tmp_path, monkeypatch, write, is_whole):
    def finish(writer, finish=FileWriter.finish):
        eventually(lambda: node.redis.dbsize() == 1)
        node.redis.execute_command(*write)
        finish(writer)

    monkeypatch.setattr(FileWriter, "finish", finish)
    with serving(tmp_path / "node") as node:
        node.redis.pipeline(transaction=False).select(3).set("early", 1).set("brief", 1, px=300).execute()
        export_file(local(node.node.ports["redis"]), tmp_path / "dump.rdb", None, report := Report(print))
    assert report.ok == is_whole, report.problems
