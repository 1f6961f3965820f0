"""Connected Sentinel and Cluster clients follow every failover. With `-s`, the lines `PAUSE` say how long they took."""

from contextlib import ExitStack

import pytest

from tests.apps.fleet import NAMES, running_fleet
from tests.apps.running import HANG_SECONDS, python_with, run, running
from tests.cluster.links import running_links
from tests.cluster.processes import HOST, everwrite, program
from tests.cluster.secured import PASSWORD, SecuredRegion, secured_region
from tests.support import eventually
from tests.support.ports import free_base

pytestmark = [pytest.mark.slow, pytest.mark.soak]

OPTIONS = "--redis-cluster=true", "--follower-role=replica"


def urls_of(region):
    return [f"rediss://:{PASSWORD}@{HOST}:{node.redis_port}/0" for node in region.nodes]


def without(node, nodes):
    return [each for each in nodes if each is not node]


def operate(region, node, *arguments):
    login = f"--tls-ca={region.authority}", f"--password-file={region.password_file}"
    everwrite(*arguments, f"--node={HOST}:{node.http_port}", *login, cwd=node.folder, seconds=5 * HANG_SECONDS)


def balancer(folder, port, preferred, backups):
    """HAProxy at an address that leads to the `backups` only while all `preferred` ports are down."""
    lines = ["listen seeds", f"bind {HOST}:{port}", "timeout connect 1s", "timeout client 1m", "timeout server 1m"]
    lines += ["default-server check inter 500 fall 2", *(f"server s{each} {HOST}:{each}" for each in preferred)]
    lines += [f"server s{each} {HOST}:{each} backup" for each in backups]
    (folder / "haproxy.cfg").write_text("\n".join(lines) + "\n")
    return running([program("haproxy", "haproxy"), "-db", "-n", "200", "-f", folder / "haproxy.cfg"])


def kill_leader(region, fleet):
    leader = region.wait_leader(region.nodes)
    with fleet.through("kill"):
        leader.end()
    fleet.wait_for_writes_at(region.wait_leader(without(leader, region.nodes)))
    leader.launch()
    region.wait_leader(region.nodes)
    fleet.wait_for_rounds()


def test_clients_follow_an_isolation_a_kill_and_a_region_loss(tmp_path):
    options = *OPTIONS, "--sentinel-region-failover=true", "--redis-port-discovery=false"
    with running_links() as links, ExitStack() as stack:
        far = SecuredRegion(tmp_path, 3, *options, name="far")
        home = SecuredRegion(tmp_path, 3, *options, name="home", links=links, beside=[far])
        nodes = [*home.nodes, *far.nodes]
        sentinel, cluster = ({node: free_base([1]) + 1 for node in nodes} for _ in range(2))
        for node in nodes:
            node.options += [f"--sentinel-port={sentinel[node]}", f"--redis-cluster-port={cluster[node]}"]
            stack.callback(node.end)
            node.launch()
        far.wait_leader(far.nodes)
        leader = home.wait_leader(home.nodes)
        seeds, fallback = [cluster[node] for node in home.nodes], free_base([1]) + 1
        stack.enter_context(balancer(tmp_path, fallback, seeds, [cluster[node] for node in far.nodes]))
        # The worst case: the node that will be isolated is every client's first sentinel.
        sentinels = [sentinel[node] for node in (leader, *without(leader, nodes))]
        names = [name for name in NAMES if not name.startswith("redisson")]
        fleet = stack.enter_context(running_fleet(home, names, "mymaster.home", sentinels, [*seeds, fallback]))
        fleet.wait_for_writes_at(leader)
        assert not fleet.lines("FAILED")

        with fleet.through("isolation"):
            for node in nodes:
                links.cut(leader.name, node.name)
        links.heal()
        kill_leader(home, fleet)
        assert not fleet.lines("STALE")
        assert not fleet.missing_at(leader, fleet.acknowledged())

        with fleet.through("region loss"):
            for node in home.nodes:
                node.background.process.kill()
        fleet.wait_for_writes_at(far.wait_leader(far.nodes))
        # Writes that had not replicated come back with their region.
        acknowledged = fleet.acknowledged()
        for node in home.nodes:
            node.launch()
        for node in (home.wait_leader(home.nodes), far.nodes[0]):
            eventually(lambda node=node: not fleet.missing_at(node, acknowledged), seconds=HANG_SECONDS)
        fleet.wait_for_rounds()
        listening = [f"{library}-sentinel" for library in ("ioredis", "noderedis", "go", "jedis")]
        fleet.wait_for_writes_at(home.wait_leader(home.nodes), listening)


def test_clients_of_the_redis_port_follow_the_leaders_of_a_growing_region(tmp_path):
    def group_leaders():
        with region.client(leader) as client:
            primaries = {tuple(row[2][:2]) for row in client.execute_command("CLUSTER", "SLOTS")}
        return [node for node in region.nodes if region.cluster_address(node) in primaries]

    with running_links() as links, secured_region(tmp_path, *OPTIONS, links=links) as region, ExitStack() as stack:
        leader = region.wait_leader(region.nodes)
        ports = [node.redis_port for node in (leader, *without(leader, region.nodes))]
        fleet = stack.enter_context(running_fleet(region, [*NAMES, "lettuce-masterreplica"], "mymaster", ports, ports))
        fleet.wait_for_writes_at(leader)
        assert not fleet.lines("FAILED")

        with fleet.through("isolation"):
            for node in region.nodes:
                links.cut(leader.name, node.name)
            # Lettuce leaves an isolated sentinel only on the sentinel port.
            fleet.wait_for_rounds([name for name in NAMES if name != "lettuce-sentinel"])
            links.heal()
        # It has come back to the former leader, which forwards its commands for as long as it stays connected.
        successor = region.wait_leader(region.nodes)
        with region.client(leader) as client:
            for each in client.client_list():
                if each["name"] == "lettuce-sentinel":
                    client.client_kill_filter(_id=each["id"])
        fleet.wait_for_writes_at(successor)
        kill_leader(region, fleet)

        failures = fleet.lines("FAILED")
        added = [region.launch_joining(f"local-{number}") for number in (3, 4, 5)]
        adds = [f"--add={node.name}={HOST}:{node.peer_port}" for node in added]
        with fleet.through("growth"):
            operate(region, leader, "ring", "apply", *adds, "--wait")
        assert fleet.lines("FAILED") == failures

        def followed():
            # Looked up each time, because a group hands over to its preferred leader after the growth.
            found = group_leaders()
            for node in found:
                seen[node].update(fleet.writers_at(node))
            return len(found) == 2 and all(seen[node] >= clustered for node in found) and found

        seen, clustered = {node: set() for node in region.nodes}, {name for name in NAMES if name.endswith("cluster")}
        leaders = eventually(followed, seconds=HANG_SECONDS)
        with fleet.through("kill in a group"):
            leaders[-1].end()
        assert not fleet.lines("STALE")
        assert not fleet.missing_at(leaders[0], fleet.acknowledged())


def test_a_celery_worker_follows_the_leader(tmp_path, monkeypatch):
    python = python_with("celery")
    with secured_region(tmp_path) as region:
        leader = region.wait_leader(region.nodes)
        monkeypatch.setenv("AUTHORITY", str(region.authority))
        urls = urls_of(region)
        with running([python, "-m", "celery", "-A", "celery_sentinel", "worker", "--concurrency=1"], *urls):
            run([python, "-c", "import celery_sentinel; celery_sentinel.main(0)"], *urls)
            leader.end()
            run([python, "-c", "import celery_sentinel; celery_sentinel.main(100)"], *urls)
