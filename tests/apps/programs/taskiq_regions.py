"""Taskiq in three regions, with the broker that the argument names: tasks stay in their region, and results do not."""

import asyncio
import sys

import taskiq_redis
from scenario import HANG_SECONDS, URLS, check_runs_stay_home
from taskiq.api import run_receiver_task

runs, results = [], []


async def start(url):
    """A broker with a running worker, and the function that sends a task."""
    backend = taskiq_redis.RedisAsyncResultBackend(url)
    broker = getattr(taskiq_redis, sys.argv[1])(url, queue_name=sys.argv[2]).with_result_backend(backend)

    @broker.task(task_name="square")
    async def square(number):
        runs.append((url, number))
        return number * number

    async def send(number):
        results.append((number, await square.kiq(number)))

    await broker.startup()
    return backend, send, asyncio.create_task(run_receiver_task(broker))


async def main():
    started = {url: await start(url) for url in URLS}
    await check_runs_stay_home({url: send for url, (_, send, _) in started.items()}, runs)
    for number, task in results:
        for task.result_backend, _, _ in started.values():
            assert (await task.wait_result(timeout=HANG_SECONDS)).return_value == number * number


asyncio.run(main())
