"""Exporting to a running Redis, from a node in this process."""

import dataclasses
import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest
from msgspec.structs import replace

from everwrite.errors import AuthenticationError, ConfigError, ConnectionLostError, ServerError
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.settings.version import Release
from everwrite.server.replication.protocol.version_file import save_version
from everwrite.server.replication.protocol.wire.messages import Basis, Version
from everwrite.server.tools.transfer import scanner
from everwrite.server.tools.transfer.checkpoint import EXPORT_CHECKPOINT
from everwrite.server.tools.transfer.connection import Connection
from everwrite.server.tools.transfer.exporting import export_file
from everwrite.server.tools.transfer.imports import importing
from everwrite.server.tools.transfer.imports.importing import Options
from everwrite.server.tools.transfer.live_export import mirror
from everwrite.server.tools.transfer.live_export.mirror_index import MirrorIndex
from everwrite.server.tools.transfer.live_export.mirror_target import MirrorTarget
from everwrite.server.tools.transfer.live_export.mirroring import export_server
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner
from everwrite.types.table import TYPE_NAMES
from tests.server.commands.auth.conftest import running
from tests.server.tools.transfer.conftest import Transfer, local
from tests.server.tools.transfer.samples import LATER, fill, run
from tests.server.tools.transfer.test_versions import PROGRAMS
from tests.server.tools.transfer.workload import POOLS, write
from tests.support import eventually
from tests.support.compiled import patch_compiled
from tests.support.differential import commands_of, decode, random_commands, redis_server
from tests.support.kinds import SAMPLES
from tests.support.sampling import seeds, sized
from tests.support.serving import request

pytestmark = pytest.mark.slow

EDITS = """
    rpush|lpush queue WORD... / lpop|rpop queue / linsert queue before|after WORD WORD / lset queue N WORD
    lrem queue 1|-1 WORD / xadd x1 * f WORD / xgroup create x1 g|h 0 / xgroup destroy x1 h / xgroup setid x1 h 0
    xreadgroup group g|h WORD count 1 streams x1 > / xgroup delconsumer x1 g WORD / xadd few 0-* f WORD
    xgroup create few g 0 / xreadgroup group g WORD streams few > / xack few g 0-1|0-2|0-3|0-5 / xdel few 0-2|0-4|0-9
    swapdb 1 2
"""


class Export(Transfer):
    """Exports from the node of `ours` to the Redis of `theirs`."""

    def __init__(self, node, redis):
        node.port = node.node.ports["redis"]
        super().__init__(node, redis)
        self.node, self.to = self.target, local(redis.port)

    def export(self, **flags):
        report = Report(self.messages.append)
        export_server(self.node, self.to, Options(**{"verify": True} | flags), report)
        return report

    @contextmanager
    def stepping(self):
        """Yields a function that catches up. Leaving the block is like a crash."""
        self.report = report = Report(self.messages.append)
        with ExitStack() as stack:
            ours, theirs = (stack.enter_context(Connection(each, report.notify)) for each in (self.node, self.to))
            index = stack.enter_context(closing(MirrorIndex()))
            self.mirror = follower = mirror.Mirror(Scanner(ours, report), MirrorTarget(theirs), index, report)
            follower.start(flush=False)

            def catch_up(script=""):
                run(self.ours, commands_of(script))
                assert any(follower.advance() for _ in range(2000))

            catch_up()
            yield catch_up

    @contextmanager
    def exporting(self):
        started = threading.Event()
        options = Options(follow=True, on_following=started.set)
        with ThreadPoolExecutor(1) as pool:
            self.running = pool.submit(export_server, self.node, self.to, options, Report(self.messages.append))
            try:
                eventually(lambda: started.is_set() or self.running.done())
                yield
            finally:
                options.stop.set()
            self.running.result()

    def finish(self):
        assert self.export().problems == []
        self.compare_databases()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("node")) as server:
        yield server


@pytest.fixture(scope="module")
def redis(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("redis")) as server:
        yield server


@pytest.fixture
def pair(redis, node):
    with Export(node, redis) as pair:
        pair.clear()
        pair.run("function flush / config resetstat")
        yield pair


def damage(peer, commands):
    """Change a target as expiry or a failover would, without a trace of another writer."""
    run(peer, [*commands, ["config", "resetstat"]])


def edit(peer, seed, count):
    write(peer, seed, count)
    for words in random_commands(seed, EDITS, POOLS, count):
        peer.ask(*words)


