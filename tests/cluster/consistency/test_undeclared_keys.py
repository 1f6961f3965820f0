"""Undeclared keys at GLOBAL_QUORUM and in sessions, while the log of region `slow` is an hour behind."""

import hashlib
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import hiredis
import pytest
import redis

from everwrite.crdt.tokens import fewest_tokens
from tests.cluster.failover.test_homes import configure
from tests.cluster.processes import Region, client
from tests.support import eventually

pytestmark = pytest.mark.slow

OPTIONS = ("--bucket=homed:=@slow", "--durability=os", "--request-timeout-ms=10000", "--ordering=local")
CREATE = "return redis.call('SET', KEYS[1] or ARGV[1], 1)"
FOLLOW = "return redis.call('GET', redis.call('GET', ARGV[1]) or 'absent')"


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("global-scripts")
    fast = Region(folder, 1, *OPTIONS, name="fast")
    slow = Region(folder, 1, *OPTIONS, "--link-bytes-per-second=5000", name="slow", beside=[fast])
    nodes = {"fast": fast.nodes[0], "slow": slow.nodes[0]}
    with ExitStack() as opened:
        for region in (fast, slow):
            opened.callback(region.end)
            region.nodes[0].launch()
        for node in nodes.values():
            node.wait_ready()
        there, here = (opened.enter_context(node.client()) for node in nodes.values())
        for one in (here, there):
            eventually(lambda one=one: one.set("linked", 1) and one.wait(1, 100))
        assert configure(nodes["fast"], {"databases.2.home": "fast", "databases.3.scope": "regional"}) == ""
        with client(nodes["fast"].redis_port, db=3) as one, client(nodes["slow"].redis_port, db=3) as other:
            eventually(lambda: one.set("job", 1) and one.wait(1, 100) and not other.exists("job"))
        for number in range(200):
            here.set(f"ballast:{number}", random.Random(number).randbytes(100_000))
        yield nodes
        assert not there.exists("ballast:199")


@pytest.fixture
def connect(nodes):
    with ExitStack() as opened:

        def connect(region, level="GLOBAL_QUORUM", database=0):
            connection = opened.enter_context(client(nodes[region].redis_port, db=database))
            connection.execute_command("EW.CONSISTENCY", level)
            return connection

        yield connect


@pytest.fixture
def session(connect):
    def session(region, after=None):
        connection = connect(region, "LOCAL_QUORUM")
        connection.execute_command("EW.TOKEN", after.execute_command("EW.TOKEN") if after else "")
        return connection

    return session


@pytest.mark.parametrize("declared", [[], ["declared"], ["homed:declared"]])
def test_the_other_region_has_an_undeclared_write(connect, declared):
    key = "".join(declared) + ":written"
    assert connect("slow").eval("return redis.call('INCR', ARGV[1])", len(declared), *declared, key) == 1
    assert connect("fast", "ONE").get(key) == b"1"


@pytest.mark.parametrize("declared", [0, 1])
def test_the_other_region_has_the_write_before_an_error(connect, declared):
    key = f"failed:{declared}"
    with pytest.raises(redis.ResponseError, match="too late"):
        connect("slow").eval("redis.call('SET', KEYS[1] or ARGV[1], 'x') error('too late')", declared, key)
    assert connect("fast", "ONE").get(key) == b"x"


def test_undeclared_writes_that_stay_in_their_region_time_out_and_publish_nothing(connect):
    writer, local = connect("slow"), connect("slow", "ONE")
    with local.pubsub() as subscription:
        subscription.subscribe("news")
        subscription.get_message(timeout=30)
        writer.execute_command("EW.DEADLINE", 1500)
        # Only the log carries several keys atomically.
        with pytest.raises(redis.ResponseError, match=r"^WRITETIMEOUT"):
            writer.eval("redis.call('MSET', 'a', 1, 'b', 1) redis.call('PUBLISH', 'news', 'early') error('x')", 0)
        local.publish("news", "end")
        assert subscription.get_message(timeout=30)["data"] == b"end"


@pytest.mark.parametrize("command", ["EVAL", "EVAL_RO"])
@pytest.mark.parametrize("transaction", [False, True])
def test_undeclared_keys_are_read_from_the_other_region(connect, command, transaction):
    local, key = connect("slow", "ONE"), f"{command}:{transaction}"
    local.set(key, "found")
    local.set(f"pointer:{key}", key)
    pipeline = connect("fast").pipeline(transaction=transaction)
    assert pipeline.execute_command(command, FOLLOW, 1, "declared", f"pointer:{key}").execute() == [b"found"]


