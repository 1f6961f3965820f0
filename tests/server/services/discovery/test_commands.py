"""SENTINEL and CLUSTER at a node without peers. tests/cluster/clients/test_discovery.py has whole regions."""

import random
import socket

import pytest
import redis
from redis.crc import key_slot as slot_in_redis_py

from everwrite.crdt.placement import key_slot
from everwrite.errors import ConfigError
from everwrite.server.commands.handlers.command_table import SUBCOMMANDS
from everwrite.server.common.settings.config import load
from tests.server.commands.auth.conftest import running
from tests.server.commands.auth.test_matrix import sample
from tests.support.ports import free_base
from tests.support.serving import Peer

HOST = "127.0.0.1"


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    with running(tmp_path_factory.mktemp("plain")) as server:
        yield server


@pytest.fixture(scope="module")
def announced(tmp_path_factory):
    settings = {"client_address": "[2001:db8::7]:6380", "sentinel_master_name": "shop", "redis_cluster": True}
    with running(tmp_path_factory.mktemp("announced"), follower_role="replica", **settings) as server:
        yield server


def client_of(server, **options):
    return redis.Redis(HOST, server.node.ports["redis"], decode_responses=True, **options)


@pytest.mark.parametrize("protocol", [2, 3])
def test_a_node_is_its_own_sentinel_by_default(plain, protocol):
    address = HOST, plain.node.ports["redis"]
    with redis.Sentinel([address], sentinel_kwargs={"protocol": protocol}) as sentinel:
        assert sentinel.discover_master("mymaster") == address
        assert sentinel.discover_slaves("mymaster") == []
        with sentinel.master_for("mymaster") as master, sentinel.slave_for("mymaster") as replica:
            assert master.set("key", protocol)
            assert replica.get("key") == b"%d" % protocol


