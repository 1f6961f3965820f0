"""Clients far from a home get their turns beside its own, and their guarantees."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest
import redis

from tests.cluster.processes import HOST, client, everwrite, running_lab
from tests.support import eventually

pytestmark = pytest.mark.slow

HOME, FAR = "us-east", ("eu-west", "apac")


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    folder = tmp_path_factory.mktemp("fairness")
    with running_lab(folder, wan=True) as lab:
        move = "home", "move", "homed:", HOME, "--failover=manual", f"--node={HOST}:{lab.port(HOME, 'http')}"
        eventually(lambda: everwrite(*move, cwd=folder, check=False).returncode == 0)
        yield lab


@contextmanager
def looping(lab, steps):
    """Repeat each (region, step) on a connection there. Yields by region how often a step has returned true."""
    stop, counts = threading.Event(), Counter()

    def repeat(region, step):
        with client(lab.port(region)) as connection:
            while not stop.is_set():
                done = bool(step(connection))
                counts[region] += done

    with ThreadPoolExecutor(len(steps)) as pool:
        running = [pool.submit(repeat, *each) for each in steps]
        try:
            yield counts
        finally:
            stop.set()
        for each in running:
            each.result()


def increment_under_watch(connection):
    with connection.pipeline() as transaction, suppress(redis.WatchError):
        transaction.watch("homed:hot")
        value = int(transaction.get("homed:hot") or 0)
        transaction.multi()
        return transaction.set("homed:hot", value + 1).execute()


@pytest.mark.parametrize("at_home", [increment_under_watch, lambda connection: connection.incr("homed:hot")])
def test_watch_loops_of_all_regions_make_progress_on_a_hot_key(lab, at_home):
    lab.client(HOME).delete("homed:hot")
    with looping(lab, [(HOME, at_home), *((region, increment_under_watch) for region in FAR)]) as counts:
        eventually(lambda: min(counts[region] for region in (HOME, *FAR)) >= 2, seconds=60)
    assert int(lab.client(HOME).get("homed:hot")) == counts.total()


def test_blocked_clients_of_all_regions_get_jobs_that_the_homes_worker_could_take_alone(lab):
    producer, pushed = lab.client(HOME), Counter()

    def push():
        pushed["jobs"] += bool(producer.rpush("homed:jobs", "job"))
        return min(counts[region] for region in (HOME, *FAR)) >= 3

    with looping(lab, [(region, lambda each: each.blpop("homed:jobs", 2)) for region in (HOME, *FAR)]) as counts:
        eventually(push, seconds=60)
    assert counts.total() + producer.llen("homed:jobs") == pushed["jobs"]


def test_wait_and_tokens_cover_what_the_home_has_written(lab):
    with client(lab.port("eu-west"), single_connection_client=True) as writer, client(lab.port("apac")) as reader:
        assert writer.set("homed:waited", 1)
        assert writer.wait(2, 10_000) == 2
        assert reader.get("homed:waited") == b"1"
        lab.control("cut", HOME, "apac")
        lab.control("cut", "eu-west", "apac")
        try:
            assert writer.set("homed:waited", 2)
            assert writer.wait(2, 500) == 1
            writer.execute_command("EW.TOKEN", "")
            assert writer.set("homed:token", 1)
            reader.execute_command("EW.TOKEN", writer.execute_command("EW.TOKEN"))
            with pytest.raises(redis.ResponseError, match=r"^BEHIND"):
                reader.get("homed:token")
        finally:
            lab.heal()
