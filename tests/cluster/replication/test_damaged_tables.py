"""Real nodes repair their files, whatever meets the damage."""

from __future__ import annotations

import json
import shutil
import signal
from contextlib import ExitStack, closing
from random import Random

import pytest
import redis

from everwrite import open as open_store
from everwrite.fs.files import PosixFiles
from everwrite.server.control.healing.quarantine import Quarantine
from tests.cluster.leader_faults import leader_of
from tests.cluster.processes import (
    HOST,
    REGIONS,
    Region,
    everwrite,
    http_get,
    running_lab,
    running_node,
    running_region,
)
from tests.faults import preload
from tests.simulation.harness.storage_faults import FAULTS, damage
from tests.support import eventually

VALUES = {b"key:%04d" % number: Random(number).randbytes(200) for number in range(600)}
FIELDS = {b"field:%04d" % number: Random(f"field {number}").randbytes(200) for number in range(200)}
# A table that fits into the cache is loaded ahead of its reads.
SMALL_CACHE = "--block-cache-bytes=1048576"
BALLAST = Random("ballast").randbytes(1 << 20)


def fill(node):
    with node.client() as client:
        client.mset({**VALUES, b"key:0300 deleted": b"old", b"large": BALLAST})
        client.hset("hash", mapping=FIELDS)
        client.delete("key:0300 deleted")


def only_table(node):
    """Leave the node's data in one table file that is not cached, and not in its log."""
    with node.client() as client:
        client.execute_command("EW.COMPACT", "TRUNCATE")
    return max((node.folder / "data" / "tables").glob("*.table"))


def flip(table, content):
    with table.open("r+b") as file:
        file.seek(file.read().index(content))
        file.write(bytes([content[0] ^ 1]))


def metric(node, name):
    lines = http_get(node.http_port, "/metrics")[1].decode().splitlines()
    return next((float(line.split()[1]) for line in lines if line.startswith(f"everwrite_{name} ")), None)


def wait_repaired(node, count=1):
    eventually(lambda: metric(node, "repaired_files_total") == count, what="the node has repaired its table")
    assert metric(node, "storage_damaged") == 0


def assert_whole(node):
    with node.client() as client:
        client.execute_command("EW.CONSISTENCY", "ONE")
        assert client.mget([*VALUES, b"key:0300 deleted"]) == [*VALUES.values(), None]
        assert client.hgetall("hash") == FIELDS


def command(node, *arguments, check=True):
    return everwrite(*arguments, f"--node={HOST}:{node.http_port}", cwd=node.folder, check=check)


@pytest.fixture
def region(tmp_path):
    with running_region(tmp_path, 3, SMALL_CACHE, "--request-timeout-ms=10000") as region:
        region.wait_leaders()
        fill(region.nodes[0])
        eventually(region.quiet)
        yield region


@pytest.mark.slow
def test_clients_read_on_while_the_leader_heals_and_a_lost_file_is_fetched_at_the_start(region):
    leader = leader_of(region, "key:0300")
    other = next(node for node in region.nodes if node is not leader)
    table = only_table(leader)
    eventually(region.quiet)  # a replica that lacks a part of the truncated log has no good copy
    flip(table, VALUES[b"key:0300"])
    with other.client() as client:
        assert client.get("key:0300") == VALUES[b"key:0300"]
    assert command(leader, "repair", "--thorough").returncode == 0
    wait_repaired(leader)
    assert_whole(leader)

    table = only_table(other)
    eventually(region.quiet)
    other.end()
    table.unlink()
    wait_repaired(other.start())
    assert_whole(other)


@pytest.mark.soak
def test_commands_at_one_run_at_another_replica_while_the_repair_is_stuck(region):
    for node in (leader_of(region, "key:0300"), *region.nodes[:1]):
        repaired = metric(node, "repaired_files_total")
        flip(only_table(node), VALUES[b"key:0300"])
        (obstacle := node.folder / "data" / "repair.tmp").touch()
        with node.client() as client:
            client.execute_command("EW.CONSISTENCY", "ONE")
            assert client.mget(list(VALUES)) == list(VALUES.values())
            eventually(lambda node=node: "event=repair_stalled" in node.background.output())
            replies = client.pipeline().incr("count").get("key:0300").delete("count").execute()
            assert replies == [1, VALUES[b"key:0300"], 1]
            # The node cannot apply this write, and must stay connected to the leader.
            client.execute_command("EW.CONSISTENCY", "LOCAL_QUORUM")
            assert client.set("key:0300", VALUES[b"key:0300"], xx=True)
            client.execute_command("EW.TOKEN", "")
            for level in ("ONE", "SERIAL"):
                client.execute_command("EW.CONSISTENCY", level)
                assert client.get("key:0300") == VALUES[b"key:0300"]
        assert metric(node, "storage_damaged") == 1
        assert "event=corruption" not in node.background.output()
        obstacle.unlink()
        wait_repaired(node, repaired + 1)
        eventually(region.quiet)


