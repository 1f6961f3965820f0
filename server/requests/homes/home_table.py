"""The ownership table: which region writes which stored keys, as one node knows it. Sans-I/O.

Its rows are buckets, databases and regional instances. The configuration gives each its stored prefixes and its first
owner, and the newest move (moves.py) overrides that. A drained region writes nothing: its stand-in does.
Order rows (order_table.py) give a home only to the ordered commands of their keys.

Each node stores the moves that it was told in its own system entries, so that they survive a restart and replicate.
"""

import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple, TypeVar

import msgspec

from everwrite.api.database import Database
from everwrite.crdt.buckets import Buckets
from everwrite.crdt.clock import merge
from everwrite.crdt.database_keys import (
    DATABASES,
    database_number,
    database_of,
    database_prefix,
    instances_prefix,
    is_regional_id,
)
from everwrite.crdt.need import Guard
from everwrite.crdt.tokens import lack_of
from everwrite.errors import Unavailable
from everwrite.server.common.settings.instance_settings import Instance
from everwrite.server.common.settings.ordering import UNORDERED
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.residency import Residency
from everwrite.server.replication.protocol.stable_positions import lack_of_writes, missing_positions, stable_positions
from everwrite.server.requests.homes.moves import Fence, Move, Order, begin, is_of_instance, is_order, keys_prefix
from everwrite.server.requests.homes.order_table import ARRIVING, HERE, OWNED, OrderRows, order_routes

__all__ = ["ARRIVING", "HERE", "HomeTable", "Layout", "Stage"]

_ENTRIES: Final = b"home/"
_DRAINS: Final = b"drain/"

T = TypeVar("T")
# A fence is adopted and closed as a whole. In between each fenced store ends it, and each store is repaired.
# Once it is "merged", leaders may serve with its late writes.
Stage = Literal["adopted", "ended", "repaired", "closed", "merged"]
_NEVER: Final = (1 << 64) - 1


class Layout(NamedTuple):
    """What the configuration says: the stored prefixes of each instance, and those that nobody may write.

    `manual`: the databases whose `failover` is set to that.
    """

    instances: Mapping[Instance, Sequence[bytes]] = {}
    paused: Collection[bytes] = ()
    manual: Collection[bytes] = ()


