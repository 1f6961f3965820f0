"""The cluster's knowledge of imports and exports: their fences, and the guards of what applications have written."""

import dataclasses
import json
from contextlib import nullcontext

import pytest

from everwrite.bindings.explain import forgotten_updates
from everwrite.errors import ConfigError, ServerError
from everwrite.server.commands.rdb.values import Entry
from everwrite.server.control.operations import forgotten_deletes
from everwrite.server.tools.transfer import registration
from everwrite.server.tools.transfer.connection import Connection
from everwrite.server.tools.transfer.exporting import export_file
from everwrite.server.tools.transfer.imports import importing
from everwrite.server.tools.transfer.imports.follower import Follower
from everwrite.server.tools.transfer.live_export.mirroring import _ServerExport
from everwrite.server.tools.transfer.loader import Loader
from everwrite.server.tools.transfer.registration import Registration
from everwrite.server.tools.transfer.report import Report
from tests.server.commands.auth.conftest import running
from tests.server.tools.transfer.conftest import SOURCE_OPTIONS
from tests.server.tools.transfer.live_export.test_mirror import Export
from tests.server.tools.transfer.samples import LATER, LIBRARY, fill, run
from tests.server.tools.transfer.workload import write
from tests.support import eventually, free_port
from tests.support.differential import commands_of, decode, redis_server

pytestmark = pytest.mark.slow

SHOP = f"""set balance 100 / rpush jobs a b / set login ada pxat {LATER} / hset cart tea 1 jam 2 / sadd tags a b
    zadd ranks 1 a / xadd log 1-1 f v / xgroup create log g 0 / pfadd seen a / set bits abc"""
CHANGES = [
    "incrby balance 50", "lpop jobs", "lpop jobs 2", "del login", "persist login", "hset cart tea 2", "hdel cart tea",
    "del cart", f"hpexpireat cart {LATER} fields 1 tea", "srem tags a", "zincrby ranks 1 a", "setbit bits 0 1",
    "xreadgroup group g c streams log >", "pfadd seen b c d", "rename balance other", f"pexpireat tags {LATER}",
]  # fmt: skip


class Pair(Export):
    def __init__(self, node, redis):
        super().__init__(node, redis)
        self.server = node

    def app(self, script):
        run(self.ours, commands_of(script))

    def old(self, script):
        run(self.theirs, commands_of(script))

    def operations(self):
        return json.loads(self.server.http("GET", "/v1/operations")[1])["operations"]

    def cancel(self):
        for each in self.operations():
            assert self.server.http("POST", "/v1/operations/cancel", body=json.dumps({"id": each["id"]}))[0] == 200

    def collect_garbage(self):
        """Have compaction forget all deletes so far."""

        def is_forgotten():
            self.server.node.store.compact()
            return forgotten_updates(self.server.node.store).newer_than(-deleted - 1)

        self.app("set sentinel 1 / del sentinel")
        [deleted] = decode(self.ours.ask("ew.written", "sentinel"))
        eventually(is_forgotten)

    def content(self):
        return {key: self.ours.ask("dump", key) for key in decode(self.ours.ask("keys", "[^e]*"))}

    def until_it_ends(self, following, *steps):
        with following:
            for step in steps:
                step()
            eventually(self.running.done)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("node")) as server:
        yield server


@pytest.fixture(scope="module")
def redis(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("redis"), *SOURCE_OPTIONS) as server:
        yield server


@pytest.fixture
def pair(node, redis, monkeypatch):
    monkeypatch.setattr(importing, "_PASS_PAUSE_SECONDS", 0.02)
    with Pair(node, redis) as pair:
        pair.cancel()
        pair.clear()
        pair.compare("function", "flush")
        # A flush tells the cluster that its missing keys are wanted again.
        flushed_ms = node.node.store.now_ms()
        eventually(lambda: node.node.store.now_ms() > flushed_ms + 1)
        yield pair


