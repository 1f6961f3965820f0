"""Following, and exporting to, the servers that $EVERWRITE_TEST_SOURCES lists (paths, separated by colons)."""

import os

import pytest

from everwrite.server.tools.transfer.exporting import export_file
from everwrite.server.tools.transfer.report import Report
from tests.server.tools.transfer.conftest import SOURCE_OPTIONS, Transfer
from tests.server.tools.transfer.samples import fill, run
from tests.server.tools.transfer.workload import write
from tests.support import eventually, free_port
from tests.support.differential import decode, redis_server
from tests.support.sampling import seed_range

PROGRAMS = [each for each in os.environ.get("EVERWRITE_TEST_SOURCES", "").split(":") if each] or [None]
pytestmark = pytest.mark.soak


@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize("scan", [False, True], ids=["psync", "scan"])
def test_a_server_is_followed_and_loads_the_export(transfer, tmp_path, program, scan):
    with redis_server(tmp_path, *SOURCE_OPTIONS, program=program) as redis, Transfer(transfer.host, redis) as pair:
        fill(pair.theirs)
        with pair.following(scan=scan):
            for seed in seed_range(20):
                write(pair.theirs, seed, 200)
                run(pair.theirs, [["setex", "relative", 1000, seed], ["expire", "text", 2000]])
                pair.theirs.ask("wait", int(not scan), 60_000)
        write(pair.theirs, 99, 500)
        assert pair.from_server(scan=scan, verify=True).problems == []
        pair.run("get fence / get count / lrange l1 0 -1 / xrange x1 - + / zrange z1 0 -1 / smembers t1")
        # Before 7.2, Redis prints scores with 17 digits.
        ours, theirs = ([*map(float, each[1::2])] for each in pair.ask("zrange", "z1", 0, -1, "withscores"))
        assert ours == theirs
        version = int.from_bytes(decode(pair.theirs.ask("dump", "text"))[-10:-8], "little")
    report = Report(transfer.messages.append)
    export_file(transfer.target, tmp_path / "dump.rdb", min(version, 12) if version < 80 else 80, report)
    assert report.problems == []
    with redis_server(tmp_path, program=program) as redis, Transfer(transfer.host, redis) as pair:
        assert pair.from_server(verify_only=True).problems == []


def test_a_node_of_redis_cluster_is_followed(transfer, tmp_path):
    options = (*SOURCE_OPTIONS, "--cluster-enabled", "yes", "--cluster-port", str(free_port()))
    with redis_server(tmp_path, *options) as redis, Transfer(transfer.host, redis) as pair:
        run(pair.theirs, [["cluster", "addslots", *range(16384)]])
        eventually(lambda: b"cluster_state:ok" in pair.theirs.ask("cluster", "info"))
        write(pair.theirs, 0, 500)
        with pair.following():
            write(pair.theirs, 1, 500)
        report = pair.from_server(verify=True)
        assert (report.problems, report.only_in_target, report.verified > 5) == ([], 0, True)
