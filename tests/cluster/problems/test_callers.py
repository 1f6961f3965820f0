"""Diagnostics name the real client, through a follower, another shard and a home region."""

import json
import logging
import re

import hiredis
import pytest

from tests.cluster.problems.site import empty_site
from tests.support import eventually
from tests.support.serving import request

pytestmark = pytest.mark.slow

EU = "eu-0", "eu-1"
ELSEWHERE = "redis.call('GET', 'secret')"


def decoded(reply):
    reader = hiredis.Reader()
    reader.feed(reply)
    return reader.gets()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Region eu has two shards. `home:` is written in us, whose nodes are a leader and a follower."""
    with empty_site(tmp_path_factory.mktemp("callers")) as site:
        site.build(*EU, "us-0", "us-1", each={name: {"replication_factor": 1, "spread": True} for name in EU})
        site.must("home", "move", "home:", "us")
        site.ask("eu-0", "ACL", "SETUSER", "app", "on", ">app-secret", "~home:*", "~k*", "+@all")
        for name in site.running:
            eventually(lambda name=name: site.ask(name, "AUTH", "app", "app-secret") == b"+OK\r\n")
            site.ask(name, "CONFIG", "SET", "slowlog-log-slower-than", 0, "slowlog-max-len", 1000)
        yield site


def runner_of(site, region, key):
    """The node of a region that executes commands on a key."""
    return next(
        name
        for name, server in site.running.items()
        if name.startswith(region) and server.call(server.node.redis.frontend.cluster.executes, key.encode(), 2)
    )


@pytest.fixture(params=["follower", "shard", "home"])
def path(request, site):
    """The node of a client, a key, and the other node that runs its writes."""
    key = "home:a" if request.param == "home" else f"k-{request.param}"
    region = "eu" if request.param == "shard" else "us"
    runner = runner_of(site, region, key)
    entered = "eu" if request.param == "home" else region
    entry = next(name for name in site.running if name.startswith(entered) and name != runner_of(site, entered, key))
    for name in site.running:
        site.ask(name, "SLOWLOG", "RESET")
    return entry, key, runner


def connect(site, name, label):
    peer = site[name].connect("app")
    peer.ask("CLIENT", "SETNAME", label)
    peer.address = f"127.0.0.1:{peer.sock.getsockname()[1]}"
    return peer


def slow_log(site, name):
    """By the last word of each command, the address and name of its client."""
    entries = decoded(site.ask(name, "SLOWLOG", "GET", -1))
    assert {len(entry) for entry in entries} == {6}
    return {entry[3][-1].decode("latin-1"): (entry[4].decode(), entry[5].decode()) for entry in entries}


def test_slow_log_and_monitor_tell_the_clients_of_one_batch_apart(site, path):
    entry, key, runner = path
    with connect(site, entry, "one") as one, connect(site, entry, "two") as two, site[runner].connect() as monitor:
        monitor.ask("MONITOR")
        expected = {f"{name}{n}": (peer.address, name) for name, peer in (("one", one), ("two", two)) for n in "123"}

        def send():
            for name, peer in (("one", one), ("two", two)):
                peer.send(b"".join(request("SET", key, f"{name}{n}") for n in "123"))

        site[entry].call(send)  # on the node's thread, so that one round reads both
        assert [peer.reply() for peer in (one, two) * 3] == [b"+OK\r\n"] * 6
        assert slow_log(site, runner).items() >= expected.items()
        shown = {}
        while len(shown) < len(expected):
            if found := re.search(r'\[0 (\S+)\] "SET" .* "(\w+)"', monitor.reply().decode()):
                shown[found[2]] = found[1]
        assert shown == {value: address for value, (address, _) in expected.items()}


def test_the_acl_log_and_the_audit_log(site, path, caplog):
    entry, key, runner = path
    with connect(site, entry, "spy") as peer, caplog.at_level(logging.WARNING, "everwrite.audit"):
        assert peer.ask("EVAL", ELSEWHERE, 1, key).startswith(b"-")
        newest = decoded(site.ask(runner, "ACL", "LOG", 1))[0]
        info = dict(each.split("=") for each in newest[newest.index(b"client-info") + 1].decode().split())
        assert [info[name] for name in ("addr", "name", "user", "node")] == [peer.address, "spy", "app", entry]
        assert f'user="app" client={peer.address} name="spy" node={entry}' in caplog.text


def test_the_cluster_lists_and_client_commands(site, path):
    entry, key, runner = path
    site.pass_windows(1)
    with connect(site, entry, "hot") as peer:
        for _ in range(5):
            peer.ask("SET", key, "value")
        item = next(
            each
            for each in json.loads(site[entry].http("GET", "/v1/cluster/slow-log")[1])["items"]
            if each["node"].endswith(runner) and each["command"][-1] == {"text": "value"}
        )
        named = [item[name] for name in ("client", "client_name", "client_user", "client_node")]
        assert named == [peer.address, "hot", "app", entry]

        site[runner].call(site[runner].node.web.monitor.sample)
        hot = json.loads(site[entry].http("GET", "/v1/cluster/hot-keys")[1])["items"]
        clients = next(each["clients"] for each in hot if each["key"]["text"] == key)
        assert {"node": entry, "address": peer.address, "name": "hot", "user": "app"} in clients

        # The lists name the client's node, which has its connection.
        assert re.search(rf"addr={peer.address} .* name=hot .* user=app ", peer.ask("CLIENT", "INFO").decode())
        assert f"addr={peer.address} ".encode() in site.ask(entry, "CLIENT", "LIST", "NAME", "hot")
        assert b"addr= " not in site.ask(runner, "CLIENT", "LIST")
        assert site.ask(runner, "CLIENT", "LIST").count(b" name=hot ") == 1
        assert site.ask(runner, "CLIENT", "KILL", peer.address) == b"+OK\r\n"
        assert peer.ended()


@pytest.mark.parametrize("query", ["", "?consistency=global_quorum"])
def test_an_http_client(site, path, query):
    entry, key, runner = path
    assert site[entry].http("PUT", f"/v1/keys/{key}{query}", "app", body=b"put")[0] in (200, 204)
    address, name = slow_log(site, runner)["put"]
    assert (address.partition(":")[0], name) == ("127.0.0.1", "http")


@pytest.mark.parametrize("command", ["KEYS k*", "SCAN 0 MATCH k*", "MSET k1 a k2 a k3 a k4 a k5 a k6 a"])
def test_commands_that_span_nodes(site, command):
    site.ask("eu-1", "SLOWLOG", "RESET")
    with connect(site, "eu-0", "wide") as peer:
        reply = decoded(peer.ask(*command.split()))
        while command.startswith("SCAN") and reply[0] != b"0":
            reply = decoded(peer.ask("SCAN", reply[0]))
        assert (peer.address, "wide") in slow_log(site, "eu-1").values()
