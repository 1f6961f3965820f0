"""The problems of one node: each is provoked, and ends by its advice."""

import os
import resource
import shutil
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from everwrite.crdt.need import LateWrite
from everwrite.server.commands.handlers.internal.overriding import Override, override_key
from everwrite.server.common.process import descriptors
from everwrite.server.common.settings import certs
from everwrite.server.common.settings.node_config import Tls
from everwrite.server.common.util import fair_shares
from everwrite.server.search.indexing.indexes import Indexes
from everwrite.server.services.conflicts import journal
from everwrite.server.services.inspection import cluster_checks, node_checks
from everwrite.server.tools.transfer.connection import Endpoint
from everwrite.server.tools.transfer.registration import Registration
from everwrite.server.tools.transfer.report import Report
from everwrite.util.resources import private_memory
from tests.cluster.problems.site import SECONDS, clears
from tests.support import eventually
from tests.support.serving import request
from tests.support.stores import open_store, send_changes
from tests.support.volumes import fill, volume

NODE = "eu-0"
BUSY = "local s = os.clock() while os.clock() - s < tonumber(ARGV[1]) do end"


def repeat(site, count, *command):
    with site[NODE].connect() as peer:
        peer.send(request(*command) * count)
        return [peer.reply() for _ in range(count)]


def health_check(site):
    with site[NODE].connect() as peer:
        peer.ask("CLIENT", "SETNAME", "ew.failover")
        return peer.ask("PING")


def exported(site, name):
    return f'everwrite_problem{{problem="{name}"}} 1.0'.encode() in site[NODE].http("GET", "/metrics")[1]


@pytest.mark.slow
@clears("index-building", "index-failed", "index-memory")
def test_search_indexes(site, monkeypatch):
    def restart(**settings):
        site.stop(NODE)
        site.settings[NODE] |= settings
        site.start(NODE)

    site.build(NODE, index_bytes=1 << 20)
    site.ask(
        NODE,
        "FT.CREATE",
        "a\x1b[2J",
        *["SCHEMA", "v", "VECTOR", "FLAT", "6", "TYPE", "FLOAT32", "DIM", "16384", "DISTANCE_METRIC", "L2"],
    )
    for number in range(20):
        site.ask(NODE, "HSET", number, "v", bytes(1 << 16))
    problem = site.see("index-failed", "index_bytes")
    assert exported(site, "index-failed")
    assert b"everwrite_search_indexes_failed 1.0" in site[NODE].http("GET", "/metrics")[1]
    assert "\x1b" not in problem["cause"]
    eventually(lambda: site.run("status", "--wait=0").exit_code == 0)  # the remedy is a rolling restart

    with monkeypatch.context() as stalled:
        stalled.setattr(Indexes, "update", lambda *_, **__: False)
        site.follow(problem, {"raise index_bytes": lambda: restart(index_bytes=64 << 20)})
        site.see_end("index-failed")
        problem = site.see("index-building", "1 search index")
        eventually(lambda: site.run("status", "--wait=0", "--ignore=indexing").exit_code == 0)
        assert site.run("status", "--wait=0").exit_code == 1
    site.follow(problem)
    site.see_end("index-building")

    assert not site.named("index-memory")
    monkeypatch.setattr(node_checks, "INDEX_RATIO_MAX", 1 / 64)
    site.solve("index-memory", by_hand={"drop indexes": lambda: site.ask(NODE, "FLUSHALL")})


@pytest.mark.slow
@clears("paused", "errors", "overuse", "connections")
def test_clients(site, monkeypatch):
    monkeypatch.setattr(descriptors, "REDIS_CLIENTS_MAX", 20)
    site.build(NODE)
    with site[NODE].connect() as peer:
        peer.ask("CLIENT", "PAUSE", 600_000, "WRITE")
        assert exported(site, "paused")
        site.solve("paused", f"from 127.0.0.1:{peer.sock.getsockname()[1]}")
        assert not exported(site, "paused")

    repeat(site, 20, "NOSUCH")
    site.pass_windows(2)
    site.solve("errors", "last 5 minutes: 20 ERR", {"fix the clients": site.pass_windows})

    repeat(site, 10, "AUTH", "nobody", "wrong")
    site.solve(
        "overuse", "127.0.0.1", {"stop those clients": lambda: monkeypatch.setattr(fair_shares, "WINDOW_SECONDS", 0)}
    )

    with ExitStack() as pool:
        for _ in range(19):
            pool.enter_context(site[NODE].connect()).ask("PING")
        site.solve("connections", "19 of 20 Redis connections, 19 from 127.0.0.1")


@pytest.mark.slow
@clears("memory", "descriptors")
def test_limits_of_the_process(site):
    site.build(NODE)
    watch = site[NODE].node.web.monitor._memory
    watch.limit = private_memory()
    site.solve("memory", "of its memory limit", {f"give {NODE} more memory": lambda: setattr(watch, "limit", 1 << 40)})

    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as files:
        files.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        for _ in range(500):
            files.callback(os.close, os.dup(0))
        resource.setrlimit(resource.RLIMIT_NOFILE, (len([*Path("/proc/self/fd").iterdir()]) + 40, limits[1]))
        site.solve("descriptors")


