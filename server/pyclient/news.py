"""What a node tells of where the others are: the section `nodes` of INFO, as docs/reference/redis.md has it."""

import math
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from everwrite.client.addresses import Address, parse_address
from everwrite.crdt.placement import WHOLE_KEY, PlacementRule
from everwrite.errors import ConfigError, FormatError

__all__ = ["Leader", "LeaderMap", "Levels", "News", "Told", "read_news"]

# More than any cluster has: what else is told isn't kept.
NODES_MAX: Final = 1000
PARTITIONS_MAX: Final = 1 << 14


@dataclass(frozen=True, slots=True)
class Told:
    """A node: its region, where it is, how its region counts, and how far that is in seconds (inf: not known)."""

    region: str
    address: Address
    state: str
    seconds: float


@dataclass(frozen=True, slots=True)
class Levels:
    """A node's consistency levels for commands that name none: by key prefix, longest first, and otherwise."""

    default: str
    buckets: tuple[tuple[bytes, str], ...] = ()

    def of(self, key: bytes | None) -> str:
        """The level of a command on `key`, or of one without keys."""
        for prefix, level in self.buckets:
            if key is not None and key.startswith(prefix):
                return level
        return self.default


@dataclass(frozen=True, slots=True)
class Leader:
    """A node that leads the `partitions` of a bit mask. Its `store` id identifies it across clusters."""

    address: Address
    store: str
    partitions: int


@dataclass(frozen=True, slots=True)
class LeaderMap:
    """The leaders of a region of `partitions` partitions, and the `store` id and `levels` of the reporting node."""

    store: str
    levels: Levels
    partitions: int
    leaders: tuple[Leader, ...]
    placement: PlacementRule = WHOLE_KEY


@dataclass(frozen=True, slots=True)
class News:
    """What a node of `region` knows. `leaders` is None if the region elects none."""

    region: str
    nodes: tuple[Told, ...]
    leaders: LeaderMap | None = None


def read_news(reply: Any) -> News | None:
    """Read a reply to INFO; None: it tells nothing of nodes.

    >>> from everwrite.client.news import read_news
    >>> read_news(b"region:eu\\r\\nnode0:region=eu,node=eu-0,address=db1:7379,state=healthy\\r\\n").nodes[0].address
    Address(host='db1', port=7379)
    """
    if isinstance(reply, bytes):
        reply = reply.decode("utf-8", "replace")
    if not isinstance(reply, str):
        return None
    lines = dict(line.partition(":")[::2] for line in reply.splitlines())
    nodes = [told for fields in _numbered(lines, "node") if (told := _node(fields)) is not None][:NODES_MAX]
    return News(lines["region"], tuple(nodes), _leader_map(lines)) if lines.get("region") and nodes else None


def _numbered(lines: dict[str, str], prefix: str) -> list[dict[str, str]]:
    """The fields of the lines `<prefix>0`, `<prefix>1` and so on."""
    values = (value for name, value in lines.items() if name.startswith(prefix) and "=" in value)
    return [dict(each.partition("=")[::2] for each in value.split(",")) for value in values]


def _leader_map(lines: dict[str, str]) -> LeaderMap | None:
    try:
        store, partitions = lines["store"], int(lines["partitions"])
        buckets = [(bytes.fromhex(each["prefix"]), each["consistency"]) for each in _numbered(lines, "bucket")]
        levels = Levels(lines["consistency"], tuple(sorted(buckets, key=lambda each: (-len(each[0]), each))))
        placement = PlacementRule.decode(bytes.fromhex(lines.get("placement", "")))
    except FormatError, KeyError, ValueError:
        return None
    if not 0 < partitions <= PARTITIONS_MAX or partitions.bit_count() != 1:
        return None
    leaders = []
    for fields in _numbered(lines, "leader")[:NODES_MAX]:
        with suppress(ConfigError, KeyError, ValueError):
            mask = int(fields["partitions"], 16) & (1 << partitions) - 1
            leaders.append(Leader(parse_address(fields["address"]), fields["store"], mask))
    return LeaderMap(store, levels, partitions, tuple(leaders), placement)


def _node(fields: dict[str, str]) -> Told | None:
    try:
        address = parse_address(fields["address"])
        seconds = float(fields.get("round_trip_ms", "inf")) / 1000
        return Told(fields["region"], address, fields.get("state", ""), math.inf if math.isnan(seconds) else seconds)
    except ConfigError, KeyError, ValueError:
        return None  # it may be of a newer version
