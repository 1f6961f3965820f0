"""`everwrite status`, on the summaries that a node makes."""

import json

import pytest
from msgspec.structs import replace

from everwrite.errors import UnreachableError
from everwrite.server.services.inspection.cluster_status import (
    Backlog,
    Link,
    Margins,
    NodeReport,
    RingSummary,
    Vitals,
    summarize,
)
from everwrite.server.tools.cmdline import status
from tests.server.tools.cmdline.test_cli import Command

RING = RingSummary(
    epoch=1, partitions=16, replication_factor=3, leases_active=True, partitions_without_leader=0, change=None
)
LINK = Link(connected=True, lag_seconds=0.25, lag_changes=1)
WELL = NodeReport(
    state="ready", version="0.2.0", address="h:7379", roles=["data"], uptime_seconds=7300, keys=12,
    disk_bytes=2_500_000, clients=3, partitions=16, partitions_led=16, ring=RING, links={"eu": LINK, "us": LINK},
)  # fmt: skip


def cluster(us=WELL, state="healthy", reasons=(), eu=WELL):
    health = [{"region": "eu", "state": "healthy"}, {"region": "us", "state": state, "reasons": list(reasons)}]
    return {
        "cluster": "shop",
        "node": "eu-0",
        "at_ms": 10**9,
        **summarize(health, {"eu/eu-0": eu, "us/us-0": us}, {"us": (4.0, 2)}),
    }


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    def run(answers, *words):
        def call_node(_address, _method, path):
            assert path == "/v1/cluster"
            if (answer := answers.pop(0)) is None:
                raise UnreachableError("no answer")
            return answer

        monkeypatch.setattr(status, "call_node", call_node)
        monkeypatch.setattr(status, "POLL_SECONDS", 0)
        return Command(tmp_path, monkeypatch, capsys).run("status", *words)

    return run


def test_a_lost_region_is_listed_with_its_rpo(run):
    assert run([cluster("no connection", "unhealthy", ["eu finds it \x1b[2Jdown"])]) == (
        0,
        """\
node us-0 does not report: no connection. Next: start us-0, or restore its network. If it is gone for good, \
replace it
region us is unhealthy: eu finds it \\x1b[2Jdown. Next: start us-0

cluster shop, as seen by eu-0

region  state      for  nodes ready  RPO
eu      healthy    -    1/1          0.2 s
us      unhealthy  -    0/1          4.0 s

node  address  state        version  uptime  keys  disk    clients  partitions  leads  store
eu-0  h:7379   ready        0.2.0    2 h     12    2.5 MB  3        16          16     -
us-0  -        unreachable  -        -       -     -       -        -           -      -

""",
        "",
    )


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"reasons": ["a", "b"]}, "node us-0 is not ready: a; b"),
        ({"ring": replace(RING, partitions_without_leader=3)}, "region us has no leader for 3 partitions"),
        (
            {"ring": replace(RING, change={"partitions_left": 5, "replicas_left": 1})},
            "region us is rebalancing: 5 partitions left, 1 replica to copy",
        ),
        ({"links": {"eu": Link()}}, "replication from us to eu is interrupted"),
    ],
)
def test_a_problem_fails_the_check(run, changes, problem):
    code, out, _ = run([cluster(replace(WELL, **changes))], "--wait=0", "--output=json")
    (found,) = json.loads(out)["problem_details"]
    assert (code, json.loads(out)["problems"]) == (1, [f"{problem}. Next: {found['advice']}"])


def test_waiting_outlasts_a_node_that_is_starting(run):
    code, out, err = run([None, None, cluster(state="recovering"), cluster()], "--wait=5m")
    assert (code, out.splitlines()[0]) == (0, "no problems")
    assert err == "waiting: no answer\nwaiting: region us is recovering\n"
    assert run([None]) == (1, "", "everwrite: no answer\n")


