"""A history ends with the same content and TTL, whether it arrives by log, by states or by anti-entropy."""

from random import Random

import pytest

from tests.server.services.conflicts.deliveries.histories import (
    LARGE_TYPES,
    STEPS,
    History,
    Step,
    contended_history,
    random_history,
)
from tests.server.services.conflicts.deliveries.world import OTHER_WAYS, anti_entropy, fused_log, log, new_world, states
from tests.server.services.conflicts.interleavings.wire import PONG
from tests.support.sampling import seed_range, sized

LAST_MEETING = {STEPS: [(0, 1)]}
SCHEDULES = {
    "two regions": (2, LAST_MEETING),
    "two regions that meet twice": (2, {3: [(1, 0)], **LAST_MEETING}),
    "three regions": (3, {STEPS: [(0, 1), (1, 2), (2, 0)]}),
    "three regions of which two meet twice": (3, {3: [(1, 0)], STEPS: [(0, 1), (1, 2), (2, 0)]}),
    "three regions that meet in turns": (3, {2: [(1, 2)], 4: [(2, 0)], STEPS: [(0, 1), (1, 2), (2, 0)]}),
}
POLICIES = ["lww", "delete-wins", "siblings"]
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
@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize(
    ("count", "meetings"),
    [
        pytest.param(*each, id=name, marks=() if name in ("two regions", "three regions") else pytest.mark.soak)
        for name, each in SCHEDULES.items()
    ],
)
def test_every_way_of_delivery_gives_the_same(tmp_path, count, meetings, policy):
    draw = Random(seed_range(1)[0])
    histories = [make(draw, count) for make in (random_history, contended_history) for _ in range(sized(125, 3000))]
    assert differences(tmp_path, histories, count, meetings, policy) == {}


@pytest.mark.sample(slow=1)
@pytest.mark.slow
@pytest.mark.parametrize(("count", "meetings"), SCHEDULES.values(), ids=SCHEDULES)
def test_every_way_of_delivery_ends_large_keys_alike(tmp_path, count, meetings):
    draw = Random(0)
    histories = [random_history(draw, count, name) for name in LARGE_TYPES for _ in range(sized(40, 600))]
    assert differences(tmp_path, histories, count, meetings, "lww") == {}


@pytest.mark.slow
@pytest.mark.parametrize(("count", "meetings"), list(SCHEDULES.values())[:2], ids=list(SCHEDULES)[:2])
def test_a_log_that_is_fused_into_one_group_gives_the_same(tmp_path, count, meetings):
    draw = Random(0)
    histories = [random_history(draw, count) for _ in range(sized(500, 4000))]
    fused, plain = (outcomes(tmp_path, histories, way, count, meetings) for way in (fused_log, log))
    assert [str(each) for each, one, other in zip(histories, fused, plain, strict=True) if one != other] == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["set", "large set"])
@pytest.mark.parametrize("way", [log, states])
def test_a_member_that_its_region_still_shows_stays_as_long_as_the_set(tmp_path, way, kind):
    """The other region has not seen it, so only a TTL of the key that it was added to can remove it."""
    draw = Random(0)
    histories = [random_history(draw, 2, kind) for _ in range(sized(1000, 20_000))]
    with new_world(tmp_path, 2, "lww") as world:
        results = world.run(histories, LAST_MEETING, way)
    lost = []
    for number, apart in enumerate(world.shown_apart, 1):
        member = b"$2\r\ny%d\r\n" % number
        for each, before, (after, *_) in zip(histories, apart, results, strict=True):
            own = [step.operation for step in each.steps if step and step.region == number - 1]
            may_expire = "5000" in (str(each) if each.setup else " ".join(own))  # a short TTL
            if member in before and after.startswith(b"+set") and member not in after and not may_expire:
                lost.append(str(each))
    assert lost == []


