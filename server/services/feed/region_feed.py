"""The change feed of the whole region, as any node assembles it from the replicas of each partition."""

import logging
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
import trio
from msgspec.structs import replace

from everwrite.crdt.database_keys import database_number, database_prefix, is_regional_id, without_generation
from everwrite.crdt.key_map import KeyMap
from everwrite.errors import CursorExpiredError, EverwriteError, Unavailable
from everwrite.feed.cursor import Remainder, Selection, Shard, SnapshotMode
from everwrite.feed.events import Change
from everwrite.feed.progress import in_snapshot, starting_shard, starts_with_snapshot, with_markers
from everwrite.server.common.placement.residency import Rules, excluded
from everwrite.server.replication.protocol.wire.request_kinds import FEED
from everwrite.server.requests.rpc.rpc import Call, Outcome, Request, call_peers, everybody
from everwrite.server.services.feed.messages import Expired, Read, ShardPage
from everwrite.server.services.feed.mirror_view import MirrorView
from everwrite.server.services.feed.plan import Planner
from everwrite.server.services.feed.source import CATCH_UP_SECONDS, Source

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.ring.membership import Membership

__all__ = ["Page", "RegionFeed"]

logger = logging.getLogger("everwrite.feed")

# An idle feed with several shards asks their nodes at this interval.
SHARDED_POLL_SECONDS: Final = 0.03
# `Source.interrupt` does not reach a read at another node, so that notices a revocation within this time.
REMOTE_WAIT_SECONDS_MAX: Final = 1.0

_ANSWERS: Final = msgspec.msgpack.Decoder(ShardPage | Expired)


class Page(NamedTuple):
    """Events, the cursor after them, and whether that is the end of the feed for now."""

    events: list[Change]
    shards: list[Shard]
    caught_up: bool


def _has_read_other_keys(shard: Shard, selected: int) -> bool:
    """Whether a cursor comes from another generation of its database, or from another region's instance."""
    read = shard.database
    return read is not None and read != selected and database_number(read) == database_number(selected)


@lru_cache(maxsize=256)
def _digest_of_excluded(rules: Rules, region: str, selection: Selection) -> int:
    """See `Shard.excluded`. The database's id already tells regional instances apart."""
    keys, selected, start = excluded(rules, region), database_number(selection.database), selection.prefix
    prefixes = [start] if database_prefix(selected) + start in keys else []
    prefixes += [
        each for number, tag, each in keys.classes() if (number, tag) == (selected, 0) and each.startswith(start)
    ]
    return zlib.crc32(msgspec.msgpack.encode(prefixes)) + 1 if prefixes else 0


def _may_have_missed_a_move(shards: Sequence[Shard], selected: int) -> bool:
    """Whether a cursor comes from release 0.3, which read on into a new generation, and the database has got one."""
    return selected != without_generation(selected) and any(shard.database is None for shard in shards)


