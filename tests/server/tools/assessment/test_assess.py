"""`everwrite assess` of files and of real servers. bench/tools/assessing.py compares its sizes with real imports."""

import base64
import json
import random
import time
import tomllib
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from everwrite.errors import AuthenticationError, ConfigError, FormatError
from everwrite.server.commands.rdb.files import write_file
from everwrite.server.commands.rdb.values import Entry, List, Set
from everwrite.server.common.process.memory_shares import memory_shares
from everwrite.server.tools.assessment import census, findings
from everwrite.server.tools.assessment.assessing import Options, assess
from everwrite.server.tools.assessment.sizing import GIB, size_cluster
from everwrite.server.tools.assessment.trial import Volumes
from everwrite.server.tools.assessment.usage import Load, Usage, observe
from everwrite.server.tools.cmdline.cli import cli
from everwrite.server.tools.cmdline.data import transfer
from everwrite.server.tools.transfer.connection import Endpoint
from everwrite.server.tools.transfer.pacing import PacedConnection
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.sampling import sample_server
from tests.cluster.processes import HOST, client, program
from tests.support import eventually, free_port
from tests.support.differential import redis_server

FILES = Path(__file__).parent.parent / "transfer" / "files"


def assessed(source, user=None, **options):
    if isinstance(source, int):
        source = Endpoint(HOST, source, credentials=lambda: user and (user, b"secret"))
    return assess(source, Options(**{"watch_seconds": 0, "rate": 10**6} | options), Report(lambda _: None))


def statuses(found):
    return {(each.status, each.name) for each in found}


def rdb(path, entries, libraries=()):
    with path.open("w+b") as file:
        write_file(file, libraries, entries)
    return path


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # The command tunes its process.
    monkeypatch.setattr(transfer.gc, "set_threshold", lambda *_: None)
    monkeypatch.setattr(transfer.signal, "signal", lambda *_: None)
    return lambda *words: CliRunner().invoke(cli, [str(word) for word in words], catch_exceptions=False)


@pytest.fixture
def start(tmp_path):
    """Starts a Redis, and gives its port and a client."""
    with ExitStack() as stack:

        def start(*options):
            (folder := tmp_path / f"redis-{free_port()}").mkdir()
            port = stack.enter_context(redis_server(folder, *options, program=program("redis-server"))).port
            return port, stack.enter_context(client(port))

        yield start


def test_a_command_that_is_first_called_during_the_watch_is_seen(start, monkeypatch):
    port, source = start()
    watching = SimpleNamespace(sleep=lambda _: source.execute_command("LOLWUT"))
    monkeypatch.setattr("everwrite.server.tools.assessment.usage.time", watching)
    with PacedConnection(Endpoint(HOST, port), print, 10**6) as connection:
        assert observe([connection], 1, Report(lambda _: None)).calls["lolwut"] == 1


@pytest.mark.slow
def test_the_cluster_file_is_accepted_and_names_stay_text(run, tmp_path):
    binding = Set([b'k\x06\x16\x06\x16em"ails\xf0\x9f\x93\xa7', b"k\x06\x16\x06\x16bad\x1b[2J"])
    entries = [
        Entry(0, b"_kombu.binding.tasks", binding),
        Entry(0, b"to\x1b[J\n:\xff", List([b"a"])),
        Entry(5, b"lock:1", b"x"),
        Entry(16, b"far\x07", b"x"),
    ]
    code = [b"#!lua name=good\nredis.register_function('f', function() return 1 end)", b"#!js name=bad\n"]
    output = run("assess", rdb(tmp_path / "dump.rdb", entries, code), "--regions=eu,us", "--name=shop").stdout
    assert output.replace("\n", "").isprintable()
    assert "Keys: 3 (1 list, 1 set, 1 string) in database 0, 5" in output
    assert r"1 key would be left out, such as key 'far\x07' (database 16)" in output
    assert r"to\x1b[J\n:*" in output
    assert ("name=bad" in output, "name=good" in output) == (True, False)
    assert "optional: everwrite config set buckets.lock:.ordering=local" in output
    assert "gives up: Two regions can hold the same lock." in output
    assert "optional: everwrite preset apply celery 'celery=em\"ails\U0001f4e7'" in output
    assert "scope=regional" not in output, "the list's prefix cannot be typed"
    assert "a file has none" in output
    assert "add --witness NAME" in output
    again = "assess", tmp_path / "dump.rdb", "--regions=eu,us", "--name=shop", "--force"
    assert run(*again, "--witness=eu").exit_code == 2
    assert "one process in tie" in run(*again, "--witness=tie").stdout
    assert run("cluster", "init", "cluster.toml").exit_code == 0
    node = tomllib.loads((tmp_path / "shop/nodes/us-2/us-2.toml").read_text())
    assert node["witness"] == "tie@tie-0.db.example:7381"
    assert "presets" not in node, "a preset gives something up, so the operator chooses it"


