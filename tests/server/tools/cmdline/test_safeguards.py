"""What the commands that can delete or evict keys refuse, and what they only warn of."""

import json
import os
import shlex

import pytest
import redis

from everwrite.server.control.erasure import agent
from everwrite.server.services.inspection import cluster_checks
from tests.server.services.backup.conftest import serving
from tests.server.tools.cmdline.test_cli import Command
from tests.support import eventually

KEYS = 100
# Holds about half of the keys.
CACHE = "config set memory.maxmemory=50kb memory.maxmemory-policy=allkeys-lru"


class Operator(Command):
    """Runs command lines against `server`. NODE and REDIS stand for its addresses."""

    def __init__(self, server, *fixtures):
        super().__init__(*fixtures)
        self.server, self.redis = server, server.redis

    def attempt(self, line):
        if line.startswith(("config ", "erase ")):
            line += " --node NODE"
        line = line.replace("NODE", self.server.address)
        return self.run(*shlex.split(line.replace("REDIS", f"127.0.0.1:{self.server.node.ports['redis']}")))

    def must(self, line):
        """The standard output and error of a command that has to succeed."""
        status, out, err = self.attempt(line)
        assert status == 0, out + err
        return out + err

    def fill(self, **options):
        with self.redis.pipeline(transaction=False) as pipeline:
            for number in range(KEYS):
                pipeline.set(f"cart:{number}", os.urandom(1000), **options)
            pipeline.execute()


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("node")) as server:
        yield server


@pytest.fixture
def operator(server, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("gc.set_threshold", lambda *_: None)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    yield Operator(server, tmp_path, monkeypatch, capsys)
    server.redis.flushall()
    server.redis.config_set("maxmemory", 0, "maxmemory-policy", "noeviction")


@pytest.fixture(params=["import", "restore"])
def copy(request, operator):
    """Moves the node's keys to a file or a backup, and returns the command that brings them back."""

    def copy():
        if request.param == "import":
            operator.must("export dump.rdb --from redis://REDIS")
        else:
            operator.must("backup --node NODE backups --rate 0")
        operator.redis.flushall()
        if request.param == "import":
            return "import dump.rdb --to redis://REDIS"
        return "restore backups --node NODE --prefix cart: --existing overwrite"

    return copy


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-lru"])
def test_a_copy_evicts_keys_only_if_that_is_allowed(operator, copy, policy):
    operator.fill(ex=3600)
    line = copy()
    operator.redis.set("session", "kept", ex=3600)
    operator.must(CACHE.replace("allkeys-lru", policy))
    status, _, err = operator.attempt(line)
    assert (status != 0, "would evict keys" in err, "add --allow-eviction" in err) == (True, True, True)
    assert operator.redis.keys() == [b"session"]
    operator.must(f"{line} --allow-eviction")
    eventually(lambda: 0 < operator.redis.dbsize() < KEYS, what="the evictions")


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["noeviction", "volatile-lru"])
def test_a_copy_that_would_stop_halfway_is_refused(operator, copy, policy):
    operator.fill()
    line = copy()
    operator.must(CACHE.replace("allkeys-lru", policy))
    status, _, err = operator.attempt(line)
    assert (status != 0, "would refuse writes" in err, operator.redis.dbsize()) == (True, True, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("prefix", "fits"), [("other", False), ("cart", True)])
def test_existing_keys_without_a_ttl_count_under_a_volatile_policy(operator, copy, prefix, fits):
    operator.fill(ex=3600)
    operator.redis.mset({f"cart:{number}": os.urandom(1000) for number in range(30)})
    line = copy()
    operator.redis.mset({f"{prefix}:{number}": os.urandom(1000) for number in range(30)})
    operator.must(CACHE.replace("allkeys-lru", "volatile-lru"))
    status, _, err = operator.attempt(line)
    assert (status != 0, "would evict keys" in err, "would refuse writes" in err) == (True, fits, not fits)
    assert operator.redis.dbsize() == 30


@pytest.mark.slow
def test_verification_fails_for_evicted_keys(operator):
    operator.fill()
    operator.must("export dump.rdb --from redis://REDIS")
    operator.must(f"{CACHE} --force")
    assert operator.attempt("import dump.rdb --to redis://REDIS --allow-eviction --verify")[0] == 1


