"""Moves a stopped cluster to another placement rule; see docs/reference/sharding.md.

Every data node first *exports* the full states, tombstones and floors included, of its keys that change partition.
Once the exports of all data nodes of all regions are present, each node *imports* the states that it will hold and
purges the keys that it will not. All regions take part because a node's applied vector also covers the updates that
its streams filtered out: only with every copy of a key does it have all that the vector claims.

Each step is idempotent, and the `PlacementState` in IDENTITY keeps a node from starting between them.

To cancel, each node replaces its export by a *withdrawal*, whose target is the old rule. It may start once it has the
withdrawals of all data nodes, which proves that none has imported.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from everwrite.api.database import Database
from everwrite.api.expiry import repair_all
from everwrite.crdt.batch import decode_batch
from everwrite.crdt.placement import PlacementRule
from everwrite.errors import ConfigError, translating
from everwrite.replica.identity import PlacementState
from everwrite.replica.log.updated_keys import key_page
from everwrite.replica.repair import exchange
from everwrite.replica.repair.leaf_scan import finished
from everwrite.replica.repair.state_stream import StateStream
from everwrite.replica.sharding.placement_switch import set_placement
from everwrite.server.common.placement.exchange_file import ExchangeFile, Header
from everwrite.server.common.placement.file import RingFile, decode_rings
from everwrite.server.common.placement.ring import PARTITIONS, bitmap_of, partitions_in
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.residency import plan_in
from everwrite.server.replication.protocol.ring.online_pins import forget_orders
from everwrite.server.replication.protocol.ring.ring_recovery import ring_traces
from everwrite.server.replication.protocol.system_entries import FilledEntry
from everwrite.util.quantities import plural

__all__ = ["Migrated", "Migration", "cancel", "migrate"]

_KEYS_AT_ONCE: Final = 1000
_BATCH_BYTES: Final = 1 << 20
_MIGRATING: Final = b"placement/migrating"


@dataclass(frozen=True)
class Migrated:
    """The outcome for one node: its rule now, and the nodes whose files it still needs (none: it can start)."""

    path: str
    node: str
    placement: str
    waits_for: tuple[str, ...]


def migrate(
    stores: Sequence[Database],
    directory: Path | None,
    *,
    hash_tags: bool = True,
    pins: Sequence[bytes] = (),
    slots: bool = False,
) -> list[Migrated]:
    """Migrate the stores of stopped nodes as far as the exports in the exchange `directory` allow.

    Call it again to continue. `directory` may be None if no region is sharded. Raises `ConfigError` if a node is not
    ready or the exports do not belong together, `CorruptionError` for a damaged export, and `StorageError`.
    """
    nodes = [Migration(store, directory) for store in stores]
    rules = [node.rule(hash_tags=hash_tags, pins=pins, slots=slots) for node in nodes]
    for node, rule in zip(nodes, rules, strict=True):
        node.check_ready(rule)
    for node, rule in zip(nodes, rules, strict=True):
        node.export(rule)
    return [node.finish(rule) for node, rule in zip(nodes, rules, strict=True)]


def cancel(stores: Sequence[Database], directory: Path | None, lost: Collection[str] = ()) -> list[Migrated]:
    """Keep the old rule, as far as the withdrawals in `directory` allow. The `lost` nodes need none.

    Raises as `migrate`, also after an import.
    """
    nodes = [Migration(store, directory) for store in stores]
    for node in nodes:
        node.withdraw()
    return [node.finish_withdrawal(lost) for node in nodes]


class Migration:
    """One node's part. `store` must be open with `background=False`."""

    def __init__(self, store: Database, directory: Path | None) -> None:
        self._store, self._directory = store, directory
        store_id = store.store_id
        if self._state in (PlacementState.EXPORTED, PlacementState.IMPORTING):
            # A directory that was moved or restored during the migration has got a new id.
            store_id = int(store.system_get(_MIGRATING) or b"0", 16)
        names = [name for origin, name in origin_names(store).items() if origin >> 16 == store_id]
        if not names:
            raise ConfigError(
                f"{store.path}: no node has run on this directory, or it is a copy. Migrate each node's directory in "
                "place; start a restored backup once before you migrate it"
            )
        region, name = names[-1]
        self.node: Final = f"{region}/{name}"
        saved = RingFile(Path(store.path), "ring", store.files).load()
        rings = {ring.region: ring for ring in decode_rings(saved)} if saved is not None else {}
        noted = store.system_get(b"filled/%012x" % store_id)
        self._filled = msgspec.msgpack.decode(noted, type=FilledEntry) if noted else None
        self._epochs = {each: ring.epoch for each, ring in rings.items()}
        self._rebalancing = any(ring.target is not None or ring.moving() for ring in rings.values())
        self._members = {f"{each}/{node}" for each, ring in rings.items() for node in ring.nodes if ring.holdings(node)}
        if region in rings:
            self._partitions, self._held = rings[region].partitions, rings[region].holdings(name)
            self._sharded = any(ring.sharded for ring in rings.values())
            return
        # A region that is alone does not save its first ring, but each node records its share in all stores. If there
        # is no record, the node holds everything, and corrects the number of partitions when it starts.
        shares = {node: held for node, held in ring_traces(store, region).nodes.items() if held is not None}
        assumed = 1 << store.placement.bits if store.placement.bits else PARTITIONS
        self._partitions = 8 * len(self._filled.held) if self._filled else assumed
        self._held = partitions_in(self._filled.held) if self._filled else frozenset(range(self._partitions))
        self._members |= {f"{region}/{node}" for node in shares}
        self._sharded = 0 < len(self._held) < self._partitions or any(
            len(partitions_in(held)) < self._partitions for held in shares.values()
        )

    @property
    def _bits(self) -> int:
        return self._partitions.bit_length() - 1

    @property
    def _state(self) -> PlacementState:
        return self._store.identity.placement_state

    def rule(self, *, hash_tags: bool, pins: Sequence[bytes], slots: bool = False) -> PlacementRule:
        """The target rule for this cluster's number of partitions. Raises `ConfigError` for invalid pins."""
        with translating(ValueError, ConfigError):
            return PlacementRule(self._bits if hash_tags else 0, pins, slots)

    def check_ready(self, rule: PlacementRule) -> None:
        """Raise `ConfigError` unless the node can migrate to `rule`. Changes nothing."""
        store = self._store
        if self._state is PlacementState.IMPORTING and store.placement != rule:
            raise ConfigError(f"{store.path}: finish the migration to {store.placement} first")
        if self._state is not PlacementState.IMPORTING and store.placement == rule:
            return
        if self._sharded and plan_in(store).active:
            raise ConfigError(
                f"{store.path}: all regions share the exchange files, so they would break residency rules"
            )
        if self._sharded and self._held and self._directory is None:
            raise ConfigError(
                f"{store.path}: a region is sharded, so keys move between nodes; name a directory with --exchange"
            )
        if self._state is PlacementState.IMPORTING:
            return
        entry = self._filled
        unsettled = entry is not None and (entry.filled != entry.held or any(entry.leaving + entry.purging))
        if self._rebalancing or unsettled or self._held & partitions_in(store.unfilled_partitions(self._bits)):
            raise ConfigError(
                f"{store.path}: {self.node} was stopped while partitions were moving or being filled. Start the "
                "cluster, wait until `everwrite ring show` reports no change and the node has purged, and stop it again"
            )
        others = set(range(self._partitions)) - self._held
        if strays := [each for each in others if any(store.partition_digest(each, self._bits))]:
            raise ConfigError(
                f"{store.path}: it has keys of {plural(len(strays), 'partition')} that the ring does not assign to "
                f"{self.node}, "
                "and a migration would drop them; check the ring"
            )

    def export(self, rule: PlacementRule) -> None:
        """Write the states of the keys that change partition, and keep the node from starting."""
        store = self._store
        if store.placement != rule:
            forget_orders(store)
        if store.placement == rule or not (self._sharded and self._held):
            return
        file = self._file(self.node)
        if self._state is not PlacementState.EXPORTED:
            file.remove()
            self._hold()
        elif (target := file.header().target if file.exists() else None) == rule.encode():
            return
        elif target == store.placement.encode() and not any(
            self._file(n).imported(rule.encode()) for n in self._members
        ):
            # Other nodes may be running with the old rule by now.
            raise ConfigError(
                f"{store.path}: the migration is being cancelled. Repeat --cancel until it succeeds; or, if a node has "
                f"begun to import, copy its file *.imported to {self._directory}"
            )
        file.write(self._header(rule), self._moving_states(rule))

    def _hold(self) -> None:
        """Keep the node from starting, until `_release`."""
        store = self._store
        repair_all(store)
        store.system_set(_MIGRATING, b"%012x" % store.store_id)
        store.durable_vector_now()
        set_placement(store, store.placement, PlacementState.EXPORTED)

    def _header(self, target: PlacementRule) -> Header:
        store = self._store
        return Header(
            self.node, tuple(sorted(self._members)), store.placement.encode(), target.encode(), self._epochs,
            store.origin, store.applied.get(store.origin, 0),
        )  # fmt: skip

    def finish(self, rule: PlacementRule) -> Migrated:
        """Switch to `rule` if all exports are present; otherwise report which are missing."""
        store = self._store
        missing: list[str] = []
        if self._state is PlacementState.IMPORTING or (store.placement != rule and self._sharded and self._held):
            exports, missing = self._exports(rule)
            if not missing:
                self._import(rule, exports)
                self._release()
        elif store.placement == rule and self._state is PlacementState.EXPORTED:
            self.withdraw()
            return self.finish_withdrawal()
        else:
            set_placement(store, rule)
        return Migrated(str(store.path), self.node, str(store.placement), tuple(missing))

    def withdraw(self) -> None:
        """Promise not to import. Raises `ConfigError` if a node is known to have begun."""
        store, exported = self._store, self._state is PlacementState.EXPORTED
        if self._state is PlacementState.IMPORTING:
            raise ConfigError(f"{store.path}: it has begun to import, so the migration can only be finished")
        if exported and self._directory is None:
            raise ConfigError(f"{store.path}: name the migration's directory with --exchange")
        if self._directory is None or not (self._sharded and self._held):
            return
        own = self._file(self.node)
        target = own.header().target if own.exists() else None
        if done := sorted(node for node in self._members if self._file(node).imported(target)):
            raise ConfigError(f"{', '.join(done)} began to import, so the migration can only be finished")
        if not exported:
            self._hold()
        own.write(self._header(store.placement), ())

    def finish_withdrawal(self, lost: Collection[str] = ()) -> Migrated:
        """Let the node start with its old rule if all have withdrawn; otherwise report which have not."""
        store, missing = self._store, []
        if self._state is PlacementState.EXPORTED:
            kept, headers = store.placement.encode(), self._headers()
            missing = [node for node, each in headers.items() if each is None or {each.source, each.target} != {kept}]
            if not (missing := [node for node in missing if node not in lost]):
                self._release()
        return Migrated(str(store.path), self.node, str(store.placement), tuple(missing))

    def _file(self, node: str) -> ExchangeFile:
        assert self._directory is not None, "check_ready requires a directory"
        return ExchangeFile(self._store.files, self._directory, node)

    def _release(self) -> None:
        store = self._store
        # Peers that receive this update can tell that leftover copies of the export are out of date.
        store.system_set(b"placement/%012x" % store.store_id, store.placement.encode())
        store.durable_vector_now()
        set_placement(store, store.placement)

    def _moving_states(self, rule: PlacementRule) -> Iterator[bytes]:
        """Batches of states. Those of one batch belong to one partition, so that importers can filter by batch."""
        store, bits, stream = self._store, self._bits, StateStream(self._store, _BATCH_BYTES)
        start: bytes | None = b""
        while start is not None:
            keys, start = key_page(store._keyspace, start, 64 * _KEYS_AT_ONCE)
            moving: dict[int, list[bytes]] = {}
            for key in keys:
                before, after = store.placement.partition_of(key, bits), rule.partition_of(key, bits)
                if before != after and before in self._held:
                    moving.setdefault(after, []).append(key)
            for partition, pending in moving.items():
                while pending:
                    batch, taken = finished(stream.collect(pending))
                    del pending[:taken]
                    if batch:
                        yield partition.to_bytes(2, "little") + batch

    def _exports(self, rule: PlacementRule) -> tuple[list[ExchangeFile], list[str]]:
        """The checked exports of all data nodes, and the nodes whose exports are missing."""
        found = self._headers()
        headers = {node: header for node, header in found.items() if header is not None}
        for node, header in headers.items():
            self._check_export(node, header, rule, headers.get(self.node, header).source)
        return [self._file(node) for node in headers], sorted(found.keys() - headers.keys())

    def _headers(self) -> dict[str, Header | None]:
        """The `_current_header` of each data node that any of them knows, sorted."""
        found: dict[str, Header | None] = {}
        pending = self._members | {self.node}
        while pending:
            node = pending.pop()
            header = found[node] = self._current_header(node)
            pending |= set(header.members if header is not None else ()) - found.keys()
        return {node: found[node] for node in sorted(found)}

    def _current_header(self, node: str) -> Header | None:
        """None if the node's export is missing, or left over from before the node last ran."""
        if not self._file(node).exists():
            return None
        header = self._file(node).header()
        outdated = node != self.node and any(
            origin >> 16 == header.origin >> 16 and (origin, timestamp) > (header.origin, header.written)
            for origin, timestamp in self._store.applied.items()
        )
        return None if outdated else header

    def _check_export(self, node: str, header: Header, rule: PlacementRule, source: bytes) -> None:
        path = self._file(node).path
        if (header.node, header.source, header.target) != (node, source, rule.encode()):
            raise ConfigError(
                f"{path} is the export of {header.node} from {PlacementRule.decode(header.source)} to "
                f"{PlacementRule.decode(header.target)}, not of {node} from {PlacementRule.decode(source)} to {rule}: "
                "run the same command on every node"
            )
        if header.epochs != self._epochs:
            raise ConfigError(
                f"{path}: {node} knows the rings {header.epochs}, and {self.node} {self._epochs}. Cancel the "
                "migration on all nodes, and let the cluster run until they agree"
            )

    def _import(self, rule: PlacementRule, exports: Sequence[ExchangeFile]) -> None:
        store, bits = self._store, self._bits
        others = set(range(self._partitions)) - self._held
        held = bitmap_of(self._held, self._partitions)
        self._file(self.node).mark_imported(rule.encode())
        set_placement(store, rule, PlacementState.IMPORTING)
        if others:
            # Otherwise the horizon would say that the keys that arrive were deleted here.
            store.mark_unfilled(b"\xff" * len(held), bits)
        for file in exports:
            for record in file.batches():
                if int.from_bytes(record[:2], "little") in self._held:
                    batch = decode_batch(record[2:])
                    exchange.join_state_batch(store, batch.body, batch.count, file)
                    store.maintain()
        if others:
            store.mark_filled(held, bits)
            while store.purge(bitmap_of(others, self._partitions), bits, _KEYS_AT_ONCE):
                store.maintain()
