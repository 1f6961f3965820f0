"""An import has every key afterwards, or says so: amid failovers, under limits, and from Redis Cluster."""

import json
import random
from contextlib import contextmanager

import pytest

from everwrite.errors import ConfigError, ServerError
from everwrite.server.commands.types.form_table import footprint
from everwrite.server.services.backup import capacity
from everwrite.server.tools.transfer import scanner
from everwrite.server.tools.transfer.connection import Connection
from everwrite.server.tools.transfer.imports import import_limits
from everwrite.server.tools.transfer.report import Report
from tests.server.tools.transfer.conftest import Transfer, local
from tests.server.tools.transfer.samples import fill, run
from tests.support import eventually, free_port
from tests.support.differential import decode, redis_server

pytestmark = pytest.mark.slow


@pytest.fixture
def transfer(transfer):
    transfer.redis.require_real()
    yield transfer
    own = "databases.0.maxmemory", "", "databases.0.maxmemory-policy", ""
    run(transfer.ours, [["config", "set", "maxmemory", 0, "maxmemory-policy", "noeviction", *own]])


def fail_over(monkeypatch, transfer, command, port):
    """The source's address leads to `port` from the second page of a scan on."""
    call = Connection.call

    def moving(connection, *words, **options):
        if connection.endpoint == transfer.source and words[0] == command and b"0" not in words:
            connection.close()
            connection.endpoint = local(port)
        return call(connection, *words, **options)

    monkeypatch.setattr(Connection, "call", moving)


@pytest.mark.parametrize(("command", "resumes"), [(b"SCAN", False), (b"SCAN", True), (b"SSCAN", False)])
def test_a_failover_during_a_scan_loses_nothing(transfer, tmp_path, monkeypatch, command, resumes):
    monkeypatch.setattr(scanner, "PAGE_ITEMS", 300)
    with redis_server(tmp_path) as replica, replica.connect() as peer:
        for each in transfer.theirs, peer:
            run(each, [["mset", *range(1600)], ["sadd", "set", *range(900)]])
        if resumes:
            with transfer.following(scan=True):
                pass
        with monkeypatch.context() as patch:
            fail_over(patch, transfer, command, replica.port)
            assert transfer.from_server(scan=True).keys == (0 if resumes else 801)
        if resumes:  # the other server may have had writes
            assert "or has restarted" in transfer.messages[-1]
            assert transfer.from_server(scan=True).ok
    assert any("scanning again" in each for each in transfer.messages)
    transfer.run("dbsize / scard set")


def test_a_source_that_restarts_empty_does_not_empty_the_target(transfer, tmp_path, monkeypatch):
    run(transfer.theirs, [["mset", *range(1600)]])
    with transfer.following(scan=True):
        pass
    with redis_server(tmp_path) as empty:
        fail_over(monkeypatch, transfer, b"SCAN", empty.port)
        with pytest.raises(ServerError, match="without any keys"):
            transfer.from_server(scan=True)
    transfer.compare("exists", *range(1600))


@pytest.mark.parametrize("scan", [False, True])
def test_neither_side_counts_an_error_and_a_sketch_keeps_its_items(transfer, scan):
    fill(transfer.theirs)
    run(transfer.theirs, [["pfadd", "dense", *range(5000)]])
    transfer.compare("config", "resetstat")
    with transfer.following(scan=scan, verify=True):
        run(transfer.theirs, [["pfadd", "later", *range(5000)]])
    assert transfer.ask("info", "errorstats") == (b"# Errorstats\r\n",) * 2
    for key in "sketch", "dense", "later", "new":
        transfer.compare("pfadd", key, *range(300))
    transfer.run("pfcount sketch new / pfcount dense later")


@pytest.mark.parametrize("size", [10, 100, 400, 1200])
def test_keys_count_about_as_in_redis_and_as_estimated(transfer, size):
    ids = random.Random(size).sample(range(10**8), size)
    pairs = [word for at, each in enumerate(ids) for word in (at, f"user:{each}")]
    commands = [["sadd", "ids", *ids], ["rpush", "list", *pairs], ["hset", "hash", *pairs], ["zadd", "zset", *pairs]]
    commands += [["pfadd", "sketch", *ids], ["set", "text", "x" * size]]
    transfer.run(commands + [["xadd", "log", f"1-{at}", "user", each] for at, each in enumerate(ids[:200])])
    run(transfer.ours, [["json.set", "document", "$", json.dumps({"ids": ids, 'a "b"': {"c": "d: e"}})]])
    with Connection(transfer.target, print) as connection:
        for entry in scanner.Scanner(connection, Report(print)).entries():
            ours, theirs = transfer.ask("memory", "usage", entry.key, "samples", 0)
            assert footprint(entry) == pytest.approx(ours, rel=0.05), entry.key
            # Redis allocates 4 KiB for the last node of a stream.
            assert theirs is None or 0.4 * (theirs - 4096 * (entry.key == b"log")) < ours < 1.15 * theirs, entry.key


