"""WATCH sees a change that was undone, whatever hides it: garbage collection, a session, or an expired value."""

import pytest

from everwrite.crdt.tokens import encode_token
from everwrite.replica.repair.read_repair import seen_by_writers
from tests.support import eventually
from tests.support.regions import Region, regions
from tests.support.stores import collect_garbage, stream_changes

# The key before the WATCH, and commands that leave it as it was.
UNDONE = [
    ("set other 1", "set k 1 / del k"),
    ("set other 1", "incr k / del k"),
    ("set other 1", "rpush k a / lpop k"),
    ("sadd k a", "sadd k b / srem k b"),
    ("hsetex k ex 500 fields 1 f 1", "hset k g 1 / hdel k g"),
]


@pytest.fixture
def two(tmp_path):
    with regions(tmp_path, 2, shared=True) as found:
        yield found


def commits(region):
    return region.run("multi / set done 1 / exec")[-1] is not None


@pytest.mark.parametrize("writer", [0, 1], ids=["here", "elsewhere"])
@pytest.mark.parametrize(("before", "undone"), UNDONE)
def test_a_collected_change_fails_exec_once(two, before, undone, writer):
    here, stores = two[0], [each.store for each in two]
    here.run(before)
    collect_garbage(*stores)
    here("watch", "k")
    two[writer].run(undone)
    collect_garbage(*stores)
    assert not commits(here)
    here("watch", "k")
    collect_garbage(*stores)
    assert commits(here)


def test_the_collection_of_other_keys_fails_no_exec(two):
    here = two[0]
    here.run("set k 1 / watch k missing / set other 1 / del other")
    collect_garbage(*(each.store for each in two))
    assert here.run("multi / ping / exec")[-1] == [b"PONG"]


def test_a_change_that_was_collected_before_a_restart_fails_exec(tmp_path):
    with regions(tmp_path, 1) as (region,):
        versions = region("ew.versions", "history", "k")
        region.run("set k 1 / del k")
        collect_garbage(region.store)
    with regions(tmp_path, 1) as (region,):
        assert region("ew.exec", 0, "", versions, "k") is None
        assert region("ew.exec", 0, "", region("ew.versions", "history", "k"), "k") == []


@pytest.mark.parametrize("level", ["LOCAL_QUORUM", "GLOBAL_QUORUM"])
@pytest.mark.parametrize(("before", "undone"), [*UNDONE, ("set k 1", "get k"), ("set other 1", "del k")])
def test_a_session_fails_exec_for_a_change_but_not_for_its_own_dependencies(two, before, undone, level):
    here, there = two
    there("set", "cause", 1)
    stream_changes(there.store, here.store)
    token = encode_token(there.store.applied).decode()
    here.run(f"{before} / ew.consistency {level} / ew.token {token} / watch k")
    with here.host.connect() as peer:
        Region(here.host, peer).run(undone)
    assert commits(here) == (" / " not in undone)
    assert seen_by_writers(here.store, [b"k"]) == there.store.applied


@pytest.mark.parametrize("undone", ["", "set k 1 / del k", "sadd k a / srem k a", "incr k / del k"])
@pytest.mark.parametrize("before", ["set k 1", "sadd k a", "incr k"])
def test_an_expired_key_may_be_removed_but_not_written(tmp_path, before, undone):
    with regions(tmp_path, 1) as (region,):
        region.run(f"{before} / pexpire k 1")
        eventually(lambda: not region("exists", "k"))
        region("watch", "k")
        region.run(undone or "ping")
        region.store.reap_expired()
        assert commits(region) == (not undone)