@pytest.mark.parametrize("change", CHANGES)
def test_a_repeated_import_refuses_to_undo_a_write(pair, change):
    pair.old(SHOP)
    pair.from_server(scan=True)
    pair.app(change)
    pair.old("set unrelated 1")
    before = pair.content()
    with pytest.raises(ConfigError, match=r"written or deleted 1 key since .* add --overwrite"):
        pair.from_server(scan=True)
    assert (pair.content(), pair.operations()) == (before, [])


@pytest.mark.parametrize(
    "change",
    [
        "hdel cart tea", "hdel cart jam", "hgetdel cart fields 1 tea", "hpersist cart fields 1 jam",
        "hgetex cart persist fields 1 jam", "hpexpireat cart 1 fields 1 tea",
    ],
)  # fmt: skip
def test_a_removal_is_noticed_in_a_hash_with_field_ttls(pair, change):
    pair.old(f"{SHOP} / hpexpireat cart {LATER} fields 1 jam")
    pair.from_server()
    pair.app("hdel cart absent / hgetex cart persist fields 1 tea")
    pair.old("hset cart milk 3")
    assert pair.from_server(verify=True).ok
    pair.app(change)
    pair.old("set unrelated 1")
    with pytest.raises(ConfigError, match=r"written or deleted 1 key since .* 'cart'"):
        pair.from_server()


@pytest.mark.parametrize("way", ["psync", "file", "other name"])
def test_the_refusal_counts_keys_also_in_a_dry_run_and_yields_to_overwrite(pair, way, tmp_path):
    def again(**flags):
        return pair.from_file(tmp_path / "dump.rdb", **flags) if way == "file" else pair.from_server(**flags)

    pair.old(SHOP)
    export_file(pair.source, tmp_path / "dump.rdb", None, Report(print))
    again()
    if way == "other name":
        pair.source = dataclasses.replace(pair.source, host="localhost")
    pair.app("incr balance / del login / set new 1")
    for flags in {"dry_run": True}, {}, {"verify": True}:
        with pytest.raises(ConfigError, match="written or deleted 2 keys"):
            again(**flags)
    assert "2 keys since" in again(flush=True, dry_run=True).warnings[0]
    assert again(overwrite=True, verify=True).ok
    assert again(verify=True).ok


@pytest.mark.soak
@pytest.mark.parametrize("way", ["unchanged source", "repeated", "resumed", "resumed scan"])
def test_deletes_are_noticed_after_garbage_collection(pair, way):
    pair.old(SHOP + " / set session ada / xadd log 2-1 f v / zadd ranks 2 b")
    if way.startswith("resumed"):
        with pair.following(scan=way == "resumed scan"):
            pass
    else:
        pair.from_server()
    pair.app("del session / lpop jobs / hdel cart tea / srem tags a / zrem ranks a / xdel log 1-1 / persist login")
    pair.collect_garbage()
    if way != "unchanged source":
        # These are followed by copying the key.
        keys = "session", "jobs", "cart", "tags", "ranks", "log", "login"
        pair.old(" / ".join(f"pexpireat {key} {LATER + 9000}" for key in keys))
    before = pair.content()
    for _ in range(2):
        with pytest.raises(ConfigError, match=r"written or deleted 7 keys .* add --overwrite"):
            pair.from_server()
    assert pair.content() == before
    assert pair.from_server(overwrite=True, verify=True).ok
    assert pair.from_server(verify=True).ok


@pytest.mark.soak
def test_garbage_collection_leaves_no_doubt_about_keys_that_only_imports_have_written(pair):
    pair.old(SHOP + " / set brief 1 px 500 / sadd fleeting a / pexpire fleeting 500 / set gone 1")
    with pair.following():
        pair.old("del gone / srem tags a / lpop jobs / persist login")
        pair.old(" / ".join(f"setbit bits {number * 64} 1" for number in range(40)))
    pair.app("set unrelated 1 / del unrelated")
    store = pair.server.node.store
    eventually(lambda: not any(store.why(key)["expires_at_ms"] for key in (b"brief", b"fleeting")))
    for script in (
        "set brief 2 / sadd fleeting b / set gone 2 / sadd tags c / setbit bits 1 1",
        "rpush jobs c / set new 1",
    ):
        pair.collect_garbage()
        pair.old(script)
        assert pair.from_server(verify=True).problems == []


