"""Residency as an operator and a Redis client meet it."""

from contextlib import ExitStack, suppress
from random import Random

import pytest
import redis

from everwrite.feed.cursor import decode_cursor
from everwrite.feed.events import unpack
from tests.cluster.processes import HOST, REGIONS, Region, everwrite, running_lab, running_node
from tests.support import eventually
from tests.support.markers import files_with

pytestmark = pytest.mark.soak
OUTSIDE, FIRST, SECOND = REGIONS
MARKER = b"MARKER-4711"
KEY = b"eu:" + MARKER


@pytest.fixture
def lab(tmp_path):
    with running_lab(tmp_path) as running:
        yield running


def tool(lab, region, *words, check=True):
    done = everwrite(*words, f"--node={HOST}:{lab.port(region, 'http')}", cwd=lab.folder, check=check)
    return done.stdout + done.stderr


def marked_files(lab, region):
    return [name for name in files_with(lab.data, MARKER) if name.startswith(region)]


def configure(lab, *pairs):
    tool(lab, FIRST, "config", "set", *pairs)
    eventually(lambda: "residency holds" in tool(lab, OUTSIDE, "status", check=False))


def test_tools_say_what_an_excluded_region_lacks(lab):
    outside, first, second = lab.clients()
    first.mset({KEY: MARKER, "global": 1})
    eventually(lambda: marked_files(lab, OUTSIDE))
    configure(lab, f"buckets.eu:.regions={FIRST},{SECOND}", f"databases.3.regions={FIRST}")
    assert marked_files(lab, OUTSIDE) == []
    assert outside.keys() == [b"global"]
    with pytest.raises(redis.ResponseError, match="stored only in"):
        outside.get(KEY)
    with pytest.raises(redis.ResponseError, match="RESIDENCY"):
        outside.eval("return redis.call('SET', ARGV[1], 1)", 0, KEY)
    assert ", ".join(sorted([FIRST, SECOND])) in tool(lab, OUTSIDE, "ownership")

    assert f"database 0: {KEY.decode()}" in tool(lab, SECOND, "erase", "--prefix=eu:", "--dry-run")
    said = tool(lab, OUTSIDE, "erase", "--prefix=eu:", "--dry-run")
    assert ("names not listed: 1 of" in said, MARKER.decode() in said) == (True, False)

    warning = f"database 3, bucket eu: out of {OUTSIDE}"
    exported = everwrite("export", "dump.rdb", f"--from={HOST}:{lab.port(OUTSIDE)}", cwd=lab.folder, check=False)
    assert (warning in exported.stderr, (lab.folder / "dump.rdb").exists()) == (True, False)
    assert warning in tool(lab, OUTSIDE, "region", "converged")
    assert "converged up to" in tool(lab, FIRST, "region", "converged")
    assert warning in tool(lab, OUTSIDE, "backup", "partial")
    assert warning in tool(lab, FIRST, "restore", "partial", "--existing=replace", "--allow-inexact")
    assert first.get(KEY) == MARKER
    tool(lab, FIRST, "backup", "whole")
    assert "may not store" in tool(lab, OUTSIDE, "restore", "whole", "--existing=overwrite", check=False)

    configure(lab, "buckets.eu:.elsewhere=forward")
    assert outside.pipeline(transaction=False).append(KEY, "!").get("global").execute() == [len(MARKER) + 1, b"1"]
    assert outside.pipeline().get(KEY).exists(KEY).execute() == [MARKER + b"!", 1]
    assert outside.execute_command("EW.CAS", KEY, MARKER + b"!", MARKER + b"!") == b"OK"
    with pytest.raises(redis.ResponseError, match="forwarding excludes scripts"):
        outside.eval("return redis.call('GET', KEYS[1])", 1, KEY)
    with pytest.raises(redis.ResponseError, match="forwarding excludes scripts"):
        outside.execute_command("EW.GROUP", "EVAL return 1 eu:grouped\r\n", "eu:grouped")
    eventually(lambda: first.get(KEY) == second.get(KEY) == MARKER + b"!")
    assert marked_files(lab, OUTSIDE) == []

    configure(lab, "buckets.eu:.regions=", "buckets.eu:.elsewhere=")
    words = "restore", "whole", "--prefix=eu:", "--existing=overwrite"
    assert "would store such keys elsewhere" in tool(lab, FIRST, *words, check=False)
    tool(lab, FIRST, *words, "--no-config")
    assert first.get(KEY) == MARKER


