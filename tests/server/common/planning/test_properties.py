"""Arbitrary changes, mistakes included: what the planner accepts keeps every key usable, and can be undone."""

from collections import Counter
from contextlib import suppress
from random import Random

import pytest

from everwrite.errors import ConfigError
from everwrite.server.common.planning.changes import Change
from everwrite.server.common.planning.plans import Draft
from everwrite.server.common.settings.effective_rules import EffectiveRules, Home
from everwrite.server.common.settings.instance_settings import Instance, instances_in, with_instances_of
from everwrite.server.common.settings.scope_settings import key_map_of
from tests.server.common.planning.model import Model, range_of_stored
from tests.support.sampling import seed_range, sized
from tests.support.stores import open_store

PREFIXES = "e", "eu:", "q:"
SHARED = {
    "regions": ["a", "b", "c", "a,b", "b,c", "mars"],
    "scope": ["regional", "regional", "global"],
    "standby": ["none", "a:b;c:a"],
}
BUCKET = SHARED | {"keeper": "ab", "policy": ["siblings"]}
DATABASE = SHARED | {"home": "abc", "failover": ["automatic"]}


def draw(random, model):
    settings, (region, other) = model.state.settings, random.sample("abc", 2)
    match random.randrange(12):
        case 0:
            return Change(homes={random.choice(PREFIXES).encode(): Home(random.choice([region, ""]))})
        case 1 if not model.state.drained:
            return Change(drains={region: other})
        case 1 | 2 if model.state.drained:
            return Change(drains=dict.fromkeys(model.state.drained))
        case 3 | 4 if taken := instances_in(settings):
            return Change(instance=Instance(*random.choice(taken)[:2]))
        case 2 | 3 if key_map_of(settings, region).has_instances(number := random.randrange(3)):
            return Change(instance=Instance(number, region, holder=other, alias=random.choice([1, 2, 9])))
        case 5:
            kept = with_instances_of({path: each for path, each in settings.items() if random.random() < 0.7}, settings)
            return Change(kept, omitted=settings.keys() - kept.keys())
    stems = [(f"buckets.{each}", BUCKET) for each in (*PREFIXES, "eu:*")] + [
        (f"databases.{n}", DATABASE) for n in (1, 2)
    ]
    stem, values = random.choice(stems)
    names = dict.fromkeys(random.choices([*values, "regions"], k=random.randint(1, 2)))
    return model.setting(" ".join(f"{stem}.{name}={random.choice([*values[name], ''])}" for name in names))


def check_change(model, change, plan, store):
    before, copies = model.state.settings, model.copies
    writable = model.writers(store, copies)
    model.apply(change)
    rules, writers = EffectiveRules(model.state), model.writers(store, copies)
    for key, regions in model.copies.items():
        assert model.readers(key), f"{key} is unreadable"
        keys = range_of_stored(rules, key)
        assert regions == model.allowed(key) == {*keys.stored_in}
        assert (model.readers(key), writers[key]) == ({*keys.readers}, {*keys.writers})
        if writable[key] and not writers[key]:
            # A takeover rescues what the holder may store, and says what it may not.
            assert change.instance
            assert any(each.ends == "clients can write the keys" and each.keys for each in plan.effects)
        assert not keys.owner or writers[key] <= {keys.owner}
    for kind, (more, less) in {"copy": (model.copies, copies), "remove": (copies, model.copies)}.items():
        planned = Counter(at for each in plan.effects if each.kind == kind for at in each.regions * each.keys)
        assert planned == Counter(at for key in copies for at in more[key] - less[key])
    # An undo needs force only if it leaves keys without a writer, as they were.
    if change.settings is not None:
        assert not model.refusal(Change(before, force=not all(writable.values())))


def run(seed, counts):
    random, model = Random(seed), Model()
    with open_store(1) as store:
        for _ in range(40):
            place = random.choice("abc"), random.randrange(3), random.choice([*PREFIXES, "k"]).encode() + b"1"
            key = model.stored(*place)
            if random.random() < 0.3 and place[0] in model.readers(key) and model.writers(store, [key])[key]:
                model.write(*place)
            try:
                plan = model.plan(change := draw(random, model))
            except ConfigError:
                continue
            if plan.refusals:
                counts["refused"] += 1
            else:
                print(seed, change)
                counts.update(each.kind for each in plan.effects if each.keys)
                check_change(model, change, plan, store)


@pytest.mark.slow
def test_accepted_changes_keep_keys_usable_and_can_be_undone():
    counts = Counter()
    for seed in seed_range(sized(6, 80)):
        run(seed, counts)
    assert counts.keys() >= {"refused", "copy", "remove", "writer"}


@pytest.mark.slow
def test_a_planner_that_ignores_the_keys_is_found(monkeypatch):
    monkeypatch.setattr(Draft, "_hazards_of", lambda *_: ())
    with pytest.raises(AssertionError, match="is unreadable"):
        [run(seed, Counter()) for seed in range(8)]


@pytest.mark.slow
def test_a_plan_compares_all_ranges_that_differ(monkeypatch):
    for seed in seed_range(sized(4, 80)):
        random, model = Random(seed), Model()
        for _ in range(30):
            with suppress(ConfigError):
                plan = model.plan(change := draw(random, model))
                with monkeypatch.context() as patch:
                    patch.setattr(Draft, "_affected_prefixes", lambda _: (b"",))
                    assert model.plan(change) == plan
                if not plan.refusals:
                    model.apply(change)


def test_a_plan_leaves_other_buckets_alone(monkeypatch):
    model, compared = Model("buckets.a.policy=siblings buckets.b.policy=siblings buckets.bb.scope=regional"), set()
    monkeypatch.setattr(EffectiveRules, "instances", lambda _rules, _number, prefix: compared.add(prefix) or [])
    model.plan(model.setting("buckets.b.policy=lww"))
    assert compared == {b"b", b"bb"}
