"""Over any links and amid garbage collection, renewed writes stay, and those that have ended everywhere stay away."""

from functools import reduce
from itertools import permutations
from operator import and_, or_
from random import Random

import pytest

from everwrite.bindings import access
from tests.engine.replica.ttl.test_lifetime_records import at, resync, sharing
from tests.support.sampling import seed_range, sized
from tests.support.stores import collect_garbage, hide_ended_lifetimes, send_changes

TTLS, STEPS = (10.5, 10.5, 10.5, 21.5), 20
# Each write has a bit of its own. How to add one, and to read all.
TYPES = [
    (lambda db, key, bit: access.increment(db, key, bit), lambda db, key: int(db.get(key, 0))),
    (lambda db, key, bit: db.map(key).increment(b"n", bit), lambda db, key: int(db.map(key).get(b"n", 0))),
    (lambda db, key, bit: db.set(key).add(b"%d" % bit), lambda db, key: sum(map(int, db.set(key)))),
    (lambda db, key, bit: db.sequence(key).append(b"%d" % bit), lambda db, key: sum(map(int, db.sequence(key)))),
]
KEYS = {b"%d" % number: TYPES[number % len(TYPES)] for number in range(84)}


def broken_promises(seed):
    draw, stores, now = Random(seed), sharing(2 + seed % 2, keys=()), 0
    pairs = list(permutations(range(len(stores)), 2))
    known, ended = {key: [0] * len(stores) for key in KEYS}, dict.fromkeys(KEYS, 0)
    deleted = dict.fromkeys(KEYS, 0)
    renewed, broken = {}, {}  # by key and store: the last deadline that it gave, and what it showed then

    def check(db, renewers):
        hide_ended_lifetimes(db)
        for key, (_, read) in KEYS.items():
            promises = [renewed.get((key, each), (0, 0)) for each in renewers]
            missing = ~read(db, key) & ~deleted[key]
            if lost := [bits for deadline, bits in promises if deadline > now and bits & missing]:
                broken.setdefault(key, f"{read(db, key):b} lacks a bit of {lost[0]:b} at {now}")
            if returned := ended[key] & read(db, key):
                broken.setdefault(key, f"{returned:b} has returned at {now}")

    for step in range(STEPS):
        if step % 5 == 0:
            links = draw.sample(pairs, draw.randint(1, len(pairs)))
        now += draw.choice((1, 3, 5, 5, 7))
        at(now, *stores)
        for number, db in enumerate(stores):
            hide_ended_lifetimes(db)
            bit = 1 << 3 * step + number
            for key, (add, read) in KEYS.items():
                # A third of the keys gets writes without a TTL, and another third is deleted now and then.
                dice, ttl, habit = draw.random(), draw.choice(TTLS), int(key) % 3
                if habit == 2 and dice > 0.97:
                    db.delete(key)
                    deleted[key] |= known[key][number]
                if dice < 0.2:
                    add(db, key, bit)
                    known[key][number] |= bit
                if 0.08 * (habit == 1) < dice < 0.45 and read(db, key):
                    # It shortens no TTL, which a lifetime beside a permanent one may have.
                    if db.ttl(key) is None and read(db, key) != bit:
                        ttl = max(TTLS)
                    ttl = max(ttl, db.ttl(key) or 0)
                    db.expire(key, ttl)
                    renewed[key, number] = now + ttl, read(db, key)
        for sender, receiver in links:
            stores[sender].report()
            draw.choice((send_changes, send_changes, resync))(stores[sender], stores[receiver])
            for bits in known.values():
                bits[receiver] |= bits[sender]
        for db in draw.sample(stores, 2):
            db.collect([each.store_id for each in stores])
        draw.choice(stores).compact_all(keep_log=True)
        for number, db in enumerate(stores):
            check(db, [number])
        for key, (_, read) in KEYS.items():
            ended[key] |= reduce(and_, known[key]) & ~reduce(or_, (read(db, key) for db in stores))
    for later in (0, 3, 4, 4, 11):
        now += later
        at(now, *stores)
        collect_garbage(*stores)
        for db in stores:
            check(db, range(len(stores)))
    return broken | {key: "stays" for key in KEYS for db in stores if int(key) % 3 != 1 and db.kind(key) != "none"}


@pytest.mark.slow
def test_writes_last_exactly_as_long_as_their_renewals():
    for seed in seed_range(sized(10, 500)):
        assert broken_promises(seed) == {}, f"seed {seed}"
