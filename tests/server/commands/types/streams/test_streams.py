"""Stream commands, compared with Redis."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from everwrite.api.database import open_database
from everwrite.fs.files import PosixFiles
from everwrite.storage.lsm import Lsm
from everwrite.types.streams import stream_access
from tests.reference.stream_groups import Stream
from tests.support import native
from tests.support.differential import Both, Error, decode, random_commands
from tests.support.sampling import seeds
from tests.support.serving import Peer, Serving, served
from tests.support.stores import exchange

MAX = "18446744073709551615"
# Fields of XINFO that depend on the clock or on Redis's data structure.
UNCOMPARED = {b"radix-tree-keys", b"radix-tree-nodes", b"idle", b"seen-time"}


def comparable(reply: Any, *, in_pending: bool = False) -> Any:
    """An XINFO reply without times."""
    if isinstance(reply, dict):
        reply = [part for pair in reply.items() for part in pair]
    if not isinstance(reply, list):
        return reply
    if in_pending:
        return [[*row[:-2], row[-1]] for row in reply]
    return [
        None
        if isinstance(name, bytes) and name in UNCOMPARED
        else item == -1
        if name in (b"inactive", b"active-time")
        else comparable(item, in_pending=name == b"pending")
        for name, item in zip([None, *reply], reply, strict=False)
    ]


def compare_state(both: Both, key: str, group: str = "g") -> None:
    for words in (("stream", key), ("stream", key, "full"), ("groups", key), ("consumers", key, group)):
        ours, theirs = both.ask("xinfo", *words)
        assert type(ours) is type(theirs)
        assert comparable(ours) == comparable(theirs), words


def compare_pending(both: Both, *words: str | int) -> list[Any]:
    ours, theirs = both.ask("xpending", *words)
    assert [[*row[:2], row[3]] for row in ours] == [[*row[:2], row[3]] for row in theirs]
    return list(ours)


def test_adding_and_ids(both: Both) -> None:
    both.run(f"""
        xadd s nomkstream 1 a b / exists s / xadd s 0-0 a b / xadd s 0 a b / xadd s 0-* a b / xadd s 0-* a b c d
        xadd s 5 a b / xadd s 5-0 a b / xadd s 4-* a b / xadd s 5-* "" "" / xadd s 007-01 a b a c / xadd s +8-+1 a b
        xadd s 9 a / xadd s 9 a b c / xadd s x a b / xadd s 9- a b / xadd s -9 a b / xadd s 9-1-1 a b / xadd s - a b
        xadd s + a b / xadd s *-1 a b / xadd s "" a b / xadd s {MAX}0 a b / xadd s 9-{MAX} a b / xadd s 9-* a b
        xadd s nomkstream maxlen 5 / xadd s maxlen 5 10 a / xadd s NOMKSTREAM 10 a b / xlen s / type s / xrange s - +
        xadd s 99999999999999-{MAX} a b / xadd s * a b / xadd s * a b / xadd s {MAX}-{MAX} a b / xadd s * a b
        xadd s 1 a b / xlen none / set t v / xadd t 1 a b / xlen t / xrange t - + / xtrim t maxlen 0 / xdel t 1
        xread streams t 0 / xsetid t 1 / xack t g 1 / xpending t g / xinfo stream t / xgroup create t g 0
        xreadgroup group g c streams t > / xclaim t g c 0 1 / xautoclaim t g c 0 0 / get s / sadd s a / set s v / get s
    """)
    both.compare_arity(
        "xadd xlen xrange xrevrange xdel xtrim xsetid xread xreadgroup xack xpending xclaim xautoclaim xgroup xinfo "
        "xgroup|create xgroup|setid xgroup|destroy xgroup|createconsumer xgroup|delconsumer xinfo|stream xinfo|groups "
        "xinfo|consumers"
    )


def test_ranges_and_reads(both: Both) -> None:
    both.run(f"""
        xadd s 1-1 a 1 / xadd s 1-2 a 2 / xadd s 2-0 a 3 / xadd s 3-{MAX} a 4 / xadd t 7 b 1 / xrange none - + count 0
        xrange s 1 1 / xrange s (1-1 (3 / xrange s (1 + count 2 / xrevrange s + - count 3 / xrevrange s (2-0 1
        xrange s + - / xrange s - + count 0 / xrange s - + count -1 / xrange s - + count / xrange s - + count x
        xrange s - + limit 1 / xrange s (- + / xrange s - (+ / xrange s ({MAX}-{MAX} + / xrange s - (0-0 / xrange s ( +
        xrange s - + count 1 count 2 / xrevrange s - + / xrange s a b
        xread streams s 0 / xread count 1 streams s t none 1-1 0 0 / xread streams s $ / xread streams s t + +
        xread count -1 streams s s 2 1 / xread streams none + / xread streams s {MAX}-{MAX} / xread streams s -
        xread streams s t 0 / xread streams s > / xread count x streams s 0 / xread block x streams s 0
        xread block -1 streams s 0 / xread block 9223372036854775807 streams s 0 / xread block 0 streams s 0
        xread noack streams s 0 / xread group g c streams s 0 / xread count 1 s 0 / xread count 1 streams
        xdel t 7 / xread streams t 0 / xread streams t + / exists t
    """)


def test_trimming(both: Both) -> None:
    both.run([("xadd", "s", number, "a", "b") for number in range(1, 651)])
    both.run("""
        xtrim s maxlen ~ 555 / xtrim s maxlen ~ 10 limit 99 / xtrim s maxlen ~ 10 limit 150 / xtrim s minid ~ 250
        xtrim s minid ~ 301 limit 0 / xadd s maxlen ~ 200 700 a b / xlen s / xtrim s maxlen = 240 / xtrim s minid 420
        xadd s minid = 430 701 a b / xadd s maxlen 3 702 a b / xrange s - + / xtrim s maxlen ~ 0 / xlen s / exists s
        xadd s maxlen 0 703 a b / xadd s minid 900 704 a b / xlen s / xtrim none maxlen 0 / xtrim s maxlen -1
        xtrim s maxlen x / xtrim s minid x / xtrim s minid - / xtrim s maxlen 1 minid 1 / xtrim s maxlen 1 limit 1
        xtrim s maxlen ~ 1 limit -1 / xtrim s limit 1 / xtrim s limit 0 / xtrim s maxlen ~ / xtrim s maxlen 1 x
        xtrim s nomkstream maxlen 1 / xadd s limit 5 800 a b / xadd s maxlen 5 limit 0 800 a b / xadd s maxlen ~ * a b
    """)
    compare_state(both, "s")


def test_deleting_and_setting_the_last_id(both: Both) -> None:
    both.run("""
        xdel none x / xsetid none 1 / xadd s 1 a b / xadd s 2 a b / xadd s 3 a b / xdel s 1 x / xdel s 3 3 9 / xlen s
        xsetid s 2 / xsetid s 9 / xadd s 8 a b / xsetid s 4 / xadd s 5 a b / xsetid s 4 / xsetid s x / xsetid s 6 x
        xsetid s 6 entriesadded / xsetid s 6 entriesadded -1 / xsetid s 6 entriesadded 2 / xsetid s 6 maxdeletedid 7
        xsetid s 6 entriesadded 50 maxdeletedid 2 / xadd s 7 a b / xinfo stream none / xinfo groups none
        xinfo consumers s g / xinfo stream s x / xinfo stream s full count / xinfo stream s full count x / xinfo what s
    """)
    compare_state(both, "s")


def test_managing_groups(both: Both) -> None:
    both.run("""
        xgroup create s g $ / xgroup create s g x mkstream / exists s / xgroup create s g $ mkstream / xlen s
        xgroup create s g 0 / xgroup create s h - / xgroup create s h 0 x / xgroup create s h 0 entriesread -2
        xgroup create s h 0 entriesread / xadd s 1 a b / xadd s 2 a b / xgroup create s h 1 entriesread 1
        xgroup create s future 4 / xadd s 3 a b / xadd s 5 a b / xreadgroup group future c streams s >
        xgroup setid s none 0 / xgroup setid none g 0 / xgroup setid s g x / xgroup setid s g 0 mkstream
        xgroup createconsumer s g c / xgroup createconsumer s g c / xgroup createconsumer s none c
        xreadgroup group g d count 2 streams s > / xgroup setid s g - entriesread 0 / xgroup setid s h $
        xreadgroup group g c count 1 streams s > / xpending s g
    """)
    compare_state(both, "s")
    both.run("""
        xgroup delconsumer s g d / xgroup delconsumer s g d / xgroup delconsumer s none d / xpending s g
        xgroup destroy s g / xgroup destroy s g / xgroup destroy none g / xgroup create s g $ / xpending s g
    """)
    compare_state(both, "s")


def test_reading_acknowledging_and_claiming(both: Both) -> None:
    both.run([("xadd", key, number, "n", number) for key in "st" for number in range(1, 8)])
    both.run("""
        xgroup create s g 0 / xreadgroup group g a streams s t > > / xgroup create t g 0 / xpending s g
        xreadgroup group g a count 2 streams s t > > / xreadgroup count 1 noack group g b streams s >
        xreadgroup group g b count 1 streams s s > > / xreadgroup group g a streams s t 0 1 / xpending s g
        xreadgroup group g c streams s 0 / xreadgroup group g a streams s $ / xreadgroup group g a streams s +
        xreadgroup group g a streams s x / xreadgroup group g a streams s t > / xreadgroup count 1 count 1 streams s >
        xreadgroup group g a block -1 streams s > / xreadgroup group g a what streams s > / xdel s 1
        xreadgroup group g a count 1 streams s 0 / xack s g 2 2 9 / xack s g x / xack s none x / xack none g 1
        xclaim s g b 0 1 4 4 / xclaim s g a 99999 4 5 / xclaim s g a 0 4 justid / xclaim s g a 0 2 6 99 force
        xclaim s g a 0 5 retrycount 9 idle 500000 lastid 6 / xclaim s g a x 1 / xclaim s g a 0 1 what / xclaim s n a 0 1
        xclaim s g a 0 1 idle x / xclaim s g a 0 1 time x / xclaim s g a 0 1 retrycount x / xclaim s g a 0 1 lastid x
        xclaim s g a 0 1 idle / xclaim s g a 0 6 time 1000 justid / xreadgroup group g a streams s >
        xpending s g - / xpending s g - + / xpending s g idle 1 - + / xpending s g - + x / xpending s g x + 1
        xpending s g - + -1 / xpending s none / xpending s g - + 9 nobody / xpending s g idle x - + 1
    """)
    assert compare_pending(both, "s", "g", "idle", 400000, "-", "+", 9)[0][2] >= 500000
    compare_pending(both, "s", "g", "(2", "6", 2, "a")
    both.run("""
        xautoclaim s g c 400000 0 count 1 / xdel s 4 / xautoclaim s g c 0 - count 2 justid / xautoclaim s g c 0 (5
        xautoclaim s g c x 0 / xautoclaim s g c 0 x / xautoclaim s g c 0 0 count 0 / xautoclaim s g c 0 0 what
        xautoclaim s none c 0 0 / xautoclaim s g c 0 0 count 9223372036854775807 / xautoclaim s g idle 99999999 0
    """)
    compare_state(both, "s")


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("seed", seeds(100, 2))
def test_random_commands(both: Both, seed: int) -> None:
    templates = """
        xadd s NEXT a b / xadd s NEXT a b / xadd s NEXT a b / xadd s maxlen 8 NEXT a b / xdel s ID... / xlen s
        xtrim s minid ID / xrange s ID + count N / xrevrange s ID - / xread count N streams s ID / xpending s g
        xgroup create s g|h ID|$ mkstream / xgroup setid s g ID|$ / xgroup destroy s h / xgroup delconsumer s g WHO
        xreadgroup group g|h WHO count N streams s > / xreadgroup group g WHO count N streams s >|ID
        xack s g ID... / xclaim s g WHO 0 ID... FLAG? / xautoclaim s g WHO 0 ID count N
    """
    pools = {"ID": range(25), "N": (1, 2, 3), "WHO": "ab", "FLAG": ("force", "justid")}
    commands = list(random_commands(seed, templates, pools, 150))
    for number, words in enumerate(commands):
        both.compare(*[f"{number // 6}-*" if word == "NEXT" else word for word in words])
        if number % 10 == 9:
            compare_state(both, "s")


def test_long_names_and_many_repetitions_are_refused_and_change_nothing(both: Both) -> None:
    long = "x" * 200_000
    both.run("xadd s 1 a b / xgroup create s g 0")
    for words in (("xgroup", "create", "s", long, 0), ("xreadgroup", "group", "g", long, "streams", "s", ">")):
        assert isinstance(decode(both.ours.ask(*words)), Error)
    for text in ("xclaim s g c 0" + " 1" * 9 + " force", "xreadgroup group g c streams" + " s" * 9 + " >" * 9):
        assert b"more than 8 times" in ask(both.ours, text)
    assert decode(both.ours.ask("xack", "s", long, 1)) == 0
    compare_state(both, "s")


@pytest.fixture
def regions(tmp_path: Path) -> Iterator[tuple[Serving, Serving]]:
    with served(tmp_path / "us") as us, served(tmp_path / "eu") as eu:
        stream_access.set_region(us.store, "us")
        stream_access.set_region(eu.store, "eu")
        yield us, eu


def ask(peer: Peer, text: str) -> Any:
    return decode(peer.ask(*text.split()))


def test_another_region_claims_what_was_not_acknowledged(regions: tuple[Serving, Serving]) -> None:
    stores = [host.store for host in regions]
    with regions[0].connect() as us, regions[1].connect() as eu:
        ask(us, "xgroup create s g $ mkstream")
        done, lost = ask(us, "xadd s 5-* job done"), ask(us, "xadd s 5-* job lost")
        assert int(done[2:]) == int(lost[2:]) - 1_000_000 == native.stream_region_tag(stores[0])
        ask(us, "xreadgroup group g worker streams s >")
        exchange(*stores)
        assert ask(us, f"xack s g {done.decode()}") == 1
        assert ask(eu, "xautoclaim s g eager 0 0 justid")[1] == [done, lost]
        exchange(*stores)
        assert ask(eu, "xautoclaim s g heir 0 0")[1] == [[lost, [b"job", b"lost"]]]
        assert ask(eu, "xreadgroup group g heir streams s >") is None


def test_an_acknowledgement_hides_a_concurrent_claim(regions: tuple[Serving, Serving]) -> None:
    stores = [host.store for host in regions]
    with regions[0].connect() as us, regions[1].connect() as eu:
        for text in ("xgroup create s g $ mkstream", "xadd s 1-1 a b", "xadd s 2-1 a b", "xadd s 3-1 a b"):
            ask(us, text)
        ask(us, "xreadgroup group g worker streams s >")
        exchange(*stores)
        assert ask(us, "xack s g 1-1 3-1 3-1") == 2
        assert ask(eu, "xclaim s g eager 0 1-1 3-1 justid") == [b"1-1", b"3-1"]
        exchange(*stores)
        for peer in (us, eu):
            assert ask(peer, "xpending s g") == [1, b"2-1", b"2-1", [[b"worker", b"1"]]]
            assert ask(peer, "xack s g 1-1 3-1") == 0
        assert ask(eu, "xgroup delconsumer s g eager") == 0


def test_acknowledgements_are_collected_once_every_member_has_them(regions: tuple[Serving, Serving]) -> None:
    store = regions[0].store
    with regions[0].connect() as us:
        for text in ("xgroup create s g $ mkstream", "xgroup createconsumer s g c", "xadd s 1-1 a b", "xadd s 2-1 a b"):
            ask(us, text)
        ask(us, "xreadgroup group g c count 1 streams s >")
        assert ask(us, "xack s g 1-1") == 1
        assert len(native.stream_records(store, b"s", b"\x05", b"", 9)) == 1
        store.raise_horizon(store.applied)
        ask(us, "xreadgroup group g c count 1 streams s >")
        assert native.stream_records(store, b"s", b"\x05", b"", 9) == []
        assert ask(us, "xpending s g")[:3] == [1, b"2-1", b"2-1"]


def deliver_in_python(host: Serving, limit: int | None) -> list[bytes]:
    """Read the group `twin` through the engine's Python implementation, and return the IDs."""
    group = Stream(host.store, b"s").group(b"twin")
    assert group is not None
    references = [reference for reference, _ in group.read(limit)]
    group.save()
    return [id_text(reference) for reference in references]


def id_text(reference: bytes) -> bytes:
    return b"%d-%d" % (int.from_bytes(reference[:8]), int.from_bytes(reference[8:16]))


@pytest.mark.parametrize("seed", seeds(50, 2))
def test_delivery_from_two_regions_agrees_with_the_python_twin(regions: tuple[Serving, Serving], seed: int) -> None:
    draw = random.Random(seed)
    with regions[0].connect() as us, regions[1].connect() as eu:
        ask(us, "xgroup create s g 0 mkstream")
        ask(us, "xgroup create s twin 0")
        exchange(*(host.store for host in regions))
        for step in range(150):
            host, peer = draw.choice(((regions[0], us), (regions[1], eu)))
            entry, limit = draw.randrange(1, step // 4 + 2), draw.randrange(3)
            match draw.randrange(10):
                case 0 | 1 | 2 | 3:
                    ask(peer, f"xadd s {step // 4 + 1}-{draw.randrange(2)} n {step}")
                case 4:
                    ask(peer, draw.choice((f"xdel s {entry}-0", "xtrim s maxlen 6")))
                case 5:
                    exchange(*(host.store for host in regions))
                case 6 if limit == 0:
                    assert ask(peer, f"xgroup setid s g {entry}") == ask(peer, f"xgroup setid s twin {entry}")
                case _:
                    reply = ask(peer, f"xreadgroup group g c count {limit} streams s >")
                    assert [name for name, _ in (reply[0][1] if reply else ())] == deliver_in_python(
                        host, limit or None
                    )
            twin = Stream(host.store, b"s").group(b"twin")
            assert twin is not None
            for row in ask(peer, "xinfo groups s"):
                assert row[7::2] == [id_text(twin.last_id), twin.entries_read, twin.lag()]


def check_pending_by_consumer(host: Serving, peer: Peer) -> None:
    group = Stream(host.store, b"s").group(b"g")
    if group is None:
        return
    pending = [(id_text(each.reference), each.consumer) for each in group.pending()]
    owners = sorted(Counter(consumer for _, consumer in pending).items())
    assert ask(peer, "xpending s g") == (
        [len(pending), pending[0][0], pending[-1][0], [[name, b"%d" % count] for name, count in owners]]
        if pending
        else [0, None, None, None]
    )
    for consumer in ("a", "ab", "b"):
        listed = [tuple(row[:2]) for row in ask(peer, f"xpending s g - + 999 {consumer}")]
        assert listed == [each for each in pending if each[1] == consumer.encode()]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(50, 1))
def test_the_index_of_pending_entries_follows_both_regions(regions: tuple[Serving, Serving], seed: int) -> None:
    draw, stores = random.Random(seed), [host.store for host in regions]
    templates = """
        xreadgroup group g|h WHO count 5 streams s > / xreadgroup group g WHO count 3 streams s ID / xack s g ID...
        xack s g ID... / xclaim s g WHO 0 ID... FLAG? / xautoclaim s g WHO 0 ID count 4 / xdel s ID
        xgroup setid s g ID / xgroup delconsumer s g b
    """
    pools = {"ID": range(60, 80), "WHO": ("a", "ab", "b"), "FLAG": ("force",)}
    with regions[0].connect() as us, regions[1].connect() as eu:
        for number in range(1, 100):
            ask(us, f"xadd s {number} a b")
        for text in ("xgroup create s g 0", "xgroup create s h 0", "xreadgroup group g a count 70 streams s >"):
            ask(us, text)
        exchange(*stores)
        for words in random_commands(seed, templates, pools, 60):
            host, peer = draw.choice(((regions[0], us), (regions[1], eu)))
            check_pending_by_consumer(host, peer)
            assert not isinstance(decode(peer.ask(*words)), Error)
            if draw.random() < 0.2:
                exchange(*stores)
                if draw.random() < 0.3:
                    host.store.raise_horizon(host.store.applied)
        for ending in ("xgroup destroy s h", "del s"):
            assert [store.verify().damages for store in stores] == [[], []]
            ask(us, ending)
            exchange(*stores)
        assert [store.stats()["rank_indexes_made"] for store in stores] == [1, 1]
        assert [store.verify().damages for store in stores] == [[], []]


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("harm", ["count", "lost entry", "stray entry", "other stream"])
def test_a_wrong_index_of_pending_entries_is_found(tmp_path: Path, harm: str) -> None:
    with served(tmp_path) as host, host.connect() as peer:
        for number in range(1, 71):
            ask(peer, f"xadd s {number} a b")
        for text in ("xadd t 1 a b", "xgroup create s g 0", "xreadgroup group g c streams s >", "xpending s g"):
            ask(peer, text)
        host.store.compact()
        assert host.store.verify().ok
    tables = Lsm(PosixFiles(), str(tmp_path / "tables"))
    count, first, *_ = dict(tables.items(b"\x06"))
    if harm == "count":
        tables[count] = (71).to_bytes(8, "little")
    elif harm == "lost entry":
        del tables[first]
    else:
        tables[first[:-1] + bytes([first[-1] ^ 1]) if harm == "stray entry" else first.replace(b"s", b"t", 1)] = b""
    tables.freeze(tables.checkpoint)
    tables.flush_frozen()
    tables.close()
    with open_database(tmp_path) as store:
        assert "index of its pending entries" in str(store.verify())


def test_many_pending_entries(both: Both) -> None:
    for number in range(1, 91):
        both.compare("xadd", "s", number, "a", "b")
    both.run("""
        xgroup create s g 0 / xreadgroup group g b count 50 streams s > / xreadgroup group g a streams s >
        xpending s g / xclaim s g c 0 3 60 justid / xack s g 1 90 / xreadgroup group g a count 2 streams s 58
        xpending s g / copy s t / xgroup delconsumer s g b / xpending s g / xpending t g / rename t s / xpending s g
    """)
    compare_state(both, "s")
