"""FastStream: a producer and a subscriber on a list, and on a consumer group."""

import asyncio
from functools import partial

from faststream.redis import RedisBroker, StreamSub
from journal import REGION, URL, note, produce_async

broker = RedisBroker(URL)


@broker.subscriber(stream=StreamSub("orders", group="billing", consumer=REGION))
@broker.subscriber(list="mails")
async def run(name: str):
    note("ran", name)


async def main():
    await broker.start()
    await produce_async(plain=partial(broker.publish, list="mails"), stream=partial(broker.publish, stream="orders"))


asyncio.run(main())
