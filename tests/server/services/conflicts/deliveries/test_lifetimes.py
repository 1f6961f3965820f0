"""The engine shows what the reference model of expiry does, and both keep the manual's promises."""

from itertools import count
from math import inf
from random import Random

import pytest

from tests.reference.lifetimes import Replica, View
from tests.server.services.conflicts.deliveries.histories import STEPS, TTLS_MS, TYPES, History, Step
from tests.server.services.conflicts.deliveries.test_deliveries import SCHEDULES, outcomes
from tests.server.services.conflicts.deliveries.world import OTHER_WAYS, log, new_world
from tests.server.services.conflicts.interleavings.wire import PONG
from tests.support.differential import decode
from tests.support.sampling import seed_range, sized

WAYS = (log, *OTHER_WAYS)
every_way = pytest.mark.parametrize("way", WAYS)
every_schedule = pytest.mark.parametrize(("regions", "meetings"), SCHEDULES.values(), ids=SCHEDULES)
UPDATES = {
    "string": ("set k v@", "set k w@ px 15000", "set k x@ px 1000000", "set k y@ keepttl"),
    "counter": ("incrby k @", "incrby k @0", "incrby k @00", "set k @000", "set k @0000 px 25000"),
    "set": ("sadd k x", "sadd k @", "sadd k y@", "srem k x", "srem k 1"),
    "hash": ("hset k f @", "hset k g@ 1", "hset k f 1@", "hdel k f"),
}


def modelled_history(draw, regions):
    kind = draw.choice(list(UPDATES))
    fill = UPDATES[kind][0]

    def operation():
        update, expire = draw.choice(UPDATES[kind]), f"pexpire k {draw.choice(TTLS_MS)}"
        conditional = f"{expire} {draw.choice(('nx', 'xx', 'gt', 'lt'))}"
        others = (expire, conditional, "persist k", "del k", f"del k / {fill}", f"del k / {fill} / {expire}")
        return draw.choice([*[update] * 4, *[f"{update} / {expire}"] * 2, f"{update} / {conditional}", *others])

    setup = draw.choice(["", fill, *(f"{fill} / pexpire k {ttl}" for ttl in TTLS_MS)])
    steps = (Step(draw.randrange(regions), operation()) if draw.random() < 0.8 else None for _ in range(STEPS))
    return History(kind, setup, tuple(steps))


def modelled(history, regions, meetings, world):
    """The value and the TTL at each of the world's readings."""
    replicas, sequence = [Replica(number << 16) for number in range(regions)], count(1)

    def run(step, now_ms):
        if not (step and step.operation):
            return
        for command in step.operation.replace("@", str(step.region + 1)).split(" / "):
            replicas[step.region].run((now_ms, 2 * next(sequence)), command)

    run(Step(0, history.setup), world.sent_ms[0])
    for update in replicas[0].updates:
        update.is_stable = True
    for replica in replicas:
        replica.updates |= replicas[0].updates
    for at, step in enumerate(history.steps):
        for first, second in meetings.get(at, ()):
            replicas[first].updates |= replicas[second].updates
            replicas[second].updates |= replicas[first].updates
        run(step, world.sent_ms[at + 1])
    merged = set().union(*(each.updates for each in replicas))
    views = [(View(merged, now_ms), now_ms) for now_ms in world.read_ms]
    return [(view.value(), view.deadline - now_ms if view.shown else None) for view, now_ms in views]


def parsed(kind, replies):
    """The same of the engine's replies."""
    _, value, ttl, _ = replies.split(PONG)
    value, ttl = decode(value), {-1: inf, -2: None}.get(decode(ttl), decode(ttl))
    if kind == "set":
        return dict.fromkeys((each.decode() for each in value), "") or None, ttl
    if kind == "hash":
        return {name.decode(): text.decode() for name, text in zip(value[::2], value[1::2], strict=True)} or None, ttl
    return value and value.decode(), ttl


def differences_from_model(directory, histories, regions, meetings, ways, **options):
    """By history, a way of delivery by which the engine does not show what the model does."""
    differences, models = {}, None
    for way in ways:
        with new_world(directory / way.__name__, regions, "lww") as world:
            results = world.run(histories, meetings, way, **options)
        models = models or [modelled(history, regions, meetings, world) for history in histories]
        for history, replies, expected in zip(histories, results, models, strict=True):
            if (shown := [parsed(history.type, each) for each in replies]) != expected:
                differences[str(history)] = f"{way.__name__} gives {shown} instead of {expected}"
    return differences


@pytest.mark.slow
@every_schedule
@every_way
def test_the_engine_equals_the_model(tmp_path, way, regions, meetings):
    draw = Random(seed_range(1)[0] * len(WAYS) + WAYS.index(way))
    histories = [modelled_history(draw, regions) for _ in range(sized(150, 10_000))]
    assert differences_from_model(tmp_path, histories, regions, meetings, [way]) == {}