@pytest.mark.slow
@clears("backup")
def test_a_missing_and_an_old_backup(site, monkeypatch):
    monkeypatch.chdir(site.folder)
    site.build(NODE)
    site[NODE].call(site[NODE].node.web.monitor.record_backup, 1000)
    site.solve("backup", "the last backup is")
    site.stop(NODE)
    shutil.rmtree(site.folder / NODE)
    site.start(NODE)
    monkeypatch.setattr(cluster_checks, "FIRST_BACKUP_SECONDS", 0)
    site.solve("backup", "no recorded backup")


@pytest.mark.soak
@clears("disk-space", "disk-full")
def test_a_disk_that_fills(site):
    with volume(256 << 20) as root:
        site.build(NODE, folder=root)
        try:
            for name, leave in (("disk-space", 24 << 20), ("disk-full", 0)):
                other = fill(root, leave)
                if name == "disk-full":
                    eventually(lambda: b"its disks are full" in health_check(site), seconds=SECONDS)
                site.solve(name, by_hand={f"delete keys or other files on {NODE}": other.unlink})
            eventually(lambda: site.ask(NODE, "SET", "k", "v") == b"+OK\r\n")
            eventually(lambda: health_check(site) == b"+PONG\r\n")
        finally:
            site.stop(NODE)


@pytest.mark.soak
@clears("cpu", "overload")
def test_too_much_work(site, monkeypatch, caplog):
    monkeypatch.setattr(node_checks, "CPU_SECONDS_MIN", 1)
    site.build(NODE, client_timeout_ms=50)
    with site[NODE].connect() as busy, site[NODE].connect() as late:
        late.ask("PING")
        busy.send(request("EVAL", f"redis.log(redis.LOG_WARNING, 'script is running') {BUSY}", 0, "1"))
        eventually(lambda: "script is running" in caplog.text)
        late.send(request("GET", "k") * 400)
        assert late.reply().startswith(b"-")
        busy.reply()
        site.solve("overload", "shed 400 requests", {f"reduce the load on {NODE}": site.pass_windows})

        site.pass_windows(1)
        assert not busy.ask("EVAL", BUSY, 0, "4").startswith(b"-")
        idle = {f"reduce the load on {NODE}|stop other processes": lambda: time.sleep(1)}
        site.solve("cpu", f"node {NODE} is short of CPU", idle)


@pytest.mark.soak
@clears("certificate", "tls-certificate")
def test_certificates_that_expire(site):
    folder = site.folder / "clients"
    ca, _ = certs.init_authority(folder)
    files = certs.make_node(folder, region="eu", node=NODE, days=3)
    site.login = [f"--tls-ca={ca}"]
    site.build(NODE, days=5, tls=Tls(files.cert, files.key))
    site.solve("certificate", "expires in 4 d", CA_DIR=site.folder / "certs")
    renew = {"replace the files tls.cert": lambda: certs.make_node(folder, region="eu", node=NODE, force=True)}
    site.solve("tls-certificate", "expires in 2 d", renew)


@pytest.mark.soak
@clears("damage")
def test_a_damaged_journal(site):
    site.build(NODE).stop(NODE)
    for path in (site.folder / NODE / "data" / "conflicts").rglob("*"):
        if path.is_file():
            path.write_bytes(b"damaged" * 20)
    site.start(NODE)
    site.solve(
        "damage", by_hand={r"the old one is in (\S+)\. .*delete that directory": lambda path: shutil.rmtree(Path(path))}
    )


@pytest.mark.soak
@clears("lost-writes")
def test_an_undone_write(site, monkeypatch):
    site.build(NODE)
    store, leader, other = site[NODE].node.store, open_store(1), open_store(2)
    leader[b"k"] = b"old"
    send_changes(leader, other)
    leader[b"k"] = b"lost"
    site[NODE].call(send_changes, leader, store)
    site.ask(NODE, "SET", "k", "later")
    lost = LateWrite(b"k", leader.origin, leader.applied[leader.origin], b"", False)
    override_key(other, b"k", Override([lost], {}, announces=True))
    site[NODE].call(send_changes, other, store)
    site.solve("lost-writes", "1 key", meanwhile=lambda: monkeypatch.setattr(journal, "LOST_SECONDS", -120))


@pytest.mark.slow
@clears("transfer")
def test_an_import_that_was_stopped(site):
    site.build(NODE)
    node = Endpoint("127.0.0.1", site[NODE].node.ports["redis"])
    with Registration(node, "import", "old.example:6379", "", Report(print)) as registration:
        registration.begin()
        assert "(old.example:6379 to eu): " in site.must("status")
        assert site.named("transfer") == []
    problem = site.see("transfer", "the import from old.example:6379 to eu is unfinished")
    assert exported(site, "transfer")
    site.follow(problem, {r"`everwrite (operations [^`]+)`": lambda line: site.must(*line.split())})
    site.see_end("transfer")
