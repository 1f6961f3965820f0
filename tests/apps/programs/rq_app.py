"""RQ: two queues, results, dependencies, failures and scheduled jobs. Also the workers' configuration."""

import os
import time
from datetime import timedelta

import redis
from rq import Queue, Retry, Worker
from scenario import HANG_SECONDS, URLS, square_until_stopped, wait_for

REDIS_URL = URLS[0]
client = redis.Redis.from_url(REDIS_URL)


def square(number):
    time.sleep(float(os.environ.get("JOB_SECONDS", "0")))
    client.hincrby("runs", number)
    client.sadd("workers", URLS[0])
    return number * number


def fail():
    client.incr("attempts")
    raise ValueError("expected")


def main():
    high, default = Queue("high", connection=client), Queue(connection=client)
    scheduled = default.enqueue_in(timedelta(milliseconds=1), square, 20)
    wait_for(lambda: Worker.count(connection=client) == 2)
    jobs = [(high, default)[n % 2].enqueue(square, n) for n in range(8)]
    dependent = default.enqueue(square, 10, depends_on=jobs)
    failing = default.enqueue(fail, retry=Retry(max=1))
    assert dependent.latest_result(timeout=HANG_SECONDS).return_value == 100
    assert [job.return_value() for job in jobs] == [n * n for n in range(8)]
    wait_for(lambda: failing.id in default.failed_job_registry)
    assert "ValueError: expected" in failing.latest_result().exc_string
    assert client.get("attempts") == b"2"
    wait_for(lambda: scheduled.return_value() == 400)
    assert client.hvals("runs") == [b"1"] * 10
    assert len(high) == len(default) == 0


def produce():
    queue = Queue(connection=client)
    square_until_stopped(
        client, lambda n: queue.enqueue(square, n), lambda job: job.latest_result(timeout=HANG_SECONDS).return_value
    )
    wait_for(lambda: queue.finished_job_registry.count == int(client.get("produced")))
    assert len(queue) == queue.started_job_registry.count == queue.failed_job_registry.count == 0
    assert not client.exists(queue.intermediate_queue_key)
