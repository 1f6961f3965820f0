"""Job queues with the same configuration in three regions run every job once, if their database is regional."""

from contextlib import ExitStack

import pytest

from tests.apps.running import HANG_SECONDS, programs_of, python_with, run, running
from tests.apps.test_failover import JOBS_PER_PHASE, LOGGED_ERROR
from tests.cluster.consistency.test_regional_databases import make_regional, stored_keys
from tests.cluster.consistency.test_takeover import done, isolate, start
from tests.cluster.processes import HOST, REGIONS, client, running_lab
from tests.support import eventually

pytestmark = [pytest.mark.slow, pytest.mark.soak]

LIBRARIES = ["celery", "bullmq", "sidekiq"]
BACKLOG = 600
# The jobs that a worker has in progress, and of them those that the library loses when the worker dies.
CONCURRENCY = {"celery": 2, "bullmq": 1, "sidekiq": 2}
LOST_WITH_A_WORKER = {"celery": 2, "bullmq": 0, "sidekiq": 2}
# The keys of jobs that have yet to finish.
PENDING = {
    "celery": ["celery", "unacked"],
    "bullmq": ["bull:jobs:wait", "bull:jobs:active"],
    "sidekiq": ["queue:default"],
}
# The workers have the same name in every region.
PING = "from celery_app import app; assert app.control.ping(timeout=5) == [{'celery@first': {'ok': 'pong'}}]"


@pytest.mark.parametrize("library", LIBRARIES)
def test_every_job_runs_once_on_healthy_links_and_through_a_partition(library, tmp_path):
    producer, (worker, _) = programs_of(library, tmp_path)
    log = tmp_path / "programs.log"
    with running_lab(tmp_path, wan=True) as lab, ExitStack() as stack:
        make_regional(lab.port("us-east", "http"))
        urls = [f"redis://{HOST}:{lab.port(region)}/1" for region in REGIONS]
        clients = [stack.enter_context(client(lab.port(region), db=1)) for region in REGIONS]
        working = [stack.enter_context(running(worker, url, log=log)) for url in urls]
        producing = [stack.enter_context(running(producer, url, log=log)) for url in urls]

        def wait_for_jobs() -> None:
            goals = [each.hlen("runs") + 3 * JOBS_PER_PHASE for each in clients]

            def all_regions_run_jobs() -> bool:
                assert [each.poll() for each in (*working, *producing)] == [None] * 6, "a program has exited"
                return all(each.hlen("runs") >= goal for each, goal in zip(clients, goals, strict=True))

            eventually(all_regions_run_jobs, seconds=HANG_SECONDS)

        for step in (lab.cut_all, lab.heal, lambda: None):
            wait_for_jobs()
            step()
        for each in clients:
            each.set("stop", 1)
        assert [each.wait(HANG_SECONDS) for each in producing] == [0] * 3
        eventually(
            lambda: {stored_keys(each) for each in clients} == {sum(each.dbsize() for each in clients)},
            what="the standby copies",
        )
        for url, each in zip(urls, clients, strict=True):
            assert each.hgetall("runs") == {b"%d" % number: b"1" for number in range(int(each.get("produced")))}
            assert each.smembers("workers") == {url.encode()}
        print("jobs by region:", [each.hlen("runs") for each in clients])
        if library == "celery":
            run([python_with(library), "-c", PING], urls[0])
            assert [each.keys("*.reply.celery.pidbox") for each in clients[1:]] == [[], []]
        assert not [line for line in log.read_text(errors="replace").splitlines() if LOGGED_ERROR.search(line)]


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_killed_region_is_drained_after_a_takeover(library, tmp_path):
    producer, (worker, _) = programs_of(library, tmp_path)
    with running_lab(tmp_path, wan=True) as lab, ExitStack() as stack:
        make_regional(lab.port("us-east", "http"))
        url, holder_url = f"redis://{HOST}:{lab.port('apac')}/1", f"redis://{HOST}:{lab.port('us-east')}/9"
        apac = stack.enter_context(client(lab.port("apac"), db=1))
        run(["env", f"JOBS={BACKLOG}", *producer], url)
        apac.set("replicated", 1)
        assert apac.execute_command("WAIT", 2, 60_000) == 2
        with running(["env", "JOB_SECONDS=0.1", *worker], url):
            eventually(lambda: apac.hlen("runs") >= 20, seconds=HANG_SECONDS)
            # The cut stands for replication lag.
            isolate(lab, "apac")
            goal = apac.hlen("runs") + 10
            eventually(lambda: apac.hlen("runs") >= goal, seconds=HANG_SECONDS)
        ran_in_apac = apac.hgetall("runs")
        lab.control("kill", "apac")
        lab.heal()

        done(lab, "us-east", "take-over", alias=9)
        holder = stack.enter_context(client(lab.port("us-east"), db=9))
        known = holder.hgetall("runs")
        in_lag = ran_in_apac.keys() - known.keys()
        assert 10 <= len(in_lag) <= len(ran_in_apac) < BACKLOG

        def is_drained() -> bool:
            return not holder.exists(*PENDING[library]) and holder.hlen("runs") >= BACKLOG - LOST_WITH_A_WORKER[library]

        # Celery's default would leave the dead worker's prefetched jobs for an hour.
        with running(["env", "VISIBILITY_SECONDS=1", *worker], holder_url) as draining:
            eventually(is_drained, seconds=HANG_SECONDS)
            draining.terminate()
            draining.wait(HANG_SECONDS)
        runs = holder.hgetall("runs")
        ran_here = {number for number, count in runs.items() if int(count) > int(known.get(number, 0))}
        repeats, missing = ran_here & ran_in_apac.keys(), BACKLOG - len(runs.keys() | ran_in_apac.keys())
        print(f"{len(ran_in_apac)} ran in apac, {len(in_lag)} in the lag; {len(repeats)} repeats, {missing} missing")
        assert missing <= LOST_WITH_A_WORKER[library]
        assert len(repeats - in_lag) <= CONCURRENCY[library]
        assert [int(runs[number]) - int(known.get(number, 0)) for number in ran_here] == [1] * len(ran_here)

        # The returning region's worker finds none of its old jobs.
        start(lab, "apac")
        holder.connection_pool.disconnect()
        done(lab, "apac", "hand-back")
        apac.connection_pool.disconnect()
        with running(worker, url):
            run(["env", "JOBS=1", *producer], url)
            eventually(lambda: apac.hget("runs", "0") != runs[b"0"], seconds=HANG_SECONDS)
        assert apac.hgetall("runs") == runs | {b"0": b"%d" % (int(runs[b"0"]) + 1)}


@pytest.mark.parametrize("library", LIBRARIES)
def test_regions_that_share_a_queue_run_every_job_once(library, tmp_path):
    producer, (worker, _) = programs_of(library, tmp_path)
    with running_lab(tmp_path, regions=2) as lab, ExitStack() as stack:
        urls = [f"redis://{HOST}:{lab.port(region)}/1" for region in lab.regions]
        clients = [stack.enter_context(client(lab.port(region), db=1)) for region in lab.regions]
        for url in urls:
            stack.enter_context(running(worker, url, variables={"JOB_SECONDS": "0.2"}))
        run(["env", "JOBS=100", *producer], urls[0])
        eventually(lambda: all(each.hlen("runs") == 100 for each in clients), seconds=HANG_SECONDS)
        assert [each.hvals("runs") for each in clients] == [[b"1"] * 100] * 2
        assert clients[0].smembers("workers") == {url.encode() for url in urls}