@pytest.mark.slow
@pytest.mark.parametrize("way", ["set", "rollback", "http"])
def test_a_limit_that_evicts_existing_keys_needs_force(operator, way):
    if way == "rollback":
        version = json.loads(operator.attempt(f"{CACHE} --output json")[1])["version"]
        operator.must("config set memory.maxmemory=")
    operator.fill()

    def change(force):
        if way == "http":
            changes = {"memory.maxmemory": "50kb", "memory.maxmemory-policy": "allkeys-lru"}
            status, *said = operator.server.http(
                "POST", "/v1/config", body=json.dumps({"changes": changes, "force": force})
            )
            return status == 200, str(said)
        line = CACHE if way == "set" else f"config rollback {version}"
        status, _, err = operator.attempt(f"{line} --force" if force else line)
        return status == 0, err

    done, said = change(force=False)
    assert (done, "which evicts up to" in said, "add --force" in said) == (False, True, True)
    assert (operator.redis.config_get("maxmemory"), operator.redis.dbsize()) == ({"maxmemory": "0"}, KEYS)
    assert change(force=True)[0]
    eventually(lambda: 0 < operator.redis.dbsize() < KEYS, what="the evictions")


@pytest.mark.slow
def test_a_prefix_may_end_in_a_star_if_keys_begin_with_it(operator, monkeypatch):
    monkeypatch.setattr(agent, "READERS_SECONDS", 0)
    operator.redis.mset({"a*1": 1, "a1": 1, "b1": 1})
    for line in "erase --prefix b*", "config set buckets.b*.regions=local":
        status, _, err = operator.attempt(line)
        assert (status != 0, "literal text" in err) == (True, True)
    for line in "erase --prefix b* --dry-run", "config set buckets.a*.regions=local", "erase --prefix a*":
        assert "literal text" in operator.must(line)
    assert sorted(operator.redis.keys()) == [b"a1", b"b1"]
    operator.redis.set("c*1", 1)
    assert "has begun" in operator.attempt("erase --prefix c* --wait 0")[2]
    eventually(lambda: not operator.redis.exists("c*1"))


@pytest.mark.slow
def test_a_strict_check_passes_without_a_first_backup(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(cluster_checks, "FIRST_BACKUP_SECONDS", -1)
    of_the_machine = "--ignore disk --ignore memory"
    with serving(tmp_path) as server:
        operator = Operator(server, tmp_path, monkeypatch, capsys)
        said = operator.must(f"status --wait 30s --strict --node NODE {of_the_machine}")
    assert "the cluster has no recorded backup" in said


@pytest.mark.slow
def test_users_are_managed_through_the_redis_address(operator):
    operator.must("user set shop on nopass ~shop:* +get --node REDIS")
    assert "shop" in operator.must("user list --node redis://REDIS")
    with redis.Redis(port=operator.server.node.ports["redis"], username="shop", password="any") as shop:
        assert shop.get("shop:1") is None


@pytest.mark.slow
def test_an_erasure_reaches_the_slow_log_and_the_big_keys(operator, monkeypatch):
    def big_keys():
        return operator.server.http("GET", "/v1/cluster/big-keys")[1]

    monkeypatch.setattr(agent, "READERS_SECONDS", 0)
    operator.redis.config_set("slowlog-log-slower-than", 0)
    operator.redis.set("patient:1", "diagnosis")
    operator.redis.eval("return redis.call('SET', 'patient:2', ARGV[1])", 0, "diagnosis")
    operator.redis.set("other", "stays")
    operator.redis.config_set("slowlog-log-slower-than", 10_000)
    operator.server.http("POST", "/v1/cluster/big-keys")
    eventually(lambda: b"patient:1" in big_keys())
    assert "diagnosis" in str(operator.redis.slowlog_get(128))
    operator.redis.execute_command("ACL SETUSER", "clerk", "on", "nopass", "+get")
    with operator.server.connect() as clerk:
        assert clerk.ask("AUTH", "clerk", "any") == b"+OK\r\n"
        assert clerk.ask("GET", "patient:1").startswith(b"-NOPERM")
    assert "patient:1" in str(operator.redis.acl_log())
    operator.must("erase --prefix patient:")
    assert "patient" not in str(operator.redis.acl_log())
    assert {b"SET (erased)", b"EVAL (erased)"} <= {each["command"] for each in operator.redis.slowlog_get(128)}
    assert "diagnosis" not in str(operator.redis.slowlog_get(128))
    assert (b"patient" in big_keys(), b"other" in big_keys()) == (False, True)
