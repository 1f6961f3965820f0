"""Transactions and scripts that delete a key: refills win whole, and polls leave what has not arrived."""

import pytest

from everwrite.bindings import discarded
from tests.support import native
from tests.support.regions import regions
from tests.support.stores import exchange, replayed, stream_changes

REFILL = "redis.call('del', KEYS[1]); redis.call('rpush', KEYS[1], ARGV[1])"


@pytest.fixture
def both(tmp_path):
    with regions(tmp_path, 2, shared=True) as found:
        for region in found:
            native.keep_notes(region.store)
        yield found


@pytest.mark.parametrize(
    "script",
    [
        "multi / del k / rpush k {0} / exec",
        "multi / rpush k 0 / unlink j k / rpush k 0 / del k / rpush k {0} / exec",
        f'eval "{REFILL}" 1 k {{0}}',
        f'multi / eval "{REFILL}" 1 k {{0}} / exec',
    ],
)
def test_the_newer_refill_wins_and_the_other_is_journaled(both, script):
    east, west = both
    east.run(script.format("older"))
    west.after(east).run(script.format("newer"))
    exchange(east.store, west.store)
    for region in both:
        assert region("lrange", "k", 0, -1) == [b"newer"]
        (note,) = discarded.take_notes(region.store)[0]
        assert (note.rule, [item for _, item in note.content][-1]) == ("replace", b"older")
        with replayed(region.store) as copy:
            assert copy.digest() == east.store.digest()


@pytest.mark.sample(default=2)
@pytest.mark.parametrize("finalized", [False, True])
@pytest.mark.parametrize(
    ("later", "seconds"),
    [
        ("multi / del k / rpush k c / exec", -1),
        ("multi / del k / rpush k c / expire k 900 / exec", 900),
        ("rpush k c / expire k 900", 900),
        ("rpush k c / expire k 900 / del k", 900),
        ("rpush k c / expire k 900 nx", 900),
    ],
)
def test_the_ttl_that_survives_a_delete_gives_way_to_later_ones(tmp_path, later, seconds, finalized):
    with regions(tmp_path, 3, shared=True) as every:
        for region in every:
            region.store.enable_lifetime_records(finalized)
        east, west, third = every
        seconds = 500 if finalized and later.endswith("del k") else seconds  # only the survivors are left
        for region in (east, west):
            region.run("multi / del k / rpush k a / expire k 500 / exec")
        third.after(east, west).run(f"del k / {later}")
        for region in (east.after(third), west.after(third)):
            stream_changes(third.store, region.store)
        for _ in range(3):
            exchange(*(region.store for region in every))
            assert [region("ttl", "k") for region in every] == [pytest.approx(seconds, rel=0.2)] * 3
        settled = east.store.applied
        exchange(*(region.store for region in every))
        assert east.store.applied == west.store.applied == third.store.applied == settled


def test_a_refill_keeps_its_values_and_ttls(both):
    east, west = both
    east.run("""
        multi / del h z n b t / hincrbyfloat h f 1.5 / hset h g a / zincrby z 2.5 m / incrby n 3 / setbit b 1 1
        hsetex t ex 500 fields 1 f 1 / hincrby t f 1 / expire h 500 / expire n 500 / exec
    """)
    exchange(east.store, west.store)
    for region in both:
        values = region.run("hmget h f g / zscore z m / mget n b / hget t f")
        assert values == [[b"1.5", b"a"], b"2.5", [b"3", b"@"], b"2"]
        assert min(*region.run("ttl h / ttl n"), *region("httl", "t", "fields", 1, "f")) > 400


@pytest.mark.parametrize(
    ("poll", "left"),
    [
        ("multi / get k / del k / exec", b"paid"),
        (f"multi / mget k {' '.join(map(str, range(200)))} / unlink k / exec", b"paid"),
        ("""eval "local v = redis.call('get', KEYS[1]); redis.call('del', KEYS[1]); return v" 1 k""", b"paid"),
        ("multi / get j / del k / exec", None),
        ("multi / get k / exec / multi / del k / exec", None),
    ],
    ids=lambda value: str(value)[:30],
)
def test_an_empty_poll_deletes_nothing_but_an_invalidation_does(both, poll, left):
    east, west = both
    east("set", "k", "paid")
    west.after(east).run(poll)
    exchange(east.store, west.store)
    assert [region("get", "k") for region in both] == [left] * 2


