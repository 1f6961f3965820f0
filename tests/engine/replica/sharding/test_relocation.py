"""Stores that place keys by hash tags: the switch, recovery, and everything that works by partition."""

from __future__ import annotations

from itertools import count, product
from pathlib import Path
from typing import Any

import pytest

import everwrite
from everwrite.api.database import Database, open_database
from everwrite.crdt.placement import WHOLE_KEY, PlacementRule
from everwrite.errors import StorageError
from everwrite.reconcile import Initiator, Responder
from everwrite.replica.identity import PlacementState
from everwrite.replica.repair.leaf_scan import finished, rebuild, scan_portions
from everwrite.replica.sharding.placement_switch import set_placement
from everwrite.server.common.placement.ring import bitmap_of
from everwrite.tools.doctor import salvage
from tests.support import native
from tests.support.native import MemoryFiles
from tests.support.stores import open_store

BITS = 4
TAGS = PlacementRule(BITS)
PINNED = PlacementRule(BITS, [b"plain"])
HALF = bitmap_of(range(8), 16)


def placed(number: int, rule: PlacementRule, **options: Any) -> Database:
    db = open_store(number, **options)
    set_placement(db, rule)
    return db


def fill(db: Database, name: bytes = b"") -> None:
    for n in range(40):
        db[b"plain%d%s" % (n, name)] = db[b"{%d}string%s" % (n, name)] = db[b"{%d}gone%s" % (n, name)] = b"value"
        del db[b"{%d}gone%s" % (n, name)]
        db.counter(b"{%d}counter%s" % (n, name)).increment(n + 1)
        db.set(b"{%d}set%s" % (n, name)).add(b"member")


def keys(db: Database) -> set[bytes]:
    return {key for key, _ in db._keys(b"")}


def in_half(rule: PlacementRule, names: set[bytes]) -> set[bytes]:
    return {key for key in names if rule.partition_of(key, BITS) < 8}


def reconcile(asking: Initiator, other: Database) -> None:
    answering = Responder(other)
    message: bytes | None = asking.start()
    while message is not None:
        message = asking.receive(answering.receive(message))


def test_a_switch_moves_leaves_and_keeps_the_digest() -> None:
    db = open_store(1)
    fill(db)
    digest, leaves = db.digest(), db.digest_leaves()
    for rule in (TAGS, PINNED):
        set_placement(db, rule)
        assert db.has_displaced_keys
        assert db.digest() == digest
        assert leaves != db.digest_leaves() == rebuild(db)
    set_placement(db, WHOLE_KEY)
    assert (db.digest_leaves(), db.has_displaced_keys) == (leaves, False)


def test_writes_rollbacks_and_recovery_maintain_the_leaves() -> None:
    files = MemoryFiles()
    db = placed(1, TAGS, files=files)
    db[b"plain"] = b"value"
    assert not db.has_displaced_keys
    fill(db)
    db.compact()
    fill(db, b"later")
    with pytest.raises(everwrite.WrongTypeError), db.batch() as batch:  # noqa: PT012
        batch.put(b"{1}rolled back", b"value")
        batch.set(b"{1}string").add(b"member")
    leaves = db.digest_leaves()
    db.close()
    with open_store(1, files=files) as db:
        assert (db.placement, db.has_displaced_keys) == (TAGS, True)
        assert db.digest_leaves() == leaves == rebuild(db)
        assert db.verify().ok


def test_a_switch_that_fails_at_any_point_leaves_one_whole_rule() -> None:
    original = MemoryFiles()
    with open_store(1, files=original) as db:
        fill(db)
        db.compact()
        fill(db, b"in the log")
        expected = keys(db)
    found = set()
    for skip in count():
        files = original.copy()
        db = open_store(1, files=files)
        files.fail("rename", skip=skip, times=-1)
        try:
            set_placement(db, TAGS)
            break
        except StorageError:
            assert db.digest_leaves() == rebuild(db)
        files.crash()
        files.heal()
        with open_store(1, files=files) as db:
            assert db.digest_leaves() == rebuild(db)
            assert keys(db) == expected
            found.add(db.placement)
    assert found == {WHOLE_KEY, TAGS}


def test_identity_has_version_2_only_when_the_first_release_must_refuse_it() -> None:
    db = open_store(1)
    versions = []
    for rule, state in product((TAGS, WHOLE_KEY), (PlacementState.EXPORTED, PlacementState.FINAL)):
        set_placement(db, rule, state)
        versions.append(db.files.read_file("/data/IDENTITY")[8])
    assert versions == [2, 2, 2, 1]


@pytest.mark.slow
def test_backup_and_salvage_keep_the_rule(tmp_path: Path) -> None:
    with open_database(tmp_path / "store", "os") as db:
        set_placement(db, PINNED)
        fill(db)
        db.compact()
        db.backup(tmp_path / "backup")
        leaves = db.digest_leaves()
    everwrite.restore(tmp_path / "backup", tmp_path / "restored")
    salvage(tmp_path / "store", tmp_path / "salvaged")
    (tmp_path / "store" / "IDENTITY").unlink()
    salvage(tmp_path / "store", tmp_path / "without identity")
    for name in ("restored", "salvaged", "without identity"):
        with open_database(tmp_path / name, "os") as db:
            assert (db.placement, db.digest_leaves()) == (PINNED, leaves)


