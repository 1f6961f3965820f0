"""`limits` in three regions: hits count against one limit. With the argument `strict`, also during a partition."""

import sys

import redis
from limits import parse, storage, strategies
from scenario import URLS, network

LIMIT, STRICT = parse("25/year"), "strict" in sys.argv
storages = [storage.storage_from_string(url) for url in URLS]


def granted(region, hits):
    """How many hits each strategy allows."""
    limiters = {name: strategy(storages[region]) for name, strategy in strategies.STRATEGIES.items()}
    return {sum(limiter.hit(LIMIT, name, str(STRICT)) for _ in range(hits)) for name, limiter in limiters.items()}


assert granted(1, 5) == {5}
network("cut")
assert granted(0, 5) == {5}
try:
    isolated = granted(2, 5)
except redis.RedisError:
    isolated = {0}
assert isolated == {0 if STRICT else 5}
network("heal")
assert granted(1, 20) == {15 if STRICT else 10}
network("heal")
assert granted(2, 1) == {0}
