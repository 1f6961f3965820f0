"""Pub/sub on one node: connects the frontend's clients and events with the other nodes."""

import math
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial, reduce
from operator import or_
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from everwrite.crdt.database_keys import DATABASES, instance_id, region_tag
from everwrite.server.commands.handlers.command_table import TABLE, row_of
from everwrite.server.commands.handlers.events import KeyOutcome, split_database
from everwrite.server.commands.resp.arguments import LATER, CommandError
from everwrite.server.commands.resp.glob import matches
from everwrite.server.common.settings.pubsub_settings import normalize_keyspace_events
from everwrite.server.common.util.fair_shares import OnOveruse, ignore_overuse
from everwrite.server.replication.protocol.effects import Effect, LeadersChanged, PubSubReceived
from everwrite.server.requests.pubsub.changes import WITH_COMMANDS, Changes, script_name
from everwrite.server.requests.pubsub.channels import Channels
from everwrite.server.requests.pubsub.notifications import Notifications
from everwrite.server.requests.pubsub.pushes import OutputLimit, Pushes
from everwrite.server.requests.pubsub.recovered import decode_record, encode_record
from everwrite.server.requests.pubsub.router import Router
from everwrite.server.requests.pubsub.topics import (
    CHANNEL,
    EXPIRED,
    FLUSH,
    PATTERN,
    REGIONAL,
    REGIONAL_SHARD,
    SCRIPT_READ,
    SCRIPT_READS,
    SHARD,
    TRACKING,
    USES,
    Interest,
    Publication,
)
from everwrite.server.requests.pubsub.tracking import Tracking

if TYPE_CHECKING:
    from everwrite.replica.store import Store
    from everwrite.server.common.settings.node_config import NodeConfig
    from everwrite.server.replication.protocol.wire.messages import Preceding
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.reactor.frontend import Frontend

__all__ = ["PubSub"]

# How long a subscription waits for a node of the region that is connected but does not answer.
CONFIRM_SECONDS: Final = 1.0
EXPIRY_SECONDS: Final = 0.02
# A new leader announces the keys again that expired this long before its predecessor was last heard.
REPLAY_SECONDS: Final = 0.25
# One replica set without a leader must not keep the others from removing their expired keys.
SHARDED_REPLAY_SECONDS_MAX: Final = 10.0
# A node remembers so many `expired` events, to drop those that come again.
EXPIRED_EVENTS_MAX: Final = 65_536
PRELOAD_SECONDS: Final = 0.001
# While a leader's reports cannot reach this node, tracking clients drop their caches at this interval.
BLIND_SECONDS: Final = 1.0
# Of the messages that one transaction or script holds until it ends: as much as its writes may have.
STAGED_BYTES_MAX: Final = 144 << 20
MESSAGE_OVERHEAD_BYTES: Final = 160
_FLUSHES: Final = frozenset(index for index, row in enumerate(TABLE) if "flush" in row.flags)
_SCRIPTS: Final = frozenset(index for index, row in enumerate(TABLE) if "@scripting" in row.categories and row.keys)


def _size(channel: bytes, payload: bytes) -> int:
    return len(channel) + len(payload) + MESSAGE_OVERHEAD_BYTES


def _led(shown: LeadersChanged) -> int:
    """The partitions with a known leader."""
    return reduce(or_, (partitions for _, partitions in (*shown.leaders, *shown.relays)), shown.tenure)


class _Confirmation(NamedTuple):
    version: int
    deadline: float
    finish: Callable[[], bytes]


