"""Dramatiq: messages, delays, and groups with a callback, whose barrier uses WATCH."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import GroupCallbacks
from dramatiq.rate_limits.backends import RedisBackend
from journal import DELAY_SECONDS, URL, note, parts_of, produce

broker = RedisBroker(url=URL)
broker.add_middleware(GroupCallbacks(RedisBackend(url=URL)))
dramatiq.set_broker(broker)


@dramatiq.actor
def run(name):
    note("ran", name)


def send_group(name):
    group = dramatiq.group(map(run.message, parts_of(name)))
    group.add_completion_callback(run.message(name))
    group.run()


if __name__ == "__main__":
    produce(
        plain=run.send,
        delayed=lambda name: run.send_with_options(args=(name,), delay=int(1000 * DELAY_SECONDS)),
        flow=send_group,
    )
