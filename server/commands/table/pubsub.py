"""Rows of the command table: pub/sub and client tracking.

The handlers here also run inside transactions and scripts. `requests.pubsub` answers the other commands.
"""

from typing import TYPE_CHECKING, Final

from everwrite.server.commands.handlers.rows import Row
from everwrite.server.commands.resp.arguments import CommandError, shown

if TYPE_CHECKING:
    from everwrite.server.commands.handlers.store_calls import StoreCall

# Matching a pattern takes up to the product of the two lengths. A channel has room for the longest key.
CHANNEL_BYTES_MAX: Final = 66 << 10
PATTERN_BYTES_MAX: Final = 1 << 10
# Sentinel clients connect to the address in such a message, and log in there.
SWITCH_MASTER: Final = b"+switch-master"


def check_length(name: bytes, *, pattern: bool = False) -> bytes:
    """Return a channel name or pattern. Raises `CommandError` if it is too long."""
    what, limit = ("pattern", PATTERN_BYTES_MAX) if pattern else ("channel name", CHANNEL_BYTES_MAX)
    if len(name) > limit:
        raise CommandError(f"ERR a {what} may have at most {limit} bytes")
    return name


def _is_regional(call: StoreCall, channel: bytes = b"") -> bool:
    """Whether the caller's messages to a channel stay in its region; by default, those to every channel."""
    return bool(call.host.frontend.key_map.is_regional(call.database, channel))


def _publish(call: StoreCall) -> object:
    name, channel, payload = call.args
    shard = len(name) > len("publish")
    if channel == SWITCH_MASTER and not shard:
        raise CommandError("ERR the channel +switch-master is reserved for the node's own Sentinel events")
    check_length(channel)
    try:
        return call.host.pubsub.publish(channel, payload, shard=shard, database=call.database)
    except CommandError:
        call.abort()  # as for too many writes, so that no part of the transaction or script takes effect
        raise


def _is_shard(call: StoreCall) -> bool:
    return call.args[1].lower().startswith(b"shard")


def _channels(call: StoreCall) -> object:
    args = call.args
    if len(args) > 3:
        raise CommandError(
            f"ERR unknown subcommand or wrong number of arguments for '{shown(args[1])}'. Try PUBSUB HELP."
        )
    pattern = check_length(args[2], pattern=True) if len(args) == 3 else b"*"
    pubsub, shard = call.host.pubsub, _is_shard(call)
    names = pubsub.channels_matching(pattern, shard=shard)
    return [name for name in names if pubsub.subscribers(name, shard=shard, regional=_is_regional(call, name))]


def _numsub(call: StoreCall) -> object:
    count, shard, names = call.host.pubsub.subscribers, _is_shard(call), call.args[2:]
    return [each for name in names for each in (name, count(name, shard=shard, regional=_is_regional(call, name)))]


def _numpat(call: StoreCall) -> object:
    return call.host.pubsub.pattern_count(regional=_is_regional(call))


_SUBSCRIBES: Final = "pubsub noscript loading stale"
_PUBLISHES: Final = "pubsub loading stale fast may_replicate"
_READS: Final = "pubsub loading stale"
_TRACKS: Final = "noscript loading stale"
_REGION: Final = "A subscriber in another region counts one network delay after it has subscribed."

ROWS: tuple[Row, ...] = (
    Row("subscribe", -2, f"{_SUBSCRIBES} on_sentinel subscription channels", "@pubsub", "2.0.0",
        "Subscribe to channels", syntax="channel..."),
    Row("psubscribe", -2, f"{_SUBSCRIBES} on_sentinel subscription channel_patterns", "@pubsub", "2.0.0",
        "Subscribe to the channels that match patterns", syntax="pattern...",
        differs=f"A pattern has at most {PATTERN_BYTES_MAX} bytes."),
    Row("ssubscribe", -2, f"{_SUBSCRIBES} subscription channels", "@pubsub", "7.0.0", "Subscribe to shard channels",
        syntax="channel..."),
    Row("unsubscribe", -1, f"{_SUBSCRIBES} on_sentinel subscription", "@pubsub", "2.0.0", "Unsubscribe from channels",
        syntax="[channel...]"),
    Row("punsubscribe", -1, f"{_SUBSCRIBES} on_sentinel subscription", "@pubsub", "2.0.0", "Unsubscribe from patterns",
        syntax="[pattern...]"),
    Row("sunsubscribe", -1, f"{_SUBSCRIBES} subscription", "@pubsub", "7.0.0", "Unsubscribe from shard channels",
        syntax="[channel...]"),
    Row("publish", 3, f"{_PUBLISHES} one_channel", "@pubsub", "2.0.0", "Send a message to a channel",
        syntax="channel message", run=_publish, differs=_REGION),
    Row("spublish", 3, f"{_PUBLISHES} one_channel", "@pubsub", "7.0.0", "Send a message to a shard channel",
        syntax="channel message", run=_publish, differs=_REGION),
    Row("pubsub", -2, "", "", "2.8.0", "Inspect the subscriptions that PUBLISH reaches"),
    Row("pubsub|channels", -2, _READS, "@pubsub", "2.8.0", "List the channels with subscribers", syntax="[pattern]",
        run=_channels),
    Row("pubsub|numsub", -2, _READS, "@pubsub", "2.8.0", "Count the subscribers of channels", syntax="[channel...]",
        run=_numsub),
    Row("pubsub|numpat", 2, _READS, "@pubsub", "2.8.0", "Count the patterns with subscribers", run=_numpat),
    Row("pubsub|shardchannels", -2, _READS, "@pubsub", "7.0.0", "List the shard channels with subscribers",
        syntax="[pattern]", run=_channels),
    Row("pubsub|shardnumsub", -2, _READS, "@pubsub", "7.0.0", "Count the subscribers of shard channels",
        syntax="[channel...]", run=_numsub),
    Row("client|tracking", -3, _TRACKS, "@connection", "6.0.0", "Turn invalidation messages on or off",
        syntax="(ON|OFF) [REDIRECT client-id] [PREFIX prefix]... [BCAST] [OPTIN] [OPTOUT] [NOLOOP]",
        differs="REDIRECT names a connection to the same node. Reads at level ONE run at LOCAL_QUORUM."),
    Row("client|caching", 3, _TRACKS, "@connection", "6.0.0", "Choose whether the next command's keys are tracked",
        syntax="(YES|NO)"),
    Row("client|getredir", 2, _TRACKS, "@connection", "6.0.0", "Get the client that receives the invalidations"),
    Row("client|trackinginfo", 2, _TRACKS, "@connection", "6.2.0", "Get the connection's tracking options"),
)  # fmt: skip
