"""DBSIZE, SCAN and RANDOMKEY, where the reactor cannot answer them at once.

A node that holds every key applies what its region has acknowledged, and lists its own keys: its cursors then outlive
a failover. Any other node answers DBSIZE from the key counts of all nodes. If that fails, and for all other listings,
each partition is listed at its leader, or at ONE at any replica. Such a scan goes from node to node.
"""

import math
import random
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from everwrite.errors import Unavailable
from everwrite.server.commands.resp.decoding import decode
from everwrite.server.commands.resp.resp import Error, encode, reply_elements
from everwrite.server.common.placement.ring import bitmap_of, partitions_in
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.callers import CALLER, call_for
from everwrite.server.replication.protocol.wire.request_flags import FLUSHING
from everwrite.server.requests.rpc.remote import request_in
from everwrite.server.requests.scatter.fresh_listings import NO_LEADER, PARTIAL, UNSERVED, is_later_page
from everwrite.server.requests.scatter.scan_cursors import Scan, ScanCursors

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.remote import Remote
    from everwrite.server.requests.scatter.fresh_listings import FreshListings
    from everwrite.server.requests.scatter.key_counts import KeyCounts

__all__ = ["Listings"]

# Of a count by scanning: the keys of one step, and how many such counts run at once.
SCAN_KEYS_MAX: Final = 10_000
COUNTS_MAX: Final = 4
ATTEMPTS_MAX: Final = 16  # of RANDOMKEY or a page of a scan, while leaders change
UNKNOWN_CURSOR: Final = encode(
    Error("ERR unknown cursor: it has expired, or its node is unreachable; start the scan again with cursor 0")
)
GONE: Final = encode(Error("UNAVAILABLE no replica of some keys is reachable; try again (required 1, alive 0)"))


class _Listing(NamedTuple):
    """A client's command."""

    client: Client
    args: list[bytes]
    level: int
    partitions: Collection[int]  # all, unless the client sees one shard of Redis Cluster
    seconds: float  # for each request to a node
    resync_deadline: float  # until when it waits for a resync

    def waits_for_resync(self) -> bool:
        return trio.current_time() < self.resync_deadline and not self.client.closed


