"""What clients see around a partition: a resync, messages, the feed's lost changes, a restore, an alias, new disks."""

import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import batched, chain

from everwrite.feed.events import unpack
from tests.combination.cluster import FIRST_REGION
from tests.combination.connection import WITHOUT_USERS, Connection, Refused
from tests.combination.findings import until
from tests.combination.network import Speed
from tests.combination.tables.data import SCOPES

DATABASE = 14  # no lane has it
# In key order, the pages lie between the two halves of each transaction.
PAIRS = [(f"account:{number}", f"savings:{number}") for number in range(20)]
KEYS = [key for pair in PAIRS for key in pair]
PAGES = [f"page:{number}" for number in range(300)]
# Each transaction also creates a pair of these.
MARKS = [(f"a:mark:{number}", f"z:mark:{number}") for number in range(len(PAIRS))]
ADD_UP = "return redis.call('GET', KEYS[1] or ARGV[2]) + redis.call('GET', ARGV[1])"


def is_possible(shape):
    return shape.regions > 1 and shape.direct and not (shape.mixed or shape.was_sharded)


def links_of(cluster, region):
    near, far = ([node for node in cluster.nodes if (node.region == region) == side] for side in (False, True))
    return {pair for a in near for b in far for pair in ((a.name, b.name), (b.name, a.name))}


def _totals(connection):
    """Each way of reading has a pair of its own, since it fetches that pair's keys."""
    separate, several, queued, undeclared, declared_one, writing = PAIRS[:6]
    # The transfer may arrive between the two reads.
    if (first := int(connection.call("GET", separate[0]))) == 70:
        yield first + int(connection.call("GET", separate[1]))
    yield sum(map(int, connection.call("MGET", *several)))
    yield sum(map(int, connection.pipeline([("MULTI",), *(("GET", key) for key in queued), ("EXEC",)])[-1]))
    yield connection.call("EVAL_RO", ADD_UP, 0, *undeclared)
    yield connection.call("EVAL_RO", ADD_UP, 1, *declared_one)
    commands = [("MULTI",), ("DEL", "absent"), *(("GET", key) for key in writing), ("EXEC",)]
    yield sum(map(int, connection.pipeline(commands)[-1][1:]))


@contextmanager
def resync_of_transfers(cluster, region, page_bytes=5000, source=FIRST_REGION):
    """Have `region` get transfers by a slow resync. Yields the function that tells whether a node has all keys."""
    here, keys = partial(cluster.command, source, DATABASE), [*KEYS, *PAGES, *chain(*MARKS)]

    def has_all(node):
        with Connection(node, DATABASE, "ONE") as connection:
            return len(connection.call("KEYS", "?:mark:*")) == 2 * len(MARKS) and connection.call("DBSIZE") >= size

    here("MSET", *(word for key in KEYS for word in (key, 100)))
    until(lambda: cluster.command(region, DATABASE, "EXISTS", *KEYS) == len(KEYS), "the accounts replicate")
    size = cluster.command(region, DATABASE, "DBSIZE") + len(keys) - len(KEYS)
    cluster.network.block(links := links_of(cluster, region))
    with Connection(cluster.first_up(source), DATABASE) as connection:
        for (account, savings), marks in zip(PAIRS, MARKS, strict=True):
            writes = ("DECRBY", account, 30), ("INCRBY", savings, 30), *(("HSET", mark, "n", 1) for mark in marks)
            connection.pipeline([("MULTI",), *writes, ("EXEC",)])
        connection.pipeline([("SET", page, os.urandom(page_bytes)) for page in PAGES])
    for node in cluster.nodes:
        if node.region != region:
            until(partial(cut_log, node), "the log is cut")
    cluster.network.heal(reset=True)
    cluster.network.throttle(links, Speed(0.005, 1_000_000))
    yield has_all
    cluster.network.heal(reset=False)
    here("DEL", *keys)
    until(lambda: not cluster.command(region, DATABASE, "EXISTS", *keys), "the keys go")


def totals_in_a_resync(cluster, region):
    """The sums of the pairs that `region` shows while it gets transfers by a resync. Each is 200."""
    totals = set()

    def has_transfers():
        for node in cluster.up(region):
            with Connection(node, DATABASE, "ONE") as connection:
                totals.add(sum(map(int, connection.call("MGET", *PAIRS[-1]))))
            with Connection(node, DATABASE) as connection:
                totals.update(_totals(connection))
                initials = [key[:1] for key in connection.call("KEYS", "?:mark:*")]
                totals.add(200 + initials.count(b"a") - initials.count(b"z"))
        if not all(map(has_all, cluster.up(region))):
            return False
        return [*map(int, cluster.command(region, DATABASE, "MGET", *KEYS))] == [70, 130] * len(PAIRS)

    with resync_of_transfers(cluster, region) as has_all:
        until(has_transfers, "the transfers arrive")
    return totals


