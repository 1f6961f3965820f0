"""The promises of expiry, checked in random histories by requests and replies alone, without the model."""

from math import inf
from random import Random

import pytest

from everwrite.bindings import access
from tests.engine.replica.ttl.test_crashed_histories import anti_entropy
from tests.engine.replica.ttl.test_lifetime_records import NOW_MS, resync, sharing
from tests.support import native
from tests.support.sampling import seed_range, sized
from tests.support.stores import collect_garbage, exchange, hide_ended_lifetimes, send_changes, stream_changes

KEYS = [b"%d" % number for number in range(300)]
WINDOW_MS, LONG_MS = 2000, 1_000_000


class Cluster:
    """Two or three stores with one clock. Each key has a history of its own."""

    def __init__(self, seed):
        self.draw, self.now_ms = Random(seed), NOW_MS
        self.stores = sharing(2 + seed % 2, keys=())
        self.ways = [stream_changes, send_changes, resync, anti_entropy]

    def wait(self, milliseconds):
        self.now_ms += milliseconds
        for db in self.stores:
            db.set_time(self.now_ms)
            hide_ended_lifetimes(db)

    def deliver(self, sender, receiver):
        self.draw.choice(self.ways)(sender, receiver)

    def steps(self, linked):
        """Yield a name for each step. In between, time passes, and the `linked` stores may meet or collect garbage."""
        for step in range(10):
            self.wait(self.draw.choice((7, 7, 301, 1501, 2501)))
            if len(linked) > 1 and self.draw.random() < 0.6:
                self.deliver(*self.draw.sample(linked, 2))
            elif linked == self.stores and self.draw.random() < 0.2:
                collect_garbage(*linked)
            self.wait(1)
            yield b"%d" % step

    def expire(self, db, key, milliseconds):
        return native.expire_at(db, key, self.now_ms + milliseconds)

    def settle(self, later_ms):
        exchange(*self.stores)
        self.wait(later_ms)
        for _ in range(3):
            collect_garbage(*self.stores)
        assert len({db.digest() for db in self.stores}) == 1
        return self.stores[0]