def test_the_name_and_the_address_are_settings(announced):
    with announced.connect() as peer:
        assert peer.ask("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "shop") == b"*2\r\n$11\r\n2001:db8::7\r\n$4\r\n6380\r\n"
        assert peer.ask("SENTINEL", "CKQUORUM", "shop").startswith(b"+OK 1 usable Sentinels.")
        assert peer.ask("ROLE") == b"*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n"
        for name in ("mymaster", "shop.local"):
            assert peer.ask("SENTINEL", "GET-MASTER-ADDR-BY-NAME", name) == b"*-1\r\n"
            for question in ("MASTER", "REPLICAS", "SLAVES", "SENTINELS", "CKQUORUM"):
                assert peer.ask("SENTINEL", question, name) == b"-ERR No such master with that name\r\n"


def test_a_master_name_must_fit_into_an_event():
    with pytest.raises(ConfigError, match=r"sentinel.master.name.*letters, digits"):
        load(flags={"sentinel_master_name": "my master"})


def test_clients_cannot_forge_a_switch(plain):
    with client_of(plain) as client:
        with pytest.raises(redis.ResponseError, match="reserved"):
            client.publish("+switch-master", "mymaster 127.0.0.1 1 127.0.0.1 2")
        with pytest.raises(redis.ResponseError, match="reserved"):
            client.eval("return redis.call('publish', '+switch-master', 'mymaster')", 0)


def test_cluster_commands_need_the_setting(plain):
    with plain.connect() as peer:
        for command in ("CLUSTER SLOTS", "CLUSTER KEYSLOT k", "CLUSTER nosuch", "READONLY"):
            assert peer.ask(*command.split()) == b"-ERR This instance has cluster support disabled\r\n"
        assert b"cluster_enabled:0" in peer.ask("INFO")
        assert peer.ask("CONFIG", "GET", "cluster-enabled").endswith(b"\r\nno\r\n")


def test_the_node_has_all_slots(announced):
    with client_of(announced, protocol=2) as client:
        client.response_callbacks.clear()
        own = client.execute_command("CLUSTER", "MYID")
        assert len(bytes.fromhex(own)) == 20
        assert client.execute_command("CLUSTER", "SLOTS") == [[0, 16383, ["2001:db8::7", 6380, own, []]]]
        assert (
            client.execute_command("CLUSTER", "NODES")
            == f"{own} 2001:db8::7:6380@0 myself,master - 0 0 0 connected 0-16383\n"
        )
        node = ["id", own, "port", 6380, "ip", "2001:db8::7", "endpoint", "2001:db8::7", "role", "master"]
        node += ["replication-offset", 0, "health", "online"]
        assert client.execute_command("CLUSTER", "SHARDS") == [["slots", [0, 16383], "nodes", [node]]]
        assert client.execute_command("CLUSTER", "REPLICAS", own) == []
        assert client.execute_command("CLUSTER", "KEYSLOT", "123456789") == 0x31C3
        assert "cluster_state:ok\r\ncluster_slots_assigned:16384\r\n" in client.execute_command("CLUSTER", "INFO")
        assert {"redis_mode:cluster", "cluster_enabled:1"} <= set(client.execute_command("INFO").split())
        assert client.execute_command("CONFIG", "GET", "cluster-enabled") == ["cluster-enabled", "yes"]
        assert "cluster" in client.execute_command("HELLO", 2)


def test_every_subcommand_is_answered_or_refused_with_a_reason(announced):
    with announced.connect() as peer:
        for row in (*SUBCOMMANDS["cluster"], *SUBCOMMANDS["sentinel"]):
            reply = peer.ask(*sample(row, b"k"))
            assert (b"is not supported by Everwrite: " in reply) == row.unsupported, row
            assert b"unknown subcommand" not in reply, row
        assert b"'everwrite cluster add-node'" in peer.ask("CLUSTER", "MEET", HOST, 1)
        assert peer.ask("CLUSTER", "nosuch") == b"-ERR unknown subcommand 'nosuch'. Try CLUSTER HELP.\r\n"
        assert peer.ask("CLUSTER", "REPLICAS", "nosuch") == b"-ERR Unknown node nosuch\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("shared", [True, False])
def test_each_port_has_its_role(tmp_path, shared):
    with running(tmp_path, redis_cluster=True, sentinel_port=free_base([1]) + 1, redis_port_discovery=shared) as server:
        ports = server.node.ports
        modes = {"redis": b"cluster" if shared else b"standalone", "cluster": b"cluster", "sentinel": b"sentinel"}
        for name, mode in modes.items():
            with Peer(ports[name]) as peer:
                assert mode in peer.ask("HELLO", 2)
                assert {b"redis_mode:" + mode, b"cluster_enabled:%d" % (mode == b"cluster")} < {
                    *peer.ask("INFO").split()
                }
                assert (b"%d" % ports["redis"] in peer.ask("SENTINEL", "MASTERS")) == (shared or name == "sentinel")
                primary = b":%d\r\n" % ports["redis" if shared else "cluster"]
                assert (primary in peer.ask("CLUSTER", "SLOTS")) == (mode == b"cluster")
                assert (peer.ask("SET", "key", 1) == b"+OK\r\n") == (name != "sentinel")
        with Peer(ports["sentinel"]) as peer:
            assert peer.ask("ROLE") == b"*2\r\n$8\r\nsentinel\r\n*1\r\n$8\r\nmymaster\r\n"
            assert peer.ask("SENTINEL", "SENTINELS", "mymaster") == b"*0\r\n"
            assert peer.ask("MULTI").startswith(b"-ERR unknown command 'multi' on the sentinel port")


def test_the_sentinel_port_must_be_free():
    with pytest.raises(ConfigError, match="7379 is also redis_port"):
        load(flags={"sentinel_port": "7379"})


def test_a_dismissed_client_gets_a_reply_to_each_command_that_ran(plain):
    frontend = plain.node.redis.frontend
    with socket.create_connection((HOST, plain.node.ports["redis"]), 60) as sock, sock.makefile("rb") as replies:
        sock.sendall(b"CLIENT ID\r\n" + b"INCR dismissed\r\nTIME\r\n" * 2000)
        own = int(replies.readline()[1:])
        plain.call(lambda: frontend.client_control.dismiss(next(each for each in frontend.clients() if each.id == own)))
        with client_of(plain) as client:
            assert replies.read().count(b":") == client.incrby("dismissed", 0)


def test_slots_equal_those_that_clients_compute():
    rng = random.Random(1)
    for _ in range(2000):
        key = bytes(rng.choices(b"{}ab\xff", k=rng.randrange(8)))
        assert key_slot(key) == slot_in_redis_py(key), key
