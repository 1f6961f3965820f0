"""Levels by bucket: which prefix counts, and what each protocol makes of its level."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from everwrite.crdt.buckets import Buckets
from everwrite.server.common.settings.consistency import Level
from tests.support.doubles.leveled import HELD, Leveled, silent
from tests.support.serving import request, ticking

LEVELS = {b"one:": Level.ONE, b"all:": Level.ALL, b"all:but:": Level.LOCAL_QUORUM, b"all:but:one:": Level.ONE}


class Region(Leveled):
    """Three replicas of which only this one is real, with the buckets of LEVELS."""

    def members(self, *acked: int, recovering: bool = False) -> None:
        """All live; so far the others hold what this one has written."""
        self.host.frontend.cluster.set_members(0b111, [HELD, *acked], recovering=recovering)


@pytest.fixture
def region(tmp_path: Path) -> Iterator[Region]:
    with ticking(tmp_path) as host:
        region = Region(host, buckets=LEVELS)
        region.members(0, 0)
        yield region


PREFIXES = st.binary(min_size=1, max_size=4).map(lambda text: bytes(byte & 3 for byte in text))


@given(prefixes=st.dictionaries(PREFIXES, st.integers(1, 3), max_size=20), keys=st.lists(st.binary(max_size=6)))
def test_the_longest_prefix_counts(prefixes: dict[bytes, int], keys: list[bytes]) -> None:
    buckets = Buckets(prefixes)
    assert buckets.count == len(prefixes)
    for key in [*prefixes, *keys, *(bytes(byte & 3 for byte in key) for key in keys)]:
        found = [prefix for prefix in prefixes if key.startswith(prefix)]
        assert buckets.level_of(key) == (prefixes[max(found, key=len)] if found else 0)


def test_an_empty_prefix_is_for_all_other_keys() -> None:
    buckets = Buckets({b"": 3, b"a": 1, b"ab": 2})
    assert [buckets.level_of(key) for key in (b"", b"a", b"abc", b"b", b"\0", b"\xff")] == [3, 1, 2, 3, 3, 3]


@pytest.mark.parametrize(
    ("command", "level"),
    [
        (("GET", "one:k"), None),
        (("GET", "k"), Level.LOCAL_QUORUM),
        (("GET", "all:k"), Level.ALL),
        (("GET", "all:but:k"), Level.LOCAL_QUORUM),
        (("GET", "all:but:one:"), None),
        (("GET", "all"), Level.LOCAL_QUORUM),
        (("MGET", "one:a", "one:b"), None),
        (("MGET", "one:a", "b"), Level.LOCAL_QUORUM),
        (("MGET", "one:a", "b", "all:c"), Level.ALL),
        (("MSET", "one:a", "all:", "one:b", "all:"), None),
        (("EW.ONCE", "i" * 16, "INCR", "all:k"), Level.ALL),
    ],
)
def test_a_command_has_the_strongest_level_of_its_keys(
    region: Region, command: tuple[str, ...], level: Level | None
) -> None:
    with region.host.connect() as peer:
        peer.send(request(*command))
        if level is None:
            region.tick(lambda: region.count("commands_processed"))
            peer.reply()
            assert not region.asked
            return
        region.tick(lambda: region.asked)
        assert [(each, parts[0][1]) for _, each, parts in region.asked] == [(level, 2 if level is Level.ALL else 1)]


def test_a_write_waits_for_as_many_as_its_bucket_says(region: Region) -> None:
    with region.host.connect() as peer:
        peer.send(request("SET", "one:k", "v"))
        region.tick(lambda: region.count("commands_processed"))
        assert peer.reply() == b"+OK\r\n"
        peer.send(request("SET", "all:k", "v"))
        region.tick(lambda: region.asked)
        region.answer_all()
        region.tick(lambda: region.count("clients_held"))
        written = region.host.store.last_timestamp
        region.members(written, 0)
        assert silent(peer)
        region.members(written, written)
        assert peer.reply() == b"+OK\r\n"


def test_levels_of_one_pipeline_are_asked_for_in_turn(region: Region) -> None:
    with region.host.connect() as peer:
        keys = ("a", "b", "one:c", "all:d", "all:e", "f")
        for key in keys:
            region.host.store.put(key.encode(), key.encode())
        peer.send(b"".join(request("GET", key) for key in keys))
        levels = []
        for _ in range(3):
            region.tick(lambda: region.asked)
            levels.append(region.asked[0][1])
            region.answer_all()
        region.tick(lambda: region.count("commands_processed") == len(keys))
        assert levels == [Level.LOCAL_QUORUM, Level.ALL, Level.LOCAL_QUORUM]
        assert [peer.reply() for _ in keys] == [b"$%d\r\n%s\r\n" % (len(key), key.encode()) for key in keys]


def test_the_connections_level_goes_before_and_can_be_taken_back(region: Region) -> None:
    with region.host.connect() as peer:

        def ask(*words: str) -> bytes:
            processed = region.count("commands_processed")
            peer.send(request("EW.CONSISTENCY", *words))
            region.tick(lambda: region.count("commands_processed") > processed)
            return peer.reply()

        assert ask() == ask("GET") == ask("GET", "k") == b"$12\r\nLOCAL_QUORUM\r\n"
        assert ask("get", "all:k") == b"$3\r\nALL\r\n"
        assert ask("GET", "one:k") == b"$3\r\nONE\r\n"
        assert ask("ONE") == b"+OK\r\n"
        assert ask() == ask("GET", "all:k") == b"$3\r\nONE\r\n"
        peer.send(request("GET", "all:k"))
        region.tick(lambda: region.count("keyspace_misses"))
        assert peer.reply() == b"$-1\r\n"
        assert ask("DEFAULT") == b"+OK\r\n"
        assert ask() == b"$12\r\nLOCAL_QUORUM\r\n"
        assert ask("GET", "all:k") == b"$3\r\nALL\r\n"
        assert ask("ONE", "k") == ask("GET", "a", "b")
        assert ask("ONE", "k").startswith(b"-ERR wrong number of arguments")
        peer.send(request("GET", "all:k"))
        region.tick(lambda: region.asked)
        assert region.asked[0][1] == Level.ALL


def test_what_is_forwarded_takes_the_level_along(region: Region) -> None:
    sent: list[tuple[int, bytes]] = []
    frontend = region.host.frontend
    region.host.peers.send_batch = lambda *batch: sent.append((batch[2], batch[6]))
    frontend.cluster.set_reachable(0b110)
    masks = [0b110] * 16
    frontend.cluster.set_ring(1, 4, bytes(2), masks, masks, [0] * 16)
    region.members(0, 0)
    frontend.cluster.set_routes([[1, 2]] * 16)
    with region.host.connect() as peer:
        commands = [("GET", "one:k"), ("SET", "all:k", "v"), ("GET", "k")]
        peer.send(b"".join(request(*command) for command in commands))
        region.tick(lambda: len(sent) == 3)
    levels = (Level.ONE, Level.ALL, Level.LOCAL_QUORUM)
    assert sorted(sent) == sorted((level, request(*command)) for level, command in zip(levels, commands, strict=True))
