"""The table of data types. kind_traits.pxd gives native code the same facts."""

from __future__ import annotations

from typing import NamedTuple


class KindRow(NamedTuple):
    """One kind of `state.Kind`. Its number in stores and changes is its index in `KINDS`."""

    name: str  # empty for a part of another type
    event_name: str = ""  # in the change feed and in reports, if it differs
    redis_name: str = ""  # the reply of TYPE, if it differs from that
    value_bytes: int = -1  # of an element's write; -1: any number
    conditions: bool = False  # a write may end with a `WriteCondition`
    counters: bool = False  # elements may have increments
    joined: bool = False  # an element shows something of all its concurrent writes
    ranked: bool = False  # it may have an index of ranks or of pending entries
    deferred: bool = False  # a large collection is freed in the background
    packed_max: int = 0  # live elements up to which it is packed; below `ranks.RANKED_FROM`


KINDS = (
    KindRow("none"),
    KindRow("string"),
    KindRow("set", value_bytes=0, deferred=True, packed_max=64),
    KindRow("map", "hash", counters=True, deferred=True, packed_max=64),
    KindRow("multi", redis_name="string", joined=True),
    KindRow("flag", value_bytes=0, packed_max=1),
    KindRow("max", value_bytes=8, joined=True, packed_max=1),
    KindRow("min", value_bytes=8, joined=True, packed_max=1),
    KindRow("hyperloglog", value_bytes=48, joined=True),
    KindRow("bounded counter", redis_name="string", value_bytes=8),
    KindRow(
        "sorted set", "zset", value_bytes=8, conditions=True, counters=True, ranked=True, deferred=True, packed_max=16
    ),
    KindRow("sequence", "list", ranked=True, deferred=True, packed_max=32),
    KindRow("stream", joined=True, ranked=True, deferred=True),
    KindRow("", value_bytes=8, conditions=True, deferred=True),  # the TTLs of a map's fields
    KindRow("json", redis_name="ReJSON-RL", counters=True, ranked=True, deferred=True, packed_max=128),
    KindRow("", value_bytes=16, deferred=True),  # the bit writes of a string
)
KIND_NAMES = tuple(kind.name for kind in KINDS)
EVENT_NAMES = tuple(kind.event_name or kind.name for kind in KINDS)
REDIS_NAMES = tuple(kind.redis_name or kind.event_name or kind.name for kind in KINDS)
KIND_NUMBERS = {name: number for number, name in enumerate(KIND_NAMES) if name}
TYPE_NAMES = tuple(KIND_NUMBERS)[1:]