def test_a_script_in_a_group_reads_undeclared_keys_from_the_other_region(connect):
    connect("slow", "ONE").set("grouped", "grouped")
    commands = hiredis.pack_command(("EVAL", FOLLOW, 1, "declared", "grouped"))
    assert connect("fast").execute_command("EW.GROUP", commands, "declared") == [b"grouped"]


def test_sort_reads_its_patterns_from_the_other_region(connect):
    local, sorter = connect("slow", "ONE"), connect("fast")
    for number in (1, 2):
        local.set(f"weight:{number}", -number)
    sorter.rpush("list", 1, 2)
    assert sorter.sort("list", by="weight:*") == [b"2", b"1"]


def test_a_script_with_new_key_names_in_each_run_is_refused_without_any_effect(connect):
    script = """
        local key = 'at:' .. table.concat(redis.call('TIME'), '.')
        redis.call('INCR', key) redis.call('PUBLISH', 'times', key) return key
    """
    local = connect("slow", "ONE")
    with local.pubsub() as subscription:
        subscription.subscribe("times")
        subscription.get_message(timeout=30)
        with pytest.raises(redis.ResponseError, match="pass them in KEYS"):
            connect("slow").eval(script, 0)
        local.publish("times", "end")
        assert subscription.get_message(timeout=30)["data"] == b"end"
    assert local.keys("at:*") == connect("fast", "ONE").keys("at:*") == []


def test_a_script_that_writes_repairs_the_undeclared_keys_that_it_has_read(connect):
    connect("slow", "ONE").set("unrepaired", "seen")
    assert connect("slow").eval("redis.call('SET', 'log', 1) return redis.call('GET', 'unrepaired')", 0) == b"seen"
    assert connect("fast", "ONE").get("unrepaired") == b"seen"


def test_a_chain_of_stale_keys_is_followed_or_refused(connect):
    local, reader = connect("slow", "ONE"), connect("fast")
    for number in range(30):
        local.set(f"chain:{number}", f"chain:{number + 1}")
    script = "local key = 'chain:0' for _ = 1, ARGV[1] do key = redis.call('GET', key) or 'absent' end return key"
    assert reader.eval(script, 0, 5) == b"chain:5"
    with pytest.raises(redis.ResponseError, match="pass them in KEYS"):
        reader.eval(script, 0, 30)


def test_every_script_of_a_transaction_reads_from_the_other_region_and_writes_once(connect):
    local, transaction, keys = connect("slow", "ONE"), connect("fast").pipeline(), [b"many:%d" % n for n in range(5)]
    for key in keys:
        local.set(key, key)
        transaction.eval(FOLLOW, 0, key).incr("runs")
    replies = transaction.execute()
    assert (replies[::2], replies[1::2]) == (keys, [1, 2, 3, 4, 5])


def test_a_second_store_of_sort_does_not_bypass_the_home(connect):
    sorter = connect("fast", "ONE")
    sorter.rpush("unsorted", 1)
    with pytest.raises(redis.ResponseError, match="home is another region"):
        sorter.execute_command("SORT", "unsorted", "STORE", "first", "STORE", "homed:second")
    assert not sorter.exists("first", "homed:second")


def test_a_script_reads_its_sessions_writes(session):
    writer = session("slow")
    for number in range(4):
        writer.set(f"link:{number}", f"link:{number + 1}")
    script = "local key = 'link:0' for _ = 1, 4 do key = redis.call('GET', key) or 'absent' end return key"
    assert session("fast", writer).eval_ro(script, 1, "unwritten") == b"link:4"


@pytest.mark.parametrize("command", ["EVAL", "EVAL_RO", "SORT"])
def test_a_token_covers_undeclared_reads(connect, session, command):
    key, reader = f"monotonic:{command}", session("slow")
    connect("slow", "ONE").pipeline(transaction=False).rpush(f"{key}:names", key).set(key, key).execute()
    words = [f"{key}:names", "ALPHA", "GET", "*"] if command == "SORT" else [FOLLOW, 1, "unwritten", key]
    assert key in str(reader.execute_command(command, *words))
    assert session("fast", reader).get(key) == key.encode()


