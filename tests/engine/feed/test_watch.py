"""`Database.watch`: the events of each kind of change, and cursors."""

import random
import re
from contextlib import closing

import pytest

import everwrite
from everwrite.api.database import open_database
from everwrite.crdt.database_keys import database_prefix
from everwrite.feed.cursor import Remainder, Shard, decode_cursor, encode_cursor, join_shards
from tests.support import ROOT, native
from tests.support.compiled import patch_compiled
from tests.support.mirror import Mirror
from tests.support.sampling import seeds
from tests.support.stores import exchange, join_state, open_store, send_changes

NOW_MS = 1_800_000_000_000


def drain(feed):
    changes = feed.poll(0)
    while not feed.caught_up:
        changes += feed.poll(0)
    return changes


def shown(feed):
    return [(each.op, each.key, each.type, each.elements if each.value is None else each.value) for each in drain(feed)]


def test_a_late_reader_sees_each_write_with_its_own_value(db):
    db[b"before"] = b"unseen"
    feed = db.watch()
    db[b"k"], db[b"k"] = b"1", b"2"
    del db[b"k"]
    db.set(b"s").add(b"a", b"b")
    db.set(b"s").discard(b"a")
    db.delete(b"s")
    db.set(b"s").add(b"c")
    db.map(b"h").set({b"f": b"1"})
    db.map(b"h").set({b"f": b"2"})
    db.sorted_set(b"z").add(b"m", 1.5)
    db.counter(b"n").increment(5)
    assert shown(feed) == [
        ("set", b"k", "string", b"1"),
        ("set", b"k", "string", b"2"),
        ("delete", b"k", "string", None),
        ("update", b"s", "set", {b"a": True, b"b": True}),
        ("update", b"s", "set", {b"a": None}),
        ("delete", b"s", "set", None),
        ("update", b"s", "set", {b"c": True}),
        ("update", b"h", "hash", {b"f": b"1"}),
        ("update", b"h", "hash", {b"f": b"2"}),
        ("update", b"z", "zset", {b"m": 1.5}),
        ("set", b"n", "string", b"5"),
    ]


FIRST_WRITES = {
    "increment": lambda db: db.counter(b"k").increment(1),
    "hash": lambda db: db.map(b"k").set({b"f": b"1"}),
    "json": lambda db: db.json(b"k").set("$", {"f": 1}),
}


@pytest.mark.parametrize("deleted", [False, True])
@pytest.mark.parametrize("first", FIRST_WRITES)
def test_a_late_reader_sees_no_value_before_its_turn(db, first, deleted):
    feed = db.watch()
    FIRST_WRITES[first](db)
    db[b"k"], db[b"k"] = b"a", b"b"
    if deleted:
        del db[b"k"]
    assert [each.value for each in drain(feed) if each.op != "update"] == [b"a", b"b", *[None] * deleted]


def test_a_late_reader_sees_no_field_value_before_its_turn(db):
    feed = db.watch()
    db.map(b"h").increment(b"f", 1)
    for value in (b"a", b"b"):
        db.map(b"h").set({b"f": value})
    assert [value for each in drain(feed) for value in each.elements.values()] == [b"a", b"b"]


def test_a_repair_does_not_cost_other_keys_their_own_values(pair):
    one, other = pair
    feed = other.watch()
    one[b"repaired"] = b"0"
    other.join_states(one.answer(other.question([b"repaired"])))
    for value in (b"1", b"2"):
        other[b"plain"] = other[b"repaired"] = value
    changes = drain(feed)
    assert [each.value for each in changes if each.key == b"repaired"] == [b"2"] * 3
    assert [each.value for each in changes if each.key == b"plain"] == [b"1", b"2"]


