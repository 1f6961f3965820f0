"""The keys with updates beyond given positions."""

from __future__ import annotations

import pytest

from everwrite.api.database import open_database
from everwrite.errors import ClosedError
from everwrite.replica.log.updated_keys import updated_keys


def test_later_writes_and_deletes_of_the_given_origins_and_partitions_are_listed(tmp_path) -> None:
    def listed(after: dict[int, int], partitions: bytes = b"\xff") -> list[bytes]:
        found, start = [], b""
        while start is not None:
            keys, start = updated_keys(db, after, partitions, 3, start)
            found += keys
        return found

    later = [b"", b"deleted", *(b"k%05d" % number for number in range(9000))]
    with open_database(tmp_path, durability="os") as db:
        db[b"deleted"] = db[b"unchanged"] = b"1"
        position = {db.origin: db.last_timestamp}
        for key in later:
            db[key] = b"2"
        del db[b"deleted"]
        assert listed(position) == later
        assert listed(position, b"\x04") == [key for key in later if db.placement.partition_of(key, 3) == 2]
        assert listed({db.origin: 0}) == [*later, b"unchanged"]
        assert listed({db.origin + 1: 0}) == []
    with pytest.raises(ClosedError):
        listed(position)
