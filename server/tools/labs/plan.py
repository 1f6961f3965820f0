"""What a lab consists of: its regions, nodes, ports and round trips, and the configuration of each node."""

from collections.abc import Mapping
from pathlib import Path

import msgspec

from everwrite.errors import ConfigError, LabError
from everwrite.server.common.settings.config import Certs, NodeConfig, Peer
from everwrite.util.choices import parse_choice

__all__ = ["CLUSTER", "NODES_MAX", "REGIONS", "REGIONS_USUAL", "TOPOLOGIES", "LabPlan", "NodePlace", "round_trip_ms"]

CLUSTER = "everwrite-lab"
REGIONS = (
    "us-east", "eu-west", "apac", "us-west", "sa-east", "af-south", "me-central", "oceania",
    "ca-west", "eu-north", "ap-north", "ap-south",
)  # fmt: skip
# Regions near each other, in the order in which they are to be hubs.
AREAS = (
    ("us-east", "us-west", "sa-east", "ca-west"),
    ("eu-west", "me-central", "af-south", "eu-north"),
    ("apac", "oceania", "ap-north", "ap-south"),
)
TOPOLOGIES = ("mesh", "hub", "hierarchical")
# How many of them a lab has when nobody says otherwise.
REGIONS_USUAL = 3
# About what the public clouds have between such regions: of each region with those before it.
_ROUND_TRIPS_MS = (
    (),
    (80,),
    (180, 150),
    (65, 130, 165),
    (115, 180, 325, 175),
    (225, 155, 230, 285, 335),
    (200, 115, 95, 240, 300, 200),
    (200, 255, 95, 140, 310, 390, 180),
    (65, 120, 180, 65, 170, 275, 235, 160),
    (110, 65, 180, 160, 215, 175, 125, 280, 150),
    (150, 200, 70, 100, 260, 300, 160, 105, 115, 240),
    (190, 120, 65, 220, 300, 165, 65, 150, 230, 140, 125),
)
WITNESS = "witness"
WITNESS_ROUND_TRIP_MS = 40
# A port's last two digits but one are the node's number.
NODES_MAX = 9
# All nodes are on one machine: several in a region get less memory each than a node that has a machine of its own.
SHARED_MEMTABLE_BYTES = 64 << 20
SHARED_BLOCK_CACHE_BYTES = 64 << 20
SHARED_INDEX_BYTES_MIN = 16 << 20


def round_trip_ms(one: str, other: str) -> int:
    """The round trip between two regions of a lab that has delays; 0 within one."""
    first, second = sorted((REGIONS.index(one), REGIONS.index(other)))
    return _ROUND_TRIPS_MS[second][first] if first != second else 0


def _topology(kind: str, regions: tuple[str, ...]) -> str:
    """The setting `topology` of a lab's nodes."""
    if kind == "hub":
        return f"hub: {', '.join(regions[:2])}"
    if kind == "hierarchical":
        areas = (", ".join(region for region in area if region in regions) for area in AREAS)
        return f"hierarchical: {'; '.join(filter(None, areas))}"
    return kind


class NodePlace(msgspec.Struct, frozen=True):
    """One node of a lab: region and number in it, and its ports on loopback."""

    region: str
    number: int
    redis_port: int
    http_port: int
    peer_port: int

    @property
    def node(self) -> str:
        """The node's id."""
        return f"{self.region}-{self.number}"


