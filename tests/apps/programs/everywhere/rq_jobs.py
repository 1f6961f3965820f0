"""RQ: jobs, scheduled jobs and dependencies."""

from datetime import timedelta

import redis
from journal import DELAY_SECONDS, URL, note, parts_of, produce
from rq import Queue

queue = Queue(connection=redis.Redis.from_url(URL))


def enqueue(name, **options):
    return queue.enqueue(note, "ran", name, **options)


produce(
    plain=enqueue,
    # RQ rounds the time down to a second.
    delayed=lambda name: queue.enqueue_in(timedelta(seconds=1 + DELAY_SECONDS), note, "ran", name),
    flow=lambda name: enqueue(name, depends_on=[*map(enqueue, parts_of(name))]),
)
