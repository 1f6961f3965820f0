"""Commands that ask several nodes: listings, counts and WAIT.

A scan goes from node to node: each lists the partitions that it was asked for, so that no key comes twice.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from everwrite.server.commands.handlers.command_table import has_flag
from everwrite.server.commands.resp.decoding import decode
from everwrite.server.commands.resp.resp import Error, encode, reply_elements
from everwrite.server.common.placement.ring import bitmap_of, partitions_in
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.wire.request_kinds import WAIT
from everwrite.server.requests.rpc.remote import request_in
from everwrite.server.requests.rpc.rpc import Outcome
from everwrite.server.requests.scatter.key_counts import KeyCounts
from everwrite.server.requests.scatter.listings import Listings
from everwrite.server.requests.scatter.scan_cursors import Scan, ScanCursors

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.remote import Remote
    from everwrite.server.requests.scatter.fresh_listings import FreshListings

__all__ = ["Scatter"]

# Of a count: what a node walks over at a time, how many counts are under way, and how often one begins anew with
# partitions that have moved.
SCAN_KEYS_MAX: Final = 10_000
COUNTS_MAX: Final = 4
COUNT_ANEW_MAX: Final = 100
ATTEMPTS_MAX: Final = 16  # of RANDOMKEY or a page of a scan, while leaders change
UNSERVED: Final = b"-UNSERVED "
# Of the time that it is given, what a wait takes: the answer has to be there in time.
WAITED_PART: Final = 0.95
UNKNOWN_CURSOR: Final = Error(
    "ERR unknown cursor: it has expired, or its node is unreachable; start the scan again with cursor 0"
)
GONE: Final = Error("UNAVAILABLE no replica of some keys is reachable; try again (required 1, alive 0)")


@dataclass(slots=True)
class _Count:
    """A count of all keys: how many parts of it are under way, and what those that are done have found."""

    client: Client
    number: int
    database: int
    parts: int = 0
    total: int = 0
    anew: int = 0
    refused: set[str] = field(default_factory=set)
    failed: bool = False


class Scatter:
    """The handlers of those commands. They answer later, by `frontend.reply`.

    `wait(regions, seconds, done)` calls `done` with how many other regions hold all that this node has written by now,
    once so many do, or later. `wait_orphaned(node, regions, deadline, done, gone)` does so for a node that cannot be
    asked; see `OrphanWaits`.
    """

    def __init__(
        self,
        frontend: Frontend,
        coordination: Coordination,
        remote: Remote,
        listings: FreshListings,
        cursors: ScanCursors,
        *,
        timeout_seconds: float,
        wait: Callable[[int, float, Callable[[int], object]], object],
        wait_orphaned: Callable[[str, int, float, Callable[[int], object], Callable[[], bool]], object],
        wait_away: Callable[[int, int, float, Callable[[int], object]], object] | None = None,
        counts: KeyCounts | None = None,
        scope: Callable[[Client], frozenset[int] | None] = lambda _client: None,
    ) -> None:
        self._frontend = frontend
        self._coordination = coordination
        self._remote = remote
        self._listings = listings
        self._timeout_seconds = timeout_seconds
        self._cursors = cursors
        self._counting = 0
        self._counts_waiting: deque[Client] = deque()
        self._wait_here = wait
        self._wait_orphaned, self._wait_away = wait_orphaned, wait_away
        # The partitions that a client's listings cover, or None for all: see discovery/slot_map.py.
        self.scope = scope
        # Takes DBSIZE, and where this node holds every key also SCAN and RANDOMKEY.
        self.list_here: Listings | None = None
        if counts is not None:
            self.list_here = Listings(
                listings, frontend.reply, counts=counts, scope=scope, sharded=lambda: frontend.quorums.sharded,
                at_leaders=self.list_at_leaders, relayed=self._relayed, timeout_seconds=timeout_seconds,
            )  # fmt: skip
        remote.servers[WAIT] = self.wait
        self._commands: dict[bytes, Callable[[Client, list[bytes]], object]] = {
            b"dbsize": self._dbsize,
            b"scan": self._scan,
            b"randomkey": self._randomkey,
            b"waitaof": self._wait,
            b"wait": self._wait,
        }

    def __call__(self, client: Client, args: list[bytes]) -> None:
        """Begin a command of a client; it is owed the reply from now on."""
        name = args[0].lower()
        starts_listing = has_flag(args, "listing") and not b"".join(args[1:2]).strip(b"0")
        if name == b"dbsize" and self._frontend.counts_by_scan(client.database):
            # No node has a count of one region's regional keys.
            self._dbsize(client, args)
        elif (
            self.list_here is not None and starts_listing and (name == b"dbsize" or not self._frontend.quorums.sharded)
        ):
            self.list_here(client, args)
        else:
            self._commands[name](client, args)

    def list_at_leaders(self, client: Client, args: list[bytes]) -> None:
        """Take a listing back from `list_here`."""
        if not client.closed:
            self._commands[args[0].lower()](client, args)

    # -- other regions ----------------------------------------------------------------------------

    def _wait(self, client: Client, args: list[bytes]) -> None:
        """Wait for all nodes that ran writes of the client; each waits for all that it has written by now."""
        regions, seconds = int(args[1]), int(args[2]) / 1000
        number = client.id
        nodes = self._coordination.members_in(client.wrote_at | 1)
        counts: list[int] = []
        away = client.wrote_away

        def done(count: int) -> None:
            counts.append(count)
            if len(counts) == len(nodes) + bool(away):
                self._frontend.reply(number, encode([1, min(counts)] if args[0] == b"waitaof" else min(counts)))

        def answered(node: str, outcome: Outcome) -> None:
            if outcome.data is not None:
                done(int(outcome.data))
            elif self._coordination.holds_all_keys:
                self._wait_orphaned(node, regions, deadline, done, lambda: client.closed)
            else:
                done(0)

        deadline, living = trio.current_time() + seconds, self._coordination.living_neighbours()
        if away and self._wait_away is not None:
            self._wait_away(away, regions, seconds, done)
        for node in nodes:
            if node == self._coordination.node:
                self._wait_here(regions, seconds, done)
            elif node in living or not self._coordination.holds_all_keys:
                self._remote.call(node, WAIT, b"%d" % regions, seconds, partial(answered, node))
            else:
                answered(node, Outcome(None, sent=False))

    async def wait(self, payload: bytes, seconds: float) -> bytes:
        """How many other regions hold what this node has written by now, as digits."""
        over = trio.Event()
        counts: list[int] = []

        def done(count: int) -> None:
            counts.append(count)
            over.set()

        self._wait_here(int(payload), seconds * WAITED_PART, done)
        await over.wait()
        return b"%d" % counts[0]

    # -- all keys ---------------------------------------------------------------------------------

    def _shares(
        self, client: Client, partitions: Iterable[int] | None = None, *, without: Collection[str] = ()
    ) -> dict[str, frozenset[int]] | None:
        """Who lists which partitions: above the level ONE their leaders, which have all acknowledged writes."""
        partitions = self.scope(client) if partitions is None else partitions
        return self._coordination.shares(partitions, without=without, at_leaders=self._needs_leaders(client))

    def _needs_leaders(self, client: Client) -> bool:
        return (client.level or self._frontend.level_of_keys([])) > Level.ONE

    def _fresh(self, client: Client, bitmap: bytes, cursor: bytes = b"0") -> bytes | None:
        """The partitions that a node has to lead in order to list them from this cursor."""
        return bitmap if cursor == b"0" and self._needs_leaders(client) else None

    def _randomkey(self, client: Client, args: list[bytes], attempts: int = ATTEMPTS_MAX) -> None:
        """Ask the nodes in random order, until one has a key.

        A node picks among all that it stores, which includes partitions that it follows with a lag. If their leader
        has deleted the pick, or it is outside a cluster client's shard, the node lists a key of its own share instead.
        """
        scope, shares = self.scope(client), self._shares(client)
        nodes = random.sample(list(shares.items()), len(shares)) if shares else []
        level = client.level or self._frontend.level_of_keys([])
        number, protocol, database = client.id, client.protocol, client.database
        key_map = self._frontend.key_map
        seconds = client.take_patience(self._timeout_seconds)
        reply = partial(self._frontend.reply, number)

        def ask(words: list[bytes], then: Callable[[bytes], object]) -> None:
            def done(outcome: Outcome) -> None:
                if outcome.data and not outcome.data.startswith(UNSERVED):
                    (reply if outcome.data.startswith(b"-") else then)(outcome.data)
                elif attempts > 1 and not client.closed:
                    self._randomkey(client, args, attempts - 1)
                else:
                    reply(encode(GONE))

            node, share = nodes[-1]
            fresh = self._fresh(client, self._bitmap(share))
            self._listings.call(node, words, seconds, done, fresh=fresh, database=database)

        def ask_next() -> None:
            nodes.pop()
            if nodes:
                ask(args, picked)
            else:
                reply(encode(None, protocol))

        def picked(key: bytes) -> None:
            def checked(exists: bytes, _wrote_at: int) -> None:
                if exists == b":1\r\n":
                    reply(key)
                else:
                    list_share(b"0")

            name = decode(key)
            if name is None:
                ask_next()
            elif scope is not None and self._coordination.partition_of(key_map.stored(database, name)) not in scope:
                list_share(b"0")
            else:
                text, flags = request_in(key_map.view(database), [b"EXISTS", name])
                self._remote.run_commands(text, level, 2, seconds, checked, flags=flags)
                # A peer's answer arrives outside a tick, and an idle follower has no other reason for one.
                self._frontend.wake_up()

        def list_share(cursor: bytes) -> None:
            ask([b"SCAN", cursor, b"COUNT", b"1000", b"PARTITIONS", self._bitmap(nodes[-1][1])], listed)

        def listed(page: bytes) -> None:
            cursor, keys = _scanned(page)
            if found := reply_elements(keys):
                reply(random.choice(found))
            elif cursor != b"0":
                list_share(cursor)
            else:
                ask_next()

        if nodes:
            ask(args, picked)
        else:
            reply(encode(GONE))

    def _dbsize(self, client: Client, _args: list[bytes]) -> None:
        self._counts_waiting.append(client)
        self._count_next()

    def _count_next(self) -> None:
        while self._counts_waiting and self._counting < COUNTS_MAX:
            client = self._counts_waiting.popleft()
            if not client.closed:
                self._counting += 1
                count = _Count(client, client.id, client.database)
                self._count_parts(count, self.scope(client) or range(self._coordination.partitions))

    def _count_parts(self, count: _Count, partitions: Iterable[int], *, without: str = "") -> None:
        """Count the keys of these partitions, each at a node that answers for it."""
        wanted = frozenset(partitions)
        if without:
            count.anew += 1
            count.refused.add(without)
        shares = self._shares(count.client, wanted, without=count.refused)
        if shares is None and count.refused:
            # They may serve it by now.
            count.refused.clear()
            shares = self._shares(count.client, wanted, without={without})
        if shares is None or count.anew > COUNT_ANEW_MAX:
            count.failed = True
            shares = {}
        # Before the first one begins: it may be over at once.
        count.parts += len(shares) + 1
        for node, share in shares.items():
            self._count_on(count, node, self._bitmap(share), b"0", 0)
        self._part_counted(count, 0)

    def _count_on(self, count: _Count, node: str, bitmap: bytes, cursor: bytes, found: int) -> None:
        """Go on with a part of a count, of which so much was found."""

        def done(outcome: Outcome) -> None:
            moved = outcome.data is None or outcome.data.startswith(UNSERVED)
            if count.failed or count.client.closed or not (moved or (outcome.data or b"").startswith(b"*")):
                count.failed = True
                self._part_counted(count, 0)
            elif outcome.data is None or moved:
                # What was found of partitions that others count again must not count twice.
                rest = _unserved(outcome.data) if outcome.data else bitmap
                kept = bytes(each & ~other for each, other in zip(bitmap, rest, strict=True))
                self._count_parts(count, partitions_in(rest), without=node)
                if any(kept):
                    self._count_on(count, node, kept, b"0", 0)
                else:
                    self._part_counted(count, 0)
            else:
                after, number = _scanned(outcome.data)
                total = found + decode(number)
                if after == b"0":
                    self._part_counted(count, total)
                else:
                    self._count_on(count, node, bitmap, after, total)

        command = [b"SCAN", cursor, b"COUNT", b"%d" % SCAN_KEYS_MAX, b"PARTITIONS", bitmap, b"TALLY"]
        fresh = self._fresh(count.client, bitmap, cursor)
        self._listings.call(node, command, self._timeout_seconds, done, fresh=fresh, database=count.database)

    def _part_counted(self, count: _Count, found: int) -> None:
        count.parts -= 1
        count.total += found
        if count.parts == 0:
            self._counting -= 1
            self._frontend.reply(count.number, encode(GONE if count.failed else count.total))
            self._count_next()

    def _scan(self, client: Client, args: list[bytes]) -> None:
        number = client.id

        def go_on(scan: Scan | None) -> None:
            if scan is None:
                self._frontend.reply(number, encode(UNKNOWN_CURSOR))
            elif not client.closed:
                self._list(client, args, scan)

        if not args[1].strip(b"0"):
            if (shares := self._shares(client)) is None:
                self._frontend.reply(number, encode(GONE))
            else:
                go_on(Scan(tuple((node, self._bitmap(partitions)) for node, partitions in shares.items())))
        elif args[1].isdigit() and len(args[1]) <= 20:
            self._cursors.find(int(args[1]), self._timeout_seconds, go_on)
        else:
            self._frontend.reply(number, encode(Error("ERR invalid cursor")))

    def _list(self, client: Client, args: list[bytes], scan: Scan) -> None:
        """Have the next keys listed by the node whose turn it is."""
        node, bitmap = scan.nodes[0]
        number, seconds = client.id, client.take_patience(self._timeout_seconds)
        command = [b"SCAN", scan.cursor, *args[2:], b"PARTITIONS", bitmap]
        listed = partial(self._listed, int(args[1].lstrip(b"0") or 0))

        def done(outcome: Outcome) -> None:
            if outcome.data is None:
                # Others take its partitions over, from their beginning: keys may come twice.
                rest = self._shared_anew(client, scan, node)
                self._frontend.reply(number, encode(GONE) if rest is None else listed(rest, b"*0\r\n"))
            elif outcome.data.startswith(UNSERVED):
                rest = self._without_unserved(client, scan, _unserved(outcome.data))
                self._frontend.reply(number, encode(GONE) if rest is None else listed(rest, b"*0\r\n"))
            elif outcome.data.startswith(b"-"):
                self._frontend.reply(number, outcome.data)
            else:
                cursor, keys = _scanned(outcome.data)
                rest = Scan(scan.nodes, cursor) if cursor != b"0" else Scan(scan.nodes[1:])
                self._frontend.reply(number, listed(rest, keys))

        fresh = self._fresh(client, bitmap, scan.cursor)
        self._listings.call(
            node, command, seconds, done, fresh=fresh, database=client.database, protocol=client.protocol
        )

    def _shared_anew(self, client: Client, scan: Scan, lost: str) -> Scan | None:
        refused = (*scan.refused, lost)
        later = self._later(client, scan, scan.nodes[0][1], refused)
        return None if later is None else Scan(later, refused=refused)

    def _without_unserved(self, client: Client, scan: Scan, moved: bytes) -> Scan | None:
        """The first node goes on where it is, but without partitions that have moved: these begin anew elsewhere."""
        node, bitmap = scan.nodes[0]
        refused = (*scan.refused, node)
        later = self._later(client, scan, moved, refused)
        kept = bytes(each & ~other for each, other in zip(bitmap, moved, strict=True))
        if later is None or not any(kept):
            return None if later is None else Scan(later, refused=refused)
        return Scan(((node, kept), *later), scan.cursor, refused)

    def _later(
        self, client: Client, scan: Scan, partitions: bytes, without: Collection[str]
    ) -> tuple[tuple[str, bytes], ...] | None:
        """What comes behind the first node of a scan, with partitions that it leaves to others."""
        shares = self._shares(client, partitions_in(partitions), without=without)
        if shares is None or len(without) >= ATTEMPTS_MAX:
            return None
        later = {node: set(partitions_in(bitmap)) for node, bitmap in scan.nodes[1:]}
        for node, share in shares.items():
            later.setdefault(node, set()).update(share)
        return tuple((node, self._bitmap(frozenset(share))) for node, share in later.items())

    def _relayed(self, node: str, args: list[bytes], reply: bytes) -> bytes:
        """A scan that another region's node has begun goes on there, under a cursor of this node."""
        if args[0].lower() != b"scan" or not reply.startswith(b"*") or b"KEYED" in args[2::2]:
            return reply
        cursor, keys = _scanned(reply)
        rest = Scan(((node, self._bitmap(frozenset(range(self._coordination.partitions)))),), cursor)
        return reply if cursor == b"0" else self._listed(0, rest, keys)

    def _listed(self, previous: int, rest: Scan, keys: bytes) -> bytes:
        number = self._cursors.add(rest, previous) if rest.nodes else 0
        return b"*2\r\n%s%s" % (encode(b"%d" % number), keys)

    def _bitmap(self, partitions: frozenset[int]) -> bytes:
        return bitmap_of(partitions, self._coordination.partitions)


def _scanned(reply: bytes) -> tuple[bytes, bytes]:
    """The cursor in a reply to SCAN, and its keys, encoded."""
    cursor, keys = reply_elements(reply)
    return decode(cursor), keys


def _unserved(reply: bytes) -> bytes:
    """The bitmap of the partitions that a node has refused to list."""
    return bytes.fromhex(reply.split()[-1].decode())