class LabPlan:
    """The nodes of a lab, by id, and the round trip between each two.

    `regions`: how many of REGIONS there are, `nodes`: in each of them, `topology`: one of TOPOLOGIES. Raises
    `ConfigError` when these numbers or the ports are out of range. A `witness` gets the ports of the next region, and
    is among neither the `regions` nor the `places`.
    """

    def __init__(
        self,
        *,
        base_port: int = 7400,
        nodes: int = 1,
        wan: bool = True,
        regions: int = REGIONS_USUAL,
        topology: str = "mesh",
        witness: bool = False,
    ) -> None:
        if not 2 <= regions <= len(REGIONS):
            raise ConfigError(f"--regions {regions}: must be from 2 to {len(REGIONS)}")
        if not 1 <= nodes <= NODES_MAX:
            raise ConfigError(f"--nodes {nodes}: must be from 1 to {NODES_MAX}")
        try:
            topology = parse_choice(topology, TOPOLOGIES)
        except ValueError:
            allowed = f"{', '.join(TOPOLOGIES[:-1])} or {TOPOLOGIES[-1]}"
            raise ConfigError(f"--topology {topology}: must be {allowed}") from None
        last_port = base_port + 100 * (regions - 1) + 10 * (nodes - 1) + 3
        witness_ports = [base_port + 100 * regions + k for k in (1, 2, 3)]
        last_port = witness_ports[-1] if witness else last_port
        if base_port < 0 or last_port > 65535:
            most = 65535 - (last_port - base_port)
            raise ConfigError(f"--base-port {base_port}: must be from 0 to {most}: the last port is {last_port}")
        self.wan = wan
        self.nodes = nodes
        self.regions = REGIONS[:regions]
        self.topology = _topology(topology, self.regions)
        self.places = {
            place.node: place
            for i, region in enumerate(self.regions)
            for j in range(nodes)
            for place in [NodePlace(region, j, *(base_port + 100 * i + 10 * j + k for k in (1, 2, 3)))]
        }
        self.witness = NodePlace(WITNESS, 0, *witness_ports) if witness else None
        self.processes = [*self.places.values(), *([self.witness] if self.witness else ())]

    def round_trip_ms(self, one: NodePlace, other: NodePlace) -> int:
        """The round trip between two nodes; 0 within a region, and everywhere without `wan`."""
        if not self.wan:
            return 0
        return WITNESS_ROUND_TRIP_MS if self.witness in (one, other) else round_trip_ms(one.region, other.region)

    def proxied(self) -> list[tuple[NodePlace, NodePlace]]:
        """The pairs of `linked`, and each node with the witness, which dials nobody."""
        return [*self.linked(), *((place, self.witness) for place in self.places.values() if self.witness)]

    def linked(self) -> list[tuple[NodePlace, NodePlace]]:
        """The ordered pairs of nodes in different regions."""
        places = self.places.values()
        return [(one, other) for one in places for other in places if one.region != other.region]

    def neighbours(self) -> list[tuple[NodePlace, NodePlace]]:
        """The ordered pairs of nodes in the same region; these reach each other directly."""
        places = self.places.values()
        return [(one, other) for one in places for other in places if one.region == other.region and one != other]

    def find(self, name: str) -> list[NodePlace]:
        """The nodes that REGION or REGION/NUMBER means. Raises `LabError` that lists what there is."""
        region, slash, number = name.partition("/")
        self.region_of(region)
        here = [place for place in self.processes if place.region == region]
        found = [place for place in here if not slash or str(place.number) == number]
        if not found:
            known = ", ".join(f"{place.region}/{place.number}" for place in self.processes)
            raise LabError(f"there is no node {name}: the nodes are {known}")
        return found

    def region_of(self, name: str) -> str:
        """`name`, when it is a region of this lab. Raises `LabError` that lists the regions."""
        if name not in (known := dict.fromkeys(place.region for place in self.processes)):
            raise LabError(f"there is no region {name}: the regions are {', '.join(known)}")
        return name

    def config(self, place: NodePlace, link_ports: Mapping[str, int], *, join: bool = False) -> NodeConfig:
        """The configuration of a node; it reaches the node n of another region at loopback port `link_ports[n]`.

        `join`: its region has a ring without it.
        Paths start at the node's own folder, so that the folder of the lab can be moved.
        """
        certs = Path("..") / "certs"
        peers = [
            Peer(other.region, f"127.0.0.1:{link_ports.get(other.node, other.peer_port)}", other.node)
            for other in self.places.values()
            if other != place
        ]
        config = NodeConfig(
            cluster=CLUSTER,
            region=place.region,
            node=place.node,
            data=Path("data"),
            redis_port=place.redis_port,
            http_port=place.http_port,
            peer_port=place.peer_port,
            peers=tuple(peers),
            topology=self.topology,
            join=join,
            certs=Certs(certs / "ca.pem", certs / f"{place.node}.pem", certs / f"{place.node}.key"),
            token_keys=certs / "tokens.key",
        )
        if place == self.witness:
            return msgspec.structs.replace(config, roles=("witness",), peers=(), topology="mesh", token_keys=None)
        if (witness := self.witness) is not None:
            port = link_ports.get(witness.node, witness.peer_port)
            config = msgspec.structs.replace(config, witness=f"{witness.region}@127.0.0.1:{port}")
        index_bytes = max(config.index_bytes // (len(self.regions) * self.nodes), SHARED_INDEX_BYTES_MIN)
        config = msgspec.structs.replace(config, index_bytes=index_bytes)
        if self.nodes == 1:
            return config
        return msgspec.structs.replace(
            config, memtable_bytes=SHARED_MEMTABLE_BYTES, block_cache_bytes=SHARED_BLOCK_CACHE_BYTES
        )
