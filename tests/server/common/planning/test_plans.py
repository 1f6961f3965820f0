"""The effects and refusals of single changes."""

import pytest

from everwrite.crdt.database_keys import database_prefix
from everwrite.server.common.planning.changes import Change
from everwrite.server.common.settings.effective_rules import Home
from everwrite.server.common.settings.instance_settings import Instance
from tests.server.common.planning.model import Model

TAKEOVER = Change(instance=Instance(1, "c", holder="a", alias=9))
KEYS = [b"k%d" % number for number in range(8)]


def effects(plan):
    return [(each.subject, each.keys, each.text, each.ends, each.irreversible) for each in plan.effects]


def test_a_bucket_is_one_line_for_all_databases_and_nested_prefixes():
    model = Model("buckets.eu:.regions=a,b buckets.eu:x.policy=siblings")
    model.write("a", 0, b"eu:1", b"other")
    model.write("a", 5, b"eu:x")
    assert effects(model.plan(model.setting("buckets.eu:.regions=c"))) == [
        ("bucket eu:", 2, "copied to c", "stored only in a, b", True),
        ("bucket eu:", 2, "removed from a, b", "a second region has a copy", True),
    ]
    assert not model.plan(model.setting("buckets.new:.regions=c")).irreversible


@pytest.mark.parametrize("regions", ["a", "a,b,c"])
def test_a_file_lifts_no_rule_by_omission(regions):
    model, omitted = Model(f"buckets.eu:.regions={regions}"), ["buckets.eu:.regions"]
    assert "leave out buckets.eu:.regions" in model.refusal(Change({}, omitted))
    assert model.refusal(Change({}, omitted, force=True)) == model.refusal(Change({})) == ""


def test_a_regional_prefix_names_the_homed_database_that_it_splits():
    model = Model("databases.2.home=a")
    assert [(each.subject, each.ends) for each in model.plan(model.setting("buckets.q:.scope=regional")).effects] == [
        ("bucket q: in all databases but 2", "all regions share the keys"),
        ("bucket q: in database 2", "a lock or counter is one for all regions"),
    ]


def test_a_policy_that_also_evicts_keys_without_a_ttl_ends_a_guarantee():
    model = Model("memory.maxmemory=1mb memory.maxmemory-policy=volatile-lru")
    [effect] = model.plan(model.setting("memory.maxmemory-policy=allkeys-lru")).effects
    assert effect.ends == "only keys with a TTL are evicted"


def test_a_starred_prefix_is_refused_for_residency_and_otherwise_draws_a_warning():
    model = Model()
    assert "not a pattern" in model.refusal(model.setting("buckets.eu:*.regions=a"))
    forced = model.setting("buckets.eu:*.regions=a", force=True)
    model.write("a", 3, b"us:*1")
    in_use = model.setting("buckets.us:*.regions=a")
    for change in forced, in_use, model.setting("buckets.q:*.scope=regional"), Change(homes={b"h*": Home("a")}):
        plan = model.plan(change)
        assert (plan.refusals, ["not a pattern" in each for each in plan.warnings]) == ([], [True])


def test_conflicting_rules_are_refused_and_can_be_removed_if_they_were_forced():
    model = Model("buckets.eu:.regions=b buckets.us:.regions=c")
    model.write("b", 4, b"eu:1")
    model.write("c", 4, b"us:1")
    mistake = model.setting("databases.4.regions=a", force=True)
    assert "under databases.4.regions=a and buckets.eu:.regions=b: allow b" in model.refusal(mistake)
    model.silent = "bc"
    assert "b did not count them" in model.refusal(mistake._replace(force=False))
    assert not model.refusal(mistake)
    model.apply(mistake)
    model.silent = ""
    assert "b may have the last copy" in model.refusal(model.setting("buckets.eu:.regions=a"))
    assert not model.refusal(model.setting("databases.4.regions="))


@pytest.mark.parametrize(
    ("pairs", "evicts"),
    [
        ("databases.1.maxmemory=500", True),
        ("databases.1.maxmemory=800", False),
        ("databases.1.maxmemory=500 databases.1.maxmemory-policy=noeviction", False),
        ("databases.1.maxmemory= databases.1.maxmemory-policy=", True),
        ("databases.2.maxmemory-policy=volatile-lru", True),
        ("memory.maxmemory-policy=allkeys-lfu", False),
        ("buckets.k.regions=a", False),
    ],
)
def test_only_a_change_that_causes_evictions_needs_force(pairs, evicts):
    model = Model(
        "memory.maxmemory=790 memory.maxmemory-policy=allkeys-lru databases.1.maxmemory=1kb "
        "databases.1.maxmemory-policy=allkeys-lru databases.2.maxmemory=100"
    )
    for number in range(3):
        model.write("a", number, *KEYS)
    assert ("which evicts" in model.refusal(model.setting(pairs))) == evicts
    forced = model.plan(model.setting(pairs, force=True))
    assert (forced.refusals, any(each.kind == "evict" for each in forced.effects)) == ([], evicts)


def test_a_takeover_brings_its_limit_and_is_refused_under_a_smaller_one():
    model = Model("databases.1.scope=regional memory.maxmemory=1kb memory.maxmemory-policy=allkeys-lru")
    model.silent = "c"
    for region in "ac":
        model.write(region, 1, *KEYS)
    plan = model.plan(TAKEOVER)
    assert (plan.refusals, plan.irreversible) == ([], True)
    assert effects(plan)[0] == ("database 1 of c", 8, "written by a as database 9", None, False)
    model.apply(model.setting("databases.9.maxmemory=500 databases.9.maxmemory-policy=allkeys-lru"))
    assert "evicts up to 300 B: raise databases.9.maxmemory" in model.refusal(TAKEOVER)


