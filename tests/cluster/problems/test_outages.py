"""After each kind of loss, the commands that status prints restore full service and then the normal state."""

import json
import re
import shlex
import shutil
from contextlib import ExitStack

import pytest

from everwrite.server.common.settings import certs
from tests.cluster.problems.site import NAMES, SECONDS, clears
from tests.cluster.processes import Node
from tests.support import eventually

OK = b"+OK\r\n"
# They count past events, or depend on the machine.
UNRELATED = "errors", "write-timeouts", "cpu", "disk-space", "memory", "leases"


def prepare(site, home):
    """Give a region the homes, the configuration's leadership and three waiting jobs."""
    site.asked, region = home, home.rpartition("-")[0]
    site.must("config", "set", "buckets.jobs:.scope=regional")
    site.must("config", "lead", region)
    site.must("home", "move", "manual:", region, "--failover=manual")
    site.must("home", "move", "default:", region)
    site.must("home", "move", "--ordered", "all", region)
    site.ask(home, "ACL", "SETUSER", "shop", "on", ">secret", "~*", "&*", "+@all", "-@dangerous", "db=0,1")
    eventually(lambda: site.ask(home, "RPUSH", "jobs:mail", 1, 2, 3) == b":3\r\n")
    site.must("region", "converged")
    site.wait_healthy()
    status = json.loads(site.must("status", "--output=json"))
    if len(status["regions"]) + bool(status["witness"]) > 2:
        eventually(lambda: str(ownership(site)).count("automatic") == 2, seconds=SECONDS)


def ownership(site):
    homes = [site[site.asked].http("GET", path)[1] for path in ("/v1/homes", "/v1/homes/ordered")]
    fields = "prefix", "name", "region", "failover", "pinned"
    return [[each.get(field) for field in fields] for body in homes for each in json.loads(body)]


def serves(site):
    """Whether every kind of write works at the node that is asked."""
    commands = [("SET", key, 1) for key in ("plain", "manual:1", "default:1", "jobs:own")] + [("SET", "plain", 2, "XX")]
    with site[site.asked].connect() as peer:
        return all(peer.ask(*command) == OK for command in commands)


def operate(site, until, by_hand=None):
    """Run every command that status prints, and the steps `by_hand`, until a condition holds. None may be refused."""
    ran, problems = [], []

    def has_ended():
        problems[:] = [each for each in site.problems() if each["name"] not in UNRELATED]
        if until(problems):
            return True
        for text in (each["advice"] or each["cause"] for each in problems):
            for pattern, step in (by_hand or {}).items():
                if found := re.search(pattern, text):
                    step(*found.groups())
            if lines := re.findall(r"`everwrite (?!status|operations)([^`]+)`", text):
                for line in lines:
                    ran.append(line)
                    site.must(*shlex.split(line))
                break
        return False

    try:
        eventually(has_ended, seconds=SECONDS)
    except AssertionError as error:
        raise AssertionError(f"after {ran}: {problems}") from error
    return ran


def resumed(problems):
    return not any(each["name"] == "stopped" and "GLOBAL_QUORUM" not in each["cause"] for each in problems)


def normalize(site, by_hand=None):
    """Follow all advice until no problem is left. Returns the commands."""
    steps = {
        rf"start (?:or resume )?{NAMES}": lambda names: site.start(*re.findall(r"[\w-]+-\d+", names)),
        "restore the (?:network path|links)": site.links.heal,
    }
    return operate(site, lambda problems: not problems, steps | (by_hand or {}))


def add_witness(site, stack):
    files = certs.make_node(site.folder / "certs", region="tie", node="tie-0")
    (site.folder / "tie-0").mkdir()
    options = f"--certs-ca={files.ca}", f"--certs-cert={files.cert}", f"--certs-key={files.key}"
    witness = Node(site.folder / "tie-0", "--region=tie", "--roles=witness", *options)
    stack.callback(witness.end)
    witness.launch()
    site.must("config", "set", f"replication.witness=tie@127.0.0.1:{witness.peer_port}")
    eventually(
        lambda: (json.loads(site.must("status", "--output=json"))["witness"] or {}).get("votes"), seconds=SECONDS
    )
    return witness


@pytest.mark.soak
@pytest.mark.parametrize("shape", ["two regions", "a witness", "three regions", "two of three"])
def test_a_lost_region(site, shape):
    with ExitStack() as stack:
        site.build("eu-0", "us-0", *["ap-0"] * ("three" in shape))
        if shape == "a witness":
            add_witness(site, stack)
        prepare(site, "us-0")
        site.asked = "eu-0"
        before = ownership(site)
        site.stop("us-0", *["ap-0"] * (shape == "two of three"))
        site.see("stopped", "regional keys in database 0 of us")
        first = site.must("status").splitlines()[0]
        assert first.startswith("stopped for the clients of ")
        assert re.search(r"writes to manual:.*`everwrite region take-over", site.must("status"))
        assert "home move" not in site.must("status")

        assert "region take-over us" + " --force" * shape.startswith("two") in operate(site, resumed)
        eventually(lambda: serves(site), seconds=SECONDS)
        site.must("config", "set", "regions.eu.weight=0.5")
        assert "`everwrite" not in str(site.named("takeover") + site.named("region"))
        alias = re.search(r"run its workers in eu on database (\d+)", site.must("status"))[1]
        worker = stack.enter_context(site["eu-0"].connect())
        assert [worker.ask("AUTH", "shop", "secret"), worker.ask("SELECT", alias)] == [OK, OK]
        eventually(lambda: worker.ask("LPOP", "jobs:mail") == b"$1\r\n1\r\n")

        ran = normalize(site, {f"stop the clients of database {alias} in eu": worker.sock.close})
        assert "region restore us" in ran
        # A home that has failed over by itself stays where it is.
        assert [row[3:] for row in ownership(site)] == [row[3:] for row in before]
        assert [row for row in before if row[3] == "manual" and row not in ownership(site)] == []
        assert site.ask("us-0", "LRANGE", "jobs:mail", 0, -1) == b"*2\r\n$1\r\n2\r\n$1\r\n3\r\n"
        eventually(lambda: serves(site), seconds=SECONDS)


