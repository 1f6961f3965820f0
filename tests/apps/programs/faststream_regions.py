"""FastStream in three regions: messages of a list and of a group stay in their region, and a channel reaches all."""

import asyncio
from contextlib import AsyncExitStack
from functools import partial

from faststream.redis import RedisBroker, StreamSub
from scenario import URLS, check_runs_stay_home, wait_for

orders, mails, news = [], [], []


def broker_at(url):
    broker = RedisBroker(url, logger=None)

    @broker.subscriber(stream=StreamSub("orders", group="billing", consumer="worker"))
    async def bill(number: int):
        orders.append((url, number))

    @broker.subscriber(list="mails")
    async def mail(number: int):
        mails.append((url, number))

    @broker.subscriber(channel="news")
    async def hear(text: str):
        news.append(url)

    return broker


async def main():
    brokers = {url: broker_at(url) for url in URLS}
    async with AsyncExitStack() as stack:
        for broker in brokers.values():
            await broker.start()
            stack.push_async_callback(broker.stop)
        for runs, to in ((orders, {"stream": "orders"}), (mails, {"list": "mails"})):
            await check_runs_stay_home({url: partial(each.publish, **to) for url, each in brokers.items()}, runs)
        await brokers[URLS[0]].publish("hello", channel="news")
        await asyncio.to_thread(wait_for, lambda: sorted(news) == sorted(URLS))


asyncio.run(main())
