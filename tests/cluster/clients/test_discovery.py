"""redis-py's Sentinel and Cluster clients find the leader, and follow it to another node or region."""

import signal
import subprocess
from contextlib import ExitStack, suppress

import pytest
import redis
from redis.backoff import ConstantBackoff
from redis.cluster import ClusterNode, LoadBalancingStrategy, RedisCluster
from redis.retry import Retry

from tests.cluster.processes import HOST, READY_SECONDS, Region, everwrite, program, running_region
from tests.cluster.secured import PASSWORD, secured_region
from tests.support import eventually

pytestmark = pytest.mark.soak

# On a loaded machine an election can outlast the clients' default retries.
PATIENT = {"retry": Retry(ConstantBackoff(0.1), 300), "socket_timeout": READY_SECONDS}


def address(node):
    return HOST, node.redis_port


def master_at(node, name="mymaster"):
    with node.client(decode_responses=True) as client:
        return client.sentinel_get_master_addr_by_name(name, return_responses=True)


def wait_switch(subscription, name, node):
    """Read `+switch-master` events until one sends `name` to `node`; returns the address before."""
    while True:
        message = subscription.get_message(timeout=READY_SECONDS)
        assert message is not None, f"no switch of {name} to {node.name}"
        if message["type"] == "message":
            switched, *ends = message["data"].split()
            if (switched, ends[2], int(ends[3])) == (name, *address(node)):
                return ends[0], int(ends[1])