@pytest.mark.parametrize(
    ("check", "vitals", "problem"),
    [
        ("errors", Vitals(replies=100, errors={"CROSSSLOT": 70, "ERR": 1}), "71% of its requests with errors"),
        ("errors", Vitals(replies=9, errors={"ERR": 9}), None),
        ("errors", Vitals(replies=10_000, errors={"ERR": 100, "NOSCRIPT": 5000}), None),
        ("disk", Vitals(disk_free_bytes=0, disk_capacity_bytes=10**12), "has 0% of its disk free"),
        ("disk", Vitals(disk_refuses="local"), "refuses writes that add data. Next: delete"),
        ("disk", Vitals(disk_refuses="all"), "also replicated ones"),
        ("disk", Vitals(join_needs_bytes=4_400_000_000), "needs 4,400 MB of free disk space to merge a large key"),
        ("disk", Vitals(disk_free_bytes=1, disk_capacity_bytes=20, disk_full_seconds=9000), "writes in 2 h"),
        ("disk", Vitals(disk_free_bytes=1, disk_capacity_bytes=2, disk_full_seconds=600), None),
        (
            "disk",
            Vitals(disk_free_bytes=1, disk_capacity_bytes=2, disk_full_seconds=600, disk_trend_seconds=595),
            "refuses writes in 10 min",
        ),
        ("disk", Vitals(disk_free_bytes=10**11, disk_capacity_bytes=10**13), None),
        (
            "disk",
            Vitals(expired_bytes=10**7, expiry_waits_for=["us/c"], disk_full_seconds=9000),
            "10 MB of expired data that waits for the return or removal of us/c; its disk will be full in 2 h",
        ),
        ("memory", Vitals(memory_bytes=95, memory_limit_bytes=100), "uses 95% of its memory limit"),
        ("memory", Vitals(memory_bytes=95, memory_limit_bytes=100, memory_uses={"a": 5, "b": 90}), ", 90% for b, 5%"),
        ("memory", Vitals(memory_bytes=80, memory_limit_bytes=100), None),
        ("backup", Vitals(backup_at_ms=1, backup_max_age_seconds=60), "the last backup is 11 d old"),
        ("backup", Vitals(backup_at_ms=1), None),
    ],
)
def test_vital_signs_are_checked_unless_ignored(run, check, vitals, problem):
    found = cluster(replace(WELL, vitals=vitals))
    code, out, _ = run([found], "--wait=0", "--strict")
    assert run([found], "--wait=5m") == (0, out, "")
    assert code == bool(problem)
    assert (problem or "no problems") in out.splitlines()[0]
    assert run([found], "--wait=0", "--strict", f"--ignore={check}")[0] == 0


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"vitals": Vitals(backup_max_age_seconds=60)}, "no recorded backup"),
        ({"margins": Margins(replies=100, errors={"ERR": 50})}, "errors in the last 5 minutes"),
        ({"margins": Margins(write_timeouts=1)}, "1 write got too few replicas"),
    ],
)
def test_past_errors_and_a_missing_first_backup_are_shown_but_fail_no_check(run, changes, problem):
    code, out, _ = run([cluster(replace(WELL, **changes))], "--wait=5m", "--strict")
    assert (code, problem in out.splitlines()[0]) == (0, True)


def test_a_plain_wait_fails_for_a_home_that_cannot_fail_over(run):
    found = cluster(replace(WELL, failover_problems=["the home of jobs: cannot fail over"]))
    assert [run([found], "--wait=0", *more)[0] for more in ([], ["--ignore=failover"])] == [1, 0]


def test_a_region_that_is_well_and_drained_is_shown_as_that(run):
    answer = cluster()
    answer["regions"][1]["drained_to"] = "eu"
    assert "us      healthy, drained to eu  " in run([answer])[1]


def test_a_plain_wait_fails_for_a_node_that_lacks_writes(run):
    code, out, _ = run([cluster(replace(WELL, missing_writes=["node eu/eu-0 lacks earlier writes"]))], "--wait=0")
    assert code == 1
    assert "node eu/eu-0 lacks earlier writes" in out


def test_a_missing_link_between_nodes_is_a_problem_unless_its_author_is_down(run):
    code, out, _ = run([cluster(replace(WELL, missing_links=["eu/eu-0", "eu/eu-1"]))], "--wait=0")
    assert (code, out.splitlines()[0].partition(":")[0]) == (1, "node us/us-0 has no link to eu/eu-0")
    assert run([cluster(replace(WELL, missing_links=["eu/eu-1"]))], "--wait=0")[0] == 0


def test_a_running_node_with_a_lost_link_needs_no_start(run):
    margins = Margins(spare_replicas=0, absent_replicas=["us-1"])
    reports = {"us/us-0": replace(WELL, margins=margins, missing_links=["us/us-1"]), "us/us-1": WELL}
    out = run([cluster() | summarize([{"region": "us", "state": "healthy"}], reports, {})])[1]
    assert "another node fails. Next: restore the links to us-1, and stop no other node" in out


