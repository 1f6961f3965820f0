"""Connection setup, introspection, WAIT and EW.WHY, as raw replies and through the clients that people use."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import redis
import trio

from everwrite.client.addresses import Address
from everwrite.client.news import Leader, LeaderMap, Levels, read_news
from everwrite.crdt.database_keys import instance_id
from everwrite.crdt.key_map import KeyMap
from everwrite.server.commands.handlers.command_table import TABLE
from everwrite.server.commands.resp.resp import encode
from everwrite.server.common.settings.consistency import Level
from everwrite.server.control.region_health.endpoints import ClientEndpoint
from everwrite.server.replication.protocol.effects import LeadersChanged
from everwrite.server.services.admin.command_info import TOP_LEVEL
from everwrite.server.services.admin.info import SECTIONS
from everwrite.server.services.admin.keyspace_info import KeyspaceInfo
from everwrite.server.services.admin.replication_commands import WAIT_SECONDS_MAX
from tests.cluster.processes import program
from tests.reference.resp_twin import children
from tests.support import eventually
from tests.support.serving import Peer, Serving, request, served
from tests.support.stores import open_store


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Serving]:
    with served(tmp_path) as serving:
        yield serving


@pytest.fixture
def peer(host: Serving) -> Iterator[Peer]:
    with host.connect() as client:
        yield client


def text_of(reply: bytes) -> str:
    """The text of a bulk or verbatim string."""
    assert reply[:1] in b"$=", reply
    return reply.split(b"\r\n", 1)[1][:-2].decode().removeprefix("txt:")


def info_of(text: str) -> dict[str, str]:
    """INFO's lines."""
    lines = [line for line in text.split("\r\n") if line and not line.startswith("#")]
    return dict(line.split(":", 1) for line in lines)


def test_hello_tells_who_we_are(peer: Peer) -> None:
    fields = {
        "server": "redis", "version": "7.4.0", "proto": 3, "id": 1,
        "mode": "standalone", "role": "master", "modules": [],
    }  # fmt: skip
    assert peer.ask("HELLO", 3) == encode(fields, 3)
    assert peer.ask("HELLO") == encode(fields, 3)
    assert peer.ask("HELLO", 2) == encode(fields | {"proto": 2}, 2)
    assert peer.ask("HELLO", 3, "AUTH", "default", "any", "SETNAME", "me") == encode(fields, 3)
    assert peer.ask("CLIENT", "GETNAME") == b"$2\r\nme\r\n"


def test_a_refused_hello_changes_nothing(peer: Peer) -> None:
    assert peer.ask("HELLO", 4).startswith(b"-NOPROTO ")
    assert peer.ask("HELLO", 3, "AUTH", "other", "pw").startswith(b"-WRONGPASS ")
    assert peer.ask("HELLO", 3, "SETNAME", "a b").startswith(b"-ERR Client names cannot")
    assert peer.ask("HELLO", 3, "SETNAME", "me", "FOO") == b"-ERR Syntax error in HELLO option 'FOO'\r\n"
    assert peer.ask("GET", "none") == b"$-1\r\n"
    assert peer.ask("CLIENT", "GETNAME") == b"$-1\r\n"


def test_replies_switch_with_the_protocol(peer: Peer) -> None:
    peer.ask("SADD", "s", "a")
    peer.ask("HSET", "h", "f", "v")
    assert [peer.ask("SMEMBERS", "s")[:1], peer.ask("HGETALL", "h")[:1], peer.ask("INFO")[:1]] == [b"*", b"*", b"$"]
    peer.ask("HELLO", 3)
    assert [peer.ask("SMEMBERS", "s")[:1], peer.ask("HGETALL", "h")[:1], peer.ask("INFO")[:1]] == [b"~", b"%", b"="]
    assert peer.ask("GET", "none") == b"_\r\n"
    assert peer.ask("RESET") == b"+RESET\r\n"
    assert peer.ask("GET", "none") == b"$-1\r\n"


