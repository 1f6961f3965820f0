"""The kinds of subscriptions and messages, and subscriber counts. The numbers are part of the peer protocol."""

from collections.abc import Iterator
from typing import Final

from everwrite.server.commands.resp.glob import matches

__all__ = [
    "CHANNEL",
    "EXPIRED",
    "FLUSH",
    "PATTERN",
    "REGIONAL",
    "REGIONAL_SHARD",
    "SCRIPT_READ",
    "SCRIPT_READS",
    "SHARD",
    "TRACKING",
    "USES",
    "Interest",
    "Publication",
    "Topic",
]

CHANNEL: Final = 0
SHARD: Final = 1
# Only a kind of subscription.
PATTERN: Final = 2
# A subscription to the keys that change in the region. A message names one key, and the command that changed it.
TRACKING: Final = 3
# Only kinds of messages: one for a channel's subscribers in this region, and "any key may have changed".
REGIONAL: Final = 4
FLUSH: Final = 5
# As REGIONAL, for a shard channel.
REGIONAL_SHARD: Final = 6
# A message that names a key, and the script that has read it without declaring it. It goes to the topic below.
SCRIPT_READ: Final = 7
SCRIPT_READS: Final = (TRACKING, b"reads")
# A message for every node, whose payload lists keys that clients have used; see eviction/usage.pxd. It is sent alone.
USES: Final = 8
# As REGIONAL, for an `expired` event. Its payload begins with the expiry time, by which a node drops a repetition.
EXPIRED: Final = 9

TOPIC_BYTES: Final = 200

# Kind and name.
Topic = tuple[int, bytes]
# Kind, channel and payload. Until it leaves its node, a message for another region has that `region_tag` in its kind.
Publication = tuple[int, bytes, bytes]


class Interest:
    """The number of subscriptions by kind and name, of a node or a region. `counts` holds no zeros.

    `size`: about the bytes of memory that its topics take.
    """

    __slots__ = ("counts", "size")

    def __init__(self) -> None:
        self.counts: tuple[dict[bytes, int], ...] = ({}, {}, {}, {})
        self.size = 0

    def __iter__(self) -> Iterator[Topic]:
        return ((kind, name) for kind, names in enumerate(self.counts) for name in names)

    def count(self, topic: Topic) -> int:
        """The number of subscriptions to exactly this topic."""
        return self.counts[topic[0]].get(topic[1], 0)

    def add(self, topic: Topic, change: int) -> int:
        """Change a count, and return the new one."""
        kind, name = topic
        count = (before := self.count(topic)) + change
        self.size += (bool(count) - bool(before)) * (TOPIC_BYTES + len(name))
        if count:
            self.counts[kind][name] = count
        else:
            self.counts[kind].pop(name, None)
        return count

    def receivers(self, kind: int, channel: bytes) -> int:
        """How many subscriptions a message matches."""
        if kind in (SHARD, REGIONAL_SHARD):
            return self.counts[SHARD].get(channel, 0)
        if kind in (TRACKING, FLUSH):
            return len(self.counts[TRACKING])
        if kind == SCRIPT_READ:
            return self.count(SCRIPT_READS)
        found = self.counts[CHANNEL].get(channel, 0)
        for pattern, count in self.counts[PATTERN].items():
            if matches(pattern, channel):
                found += count
        return found
