"""Job queues with the same configuration in three regions run every job once, if their database is regional."""

from contextlib import ExitStack

import pytest

from tests.apps.running import HANG_SECONDS, python_with, run, running
from tests.apps.test_failover import JOBS_PER_PHASE, LOGGED_ERROR, programs_of
from tests.cluster.consistency.test_regional_databases import make_regional, stored_keys
from tests.cluster.processes import HOST, REGIONS, client, running_lab
from tests.support import eventually

pytestmark = [pytest.mark.slow, pytest.mark.soak]

# The workers have the same name in every region.
PING = "from celery_app import app; assert app.control.ping(timeout=5) == [{'celery@first': {'ok': 'pong'}}]"


@pytest.mark.parametrize("library", ["celery", "bullmq"])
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
