"""Residency on one node's links: the current plan, what it withholds from each peer, and what it may relay. Sans-I/O.

Invariants:
- A peer learns of a plan before any batch that was filtered by it, and marks its store before it applies that batch.
- The store's mark covers every key of which it may lack an applied update.
- No link moves a peer's position past an update that the peer stores and this node may lack.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from everwrite.crdt.clock import merge
from everwrite.crdt.key_filter import NO_KEYS, KeyFilter
from everwrite.errors import PeerError
from everwrite.replica.sending.withholding import mark_unheld, unheld_keys, withhold
from everwrite.server.common.placement.region_paths import MESH, Topology
from everwrite.server.common.placement.residency import NO_PLAN, Phase, ResidencyPlan, excluded, left_out, unshared
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.wire.messages import Hello, Message, Pull, ResidencyNews

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.protocol.ring.membership import Link

__all__ = ["Progress", "Residency", "awaits_survey", "plan_in"]

_ENTRIES: Final = b"residency/"
_T = TypeVar("_T")


class Progress(msgspec.Struct, frozen=True, omit_defaults=True):
    """The system entry `residency/STORE`: how far a node is with its plan."""

    node: str
    at_ms: int = 0
    plan: ResidencyPlan = NO_PLAN
    done: int = 0  # the last phase that it has finished
    applied: dict[int, int] = {}  # its vector at the start of PREPARE, or at the end of SWITCH or NARROW
    scopes: dict[bytes, dict[int, int]] = {}  # of its horizon, until SWITCH
    surveys: bool = False  # a new store, which the logs of other regions may not fill
    dirty: bool = False  # its files may have keys that it does not hold, or placeholders for keys that it holds
    undrained: bool = False  # it may have the only copy of keys that it does not hold
    strays: int = 0  # live keys that it may not store, and has kept because they may be the last copy
    set_aside: list[str] = []  # damaged files in its data directory from before the purge
    note: str = ""  # what it is doing or waiting for


def _entries(store: Database) -> dict[bytes, Progress]:
    return {name: msgspec.msgpack.decode(each, type=Progress) for name, each in store.system_items(_ENTRIES)}


def awaits_survey(store: Database, store_id: int) -> bool:
    """Whether a store's log says that the store with this id is new, and has not been filled yet."""
    progress = _entries(store).get(_ENTRIES + b"%012x" % store_id)
    return progress is not None and progress.surveys


def plan_in(store: Database) -> ResidencyPlan:
    """The newest plan in a store's log."""
    return max((each.plan for each in _entries(store).values()), key=lambda plan: plan.order, default=NO_PLAN)


class _Filters(NamedTuple):
    withheld: KeyFilter
    lacking: KeyFilter  # the peer stores them, and this node may lack them