class HomeTable:
    """The table of a node in `region`. `configured`: the home of each bucket. `clock` times the leases, in seconds.

    `residency` says which regions store the keys of each row; by default all do.
    """

    def __init__(
        self,
        store: Database,
        region: str,
        configured: Mapping[bytes, str],
        clock: Callable[[], float] = time.monotonic,
        *,
        residency: Residency | None = None,
        is_sharded: Callable[[str], bool] = lambda _region: False,
    ) -> None:
        self.residency = Residency.without_rules(region) if residency is None else residency
        self.is_sharded = is_sharded
        self._clock = clock
        self._store = store
        self.region = region
        self._moves = {prefix: Move(prefix, 0, 0, name, {}) for prefix, name in configured.items()}
        self._drains: dict[str, Move] = {}
        self._routes: dict[bytes, int] = {}
        self.ordering = UNORDERED  # it applies from the next `refresh`
        self.order_rows = OrderRows(UNORDERED, (), (), (), ())
        # The number of the home of each stored prefix's ordered commands, now and from `expires_at` on.
        self.orders: Mapping[bytes, int] = {}
        self.lapsed_orders: Mapping[bytes, int] = {}
        self._entries: dict[bytes, bytes] = {}
        self.names: list[str] = []  # of the homes, by their numbers
        self._buckets = self._lapsed = Buckets({})
        # By prefix: the move that this node has a lease for, and its end. They apply from the next `refresh`.
        self.leases: dict[bytes, tuple[Order, float]] = {}
        # The prefixes whose writes pause despite a lease, because no majority of their voters is heard.
        self.unheard: set[bytes] = set()
        # False on a node that executes no writes.
        self.needs_leases = True
        # The prefixes that are written here under a lease, and the end of the first of these leases.
        self._leased: list[bytes] = []
        self.expires_at = math.inf
        self._automatic: list[Move] = []
        # False while the node may have missed a move. It then owns only the `forced` prefixes and, once it has given
        # up waiting, regional instances.
        self.confirmed = True
        self.instances_resumed = False
        self.forced: set[bytes] = set()
        # By prefix: the last move whose first step this process has stored.
        self.begun: dict[bytes, tuple[int, int]] = {}
        # By prefix the number of its home; above HERE it isn't for this region to write such keys now.
        self.numbers: dict[bytes, int] = {}
        # The open fences by stored prefix.
        self.guards: dict[bytes, list[Guard]] = {}
        # By store id, the region and name of peers whose logs have yet to tell them.
        self.greeted: dict[int, tuple[str, str]] = {}
        # They answer `has_late_writes`.
        self.late_checks: list[Callable[[Move, bool], bool]] = []
        self.lay_out(Layout())
        self.refresh()

    def lay_out(self, layout: Layout) -> None:
        """Follow the configuration, from the next `refresh` on."""
        self.layout = layout
        self._instances = {each.move_prefix: each for each in layout.instances}
        self._defaults = {
            prefix: Move(prefix, 0, 0, each.writer, {})
            for prefix, each in self._instances.items()
            if not each.is_global
        }

    # -- keys -------------------------------------------------------------------------------------

    def home_of(self, key: bytes) -> str | None:
        """The region that writes of a key have to wait for, or go to; None: they are for this one to carry out."""
        lapsed = self._leased and self._clock() >= self.expires_at
        number = (self._lapsed if lapsed else self._buckets).level_of(key)
        return self.names[number] if number > HERE else None

    def home_of_all(self, keys: Iterable[bytes]) -> str | None:
        """The same of keys that are written together."""
        return next((home for key in keys if (home := self.home_of(key)) is not None), None)

    def order_home_of(self, keys: Iterable[bytes]) -> str | None:
        """The same for an ordered command, if no region executes all writes of its keys."""
        numbers = map(Buckets(self.lapsed_orders if self._clock() >= self.expires_at else self.orders).level_of, keys)
        return next((self.names[number] for number in numbers if HERE < number < OWNED), None)

    def has_own(self, key: bytes) -> bool:
        """Whether a key is regional, or its bucket or database has a home."""
        return self._buckets.level_of(key) > 0 or self.has_database_home(key)

    def has_database_home(self, key: bytes) -> bool:
        """Whether one region writes the whole database of a key."""
        database = database_of(key)
        if is_regional_id(database):
            return True
        return bool(database and self.newest(database_prefix(database_number(database))).region)

    def moves_of(self, keys: Iterable[bytes]) -> list[Move | None]:
        """The move that governs each stored key."""
        rows = [None, *(move for move in self._rows().values() if not is_order(move.prefix))]
        places = Buckets(self._by_stored_prefix({move.prefix: at for at, move in enumerate(rows) if move}, 0))
        return [rows[places.level_of(key)] for key in keys]

    def homes_of(self, keys: Sequence[bytes]) -> list[Move]:
        """The moves that a command on these keys waits for: those of their owners, or else their order rows."""
        if owners := [move for move in self.moves_of(keys) if move and move.region]:
            return owners
        rows = {self.order_rows.row_of(key) for key in keys} if self.orders else set()
        return [self.newest(prefix) for prefix in rows if prefix is not None]

    def obstacle(self, keys: Iterable[bytes]) -> str:
        """Why this region, the home of some of these keys, may not write them yet."""
        keys = list(keys)
        homes = self.homes_of(keys)
        paused = tuple(self.layout.paused)
        if any(map(self.has_late_writes, homes)):
            return "the leader of the key may have late writes of a former home (see `everwrite status`)"
        if any(key.startswith(paused) for key in keys) or any(is_of_instance(move.prefix) for move in homes):
            return "the database is being moved or changing its scope, or this node has just started"
        if any(move.region == self.region and self._lacks_lease(move) for move in homes):
            return f"{self.region}, the home of the key, has no lease from a majority of the regions"
        if any(map(self._is_unconfirmed, homes)):
            return (
                f"{self.region} has restarted, and too few regions have confirmed that it is still the home of the "
                "key (see `everwrite status`)"
            )
        if self.orders and not any(self.moves_of(keys)) and any(map(self.order_rows.is_vacant, keys)):
            return "ordered commands get their home once all regions are reachable"
        if len({move.region for move in homes}) > 1:
            return "its keys have different homes, which are being united"
        return f"{self.region} is becoming the home of the key, but still lacks writes from other regions"

    # -- moves ------------------------------------------------------------------------------------

    def newest(self, prefix: bytes) -> Move:
        """The newest move of a prefix."""
        return self._moves.get(prefix) or self._defaults.get(prefix) or Move(prefix, 0, 0, None, {})

    def writer_of(self, move: Move) -> str:
        """The region that executes the writes under a move; empty if every region does."""
        region = move.region or ""
        return self.drained().get(region, region) if move.is_at_own_region else region

    def is_manual(self, move: Move) -> bool:
        """Whether an operator has chosen manual failover. Moves of release 0.6 do not record that."""
        return move.manual or (move.prefix in self.layout.manual and not move.next_voters)

    def begin(self, prefix: bytes, region: str | None, timestamp: int, *, fenced: bool) -> Move:
        """The next move of a prefix, unfinished. `fenced`: keep the current owner's late writes apart."""
        before, fenced = self.newest(prefix), fenced and not is_order(prefix)
        fences = [msgspec.structs.replace(each, ends=self._ends_of(before, each)) for each in self.open_fences(before)]
        # A new row takes its keys from the row around it.
        writer = self.writer_of((self.moves_of([prefix])[0] if before.region is None else None) or before)
        move = begin(before, region, timestamp, self._store.store_id, fences, writer, fenced=fenced)
        if fenced and before.region and before.region != writer:
            # A region that was drained by force may be writing beside its stand-in. Fences are named by their epochs.
            return msgspec.structs.replace(move, fences=(*move.fences, Fence(before.region, move.epoch + 1)))
        return move

    def cut_from(self, region: str, applied: Mapping[str, Mapping[int, int]], owner: str) -> dict[int, int]:
        """The positions that every node of `owner` can reach, of those that a region's data nodes have `applied`.

        A node of a sharded region can pass on only its own log. Behind a fence, the owner adopts the rest as states.
        """
        newest = merge({}, *applied.values())
        if not self.is_sharded(region):
            return newest
        nodes = self.stores_of(region)
        written = {origin: at for origin, at in newest.items() if nodes.get(origin >> 16) in applied}
        common = {origin: min(each.get(origin, 0) for each in applied.values()) for origin in newest}
        # A new node gets these by its fills. Key states include the horizon, so a lower cut would taint them all.
        stable = {origin: min(at, newest.get(origin, 0)) for origin, at in stable_positions(self._store).items()}
        return {origin: at for origin, at in merge(common, stable).items() if at and region == owner} | written

    def must_be_in_sync(self, move: Move, home: str, region: str) -> bool:
        """Whether `region` could be elected after `home` by a voter that lacks keys of the move which both store."""
        if region == home:
            return False
        if move.has_witness:
            return True
        plan = self.residency.plan
        return not all(plan.can_relay(keys_prefix(move.prefix), home, each, region) for each in move.voters)

    def measured_regions(self, move: Move) -> list[str]:
        """The regions that `must_be_in_sync` to follow the home of a move."""
        return [region for region in move.voting_regions if self.must_be_in_sync(move, move.region or "", region)]

    def stores_of(self, region: str) -> dict[int, str]:
        """The node of each store id of a region."""
        places = self.greeted | {origin >> 16: place for origin, place in origin_names(self._store).items()}
        return {store_id: node for store_id, (its, node) in places.items() if its == region}

    def moves(self, rows: Iterable[bytes] | None = None) -> list[tuple[Move, bool]]:
        """The newest move of each bucket and database among `rows`, and whether this region may write its keys now."""
        listed = sorted(each for each in (self.numbers if rows is None else rows) if each and not is_of_instance(each))
        return [(self._moves[prefix], self.numbers[prefix] == HERE) for prefix in listed if not is_order(prefix)]

    def order_moves(self) -> list[Move]:
        """The newest move of each order row, as of the last `refresh`."""
        return [self._moves[prefix] for prefix, _ in self.order_rows.regions]

    def serves(self, move: Move) -> bool:
        """Whether this region may write under the newest move of a row now."""
        return self.numbers.get(move.prefix) == HERE

    def may_store(self, region: str, prefix: bytes) -> bool:
        """Whether the residency rules let a region be the home of a row."""
        return self.residency.keeps(region, keys_prefix(prefix))

    def known(self) -> list[Move]:
        """The newest move of each prefix and drain of each region, without the configured homes."""
        return [move for move in (*self._moves.values(), *self._drains.values()) if move.epoch]

    def automatic(self) -> list[Move]:
        """The newest moves that are automatic, as of the last `refresh`."""
        return self._automatic

    def holds_lease(self, move: Move) -> bool:
        """Whether this node has an unexpired lease for a move."""
        order, until = self.leases.get(move.prefix, (None, 0.0))
        return order == move.order and self._clock() < until

    def served(self) -> list[Move]:
        """The newest moves whose keys this node may write, unless they await an adoption."""
        return [m for m in self._moves.values() if self.writer_of(m) == self.region and self._has_taken_over(m)]

    def retired(self) -> list[Move]:
        """The moves without open fences that still give an owner to a generation which release 0.3 has replaced."""
        moves = (
            self.newest(each._replace(generation=each.previous).move_prefix)
            for each in self.layout.instances
            if not each.is_global and each.previous != each.generation
        )
        # Without `last_writer`, a move was stored by release 0.3 and has lost its fences.
        return [move for move in moves if move.region and move.last_writer and not self.open_fences(move)]

    def unconfirmed(self) -> list[Move]:
        """The moves whose writes wait for the table to be confirmed."""
        return [] if self.confirmed else [*filter(self._is_unconfirmed, self._rows().values())]

    def awaited(self) -> list[Mapping[int, int]]:
        """What has to be applied before this region may write keys whose home it is to be, of each prefix."""
        arriving = (self.newest(prefix) for prefix, number in self.numbers.items() if number == ARRIVING)
        return [missing for move in arriving if (missing := missing_positions(self._store, move.cut or {}))]

    def lacks_cut(self, move: Move) -> bool:
        """Whether a move is complete, and this node has yet to get writes from before it."""
        return move.cut is not None and not self._has_arrived(move)

    # -- fences -----------------------------------------------------------------------------------

    def mark(self, move: Move, fence: Fence, stage: Stage, positions: Mapping[int, int], store_id: int = 0) -> None:
        """Record that a fence or a store reaches a stage wherever `positions` are applied; durably after a commit."""
        self._store.system_set(_mark_name(move, fence, stage, store_id), msgspec.msgpack.encode(positions))

    def end_fences(self, move: Move, fences: Iterable[Fence]) -> bool:
        """Record that this store's writes are no longer late for these fences. Returns whether they were."""
        own = self._own_fences(move, fences)
        for fence in own:
            logs = {origin: at for origin, at in self._store.applied.items() if origin >> 16 == self._store.store_id}
            self.mark(move, fence, "ended", logs, self._store.store_id)
        return bool(own)

    def _own_fences(self, move: Move, fences: Iterable[Fence]) -> list[Fence]:
        own = [each for each in fences if each.region == self.region and self.needs_leases]
        return [each for each in own if not self.has_reached(move, each, "ended", self._store.store_id)]

    def open_fences(self, move: Move) -> list[Fence]:
        """The fences of a move from which late writes can still arrive here."""
        return [fence for fence in move.fences if not self._is_closed(move, fence)]

    def _is_closed(self, move: Move, fence: Fence) -> bool:
        if self.has_reached(move, fence, "closed"):
            return True
        if not (closed_at := self._marked_at(move, fence, "closed", 0)):
            return False
        # A store that joined later or was out of its ring has not held back the horizon, which taints every key state.
        if not 0 < self._marked_at(move, fence, "repaired", self._store.store_id) < closed_at:
            return True
        fenced, cut = self.stores_of(fence.region), fence.cut or {}
        return any(at > cut.get(each, 0) for each, at in stable_positions(self._store).items() if each >> 16 in fenced)

    def lacks_adoption(self, move: Move) -> bool:
        """Whether the owner has yet to adopt what the surviving regions hold beyond a fence."""
        return self.lacks_copy(move) or not all(self.has_reached(move, each, "adopted") for each in move.fences)

    def lacks_copy(self, move: Move) -> bool:
        """Whether a move that release 0.3 has stored still waits for its new generation."""
        return move.seal_ms > (self._instances[move.prefix].sealed_ms if move.prefix in self._instances else 0)

    def has_reached(self, move: Move, fence: Fence, stage: Stage, store_id: int = 0) -> bool:
        """Whether a `mark` applies here."""
        stored = self._store.system_get(_mark_name(move, fence, stage, store_id))
        return stored is not None and not lack_of(self._store.applied, msgspec.msgpack.decode(stored))

    def has_late_writes(self, move: Move, *, led: bool = True) -> bool:
        """Whether this node may have late writes to the keys of a move: those that are `led` by it, or any."""
        return any(check(move, led) for check in self.late_checks)

    def has_adopted(self, move: Move, fence: Fence) -> bool:
        """Whether this store has adopted a fence for its region."""
        written = self._store.system_write(_mark_name(move, fence, "adopted", 0))
        return written is not None and written[0] >> 16 == self._store.store_id

    def _marked_at(self, move: Move, fence: Fence, stage: Stage, store_id: int) -> int:
        written = self._store.system_write(_mark_name(move, fence, stage, store_id))
        return written[1] if written else 0

    def _ends_of(self, move: Move, fence: Fence) -> dict[int, int]:
        ends = {each: self._marked_at(move, fence, "ended", each) for each in self.stores_of(fence.region)}
        return fence.ends | {each: end for each, end in ends.items() if end}

    def _guards_of(self, move: Move) -> Iterator[Guard]:
        for fence in self.open_fences(move):
            ends, is_adopted = self._ends_of(move, fence), self.has_reached(move, fence, "adopted")
            for each in self.stores_of(fence.region) if fence.cut is not None else ():
                # A store that joins after the fence has closed marks no end, and this node may not know of that yet.
                end = ends.get(each) or self._marked_at(move, fence, "repaired", self._store.store_id) or _NEVER
                entry = _mark_name(move, fence, "ended", each)
                yield Guard((move.prefix, fence.epoch), each, fence.cut or {}, entry, end, is_adopted)

    # -- drains -----------------------------------------------------------------------------------

    def drained(self) -> dict[str, str]:
        """The regions that are drained, each with the one that writes for it."""
        return {region: move.region for region, move in self._drains.items() if move.region}

    def drain_of(self, region: str) -> Move | None:
        """The move by which a region is drained, if it is."""
        move = self._drains.get(region)
        return move if move is not None and move.region else None

    def has_ended(self, drain: Move) -> bool:
        """Whether the region of a drain is known to have been restored since, or drained to another one."""
        newest = self._drains.get(drain.drained, drain)
        return newest.region != drain.region and newest.order > drain.order

    # -- changes ----------------------------------------------------------------------------------

    def take(self, move: Move) -> None:
        """Go by a move that somebody has begun, and write that down, durably with the next commit.

        Raises `Unavailable` when there is a newer one.
        """
        newest = self._drains.get(move.drained, move) if move.drained else self.newest(move.prefix)
        if newest.order[:2] > move.order[:2]:
            raise Unavailable("the home of these keys has since been moved again", required=1, alive=0)
        kind, what = (_DRAINS, move.drained.encode()) if move.drained else (_ENTRIES, move.prefix)
        name = kind + b"%012x/" % self._store.store_id + what
        if self._store.system_get(name) != (entry := msgspec.msgpack.encode(move)):
            self._store.system_set(name, entry)
        if move.cut is None:
            self.begun[move.prefix] = move.order[:2]
        self.refresh()

    def learn(self, moves: Iterable[Move]) -> None:
        """Keep those of these moves that are newer, in memory only. They apply from the next `refresh`."""
        for move in moves:
            if move.drained:
                self._drains[move.drained] = max(self._drains.get(move.drained, move), move, key=_rank)
            elif _rank(self.newest(move.prefix)) < _rank(move):
                self._moves[move.prefix] = move

    def is_outdated(self) -> bool:
        """Whether the stored moves have changed since the last `refresh`."""
        return self._stored_entries() != self._entries

    def _stored_entries(self) -> dict[bytes, bytes]:
        return dict([*self._store.system_items(_ENTRIES), *self._store.system_items(_DRAINS)])

    def refresh(self) -> bool:
        """Take in what others have written down, and what has been applied since; whether anything is different."""
        entries = self._stored_entries()
        if entries != self._entries:
            self._entries = entries
            self.learn(msgspec.msgpack.decode(entry, type=Move) for entry in entries.values())
        before = self.numbers, self._routes, self._automatic, self.expires_at, self.guards, self.orders
        rows, stand_in = self._rows(), self.drained().get(self.region, "")
        self.names = ["", self.region, self.region]
        self.names += sorted({stand_in, *map(self.writer_of, rows.values())} - {"", self.region})
        self.numbers = {prefix: self._number(move, stand_in) for prefix, move in rows.items()}
        if stand_in:
            self.numbers[b""] = self.names.index(stand_in, ARRIVING + 1)
        self._automatic = [move for move in self._moves.values() if move.voters]
        self._leased = [m.prefix for m in self._automatic if self.numbers[m.prefix] == HERE and self.needs_leases]
        self.expires_at = min((self.leases[prefix][1] for prefix in self._leased), default=math.inf)
        self._routes, guards = self._routes_of(self.numbers), {p: [*self._guards_of(m)] for p, m in rows.items()}
        self.guards = self._by_stored_prefix(guards, []) if any(guards.values()) else {}
        self._refresh_orders(rows)
        if before == (self.numbers, self._routes, self._automatic, self.expires_at, self.guards, self.orders):
            return False
        self._buckets, self._lapsed = Buckets(self._routes), Buckets(self.lapsed_routes())
        return True

    def _refresh_orders(self, rows: Mapping[bytes, Move]) -> None:
        owners = {prefix: move.region != "" for prefix, move in rows.items() if not is_order(prefix)}
        generations = tuple(each for it, stored in self.layout.instances.items() if it.is_global for each in stored)
        owned = dict.fromkeys(generations, False) | self._by_stored_prefix(owners, True)
        owned |= dict.fromkeys(self.layout.paused, True)
        regions = {prefix: rows[prefix].region or "" for prefix in sorted(filter(is_order, rows))}
        rules = (self.residency.plan.serving, self.residency.plan.new) if self.residency.active else ()
        self.order_rows = OrderRows(self.ordering, (*regions.items(),), rules, (*owned.items(),), generations)
        self.orders, self.lapsed_orders = (
            order_routes(self.order_rows, tuple(ARRIVING if each in lapsed else self.numbers[each] for each in regions))
            for lapsed in ((), self._leased)
        )

    def routes(self) -> dict[bytes, int]:
        """The number of the home of each stored prefix, as of the last `refresh`; 0 if it has none."""
        return self._routes

    def lapsed_routes(self) -> dict[bytes, int]:
        """What replaces `routes` at `expires_at`."""
        return self._routes_of(self.numbers | dict.fromkeys(self._leased, ARRIVING))

    def _rows(self) -> dict[bytes, Move]:
        # Only its own region's clients reach an instance that has never moved, so it needs no row.
        rows = {
            prefix: move
            for prefix, move in self._defaults.items()
            if self._instances[prefix].holder or self._is_moving(move) or self._is_unconfirmed(move)
        }
        # A prefix falls back to the homes of other prefixes only once its last home's writes are here.
        return rows | {p: m for p, m in self._moves.items() if m.region is not None or not self._has_arrived(m)}

    def _routes_of(self, numbers: Mapping[bytes, int]) -> dict[bytes, int]:
        numbers = {prefix: each for prefix, each in numbers.items() if not is_order(prefix)}
        if not (self.layout.paused or any(each != HERE or not is_of_instance(p) for p, each in numbers.items())):
            return {}
        # A cleared home still hides those of shorter prefixes, but its keys are global again.
        cleared = {p: 0 for p, each in numbers.items() if each == HERE and not self.newest(p).region}
        routes = self._by_stored_prefix({**numbers, **cleared}, numbers.get(b"", HERE))
        return routes | dict.fromkeys(self.layout.paused, ARRIVING)

    def _by_stored_prefix(self, values: Mapping[bytes, T], regional: T) -> dict[bytes, T]:
        """A column of the table by stored prefix. Instances without a row get `regional`: buckets do not apply."""
        found = {instances_prefix(n): regional for n in range(DATABASES) if database_prefix(n) not in self._instances}
        found |= {prefix: value for prefix, value in values.items() if prefix not in self._instances}
        for prefix, instance in self._instances.items():
            if prefix in values or not instance.is_global:
                found |= dict.fromkeys(self.layout.instances[instance], values.get(prefix, regional))
        return found

    def _number(self, move: Move, stand_in: str) -> int:
        if self._is_moving(move):
            return ARRIVING
        region = self.writer_of(move) or stand_in * (not is_order(move.prefix))
        if region and region != self.region:
            return self.names.index(region, ARRIVING + 1)
        if not self.needs_leases:
            # A node without data may never get a lost region's log. The node that runs the command waits instead.
            return ARRIVING if move.cut is None else HERE
        waits = (
            self.has_late_writes(move) or self.lacks_adoption(move) or self._own_fences(move, self.open_fences(move))
        )
        return HERE if self._has_taken_over(move) and not waits else ARRIVING

    def _is_moving(self, move: Move) -> bool:
        if move.prefix not in self._defaults:
            return False
        # The move and the configuration travel apart, and only the latter decides between competing moves.
        instance, is_own = self._instances[move.prefix], self.writer_of(move) == self.region
        return instance.moving or move.epoch < instance.epoch or (is_own and move.epoch > instance.epoch)

    def _has_taken_over(self, move: Move) -> bool:
        return self._has_arrived(move) and not (self._is_unconfirmed(move) or self._lacks_lease(move))

    def _lacks_lease(self, move: Move) -> bool:
        return bool(move.voters) and self.needs_leases and (move.prefix in self.unheard or not self.holds_lease(move))

    def _has_arrived(self, move: Move) -> bool:
        return move.cut is not None and lack_of_writes(self._store, move.cut) is None

    def _is_unconfirmed(self, move: Move) -> bool:
        # The voters of an automatic move tell of newer ones when they refuse its lease.
        if self.confirmed or move.region != self.region or move.voters or move.prefix in self.forced:
            return False
        return not (self.instances_resumed and is_of_instance(move.prefix))


def _mark_name(move: Move, fence: Fence, stage: Stage, store_id: int) -> bytes:
    return b"fence/%s/%016x/%012x/" % (stage.encode(), fence.epoch, store_id) + move.prefix


def _rank(move: Move) -> tuple[Order, int, bool, bool, bool]:
    # Earlier releases drop fields from their copies of a move.
    return move.order, len(move.fences), bool(move.last_writer), move.intent is not None, move.manual
