"""A client's view of the change feed: what its user may read, checked anew for every page."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import trio
from msgspec.structs import replace

from everwrite.crdt.database_keys import client_key
from everwrite.errors import AuthenticationError, CursorError
from everwrite.feed.consumer import Fetched
from everwrite.feed.cursor import REMAINDERS_MAX, Selection, Shard, SnapshotMode, decode_cursor, encode_cursor
from everwrite.feed.events import CONTROL, Change
from everwrite.feed.progress import in_snapshot, starts_with_snapshot
from everwrite.server.commands.auth.policy import denial_text

if TYPE_CHECKING:
    from everwrite.server.commands.auth.directory import Directory
    from everwrite.server.services.feed.region_feed import RegionFeed

__all__ = ["COMMAND", "Subscription", "Subscriptions"]

COMMAND: Final = (b"EW.CHANGES",)
# A snapshot lists keys, and its cursor can name one that the user may not read.
_SNAPSHOT_COMMAND: Final = (b"SCAN", b"0")
# Keeps a feed of a few keys from following every write of a busy node.
QUIET_PAUSE_SECONDS: Final = 0.02


class Subscription(NamedTuple):
    """Who reads which keys. `credential` is what the user has logged in with, `host` where from."""

    user: bytes
    credential: bytes
    selection: Selection
    snapshot: SnapshotMode
    host: str


class Subscriptions:
    """Serves the pages of `feed` to the users of `directory`. It keeps nothing about a consumer between two pages."""

    def __init__(self, feed: RegionFeed, directory: Directory) -> None:
        self._feed = feed
        self._directory = directory
        self._events = 0

    async def fetch(
        self,
        subscription: Subscription,
        cursor: str | bytes,
        wait_seconds: float,
        restated: Sequence[bytes] = (),
        has_ended: Callable[[], bool] = lambda: False,
    ) -> Fetched:
        """The events after `cursor` that the user may read; none after `wait_seconds`, or once it `has_ended`.

        Without a cursor the feed starts, and this returns at once. Raises `AuthenticationError`, `CursorError`,
        `CursorExpiredError` and `Unavailable`.
        """
        shards = decode_cursor(cursor) if cursor else []
        if len(shards) * len(restated) > REMAINDERS_MAX:
            raise CursorError("RESTATE names more keys than the cursor can carry")
        shards = self._feed.restating(shards, restated) if restated else shards
        deadline = trio.current_time() + (wait_seconds if cursor else 0.0)
        self._authorize(subscription, shards)
        selection, snapshot = subscription.selection, subscription.snapshot
        if self._directory.policy.check(subscription.user, _SNAPSHOT_COMMAND, selection.database) is not None:
            snapshot = "never"  # the default mode must not end the feed of a user who may not list keys
        while True:
            wait = 0.0 if has_ended() else max(0.0, deadline - trio.current_time())
            page = await self._feed.next_page(shards, selection, snapshot, wait, subscription.host)
            self._authorize(subscription, page.shards)
            events, shards = self._readable(subscription, page.events, page.shards)
            if events or trio.current_time() >= deadline or has_ended():
                self._events += len(events)
                return Fetched(events, encode_cursor(shards), page.caught_up)
            if page.caught_up:
                await trio.sleep(QUIET_PAUSE_SECONDS)
                self._authorize(subscription, shards)  # no interruption reaches a reader in its pause

    def statistics(self) -> dict[str, int]:
        """Counters for the node's status and metrics."""
        return {"feed_events_sent": self._events}

    def _authorize(self, subscription: Subscription, shards: list[Shard]) -> None:
        user = subscription.user
        if not self._directory.is_valid(user, subscription.credential):
            raise AuthenticationError("the login is no longer valid")
        lists_keys = starts_with_snapshot(subscription.snapshot) or subscription.selection.mirror or in_snapshot(shards)
        for command in (COMMAND, _SNAPSHOT_COMMAND) if lists_keys else (COMMAND,):
            if (denial := self._directory.policy.check(user, command, subscription.selection.database)) is not None:
                raise AuthenticationError(denial_text(user, *denial).removeprefix("NOPERM "))

    def _readable(
        self, subscription: Subscription, events: list[Change], shards: list[Shard]
    ) -> tuple[list[Change], list[Shard]]:
        user, check = subscription.user, self._directory.policy.check
        if self._directory.users[user].unrestricted:
            return events, shards

        if subscription.selection.mirror:
            # A mirror that silently lacked keys would be no way back.
            ids, keys = self._feed.database_ids(), [event.key for event in events if event.op not in CONTROL]
            needed = {(command, key[0]) for key in keys for command in (COMMAND, _SNAPSHOT_COMMAND, (b"GET", key[1:]))}
            if any(check(user, command, ids[number]) is not None for command, number in needed):
                raise AuthenticationError("a mirror needs the right to read all keys of all databases")
            return events, shards

        def may_read(key: bytes) -> bool:
            return check(user, (b"GET", key), subscription.selection.database) is None

        return [event for event in events if event.op in CONTROL or may_read(event.key)], [
            replace(shard, remainders=tuple(each for each in shard.remainders if may_read(client_key(each.key))))
            for shard in shards
        ]
