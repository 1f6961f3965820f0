"""Starts a listing only at a node that has every acknowledged write of the listed partitions.

That is their leader under a valid lease, or a follower that has applied the leader's positions (Raft's ReadIndex).
Later pages of a cursor need no check: a scan only promises the keys that exist from its start to its end. Every page
waits until the writes that it shows are committed.

While a resync may show part of a transaction, another region lists, once it has this one's writes. If none can, the
reply is PARTIAL, and the listing is tried again for as long as its client waits.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
import trio

from everwrite.crdt.clock import merge
from everwrite.errors import ProtocolError, Unavailable, translating
from everwrite.server.common.placement.ring import bitmap_of
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.spawning import map_concurrently
from everwrite.server.replication.leadership.replica_sets import decode_mask
from everwrite.server.replication.protocol.wire.messages import Mask, Vector
from everwrite.server.replication.protocol.wire.request_flags import CONTEXT
from everwrite.server.replication.protocol.wire.request_kinds import COMMANDS, LISTING
from everwrite.server.requests.rpc.remote import request_in
from everwrite.server.requests.rpc.rpc import InTurn, Request, call_peers
from everwrite.server.requests.scatter.missed_keys import MissedKeys, MissedRequest

if TYPE_CHECKING:
    from everwrite.server.replication.leadership.commit_gate import Awaited
    from everwrite.server.replication.leadership.machine import Leases
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.rpc.remote import Remote
    from everwrite.server.requests.sessions.whole_reads import WholeReads

__all__ = ["NO_LEADER", "PARTIAL", "UNSERVED", "FreshListings", "is_later_page"]

NO_LEADER: Final = (
    b"-UNAVAILABLE no leader has confirmed that this listing would be current; try again (required 1, alive 0)\r\n"
)
PARTIAL: Final = (
    b"-LOADING this region is getting another one's transactions key by key, and no region can list in its place; "
    b"try again, or ask for the level ONE\r\n"
)
UNSERVED: Final = b"-UNSERVED "
POLL_SECONDS: Final = 0.01
# How long a follower waits for the leader's positions. It then asks again, since the leader may have changed.
POSITIONS_SECONDS: Final = 0.75
# How long a follower tries to reach those positions. After that the leader lists.
CATCH_UP_SECONDS: Final = 0.25
# The part of a request's time that it may wait for a leader; the rest is for the answer.
WAITING_PART: Final = 0.95


class _Run(msgspec.Struct, array_like=True, frozen=True, tag=1):
    partitions: Mask
    command: bytes
    protocol: Annotated[int, msgspec.Meta(ge=2, le=3)]
    flags: int
    database: int = 0
    after: Vector | None = None  # from another region: its positions
    is_later_page: bool = False
    needs_whole: bool = True


class _Positions(msgspec.Struct, array_like=True, frozen=True, tag=2):
    pass


_REQUESTS: Final[msgspec.msgpack.Decoder[_Run | _Positions | MissedRequest]] = msgspec.msgpack.Decoder(
    _Run | _Positions | MissedRequest
)
_VECTOR: Final[msgspec.msgpack.Decoder[Vector]] = msgspec.msgpack.Decoder(Vector)


def is_later_page(words: Sequence[bytes]) -> bool:
    """Whether a listing command goes on from a cursor."""
    return words[0].lower() == b"scan" and bool(words[1].strip(b"0"))


class FreshListings:
    """Runs listings. `quorum_positions()` gives a majority's log positions, or None if too few nodes answer.

    `stand_ins(database)` gives the nodes of other regions that list the same keys; None if no resync brings those.
    """

    def __init__(
        self,
        leases: Leases,
        coordination: Coordination,
        remote: Remote,
        *,
        missed: MissedKeys,
        arrivals: Arrivals,
        applied: Callable[[], Mapping[int, int]],
        quorum_positions: Callable[[], Awaitable[Mapping[int, int] | None]],
        whole_reads: WholeReads,
        stand_ins: Callable[[int], Sequence[str] | None],
    ) -> None:
        self._leases, self._coordination, self._remote = leases, coordination, remote
        self._missed, self._arrivals, self._quorum_positions = missed, arrivals, quorum_positions
        self._applied, self._whole_reads, self._stand_ins = applied, whole_reads, stand_ins

    async def ask(
        self,
        node: str,
        words: list[bytes],
        seconds: float,
        *,
        fresh: bytes | None,
        database: int,
        protocol: int,
        needs_whole: bool = True,
    ) -> bytes | None:
        """Have `node` run a listing command. Returns its reply, or None if there is none.

        `fresh`: a bitmap of the partitions that it has to lead; it answers UNSERVED for those with another leader.
        """
        text, flags = request_in(database, words)
        is_far = "/" in node  # where a scan goes on that `list_elsewhere` has begun
        if fresh is None and not is_far:
            outcome = await self._remote.ask(node, COMMANDS, text, seconds, protocol=protocol, flags=flags)
        else:
            request = _Run(fresh or b"", text, protocol, flags, database, None, is_later_page(words), needs_whole)
            outcome = await self._remote.ask(node, LISTING, msgspec.msgpack.encode(request), seconds)
        return outcome.data or None

    async def cover(
        self,
        partitions: Iterable[int],
        ask: Callable[[str, frozenset[int]], Awaitable[bytes | None]],
        seconds: float,
        *,
        at_leaders: bool,
    ) -> list[bytes]:
        """The replies to `ask(node, share)` from nodes that cover each partition once. Raises `Unavailable`."""
        replies, failed, left = [], set[str](), set(partitions)
        # One timeout may pass at a leader that has stalled, and another at its successor.
        deadline = trio.current_time() + 2 * seconds

        async def take(node: str, share: frozenset[int]) -> None:
            nonlocal deadline
            reply = await ask(node, share)
            is_served = reply is not None and not reply.startswith(UNSERVED)
            if is_served or not failed:
                deadline = max(deadline, trio.current_time() + seconds)  # a count takes many requests
            if reply is not None and is_served:
                replies.append(reply)
                left.difference_update(share)
            else:
                failed.add(node)

        shares_of = partial(self._coordination.shares, at_leaders=at_leaders)
        while left:
            if failed:
                await trio.sleep(POLL_SECONDS)
            # A node that has failed may serve its partitions by now.
            shares = shares_of(left, without=failed) or shares_of(left)
            if shares is None or trio.current_time() > deadline:
                raise Unavailable.counted("the replicas of some keys are unreachable")
            await map_concurrently(lambda share: take(*share), shares.items())
        return replies

    async def gather(
        self,
        command: Callable[[bytes], list[bytes]],
        seconds: float,
        *,
        at_leaders: bool,
        database: int,
        is_patient: Callable[[], bool],
    ) -> list[bytes]:
        """The RESP3 replies of nodes that cover each partition once. Raises `Unavailable`.

        `command(bitmap)` gives the listing of some partitions; the bitmap is empty if one node lists all.
        `is_patient()`: whether the client waits for a resync beyond `seconds`.
        """
        count, deadline = self._coordination.partitions, trio.current_time() + seconds * WAITING_PART

        def waits() -> bool:
            return trio.current_time() < deadline or is_patient()

        async def ask(node: str, share: frozenset[int]) -> bytes | None:
            bitmap = bitmap_of(share, count)
            words = command(b"" if self._coordination.holds_all_keys and len(share) == count else bitmap)
            fresh = bitmap if at_leaders else None
            while True:
                reply = await self.ask(node, words, seconds, fresh=fresh, database=database, protocol=3)
                # A shard waits by itself. An unsharded region looks for a stand-in again.
                if reply != PARTIAL or self._coordination.holds_all_keys or not waits():
                    return reply

        while True:
            if at_leaders and (relayed := await self.list_elsewhere(command(b""), seconds, database, 3)):
                replies = [relayed[1]]
            else:
                replies = await self.cover(range(count), ask, seconds, at_leaders=at_leaders)
            if PARTIAL not in replies or not waits():
                return replies

    async def list_elsewhere(
        self, command: list[bytes], seconds: float, database: int, protocol: int
    ) -> tuple[str, bytes] | None:
        """The node of another region that has run a listing, and its reply; or no node, and an error.

        None: this region lists itself.
        """
        if not self._whole_reads.is_checking() or (nodes := self._stand_ins(database)) is None:
            return None
        if await self._whole_reads.settle_all(POLL_SECONDS):
            return None
        with trio.move_on_after(seconds * WAITING_PART) as waiting:
            can_relay = nodes and await self.catch_up()
        if waiting.cancelled_caught:
            return "", NO_LEADER
        if can_relay:
            after = dict(self._applied())
            text, flags = request_in(database, command)
            payload = msgspec.msgpack.encode(_Run(b"", text, protocol, flags, database, after))
            request = Request(self._remote.ask, LISTING, payload, bytes, seconds)
            if answers := (await call_peers(request, InTurn(lambda: nodes))).answers:
                return answers.popitem()
        return ("", PARTIAL) if await self.must_wait(database) else None

    async def must_wait(self, database: int) -> bool:
        """Whether a listing could show part of a transaction whose rest is on its way, even after a short wait."""
        if not self._whole_reads.is_checking() or self._stand_ins(database) is None:
            return False
        return not await self._whole_reads.settle_all(CATCH_UP_SECONDS) and self._whole_reads.is_supplied

    async def _may_stand_in(self, database: int, after: Mapping[int, int]) -> bool:
        """Whether this node soon has whole transactions, and the writes of the region that asks."""
        with trio.move_on_after(POSITIONS_SECONDS):
            await self._arrivals.reach_writes(after)
            if await self.catch_up() and await self._whole_reads.settle_all(POLL_SECONDS):
                return bool(self._stand_ins(database))
        return False

    async def catch_up(self) -> bool:
        """Wait until this node, which holds every key, has all acknowledged writes. False: the leader has to list.

        It waits for as long as there is no leader.
        """
        while not self._leads(self._all):
            if (positions := await self._acknowledged()) is not None:
                with trio.move_on_after(CATCH_UP_SECONDS):
                    await self._arrivals.reach(positions)
                    return True
                return False
            await trio.sleep(POLL_SECONDS)
        return True

    async def _acknowledged(self) -> Mapping[int, int] | None:
        """Positions that cover all acknowledged writes; None if they cannot be learned now."""
        shown = self._leases.shown
        leader = next((node for node, partitions in shown.leaders if partitions == self._all), None)
        if leader is not None:
            outcome = await self._remote.ask(leader, LISTING, msgspec.msgpack.encode(_Positions()), POSITIONS_SECONDS)
            if outcome.data is not None:
                with suppress(msgspec.DecodeError):
                    return _VECTOR.decode(outcome.data)
        elif (shown.leaders or shown.relays) and not self._coordination.recovering:
            return await self._quorum_positions()
        return None

    async def serve(self, payload: bytes, seconds: float) -> bytes:
        """Answer a LISTING request. Raises `ProtocolError` for a malformed one, or `Unavailable`."""
        with translating(msgspec.DecodeError, ProtocolError, "malformed listing request: "):
            request = _REQUESTS.decode(payload)
        if isinstance(request, MissedRequest):
            return self._missed.serve(request)
        if isinstance(request, _Positions):
            if await self._led_elsewhere(self._all):
                return b""
            fetched = self._missed.known if self._leases.shown.catching_up else {}
            return msgspec.msgpack.encode(merge(self._leases.known(), fetched))
        partitions, flags = decode_mask(request.partitions), request.flags & CONTEXT
        list_here = partial(self.list_here, request.command, request.protocol, seconds, flags, partitions)
        if request.after is not None:
            if await self._may_stand_in(request.database, request.after) and (reply := await list_here()):
                return reply
            raise Unavailable("this node cannot list for another region", required=1, alive=0)
        if not request.is_later_page:
            if refusal := await self._await_lease(request.partitions, seconds):
                return refusal
            if request.needs_whole and await self.must_wait(request.database):
                return PARTIAL
        return NO_LEADER if (reply := await list_here()) is None else reply

    async def _await_lease(self, partitions: bytes, seconds: float) -> bytes | None:
        """Wait until this node has all acknowledged writes of the partitions in a bitmap, or return the refusal."""
        with trio.move_on_after(seconds * WAITING_PART) as waiting:
            others = await self._led_elsewhere(decode_mask(partitions))
        if waiting.cancelled_caught:
            return NO_LEADER
        # The sender may be unable to reach the leader.
        if others and not (self._coordination.holds_all_keys and await self.catch_up()):
            bitmap = others.to_bytes(len(partitions), "little")
            return b"-UNSERVED this node does not lead the partitions %s\r\n" % bitmap.hex().encode()
        return None

    async def list_here(
        self, command: bytes, protocol: int, seconds: float, flags: int, partitions: int = 0
    ) -> bytes | None:
        """Run a listing of `partitions` (0: all), and wait until the writes that it may show are committed.

        Returns None if they were rolled back or `seconds` have passed, and b"" if the node is stopping.
        """
        commits = self._remote.commits
        before = commits.upto({}, 0)
        reply = await self._remote.run_here(command, Level.ONE, protocol, seconds, flags=flags)
        return (reply or b"") if await commits.committed(self.shown_writes(before, partitions), seconds) else None

    def shown_writes(self, before: Awaited | None, partitions: int = 0) -> Awaited | None:
        """The writes that a listing may have shown. `before` is from `CommitWaits.upto` at its start."""
        awaited = self._remote.commits.upto(self._applied(), partitions or self._all)
        if before is not None and awaited is not None:
            awaited.rollbacks = before.rollbacks
        return awaited

    @property
    def leads_all(self) -> bool:
        """Whether this node may list every partition at once."""
        return self._leads(self._all) and not self._whole_reads.is_checking()

    async def _led_elsewhere(self, partitions: int) -> int:
        """Wait until this node may list all of `partitions` (returns 0), or other nodes lead some (returns those)."""
        while not self._leads(partitions):
            # Sleeping first also paces a sender that has not heard of the new leader yet.
            await trio.sleep(POLL_SECONDS)
            shown = self._leases.shown
            if others := partitions & sum(mask for _, mask in (*shown.leaders, *shown.relays)):
                return others
        return 0

    def _leads(self, partitions: int) -> bool:
        shown = self._leases.shown
        if partitions & self._missed.incomplete():
            self._missed.request()
            return False
        return not shown.leased or (not partitions & ~shown.leading and trio.current_time() < shown.until)

    @property
    def _all(self) -> int:
        return (1 << self._coordination.partitions) - 1
