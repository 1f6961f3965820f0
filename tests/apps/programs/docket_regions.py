"""Docket in three regions, under the name in the argument: immediate and delayed tasks stay in their region."""

import asyncio
import sys
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta

from docket import Docket, Worker
from scenario import URLS, check_runs_stay_home

runs, executions = [], []


async def start(url, stack):
    """Start a worker, and return the function that adds a task."""

    async def square(number):
        runs.append((url, number))
        return number * number

    async def send(number):
        when = datetime.now(UTC) + timedelta(seconds=0.3) if number % 2 else None
        executions.append((number, await docket.add(square, when=when)(number)))

    docket = await stack.enter_async_context(Docket(name=sys.argv[1], url=url))
    docket.register(square)
    worker = await stack.enter_async_context(Worker(docket))
    stack.callback(asyncio.create_task(worker.run_forever()).cancel)
    return send


async def main():
    async with AsyncExitStack() as stack:
        await check_runs_stay_home({url: await start(url, stack) for url in URLS}, runs)
        for number, execution in executions:
            assert await execution.get_result() == number * number


asyncio.run(main())
