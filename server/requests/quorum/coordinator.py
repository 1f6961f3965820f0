"""Connects the reactor's quorum coordination to replication.

The reactor coordinates every command natively. This module tells it the ring, the members, their acknowledgements and
the leaders, and answers Python's questions about placement.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from everwrite.crdt.tokens import positions_in
from everwrite.server.common.placement.ring import NODES_MAX, bitmap_of
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.fair_shares import OnOveruse, ignore_overuse
from everwrite.server.replication.protocol.effects import (
    CachesChanged,
    KeysChanged,
    RegionChanged,
    RingChanged,
)
from everwrite.server.requests.overload.admission_queue import Gate
from everwrite.server.requests.quorum.leadership import ReactorLeaders
from everwrite.server.requests.routing.hot_cache import HotCache

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.common.placement.ring import Ring
    from everwrite.server.replication.leadership.machine import Leases
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.outbound import Outbound

__all__ = ["Coordination"]

CACHE_BYTES_MIN: Final = 1 << 18
TIMESTAMP_MAX: Final = (1 << 64) - 1
# The bits of a mask: this node, and all that a ring may name.
MEMBERS_MAX: Final = NODES_MAX + 1


class Coordination:
    """Serves the reactor's quorum reads and writes. `timeout_seconds` is the default timeout of an operation."""

    def __init__(
        self,
        store: Database,
        frontend: Frontend,
        outbound: Outbound,
        *,
        consistency: Level,
        buckets: Mapping[bytes, Level],
        timeout_seconds: float,
        cache_bytes: int = 0,
        cache_ttl_ms: int = 1,
        cache_unwell_factor: int = 1,
        leases: Leases | None = None,
        on_overuse: OnOveruse = ignore_overuse,
    ) -> None:
        self.region = RegionChanged(("",), (True,), (TIMESTAMP_MAX,))
        # HTTP requests that failed for lack of replicas, by error code; the HTTP routes count them.
        self.refusals: Counter[str] = Counter()
        # Told of each new ring, with the partitions whose replicas have changed; None: perhaps all.
        self.ring_watchers: list[Callable[[frozenset[int] | None], object]] = []
        # Of a node that takes part in leases.
        self.leases = leases
        self.leadership = ReactorLeaders(frontend)
        self._store = store
        self._frontend = frontend
        self._transport = outbound.transport
        self._ring: Ring | None = None
        self._filled: frozenset[int] = frozenset()
        self._served = -1
        # The members by their bits in masks: those of the region, and whom the ring names besides.
        self.members = outbound.members
        self._caching = frontend.caching
        self._cache_bytes = cache_bytes
        # By whether the region is unwell.
        self._cache_ttls_ms = cache_ttl_ms, cache_ttl_ms * cache_unwell_factor
        # The nodes that cache and are alive, and the data nodes that tell which keys change.
        self._caches: tuple[str, ...] = ()
        self._watched: frozenset[str] = frozenset()
        self._configured = buckets
        self.shedding = frontend.shedding
        self.gate = Gate(frontend.shedding, on_overuse)
        self.max_age_ms = self._caching.max_age_ms
        self.set_max_ages = self._caching.set_max_ages
        self._set_levels = partial(frontend.set_levels, consistency=consistency, timeout_seconds=timeout_seconds)
        self.set_buckets({})

    def set_buckets(self, levels: Mapping[bytes, Level]) -> None:
        """Say at which level requests are that name none, by prefix of their keys; else it is as configured."""
        self.buckets = {**self._configured, **levels}
        self._set_levels(buckets=self.buckets)

    # -- events of replication ------------------------------------------------------------------------

    def region_changed(self, region: RegionChanged) -> None:
        """Replicas have come, gone, or acknowledged more."""
        before, self.region = self.region, region
        self.members.set_acked(region)
        if region.members != before.members:
            self._place()
        elif region.alive == before.alive and region.recovering == before.recovering:
            self._frontend.cluster.set_members(
                self._frontend.quorums.alive, self.members.acked, recovering=self.recovering
            )
            return
        self._count()

    def ring_changed(self, changed: RingChanged) -> None:
        """The region's ring is another one, or this node has filled other partitions."""
        if changed.ring is not self._ring:
            if self._caching.cache is not None:
                # Who held a key may not any more, and tells nothing of it then.
                self._caching.cache.clear()
            for watcher in self.ring_watchers:
                watcher(_moved(self._ring, changed.ring))
        self._ring = changed.ring
        self._filled = changed.filled
        self._place()
        self._count()

    def without_ring(self, partitions: int) -> None:
        """This node knows no ring yet: until it does nothing is served, at any level. Before clients come."""
        nobody, self._served = [0] * partitions, 0
        self._frontend.cluster.set_ring(
            1, partitions.bit_length() - 1, bitmap_of((), partitions), nobody, nobody, nobody
        )
        self._frontend.cluster.set_routes([[]] * partitions)
        self._count()

    def _place(self) -> None:
        """Tell the tick which members each partition's quorums are made of."""
        ring = self._ring
        members = self.region.members
        if ring is not None:
            # Who isn't a member yet, or any more, counts as one that is down.
            named = (*ring.data_nodes(), *ring.cache_nodes)
            members = (*members, *(name for name in named if name not in members))
            if len(members) > MEMBERS_MAX:
                # Who isn't named there holds nothing that is counted, and is left out first.
                members = (members[0], *sorted(members[1:], key=lambda name: name not in named))
        members = members[:MEMBERS_MAX]
        numbers = {name: number for number, name in enumerate(members)}
        moved = [numbers.get(name, -1) for name in self.members.names] if members != self.members.names else None
        self.members.set_names(members)
        if ring is None:
            return
        bits = {name: 1 << number for number, name in enumerate(members)}

        def mask(names: Iterable[str]) -> int:
            return sum(bits[name] for name in names)

        partitions = range(ring.partitions)
        write_sets = [ring.write_sets(partition) for partition in partitions]
        # A node that holds everything may be `recovering` as a whole; then it still serves ONE.
        serving = bitmap_of(
            (
                partition
                for partition in partitions
                if members[0] in ring.coordinators(partition) and (partition in self._filled or not ring.sharded)
            ),
            ring.partitions,
        )
        self._served = int.from_bytes(serving, "little")
        self._frontend.cluster.set_ring(
            ring.epoch,
            ring.bits,
            serving,
            [mask(ring.read_set(partition)) for partition in partitions],
            [mask(sets[0]) for sets in write_sets],
            [mask(sets[1]) if len(sets) > 1 else 0 for sets in write_sets],
        )
        routes = [[numbers[name] for name in ring.coordinators(each)] for each in partitions]
        self._frontend.cluster.set_routes(routes, moved=moved)
        self._count()
        self.leadership.place(members)
        self._place_cache(renumbered=moved is not None)

    def cache_changed(self, changed: CachesChanged | KeysChanged) -> None:
        """Other nodes cache, or keys have changed."""
        cache = self._caching.cache
        if isinstance(changed, CachesChanged):
            self._caches = changed.nodes
            self._place_cache()
            self._count()
        elif cache is None:
            pass
        elif not changed.everything:
            cache.end_keys(changed.keys)
        elif not changed.node:
            cache.clear()
        else:
            self._watched -= {changed.node}
            self._place_cache()
            if not changed.lost:
                self._watched |= {changed.node}
                self._place_cache()

    def wrote(self, key: bytes) -> None:
        """A key was written through this node, otherwise than by a command that the tick has forwarded."""
        self._caching.wrote(key)

    def cached_age_ms(self, key: bytes, request: bytes, level: Level) -> int:
        """How old the cache's answer to a RESP3 request at the default `level` would be; 0 if it has none."""
        return self._caching.age_ms(key, request, 3, level)

    def keep_answers(self, *, unwell: bool) -> None:
        """While the region is unwell, the cache's answers last longer, and those of nodes that are gone are given."""
        caching = self._caching
        caching.lasting = unwell and self._cache_ttls_ms[0] < self._cache_ttls_ms[1]
        if caching.cache is not None:
            caching.cache.ttl_ms = self._cache_ttls_ms[caching.lasting]

    def _place_cache(self, *, renumbered: bool = False) -> None:
        """Tell the tick which of the nodes that cache has which keys, and whose answers count here."""
        ring, caching, members = self._ring, self._caching, self.members.names
        caches = [name for name in self._caches if name in members]
        if ring is None or members[0] not in caches or not self._cache_bytes:
            caching.rest()
            return
        if caching.cache is None:
            ttl_ms = self._cache_ttls_ms[caching.lasting]
            caching.begin(HotCache(max(self._cache_bytes, CACHE_BYTES_MIN), ttl_ms), self._tell_written)
        elif renumbered:
            caching.cache.clear()
        caching.set_owners(bytes(members.index(name) for name in ring.owners(caches)), ring.bits)
        caching.set_watched(sum(1 << number for number, name in enumerate(members) if name in self._watched))

    def _tell_written(self, member: int, keys: bytes) -> None:
        self._transport.tell_written(self.members.names[member], keys)

    @property
    def node(self) -> str:
        """This node's name."""
        return self.members.names[0]

    @property
    def partitions(self) -> int:
        """How many partitions the region has; 1 as long as there is no ring."""
        return self._ring.partitions if self._ring is not None else 1

    @property
    def holds_all_keys(self) -> bool:
        """Whether this node, like every data node of the region, holds every key."""
        return not self._frontend.quorums.sharded

    def members_in(self, mask: int) -> list[str]:
        """The names of the members in a mask."""
        return [name for number, name in enumerate(self.members.names) if mask >> number & 1]

    def mask_of(self, names: Iterable[str]) -> int:
        """A mask of those of the nodes that are members."""
        return sum(1 << self.members.names.index(name) for name in {*names} if name in self.members.names)

    def serves(self, key: bytes) -> bool:
        """Whether this node answers for a key."""
        return self._frontend.quorums.serves(key)

    def serves_partitions(self, bitmap: bytes) -> bool:
        """Whether this node answers for these partitions; empty: for all."""
        return not int.from_bytes(bitmap, "little") & ~self._served if bitmap else self.holds_all_keys

    def executes(self, key: bytes, level: Level) -> bool:
        """Whether this node runs commands on a key at a level now."""
        return self._frontend.cluster.executes(key, level)

    def has_leader(self, key: bytes) -> bool:
        """Whether this node is the leader of a key, or can reach it."""
        return self.leadership.leader_of(self.partition_of(key)) is not None

    def stores(self, key: bytes) -> bool:
        """Whether this node is among those that hold a key, or are to."""
        ring = self._ring
        return ring is not None and self.partition_of(key) in ring.holdings(self.node)

    def vouches(self, key: bytes) -> bool:
        """Whether this node is among those that hold a key, and lacks nothing of it that it has acknowledged."""
        ring = self._ring
        if self.loading:
            return False
        if ring is None or self.recovering:
            return not self.recovering
        partition = self.partition_of(key)
        return partition in ring.holdings(self.node) and (
            partition in self._filled or not ring.sharded or self.node not in ring.read_set(partition)
        )

    @property
    def partition_bits(self) -> int:
        """The bits of a partition's number; 0 as long as there is no ring."""
        return 0 if self._ring is None else self._ring.bits

    def partition_of(self, key: bytes) -> int:
        """The partition of a key; 0 as long as there is no ring."""
        return 0 if self._ring is None else self._store.placement.partition_of(key, self._ring.bits)

    def write_sets(self, key: bytes) -> Sequence[Sequence[str]]:
        """The sets of nodes of each of which a majority has to hold a write of a key."""
        ring = self._ring
        return ((self.node,),) if ring is None else ring.write_sets(self.partition_of(key))

    def living_neighbours(self) -> list[str]:
        """The other nodes of the region that store keys and can be reached."""
        ring, region = self._ring, self.region
        others = zip(region.members[1:], region.alive[1:], strict=True)
        return [name for name, living in others if living and (ring is None or name in ring.data_nodes())]

    def coordinators_of(self, key: bytes) -> list[str]:
        """The replicas that answer for a key and can be reached, in the order of preference."""
        ring = self._ring
        if ring is None:
            return []
        living = {name for name, living in zip(self.region.members, self.region.alive, strict=True) if living}
        return [
            name
            for name in ring.coordinators(self.partition_of(key))
            if (self._frontend.quorums.serves(key) if name == self.node else name in living)
        ]

    def shares(
        self, partitions: Iterable[int] | None = None, *, without: Collection[str] = (), at_leaders: bool = False
    ) -> dict[str, frozenset[int]] | None:
        """Each of these partitions (all) with one node that answers for it and can be reached, but none of `without`.

        `at_leaders`: a partition's leader is preferred, and `without` only come last, since they may be elected.
        None: of some there is none.
        """
        ring = self._ring
        if ring is None:
            return None
        living = {name for name, living in zip(self.region.members, self.region.alive, strict=True) if living}
        found: dict[str, set[int]] = {}
        for partition in range(ring.partitions) if partitions is None else partitions:
            able = [
                name
                for name in ring.coordinators(partition)
                if (partition in self._filled if name == self.node else name in living)
            ]
            choices: list[str | None] = [name for name in (self.node, *able) if name not in without]
            if at_leaders:
                choices = [self.leadership.leader_of(partition), *choices, *able]
            if (chosen := next((name for name in choices if name in able), None)) is None:
                return None
            found.setdefault(chosen, set()).add(partition)
        return {node: frozenset(each) for node, each in found.items()}

    def _count(self) -> None:
        """Tell the tick who is alive and has acknowledged what."""
        alive = self.mask_of(
            name for name, living in zip(self.region.members, self.region.alive, strict=True) if living
        )
        self._frontend.cluster.set_members(alive, self.members.acked, recovering=self.recovering)
        caches = sum(1 << self.members.names.index(name) for name in self._caches if name in self.members.names)
        self._frontend.cluster.set_reachable((alive | caches) & ~1)

    @property
    def recovering(self) -> bool:
        """Whether this node may lack what it once acknowledged, so that it refuses all levels but ONE.

        In a sharded region that is a matter of partitions: of those that it may lack something of it serves none.
        """
        return self.region.recovering and not (self._ring is not None and self._ring.sharded)

    @property
    def loading(self) -> bool:
        """Whether this node's store is bootstrapping, so that it answers at no level."""
        return self._frontend.loading

    # -- operations -----------------------------------------------------------------------------------

    def level_of(self, keys: Iterable[bytes]) -> Level:
        """The level of a request of these keys that names none: the strongest of their buckets."""
        return Level(self._frontend.level_of_keys(keys))

    def replica_counts(self, key: bytes, level: Level) -> tuple[int, int]:
        """How many replicas of a key a level requires, and how many are alive."""
        mask, required = self._frontend.quorums.to_ask(key, level.within_region)
        return required, (self._frontend.quorums.alive & mask).bit_count()

    def is_replicated(self, keys: Sequence[bytes]) -> bool:
        """Whether a majority holds what earlier leaders wrote of these keys."""
        return self.leases is None or self.leases.is_replicated(self._context_of(keys))

    def note_joined(self, keys: Sequence[bytes]) -> None:
        """This node's states of these keys count toward a quorum, although their logs may not have brought them."""
        if self.leases is not None and self.leases.note_joined(self._context_of(keys)):
            self._transport.local_write()

    def _context_of(self, keys: Sequence[bytes]) -> dict[int, int]:
        return positions_in(self._store.question(keys))


def _moved(before: Ring | None, ring: Ring | None) -> frozenset[int] | None:
    """The partitions whose writes other nodes have to hold than before; None: perhaps all."""
    if before is None or ring is None or before.partitions != ring.partitions:
        return None
    return frozenset(each for each in range(ring.partitions) if before.write_sets(each) != ring.write_sets(each))
