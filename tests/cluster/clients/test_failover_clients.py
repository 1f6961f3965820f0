"""Clients that leave a region by their PING health check, and a node by its maintenance notices."""

import select
import signal
import time
from contextlib import ExitStack, closing, suppress

import pytest
from redis.multidb.client import MultiDBClient
from redis.multidb.config import DatabaseConfig, InitialHealthCheck, MultiDbConfig

from everwrite.server.services.discovery.absences import ABSENT_SECONDS_MIN
from tests.cluster.leader_faults import leader_of
from tests.cluster.processes import DRAIN_SECONDS, HOST, READY_SECONDS, everwrite, running_lab, running_region
from tests.support import eventually
from tests.support.serving import Peer

pytestmark = pytest.mark.slow

HOME, OTHER = "us-east", "eu-west"
PONG = b"+PONG\r\n"


def multi_db_client(lab):
    """The recipe of the guide, with shorter intervals."""
    databases = [
        DatabaseConfig(weight=weight, from_url=f"redis://{HOST}:{lab.port(region)}?client_name=ew.failover")
        for region, weight in ((HOME, 1.0), (OTHER, 0.5))
    ]
    config = MultiDbConfig(
        databases_config=databases,
        initial_health_check_policy=InitialHealthCheck.ONE_AVAILABLE,
        health_check_interval=0.1,
        health_check_probes=1,
        auto_fallback_interval=0.1,
    )
    return closing(MultiDBClient(config))


def wait_for(client, region):
    eventually(lambda: client.info("nodes")["region"] == region, seconds=READY_SECONDS, what=f"it uses {region}")


def checking(port, name="ew.failover"):
    peer = Peer(port)
    assert peer.ask("CLIENT", "SETNAME", name) == b"+OK\r\n"
    return peer


def wait_for_checks(lab):
    for region in lab.regions:
        with checking(lab.port(region)) as peer:
            eventually(lambda: peer.ask("PING") == PONG)


def operate(lab, *arguments):
    everwrite("region", *arguments, f"--node={HOST}:{lab.port(OTHER, 'http')}", cwd=lab.folder)


def test_redis_py_leaves_a_drained_region_and_returns(tmp_path):
    with running_lab(tmp_path, regions=2) as lab, multi_db_client(lab) as client:
        wait_for_checks(lab)
        wait_for(client, HOME)
        client.incr("visits")
        operate(lab, "drain", HOME, f"--to={OTHER}")
        wait_for(client, OTHER)
        assert client.incr("visits") == 2
        with checking(lab.port(HOME)) as peer:
            assert peer.ask("PING") == b"-UNAVAILABLE health check failed: region us-east is drained to eu-west\r\n"
        assert lab.client(HOME).ping()
        operate(lab, "restore", HOME)
        wait_for(client, HOME)
        assert client.incr("visits") == 3


@pytest.mark.soak
def test_redis_py_returns_to_a_restarted_region_only_when_that_has_caught_up(tmp_path):
    with running_lab(tmp_path, regions=2) as lab, multi_db_client(lab) as client:
        wait_for_checks(lab)
        wait_for(client, HOME)
        lab.control("kill", HOME)
        wait_for(client, OTHER)
        client.set("written", "meanwhile")
        # It comes back ready, without the write, and with nobody to tell it so.
        lab.control("cut", HOME, OTHER)
        lab.control("start", HOME)
        with checking(lab.port(HOME)) as peer:
            eventually(lambda: b"has not heard from eu-west" in peer.ask("PING"))
            assert peer.ask("GET", "written") == b"$-1\r\n"
        assert client.get("written") == b"meanwhile"
        lab.heal()

        def has_returned():
            value, info = client.pipeline().get("written").info("nodes").execute()
            assert value == b"meanwhile"
            return info["region"] == HOME

        eventually(has_returned, seconds=READY_SECONDS)


@pytest.mark.soak
def test_redis_py_leaves_a_region_without_a_quorum_until_it_has_recovered(tmp_path):
    with running_lab(tmp_path, regions=2, nodes=3) as lab, multi_db_client(lab) as client:
        wait_for_checks(lab)
        wait_for(client, HOME)
        for node in (1, 2):
            lab.control("kill", f"{HOME}/{node}")
        wait_for(client, OTHER)
        client.set("written", "meanwhile")
        assert lab.client(HOME).ping()

        def wait_for_refusal(text):
            def is_refused():
                with suppress(AssertionError), checking(lab.port(HOME)) as peer:  # a stranded node closes connections
                    return text in peer.ask("PING")

            eventually(is_refused, seconds=READY_SECONDS, what=text.decode())

        wait_for_refusal(b"region us-east is unhealthy")
        lab.control("start", HOME)
        wait_for_refusal(b"region us-east is recovering")
        assert client.info("nodes")["region"] == OTHER
        wait_for(client, HOME)
        assert client.get("written") == b"meanwhile"


@pytest.mark.soak
@pytest.mark.parametrize(("regions", "nodes"), [(2, 1), (3, 1), (2, 3)])
def test_a_client_that_left_in_a_partition_returns_only_to_its_writes(tmp_path, regions, nodes):
    with running_lab(tmp_path, regions=regions, nodes=nodes) as lab:
        port = lab.port(HOME)
        with checking(port, "ew.failover:remote") as remote:
            eventually(lambda: remote.ask("PING") == PONG)
            lab.client(OTHER).set("written", "before")
            eventually(lambda: lab.client(HOME).get("written") == b"before" and remote.ask("PING") == PONG)
        for region in set(lab.regions) - {HOME}:
            lab.control("cut", HOME, region)
        lab.client(OTHER).set("written", "meanwhile")
        healed_at = time.monotonic() + ABSENT_SECONDS_MIN + 1
        with checking(port, "ew.failover:local") as local, checking(port, "ew.failover:remote") as remote:
            while time.monotonic() < healed_at:
                assert local.ask("PING") == PONG
                time.sleep(0.2)
            assert b"us-east was cut off, and may lack writes from" in remote.ask("PING")
            lab.heal()

            def has_returned():
                # With a third region, a region that recovers sends all its clients away.
                assert local.ask("PING") == PONG or regions > 2
                return remote.ask("PING") == PONG

            eventually(has_returned, seconds=READY_SECONDS)
            assert remote.ask("GET", "written") == b"$9\r\nmeanwhile\r\n"