@pytest.mark.soak
def test_a_forgotten_delete_is_noticed_after_a_restart(redis, tmp_path):
    with running(tmp_path) as node, Pair(node, redis) as pair:
        pair.clear()
        pair.old(SHOP)
        pair.from_server()
        pair.app("srem tags a")
        pair.collect_garbage()
    with running(tmp_path) as node, Pair(node, redis) as pair:
        pair.old("set new 1 / incr balance")
        with pytest.raises(ConfigError, match="written or deleted 1 key since the import did, such as key 'tags'"):
            pair.from_server()


@pytest.mark.soak
@pytest.mark.parametrize("way", ["repeated", "resumed"])
@pytest.mark.parametrize("overflows", [False, True])
def test_deletes_of_other_keys_need_a_flag_only_once_they_are_forgotten(pair, monkeypatch, way, overflows):
    pair.old("sadd {a}tags a")
    with pair.following() if way == "resumed" else nullcontext():
        assert way == "resumed" or pair.from_server().ok
    if overflows:
        monkeypatch.setattr(forgotten_deletes, "SAVED_MAX", 2)
    # In the same hash slot, and under the same name in another database.
    pair.app("mset {a}1 1 {a}2 2")
    [written] = decode(pair.ours.ask("ew.written", "{a}1"))
    pair.app("del {a}1 {a}2 / select 1 / set {a}new 1 / del {a}new / select 0")
    pair.collect_garbage()
    if overflows:
        eventually(lambda: decode(pair.ours.ask("ew.import", "forgotten")) > written)
    pair.old("sadd {a}tags b / set {a}new 1")
    if overflows:
        with pytest.raises(ConfigError, match=r"more deletes .* --allow-inexact"):
            pair.from_server()
    assert pair.from_server(verify=True, allow_inexact=overflows).problems == []


@pytest.mark.soak
def test_a_delete_that_is_forgotten_while_an_import_runs_is_not_undone(pair):
    pair.old(SHOP)
    with pair.following():
        pass
    with pytest.raises(ConfigError, match="written or deleted 1 key"):
        pair.until_it_ends(
            pair.following(), lambda: pair.app("del login"), pair.collect_garbage, lambda: pair.old("set login eve")
        )
    assert pair.ours.ask("exists", "login") == b":0\r\n"


@pytest.mark.parametrize("scan", [False, True])
def test_keys_that_only_this_import_has_written_need_no_flag(pair, scan):
    pair.app("set unrelated 1")
    fill(pair.theirs)
    for seed in range(2):
        assert pair.from_server(scan=scan, verify=True).ok
        assert pair.from_server(scan=scan, verify=True).ok
        pair.app("incr unrelated")
        write(pair.theirs, seed, 100)
    pair.app("flushall")
    assert pair.from_server(scan=scan, verify=True).ok


@pytest.mark.parametrize("way", ["psync", "scan", "file", "unregistered"])
@pytest.mark.parametrize("live", ["set balance 7", "set balance 100 ex 1000", "ew.setmax jobs 7", "hset cart tea 1"])
def test_a_first_import_replaces_no_key(pair, tmp_path, way, live):
    def run_import(**flags):
        return pair.from_file(path, **flags) if way == "file" else pair.from_server(scan=way == "scan", **flags)

    for each in (records := pair.server.node.web.transfers.records).all():
        records.forget(each)
    pair.old(SHOP)
    export_file(pair.source, path := tmp_path / "dump.rdb", None, Report(print))
    # An equal key is no conflict.
    pair.app(f"{live} / set bits abc / acl setuser plain on nopass ~* +@all -ew.import")
    if way == "unregistered":
        pair.target = dataclasses.replace(pair.target, credentials=lambda: ("plain", b"any"))
    before = pair.content()
    for dry_run in True, False:
        with pytest.raises(ConfigError, match=r"would replace 1 key that the cluster already has.* --overwrite"):
            run_import(dry_run=dry_run)
    assert (pair.content(), pair.operations()) == (before, [])
    assert run_import(overwrite=True, verify=True).ok


