"""A node's side of an online backup: it only reads its table files and its log, and never holds back truncation."""

import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.bindings.access import database_key_counts
from everwrite.bindings.frozen import FrozenStore
from everwrite.crdt.clock import merge
from everwrite.errors import BackupError, LogCutError, ProtocolError, StorageError, translating
from everwrite.integrity.backup import checkpoint_position
from everwrite.integrity.inspection import place, table_name
from everwrite.integrity.log_archive import read_frames
from everwrite.replica.identity import encode_identity
from everwrite.replica.store import take_timestamp
from everwrite.server.commands.handlers.flush_history import recent_flushes
from everwrite.server.commands.handlers.internal.erasures import POSTED
from everwrite.server.common.placement.ring import Ring, partitions_in
from everwrite.server.common.settings.coverage import Coverage
from everwrite.server.common.util.refusal_texts import RefusalText
from everwrite.server.common.util.spawning import map_concurrently
from everwrite.server.replication.protocol.reports import known_stores
from everwrite.server.replication.protocol.wire.request_kinds import BACKUP, POSITIONS
from everwrite.server.requests.rpc import rpc
from everwrite.server.services.backup.messages import (
    CloseSnapshot,
    Layout,
    LogPiece,
    OpenSnapshot,
    PollRegion,
    Position,
    ReadLog,
    ReadTable,
    Request,
    Snapshot,
    Synchronize,
)
from everwrite.storage import manifest as manifests
from everwrite.storage.checked_table import CheckedTable
from everwrite.util.checksum import checksum

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.common.settings.node_config import NodeConfig
    from everwrite.server.control.healing.healer import Healer
    from everwrite.server.replication.protocol.ring.membership import Membership
    from everwrite.server.replication.replicator.arrivals import Arrivals
    from everwrite.server.replication.replicator.commit_waits import CommitWaits

__all__ = ["BackupSource"]

LEAF_BITS: Final = 14
FINGERPRINT_BYTES: Final = 4096
SNAPSHOTS_MAX: Final = 8
# An abandoned snapshot keeps compacted tables on the disk for so long.
SNAPSHOT_IDLE_SECONDS: Final = 600.0
ANSWER_SECONDS: Final = 2.0
CATCH_UP_SECONDS: Final = 10.0
REQUEST_SECONDS: Final = 25.0

_REQUEST: Final = msgspec.msgpack.Decoder(Request)
_POSITION: Final = msgspec.msgpack.Decoder(Position)
_POSITIONS: Final = msgspec.msgpack.Decoder(dict[int, int])
_POLLED: Final = msgspec.msgpack.Decoder(dict[str, dict[int, int]])


@dataclass
class _OpenTables:
    files: dict[int, CheckedTable]
    used_at: float


