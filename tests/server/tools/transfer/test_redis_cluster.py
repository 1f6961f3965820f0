"""An import of a Redis Cluster takes all its shards, through any node."""

import dataclasses
import json
import re
from contextlib import ExitStack

import psutil
import pytest

from everwrite.errors import AuthenticationError, ConfigError
from everwrite.server.tools.transfer.imports import importing
from tests.server.tools.transfer.conftest import Transfer, local
from tests.server.tools.transfer.live_export.test_mirror_cluster import Cluster
from tests.server.tools.transfer.samples import run
from tests.support import eventually
from tests.support.differential import commands_of, decode

pytestmark = pytest.mark.slow

# The tag b is in a slot of the first primary, and a in this one of the second.
SLOT = 15495


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    with ExitStack() as stack:
        yield Cluster(stack, tmp_path_factory)


@pytest.fixture
def cluster(request, tmp_path_factory):
    """A test that changes the cluster gets its own."""
    with ExitStack() as stack:
        is_own = request.node.get_closest_marker("soak")
        yield Cluster(stack, tmp_path_factory) if is_own else request.getfixturevalue("shared_cluster")


@pytest.fixture
def pair(shared_host, cluster, monkeypatch):
    monkeypatch.setattr(importing, "_PASS_PAUSE_SECONDS", 0.02)
    with Transfer(shared_host, cluster.servers[0]) as pair:
        for each in pair.ours, *cluster.peers:
            run(each, [["flushall"]])
        write(cluster, "set {a}login ada / set {b}login eve / rpush {a}jobs 1 / rpush {b}jobs 1")
        yield pair


def write(cluster, script):
    for words in commands_of(script):
        cluster.ask(*words)


def keys(pair):
    return sorted(decode(pair.ours.ask("keys", "{*")))


@pytest.mark.parametrize("scan", [False, True])
def test_all_shards_are_followed_and_finished_through_any_node(pair, cluster, scan):
    assert pair.from_server(scan=scan, dry_run=True).keys == 4
    with pair.following(scan=scan):
        write(cluster, "rpush {a}jobs 2 / rpush {b}jobs 2 / del {a}login")
        transfers = json.loads(decode(pair.ours.ask("ew.import", "survey")))["transfers"]
        assert sum(each["progress"]["state"] == "running" for each in transfers) == 1
    write(cluster, "rpush {a}jobs 3 / rpush {b}jobs 3")
    pair.source = local(cluster.servers[1].port)
    report = pair.from_server(scan=scan, verify=True)
    assert (report.resumed, report.problems, report.verified) == (True, [], 3)
    assert [decode(pair.ours.ask("lrange", key, 0, -1)) for key in ("{a}jobs", "{b}jobs")] == [[b"1", b"2", b"3"]] * 2
    assert sorted(decode(pair.ours.ask("keys", "*"))) == [b"{a}jobs", b"{b}jobs", b"{b}login"]


def test_verification_covers_the_other_shards(pair):
    assert pair.from_server().keys == 4
    run(pair.ours, [["del", "{a}login"]])
    assert [each["key"] for each in pair.from_server(verify_only=True).problems] == ["{a}login"]


def test_a_conflict_in_the_last_shard_is_found_before_the_first_write(pair):
    run(pair.ours, [["set", "{a}login", "live"]])
    with pytest.raises(ConfigError, match="--overwrite"):
        pair.from_server()
    assert keys(pair) == [b"{a}login"]


def test_a_user_who_may_only_replicate_does_not_get_one_shard(pair, cluster):
    run(cluster.peers[0], [["acl", "setuser", "weak", "on", "nopass", "+psync", "+replconf"]])
    pair.source = dataclasses.replace(pair.source, credentials=lambda: ("weak", b"any"))
    with pytest.raises(AuthenticationError, match="cluster"):
        pair.from_server()


def test_a_flush_of_one_shard_spares_the_others(pair, cluster):
    with pair.following():
        run(cluster.peers[1], [["flushall"]])
    assert pair.from_server(verify=True).problems == []
    assert keys(pair) == [b"{b}jobs", b"{b}login"]


def test_a_writer_of_another_shard_holds_up_the_cut_over(pair, cluster, monkeypatch):
    with pair.following():
        pass
    catch_up = importing._ServerImport._catch_up
    monkeypatch.setattr(
        importing._ServerImport, "_catch_up", lambda *args: (catch_up(*args), cluster.ask("incr", "{a}n"))
    )
    assert "still being written" in pair.from_server().problems[0]["reason"]


@pytest.mark.soak
def test_resharding_is_refused_or_ends_the_import(pair, cluster):
    (first, second), ids = cluster.peers, cluster.ids()
    with pair.following():
        pass
    run(first, [["cluster", "setslot", SLOT, "importing", ids[1]]])
    run(second, [["cluster", "setslot", SLOT, "migrating", ids[0]]])
    with pytest.raises(ConfigError, match="is being resharded"):
        pair.from_server()
    run(second, [["migrate", "127.0.0.1", cluster.servers[0].port, "", 0, 5000, "keys", "{a}login", "{a}jobs"]])
    for each in first, second:
        run(each, [["cluster", "setslot", SLOT, "node", ids[0]]])
    with pytest.raises(ConfigError, match="cannot be resumed"):
        pair.from_server()
    assert len(keys(pair)) == 4
    assert pair.from_server(flush=True, verify=True).problems == []


@pytest.mark.soak
@pytest.mark.parametrize("scan", [False, True])
@pytest.mark.parametrize("is_killed", [False, True])
def test_it_goes_on_after_a_failover(pair, cluster, scan, is_killed):
    replica, primary = cluster.add(), cluster.ids()[1]
    eventually(lambda: replica.ask("cluster", "replicate", primary) == b"+OK\r\n")
    eventually(lambda: b"master_link_status:up" in replica.ask("info", "replication"))
    eventually(lambda: all(b"slave" in each.ask("cluster", "nodes") for each in cluster.peers))
    pair.source = local(cluster.servers[1].port)
    with pair.following(scan=scan, flush=True):
        write(cluster, "rpush {a}jobs 2")
        eventually(lambda: decode(replica.ask("role"))[4] == decode(cluster.peers[1].ask("role"))[1])
        if is_killed:
            psutil.Process(int(re.search(rb"process_id:(\d+)", cluster.peers[1].ask("info", "server"))[1])).kill()
        run(replica, [["cluster", "failover", "takeover"]])
        eventually(lambda: replica.ask("rpush", "{a}jobs", 3) == b":3\r\n")
        eventually(lambda: pair.ours.ask("llen", "{a}jobs") == b":3\r\n")
    assert any("has failed over to" in each for each in pair.messages)
    pair.source = local(cluster.servers[0].port)
    report = pair.from_server(scan=scan, verify=True)
    assert (report.resumed, report.problems) == (True, [])
    assert decode(pair.ours.ask("lrange", "{a}jobs", 0, -1)) == [b"1", b"2", b"3"]