def test_a_first_import_replaces_no_function(pair, tmp_path):
    run(pair.theirs, [["function", "load", LIBRARY]])
    run(pair.ours, [["function", "load", LIBRARY + " "]])
    export_file(pair.source, tmp_path / "dump.rdb", None, Report(print))
    with pytest.raises(ConfigError, match="has another function library"):
        pair.from_file(tmp_path / "dump.rdb")


@pytest.mark.parametrize("way", ["repeated", "resumed", "followed", "scanned", "deleted", "flushed"])
def test_a_later_run_replaces_its_own_functions_but_no_others(pair, way):
    def load(side, version):
        run(side, [["function", "load", "replace", f"{LIBRARY} -- {version}"]])

    def has(version):
        return version.encode() in pair.ours.ask("function", "list", "withcode")

    def change_both():
        load(pair.theirs, "second")
        eventually(lambda: has("second"))
        load(pair.ours, "application")
        if way in ("deleted", "flushed"):
            [[_, name, *_]] = decode(pair.theirs.ask("function", "list"))
            run(pair.theirs, [["function", "delete", name] if way == "deleted" else ["function", "flush"]])
        else:
            load(pair.theirs, "third")

    pair.old(SHOP)
    load(pair.theirs, "first")
    refused = pytest.raises(ConfigError, match="has another function library")
    if way in ("repeated", "resumed"):
        for version in "first", "second":
            load(pair.theirs, version)
            with pair.following() if way == "resumed" else nullcontext(way == "repeated" and pair.from_server()):
                eventually(lambda version=version: has(version))
        load(pair.ours, "application")
        load(pair.theirs, "third")
        with refused:
            pair.from_server()
    else:
        with refused:
            pair.until_it_ends(pair.following(scan=way == "scanned"), change_both)
    assert has("application")
    assert pair.from_server(overwrite=True, scan=way == "scanned").ok
    assert not has("application")


@pytest.mark.parametrize("way", ["followed", "resumed", "repeated"])
def test_a_key_from_before_the_import_is_spared_when_the_source_creates_it_later(pair, way):
    def collide():
        if way == "followed":
            pair.until_it_ends(pair.following(), lambda: pair.old("rpush live theirs"))
        with pair.following() if way == "resumed" else nullcontext():
            assert way == "resumed" or pair.from_server().ok
        pair.old("rpush live theirs")
        pair.from_server()

    pair.app("rpush live ours")
    pair.old(SHOP)
    with pytest.raises(ConfigError, match=r"would replace 1 key that the cluster already has, such as key 'live'"):
        collide()
    assert decode(pair.ours.ask("lrange", "live", 0, -1)) == [b"ours"]


@pytest.mark.parametrize("way", ["plain", "overwrite", "in use"])
def test_a_repeated_import_does_not_keep_what_the_source_has_deleted(pair, way):
    if way == "in use":
        pair.app("set mine 1")
    pair.old(SHOP)
    pair.from_server()
    pair.old("del login")
    with pytest.raises(ConfigError, match=r"no longer has 1 key of its last import, such as key 'login'.* --flush"):
        pair.from_server(overwrite=way == "overwrite")
    assert pair.from_server(flush=True, verify=True).ok
    assert pair.ours.ask("exists", "login") == b":0\r\n"


def test_expiry_in_the_target_is_no_write(pair):
    pair.old("set text 1 px 700 / set number a px 700 / hset hash a 1 / pexpire hash 700 / rpush list a")
    pair.old("pexpire list 700 / hset fields a 1 b 1 / hpexpire fields 700 fields 1 a")
    with pair.following():
        pass
    store = pair.server.node.store
    eventually(lambda: not any(store.why(key)["expires_at_ms"] for key in (b"text", b"number", b"hash", b"list")))
    eventually(lambda: store.why(b"fields")["substates"]["map"]["fields"] == 1)
    pair.old("set text 2 / set number b / hset hash b 1 / rpush list b / hset fields a 2")
    assert pair.from_server(verify=True).problems == []