@pytest.mark.soak
def test_a_client_returns_to_a_paused_region_only_to_its_writes(tmp_path):
    with running_lab(tmp_path, regions=2, wan=True) as lab, checking(lab.port(HOME)) as peer:
        pid = lab.client(HOME).info("server")["process_id"]
        [node] = [process for process in lab.background.descendants() if process.pid == pid]
        wait_for_checks(lab)
        node.suspend()
        time.sleep(ABSENT_SECONDS_MIN + 2)
        lab.client(OTHER).set("written", "meanwhile")
        node.resume()
        eventually(lambda: peer.ask("PING") == PONG, seconds=READY_SECONDS)
        assert peer.ask("GET", "written") == b"$9\r\nmeanwhile\r\n"


@pytest.mark.parametrize("options", [(), ("--partitions=16", "--replication-factor=3")], ids=["whole", "sharded"])
def test_a_leader_announces_its_stop_and_names_its_successor(tmp_path, options):
    nodes = 4 if options else 3
    with running_region(tmp_path, nodes, "--client-handoff=true", *options) as region, ExitStack() as stack:
        region.wait_leaders()
        old = leader_of(region, "key")
        others = [node for node in region.nodes if node is not old]
        with old.client() as client:
            eventually(lambda: len(client.execute_command("SENTINEL SENTINELS", "mymaster")) == nodes - 1)

        def connect(*commands):
            peer = stack.enter_context(Peer(old.redis_port))
            for command in ("HELLO 3", *commands):
                assert not peer.ask(*command.split()).startswith(b"-")
            return peer

        notices = "CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type"
        moved, reconnecting = connect(f"{notices} internal-ip"), connect(f"{notices} none")
        untold = connect(), connect(f"{notices} internal-ip", "SUBSCRIBE news")
        watching = connect(f"{notices} internal-ip", "WATCH watched")
        checker = stack.enter_context(checking(old.redis_port))
        eventually(lambda: checker.ask("PING") == PONG)
        with checking(others[0].redis_port) as peer:
            eventually(lambda: peer.ask("PING") == PONG)
            peer.send(b"SET key 1\r\nPING\r\nGET key\r\n")
            assert [peer.reply() for _ in range(3)] == [b"+OK\r\n", PONG, b"$1\r\n1\r\n"]

        old.background.process.send_signal(signal.SIGTERM)
        pushes = [moved.reply() for _ in range(3)]
        assert moved.ask("INCR", "key") == b":2\r\n", "it serves while its clients move"
        assert checker.ask("PING") == PONG, "behind a load balancer, an error would end the use of the region"
        assert all(push.startswith(b">") for push in pushes)
        begin, end, moving = (push.split(b"\r\n") for push in pushes)
        assert (begin[2], end[2], moving[2]) == (b"FAILING_OVER", b"FAILED_OVER", b"MOVING")
        assert [reconnecting.reply() for _ in range(3)][-1].endswith(b":3\r\n_\r\n")
        for late in (("WATCH", "key"), ("SELECT", 1)):
            assert moved.ask(*late).startswith(b"-TRYAGAIN the connection is moving")
        assert [watching.reply().split(b"\r\n")[2] for _ in range(2)] == [b"FAILING_OVER", b"FAILED_OVER"]
        watching.send(b"MULTI\r\nINCR watched\r\nEXEC\r\n")
        replies = [watching.reply() for _ in range(4)]
        assert [b"MOVING" in reply for reply in replies].index(True) >= 2, "not between WATCH and EXEC"
        assert b"*1\r\n:1\r\n" in replies
        watching.sock.close()
        moved.sock.close()
        reconnecting.sock.close()
        assert all(peer.ended() for peer in untold)
        assert old.background.process.wait(DRAIN_SECONDS) == 0
        region.leave(old)
        successors = others if options else [leader_of(region, "key")]
        assert moving[-2].decode() in [f"{HOST}:{node.redis_port}" for node in successors]


@pytest.mark.soak
def test_a_handover_to_a_restarted_node_is_announced_by_default(tmp_path):
    with running_region(tmp_path, 4, "--partitions=16", "--replication-factor=3") as region, ExitStack() as stack:
        region.wait_leaders()
        restarted, *others = region.nodes
        assert restarted.background.stop(signal.SIGTERM) == 0
        peers = [stack.enter_context(Peer(node.redis_port)) for node in others]
        for peer in peers:
            for command in ("HELLO 3", "CLIENT SETINFO LIB-NAME ioredis", "CLIENT MAINT_NOTIFICATIONS ON"):
                assert not peer.ask(*command.split()).startswith(b"-")
        restarted.launch()
        told, _, _ = select.select([peer.sock for peer in peers], [], [], READY_SECONDS)
        peer = next(peer for peer in peers if peer.sock in told)
        assert [peer.reply().split(b"\r\n")[2] for _ in range(2)] == [b"FAILING_OVER", b"FAILED_OVER"]
