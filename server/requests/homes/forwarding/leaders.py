"""The leaders of other regions, as the members that the reactor sends their writes to. Sans-I/O."""

from array import array
from collections.abc import Collection, Sequence
from typing import Final

from everwrite.server.common.placement.ring import partitions_in
from everwrite.server.requests.homes.forwarding.messages import Leader

__all__ = ["HomeLeaders"]

# The first member number of a node in another region, as in routing/routes.pxd.
FIRST_AWAY: Final = 64


class HomeLeaders:
    """The leaders that each region has last named. A node keeps its member number; a stale entry costs a refusal."""

    def __init__(self) -> None:
        self.by_region: dict[str, Sequence[Leader]] = {}
        self._members: dict[tuple[str, str], int] = {}  # by region and node
        self._places: list[tuple[str, str]] = []  # the region and node of each member, from FIRST_AWAY on
        self._tables: dict[str, bytes] = {}  # by region: the 16-bit member number of each partition's leader

    def learn(self, region: str, leaders: Sequence[Leader]) -> bool:
        """Replace a region's leaders, by an empty list if they are unknown. Returns whether they have changed."""
        if list(leaders) == list(self.by_region.get(region, ())):
            return False
        members = [self._member(region, each.node) for each in leaders]
        # The first leader also gets the partitions that have none, and refuses their commands.
        table = array("H", members[:1] * (1 << leaders[0].bits if len(leaders) > 1 else 1))
        for leader, member in zip(leaders[1:], members[1:], strict=True):
            for partition in partitions_in(leader.partitions):
                table[partition] = member
        self.by_region[region], self._tables[region] = leaders, table.tobytes()
        return True

    def _member(self, region: str, node: str) -> int:
        if (region, node) not in self._members:
            self._members[region, node] = FIRST_AWAY + len(self._places)
            self._places.append((region, node))
        return self._members[region, node]

    def table(self, region: str) -> bytes:
        """A region's entry for `Routes.set_homes`."""
        return self._tables.get(region, b"")

    def of_member(self, member: int) -> tuple[str, Leader | None]:
        """The region of a member, and its role there if it still has one."""
        region, node = self._places[member - FIRST_AWAY]
        return region, next((each for each in self.by_region[region] if each.node == node), None)

    def regions_in(self, mask: int) -> set[str]:
        """The regions in a `Client.wrote_away`."""
        return {region for (region, _), member in self._members.items() if mask >> member % 64 & 1}

    def mask_of(self, regions: Collection[str | None]) -> int:
        """The `Client.wrote_away` for some regions."""
        return sum({1 << member % 64 for (region, _), member in self._members.items() if region in regions})