def test_streams_resyncs_and_sizes_select_by_the_rule() -> None:
    db, streamed, resynced, relayed = (placed(number, TAGS) for number in range(1, 5))
    fill(db)
    db.commit()
    streamed.apply(db.open_stream({}, None, HALF, BITS).next_batch(1000))
    relayed.apply(db.select_changes(db.open_stream({}).next_batch(1000), HALF, BITS)[0])
    for batch in db.resync_batches({}, None, HALF, BITS):
        resynced.apply(batch)
    assert keys(streamed) == keys(resynced) == keys(relayed) == in_half(TAGS, keys(db)) != in_half(WHOLE_KEY, keys(db))
    assert not any(native.partition_sizes(streamed, BITS)[0][8:])


def test_a_resync_settles_only_the_keys_in_its_partitions() -> None:
    db, behind = placed(1, TAGS), placed(2, TAGS)
    fill(db)
    everwrite.sync(db, behind)
    before = keys(db)
    for key in before:
        del db[key]
    db.raise_horizon(db.applied)
    db.compact()
    for batch in db.resync_batches(behind.applied, None, HALF, BITS):
        behind.apply(batch)
    assert keys(behind) == before - in_half(TAGS, before)


def test_collection_spares_the_unfilled_partitions_of_the_rule() -> None:
    db = placed(1, TAGS)
    names = {b"{%d}gone" % n for n in range(40)}
    for key in names:
        db[key] = b"value"
        del db[key]
    db.raise_horizon(db.applied)
    db.mark_unfilled(HALF, BITS)
    db.compact()
    assert set(finished(scan_portions(db, range(1 << 14)))[1]) == in_half(TAGS, names)


def test_a_purge_finds_displaced_keys_and_tombstones_in_bounded_steps() -> None:
    db = placed(1, TAGS)
    for n in range(3000):
        db[b"{%d}%d" % (n % 50, n)] = b"value"
    db.compact()
    fill(db)
    everything = set(finished(scan_portions(db, range(1 << 14), by_hash=True))[1])
    assert len(everything) == 3200
    steps = sum(1 for _ in iter(lambda: db.purge(HALF, BITS, 100), 0))
    assert set(finished(scan_portions(db, range(1 << 14)))[1]) == everything - in_half(TAGS, everything)
    assert steps < 30
    assert db.digest_leaves() == rebuild(db)


def test_a_purge_starts_over_in_a_partition_that_came_back_meanwhile() -> None:
    db = placed(1, TAGS)
    partition = bitmap_of([TAGS.partition_of(b"tag", BITS)], 16)
    for n in range(2500):
        db[b"{tag}%d" % n] = b"value"
    db.purge(partition, BITS)
    db.purge(partition, BITS)
    db.mark_filled(partition, BITS)
    db[b"{tag} sorts first"] = b"value"
    del db[b"{tag} sorts first"]
    while db.purge(partition, BITS):
        pass
    assert finished(scan_portions(db, range(1 << 14)))[1] == []


@pytest.mark.parametrize("thorough", [False, True])
@pytest.mark.parametrize("rules", [(TAGS, TAGS), (TAGS, WHOLE_KEY), (WHOLE_KEY, TAGS), (PINNED, TAGS)], ids=str)
def test_stores_reconcile_whatever_their_rules(rules: tuple[PlacementRule, PlacementRule], thorough: bool) -> None:
    a, b = placed(1, rules[0]), placed(2, rules[1])
    fill(a, b"a")
    everwrite.sync(a, b)
    shared = keys(a)
    fill(a, b"only a")
    fill(b, b"only b")
    only_a, only_b = keys(a) - shared, keys(b) - shared
    asking = Initiator(a, HALF, BITS, thorough=thorough)
    reconcile(asking, b)
    assert keys(a) == shared | only_a | in_half(rules[0], only_b)
    assert keys(b) == shared | only_b | in_half(rules[0], only_a)
    if not thorough:
        assert asking.result.keys == len(in_half(rules[0], only_a | only_b))
    reconcile(Initiator(a, thorough=thorough), b)
    assert keys(a) == shared | only_a | only_b
    assert a.digest() == b.digest()


def test_a_reconciliation_of_all_keys_sends_the_same_bytes_under_every_rule() -> None:
    transcripts = []
    for rule in (WHOLE_KEY, PINNED):
        a, b = placed(1, rule, now_ms=1000), placed(2, rule, now_ms=1000)
        fill(a, b"a")
        fill(b, b"b")
        asking, answering = Initiator(a), Responder(b)
        messages: list[Any] = [asking.start()]
        while messages[-1] is not None:
            messages += [answer := answering.receive(messages[-1]), asking.receive(answer)]
        transcripts.append(messages)
    assert transcripts[0] == transcripts[1]
