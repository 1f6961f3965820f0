"""The fast path writes TTLs and creations as the general one, which every key of more than 255 bytes takes."""

from random import Random

import pytest

from everwrite.bindings import access, siblings
from everwrite.crdt.batch import decode_batch
from tests.engine.replica.ttl.test_lifetime_records import NOW_MS
from tests.support.sampling import seed_range, sized
from tests.support.stores import exchange, open_store

# A change's flags, dot and previous update stand before the length and the space of its key.
HEADER = slice(-28, -3)


def observations(seed, regions, key):
    """After each random step: its changes, and the key in the writer and in a replica."""
    draw, now_ms, seen = Random(seed), NOW_MS, []
    writer, replica = stores = [open_store(number, now_ms=now_ms) for number in (1, 2)]
    for db in stores:
        siblings.set_peers(db, other_regions=regions > 1, region_count=regions)
        db[b"hello"] = b""
    exchange(*stores)
    steps = [
        lambda: writer.put(key, b"7", ttl=draw.choice((1, 2, 1000))),
        lambda: writer.put(key, b"8"),
        lambda: writer.delete(key),
        lambda: writer.expire(key, draw.choice((1, 1000))),
        lambda: access.increment(writer, key, 1),
        lambda: writer.raise_horizon(writer.applied),
    ]
    weights = draw.choice(((6, 1, 1, 1, 0, 1), (0, 0, 1, 2, 6, 1)))
    for _ in range(8):
        now_ms += draw.choice((1, 1, 1000))
        for db in stores:
            db.set_time(now_ms)
        draw.choices(steps, weights)[0]()
        for batch in writer.changes(replica.applied):
            header, parts = decode_batch(batch).body.split(key)
            seen.append((header[HEADER], parts))
            replica.apply(batch)
        seen += [(db.key_state(b"\x02" + key).partition(key)[2], db.get(key), db.next_expiry_ms(0)) for db in stores]
    assert all(db.verify().ok for db in stores)
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("regions", [0, 1, 2], ids=["embedded", "one region", "two regions"])
def test_short_and_long_keys_get_the_same_bytes(regions):
    for seed in seed_range(sized(30, 500)):
        assert observations(seed, regions, b"k" * 255) == observations(seed, regions, b"k" * 256), f"seed {seed}"