def listings_of_a_sharded_resync(cluster, region, source):
    """How many marks SCAN, KEYS and DBSIZE show at each node of a sharded region, once its resync has brought any."""
    nodes = cluster.up(region)
    others = cluster.command(region, DATABASE, "DBSIZE") + len(KEYS) + len(PAGES)

    def scan(connection):
        cursor, found = None, set()
        while cursor != b"0":
            cursor, more = connection.call("SCAN", cursor or 0, "MATCH", "?:mark:*", "COUNT", 1000)
            found.update(more)
        return len(found)

    def keys(connection):
        return len(connection.call("KEYS", "?:mark:*"))

    def count(node, listing, level="LOCAL_QUORUM"):
        with Connection(node, DATABASE, level) as connection:
            return listing(connection)

    def answer(node, listing):
        return until(lambda: [count(node, listing)], "the listing is answered")[0]

    listings = scan, keys, lambda connection: connection.call("DBSIZE") - others
    with resync_of_transfers(cluster, region, 30_000, source), ThreadPoolExecutor(len(nodes) * len(listings)) as pool:
        until(lambda: all(count(node, keys, "ONE") >= len(MARKS) for node in nodes), "the resync has begun")
        counts = [pool.submit(answer, node, listing) for node in nodes for listing in listings]
        return {each.result() for each in counts}


def sharded_resync(run, rng, fault):
    source = rng.choice(run.cluster.regions[1:])
    if (counts := listings_of_a_sharded_resync(run.cluster, FIRST_REGION, source)) != {2 * len(MARKS)}:
        run.report("the listings of a sharded region wait for a resync", FIRST_REGION, repr(counts))
    with fault:
        run.load.advance()


def cut_log(node):
    with Connection(node, DATABASE, "ONE") as connection:
        return connection.call("EXISTS", PAGES[-1]) and connection.call("EW.COMPACT", "TRUNCATE")


def reads_after_messages(cluster, region):
    """What each node of `region` reads on hearing of a write that is behind a backlog. Each reads b"new"."""
    here, found = partial(cluster.command, FIRST_REGION, DATABASE), set()
    with ExitStack() as opened:
        subscribers = [opened.enter_context(Connection(node, DATABASE)) for node in cluster.up(region)]
        for subscriber in subscribers:
            subscriber.call("SUBSCRIBE", "invalidations")
        with Connection(cluster.up(FIRST_REGION)[-1], DATABASE) as writer:
            until(lambda: writer.call("PUBSUB", "NUMSUB", "invalidations")[1] == len(subscribers), "they subscribe")
            cluster.network.throttle(links_of(cluster, region), Speed(0.005, 1_000_000))
            writer.pipeline([("SET", page, os.urandom(15_000)) for page in PAGES])
            writer.call("SET", "cached", "new")

            def hears(subscriber):
                # A message is lost if its link is replaced, as after an election.
                return writer.call("PUBLISH", "invalidations", "cached") and subscriber.receive(10)

            for subscriber in subscribers:
                with Connection(subscriber.node, DATABASE) as reader:
                    found.add(reader.call("GET", until(partial(hears, subscriber), "the message arrives")[2]))
    cluster.network.heal(reset=False)
    here("DEL", "cached", *PAGES)
    until(lambda: not cluster.command(region, DATABASE, "EXISTS", "cached", *PAGES), "the keys go")
    return found


def counts_around_a_restore(cluster, region):
    """A regional counter before and after `region` is restored without its stand-in. It counts 1, 2."""
    there = partial(cluster.command, region, SCOPES["regional"].database)
    cluster.must("region", "drain", region, f"--to={FIRST_REGION}", at=FIRST_REGION)
    counts = [there("INCR", "restored")]
    cluster.network.block(links_of(cluster, region))
    cluster.must("region", "restore", region, at=region)
    counts.append(there("INCR", "restored"))
    cluster.network.heal(reset=True)
    there("DEL", "restored")
    return counts