@pytest.mark.soak
def test_a_script_that_meets_damage_runs_once(region):
    leader = leader_of(region, "key:0300")
    flip(only_table(leader), VALUES[b"key:0300"])
    with leader.client() as client:
        script = "return {redis.call('INCR', KEYS[1]), redis.call('GET', 'key:0300')}"
        assert client.eval(script, 1, "count") == [1, VALUES[b"key:0300"]]
    wait_repaired(leader)


@pytest.mark.soak
def test_every_node_has_another_bad_block(region):
    for node, key in zip(region.nodes, (b"key:0100", b"key:0300", b"key:0500"), strict=True):
        flip(only_table(node), VALUES[key])
    assert "repaired 1 damaged file" in command(region.nodes[0], "repair", "--thorough").stdout
    for node in region.nodes:
        wait_repaired(node)
        assert_whole(node)


@pytest.mark.soak
def test_a_replicated_write_meets_damaged_elements(region):
    leader = leader_of(region, "hash")
    follower = next(node for node in region.nodes if node is not leader)
    flip(only_table(follower), FIELDS[b"field:0100"])
    with leader.client() as client:
        client.hset("hash", "field:0100", FIELDS[b"field:0100"])
    wait_repaired(follower)
    assert_whole(follower)
    region.wait_whole()
    assert follower.background.stop(signal.SIGTERM) == 0


@pytest.mark.soak
def test_a_bootstrap_meets_damage_at_both_sources(region):
    first, second, new = region.nodes
    flip(only_table(first), VALUES[b"key:0100"])
    flip(only_table(second), VALUES[b"key:0500"])
    new.end()
    (new.folder / "data").rename(new.folder / "lost")
    new.start()
    region.wait_whole()
    assert_whole(new)


@pytest.mark.soak
def test_a_backup_meets_damage(region, tmp_path):
    node = region.nodes[0]
    flip(only_table(node), VALUES[b"key:0300"])
    command(node, "backup", str(tmp_path / "backups"))
    wait_repaired(node)
    everwrite("backups", "verify", str(tmp_path / "backups"), cwd=tmp_path)


@pytest.mark.soak
def test_a_compaction_meets_damage(tmp_path):
    with running_region(tmp_path, 3, "--memtable-bytes=1048576") as region:
        node = region.nodes[0]
        fill(node)
        eventually(region.quiet)
        flip(only_table(node), VALUES[b"key:0300"])
        with node.client() as client:
            for number in range(30):
                client.set(f"more:{number}", Random(number).randbytes(100_000))
            wait_repaired(node)
            assert client.ping()
        assert "event=restarting" not in node.background.output()
        assert_whole(node)


@pytest.mark.soak
def test_a_sharded_node_fetches_from_several_replicas(tmp_path):
    with running_region(tmp_path, 4, "--scrub-interval-seconds=1") as region:
        region.wait_leaders()
        node = region.nodes[0]
        fill(node)
        eventually(region.quiet)
        keys = metric(node, "keys")
        with only_table(node).open("r+b") as file:
            file.truncate(20_000)
        eventually(lambda: metric(node, "repaired_files_total"))
        assert metric(node, "keys") == keys < len(VALUES)
        assert "nothing differed" in command(node, "repair").stdout
        assert_whole(node)


@pytest.mark.slow
def test_without_a_good_copy_the_scrub_names_the_table_and_the_next_step(tmp_path):
    with running_node(tmp_path, "--scrub-interval-seconds=1", SMALL_CACHE) as node:
        fill(node)
        flip(table := only_table(node), VALUES[b"key:0300"])

        def problems():
            return json.loads(http_get(node.http_port, "/v1/cluster")[1])["nodes"][0]["vitals"]["damage"]

        eventually(lambda: "no good copy of 1 range of keys" in str(problems()))
        assert table.name in str(problems())
        assert "key:0" not in str(problems())
        eventually(lambda: metric(node, "scrub_timestamp_seconds"))
        repair = command(node, "repair", check=False)
        assert repair.returncode != 0
        assert "--salvage" in repair.stderr
        with node.client() as client:
            assert client.get("key:0100") == VALUES[b"key:0100"]
            with pytest.raises(redis.ResponseError, match="stored data is damaged"):
                client.get("key:0300")
            with pytest.raises(redis.ResponseError, match="stored data is damaged"):
                client.pipeline().incr("count").get("key:0300").execute()
            with pytest.raises(redis.ResponseError, match="stored data is damaged"):
                client.eval("redis.call('INCR', 'count'); redis.pcall('GET', 'key:0300'); return 1", 0)
            assert client.get("count") is None


