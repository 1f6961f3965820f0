"""With no setting, one job queue has producers and workers in three regions, and outlives its home's region."""

import json
import time
from contextlib import ExitStack

import pytest

from tests.apps.running import HANG_SECONDS, programs_of, running
from tests.cluster.processes import HOST, REGIONS, http_get, running_lab
from tests.support import eventually

pytestmark = [pytest.mark.slow, pytest.mark.soak]

JOBS = 60
LIBRARIES = ["celery", "bullmq", "sidekiq"]


def home_of(lab, region):
    homes = json.loads(http_get(lab.port(region, "http"), "/v1/homes/ordered")[1])
    return next((each["region"] for each in homes if each["failover"] == "automatic"), None)


@pytest.mark.parametrize("library", LIBRARIES)
def test_every_job_runs_once_and_workers_outlive_the_home(library, tmp_path):
    producer, (worker, _) = programs_of(library, tmp_path)
    log = tmp_path / "programs.log"
    with running_lab(tmp_path, wan=True) as lab, ExitStack() as stack:
        urls = {region: f"redis://{HOST}:{lab.port(region)}/0" for region in REGIONS}
        home = eventually(lambda: home_of(lab, REGIONS[0]))
        survivors = [region for region in REGIONS if region != home]
        client = lab.client(survivors[0])
        slow_worker = ["env", "JOB_SECONDS=0.1", *worker]
        workers = {region: stack.enter_context(running(slow_worker, url, log=log)) for region, url in urls.items()}

        def produce(regions):
            producing = [
                stack.enter_context(running(["env", f"JOBS={JOBS}", *producer], urls[x], log=log)) for x in regions
            ]
            assert [each.wait(HANG_SECONDS) for each in producing] == [0] * len(regions)

        def runs():
            return sum(map(int, client.hvals("runs")))

        # Each producer adds the same numbers.
        produce(REGIONS)
        eventually(lambda: runs() >= 3 * JOBS, seconds=HANG_SECONDS)
        time.sleep(1)
        assert client.hgetall("runs") == {b"%d" % number: b"3" for number in range(JOBS)}
        assert client.scard("workers") > 1

        # The survivors are waiting for jobs when their home is destroyed.
        workers[home].kill()
        lab.control("kill", home)
        killed_at = time.monotonic()
        produce(survivors[:1])
        eventually(lambda: runs() > 3 * JOBS, seconds=HANG_SECONDS)
        print(f"{library} has resumed after {time.monotonic() - killed_at:.1f} s, including its producer's time")
        eventually(lambda: runs() >= 4 * JOBS, seconds=HANG_SECONDS)
        time.sleep(1)
        assert client.hgetall("runs") == {b"%d" % number: b"4" for number in range(JOBS)}
        assert [workers[region].poll() for region in survivors] == [None, None], log.read_text()
