"""Unchanged libraries with their presets, and some that have none, in three regions, through a partition."""

import json
import shutil
from contextlib import ExitStack

import pytest

from tests.apps.running import HANG_SECONDS, PROGRAMS, installed, programs_of, python_with, run, running
from tests.apps.test_regional import PING
from tests.cluster.processes import HOST, REGIONS, client, everwrite, http_get, program, running_lab, running_node
from tests.support import eventually

pytestmark = [pytest.mark.slow, pytest.mark.soak]

# What the test programs record about their jobs.
RECORDS = ("runs", "workers", "produced", "stop")
FRAMEWORKS = "frameworks/bin/python"


class Site:
    def __init__(self, lab, folder):
        self.lab, self.folder, self.clients = lab, folder, lab.clients()
        self.urls = [f"redis://{HOST}:{lab.port(region)}/0" for region in REGIONS]

    def tool(self, *arguments):
        return everwrite(*arguments, f"--node={HOST}:{self.lab.port(REGIONS[0], 'http')}", cwd=self.folder).stdout

    def apply(self, *names):
        self.tool("preset", "apply", *names)
        self.settle()

    def settle(self):
        ports = [self.lab.port(region, "http") for region in REGIONS]
        eventually(lambda: len({json.loads(http_get(port, "/v1/config")[1])["version"] for port in ports}) == 1)
        # Nodes grant no lease to a home in their first seconds.
        eventually(lambda: all(each["written_here"] for each in json.loads(http_get(ports[0], "/v1/homes")[1])))

    def cut(self):
        for region in REGIONS[:-1]:
            self.lab.control("cut", region, REGIONS[-1])

    def heal(self):
        self.lab.heal()
        for each in self.clients:
            each.incr("barrier")
            eventually(lambda each=each: each.execute_command("WAIT", 2, 1000) == 2)

    def kill(self):
        self.clients[-1].close()
        self.lab.control("kill", REGIONS[-1])

    def restart(self):
        self.lab.control("start", REGIONS[-1])
        self.lab.background.wait_ready([self.lab.port(REGIONS[-1], "http")])
        self.heal()

    def play(self, *command):
        """Run a scenario, and serve its calls of `network`."""
        with running(command, *self.urls, variables={"REQUESTS": str(self.folder)}) as process:

            def has_ended():
                for action in (self.cut, self.heal, self.kill, self.restart):
                    if (request := self.folder / action.__name__).exists():
                        action()
                        request.unlink()
                return process.poll() is not None

            eventually(has_ended, seconds=HANG_SECONDS)
            assert process.returncode == 0

    def assert_recognised(self, *names):
        found = json.loads(everwrite("preset", "suggest", self.urls[0], "--output=json", cwd=self.folder).stdout)
        assert found["arguments"] == [*names]
        assert all(each.startswith((*RECORDS, "barrier")) for each in found["unknown"]), found["unknown"]


@pytest.fixture
def site(tmp_path):
    with running_lab(tmp_path) as lab:
        site = Site(lab, tmp_path)
        # The scenarios isolate the last region, which must not be the home.
        site.tool("home", "move", "--ordered", "all", REGIONS[0])
        yield site


@pytest.mark.parametrize("library", ["celery", "bullmq", "rq", "sidekiq"])
def test_every_job_runs_once_in_its_region(site, library):
    producer, (worker, _) = programs_of(library, site.folder)
    site.apply(library, *(f"{library}={name}" for name in RECORDS))
    with ExitStack() as stack:
        for url in site.urls:
            stack.enter_context(running(worker, url))
        producers = [stack.enter_context(running(producer, url)) for url in site.urls]
        for step in (site.cut, site.heal, lambda: [each.set("stop", 1) for each in site.clients]):
            goals = [(each, each.hlen("runs") + 10) for each in site.clients]
            eventually(lambda goals=goals: all(each.hlen("runs") >= at for each, at in goals), seconds=HANG_SECONDS)
            step()
        assert [each.wait(HANG_SECONDS) for each in producers] == [0] * 3
        for url, each in zip(site.urls, site.clients, strict=True):
            assert each.hgetall("runs") == {b"%d" % number: b"1" for number in range(int(each.get("produced")))}
            assert each.smembers("workers") == {url.encode()}
        if library == "celery":
            run([python_with(library), "-c", PING], site.urls[0])
        site.assert_recognised(library)