def test_every_type_is_copied_without_an_error_on_either_side(pair):
    fill(pair.ours)
    pair.finish()
    pair.run("fcall hello 0 / xinfo groups stream / xpending stream group / pfadd sketch 1 2 3 4 5")
    assert not any(b"errorstat_" in each for each in pair.ask("info", "errorstats"))


@pytest.mark.parametrize("seed", seeds(40, 1))
def test_random_writes_arrive_across_restarts_and_split_backlogs(pair, monkeypatch, seed):
    draw = random.Random(seed)
    patch_compiled(monkeypatch, "everwrite.feed.reader.PAGE_BYTES", draw.choice([600, 1 << 18]))
    monkeypatch.setattr(mirror, "BACKLOG_BYTES_MAX", draw.choice([0, 1 << 20]))
    for _ in range(3):
        edit(pair.ours, draw.random(), 60)
        with pair.stepping() as catch_up:
            for _ in range(8):
                edit(pair.ours, draw.random(), draw.choice([3, 30]))
                draw.choice([catch_up, pair.mirror.advance])()
    pair.finish()


def test_one_change_of_a_large_collection_is_one_command(pair):
    items = range(2000)
    run(pair.ours, [[name, name, *items] for name in ("rpush", "sadd", "hset", "zadd")])
    run(pair.ours, [["xadd", "xadd", f"1-{at}", "f", at] for at in range(100)])
    changes = """rpush rpush x / lpush rpush x / lpop rpush / rpop rpush 3 / lset rpush 900 x / sadd sadd x / spop sadd
        / hincrby hset 2 1 / hdel hset 4 / zincrby zadd 1 1 / zpopmin zadd / xadd xadd * f v / xdel xadd 1-50
        / xtrim xadd maxlen 70 / expire sadd 1000"""
    with pair.stepping() as catch_up:
        for count, change in enumerate(changes.split("/"), 1):
            catch_up(change)
            assert pair.report.commands == count, change
    pair.finish()


def test_transactions_across_databases_and_types_stay_whole_under_load(pair, monkeypatch):
    patch_compiled(monkeypatch, "everwrite.feed.reader.PAGE_BYTES", 100)

    def transfer():
        script = "multi / select 0 / decr from:{} / rpush log x / select 1 / hincrby to {} 1 / exec"
        for start in range(sized(100, 4)):
            commands = [each for at in range(5) for each in commands_of(script.format((start + at) % 3, start % 50))]
            pair.ours.send(b"".join(request(*words) for words in commands))
            for _ in commands:
                pair.ours.reply()

    with pair.stepping(), ThreadPoolExecutor(1) as pool:
        writing, done = pool.submit(transfer), False
        while not done:
            done = writing.done()
            pair.mirror.advance(20)
            reads = commands_of("select 1 / hvals to / select 0 / mget from:0 from:1 from:2 / llen log")
            _, given, _, taken, logged = (decode(pair.theirs.ask(*words)) for words in reads)
            assert sum(map(int, given)) == -sum(int(each or 0) for each in taken) == logged
        writing.result()
    assert logged == sized(500, 20)


def test_a_transaction_larger_than_the_backlog_limit_stays_whole(pair, monkeypatch):
    patch_compiled(monkeypatch, "everwrite.feed.reader.PAGE_BYTES", 100)
    monkeypatch.setattr(mirror, "BACKLOG_BYTES_MAX", 1000)
    run(pair.ours, [["rpush", "list", *range(1000)]])
    with pair.stepping():
        writes = [["set", "first", "x" * 5000], ["copy", "list", "one"], ["copy", "list", "two"], ["set", "last", 1]]
        run(pair.ours, [["multi"], *writes, ["exec"], ["set", "later", 1]])
        pair.mirror.advance()
        pair.run("exists first last later / llen one / llen two")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("lset list 25 x", "values"), ("rpush list x", "values"), ("srem set 7 / sadd set x", "values"),
        ("sadd set x", "values"), ("zincrby zset 1 7", "values"), ("hset hash 2 x", "values"),
        ("hdel hash 2", "fields"), ("hset hash x 1", "fields"), ("hexpire hash 999 fields 1 2", "TTLs of a field"),
        ("xdel log 1-25", "values"), ("xgroup create log g 0", "values"), ("expire set 999", "TTLs"),
        ("set list x", "a list in the source"), ("del zset", "missing"), ("ltrim list 0 1", "values"),
        ("copy set extra", "only in"),
    ],
)  # fmt: skip
def test_large_keys_are_verified_in_pages(pair, monkeypatch, change, reason):
    monkeypatch.setattr(scanner, "PAGE_ITEMS", 10)
    monkeypatch.delattr(Scanner, "read_without_dump")
    keys = {"rpush": "list", "sadd": "set", "hset": "hash", "zadd": "zset"}
    pair.run([[name, key, *range(60)] for name, key in keys.items()])
    pair.run([["xadd", "log", f"1-{at}", "f", at] for at in range(30)])
    assert pair.export(verify_only=True).problems == []
    run(pair.theirs, commands_of(change))
    [problem] = pair.export(verify_only=True).problems
    assert reason in problem["reason"]