def test_a_script_in_a_session_writes_and_publishes_once(connect, session):
    earlier, local = session("fast"), connect("slow", "ONE")
    script = "redis.call('PUBLISH', 'counts', 'counted') return redis.call('INCR', 'count')"
    with local.pubsub() as subscription:
        subscription.subscribe("counts")
        subscription.get_message(timeout=30)
        earlier.set("cause", 1)
        eventually(lambda: local.get("cause"))
        writer = session("slow", earlier)
        failing = local.script_load("redis.call('PUBLISH', 'counts', 'failed') error('no write')")
        with pytest.raises(redis.ResponseError, match="no write"):
            writer.evalsha(failing, 1, "failing")
        assert writer.eval(script, 1, "counting") == 1
        local.publish("counts", "end")
        assert [subscription.get_message(timeout=30)["data"] for _ in range(2)] == [b"counted", b"end"]
    assert session("fast", writer).get("count") == b"1"


@pytest.mark.parametrize(
    ("level", "words"),
    [
        ("LOCAL_QUORUM", ["RENAME", "source"]),
        *((level, ["EVAL", CREATE, declared]) for level in ("LOCAL_QUORUM", "GLOBAL_QUORUM") for declared in (0, 1)),
    ],
)
def test_the_reader_of_a_new_key_waits_for_what_its_writer_had_seen(connect, session, level, words):
    earlier, local, key = session("fast"), connect("slow", "ONE"), f"effect:{level}:{words[-1]}"
    earlier.set("cause", key)
    eventually(lambda: local.get("cause") == key.encode())
    writer, reader = session("slow", earlier), session("slow")
    writer.set("source", 1)
    writer.execute_command("EW.CONSISTENCY", level)
    writer.execute_command(*words, key)
    assert reader.get(key) == b"1"
    tokens = [each.execute_command("EW.TOKEN") for each in (reader, earlier)]
    assert fewest_tokens(tokens) == {tokens[0]}


def test_a_new_script_is_stored_and_publishes_once_despite_its_trial(connect):
    script, local = "redis.call('PUBLISH', 'new', 'once') return redis.call('GET', 'x')", connect("fast", "ONE")
    with local.pubsub() as subscription:
        subscription.subscribe("new")
        subscription.get_message(timeout=30)
        connect("fast").eval(script, 0)
        local.publish("new", "end")
        assert [subscription.get_message(timeout=30)["data"] for _ in range(2)] == [b"once", b"end"]
    other = connect("slow", "ONE")
    eventually(lambda: other.script_exists(hashlib.sha1(script.encode()).hexdigest()) == [True])


def test_a_script_in_a_session_leaves_no_record_in_keys_that_it_does_not_change(connect, session):
    earlier, local = session("fast"), connect("slow", "LOCAL_QUORUM")
    earlier.set("recent", 1)
    eventually(lambda: local.get("recent"))
    writer, script = session("slow", earlier), "redis.call('GET', KEYS[1]) return redis.call('SET', 'lock2', 1, 'XX')"
    for level in ("LOCAL_QUORUM", "GLOBAL_QUORUM"):
        writer.execute_command("EW.CONSISTENCY", level)
        with local.pipeline() as watching:
            watching.watch("", "lock1", "lock2")
            assert (writer.eval(script, 1, "lock1"), writer.eval("return 1", 0)) == (None, 1)
            watching.multi()
            assert watching.set("watched", 1).execute() == [True]


def test_a_queued_move_sees_its_target_in_the_other_region(connect):
    connect("slow", "ONE", 1).set("moved", "first")
    assert connect("fast").pipeline().set("moved", "second").move("moved", 1).execute() == [True, False]


@pytest.mark.parametrize("words", [["MOVE", "stays", 2], ["COPY", "stays", "stays", "DB", 2]])
def test_a_nested_move_or_copy_does_not_bypass_the_home(connect, words):
    local = connect("slow", "ONE")
    local.set("stays", 1)
    with pytest.raises(redis.ResponseError, match="home is another region"):
        local.pipeline().execute_command(*words).delete("stays").execute()
    with pytest.raises(redis.ResponseError, match="home is another region"):
        local.eval("return redis.call(unpack(ARGV))", 1, "stays", *words)
    assert (local.exists("stays"), connect("slow", "ONE", 2).exists("stays")) == (1, 0)


@pytest.mark.soak
def test_a_script_that_is_killed_on_trial_does_not_start_again(connect):
    runner, killer = connect("fast"), connect("fast", "ONE")

    def kill():
        with suppress(redis.ResponseError):
            return killer.script_kill()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(runner.eval, "redis.call('GET', 'x') while true do end", 0)
        eventually(kill)
        assert "killed" in str(running.exception())