@pytest.mark.parametrize(
    ("scan", "change"),
    [(False, each) for each in ("flushall", "flushdb", "swapdb 0 1", "incr balance", "del balance", "set login eve")]
    + [(True, "ping")],
)
def test_a_forgotten_import_stops_before_it_changes_an_applications_keys(pair, scan, change):
    pair.old(SHOP)
    with pytest.raises(ConfigError, match=r"written or deleted \d keys? since .* has stopped before"):
        pair.until_it_ends(
            pair.following(scan=scan),
            lambda: pair.app("multi / set order 1 / set balance 7 / del login / exec"),
            # The import's own later writes must not hide those.
            lambda: pair.old("rpush jobs c"),
            lambda: scan or eventually(lambda: pair.ours.ask("llen", "jobs") == b":3\r\n"),
            lambda: pair.old(change),
        )
    with pytest.raises(ConfigError, match="add --overwrite"):
        pair.from_server(scan=scan)
    assert decode(pair.ours.ask("mget", "order", "balance", "login")) == [b"1", b"7", None]
    assert pair.from_server(scan=scan, overwrite=True).resumed


def test_a_flush_after_a_cut_over_is_refused(pair):
    pair.old(SHOP)
    with pair.following(flush=True):
        pass
    pair.from_server()
    pair.app("set order 1")
    with pytest.raises(ConfigError, match="--flush has deleted nothing"):
        pair.from_server(flush=True, follow=True)
    assert pair.ours.ask("exists", "order") == b":1\r\n"


def test_a_resumed_import_does_not_flush_what_was_written_while_it_followed(pair):
    pair.old(SHOP)
    with pair.following():
        pair.app("set order 1")
        pair.old("incr balance")
    pair.old("flushall")
    with pytest.raises(ConfigError, match="add --overwrite"):
        pair.from_server()
    assert pair.ours.ask("exists", "order") == b":1\r\n"


def test_another_import_that_follows_does_not_excuse_an_applications_write(pair, tmp_path):
    pair.old(SHOP)
    export_file(pair.source, tmp_path / "dump.rdb", None, Report(print))
    pair.from_file(tmp_path / "dump.rdb")
    pair.old("flushall / set other 1")
    with pair.following():
        pair.app("incr balance")
        pair.old("incr other")
    with pytest.raises(ConfigError, match="1 key since the import did, such as key 'balance'"):
        pair.from_file(tmp_path / "dump.rdb")


def test_the_same_path_on_two_hosts_is_two_imports(pair):
    with Registration(pair.node, "import", "/dump.rdb", "one", Report(print)) as first:
        first.begin()
        with Registration(pair.node, "import", "/dump.rdb", "other", Report(print)) as second:
            second.begin()
            assert len(pair.operations()) == 2
            second.close()
        first.close()


def test_a_late_last_step_spares_what_was_written_while_the_import_followed(pair):
    pair.old(SHOP)
    with pair.following():
        pair.app("set login eve")
        pair.old("del tags")
    pair.old("del login")
    assert "1 key since" in pair.from_server(dry_run=True).warnings[0]
    with pytest.raises(ConfigError, match="such as key 'login'"):
        pair.from_server()


@pytest.mark.parametrize("key", ["balance", "cart"])
def test_the_first_copy_spares_a_key_that_is_written_meanwhile(pair, monkeypatch, key):
    load = Loader.load
    monkeypatch.setattr(Loader, "load", lambda *args, **flags: (pair.app(f"set {key} 7"), load(*args, **flags)))
    pair.old(SHOP)
    with pytest.raises(ConfigError, match=f"such as key '{key}'"):
        pair.from_server()
    assert decode(pair.ours.ask("get", key)) == b"7"


