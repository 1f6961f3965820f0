"""How a name server comes by the weights of regions: from the configuration of all regions, or else from its zone."""

import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import trio

from everwrite.server.common.dns.zone import Zone
from everwrite.server.common.util.http_client import Node
from everwrite.server.common.util.spawning import map_concurrently
from everwrite.server.control.traffic.polling import WEIGHTS, ask

__all__ = ["ToldWeights", "Weights", "newest", "told_weights", "weights_in"]

logger = logging.getLogger("everwrite.dns")

POLL_SECONDS: Final = 0.5

# The term and version of a configuration, and the weights in it.
ToldWeights = tuple[tuple[int, int], dict[str, float]]


class Weights:
    """Has a zone go by the newest configuration that one of `nodes` goes by.

    What that doesn't say is as the zone had it at first.
    """

    def __init__(self, zone: Zone, nodes: Sequence[Node] = ()) -> None:
        self._zone = zone
        self._nodes = nodes
        self._own = {name: region.weight for name, region in zone.regions.items()}
        self._told: dict[Node, ToldWeights] = {}

    async def run(self) -> None:
        """Ask the nodes until cancelled."""
        await map_concurrently(self._follow, self._nodes)

    async def _follow(self, node: Node) -> None:
        while True:
            try:
                [told] = await ask(node, WEIGHTS)
                self._told[node] = told_weights(told)
            except (OSError, ValueError) as error:
                logger.debug("%s returned no weights: %s", node[:2], error)
            if self._told:
                self.go_by(newest(self._told.values()))
            await trio.sleep(POLL_SECONDS)

    def go_by(self, weights: Mapping[str, float]) -> None:
        """Have these weights hold, by region in lower case."""
        for name, region in self._zone.regions.items():
            weight = weights.get(name, self._own[name])
            if weight != region.weight:
                logger.warning("%s has the weight %g, and had %g [event=region_weight]", name, weight, region.weight)
                region.weight = weight
                self._zone.changed()


def weights_in(settings: Mapping[str, Any]) -> dict[str, float]:
    """The weights by region in lower case, of settings as `global_settings.nested` has them."""
    found = {
        name.lower(): each.get("weight") for name, each in settings.get("regions", {}).items() if isinstance(each, dict)
    }
    return {name: float(weight) for name, weight in found.items() if isinstance(weight, int | float)}


def told_weights(status: Any) -> ToldWeights:
    """The weights that a node goes by, from /v1/weights or /v1/config. Raises ValueError when it isn't that."""
    try:
        return (int(status["term"]), int(status["version"])), weights_in(status["settings"])
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"that is no configuration: {error!r}") from error


def newest(told: Iterable[ToldWeights]) -> dict[str, float]:
    """The weights of the newest configuration among these."""
    return max(told, key=lambda each: each[0], default=((0, 0), dict[str, float]()))[1]
