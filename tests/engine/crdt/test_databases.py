"""What the engine knows of the Redis databases: their key counts, buckets and pins."""

from __future__ import annotations

from pathlib import Path

import msgpack
import pytest

from everwrite.api.database import open_database
from everwrite.bindings.access import database_key_counts
from everwrite.crdt.buckets import Buckets
from everwrite.crdt.database_keys import database_of, database_pin, database_prefix, instance_id
from everwrite.crdt.placement import PlacementRule
from everwrite.storage import manifest
from tests.support.stores import exchange

ONE, TWO = database_prefix(1), database_prefix(2)


def test_a_prefix_names_its_database() -> None:
    assert [database_of(database_prefix(number) + b"k") for number in range(16)] == list(range(16))
    assert database_of(b"\0ew.db\0\x10") == database_of(b"\0ew.db\0") == 0
    with pytest.raises(ValueError, match="0 to 15"):
        database_prefix(1 << 24)


def test_each_region_and_generation_has_its_own_stored_prefix() -> None:
    east = instance_id(1, "us-east")
    assert database_prefix(east) == b"\x00ew.db\x00\x11nejdmaa"
    ids = [east, east | 127 << 24, instance_id(1, "eu-west"), instance_id(15, "us-east")]
    assert [database_of(database_prefix(each) + b"k") for each in ids] == ids
    assert len({*ids}) == 4
    with pytest.raises(ValueError, match="0 to 15"):
        instance_id(16, "us-east")


def test_buckets_pins_and_counts_cover_regional_instances(tmp_path: Path) -> None:
    east, west = (database_prefix(instance_id(1, region)) for region in ("us-east", "eu-west"))
    assert [Buckets({b"cart:": 2}).level_of(east + key) for key in (b"cart:7", b"other")] == [2, 0]
    keys = [east + b"{%d}" % number for number in range(40)]
    pinned, unpinned = PlacementRule(8, [database_pin(1)]), PlacementRule(8, [database_pin(2)])
    assert len({pinned.partition_of(key, 8) for key in keys}) == 1
    assert [unpinned.partition_of(key, 8) for key in keys] == [unpinned.partition_of(key[15:], 8) for key in keys]
    with open_database(tmp_path) as db:
        db.update({east + b"k": b"v", west + b"k": b"v"})
        assert database_key_counts(db)[:3] == [0, 2, 0]


@pytest.mark.slow
def test_key_counts_follow_writes_replication_and_restarts(tmp_path: Path) -> None:
    expected = [1, 2, 1, *[0] * 13]
    with open_database(tmp_path / "a") as db, open_database(tmp_path / "b") as other:
        for key in (b"k", ONE + b"k", ONE + b"k", ONE + b"gone", b"\0ew.once\0record"):
            db[key] = b"v"
        db.set(ONE + b"s").add(b"m")
        db.compact()
        del db[ONE + b"gone"]
        db[TWO + b"k"] = b"v"
        exchange(db, other)
        assert database_key_counts(db) == database_key_counts(other) == expected
    with open_database(tmp_path / "a") as db:
        assert database_key_counts(db) == expected
        assert db.key_count() == 5


def test_a_bucket_applies_in_every_database_unless_the_database_has_its_own() -> None:
    buckets = Buckets({b"": 1, b"cart:": 2, TWO: 3})
    assert [buckets.level_of(prefix + b"cart:7") for prefix in (b"", ONE, TWO)] == [2, 2, 3]
    assert buckets.level_of(ONE + b"other") == 1


@pytest.mark.parametrize("database", [0, 1])
def test_tags_and_pins_place_keys_in_every_database(database: int) -> None:
    rule = PlacementRule(8, [b"orders:", database_pin(database)])

    def partitions(*templates: bytes) -> int:
        return len({rule.partition_of(template % number, 8) for template in templates for number in range(40)})

    pinned, other = database_prefix(database), database_prefix(1 - database)
    assert partitions(pinned + b"%d", pinned + b"{%d}", pinned + b"orders:%d") == 1
    assert partitions(other + b"orders:%d", TWO + b"orders:%d") == 1
    assert partitions(other + b"{tag}%d", TWO + b"{tag}%d") == 1
    assert partitions(other + b"%d") > 20


def test_keys_are_counted_at_open_if_an_older_release_wrote_the_checkpoint(tmp_path: Path) -> None:
    with open_database(tmp_path) as db:
        db.update(dict.fromkeys([b"k", ONE + b"k", ONE + b"gone", b"\0ew.once\0record", b"\0ew.other"], b"v"))
        del db[ONE + b"gone"]
        db.compact()
    (path,) = tmp_path.rglob("manifest")
    saved = manifest.decode(path.read_bytes(), str(path))
    checkpoint = msgpack.unpackb(saved.checkpoint, strict_map_key=False)
    del checkpoint["reserved_keys"]
    path.write_bytes(manifest.encode(saved._replace(checkpoint=msgpack.packb(checkpoint))))
    with open_database(tmp_path) as db:
        assert database_key_counts(db) == [2, 1, *[0] * 14]