REWRITES = {
    "string": lambda db, key, value: (db.delete(key), db.put(key, value)),
    "hash": lambda db, key, value: (db.delete(key), db.map(key).set({b"f": value})),
    "copy": lambda db, key, value: (db.map(b"from").set({b"f": value}), native.copy_key(db, b"from", key)),
    "multi": lambda db, key, value: db.multi(key).set(value),
    "json": lambda db, key, value: db.json(key).set("$", {"f": int(value)}),
}


@pytest.mark.sample(default=2)
@pytest.mark.parametrize("keys", [1, 50])
@pytest.mark.parametrize("kind", REWRITES)
def test_a_consumer_that_keeps_lagging_after_a_snapshot_gets_every_later_write(db, monkeypatch, kind, keys):
    patch_compiled(monkeypatch, "everwrite.feed.reader.PAGE_BYTES", 1000)
    feed, changes, plain = db.watch(snapshot=True), [], [0]
    for number in range(1, 700):
        REWRITES[kind](db, b"lock%d" % (number % keys), b"%d" % number)
        db[b"plain"] = b"%d" % number
        db[b"filler%d" % (number % 50)] = b""
        if number == 60:
            changes += feed.poll(0)
        for _ in range(3):
            if number >= 160 and plain[-1] < number - 100:
                changes += (page := feed.poll(0))
                plain += [int(each.value) for each in page if each.key == b"plain"]
    changes += drain(feed)
    places = {int(each.value): at for at, each in enumerate(changes) if each.key == b"plain"}
    assert [number for number in places if number >= 400] == [*range(400, 700)]
    if kind in ("string", "hash"):
        assert sum(each.op == "delete" for each in changes[places[400] :]) == 299


@pytest.mark.sample(default=4)
@pytest.mark.parametrize("keys", [2, 60])
@pytest.mark.parametrize("kind", ["string", "hash"])
@pytest.mark.parametrize("seed", seeds(200, 4))
def test_a_key_never_goes_back_after_a_repair_or_snapshot(pair, monkeypatch, kind, keys, seed):
    rng, (one, other) = random.Random(seed), pair
    patch_compiled(monkeypatch, "everwrite.feed.reader.PAGE_BYTES", rng.choice([1, 300, 1 << 18]))
    feed, written, delivered = other.watch(snapshot=seed % 2 == 1), {}, {}

    def take(changes):
        for each in changes:
            if value := each.value or (each.elements or {}).get(b"f"):
                assert int(value) >= delivered.get(each.key, 0), each
                delivered[each.key] = int(value)

    for number in range(1, 300):
        written[key := b"%d" % rng.randrange(keys)] = number
        if seed % 4 >= 2 and rng.random() < 0.2:
            one.delete(key)
        one.put(key, b"%d" % number) if kind == "string" else one.map(key).set({b"f": b"%d" % number})
        if rng.random() < 0.3:
            other.join_states(one.answer(other.question([key])))
        if rng.random() < 0.2:
            send_changes(one, other)
        if rng.random() < 0.15:
            take(feed.poll(0))
    send_changes(one, other)
    take(drain(feed))
    assert delivered == written


def test_ttls_and_expiry():
    with open_store(1, now_ms=NOW_MS) as db:
        feed = db.watch()
        db.put(b"k", b"v", ttl=1)
        db.expire(b"k", 2)
        db.set_time(NOW_MS + 3000)
        db.reap_expired()
        assert [(each.op, each.value, each.expires_at_ms, each.timestamp_ms) for each in drain(feed)] == [
            ("set", b"v", NOW_MS + 1000, NOW_MS),
            ("ttl", None, NOW_MS + 2000, NOW_MS),
            ("expire", None, None, NOW_MS + 3000),
        ]


def test_a_losing_write_shows_the_winner_and_has_one_id_everywhere():
    with open_store(1, now_ms=NOW_MS) as early, open_store(2, now_ms=NOW_MS + 1) as late:
        feeds = early.watch(), late.watch()
        early[b"k"], late[b"k"] = b"loser", b"winner"
        exchange(early, late)
        at_early, at_late = map(drain, feeds)
        assert [each.value for each in at_early] == [b"loser", b"winner"]
        assert [each.value for each in at_late] == [b"winner", b"winner"]
        assert [each.id for each in at_early] == [each.id for each in reversed(at_late)]
        assert at_early[0].id != at_early[1].id