@pytest.mark.parametrize(("at", "existing"), [(OUTSIDE, "overwrite"), (FIRST, "replace")])
def test_undoing_a_flush_leaves_the_keys_that_it_could_not_reach(lab, at, existing):
    outside, first, _ = lab.clients()
    configure(lab, f"buckets.eu:.regions={FIRST}")
    first.mset({"eu:changed": "old", "eu:deleted": "old", "global": 1})
    eventually(lambda: outside.exists("global"))
    tool(lab, FIRST, "backup", "backups")
    with redis.Redis(HOST, lab.port(FIRST), db=5) as other:
        other.pipeline(transaction=False).set("other", 1).flushdb().execute()
    outside.flushall()
    eventually(lambda: not first.exists("global"))
    first.pipeline().mset({"eu:changed": "new", "eu:created": "new"}).delete("eu:deleted").execute()
    restore = "restore", "backups", "--before-flush", f"--existing={existing}"
    assert "so they are unchanged" in tool(lab, at, *restore)
    eventually(lambda: first.exists("global"))
    assert first.mget("eu:changed", "eu:created", "eu:deleted") == [b"new", b"new", None]

    # The restore undoes both flushes, and one of them has reached the keys.
    first.flushall()
    first.set("global", 2)
    eventually(lambda: outside.get("global") == b"2")
    outside.flushall()
    eventually(lambda: not first.exists("global"))
    assert "so they are unchanged" not in tool(lab, FIRST, *restore)
    assert first.mget("global", "eu:changed", "eu:deleted") == [b"1", b"old", b"old"]


def test_an_import_through_an_excluded_region_replaces_collections(lab):
    first = lab.client(FIRST)
    first.rpush("eu:list", "a", "b")
    everwrite("export", "dump.rdb", f"--from=redis://{HOST}:{lab.port(FIRST)}", cwd=lab.folder)
    configure(lab, f"buckets.eu:.regions={FIRST}", "buckets.eu:.elsewhere=forward")
    imported = everwrite("import", "dump.rdb", f"--to=redis://{HOST}:{lab.port(OUTSIDE)}", cwd=lab.folder)
    assert "cannot list such keys" in imported.stdout + imported.stderr
    assert first.lrange("eu:list", 0, -1) == [b"a", b"b"]


def test_a_feed_cursor_that_has_visited_an_excluded_region_skips_nothing_silently(lab):
    outside, first, second = lab.clients()
    configure(lab, f"buckets.eu:.regions={FIRST},{SECOND}")

    def read(client, cursor, *options):
        start = ("CURSOR", cursor) if cursor else ()
        cursor, events, _ = client.execute_command(
            "EW.CHANGES", "SNAPSHOT", "NEVER", *start, *options, "FORMAT", "MSGPACK"
        )
        return cursor, [(event.op, event.key) for event in unpack(events) if event.op in ("set", "rewind")]

    start, unaffected = read(first, None)[0], read(first, None, "PREFIX", "us:")[0]
    assert [decode_cursor(each)[0].regional for each in (start, unaffected)] == [True, False], "a sink stays home"
    second.mset({"eu:new": 1, "us:new": 1})
    eventually(lambda: outside.exists("us:new") and first.exists("eu:new"))
    eventually(lambda: ("set", b"eu:new") in read(second, start)[1])
    eventually(lambda: read(outside, unaffected, "PREFIX", "us:")[1] == [("set", b"us:new")])

    cursor, events = read(outside, start)
    assert [op for op, _ in events] == ["rewind"]
    cursor, events = eventually(lambda: (page := read(outside, cursor))[1] and page)
    assert events == [("set", b"us:new")]
    assert [op for op, _ in read(first, cursor)[1]] == ["rewind"]

    def follow_until_copied(client):
        cursors = [cursor]

        def has_copied():
            cursors[0], events = read(client, cursors[0], "SNAPSHOT", "WHEN_NEEDED")
            return ("set", b"eu:new") in events

        eventually(has_copied)

    follow_until_copied(first)
    tool(lab, FIRST, "config", "set", "buckets.eu:.regions=")
    follow_until_copied(outside)


def test_tokens_and_quorums_need_no_excluded_region(lab):
    def connect(region, *words):
        client = redis.Redis(HOST, lab.port(region), single_connection_client=True)
        client.execute_command(*words)
        return client

    configure(lab, f"buckets.eu:.regions={FIRST},{SECOND}", f"buckets.one:.regions={FIRST}")
    lab.control("kill", OUTSIDE)
    with connect(FIRST, "EW.TOKEN", "") as writer:
        writer.mset({KEY: 1, "one:key": 1})
        token = writer.execute_command("EW.TOKEN")
    with connect(SECOND, "EW.TOKEN", token) as reader:
        assert reader.get(KEY) == b"1"
    lab.control("kill", SECOND)
    with connect(FIRST, "EW.CONSISTENCY", "GLOBAL_QUORUM") as writer:
        assert writer.set("one:key", 2)
        with pytest.raises(redis.ResponseError):
            writer.set(KEY, 2)


