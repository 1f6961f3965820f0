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
from tests.simulation.storage_faults import REAL_FAULTS, damage
from tests.support import eventually

LATER_MS = 4_000_000_000_000
WRITTEN = [b"paid", {b"tea": b"2"}, [b"a", b"b"], None, b"other", {b"x"}]


def read(node):
    with node.client() as client, node.client(db=3) as other:
        values = [client.get("order"), client.hgetall("cart"), client.lrange("jobs", 0, -1), client.get("old")]
        return [*values, other.get("order"), other.smembers("tags")]


@contextmanager
def two_copies(folder, *options):
    """Yields the links, the isolated leader, both stopped followers, and the first one's files before the writes."""
    with running_links() as links:
        region = Region(folder, 3, *options, links=links)
        try:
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
            # Once the lease has been renewed, the commit position covers the writes.
            time.sleep(ReplicationSettings().lease_duration)
            eventually(lambda: serves(leader))
            second.end()
            for follower in (second, third):
                links.cut(leader.name, follower.name)
            yield links, leader, second, third, snapshot
        finally:
            region.end()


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


@pytest.mark.slow
def test_writes_that_a_snapshot_forgets_are_reported_and_can_be_restored(tmp_path):
    alerts = tmp_path / "alerts"
    alerts.touch()
    with two_copies(tmp_path, f"--alert-command=tee -a {alerts}") as (links, leader, second, third, snapshot):
        for path, content in snapshot.items():
            path.write_bytes(content)
        for node in (second, third):
            node.launch()
        third.wait_started()
        eventually(lambda: serves(third))
        links.heal()
        eventually(lambda: '"signal": "lost writes"' in alerts.read_text() and serves(leader))
        assert read(leader) == [None, {}, [], b"value", None, set()]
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