def check_cluster(node, *options):
    command = [program("redis-cli"), *options, "--cluster", "check", f"{HOST}:{node.redis_port}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=READY_SECONDS, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "All nodes agree about slots configuration" in done.stdout
    assert "All 16384 slots covered" in done.stdout
    return done.stdout


def test_clients_follow_a_killed_leader_with_tls_and_a_password(tmp_path):
    with secured_region(tmp_path, "--redis-cluster=true", "--follower-role=replica") as region, ExitStack() as stack:
        leader = region.wait_leader(region.nodes)
        followers = [node for node in region.nodes if node is not leader]
        login, opened = region.login, stack.enter_context
        sentinel = opened(redis.Sentinel([*map(address, (leader, *followers))], 2, sentinel_kwargs=login, **login))
        master = opened(sentinel.master_for("mymaster", **PATIENT))
        seeds = [ClusterNode(*address(followers[0]))]
        cluster = opened(RedisCluster(startup_nodes=seeds, **login, **PATIENT))
        standalone = [opened(region.client(node)) for node in followers]
        subscriptions = [opened(client.pubsub()) for client in standalone]
        for subscription in subscriptions:
            subscription.subscribe("+switch-master")
            assert subscription.get_message(timeout=READY_SECONDS)["type"] == "subscribe"

        assert sentinel.discover_master("mymaster") == address(leader)
        assert sorted(sentinel.discover_slaves("mymaster")) == sorted(map(address, followers))
        assert master.role()[:2] == [b"master", 0]
        assert sorted(int(port) for _, port, _ in master.role()[2]) == sorted(each.redis_port for each in followers)
        for client in standalone:
            assert client.role() == ["slave", *address(leader), "connected", 0]
            info = client.info("replication")
            assert (info["role"], info["master_host"], info["master_port"]) == ("slave", *address(leader))
            assert client.incr("standalone") > 0
        assert [(each.host, each.port) for each in cluster.get_primaries()] == [region.cluster_address(leader)]
        assert (master.set("sentinel", 1), cluster.set("cluster", 2)) == (True, True)
        report = check_cluster(followers[0], "--tls", "--cacert", str(region.authority), "-a", PASSWORD)
        assert "3 keys | 16384 slots | 2 slaves" in report
        epoch = standalone[0].sentinel_master("mymaster", return_responses=True)["config-epoch"]

        leader.end()
        assert (master.get("cluster"), cluster.get("sentinel")) == (b"2", b"1")
        successor = region.wait_leader(followers)
        assert master.info("replication")["node"] == successor.name
        assert cluster.get_node_from_key("sentinel").port == region.cluster_address(successor)[1]
        assert sorted(cluster.scan_iter()) == [b"cluster", b"sentinel", b"standalone"]
        for subscription in subscriptions:
            assert wait_switch(subscription, "mymaster", successor) == address(leader)
        assert sentinel.discover_slaves("mymaster") == [address(each) for each in followers if each is not successor]
        assert standalone[0].sentinel_master("mymaster", return_responses=True)["config-epoch"] > epoch

        successor.end()
        [survivor] = (client for client, node in zip(standalone, followers, strict=True) if node is not successor)
        eventually(lambda: survivor.sentinel_get_master_addr_by_name("mymaster", return_responses=True) is None)
        assert survivor.sentinel_master("mymaster", return_responses=True)["is_sdown"]
        assert survivor.cluster("INFO")["cluster_state"] == "fail"
        with pytest.raises(redis.ResponseError, match="NOQUORUM 1 usable"):
            survivor.sentinel_ckquorum("mymaster")


def test_a_sharded_region_without_slots_has_one_primary_that_serves_every_key(tmp_path):
    with running_region(tmp_path, 5, "--redis-cluster=true", "--placement=hash-tags") as region:
        region.wait_leaders()
        eventually(lambda: len(named := {master_at(node) for node in region.nodes}) == 1 and None not in named)
        values = {b"{%d}:%d" % (number % 40, number): b"%d" % number for number in range(400)}
        spread = LoadBalancingStrategy.ROUND_ROBIN
        with RedisCluster(*address(region.nodes[0]), load_balancing_strategy=spread) as cluster:
            cluster.mset_nonatomic(values)
            assert [cluster.get(key) for key in values] == cluster.mget_nonatomic(list(values)) == [*values.values()]
            assert sorted(cluster.scan_iter()) == sorted(cluster.keys(target_nodes="primaries")) == sorted(values)
            assert cluster.dbsize(target_nodes="primaries") == len(values)
            for tag in range(40):
                with cluster.pipeline(transaction=True) as transaction:
                    assert transaction.incr(f"{{{tag}}}:a").incr(f"{{{tag}}}:b").execute() == [1, 1]
        eventually(lambda: "480 keys | 16384 slots | 4 slaves" in check_cluster(region.nodes[1]))


def test_a_leader_that_stops_announces_its_successor(tmp_path):
    with running_region(tmp_path) as region:
        region.wait_leaders()
        leader = eventually(lambda: next((each for each in region.nodes if master_at(each) == address(each)), None))
        follower = next(node for node in region.nodes if node is not leader)
        with leader.client(decode_responses=True) as client, client.pubsub() as subscription:
            subscription.subscribe("+switch-master")
            assert subscription.get_message(timeout=READY_SECONDS)["type"] == "subscribe"
            eventually(lambda: len(client.sentinel_slaves("mymaster")) == 2)
            assert leader.background.stop(signal.SIGTERM) == 0
            successor = next(node for node in region.nodes if address(node) == master_at(follower))
            assert wait_switch(subscription, "mymaster", successor) == address(leader)


def test_clients_move_to_another_region_and_back(tmp_path):
    options = ["--sentinel-region-failover=true"]
    far = Region(tmp_path, 3, *options, name="far")
    home = Region(tmp_path, 3, *options, name="home", api=1, beside=[far])

    def wait_leader_in(region, asked):
        """Wait until all of `asked` send the clients of `home` to one node of `region`, and return it."""

        def agreed():
            answers.update({each.name: master_at(each, "mymaster.home") for each in asked})
            return next((node for node in region.nodes if {address(node)} == set(answers.values())), None)

        answers = {}
        try:
            return eventually(agreed, seconds=READY_SECONDS)
        finally:
            print(region.name, answers)

    def operate(*arguments):
        everwrite("region", *arguments, f"--node={HOST}:{home.nodes[0].http_port}", cwd=tmp_path)

    def region_that_writes():
        with suppress(redis.ConnectionError):
            return master.incr("writes") and master.info("replication")["region"]

    with ExitStack() as stack:
        for region in (far, home):
            stack.callback(region.end)
            region.start().wait_leaders()
        [api], everybody = home.api, [*home.nodes, *home.api, *far.nodes]
        wait_leader_in(home, everybody)
        sentinel = stack.enter_context(redis.Sentinel([*map(address, (*home.nodes, *far.nodes))]))
        master = stack.enter_context(sentinel.master_for("mymaster.home"))
        assert region_that_writes() == "home"
        client = stack.enter_context(api.client(decode_responses=True))
        listed = (client.sentinel_sentinels(name, return_responses=True) for name in ("mymaster", "mymaster.home"))
        assert [*map(len, listed)] == [3, 6]
        subscription = stack.enter_context(client.pubsub())
        subscription.subscribe("+switch-master")

        operate("drain", "home", "--to=far")
        wait_switch(subscription, "mymaster", wait_leader_in(far, everybody))
        operate("restore", "home")
        leader = wait_leader_in(home, everybody)

        survivor = next(node for node in home.nodes if node is not leader)
        for node in home.nodes:
            if node is not survivor:
                node.end()
        wait_leader_in(far, [survivor, api, *far.nodes])
        assert master_at(survivor) in map(address, far.nodes)
        survivor.end()
        wait_leader_in(far, far.nodes)
        eventually(lambda: region_that_writes() == "far")

        for node in home.nodes:
            node.launch()
        for node in home.nodes:
            node.wait_started()
        wait_leader_in(home, everybody)
        assert master_at(far.nodes[0]) in map(address, far.nodes)