def test_only_a_standby_takes_an_instance_over(lab):
    tool(lab, FIRST, "config", "set", "databases.1.scope=regional")
    configure(lab, f"databases.1.standby={FIRST}:{SECOND}")
    with redis.Redis(HOST, lab.port(FIRST), db=1) as owner:
        owner.rpush("jobs", MARKER)
    eventually(lambda: marked_files(lab, SECOND))
    tool(lab, SECOND, "backup", "backups")
    restore = "restore", "backups", "--database=1", f"--from-region={FIRST}"
    assert "would store such keys elsewhere" in tool(lab, OUTSIDE, *restore, check=False)
    lab.control("kill", FIRST)
    words = "database", "take-over", "1", FIRST, "--as=9"
    assert "is no standby" in tool(lab, OUTSIDE, *words, check=False)
    tool(lab, SECOND, *words)
    with redis.Redis(HOST, lab.port(SECOND), db=9) as standby:
        assert standby.rpush("jobs", MARKER) == 2
    lab.control("start", FIRST)
    eventually(lambda: "residency holds" in tool(lab, OUTSIDE, "status", check=False))
    assert marked_files(lab, OUTSIDE) == []


def write_large_keys(client, prefix):
    random = Random(prefix)
    members = [b"member%d" % number for number in range(10_000)]
    client.set(prefix + b"string", random.randbytes(2 << 20))
    client.hset(prefix + b"hash", mapping={member: random.randbytes(50) for member in members})
    client.sadd(prefix + b"set", *members)
    client.zadd(prefix + b"zset", {member: random.random() for member in members})
    client.rpush(prefix + b"list", *members)
    return [prefix + kind for kind in (b"string", b"hash", b"set", b"zset", b"list")]


def contents(node):
    """All keys and values; None while the node refuses reads."""
    with node.client() as client, suppress(redis.ResponseError):
        readers = {
            b"string": client.get,
            b"hash": client.hgetall,
            b"set": client.smembers,
            b"zset": lambda key: client.zrange(key, 0, -1, withscores=True),
            b"list": lambda key: client.lrange(key, 0, -1),
        }
        return {key: readers.get(client.type(key), client.get)(key) for key in client.scan_iter()}
    return None


def stored_after_compaction(node, markers):
    with node.client() as client:
        client.execute_command("EW.COMPACT")
    return [marker for marker in markers if files_with(node.folder / "data" / "tables", marker)]


def test_tombstones_are_collected_while_an_excluded_region_is_down(tmp_path):
    def run(node, *words, check=True):
        return everwrite(*words, f"--node={HOST}:{node.http_port}", cwd=tmp_path, check=check).stdout

    with ExitStack() as stack:
        allowed = Region(tmp_path, 3, name=FIRST)
        excluded = Region(tmp_path, 1, name=OUTSIDE, beside=[allowed])
        stack.callback(allowed.end)
        stack.callback(excluded.end)
        (outside,) = excluded.nodes
        outside.launch()
        allowed.start().wait_leaders()
        outside.wait_ready()
        with allowed.nodes[0].client() as client:
            doomed = write_large_keys(client, b"eu:early-" + MARKER)
            eventually(lambda: len(contents(outside) or ()) == len(doomed), seconds=60)
            run(allowed.nodes[0], "config", "set", f"buckets.eu:.regions={FIRST}")
            eventually(lambda: "residency holds" in run(outside, "status", check=False), seconds=60)
            outside.end()
            doomed += write_large_keys(client, b"eu:late-" + MARKER)
            kept = write_large_keys(client, b"eu:kept-")
            client.mset({"global": 1, "waiting-tombstone": 1})
            written = contents(allowed.nodes[0])
            expected = {key: written[key] for key in [*kept, b"global"]}
            assert stored_after_compaction(allowed.nodes[0], [MARKER])
            assert client.delete("waiting-tombstone", *doomed[::2]) == 6

        name = eventually(lambda: allowed.leadership()[0]["leader"])
        leader, survivor, _ = sorted(allowed.nodes, key=lambda node: node.name != name)
        leader.end()

        def delete_rest():
            with survivor.client() as client, suppress(redis.ResponseError):
                return client.delete(*doomed) == 0
            return False

        eventually(delete_rest, seconds=60)
        leader.start().wait_ready()
        allowed.wait_whole()
        run(survivor, "backup", "before")
        names = [MARKER, b"waiting-tombstone"]
        eventually(
            lambda: all(stored_after_compaction(node, names) == names[1:] for node in allowed.nodes),
            seconds=120,
            what="only the global tombstone is left",
        )
        run(survivor, "backup", "after")

        nodes = [outside.start().wait_ready(), *allowed.nodes]
        eventually(lambda: contents(outside) == {b"global": b"1"}, seconds=60)
        run(survivor, "config", "set", "buckets.eu:.regions=")
        eventually(lambda: contents(outside) == expected, seconds=60)
        run(outside, "repair", "--thorough")
        eventually(lambda: not any(stored_after_compaction(node, names) for node in nodes), seconds=60)
        assert [node.name for node in nodes if contents(node) != expected] == []

    for backup in ("before", "after"):
        (folder := tmp_path / f"restored-{backup}").mkdir()
        with running_node(folder, f"--region={FIRST}") as node:
            run(node.wait_ready(), "restore", backup)
            assert contents(node) == expected


