"""Docket: a producer and a worker of immediate and scheduled tasks."""

import asyncio
from datetime import UTC, datetime, timedelta

from docket import Docket, Worker
from journal import DELAY_SECONDS, REGION, URL, note, produce_async


async def run(name):
    note("ran", name)


async def main():
    async with Docket(url=URL) as docket, Worker(docket, name=REGION) as worker:
        docket.register(run)
        producing = produce_async(
            plain=docket.add(run),
            delayed=lambda name: docket.add(run, when=datetime.now(UTC) + timedelta(seconds=DELAY_SECONDS))(name),
        )
        await asyncio.gather(producing, worker.run_forever())


asyncio.run(main())