def test_a_transaction_whose_reply_was_lost_is_not_repeated(pair, monkeypatch):
    commit = MirrorTarget.commit

    def lose_reply(target, *arguments):
        monkeypatch.undo()
        commit(target, *arguments)
        raise ConnectionLostError("cut")

    with pair.stepping() as catch_up:
        catch_up("rpush queue a b")
        monkeypatch.setattr(MirrorTarget, "commit", lose_reply)
        catch_up("rpush queue c")
        pair.compare_keys("queue")
        catch_up("lpop queue")
    pair.finish()


def test_a_target_that_loses_writes_or_everything_is_filled_again(pair):
    with pair.stepping() as catch_up:
        catch_up("rpush queue a")
        earlier = decode(pair.theirs.ask("get", EXPORT_CHECKPOINT))
    with pair.stepping() as catch_up:
        catch_up("rpush queue b")
        damage(pair.theirs, [["rpop", "queue"], ["set", EXPORT_CHECKPOINT, earlier]])
        catch_up("set other 1")
        pair.compare_keys("queue")
        run(pair.theirs, [["flushall"], ["client", "kill", "type", "normal"]])
        catch_up("set other 2")
    pair.finish()


def test_an_expired_cursor_copies_again_without_emptying_the_target(pair):
    with pair.stepping() as catch_up:
        catch_up("mset kept 1 deleted 1")
        run(pair.ours, commands_of("del deleted / set new 1 / ew.compact truncate"))
        while not pair.mirror.advance():
            assert pair.theirs.ask("exists", "kept") == b":1\r\n"
    assert "copying all keys again" in pair.messages[-1]
    pair.finish()


@pytest.mark.parametrize("size", [2, 200])
def test_a_copy_that_expired_before_its_ttl_was_extended_returns_whole(pair, size):
    run(pair.ours, [["hset", "session", *range(size)], ["pexpireat", "session", LATER]])
    with pair.stepping() as catch_up:
        damage(pair.theirs, [["pexpireat", "session", 1]])
        catch_up(f"hset session page 2 / pexpireat session {LATER + 9000}")
    pair.finish()


def test_other_data_in_the_target_needs_flush(pair, tmp_path):
    run(pair.theirs, commands_of("select 3 / set theirs 1"))
    with pytest.raises(ConfigError, match=r"not empty.*--flush"):
        pair.export()
    run(pair.ours, [["set", f"everwrite:import:localhost:{pair.to.port}", "{}"]])
    with pytest.raises(ConfigError, match="is unfinished"):
        pair.export(flush=True)
    run(pair.ours, [["flushall"]])
    with pytest.raises(ConfigError, match="would only empty the target"):
        pair.export(flush=True)
    assert decode(pair.theirs.ask("get", "theirs")) == b"1"
    run(pair.ours, [["set", "ours", 1]])
    stop = threading.Event()
    assert pair.export(flush=True, follow=True, stop=stop, on_following=stop.set).ok
    with (
        running(tmp_path) as other,
        Export(other, pair.redis) as stranger,
        pytest.raises(ConfigError, match="another cluster"),
    ):
        stranger.export()
    pair.finish()


@pytest.mark.parametrize("flag", ["follow", "flush"])
def test_an_import_does_not_close_a_loop_with_an_export(pair, flag):
    stop = threading.Event()
    with pair.stepping() as catch_up:
        catch_up("set key 1")
        with pytest.raises(ConfigError, match=r"an export to .* is unfinished"):
            pair.from_server(scan=True, stop=stop, on_following=stop.set, **{flag: True})
    pair.finish()