@pytest.mark.slow
@clears("stopped")
def test_a_takeover_shows_its_plan_and_needs_a_region_that_is_down(site):
    site.build("eu-0", "us-0").must("home", "move", "orders:", "us")
    refused = site.run("region", "take-over", "us")
    assert "us is not a region that is down" in str(refused.exception)
    site.stop("us-0")
    problem = site.see("stopped", "region us does not answer")
    plan = site.must("region", "take-over", "us", "--dry-run")
    assert "plan: make eu the home of orders:; unreplicated writes of us are set aside\n" in plan
    assert "writes to orders:" in site.see("stopped", "region us does not answer")["cause"]
    site.follow(problem)
    assert site.ask("eu-0", "SET", "orders:1", 1) == OK
    assert "start us/us-0" in str(site.run("region", "restore", "us").exception)
    site.start("us-0")
    site.see_end("stopped")


@pytest.mark.soak
def test_writes_that_a_takeover_has_set_aside_are_reported(site):
    prepare(site.build("eu-0", "us-0"), "us-0")
    site.links.cut("eu-0", "us-0")
    assert site.ask("us-0", "RPUSH", "jobs:mail", "late") == b":4\r\n"
    site.stop("us-0")
    site.links.heal()
    site.asked = "eu-0"
    site.see("stopped", "regional keys")
    operate(site, resumed)
    assert {"conflicts list --unreplicated", "database discard 0 us"} <= {*normalize(site)}


@pytest.mark.soak
@pytest.mark.parametrize("third", ["ap-0", "witness"])
def test_a_lost_link(site, third):
    with ExitStack() as stack:
        site.build("eu-0", "us-0", *[third] * (third != "witness"))
        if third == "witness":
            add_witness(site, stack)
        prepare(site, "us-0")
        site.asked = "eu-0"
        site.links.cut("eu-0", "us-0")
        if third == "witness":
            problem = site.see("stopped", "for the clients of eu, because they do not reach the home us")
            assert problem["advice"] == "restore the network path between eu and us"
        else:
            eventually(lambda: "restore the network path between eu and us" in str(site.problems()), seconds=SECONDS)
            assert serves(site)
            assert not site.named("stopped")
        assert site.run("region", "take-over", "us").exit_code == 1
        assert normalize(site) == []
        eventually(lambda: serves(site), seconds=SECONDS)


@pytest.mark.soak
def test_a_lost_witness_alone_and_with_a_region(site):
    with ExitStack() as stack:
        witness = add_witness(site.build("eu-0", "us-0"), stack)
        prepare(site, "eu-0")
        before = ownership(site)
        start = {"start tie": lambda: witness.is_running or witness.launch()}
        witness.end()
        site.see("witness")
        assert (site.named("stopped"), serves(site)) == ([], True)
        assert re.search(r"tie/@witness +- +-", site.must("upgrade", "status"))
        assert normalize(site, start) == []
        assert re.search(r"tie/@witness +0\.\d+ +-", site.must("upgrade", "status"))

        witness.end()
        site.stop("us-0")
        site.see("stopped", "region us does not answer")
        assert operate(site, resumed) == ["region take-over us --force"]
        eventually(lambda: serves(site), seconds=SECONDS)
        assert normalize(site, start) == ["region restore us"]
        eventually(lambda: ownership(site) == before, seconds=SECONDS)


@pytest.mark.soak
@pytest.mark.parametrize("lost", ["a node", "its disk", "a quorum"])
def test_a_lost_node(site, lost):
    prepare(site.build("eu-0", "us-0", "us-1", "us-2"), "us-0")
    site.asked = "eu-0"
    site.stop("us-0", *["us-1"] * (lost == "a quorum"))
    site.see("node-down")
    if lost == "a quorum":
        assert site.see("stopped", "their home us has no quorum")["advice"] == "start us-0, us-1"
    else:
        eventually(lambda: serves(site), seconds=SECONDS)
        assert site.named("stopped") == []
    if lost == "its disk":
        shutil.rmtree(site.folder / "us-0")
    normalize(site)
    eventually(lambda: serves(site), seconds=SECONDS)
    assert site.ask("us-0", "LLEN", "jobs:mail") == b":3\r\n"
