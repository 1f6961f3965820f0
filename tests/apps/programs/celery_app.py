"""Celery with Redis as broker and result backend: tasks, retries, workflows and remote control."""

import os
import time

import redis
from celery import Celery, chord, group
from scenario import HANG_SECONDS, URLS, square_until_stopped, wait_for

app = Celery("celery_app", broker=URLS[0], backend=URLS[0])
client = redis.Redis.from_url(URLS[0])
if QUEUE := os.environ.get("QUEUE", ""):
    app.conf.task_default_queue = QUEUE
if seconds := os.environ.get("VISIBILITY_SECONDS"):
    app.conf.broker_transport_options = {"visibility_timeout": int(seconds)}
if separator := os.environ.get("SEPARATOR"):
    app.conf.broker_transport_options = {"sep": separator, "priority_steps": [*range(10)]}
    app.conf.task_default_priority = 3


@app.task
def square(number):
    time.sleep(float(os.environ.get("JOB_SECONDS", "0")))
    client.hincrby(f"runs{QUEUE}", number)
    client.sadd("workers", URLS[0])
    return number * number


@app.task
def total(numbers):
    return sum(numbers)


@app.task(bind=True)
def succeed_on_retry(task):
    if not task.request.retries:
        raise task.retry(countdown=0.1)
    return "retried"


def main():
    wait_for(lambda: len(app.control.ping(limit=2, timeout=0.5)) == 2)
    numbers = range(100)
    assert group(square.s(n) for n in numbers)().get(HANG_SECONDS) == [n * n for n in numbers]
    assert client.hvals("runs") == [b"1"] * len(numbers)
    assert chord(square.s(n) for n in range(4))(total.s()).get(HANG_SECONDS) == 14
    assert (square.s(2) | square.s())().get(HANG_SECONDS) == 16
    assert square.apply_async([5], priority=6).get(HANG_SECONDS) == 25
    assert succeed_on_retry.delay().get(HANG_SECONDS) == "retried"
    assert isinstance(total.delay(None).get(HANG_SECONDS, propagate=False), TypeError)


def produce():
    if jobs := os.environ.get("JOBS"):
        for number in range(int(jobs)):
            square.delay(number)
        return
    square_until_stopped(client, square.delay, lambda job: job.get(HANG_SECONDS))
    # A message that stayed unacknowledged would run again after the visibility timeout.
    wait_for(lambda: not client.exists("celery", "unacked"))
