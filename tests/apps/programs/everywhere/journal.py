"""What the programs of test_ordering.py share. They record events in a file, which outlives the loss of a region.

A workflow is named `REGION-NUMBER-KIND`. A `plain` one is a job, a `delayed` one a job after DELAY_SECONDS, and a
`flow` a job that follows the jobs `NAME/0` and `NAME/1`. Producers start workflows unless the file PAUSE exists.
"""

import asyncio
import os
import time
import traceback
from contextlib import contextmanager
from itertools import count, cycle
from pathlib import Path

URL, REGION, PAUSE = os.environ["REDIS_URLS"], os.environ["REGION"], Path(os.environ["PAUSE"])
DELAY_SECONDS = 0.5
PACE_SECONDS = 0.4


def note(event, name):
    with Path(os.environ["JOURNAL"]).open("a") as journal:
        journal.write(f"{event} {name} {REGION} {time.time()}\n")


def parts_of(name):
    return [f"{name}/0", f"{name}/1"]


@contextmanager
def sending(name):
    """A workflow whose start has failed may run or not."""
    note("tried", name)
    try:
        yield
    except Exception:
        traceback.print_exc()
    else:
        note("sent", name)


def workflows(senders):
    return ((f"{REGION}-{number}-{kind}", senders[kind]) for number, kind in zip(count(), cycle(senders)))


def produce(**senders):
    """Start workflows of each kind in turn."""
    for name, send in workflows(senders):
        time.sleep(PACE_SECONDS)
        if not PAUSE.exists():
            with sending(name):
                send(name)


async def produce_async(**senders):
    for name, send in workflows(senders):
        await asyncio.sleep(PACE_SECONDS)
        if not await asyncio.to_thread(PAUSE.exists):
            with sending(name):
                await send(name)
