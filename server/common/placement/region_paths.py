"""By way of which regions changes get from one region to another: the topology. Pure: no I/O, no clock.

In a mesh each region sends what it has written to every other one. With hubs it goes to a hub, which passes it on: so
it leaves its region once, however many others there are. Regions near each other may be an *area* with hubs of its own;
then it also crosses from area to area once.

That is all that a topology says. Nodes are connected with those of every other region that they can reach, for what is
asked and acknowledged between them, and so each of them sees who is there. Each region tells whom it reaches itself,
and a hub counts only for regions that it reaches. So nobody has to agree on who is the hub: it is the first in the
order of the configuration that both ends of a way can use. Where there is none, changes go as in a mesh.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import product
from typing import Final

from everwrite.util.choices import parse_choice

__all__ = ["MESH", "Paths", "Topology", "normalize_topology"]


@dataclass(frozen=True, slots=True)
class Topology:
    """Which regions may be hubs, in the order in which they are wanted as such.

    `hubs` are those of all regions; or each of `areas` names its regions, every one of which may be its hub.
    """

    hubs: tuple[str, ...] = ()
    areas: tuple[tuple[str, ...], ...] = ()

    @classmethod
    def parse(cls, text: str) -> Topology:
        """A topology as it is configured: `mesh`, `hub: A, B`, or `hierarchical: A, B; C, D`. Raises ValueError."""
        kind, _, rest = text.partition(":")
        areas = [tuple(name.strip() for name in area.split(",")) for area in rest.split(";")]
        names = [name for area in areas for name in area]
        match kind.strip():
            case "mesh" if not rest.strip():
                return MESH
            case "hub" if all(names) and len(set(names)) == len(names) and len(areas) == 1:
                return cls(hubs=areas[0])
            case "hierarchical" if all(names) and len(set(names)) == len(names):
                return cls(areas=tuple(areas))
        raise ValueError(f"{text!r} is no topology")

    @property
    def regions(self) -> tuple[str, ...]:
        """All regions that it names."""
        return (*self.hubs, *(name for area in self.areas for name in area))

    @property
    def passes_on(self) -> bool:
        """Whether regions pass on what others have written."""
        return bool(self.hubs or self.areas)

    def hubs_of(self, region: str) -> tuple[str, ...]:
        """The regions that may be the hub of this one's area. Regions are in the same area when these are the same."""
        return self.hubs or next((area for area in self.areas if region in area), (region,))


MESH: Final = Topology()


def normalize_topology(text: str) -> str:
    """Check a topology whose kind may be in any case, and spell it as `Topology.parse` requires. Raises ValueError."""
    kind, colon, rest = text.partition(":")
    text = parse_choice(kind, ("mesh", "hub", "hierarchical")) + colon + rest
    Topology.parse(text)
    return text


@dataclass(frozen=True, slots=True)
class Paths:
    """The ways between regions, given whom each region says that it reaches; one that says nothing is no hub."""

    topology: Topology = MESH
    reach: Mapping[str, frozenset[str]] = field(default_factory=dict)
    _found: dict[tuple[str, str], tuple[str, ...]] = field(default_factory=dict, init=False, repr=False, compare=False)

    def way(self, source: str, target: str) -> tuple[str, ...]:
        """The regions that what `source` writes comes through on its way to `target`, these two included."""
        way = self._found.get((source, target))
        if way is None:
            way = next(filter(self._is_open, self.all_ways(source, target)), (source, target))
            self._found[source, target] = way
        return way

    def first_hub(self, source: str, target: str) -> str | None:
        """The hub to which `source` sends messages for `target`, or None if they go directly."""
        way = self.way(source, target)
        if not self._is_open(way):
            # Without a link to the second hub, the source does not hear whom that reaches. The first hub does.
            unheard = (each for each in self.all_ways(source, target) if len(each) > 3 and not self.reach.get(each[2]))
            way = next((each for each in unheard if self._is_open(each[:3])), way)
        return way[1] if len(way) > 2 else None

    def passes(self, own: str, source: str, target: str) -> bool:
        """Whether `target` gets from `own` what `source` has written."""
        return source != target and self.way(source, target)[-2] == own

    def all_ways(self, source: str, target: str) -> tuple[tuple[str, ...], ...]:
        """All ways that the topology has, the best first."""
        if not self.topology.passes_on:
            return ()
        return _through(self.topology.hubs_of(source), self.topology.hubs_of(target), source, target)

    def _is_open(self, way: tuple[str, ...]) -> bool:
        if len(way) == 2:
            return way[1] in self.reach.get(way[0], ()) or way[0] in self.reach.get(way[1], ())
        # A hub speaks for itself: it may be connected and still unable to pass anything on.
        return all({way[at - 1], way[at + 1]} <= self.reach.get(way[at], frozenset()) for at in range(1, len(way) - 1))


@lru_cache(maxsize=4096)
def _through(near: tuple[str, ...], far: tuple[str, ...], source: str, target: str) -> tuple[tuple[str, ...], ...]:
    """The ways by one of the hubs `near` the source, and one of those `far` from it."""
    through: Iterable[tuple[str, ...]] = [(hub,) for hub in near] if near == far else product(near, far)
    return tuple(tuple(dict.fromkeys((source, *hubs, target))) for hubs in through)
