"""A history ends with the same content and TTL, whether it arrives by log, by states or by anti-entropy."""

from random import Random

import pytest

from tests.server.services.conflicts.deliveries.histories import STEPS, History, Step, random_history
from tests.server.services.conflicts.deliveries.world import OTHER_WAYS, log, new_world, states
from tests.support.sampling import sized

LAST_MEETING = {STEPS: [(0, 1)]}
SCHEDULES = {
    "two regions": (2, LAST_MEETING),
    "two regions that meet twice": (2, {3: [(1, 0)], **LAST_MEETING}),
    "three regions": (3, {STEPS: [(0, 1), (1, 2), (2, 0)]}),
    "three regions of which two meet twice": (3, {3: [(1, 0)], STEPS: [(0, 1), (1, 2), (2, 0)]}),
}
every_way = pytest.mark.parametrize("way", [log, *OTHER_WAYS])


def history(kind, setup, *steps):
    return History(kind, setup, (*steps, *[None] * (STEPS - len(steps))))


def outcomes(directory, histories, way, count=2, meetings=LAST_MEETING, policy="lww", **options):
    with new_world(directory / way.__name__, count, policy, **options) as world:
        return world.run(histories, meetings, way)


def differences(directory, histories, count, meetings, policy):
    """By history, a way in which it ends differently than by log."""
    expected, found = outcomes(directory, histories, log, count, meetings, policy), {}
    for way in OTHER_WAYS:
        results = outcomes(directory, histories, way, count, meetings, policy)
        for each, by_log, shown in zip(histories, expected, results, strict=True):
            if shown != by_log:
                found[str(each)] = f"{way.__name__} gives {shown[0]} instead of {by_log[0]}"
    return found


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["lww", "delete-wins", "siblings"])
@pytest.mark.parametrize(("count", "meetings"), SCHEDULES.values(), ids=SCHEDULES)
def test_every_way_of_delivery_gives_the_same(tmp_path, count, meetings, policy):
    """A repair of the TTL erases the conditions of the writes that it overtakes, which takes a third region."""
    draw = Random(0)
    drawn = [random_history(draw, count) for _ in range(sized(250, 3000))]
    histories = [each.with_long_ttls() if count > 2 and each.has_conditional_ttl else each for each in drawn]
    assert differences(tmp_path, histories, count, meetings, policy) == {}


@pytest.mark.parametrize(
    ("steps", "shown"),
    [
        # Expired here, and another region has started a lifetime or deleted the key.
        ({0: (1, "sadd k b"), 4: (0, "sadd k a")}, b"a"),
        ({0: (1, "sadd k b / pexpire k 15000"), 4: (0, "sadd k a")}, b"a"),
        ({1: (1, "sadd k b"), 0: (0, "del k / sadd k a")}, b"a"),
        # It has never expired in its own region.
        ({0: (1, "persist k / sadd k b"), 1: (0, "pexpire k 15000"), 4: (0, "sadd k a")}, b"ab"),
        # The refill of a key that was emptied in time removes the TTL.
        ({0: (1, "sadd k b"), 1: (0, "srem k x / sadd k a")}, b"ab"),
    ],
)
@pytest.mark.parametrize("way", [log, states])
def test_an_update_is_removed_only_if_it_had_expired_in_its_own_region(tmp_path, way, steps, shown):
    ordered = [Step(*steps[at]) if at in steps else None for at in range(STEPS)]
    ((first, *_),) = outcomes(tmp_path, [history("set", "sadd k x / pexpire k 25000", *ordered)], way)
    assert bytes(member for member in b"abx" if b"\n%c\r" % member in first) == shown


@pytest.mark.parametrize("way", [log, states])
def test_a_new_lifetime_outlives_two_deletes_of_the_expired_key(tmp_path, way):
    steps = (Step(2, "pexpire k 25000"), None, Step(0, "sadd k new"), Step(2, "del k"), None, Step(1, "del k"))
    histories = [history("set", "sadd k old / pexpire k 15000", *steps)]
    ((*_, last),) = outcomes(tmp_path, histories, way, *SCHEDULES["three regions"])
    assert b"new" in last


@every_way
@pytest.mark.parametrize("finalized", [False, True])
def test_a_replacement_outlives_the_ttl_of_the_value_that_it_replaced(tmp_path, way, finalized):
    replacements = ("sadd j new / rename j k", "[del k / sadd k new]", "[del k / sadd k new / pexpire k 9000000]")
    histories = [
        history("set", "sadd k old / pexpire k 1000000", Step(1, "sadd k more"), Step(0, each)) for each in replacements
    ]
    for shown in outcomes(tmp_path, histories, way, finalized=finalized):
        assert b"new" in shown[-1]