def test_a_crash_after_a_failed_edit_leaves_no_partial_key(pair, monkeypatch):
    commit = MirrorTarget.commit

    def crash(target, commands, position):
        replies = commit(target, commands, position)
        if commands:
            raise InterruptedError
        return replies

    def is_consistent():
        return json.loads(decode(pair.theirs.ask("get", EXPORT_CHECKPOINT)))["consistent"]

    run(pair.ours, [["hset", "session", *range(200)], ["pexpireat", "session", LATER]])
    with pair.stepping() as catch_up, monkeypatch.context() as patch:
        catch_up(f"hset session page 1 / pexpireat session {LATER + 5000}")
        assert is_consistent()
        damage(pair.theirs, [["pexpireat", "session", 1]])
        patch.setattr(MirrorTarget, "commit", crash)
        with pytest.raises(InterruptedError):
            catch_up(f"hset session page 2 / pexpireat session {LATER + 9000}")
    assert not is_consistent()
    pair.finish()


@pytest.mark.parametrize("state", [{"lagging": ("west",)}, {"unfilled": True}])
def test_a_cut_over_from_a_lagging_source_fails_and_keeps_the_checkpoint(pair, monkeypatch, state):
    real = mirror.await_coverage
    run(pair.ours, [["set", "early", 1]])
    with monkeypatch.context() as patch:
        patch.setattr(mirror, "await_coverage", lambda *args, **flags: replace(real(*args, **flags), **state))
        report = pair.export()
        assert (report.ok, "cut-over is unfinished" in report.problems[0]["reason"]) == (False, True)
    run(pair.ours, [["set", "late", 1]])
    pair.finish()


def test_an_import_is_not_finished_from_a_lagging_cluster(pair, shared_host, monkeypatch):
    real, pair.source, pair.target = importing.await_coverage, pair.node, local(shared_host.port)
    monkeypatch.setattr(importing, "check_distinct", lambda *_, **__: None)  # both have this process's run ID
    run(pair.ours, [["set", "early", 1]])
    with pair.following(scan=True, flush=True):
        pass
    with monkeypatch.context() as patch:
        patch.setattr(importing, "await_coverage", lambda *arguments: replace(real(*arguments), lagging=("west",)))
        assert not pair.from_server(scan=True).ok
    report = pair.from_server(scan=True)
    assert (report.ok, report.resumed) == (True, True)


@pytest.mark.parametrize("flush", [False, True])
def test_a_library_that_was_deleted_between_runs_leaves_the_target(pair, flush):
    for peer, name in (pair.ours, "copied"), (pair.theirs, "foreign"):
        run(peer, [["function", "load", f"#!lua name={name}\nredis.register_function('{name}', function() end)"]])
    stop = threading.Event()
    pair.export(follow=True, stop=stop, on_following=stop.set)
    run(pair.ours, [["function", "delete", "copied"]])
    assert "library foreign" in pair.export(flush=flush).warnings[0]
    assert [each[1] for each in decode(pair.theirs.ask("function", "list"))] == [b"foreign"]


def test_evictions_between_runs_are_a_failure(pair):
    with pair.stepping() as catch_up:
        catch_up(f"set key 1 pxat {LATER}")
    run(pair.theirs, commands_of("config set maxmemory 1 maxmemory-policy volatile-lru / config set maxmemory 0"))
    assert "has evicted keys" in pair.export(verify=False).problems[0]["reason"]


def test_a_second_export_ends_the_first(pair):
    with pair.stepping() as first, pair.stepping(), pytest.raises(ServerError, match="taken over"):
        first("set key 1")


def test_the_cut_over_finds_differences_and_the_next_run_repairs_them(pair):
    with pair.stepping() as catch_up:
        catch_up("mset changed 1 missing 1")
    damage(pair.theirs, commands_of("mset changed 2 extra 1 / del missing"))
    assert sorted(each["key"] for each in pair.export().problems) == ["changed", "extra", "missing"]
    pair.finish()


def test_what_the_target_cannot_hold_is_named(pair, tmp_path):
    pair.host.node.store.flag(b"flag").enable()
    run(pair.ours, commands_of("json.set document $ 1 / set plain 1 / select 2 / set far 1"))
    with redis_server(tmp_path, "--databases", "2") as small, Export(pair.host, small) as other:
        with other.stepping():
            assert sorted(each["key"] for each in other.report.problems) == ["document", "far", "flag"]
        report = other.export()
        assert (report.skipped, report.different, decode(other.theirs.ask("keys", "*"))) == (3, 0, [b"plain"])


