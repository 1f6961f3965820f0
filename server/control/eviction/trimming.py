"""Which region evicts an excess that no single write has caused; see evictor.pxd. Sans-I/O."""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

__all__ = ["Trimming"]

# A region whose writes have stopped arriving is taken to be cut off after so long.
SILENCE_SECONDS: Final = 5.0


class Trimming:
    """Chooses the region that trims: the first by name of those that hear each other, unless it is `drained`.

    A region is heard if one of its nodes is connected, or if its writes arrive, which they may through a relay.
    `reachable` gives the connected nodes by region, and `names` the region and node of each origin.
    """

    def __init__(
        self,
        region: str,
        reachable: Callable[[], Mapping[str, Sequence[str]]],
        names: Callable[[], Mapping[int, tuple[str, str]]],
        drained: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self._region, self._reachable, self._names, self._drained = region, reachable, names, drained
        self._regions: dict[int, str] = {}
        self._applied: Mapping[int, int] | None = None
        self._heard_at = -math.inf

    def is_ours(self, now: float, applied: Mapping[int, int]) -> bool:
        """Whether this region trims. `now`: steady time in seconds; `applied`: the store's version vector."""
        before, self._applied = applied if self._applied is None else self._applied, applied
        advanced = {origin for origin, timestamp in applied.items() if timestamp > before.get(origin, 0)}
        if not advanced <= self._regions.keys():
            self._regions = {origin: region for origin, (region, _) in self._names().items()}
        heard = {self._regions.get(origin, self._region) for origin in advanced}
        heard |= {region for region, nodes in self._reachable().items() if nodes}
        if any(region < self._region for region in heard.difference(self._drained())):
            self._heard_at = now
        return now - self._heard_at >= SILENCE_SECONDS