@pytest.mark.slow
@pytest.mark.parametrize("way", [log, states, anti_entropy])
def test_regions_that_meet_after_every_step_act_as_one(tmp_path, way):
    """Nothing is concurrent and nothing becomes stable, so no rule for conflicts may apply."""
    draw = Random(seed_range(1)[0])
    operations = ["set k v px 1000000", "set k 5", "del k", "sadd k @", "incr k", "pexpire k 900000 nx"]
    histories = [
        history("set", "", *(Step(draw.randrange(3), draw.choice(operations)) for _ in range(STEPS)))
        for _ in range(sized(500, 6000))
    ]
    kinds = ("string", "counter", "set", "hash", "list", "bitmap")
    histories += [random_history(draw, 3, kind) for kind in kinds for _ in range(sized(30, 600))]
    meetings = {at: [(0, 1), (1, 2), (2, 0), (0, 1)] for at in range(STEPS + 1)}
    alone = outcomes(tmp_path / "alone", [each.in_one_region() for each in histories], log, 3, meetings)
    together = outcomes(tmp_path, histories, way, 3, meetings)
    assert [str(each) for each, one, other in zip(histories, alone, together, strict=True) if one != other] == []


@pytest.mark.slow
@every_way
def test_a_winning_delete_removes_a_concurrent_new_filter_with_its_later_items(tmp_path, way):
    text = "nothing; 0:A(del k) 2:C(bf.madd j x f@ / rename j k) 4:C(bf.add k @)"
    count, meetings = SCHEDULES["three regions of which two meet twice"]
    [(shown, *_)] = outcomes(tmp_path, [History.parse("bloom", text)], way, count, meetings, "delete-wins")
    assert shown.startswith(b"+none")


# By type, histories of three regions with what they show after the last meeting.
THREE_REGIONS = [
    # The newer replacement survives a delete that has not seen it.
    (
        "set",
        "sadd k x / pexpire k 15000; 0:A(sadd j a / rename j k) 2:C(sadd j c / rename j k) 5:B(del k / sadd k b)",
        b"*2\r\n$1\r\nb\r\n$1\r\nc\r\n:-1",
    ),
    # The refill keeps its own TTL, which is none.
    (
        "bitmap",
        (
            "setbit k 7 1 / pexpire k 15000; 3:A(setbit k 7 1) 4:B(del k / setbit k 7 1) "
            "5:C(setbit k 7 1 / pexpire k 15000)"
        ),
        b"\x01\r\n:-1",
    ),
    # Each creation keeps its own TTL, or none.
    (
        "set",
        "nothing; 0:B(sadd k b / pexpire k 1000000) 1:A(sadd k a / pexpire k 25000 nx) 5:A(sadd k c)",
        b"*2\r\n$1\r\nb\r\n$1\r\nc\r\n:-1",
    ),
    # The second LT replaces its region's longer TTL.
    (
        "set",
        (
            "sadd k x; 1:A(pexpire k 1000000 lt) 2:C(pexpire k 15000 nx) 3:C(sadd k c) "
            "4:C(sadd k c / pexpire k 15000 nx) 5:A(sadd k a / pexpire k 15000 lt)"
        ),
        b":3900",
    ),
    # Another region has replaced the value whose TTL was extended, so its expired content does not return.
    (
        "set",
        "sadd k x; 0:B(del k / sadd k b / pexpire k 15000) 2:A(pexpire k 1000000) 4:B(sadd k new)",
        b"*1\r\n$3\r\nnew\r\n:-1",
    ),
    # The first write after a delete creates a key without a TTL, which outlasts the other region's.
    ("counter", "incr k; 0:A(del k) 1:B(del k / set k 20 / pexpire k 1000000) 2:A(incr k)", b"21\r\n:-1"),
    # The TTL of the refill is longer than that of the NX.
    (
        "set",
        (
            "sadd k x; 1:C(sadd k c / pexpire k 1000000) 4:B(del k / sadd k b / pexpire k 1000000) "
            "5:A(sadd k a / pexpire k 25000 nx)"
        ),
        b":978900",
    ),
    # The update that survives the delete has the longer of two TTLs.
    ("set", "sadd k x; 0:A(sadd k a / pexpire k 1000000) 1:B(pexpire k 2000000) 2:B(del k)", b"a\r\n:1948900"),
    # A PEXPIRE NX that has failed in its region changes nothing elsewhere.
    (
        "set",
        (
            "sadd k x / pexpire k 15000; 1:A(sadd k a / pexpire k 1000000 nx) 2:B(sadd k b / pexpire k 15000 nx) "
            "5:B(sadd k c)"
        ),
        b"$1\r\na\r\n",
    ),
    # The TTLs were meant for the deleted value, and do not reach the refill.
    (
        "set",
        "sadd k x; 1:A(del k) 2:B(sadd k b / pexpire k 15000) 4:C(sadd k c / pexpire k 1000000) 5:A(sadd k a)",
        b"a\r\n$1\r\nb\r\n$1\r\nc\r\n:-1",
    ),
    # The delete removes the value with both TTLs.
    (
        "counter",
        "incr k; 0:B(pexpire k 25000) 3:A(set k 5 px 1000000) 4:B(incr k) 5:B(del k / incrby k 20)",
        b"20\r\n:-1",
    ),
    # An update of the losing replacement does not get the winner's TTL.
    (
        "set",
        (
            "sadd k x / pexpire k 15000; 0:B(sadd j b / rename j k) 1:A(sadd j a / rename j k) 3:B(sadd k c) "
            "4:A(pexpire k 1000000) 5:A(del k)"
        ),
        b"c\r\n:-1",
    ),
    # Two regions end the lifetime of a bitmap that the third has extended.
    (
        "bitmap",
        (
            "setbit k 1 1 / pexpire k 25000; 0:C(setbit k 2 1 / persist k) 1:B(setbit k 3 1) 3:A(setbit k 6 1) "
            "4:B(setbit k 7 1)"
        ),
        b"$1\r\n\x73\r\n:-1",
    ),
    # A survivor of the delete has the longest TTL, beside a lifetime that has started without any.
    (
        "set",
        (
            "sadd k x / pexpire k 1000000; 0:B(pexpire k 15000) 1:C(sadd k c / pexpire k 15000) 3:B(sadd k b) "
            "4:A(pexpire k 25000 xx) 5:A(del k)"
        ),
        b"b\r\n$1\r\nc\r\n:-1",
    ),
]


