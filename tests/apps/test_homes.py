"""Job queues with a home: workers in other regions outlive its absence, without a restart."""

from contextlib import ExitStack, suppress

import pytest
import redis

from tests.apps.running import HANG_SECONDS, programs_of, running
from tests.apps.test_failover import JOBS_PER_PHASE
from tests.cluster.processes import HOST, client, everwrite, running_lab
from tests.support import eventually

pytestmark = [pytest.mark.slow, pytest.mark.soak]

HOME, OTHERS = "apac", ("us-east", "eu-west")


def is_written(connection):
    with suppress(redis.RedisError):
        return connection.set("resumed", 1)


@pytest.mark.parametrize("failover", ["automatic", "manual"])
@pytest.mark.parametrize("library", ["celery", "bullmq"])
def test_workers_resume_after_the_home_was_away(library, failover, tmp_path):
    producer, workers = programs_of(library, tmp_path)
    with running_lab(tmp_path, wan=True) as lab, ExitStack() as stack:
        move = f"home move --database 1 {HOME} --failover {failover} --node={HOST}:{lab.port(HOME, 'http')}"
        eventually(lambda: everwrite(*move.split(), cwd=tmp_path, check=False).returncode == 0)
        urls, log = [f"redis://{HOST}:{lab.port(region)}/1" for region in OTHERS], tmp_path / "programs.log"
        working = [stack.enter_context(running(*each, log=log)) for each in zip(workers, urls, strict=True)]
        observer = stack.enter_context(client(lab.port(OTHERS[0]), db=1))

        def run_jobs():
            observer.delete("runs", "workers", "produced")
            with running(["env", f"JOBS={JOBS_PER_PHASE}", *producer], urls[0], log=log) as producing:
                assert producing.wait(HANG_SECONDS) == 0
            eventually(lambda: observer.hlen("runs") == JOBS_PER_PHASE, seconds=HANG_SECONDS)
            assert set(observer.hvals("runs")) == {b"1"}
            return observer.scard("workers") == len(working)

        eventually(run_jobs, seconds=HANG_SECONDS)
        for region in OTHERS:
            lab.control("cut", HOME, region)
        if failover == "manual":
            # Longer than any of these libraries blocks, so that each gets errors or timeouts.
            assert observer.blpop("nothing", 20) is None
            lab.heal()
        eventually(lambda: is_written(observer), seconds=60)
        eventually(run_jobs, seconds=HANG_SECONDS)
        assert [each.poll() for each in working] == [None] * len(working)