def a_renewed_login_keeps_its_fields(cluster):
    """The others write and expire the key as they like. The renewing store dies once one of them has heard from it."""
    renewer, *others = cluster.stores
    for key in KEYS:
        cluster.draw.choice(cluster.stores).map(key)[b"user"] = b"Ada"
    exchange(*cluster.stores)
    for key in KEYS:
        cluster.expire(cluster.draw.choice(cluster.stores), key, WINDOW_MS)
    exchange(*cluster.stores)
    cluster.wait(1)
    for key in KEYS:
        assert renewer.persist(key) if cluster.draw.random() < 0.3 else cluster.expire(renewer, key, LONG_MS)
    for name in cluster.steps(others):
        for key in KEYS:
            db, dice = cluster.draw.choice(others), cluster.draw.random()
            if dice < 0.5:
                db.map(key)[name] = b"1"
            if 0.2 < dice < 0.7:
                cluster.expire(db, key, WINDOW_MS)
    cluster.deliver(renewer, others[0])
    cluster.stores = others
    exchange(*others)
    cluster.wait(LONG_MS // 2)
    return [key for key in KEYS if any(db.map(key).get(b"user") != b"Ada" for db in others)]


def no_rate_limiter_ends_without_a_ttl(cluster):
    """A request that creates the key sets the TTL in the next step, as through another connection."""
    owed = {}

    def pay():
        for key, db in owed.items():
            cluster.expire(db, key, WINDOW_MS)
        owed.clear()

    for _ in cluster.steps([]):
        for key in KEYS:
            db, dice = cluster.draw.choice(cluster.stores), cluster.draw.random()
            if dice < 0.1:
                db.delete(key)
            elif dice < 0.7:
                owed |= {key: db} if db.kind(key) == "none" else {}
                db.map(key).increment(b"hits", 1) if int(key) % 2 else access.increment(db, key, 1)
        cluster.wait(1)
        cluster.deliver(*cluster.draw.sample(cluster.stores, 2))
        pay()
    db = cluster.settle(WINDOW_MS)
    return [key for key in KEYS if db.kind(key) != "none"]


def members_and_ttls(cluster):
    """Add members and TTLs. Returns, by key, when each member was added, and the members that each TTL saw."""
    added, ttls = {key: {} for key in KEYS}, {key: [] for key in KEYS}
    for name in cluster.steps(cluster.stores):
        for key in KEYS:
            db, dice = cluster.draw.choice(cluster.stores), cluster.draw.random()
            if dice < 0.5:
                db.set(key).add(name)
                added[key][name] = cluster.now_ms
            if 0.35 < dice < 0.6 and cluster.expire(db, key, WINDOW_MS):
                ttls[key].append((cluster.now_ms + WINDOW_MS, set(db.set(key))))
    return added, ttls


def no_write_is_lost_to_a_ttl_that_had_passed(cluster):
    added, ttls = members_and_ttls(cluster)
    db = cluster.settle(LONG_MS)
    last = {key: max((deadline for deadline, _ in ttls[key]), default=-inf) for key in KEYS}
    return [key for key in KEYS if not {name for name, at in added[key].items() if at >= last[key]} <= set(db.set(key))]


def expired_content_does_not_become_permanent(cluster):
    _, ttls = members_and_ttls(cluster)
    db = cluster.settle(LONG_MS)
    return [key for key in KEYS if any(seen & set(db.set(key)) for _, seen in ttls[key])]


def members_of_lifetimes(cluster):
    """Add members, and give or extend TTLs of several lengths.

    Returns, by key and member, the latest deadline that saw it, and the latest of its lifetime. That begins with a
    write to a key that shows nothing, and a write or TTL unites all lifetimes that it sees. As in one Redis, a
    renewal may then extend them all, if it comes before that TTL has passed.
    """
    births, ttls = {key: {} for key in KEYS}, {key: [] for key in KEYS}
    for name in cluster.steps(cluster.stores):
        for key in KEYS:
            db, dice = cluster.draw.choice(cluster.stores), cluster.draw.random()
            if dice < 0.6:
                births[key][name] = {birth for each in db.set(key) for birth in births[key][each]} or {name}
                db.set(key).add(name)
            milliseconds = cluster.draw.choice((WINDOW_MS, WINDOW_MS, 3 * WINDOW_MS, LONG_MS))
            if any(seen & set(db.set(key)) for _, seen, _ in ttls[key]) and db.ttl(key) is None:
                milliseconds = LONG_MS  # or it would shorten the TTL of a lifetime beside a permanent one
            if 0.15 < dice < 0.7 and db.set(key) and (db.ttl(key) or 0) * 1000 < milliseconds:
                cluster.expire(db, key, milliseconds)
                seen = set(db.set(key))
                renewed = {birth for each in seen for birth in births[key][each]}
                for deadline, _, united in ttls[key]:
                    renewed |= united if deadline > cluster.now_ms and united & renewed else set()
                ttls[key].append((cluster.now_ms + milliseconds, seen, renewed))
    return {
        (key, name): (
            max(deadline for deadline, seen, _ in ttls[key] if name in seen),
            max(deadline for deadline, _, renewed in ttls[key] if renewed & births[key][name]),
        )
        for key in KEYS
        for name in {name for _, seen, _ in ttls[key] for name in seen}
    }


def content_lasts_as_long_as_its_own_ttls(cluster):
    deadlines = members_of_lifetimes(cluster)
    db = cluster.settle(cluster.draw.choice((1, WINDOW_MS, 3 * WINDOW_MS)))
    return [
        (key, name, name in db.set(key))
        for (key, name), (at_least, at_most) in deadlines.items()
        if (cluster.now_ms >= at_most if name in db.set(key) else cluster.now_ms < at_least)
    ]


def a_permanent_key_outlives_the_ttls_of_its_namesakes(cluster):
    """The stores that write the permanent key hear nothing of the one that gives its own key TTLs."""
    expiring, *others = cluster.stores
    kept = {key: set() for key in KEYS}
    for name in cluster.steps(others):
        for key in KEYS:
            db = cluster.draw.choice(cluster.stores)
            db.set(key).add(name)
            if db is not expiring:
                kept[key].add(name)
            elif db.ttl(key) is None:
                cluster.expire(db, key, WINDOW_MS)
    db = cluster.settle(WINDOW_MS)
    return [key for key in KEYS if set(db.set(key)) != kept[key]]


WRITES_AND_READS = [
    (lambda db, key, n: db.map(key).update({b"same": b"%d" % n}), lambda db, key: int(db.map(key).get(b"same", 0))),
    (lambda db, key, _: db.set(key).add(b"same"), lambda db, key: b"same" in db.set(key)),
    (lambda db, key, n: db.sorted_set(key).update({b"same": n}), lambda db, key: db.sorted_set(key).score(b"same")),
    (lambda db, key, n: db.json(key).set("$", {"same": n}), lambda db, key: (db.json(key).get() or {}).get("same")),
]


def a_write_shows_at_once(cluster):
    """Each lifetime writes the same element, while the last store is away."""
    lost, linked = [], cluster.stores[:-1]
    for number, _ in enumerate((*cluster.steps(linked), *cluster.steps(linked)), 1):
        cluster.wait(cluster.draw.choice((1, WINDOW_MS)))
        for key in KEYS[:100]:
            db, (write, read) = cluster.draw.choice(linked), WRITES_AND_READS[int(key) % len(WRITES_AND_READS)]
            write(db, key, number)
            shown = read(db, key)
            lost += [key] * (shown is not True and shown != number)
            if db.kind(key) == "map" and cluster.draw.random() < 0.3:
                db.map(key).increment(b"same", 1)
            if cluster.draw.random() < 0.8:
                cluster.expire(db, key, WINDOW_MS)
        if cluster.draw.random() < 0.3:
            linked[0].reap_expired()
    return lost


@pytest.mark.slow
@pytest.mark.parametrize(
    "promise",
    [
        a_write_shows_at_once,
        a_renewed_login_keeps_its_fields,
        no_rate_limiter_ends_without_a_ttl,
        no_write_is_lost_to_a_ttl_that_had_passed,
        expired_content_does_not_become_permanent,
        content_lasts_as_long_as_its_own_ttls,
        a_permanent_key_outlives_the_ttls_of_its_namesakes,
    ],
)
def test_the_promise_holds(promise):
    assert {seed: keys for seed in seed_range(sized(4, 100)) if (keys := promise(Cluster(seed)))} == {}