class Listings:
    """Answers clients by `frontend.reply`. `scope(client)` is `SlotMap.scope`."""

    def __init__(
        self,
        frontend: Frontend,
        coordination: Coordination,
        remote: Remote,
        fresh: FreshListings,
        *,
        cursors: ScanCursors,
        counts: KeyCounts,
        scope: Callable[[Client], frozenset[int] | None],
        timeout_seconds: float,
    ) -> None:
        self._frontend, self._coordination, self._remote, self._fresh = frontend, coordination, remote, fresh
        self._cursors, self._counts, self._scope, self._timeout_seconds = cursors, counts, scope, timeout_seconds
        self._counting = trio.Semaphore(COUNTS_MAX)
        self._send, self._receive = trio.open_memory_channel[tuple["Client", list[bytes], bytes]](math.inf)

    def __call__(self, client: Client, args: list[bytes]) -> None:
        """Begin a command of a client; it is owed the reply from now on."""
        self._send.send_nowait((client, args, CALLER.get()))

    async def run(self) -> None:
        """Answer commands until cancelled."""
        async with trio.open_nursery() as nursery:
            async for client, args, caller in self._receive:
                call_for(caller, nursery.start_soon, self._answer, client, args)

    async def _answer(self, client: Client, args: list[bytes]) -> None:
        if client.closed:
            return
        name, scope, is_patient = args[0].lower(), self._scope(client), client.is_patient
        seconds = client.take_patience(self._timeout_seconds)
        deadline = math.inf if is_patient else trio.current_time() + seconds
        level = client.level or self._frontend.level_of_keys([])
        listing, reply = _Listing(client, args, level, scope or self._all, seconds, deadline), None
        if name == b"dbsize" and self._frontend.counts_by_scan(client.database):
            pass  # no node has a count of one region's regional keys
        elif not self._frontend.quorums.sharded:
            reply = await self._list_here(listing)
        elif name == b"dbsize" and (total := await self._counts.total(client.database, scope)) is not None:
            reply = encode(total)
        at_replicas = {b"dbsize": self._count, b"scan": self._scan, b"randomkey": self._random_key}[name]
        self._frontend.reply(client.id, reply or await at_replicas(listing))

    # -- at a node that holds every key

    async def _list_here(self, listing: _Listing) -> bytes | None:
        """None if this node is behind, has rolled back, or has not issued the cursor."""
        client, args, seconds = listing.client, listing.args, listing.seconds
        starts = not is_later_page(args)
        if not (starts or self._frontend.has_cursor(_cursor_in(args) or 0)):
            return None
        while starts and not client.flags & FLUSHING:
            if not (relayed := await self._fresh.list_elsewhere(args, seconds, client.database, client.protocol)):
                break
            if relayed[1] != PARTIAL or not listing.waits_for_resync():
                return self._relayed(args, *relayed)
        text, flags = request_in(client.database, args)
        began, reply = trio.current_time(), None
        while reply is None:
            with trio.move_on_after(seconds) as waiting:
                caught_up = not starts or await self._fresh.catch_up()
            if not waiting.cancelled_caught and caught_up:
                reply = await self._fresh.list_here(text, client.protocol, seconds, flags)
            if not self._remote.watchdog.defers_request(seconds, trio.current_time() - began):
                break
        if waiting.cancelled_caught:
            return NO_LEADER
        return b"-ERR the node is stopping; nothing was done\r\n" if reply == b"" else reply

    def _relayed(self, args: list[bytes], node: str, reply: bytes) -> bytes:
        """A scan that another region's node has begun goes on there, under a cursor of this node."""
        if args[0].lower() != b"scan" or not reply.startswith(b"*") or b"KEYED" in args[2::2]:
            return reply
        cursor, keys = _scanned(reply)
        return reply if cursor == b"0" else self._page(0, Scan(((node, self._bitmap(self._all)),), cursor), keys)

    # -- at a replica of each partition

    def _shares(
        self, listing: _Listing, partitions: Iterable[int], without: Collection[str] = ()
    ) -> dict[str, frozenset[int]] | None:
        """Which node lists which partitions: above ONE their leaders, which have all acknowledged writes."""
        return self._coordination.shares(partitions, without=without, at_leaders=listing.level > Level.ONE)

    async def _ask(
        self, listing: _Listing, node: str, bitmap: bytes, words: list[bytes], protocol: int = 2
    ) -> bytes | None:
        while True:
            reply = await self._fresh.ask(
                node, words, listing.seconds, fresh=bitmap if listing.level > Level.ONE else None,
                database=listing.client.database, protocol=protocol, needs_whole=not listing.client.flags & FLUSHING,
            )  # fmt: skip
            if reply != PARTIAL or not listing.waits_for_resync():
                return reply

    async def _count(self, listing: _Listing) -> bytes:
        async def count_at(node: str, share: frozenset[int]) -> bytes | None:
            bitmap, cursor, total = self._bitmap(share), b"0", 0
            while not listing.client.closed:
                words = [b"SCAN", cursor, b"COUNT", b"%d" % SCAN_KEYS_MAX, b"PARTITIONS", bitmap, b"TALLY"]
                if not (reply := await self._ask(listing, node, bitmap, words)) or reply.startswith(b"-"):
                    return reply
                cursor, number = _scanned(reply)
                total += decode(number)
                if cursor == b"0":
                    return encode(total)
            return GONE

        async with self._counting:
            with suppress(Unavailable):
                at_leaders = listing.level > Level.ONE
                replies = await self._fresh.cover(listing.partitions, count_at, listing.seconds, at_leaders=at_leaders)
                errors = [reply for reply in replies if reply.startswith(b"-")]
                return errors[0] if errors else encode(sum(map(decode, replies)))
        return GONE

    async def _random_key(self, listing: _Listing) -> bytes:
        """Ask the nodes in random order, until one has a key."""
        for _ in range(ATTEMPTS_MAX):
            if listing.client.closed or (shares := self._shares(listing, listing.partitions)) is None:
                break
            for node in random.sample(list(shares), len(shares)):
                reply = await self._random_key_at(listing, node, self._bitmap(shares[node]))
                if reply is None or reply.startswith(UNSERVED):
                    break
                if reply != encode(None):
                    return reply
            else:
                return encode(None, listing.client.protocol)
        return GONE

    async def _random_key_at(self, listing: _Listing, node: str, bitmap: bytes) -> bytes | None:
        """A node picks among all that it stores, which includes partitions that it follows with a lag.

        If their leader has deleted the pick, or it is outside a cluster client's shard, the node lists a key of its
        own share instead.
        """
        key_map, database = self._frontend.key_map, listing.client.database
        reply = await self._ask(listing, node, bitmap, listing.args)
        if reply is None or reply.startswith(b"-") or (key := decode(reply)) is None:
            return reply
        if self._coordination.partition_of(key_map.stored(database, key)) in listing.partitions:
            text, flags = request_in(key_map.view(database), [b"EXISTS", key])
            self._frontend.wake_up()  # an idle follower has no other reason for the tick that forwards it
            if await self._remote.run_anywhere(text, listing.level, 2, listing.seconds, flags=flags) == encode(1):
                return reply
        cursor = b"0"
        while True:
            reply = await self._ask(listing, node, bitmap, [b"SCAN", cursor, b"COUNT", b"1000", b"PARTITIONS", bitmap])
            if reply is None or reply.startswith(b"-"):
                return reply
            cursor, keys = _scanned(reply)
            if (found := reply_elements(keys)) or cursor == b"0":
                return random.choice(found) if found else encode(None)

    async def _scan(self, listing: _Listing) -> bytes:
        """Have the next keys listed by the node whose turn it is."""
        if (previous := _cursor_in(listing.args)) is None:
            return encode(Error("ERR invalid cursor"))
        if previous:
            if (scan := await self._cursors.find(previous, self._timeout_seconds)) is None:
                return UNKNOWN_CURSOR
        elif shares := self._shares(listing, listing.partitions):
            scan = Scan(tuple((node, self._bitmap(share)) for node, share in shares.items()))
        else:
            return GONE
        node, bitmap = scan.nodes[0]
        words = [b"SCAN", scan.cursor, *listing.args[2:], b"PARTITIONS", bitmap]
        reply = await self._ask(listing, node, bitmap, words, listing.client.protocol)
        if reply is None or reply.startswith(UNSERVED):
            rest = self._without(listing, scan, bytes.fromhex(reply.split()[-1].decode()) if reply else bitmap)
            return GONE if rest is None else self._page(previous, rest, encode([]))
        if reply.startswith(b"-"):
            return reply
        cursor, keys = _scanned(reply)
        return self._page(previous, Scan(scan.nodes, cursor) if cursor != b"0" else Scan(scan.nodes[1:]), keys)

    def _without(self, listing: _Listing, scan: Scan, lost: bytes) -> Scan | None:
        """The first node goes on without the `lost` partitions. They begin anew elsewhere, so keys may come twice."""
        node, bitmap = scan.nodes[0]
        refused = (*scan.refused, node)
        shares = self._shares(listing, partitions_in(lost), refused)
        if shares is None or len(refused) >= ATTEMPTS_MAX:
            return None
        later = {other: partitions_in(its) for other, its in scan.nodes[1:]}
        for other, share in shares.items():
            later[other] = later.get(other, frozenset()) | share
        nodes = tuple((other, self._bitmap(share)) for other, share in later.items())
        kept = bytes(each & ~other for each, other in zip(bitmap, lost, strict=True))
        return Scan(((node, kept), *nodes), scan.cursor, refused) if any(kept) else Scan(nodes, refused=refused)

    def _page(self, previous: int, rest: Scan, keys: bytes) -> bytes:
        number = self._cursors.add(rest, previous) if rest.nodes else 0
        return b"*2\r\n%s%s" % (encode(b"%d" % number), keys)

    def _bitmap(self, partitions: Iterable[int]) -> bytes:
        return bitmap_of(partitions, self._coordination.partitions)

    @property
    def _all(self) -> range:
        return range(self._coordination.partitions)


def _cursor_in(args: list[bytes]) -> int | None:
    """The cursor of a SCAN; None if it is no 64-bit number."""
    digits = args[1].lstrip(b"0") or b"0"
    return int(digits) if digits.isdigit() and len(digits) <= 20 and int(digits) < 1 << 64 else None


def _scanned(reply: bytes) -> tuple[bytes, bytes]:
    """The cursor in a reply to SCAN, and its keys, encoded."""
    cursor, keys = reply_elements(reply)
    return decode(cursor), keys