def test_a_node_without_an_uplink_is_named_once_with_the_effects(run):
    far = replace(WELL, missing_links=["us/us-0"])
    cut = replace(
        WELL, missing_links=["eu/eu-0", "eu/eu-1"], detours={"eu/eu-0": "us-1"}, faults=["no_region"],
        links={"eu": Link(connected=False, lag_seconds=1.0, lag_changes=2, error="silent")},
    )  # fmt: skip
    health = [{"region": region, "state": "healthy"} for region in ("eu", "us")]
    summary = summarize(health, {"eu/eu-0": far, "eu/eu-1": far, "us/us-0": cut, "us/us-1": WELL}, {})
    code, out, _ = run([cluster() | summary], "--wait=0")
    assert code == 1
    assert out.partition("\n\n")[0] == (
        "node us/us-0 has no link to eu/eu-0, eu/eu-1: writes replicate through other nodes; its requests go through "
        "us-1; it leads only if no node is fitter. Next: restore the network path between us/us-0 and eu/eu-0, eu/eu-1"
    )


BUSY, STARVED = Margins(loop_running=0.95), Margins(loop_running=0.2, loop_waiting=0.75)


@pytest.mark.parametrize(
    ("backlog", "sender", "receiver", "said"),
    [
        ({"rate_limit": 1000}, Margins(), BUSY, "link_bytes_per_second of 1,000 allows. Next: raise"),
        ({"connected": False, "error": "refused"}, BUSY, BUSY, "the link is down (refused)"),
        ({"connected": False, "error_cause": "peer_clock_drift"}, Margins(), Margins(), "differs too much"),
        ({}, Margins(spare_replicas=-1, absent_replicas=["eu-1"]), Margins(), "no quorum to commit"),
        ({"unacked_bytes": 1 << 22}, BUSY, STARVED, "the receiver us-0 is short of CPU"),
        ({"unacked_bytes": 1 << 22}, Margins(), STARVED, "Next: give us-0 more cores"),
        ({"unsent_changes": 9}, BUSY, BUSY, "the sender eu-0 is short of CPU"),
        ({"unacked_bytes": 99}, Margins(), Margins(fsync_seconds=0.7), "an fsync takes 0.7 s at us-0"),
        ({"unacked_bytes": 99}, Margins(), Margins(paused_logs=["eu"]), "us-0 has paused the log"),
        ({"resync_progress": 0.5}, Margins(), Margins(), "resync, 50% done"),
        ({"unacked_bytes": 1 << 22}, Margins(), Margins(), "the network is too slow"),
        ({}, Margins(), Margins(), "neither end reports a cause"),
    ],
)
def test_lag_is_blamed_on_its_cause_and_not_on_the_region_that_it_degrades(run, backlog, sender, receiver, said):
    eu = replace(WELL, margins=sender, backlogs=[Backlog(to="us", seconds=20, **backlog)])
    late = "us/us-0: writes made in eu in the last 20 s, 5 changes or more, may be missing"
    code, out, _ = run([cluster(replace(WELL, margins=receiver), "degraded", [late], eu)], "--wait=0")
    assert (code, "region us is" in out) == (1, False)
    line = out.partition("\n\n")[0].splitlines()[-1]
    assert line.startswith("replication from eu to us is 20 s behind: ")
    assert said in line


def test_clocks_that_drift_apart_are_reported_before_they_stop_replication(run):
    for ahead_ms, said in ((200, "no problems"), (300, "the clock of eu/eu-0 is 300 ms ahead of that of us-0")):
        margins = Margins(clocks_ahead_ms={"eu/eu-0": ahead_ms}, clock_drift_ms_max=500)
        assert said in run([cluster(replace(WELL, margins=margins))])[1]


def test_the_status_has_cpu_use_stores_expelled_nodes_and_events(run):
    members = [
        {"region": "eu", "nodes": [{"node": "eu-0", "store": "00000000abcd", "state": "connected"}]},
        {"region": "ap", "nodes": [{"node": "ap-0", "store": None, "state": "expelled"}]},
    ]
    event = {"at_ms": 10**9, "region": "us", "after": "healthy", "signal": "all is well", "reasons": []}
    us = replace(WELL, vitals=Vitals(), margins=Margins(cpu_cores=1.2, loop_running=0.5))
    out = run([cluster(us) | {"members": members, "events": [event]}])[1]
    for text in ("120% (50%)", "00000000abcd", "expelled: ap/ap-0", "us is healthy: all is well"):
        assert text in out


def test_a_watch_prints_a_problem_once_when_it_begins_and_when_it_ends(run):
    def using(used):
        return cluster(replace(WELL, vitals=Vitals(memory_bytes=used, memory_limit_bytes=100))) | {"events": []}

    class Answers(list):
        def pop(self, index):
            if not self:
                raise KeyboardInterrupt
            return super().pop(index)

    _, out, _ = run(Answers([using(50), using(95), None, using(96), using(50)]), "--watch")
    began, ended = out.splitlines()[-2:]
    assert "uses 95% of its memory limit. Next: " in began
    assert ended.endswith("ended: node us-0 uses 96% of its memory limit")
