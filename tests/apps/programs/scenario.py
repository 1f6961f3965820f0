"""What the scenarios share. They pass against a real Redis too: set `REDIS_URLS` to its URL, three times."""

import asyncio
import os
import time
from pathlib import Path

URLS = os.environ["REDIS_URLS"].split()
HANG_SECONDS = 60


def wait_for(condition):
    """Poll until `condition` returns a true value."""
    deadline = time.monotonic() + HANG_SECONDS
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)


def network(action):
    """Have the test `cut` off or `kill` the last region, or `heal` or `restart` it and wait for convergence."""
    request = Path(os.environ["REQUESTS"], action)
    request.touch()
    wait_for(lambda: not request.exists())


def square_until_stopped(client, enqueue, result_of):
    """Have batches of numbers squared until the key `stop` exists. Between batches the workers block."""
    produced = 0
    while not client.exists("stop"):
        jobs = {number: enqueue(number) for number in range(produced, produced + 10)}
        produced += len(jobs)
        for number, job in jobs.items():
            assert result_of(job) == number * number
    client.set(f"produced{os.environ.get('QUEUE', '')}", produced)


async def check_runs_stay_home(senders, runs):
    """Send jobs from every region before, during and after a partition. Each must run once, where it was sent.

    `senders` maps each URL to an async function that sends a job. Workers append (their URL, the job) to `runs`.
    """
    sent = []
    for action in ("cut", "heal", "heal"):
        for url, send in senders.items():
            for _ in range(10):
                sent.append((url, len(sent)))
                await send(sent[-1][1])
        await asyncio.to_thread(wait_for, lambda: {job for _, job in runs} == {job for _, job in sent})
        await asyncio.to_thread(network, action)
    assert sorted(runs) == sorted(sent)