def test_only_the_selected_keys_are_shown(db):
    feeds = db.watch(), db.watch(b"a"), db.watch(b"a", database=3), db.watch(b"\0")
    db.system_set(b"account", b"secret")
    for key in (b"a1", b"b1", database_prefix(3) + b"a2", b"\0ew.once\0record"):
        db[key] = b""
    expected = [[b"a1", b"b1"], [b"a1"], [b"a2"], []]
    assert [[each.key for each in drain(feed)] for feed in feeds] == expected
    snapshots = [
        db.watch(*args, database=number, snapshot=True) for *args, number in ([0], [b"a", 0], [b"a", 3], [b"\0", 0])
    ]
    assert [[each.key for each in drain(feed) if each.snapshot] for feed in snapshots] == expected


def test_a_snapshot_comes_in_bounded_pages_and_resumes_at_another_store(pair, monkeypatch):
    patch_compiled(monkeypatch, "everwrite.feed.reader.PAGE_BYTES", 2000)
    one, other = pair
    one.put_many({b"key:%d" % number: b"v" for number in range(200)})
    one.set(b"large").add(*(b"member:%d" % number for number in range(1000)))
    exchange(one, other)
    with closing(Mirror()) as mirror:
        ops = []
        while "snapshot_end" not in ops:
            feed = pair[len(ops) % 2].watch(cursor=mirror.cursor, snapshot=True)
            changes = feed.poll(0)
            assert sum(len(each.elements or "1") for each in changes) < 120
            mirror.apply(changes, feed.cursor)
            ops += [each.op for each in changes]
        assert ops[0] == "snapshot_begin"
        assert ops.count("set") == len(mirror.content()) == 201
        assert set(mirror.content()[b"large"][1]) == set(one.set(b"large"))


def test_the_cursor_passes_only_events_that_were_returned(db):
    feed = db.watch()
    db.put_many({b"a": b"", b"b": b""})
    assert next(feed).key == b"a"
    assert [each.key for each in drain(db.watch(cursor=feed.cursor))] == [b"a", b"b"]
    assert next(feed).key == b"b"
    assert drain(db.watch(cursor=feed.cursor.encode())) == []


def test_a_cursor_survives_a_restart(tmp_path):
    with open_database(tmp_path) as db:
        cursor = db.watch().cursor
        db[b"k"] = b"v"
    with open_database(tmp_path) as db:
        feed = db.watch(cursor=cursor)
        assert next(feed).value == b"v"
    with pytest.raises(everwrite.ClosedError):
        feed.poll(60)


def test_a_cursor_behind_the_log_is_an_error_or_a_new_snapshot(pair):
    one, other = pair
    feed = one.watch()
    one[b"k"] = b"v"
    exchange(one, other)
    for db in pair:
        db.compact()
        with pytest.raises(everwrite.CursorExpiredError, match="no longer reaches back"):
            db.watch(cursor=feed.cursor, snapshot=True)
        again = db.watch(cursor=feed.cursor, snapshot="when_needed")
        assert [each.op for each in drain(again)] == ["snapshot_begin", "set", "snapshot_end"]
    with pytest.raises(everwrite.CursorExpiredError):
        feed.poll(0)


def test_a_resync_shows_as_states_but_serves_no_cursor_of_another_store(pair):
    one, other = pair
    elsewhere, here = one.watch().cursor, other.watch()
    one.set(b"s").add(b"a")
    one.compact()
    send_changes(one, other)
    assert shown(here) == [("set", b"s", "set", {b"a": True})]
    with pytest.raises(everwrite.CursorExpiredError, match="copy of the data"):
        other.watch(cursor=elsewhere)