@pytest.mark.parametrize("is_written", [False, True])
def test_an_empty_target_is_checked_by_key_once_it_has_another_clients_key(pair, is_written):
    def entries():
        for number in range(12 * 4096):
            if is_written and number == 6 * 4096:
                pair.app("set mine 1")
            yield Entry(0, b"%d" % number, b"v")

    checked = set()
    with Connection(pair.target, print) as target:
        Loader(target, Report(print)).load(entries(), lambda found: checked.update(found[0][1]), empty=True)
    assert (b"0" in checked, b"%d" % (5 * 4096) in checked, b"%d" % (11 * 4096) in checked) == (True, False, is_written)
    assert decode(pair.ours.ask("dbsize")) == 12 * 4096 + is_written


def test_a_key_that_is_refused_costs_no_other_key_of_its_command(pair):
    pair.old(f"mset a 1 b 2 {'k' * 70_000} 3")
    report = pair.from_server()
    assert (report.keys, report.skipped, decode(pair.ours.ask("mget", "a", "b"))) == (2, 1, [b"1", b"2"])


@pytest.mark.parametrize("scan", [False, True])
@pytest.mark.parametrize("change", ["incrby balance 50", "del balance", "set fresh mine"])
def test_following_spares_a_key_that_was_written_during_the_first_copy(pair, monkeypatch, scan, change):
    load, key = Loader.load, change.split()[1]

    def load_and_write(*args, **options):
        load(*args, **options)
        pair.app(change)
        written.append(pair.ours.ask("get", key))

    written = []
    pair.old(SHOP)
    monkeypatch.setattr(Loader, "load", load_and_write)
    with pytest.raises(ConfigError, match="an application has written or deleted 1 key"):
        pair.until_it_ends(pair.following(scan=scan), lambda: pair.old(f"set {key} 7"))
    assert [pair.ours.ask("get", key)] == written
    with pytest.raises(ConfigError, match="an application has written"):
        pair.from_server(scan=scan)
    assert [pair.ours.ask("get", key)] == written


def test_a_long_import_raises_no_false_alarm(pair):
    with pair.following():
        for seed in range(10):
            write(pair.theirs, seed, 20)
            pair.theirs.ask("wait", 1, 100)
    assert pair.from_server(verify=True).problems == []


@pytest.mark.parametrize("scan", [False, True])
def test_a_cut_over_needs_a_source_without_writers(pair, scan, monkeypatch):
    def then_write(owner, name, script):
        step = getattr(owner, name)
        patch.setattr(owner, name, lambda *args: (step(*args), pair.old(script))[0])

    last_step = (importing._ServerImport, "_repair") if scan else (Follower, "catch_up")
    pair.old(SHOP)
    with pair.following(scan=scan):
        pass
    with monkeypatch.context() as patch:
        then_write(*last_step, "incr balance")
        [problem] = pair.from_server(scan=scan).problems
    assert "still being written" in problem["reason"]
    assert pair.operations()[0]["id"] in problem["reason"]
    with monkeypatch.context() as patch:
        then_write(*last_step, "lpop empty / get balance")
        assert pair.from_server(scan=scan, verify=True).problems == []
    assert pair.operations() == []
    with monkeypatch.context() as patch:
        then_write(importing._ServerImport, "_copy_indexes", "incr balance")
        [problem] = pair.from_server(scan=scan).problems
        assert "still being written" in problem["reason"]
        assert pair.from_server(scan=scan, allow_inexact=True).ok


@pytest.mark.parametrize("kind", ["import", "export"])
def test_a_transfer_is_listed_and_can_be_cancelled(pair, kind, monkeypatch):
    def see_following():
        [shown] = eventually(lambda: [each for each in pair.operations() if "following, lag" in each["phase"]])
        assert (shown["id"].partition(":")[0], {*shown["subject"].split(" to ")}) == (kind, {str(pair.to), "local"})

    monkeypatch.setattr(registration, "REPORT_SECONDS", 0.05)
    (pair.old if kind == "import" else pair.app)(SHOP)
    following = pair.following() if kind == "import" else pair.exporting()
    with pytest.raises(ServerError, match="was closed or cancelled"):
        pair.until_it_ends(following, see_following, pair.cancel)
    assert (pair.operations(), pair.ours.ask("keys", "everwrite*")) == ([], b"*0\r\n")


