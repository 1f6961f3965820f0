"""Edits of large strings: they log only their patches, and conflict as writes of the whole value."""

from contextlib import closing
from itertools import permutations
from random import Random

import msgspec
import pytest

from everwrite.bindings import discarded
from everwrite.crdt.batch import decode_batch, encode_batch
from everwrite.crdt.need import Prerequisite
from everwrite.errors import ProtocolError
from tests.support import native
from tests.support.differential import random_commands
from tests.support.regions import regions
from tests.support.sampling import seeds
from tests.support.stores import assert_join_laws, exchange, open_store, replayed, stream_changes

LARGE = Random(0).randbytes(20_000)
EDITS = "setbit k 0 0 / setbit k 0 1 / setrange k 900 abc / append k tail / bitfield k incrby u8 #5 1 set i64 #2000 -1"


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with regions(tmp_path_factory.mktemp("regions"), 3) as found:
        yield found


@pytest.fixture
def three(servers):
    """Three regions that have `LARGE` under "k"."""
    converge(servers)
    servers[0]("set", "k", LARGE)
    converge(servers)
    return servers


def converge(some):
    for sender, receiver in permutations(some, 2):
        stream_changes(sender.store, receiver.store)
    assert len({region.store.digest() for region in some}) == 1


def logged(region, script):
    """The bytes that a script adds to the log."""
    region.store.durable_vector_now()
    before = region.store.stats()["log_durable"]
    region.run(script)
    region.store.durable_vector_now()
    return region.store.stats()["log_durable"] - before


@pytest.mark.parametrize("seed", seeds(30, 1))
def test_random_edits_give_what_redis_gives(both, seed):
    templates = """
        set KEY VALUE / del KEY / get KEY / strlen KEY / pexpireat KEY 9000000000000 / pexpiretime KEY
        setbit KEY BIT 0|1 / getbit KEY BIT / append KEY PART / setrange KEY BYTE PART / getrange KEY BYTE BYTE
        bitfield KEY set TYPE BIT 77 get TYPE BIT overflow wrap|fail incrby TYPE BIT 300 get TYPE BIT
    """
    pools = {
        "KEY": ["a", "b"],
        "VALUE": [LARGE[:size] for size in (10, 1023, 1024, 4070, 4096, 9000)],
        "PART": [b"", b"x", b"y" * 30, b"z" * 700],
        "BYTE": [0, 1020, 4090, 8999, 12_000],
        "BIT": [0, 5, 8180, 8191, 32_760, 32_770, 100_000],
        "TYPE": ["u1", "u8", "i13", "i64"],
    }
    both.run(random_commands(seed, templates, pools, 400))
    both.compare_keys(*pools["KEY"])


@pytest.mark.parametrize("script", [EDITS, f"multi / {EDITS} / exec", f"expire k 1000 / {EDITS}"])
def test_edits_are_logged_and_replicated_as_patches(three, script):
    east, west, _ = three
    for writer, reader in (east, west), (west, east):
        assert 0 < logged(writer, script) < 1000
        assert stream_changes(writer.store, reader.store) == 0
        assert reader.run("get k / pexpiretime k") == writer.run("get k / pexpiretime k")
    assert east("get", "k").endswith(LARGE[-9:] + b"tailtail")


def test_a_transaction_may_write_a_string_and_edit_it(three):
    east, west, _ = three
    east.pipeline([["multi"], ["del", "k"], ["set", "k", LARGE[:2000]], ["append", "k", "!"], ["exec"]])
    assert stream_changes(east.store, west.store) == 0
    assert west("get", "k") == LARGE[:2000] + b"!"


def test_a_value_in_a_table_file_is_edited_and_recovered(tmp_path):
    with regions(tmp_path, 1) as (region,):
        region("set", "k", LARGE)
        region.store.compact(keep_log=True)
        assert logged(region, "setrange k 30000 end") < 200
        with replayed(region.store) as copy:
            assert copy[b"k"] == region("get", "k") == LARGE.ljust(30_000, b"\0") + b"end"


@pytest.mark.parametrize("flushed", [False, True])
def test_an_aborted_group_takes_its_patches_back(three, flushed):
    east = three[0]
    if flushed:
        east.store.compact(keep_log=True)
    digest = east.store.digest()
    script = "setrange k 19999 grows / expire k 100 / setbit k 3 1 / setrange k 90000 far / set k short / lpop k"
    commands = [command.encode().split() for command in script.split(" / ")]
    assert b"command 5 failed" in east("ew.batch", "k", msgspec.msgpack.encode(commands))
    assert east.run("get k / ttl k") == [LARGE, -1]
    assert east.store.digest() == digest


