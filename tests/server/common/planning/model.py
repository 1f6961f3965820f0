"""A cluster without I/O. It judges keys by the data path's key maps and ownership tables."""

from collections import Counter

from everwrite.crdt.database_keys import client_key, database_number, database_of, database_prefix
from everwrite.server.common.placement.residency import ResidencyPlan, excluded
from everwrite.server.common.planning.changes import Change, Conditions
from everwrite.server.common.planning.plans import Draft
from everwrite.server.common.planning.sizes import Size
from everwrite.server.common.settings.effective_rules import ClusterState
from everwrite.server.common.settings.global_settings import changed, check, parse_pairs
from everwrite.server.common.settings.residency_settings import rules_in
from everwrite.server.common.settings.scope_settings import instance_rows, key_map_of
from everwrite.server.requests.homes.home_table import HomeTable, Layout
from everwrite.server.requests.homes.moves import Move

KEY_BYTES = 100


class Model:
    """`copies`: the regions that have each stored key. `silent` regions count nothing."""

    def __init__(self, pairs=""):
        self.state, self.copies, self.silent = ClusterState({}, [*"abc"], homes={}), {}, ""
        self.tunnelled = ""
        self.apply(self.setting(pairs))

    def setting(self, pairs, **more):
        return Change(changed(self.state.settings, parse_pairs(pairs.split())), **more)

    def plan(self, change):
        """Raises ConfigError for malformed settings."""
        if change.settings is not None:
            check(change.settings, self.state.settings, resolvers=())
        stranded = {at for key, regions in self.copies.items() for at in regions - self.allowed(key)}
        now = Conditions(
            ResidencyPlan(new=self._rules), False, stranded, [*self.silent], region="a", tunnelled=[*self.tunnelled]
        )
        draft = Draft(self.state, change, now)
        for prefix in draft.prefixes:
            draft.compare(prefix)
        counts = Counter(
            (region, database_prefix(database_of(key)) + max(filter(client_key(key).startswith, draft.prefixes)))
            for key, regions in self.copies.items()
            for region in regions
        )
        wanted = (each for each in draft.wanted("a", shown=True) if each[0] not in self.silent)
        return draft.plan({each: Size(counts[each], counts[each] * KEY_BYTES) for each in wanted})

    def refusal(self, change):
        return "; ".join(each.text for each in self.plan(change).refusals)

    def apply(self, change):
        """Without any check. As in a cluster, last copies stay."""
        self.state = change.applied_to(self.state, Conditions(tunnelled=[*self.tunnelled]))
        self._rules = rules_in(self.state.settings)
        self._maps = {region: key_map_of(self.state.settings, region) for region in self.state.regions}
        self.copies = {key: self.allowed(key) or regions for key, regions in self.copies.items()}

    def stored(self, region, number, key):
        return self._maps[region].stored(self._maps[region].ids[number], key)

    def write(self, region, number, *keys):
        for key in (self.stored(region, number, each) for each in keys):
            self.copies[key] = self.allowed(key)

    def allowed(self, key):
        return {region for region in self.state.regions if key not in excluded(self._rules, region)}

    def readers(self, key):
        return {region for region in self.allowed(key) if self._maps[region].number_of(key) is not None}

    def writers(self, store, keys):
        """By key, the regions that execute the writes of its readers. `store` is any empty one."""
        tables = {}
        for region in self.state.regions:
            table = tables[region] = HomeTable(
                store, region, {at: home.region for at, home in self.state.homes.items()}
            )
            table.learn(Move(b"", 1, 0, to, {}, drained) for drained, to in self.state.drained.items())
            table.lay_out(Layout(instance_rows(self.state.settings, region)))
            table.refresh()
        return {key: {tables[at].home_of(key) or at for at in self.readers(key)} & self.allowed(key) for key in keys}


def range_of_stored(rules, stored):
    """The range of a stored key; None if no client can name it, as after a change of scope."""
    database = database_of(stored)
    prefix = max(filter(client_key(stored).startswith, rules.prefixes))
    ranges = rules.instances(database_number(database), prefix)
    return next((each for each in ranges if each.stored_id == database), None)