@pytest.mark.parametrize(("scope", "policy"), [("", "allkeys-lru"), ("databases.0.", "noeviction")])
@pytest.mark.parametrize("scan", [False, True])
def test_capacity_is_checked_before_the_first_write(transfer, scan, scope, policy):
    run(transfer.theirs, [["set", at, "x" * 1000] for at in range(50)])
    limit = ["config", "set", f"{scope}maxmemory", 60_000, f"{scope}maxmemory-policy", policy]
    run(transfer.ours, [limit, ["set", "mine", "x" * 20_000]])
    with pytest.raises(ConfigError, match=f"its {scope}maxmemory is 60,000"):
        transfer.from_server(scan=scan)
    assert decode(transfer.ours.ask("keys", "*")) == [b"mine"]
    # Neither flushed nor replaced keys count.
    assert all(transfer.from_server(scan=scan, flush=flush, verify=True).ok for flush in (True, False))


def test_an_exempt_database_has_no_limit(transfer):
    run(transfer.theirs, [["set", "key", "x" * 1000]])
    run(transfer.ours, [["config", "set", "maxmemory", 100, "databases.0.maxmemory", 0]])
    assert transfer.from_server().keys == 1


def test_evicted_keys_are_a_failure(transfer, monkeypatch):
    run(transfer.ours, [["config", "set", "maxmemory", 20_000, "maxmemory-policy", "volatile-lru"]])
    with transfer.following() as report:
        run(transfer.theirs, [["set", at, "x" * 1000, "ex", 1000] for at in range(50)])
    assert "has evicted keys" in report.problems[0]["reason"]
    assert transfer.from_server(flush=True, allow_eviction=True).ok
    monkeypatch.setattr(import_limits, "footprint", lambda entry: 1)
    named = {each["key"].encode() for each in transfer.from_server(flush=True).problems}
    ours, theirs = map(set, transfer.ask("keys", "*"))
    assert named == theirs - ours != set()


@pytest.mark.parametrize("later_limit", [5000, 0], ids=["still limited", "limit removed"])
def test_evictions_between_runs_are_a_failure(transfer, later_limit):
    run(transfer.ours, [["config", "set", "maxmemory", 20_000, "maxmemory-policy", "volatile-lru"]])
    run(transfer.theirs, [["set", "key", "x" * 10_000, "ex", 1000]])
    with transfer.following() as report:
        pass
    assert report.ok
    run(transfer.ours, [["config", "set", "maxmemory", 5000]])
    eventually(lambda: not decode(transfer.ours.ask("exists", "key")))
    run(transfer.ours, [["config", "set", "maxmemory", later_limit]])
    assert [(each["key"], each["reason"]) for each in transfer.from_server().problems] == [
        ("key", "missing in the target")
    ]


def test_a_user_who_cannot_see_the_limits_is_refused(transfer, monkeypatch):
    monkeypatch.setattr(capacity.Capacity, "info", lambda *_: {})
    run(transfer.theirs, [["set", "key", 1]])
    with pytest.raises(ConfigError, match=r"may evict keys.* \+info"):
        transfer.from_server()
    assert transfer.from_server(allow_eviction=True).keys == 1


def test_a_target_that_stays_above_its_limit_is_a_failure(transfer, monkeypatch):
    monkeypatch.setattr(import_limits, "footprint", lambda entry: 1)
    monkeypatch.setattr(capacity, "SETTLE_SECONDS", 0)
    run(transfer.ours, [["config", "set", "maxmemory", 5000, "maxmemory-policy", "volatile-lru"]])
    run(transfer.theirs, [["set", "key", "x" * 10_000]])
    assert "still above its maxmemory" in transfer.from_server().problems[0]["reason"]


@contextmanager
def shard(transfer, folder, first, last):
    options = "--cluster-enabled", "yes", "--cluster-port", str(free_port()), "--cluster-require-full-coverage", "no"
    with (
        redis_server(folder, *options, "--rename-command", "PSYNC", "") as redis,
        Transfer(transfer.host, redis) as pair,
    ):
        run(pair.theirs, [["cluster", "addslotsrange", first, last]])
        eventually(lambda: b"cluster_state:ok" in pair.theirs.ask("cluster", "info"))
        yield pair


@pytest.mark.soak
def test_a_managed_cluster_is_followed_by_scans(transfer, tmp_path):
    with shard(transfer, tmp_path, 0, 16383) as pair:
        run(pair.theirs, [["set", "{b}early", 1]])
        with pair.following():
            run(pair.theirs, [["del", "{b}early"], ["rpush", "{b}late", 1], ["config", "resetstat"]])
        assert pair.from_server(verify=True).problems == []
        assert b"errorstat_" not in pair.theirs.ask("info", "errorstats")
    assert decode(transfer.ours.ask("keys", "*")) == [b"{b}late"]


@pytest.mark.soak
def test_a_cluster_that_lacks_slots_is_refused(transfer, tmp_path):
    with shard(transfer, tmp_path, 0, 8000) as pair, pytest.raises(ConfigError, match="8,383 slots have no primary"):
        pair.from_server()
