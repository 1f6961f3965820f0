"""Real nodes that run from generated bundles, with a password and TLS."""

import signal
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

import everwrite
from tests.cluster.bundled import bundled, notify_socket
from tests.cluster.processes import HOST, READY_SECONDS
from tests.support import eventually


def members(cluster, node):
    """The nodes of a ring that is not changing."""
    ring = cluster.get(node, "/v1/ring")
    return ring and ring["change"] is None and [each["name"] for each in ring["nodes"]]


@pytest.mark.slow
def test_systemd_hears_of_the_start_the_readiness_and_the_stop(tmp_path):
    address = f"@everwrite-test-{uuid.uuid4()}"
    with bundled(tmp_path, eu=2) as cluster, notify_socket(address) as received:
        cluster.launch("eu-0", NOTIFY_SOCKET=address)
        eventually(lambda: len(received()) >= 2, seconds=READY_SECONDS)
        assert received()[0] == "READY=1", "without a quorum, or the first node of a region would never start"
        assert received()[1].startswith("STATUS=not ready: ")
        cluster.start("eu-1")
        eventually(lambda: received()[-1] == "STATUS=ready")
        assert cluster.running["eu-0"].stop(signal.SIGTERM) == 0
        assert "STOPPING=1" in received()


@pytest.mark.soak
def test_a_node_and_a_region_are_added_by_starting_them(tmp_path):
    values = {f"key:{number}": b"%d" % number for number in range(500)}
    with bundled(tmp_path, eu=3) as cluster:
        cluster.start(*cluster.nodes)
        with cluster.client("eu-0") as client:
            eventually(lambda: cluster.get("eu-0", "/v1/ring")["leader"])
            client.mset(values)
        cluster.add("add-node", "eu", "eu-3", "eu-4")
        cluster.start("eu-3", "eu-4")
        eventually(lambda: members(cluster, "eu-0") == cluster.nodes, seconds=120, what="both have joined")
        assert all(
            0 < node["filled"] == node["partitions"] < 16 for node in cluster.get("eu-0", "/v1/ring")["nodes"][3:4]
        )

        cluster.add("add-region", "us", "us-0")
        cluster.start("us-0")
        with cluster.client("us-0") as far, cluster.client("eu-4") as near:
            assert far.mget(values) == list(values.values()), "once it is ready, the new region has all data"
            far.set("from", "us")
            eventually(lambda: near.get("from") == b"us")

        cluster.command("eu-0", "ring", "apply", "--remove=eu-4", "--wait")
        cluster.kill("eu-4")
        cluster.start("eu-4")
        cluster.command("eu-4", "ring", "apply", "--weight=eu-3=1.1", "--wait")  # follows any proposal of eu-4's own
        assert members(cluster, "eu-0") == ["eu-0", "eu-1", "eu-2", "eu-3"], "a removed node stays out"


@pytest.mark.soak
def test_clients_with_tls_and_a_password_survive_the_crash_of_the_leader(tmp_path):
    with bundled(tmp_path, eu=3) as cluster, ThreadPoolExecutor(2) as pool:
        cluster.start(*cluster.nodes)
        leader = eventually(lambda: cluster.get("eu-0", "/v1/ring")["leader"])
        follower, other = (node for node in cluster.nodes if node != leader)
        with cluster.client(follower) as admin:
            admin.execute_command("ACL", "SETUSER", "shop", "on", ">shop-secret", "~shop:*", "+@all")
        stop, acknowledged, unknown = (
            threading.Event(),
            {"redis-py": 0, "everwrite": 0},
            {"redis-py": 0, "everwrite": 0},
        )

        def count(name, client, execute, errors):
            with client:
                while not stop.is_set():
                    try:
                        execute("INCR", f"shop:{name}")
                        acknowledged[name] += 1
                    except errors as error:
                        assert not isinstance(error, redis.AuthenticationError | everwrite.errors.AuthenticationError)
                        unknown[name] += 1

        addresses = [f"{HOST}:{cluster.port(node)}" for node in (leader, follower, other)]
        native = everwrite.Client(addresses, username="shop", password="shop-secret", ssl_ca_certs=cluster.ca)
        plain = cluster.client(follower, "shop", "shop-secret")
        counters = [
            pool.submit(count, "redis-py", plain, plain.execute_command, redis.RedisError),
            pool.submit(count, "everwrite", native, native.execute, everwrite.EverwriteError),
        ]
        try:
            eventually(lambda: min(acknowledged.values()) >= 50)
            cluster.kill(leader)
            before = dict(acknowledged)
            eventually(lambda: all(acknowledged[name] >= before[name] + 50 for name in before), what="writes resume")
        finally:
            stop.set()
            for counter in counters:
                counter.result()
        assert cluster.get(other, "/v1/ring")["leader"] in (follower, other)
        cluster.start(leader)
        for node in cluster.nodes:
            with cluster.client(node, "shop", "shop-secret") as client:
                for name, least in acknowledged.items():
                    assert least <= int(client.get(f"shop:{name}")) <= least + unknown[name]
                with pytest.raises(redis.exceptions.NoPermissionError):
                    client.get("other")
            with cluster.client(node, "shop", "wrong") as client, pytest.raises(redis.AuthenticationError):
                client.ping()