@pytest.mark.parametrize("transport", [converge, lambda some: exchange(*(region.store for region in some))])
@pytest.mark.parametrize(
    ("older", "newer", "kept", "lost"),
    [
        ("append k a", "append k b", LARGE + b"b", LARGE + b"a"),
        ("set k a", "append k b", LARGE + b"b", b"a"),
        ("del k", "append k b", LARGE + b"b", None),
        ("append k a", "set k b", b"b", LARGE + b"a"),
        ("append k a", "del k", None, LARGE + b"a"),
    ],
    ids=range(5),
)
def test_the_newest_write_wins_the_whole_value(three, transport, older, newer, kept, lost):
    east, west, _ = three
    native.keep_notes(west.store)
    east.run(older)
    west.after(east).run(newer)
    discarded.take_notes(west.store)
    stream_changes(east.store, west.store)
    transport(three)
    assert [region("get", "k") for region in three] == [kept] * 3
    assert [(note.value, note.loser_value) for note in discarded.take_notes(west.store)[0]] == [(kept, lost)]


def test_the_loser_is_journaled_where_it_was_written_even_if_the_winner_has_merged_first(three):
    east, west, _ = three
    native.keep_notes(east.store)
    discarded.take_notes(east.store)
    east.run("append k a")
    west.after(east).run("append k b")
    stream_changes(east.store, west.store)
    stream_changes(west.store, east.store)
    assert [note.loser_value for note in discarded.take_notes(east.store)[0]] == [LARGE + b"a"]


@pytest.mark.parametrize("edits_win", [False, True])
@pytest.mark.parametrize("script", [EDITS, f"multi / {EDITS} / exec / append k 1", f"multi / {EDITS} / del k / exec"])
def test_the_state_from_before_the_edits_is_enough_after_a_concurrent_write(three, script, edits_win):
    leader, follower, _ = three
    before = leader.store.key_state(b"\2k")
    steps = [(leader, script), (follower, "set k concurrent")]
    for region, commands in reversed(steps) if edits_win else steps:
        region.after(*three).run(commands)
    winner = leader("get", "k") if edits_win else b"concurrent"
    leader.store.commit()
    with closing(leader.store.open_stream(follower.store.applied, {leader.store.store_id})) as stream:
        batch = stream.next_batch()
    follower.store.supply_state(Prerequisite(*follower.store.apply_batch(batch)), before)
    assert follower.store.apply_batch(batch) is None
    assert follower("get", "k") == winner
    converge(three)


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("seed", seeds(100, 2))
def test_random_histories_converge_to_the_newest_write(tmp_path, seed):
    random = Random(seed)
    scripts = [*EDITS.split(" / ")[2:], f"multi / {EDITS} / exec", "multi / append k 1 / set o 1 / append k 2 / exec"]
    with regions(tmp_path, 3) as some:
        writes = {}
        for _ in range(60):
            region, other = random.sample(some, 2)
            if (chance := random.random()) < 0.35:
                stream_changes(region.store, other.store)
            elif chance < 0.4:
                other.store.join_states(region.store.answer(other.store.question([b"k"])))
            else:
                if chance < 0.5:
                    region("set", "k", random.randbytes(2000))
                else:
                    region.run(random.choice(scripts))
                writes[region.store.last_timestamp, region.store.origin] = region("get", "k")
        newest = writes[max(writes)]
        assert assert_join_laws([region.store for region in some], b"k", lambda store: store[b"k"]) == newest
        converge(some)
        for region in some:
            with replayed(region.store) as copy:
                assert region("get", "k") == copy[b"k"] == newest


def test_the_feed_reports_the_whole_value(three):
    east = three[0]
    feed = east.store.watch()
    east.run("append k !")
    assert [(change.op, change.value) for change in feed.poll(timeout=0)] == [("set", LARGE + b"!")]


def test_a_patch_beyond_the_largest_value_is_malformed(tmp_path):
    with regions(tmp_path, 1) as (region,), open_store(9) as receiver:
        region("set", "k", LARGE)
        stream_changes(region.store, receiver)
        region("setrange", "k", 1 << 21, "!")
        region.store.commit()
        with closing(region.store.open_stream(receiver.applied, {region.store.store_id})) as stream:
            batch = decode_batch(stream.next_batch())
        body = bytes(batch.body)
        assert body.endswith(b"\x80\x80\x80\x01\x01!")
        with pytest.raises(ProtocolError, match="can't be decoded"):
            receiver.apply(encode_batch(batch.kind, batch.spans, batch.count, body[:-3] + b"\x20\x01!"))
        assert receiver[b"k"] == LARGE
