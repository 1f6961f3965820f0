"""With no setting, libraries produce and work in every region, through the loss of leaders, a link and the home.

programs/everywhere/journal.py describes the events that they record.
"""

import os
import shutil
import signal
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from itertools import pairwise
from typing import NamedTuple

import pytest

from tests.apps.running import HANG_SECONDS, PROGRAMS, installed, python_with, running, urls_of
from tests.cluster.failover.test_witness import FAILOVER_SECONDS, lost, wait_voting
from tests.cluster.processes import program
from tests.combination.cluster import Cluster
from tests.combination.network import Network
from tests.support import eventually

pytestmark = [pytest.mark.slow, pytest.mark.soak]

FOLDER = PROGRAMS / "everywhere"
HOME = "r0"
DELAY_SECONDS, LIMIT = 0.5, 4
CUT_SECONDS = 6.5  # redis-py and redis-rb time out after 5
# The home's last second, and the time that this test takes to destroy it.
LAST_SECONDS = 1.5
# A workflow that is older and has not finished is stuck.
IN_FLIGHT_SECONDS = 4
LIMIT_PERIOD_SECONDS = 2
# FastStream sleeps this long after a read has timed out.
BACKOFF_SECONDS = {"faststream": 5}
LOCKS = "locks_and_limits"


def commands_of(library, url, region, folder):
    """A library's programs in one region."""
    script = FOLDER / f"{library}_jobs.py"
    match library:
        case "celery":
            python = python_with("celery")
            worker = f"celery -A celery_jobs worker --concurrency=1 -n {region}"
        case "rq":
            python = python_with("rq")
            # RQ leaves a dependent job to its maintenance if another worker's transaction comes in between.
            worker = f"rq.cli worker --url={url} --maintenance-interval=2 --worker-ttl=17"
            worker += " --with-scheduler" * (region != HOME)  # the lock of a destroyed one lasts a minute
        case "dramatiq":
            python, worker = python_with("dramatiq"), "dramatiq dramatiq_jobs --processes=1 --threads=2"
        case "sidekiq":
            script = script.with_suffix(".rb")
            sidekiq = [program("sidekiq", "ruby-sidekiq"), f"--require={script}", "--concurrency=2"]
            return [[program("ruby", "ruby-sidekiq"), script], sidekiq]
        case "bullmq":
            (folder / "node_modules").symlink_to(installed("node/node_modules"))
            return [[program("node", "nodejs"), shutil.copy(script.with_suffix(".mjs"), folder)]]
        case "cacheops":
            return [[installed("frameworks/bin/python"), FOLDER / "cacheops_rows.py"]]
        case "locks_and_limits":
            return [[installed("limits/bin/python"), FOLDER / f"{LOCKS}.py"]]
        case _:
            return [[installed("frameworks/bin/python"), script]]
    return [[python, script], [python, "-m", *worker.split()]]


class Event(NamedTuple):
    name: str
    region: str
    at: float


class Library:
    """The programs of a library in all regions, and their journal."""

    def __init__(self, name, urls, folder, stack):
        self.name, self._journal, self.processes = name, folder / f"{name}.journal", {}
        self._journal.touch()
        for region, url in urls.items():
            (own := folder / f"{name}-{region}").mkdir()
            variables = {"REGION": region, "JOURNAL": str(self._journal), "PAUSE": str(folder / "pause")}
            variables |= {"PEER_URLS": " ".join(urls.values()), "PYTHONPATH": str(FOLDER)}
            self.processes[region] = [
                stack.enter_context(running(command, url, log=own / f"{number}.log", variables=variables))
                for number, command in enumerate(commands_of(name, url, region, own))
            ]

    def events(self, wanted):
        lines = (line.split() for line in self._journal.read_text().split("\n")[:-1])
        return [Event(name, region, float(at)) for event, name, region, at in lines if event == wanted]

    def resumed_at(self, since):
        """By region, when it first finished some work after a time."""
        work = self.events("held" if self.name == LOCKS else "ran")
        return {each.region: each.at for each in reversed(work) if each.at > since}

    def exits(self):
        return [
            (region, each.args) for region, own in self.processes.items() for each in own if each.poll() is not None
        ]

    def unfinished(self, lost_at=0):
        ran, excused = {each.name for each in self.events("ran")}, self._in_flight(lost_at)
        return sorted({each.name for each in self.events("sent")} - ran - excused)

    def faults(self, lost_at=0):
        """What one Redis would not have given. `lost_at`: when the home's region was destroyed."""
        began = {each.name: each.at for each in self.events("tried")}
        excused, runs = self._in_flight(lost_at), self.events("ran")
        runs = [each for each in runs if each.name.partition("/")[0] not in excused]
        found = [f"{name} ran {count} times" for name, count in Counter(x.name for x in runs).items() if count > 1]
        ran_at = {each.name: each.at for each in runs}
        for name, at in ran_at.items():
            if name.endswith("delayed") and at < began[name] + DELAY_SECONDS - 0.01:
                found.append(f"{name} ran early")
            if name.endswith("flow") and not all(ran_at.get(f"{name}/{part}", at + 1) <= at for part in (0, 1)):
                found.append(f"{name} ran before its parts")
        turns = sorted(tuple(map(float, each.name.split("/"))) for each in self.events("held"))
        found += [f"two holders at {since}" for (_, until), (since, _) in pairwise(turns) if since < until]
        for name, count in Counter(each.name for each in self.events("granted")).items():
            age = lost_at - int(name.partition("/")[0])
            if count > LIMIT and not 0 < age < LIMIT_PERIOD_SECONDS + LAST_SECONDS:
                found.append(f"the limiter {name} granted {count} hits")
        return found

    def _in_flight(self, lost_at):
        """The workflows that had not finished when the home's last second began."""
        finished = {each.name for each in self.events("ran") if each.at < lost_at - LAST_SECONDS}
        recent = {each.name for each in self.events("tried") if lost_at - IN_FLIGHT_SECONDS < each.at < lost_at}
        return recent - finished


