"""Log archiving, and `everwrite restore --node`."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import pairwise
from types import SimpleNamespace

import msgspec
import pytest
import redis

from everwrite import Client
from everwrite.api.database import open_database
from everwrite.bindings import access
from everwrite.errors import BackupError
from everwrite.server.commands.handlers.internal import loading
from everwrite.server.services.backup import key_writer, schedule
from everwrite.server.services.backup.destinations import Directory
from everwrite.server.services.backup.key_writer import run_retried, sender_of
from everwrite.server.services.backup.nodes import Nodes
from everwrite.server.services.backup.repository import Archive, Backup, Entry, Repository
from everwrite.server.services.backup.restoring import catch_up
from everwrite.server.tools.cmdline.data.restore import _parse_time
from everwrite.server.tools.cmdline.support.node_api import node_session
from everwrite.types.bounded_counters import bounded_access
from everwrite.types.table import TYPE_NAMES
from tests.server.services.backup.conftest import moment, serving
from tests.support import eventually, native
from tests.support.stores import open_store, send_changes

FAR_MS = 4_000_000_000_000
EVERY_KIND = f"""
SET string value
SET \0binary\xff \r\n
SET volatile value PXAT {FAR_MS}
INCRBY counter 9007199254740993
INCRBYFLOAT float 0.1
HSET hash a 1 b 2 c 3 d 4
HINCRBY hash a 41
HPEXPIREAT hash {FAR_MS} FIELDS 1 d
PEXPIREAT hash {FAR_MS + 1}
SADD set a b c d
RPUSH list c d c
LPUSH list b a
ZADD zset 0.1 a -inf b 1e300 c
ZINCRBY zset 0.2 a
PFADD sketch a b c d e
BF.MADD filter a b c d e
BF.ADD filter f
XADD stream 1-1 a 1
XADD stream 2-1 b 2
XADD stream 3-1 c 3
XGROUP CREATE stream group 0
XREADGROUP GROUP group reader COUNT 2 STREAMS stream >
XGROUP CREATE empty group $ MKSTREAM
EW.SETFLAG flag 1
EW.SETMAX max 7
EW.SETMIN min -7
EW.SETMULTI multi one
EW.BCOUNTER bounded MIN -5 ADD 12
EW.BCOUNTER spent MIN 3
JSON.SET document $ {{"z":1,"a":[0.5,null]}}
JSON.NUMINCRBY document $.z 2
JSON.ARRINSERT document $.a 1 {{}}
JSON.SET document $.run [{"0.25," * 299}1]
JSON.ARRPOP document $.run 3
PEXPIREAT document {FAR_MS + 2}
COPY hash hash DB 15
COPY string other DB 1
"""


def everything(server):
    store, found = server.node.store, {}
    for key, kind in access.keys(store):
        if key.startswith(b"\0ew.once"):
            continue
        if kind == "bounded counter":
            value = bounded_access.bounded_state(store, key)[:2]
        elif kind == "bloom":  # the order of a block's runs means nothing
            value = sorted(native.held_content(store, key, kind))
        else:
            value = store[key] if kind == "string" else native.held_content(store, key, kind)
        expiries = [native.field_deadline(store, key, name) for name, _ in value] if kind == "map" else None
        found[key] = kind, value, access.deadline(store, key), expiries
    return found


class Archiving:
    def __init__(self, ew, key):
        self.repository = Repository(Directory(ew.folder / "repo"), key)
        self.warnings, self.backups = [], []
        self.warning, self.backed_up = self.warnings.append, self.backups.append

    def progress(self, *_):
        pass

    def reach(self, at_ms):
        eventually(lambda: self.repository.catalog().entries[-1].archive.until_ms >= at_ms, what="the archive")


@contextmanager
def archiving(ew, server, every_seconds=3600, key=None):
    stop, observer = threading.Event(), Archiving(ew, key)
    plan = schedule.BackupPlan(every_seconds=every_seconds, archive_seconds=0.01)
    with node_session(server.address) as fetch, ThreadPoolExecutor(1) as pool:
        future = pool.submit(schedule.keep_backing_up, Nodes(fetch), observer.repository, plan, observer, stop)
        try:
            eventually(lambda: ew.objects("backups") or future.done(), what="the first backup")
            yield observer
        finally:
            stop.set()
            future.result()


@pytest.mark.parametrize("elements", [2, 2000])
def test_every_kind_comes_back(ew, server, monkeypatch, elements):
    monkeypatch.setattr(loading, "PAYLOAD_ELEMENTS", elements)
    for line in EVERY_KIND.strip("\n").replace("\r\n", "CRLF").split("\n"):
        server.redis.execute_command(*(word.replace("CRLF", "\r\n").encode("latin-1") for word in line.split(" ")))
    before, stream = everything(server), server.redis.xinfo_stream("stream", full=True)
    assert {kind for kind, *_ in before.values()} == set(TYPE_NAMES)
    server.redis.execute_command("EW.ONCE", "0123456789abcdef", "DEL", "absent")
    ew.backup(server)
    server.redis.flushall()
    assert ew.restore(server)["restored"] == len(before) == 22
    assert everything(server) == before
    assert server.redis.xinfo_stream("stream", full=True) == stream
    assert server.redis.incr("counter") == 9007199254740994
    server.redis.rpush("list", "e")
    server.redis.xadd("stream", {"d": 4}, "4-1")
    assert server.redis.lrange("list", 0, -1) == [b"a", b"b", b"c", b"d", b"c", b"e"]
    [(_, entries)] = server.redis.xreadgroup("group", "reader", {"stream": ">"})
    assert [name for name, _ in entries] == [b"3-1", b"4-1"]
    assert server.redis.execute_command("EW.BCOUNTER", "bounded") == [7, -5, 12]


@pytest.mark.slow
def test_a_large_document_comes_back_in_parts(ew, server):
    documents = server.redis.json()
    documents.set("large", "$", {"z": [{"n": number, "text": "x" * 1000} for number in range(2500)], "a": None})
    server.redis.expire("large", 1000)
    before = everything(server)
    ew.backup(server)
    server.redis.flushall()
    assert ew.restore(server)["restored"] == 1
    assert everything(server) == before
    assert server.redis.info("commandstats")["cmdstat_ew.load"]["calls"] > 3


def test_all_siblings_come_back(ew, server):
    store = server.node.store
    server.redis.set("cart", "plain")
    for value in (b"one", b"other"):
        store.resolve(b"cart", value, {})
    ew.backup(server)
    server.redis.flushall()
    ew.restore(server)
    assert [each.value for each in store.siblings(b"cart").values] == [b"plain", b"one", b"other"]


@pytest.mark.slow
def test_a_plain_value_that_is_newer_than_its_siblings_comes_back_with_them(ew, server, tmp_path):
    with serving(tmp_path) as source, open_store(9) as other:
        source.node.store.resolve(b"mixed", b"sibling", {})
        moment()
        other[b"mixed"] = b"plain"
        send_changes(other, source.node.store)
        assert source.node.store.kind(b"mixed") == "string"
        ew.backup(source)
    ew.restore(server, "--no-config")
    assert [each.value for each in server.node.store.siblings(b"mixed").values] == [b"sibling", b"plain"]
    assert server.redis.get("mixed") == b"plain"


@pytest.mark.slow
def test_any_archived_moment_can_be_restored_also_across_a_pause_of_the_archiver(ew, server):
    expected = {}
    for _ in range(2):
        with archiving(ew, server) as archiver:
            for _ in range(2):
                expected[moment()] = server.redis.get("counter")
                server.redis.incrby("counter", 10)
            archiver.reach(moment())
        server.redis.incr("counter")
    assert (len(ew.objects("backups")), archiver.warnings) == (1, [])
    for at_ms, value in expected.items():
        ew.restore(server, f"--at={at_ms}", "--existing=replace", "--allow-empty")
        assert server.redis.get("counter") == value
    [shown] = ew.json("backups", "list", "repo")["backups"]
    for at, nearest in ((shown["from_ms"] - 1, "from"), (shown["until_ms"] + 1, "until")):
        assert shown[nearest] in ew.refusal(1, "restore", "repo", "--node", server.address, f"--at={at}")


@pytest.mark.slow
def test_the_archive_goes_on_with_a_new_backup_when_the_log_is_gone(ew, server, monkeypatch):
    monkeypatch.setattr(schedule, "BACKOFF", schedule.BACKOFF._replace(first=0.01))
    ew.backup(server)
    server.redis.set("key", "value")
    server.node.store.compact()
    with archiving(ew, server) as archiver:
        eventually(lambda: archiver.backups, what="a new backup")
    assert "log_keep_bytes" in archiver.warnings[0]
    server.redis.flushall()
    assert ew.restore(server)["restored"] == 1


@pytest.mark.slow
def test_the_periods_of_scheduled_backups_leave_no_hole(ew, server):
    with archiving(ew, server, every_seconds=0.05) as archiver:
        eventually(lambda: len(archiver.backups) >= 3, what="three backups")
    entries = archiver.repository.catalog().entries
    assert all(one.archive.until_ms >= later.backup.cut_ms for one, later in pairwise(entries))


@pytest.mark.slow
def test_a_prefix_is_restored_beside_live_keys(ew, server):
    client = server.redis
    client.mset({"a*[:same": "old", "a*[:gone": "old", "ab": "old"})
    client.sadd("a*[:set", "old")
    ew.backup(server)
    client.delete("a*[:gone")
    client.mset({"a*[:same": "new", "a*[:extra": "new", "ab": "new"})
    client.sadd("a*[:set", "new")
    keys = ["a*[:same", "a*[:gone", "a*[:extra", "ab"]
    assert "--existing keep" in ew.refusal(1, "restore", "repo", "--node", server.address, "--prefix=a*[:")
    assert "database 0 has some" in ew.refusal(1, "restore", "repo", "--node", server.address, "--database=1")
    assert "take no patterns" in ew.refusal(1, "restore", "repo", "--node", server.address, "--prefix=b*")
    assert client.mget(keys) == [b"new", None, b"new", b"new"]
    for existing, counts, values, members in [
        ("keep", (1, 2, 0), [b"new", b"old", b"new", b"new"], 2),
        ("overwrite", (3, 0, 0), [b"old", b"old", b"new", b"new"], 1),
        ("replace", (3, 0, 1), [b"old", b"old", None, b"new"], 1),
    ]:
        before = everything(server)
        preview = ew.restore(server, "--prefix=a*[:", f"--existing={existing}", "--dry-run")
        assert everything(server) == before
        result = ew.restore(server, "--prefix=a*[:", f"--existing={existing}")
        assert preview == result | {"dry_run": True}
        assert (result["restored"], result["kept"], result["deleted"]) == counts
        assert (client.mget(keys), client.scard("a*[:set")) == (values, members)


@pytest.mark.slow
def test_one_key_is_restored_without_those_that_begin_like_it(ew, server):
    client, restore = server.redis, ("restore", "repo", "--node", server.address)
    client.mset({"cart:1": "old", "cart:10": "old"})
    ew.backup(server)
    client.pipeline().delete("cart:1").mset({"cart:10": "new", "cart:11": "new"}).execute()
    assert ew.restore(server, "--key=cart:1")["restored"] == 1
    assert "already has keys" in ew.refusal(1, *restore, "--key=cart:1")
    assert ew.restore(server, "--key=cart:1", "--existing=replace")["deleted"] == 0
    assert "none matches" in ew.refusal(1, *restore, "--key=cart:")
    assert "excludes" in ew.refusal(2, *restore, "--key=a", "--prefix=a")
    assert client.mget("cart:1", "cart:10", "cart:11") == [b"old", b"new", b"new"]


@pytest.mark.slow
def test_replace_does_not_delete_keys_without_restoring_any(ew, server):
    server.redis.set("other", 1)
    ew.backup(server)
    server.redis.set("cart:1", 1)
    options = "--prefix=cart:", "--existing=replace"
    assert "--allow-empty" in ew.refusal(1, "restore", "repo", "--node", server.address, *options)
    assert "no flush" in ew.refusal(1, "restore", "repo", "--node", server.address, "--before-flush")
    assert ew.restore(server, *options, "--allow-empty")["deleted"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("how", ["plain", "script", pytest.param("steps", marks=pytest.mark.slow)])
def test_an_archived_flush_is_listed_and_undone(ew, server, how):
    client, count = server.redis, 20_000 if how == "steps" else 3
    client.set("0", "old")
    with archiving(ew, server) as archiver:
        client.mset(dict.fromkeys(map(str, range(count)), "new"))
        before_ms = moment()
        for _ in range(2):
            client.eval("redis.call('flushdb')", 0) if how == "script" else client.flushall()
        client.set("since", 1)
        archiver.reach(after_ms := moment())
    listed = ew.json("backups", "list", "repo")
    [backup], [flush] = listed["backups"], listed["flushes"]
    assert (backup["keys"], backup["keys_until"], flush["database"]) == (1, 1, 0 if how == "script" else None)
    assert before_ms < flush["at_ms"] <= after_ms
    assert f"{flush['at']}; undo with --at {flush['restore_at']}" in ew.run("backups", "list", "repo")[1]
    assert flush["restore_at"] in ew.refusal(1, "restore", "repo", "--node", server.address, "--existing=replace")
    assert ew.restore(server, "--before-flush", "--existing=overwrite")["restored"] == count
    assert (client.get("0"), client.dbsize()) == (b"new", count + 1)


@pytest.mark.slow
def test_a_flush_is_undone_without_an_archive_and_after_the_retention(ew, server):
    server.redis.set("key", "value")
    ew.backup(server)
    server.redis.flushall()
    assert ew.restore(server, "--before-flush", "--existing=overwrite", "--dry-run")["restored"] == 1
    assert ew.backup(server, "--keep=1")["pruned"] == []
    assert ew.restore(server, "--before-flush")["restored"] == 1


def test_undoing_a_flushdb_leaves_other_databases_alone(ew, server):
    client = server.redis
    client.set("key", "old")
    client.copy("key", "key", destination_db=1)
    ew.backup(server)
    client.set("key", "new")
    client.copy("key", "key", destination_db=1, replace=True)
    before = everything(server)
    client.flushdb()
    assert ew.restore(server, "--before-flush", "--existing=overwrite")["restored"] == 1
    assert client.getset("key", "new") == b"old"
    assert everything(server) == before


@pytest.mark.slow
@pytest.mark.parametrize("backup_between", [False, True])
def test_a_flushdb_does_not_hide_an_earlier_flushall(ew, server, backup_between):
    server.redis.set("key", "value")
    ew.backup(server)
    server.redis.flushall()
    server.redis.set("since", 1)
    ew.backup(server) if backup_between else moment()
    server.redis.flushdb()
    text = ew.refusal(1, "restore", "repo", "--node", server.address, "--before-flush")
    assert ("--database 0" in text, server.redis.dbsize()) == (True, 0)
    ew.restore(server, "--at", text.partition("--at ")[2].partition(";")[0])
    assert server.redis.keys() == [b"key"]


@pytest.mark.slow
@pytest.mark.parametrize("refused", [False, True])
def test_small_strings_are_written_in_groups_unless_those_are_refused(ew, server, monkeypatch, refused):
    server.redis.mset({str(number): number for number in range(600)} | {"large": bytes(5000)})
    before, sent = everything(server), []
    ew.backup(server)
    server.redis.flushall()

    def run(client, commands):
        sent.extend(commands)
        return run_retried(client, [each[:-1] if refused and each[0] == b"MSET" else each for each in commands])

    monkeypatch.setattr(key_writer, "run_retried", run)
    assert ew.restore(server)["restored"] == 601
    assert (everything(server), len(sent)) == (before, 4 + 600 * refused)


@pytest.mark.slow
def test_keys_that_have_expired_since_are_counted(ew, server, monkeypatch):
    server.redis.set("volatile", "", pxat=FAR_MS)
    ew.backup(server)
    server.redis.flushall()
    monkeypatch.setattr(key_writer, "time", type("Later", (), {"time": lambda: FAR_MS / 1000, "monotonic": float}))
    assert "have expired since" in ew.refusal(1, "restore", "repo", "--node", server.address)
    assert (ew.restore(server, "--allow-empty")["expired"], server.redis.dbsize()) == (1, 0)


@pytest.mark.slow
def test_an_interrupted_restore_leaves_no_partial_key(ew, server, monkeypatch):
    server.redis.sadd("set", *range(5))
    ew.backup(server)
    server.redis.flushall()
    run = key_writer.run_retried

    def interrupted(client, commands):
        if b"APPEND" in commands[0]:
            raise KeyboardInterrupt
        return run(client, commands)

    monkeypatch.setattr(loading, "PAYLOAD_ELEMENTS", 2)
    with monkeypatch.context() as patch:
        patch.setattr(key_writer, "run_retried", interrupted)
        status, _, err = ew.run("restore", "repo", "--node", server.address)
    assert (status, server.redis.dbsize()) == (130, 0)
    ew.restore(server, *err.partition("repeat it with ")[2].split())
    assert server.redis.scard("set") == 5


@pytest.mark.slow
def test_a_sketch_with_another_hash_function_than_the_new_clusters_is_named(ew, server, tmp_path):
    with open_database(tmp_path / "old" / "data") as store:
        store.hyperloglog(b"visitors").add(b"one")
    with serving(tmp_path / "old") as old:
        ew.backup(old)
    status, _, err = ew.run("restore", "repo", "--node", server.address, "--no-config")
    assert (status, "some restored HyperLogLogs keep the hash function" in err) == (0, True)


@pytest.mark.slow
def test_large_collections_are_read_in_pages(ew, server, monkeypatch):
    client, later_ms = server.redis, 4_000_000_000_000
    client.rpush("list", *range(300))
    client.sadd("set", *range(300))
    client.zadd("zset", {at: -at for at in range(300)})
    client.hset("hash", mapping={at: at for at in range(300)})
    client.hpexpireat("hash", later_ms, "7", "250")
    for at in range(1, 60):
        client.xadd("log", {"f": at}, f"1-{at}")
    client.xgroup_create("log", "g", "0")
    client.xreadgroup("g", "c", {"log": ">"}, count=40)
    client.pexpireat("list", later_ms)

    def contents():
        return (
            client.lrange("list", 0, -1), client.pexpiretime("list"), client.smembers("set"), client.hgetall("hash"),
            client.zrange("zset", 0, -1, withscores=True), client.hpexpiretime("hash", "7", "8", "250"),
            client.xrange("log"), client.xpending("log", "g"),
        )  # fmt: skip

    before = contents()
    ew.backup(server)
    client.flushall()
    monkeypatch.setattr(loading, "PAYLOAD_BYTES", 500)
    payloads_of, pages = loading.payloads_of, []
    monkeypatch.setattr(loading, "payloads_of", lambda page: pages.append(len(page.elements)) or payloads_of(page))
    assert (ew.restore(server)["restored"], contents(), max(pages) < 50) == (5, before, True)


def test_a_refused_piece_of_a_large_key_is_reported_with_its_cause(ew, server, monkeypatch):
    server.redis.sadd("set", *range(5))
    ew.backup(server)
    server.redis.flushall()
    monkeypatch.setattr(loading, "PAYLOAD_ELEMENTS", 2)
    payloads_of = loading.payloads_of
    monkeypatch.setattr(loading, "payloads_of", lambda *args: [*payloads_of(*args), b"junk"])
    err = ew.refusal(1, "restore", "repo", "--node", server.address)
    assert ("the payload is malformed" in err, "may be incomplete" in err, server.redis.dbsize()) == (True, False, 0)


def test_a_rediss_address_is_not_reached_without_tls(ew, server, monkeypatch):
    def client(_address, _database, *, tls):
        raise BackupError(f"TLS: {tls}")

    ew.backup(server)
    monkeypatch.setattr("everwrite.server.tools.cmdline.data.restore.redis_client", client)
    for scheme, tls in (("redis", False), ("rediss", True)):
        address = f"{scheme}://127.0.0.1:{server.node.ports['redis']}"
        assert f"TLS: {tls}" in ew.refusal(1, "restore", "repo", "--node", server.address, "--redis", address)


@pytest.mark.slow
def test_another_cluster_gets_the_settings_scripts_and_users(ew, tmp_path):
    library = "#!lua name=lib\nredis.register_function('seven', function() return 7 end)"
    with serving(tmp_path / "one") as one, serving(tmp_path / "other") as other:
        ew.json("config", "set", "buckets.cart:.policy=siblings", "--node", one.address)
        assert one.http("POST", "/v1/homes", body='{"prefix": "orders:", "region": "local"}')[0] == 200
        sha = one.redis.script_load("return 42")
        one.redis.function_load(library)
        one.redis.set("cart:1", "pears")
        one.redis.execute_command("ACL", "SETUSER", "shop", "on", ">secret", "+@all", "~cart:*")
        ew.backup(one)
        one.redis.execute_command("ACL", "DELUSER", "shop")
        assert ew.restore(one, "--existing=keep")["users"] == []
        assert one.redis.acl_users() == ["default"]
        result = ew.restore(other)
        assert (result["settings"], result["scripts"], result["users"]) == (["buckets.cart:.policy"], 2, ["shop"])
        assert result["homes"] == ["orders:"]
        assert [(each["prefix"], each["region"]) for each in other.node.regions.homes.shown()] == [("orders:", "local")]
        with redis.Redis(port=other.node.ports["redis"], username="shop", password="secret") as shop:
            assert (shop.get("cart:1"), shop.evalsha(sha, 0), shop.fcall("seven", 0)) == (b"pears", 42, 7)


@pytest.mark.slow
def test_restoring_the_default_users_password_ends_the_login_but_not_the_restore(ew, tmp_path, monkeypatch):
    def resent(client, commands):
        """Lose the reply that races with the end of the login."""
        replies = run_retried(client, commands)
        if commands and commands[0][0] == b"EW.PUTUSER":
            eventually(lambda: other.http("GET", "/v1/status")[0] == 401)
            with Client(f"127.0.0.1:{other.node.ports['redis']}") as reconnected:
                return run_retried(sender_of(reconnected), commands)
        return replies

    monkeypatch.setattr("everwrite.server.services.backup.config_writer.run_retried", resent)
    with serving(tmp_path / "one") as one, serving(tmp_path / "other") as other:
        one.redis.set("key", "value")
        one.redis.execute_command("ACL", "SETUSER", "default", ">secret")
        with monkeypatch.context() as patch:
            patch.setenv("EVERWRITE_PASSWORD", "secret")
            ew.backup(one)
        assert ew.restore(other)["users"] == ["default"]
        with redis.Redis(port=other.node.ports["redis"], password="secret") as admin:
            assert admin.get("key") == b"value"


@pytest.mark.parametrize(
    "payload",
    [["set"], ["string", [[b"", b"v"]]], ["set", []], ["max", [[b"", b"short"]]], ["sequence", [[b"x", b"v"]]],
     ["stream", [[b"\0", b"\xff"]]], ["bounded counter", [[b"x", b"1"]]], ["set", [[b"a", b""]], {b"a": 1}]],
)  # fmt: skip
def test_a_malformed_payload_changes_nothing(shared_server, payload):
    shared_server.redis.set("key", "value")
    with pytest.raises(redis.ResponseError):
        shared_server.redis.execute_command("EW.LOAD", "key", "REPLACE", msgspec.msgpack.encode(payload))
    assert shared_server.redis.get("key") == b"value"


@pytest.mark.parametrize(
    "text",
    ["2026-12-24T18:30:00.123Z", "2026-12-24 20:30:00.123999+02:00", "2026-12-24 18:30:00.123 UTC", "1798137000123",
     "20261224T183000.123Z", "2026-12-24 19:30:00.123 +0100", "1798137000.1239", "@1798137000.123"],
)  # fmt: skip
def test_times(text):
    assert _parse_time(None, None, text) == 1798137000123


def test_a_restore_waits_for_other_regions_at_every_node_that_is_up():
    missing, together = {"n0": ["c"], "n2": []}, threading.Barrier(3)

    def synchronize(node):
        together.wait(30)
        if node not in missing:
            raise BackupError("no answer")
        return SimpleNamespace(missing=missing.pop(node))

    nodes = SimpleNamespace(synchronize=synchronize)
    target = SimpleNamespace(region="a", regions=["a", "b", "c"], holdings=["n0", "n1", "n2"])
    assert (catch_up(nodes, target), missing) == (["c"], {})
    assert catch_up(nodes, target) == ["b", "c"]


def test_an_idle_archiver_rarely_rewrites_its_record():
    written, first = [], Archive(1000, [7], [""], [])
    repository = SimpleNamespace(write_record=lambda _, archive: written.append(archive.until_ms // 1000))
    archiver = schedule._Archiver(None, repository, None, [Entry(Backup("c", "r", [], 0, 1000, [], []), first)])
    for second in range(2, 301):
        archive = Archive(second * 1000, [7 + (second >= 295)], [""], [])
        archiver._copier = SimpleNamespace(advance=lambda *_, archive=archive: archive)
        archiver._advance_all(final=second == 300)
    assert written == [2, 3, 5, 9, 17, 33, 65, 126, 187, 248, 295, 296, 298, 300]