def test_each_type_of_the_table_is_exported_or_named(pair):
    keys = {kind.encode() for kind in TYPE_NAMES}
    for kind in TYPE_NAMES:
        SAMPLES[kind].write(pair.host.node.store, kind.encode(), 1)
    report = pair.export()
    named = {each["key"].encode() for each in report.problems}
    assert report.different == 0
    assert named - {b"json"} == {b"flag", b"max", b"min", b"bloom"}  # the target may lack the JSON module
    assert set(decode(pair.theirs.ask("keys", "*"))) == keys - named


def test_evictions_at_the_target_are_a_failure(pair, tmp_path):
    run(pair.ours, [["set", at, "x" * 100_000, "pxat", LATER] for at in range(50)])
    with redis_server(tmp_path, "--maxmemory", "4mb", "--maxmemory-policy", "volatile-lru") as small:
        pair.to = local(small.port)
        assert "has evicted keys" in pair.export(verify=False).problems[0]["reason"]


def test_rights_are_checked_on_both_sides_and_a_managed_target_suffices(pair):
    fill(pair.ours)
    pair.run("acl setuser mover reset on nopass ~* +@all -@admin -@dangerous +info -eval -lset")
    pair.node, pair.to = (
        dataclasses.replace(each, credentials=lambda: ("mover", b"any")) for each in (pair.node, pair.to)
    )
    with pytest.raises(AuthenticationError, match=r": \+lset$"):
        pair.export()
    pair.run("acl setuser mover +lset")
    run(pair.ours, commands_of("acl setuser mover -@all +@read +select +info +function|list"))
    pair.finish()
    run(pair.ours, commands_of("acl setuser mover resetkeys ~text ~everwrite:*"))
    with pytest.raises(AuthenticationError, match="all keys"):
        pair.export(flush=True)
    pair.compare_databases()


def test_documents_are_edited_by_path(pair, shared_host):
    pair.to = local(shared_host.port)
    with shared_host.connect() as copy:
        run(copy, [["flushall"]])
        run(pair.ours, [["json.set", "d", "$", json.dumps({"a/b": {"n": 1}, "list": [1], "it's": 1, "gone": 1})]])
        with pair.stepping() as catch_up:
            catch_up("json.numincrby d $..n 2 / json.arrappend d $.list 2 / json.del d $.gone")
            assert pair.report.recopied == 0
            catch_up("json.numincrby d $.* 1")
        assert json.loads(decode(copy.ask("json.get", "d"))) == {"a/b": {"n": 3}, "list": [1, 2], "it's": 2}


@pytest.mark.parametrize("options", [["prefix", "a"], ["restate", "x"], ["restate", b"\x91\xc4\x01\x10"]])
def test_a_malformed_request_is_refused(pair, options):
    assert b"RESTATE" in pair.ours.ask("ew.changes", "state", "mirror", *options)


def test_an_upgraded_cluster_keeps_its_hash_function(pair, tmp_path):
    with running(tmp_path):
        pass
    save_version(RingFile(tmp_path / "data", "features"), Version(Release(0, 4), Basis.ESTABLISHED))
    run(pair.theirs, [["pfadd", "imported", *range(50)]])
    with running(tmp_path) as old, Export(old, pair.redis) as other:
        run(other.ours, [["pfadd", "before", *range(50)]])
        assert "keep the hash function of release 0.4" in other.from_server(scan=True).warnings[0]
        export_file(other.node, tmp_path / "old.rdb", None, Report(print))
        assert "some imported HyperLogLogs" in pair.from_file(tmp_path / "old.rdb").warnings[0]
        other.run([["pfadd", key, *range(50)] for key in ("imported", "after")])
        assert other.ours.ask("pfcount", "before", "after") == other.ours.ask("pfcount", "before")
        assert "counts their items again" in other.export(flush=True).warnings[0]


@pytest.mark.soak
@pytest.mark.parametrize("program", PROGRAMS)
def test_each_server_version_is_kept_current(pair, tmp_path, program):
    with redis_server(tmp_path, program=program) as server, Export(pair.host, server) as other:
        if server.version < (7, 0):
            with pytest.raises(ConfigError, match="older than Redis 7"):
                other.export()
            return
        fill(other.ours)
        with other.stepping() as catch_up:
            for seed in range(50):
                edit(other.ours, seed, 30)
                catch_up()
        problems = other.report.problems + other.export().problems
        assert [each for each in problems if server.version >= (7, 2) or "their TTLs" not in each["reason"]] == []
        other.run("lrange queue 0 -1 / xrange x1 - + / xpending few g / pfcount sketch")