def test_the_suggestion_fits_a_celery_site_with_priorities_in_another_database(site):
    producer, (worker, _) = programs_of("celery", site.folder)
    variables = {"SEPARATOR": ":", "QUEUE": "emails", "JOBS": "30"}
    urls = [url.removesuffix("0") + "5" for url in site.urls]
    with running_node(site.folder) as old, client(old.redis_port, db=5) as source:
        url = f"redis://{HOST}:{old.redis_port}/5"
        with running(worker, url, variables=variables):
            eventually(lambda: source.exists("_kombu.binding.celery.pidbox"), seconds=HANG_SECONDS)
            found = json.loads(everwrite("preset", "suggest", url[:-2], "--output=json", cwd=site.folder).stdout)
    assert found["arguments"] == ["celery", "celery=emails"]
    site.apply(*found["arguments"], "celery=workers")
    with ExitStack() as stack:
        far = stack.enter_context(client(site.lab.port(REGIONS[-1]), db=5))
        for url in urls:
            stack.enter_context(running(worker, url, variables=variables))
        eventually(lambda: far.exists("_kombu.binding.celery.pidbox"), seconds=HANG_SECONDS)
        with running(producer, urls[0], variables=variables) as sender:
            assert sender.wait(HANG_SECONDS) == 0
        eventually(lambda: far.hlen("runsemails") == 30, seconds=HANG_SECONDS)
        run([python_with("celery"), "-c", PING], urls[0], variables=variables)
        assert (far.hvals("runsemails"), far.smembers("workers")) == ([b"1"] * 30, set())


@pytest.mark.parametrize(("broker", "queue"), [("ListQueueBroker", "taskiq"), ("RedisStreamBroker", "mails")])
def test_taskiq(site, broker, queue):
    site.apply(f"taskiq={queue}")
    site.play(installed(FRAMEWORKS), "taskiq_regions.py", broker, queue)
    if queue == "mails":
        site.assert_recognised("taskiq", "taskiq=mails")


def test_faststream(site):
    site.apply("faststream=orders", "faststream=mails")
    site.play(installed(FRAMEWORKS), "faststream_regions.py")
    site.assert_recognised("faststream=orders")


@pytest.mark.parametrize(("name", "argument"), [("docket", "pydocket"), ("shop", "pydocket=shop:")])
def test_docket(site, name, argument):
    site.apply(argument)
    site.play(installed(FRAMEWORKS), "docket_regions.py", name)
    site.assert_recognised(argument)


@pytest.mark.parametrize("prefix", ["", "ops:"])
def test_cacheops_needs_no_preset(site, prefix):
    site.play(installed(FRAMEWORKS), "cacheops_regions.py", "classic", prefix, "0")


def test_cacheops_insideout(site):
    site.apply("django-cacheops-insideout=ops:")
    site.play(installed(FRAMEWORKS), "cacheops_regions.py", "insideout", "ops:", "0")
    site.assert_recognised("django-cacheops-insideout=ops:")


def test_cacheops_insideout_without_a_prefix_is_local_with_its_database(site):
    site.tool("config", "set", "databases.1.ordering=local")
    site.apply("django-cacheops-insideout")
    site.play(installed(FRAMEWORKS), "cacheops_regions.py", "insideout", "", "1")
    site.assert_recognised("django-cacheops-insideout")


def test_one_scheduler_sends_periodic_tasks(site):
    beat = [python_with("redbeat"), "-m", "celery", "-A", "redbeat_app", "beat", "-S", "redbeat.RedBeatScheduler"]
    beat += ["--max-interval=2", "--loglevel=debug"]
    site.apply("celery")
    log, first = site.folder / "beat.log", site.clients[0]
    with ExitStack() as stack:
        stack.enter_context(running(beat, site.urls[0]))
        eventually(lambda: first.llen("celery"), seconds=HANG_SECONDS)
        for url in site.urls[1:]:
            stack.enter_context(running(beat, url, log=log))
        eventually(lambda: log.read_text().count("Acquiring lock") == 2, seconds=HANG_SECONDS)
        # Longer than the lock's TTL of 10 s, after which the isolated region would otherwise take it.
        for step, ticks in ((site.cut, 30), (site.heal, 4)):
            step()
            goal = first.llen("celery") + ticks
            eventually(lambda goal=goal: first.llen("celery") >= goal, seconds=HANG_SECONDS)
        assert [each.llen("celery") for each in site.clients[1:]] == [0, 0]


def test_django(site):
    site.apply("django-cache", "django-sessions")
    site.play(python_with("django"), "django_regions.py")
    site.assert_recognised("django-cache", "django-sessions")


@pytest.mark.parametrize("library", ["express-session", "socket.io"])
def test_node_servers(site, library):
    (site.folder / "node_modules").symlink_to(installed("node/node_modules"))
    if library == "express-session":
        site.apply(library)
    site.play(program("node", "nodejs"), shutil.copy(PROGRAMS / "web_regions.mjs", site.folder), library)


@pytest.mark.parametrize("mode", ["strict", "approximate"])
def test_a_rate_limit_is_not_multiplied(site, mode):
    if mode == "approximate":
        site.apply("limits")
    site.play(installed("limits/bin/python"), "rate_limits_regions.py", mode)
    site.assert_recognised("limits")


def test_a_langgraph_conversation_outlives_its_region(site):
    site.apply("langgraph")
    site.play(installed("redisvl/bin/python"), "langgraph_regions.py")
    site.assert_recognised("langgraph")