@pytest.mark.soak
def test_the_scrub_replaces_a_damaged_log_and_manifest(tmp_path):
    with running_node(tmp_path, "--scrub-interval-seconds=1") as node:
        fill(node)
        flip(min((tmp_path / "data" / "wal").glob("*.log")), VALUES[b"key:0300"])
        wait_repaired(node)
        flip(tmp_path / "data" / "tables" / "manifest", b"digest")
        wait_repaired(node, 2)
        assert_whole(node.start())


@pytest.mark.soak
def test_the_lab_shows_a_repair_from_another_region(tmp_path):
    with running_lab(tmp_path, regions=2) as lab:
        client = lab.client(REGIONS[0])
        client.mset(VALUES)
        eventually(lambda: client.wait(1, 1000) == 1)
        shown = lab.command("corrupt", REGIONS[0]).stdout
        assert "rebuilt 1 range of keys" in shown
        assert client.mget(list(VALUES)) == list(VALUES.values())
        assert "there is no node" in lab.command("corrupt", "nowhere", check=False).stderr


@pytest.mark.soak
def test_a_store_that_cannot_open_is_rebuilt_once_it_is_not_the_last_copy(region):
    node, intact, away = region.nodes
    data = node.folder / "data"
    away.end()
    node.end()
    flip(min(data.glob("wal/*.log")), b"origin/")
    (data / "features").unlink()
    node.launch()
    eventually(lambda: f"down or catching up: {away.name}" in node.background.output())
    assert not (data / "damaged").exists()
    away.start()
    assert_whole(node.wait_started())
    assert metric(node, "repaired_files_total") == 2
    eventually(lambda: b"the old one is in" in http_get(intact.http_port, "/v1/cluster")[1])


@pytest.mark.soak
def test_a_store_stays_while_a_neighbour_is_damaged_and_opens_once_its_file_is_back(region):
    node, other, _ = region.nodes
    node.end()
    flip(only_table(other), VALUES[b"key:0300"])
    (obstacle := other.folder / "data" / "repair.tmp").touch()
    assert command(other, "repair", "--thorough", check=False).returncode
    saved = (node.folder / "data" / "IDENTITY").rename(node.folder / "saved")
    node.launch()
    eventually(lambda: "has a damaged table itself" in node.background.output())
    saved.rename(node.folder / "data" / "IDENTITY")
    obstacle.unlink()
    assert_whole(node.wait_started())
    assert not (node.folder / "data" / "damaged").exists()


@pytest.mark.soak
def test_a_store_is_rebuilt_if_its_truncated_log_keeps_every_copy_from_fitting(region):
    leader = leader_of(region, "key:0300")
    node = next(each for each in region.nodes if each is not leader)
    others = [each for each in region.nodes if each is not node]
    only_table(node)
    for other in others:
        other.end()
    with node.client() as client:
        client.execute_command("EW.CONSISTENCY", "ONE")
        client.set("unreplicated", "value")
    table = only_table(node)
    node.end()
    table.unlink()
    for each in (*others, node):
        each.launch()
    eventually(lambda: "event=store_set_aside" in node.background.output(), seconds=120)
    assert "does not bridge" in node.background.output()
    assert_whole(node.wait_started().wait_ready())


@pytest.mark.soak
def test_a_leader_whose_uncommitted_log_is_damaged_rebuilds_itself(region):
    def strand_a_write():
        """On a busy machine the lease may end first."""
        for each in region.nodes:
            each.process.resume()
        leader = leader_of(region, "pending")
        followers = [each for each in region.nodes if each is not leader]
        with leader.client() as client:
            client.set("pending", "old")
            for each in followers:
                each.process.suspend()
            client.pipeline(transaction=False).set("pending", "never committed").execute(raise_on_error=False)
        log = max(leader.folder.glob("data/wal/*.log"))
        return b"never committed" in log.read_bytes() and (leader, followers, log)

    leader, followers, log = eventually(strand_a_write, seconds=60)
    flip(log, b"never committed")
    for each in followers:
        each.end()
    for each in followers:
        each.launch()
    eventually(lambda: "event=store_rebuilt" in leader.background.output(), seconds=120)
    assert_whole(leader.wait_ready())
    with leader.client() as client:
        assert client.get("pending") == b"old"