class BackupSource:
    """Serves the requests of `messages`. `regions` gives the reachable data nodes of each region, without this one."""

    def __init__(
        self,
        store: Database,
        config: NodeConfig,
        membership: Membership,
        arrivals: Arrivals,
        *,
        regions: Callable[[], Mapping[str, Sequence[str]]],
        call: rpc.Call,
        ports: Mapping[str, int],
        commits: CommitWaits,
        coverage: Callable[[], Coverage],
        healer: Healer | None = None,
    ) -> None:
        self._store, self._config, self._membership, self._arrivals = store, config, membership, arrivals
        self._regions, self._call, self._ports = regions, call, ports
        self._commits, self._healer, self._coverage = commits, healer, coverage
        self._run = secrets.token_hex(8)
        self._snapshots: dict[str, _OpenTables] = {}

    async def run(self) -> None:
        """Close abandoned snapshots, until cancelled."""
        try:
            while True:
                await trio.sleep(SNAPSHOT_IDLE_SECONDS / 10)
                for name, tables in list(self._snapshots.items()):
                    if tables.used_at + SNAPSHOT_IDLE_SECONDS < trio.current_time():
                        del self._snapshots[name]
        finally:
            self._snapshots.clear()

    def layout(self) -> Layout:
        """This node's region. Raises `BackupError` while it has no ring."""
        ring, config = self._ring(), self._config
        holdings = {node: sorted(ring.holdings(node)) for node in ring.data_nodes()}
        stores = known_stores(self._store)
        regions = sorted(self._member_regions())
        return Layout(
            config.cluster, config.region, config.node, regions, ring.bits, holdings, stores, self._ports["redis"],
            recent_flushes(self._store), self._membership.residency.left_out(),
        )  # fmt: skip

    async def ask(self, node: str, request: Request) -> bytes:
        """The encoded reply of a node of this region, this one included. Raises `BackupError`."""
        if node not in self._ring().nodes:
            raise BackupError(f"region {self._config.region} has no node {node!r}")
        outcome = await self._call(node, BACKUP, msgspec.msgpack.encode(request), REQUEST_SECONDS)
        if not outcome.data:
            reason = outcome.refused or "it is unreachable"
            raise BackupError(f"node {node}: {reason}")
        return outcome.data

    async def listing_coverage(self) -> Coverage:
        """Have the region's nodes catch up, and describe what its clients can then list. Raises `EverwriteError`."""
        ring, payload = self._ring(), msgspec.msgpack.encode(Synchronize())
        request = rpc.Request(self._call, BACKUP, payload, _POSITION.decode, REQUEST_SECONDS)
        # A node that is down or behind gives no answer, and serves no reads either.
        positions = [*(await rpc.call_peers(request, rpc.everybody(ring.data_nodes()))).answers.values()]
        own = replace(self._coverage(), unfilled=False)
        filled = [each for each in positions if not each.coverage.unfilled]
        counted = filled if len({p for each in filled for p in each.partitions}) == ring.partitions else positions
        parts = [each.coverage for each in counted]
        return replace(reduce(Coverage.meet, parts or [replace(own, lagging=own.regions)]), standbys=False)

    async def serve(self, payload: bytes, _seconds: float) -> bytes:
        """Answer an encoded request. Raises an `EverwriteError` to refuse it."""
        with translating(msgspec.DecodeError, ProtocolError, "malformed backup request: "):
            request = _REQUEST.decode(payload)
        reply: object = None
        match request:
            case Synchronize():
                reply = await self._synchronize()
            case PollRegion(region):
                reply = await self._poll(region)
            case OpenSnapshot(unfilled):
                reply = await self._open(accepts_unfilled=unfilled)
            case CloseSnapshot(name):
                self._snapshots.pop(name, None)
            case ReadTable():
                reply = await self._read_table(request)
            case ReadLog():
                reply = await self._read_log(request)
        return msgspec.msgpack.encode(reply)

    def _ring(self) -> Ring:
        if self._membership.ring is None:
            raise BackupError(f"node {self._config.node} has no ring yet")
        return self._membership.ring

    def _member_regions(self) -> dict[str, Sequence[str]]:
        return {name: nodes for name, nodes in self._regions().items() if name not in self._membership.left_out}

    def _partitions(self) -> list[int]:
        """The partitions that this node holds in full and serves reads of."""
        ring = self._ring()
        filled = self._membership.filled - partitions_in(self._store.unfilled_partitions(ring.bits))
        return sorted(partition for partition in filled if self._config.node in ring.read_set(partition))

    async def _poll(self, region: str) -> dict[str, dict[int, int]]:
        request = rpc.Request(self._call, POSITIONS, region.encode(), _POSITIONS.decode, ANSWER_SECONDS)
        return (await rpc.call_peers(request, rpc.everybody(self._regions().get(region, ())))).answers

    async def _synchronize(self) -> Position:
        # No node's clock is further behind, so none will issue such a timestamp after it has answered.
        complete_ms = self._store.wall_ms() - self._config.max_clock_drift_ms - 1
        regions = self._member_regions()
        missing = set(regions)

        async def catch_up(region: str) -> None:
            answers, ring = await self._poll(region), self._membership.ring_of(region)
            if region != self._config.region and (ring is None or len(answers) < len(ring.data_nodes())):
                # A node of another region may be connected only to its gateway here.
                payload = msgspec.msgpack.encode(PollRegion(region))
                request = rpc.Request(self._call, BACKUP, payload, _POLLED.decode, 2 * ANSWER_SECONDS)
                replies = await rpc.call_peers(request, rpc.everybody(regions[self._config.region]))
                for relayed in replies.answers.values():
                    answers |= relayed
            await self._arrivals.reach(merge(*answers.values()))
            if len(answers) >= self._membership.enough_to_know(region):
                missing.remove(region)

        with trio.move_on_after(CATCH_UP_SECONDS):
            await map_concurrently(catch_up, regions)
        if self._config.region in missing:
            raise BackupError("it may lack acknowledged writes: it is catching up, or reaches too few of its region")
        coverage = replace(self._coverage(), lagging=tuple(sorted(missing)))
        erasures = [order for _, order in self._store.system_items(POSTED)]
        await trio.to_thread.run_sync(self._store.durable_vector_now)
        log_end = self._store.statistics()["log_durable"]
        keys, flushes = sum(database_key_counts(self._store)), recent_flushes(self._store)
        return Position(
            self._run, log_end, complete_ms, self._partitions(), sorted(missing), keys, flushes, coverage, erasures
        )

    async def _open(self, *, accepts_unfilled: bool) -> Snapshot:
        if not accepts_unfilled and self._coverage().unfilled:
            raise BackupError("it is still bootstrapping, and may lack keys")
        if self._healer is not None:
            with trio.move_on_after(CATCH_UP_SECONDS):
                await self._healer.attempt()
            if self._healer.damaged:
                raise BackupError(self._healer.stalled or "it is repairing a damaged table")
        self._store.announce_log_reader()
        partitions = self._partitions()
        snapshot, files = await trio.to_thread.run_sync(self._freeze, partitions)
        self._snapshots[snapshot.id] = _OpenTables(files, trio.current_time())
        if len(self._snapshots) > SNAPSHOTS_MAX:
            del self._snapshots[min(self._snapshots, key=lambda name: self._snapshots[name].used_at)]
        still_held = sorted({*partitions} & {*self._partitions()})
        return replace(snapshot, partitions=still_held)

    def _freeze(self, partitions: list[int]) -> tuple[Snapshot, dict[int, CheckedTable]]:
        """Open descriptors keep the tables readable after compaction, without pinning memtables as `frozen` does."""
        store = self._store
        frozen = FrozenStore.for_backup(store)
        files, fingerprints = {}, {}
        try:
            for table in frozen.manifest.tables:
                path = place(store.path, "tables", table_name(table.number))
                files[table.number] = file = CheckedTable(store.files, path, table.size)
                tail = file.read(max(0, table.size - FINGERPRINT_BYTES), FINGERPRINT_BYTES)
                fingerprints[table.number] = checksum(tail)
            snapshot = Snapshot(
                secrets.token_hex(8), self._run, store.store_id, encode_identity(frozen.identity),
                manifests.encode(frozen.manifest), fingerprints, checkpoint_position(frozen.manifest),
                frozen.log_end, take_timestamp(store) >> 16, partitions,
            )  # fmt: skip
        except StorageError as error:
            raise BackupError(f"{RefusalText.UNREADABLE_TABLE}: {error}") from None
        finally:
            frozen.let_go()
        return snapshot, files

    async def _read_table(self, request: ReadTable) -> bytes:
        tables = self._snapshots.get(request.snapshot)
        if tables is None or request.number not in tables.files:
            raise BackupError("the snapshot is gone: the node has restarted, or the backup has stalled")
        tables.used_at = trio.current_time()
        while request.in_order and (first := next(iter(tables.files))) != request.number:
            del tables.files[first]
        with translating(StorageError, BackupError, f"{RefusalText.UNREADABLE_TABLE}: "):
            return await trio.to_thread.run_sync(tables.files[request.number].read, request.offset, request.size)

    async def _read_log(self, request: ReadLog) -> LogPiece | None:
        if request.run != self._run:
            raise BackupError("it has restarted")
        if not request.start <= request.limit <= self._store.statistics()["log_durable"]:
            raise BackupError(f"its durable log has no range from {request.start} to {request.limit}")
        # The log shows void writes blank, so a rollback only calls for another wait.
        held = sum(1 << partition for partition in self._ring().holdings(self._config.node))
        for _ in range(2):
            if await self._commits.committed(self._commits.upto(self._store.applied, held), CATCH_UP_SECONDS / 2):
                break
        else:
            raise BackupError("its log has writes that are not committed: a replica set has no leader")
        try:
            frames, end, gap, resynced, leaves = await trio.to_thread.run_sync(
                read_frames, self._store, request.start, request.limit, request.size, bytes.fromhex(request.gap)
            )
        except LogCutError:
            return None
        shift = LEAF_BITS - self._ring().bits
        return LogPiece(frames, end, gap.hex(), resynced, sorted({leaf >> shift for leaf in leaves}))