class RegionFeed:
    """Reads from `source` and, by `call`, from the data nodes that `neighbours()` gives as alive."""

    def __init__(
        self,
        source: Source,
        membership: Membership,
        neighbours: Callable[[], Sequence[str]],
        call: Call,
        timeout_seconds: float,
        key_map: Callable[[], KeyMap] = KeyMap,
    ) -> None:
        self._source, self._key_map = source, key_map
        self._membership = membership
        self._neighbours = neighbours
        self._call = call
        self._view = MirrorView(membership)
        self._timeout_seconds = timeout_seconds
        self._planner: Planner | None = None

    async def next_page(
        self, shards: Sequence[Shard], selection: Selection, snapshot: SnapshotMode, wait_seconds: float, host: str = ""
    ) -> Page:
        """The page after `shards`; without any, the start of a feed. It may be empty before `wait_seconds` are over.

        Consumers' hosts take turns in searching the log. Raises `CursorError`, `CursorExpiredError` and `Unavailable`.
        """
        if selection.mirror:
            return await self._next_mirror_page(shards, wait_seconds, host, ranges=selection.ranges)
        database = self._id_of(selection)
        needs_snapshot = snapshot == "when_needed" and _may_have_missed_a_move(shards, database)
        lacked = self._excluded(selection, region := self._membership.identity.region)
        if any(
            _has_read_other_keys(shard, database)
            or (shard.excluded != lacked and not shard.node.startswith(f"{region}/"))
            for shard in shards
        ):
            # The cursor has passed over these keys' changes, and may have delivered writes that they lack.
            if snapshot == "never":
                scan = b"" if in_snapshot(shards) else None
                after = [
                    replace(shard, scan=scan, remainders=(), database=database, excluded=lacked) for shard in shards
                ]
                return Page([Change("rewind")], after, False)
        elif shards and not needs_snapshot:
            try:
                page, rewind = await self._advance(shards, selection, wait_seconds, host)
            except CursorExpiredError:
                if snapshot != "when_needed":
                    raise
            else:
                if not rewind or snapshot == "never":
                    return page
        start = starting_shard(snapshot=bool(shards) or starts_with_snapshot(snapshot))
        return (await self._advance([start], selection, 0.0, host))[0]

    def database_ids(self) -> list[int]:
        """The id of each database number."""
        return self._key_map().ids

    def restating(self, shards: Sequence[Shard], keys: Sequence[bytes]) -> list[Shard]:
        """The shards of a mirror, whose next events are the whole `keys`, named as in its events."""
        key_map, ids = self._key_map(), self.database_ids()
        asked = tuple(Remainder(key_map.stored(ids[key[0]], key[1:]), 0, b"", 0, 0, False) for key in keys)
        return [replace(shard, remainders=shard.remainders + asked) for shard in shards]

    async def _next_mirror_page(self, shards: Sequence[Shard], wait_seconds: float, host: str, *, ranges: bool) -> Page:
        selection = Selection(mirror=self._view.digest(self._key_map()), ranges=ranges)
        if shards and all(shard.excluded == selection.mirror for shard in shards):
            with suppress(CursorExpiredError):
                page, rewind = await self._advance(shards, selection, wait_seconds, host)
                if not rewind:
                    return page
        return (await self._advance([starting_shard(snapshot=True)], selection, 0.0, host))[0]

    def _id_of(self, selection: Selection) -> int:
        """The id that a cursor records: that of the region's instance, if the selection has keys in it."""
        return max(self._key_map().listed_ids(selection.database, selection.prefix), key=is_regional_id)

    def _excluded(self, selection: Selection, region: str) -> int:
        rules = self._membership.residency.plan.serving
        return selection.mirror or (_digest_of_excluded(rules, region, selection) if rules else 0)

    def _is_regional(self, selection: Selection) -> bool:
        """Whether regions differ in the selected keys. The id does not tell: a prefix's keeper has the global one."""
        if self._membership.residency.active and any(self._excluded(selection, at) for at in self._membership.rings()):
            return True
        key_map, prefix = self._key_map(), selection.prefix
        encloses = any(each.startswith(prefix) for each in key_map.prefixes)
        return encloses or key_map.is_regional(selection.database, prefix)

    async def _advance(
        self, shards: Sequence[Shard], selection: Selection, wait_seconds: float, host: str
    ) -> tuple[Page, bool]:
        database = self._id_of(selection)
        failures: dict[str, Expired | str] = {}
        while True:
            plan = self._plan(shards, failures)
            wait = wait_seconds if len(plan) == 1 and not failures else 0.0
            requests = {node: Read(shard, selection, wait, host) for node, shard in plan.items()}
            pages = await self._read_all(requests, failures)
            if len(pages) == len(plan):
                break
        regional, lacked = self._is_regional(selection), self._excluded(selection, self._membership.identity.region)
        after = [replace(page.shard, database=database, regional=regional, excluded=lacked) for page in pages]
        rewind = any(page.rewind for page in pages)
        events = with_markers(shards, after, [event for page in pages for event in page.events], rewind=rewind)
        caught_up = not any(page.has_more for page in pages)
        if len(plan) > 1 and caught_up and not events:
            await trio.sleep(min(wait_seconds, SHARDED_POLL_SECONDS))
        return Page(events, after, caught_up), rewind

    def _plan(self, shards: Sequence[Shard], failures: dict[str, Expired | str]) -> dict[str, Shard]:
        ring, plan = self._membership.ring, None
        if ring is not None:
            if self._planner is None or self._planner.ring is not ring:
                self._planner = Planner(ring)
            nodes = [self._membership.identity.node, *self._neighbours()]
            plan = self._planner.plan(shards, [node for node in nodes if node not in failures])
        if plan is not None:
            return plan
        for failure in failures.values():
            if isinstance(failure, Expired):
                raise CursorExpiredError(failure.message)
        reason = next(iter(failures.values()), "some partitions have no replica that can be reached")
        raise Unavailable.counted(f"the change feed cannot be read here: {reason}")

    async def _read_all(self, requests: dict[str, Read], failures: dict[str, Expired | str]) -> list[ShardPage]:
        replies = await call_peers(lambda node, _seconds: self._read(node, requests[node]), everybody(requests))
        failures |= {node: each for node, each in replies.answers.items() if not isinstance(each, ShardPage)}
        return [each for each in replies.answers.values() if isinstance(each, ShardPage)]

    async def _read(self, node: str, read: Read) -> ShardPage | Expired | str:
        """A node's answer, or why it has given none."""
        if node == self._membership.identity.node:
            try:
                return await self._source.read(read)
            except EverwriteError as error:
                return str(error)
            except Exception:
                # A defect, reached by a client's cursor: it must not be a way to end the node.
                logger.exception("reading the change feed failed [event=internal]")
                return "internal error"
        read = replace(read, wait_seconds=min(read.wait_seconds, REMOTE_WAIT_SECONDS_MAX))
        request = Request(self._call, FEED, msgspec.msgpack.encode(read), _ANSWERS.decode)
        answer: ShardPage | Expired | Outcome = await request(
            node, max(read.wait_seconds, CATCH_UP_SECONDS) + self._timeout_seconds
        )
        if isinstance(answer, Outcome):
            return answer.refused or f"{node} does not answer"
        return answer
