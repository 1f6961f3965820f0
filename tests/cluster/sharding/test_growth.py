"""A region grows from three nodes to four: what it reports beforehand, and its listings before and after."""

import itertools
import json
from contextlib import ExitStack

import pytest

from tests.cluster.processes import HOST, READY_SECONDS, everwrite, http_get, running_region
from tests.support import eventually

pytestmark = pytest.mark.slow

KEYS = {b"item:%d" % number for number in range(300)}
UNDECLARED = "return redis.call('get', ARGV[1])"


def scan_in_turn(clients):
    """The keys of a scan whose pages go to one client after another, as behind a load balancer."""
    found, cursor = [], 0
    for client in itertools.cycle(clients):
        cursor, page = client.scan(cursor, match="item:*", count=23)
        found += page
        if cursor == 0:
            return sorted(found)
    raise AssertionError("there are no clients")


def scans_run(clients):
    return sum(client.info("commandstats").get("cmdstat_scan", {"calls": 0})["calls"] for client in clients)


def test_a_join_that_would_break_commands_waits_for_the_operator(tmp_path):
    with running_region(tmp_path, 3, "--partitions=16") as region, ExitStack() as stack:
        region.wait_leaders()
        clients = [stack.enter_context(node.client()) for node in region.nodes]
        jobs = stack.enter_context(region.nodes[1].client(db=1))
        where = f"--node={HOST}:{region.nodes[0].http_port}"
        clients[0].mset(dict.fromkeys(KEYS, 1))
        assert scan_in_turn(clients) == sorted(KEYS)
        at_one = [stack.enter_context(node.client(single_connection_client=True)) for node in region.nodes]
        for client in at_one:
            client.execute_command("EW.CONSISTENCY", "ONE")
            eventually(lambda client=client: client.dbsize() == len(KEYS))
        assert scan_in_turn(at_one) == sorted(KEYS)

        for client in clients:
            client.pipeline().incr("{tagged}:a").incr("{tagged}:b").execute()
            client.pipeline().get("left").get("right").execute()
            client.eval(UNDECLARED, 1, "{tagged}:a", "{tagged}:b")
        jobs.eval(UNDECLARED, 1, "left", "right")
        joining = region.launch_joining("local-3", "--auto-join=true").wait_started()
        add = f"--add={joining.name}={HOST}:{joining.peer_port}"
        plan = json.loads(everwrite("ring", "plan", where, add, "--output=json", cwd=tmp_path).stdout)
        # A leader that is catching up runs a script with undeclared keys twice, so its count is not compared.
        transaction, script = sorted(plan["multi_key_traffic"]["items"], key=lambda each: each["database"])
        assert (transaction["database"], transaction["command"], transaction["calls"]) == (0, "MULTI", 3)
        assert (script["database"], script["command"]) == (1, "EVAL")
        assert script["keys"] == [{"text": "left"}, {"text": "right"}]
        eventually(lambda: b"waits for an operator" in http_get(joining.http_port, "/readyz")[1])
        assert [each["epoch"] for each in region.leadership()] == [1] * 4

        everwrite("ring", "apply", where, add, "--wait", cwd=tmp_path, seconds=5 * READY_SECONDS)
        clients.append(stack.enter_context(joining.wait_ready().client()))
        region.wait_leaders()
        assert set(scan_in_turn(clients)) == KEYS

        def counts_without_a_scan():
            before = scans_run(clients)
            assert [client.dbsize() for client in clients] == [len(KEYS) + 2] * 4
            return scans_run(clients) == before

        eventually(counts_without_a_scan, seconds=READY_SECONDS)
        for number, client in enumerate(clients * 5, 1):
            jobs.set(f"job:{number}", 1)
            client.delete(f"item:{number}")
            assert (jobs.dbsize(), clients[number % 3].dbsize()) == (number, len(KEYS) + 2 - number)


@pytest.mark.soak
def test_a_join_that_breaks_nothing_goes_ahead(tmp_path):
    with running_region(tmp_path, 3, "--partitions=16") as region, region.nodes[0].client() as client:
        client.mset(dict.fromkeys(KEYS, 1))
        client.pipeline().incr("{tagged}:a").incr("{tagged}:b").execute()
        region.launch_joining("local-3", "--auto-join=true").wait_ready()
        assert all(each["epoch"] > 1 for each in region.leadership()[-1:])
        assert client.dbsize() == len(KEYS) + 2
