"""Real nodes whose volumes are moved, cloned and rolled back."""

import shutil
from contextlib import contextmanager, suppress

import pytest
import redis

from everwrite.replica.identity import decode_identity, encode_identity
from tests.cluster.links import running_links
from tests.cluster.processes import HOST, Node, Region, everwrite
from tests.support import data_directories, eventually

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("cluster")]
SECONDS = 60


def call(node, *words):
    """The reply; None if the node cannot give one now."""
    with suppress(redis.RedisError), node.client() as client:
        return client.execute_command(*words)
    return None


def stop(*nodes):
    for node in nodes:
        node.process.terminate()
    for node in nodes:
        assert node.background.process.wait(SECONDS) == 0


def tool(node, *words):
    return everwrite(*words, f"--node={HOST}:{node.http_port}", cwd=node.folder)


def status(node):
    return tool(node, "status").stdout


def configure(node, setting):
    eventually(lambda: tool(node, "config", "set", setting).returncode == 0, seconds=SECONDS)


@contextmanager
def two_regions(folder, size):
    with running_links() as links:
        us = Region(folder, 1, name="us", links=links)
        eu = Region(folder, size, name="eu", links=links, beside=[us])
        try:
            us.nodes[0].launch()
            eu.start()
            us.nodes[0].wait_ready()
            # A snapshot of a node that is still bootstrapping cannot serve without its peers.
            for node in eu.nodes:
                eventually(lambda n=node: "event=bootstrapped" in n.background.output(), seconds=SECONDS)
            yield links, eu, us.nodes[0]
        finally:
            eu.end()
            us.end()


@pytest.mark.soak
@pytest.mark.parametrize("size", [1, 3])
def test_a_region_that_is_rolled_back_keeps_its_earlier_and_later_writes(tmp_path, size):
    with two_regions(tmp_path, size) as (links, eu, far):
        first = eu.nodes[0]
        eventually(lambda: call(first, "EW.BCOUNTER", "stock", "MIN", 0, "ADD", 10), seconds=SECONDS)
        configure(far, "features.alerts=off")
        stop(*eu.nodes)
        snapshots = [
            data_directories.take_snapshot(node.folder / "data", node.folder / "snapshot") for node in eu.nodes
        ]
        eu.start()
        eventually(lambda: call(first, "DECRBY", "stock", 7) == 3, seconds=SECONDS)
        eventually(lambda: call(first, "SADD", "set", "forgotten") is not None, seconds=SECONDS)
        configure(far, "features.alerts=on")
        eventually(lambda: call(far, "SCARD", "set") == 1, seconds=SECONDS)
        for node, snapshot in zip(eu.nodes, snapshots, strict=True):
            node.end()
            data_directories.roll_back(node.folder / "data", snapshot)
            links.cut(node.name, far.name)
        eu.start()
        eventually(lambda: call(first, "SADD", "set", "later") is not None, seconds=SECONDS)
        assert call(first, "DECRBY", "stock", 7) is None  # the rights may have been spent
        links.heal()
        for node in (far, *eu.nodes):
            eventually(lambda node=node: call(node, "SMEMBERS", "set") == {b"forgotten", b"later"}, seconds=SECONDS)
        eventually(lambda: call(far, "DECRBY", "stock", 3) == 0, seconds=SECONDS)
        configure(first, "features.alerts=off")
        assert all("[event=rolled_back]" in node.background.output() for node in eu.nodes[:1])


@pytest.mark.soak
@pytest.mark.parametrize(("size", "copy"), [(1, "stopped"), (3, "stopped"), (1, "crashed"), (1, "backup")])
def test_an_earlier_copy_of_a_node_serves_no_erased_key(tmp_path, size, copy):
    with two_regions(tmp_path, size) as (links, eu, far):
        node = eu.nodes[0]
        eventually(lambda: call(node, "SET", "patient", "diagnosis"), seconds=SECONDS)
        if copy != "crashed":
            stop(node)
        node.end()
        snapshot = data_directories.take_snapshot(node.folder / "data", node.folder / "snapshot")
        if copy == "backup":
            everwrite("backup", "data", "backup", cwd=node.folder)
        node.start().wait_ready()
        tool(far, "erase", "patient")
        node.end()
        if copy == "backup":
            shutil.rmtree(node.folder / "data")
            everwrite("restore", "backup", "data", cwd=node.folder)
            links.cut(node.name, far.name)
            assert call(node.start(), "GET", "patient") is None
            links.heal()
        else:
            data_directories.roll_back(node.folder / "data", snapshot)
            node.launch()

        def is_gone():
            with suppress(redis.RedisError), node.client(single_connection_client=True) as client:
                client.execute_command("EW.CONSISTENCY", "ONE")
                assert client.get("patient") is None
                return True
            return False

        eventually(is_gone, seconds=SECONDS)
        eventually(lambda: call(node, "SET", "later", "write"), seconds=SECONDS)


