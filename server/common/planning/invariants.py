"""What must hold of the effective rules whatever keys exist, and what a running change of residency rules out.

A change is refused only for the violations that it adds, so that a cluster can always leave a bad state.
"""

from collections.abc import Collection, Iterator

from everwrite.crdt.database_keys import (
    DATABASES,
    client_key,
    database_number,
    database_of,
    database_prefix,
    instance_id,
)
from everwrite.server.common.placement.residency import (
    Phase,
    Rule,
    Rules,
    excluded,
    name_keys,
    stored_nowhere,
    unshared,
)
from everwrite.server.common.planning.changes import Change, Conditions
from everwrite.server.common.planning.preconditions import unmet_preconditions
from everwrite.server.common.settings.effective_rules import ClusterState, EffectiveRules
from everwrite.server.common.settings.global_settings import regional_in, regional_prefixes, topology_in
from everwrite.server.common.settings.instance_settings import instances_in
from everwrite.server.common.settings.residency_settings import rules_in
from everwrite.server.common.settings.scope_settings import prefix_changes

__all__ = ["violations"]


def violations(before: ClusterState, change: Change, now: Conditions) -> Iterator[str]:
    """The reasons to refuse a change that do not depend on any key, each with a way forward."""
    after = change.applied_to(before, now)
    if change.expel:
        # Homes and instances of a lost region can be moved afterwards.
        yield from _expulsion_conflicts(change, before, after.regions, now)
        return
    if unmet := [*unmet_preconditions(before, after, change, now)]:
        yield from unmet
        return
    yield from _residency_conflicts(before, after, now)
    yield from _scope_conflicts(before, after)
    yield from (added := _added(before, after))
    if change.settings is not None and not added and any(path.endswith(".home") for path in change.settings):
        # After a move the setting names another home than the table, and a restore would return to it.
        for text in _added(before._replace(homes=None), after._replace(homes=None)):
            yield f"{text}. This also applies to the home that the settings name"
    if change.settings is not None and before.homes != after.homes:
        # Homes move before the settings change, and would move back before these are rolled back.
        for between in (before._replace(homes=after.homes), after._replace(homes=before.homes)):
            yield from (f"{text}, in a separate change" for text in _added(before, between))
    for rules in dict.fromkeys((now.residency.serving, now.residency.new)):
        if rules != rules_in(before.settings):
            yield from _added(before._replace(residency=rules), after._replace(residency=rules))


def _added(before: ClusterState, after: ClusterState) -> list[str]:
    found = _broken(after)
    known = _broken(before) if found else []
    return [text for text in found if text not in known]


def _broken(state: ClusterState) -> list[str]:
    rules = EffectiveRules(state)
    return [*_of_drains(rules), *_of_homes(rules), *_of_takeovers(rules)]


def _of_drains(rules: EffectiveRules) -> Iterator[str]:
    for region, to in rules.state.drained.items():
        if keys := unshared(rules.residency, region, to):
            yield (
                f"{to} may not store {name_keys(keys)}, so it cannot stand in for the drained region {region}: choose "
                "another stand-in, or allow this one"
            )


def _of_homes(rules: EffectiveRules) -> Iterator[str]:
    for prefix, (home, _) in rules.homes.items():
        if not home:
            continue
        number, start = database_number(database_of(prefix)), client_key(prefix)
        keys, name = rules.instances(number, start)[0], Rule(number, start).name
        if keys.is_regional:
            yield f"{name} cannot have a home and be regional, since each region writes its own keys: remove one first"
        elif home not in rules.regions:
            continue  # expelled, so only a move helps
        elif home not in keys.stored_in:
            yield f"{home} may not store {name}, so it cannot be its home: first move the home, or allow {home}"
        elif home in rules.state.drained:
            yield (
                f"{home} is the home of {name.removeprefix('bucket ')}, and a drained region writes nothing: choose "
                "another home with `everwrite home move`"
            )