# By name: a history of two regions, and one of a single region that must end with the same value.
# F fills the key, and J fills the key j. The last item is the TTL that is left, in seconds.
PROMISES = {
    "a new key outlives an expired one": ("nothing; 0:A(F / pexpire k 15000) 3:B(F)", "nothing; 3:B(F)", inf),
    "a new key keeps its own TTL": (
        "nothing; 0:A(F / pexpire k 15000) 3:B(F / pexpire k 1000000)",
        "nothing; 3:B(F)",
        970,
    ),
    "a refill outlives the old value's TTL": ("F; 4:B(del k / F) 5:A(pexpire k 15000)", "nothing; 4:B(F)", inf),
    "a replacement keeps its TTL": (
        "F; 4:B([del k / F / pexpire k 25000]) 5:A(pexpire k 1000000)",
        "nothing; 4:B(F)",
        5,
    ),
    "a renamed key keeps its TTL": ("F; 0:B(J / rename j k) 1:A(pexpire k 15000)", "nothing; 0:B(J / rename j k)", inf),
    "a PERSIST beats a touch": ("F / pexpire k 25000; 0:B(persist k) 1:A(pexpire k 25000)", "F; ", inf),
    "a renewal beats a touch": ("F / pexpire k 25000; 0:B(pexpire k 1000000) 1:A(pexpire k 25000)", "F; ", 940),
    "a first TTL beats a shorter one that has passed": ("F; 0:A(pexpire k 15000) 3:B(pexpire k 1000000)", "F; ", 970),
    "a renewal outlasts a rewrite": (
        "F / pexpire k 15000; 0:A(pexpire k 1000000) 2:B(F / pexpire k 15000)",
        "F; ",
        940,
    ),
}
# Their second fill replaces the first.
FILLED_TWICE = {"string", "document", "multi-value register"}


@pytest.mark.slow
@every_way
def test_the_promises_hold_for_every_type(tmp_path, way):
    cases = [
        (name, kind, *promise)
        for name, promise in PROMISES.items()
        for kind in TYPES
        if not (name == "a renewal outlasts a rewrite" and kind in FILLED_TWICE)
    ]

    def history(kind, text):
        fill = TYPES[kind].fill
        return History.parse(kind, text.replace("J", fill.replace(" k ", " j ")).replace("F", fill))

    apart = outcomes(tmp_path / "apart", [history(kind, text) for _, kind, text, _, _ in cases], way)
    alone = outcomes(tmp_path / "alone", [history(kind, text).in_one_region() for _, kind, _, text, _ in cases], log)
    broken = []
    for (name, kind, _, _, seconds), (shown, *_), (expected, *_) in zip(cases, apart, alone, strict=True):
        *value, ttl, _ = shown.split(PONG)
        wanted = expected.split(PONG)[:-2]
        if kind == "bounded counter":  # the reply ends with the rights of the region that is asked
            value, wanted = decode(value[1])[:2], decode(wanted[1])[:2]
        left = inf if decode(ttl) == -1 else round(decode(ttl) / 1000)
        if (value, left) != (wanted, seconds):
            broken.append((name, kind, shown, expected))
    assert broken == []


@pytest.mark.sample(default=2)
@pytest.mark.parametrize(
    ("kind", "text", "value", "seconds"),
    [
        ("set", "sadd k old; 0:A(pexpire k 15000) 3:B(sadd k new)", {"new": ""}, inf),
        ("set", "sadd k old / pexpire k 1000000; 0:A(pexpire k 15000) 3:B(sadd k new)", {"new": ""}, 930),
        ("set", "sadd k old; 0:A(pexpire k 15000) 1:B(sadd k early)", None, None),
        ("hash", "hset k f 1 / pexpire k 15000; 0:B(persist k) 2:A(hset k g 2)", {"f": "1", "g": "2"}, inf),
        ("counter", "set k 5 px 15000; 0:B(persist k) 2:A(incrby k 1)", "6", inf),
    ],
)
@pytest.mark.parametrize("way", WAYS[::3])
def test_a_write_after_a_deadline(tmp_path, way, kind, text, value, seconds):
    ((replies, *_),) = outcomes(tmp_path, [History.parse(kind, text)], way)
    shown, ttl = parsed(kind, replies)
    assert (shown, ttl if ttl in (None, inf) else round(ttl / 1000)) == (value, seconds)


@pytest.mark.parametrize("increment", ["incr k", "hincrby k n 1", "zincrby k 1 n"])
@pytest.mark.parametrize("way", WAYS[::3])
def test_a_rate_limiter_whose_expire_is_cut_off_still_ends(tmp_path, way, increment):
    text = f"nothing; 0:A({increment}) 1:A(pexpire k 15000) 2:B({increment}) 5:B({increment})"
    ((replies, *_),) = outcomes(tmp_path, [History.parse("flag", text)], way, 2, {1: [(0, 1)], STEPS: [(0, 1)]})
    assert replies.startswith(b"+none")
