"""The checks of the combination test's operation `partition`, on two regions without other load."""

import os
import random
import re
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial

import pytest

from tests.cluster.processes import http_get
from tests.combination import partitions, safeguards
from tests.combination.cluster import FIRST_REGION, Cluster
from tests.combination.connection import Connection
from tests.combination.findings import until
from tests.combination.network import Network, Speed

pytestmark = pytest.mark.soak


@pytest.fixture(scope="module", params=[1, 3])
def cluster(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("partitions")
    with closing(Network()) as network, closing(Cluster(folder, sys.executable, network, [], {})) as cluster:
        cluster.add(FIRST_REGION, 1)
        cluster.add("r1", request.param)
        cluster.start(cluster.nodes)
        cluster.wait_ready()
        yield cluster


def test_a_flush_in_a_transaction_deletes_no_keys_of_another_home(cluster):
    assert partitions.flush_beside_a_home(cluster, "r1") == (True, 1)
    cluster.command(FIRST_REGION, 0, "SET", "key", 1)
    cluster.move_home("empty:", "r1")
    assert cluster.command(FIRST_REGION, 0, "EVAL", "return redis.call('flushdb')", 0) == b"OK"


def test_the_feed_takes_back_a_change_that_the_next_region_lacks(cluster):
    assert partitions.feed_without_a_change(cluster, "r1") == "snapshot_begin"


def test_a_subscriber_reads_the_write_before_a_message(cluster):
    assert partitions.reads_after_messages(cluster, "r1") == {b"new"}


def test_a_query_misses_no_document_of_a_backlog(cluster):
    assert partitions.documents_missed_in_a_backlog(cluster, "r1", 10_000) == 0


def test_client_commands_reach_the_connections_of_other_nodes(cluster):
    for node in cluster.nodes:
        safeguards.control_a_worker(cluster.nodes[-1], node)


def test_an_alias_names_no_unbuilt_index(cluster):
    assert partitions.counts_around_an_alias_move(cluster, "r1") == {len(partitions.PAGES)}


def test_commands_see_whole_transactions_in_a_resync(cluster):
    assert partitions.totals_in_a_resync(cluster, "r1") == {200}
    assert any("resync" in node.background.output() for node in cluster.nodes)


def is_midway(node):
    """Whether a node has the first halves of the transactions, and not the second ones."""
    with Connection(node, partitions.DATABASE, "ONE") as connection:
        return {key[:1] for key in connection.call("KEYS", "?:mark:*")} == {b"a"}


def test_listings_and_searches_run_in_the_other_region_during_a_resync(cluster):
    there, marks = partial(cluster.command, "r1", partitions.DATABASE), 2 * len(partitions.MARKS)
    there("FT.CREATE", "marks", "PREFIX", 2, "a:mark:", "z:mark:", "SCHEMA", "n", "NUMERIC")
    until(lambda: cluster.command(FIRST_REGION, partitions.DATABASE, "FT._LIST"), "the index replicates")
    with partitions.resync_of_transfers(cluster, "r1", 20_000) as has_all, ExitStack() as opened:
        until(lambda: all(map(is_midway, cluster.up("r1"))), "the resync has begun")
        scans = []
        for node in cluster.up("r1"):
            connection = opened.enter_context(Connection(node, partitions.DATABASE))
            connection.call("SET", "own", node.name)
            assert connection.call("KEYS", "own") == [b"own"]
            assert len(connection.call("KEYS", "?:mark:*")) == marks
            assert connection.call("DBSIZE") == marks + len(partitions.KEYS) + len(partitions.PAGES) + 1
            assert connection.call("FT.SEARCH", "marks", "*", "LIMIT", 0, 0) == [marks]
            connection.call("DEL", "own")
            scans.append((connection, *connection.call("SCAN", 0, "MATCH", "?:mark:*")))
            assert is_midway(node)
        script = "return #redis.call('KEYS', '?:mark:*')"
        assert there("EVAL_RO", script, 0) == marks
        until(lambda: all(map(has_all, cluster.up("r1"))), "the resync ends")
        for connection, cursor, found in scans:
            while cursor != b"0":
                cursor, more = connection.call("SCAN", cursor, "MATCH", "?:mark:*", "COUNT", 100)
                found.extend(more)
            assert len(found) == marks
    there("FT.DROPINDEX", "marks")


def test_listings_wait_and_a_flush_goes_on_in_a_resync_for_which_no_region_can_stand_in(cluster):
    there, marks = partial(cluster.command, "r1", partitions.DATABASE), 2 * len(partitions.MARKS)
    listings = {
        ("KEYS", "?:mark:*"): len,
        ("SCAN", 0, "MATCH", "?:mark:*", "COUNT", 1000): lambda reply: len(reply[1]),
        ("FT.SEARCH", "marks", "*", "LIMIT", 0, 0): lambda reply: reply[0],
        ("EVAL_RO", "return #redis.call('KEYS', '?:mark:*')", 0): int,
    }

    def count(node, words):
        with Connection(node, partitions.DATABASE) as connection:
            return listings[words](connection.call(*words))

    nodes = cluster.up("r1")
    cluster.must("config", "set", "buckets.kept:.regions=r1", at=FIRST_REGION)
    there("FT.CREATE", "marks", "PREFIX", 2, "a:mark:", "z:mark:", "SCHEMA", "n", "NUMERIC")
    with Connection(cluster.first_up("r1"), partitions.DATABASE - 1) as flushed, ThreadPoolExecutor(12) as pool:
        flushed.call("MSET", *(word for number in range(10_001) for word in (number, 1)))  # too many for one step
        # It takes longer than the timeouts of all these commands.
        with partitions.resync_of_transfers(cluster, "r1", 50_000):
            until(lambda: all(map(is_midway, cluster.up("r1"))), "the resync has begun")
            counts = {(node.name, words[0]): pool.submit(count, node, words) for node in nodes for words in listings}
            assert flushed.call("FLUSHDB") == b"OK"
            assert all(map(is_midway, cluster.up("r1")))
            assert {name: each.result() for name, each in counts.items()} == dict.fromkeys(counts, marks)
        assert flushed.call("DBSIZE") == 0
    there("FT.DROPINDEX", "marks")
    cluster.must("config", "set", f"buckets.kept:.regions={FIRST_REGION},r1", at=FIRST_REGION)


@pytest.mark.parametrize("cluster", [4], indirect=True)
def test_listings_of_a_sharded_region_wait_for_a_resync(cluster):
    assert cluster.get(cluster.first_up("r1"), "/v1/ring")["sharded"]
    assert partitions.listings_of_a_sharded_resync(cluster, "r1", FIRST_REGION) == {2 * len(partitions.MARKS)}


def test_a_script_lists_whole_transactions_at_a_home_that_is_in_a_resync(cluster):
    script, counts = "redis.call('DEL', KEYS[1]) return #redis.call('KEYS', '?:mark:*')", set()

    def count():
        with Connection(cluster.first_up(FIRST_REGION), partitions.DATABASE) as connection:
            counts.add(connection.call("EVAL", script, 1, "listed:key"))
        return True

    cluster.move_home("listed:", "r1")
    with partitions.resync_of_transfers(cluster, "r1", 20_000):
        until(lambda: all(map(is_midway, cluster.up("r1"))), "the resync has begun")
        until(count, "the script runs")
    cluster.must("home", "clear", "listed:", at=FIRST_REGION)
    assert counts == {2 * len(partitions.MARKS)}


@pytest.mark.parametrize("cluster", [3], indirect=True)
def test_a_new_leader_shows_the_rest_of_what_its_predecessor_has_shown(cluster):
    (account, savings), there = partitions.PAIRS[0], partial(cluster.command, "r1", partitions.DATABASE)
    with partitions.resync_of_transfers(cluster, "r1", 30_000):
        until(lambda: all(map(is_midway, cluster.up("r1"))), "the resync has begun")
        assert there("GET", account) == b"70"
        cluster.kill(killed := [cluster.leader("r1")])
        assert there("GET", savings) == b"130"
        assert all(map(is_midway, cluster.up("r1")))
    cluster.start(killed)
    cluster.wait_ready()


def test_readers_keep_up_with_transactions_during_a_resync_and_stop_fetching_after_it(cluster):
    """Each transaction increments both counters of a pair."""
    pairs, done = [(f"a:{number}", f"z:{number}") for number in range(200)], threading.Event()
    script = "return {redis.call('GET', ARGV[1]), redis.call('GET', KEYS[1])}"

    def write():
        with Connection(cluster.first_up(FIRST_REGION), partitions.DATABASE) as connection:
            while not done.wait(0.005):
                connection.pipeline([("MULTI",), *(("INCR", key) for key in random.choice(pairs)), ("EXEC",)])

    def read(node):
        reads = 0
        with Connection(node, partitions.DATABASE) as connection:
            while not done.wait(0.005):
                pair = random.choice(pairs)
                assert len({*connection.call("MGET", *random.choice(pairs))}) == 1
                assert len({*connection.call("EVAL_RO", script, 1, *random.choice(pairs))}) == 1
                first, second = (int(connection.call("GET", key) or 0) for key in pair)
                assert first <= second
                connection.call("INCR", "local")
                reads += 1
        return reads

    def questions():
        pages = (http_get(node.http_port, "/metrics")[1] for node in cluster.up("r1"))
        return sum(float(re.search(rb"(?m)^everwrite_redis_commands_asked_total\S* (.+)", page)[1]) for page in pages)

    def is_quiet():
        before = questions()
        time.sleep(1)
        return questions() == before

    cluster.network.block(links := partitions.links_of(cluster, "r1"))
    with ThreadPoolExecutor(8) as pool:
        try:
            writer = pool.submit(write)
            with Connection(cluster.first_up(FIRST_REGION), partitions.DATABASE) as connection:
                for page in partitions.PAGES:
                    connection.call("SET", page, os.urandom(20_000))
            until(lambda: partitions.cut_log(cluster.first_up(FIRST_REGION)), "the log is cut")
            asked, readers = questions(), [pool.submit(read, node) for node in cluster.up("r1") * 2]
            cluster.network.heal(reset=True)
            cluster.network.throttle(links, Speed(0.005, 2_000_000))
            until(lambda: cluster.command("r1", partitions.DATABASE, "DBSIZE") > 650, "the keys arrive")
            until(is_quiet, "reads are local again")
        finally:
            done.set()
            cluster.network.heal(reset=False)
        writer.result()
        assert all(each.result() for each in readers)
        assert questions() > asked