def _of_takeovers(rules: EffectiveRules) -> Iterator[str]:
    settings = rules.state.settings
    taken = [each for each in instances_in(settings) if each.holder in rules.regions]
    for each in taken:
        holder, alias = each.holder, each.alias
        kept = [prefix for prefix, keeper in regional_prefixes(settings).items() if keeper == each.region]
        stored = [database_prefix(each.id)]
        if each.number not in regional_in(settings):
            stored += [database_prefix(each.number) + prefix for prefix in kept]
        if holder in rules.state.drained:
            yield f"{holder} cannot serve {each} while it is drained: see `everwrite ownership` and `everwrite status`"
        if any(prefix in excluded(rules.residency, holder) for prefix in stored):
            yield f"{holder} is no standby of {each}, so it cannot serve it: use a standby, or hand it back first"
        if not 0 < alias < DATABASES or alias == each.number:
            yield f"--as must be a database from 1 to {DATABASES - 1} other than {each.number}"
        elif database_prefix(alias) in rules.homes:
            yield f"database {alias} cannot both have a home region and serve {each}: choose another number"
        for other in taken:
            if other < each and (other.holder, other.alias) == (holder, alias):
                yield f"{holder} cannot serve both {other} and {each} as database {alias}: choose another number"


def _scope_conflicts(before: ClusterState, after: ClusterState) -> Iterator[str]:
    regional, prefixes = regional_in(after.settings), prefix_changes(before.settings, after.settings)
    numbers = {*regional} ^ {*regional_in(before.settings)}
    for each in instances_in(before.settings):
        concerned = {each.number, each.alias} & numbers or (prefixes and each.number not in regional)
        if (each.holder or each.moving) and not each.is_global and concerned:
            yield f"{each} is taken over: run `everwrite database hand-back {each.number} {each.region}` first"
    tags: dict[int, str] = {}
    for region in after.regions if numbers or prefixes else ():
        if (other := tags.setdefault(instance_id(1, region), region)) != region:
            yield f"the names of the regions {other} and {region} have the same hash, so they would share keys"


def _residency_conflicts(before: ClusterState, after: ClusterState, now: Conditions) -> Iterator[str]:
    plan, old, new = now.residency, rules_in(before.settings), rules_in(after.settings)
    if old == new:
        if not plan.active or topology_in(before.settings) == topology_in(after.settings):
            return
    elif now.can_withdraw and new == plan.old:
        plan = plan.withdrawn()
    elif plan.is_changing or plan.new not in (old, new):
        yield "the last change of residency has not finished: see `everwrite operations`"
        return
    else:
        plan = plan.followed_by(new)
    if blocked := plan.blocked_path(topology_in(after.settings) or now.topology, after.regions):
        yield f"{blocked}: choose hubs that store these keys, or set replication.topology=mesh"


def _expulsion_conflicts(
    change: Change, before: ClusterState, others: Collection[str], now: Conditions
) -> Iterator[str]:
    region = change.expel
    if region == now.region:
        yield f"this node is in region {region}: run the command at a node of another region"
        return
    # First, because the remedy needs the region's nodes.
    yield from _last_copies(change, others, now)
    if change.force:
        return
    if region in before.regions and region not in now.unreachable:
        yield f"region {region} is connected: stop its nodes first, or use force"
    if away := sorted({*others} & {*now.unreachable}):
        yield (
            f"{', '.join(away)} can't be reached either, and must be informed before another region is expelled: "
            "wait until it is back, or use force"
        )


def _last_copies(change: Change, others: Collection[str], now: Conditions) -> Iterator[str]:
    plan, region, reachable = now.residency, change.expel, change.expel not in now.unreachable
    if not (plan.active and others):
        return
    sole = _only_in(plan.new, region, others)
    moving = _only_in(plan.old, region, others) if plan.phase < Phase.NARROW else []
    # An unfinished change waits for a lost region, and blocks further changes.
    if sole and (reachable or plan.phase is Phase.DONE):
        yield f"only {region} stores keys of {', '.join(sole)}: allow another region first"
    elif moving and reachable:
        yield f"{moving[0]} is still being copied from {region}: wait for that"
    elif (sole or moving) and not change.force:
        names = ", ".join(sorted({*sole, *moving}))
        yield f"{region} may have the only copy of {names}: start it, or add --force to lose these keys"


def _only_in(rules: Rules, region: str, others: Collection[str]) -> list[str]:
    """The buckets and databases with keys that `region` may store, and none of the `others`."""
    if not (keys := stored_nowhere(rules, others) - excluded(rules, region)):
        return []
    # It may take two rules together to exclude the others.
    return [rule.name for rule in rules if keys & stored_nowhere((rule,), others)] or [name_keys(keys)]