def test_the_keys_of_an_expelled_region_are_named_with_the_way_to_reach_them():
    model, hand_back = Model("databases.1.scope=regional"), Change(instance=Instance(1, "c"))
    model.write("c", 1, *KEYS)
    hidden = [(each.subject, each.keys) for each in model.plan(Change(expel="c")).effects if each.kind == "hide"]
    assert hidden == [("database 1 of c", 8)]
    model.apply(Change(expel="c"))
    assert "run `everwrite database take-over 1 c" in model.refusal(model.setting("databases.1.scope="))
    assert "no region could store" in model.refusal(model.setting("databases.1.standby=none"))
    model.apply(TAKEOVER)
    assert "so this deletes database 1 of c" in model.refusal(hand_back)


@pytest.mark.slow
def test_an_invariant_holds_whichever_change_comes_last():
    for first, second in (
        (TAKEOVER, Change(drains={"a": "b"})),
        (Change(homes={b"h": Home("a")}), Change(drains={"a": "b"})),
        (TAKEOVER, "databases.9.home=b"),
        (TAKEOVER, "databases.1.standby=c:b"),
        (Change(homes={b"h": Home("a")}), "buckets.h.scope=regional"),
        (Change(drains={"a": "b"}), "buckets.h.regions=a"),
    ):
        refusals = set()
        for order in (first, second), (second, first):
            model = Model("databases.1.scope=regional")
            for each in order:
                plan = model.plan(change := model.setting(each) if isinstance(each, str) else each)
                assert bool(plan.refusals) == (each is order[1])
                model.apply(change)
            refusals.add(plan.refusals[0])
        assert len(refusals) == 1


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ("regions.mars.weight=1", "regions.mars.weight: there is no region mars: the regions are a, b, c"),
        ("replication.topology=hub:a,mars", "no region mars"),
        ("buckets.x.regions=a,mars", "no region mars"),
        ("buckets.q:.standby=mars:a", "no region mars"),
        ("databases.1.standby=a:mars", "no region mars"),
        ("databases.2.home=mars", "no region mars"),
        ("buckets.x.scope=regional buckets.x.keeper=mars", "no region mars"),
        ("buckets.q:.keeper=b", "cannot change while the prefix is regional"),
        ("databases.1.home=a", "cannot have a home and be regional"),
        (Change(homes={b"h": Home("mars")}, force=True), "no region mars"),
        (Change(homes={b"h": Home("c")}), "a drained region writes nothing"),
        (Change(homes={b"h": Home("a")}, force=True, seal=True), "from one home to another"),
        (Change(drains={"mars": None}), "no region mars"),
        (Change(drains={"a": "mars"}), "no region mars"),
        (Change(drains={"a": "c"}), "region c is drained"),
        (Change(drains={"b": "a"}), "it takes the writes of another region"),
        (Change(instance=Instance(1, "c")), "c is drained: run `everwrite region restore c`"),
        (Change(expel="a", force=True), "this node is in region a"),
        (Change(expel="c"), "c is connected"),
    ],
)
def test_a_plan_has_the_refusals_of_its_command(change, cause):
    model = Model("databases.1.scope=regional buckets.q:.scope=regional")
    model.apply(TAKEOVER)
    model.apply(Change(drains={"c": "b"}))
    assert cause in model.refusal(model.setting(change) if isinstance(change, str) else change)


def test_a_plan_knows_which_regions_can_take_part():
    model, automatic = Model(), Change(homes={b"h": Home("a", automatic=True)})
    model.silent, model.tunnelled = "bc", "b"
    assert "b can't be reached either" in model.refusal(Change(expel="c"))
    assert not model.refusal(Change(expel="c", force=True))
    assert "a reaches b through Kafka" in model.refusal(Change(drains={"a": "b"}))
    assert "b is reached through Kafka" in model.refusal(automatic)
    model.apply(Change(expel="b"))
    assert "needs at least 3 regions" in model.refusal(automatic)
    assert "needs at least 3" in model.refusal(model.setting("databases.2.home=a databases.2.failover=automatic"))


def test_a_plan_shows_where_automatic_failover_begins_and_ends():
    def effects(change):
        return [(each.text, each.ends) for each in model.plan(change).effects if each.kind == "writer"]

    model, ended = Model(), [("written by a", "the home fails over automatically")]
    assert "with automatic failover" in effects(model.setting("databases.2.home=a"))[0][0]
    assert effects(model.setting("databases.2.home=a databases.2.failover=manual"))[0][0] == "written by a"
    model.apply(Change(homes={b"h": Home("a", None)}))
    assert effects(model.setting("buckets.h.regions=a")) == effects(Change(expel="c")) == ended
    model.apply(Change(expel="c"))
    assert effects(model.setting("replication.witness=w@h:1")) == [("written by a, with automatic failover", None)]


def test_the_home_in_the_settings_counts_after_a_move():
    model = Model("databases.2.home=a")
    model.apply(Change(homes={database_prefix(2): Home("b")}))
    assert "the home that the settings name" in model.refusal(model.setting("databases.2.regions=b"))
    assert not model.refusal(model.setting("databases.2.regions=b databases.2.home=b"))
