"""Where clients reach the nodes of all regions: what a node tells of itself, and what INFO shows of all of them."""

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.common.util.addresses import ANY_HOST, split_address
from everwrite.server.control.region_health.listeners import Listeners
from everwrite.server.replication.protocol.ring.ring_setup import own_address
from everwrite.util.host_port import join_host_port

__all__ = ["ClientEndpoint", "RoundTrips", "client_address", "own_listeners", "place_lines"]

# One is slow now and then: the fastest of the last few tells how far a region is.
ASKS: Final = 20


class ClientEndpoint(NamedTuple):
    """A node that clients can ask. `state`: its region's; `seconds`: a round trip there from this node, if known."""

    region: str
    node: str
    address: str
    state: str
    seconds: float | None


class RoundTrips:
    """How long the nodes of other regions took lately to answer."""

    def __init__(self) -> None:
        self._took: dict[str, deque[float]] = {}

    def add(self, region: str, seconds: float) -> None:
        """A node of the region has answered within so many seconds."""
        self._took.setdefault(region, deque(maxlen=ASKS)).append(seconds)

    def seconds(self, region: str) -> float | None:
        """A round trip to a region; None: it has never answered."""
        return min(self._took.get(region, ()), default=None)


def client_address(config: NodeConfig, port: int | None) -> str:
    """Where clients reach a node that listens on `port` for them: HOST:PORT; empty: it can't be told from the settings.

    A node that listens on every address is reached by clients where other nodes reach it, unless it is said otherwise.
    """
    if config.client_address or not port:
        return config.client_address
    host = config.host
    if host in ANY_HOST:
        near = own_address(config)
        if not near:
            return ""
        host = split_address(near)[0]
    return join_host_port(host, port)


def own_listeners(config: NodeConfig, ports: Mapping[str, int]) -> Listeners:
    """What a node with these ports tells others of where it takes clients."""

    def listener(host: str, port: int) -> str:
        return join_host_port("" if host in ANY_HOST else host, port)

    return Listeners(
        listener(config.host, ports["redis"]),
        listener(config.host, ports["http"]),
        listener(*split_address(config.agent_check)) if config.agent_check else "",
        client_address(config, ports["redis"]),
        (config.redis_cluster_address or f":{ports['cluster']}") if "cluster" in ports else "",
        (config.sentinel_address or f":{ports['sentinel']}") if "sentinel" in ports else "",
    )


def place_lines(region: str, node: str, places: Iterable[ClientEndpoint]) -> Mapping[str, object]:
    """The section of INFO: the node that is asked, and a line for each that is known."""
    lines: dict[str, object] = {"region": region, "node": node}
    for number, place in enumerate(places):
        far = "" if place.seconds is None else f",round_trip_ms={place.seconds * 1000:.1f}"
        lines[f"node{number}"] = (
            f"region={place.region},node={place.node},address={place.address},state={place.state}{far}"
        )
    return lines