@pytest.mark.soak
def test_a_node_serves_no_client_until_it_is_rebuilt(region):
    node, *others = region.nodes
    region.end()
    Quarantine(node.folder / "data").set_aside()
    node.launch()
    eventually(lambda: b'"the node is rebuilding' in http_get(node.http_port, "/readyz")[1])
    assert http_get(node.http_port, "/v1/keys/large?consistency=one")[0] == 503
    with node.client() as client, pytest.raises(redis.BusyLoadingError, match="rebuilding"):
        client.ping()
    for other in others:
        other.launch()
    assert_whole(node.wait_started())
    assert b"key:0001" in http_get(node.http_port, "/v1/keys")[1]


@pytest.mark.soak
@pytest.mark.parametrize("fault", FAULTS)
def test_a_node_starts_whole_after_damage_to_any_file(region, tmp_path, fault):
    node, random = region.nodes[0], Random(fault)
    data = node.folder / "data"
    # Files that are repaired independently are damaged together.
    rounds = [
        ("IDENTITY", "features", "conflicts/IDENTITY"),
        ("tables/manifest", "mirror.*", "conflicts/tables/manifest"),
        ("wal/*.log", "conflicts/wal/*.log"),
        ("tables/*.table", "wal/synced", "wal/acked", "bootstrap", "config-votes"),
    ]
    with closing(preload.Switches(tmp_path / "switches")) as switches:
        node.variables |= {"LD_PRELOAD": str(preload.build(tmp_path)), preload.VARIABLE: str(switches.path)}
        for patterns in [(each,) for some in rounds for each in some] if fault == "read error" else rounds:
            if "config-votes" in patterns:
                eventually((data / "mirror.config-votes").exists)
            only_table(node)
            node.end()
            for path in (max(data.glob(each)) for each in patterns):
                if fault == "read error":
                    switches.fail_reads(path, 0)
                else:
                    damage(PosixFiles(), str(path), fault, random)
            assert_whole(node.start().wait_ready())
            if "IDENTITY" in patterns:
                assert (data / "damaged").exists()
            shutil.rmtree(data / "damaged", ignore_errors=True)
    assert "delete that directory" in command(node, "repair", "--thorough", check=False).stderr
    for journal in data.glob("conflicts.damaged-*"):
        shutil.rmtree(journal)
    command(node, "repair", "--thorough")


@pytest.mark.soak
def test_a_node_without_partitions_starts_after_losing_its_table(tmp_path):
    with running_region(tmp_path, 1, api=1) as region:
        node = region.api[0].wait_ready()
        fill(node)
        table = only_table(node)
        node.end()
        table.unlink()
        assert_whole(node.start().wait_ready())


@pytest.mark.soak
@pytest.mark.parametrize("pattern", ["IDENTITY", "tables/manifest", "wal/*.log"])
def test_the_only_node_of_a_region_names_steps_that_recover_its_data(tmp_path, pattern):
    remote = Region(tmp_path, 1, name="remote")
    region = Region(tmp_path, 1, beside=[remote])
    [node], [far], data = region.nodes, remote.nodes, tmp_path / "local-0" / "data"
    with ExitStack() as stack:
        for each in (remote, region):
            stack.callback(each.end)
            each.start()
        fill(node.wait_ready())
        eventually(lambda: metric(far, "keys") == len(VALUES) + 2 and "bootstrapped" in node.background.output())
        only_table(node)
        far.end()
        with node.client() as client:
            client.set("unreplicated", "value")
        node.end()
        flip(path := max(data.glob(pattern)), path.read_bytes()[:8])
        far.start()
        node.launch()
        eventually(node.background.process.poll)
        assert "Move the data directory aside" in node.background.output().splitlines()[-1]
        data.rename(tmp_path / "aside")
        assert_whole(node.start().wait_ready())
        with node.client() as client, far.client() as other:
            client.set("later", "value")
            eventually(lambda: other.get("later"))
    everwrite("doctor", "aside", "--salvage", "salvaged", cwd=tmp_path, check=False)
    with open_store(tmp_path / "salvaged") as salvaged:
        assert salvaged[b"unreplicated"] == b"value"


@pytest.mark.soak
def test_a_region_recovers_from_its_last_copy_by_the_steps_that_the_log_names(region):
    node, intact, gone = region.nodes
    gone.end()
    region.leave(gone)
    node.end()
    flip(min(node.folder.glob("data/wal/*.log")), b"origin/")
    node.launch()
    eventually(lambda: "under its old name" in node.background.output())
    node.end()
    for each in node, gone:
        (each.folder / "data").rename(each.folder / "aside")
    node.start()
    new = region.join("new")
    command(intact, "ring", "apply", f"--replace={gone.name}=new={HOST}:{new.peer_port}")
    gone.start()
    eventually(lambda: all(len(ring["nodes"]) == 3 and not ring["change"] for ring in region.leadership()), seconds=60)
    gone.end()
    for each in region.nodes:
        assert_whole(each.wait_ready())
        with each.client() as client:
            assert client.set("later", "value")
