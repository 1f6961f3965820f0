"""Taskiq: a producer and a worker on a list, and on a stream."""

import asyncio

from journal import URL, note, produce_async
from taskiq.api import run_receiver_task
from taskiq_redis import ListQueueBroker, RedisStreamBroker


async def run(name):
    note("ran", name)


async def main():
    # Its BRPOP has no timeout. redis-py's default would end it every 5 s, and lose a reply that is on its way.
    on_list = ListQueueBroker(URL, queue_name="tasks", socket_timeout=None)
    brokers = {"plain": on_list, "stream": RedisStreamBroker(URL, consumer_id="0")}
    senders = {kind: broker.register_task(run, "run").kiq for kind, broker in brokers.items()}
    for broker in brokers.values():
        await broker.startup()
    await asyncio.gather(produce_async(**senders), *map(run_receiver_task, brokers.values()))


asyncio.run(main())
