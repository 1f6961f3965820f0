"""`everwrite export --follow` as a process, from real regions."""

import json
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import pytest
import redis

from tests.cluster.processes import HOST, Background, client, everwrite, running_lab, running_region
from tests.support import eventually
from tests.support.differential import redis_server

pytestmark = pytest.mark.soak
TAGS = [f"{{{number}}}" for number in range(8)]


@contextmanager
def following(folder, name, arguments):
    """The export is killed at the end of the block."""
    export = Background([*arguments, "--follow"], folder, name)
    try:
        eventually(lambda: "following the source" in export.output() or export.process.poll() is not None)
        yield export
    finally:
        export.end()
        print(export.output())


def transfer(node, stop):
    with node.client() as bank:
        for number in count():
            tag = TAGS[number % len(TAGS)]
            with suppress(redis.ResponseError):
                bank.pipeline().decr(f"{tag}from").hincrby(f"{tag}to", number % 50).rpush(f"{tag}log", number).execute()
            if stop.is_set():
                return


def audit(copy):
    """The number of transfers, which must all be whole."""
    total = 0
    for tag in TAGS:
        taken, given, logged = copy.pipeline().get(f"{tag}from").hvals(f"{tag}to").llen(f"{tag}log").execute()
        assert -int(taken or 0) == sum(map(int, given)) == logged
        total += logged
    return total


@pytest.mark.parametrize("nodes", [3, 4])
def test_transactions_stay_whole_through_crashes_of_the_export_and_of_its_node(tmp_path, nodes):
    def audit_more():
        goal = audit(copy) + 400
        eventually(lambda: audit(copy) > goal)

    with redis_server(tmp_path) as target, client(target.port) as copy, running_region(tmp_path, nodes) as region:
        sources, stop = ",".join(f"{HOST}:{node.redis_port}" for node in region.nodes), threading.Event()
        arguments = ["export", f"--from={sources}", f"--to={HOST}:{target.port}"]
        with ThreadPoolExecutor(4) as pool:
            try:
                with following(tmp_path, "first", arguments):
                    writers = [pool.submit(transfer, region.nodes[-1], stop) for _ in range(4)]
                    audit_more()
                with following(tmp_path, "second", arguments) as export:
                    audit_more()
                    region.nodes[0].process.kill()
                    audit_more()
                    assert export.stop(signal.SIGTERM) == 0
            finally:
                stop.set()
        assert not any(each.exception() for each in writers)
        assert "verified 24 keys: 0 differ" in everwrite(*arguments, cwd=tmp_path).stdout


def test_a_target_gets_the_view_of_its_region_and_the_jobs_of_the_other(tmp_path):
    with redis_server(tmp_path) as target, client(target.port) as copy, running_lab(tmp_path, regions=2) as lab:
        east, west = lab.clients()
        arguments = ["export", f"--to={HOST}:{target.port}", f"--from={HOST}:{lab.port('eu-west')}"]
        east.set("jobs:old", 1)
        everwrite(
            "config", "set", "buckets.log.ordering=local", f"--node={HOST}:{lab.port('us-east', 'http')}", cwd=tmp_path
        )
        with following(tmp_path, "export", arguments):
            assert copy.exists("jobs:old")
            # The stream's earlier entry arrives last.
            lab.control("cut", *lab.regions)
            for region, entry in (west, "2-0"), (west, "3-0"), (east, "1-0"):
                region.xadd("log", {"f": entry}, entry)
            eventually(lambda: copy.xlen("log") == 2)
            lab.heal()
            eventually(lambda: copy.xlen("log") == 3)
            settings = "buckets.jobs:.scope=regional", "buckets.jobs:.keeper=us-east"
            everwrite("config", "set", *settings, f"--node={HOST}:{lab.port('us-east', 'http')}", cwd=tmp_path)
            eventually(lambda: not copy.exists("jobs:old"))
            with client(target.port, db=15) as last, client(target.port, db=14) as next_to_last:
                eventually(lambda: last.exists("jobs:old"), what="the other region's keys are followed")
                with client(lab.port("eu-west"), db=15) as own:
                    own.set("mine", 1)
                    eventually(lambda: (last.keys(), next_to_last.keys()) == ([b"mine"], [b"jobs:old"]))
                    own.delete("mine")
        east.rpush("jobs:new", "east")
        west.rpush("jobs:new", "west")
        refused = everwrite(*arguments[:2], f"--from={HOST}:{lab.port('us-east')}", cwd=tmp_path, check=False)
        assert "is a copy of eu-west" in refused.stderr
        result = json.loads(everwrite(*arguments, "--output=json", cwd=tmp_path).stdout)
        assert (result["gaps"], result["moved"]) == ([], [{"region": "us-east", "database": 0, "to": 15}])
        assert copy.lrange("jobs:new", 0, -1) == [b"west"]
        with client(target.port, db=15) as moved:
            assert (sorted(moved.keys()), moved.lrange("jobs:new", 0, -1)) == ([b"jobs:new", b"jobs:old"], [b"east"])
            assert "database 0 are now in database 15" in everwrite(*arguments, "--verify-only", cwd=tmp_path).stdout
            moved.delete("jobs:new")
            assert "missing in the target" in everwrite(*arguments, "--verify-only", cwd=tmp_path, check=False).stderr

        def enqueue():
            while not stop.wait(0.05):
                east.rpush("jobs:new", "late")

        with following(tmp_path, "again", [*arguments, "--flush", "--overwrite"]), ThreadPoolExecutor(1) as pool:
            stop = threading.Event()
            pool.submit(enqueue)
            unfinished = everwrite(*arguments, "--no-verify", cwd=tmp_path, check=False)
            stop.set()
        assert (unfinished.returncode, "still being written" in unfinished.stderr) == (1, True), unfinished.stderr