def test_a_restarted_node_repeats_the_audit_line_that_a_crash_may_have_lost(lab):
    def count():
        return sum(log.read_text().count("event=residency_ended") for log in lab.data.rglob("node.log"))

    configure(lab, f"buckets.eu:.regions={FIRST},{SECOND}")
    eventually(lambda: count() == 3)
    lab.control("kill", SECOND)
    lab.control("start", SECOND)
    eventually(lambda: count() == 4)


def test_a_rule_that_waits_for_a_region_is_listed_and_cancelled(lab):
    tool(lab, FIRST, "config", "lead", FIRST)
    lab.control("kill", SECOND)
    assert "not enforced yet" in tool(
        lab, FIRST, "config", "set", f"buckets.eu:.regions={FIRST}", "--wait=1s", check=False
    )
    eventually(lambda: f"waits for {SECOND}/{SECOND}-0: not reporting" in tool(lab, OUTSIDE, "operations"))
    assert "no operation 'other' is running" in tool(lab, OUTSIDE, "operations", "--cancel=other", check=False)
    tool(lab, OUTSIDE, "operations", "--cancel=residency")
    eventually(lambda: "no operation is running" in tool(lab, OUTSIDE, "operations"))
    assert "buckets" not in tool(lab, OUTSIDE, "config", "get")


def test_expel_can_be_repeated(lab):
    tool(lab, OUTSIDE, "config", "set", "databases.1.scope=regional")
    lab.control("kill", SECOND)
    for _ in range(2):
        assert f"region take-over {SECOND}" in tool(lab, OUTSIDE, "region", "expel", SECOND, "--force")


def test_undeclared_keys_stay_out_of_an_excluded_region(lab):
    outside, first, _ = lab.clients()
    blocked = outside.connection_pool.get_connection()
    blocked.send_command("BLPOP", "eu:jobs", 0)
    configure(lab, f"buckets.eu:.regions={FIRST},{SECOND}", f"databases.3.home={FIRST}")
    with pytest.raises(redis.ResponseError, match="stored only in"):
        blocked.read_response()
    tool(lab, FIRST, "home", "move", "homed:", FIRST)
    first.set(KEY, MARKER)
    for words in (["KEYS", "*"], ["FLUSHDB"]):
        with pytest.raises(redis.ResponseError, match="RESIDENCY"):
            outside.pipeline().set("homed:a", 1).execute_command(*words).execute()
    assert outside.set("homed:a", 1)
    assert outside.flushdb()
    assert (first.get("homed:a"), first.get(KEY)) == (None, MARKER)
    first.pipeline(transaction=False).swapdb(1, 0).swapdb(1, 0).set("swapped", 1).execute()
    eventually(lambda: outside.get("swapped"))
    assert (first.get(KEY), marked_files(lab, OUTSIDE)) == (MARKER, [])
    outside.execute_command("EW.CONSISTENCY", "GLOBAL_QUORUM")
    with pytest.raises(redis.ResponseError, match="stored only in"):
        outside.eval("return redis.call('GET', ARGV[1])", 0, KEY)
    assert outside.pipeline(transaction=False).select(3).set("a", 1).flushdb().exists("a").execute()[-1] == 0


def test_a_pipeline_to_a_home_takes_no_barred_key_along(lab):
    outside, first, _ = lab.clients()
    configure(lab, f"buckets.eu:.regions={FIRST},{SECOND}", "buckets.eu:.elsewhere=forward")
    for prefix in ("eu:", "homed:"):
        tool(lab, FIRST, "home", "move", prefix, FIRST)
    pipeline = outside.pipeline(transaction=False).set(KEY, MARKER).set("homed:a", 1).append(KEY, "!").incr("homed:a")
    assert pipeline.execute() == [True, True, len(MARKER) + 1, 2]
    assert (first.get(KEY), outside.get("homed:a")) == (MARKER + b"!", b"2")
    assert marked_files(lab, OUTSIDE) == []
