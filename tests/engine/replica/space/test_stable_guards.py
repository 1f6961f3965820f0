"""A selective store applies changes whose guards repeat the writer's higher horizon, without pulling their keys."""

import pytest

from tests.engine.crdt.test_partitions import BITS, bitmap_of, keys_in
from tests.engine.replica.sharding.test_partial_holdings import STORE_IDS, Region

KEY, OTHER, THIRD = keys_in({2}, 3)


@pytest.fixture
def region():
    """All stores hold KEY, which the last member wrote, and have reported that."""
    region = Region()
    region.members[2].db.set(KEY).add(b"a", b"b")
    for member in region.members:
        member.db[OTHER] = b"later"
        member.db.commit()
    region.exchange()
    for each in (*region.members, region.twin):
        each.db.report()
    region.exchange()
    return region


def next_batch(sender, receiver):
    sender.db.commit()
    ids, wanted = {sender.db.store_id}, bitmap_of(receiver.wanted)
    return sender.db.open_stream(receiver.db.applied, ids, wanted, BITS).next_batch(100)


def delete(db):
    db.delete(KEY)


def add(db):
    db.set(KEY).add(b"c")


def transaction(db):
    with db.batch() as each:
        each.delete(KEY)
        each.set(KEY).add(b"c")
        each.set(THIRD).add(b"d")
        each.delete(THIRD)


@pytest.mark.parametrize("write", [delete, add, transaction])
def test_a_change_behind_a_higher_horizon_needs_no_state(region, write):
    leader, follower, _ = region.members
    leader.collect()
    write(leader.db)
    batch = next_batch(leader, follower)
    assert follower.db.apply_batch(batch) is None
    follower.db.commit()
    follower.crash()
    assert follower.db.horizon == {}
    assert follower.db.partition_digest(2, BITS) == leader.db.partition_digest(2, BITS)
    region.check()


def test_only_real_needs_are_listed(region):
    leader, follower, third = region.members
    leader.collect()
    third.db.set(THIRD).add(b"unseen")
    third.db.commit()
    leader.follow(third)
    leader.db.delete(THIRD)
    leader.db.delete(KEY)
    batch = next_batch(leader, follower)
    assert follower.db.apply_batch(batch).namespace_key[1:] == THIRD
    assert [need.namespace_key[1:] for need in follower.db.needs(batch, 10)] == [THIRD]


@pytest.mark.parametrize("cause", ["not announced", "of other members", "unfilled"])
def test_the_state_is_needed_where_the_horizon_proves_nothing(region, cause):
    leader, follower, _ = region.members
    if cause == "not announced":
        leader.db.collect(STORE_IDS)
    else:
        leader.collect()
    if cause == "of other members":
        follower.db.trust_horizons([77, 78])
    if cause == "unfilled":
        follower.db.mark_unfilled(bitmap_of({2}), BITS)
    leader.db.delete(KEY)
    assert follower.db.apply_batch(next_batch(leader, follower)).namespace_key[1:] == KEY