@pytest.mark.parametrize("end", ["close", "cancel", "takeover"])
def test_the_cluster_refuses_the_writes_of_an_ended_run(pair, end):
    def registered():
        return Registration(pair.node, "import", "old:6379", "", Report(print))

    with Connection(pair.node, print) as writer, registered() as first, registered() as second:
        first.begin(writer)
        writer.call(b"SET", b"key", b"early")
        {"close": first.close, "cancel": pair.cancel, "takeover": second.begin}[end]()
        with pytest.raises(ServerError, match="taken over" if end == "takeover" else "closed or cancelled"):
            writer.call(b"SET", b"key", b"late")
    assert decode(pair.ours.ask("get", "key")) == b"early"


def test_a_flush_is_refused_while_another_import_runs_and_ends_a_stopped_one(pair, tmp_path):
    pair.old(SHOP)
    export_file(pair.source, tmp_path / "dump.rdb", None, Report(print))
    with pair.following(), pytest.raises(ConfigError, match="is running, and this import would delete its keys"):
        pair.from_file(tmp_path / "dump.rdb", flush=True)
    assert [each["phase"] for each in pair.operations()] == ["stopped while catching up"]
    eventually(lambda: not pair.server.call(pair.server.node.web.transfers.fence))
    assert pair.from_file(tmp_path / "dump.rdb", flush=True).ok
    assert pair.operations() == []


@pytest.mark.parametrize(
    "words", ["gone", "begin {", 'begin {"kind":"import","subject":"a"}', "attach import:a 1", "report export:a x {}"]
)
def test_bad_registrations_are_refused(pair, words):
    assert pair.ours.ask("ew.export", *words.split()).startswith(b"-ERR ")
    assert pair.operations() == []


@pytest.mark.parametrize("moment", ["following", "stopped", "finished", "abandoned"])
def test_an_export_leaves_a_target_that_has_become_the_primary(pair, moment):
    pair.app(SHOP)
    if moment == "following":
        with pytest.raises(ConfigError, match="may have become the primary"):
            pair.until_it_ends(pair.exporting(), lambda: pair.old("set balance 7"), lambda: pair.app("incr balance"))
    else:
        with pair.exporting():
            pass
        assert moment != "finished" or pair.export().ok
        if moment == "abandoned":
            pair.old("del everwrite:export:checkpoint")
        pair.old("set balance 7")
        pair.app("incr balance")
    for flags in {}, {"flush": True}:
        with pytest.raises(ConfigError, match=r"has got [12] writes? .* add --overwrite"):
            pair.export(**flags)
    assert decode(pair.theirs.ask("get", "balance")) == b"7"
    assert pair.export(flush=True, overwrite=True).ok
    pair.old("get balance")
    assert pair.export(flush=True).ok
    assert pair.operations() == []


def test_a_flush_spares_a_target_that_has_failed_over(pair):
    pair.app(SHOP)
    assert pair.export().ok
    pair.old(f"replicaof 127.0.0.1 {free_port()} / replicaof no one / set balance 7")
    with pytest.raises(ConfigError, match="may have become the primary"):
        pair.export(flush=True)


def test_the_way_back_needs_a_cluster_without_writers(pair, monkeypatch):
    catch_up = _ServerExport._catch_up
    pair.app(SHOP)
    with pair.exporting():
        pass
    with monkeypatch.context() as patch:
        patch.setattr(_ServerExport, "_catch_up", lambda *args: (catch_up(*args), pair.app("incr balance")))
        [problem] = pair.export(verify=False).problems
    assert "still being written" in problem["reason"]
    assert pair.export().ok


def test_verification_ignores_an_applications_keys_that_redis_cannot_hold(pair):
    pair.app("ew.setmax record 7")
    pair.old(SHOP)
    report = pair.from_server(verify=True)
    assert (report.problems, report.only_in_target) == ([], 1)
