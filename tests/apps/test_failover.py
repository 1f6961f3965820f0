"""Job queues with their default settings notice no leader crash. EVERWRITE_TEST_KILLS sets the number of crashes."""

import os
import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.apps.running import HANG_SECONDS, Command, leader_last, programs_of, running, urls_of
from tests.cluster.processes import Region, running_region
from tests.support import eventually

pytestmark = [pytest.mark.slow, pytest.mark.soak]

KILLS = int(os.environ.get("EVERWRITE_TEST_KILLS", "20"))
JOBS_PER_PHASE = 30
# A library may log an error and carry on.
LOGGED_ERROR = re.compile(r"Traceback|Error|ERROR|CRITICAL|TIMEOUT|UNAVAILABLE|Connection to \w+ lost")


def run_through_a_kill(region: Region, producer: Command, workers: list[Command], log: Path) -> None:
    """Run the programs at the followers while the leader is killed and returns."""
    *followers, leader = leader_last(region)
    urls = urls_of(followers)
    with followers[0].client() as client, ExitStack() as stack:
        client.flushall()
        programs = zip((*workers, producer), (*urls, urls[0]), strict=True)
        *working, producing = (stack.enter_context(running(command, url, log=log)) for command, url in programs)

        def wait_for_jobs() -> None:
            client.delete("workers")
            goal = client.hlen("runs") + JOBS_PER_PHASE

            def both_workers_run_jobs() -> bool:
                assert [each.poll() for each in (*working, producing)] == [None] * 3, "a program has exited"
                return client.hlen("runs") >= goal and client.scard("workers") == len(working)

            eventually(both_workers_run_jobs, seconds=HANG_SECONDS)

        wait_for_jobs()
        leader.end()
        wait_for_jobs()
        leader.start()
        region.wait_whole()
        wait_for_jobs()
        client.set("stop", 1)
        assert producing.wait(HANG_SECONDS) == 0
        assert client.hgetall("runs") == {b"%d" % number: b"1" for number in range(int(client.get("produced")))}
        assert [each.poll() for each in working] == [None] * 2
        assert not [line for line in log.read_text(errors="replace").splitlines() if LOGGED_ERROR.search(line)]


@pytest.mark.parametrize("library", ["celery", "rq", "bullmq"])
def test_every_job_runs_once_and_no_client_sees_an_error(library, tmp_path):
    assert KILLS > 0
    producer, workers = programs_of(library, tmp_path)
    with running_region(tmp_path) as region:
        # Any follower may lead next, so the programs start anew for each kill.
        for kill in range(KILLS):
            run_through_a_kill(region, producer, workers, tmp_path / f"programs-{kill}.log")