def test_clients_are_listed_and_killed(host: Serving, peer: Peer) -> None:
    peer.ask("CLIENT", "SETNAME", "first")
    peer.ask("CLIENT", "SETINFO", "LIB-NAME", "lib")
    peer.ask("CLIENT", "SETINFO", "LIB-VER", "1.2")
    with host.connect() as other, host.connect() as third:
        assert other.ask("CLIENT", "ID") == b":2\r\n"
        third.ask("PING")
        lines = text_of(peer.ask("CLIENT", "LIST")).splitlines()
        assert [line.split()[0] for line in lines] == ["id=1", "id=2", "id=3"]
        assert all(
            word in lines[0].split() for word in ("name=first", "lib-name=lib", "lib-ver=1.2", "cmd=client|list")
        )
        assert "cmd=ping" in lines[2].split()
        address = f"127.0.0.1:{other.sock.getsockname()[1]}"
        assert f"addr={address}" in lines[1].split()
        assert text_of(peer.ask("CLIENT", "INFO")).split()[0] == "id=1"
        assert len(text_of(peer.ask("CLIENT", "LIST", "ID", 2, 3)).splitlines()) == 2
        assert text_of(peer.ask("CLIENT", "LIST", "TYPE", "replica")) == ""
        assert peer.ask("CLIENT", "KILL", "ID", 2) == b":1\r\n"
        assert other.ended()
        assert peer.ask("CLIENT", "KILL", f"127.0.0.1:{third.sock.getsockname()[1]}") == b"+OK\r\n"
        assert third.ended()
        assert peer.ask("CLIENT", "KILL", "ID", 2) == b":0\r\n"
        assert peer.ask("CLIENT", "KILL", address) == b"-ERR No such client\r\n"
    assert peer.ask("CLIENT", "KILL", "ID", 1, "SKIPME", "no") == b":1\r\n"
    assert peer.ended()


