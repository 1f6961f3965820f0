"""A node's live ownership table: it follows moves and drains, tells its subscribers, and passes them to other nodes.

forwarding/ routes writes by it. mover.py and drain_switch.py change it.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.crdt.clock import merge
from everwrite.errors import Unavailable
from everwrite.replica.store import take_timestamp
from everwrite.server.common.settings.effective_rules import Home
from everwrite.server.common.util.cadence import beat_after, next_poll
from everwrite.server.common.util.spawning import map_concurrently
from everwrite.server.replication.protocol.wire.request_kinds import MOVE_HOME
from everwrite.server.requests.connections.connection import get_monotonic_ns
from everwrite.server.requests.homes.home_table import ARRIVING, HomeTable, Stage
from everwrite.server.requests.homes.moves import Fence, Move, database_with, name_of
from everwrite.server.requests.rpc.rpc import InTurn, Request, call_peers, everybody

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.protocol.wire.messages import Hello
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.rpc.remote import Remote

__all__ = ["LOOK_SOON_SECONDS", "MOVE_SECONDS", "POSITIONS_DECODER", "UNDO_SECONDS", "Homes", "Moving", "refused"]

# How often is looked for what others have written down of moves, and while writes wait for one.
LOOK_SECONDS: Final = 1.0
LOOK_SOON_SECONDS: Final = 0.05
# For all nodes of a region to hear of a move.
MOVE_SECONDS: Final = 10.0
# An undo outlives its request. It needs its own limit, because calls no longer time out once the node stops.
UNDO_SECONDS: Final = 3 * MOVE_SECONDS

POSITIONS_DECODER: Final = msgspec.msgpack.Decoder(dict[int, int])


class Moving(msgspec.Struct, array_like=True, frozen=True):
    """To a node of each region: go by a move, and have all nodes there do so. `force`: but for those that are away."""

    move: Move
    force: bool
    passed_on: bool = False


class Homes:
    """Keeps `table` current, and serves the moves that other nodes send.

    `regions()` gives the other regions with their reachable nodes, `neighbours()` all other nodes of this one, and
    `data_nodes(region)` those of a region that was not expelled. `changed` gets the table's `routes` and `orders`.
    `leases_changed` gets their lapsed forms and the `get_monotonic_ns` from which these apply, or 0 for never. `joined`
    is called after a write to the store.
    """

    def __init__(
        self,
        store: Database,
        table: HomeTable,
        arrivals: Arrivals,
        coordination: Coordination,
        remote: Remote,
        *,
        regions: Callable[[], Mapping[str, Sequence[str]]],
        neighbours: Callable[[], Sequence[str]],
        data_nodes: Callable[[str], Sequence[str]],
        changed: Callable[[Mapping[bytes, int], Mapping[bytes, int]], object],
        leases_changed: Callable[[Mapping[bytes, int], Mapping[bytes, int], int], object],
        joined: Callable[[], object],
    ) -> None:
        self.table, self.region, self.regions, self.data_nodes = table, table.region, regions, data_nodes
        self.home_of, self.home_of_all, self.has_own = table.home_of, table.home_of_all, table.has_own
        # Called after each change of the table, before any request is answered.
        self.followers: list[Callable[[], object]] = []
        self._store, self._arrivals, self._coordination, self._remote = store, arrivals, coordination, remote
        self._neighbours, self._joined = neighbours, joined
        self._changed, self._leases_changed = changed, leases_changed
        # How many writes wait for a home to be another one, what tells them, and the pause until `run` looks again.
        self._waiting = 0
        self._moved = trio.Event()
        self._pause = trio.CancelScope()
        remote.servers[MOVE_HOME] = self._serve_move
        changed(self.table.routes(), self.table.orders)

    async def run(self) -> None:
        """Follow moves, until cancelled."""
        while True:
            self.refresh()
            # A change of the table ends the pause, since it may bring another cut.
            with trio.CancelScope() as self._pause:
                if self._waiting or self.table.guards or ARRIVING in self.table.numbers.values():
                    self._pause.deadline = beat_after(LOOK_SOON_SECONDS if self._waiting else LOOK_SECONDS)
                    await self._arrivals.reach(*self.table.awaited())
                else:
                    await next_poll(LOOK_SECONDS)  # moves arrive in logs, or are announced

    def refresh(self) -> None:
        """Apply what has changed in the table or the log."""
        if self.table.refresh():
            self._tell_changed()

    def apply_stored(self) -> None:
        """Apply and replicate what was written to the table or the store."""
        self.table.refresh()
        self._tell_changed()
        self._joined()

    async def table_changed(self) -> None:
        """Wait for the next change of the table."""
        await self._moved.wait()

    async def await_table(self, holds: Callable[[], bool], seconds: float) -> bool:
        """Whether a condition on the table comes to hold in time."""
        with trio.move_on_after(seconds):
            while not holds():
                with trio.move_on_after(LOOK_SOON_SECONDS):  # marks arrive unannounced
                    await self._moved.wait()
                self.refresh()
        return holds()

    def _tell_changed(self) -> None:
        self._changed(self.table.routes(), self.table.orders)
        for follower in self.followers:
            follower()
        until_ns = 0
        if self.table.expires_at < math.inf:
            # In this order a pause between the two readings shortens the lease.
            until_ns = max(1, get_monotonic_ns() + int((self.table.expires_at - trio.current_time()) * 1e9))
        self._leases_changed(self.table.lapsed_routes(), self.table.lapsed_orders, until_ns)
        self._pause.cancel()
        self._moved.set()
        self._moved = trio.Event()

    async def wait_for_move(self) -> None:
        """Wait until something has another home, or may be written there now."""
        self._waiting += 1
        self._pause.deadline = min(self._pause.deadline, trio.current_time() + LOOK_SOON_SECONDS)
        try:
            await self._moved.wait()
        finally:
            self._waiting -= 1

    def is_home(self, key: bytes) -> bool:
        """Whether this region is the home of a key's bucket or database, so that no other one writes it."""
        homes = self.table.moves(filter(key.startswith, self.table.numbers))
        return bool(homes) and (homes[-1][0].region, homes[-1][1]) == (self.region, True)

    # -- moves ------------------------------------------------------------------------------------

    def shown(self) -> list[dict[str, Any]]:
        """The home of each bucket that has one, as /v1/homes shows it."""
        self.refresh()
        return [
            {
                "prefix": move.prefix.decode(errors="backslashreplace"),
                "database": database_with(move.prefix),
                "region": move.region or None,
                "moved_ms": move.epoch >> 16 or None,
                "failover": "automatic" if move.voters else "manual",
                "moving": move.cut is None,
                "sealing": self.table.lacks_adoption(move),
                "written_here": here,
            }
            for move, here in self.table.moves()
        ]

    def by_name(self) -> dict[str, str]:
        """The home of each bucket and database that has one, by its `name_of`."""
        self.refresh()
        return {name_of(move.prefix): move.region for move, _ in self.table.moves() if move.region}

    def current(self) -> dict[bytes, Home]:
        """The homes of buckets and databases by stored prefix, for the effective rules."""
        self.refresh()
        return {
            move.prefix: Home(move.region, False if self.table.is_manual(move) else bool(move.next_voters) or None)
            for move, _ in self.table.moves()
            if move.region is not None
        }

    async def spread(self, move: Move) -> None:
        """Tell a complete move to the reachable nodes."""
        await self.tell_all(move, {self.region, *self.regions()}, force=True)

    async def announce(self, move: Move) -> None:
        """As `spread`. Raises `Unavailable` if there is a newer move."""
        await self.spread(move)
        if self.table.newest(move.prefix).order[:2] != move.order[:2]:
            raise refused("the same home was moved concurrently")

    def reachable(self) -> dict[str, set[str]]:
        """The regions that this node reaches, with its own, and the names of their nodes to which it has links."""
        linked = {
            region: {each.rpartition("/")[2] for each in nodes} for region, nodes in self.regions().items() if nodes
        }
        return linked | {self.region: {self._coordination.node, *self._coordination.living_neighbours()}}

    def unmarked(self, move: Move, fence: Fence, stage: Stage, region: str) -> set[str]:
        """The data nodes of a region that are not known to have reached a stage of a fence."""
        stores = self.table.stores_of(region).items()
        return {*self.data_nodes(region)} - {
            node for at, node in stores if self.table.has_reached(move, fence, stage, at)
        }

    async def await_repair(self, prefix: bytes, region: str, *, every_node: bool = False, merges: bool = False) -> None:
        """Wait until the nodes of a region have no late writes; with an empty one, of any. Raises `Unavailable`.

        Unless `every_node` counts, a minority may be down: it stays fenced. If it `merges`, the region may stay
        unrepaired if it has the only reachable copy of the keys.
        """

        def fenced() -> dict[str, set[str]]:
            move, found = self.table.newest(prefix), {}
            for fence in self.table.open_fences(move):
                left = self.unmarked(move, fence, "ended", name := fence.region)
                if not every_node and 2 * len(left) < len(self.data_nodes(name)):
                    left &= self.reachable().get(name, set())
                if left and fence.cut is not None and region in ("", name):
                    found[name] = left
            return found

        owner = self.table.writer_of(self.table.newest(prefix))
        if await self.await_table(lambda: not fenced(), MOVE_SECONDS * (fenced().keys() <= self.reachable().keys())):
            return
        name, nodes = min(fenced().items())
        others = sorted(self.reachable().keys() - {name, *self.table.drained()})
        if merges and not others:
            return
        remedy = "wait until it is up and repaired"
        if owner not in self.reachable():
            remedy = f"wait for {owner}, or " + (
                f"move the keys to {others[0]} first" if others else "add --force --merge"
            )
        raise refused(f"{name}/{min(nodes)} may still have late writes to {name_of(prefix)}: {remedy}")

    def merge_late_writes(self, prefix: bytes) -> None:
        """Let a leader serve although it has late writes behind the open fences of a prefix. They then take effect."""
        move = self.table.newest(prefix)
        for fence in self.table.open_fences(move):
            self.table.mark(move, fence, "merged", {})
        self._store.commit()
        self.apply_stored()

    def peer_greeted(self, hello: Hello) -> None:
        """Fence a peer's store before its log arrives."""
        self.table.greeted[hello.origin >> 16] = hello.region, hello.node
        if self.table.guards:
            self.refresh()

    def drop_drain(self, region: str) -> None:
        """End the drain of an expelled region, whose nodes take no part."""
        if self.drain_of(region) is not None:
            self.accept(Move(b"", take_timestamp(self._store), self._store.store_id, None, {}, region))

    def drained(self) -> dict[str, str]:
        """The regions that are drained, each with the one that writes for it."""
        self.refresh()
        return self.table.drained()

    def drain_of(self, region: str) -> Move | None:
        """The move by which a region is drained, if it is."""
        self.refresh()
        return self.table.drain_of(region)

    def has_ended(self, drain: Move) -> bool:
        """See `HomeTable.has_ended`."""
        self.refresh()
        return self.table.has_ended(drain)

    async def tell_all(self, move: Move, regions: Collection[str], *, force: bool) -> dict[int, int]:
        """Have all nodes of these regions go by a move. Returns what they have applied."""
        payload, applied, errors = msgspec.msgpack.encode(Moving(move, force)), [], {}

        async def tell(region: str) -> None:
            try:
                applied.append(
                    POSITIONS_DECODER.decode(await self.ask_region(region, MOVE_HOME, payload, MOVE_SECONDS))
                )
            except Unavailable as error:
                errors[region] = error

        await map_concurrently(tell, sorted(regions))
        if errors and not force:
            raise refused(f"all nodes must acknowledge the move, but {errors[min(errors)]}")
        return merge({}, *applied)

    async def ask_region(self, region: str, kind: int, payload: bytes, seconds: float) -> bytes:
        """What the first node of a region answers that does, each within so many seconds. Raises `Unavailable`."""
        nodes = [self._coordination.node] if region == self.region else self.regions().get(region, ())
        replies = await call_peers(Request(self._remote.ask, kind, payload, bytes, seconds), InTurn(lambda: nodes))
        if replies.first is not None:
            return replies.first
        reasons = [failure.refused or f"{node} gives no answer" for node, failure in replies.failures.items()]
        raise refused(reasons[-1] if reasons else f"region {region} can't be reached")

    def accept(self, move: Move, *, forced: bool = False) -> None:
        """Go by a move, also after a restart. Raises `Unavailable` if there is a newer one."""
        # What runs later is refused: commands look at the home right before they write.
        self.table.take(move)
        if forced and move.cut is None:
            self.table.forced.add(move.prefix)
        self.table.refresh()
        self._tell_changed()
        self._store.commit()
        self._joined()

    def cut_for(self, owner: str | None, applied: Mapping[str, Mapping[int, int]]) -> dict[int, int]:
        """This region's part of a cut, from the vectors of its nodes. Without a reachable `owner`, their merge."""
        if not (owner and self.table.is_sharded(self.region) and owner in self.reachable()):
            return merge({}, *applied.values())
        stored = {node: applied[node] for node in self.data_nodes(self.region) if node in applied}
        return self.table.cut_from(self.region, stored, owner)

    async def _serve_move(self, payload: bytes, seconds: float) -> bytes:
        """Go by a move, with all nodes of the region; how far they have come. Raises `Unavailable`."""
        asked = msgspec.msgpack.decode(payload, type=Moving)
        self.accept(asked.move, forced=asked.force)
        applied = dict(self._store.applied)
        passed_on = msgspec.msgpack.encode(replace(asked, passed_on=True))
        request = Request(self._remote.ask, MOVE_HOME, passed_on, POSITIONS_DECODER.decode, seconds / 2)
        replies = await call_peers(request, everybody(() if asked.passed_on else self._neighbours()))
        if replies.failures and not asked.force:
            node = min(replies.failures)
            why = replies.failures[node].refused or "can't be reached"
            raise refused(f"{node} {why}")
        owner = asked.move.region if asked.force and not asked.passed_on else None
        return msgspec.msgpack.encode(self.cut_for(owner, replies.answers | {self._coordination.node: applied}))


def refused(why: str) -> Unavailable:
    """The error of a request of which nothing was done."""
    return Unavailable(why, required=1, alive=0)
