"""Stores that hold some partitions each, beside a twin of all: streams, resyncs, fills, hand-offs and crashes.

All of them collect, too, each by the reports that have reached it.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import everwrite
from everwrite.api.database import Database, open_database
from everwrite.crdt.digest import partition_of
from everwrite.crdt.stability import announcement_name, encode_announcement
from everwrite.errors import LogCutError
from everwrite.replica.repair.leaf_scan import rebuild
from tests.engine.crdt.test_partitions import BITS, bitmap_of, keys_in
from tests.engine.replica.sharding.test_purge import ALL, START_MS, reconcile
from tests.support.native import MemoryFiles
from tests.support.sampling import examples

STORES = 3
PARTITIONS = [0, 1, 2, 3]
TWIN = 9
STORE_IDS = (1, 2, 3, TWIN + 1)
KEYS = [key for partition in PARTITIONS for key in keys_in({partition}, 3)]


class Member:
    """A store, what it wants, and the partitions of these that it may coordinate: those that are filled."""

    def __init__(self, number: int, wanted: set[int]) -> None:
        self.files = MemoryFiles()
        self.number = number
        self.wanted = wanted
        self.filled = set(wanted)
        self.open()
        self.db.mark_unfilled(bitmap_of(ALL - wanted), BITS)

    def open(self) -> None:
        self.db: Database = open_database(
            "/data", files=self.files, background=False, now_ms=START_MS, store_id=self.number + 1,
            segment_bytes=4096, log_keep_bytes=0,
        )  # fmt: skip
        self.db.trust_horizons([self.db.store_id])

    def crash(self) -> None:
        self.files.crash()
        self.open()

    def follow(self, other: Member) -> None:
        """Take what is lacking of the other's own log, or of its states where the log was cut."""
        wanted = bitmap_of(self.wanted)
        ids = {other.db.store_id}
        try:
            stream = other.db.open_stream(self.db.applied, ids, wanted, BITS)
            while (batch := stream.next_batch(3)) is not None:
                self.take(batch, other)
        except LogCutError:
            for batch in other.db.resync_batches(self.db.applied, ids, wanted, BITS):
                self.take(batch, other)
            stream = other.db.open_stream(self.db.applied, ids, wanted, BITS)
            while (batch := stream.next_batch(3)) is not None:
                self.take(batch, other)

    def take(self, batch: bytes, other: Member) -> None:
        while (need := self.db.apply_batch(batch)) is not None:
            self.db.supply_state(need, other.db.key_state(need.namespace_key))
        self.db.commit()

    def purge(self, partitions: set[int]) -> None:
        while self.db.purge(bitmap_of(partitions), BITS, 2):
            pass

    def collect(self) -> None:
        if stable := self.db.collect(STORE_IDS).horizon:
            self.db.system_set(announcement_name(self.db.store_id), encode_announcement(STORE_IDS, stable))
        self.db.compact_all(keep_log=True)

    def write(self, key: bytes, kind: int, number: int) -> None:
        # Which type wins was decided before.
        with suppress(everwrite.WrongTypeError, everwrite.NotAnIntegerError):
            match kind:
                case 0:
                    self.db[key] = b"%d" % number
                case 1:
                    self.db.delete(key)
                case 2:
                    self.db.counter(key).increment(number)
                case 3:
                    self.db.delete(key)
                    self.db.set(key).add(b"a", b"%d" % (number % 4))
                case 4:
                    self.db.set(key).add(b"%d" % (number % 4))
                    self.db.set(key).discard(b"%d" % ((number + 1) % 4))
                case 5:
                    self.db.map(key).increment(b"n", number)
                case 6:
                    self.db.sorted_set(key).increment(b"n", float(number))
                case _:
                    self.db.map(key).pop(b"n", None)
                    self.db.sorted_set(key).discard(b"n")
        self.db.commit()


class Region:
    def __init__(self) -> None:
        self.members = [Member(0, {0, 1, 2}), Member(1, {1, 2, 3}), Member(2, {2, 3, 0})]
        self.twin = Member(TWIN, set(ALL))

    def exchange(self) -> None:
        """Everybody follows everybody: twice, since a pull may bring what the next stream is then found to have."""
        for _ in range(2):
            for one, other in permutations([*self.members, self.twin], 2):
                one.follow(other)

    def fill(self, member: Member) -> None:
        lacking = member.wanted - member.filled
        if lacking:
            self.exchange()
            for other in self.members:
                if shared := lacking & other.filled:
                    reconcile(member.db, other.db, shared)
            member.db.mark_filled(bitmap_of(lacking), BITS)
            member.filled |= lacking

    def step(self, what: int, who: int, which: int, number: int) -> None:
        member = self.members[who]
        partition = PARTITIONS[which % len(PARTITIONS)]
        match what:
            case 0 | 1 | 2 | 3:
                key = KEYS[which % len(KEYS)]
                if partition_of(key, BITS) in member.filled:
                    member.write(key, number % 8, number)
            case 4 | 5:
                member.follow([*self.members, self.twin][which % (STORES + 1)])
            case 6:
                member.crash()
            case 7:
                member.db.compact_all()
            case 8:
                if partition not in member.wanted:
                    member.db.mark_unfilled(bitmap_of({partition}), BITS)
                    member.wanted.add(partition)
            case 9:
                self.fill(member)
            case 10:
                others = [each for each in self.members if each is not member and partition in each.filled]
                if partition in member.filled and others:
                    # Handed off, and nobody needs this store's states for what its log still has.
                    self.exchange()
                    for each in others:
                        reconcile(member.db, each.db, {partition})
                    member.wanted.remove(partition)
                    member.filled.remove(partition)
                    member.db.purge(bitmap_of({partition}), BITS, 2)
                    if number % 2:
                        member.crash()
                    if number % 3:
                        member.purge({partition})
                    # Else the ring changes again, or a crash comes, before the purge is over.
            case 11:
                self.settle()
            case 12:
                member.db.report()
            case 13:
                member.collect()
            case 14:
                self.settle([member])

    def settle(self, collectors: list[Member] | None = None) -> None:
        """Let the horizon come to all that was written, and everybody or only `collectors` collect behind it."""
        stores = [*self.members, self.twin]
        self.exchange()
        for each in stores:
            each.db.report()
        self.exchange()
        for each in collectors or stores:
            each.collect()

    def check(self) -> None:
        for member in self.members:
            self.fill(member)
        self.exchange()
        for member in self.members:
            member.purge(ALL - member.wanted)
            held = {key: kind for key, kind in self.twin.db._keys(b"") if partition_of(key, BITS) in member.wanted}
            assert dict(member.db._keys(b"")) == held
            for partition in ALL:
                wanted = self.twin.db.partition_digest(partition, BITS) if partition in member.wanted else bytes(16)
                assert member.db.partition_digest(partition, BITS) == wanted
            assert member.db.digest_leaves() == rebuild(member.db)
            assert member.db.verify().ok


STEP = st.tuples(st.integers(0, 14), st.integers(0, STORES - 1), st.integers(0, 11), st.integers(1, 24))


@pytest.mark.slow
@settings(max_examples=examples(60), deadline=None)
@given(st.lists(STEP, max_size=40))
def test_each_ends_with_what_a_store_of_everything_has_there(
    steps: list[tuple[int, int, int, int]],
) -> None:
    region = Region()
    for each in steps:
        region.step(*each)
    region.check()