@pytest.mark.slow
@pytest.mark.parametrize("output", ["text", "json"])
def test_no_session_id_is_printed(run, tmp_path, output):
    tokens = [base64.urlsafe_b64encode(random.Random(seed).randbytes(30)) for seed in range(300)]
    entries = [Entry(database, b"laravel_cache:" + token, b"x") for database in (1, 16) for token in tokens]
    shown = run("assess", rdb(tmp_path / "dump.rdb", entries), "--regions=eu", f"--output={output}").stdout
    assert [token for token in tokens if token[8:16].decode() in shown] == []
    assert "such as key 'laravel_cache:*' (database 16)" in shown
    assert shown.count("laravel_cache:") < 9


def test_bad_input_leaves_the_cluster_file_alone(run, tmp_path):
    (cut := tmp_path / "cut.rdb").write_bytes((FILES / "redis-7.4.rdb").read_bytes()[:-500])
    (kept := tmp_path / "cluster.toml").write_text("mine")
    with pytest.raises(FormatError, match=r"cut.rdb: .*offset \d+"):
        run("assess", cut, "--regions=a", "--force")
    for options, text in [
        ([], "cluster.toml exists: add --force"),
        (["--force", "--cluster-file=cut.rdb"], "is the source"),
        (["--cluster-file=absent/c.toml"], "not a writable directory"),
        (["--force", "--domain=a b"], "must be a host name"),
    ]:
        with pytest.raises(ConfigError, match=text):
            run("assess", cut, "--regions=a", *options)
    for regions in ("", "a,a", "a,", "US", "a]\n", "a" * 41):
        assert run("assess", cut, f"--regions={regions}", "--force").exit_code == 2
    assert kept.read_text() == "mine"


def test_foreign_types_are_missing(run):
    found = json.loads(
        run("assess", FILES / "redis-8.8-foreign.rdb", "--regions=a", "--writes=1000", "--output=json").stdout
    )
    missing = " ".join(each["text"] for each in found["findings"] if each["status"] == "missing")
    assert "vectorset" in missing
    assert "array" in missing
    assert found["sizes"]["traffic_bytes_per_second"] > 10_000


def test_a_sample_gives_the_sizes_of_all_keys(tmp_path, monkeypatch):
    rng = random.Random(1)
    entries = [Entry(0, b"k:%d" % number, rng.randbytes(100)) for number in range(3000)]
    entries.insert(1000, Entry(0, b"large", List([rng.randbytes(100) for _ in range(6000)])))
    monkeypatch.setattr(census, "STRATUM_BYTES", 30_000)
    sizes = assessed(rdb(tmp_path / "dump.rdb", entries), writes=1000).sizes
    assert sizes.traffic_bytes_per_second > 100 * 1000, "random bytes do not compress"
    assert 900_000 < sizes.table_bytes < 1_500_000
    assert 900_000 < sizes.import_traffic_bytes < 1_200_000


def test_much_data_or_load_shards_a_region():
    def nodes(tables, reads):
        return size_cluster(Volumes(tables=tables), Load(reads))[1].nodes

    assert (nodes(GIB, 1000), nodes(1200 * GIB, 1000), nodes(GIB, 60_000), nodes(GIB, 200_000)) == (3, 9, 6, 9)


