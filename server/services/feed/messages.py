"""The peer requests of kind FEED, and their answers."""

import msgspec

from everwrite.feed.cursor import Selection, Shard, Vector
from everwrite.feed.events import Change

__all__ = ["Expired", "Hold", "Read", "ShardPage"]


class Read(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """Asks for the next page of a shard, waiting up to `wait_seconds` for the log to grow.

    `host` is the consumer's.
    """

    shard: Shard
    selection: Selection
    wait_seconds: float
    host: str = ""


class Hold(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """Is answered once the node has committed the changes up to `positions`."""

    positions: Vector


class ShardPage(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """Events, and the shard after them. `rewind`: the consumer has seen changes that this region lacks."""

    events: list[Change]
    shard: Shard
    has_more: bool
    rewind: bool = False


class Expired(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """The node's log does not have all that follows the shard."""

    message: str