def test_states_that_are_logged_in_pieces_are_events(pair, monkeypatch):
    patch_compiled(monkeypatch, "everwrite.replica.receiving.inbound.FRAME_STATES_BYTES", 1000)
    patch_compiled(monkeypatch, "everwrite.replica.log.frames.PIECE_BYTES", 100_000)
    one, other = pair
    feed = other.watch()
    one.map(b"h").set({b"%d" % number: bytes(100_000) for number in range(15)})
    join_state(one, other, b"h")
    other[b"after"] = b""
    changes = drain(feed)
    assert [each.op for each in changes if each.op != "update"] == ["set", "set"]
    assert sum(len(each.elements or ()) for each in changes) == 15


def test_changes_that_a_store_lacks_are_announced_and_delivered_again():
    with open_store(1, now_ms=NOW_MS + 1) as lost, open_store(2, now_ms=NOW_MS) as survivor:
        feed = lost.watch()
        lost[b"k"], survivor[b"k"] = b"winner", b"loser"
        drain(feed)
        renewed = survivor.watch(cursor=feed.cursor)
        assert [each.op for each in drain(renewed)] == ["snapshot_begin", "set", "snapshot_end"]
        feed = survivor.watch(cursor=feed.cursor, snapshot="never")
        assert [(each.op, each.value) for each in drain(feed)] == [("rewind", None), ("set", b"loser")]
        send_changes(lost, survivor)
        assert [each.value for each in drain(feed)] == [b"winner"]


def test_bad_arguments(db):
    cursor = db.watch().cursor
    for damaged in ("nonsense", "A", cursor[:-3], cursor + "AAAA", cursor[:9] + cursor[10:], "\N{SNOWMAN}"):
        with pytest.raises(everwrite.CursorError, match="invalid"):
            db.watch(cursor=damaged)
    with pytest.raises(everwrite.CursorError, match="version 5"):
        db.watch(cursor="B" + cursor[1:])
    with pytest.raises(TypeError, match="bytes"):
        db.watch("text")
    with pytest.raises(ValueError, match="never, after_loss, initial or when_needed"):
        db.watch(snapshot="always")
    with pytest.raises(ValueError, match="0 to 15"):
        db.watch(database=16)


@pytest.mark.parametrize(
    "shards",
    [
        [Shard(b"", {})] * 2,
        [Shard(b"\3\0", {}), Shard(b"\2\0", {})],
        [Shard(b"\0\0", {})],
        [Shard(b"\xff" * 1024, {})],
        [Shard(b"\1\0", dict.fromkeys(range(8192), 1)), Shard(b"\2\0", {}, {8192: 1})],
        [Shard(bytes([1 << bit]), *[dict.fromkeys(range(8192), 1)] * 2) for bit in range(5)],
        [Shard(b"", {}, remainders=(Remainder(b"k", 0, b"", 0, 0, False),) * 4097)],
    ],
    ids=["repeated", "overlapping", "empty", "partitions", "origins", "entries", "remainders"],
)
def test_a_cursor_that_would_be_costly_to_plan_is_invalid(shards):
    with pytest.raises(everwrite.CursorError, match="invalid"):
        decode_cursor(encode_cursor(shards))


def test_shards_join_at_the_lowest_position():
    shards = [Shard(b"\1", {1: 5, 2: 3, 3: 1}, {1: 6}), Shard(b"\2", {1: 4, 2: 9, 4: 1}, {1: 4, 2: 9})]
    assert join_shards(shards, b"") == Shard(b"", {1: 4, 2: 3}, {1: 6, 2: 9})


def test_the_documented_cursor_is_read():
    example = re.search(r"cursor example: `(.*)`", (ROOT / "docs/internals/formats/cursor.md").read_text())[1]
    assert decode_cursor(example) == [Shard(b"", {0x10001: 7}, {0x10001: 7})]
