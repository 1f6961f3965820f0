"""Online backups and restores of real clusters."""

import json
import os
import resource
import shutil
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import msgpack
import pytest
import redis

from everwrite.api.database import Database
from everwrite.errors import BackupError
from everwrite.server.common.settings import certs
from everwrite.server.services.backup.destinations import Directory
from everwrite.server.services.backup.repository import Repository
from tests.cluster.processes import (
    HOST,
    Background,
    Node,
    everwrite,
    http_get,
    running_lab,
    running_node,
    running_region,
)
from tests.cluster.sharding.test_ring_changes import change
from tests.server.services.backup.conftest import moment
from tests.support import eventually


def run(folder, *arguments):
    return json.loads(everwrite(*arguments, "--output=json", cwd=folder, seconds=120).stdout)


def entries(folder):
    with suppress(BackupError):
        return Repository(Directory(folder / "backups")).catalog().entries
    return []


def wait_archived(folder, at_ms):
    eventually(lambda: any(each.archive.until_ms >= at_ms for each in entries(folder)), seconds=90, what="the archive")


@contextmanager
def archiving(folder, http_port):
    service = Background(["backup", f"--node={HOST}:{http_port}", "backups", "--archive-log"], folder, "backup")
    try:
        eventually(lambda: entries(folder) or service.process.poll() is not None, what="the first backup")
        assert service.process.poll() is None, service.output()
        yield service
        assert service.stop(signal.SIGTERM) == 0, service.output()
    finally:
        service.end()


@pytest.mark.slow
def test_a_flushall_that_reached_every_region_is_undone_with_exact_counters(tmp_path):
    def count(times):
        def increment(client):
            for _ in range(times):
                client.pipeline().incr("visits").hincrby("stock", "pears", -2).zincrby("scores", 0.5, "ada").execute()

        with ThreadPoolExecutor() as pool:
            list(pool.map(increment, clients))

    def shown(client):
        return client.get("visits"), client.hget("stock", "pears"), client.zscore("scores", "ada"), client.dbsize()

    def everywhere(total):
        expected = b"%d" % total, b"%d" % (-2 * total), total / 2, 3
        eventually(lambda: all(shown(client) == expected for client in clients), what=f"all regions count {total}")

    with running_lab(tmp_path) as lab:
        clients = lab.clients()
        count(20)
        everywhere(60)
        with archiving(tmp_path, lab.port("us-east", "http")):
            count(30)
            before_the_mistake = moment()
            everywhere(150)
            clients[1].flushall()
            eventually(lambda: not any(client.dbsize() for client in clients), what="every region is empty")
            wait_archived(tmp_path, moment())
        node = f"--node={HOST}:{lab.port('apac', 'http')}"
        assert run(tmp_path, "restore", "backups", node, f"--at={before_the_mistake}")["restored"] == 3
        everywhere(150)
        count(10)
        everywhere(180)