@pytest.mark.parametrize("gibibytes", [0, 1, 2, 5, 400])
def test_a_node_s_memory_holds_its_cache_and_its_other_shares(gibibytes):
    _, machines = size_cluster(Volumes(tables=gibibytes * GIB), None)
    shares = memory_shares(machines.memory_bytes)._replace(block_cache=machines.block_cache_bytes)
    assert shares.total <= machines.memory_bytes <= 32 * GIB


def test_commands_settings_and_users_are_compared():
    usage = Usage(
        Counter(["cf.add", "bf.add", "migrate", "lpop", "incr", "set", "get", "bgsave", "psync", "sadd"]),
        parameters={"maxmemory": "100", "maxmemory-policy": "allkeys-lru", "notify-keyspace-events": "KEo"},
        users=[b"user app on #%b ~* -@all +cf.add +bf.add (~a +@cuckoo +@bloom)" % (b"5" * 64)],
        modules=["timeseries", "bf", "ReJSON", "search"],
        shards=3,
    )
    assert statuses(findings.of_commands(usage)) == {
        *(("missing", name) for name in ("CF.ADD", "MIGRATE", "module timeseries")),
        *(("ordered", name) for name in ("LPOP", "SET")),
        *(("differs", name) for name in ("BGSAVE", "INCR")),
    }
    found, settings = findings.of_settings(usage, uses_tls=True)
    assert (statuses(found), settings) == (
        {("missing", "notify-keyspace-events KEo"), ("differs", "maxmemory 100")},
        {},
    )
    assert "memory.maxmemory=300 memory.maxmemory-policy=allkeys-lru" in found[1].text
    assert next(findings.of_users(usage)).text == "These rules do not exist: +cf.add +@cuckoo"


@pytest.mark.slow
def test_a_server_with_a_password_is_only_read(start, run, monkeypatch):
    port, redis = start("--timeout", "300", "--notify-keyspace-events", "Ex", "--databases", "20")
    redis.mset({f"user:{number}": "x" * 50 for number in range(3000)})
    redis.rpush("jobs", *range(20_000))
    redis.lpop("jobs")
    for database in (2, 17):
        with client(port, db=database) as other:
            other.hset("cart\x1b:1", "a", "b")
    redis.acl_setuser("app", enabled=True, passwords=["+hidden"])
    redis.config_set("requirepass", "secret")
    redis.auth("secret")
    with pytest.raises(AuthenticationError, match="--source-password-file"):
        run("assess", f"redis://{HOST}:{port}", "--regions=a,b")
    before = redis.info("commandstats")
    monkeypatch.setenv("EVERWRITE_SOURCE_PASSWORD", "secret")
    output = run("assess", f"redis://{HOST}:{port}", "--regions=a,b", "--watch=0", "--rate=100000").stdout
    used = {name[8:] for name, each in redis.info("commandstats").items() if each != before.get(name)}
    assert used - {"client|no-touch"} <= {
        *["auth", "info", "select", "scan", "type", "get", "dump", "pexpiretime", "llen", "hlen", "lrange"],
        *["config|get", "acl|list", "pubsub|channels", "function|list", "memory|usage"],
    }
    assert "Keys: 3,002 (1 hash, 1 list, 3,000 string) in database 0, 2" in output
    for text in ("(database 17)", "LPOP", "user app", r"cart\x1b:", "peak load"):
        assert text in output
    assert "secret" not in output
    assert "#" not in output
    settings = tomllib.loads(Path("cluster.toml").read_text())["settings"]
    assert (settings["idle_timeout_seconds"], settings["notify_keyspace_events"]) == (300, "xE")
    assert run("cluster", "init", "cluster.toml").exit_code == 0


