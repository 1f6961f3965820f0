"""One of the two copies of acknowledged writes is damaged or rolled back while the other is cut off."""

import json
import time
from contextlib import contextmanager
from random import Random

import pytest
import redis

from everwrite.fs.files import PosixFiles
from everwrite.server.replication.protocol.settings import ReplicationSettings
from tests.cluster.leader_faults import leader_of
from tests.cluster.links import running_links
from tests.cluster.processes import HOST, Region, everwrite, http_get
from tests.simulation.harness.storage_faults import REAL_FAULTS, damage
from tests.support import eventually

LATER_MS = 4_000_000_000_000
WRITTEN = [b"paid", {b"tea": b"2"}, [b"a", b"b"], None, b"other", {b"x"}]
FORGOTTEN = [None, {}, [], b"value", None, set()]


def read(node):
    with node.client() as client, node.client(db=3) as other:
        values = [client.get("order"), client.hgetall("cart"), client.lrange("jobs", 0, -1), client.get("old")]
        return [*values, other.get("order"), other.smembers("tags")]


@contextmanager
def two_copies(folder, *options, remote=None, crash=False):
    """Yields the links, the isolated leader, both stopped followers, and the first one's files before the writes.

    `remote`: a region that gets the writes too. `crash`: the leader is killed right after them.
    """
    with running_links() as links:
        region = Region(folder, 3, *options, links=links, beside=[remote] if remote else [])
        try:
            if remote:
                remote.start()
            region.start().wait_leaders()
            leader = leader_of(region, "order")
            second, third = (node for node in region.nodes if node is not leader)
            with leader.client() as client, leader.client(db=3) as other:
                client.set("old", "value")
                eventually(region.quiet)
                third.end()
                second.process.suspend()
                eventually(lambda: second.process.status() == "stopped")
                snapshot = {path: path.read_bytes() for path in second.folder.glob("data/**/*") if path.is_file()}
                second.process.resume()
                eventually(lambda: serves(leader))
                client.pipeline().set("order", "paid").hset("cart", "tea", 2).rpush("jobs", "a", "b").execute()
                client.delete("old")
                client.pipeline().pexpireat("order", LATER_MS).pexpireat("jobs", LATER_MS).execute()
                client.hpexpireat("cart", LATER_MS, "tea")
                client.execute_command("EW.BCOUNTER", "stock", "MIN", 2, "ADD", 5)
                other.set("order", "other")
                other.sadd("tags", "x")
            if crash:
                leader.end()
            else:
                # Once the lease has been renewed, the commit position covers the writes.
                time.sleep(ReplicationSettings().lease_duration)
                eventually(lambda: serves(leader) and (not remote or read(remote.nodes[0]) == WRITTEN))
            second.end()
            for follower in (second, third):
                links.cut(leader.name, follower.name)
            yield links, leader, second, third, snapshot
        finally:
            region.end()
            if remote:
                remote.end()


def go_on_from(snapshot, second, third):
    for path, content in snapshot.items():
        path.write_bytes(content)
    for node in (second, third):
        node.launch()
    third.wait_started()
    eventually(lambda: serves(third))


def serves(node):
    with node.client() as client:
        return client.pipeline(transaction=False).get("probe").execute(raise_on_error=False) == [None]


@pytest.mark.soak
@pytest.mark.parametrize("fault", REAL_FAULTS)
def test_a_follower_with_a_damaged_log_tail_waits_for_the_intact_copy(tmp_path, fault):
    with two_copies(tmp_path) as (links, _, second, third, _):
        damage(PosixFiles(), str(max(second.folder.glob("data/wal/*.log"))), fault, Random(0), tail=True)
        for node in (second, third):
            node.launch()
        for node in (second, third):
            node.wait_started()
        assert "log_tail_damaged" in second.background.output()
        assert not serves(third)
        links.heal()
        eventually(lambda: serves(third))
        assert read(third) == WRITTEN


@pytest.mark.soak
def test_writes_that_a_snapshot_forgets_are_reported_and_can_be_restored(tmp_path):
    alerts = tmp_path / "alerts"
    alerts.touch()
    with two_copies(tmp_path, f"--alert-command=tee -a {alerts}") as (links, leader, second, third, snapshot):
        go_on_from(snapshot, second, third)
        links.heal()
        eventually(lambda: '"signal": "lost writes"' in alerts.read_text() and serves(leader))
        assert read(leader) == FORGOTTEN
        eventually(lambda: b"has lost committed writes to 7 keys" in http_get(third.http_port, "/v1/cluster")[1])
        lost = json.loads(http_get(leader.http_port, "/v1/conflicts?rule=lost")[1])
        with third.client() as client:
            client.execute_command("EW.BCOUNTER", "stock", "MIN", 2, "ADD", 100)
        node = f"--node={HOST}:{leader.http_port}"
        everwrite("conflicts", "restore", node, *(each["id"] for each in lost), cwd=tmp_path)
        assert read(third) == WRITTEN
        with third.client() as client:
            expiries = [*map(client.pexpiretime, ("order", "jobs")), *client.hpexpiretime("cart", "tea")]
            assert expiries == [LATER_MS] * 3
            assert client.decrby("stock", 5) == 2
            with pytest.raises(redis.ResponseError):
                client.decr("stock")


@pytest.mark.soak
def test_a_leader_that_is_killed_right_after_the_forgotten_writes_reports_them(tmp_path):
    (alerts := tmp_path / "alerts").touch()
    with two_copies(tmp_path, f"--alert-command=tee -a {alerts}", crash=True) as (links, leader, *others, snapshot):
        go_on_from(snapshot, *others)
        links.heal()
        leader.start()
        eventually(lambda: '"signal": "lost writes"' in alerts.read_text() and serves(leader))
        entries = json.loads(http_get(leader.http_port, "/v1/conflicts")[1])
        assert {each["rule"] for each in entries} <= {"doubtful", "lost"}
        node = f"--node={HOST}:{leader.http_port}"
        everwrite("conflicts", "restore", node, *(each["id"] for each in reversed(entries)), cwd=tmp_path)
        assert read(leader) == WRITTEN


@pytest.mark.soak
@pytest.mark.parametrize("first", ["the other region", "the old leader"])
def test_lost_writes_do_not_come_back_from_another_region(tmp_path, first):
    remote = Region(tmp_path, 1, "--anti-entropy-seconds=1", name="remote")
    with two_copies(tmp_path, remote=remote) as (links, leader, second, third, snapshot):
        [far] = remote.nodes
        leader.end()
        with far.client() as client:
            client.hset("cart", "milk", 1)
        far.end()
        go_on_from(snapshot, second, third)
        links.heal()
        with third.client() as client:
            client.rpush("jobs", "new")
        expected = [None, {b"milk": b"1"}, [b"new"], *FORGOTTEN[3:]]
        if first == "the old leader":
            leader.start()
            eventually(lambda: "event=writes_" in leader.background.output() and serves(leader))
        far.start()
        eventually(lambda: read(far) == expected)
        assert len(json.loads(http_get(far.http_port, "/v1/conflicts?rule=lost")[1])) == 7
        if first != "the old leader":
            leader.start().wait_ready()
        everwrite("repair", "--thorough", f"--node={HOST}:{far.http_port}", cwd=tmp_path)
        assert read(third) == read(far) == expected