class PubSub:
    """A node's channels, keyspace notifications and client tracking; the listener of `frontend.events`.

    `perform` carries out the effects of `router`. `data_nodes()` gives the other data nodes of the region.
    `silence(node)`: for how many seconds a node of the region has not been heard. `is_finalized()`: whether no node of
    release 0.6 is left. `commands` has the handlers for `Control`. Everything runs in the thread of the trio loop.
    """

    def __init__(
        self,
        store: Store,
        frontend: Frontend,
        config: NodeConfig,
        router: Router,
        perform: Callable[[list[Effect]], object] = lambda effects: None,
        data_nodes: Callable[[], Collection[str]] = tuple,
        on_overuse: OnOveruse = ignore_overuse,
        silence: Callable[[str], float] = lambda _node: 0.0,
        is_finalized: Callable[[], bool] = lambda: True,
    ) -> None:
        self.router = router
        limit = config.pubsub_buffer_bytes, config.pubsub_soft_buffer_bytes, config.pubsub_soft_buffer_seconds
        self.pushes = Pushes(frontend, OutputLimit(*limit), on_overuse)
        self.channels = Channels(router, self.pushes, self._confirm, frontend.policy)
        self.tracking = Tracking(frontend, router, self.pushes, self._confirm, config.tracking_table_max_keys)
        subscribing = {name: partial(self._chain, run) for name, run in self.channels.commands.items()}
        self.commands = subscribing | self.tracking.commands
        self._frontend, self._region_tag = frontend, instance_id(0, config.region)
        self._events = frontend.events
        self._perform = perform
        self._store, self._data_nodes, self._silence = store, data_nodes, silence
        self._notifications = Notifications(lambda: frontend.key_map)
        self._changes = Changes(store, self._events, self._notifications.is_selectable)
        self._configured_events = config.notify_keyspace_events
        self._mode: tuple[str, bool, bool, bool] | None = None
        self._script_reads: list[Publication] = []
        self._notes_commands = False
        self._watches_expiry = False
        self._confirmations: dict[Client, _Confirmation] = {}  # oldest first
        self._leaders = LeadersChanged()
        self._unled = 0  # the partitions that have lost their leader, as a bit mask
        self._announced_ms = 0.0  # the leaders have announced all keys that expired before this time
        self._is_finalized = is_finalized
        self._expired: OrderedDict[int, None] = OrderedDict()  # hashes of the latest `expired` events
        self._published = self._staged_bytes = 0
        self._polling = False
        self.watches_log = False
        # They get (request, index, timestamp, record) for the messages of each forwarded command.
        self.message_watchers: list[Callable[[int, int, int, bytes], None]] = []
        # They get the payload of another node's `share_uses`.
        self.use_watchers: list[Callable[[bytes], None]] = []
        # They get the arguments for `publish_abroad`; see sessions/causal_messages.py.
        self.crossing_watchers: list[Callable[[int, list[Publication]], None]] = []
        self._timer = trio.CancelScope()
        self._events.listen(self)
        self._arrange()

    # -- for command handlers

    def publish(self, channel: bytes, payload: bytes, *, shard: bool = False, database: int = 0) -> int:
        """Stage a message of the running command, which has this database id. Returns how many receive it.

        Raises `CommandError` beyond `STAGED_BYTES_MAX`.
        """
        if not self._has_room(channel, payload):
            raise CommandError("ERR the messages exceed the 144 MiB of a transaction or script; nothing was done")
        key_map = self._frontend.key_map
        regional = key_map.is_regional(database, channel)
        kind = (REGIONAL_SHARD if shard else REGIONAL) if regional else (SHARD if shard else CHANNEL)
        self._published += 1
        if regional and (tag := region_tag(database)) not in (0, self._region_tag):
            # This region writes for another one, after a takeover or a drain.
            self._stage((tag | (SHARD if shard else CHANNEL), channel, payload))
            if database not in key_map.ids:
                return 0
        self._stage((kind, channel, payload))
        return sum([each.receivers(kind, channel) for each in self._reached(regional)])

    def notify(self, kind: str, event: str, stored: bytes) -> None:
        """Add a keyspace event of class `kind` to those that derive from the running command's row."""
        self._notifications.add_side_effect(kind, event, stored)

    def mark(self) -> int:
        """The position among the running command's messages and events, for `truncate`."""
        return len(self._events.staged)

    def truncate(self, mark: int) -> None:
        """Drop what was staged since `mark`, because its writes were rolled back."""
        self._staged_bytes -= sum(_size(*message[1:]) for message in self._events.staged[mark:])
        del self._events.staged[mark:]

    def _has_room(self, channel: bytes, payload: bytes) -> bool:
        return not self._events.staged or self._staged_bytes + _size(channel, payload) <= STAGED_BYTES_MAX

    def _stage(self, message: Publication) -> None:
        self._staged_bytes = (self._staged_bytes if self._events.staged else 0) + _size(message[1], message[2])
        self._events.stage(message)

    def channels_matching(self, pattern: bytes, *, shard: bool = False) -> list[bytes]:
        """The channels with subscribers in any region."""
        names = (name for each in self._reached(regional=False) for name in each.counts[SHARD if shard else CHANNEL])
        return [name for name in dict.fromkeys(names) if matches(pattern, name)]

    def subscribers(self, channel: bytes, *, shard: bool = False, regional: bool = False) -> int:
        """The number of a channel's subscribers that `publish` reaches, without those to patterns."""
        return sum(each.count((SHARD if shard else CHANNEL, channel)) for each in self._reached(regional))

    def pattern_count(self, *, regional: bool = False) -> int:
        """The number of different patterns with subscribers that `publish` reaches."""
        return len({pattern for each in self._reached(regional) for pattern in each.counts[PATTERN]})

    def reset(self, client: Client) -> None:
        """End a client's subscriptions and its tracking."""
        self.channels.forget(client)
        self.tracking.forget(client)
        self._events.request_delivery()

    def client_fields(self, client: Client) -> dict[str, object]:
        """A client's fields of CLIENT LIST."""
        counts = self.channels.counts(client)
        return {
            "flags": "P" * client.subscribed + self.tracking.flags(client),
            "sub": counts[CHANNEL],
            "psub": counts[PATTERN],
            "ssub": counts[SHARD],
            "redir": self.tracking.redirection(client),
        }

    @property
    def keyspace_events(self) -> str:
        """The value of notify-keyspace-events. Setting it reaches all nodes, and raises ValueError for a bad flag."""
        set_at, flags = self.router.setting
        return flags if set_at else self._configured_events

    @keyspace_events.setter
    def keyspace_events(self, flags: str) -> None:
        self.router.configure(time.time_ns() // 1_000_000, normalize_keyspace_events(flags))
        self._advance()

    def statistics(self) -> dict[str, int]:
        """Gauges and counters, by their names in INFO. The numbers of channels and patterns are the region's."""
        router = self.router
        return {
            "pubsub_clients": len(self.channels),
            "pubsub_channels": len(router.region.counts[CHANNEL]),
            "pubsub_patterns": len(router.region.counts[PATTERN]),
            "pubsubshard_channels": len(router.region.counts[SHARD]),
            "pubsub_published": self._published,
            "pubsub_delivered": self.channels.delivered,
            "pubsub_unacknowledged": self._events.dropped,
            "pubsub_peer_sent": router.sent,
            "pubsub_peer_received": router.received,
            "pubsub_peer_dropped": router.dropped,
            "pubsub_peer_backlog_bytes": router.backlog_bytes,
            "client_output_buffer_limit_disconnections": self.pushes.disconnections,
            **self.tracking.statistics(),
        }

    # -- for the frontend

    def deliver(self, messages: Sequence[Publication], departed: Sequence[Client]) -> None:
        """Send this node's messages everywhere, and forget clients that have disconnected."""
        for client in departed:
            self.channels.forget(client)
            self.tracking.forget(client)
        if self._script_reads:
            # First, so that no report of a later change overtakes them.
            messages, self._script_reads = [*self._script_reads, *messages], []
        if tags := {region_tag(each[0]) for each in messages if each[0] >= DATABASES}:
            for tag in sorted(tags):
                theirs = [(kind - tag, name, payload) for kind, name, payload in messages if region_tag(kind) == tag]
                self._cross(tag, theirs)
            messages = [each for each in messages if each[0] < DATABASES]
        if messages:
            self._perform(self.router.publish(messages))
            heard = [interest.receivers for interest in self.router.elsewhere if any(interest.counts)]
            shared = (each for each in messages if each[0] in (CHANNEL, SHARD)) if heard else ()
            if crossing := [each for each in shared if any(receivers(each[0], each[1]) for receivers in heard)]:
                self._cross(0, crossing)
            self._deliver_here(messages)
        self._advance()

    def staged_for(self, request: int, index: int, timestamp: int, messages: Sequence[Publication]) -> None:
        """Command `index` of another node's request has run at `timestamp`, and its messages wait for the commit."""
        if self.message_watchers and (record := encode_record(messages, self.router.region)):
            for watcher in self.message_watchers:
                watcher(request, index, timestamp, record)

    def observed(
        self, index: int, words: list[bytes], keys: list[KeyOutcome], reply: bytes, before: int, after: int
    ) -> None:
        """A command has written, or missed a key. `before` and `after`: the store's last timestamp around it."""
        if index in _FLUSHES and self._changes.is_open:
            self._stage((FLUSH, b"", b""))
        if self._notes_commands and after != before:
            self._changes.note_command(words, before, after)
        for message in self._notifications.of_command(TABLE[index], words, keys, reply, changed=after != before):
            # The limit of writes bounds their events, but nothing else bounds those of misses.
            if after != before or self._has_room(message[1], message[2]):
                self._stage(message)

    def expired(self, key: bytes, expiry_ms: int) -> tuple[list[Publication], list[Publication]]:
        """The keyspace events and the invalidations for a stored key whose expiry time has come."""
        messages = self._notifications.of_expiry(key)
        if self._is_finalized():
            messages = [(EXPIRED, channel, expiry_ms.to_bytes(8) + payload) for _, channel, payload in messages]
        if not self._changes.is_open:
            return messages, []
        self._changes.note_expired(key)
        return messages, [(TRACKING, split_database(key)[1], b"")]

    def remapped(self) -> None:
        """A scope has changed, so that some names stand for other keys."""
        self.tracking.invalidate_all()

    def evicted(self, key: bytes) -> list[Publication]:
        """The messages for a stored key that this node has evicted. Tracking finds it among the key changes."""
        return self._notifications.of_eviction(key)

    def script_read(self, words: list[bytes], keys: Collection[bytes]) -> None:
        """The script of a command that begins with `words` has read these stored keys without declaring them."""
        name = script_name(words)
        self._script_reads += [(SCRIPT_READ, split_database(key)[1], name) for key in keys]
        self._events.request_delivery()

    def tracked(self, client: Client, commands: bytes, waits: bool) -> None:
        """A connection with tracking has run or forwarded these commands. `waits`: the last one may block."""
        self.tracking.note_commands(client, commands, waits=waits)

    def attempted(self, client: Client, retried: bool, waits: bool) -> None:
        """The blocking command of a connection with tracking has taken a step; see `Tracking.note_attempt`."""
        self.tracking.note_attempt(client, retried=retried, waits=waits)

    # -- for the node

    def received(self, effect: PubSubReceived) -> None:
        """Take an effect of the router."""
        if effect.messages and effect.messages[0][0] == USES:
            for watcher in self.use_watchers:
                watcher(effect.messages[0][2])
            return
        self._deliver_here(effect.messages)
        self._advance()

    def share_uses(self, uses: bytes) -> None:
        """Tell every other node, at most once, which keys this node's clients have used."""
        self._perform(self.router.publish([(USES, b"", uses)]))
        self.publish_abroad(0, [(USES, b"", uses)])

    def publish_abroad(self, tag: int, messages: list[Publication], preceding: Preceding | None = None) -> None:
        """See `Router.publish_abroad`."""
        self._perform(self.router.publish_abroad(tag, messages, preceding))

    def reaches_other_regions(self) -> bool:
        """Whether this node's messages get to any other region."""
        return bool(self.router.elsewhere)

    def recover(self, leader: int, record: bytes) -> None:
        """Publish the recorded messages of a committed command whose leader, with this origin, has failed."""
        self._perform(self.router.recover(leader, decode_record(record)))

    def accepted(self, words: list[bytes], reply: bytes, existed: bool, exists: bool) -> None:
        """Publish the keyspace events of a SERIAL write, which has run outside the reactor."""
        if self._notifications.flags and reply[:1] != b"-" and (row := row_of(words)) is not None:
            keys = [(words[1], existed, exists)]
            self.deliver([*self._notifications.of_command(row, words, keys, reply, changed=True)], ())

    def announce(self, channel: bytes, payload: bytes) -> None:
        """Publish an event of this node to its own subscribers only."""
        self.channels.deliver([(CHANNEL, channel, payload)])
        self.pushes.flush()

    def log_grew(self) -> None:
        """The store may have committed changes."""
        if self._polling or not self._changes.is_open:
            return
        self._polling = True
        try:
            while (messages := self._changes.next_messages()) is not None:
                self.deliver(messages, ())
        finally:
            self._polling = False

    def leaders_changed(self, shown: LeadersChanged) -> None:
        """Take an effect of the lease machine. Changes go unreported between two leaders, so caches are dropped."""
        self._note_announced()
        before, self._leaders = self._leaders, shown
        self._unled = (self._unled | _led(before)) & ~_led(shown) if shown.leased else 0
        if self._watches_expiry and before.leased and (won := shown.tenure & ~before.tenure):
            self._events.replay_expiry(int(self._announced_ms), won)
        if (shown.tenure, shown.leaders, shown.relays) != (before.tenure, before.leaders, before.relays):
            self.tracking.invalidate_all()

    def reported_expiry_ms(self) -> float:
        """The latest expiry time (Unix milliseconds) of keys that may be removed without losing their events."""
        if not self._watches_expiry:
            return math.inf
        return min(self._events.expired_until_ms, self._announced_ms)

    async def run(self) -> None:
        """Announce expired keys and end overdue confirmations, until cancelled."""
        flushed_at = trio.current_time()
        try:
            while True:
                busy = self._watches_expiry or self._confirmations
                seconds = PRELOAD_SECONDS if self._events.preload_expiring() else EXPIRY_SECONDS
                self._timer = trio.move_on_after(seconds if busy else math.inf)
                with self._timer:
                    await trio.sleep_forever()
                while self._events.poll_expiry():
                    await trio.lowlevel.checkpoint()
                self._note_announced()
                oldest = next(iter(self._confirmations.values()), None)
                if oldest is not None and oldest.deadline <= time.monotonic():
                    self.router.give_up(oldest.version)
                    self._advance()
                if self.tracking and trio.current_time() >= flushed_at + BLIND_SECONDS and not self._hears_leaders():
                    flushed_at = trio.current_time()
                    self.tracking.invalidate_all()
        finally:
            self._changes.close()

    # -- internals

    def _note_announced(self) -> None:
        """A leader announces expired keys for as long as it is heard. Its successor starts from there."""
        if self._watches_expiry:
            lag = max((self._silence(node) + REPLAY_SECONDS for node, _ in self._leaders.leaders), default=0.0)
            lag_max = SHARDED_REPLAY_SECONDS_MAX if self._frontend.quorums.sharded else math.inf
            lag = lag_max if self._unled else min(lag, lag_max)
            self._announced_ms = max(self._announced_ms, self._store.wall_ms() - 1000 * lag)

    def _cross(self, tag: int, messages: list[Publication]) -> None:
        for watcher in self.crossing_watchers:
            watcher(tag, messages)

    def _reached(self, regional: bool) -> list[Interest]:
        return [self.router.region] if regional else [self.router.region, *self.router.elsewhere]

    def _deliver_here(self, messages: Sequence[Publication]) -> None:
        self.channels.deliver([*self._without_repeats(messages)])
        self.tracking.deliver(messages)

    def _without_repeats(self, messages: Sequence[Publication]) -> Iterator[Publication]:
        for message in messages:
            if message[0] != EXPIRED:
                yield message
            elif (identity := hash(message)) not in self._expired:
                self._expired[identity] = None
                if len(self._expired) > EXPIRED_EVENTS_MAX:
                    self._expired.popitem(last=False)
                yield REGIONAL, message[1], message[2][8:]

    def _chain(self, run: Callable[[Client, list[bytes]], object], client: Client, args: list[bytes]) -> object:
        """Run a subscription command, which may follow an unconfirmed one; see connections/subscriptions.pxd."""
        if (earlier := self._confirmations.get(client)) is not None:
            earlier.finish()
        return run(client, args)

    def _confirm(self, client: Client, finish: Callable[[], bytes]) -> object:
        earlier = self._confirmations.get(client)
        deadline = time.monotonic() + CONFIRM_SECONDS if earlier is None else earlier.deadline
        self._confirmations[client] = _Confirmation(self.router.version, deadline, finish)
        self._events.request_delivery()
        return LATER

    def _advance(self) -> None:
        """Act on changed subscriptions and settings, complete the commands that waited for them, and send pushes."""
        self._arrange()
        if effects := self.router.flush():
            self._perform(effects)
        confirmed = self.router.confirmed() if self._confirmations else 0
        for client, confirmation in list(self._confirmations.items()):
            # A reply can run further commands, which change the confirmations.
            if confirmation.version <= confirmed and self._confirmations.get(client) is confirmation:
                del self._confirmations[client]
                reply = confirmation.finish()
                self.pushes.flush()
                self._frontend.reply(client.id, reply)
        self.pushes.flush()
        if (self._confirmations or self._watches_expiry) and self._timer.deadline == math.inf:
            self._timer.cancel()

    def _arrange(self) -> None:
        """Observe commands, expiry and the log only while somebody needs it."""
        tracked = self.router.region.counts[TRACKING]
        mode = self.keyspace_events, bool(tracked), WITH_COMMANDS[1] in tracked, SCRIPT_READS[1] in tracked
        if mode == self._mode:
            return
        self._mode = flags, tracks, self._notes_commands, tracks_reads = mode
        notifications = self._notifications
        notifications.configure(flags)
        writes, misses = notifications.wants("g$lshztn") or self._notes_commands, notifications.wants("m")
        watched = {index for index, row in enumerate(TABLE) if row.is_leaf and (writes if row.writes else misses)}
        self._events.watch_commands(watched | _FLUSHES if tracks else watched, _SCRIPTS if tracks_reads else ())
        self._events.watches_evictions = notifications.wants("e")
        if not self._watches_expiry:
            self._announced_ms = self._store.wall_ms()
        self._watches_expiry = tracks or notifications.wants("x")
        self._events.watch_expiry(self._watches_expiry)
        (self._changes.open if tracks else self._changes.close)()
        self.watches_log = self._changes.is_open

    def _hears_leaders(self) -> bool:
        shown = self._leaders
        sources = [node for node, _ in shown.leaders] if shown.leased else self._data_nodes()
        return not shown.relays and self.router.hears(sources)
