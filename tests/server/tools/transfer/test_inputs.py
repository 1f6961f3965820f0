"""Append-only files, compressed files, and the newest RDB versions."""

import gzip
import io
import shutil
import struct

import pytest
import zstandard

from everwrite.errors import ConfigError, FormatError
from everwrite.server.commands.rdb import payloads
from everwrite.server.commands.rdb.append_only import manifest_files, read_commands
from everwrite.server.commands.rdb.kernels import crc64
from everwrite.server.commands.rdb.values import Entry, Hash, List, RdbError
from tests.server.tools.transfer.conftest import Transfer
from tests.server.tools.transfer.samples import FILES, LATER, fill, run
from tests.server.tools.transfer.test_files import entries_of, written
from tests.server.tools.transfer.test_versions import PROGRAMS
from tests.server.tools.transfer.workload import write
from tests.support import eventually
from tests.support.differential import decode, redis_server
from tests.support.serving import request


def sealed(data):
    return data + struct.pack("<Q", crc64(data))


def text(*strings):
    return b"".join(bytes([len(each)]) + each for each in strings)


def listpack(*items):
    body = b"".join(bytes([each, 1]) if isinstance(each, int) else b"\x81%s\2" % each for each in items)
    return text(struct.pack("<IH", len(body) + 7, len(items)) + body + b"\xff")


def test_the_hash_templates_of_redis_8_10():
    """The layouts follow Redis's tests; no such server wrote these bytes."""
    expected = Hash({b"a": b"1", b"b": b"x"})
    names, packed, plain = b"\2" + text(b"a", b"b"), listpack(5, 1, b"x"), b"\xc0\1" + text(b"x")
    template, keys = b"\xf2\5" + names, b"\x1e\1k" + packed + b"\x20\1l\5" + plain + b"\xff"
    assert [entry.value for entry in entries_of(b"REDIS0015" + template + keys)] == [expected] * 2
    for inline in (b"\0" + listpack(b"a", b"b"), b"\1" + names):
        for body in (b"\x1d" + inline + packed, b"\x1f" + inline + plain):
            assert payloads.load(sealed(body + b"\x0f\0"), 10_000) == expected
    for wrong, message in ((b"", "not defined"), (template * 2, "twice"), (b"\xf2\5\1\1a", "does not match")):
        with pytest.raises(RdbError, match=message):
            entries_of(b"REDIS0015" + wrong + keys)


def test_the_path_hash_of_valkey_9_2_is_reported(transfer, tmp_path):
    path_hash = b"\x17" + text(b"paths") + b"\1" + text(b"/a") + b"\1" + text(b"f", b"v")
    (tmp_path / "a.rdb").write_bytes(sealed(b"VALKEY081" + path_hash + (FILES / "valkey-9.1.rdb").read_bytes()[9:-8]))
    assert [each["key"] for each in transfer.from_file(tmp_path / "a.rdb").problems] == ["paths"]
    assert decode(transfer.ours.ask("hpexpiretime", "ttls", "fields", 1, "b")) == [LATER]


def test_a_flush_waits_until_the_whole_file_is_decoded(transfer, tmp_path):
    run(transfer.ours, [["set", "mine", 1]])
    for content, message in (
        (b"REDIS0016\0\1k\1v", "version 16 is newer"),
        (b"REDIS0012\0\1k\1v\x63\1l", "type 99 is unknown"),
        (b"REDIS0012", "has no keys"),
        (b"REDIS0012\xfa" + text(b"aof-base", b"1") + b"\0\1k\1v", "only a part"),
    ):
        (tmp_path / "a.rdb").write_bytes(sealed(content + b"\xff"))
        with pytest.raises((FormatError, ConfigError), match=message):
            transfer.from_file(tmp_path / "a.rdb", flush=True)
    report = transfer.from_file(written(tmp_path / "a.rdb", Entry(3, b"k", b"v")), flush=True, dry_run=True)
    assert (report.keys, report.would_delete, decode(transfer.ours.ask("keys", "*"))) == (1, 1, [b"mine"])


@pytest.mark.parametrize("compress", [gzip.compress, zstandard.compress], ids=["gzip", "zstd"])
def test_a_compressed_file_is_read_unless_it_is_truncated(transfer, tmp_path, compress):
    data = written(path := tmp_path / "dump", Entry(0, b"key", b"value")).read_bytes()
    packed = compress(data[:12]) + compress(data[12:])
    path.write_bytes(packed[:-2])
    with pytest.raises(FormatError, match="compressed file is truncated"):
        transfer.from_file(path)
    path.write_bytes(packed)
    assert (transfer.from_file(path, verify=True).ok, decode(transfer.ours.ask("get", "key"))) == (True, b"value")