@pytest.mark.soak
def test_a_region_that_repeats_its_origins_after_a_rollback_keeps_all_writes(tmp_path):
    with two_regions(tmp_path, 3) as (links, eu, far):
        first = eu.nodes[0]
        eventually(lambda: call(first, "SADD", "set", "first") is not None, seconds=SECONDS)
        stop(*eu.nodes)
        for node in eu.nodes:
            # So high an incarnation gets no slot, and both starts take the next one.
            path = node.folder / "data" / "IDENTITY"
            path.write_bytes(encode_identity(decode_identity(path.read_bytes(), "")._replace(incarnation=0x9000)))
        snapshots = [
            data_directories.take_snapshot(node.folder / "data", node.folder / "snapshot") for node in eu.nodes
        ]
        for member in ("forgotten", "later"):
            for node in eu.nodes:
                links.cut(node.name, far.name)
            eu.start()
            assert {status["origin"][-4:] for status in eu.statuses()} == {"9001"}
            eventually(lambda member=member: call(first, "SADD", "set", member) is not None, seconds=SECONDS)
            assert call(first, "INCR", "count") == 1
            links.heal()
            eventually(lambda member=member: call(far, "SISMEMBER", "set", member), seconds=SECONDS)
            if member == "forgotten":
                eventually(lambda: call(far, "GET", "count") == b"1", seconds=SECONDS)
                for node, snapshot in zip(eu.nodes, snapshots, strict=True):
                    node.end()
                    data_directories.roll_back(node.folder / "data", snapshot)
        for node in (far, *eu.nodes):
            eventually(lambda node=node: call(node, "SCARD", "set") == 3, seconds=SECONDS)
            eventually(lambda node=node: call(node, "GET", "count") == b"2", seconds=SECONDS)
        assert all("renames the later one" in node.background.output() for node in eu.nodes)


def test_a_restart_keeps_the_origin_if_the_peers_confirm_it(tmp_path):
    with two_regions(tmp_path, 1) as (_, eu, far):
        [node] = eu.nodes
        origin = eu.statuses()[0]["origin"]

        def restart():
            stop(node)
            node.launch()
            node.wait_started()
            return eu.statuses()[0]["origin"]

        def keeps_origin():
            """On a loaded machine the answer may be too late."""
            nonlocal origin
            before, origin = origin, restart()
            return origin == before

        eventually(keeps_origin, seconds=SECONDS)
        eventually(lambda: call(node, "SET", "order", "paid"), seconds=SECONDS)
        eventually(lambda: call(far, "GET", "order") == b"paid", seconds=SECONDS)
        stop(far)
        assert restart() > origin


@pytest.mark.soak
def test_moved_nodes_keep_their_votes_and_a_swapped_directory_is_refused(tmp_path):
    with two_regions(tmp_path, 3) as (_, eu, far):
        first, second, third = eu.nodes
        configure(first, "features.alerts=off")
        eventually(lambda: call(first, "SET", "order", "paid"), seconds=SECONDS)
        stop(far, *eu.nodes)
        for node in (far, *eu.nodes):
            data_directories.reattach(node.folder / "data")
        for node in (far, first, second):
            node.launch()
        eventually(lambda: call(first, "GET", "order") == b"paid", seconds=SECONDS)
        configure(first, "features.alerts=on")
        stop(far)
        (far.folder / "data").rename(far.folder / "own")
        (third.folder / "data").rename(far.folder / "data")
        far.launch()
        assert far.background.process.wait(SECONDS) != 0
        assert "belongs to node eu/eu-2 of the cluster 'everwrite', but was started as node us/us-0" in (
            far.background.output()
        )


@pytest.mark.soak
def test_a_second_process_of_a_node_is_refused_and_reported(tmp_path):
    with two_regions(tmp_path, 1) as (_, eu, far):
        [original] = eu.nodes
        (tmp_path / "twin").mkdir()
        twin = Node(tmp_path / "twin", *original.options, region="eu")
        stop(original)
        data_directories.take_snapshot(original.folder / "data", twin.folder / "data")
        eu.start().wait_connected()
        try:
            twin.launch()
            eventually(lambda: "two processes run as eu/eu-0" in twin.background.output(), seconds=SECONDS)
            eventually(lambda: call(original, "SET", "order", "paid"), seconds=SECONDS)
            eventually(lambda: call(far, "GET", "order") == b"paid", seconds=SECONDS)
            eventually(lambda: "two processes run as eu/eu-0" in " ".join(status(far).split()), seconds=SECONDS)
            assert "rolled_back" not in original.background.output()
        finally:
            twin.end()
