"""What clients see around a partition: a resync and the feed's lost changes; and a flush beside a home."""

import os
from functools import partial

from everwrite.feed.events import unpack
from tests.combination.cluster import FIRST_REGION
from tests.combination.connection import Connection, Refused
from tests.combination.findings import until
from tests.combination.network import Speed

DATABASE = 14  # no lane has it
# In key order, the pages lie between the two halves of each transaction.
PAIRS = [(f"account:{number}", f"savings:{number}") for number in range(20)]
KEYS = [key for pair in PAIRS for key in pair]
PAGES = [f"page:{number}" for number in range(300)]


def is_possible(shape):
    return shape.regions > 1 and shape.direct and not (shape.mixed or shape.was_sharded)


def _links_of(cluster, region):
    near, far = ([node for node in cluster.nodes if (node.region == region) == side] for side in (False, True))
    return {pair for a in near for b in far for pair in ((a.name, b.name), (b.name, a.name))}


def totals_in_a_resync(cluster, region):
    """The sums of the pairs that `region` shows while it gets transfers by a resync. Each is 200."""
    here, totals = partial(cluster.command, FIRST_REGION, DATABASE), set()

    def has_transfers():
        found = []
        for node in cluster.up(region):
            with Connection(node, DATABASE) as connection:
                first, last = connection.pipeline([("MULTI",), *(("GET", key) for key in PAIRS[0]), ("EXEC",)])[-1]
                found = [*map(int, connection.call("MGET", *KEYS))]
                totals.update(map(sum, zip(found[::2], found[1::2], strict=True)), [int(first) + int(last)])
                if connection.call("GET", PAGES[-1]) is None or connection.call("GET", KEYS[-1]) != b"130":
                    found = []
        return found == [70, 130] * len(PAIRS)

    here("MSET", *(word for key in KEYS for word in (key, 100)))
    until(lambda: cluster.command(region, DATABASE, "EXISTS", *KEYS) == len(KEYS), "the accounts replicate")
    cluster.network.block(links := _links_of(cluster, region))
    with Connection(cluster.first_up(FIRST_REGION), DATABASE) as connection:
        for account, savings in PAIRS:
            connection.pipeline([("MULTI",), ("DECRBY", account, 30), ("INCRBY", savings, 30), ("EXEC",)])
        connection.pipeline([("SET", page, os.urandom(5000)) for page in PAGES])
    for node in cluster.nodes:
        if node.region != region:
            until(partial(_cut_log, node), "the log is cut")
    cluster.network.heal(reset=True)
    cluster.network.throttle(links, Speed(0.005, 1_000_000))
    until(has_transfers, "the transfers arrive")
    cluster.network.heal(reset=False)
    here("DEL", *KEYS, *PAGES)
    until(lambda: not cluster.command(region, DATABASE, "EXISTS", *KEYS, *PAGES), "the keys go")
    return totals


def _cut_log(node):
    with Connection(node, DATABASE, "ONE") as connection:
        return connection.call("EXISTS", PAGES[-1]) and connection.call("EW.COMPACT", "TRUNCATE")


def feed_without_a_change(cluster, region):
    """The first event for a consumer that has seen a change in `region`, and moves while that is cut off."""
    changes = "EW.CHANGES", "PREFIX", "unreplicated", "FORMAT", "MSGPACK", "BLOCK", 1000, "CURSOR"
    there = partial(cluster.command, region, DATABASE)
    cursor = there(*changes, "")[0]
    cluster.network.block(_links_of(cluster, region))
    there("SET", "unreplicated", 1)
    cursor = until(lambda: unpack((page := there(*changes, cursor))[1]) and page[0], "the feed has the change")
    events = unpack(cluster.command(FIRST_REGION, DATABASE, *changes, cursor)[1])
    there("DEL", "unreplicated")
    cluster.network.heal(reset=False)
    return events[0].op


def flush_beside_a_home(cluster, region):
    """The reply to a flush in a transaction, and the number of keys left, when a bucket's home is `region`."""
    here = partial(cluster.command, FIRST_REGION, DATABASE)
    cluster.move_home("unflushed:", region)
    here("SET", "unflushed:key", 1)
    with Connection(cluster.first_up(FIRST_REGION), DATABASE) as connection:
        try:
            reply = connection.pipeline([("MULTI",), ("FLUSHDB",), ("EXEC",)])[-1][0]
        except Refused as error:
            reply = error
    left = here("DEL", "unflushed:key")
    cluster.must("home", "clear", "unflushed:", at=FIRST_REGION)
    return "keys whose home is" in str(reply), left


def partition(run, rng, fault):
    cluster = run.cluster
    region = rng.choice([region for region in cluster.regions if region != FIRST_REGION])
    for check, wanted, guarantee in (
        (flush_beside_a_home, (True, 1), "a flush in a transaction respects homes"),
        (feed_without_a_change, "snapshot_begin", "the feed takes back lost changes"),
        (totals_in_a_resync, {200}, "a resync shows whole transactions"),
    ):
        if (found := check(cluster, region)) != wanted:
            run.report(guarantee, region, repr(found))
    with fault:
        run.load.advance()
