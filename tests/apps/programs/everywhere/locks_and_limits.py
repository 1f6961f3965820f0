"""Takes turns at redis-py's lock, and hits the three limiters of `limits`, which have a new key every two seconds."""

import time
import traceback

import redis
from journal import PAUSE, URL, note
from limits import parse, storage, strategies

LOCK_SECONDS, LIMIT = 5, parse("4/year")
client = redis.Redis.from_url(URL)
limiters = {name: each(storage.storage_from_string(URL)) for name, each in strategies.STRATEGIES.items()}


def take_turn():
    lock, asked_at = client.lock("lock", timeout=LOCK_SECONDS), time.time()
    if lock.acquire(blocking=False):
        since = time.time()
        time.sleep(0.1)
        # After a late reply the lock may have expired, also on one Redis.
        if (until := time.time()) < asked_at + LOCK_SECONDS:
            note("held", f"{since}/{until}")
        lock.release()


def hit_limits():
    period = int(time.time()) // 2 * 2
    for name, limiter in limiters.items():
        if limiter.hit(LIMIT, name, str(period)):
            note("granted", f"{period}/{name}")


while True:
    time.sleep(0.1)
    for action in () if PAUSE.exists() else (take_turn, hit_limits):
        try:
            action()
        except redis.RedisError:
            traceback.print_exc()