def counts_around_an_alias_move(cluster, region):
    """The hits of an alias in `region`, which gets a new index, the move and the drop at once. Each finds all pages."""
    here, there, counts = *(partial(cluster.command, each, DATABASE) for each in (FIRST_REGION, region)), set()
    schema = "PREFIX", 1, "page:", "SCHEMA", "text", "TEXT"
    with Connection(cluster.first_up(FIRST_REGION), DATABASE) as connection:
        # Indexing them takes many queries' time.
        connection.pipeline([("HSET", page, "text", "kettle " + os.urandom(10_000).hex(" ", 4)) for page in PAGES])
        connection.pipeline([("FT.CREATE", "old", *schema), ("FT.ALIASADD", "shop", "old")])

    def count(node):
        with Connection(node, DATABASE) as connection:
            return connection.call("FT.SEARCH", "shop", "kettle", "LIMIT", 0, 0, "TIMEOUT", 20_000)[0]

    def has_moved():
        moved = there("FT._LIST") == [b"new"]
        counts.update(map(count, cluster.up(region)))
        return moved

    until(lambda: {*map(count, cluster.up(region))} == {len(PAGES)}, "the alias replicates")
    cluster.network.block(links_of(cluster, region))
    here("FT.CREATE", "new", *schema)
    until(lambda: here("FT.SEARCH", "new", "kettle", "LIMIT", 0, 0) == [len(PAGES)], "the new index is built")
    here("FT.ALIASUPDATE", "shop", "new")
    here("FT.DROPINDEX", "old")
    cluster.network.heal(reset=False)
    until(has_moved, "the alias moves")
    here("FT.DROPINDEX", "new")
    here("DEL", *PAGES)
    until(lambda: not there("EXISTS", *PAGES) and not there("FT._LIST"), "the keys and the index go")
    return counts


def documents_missed_in_a_backlog(cluster, region, count=3000):
    """How many documents that `region` can read its queries miss after a partition, at most. It is 0."""
    here, there = (partial(cluster.command, each, DATABASE) for each in (FIRST_REGION, region))
    keys, missed = [f"doc:{number:06}" for number in range(count)], [0]

    def is_complete():
        with Connection(cluster.first_up(region), DATABASE) as connection:
            stored = connection.call("DBSIZE") - others
            [found] = connection.call("FT.SEARCH", "docs", "kettle", "LIMIT", 0, 0)
        missed.append(stored - found)
        return found == count

    here("FT.CREATE", "docs", "PREFIX", 1, "doc:", "SCHEMA", "text", "TEXT")
    until(lambda: there("FT._LIST") and there("FT.SEARCH", "docs", "*") == [0], "the index replicates")
    others = there("DBSIZE")
    cluster.network.block(links_of(cluster, region))
    with Connection(cluster.first_up(FIRST_REGION), DATABASE) as connection:
        for some in batched(keys, 500, strict=False):
            connection.pipeline([("HSET", key, "text", "kettle " + os.urandom(100).hex(" ", 2)) for key in some])
    time.sleep(5)  # from then on, the changes count as a backlog
    cluster.network.heal(reset=True)
    until(is_complete, "the documents arrive")
    here("FT.DROPINDEX", "docs")
    for some in batched(keys, 5000, strict=False):
        here("DEL", *some)
    until(lambda: there("DBSIZE") == others and not there("FT._LIST"), "the keys and the index go")
    return max(missed)


def replies_of_an_emptied_region(cluster, region):
    """What `region` answers about a key while it is cut off with new disks, and after that. It answers b"stored"."""
    here, there = (partial(cluster.command, each, DATABASE) for each in (FIRST_REGION, region))
    nodes, replies = cluster.up(region), set()
    here("SET", "kept", "stored")
    until(lambda: there("GET", "kept"), "the key replicates")
    cluster.kill(nodes)
    for node in nodes:
        shutil.rmtree(node.folder / "data")
    cluster.network.block(links_of(cluster, region))
    WITHOUT_USERS.update(nodes)
    cluster.start(nodes)
    time.sleep(5)  # in which its nodes could elect a leader
    for node in nodes:
        with suppress(Refused), Connection(node, DATABASE) as connection:
            replies.add(connection.call("SET", "kept", "overwritten", "NX", "GET"))
    cluster.network.heal(reset=True)
    cluster.wait_ready()
    WITHOUT_USERS.clear()
    replies |= {there("GET", "kept"), here("GET", "kept")}
    here("DEL", "kept")
    return replies


def feed_without_a_change(cluster, region):
    """The first event for a consumer that has seen a change in `region`, and moves while that is cut off."""
    changes = "EW.CHANGES", "PREFIX", "unreplicated", "FORMAT", "MSGPACK", "BLOCK", 1000, "CURSOR"
    there = partial(cluster.command, region, DATABASE)
    cursor = there(*changes, "")[0]
    cluster.network.block(links_of(cluster, region))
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
        (counts_around_an_alias_move, {len(PAGES)}, "an alias never names an unbuilt index"),
        (documents_missed_in_a_backlog, 0, "a query misses no document that a read finds"),
        (reads_after_messages, {b"new"}, "a message follows the writes before it"),
        (totals_in_a_resync, {200}, "a resync shows whole transactions"),
    ):
        if (found := check(cluster, region)) != wanted:
            run.report(guarantee, region, repr(found))
    with fault:
        run.load.advance()