@contextmanager
def causal_chain(node):
    """Writes link:0, link:1, ... in turn. Yields the times in ms before each write and after its reply."""
    times, stop = [], threading.Event()

    def write():
        with node.client() as client:
            while not stop.is_set():
                sent_ms, number = time.time_ns() // 1_000_000, len(times)
                while not stop.is_set():
                    with suppress(redis.ResponseError):
                        client.mset({f"{{{number}}}link": number, f"{{{number}}}twin": number})
                        times.append((sent_ms, time.time_ns() // 1_000_000))
                        break

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(write)
        try:
            yield times
        finally:
            stop.set()
            future.result()


def assert_restores_a_cut(folder, target, times, at_ms):
    run(folder, "restore", "backups", f"--node={HOST}:{target.http_port}", f"--at={at_ms}", "--existing=replace")
    with target.client() as client:
        keys = set(client.scan_iter(count=1000))
    links = len(keys) // 2
    assert keys == {b"{%d}%s" % (number, name) for number in range(links) for name in (b"link", b"twin")}
    assert sum(done <= at_ms for _, done in times) <= links <= sum(sent <= at_ms for sent, _ in times)


@pytest.mark.soak
def test_the_archive_goes_on_after_a_restart_but_not_after_a_rollback(tmp_path):
    moments = []

    def write(node, value):
        with node.client() as client:
            client.set("key", value)
        wait_archived(tmp_path, at_ms := moment() + 100)
        return at_ms

    for name in ("source", "target"):
        (tmp_path / name).mkdir()
    with running_node(tmp_path / "source") as node, archiving(tmp_path, node.http_port) as service:
        for value, number in enumerate((signal.SIGTERM, signal.SIGKILL)):
            node.background.stop(number)
            node.start().wait_ready()
            moments.append(write(node, value))
        assert len(entries(tmp_path)) == 1, service.output()
        node.background.stop(signal.SIGTERM)
        shutil.copytree(node.folder / "data", tmp_path / "earlier")
        write(node.start(), "rolled back")
        node.background.stop(signal.SIGTERM)
        shutil.rmtree(node.folder / "data")
        (tmp_path / "earlier").rename(node.folder / "data")
        write(node.start(), "x" * 1000)
        assert len(entries(tmp_path)) == 2, service.output()
    assert run(tmp_path, "backups", "verify", "backups", "--all")["ok"]
    with running_node(tmp_path / "target") as target, target.client() as client:
        for value, at_ms in enumerate(moments):
            at = f"--at={at_ms}"
            run(tmp_path, "restore", "backups", f"--node={HOST}:{target.http_port}", at, "--existing=replace")
            assert client.get("key") == b"%d" % value


@pytest.mark.soak
def test_a_sharded_region_under_load_is_restored_to_consistent_cuts_through_failures(tmp_path):
    for name in ("source", "target"):
        (tmp_path / name).mkdir()
    options = "--partitions=16", "--memtable-bytes=64KB"
    with running_region(tmp_path / "source", 5, *options) as region:
        first = region.nodes[0]
        region.wait_leaders()
        with causal_chain(first) as times:
            eventually(lambda: len(times) > 500)
            with archiving(tmp_path, first.http_port):
                wait_archived(tmp_path, moment() + 1000)
                [(backup, _)] = entries(tmp_path)
                assert len(backup.sources) > 1
                assert all(source.tables().tables for source in backup.sources)
                [victim] = [node for node in region.nodes if node.name == backup.sources[1].node]
                victim.start()
                wait_archived(tmp_path, moment() + 1000)
                region.wait_whole()
                joined = region.join("local-5")
                change(first, f"--add=local-5={HOST}:{joined.peer_port}")
                wait_archived(tmp_path, moment() + 1000)
    assert run(tmp_path, "backups", "verify", "backups", "--all")["ok"]
    found = entries(tmp_path)
    with running_region(tmp_path / "target", 4, "--partitions=32") as target:
        for backup, archive in (found[0], found[-1]):
            for at_ms in (archive.until_ms, (backup.cut_ms + archive.until_ms) // 2, backup.cut_ms):
                assert_restores_a_cut(tmp_path, target.nodes[1], times, at_ms)


@pytest.mark.soak
@pytest.mark.parametrize("topology", ["mesh", "hub"])
def test_an_unreachable_region_is_named_and_its_writes_are_archived_later(tmp_path, topology):
    with running_lab(tmp_path, topology=topology) as lab:
        near, _, far = lab.clients()[::-1]
        far.incr("counter")
        eventually(lambda: near.get("counter") == b"1")
        node = f"--node={HOST}:{lab.port('apac', 'http')}"
        eventually(lambda: run(tmp_path, "backup", node, "backups")["lagging_regions"] == [])
        lab.cut_all()
        far.incr("counter")
        during_the_partition = moment()
        with archiving(tmp_path, lab.port("apac", "http")) as service:
            eventually(lambda: "lacks the latest writes of eu-west, us-east" in service.output())
            lab.heal()
            eventually(lambda: near.get("counter") == b"2" and not entries(tmp_path)[-1].archive.missing, seconds=60)
        near.delete("counter")
        run(tmp_path, "restore", "backups", node, f"--at={during_the_partition}")
        assert near.get("counter") == b"2"


@pytest.mark.soak
def test_a_node_waits_for_regions_that_only_its_neighbours_are_connected_to(tmp_path):
    with running_lab(tmp_path, nodes=3) as lab:
        ports = {f"{region}-{n}": lab.port(region, "http", n) for region in lab.regions for n in range(3)}

        def on_standby(port):
            return any(peer["standby"] for peer in json.loads(http_get(port, "/v1/status")[1])["peers"])

        def missing(name):
            status, body = http_get(ports[name], f"/v1/backup/position?node={name}", seconds=30)
            return msgpack.unpackb(body, strict_map_key=False)["missing"] if status == 200 else body

        eventually(lambda: all(map(on_standby, ports.values())), seconds=60, what="the gateways are chosen")
        eventually(lambda: not any(map(missing, ports)), what="every node hears from every region")


@pytest.mark.soak
def test_a_region_without_a_quorum_is_not_backed_up(tmp_path):
    with running_region(tmp_path) as region:
        for node in region.nodes[1:]:
            node.end()
        outcome = everwrite(
            "backup", f"--node={HOST}:{region.nodes[0].http_port}", "backups", cwd=tmp_path, check=False
        )
    assert (outcome.returncode, entries(tmp_path)) == (1, [])
    assert "may lack acknowledged writes" in outcome.stderr


@pytest.mark.soak
def test_tls_and_passwords(tmp_path):
    certs.init_authority(tmp_path / "certs")
    files = certs.make_node(tmp_path / "certs", region="local", node="local-0")
    password = tmp_path / "password"
    password.write_text("old-secret\n")
    login = f"--tls-ca={files.ca}", f"--password-file={password}"
    tls = {"ssl": True, "ssl_ca_certs": files.ca}

    @contextmanager
    def secured(name):
        (tmp_path / name).mkdir()
        node = Node(tmp_path / name, f"--tls-cert={files.cert}", f"--tls-key={files.key}", login[1])
        node.launch()
        try:
            eventually(lambda: "event=ready" in node.background.output())
            yield node, f"--node={HOST}:{node.http_port}"
        finally:
            node.end()

    with secured("source") as (node, address), node.client(password="old-secret", **tls) as client:
        client.set("key", "value")
        client.execute_command("ACL", "SETUSER", "shop", "on", ">shop-secret", "+@all", "~*")
        client.execute_command("ACL", "SETUSER", "default", ">stored-secret")
        with pytest.raises(AssertionError, match="a password is required"):
            run(tmp_path, "backup", address, "backups", login[0])
        run(tmp_path, "backup", address, "backups", *login)
    password.write_text("new-secret\n")
    with secured("target") as (node, address):
        assert run(tmp_path, "restore", "backups", address, *login)["users"] == ["shop", "default"]
        for user, secret in (("shop", "shop-secret"), ("default", "stored-secret"), ("default", "new-secret")):
            with node.client(username=user, password=secret, **tls) as client:
                assert client.get("key") == b"value"


@pytest.mark.soak
def test_a_flush_of_a_sharded_region_is_undone(tmp_path):
    with running_region(tmp_path, 4) as region, region.nodes[3].client() as client:
        region.wait_leaders()
        with archiving(tmp_path, region.nodes[0].http_port):
            client.mset({f"key:{number}": number for number in range(3000)})
            moment()
            client.flushall()
            wait_archived(tmp_path, moment())
        assert len(run(tmp_path, "backups", "list", "backups")["flushes"]) == 1
        node = f"--node={HOST}:{region.nodes[1].http_port}"
        assert run(tmp_path, "restore", "backups", node, "--before-flush")["restored"] == client.dbsize() == 3000
        assert 2500 < run(tmp_path, "backup", node, "backups")["keys"] < 3500


@pytest.mark.soak
def test_a_store_of_thousands_of_tables_is_restored_under_the_usual_descriptor_limit(tmp_path):
    values, limits = {b"%05d" % n: os.urandom(10_000) for n in range(4000)}, resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(limits[1], 16384), limits[1]))
        with Database(tmp_path / "data", "os", table_bytes=16384) as store:
            store.update(values)
            store.compact()
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
        with running_node(tmp_path) as node, node.client() as client:
            address = f"--node={HOST}:{node.http_port}"
            run(tmp_path, "backup", address, "backups", "--rate=0")
            assert len(entries(tmp_path)[0].backup.sources[0].tables().tables) > 1024
            client.flushall()
            run(tmp_path, "restore", "backups", address)
            assert client.mget(values) == [*values.values()]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