@pytest.mark.parametrize(
    "store",
    [
        "sunionstore k j",
        "sinterstore k j",
        "zunionstore k 1 j",
        "sort j alpha store k",
        "multi / sdiffstore k j / exec",
    ],
)
def test_an_empty_result_leaves_a_value_that_has_not_arrived(both, store):
    east, west = both
    east.run("sadd j x / sunionstore k j")
    west.after(east).run(store)
    exchange(east.store, west.store)
    assert [region("smembers", "k") for region in both] == [[b"x"]] * 2


@pytest.mark.parametrize(
    ("refill", "read", "newer"),
    [
        ("del k / setbit k 9000@ 1", "bitcount k", 1),
        ("del k / setbit k 9000000@ 1", "bitcount k", 1),
        ("del k / sunionstore k j / sadd k @", "scard k", 2),
        ("sunionstore k j / sadd k @ / sunionstore k j k / sadd k 0", "scard k", 3),
        ("zunionstore k 1 j / zincrby k @ x", "zscore k x", b"3"),
        ("copy j k replace / pexpireat k 900000000000@", "pexpiretime k", 9000000000002),
        ("sunionstore k j / sadd k @ / srem k x 2", "exists k", 0),
        ("""del k / json.set k $ '{"n":0}' / json.numincrby k $.n @""", "json.get k $.n", b"[2]"),
        ("""json.set k $ '{"n":5}' / json.numincrby k $.n @ / json.numincrby k $.n 0.5""", "json.get k $.n", b"[7.5]"),
    ],
)
def test_a_refill_loses_with_its_increments_and_later_writes(both, refill, read, newer):
    east, west = both
    east("sadd", "j", "x")
    exchange(east.store, west.store)
    east.run(f"multi / {refill.replace('@', '1')} / exec")
    west.after(east).run(f"multi / {refill.replace('@', '2')} / exec")
    exchange(east.store, west.store)
    assert [region.run(read) for region in both] == [[newer]] * 2
    assert east.store.digest() == west.store.digest()


@pytest.mark.parametrize("finalized", [False, True])
def test_a_refill_with_field_ttls_loses_with_its_increments(both, finalized):
    east, west = both
    refill = """
        multi / del k / hsetex k ex {0}00 fields 1 f 10 / hincrby k f {0} / hincrby k n {0} / hincrby k only{0} 1
        hincrby k t {0} / hexpire k {0}00 fields 2 t only{0} / exec
    """
    for region in both:
        region.store.enable_lifetime_records(finalized)
    east.run(refill.format(9))
    west.after(east).run(refill.format(5))
    exchange(east.store, west.store)
    for region in both:
        assert region("hmget", "k", "f", "n", "t", "only5", "only9") == [b"15", b"5", b"5", b"1", None]
        assert region("httl", "k", "fields", 3, "f", "t", "n") == [*[pytest.approx(500, abs=50)] * 2, -1]
        assert region.store.verify().ok
    assert east.store.digest() == west.store.digest()


@pytest.mark.slow
def test_refills_beyond_the_limit_of_a_group_are_refused_whole(both):
    east, _ = both
    east("set", "a", "kept")
    script = "for _, key in ipairs(KEYS) do redis.call('del', key) redis.call('setbit', key, 500000000, 1) end"
    assert "exceed the 144 MiB" in str(east("eval", script, 3, "a", "b", "c"))
    assert east("mget", "a", "b", "c") == [b"kept", None, None]


def test_increments_of_an_older_json_number_add_up_in_transactions(both):
    east, west = both
    east("json.set", "k", "$", '{"n":0}')
    exchange(east.store, west.store)
    for region in both:
        region.run("multi / json.set k $.other 1 / json.numincrby k $.n 1 / json.numincrby k $.n 1 / exec")
    exchange(east.store, west.store)
    assert [region("json.get", "k", "$.n") for region in both] == [b"[4]"] * 2


def test_a_replacement_that_a_script_has_rolled_back_is_none(both):
    east, west = both
    east("sadd", "j", "x")
    exchange(east.store, west.store)
    undone = "redis.call('sunionstore', 'k', 'j'); return string.rep('x', 1e9)"
    for region, member in ((east, "a"), (west, "b")):
        region.run(f'multi / eval "{undone}" 2 k j / sadd k {member} / exec')
    exchange(east.store, west.store)
    assert [region("smembers", "k") for region in both] == [[b"a", b"b"]] * 2
