"""redis-py through Sentinel and as a cluster client. fleet.py describes what a client does."""

import os
import sys
import threading
import time
from itertools import count

import redis
from redis.backoff import NoBackoff
from redis.cluster import ClusterNode
from redis.exceptions import RedisClusterException
from redis.retry import Retry

LOGIN = {"password": os.environ["PASSWORD"], "ssl": True, "ssl_ca_certs": os.environ["AUTHORITY"]}


def addresses(variable):
    return [(host, int(port)) for host, port in (each.split(":") for each in os.environ[variable].split())]


def connect(name):
    if name.endswith("cluster"):
        seeds = [ClusterNode(*each) for each in addresses("SEEDS")]
        return redis.RedisCluster(startup_nodes=seeds, dynamic_startup_nodes=False, client_name=name, **LOGIN)
    sentinel = redis.Sentinel(addresses("SENTINELS"), sentinel_kwargs={"retry": Retry(NoBackoff(), 0), **LOGIN})
    return sentinel.master_for(os.environ["MASTER"], client_name=name, **LOGIN)


def report(line):
    os.write(1, f"{line}\n".encode())


def work(name, client):
    for number in count(1):
        key, value = f"{name}:{number}", (b"%d" % number).ljust(0 if number % 50 else 1 << 18)
        try:
            client.set(key, value)
            report(f"ACK {name} {number} {time.time_ns() // 1_000_000}")
            if client.get(key) != value:
                report(f"STALE {key}")
        except (redis.RedisError, RedisClusterException) as error:
            report(f"FAILED {name} {error!r:.200}")
        time.sleep(0.1)


if __name__ == "__main__":
    threads = [threading.Thread(target=work, args=(name, connect(name))) for name in sys.argv[1:]]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
