"""Which connections a node closes or redirects when it is isolated, or when its region is drained."""

import socket
from contextlib import ExitStack, suppress

import pytest
import redis

from tests.cluster.leader_faults import leader_of
from tests.cluster.links import running_links
from tests.cluster.processes import HOST, READY_SECONDS, Region, everwrite
from tests.support import eventually
from tests.support.ports import free_base
from tests.support.serving import Peer

pytestmark = pytest.mark.slow

OK = b"+OK\r\n"


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def waiting(stack, port, command):
    """The replies to a command on a new connection. `read()` returns once the node has closed it."""
    sock = stack.enter_context(socket.create_connection((HOST, port), READY_SECONDS))
    sock.sendall(f"PING\r\n{command}\r\n".encode())
    replies = stack.enter_context(sock.makefile("rb"))
    assert replies.readline() == b"+PONG\r\n"
    return replies


def node_that_writes(client):
    with suppress(redis.RedisError):
        return client.set("key", 1) and client.info("replication")["node"]


def sentinels_known_at(port):
    with redis.Redis(HOST, port, protocol=2) as client:
        return {port, *(each["port"] for each in client.sentinel_sentinels("mymaster", return_responses=True))}


@pytest.mark.soak
def test_an_isolated_leader_sends_away_only_the_clients_that_it_cannot_serve(tmp_path, stack):
    opened, config = stack.enter_context, tmp_path / "node.toml"
    config.write_text('redis_cluster = true\n[[buckets]]\nprefix = "weak:"\nconsistency = "ONE"\n')
    region = Region(tmp_path, 3, f"--config={config}", links=opened(running_links()))
    sentinel, cluster = ({node: free_base([1]) + 1 for node in region.nodes} for _ in range(2))
    for node in region.nodes:
        node.options += [f"--sentinel-port={sentinel[node]}", f"--redis-cluster-port={cluster[node]}"]
    stack.callback(region.end)
    region.start().wait_leaders()
    old = leader_of(region, "key")
    others = [node for node in region.nodes if node is not old]
    # Each node learns the addresses with its own health polls, and cannot announce a node that it has not heard from.
    eventually(lambda: all(sentinels_known_at(port) == {*sentinel.values()} for port in sentinel.values()))
    with Peer(sentinel[old]) as peer:
        assert peer.ask("SENTINEL", "REPLICAS", "mymaster") == b"*0\r\n", "they would report the role master"
    master = opened(opened(redis.Sentinel([(HOST, node.redis_port) for node in (old, *others)])).master_for("mymaster"))
    eventually(lambda: node_that_writes(master))
    at_one, in_bucket, clustered = (opened(Peer(port)) for port in (old.redis_port, old.redis_port, cluster[old]))
    assert at_one.ask("EW.CONSISTENCY", "ONE") == OK
    stuck = [waiting(stack, old.redis_port, command) for command in ("SUBSCRIBE news", "BLPOP other 0")]
    stuck.append(waiting(stack, sentinel[old], "SUBSCRIBE +switch-master"))
    earlier_failure = "EVAL", "return redis.error_reply('UNAVAILABLE for another reason')", 1, "weak:key"
    assert in_bucket.ask(*earlier_failure).startswith(b"-UNAVAILABLE")
    weak_worker = waiting(stack, old.redis_port, "BLPOP weak:jobs 0")
    worker, subscriber = (waiting(stack, others[0].redis_port, each) for each in ("BLPOP jobs 0", "SUBSCRIBE news"))
    events = waiting(stack, sentinel[others[0]], "SUBSCRIBE +slave")
    bystander = opened(Peer(others[0].redis_port))
    eventually(lambda: b"blocked_clients:1" in bystander.ask("INFO", "clients"))

    for node in others:
        region.links.cut(old.name, node.name)
    eventually(lambda: node_that_writes(master) in {node.name for node in others}, seconds=READY_SECONDS)
    for replies in stuck:
        replies.read()
    assert any(line.startswith(f"slave {HOST}:{old.redis_port} ".encode()) for line in events)
    assert clustered.ask("GET", "key") in [f"-MOVED 12539 {HOST}:{cluster[node]}\r\n".encode() for node in others]
    assert clustered.ask("CLUSTER", "SLOTS").startswith(b"-CLUSTERDOWN")
    assert opened(socket.create_connection((HOST, sentinel[old]), READY_SECONDS)).recv(1) == b""
    returned = opened(Peer(old.redis_port))
    assert returned.ask("GET", "key").startswith(b"-UNAVAILABLE")
    assert returned.ask("SENTINEL", "SENTINELS", "mymaster").startswith(b"-NOQUORUM")
    # Its end shows that the node has looked at its connections again.
    waiting(stack, cluster[old], "SUBSCRIBE news").read()
    assert [each.ask("SET", "weak:key", 1) for each in (returned, in_bucket, clustered)] == [OK] * 3
    assert at_one.ask("SET", "own", 1) == OK
    assert at_one.ask("CLUSTER", "SLOTS").startswith(b"*1")

    in_bucket.ask("LPUSH", "weak:jobs", "done")
    bystander.ask("LPUSH", "jobs", "done")
    bystander.ask("PUBLISH", "news", "done")
    for replies in (weak_worker, worker, subscriber):
        assert b"done\r\n" in replies

    region.links.heal()
    eventually(lambda: clustered.ask("CLUSTER", "SLOTS").startswith(b"*"), seconds=READY_SECONDS)
    waiting(stack, sentinel[old], "PING")


@pytest.mark.soak
def test_a_drain_moves_connected_sentinel_clients(tmp_path, stack):
    opened, option = stack.enter_context, "--sentinel-region-failover=true"
    far = Region(tmp_path, 1, option, name="far")
    home = Region(tmp_path, 1, option, f"--redis-socket={tmp_path / 's'}", name="home", beside=[far])
    for region in (far, home):
        stack.callback(region.end)
        region.start()
    [node] = home.nodes
    master = opened(opened(redis.Sentinel([(HOST, node.redis_port)])).master_for("mymaster"))
    eventually(lambda: node_that_writes(master) == "home-0")
    stuck = [waiting(stack, node.redis_port, command) for command in ("SUBSCRIBE news", "BLPOP jobs 0")]
    at_one, local = opened(Peer(node.redis_port)), opened(redis.Redis(unix_socket_path=str(tmp_path / "s")))
    assert at_one.ask("EW.CONSISTENCY", "ONE") == OK
    local_id = local.client_id()

    drain = "region", "drain", "home", "--to=far", f"--node={HOST}:{far.nodes[0].http_port}"
    eventually(lambda: everwrite(*drain, cwd=tmp_path, check=False).returncode == 0, seconds=READY_SECONDS)
    eventually(lambda: node_that_writes(master) == "far-0")
    for replies in stuck:
        replies.read()
    assert at_one.ask("SET", "own", 1) == opened(Peer(node.redis_port)).ask("SET", "key", 2) == OK
    assert local.client_id() == local_id