def test_a_client_that_kills_itself_gets_the_reply_after_other_nodes_have_answered(host: Serving, peer: Peer) -> None:
    async def poll(*_: object, relayed: bool) -> dict[str, list[int]]:
        await trio.sleep(0.02)
        return {"far/n": [7]}

    inspector = SimpleNamespace(topics={}, connected=lambda: ["far/n"], poll=poll)
    host.call(host.control.clients.span_cluster, inspector)
    assert peer.ask("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "no") == b":2\r\n"
    assert peer.ended()


def test_attributes_must_be_plain(peer: Peer) -> None:
    assert peer.ask("CLIENT", "SETINFO", "LIB-NAME", "a b").startswith(b"-ERR lib-name cannot contain")
    assert peer.ask("CLIENT", "SETINFO", "COLOUR", "red") == b"-ERR Unrecognized option 'COLOUR'\r\n"
    assert peer.ask("CLIENT", "SETNAME", "\x7f").startswith(b"-ERR Client names cannot")


def test_info_has_what_tools_look_for(host: Serving, peer: Peer) -> None:
    peer.ask("SET", "a", 1)
    peer.ask("GET", "a")
    peer.ask("GET", "none")
    info = info_of(text_of(peer.ask("INFO")))
    assert info["redis_version"] == "7.4.0"
    assert info["loading"] == "0"
    assert info["durability"] == "os"
    assert info["connected_clients"] == "1"
    assert info["blocked_clients"] == "0"
    assert info["total_commands_processed"] == "4"
    assert (info["keyspace_hits"], info["keyspace_misses"]) == ("1", "1")
    assert info["db0"].startswith("keys=1,")
    assert int(info["used_memory"]) > 1 << 20
    only = text_of(peer.ask("INFO", "Stats"))
    assert only.startswith("# Stats\r\n")
    assert only.count("#") == 1
    everything = text_of(peer.ask("INFO", "everything"))
    assert everything.count("# ") == len(SECTIONS)
    assert info_of(everything)["cmdstat_get"].startswith("calls=2,usec=")
    assert text_of(peer.ask("INFO", "nosuch")) == ""


@pytest.mark.parametrize(("prefixes", "shown"), [(2, "keys=2"), (128, "keys=1")])
def test_a_plain_info_repeats_its_counts_of_many_regional_prefixes(monkeypatch, prefixes, shown):
    monkeypatch.setattr("everwrite.server.services.admin.keyspace_info.PAUSE_SECONDS", 3600)
    own = [instance_id(number, "eu") for number in range(16)]
    key_map = KeyMap(own=own, prefixes={b"p%d:" % number: [0] * 16 for number in range(prefixes)})
    with open_store(1) as store:
        keyspace = KeyspaceInfo(store, lambda: key_map)
        for key in b"a", b"b":
            store.put(key, b"")
            line = keyspace.fields(sampled=True)["db0"]
        assert (line[:6], keyspace.fields()["db0"][:6]) == (shown, "keys=2")


def test_a_plain_info_samples_memory_and_counts_keys_exactly(host, peer, monkeypatch):
    monkeypatch.setattr("everwrite.server.services.admin.info.SAMPLE_SECONDS", 3600)
    samples = iter(range(10))
    host.control.info_fields["memory"].append(lambda: {"sample": next(samples)})

    def shown(*sections):
        fields = info_of(text_of(peer.ask("INFO", *sections)))
        return fields["sample"], fields.get("db0", "")[:16]

    assert shown() == ("0", "")
    peer.ask("SET", "a", 1, "EX", 100)
    assert shown() == ("0", "keys=1,expires=1")
    assert shown("memory") == ("1", "")
    peer.ask("CONFIG", "RESETSTAT")
    assert shown()[0] == "2"
    for loading in True, False:
        host.frontend.client_control.set_loading(loading, False)
        assert info_of(text_of(peer.ask("INFO")))["loading"] == str(int(loading))


@pytest.mark.parametrize(
    ("leaders", "expected"),
    [
        (LeadersChanged(), ("none", None, "0")),
        (LeadersChanged(True), ("follower", None, "16")),
        (LeadersChanged(True, leading=0xFFFF), ("leader", "a", "0")),
        (LeadersChanged(True, leaders=(("b", 0xFFFF),)), ("follower", "b", "0")),
        (LeadersChanged(True, leading=0xFF, leaders=(("b", 0xFF00),)), ("leader", None, "0")),
    ],
)
def test_info_shows_the_leader_and_every_node_stays_a_master(
    host: Serving, peer: Peer, leaders: LeadersChanged, expected: tuple[str, str | None, str]
) -> None:
    host.ring.leaders = leaders
    text = text_of(peer.ask("INFO", "replication"))
    info = info_of(text)
    assert (info["leadership"], info.get("leader"), info["partitions_without_leader"]) == expected
    assert (info["role"], text.count("role:")) == ("master", 1)


def test_info_nodes_has_routes_to_the_leaders_whose_address_is_known(host: Serving, peer: Peer) -> None:
    host.others += [
        ClientEndpoint("local", "b", "[::1]:7379", "healthy", None),
        ClientEndpoint("far", "c", "c:1", "healthy", None),
    ]
    host.ring.leaders = LeadersChanged(True, leaders=(("b", 0x00FF), ("c", 0xFF00)))
    host.call(host.coordination.set_buckets, {b"a,\r\n": Level.ONE})
    news = read_news(text_of(peer.ask("INFO", "nodes")))
    assert news is not None
    levels = Levels("LOCAL_QUORUM", ((b"a,\r\n", "ONE"),))
    leader = Leader(Address("::1"), "00000000000b", 0x00FF)
    assert news.leaders == LeaderMap("00000000000a", levels, 16, (leader,), host.ring.placement)


def test_info_tells_where_the_nodes_are_when_it_is_asked(host: Serving, peer: Peer) -> None:
    host.others.append(ClientEndpoint("eu-west", "eu-west-0", "[::1]:7379", "unhealthy", 0.0804))
    found = info_of(text_of(peer.ask("INFO", "nodes")))
    assert found == {
        "region": "local",
        "node": "local-0",
        "node0": f"region=local,node=local-0,address=127.0.0.1:{host.port},state=healthy",
        "node1": "region=eu-west,node=eu-west-0,address=[::1]:7379,state=unhealthy,round_trip_ms=80.4",
    }
    assert "# Nodes" not in text_of(peer.ask("INFO"))


def test_commands_are_described(peer: Peer) -> None:
    assert peer.ask("COMMAND", "COUNT") == b":%d\r\n" % len(TOP_LEVEL)
    assert len(children(peer.ask("COMMAND"))) == len(TOP_LEVEL)
    assert len(children(peer.ask("COMMAND", "LIST"))) == len(TABLE)
    found = children(peer.ask("COMMAND", "INFO", "get", "nosuch"))
    assert found[0].startswith(b"*10\r\n$3\r\nget\r\n:2\r\n")
    assert found[1] == b"$-1\r\n"
    docs = children(peer.ask("COMMAND", "DOCS", "GET", "nosuch"))
    assert docs[0] == b"$3\r\nget\r\n"
    assert b"Get the value of a key" in docs[1]
    assert len(docs) == 2


def test_configuration_is_told_in_redis_terms(peer: Peer) -> None:
    assert peer.ask("CONFIG", "GET", "save") == encode({"save": ""})
    assert peer.ask("CONFIG", "GET", "APPEND*") == encode({"appendfsync": "no", "appendonly": "yes"})


def test_wait_counts_regions(host: Serving, peer: Peer) -> None:
    assert peer.ask("WAIT", 0, 0) == b":0\r\n"
    peer.ask("SET", "a", 1)
    peer.send(b"WAIT 2 1500\r\nWAIT 1 0\r\n")
    for expected, count in (((2, 1.5), 2), ((1, WAIT_SECONDS_MAX), 0)):
        timestamp, regions, seconds, done = eventually(lambda: host.waits.pop() if host.waits else None)
        assert (regions, seconds) == expected
        assert timestamp == host.store.last_timestamp
        host.call(done, count)
        assert peer.reply() == b":%d\r\n" % count


def test_why_names_regions(host: Serving, peer: Peer) -> None:
    origin = f"{host.store.origin:016x}"
    host.store.system_set(f"origin/{origin}".encode(), msgspec.msgpack.encode({"region": "eu", "node": "eu-0"}))
    peer.ask("SET", "k", "v")
    peer.ask("HELLO", 3)
    why = peer.ask("EW.WHY", "k")
    assert why.startswith(b"%")
    for part in ("visible", "context", "rule", "eu", "eu-0", origin, f"{origin} eu/eu-0"):
        assert b"\r\n%s\r\n" % part.encode() in why, part
    assert b"$7\r\nvisible\r\n_\r\n" in peer.ask("EW.WHY", "none")


def test_redis_py_with_its_defaults(host: Serving) -> None:
    client = redis.Redis(port=host.port)
    try:
        assert client.ping()
        assert client.set("k", "v", ex=1000, get=True) is None
        assert client.get("k") == b"v"
        assert 0 < client.ttl("k") <= 1000
        assert client.incrby("n", 5) == 5
        assert client.sadd("s", "a", "b") == 2
        assert client.smembers("s") == {b"a", b"b"}
        assert client.hset("h", mapping={"f": 1, "g": 2}) == 2
        assert client.hgetall("h") == {b"f": b"1", b"g": b"2"}
        assert sorted(client.scan_iter(count=1)) == [b"h", b"k", b"n", b"s"]
        assert client.info()["db0"]["keys"] == 4
        assert client.config_get("save") == {"save": ""}
        assert client.client_list()[0]["lib-name"].startswith("redis-py")
        assert client.command_count() == len(TOP_LEVEL)
        assert client.time()[0] > 1 << 30
        with pytest.raises(redis.ResponseError, match="unknown command 'NOSUCH'"):
            client.execute_command("NOSUCH", "x")
        with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
            client.get("s")
        pipeline = client.pipeline(transaction=False)
        for number in range(500):
            pipeline.set(f"p{number}", number)
        assert pipeline.execute() == [True] * 500
        assert client.dbsize() == 504
        assert client.delete("k", "n", "none") == 2
    finally:
        client.close()


def run(*command: str | Path) -> str:
    """Run a client program to its end, and return what it printed."""
    outcome = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert outcome.returncode == 0, outcome.stdout + outcome.stderr
    return outcome.stdout


def test_redis_cli_modes(host: Serving, peer: Peer) -> None:
    for number in range(200):
        peer.ask("SET", f"string:{number}", "v" * number)
    peer.ask("SADD", "set", *range(30))
    peer.ask("HSET", "hash", *range(40))
    cli = [program("redis-cli"), "-p", str(host.port)]
    assert run(*cli, "-3", "hgetall", "hash").count("\n") == 20
    assert len(run(*cli, "--scan", "--pattern", "string:*").split()) == 200
    bigkeys = run(*cli, "--bigkeys")
    assert "200 strings" in bigkeys
    assert "'\"set\"' has 30 members" in bigkeys or '"set" with 30 members' in bigkeys, bigkeys
    assert "Sampled 202 keys" in run(*cli, "--memkeys")
    assert run(*cli, "ping") == "PONG\n"


def test_redis_cli_stat(host: Serving, peer: Peer) -> None:
    peer.ask("MSET", "a", 1, "b", 2)
    # To a pipe it writes by the block, and a block takes a minute.
    terminal, shown = os.openpty()
    with (
        os.fdopen(terminal, "rb", buffering=0) as reader,
        os.fdopen(shown, "wb", buffering=0) as writer,
        subprocess.Popen([program("redis-cli"), "-p", str(host.port), "--stat"], stdout=writer) as process,
    ):
        output = b""
        try:
            while output.count(b"\n") < 3:
                output += reader.read(4096)
        finally:
            process.terminate()
    lines = output.splitlines()
    assert lines[1].split()[0] == b"keys"
    assert lines[2].split()[0] == b"2"


def test_redis_benchmark_runs(host: Serving) -> None:
    tests = "ping_inline,ping_mbulk,set,get,incr,sadd,hset,mset"
    lines = run(
        program("redis-benchmark"), "-p", str(host.port), "-n", "500", "-c", "10", "-P", "4", "-t", tests, "--csv"
    )
    assert len(lines.splitlines()) == 1 + len(tests.split(","))


def test_a_deadline_bounds_the_next_wait_alone(tmp_path: Path) -> None:
    with served(tmp_path) as host, host.connect() as one, host.connect() as two:
        one.send(request("EW.DEADLINE", 50) + request("WAIT", 1, 0))
        two.send(request("WAIT", 1, 0))
        eventually(lambda: len(host.waits) == 2)
        assert sorted(seconds for _, _, seconds, _ in host.waits) == [0.05, 3600.0]
        for _, _, _, done in host.waits:
            host.call(done, 0)
        assert [one.reply(), one.reply(), two.reply()] == [b"+OK\r\n", b":0\r\n", b":0\r\n"]
        one.send(request("WAIT", 1, 7))
        eventually(lambda: len(host.waits) == 3)
        assert host.waits[-1][2] == 0.007
        host.call(host.waits[-1][3], 0)
