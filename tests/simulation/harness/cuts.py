"""Cuts of single links that leave a path between all nodes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import combinations, product
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tests.support.link_history import CUTS, directed

if TYPE_CHECKING:
    from tests.simulation.harness.cluster import ClusterScenario
    from tests.simulation.harness.network import Network

DRAWS_MAX: Final = 100


class Cut(NamedTuple):
    """The nodes `near` lose their links to `far`. `how` is one of `CUTS`."""

    near: Sequence[Any]
    far: Sequence[Any]
    how: str

    def __str__(self) -> str:
        return f"{[*self.near]} without {[*self.far]} ({self.how})"

    @property
    def links(self) -> set[frozenset[Any]]:
        return set(map(frozenset, product(self.near, self.far)))

    def apply(self, network: Network) -> None:
        network.world.count(f"{self.how} cuts")
        lose = network.cut_one_way if self.how.startswith("dropped") else network.refuse
        for pair in directed(*self):
            lose(*pair)

    def keep(self, network: Network) -> None:
        """Exempt the links from healing for the rest of the run."""
        network.world.count("lasting cuts")
        network.lasting |= self.links

    def heal(self, network: Network) -> None:
        for pair in product(self.near, self.far):
            network.heal(*pair)


def draw_cut(scenario: ClusterScenario, nodes: Sequence[Any], witness: Any = None) -> Cut:
    """A cut at one of `nodes` that leaves a path, also together with the lasting ones."""
    random = scenario.random
    for _ in range(DRAWS_MAX):
        node = random.choice(nodes)
        local = scenario.regions[node.identity.region]
        uplink = [each for each in [*scenario.nodes, witness] if each and each not in local]
        site = random.choice(uplink).identity.region
        shapes = {
            "an uplink": ([node], uplink),
            "a site": ([node], [each for each in uplink if each.identity.region == site]),
            "a far link": ([node], [random.choice(uplink)]),
        }
        if neighbours := [each for each in local if each is not node]:
            neighbour = random.choice(neighbours)
            shapes |= {"a zone": ([node, neighbour], uplink), "a near link": ([node], [neighbour])}
        shape = random.choice([*shapes])
        cut = Cut(*shapes[shape], random.choice(("dropped", *CUTS)))
        if _leaves_path(scenario.regions.values(), cut.links | scenario.network.lasting):
            scenario.world.count(f"cuts of {shape}")
            return cut
    raise AssertionError("no cut leaves a path")


def _leaves_path(regions: Iterable[Sequence[Any]], lost: set[frozenset[Any]]) -> bool:
    """Whether every node reaches a majority of each replica set of its region, and any two regions have a link."""
    regions = list(regions)
    for nodes in regions:
        if sum(frozenset(pair) in lost for pair in combinations(nodes, 2)) > (len(nodes) > 2):
            return False
    return not any(lost.issuperset(map(frozenset, product(*two))) for two in combinations(regions, 2))