@pytest.mark.sample(default=1)
@every_way
def test_three_regions_end_as_one_would(tmp_path, way):
    histories = [History.parse(kind, text) for kind, text, _ in THREE_REGIONS]
    results = outcomes(tmp_path, histories, way, *SCHEDULES["three regions"])
    for (_, text, expected), (shown, *_) in zip(THREE_REGIONS, results, strict=True):
        assert expected in shown.replace(PONG, b""), text


@pytest.mark.sample(default=2)
@every_way
@pytest.mark.parametrize("source", [0, 1])
def test_the_survivors_of_a_delete_that_has_seen_none_keep_their_own_ttls(tmp_path, way, source):
    """The logs of A and B have the delete and the short TTL in different orders."""
    text = "nothing; 0:C(sadd k c / pexpire k 1000000) 1:A(sadd k a / pexpire k 25000) 2:B(del k)"
    meetings = {3: [(1, 0)], STEPS: [(source, 2)]}
    ((shown, *_),) = outcomes(tmp_path, [History.parse("set", text)], way, 3, meetings)
    assert b"*1\r\n$1\r\nc\r\n:939" in shown.replace(PONG, b"")


@pytest.mark.sample(default=2)
@pytest.mark.parametrize(
    ("steps", "shown"),
    [
        # Expired here, and another region has started a lifetime.
        ({0: (1, "sadd k b"), 4: (0, "sadd k a")}, b"a"),
        ({0: (1, "sadd k b / pexpire k 15000"), 4: (0, "sadd k a")}, b"a"),
        # It survives the delete, but keeps its TTL.
        ({1: (1, "sadd k b"), 0: (0, "del k / sadd k a")}, b"a"),
        # PERSIST is the longest TTL.
        ({0: (1, "persist k / sadd k b"), 1: (0, "pexpire k 15000"), 4: (0, "sadd k a")}, b"abx"),
        # The refill of a key that was emptied in time has no TTL.
        ({0: (1, "sadd k b"), 1: (0, "srem k x / sadd k a")}, b"a"),
    ],
)
@pytest.mark.parametrize("way", [log, states])
def test_an_update_ends_with_its_own_lifetime(tmp_path, way, steps, shown):
    ordered = [Step(*steps[at]) if at in steps else None for at in range(STEPS)]
    ((first, *_),) = outcomes(tmp_path, [history("set", "sadd k x / pexpire k 25000", *ordered)], way)
    assert bytes(member for member in b"abx" if b"\n%c\r" % member in first) == shown