@contextmanager
def deployed(folder, sizes):
    with closing(Network()) as network, closing(Cluster(folder, sys.executable, network, [], [])) as cluster:
        for number, size in enumerate(sizes):
            cluster.add(f"r{number}", size)
        if len(sizes) == 2:
            cluster.add_witness(in_node_settings=True)
        cluster.start(cluster.nodes)
        cluster.wait_ready()
        # Any region may have claimed the home.
        if eventually(lambda: home_of(cluster), seconds=HANG_SECONDS) != HOME:
            cluster.must("home", "move", "--ordered", "all", HOME, at=HOME)
            cluster.must("home", "clear", "--ordered", "all", at=HOME)
        yield cluster
        assert not [name for name, log in cluster.logs().items() if "Traceback" in log]


def home_of(cluster):
    homes = cluster.get(cluster.first_up("r1"), "/v1/homes/ordered")
    return next((each["region"] for each in homes if each["failover"] == "automatic"), None)


def wait_for_nothing(libraries, observe):
    """Wait until `observe` finds nothing in any library."""
    deadline = time.monotonic() + HANG_SECONDS / 2
    while (found := {each.name: seen for each in libraries if (seen := observe(each))}) and time.monotonic() < deadline:
        time.sleep(0.25)
    assert found == {}


def wait_for_work(libraries, since):
    """Wait until every region's workers have finished something after a time."""
    wait_for_nothing(libraries, lambda each: each.processes.keys() - each.resumed_at(since).keys())


def pause_and_check(libraries, folder, lost_at=0):
    (folder / "pause").touch()
    time.sleep(1)
    wait_for_nothing(libraries, lambda each: each.unfinished(lost_at))
    time.sleep(2)
    assert {each.name: found for each in libraries if (found := each.faults(lost_at) + each.exits())} == {}


@pytest.mark.parametrize("sizes", [(3, 3), (3, 1, 1)], ids=["witness", "three regions"])
@pytest.mark.parametrize(
    "names", [f"celery bullmq {LOCKS}", "rq dramatiq sidekiq", "taskiq faststream docket cacheops"]
)
def test_no_job_is_lost_or_repeated_and_workers_outlive_the_home(tmp_path, monkeypatch, names, sizes):
    # On a saturated host, the imports of a restarting node with a higher priority would starve the serving ones.
    monkeypatch.setattr("tests.combination.cluster.STARTING_NICENESS", 0)
    with deployed(tmp_path, sizes) as cluster, ExitStack() as stack:
        leaders = [cluster.leader(region) for region in cluster.regions if len(cluster.up(region)) > 1]
        # A leader's own clients lose their replies with it, as they do with one Redis.
        nodes = [next(node for node in cluster.up(region) if node not in leaders) for region in cluster.regions]
        urls = dict(zip(cluster.regions, urls_of(nodes), strict=True))
        libraries = [Library(name, urls, tmp_path, stack) for name in names.split()]
        wait_for_work(libraries, time.time())
        for leader in leaders:
            cluster.kill([leader])
            wait_for_work(libraries, time.time() + 1)
            cluster.start([leader])
            cluster.wait_ready()
        with lost(cluster, "cut", HOME, "r1"):
            time.sleep(CUT_SECONDS)
        wait_for_work(libraries, time.time())
        pause_and_check(libraries, tmp_path)

        (tmp_path / "pause").unlink()
        wait_voting(cluster) if cluster.witness else cluster.wait_voters()
        wait_for_work(libraries, time.time() + IN_FLIGHT_SECONDS)
        assert home_of(cluster) == HOME
        for process in [process for each in libraries for process in each.processes.pop(HOME)]:
            os.killpg(process.pid, signal.SIGKILL)
        cluster.kill(cluster.up(HOME))
        lost_at = time.time()
        wait_for_work(libraries, lost_at + 2)
        # A lock that the destroyed region held has to expire first.
        pauses = {x.name: max(x.resumed_at(lost_at + 2).values()) - lost_at for x in libraries if x.name != LOCKS}
        print("seconds until the workers resumed:", pauses)
        time.sleep(3)
        pause_and_check(libraries, tmp_path, lost_at)
        assert max(pause - BACKOFF_SECONDS.get(name, 0) for name, pause in pauses.items()) < FAILOVER_SECONDS