def test_only_the_result_of_a_log_reaches_the_target(transfer, tmp_path):
    past = 1_600_000_000_000
    base = written(tmp_path / "log", Entry(0, b"queue", List([b"a"]), past), Entry(1, b"flushed", b"v")).read_bytes()
    log = f"""rpush queue b / persist queue / set gone 1 pxat {past} / incr gone / del mine / bf.add filter 1
        / hsetex h pxat {LATER} fields 1 f 1 / hsetex h keepttl fields 2 f 2 g 3 / select 1 / flushdb"""
    (tmp_path / "log").write_bytes(base + b"".join(request(*each.split()) for each in log.split("/")))
    run(transfer.ours, [["set", "mine", 1], ["copy", "mine", "mine", "db", 1]])
    for _ in range(2):
        assert [each["key"] for each in transfer.from_file(tmp_path / "log", verify=True).problems] == ["filter"]
    expected = f"set mine 1 / copy mine mine db 1 / rpush queue a b / hset h f 2 g 3 / hpexpireat h {LATER} fields 1 f"
    run(transfer.theirs, map(str.split, expected.split("/")))
    transfer.compare_databases()
    transfer.run("hpexpiretime h fields 2 f g")


def test_logged_stream_options_that_no_client_may_send(transfer, tmp_path):
    log = """xadd x 1 f v / xadd x 2 f v / xadd x maxlen = 2 limit 100 3 limit 1 / xtrim x minid = 3 limit 100 keepref
        / xadd x idmp p limit 4 f v / xadd x idmp p limit * f v"""
    (tmp_path / "log").write_bytes(b"".join(request(*each.split()) for each in log.split("/")))
    assert transfer.from_file(tmp_path / "log", verify=True).problems == []
    assert decode(transfer.ours.ask("xrange", "x", "-", "+")) == [[b"3-0", [b"limit", b"1"]], [b"4-0", [b"f", b"v"]]]


def test_every_truncation_of_a_transaction_is_noticed():
    data = request("multi") + request("set", "k", "") + request("exec")
    assert list(read_commands(io.BytesIO(b"#TS:1\r\n" + data), 0)) == [(b"SET", b"k", b"")]
    for size in range(1, len(data)):
        with pytest.raises(RdbError, match="redis-check-aof"):
            list(read_commands(io.BytesIO(data[:size]), 0))


def test_manifests():
    lines = '# note\r\nfile "a b" seq 2 type i startoffset 7\r\nfile old seq 1 type h\nseq 2 type b file base\n\n'
    assert manifest_files(lines) == ["base", "a b"]
    for wrong in ("", "file", "file a type x", "file ../a type b", "file a type i\nfile a type i"):
        with pytest.raises(RdbError):
            manifest_files(wrong)


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize("preamble", ["yes", "no"])
def test_the_append_only_file_of_a_real_server(transfer, tmp_path, program, preamble):
    transfer.redis.require_real()
    options = "--appendonly", "yes", "--appendfsync", "always", "--aof-use-rdb-preamble", preamble
    with redis_server(tmp_path, *options, program=program) as redis, Transfer(transfer.host, redis) as pair:
        pair.theirs.ask("config", "set", "aof-timestamp-enabled", "yes")
        fill(pair.theirs)
        run(pair.theirs, [["bgrewriteaof"]])
        eventually(lambda: b"aof_rewrite_in_progress:0" in pair.theirs.ask("info", "persistence"))
        write(pair.theirs, 1, 1500)
        run(pair.theirs, [["pfadd", "sketch", *(f"{at}" * (at % 9) for at in range(n, 2000, 5))] for n in range(5)])
    # Compared with what Redis makes of the files. Since 7.0, a logged claim of a deleted stream entry removes it.
    base = next(tmp_path.glob("*/*.base.*"), None)
    if base is None:
        shutil.copy(tmp_path / "appendonly.aof", tmp_path / "copy.aof")
    with redis_server(tmp_path, *options, program=base and program) as redis, Transfer(transfer.host, redis) as pair:
        for path in (tmp_path, base) if base else (tmp_path / "copy.aof",):
            assert pair.from_file(path, flush=True, verify=True).problems == []
            assert pair.from_server(verify_only=True).problems == []
        if base:
            shutil.copy(base, tmp_path)
            assert "the later writes" in pair.from_file(tmp_path / base.name, overwrite=True).problems[0]["reason"]
            max(tmp_path.glob("*/*.incr.aof")).unlink()
            with pytest.raises(ConfigError, match=r"cannot read .*incr\.aof"):
                pair.from_file(base.parent)