@pytest.mark.sample(default=3)
@every_way
@pytest.mark.parametrize("finalized", [False, True])
def test_a_replacement_outlives_the_ttl_of_the_value_that_it_replaced(tmp_path, way, finalized):
    replacements = ("sadd j new / rename j k", "[del k / sadd k new]", "[del k / sadd k new / pexpire k 9000000]")
    histories = [
        history("set", "sadd k old / pexpire k 1000000", Step(1, "sadd k more"), Step(0, each)) for each in replacements
    ]
    for shown in outcomes(tmp_path, histories, way, finalized=finalized):
        assert b"new" in shown[-1]


@pytest.mark.sample(default=1)
@every_way
def test_a_ttl_of_the_deleted_value_spares_two_refills(tmp_path, way):
    refill = "del k / incrby k @0"
    text = f"incrby k @0 / pexpire k 1000000; 0:C({refill}) 1:A(incrby k @0 / pexpire k 25000) 2:B({refill})"
    schedule = SCHEDULES["three regions of which two meet twice"]
    ((*_, last),) = outcomes(tmp_path, [History.parse("counter", text)], way, *schedule)
    assert last.startswith(b"+string")


@pytest.mark.sample(default=1)
@every_way
def test_an_extension_restores_no_entry_that_a_third_region_has_trimmed(tmp_path, way):
    text = (
        "xadd k * f old; 1:A(xadd k * f trimmed) 2:B(xadd k * f kept / pexpire k 25000)"
        " 3:A(xtrim k maxlen 1) 4:C(xadd k * f 3 / pexpire k 25000) 5:B(xadd k * f new)"
    )
    schedule = SCHEDULES["three regions of which two meet twice"]
    ((shown, *_),) = outcomes(tmp_path, [History.parse("stream", text)], way, *schedule)
    assert (b"kept" in shown, b"trimmed" in shown) == (True, False)


@pytest.mark.sample(default=1)
@every_way
def test_a_ttl_of_the_deleted_value_brings_no_expired_refill_back(tmp_path, way):
    text = (
        "sadd k x; 1:B(del k / sadd k expired / pexpire k 25000) 2:A(sadd k a / pexpire k 25000)"
        " 4:C(sadd k c / pexpire k 1000000 nx) 5:B(sadd k new / pexpire k 15000 nx)"
    )
    ((shown, *_),) = outcomes(tmp_path, [History.parse("set", text)], way, *SCHEDULES["three regions"])
    assert (b"new" in shown, b"expired" in shown) == (True, False)


@pytest.mark.slow
def test_a_lifetime_that_ends_together_with_a_field_is_hidden_on_time(tmp_path):
    text = "nothing; 0:A(hset k a 1) 1:B(hset k f 2 g 2 / hpexpire k 65000 fields 1 f / pexpire k 65000)"
    ((before, after, _),) = outcomes(tmp_path, [History.parse("hash", text)], log)
    assert (b"\ng\r" in before, b"\ng\r" in after, b"\na\r" in after) == (True, False, True)


@pytest.mark.slow
def test_the_repair_of_a_hidden_bound_keeps_no_lifetime_alive(tmp_path):
    text = (
        "nothing; 1:B(ew.bcounter j min 0 add @0 / rename j k) 2:A(incrby k @00)"
        " 3:B(ew.bcounter k min 0 add @ / pexpire k 15000) 5:A(pexpire k 25000)"
    )
    assert differences(tmp_path, [History.parse("bounded counter", text)], 2, LAST_MEETING, "siblings") == {}