@pytest.mark.slow
def test_what_a_user_may_not_see_is_named(start):
    port, redis = start()
    redis.mset({f"{prefix}:{number}": "x" * 200 for number in range(200) for prefix in "ab"})
    redis.sadd("a:set", 1)
    with client(port, db=1) as other:
        other.set("a:other", 1)
    whole = assessed(port)
    assert (whole.keys, len(whole.not_seen)) == (402, 1)
    for rules, texts in {
        "~* +@read": ["commands, load", "settings were", "users were", "channels were", "SELECT was refused"],
        "~* +@all -select -function": ["database 1 was left out"],
        "~a:* +@all": ["200 keys could not be measured"],
        "~* +@all -memory": ["unknown or rough"],
        "~* +@all -get": ["values could not be read", "size at the source"],
        "~* +@all -type": ["402 keys could not be measured"],
        "~* +@all -scan": ["keys were left out"],
        "-@all": ["keys were left out", "commands, load"],
    }.items():
        redis.execute_command("ACL", "SETUSER", "limited", "reset", "on", ">secret", *rules.split())
        found = assessed(port, "limited")
        assert [text for text in texts if text not in " ".join(found.not_seen)] == [], rules
        if found.keys:
            assert 0.7 < found.sizes.live_bytes / whole.sizes.live_bytes < 1.3, rules


@pytest.mark.slow
def test_a_sample_is_extrapolated_and_a_missed_large_key_is_noticed(start):
    port, redis = start()
    redis.mset({f"k:{number}": "x" * 100 for number in range(5000)})
    whole, part = assessed(port), assessed(port, sample=500)
    assert (part.keys, part.sizes.live_bytes) == (5000, pytest.approx(whole.sizes.live_bytes, rel=0.02))
    assert "raise --sample" in part.not_seen[-1]
    first = set(redis.scan(0, count=2000)[1])
    redis.setrange(next(key for key in redis.scan_iter(count=5000) if key not in first), 30 << 20, "x")
    assert "probably missed large keys" in assessed(port, sample=500).not_seen[-1]
    assert assessed(port).sizes.live_bytes > 25 << 20


@pytest.mark.slow
def test_commands_and_replies_are_paced(start):
    port, redis = start()
    redis.set("large", "x" * (300 << 10))
    with PacedConnection(Endpoint(HOST, port), print, 1000) as connection:
        started = time.monotonic()
        assert len(connection.pipeline([(b"GET", b"large"), *[(b"PING",)] * 219])) == 220
        assert time.monotonic() - started >= 0.5


@pytest.mark.slow
def test_a_replica_is_read_itself(start):
    port, primary = start("--repl-diskless-sync-delay", "0")
    primary.set("k", "v")
    port, replica = start("--replicaof", HOST, str(port))
    eventually(lambda: replica.info("replication")["master_link_status"] == "up")
    found = assessed(port)
    assert found.keys == 1
    assert "the source is a replica" in " ".join(found.not_seen)
    assert "cmdstat_scan" not in primary.info("commandstats")


@pytest.mark.slow
def test_all_shards_of_a_redis_cluster_are_read(start):
    bus = free_port()
    (port, first), (_, second) = (
        start("--cluster-enabled", "yes", "--cluster-port", str(each)) for each in (bus, free_port())
    )
    first.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 8191)
    second.execute_command("CLUSTER", "ADDSLOTSRANGE", 8192, 16383)
    second.execute_command("CLUSTER", "MEET", HOST, port, bus)
    eventually(lambda: all(each.cluster("INFO")["cluster_state"] == "ok" for each in (first, second)), seconds=60)
    first.set("{b}:1", 1)
    second.rpush("{a}:1", 1)
    found = assessed(port)
    assert (found.types, found.settings) == ({"list": 1, "string": 1}, {"redis_cluster": True})
    assert sorted(sample_server(Endpoint(HOST, port), 10, Report(print)).names) == [(0, b"{a}:1"), (0, b"{b}:1")]
    # The other shard does not have this user.
    first.execute_command("ACL", "SETUSER", "limited", "on", ">secret", "~*", "+@all")
    found = assessed(port, "limited")
    assert found.types == {"string": 1}
    assert "other shards of this Redis Cluster were left out" in found.not_seen[0]