class Residency:
    """The plan of a node. Without a `database` there is none. `send` sends frames in a link's order.

    Attributes:
        missing: The keys that the node has yet to backfill.
        followers: Called after each change of the plan or of `missing`.
    """

    def __init__(
        self,
        identity: Identity,
        database: Database | None,
        links: Mapping[int, Link],
        send: Callable[[Link, Iterable[bytes]], object],
    ) -> None:
        self.plan, self.active, self.own = NO_PLAN, False, Progress(str(identity))
        self.region, self.missing = identity.region, NO_KEYS
        self.followers: list[Callable[[], object]] = []
        self._database, self._links, self._send = database, links, send
        self._filters: dict[str, _Filters] = {}
        self._topologies: dict[tuple[Topology, frozenset[str]], Topology] = {}
        self._authors: dict[int, str] = {}
        if database is not None and (entries := _entries(database)):
            self.own = replace(entries.get(self._name, self.own), node=self.own.node)
            self.adopt(plan_in(database))

    @classmethod
    def without_rules(cls, region: str) -> Residency:
        """One that never has a plan."""
        return cls(Identity("", region, ""), None, {}, lambda _link, _frames: None)

    # -- the plan

    def adopt(self, plan: ResidencyPlan) -> None:
        """Follow a plan if it is newer. Raises StorageError, and then keeps the former one."""
        if plan.order <= self.plan.order or self._database is None:
            return
        own, before = self.own, unheld_keys(self._store)
        done = own.done if plan.is_same_change(own.plan) else 0
        unheld = before | plan.unsent(self.region)
        if done < Phase.BACKFILL and plan.phase is not Phase.DONE:
            unheld |= excluded(plan.old, self.region)  # a neighbour that fills this store may still lack them
        is_new = not own.plan.epoch
        loses = bool(unheld if is_new else unheld - before) and not self._is_empty()
        self.record(
            plan=plan, done=done, dirty=own.dirty or loses or (own.strays > 0 and plan.epoch > own.plan.epoch),
            surveys=own.surveys or (is_new and plan.active and (bool(plan.old) or plan.phase >= Phase.NARROW)),
            undrained=own.undrained or (loses and done < Phase.DRAIN),
            applied=self._store.applied_dict() if plan.phase is Phase.PREPARE else own.applied,
            scopes=self._store.key_horizons().scopes if plan.old and plan.phase < Phase.SWITCH else {},
        )  # fmt: skip
        if unheld != before:
            mark_unheld(self._store, unheld)
        self.plan, self.active = plan, plan.active
        self._changed()

    def left_out(self) -> str:
        """A warning about the keys that a copy of this region's data lacks; empty if it has all."""
        return left_out(self.plan.serving, self.region)

    def backfilled(self) -> None:
        """The store has all keys that the plan sends here. Raises StorageError."""
        if self.missing:
            self.record(dirty=True)
            mark_unheld(self._store, self.plan.unsent(self.region))
            self._changed()

    def backfilled_neighbours(self) -> set[str]:
        """The nodes of this region that have finished the backfill of the current change."""
        return {
            name.partition("/")[2]
            for name, each in self.progress().items()
            if name.startswith(f"{self.region}/") and each.plan.is_same_change(self.plan)
            if each.done >= Phase.BACKFILL and not each.surveys
        }

    def record(self, **changes: Any) -> None:
        """Durably change fields of this node's `Progress`. Raises StorageError."""
        if (own := replace(self.own, **changes)) != self.own:
            own = replace(own, at_ms=self._store.now_ms())
            self._store.system_set(self._name, msgspec.msgpack.encode(own))
            self._store.durable_vector_now()
            self.own = own

    def progress(self) -> dict[str, Progress]:
        """The entry of each node's newest store, by REGION/NODE."""
        entries = sorted(_entries(self._store).values(), key=lambda each: each.at_ms)
        return {each.node: each for each in (*entries, self.own)}

    def drained(self, nodes: Iterable[str]) -> tuple[set[int], dict[int, int]] | None:
        """Whose writes are known to obey the finished plan: the ids of stores, and a vector of the earlier writes.

        None while one of the data `nodes`, as REGION/NODE, may have the only copy of keys that it does not hold.
        """
        entries = {name: each for name, each in _entries(self._store).items() if each.plan.is_same_change(self.plan)}
        newest = {each.node: each for each in sorted(entries.values(), key=lambda each: each.at_ms)}
        if any(node not in newest or newest[node].undrained for node in nodes):
            return None
        stores = {int(name.removeprefix(_ENTRIES), 16) for name, each in entries.items() if not each.undrained}
        return stores, merge(*(each.applied for each in entries.values()))

    @property
    def _store(self) -> Database:
        assert self._database is not None, "only a node with a database adopts a plan"
        return self._database

    @property
    def _name(self) -> bytes:
        return _ENTRIES + b"%012x" % self._store.store_id

    def _is_empty(self) -> bool:
        return not (self._store.user_changes or self._store.key_count() or self._store.statistics()["table_bytes"])

    def _changed(self) -> None:
        self.missing = unheld_keys(self._store) - self.plan.unsent(self.region)
        self._filters.clear()
        self._topologies.clear()
        for link in self._links.values():
            self.greeted(link)
        for follower in self.followers:
            follower()

    # -- links

    def greeting(self) -> bytes:
        """The field `residency` of this node's hello."""
        return msgspec.msgpack.encode(self.plan) if self.plan.epoch else b""

    def check(self, hello: Hello) -> None:
        """Adopt the plan in a hello. Raises PeerError if it is malformed."""
        self._learn(hello.residency)

    def _learn(self, encoded: bytes) -> None:
        try:
            self.adopt(msgspec.msgpack.decode(encoded, type=ResidencyPlan) if encoded else NO_PLAN)
        except msgspec.DecodeError as error:
            raise PeerError(f"the peer's residency plan is malformed: {error}", cause="illegal_message") from None

    def greeted(self, link: Link) -> None:
        """Tell a peer the plan, and filter its batches by it from now on."""
        if not self.plan.epoch or (hello := link.session.hello) is None:
            return
        self._send(link, [link.session.encode(ResidencyNews(self.greeting()))])
        if isinstance(link, Sender):
            link.filter_by(self.stream_filters(hello.region))

    def stream_filters(self, region: str) -> tuple[Callable[[bytes], bytes] | None, KeyFilter | None]:
        """The `screen` of batches for a region, and the keys `withheld` from it. Both are None without a plan."""
        return (self.screen(region), self.withheld(region)) if self.plan.epoch else (None, None)

    def handle(self, _now: float, link: Link, message: Message) -> bool:
        """Take a `ResidencyNews`; returns False for any other message. Raises PeerError and StorageError."""
        if type(message) is ResidencyNews:
            self._learn(message.plan)
            return True
        if self.active and (hello := link.session.hello) is not None:
            # Until the purge, batches from before the change may be in flight.
            key = message.key if type(message) is Pull and self.plan.phase is not Phase.NARROW else b""
            if key[:1] == b"\2" and key[1:] in self.withheld(hello.region):
                raise PeerError(f"{link.session.who} asked for a key that it may not get", cause="residency")
        return False

    def _filters_of(self, region: str) -> _Filters:
        if (found := self._filters.get(region)) is None:
            plan, lacking = self.plan, unheld_keys(self._store)
            if region != self.region and plan.phase is not Phase.DONE:
                lacking |= excluded(plan.new, self.region) - excluded(plan.new, region)
            theirs = plan.unsent(region)
            found = self._filters[region] = _Filters(theirs | plan.unsent(self.region), lacking - theirs)
        return found

    def withheld(self, region: str) -> KeyFilter:
        """The keys that this node does not exchange with a region, which may be its own."""
        return self._filters_of(region).withheld if self.active else NO_KEYS

    def lacking(self, region: str) -> KeyFilter:
        """The keys that a region stores, and for which this node's vector and horizon do not vouch."""
        return self._filters_of(region).lacking if self.plan.epoch else NO_KEYS

    def screen(self, region: str) -> Callable[[bytes], bytes] | None:
        """The function that filters batches for a region; None if they need none."""
        filters = self.withheld(region), self.lacking(region)
        return partial(withhold, *filters) if any(filters) else None

    def relayable(self, stores: frozenset[int], target: str) -> frozenset[int]:
        """Those of some stores whose logs this node may send to a region."""
        if target == self.region or not (self.active or self.missing):
            return stores
        if not stores <= self._authors.keys():
            self._authors = {origin >> 16: region for origin, (region, _) in origin_names(self._store).items()}
            self._authors[self._store.store_id] = self.region
        restored = self.missing and self.plan.phase is Phase.DONE

        def is_whole(author: str | None) -> bool:
            if author is None or restored:
                return author == self.region or (self.plan.phase is Phase.DONE and not self.lacking(target))
            return not self.plan.holes(author, self.region, target)

        return frozenset(store for store in stores if is_whole(self._authors.get(store)))

    def usable(self, topology: Topology, regions: Collection[str]) -> Topology:
        """A node's own topology, or a mesh if one of its hubs cannot relay."""
        if not (self.active and topology.passes_on):
            return topology
        if (key := (topology, frozenset(regions))) not in self._topologies:
            self._topologies[key] = MESH if self.plan.blocked_path(*key) else topology
        return self._topologies[key]

    # -- requests

    def allows(self, region: str, key: bytes) -> bool:
        """Whether a region serves a stored key."""
        return not self.active or key not in excluded(self.plan.serving, region)

    def keeps(self, region: str, key: bytes) -> bool:
        """Whether a region serves a stored key, also after the current change."""
        return not self.active or (self.allows(region, key) and key not in excluded(self.plan.new, region))

    def regions_of(self, keys: Collection[bytes], regions: Mapping[str, _T]) -> Mapping[str, _T]:
        """The items of the regions that serve all of these stored keys."""
        if not self.active:
            return regions
        return {name: each for name, each in regions.items() if all(self.allows(name, key) for key in keys)}

    def is_stored_with(self, key: bytes, others: Collection[bytes], regions: Mapping[str, object]) -> bool:
        """Whether each region that serves the `others` also serves `key`."""
        return not self.active or all(self.allows(name, key) for name in self.regions_of(others, regions))

    def voters_of(self, key: bytes, regions: Mapping[str, _T]) -> Mapping[str, _T]:
        """The items of the regions that form the quorums of a stored key."""
        if not self.active:
            return regions
        return {name: each for name, each in regions.items() if key not in excluded(self.plan.voting, name)}

    def obtainable(self, relay: str, vector: Mapping[int, int]) -> Mapping[int, int]:
        """The part of another region's applied vector that it can send to this one."""
        if not self.active:
            return vector
        authors = {origin: region for origin, (region, _) in origin_names(self._store).items()}
        return {o: at for o, at in vector.items() if not self.plan.holes(authors.get(o, relay), relay, self.region)}

    def full_copies(self, positions: dict[str, int]) -> dict[str, int]:
        """The positions of those regions that store everything which this region's clients can write."""
        if not self.active:
            return positions
        return {name: at for name, at in positions.items() if not unshared(self.plan.serving, self.region, name)}
